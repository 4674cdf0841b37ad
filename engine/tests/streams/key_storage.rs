//! Which streams can keep only the last record of each key, and what that frees on the disk.

use cairnlog_engine::internals::LivingCheck;
use cairnlog_engine::streams::KeyOptions;

use super::compacted::missing_records;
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
fn a_trim_and_a_size_limit_may_land_in_a_hole() {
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
    assert!((10..20).contains(&info.sequences.start), "removed records count: {info:?}");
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
fn only_setting_the_option_raises_the_level() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    let lsn = log.log().end_lsn();
    configure(&log, "a", OptionsChange::default().keys(None).uncapped(true)).unwrap();
    let stored = br#"{"operation":"configure","stream":"a","options":{"uncapped":true}}"#;
    assert_eq!(log.log().read(lsn).unwrap().bytes(), stored);
    assert_eq!(level_of(&disk), 5);
    configure(&log, "a", with_keys()).unwrap();
    assert_eq!(level_of(&disk), 8);
}
