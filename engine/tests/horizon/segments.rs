//! Damage in a segment before and after its compaction, and files that still describe the original.

use cairnlog_engine::Log;
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::offline::repair_on;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::LivingStreams;
use cairnlog_engine::streams::{CompactionWait, StreamSettings};
use cairnlog_format::compacted::LivingDigest;

use super::fixture::{
    DOOMED, Fixture, MARKER, assert_intact, assert_unmarked, config, content_of, erase,
    files_ending, mixed_segment, open, positions, verify,
};
use crate::common::sim;

/// The generator of CRC-32. Adding it to any five bytes keeps their checksum.
const GENERATOR: [u8; 5] = [0x41, 0x06, 0x71, 0xdb, 0x01];

/// Changes a live record in a plain segment, so that only the digest can tell.
fn forge_live_record(disk: &SimDisk, name: &str) {
    let mut bytes = disk.read_file(name);
    let start = positions(&bytes, b"living ").next().unwrap();
    bytes[start..].iter_mut().zip(GENERATOR).for_each(|(byte, change)| *byte ^= change);
    disk.write_file(name, &bytes);
}

#[test]
fn a_changed_record_gets_no_fresh_checksum() {
    let fixture = Fixture::new(1, 3);
    let disk = &fixture.disk;
    let log = open(disk);
    log.log().scrub().unwrap();
    forge_live_record(disk, &mixed_segment(disk));
    log.delete(DOOMED).unwrap();
    // The first attempt to compact the segment fails, and repairs it from its parity.
    log.erase().unwrap();
    erase(&log);
    log.close().unwrap();
    fixture.assert_live();
}

/// A new file must have the live digest of the old one.
#[test]
fn the_live_digest_changes_only_with_a_live_record() {
    let fixture = Fixture::new(1, 2);
    let log = open(&fixture.disk);
    log.delete(DOOMED).unwrap();
    log.checkpoint().unwrap();
    let log = log.log();
    let mut checkpoint = log.newest_checkpoint().unwrap().unwrap();
    let live = LivingStreams::read(&mut checkpoint).unwrap().unwrap().records;
    let digest_with_flip_in = |text: &str| {
        let mut digest = LivingDigest::new(&live);
        let added = log.each_batch(log.first_lsn()..log.durable_lsn(), |batch| {
            let (header, bytes) = batch.expect("no record is lost");
            let mut changed = bytes.to_vec();
            if let Some(start) = positions(bytes, text.as_bytes()).next() {
                changed[start] ^= 1;
            }
            digest.add(header, &changed).unwrap();
            Ok::<(), ReadError>(())
        });
        added.unwrap();
        digest.finish()
    };
    let unchanged = digest_with_flip_in("in no record");
    assert_eq!(digest_with_flip_in(MARKER), unchanged);
    assert_ne!(digest_with_flip_in("living "), unchanged);
}

#[test]
fn a_segment_with_known_damage_is_not_compacted() {
    let fixture = Fixture::new(1, 3);
    let disk = &fixture.disk;
    let name = mixed_segment(disk);
    disk.remove_file(&name.replace(".seg", ".parity"));
    disk.flip_bit(&name, 8 * 9000);
    let damaged = disk.read_file(&name);

    let log = open(disk);
    log.delete(DOOMED).unwrap();
    let erasure = log.erase().unwrap();
    let waits_for = &erasure.status.waits_for;
    assert!(!erasure.is_complete() && waits_for.is_some(), "{erasure:?}");
    assert!(matches!(waits_for, Some(CompactionWait::Damage(_) | CompactionWait::Failure(_))));
    assert!(disk.read_file(&name) == damaged);
}

#[test]
fn damage_in_a_compacted_segment_is_repaired_from_its_parity() {
    let fixture = Fixture::erased(1, 3);
    let disk = &fixture.disk;
    let name = mixed_segment(disk);
    let original = disk.read_file(&name);
    assert!(original.len() < 64 << 10);
    for offset in (40..original.len() as u64).step_by(4096) {
        disk.flip_bit(&name, 8 * offset);
        assert!(!verify(disk).is_whole(), "byte {offset}");
        let log = open(disk);
        assert!(content_of(&log).unwrap() == fixture.live, "byte {offset}");
        log.log().scrub().unwrap();
        assert_eq!(log.log().damage(), []);
        assert!(disk.read_file(&name) == original, "byte {offset}");
    }
    assert_unmarked(disk);
}

/// After an open, the scrub first takes the digest of a segment before the horizon from its files,
/// without reading its batches.
#[test]
fn a_scrub_keeps_the_damage_that_is_already_known() {
    let disk = &SimDisk::new(1);
    let log = open(disk);
    log.create("kept", StreamSettings::default()).unwrap();
    while log.log().stats().segments < 5 {
        log.append("kept", &["x".repeat(9000)]).unwrap();
    }
    erase(&log);
    log.log().scrub().unwrap();
    log.close().unwrap();
    // This is more than parity can rebuild.
    let name = mixed_segment(disk);
    let mut bytes = disk.read_file(&name);
    bytes[8192..100_000].fill(0xee);
    disk.write_file(&name, &bytes);

    // Without a table and its parity, the segment gets no digest when the log is opened.
    for table in files_ending(disk, ".segments") {
        disk.remove_file(&table);
    }
    let parity = name.replace(".seg", ".parity");
    disk.make_unreadable_for(&parity, 0..disk.read_file(&parity).len() as u64, 60_000);
    let (log, _) = Log::open_on(sim(disk), config()).unwrap();
    assert_eq!(log.damage().len(), 1);
    disk.pass_ms(60_000);
    log.scrub().unwrap();
    assert_eq!(log.damage().len(), 1);
}

#[test]
fn the_table_of_segments_may_be_older_than_a_compaction() {
    let fixture = Fixture::new(1, 5);
    let disk = &fixture.disk;
    let tables = files_ending(disk, ".segments");
    let log = open(disk);
    assert!(log.recovery().segments_listed >= 2, "{:?}", log.recovery());
    log.delete(DOOMED).unwrap();
    erase(&log);
    disk.restart_keeping_all();
    assert_eq!(files_ending(disk, ".segments"), tables);
    assert_intact(disk);

    let log = open(disk);
    log.delete("kept/a").unwrap();
    erase(&log);
    log.log().scrub().unwrap();
    assert_eq!((log.log().damage(), log.log().stats().scrub_failures), (Vec::new(), 0));
    assert_intact(disk);
}

/// A power cut may bring back the parity file that the compaction has removed.
#[test]
fn the_parity_of_the_original_is_ignored() {
    let fixture = Fixture::new(1, 3);
    let disk = &fixture.disk;
    let name = mixed_segment(disk).replace(".seg", ".parity");
    let parity = disk.read_file(&name);
    let log = open(disk);
    log.delete(DOOMED).unwrap();
    erase(&log);
    log.close().unwrap();
    assert!(!disk.files().contains(&name));

    disk.write_file(&name, &parity);
    assert_intact(disk);
    assert_eq!(repair_on(disk, false).unwrap().steps, []);
}
