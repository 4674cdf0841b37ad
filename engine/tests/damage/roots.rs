//! Damage to superblock and watermark, and files of a newer version.

use cairnlog_engine::errors::{Fault, OpenError};
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::sim::SimDisk;
use cairnlog_format::batch::HEADER_BYTES;
use cairnlog_format::segment::file_name;
use cairnlog_format::version::VERSION;

use super::fixture::{ACTIVE, BLOCK_BYTES, COPY_BYTES, Fixture, assert_same, files, patch};

/// D9.
#[test]
fn both_superblock_copies_damaged_is_a_safe_halt() {
    type Damage = fn(&SimDisk);
    let damages: [Damage; 5] = [
        |disk| [40, COPY_BYTES + 40].iter().for_each(|at| disk.flip_bit("superblock", at * 8)),
        |disk| disk.write_file("superblock", &[0; 8192]),
        |disk| disk.truncate_file("superblock", 0),
        |disk| disk.truncate_file("superblock", 100),
        |disk| disk.make_unreadable("superblock", 0..2 * COPY_BYTES),
    ];
    for damage in damages {
        let fixture = Fixture::new(1);
        damage(&fixture.disk);
        fixture.check_readers();
        let before = files(&fixture.disk);
        let error = fixture.open().expect_err("both copies are damaged");
        assert!(matches!(error, OpenError::Superblock { .. }), "{error:?}");
        assert_same(&before, &files(&fixture.disk));
        let error = verify_on(&fixture.disk, &mut |_, _| {}).expect_err("both copies are damaged");
        assert!(matches!(error, OpenError::Superblock { .. }), "{error:?}");
    }
}

#[test]
fn a_missing_superblock_beside_segments_is_refused() {
    let fixture = Fixture::new(1);
    fixture.disk.remove_file("superblock");
    fixture.check_readers();
    let before = files(&fixture.disk);
    let error = fixture.open().expect_err("the segments have no superblock");
    assert!(matches!(error, OpenError::Superblock { fault: Fault::Missing, .. }), "{error:?}");
    assert_same(&before, &files(&fixture.disk));
}

#[test]
fn one_damaged_superblock_copy_is_repaired() {
    for copy in 0..2 {
        for at in [0, 5, 40, 1000, COPY_BYTES - 1] {
            let fixture = Fixture::new(1);
            fixture.disk.flip_bit("superblock", (copy * COPY_BYTES + at) * 8);
            assert_eq!(fixture.verify().notes.len(), 1, "copy {copy}, byte {at}");
            fixture.opens_intact();
            let content = fixture.disk.read_file("superblock");
            let (first, second) = content.split_at(content.len() / 2);
            assert!(first == second, "the damaged copy was rewritten");
            assert!(fixture.verify().notes.is_empty());
        }
    }
    let fixture = Fixture::new(1);
    fixture.disk.truncate_file("superblock", COPY_BYTES);
    fixture.opens_intact();
    assert_eq!(fixture.disk.read_file("superblock").len(), 8192);
}

/// The damaged copy is rewritten before the intact one changes, so a power cut always leaves one
/// intact.
#[test]
#[ignore = "slow"]
fn a_power_cut_while_a_superblock_copy_is_repaired() {
    for copy in 0..2 {
        for seed in 0..16 {
            for cut in 1.. {
                let fixture = Fixture::new(1);
                fixture.disk.flip_bit("superblock", (copy * COPY_BYTES + 40) * 8);
                fixture.disk.cut_at(fixture.disk.operations() + cut);
                let opened = fixture.open();
                let ended = opened.is_ok_and(|(log, _)| log.close().is_ok());
                fixture.disk.restart(seed);
                let (_, report) = fixture.open().expect("one copy is always intact");
                assert_eq!(report.end_lsn, fixture.end_lsn());
                if ended {
                    break;
                }
            }
        }
    }
}

#[test]
fn a_damaged_watermark_only_loses_evidence() {
    let other = Fixture::new(2).disk.read_file("watermark");
    type Damage<'a> = &'a dyn Fn(&SimDisk);
    let damages: [Damage<'_>; 8] = [
        &|disk| disk.flip_bit("watermark", 40 * 8),
        &|disk| disk.flip_bit("watermark", (4096 + 40) * 8),
        &|disk| disk.write_file("watermark", &[0; 8192]),
        &|disk| disk.truncate_file("watermark", 0),
        &|disk| disk.truncate_file("watermark", 5000),
        &|disk| disk.remove_file("watermark"),
        &|disk| disk.write_file("watermark", &other),
        &|disk| disk.make_unreadable("watermark", 0..8192),
    ];
    for damage in damages {
        let fixture = Fixture::new(1);
        damage(&fixture.disk);
        assert!(fixture.verify().is_whole());
        fixture.opens_intact();
        assert_eq!(fixture.disk.read_file("watermark").len(), 8192);
    }
}

/// Increases the version of a structure, and corrects its checksum.
fn raise_version(bytes: &mut [u8], checksum_at: usize) {
    bytes[4..6].copy_from_slice(&(VERSION + 1).to_le_bytes());
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..checksum_at]);
    hasher.update(&bytes[checksum_at + 4..]);
    bytes[checksum_at..checksum_at + 4].copy_from_slice(&hasher.finalize().to_le_bytes());
}

fn patch_version(disk: &SimDisk, name: &str, at: u64, bytes: u64, checksum_at: usize) {
    let content = disk.read_file(name);
    let start = usize::try_from(at).expect("64-bit targets");
    let end = start + usize::try_from(bytes).expect("64-bit targets");
    let mut structure = content[start..end].to_vec();
    raise_version(&mut structure, checksum_at);
    patch(disk, name, at, &structure);
}

/// K10: this happens when an upgrade is reverted.
#[test]
fn a_superblock_of_a_newer_version_is_refused() {
    let checksum_at = usize::try_from(COPY_BYTES).expect("64-bit targets") - 4;
    for copies in [&[0][..], &[1], &[0, 1]] {
        let fixture = Fixture::new(1);
        for copy in copies {
            patch_version(&fixture.disk, "superblock", copy * COPY_BYTES, COPY_BYTES, checksum_at);
        }
        fixture.check_readers();
        let before = files(&fixture.disk);
        let error = fixture.open().expect_err("the version is newer");
        assert!(
            matches!(error, OpenError::Version { version, .. } if version == VERSION + 1),
            "{error:?}"
        );
        assert_same(&before, &files(&fixture.disk));
        let error = verify_on(&fixture.disk, &mut |_, _| {}).expect_err("the version is newer");
        assert!(matches!(error, OpenError::Version { .. }), "{error:?}");
    }
}

/// If a newer binary wrote the last batch or segment, open refuses and changes nothing, with or
/// without a watermark.
#[test]
fn the_tail_of_a_newer_version_is_refused() {
    for has_watermark in [true, false] {
        for whole_segment in [false, true] {
            let fixture = Fixture::new(1);
            let last = fixture.batches.last().expect("there are batches").clone();
            if whole_segment {
                let name = file_name(ACTIVE);
                patch_version(&fixture.disk, &name, 0, BLOCK_BYTES, 252);
                for batch in fixture.batches_of(ACTIVE) {
                    let header = HEADER_BYTES as u64;
                    patch_version(&fixture.disk, &name, batch.offset, header, HEADER_BYTES - 4);
                }
            } else {
                let name = file_name(ACTIVE);
                let header = HEADER_BYTES as u64;
                patch_version(&fixture.disk, &name, last.offset, header, HEADER_BYTES - 4);
            }
            if !has_watermark {
                fixture.disk.remove_file("watermark");
            }
            fixture.check_readers();
            let before = files(&fixture.disk);
            let opened = fixture.open();
            assert!(
                opened.is_err(),
                "opened; watermark {has_watermark}, whole segment {whole_segment}: {:?}",
                opened.map(|(_, report)| report)
            );
            assert_same(&before, &files(&fixture.disk));
        }
    }
}
