//! An erasure leaves the text in no file, also outside the batches of the log.

use std::sync::atomic::{AtomicBool, Ordering};

use cairnlog_engine::offline::repair_on;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use cairnlog_engine::{Log, Lsn};

use super::fixture::{
    DOOMED, Fixture, MARKER, SEGMENT_BYTES, assert_intact, assert_unmarked, config, content_of,
    drop_marked_segments, erase, files_ending, marked_files, mixed_segment, open, positions,
};
use crate::common::{sim, within};

/// Overwrites bytes of a file with [`MARKER`].
fn plant_marker(disk: &SimDisk, name: &str, offset: usize) {
    let mut bytes = disk.read_file(name);
    bytes[offset..][..MARKER.len()].copy_from_slice(MARKER.as_bytes());
    disk.write_file(name, &bytes);
}

#[test]
fn reused_files_are_cleared() {
    let fixture = Fixture::new(1, 3);
    let disk = &fixture.disk;
    let marked = marked_files(disk);
    let prepared = files_ending(disk, ".seg").pop().unwrap();
    assert!(marked.contains(&prepared) && marked.contains(&files_ending(disk, ".spare")[0]));

    let log = open(disk);
    log.delete(DOOMED).unwrap();
    erase(&log);
    assert_unmarked(&disk.after(PowerCut::LosingAll));
    assert_eq!(files_ending(disk, ".spare"), Vec::<String>::new());
    assert!(content_of(&log).unwrap() == fixture.live);
}

/// The erasure ends no segment here, as on a follower.
#[test]
fn the_segments_after_an_erasure_are_cleared() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    drop_marked_segments(&log, 8);
    let end_lsn = log.log().end_lsn();
    log.create("kept", StreamSettings::default()).unwrap();
    while log.log().stats().segments < 4 {
        log.append("kept", &["x".repeat(9000)]).unwrap();
    }
    let content = content_of(&log).unwrap();
    let segments = files_ending(&disk, ".seg");
    assert!(segments[3..].iter().all(|name| marked_files(&disk).contains(name)), "{segments:?}");

    assert!(log.erase_before(end_lsn).unwrap().is_complete());
    assert_eq!(log.log().stats().segments, 4);
    assert_unmarked(&disk.after(PowerCut::LosingAll));
    assert!(content_of(&log).unwrap() == content);
}

/// STALE-2. The parity is computed over the stale bytes here.
#[test]
fn the_rest_of_a_sealed_segment_is_cleared() {
    let fixture = Fixture::erased(1, 2);
    let disk = &fixture.disk;
    let log = open(disk);
    // Without a new record, the earlier erasure would count for this one.
    log.append("kept/a", &["new"]).unwrap();
    let end_lsn = log.log().end_lsn();
    let goal = log.log().stats().segments + 2;
    while log.log().stats().segments < goal {
        log.append("kept/a", &["x".repeat(20_000)]).unwrap();
    }
    log.close().unwrap();
    let parity = files_ending(disk, ".parity").pop().unwrap();
    disk.remove_file(&parity);
    let offset = usize::try_from(SEGMENT_BYTES).unwrap() - 4096;
    plant_marker(disk, &parity.replace(".parity", ".seg"), offset);

    let log = open(disk);
    log.log().scrub().unwrap();
    assert!(disk.files().contains(&parity));
    assert!(log.erase_before(end_lsn).unwrap().is_complete());
    assert_unmarked(&disk.after(PowerCut::LosingAll));
    log.log().scrub().unwrap();
    assert!(disk.files().contains(&parity));
    assert_unmarked(disk);
    assert_intact(disk);
}

/// A replica that receives compacted batches into a reused file has old text between them.
#[test]
fn the_gaps_of_a_plain_segment_are_cleared() {
    let fixture = Fixture::erased(1, 3);
    let disk = &fixture.disk;
    let name = mixed_segment(disk);
    // The repair makes the file plain.
    disk.flip_bit(&name, 8 * 4200);
    let kept = repair_on(disk, true).unwrap().kept;
    kept.iter().for_each(|name| disk.remove_file(name));
    let first_record = positions(&disk.read_file(&name), b"living ").next().unwrap();
    plant_marker(disk, &name, first_record + 2048);
    assert_intact(disk);

    erase(&open(disk));
    assert_unmarked(&disk.after(PowerCut::LosingAll));
    fixture.assert_live();
}

#[test]
fn files_that_could_not_be_removed_are_deleted() {
    let fixture = Fixture::new(1, 2);
    let disk = &fixture.disk;
    plant_marker(disk, "fork.reserve", 5000);
    let log = open(disk);
    log.delete(DOOMED).unwrap();
    for suffix in
        ["seg", "seg.mend.tmp", "parity", "spare", "transfer", "transfer.tmp", "checkpoint.tmp"]
    {
        disk.write_file(&format!("{:020}.{suffix}", 2), MARKER.as_bytes());
    }
    erase(&log);
    assert_unmarked(&disk.after(PowerCut::LosingAll));
}

/// ERASING-1.
#[test]
fn no_file_is_reused_while_an_erasure_waits() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    drop_marked_segments(&log, 8);
    log.commit_log("audit", log.log().first_lsn()).unwrap();
    assert!(!log.erase().unwrap().is_complete());

    let recycled = log.log().stats().segments_recycled;
    log.create("later", StreamSettings::default()).unwrap();
    while log.log().stats().segments < 5 {
        log.append("later", &["x".repeat(9000)]).unwrap();
    }
    assert_eq!(log.log().stats().segments_recycled, recycled);
    assert_eq!(files_ending(&disk, ".spare"), Vec::<String>::new());
}

fn truncate(disk: &SimDisk, lsn: Lsn) {
    let (log, _) = Log::open_on(sim(disk), config()).unwrap();
    log.truncate(lsn).unwrap();
    log.close().unwrap();
}

/// Erases up to `end_lsn`, which has to find this many copies, and deletes them.
fn erase_with_copies(disk: &SimDisk, log: &StreamLog, end_lsn: Lsn, copies: usize) {
    let erasure = log.erase_before(end_lsn).unwrap();
    assert!(!erasure.is_complete() && erasure.copies.len() == copies, "{erasure:?}");
    assert!(log.delete_copies(&erasure).unwrap().is_complete());
    assert_unmarked(&disk.after(PowerCut::LosingAll));
}

#[test]
fn a_fork_of_an_abandoned_history_is_a_copy() {
    let fixture = Fixture::new(1, 2);
    let disk = &fixture.disk;
    let log = open(disk);
    let first_cut = log.log().end_lsn();
    for _ in 0..20 {
        log.append(DOOMED, &[MARKER]).unwrap();
    }
    log.close().unwrap();
    // The first fork begins after all records that the log has when it is erased.
    truncate(disk, first_cut.plus(15));
    truncate(disk, first_cut);
    let segment = mixed_segment(disk);
    disk.write_file(&format!("{segment}.replaced-1"), &disk.read_file(&segment));

    let log = open(disk);
    log.delete(DOOMED).unwrap();
    erase_with_copies(disk, &log, log.log().end_lsn(), 3);
}

#[test]
fn a_fork_is_a_copy_if_its_first_batch_begins_earlier() {
    let fixture = Fixture::new(1, 2);
    let disk = &fixture.disk;
    let log = open(disk);
    log.delete(DOOMED).unwrap();
    let batch_lsn = log.log().append_batch(&["one", "two", "three"]).unwrap().start;
    log.close().unwrap();
    truncate(disk, batch_lsn.plus(2));
    let later_lsn = open(disk).log().append(b"later").unwrap();
    truncate(disk, later_lsn);

    erase_with_copies(disk, &open(disk), batch_lsn.plus(1), 1);
    assert_eq!(files_ending(disk, ".fork").len(), 1, "the later fork stays");
}

/// STALE-1.
#[test]
fn an_erasure_beside_appends_keeps_every_record() {
    within(120, || (1..=4).for_each(erase_beside_appends));
}

fn erase_beside_appends(seed: u64) {
    let fixture = Fixture::new(seed, 2);
    let disk = &fixture.disk;
    let mut config = config();
    config.scrub_bytes_per_second = 0;
    let log = StreamLog::open_with_threads_on(sim(disk), config).unwrap();
    log.create("busy", StreamSettings::default()).unwrap();
    log.delete(DOOMED).unwrap();

    let is_erased = AtomicBool::new(false);
    let (erasure, appended) = std::thread::scope(|scope| {
        let appender = scope.spawn(|| {
            let mut count = 0;
            while !is_erased.load(Ordering::SeqCst) && count < 5000 {
                log.append("busy", &[format!("record {count}")]).unwrap();
                count += 1;
            }
            count
        });
        let erasure = log.erase();
        is_erased.store(true, Ordering::SeqCst);
        (erasure.unwrap(), appender.join().unwrap())
    });
    assert!(erasure.is_complete(), "{erasure:?}");
    log.close().unwrap();

    disk.restart_losing_all();
    assert_unmarked(disk);
    assert_intact(disk);
    let mut content = content_of(&open(disk)).unwrap();
    assert_eq!(content.remove("busy").unwrap().len(), appended);
    assert!(content == fixture.live);
}
