//! Which streams can keep only the last record of each key, and what that frees on the disk.

use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::{LivingCheck, ReplicaStreams};
use cairnlog_engine::streams::{KeyOptions, LogEntry, LogList};

use super::compacted::{index_bytes, missing_records};
use super::logs::entry;
use super::*;

fn with_keys() -> OptionsChange {
    OptionsChange::default().keys(KeyOptions::default().lag_seconds(0))
}

fn put(log: &StreamLog, key: &str) {
    append_whole(log, "a", [NewRecord::new(&"x".repeat(3000)).key(key)]).unwrap();
}

/// The stream `a` has the keys `first`, 60 times `busy`, and `last`. Its branch `b` has 10 records.
fn log_with_updates(disk: &SimDisk) -> StreamLog {
    let mut config = config();
    // Otherwise readers would find removed records in memory.
    config.hot_bytes_max = 0;
    let log = StreamLog::open_on(sim(disk), config).unwrap();
    create(&log, &["a"]);
    put(&log, "first");
    (0..60).for_each(|_| put(&log, "busy"));
    put(&log, "last");
    log.append_all(&[branch("b")]).unwrap();
    configure(&log, "a", with_keys()).unwrap();
    log
}

fn branch(name: &str) -> StreamAppend<'_> {
    StreamAppend::to(name).creating_new(StreamSettings::default()).branching("a", Some(10))
}

fn sequences_of(log: &StreamLog, name: &str) -> Vec<u64> {
    let records = log.read(name, log.info(name).unwrap().sequences.start).unwrap();
    records.map(|record| record.unwrap().sequence).collect()
}

fn refused_setting<T>(result: Result<T, StreamError>) -> String {
    match result.err() {
        Some(StreamError::Setting { name, .. }) => name,
        other => panic!("{other:?} refuses no setting"),
    }
}

#[test]
fn compaction_frees_holes_unless_a_branch_inherits_them() {
    let disk = SimDisk::new(1);
    let log = log_with_updates(&disk);
    let lsns: Vec<Lsn> = records_of(&log, "a").iter().map(|record| record.lsn).collect();
    let stored_count = || lsns.iter().filter(|lsn| log.log().read(**lsn).is_ok()).count();
    log.clean("a").unwrap();
    assert!((9000..9100).contains(&log.info("a").unwrap().bytes));

    assert!(log.erase().unwrap().is_complete());
    assert_eq!(sequences_of(&log, "b"), Vec::from_iter(0..10));
    assert_eq!((stored_count(), missing_records(log.log())), (12, Vec::new()));

    log.delete("b").unwrap();
    assert!(log.erase().unwrap().is_complete());
    assert_eq!(sequences_of(&log, "a"), [0, 60, 61]);
    assert_eq!((stored_count(), missing_records(log.log())), (3, Vec::new()));
}

/// PURGE-1. Each of 20 streams has 50 batches, of which three keep a record.
#[test]
fn the_index_loses_the_entries_in_holes() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let names: Vec<String> = (0..20).map(|number| format!("stream {number}")).collect();
    names.iter().for_each(|name| create(&log, &[name.as_str()]));
    for sequence in 0..50 {
        let key = match sequence {
            0 => "first",
            20 => "middle",
            _ => "busy",
        };
        let parts =
            names.iter().map(|name| StreamAppend::to(name).whole(NewRecord::new("x").key(key)));
        log.append_all(&Vec::from_iter(parts)).unwrap();
    }
    log.close().unwrap();
    let unpurged_bytes = index_bytes(&disk);

    let log = open(&disk);
    for name in &names {
        configure(&log, name, with_keys()).unwrap();
        log.clean(name).unwrap();
    }
    assert!(log.erase().unwrap().is_complete());
    log.close().unwrap();
    assert!(index_bytes(&disk) < unpurged_bytes / 2, "{} bytes", index_bytes(&disk));
    let log = open(&disk);
    for name in &names {
        assert_eq!(sequences_of(&log, name), [0, 20, 49]);
    }
}

#[test]
fn holes_count_as_dead_bytes_until_compaction() {
    let disk = SimDisk::new(1);
    let usage = || {
        let reader = StreamReader::open_on(sim(&disk)).unwrap();
        reader.usage().unwrap()
    };
    let log = log_with_updates(&disk);
    log.delete("b").unwrap();
    log.clean("a").unwrap();
    log.close().unwrap();
    let cleaned = usage();
    assert!((9000..9100).contains(&cleaned.living_bytes), "{cleaned:?}");
    assert!((160_000..200_000).contains(&cleaned.dead_bytes), "{cleaned:?}");
    assert!(cleaned.hold.is_some());

    let log = open(&disk);
    assert!(log.erase().unwrap().is_complete());
    log.close().unwrap();
    let compacted = usage();
    assert_eq!(compacted.living_bytes, cleaned.living_bytes);
    assert!(compacted.dead_bytes < 3000, "{compacted:?}");
}

#[test]
fn a_missing_record_is_found_between_holes_and_in_a_branch() {
    let disk = SimDisk::new(1);
    let log = log_with_updates(&disk);
    log.clean("a").unwrap();
    log.checkpoint().unwrap();
    let mut checkpoint = log.log().newest_checkpoint().unwrap().unwrap();
    let mut check = LivingCheck::new(&mut checkpoint).unwrap().unwrap();

    // That checkpoint does not know of these removals.
    put(&log, "busy");
    log.clean("a").unwrap();
    log.delete("b").unwrap();
    assert!(log.erase().unwrap().is_complete());
    let added = log.log().each_batch(Lsn::FIRST..log.log().durable_lsn(), |batch| {
        batch.map_or(Ok(()), |(header, bytes)| check.add(header, bytes))
    });
    added.unwrap();
    let missing = check.finish().into_iter().map(|missing| missing.sequences);
    assert_eq!(Vec::from_iter(missing), [1..10, 60..61]);
}

#[test]
fn a_trim_may_land_in_a_hole_but_no_size_limit_does() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.create("a", StreamSettings::default().retain_bytes(100_000)).unwrap();
    put(&log, "first");
    (0..30).for_each(|_| put(&log, "busy"));
    configure(&log, "a", with_keys()).unwrap();
    log.clean("a").unwrap();
    assert!(log.erase().unwrap().is_complete());
    log.trim("a", 3).unwrap();
    assert_eq!((log.info("a").unwrap().sequences, sequences_of(&log, "a")), (3..31, vec![30]));

    (0..20).for_each(|key| put(&log, &key.to_string()));
    assert!(log.erase().unwrap().is_complete());
    let info = log.info("a").unwrap();
    assert_eq!(info.sequences, 3..51, "removed records do not count");
    assert_eq!((info.kept_records(), sequences_of(&log, "a")), (21, Vec::from_iter(30..51)));
}

#[test]
fn branches_get_neither_holes_nor_the_option() {
    let log = log_with_updates(&SimDisk::new(1));
    assert_eq!(refused_setting(configure(&log, "b", with_keys())), "keys");
    assert_eq!(refused_setting(log.append_all(&[branch("c").configuring(with_keys())])), "keys");
    log.clean("a").unwrap();
    configure(&log, "a", OptionsChange::default().keys(None)).unwrap();
    assert_eq!(refused_setting(log.append_all(&[branch("c")])), "branch");
}

#[test]
fn a_log_with_retention_refuses_to_keep_last_values_for_ever() {
    let disk = SimDisk::new(1);
    log_with_updates(&disk).close().unwrap();
    let mut config = config();
    config.retain_seconds = Some(3600);
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    put(&log, "a stream from before the retention still takes records");

    create(&log, &["c"]);
    assert_eq!(refused_setting(configure(&log, "c", with_keys())), "keys");
    log.set("c", StreamSettings::default().retain_seconds(60)).unwrap();
    configure(&log, "c", with_keys()).unwrap();
    assert_eq!(refused_setting(log.set("c", StreamSettings::default())), "keys");
}

#[test]
fn retention_in_the_list_of_logs_refuses_the_option_only_in_its_log() {
    let by_age = LogEntry { retain_seconds: Some(3600), ..entry(2, "debug/", 2, 1) };
    let by_size = LogEntry { retain_bytes: Some(1 << 30), ..entry(2, "debug/", 2, 1) };
    for limited in [by_age, by_size] {
        let list = LogList { version: 1, logs: vec![limited] };
        let set_option = |number: u32, name: &str| {
            let log = open(&SimDisk::new(1));
            log.append_all(&[StreamAppend::set_logs(number, &list)]).unwrap();
            create(&log, &[name]);
            configure(&log, name, with_keys())
        };
        assert_eq!(set_option(1, "a"), Ok(()));
        assert_eq!(refused_setting(set_option(2, "debug/a")), "keys");
    }
}

/// A server applies the limits from its list of logs in this way.
#[test]
fn a_later_retention_of_the_log_is_reported() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a", "plain"]);
    log.create("limited", StreamSettings::default().retain_seconds(60)).unwrap();
    configure(&log, "a", with_keys()).unwrap();
    configure(&log, "limited", with_keys()).unwrap();
    assert_eq!(log.info("a").unwrap().overruled, None);
    log.close().unwrap();

    let (replica, _) = Replica::open_on(sim(&disk), config()).unwrap();
    replica.set_commit_lsn(replica.log().durable_lsn());
    replica.log().set_retention(None, Some(3600)).unwrap();
    let streams = ReplicaStreams::open(&replica).unwrap();
    streams.keep_index().unwrap();
    let warning = streams.info("a").0.unwrap().overruled.unwrap();
    assert!(warning.ends_with("keeps the last record of each key"), "{warning}");
    assert!(streams.take_warnings().contains(&warning));
    assert_eq!(streams.summary().overruled, [warning]);
}

#[test]
fn a_change_that_leaves_the_option_off_does_not_mention_it() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    let lsn = log.log().end_lsn();
    configure(&log, "a", OptionsChange::default().keys(None).uncapped(true)).unwrap();
    let stored = br#"{"operation":"configure","stream":"a","options":{"uncapped":true}}"#;
    assert_eq!(log.log().read(lsn).unwrap().bytes(), stored);
}
