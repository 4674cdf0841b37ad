//! Readers, tables and the index in a compacted log. `twin` has the property test.

use std::task::{Context, Poll, Waker};

use cairnlog_engine::errors::{ChangeError, ReadError};
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::{LivingCheck, MissingRecords, ReplicaStreams};
use cairnlog_engine::streams::{CompactionWait, StreamsSummary};
use cairnlog_format::segment::parse_file_name;

use super::*;
use crate::common::{Random, config_of};

const HOUR_MS: u64 = 3600 * 1000;

fn config() -> Config {
    let mut config = crate::common::config();
    config.log_id = Some(1);
    config.lineage_id = Some(2);
    // Otherwise readers would find removed records in memory.
    config.hot_bytes_max = 0;
    config
}

fn open(disk: &SimDisk) -> StreamLog {
    StreamLog::open_on(sim(disk), config()).expect("the log opens")
}

/// A log in which `kept` has a record before and one after the `count` records of `gone`.
fn log_with(disk: &SimDisk, count: usize) -> StreamLog {
    let log = open(disk);
    create(&log, &["kept", "gone"]);
    log.append("kept", &["first"]).unwrap();
    for _ in 0..count {
        log.append("gone", &["x".repeat(3000)]).unwrap();
    }
    log.append("kept", &["second"]).unwrap();
    log
}

fn erase(log: &StreamLog) {
    let erasure = log.erase().unwrap();
    assert!(erasure.is_complete(), "{erasure:?}");
}

fn as_replica(disk: &SimDisk) -> (Replica, ReplicaStreams) {
    let (replica, _) = Replica::open_on(sim(disk), config()).unwrap();
    replica.set_commit_lsn(replica.log().durable_lsn());
    let streams = ReplicaStreams::open(&replica).unwrap();
    (replica, streams)
}

/// The records that are alive in the newest checkpoint, and that the log lacks.
pub(super) fn missing_records(log: &Log) -> Vec<MissingRecords> {
    let mut checkpoint = log.newest_checkpoint().unwrap().unwrap();
    let mut check = LivingCheck::new(&mut checkpoint).unwrap().unwrap();
    let added = log.each_batch(log.first_lsn()..log.durable_lsn(), |batch| {
        batch.map_or(Ok(()), |(header, bytes)| check.add(header, bytes))
    });
    added.unwrap();
    check.finish()
}

fn bytes_of_files(disk: &SimDisk, is_counted: impl Fn(&str) -> bool) -> u64 {
    let names = disk.files().into_iter().filter(|name| is_counted(name));
    names.map(|name| disk.read_file(&name).len() as u64).sum()
}

pub(super) fn index_bytes(disk: &SimDisk) -> u64 {
    bytes_of_files(disk, |name| name.ends_with(".streams"))
}

#[test]
fn no_table_is_built_from_compacted_records() {
    let disk = SimDisk::new(1);
    let log = log_with(&disk, 3);
    log.delete("gone").unwrap();
    erase(&log);
    log.close().unwrap();
    remove_checkpoints_and_index(&disk);
    disk.files()
        .iter()
        .filter(|name| name.ends_with(".horizon"))
        .for_each(|name| disk.remove_file(name));

    let read = StreamReader::open_on(sim(&disk));
    assert!(matches!(read, Err(StreamError::NoTable { .. })), "{read:?}");
    let error = StreamLog::open_on(sim(&disk), config()).unwrap_err().to_string();
    assert!(error.contains("Restore the directory from a backup"), "{error}");
}

/// TRUNCATE-7.
#[test]
fn no_rollback_goes_before_the_horizon() {
    let disk = SimDisk::new(1);
    let log = log_with(&disk, 30);
    let before_deletion = log.log().end_lsn();
    log.delete("gone").unwrap();
    erase(&log);
    let horizon_lsn = log.compaction().horizon_lsn;
    log.append("kept", &["third"]).unwrap();
    log.close().unwrap();

    let (log, _) = Log::open_on(sim(&disk), config()).unwrap();
    let bytes = bytes_of_files(&disk, |name| parse_file_name(name).is_some());
    for lsn in [Lsn::new(4), before_deletion, Lsn::new(horizon_lsn.get() - 1)] {
        let error = log.truncate(lsn).unwrap_err();
        assert!(matches!(error, ChangeError::Compacted { .. }), "{error:?}");
        let text = "were compacted, so the log cannot go back there. Restore a backup";
        assert_eq!(error.to_string(), format!("records before LSN {horizon_lsn} {text}"));
    }
    assert_eq!(bytes_of_files(&disk, |name| parse_file_name(name).is_some()), bytes);
    log.truncate(horizon_lsn).unwrap();
    log.close().unwrap();
    assert_eq!(read_all(&open(&disk), "kept"), ["first", "second"]);
}

/// MISSED-1.
#[test]
fn an_old_reader_learns_what_was_removed() {
    let disk = SimDisk::new(1);
    let log = log_with(&disk, 50);
    create(&log, &["filler"]);
    // The reader keeps the file of the last segment open, so the records must be in earlier ones.
    log.append("filler", &vec!["x".repeat(3000); 6]).unwrap();
    erase(&log);
    log.close().unwrap();
    let mut reader = StreamReader::open_on(sim(&disk)).unwrap();
    let log = open(&disk);
    log.trim("kept", 1).unwrap();
    log.delete("gone").unwrap();
    erase(&log);

    let next = |name, sequence| reader.read(name, sequence).unwrap().next_record();
    assert_eq!(next("gone", 0).unwrap_err(), StreamError::Deleted("gone".to_owned()));
    let trimmed = next("kept", 0);
    assert!(matches!(&trimmed, Err(StreamError::OutOfRange { range, .. }) if *range == (1..2)));
    assert_eq!(&*next("kept", 1).unwrap().unwrap(), b"second");
    // The writer still has the log open.
    reader.refresh().unwrap();
    assert_eq!(reader.list("", None, 9).unwrap(), log.list("", None, 9).unwrap());
}

/// MISSED-2. The first segment comes from a log in which another stream was deleted.
#[test]
fn a_missing_live_record_is_damage() {
    let [disk, other_disk] = [["spare"; 2], ["middle", "end"]].map(|deleted| {
        let disk = SimDisk::new(1);
        let log = open(&disk);
        for name in ["middle", "end", "spare"] {
            create(&log, &[name]);
            log.append(name, &["first"]).unwrap();
        }
        erase(&log);
        log.append("middle", &["second"]).unwrap();
        for name in deleted {
            let _ = log.delete(name);
        }
        erase(&log);
        assert_eq!(missing_records(log.log()), []);
        log.close().unwrap();
        disk
    });
    let name = disk.files().into_iter().find(|name| parse_file_name(name) == Some(1)).unwrap();
    disk.write_file(&name, &other_disk.read_file(&name));

    let log = open(&disk);
    for name in ["middle", "end"] {
        let next = log.read(name, 0).unwrap().next_record();
        assert!(matches!(next, Err(StreamError::Read(ReadError::Corrupt(_)))), "{name}: {next:?}");
    }
    let missing = missing_records(log.log());
    let missing: Vec<_> = missing.iter().map(|one| (&*one.stream, one.sequences.clone())).collect();
    assert_eq!(missing, [("middle", 0..1), ("end", 0..1)]);

    // An index that is built from the damaged log does not know of these records.
    log.close().unwrap();
    for name in disk.files().iter().filter(|name| name.ends_with(".streams")) {
        disk.remove_file(name);
    }
    let log = open(&disk);
    for name in ["middle", "end"] {
        let found = log.sequence_at_time(name, 0);
        assert!(matches!(found, Err(StreamError::Read(ReadError::Corrupt(_)))), "{found:?}");
    }
    log.close().unwrap();
    let (_replica, streams) = as_replica(&disk);
    for name in ["middle", "end"] {
        assert_eq!(read_prefix_until_damage(&streams, name, 10), 0);
    }
}

/// The number of records that a reader of a prefix gets before it is told of corruption.
fn read_prefix_until_damage(streams: &ReplicaStreams, prefix: &str, records_max: usize) -> usize {
    let mut from_lsn = Lsn::NONE;
    let mut count = 0;
    loop {
        match streams.read_folder(prefix, from_lsn, (records_max, usize::MAX)) {
            Ok((records, next_lsn)) => {
                assert!(next_lsn > from_lsn, "the read of {prefix:?} ends without an error");
                count += records.len();
                from_lsn = next_lsn;
            }
            Err(StreamError::Read(ReadError::Corrupt(_))) => return count,
            Err(error) => panic!("{error}"),
        }
    }
}

/// MISSED-2, for a record between two others.
#[test]
fn a_reader_of_a_prefix_stops_before_a_missing_record() {
    let [disk, other_disk] = ["spare", "holed"].map(|deleted| {
        let disk = SimDisk::new(1);
        let log = open(&disk);
        create(&log, &["holed", "spare", "whole"]);
        for _ in 0..3 {
            for name in ["holed", "spare", "whole"] {
                log.append(name, &["a record", "another one"]).unwrap();
            }
            erase(&log);
        }
        log.delete(deleted).unwrap();
        erase(&log);
        log.close().unwrap();
        disk
    });
    let name = disk.files().into_iter().find(|name| parse_file_name(name) == Some(2)).unwrap();
    disk.write_file(&name, &other_disk.read_file(&name));

    let log = open(&disk);
    assert_eq!(missing_records(log.log())[0].sequences, 2..4);
    log.close().unwrap();
    let (_replica, streams) = as_replica(&disk);
    for records_max in [1, 2, 10] {
        assert_eq!(read_prefix_until_damage(&streams, "ho", records_max), 1);
    }
    assert_eq!(streams.read_folder("wh", Lsn::NONE, (10, usize::MAX)).unwrap().0.len(), 6);
}

/// The last use of the stream is a record that compaction has removed. Its gap begins much earlier.
#[test]
fn a_use_in_a_gap_keeps_a_stream() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock"]);
    log.create("idle", StreamSettings::default().expire_idle_seconds(10 * 3600)).unwrap();
    disk.pass_ms(9 * HOUR_MS);
    log.append("idle", &["used"]).unwrap();
    log.trim("idle", 1).unwrap();
    erase(&log);
    log.close().unwrap();

    let log = open(&disk);
    for hours in 1..=12 {
        disk.pass_ms(HOUR_MS - 1000);
        log.append("clock", &["tick"]).unwrap();
        assert_eq!(log.info("idle").is_ok(), hours <= 10, "after {hours} hours");
    }
}

#[test]
fn readers_of_the_whole_log_meet_gaps() {
    let disk = SimDisk::new(1);
    let streams = log_with(&disk, 5);
    streams.delete("gone").unwrap();
    erase(&streams);
    let log = streams.log();
    // Two creations, a record, five removed ones, a record, the deletion, and the erasure.
    let gap = Lsn::new(4)..Lsn::new(9);
    let is_gap = |found: Option<Result<Record, ReadError>>| matches!(found, Some(Err(ReadError::Removed { range })) if range == gap);
    assert!(is_gap(Some(log.read(gap.start))));
    assert!(is_gap(log.iter(Lsn::new(3)..).unwrap().nth(1)));
    assert!(is_gap(log.iter_rev(..=gap.end).unwrap().nth(1)));
    assert!(is_gap(log.tail(gap.start).unwrap().next_record().transpose()));

    let context = Context::from_waker(Waker::noop());
    let polled = log.tail(gap.start).unwrap().poll_next(&context);
    assert!(matches!(polled, Poll::Ready(found) if is_gap(found.clone())));
    let mut tail = log.tail(Lsn::FIRST).unwrap().skipping_removed();
    let mut lsns = Vec::new();
    while let Poll::Ready(record) = tail.poll_next(&context) {
        lsns.push(record.expect("the log is open").unwrap().lsn.get());
    }
    assert_eq!(lsns, [1, 3, 9, 11]);

    // A server wakes all readers, because it would miss the deletion.
    streams.close().unwrap();
    let (_replica, streams) = as_replica(&disk);
    let changes = streams.changes(Lsn::FIRST, |_| ());
    assert!(matches!(changes, Err(StreamError::Read(ReadError::Removed { .. }))), "{changes:?}");
}

#[test]
fn a_timestamp_can_follow_a_removed_record() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    append_whole(&log, "a", [NewRecord::new("old").timestamp(5)]).unwrap();
    log.trim("a", 1).unwrap();
    erase(&log);
    log.close().unwrap();
    let log = open(&disk);
    assert_eq!(append_whole(&log, "a", [NewRecord::new("new").timestamp(7)]), Ok(1..2));
    assert_eq!(records_of(&log, "a")[0].stream_time_ms(), 7);
}

/// A log with 50 records in each of 40 streams, and their names.
fn log_with_long_index(disk: &SimDisk) -> (StreamLog, Vec<String>) {
    let log = open(disk);
    let names: Vec<String> = (0..40).map(|number| format!("stream {number}")).collect();
    let create = |name| StreamAppend::to(name).creating_new(StreamSettings::default());
    log.append_all(&names.iter().map(|name| create(name)).collect::<Vec<_>>()).unwrap();
    let parts: Vec<_> = names.iter().map(|name| StreamAppend::to(name).record("x")).collect();
    for _ in 0..50 {
        log.append_all(&parts).unwrap();
    }
    log.append(&names[1], &["the index ends here"]).unwrap();
    log.close().unwrap();
    assert!(index_bytes(disk) > 64_000);
    (open(disk), names)
}

/// PURGE-1. The file ends inside a gap, and stays valid.
#[test]
fn the_index_loses_its_dead_entries() {
    let disk = SimDisk::new(1);
    let (log, names) = log_with_long_index(&disk);
    let index = || disk.files().into_iter().filter(|name| name.ends_with(".streams"));
    let files: Vec<String> = index().collect();
    log.trim(&names[0], 20).unwrap();
    names[1..].iter().for_each(|name| log.delete(name).unwrap());
    erase(&log);
    log.close().unwrap();
    assert_eq!(index_bytes(&disk), 8192);

    let log = open(&disk);
    assert_eq!(log.sequence_at_time(&names[0], 0), Ok(20));
    assert_eq!(read_all(&log, &names[0]).len(), 30);
    log.close().unwrap();
    assert_eq!((index().collect::<Vec<_>>(), index_bytes(&disk)), (files, 8192));
}

/// The horizon has not moved, so a rollback can still revive the streams.
#[test]
fn the_index_keeps_dead_entries_until_the_horizon_passes_their_deletion() {
    let disk = SimDisk::new(1);
    let (log, names) = log_with_long_index(&disk);
    log.log().consumer("mirror").unwrap().commit(Lsn::new(2)).unwrap();
    names[1..].iter().for_each(|name| log.delete(name).unwrap());
    log.checkpoint().unwrap();
    for _ in 0..25 {
        disk.pass_ms(HOUR_MS);
        log.append(&names[0], &["tick"]).unwrap();
    }
    let status = log.compact().unwrap();
    assert!(matches!(status.waits_for, Some(CompactionWait::Consumer(_))), "{status:?}");
    assert_eq!(status.horizon_lsn, Lsn::NONE);
    log.close().unwrap();
    assert!(index_bytes(&disk) > 64_000);
}

#[test]
fn dead_bytes_fall_with_compaction() {
    let summary_of = |disk: &SimDisk| -> StreamsSummary {
        let (replica, streams) = as_replica(disk);
        // The horizons of the segments are known once they have their digests.
        replica.log().scrub().unwrap();
        streams.keep_index().unwrap();
        streams.summary()
    };
    let disk = SimDisk::new(1);
    let log = log_with(&disk, 100);
    log.delete("gone").unwrap();
    log.close().unwrap();
    let summary = summary_of(&disk);
    assert!(summary.dead_bytes > 280_000, "{summary:?}");
    assert!(summary.held_back.unwrap().ends_with("`cairnlog compact --server ADDR`"));

    let log = open(&disk);
    log.trim("kept", 0).unwrap();
    erase(&log);
    log.append("kept", &["third"]).unwrap();
    log.close().unwrap();
    let summary = summary_of(&disk);
    assert_eq!((summary.bytes, summary.dead_bytes, summary.held_back), (16, 0, None));
}

#[test]
fn freed_bytes_are_not_dead_again_before_the_first_scrub() {
    let disk = SimDisk::new(1);
    let log = log_with(&disk, 100);
    log.delete("gone").unwrap();
    erase(&log);
    log.close().unwrap();
    let (_replica, streams) = as_replica(&disk);
    let usage = streams.usage().unwrap();
    assert!(usage.dead_bytes < 100_000, "{usage:?}");
}

#[test]
fn the_sizes_have_each_stream_once_although_the_table_is_unlocked() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    for number in 0..600 {
        let name = format!("many/{number}");
        create(&log, &[name.as_str()]);
        log.append(&name, &["x"]).unwrap();
    }
    log.close().unwrap();
    let (_replica, streams) = as_replica(&disk);
    let sizes = Vec::from_iter(streams.sizes("many/"));
    assert!(sizes.is_sorted_by(|earlier, later| earlier.name < later.name));
    assert_eq!(Vec::from_iter(sizes.iter().map(|size| size.bytes)), [1; 600]);
}

/// Every six hours, 100 streams begin. One stays for ever, and the others expire. Nothing is called
/// but appends.
#[test]
#[ignore = "long"]
fn files_level_off_with_few_long_lived_streams() {
    const UNDO_HOURS: u64 = 24;
    const APPENDS_PER_HOUR: u64 = 12;
    const RECORD_BYTES: u64 = 16;
    let disk = SimDisk::new(1);
    let mut config = config_of(512 << 10);
    config.compact = Some(true);
    config.undo_seconds = Some(UNDO_HOURS * 3600);
    config.parity = false;
    let log = StreamLog::open_on(sim(&disk), config.clone()).unwrap();

    let mut random = Random(1);
    let mut segments_by_hour = Vec::new();
    for hour in 0..10 * UNDO_HOURS {
        let names: Vec<String> = (0..100).map(|number| format!("{}/{number}", hour / 6)).collect();
        let expiring = StreamSettings::default().expire_at_ms(disk.now_ms() + 7 * HOUR_MS);
        for _ in 0..APPENDS_PER_HOUR {
            let record = format!("{:016x}", random.next());
            let parts = names.iter().enumerate().map(|(number, name)| {
                let settings =
                    if number > 0 { expiring.clone() } else { StreamSettings::default() };
                let part = StreamAppend::to(name).record(&record);
                if log.info(name).is_ok() { part } else { part.creating_new(settings) }
            });
            log.append_all(&parts.collect::<Vec<_>>()).unwrap();
            disk.pass_ms(HOUR_MS / APPENDS_PER_HOUR);
        }
        if hour % 6 != 5 {
            continue;
        }
        // The appends of two undo windows and a day, twice the live bytes, and 44 KiB for each
        // segment. Two more files are prepared for the next segments.
        let segments = log.log().stats().segments;
        segments_by_hour.push(segments);
        let earlier = segments_by_hour.iter().rev().nth(3 * 4).unwrap_or(&0);
        let living_bytes = (hour + 1) * APPENDS_PER_HOUR * RECORD_BYTES;
        let bytes_max = (segments - earlier + 2) * config.segment_bytes
            + 2 * living_bytes
            + segments * (44 << 10);
        let bytes = bytes_of_files(&disk, |name| parse_file_name(name).is_some());
        assert!(bytes <= bytes_max, "{bytes} bytes after {hour} hours, not {bytes_max}");
        // An entry takes 54 bytes of a block. Without compaction, the index would reach 14 MiB.
        let index_bytes_max = 54 * 2 * (3 * 24 * 100 + hour) * APPENDS_PER_HOUR;
        assert!(index_bytes(&disk) <= index_bytes_max, "{} after {hour}", index_bytes(&disk));
    }
    let status = log.compaction();
    assert!(status.segments_compacted > 25, "{status:?}");
    assert!(status.written_bytes <= 2 * status.freed_bytes, "{status:?}");
    assert_eq!(read_all(&log, "0/0").len() as u64, 6 * APPENDS_PER_HOUR);
}
