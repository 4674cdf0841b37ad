//! The checkpoint at the horizon is stored twice, and nothing starts before it.

use cairnlog_engine::errors::OpenError;
use cairnlog_engine::offline::{RepairStep, repair_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamLog, StreamReader, StreamSettings};
use cairnlog_engine::{Log, LogReader, Lsn};

use super::fixture::{
    Fixture, assert_intact, config, content_of, erase, files_ending, open, verify,
};
use crate::common::sim;

/// A bit of the header of a checkpoint, and one of its content.
const HEADER_BIT: u64 = 8 * 20;
const CONTENT_BIT: u64 = 8 * 4100;

/// The two files of the checkpoint at the horizon.
fn horizon_files(disk: &SimDisk) -> [String; 2] {
    let [copy] = files_ending(disk, ".horizon").try_into().unwrap();
    [copy.replace(".horizon", ".checkpoint"), copy]
}

/// Overwrites the content and the parity of a checkpoint file.
fn destroy(disk: &SimDisk, name: &str) {
    let mut bytes = disk.read_file(name);
    bytes[4096..].fill(0xee);
    disk.write_file(name, &bytes);
}

#[test]
fn a_flipped_bit_in_any_block_of_both_files_costs_nothing() {
    let fixture = Fixture::erased(1, 2);
    let disk = &fixture.disk;
    let files = horizon_files(disk);
    let original = disk.read_file(&files[0]);
    for offset in (30..original.len() as u64).step_by(4096) {
        for is_offline in [false, true] {
            files.iter().for_each(|name| disk.flip_bit(name, 8 * offset));
            assert_eq!(verify(disk).damaged_files.len(), 2, "byte {offset}");
            assert!(StreamReader::open_on(sim(disk)).unwrap().info("kept/a").is_ok());
            if is_offline {
                let report = repair_on(disk, true).unwrap();
                let steps = files.clone().map(|name| RepairStep::RebuildCheckpoint { name });
                assert!(!report.are_streams_lost && report.steps == steps, "{report:?}");
                report.kept.iter().for_each(|name| disk.remove_file(name));
            } else {
                let log = open(disk);
                assert!(content_of(&log).unwrap() == fixture.live);
                log.log().scrub().unwrap();
                log.close().unwrap();
            }
            assert!(files.iter().all(|name| disk.read_file(name) == original), "byte {offset}");
        }
    }
}

#[test]
fn parity_covers_a_checkpoint_of_several_slabs() {
    let disk = compacted_from_the_first_record();
    let (log, _) = Log::open_on(sim(&disk), config()).unwrap();
    log.append(b"more").unwrap();
    let content: Vec<u8> = (0..1_100_000_u32).flat_map(u32::to_le_bytes).collect();
    log.checkpoint(log.durable_lsn(), |out| out.write_all(&content)).unwrap();
    let name = files_ending(&disk, ".checkpoint").pop().unwrap();
    let last_byte = disk.read_file(&name).len() as u64 - 1;
    for offset in [9, 70_000, 3_000_000, 4_300_000, last_byte] {
        disk.flip_bit(&name, 8 * offset);
    }
    let mut read = Vec::new();
    std::io::copy(&mut log.newest_checkpoint().unwrap().unwrap(), &mut read).unwrap();
    assert!(read == content);
}

#[test]
fn each_file_of_the_horizon_replaces_the_other() {
    let damages: [fn(&SimDisk, &str); 5] = [
        destroy,
        |disk, name| disk.flip_bit(name, HEADER_BIT),
        |disk, name| disk.flip_bit(name, CONTENT_BIT),
        |disk, name| disk.make_unreadable(name, 4096..4608),
        |disk, name| disk.remove_file(name),
    ];
    let fixture = Fixture::erased(1, 2);
    let disk = &fixture.disk;
    let files = horizon_files(disk);
    assert_eq!(files_ending(disk, ".checkpoint"), files[..1]);
    let original = disk.read_file(&files[0]);
    for (name, damage) in files.iter().flat_map(|name| damages.map(|damage| (name, damage))) {
        damage(disk, name);
        let damaged: Vec<String> =
            verify(disk).damaged_files.into_iter().map(|file| file.name).collect();
        assert_eq!(damaged.contains(name), disk.files().contains(name));
        assert!(StreamReader::open_on(sim(disk)).unwrap().info("kept/a").is_ok());

        let log = open(disk);
        assert!(content_of(&log).unwrap() == fixture.live);
        log.log().scrub().unwrap();
        assert!(files.iter().all(|name| disk.read_file(name) == original), "{name}");
        log.close().unwrap();
        assert_intact(disk);
    }
}

#[test]
fn the_scrub_keeps_a_checkpoint_whose_intact_file_is_unreadable() {
    let fixture = Fixture::erased(1, 2);
    let disk = &fixture.disk;
    let files = horizon_files(disk);
    let original = disk.read_file(&files[0]);
    let log = open(disk);
    log.append("kept/a", &["more"]).unwrap();
    log.checkpoint().unwrap();

    destroy(disk, &files[0]);
    disk.make_unreadable_for(&files[1], 0..original.len() as u64, 60_000);
    log.log().scrub().unwrap();
    assert!(files.iter().all(|name| disk.files().contains(name)));
    disk.pass_ms(60_000);
    log.log().scrub().unwrap();
    assert!(files.iter().all(|name| disk.read_file(name) == original));
}

#[test]
fn the_horizon_outlives_newer_checkpoints() {
    let fixture = Fixture::erased(1, 2);
    let disk = &fixture.disk;
    let files = horizon_files(disk);
    let log = open(disk);
    for _ in 0..6 {
        disk.pass_ms(3_000_000);
        log.append("kept/a", &["more"]).unwrap();
        log.checkpoint().unwrap();
    }
    assert_eq!(horizon_files(disk), files);
    assert!(disk.files().contains(&files[0]));

    log.delete("kept/b").unwrap();
    erase(&log);
    assert!(horizon_files(disk) > files && !disk.files().contains(&files[0]));
}

#[test]
fn the_scrub_has_a_damaged_checkpoint_replaced() {
    let fixture = Fixture::erased(1, 2);
    let disk = &fixture.disk;
    let log = open(disk);
    for name in horizon_files(disk) {
        destroy(disk, &name);
    }
    log.log().scrub().unwrap();
    assert!(log.log().needs_checkpoint());
    disk.pass_ms(10_000);
    log.append("kept/a", &["more"]).unwrap();
    assert!(!log.log().needs_checkpoint());

    let content = content_of(&log).unwrap();
    disk.restart_losing_all();
    let log = open(disk);
    assert!(content_of(&log).unwrap() == content);
    log.delete("kept/b").unwrap();
    erase(&log);
    assert_intact(disk);
}

/// A log that has its first record, and whose first segment is all that was compacted.
fn compacted_from_the_first_record() -> SimDisk {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    for name in ["kept", "deleted"] {
        log.create(name, StreamSettings::default()).unwrap();
        log.append(name, &[name]).unwrap();
    }
    log.delete("deleted").unwrap();
    erase(&log);
    assert_eq!(log.log().first_lsn(), Lsn::FIRST);
    log.close().unwrap();
    disk
}

#[test]
fn without_a_checkpoint_the_streams_are_refused_and_the_records_are_readable() {
    let damages: [fn(&SimDisk, &str); 2] = [destroy, |disk, name| disk.remove_file(name)];
    for damage in damages {
        let disk = compacted_from_the_first_record();
        horizon_files(&disk).iter().for_each(|name| damage(&disk, name));
        let error = StreamLog::open_on(sim(&disk), config()).unwrap_err().to_string();
        assert!(error.contains("compacted") && error.contains("Restore the directory"), "{error}");
        assert!(StreamReader::open_on(sim(&disk)).is_err());
        assert!(Log::open_on(sim(&disk), config()).unwrap().0.newest_checkpoint().is_err());
        let report = verify(&disk);
        assert!(!report.is_whole() && report.notes.concat().contains("Restore"), "{report:?}");
        assert!(repair_on(&disk, true).unwrap().are_streams_lost);

        let records = LogReader::open_on(sim(&disk)).unwrap().iter(..).unwrap().skipping_removed();
        let texts: Vec<Vec<u8>> = records.map(|record| record.unwrap().to_vec()).collect();
        assert!(texts.contains(&b"kept".to_vec()));
    }
}

#[test]
fn a_truncation_needs_a_checkpoint_from_the_horizon_on() {
    let disk = compacted_from_the_first_record();
    let log = open(&disk);
    let lsn = log.log().end_lsn();
    log.append("kept", &["later"]).unwrap();
    log.close().unwrap();
    horizon_files(&disk).iter().for_each(|name| destroy(&disk, name));

    let (log, _) = Log::open_on(sim(&disk), config()).unwrap();
    log.truncate(lsn).expect_err("it would remove the last usable checkpoint");
}

/// A power cut after the copy was written, and before the horizon moved, leaves such a copy.
#[test]
fn a_truncation_removes_the_copy_of_a_later_checkpoint() {
    let disk = compacted_from_the_first_record();
    let log = open(&disk);
    let lsn = log.log().end_lsn();
    log.delete("kept").unwrap();
    log.close().unwrap();
    let newest = files_ending(&disk, ".checkpoint").pop().unwrap();
    disk.write_file(&newest.replace(".checkpoint", ".horizon"), &disk.read_file(&newest));

    let (log, _) = Log::open_on(sim(&disk), config()).unwrap();
    log.truncate(lsn).unwrap();
    log.append(b"another history").unwrap();
    log.close().unwrap();
    assert!(open(&disk).info("kept").is_ok());
}

#[test]
fn a_log_that_ends_before_its_horizon_has_lost_records() {
    let disk = compacted_from_the_first_record();
    let mut lost = files_ending(&disk, ".seg").split_off(1);
    lost.extend(horizon_files(&disk));
    lost.push("watermark".to_owned());
    lost.iter().for_each(|name| disk.remove_file(name));
    let error = Log::open_on(sim(&disk), config()).unwrap_err();
    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
}
