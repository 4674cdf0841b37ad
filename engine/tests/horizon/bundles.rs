//! The removal of single records from bundles.

use std::collections::BTreeMap;

use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::{
    CompactionWait, KeyOptions, OptionsChange, StreamAppend, StreamLog, StreamRecord,
    StreamSettings,
};
use cairnlog_engine::{Config, Lsn};
use cairnlog_format::bundle::BundleCodec;

use super::fixture::{
    DOOMED, MARKER, UNDO_SECONDS, assert_intact, assert_unmarked, compact_later, erase,
};
use crate::common::bundled::{
    ORDERS, RESISTING, assert_has_bundles, bundle_to, creation, orders, resisting,
};
use crate::common::sim;

fn config() -> Config {
    let mut config = Config::with_segment_bytes(1 << 20);
    config.undo_seconds = Some(UNDO_SECONDS);
    config.compact = Some(true);
    config
}

fn open(disk: &SimDisk) -> StreamLog {
    StreamLog::open_on(sim(disk), config()).unwrap()
}

/// A log at level 10 with the empty stream `s`.
fn new_log(disk: &SimDisk) -> StreamLog {
    new_log_with(disk, &config())
}

pub(super) fn new_log_with(disk: &SimDisk, config: &Config) -> StreamLog {
    StreamLog::open_on(sim(disk), config.clone()).unwrap().close().unwrap();
    let (replica, _) = Replica::open_on(sim(disk), config.clone()).unwrap();
    replica.raise_to_level_10().unwrap();
    drop(replica);
    let log = StreamLog::open_on(sim(disk), config.clone()).unwrap();
    log.append_all(&[creation("s")]).unwrap();
    log
}

/// What a reader gets of a record.
#[derive(PartialEq, Eq)]
pub(super) struct Seen {
    sequence: u64,
    lsn: Lsn,
    stream_time_ms: u64,
    timestamp: Option<u64>,
    pub(super) key: Option<Vec<u8>>,
    body: Vec<u8>,
}

fn seen(found: &StreamRecord) -> Seen {
    let envelope = found.record.envelope();
    Seen {
        sequence: found.sequence,
        lsn: found.record.lsn,
        stream_time_ms: found.record.stream_time_ms(),
        timestamp: envelope.timestamp(),
        key: envelope.key().map(<[u8]>::to_vec),
        body: found.to_vec(),
    }
}

pub(super) fn records_of(log: &StreamLog, stream: &str) -> Vec<Seen> {
    let first = log.info(stream).unwrap().sequences.start;
    log.read(stream, first).unwrap().map(|found| seen(&found.unwrap())).collect()
}

/// The number of records with a key that the files have, live or dead.
pub(super) fn stored_records(log: &StreamLog) -> usize {
    let records = log.log().iter(..).unwrap().skipping_removed().map(Result::unwrap);
    records.filter(|record| record.envelope().key().is_some()).count()
}

#[test]
fn two_keys_leave_one_bundle_on_a_full_disk() {
    for codec in [BundleCodec::Lz4, BundleCodec::Zstd] {
        let disk = SimDisk::new(1);
        let log = new_log(&disk);
        log.append_all(&[bundle_to("s", &orders(codec))]).unwrap();
        let mut expected = records_of(&log, "s");
        log.compact().unwrap();
        disk.set_free_bytes(Some(0));
        for key in [b"k0", b"k4"] {
            let erasure = log.erase_key("s", key).unwrap();
            assert!(erasure.is_complete(), "{erasure:?}");
            expected.retain(|found| found.key != Some(key.to_vec()));
            assert!(records_of(&log, "s") == expected);
            assert_eq!(stored_records(&log), expected.len());
        }

        assert_has_bundles(log.log());
        let later = disk.after(PowerCut::LosingAll);
        assert_intact(&later);
        assert!(records_of(&open(&later), "s") == expected);
    }
}

#[test]
fn cleaning_by_key_thins_out_bundles() {
    let disk = SimDisk::new(1);
    let log = new_log(&disk);
    let bundle = orders(BundleCodec::Lz4);
    for _ in 0..3 {
        log.append_all(&[bundle_to("s", &bundle)]).unwrap();
    }
    let all = records_of(&log, "s");
    let change = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
    log.append_all(&[StreamAppend::to("s").configuring(change)]).unwrap();
    assert_eq!(log.clean("s").unwrap(), 3 * ORDERS - 10);

    erase(&log);
    assert!(records_of(&log, "s") == all[all.len() - 10..]);
    assert_eq!(stored_records(&log), 10);
    assert_has_bundles(log.log());
    assert_intact(&disk);
}

#[test]
fn a_routine_round_removes_dead_bundles_and_keeps_live_ones() {
    let disk = SimDisk::new(1);
    let log = new_log(&disk);
    let bundle = orders(BundleCodec::Zstd);
    log.append_all(&[creation("kept"), creation("doomed")]).unwrap();
    log.append_all(&[bundle_to("kept", &bundle), bundle_to("doomed", &bundle)]).unwrap();
    while log.log().stats().segments < 2 {
        log.append("doomed", &[[7; 100_000]]).unwrap();
    }
    log.delete("doomed").unwrap();
    let expected = records_of(&log, "kept");

    compact_later(&disk, &log).unwrap();
    assert_has_bundles(log.log());
    assert!(records_of(&log, "kept") == expected);
    assert_eq!(stored_records(&log), expected.len());
    assert_intact(&disk);
}

/// A log whose stream `s` is one bundle that cannot lose its first record, which is trimmed.
fn log_with_resisting_bundle(disk: &SimDisk) -> StreamLog {
    let log = new_log(disk);
    log.append_all(&[bundle_to("s", &resisting())]).unwrap();
    log.append("s", &["after the bundle"]).unwrap();
    log.trim("s", 1).unwrap();
    log
}

/// TRIMS-1.
#[test]
fn an_erasure_that_does_not_fit_names_the_trims_that_complete_it() {
    let disk = SimDisk::new(1);
    let log = log_with_resisting_bundle(&disk);
    let branch = StreamAppend::to("branch").creating_new(StreamSettings::default());
    log.append_all(&[branch.branching("s", Some(100))]).unwrap();
    log.create(DOOMED, StreamSettings::default()).unwrap();
    log.append(DOOMED, &[MARKER]).unwrap();
    log.checkpoint().unwrap();
    log.delete(DOOMED).unwrap();
    let expected = records_of(&log, "s");

    let erasure = log.erase().unwrap();
    assert!(!erasure.is_complete());
    let Some(CompactionWait::Trims { trims, .. }) = erasure.status.waits_for else {
        panic!("{erasure:?}")
    };
    assert_eq!(trims, BTreeMap::from([("branch".to_owned(), 100), ("s".to_owned(), RESISTING)]));
    assert_unmarked(&disk);
    assert!(records_of(&log, "s") == expected);

    for (stream, offset) in trims {
        log.trim(&stream, offset).unwrap();
    }
    erase(&log);
    assert_eq!((stored_records(&log), records_of(&log, "s").len()), (0, 1));
    assert_intact(&disk);
}

/// TRIMS-2.
#[test]
fn an_erasure_that_does_not_fit_is_not_repeated() {
    let disk = SimDisk::new(1);
    let log = log_with_resisting_bundle(&disk);
    let blocked = log.erase().unwrap().status;
    assert!(matches!(blocked.waits_for, Some(CompactionWait::Trims { .. })), "{blocked:?}");
    log.append("s", &["later"]).unwrap();
    disk.pass_ms(60_000);
    let status = log.compact().unwrap();
    assert_eq!((status.horizon_lsn, status.waits_for), (blocked.horizon_lsn, blocked.waits_for));

    let before = disk.bytes_read();
    log.compact().unwrap();
    let read_bytes = disk.bytes_read() - before;
    assert!(read_bytes < 1 << 20, "the segment was read again: {read_bytes} bytes");
}
