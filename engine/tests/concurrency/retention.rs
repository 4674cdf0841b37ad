//! Segments are dropped and recycled while they are read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_engine::disk::BackendChoice;
use cairnlog_engine::errors::{OpenError, ReadError};
use cairnlog_engine::offline::verify;
use cairnlog_engine::sim::{JobControl, SimDisk};
use cairnlog_engine::{Config, Log, LogReader, Lsn};

use super::mixed_load::check_unalarmed;
use super::{LOAD, Scratch, config, origin, record, settled};

/// Checks the error of a reader whose records were dropped.
fn check_overtaken(error: &ReadError) {
    let typed = matches!(error, ReadError::OutOfRange { .. } | ReadError::Missing { .. });
    assert!(typed, "not damage, only dropped: {error:?}");
}

/// Reads slowly from the start until the records are dropped or the deadline has passed.
fn read_slowly(records: cairnlog_engine::Records, deadline: Instant) -> bool {
    let mut held = Vec::new();
    let mut next = records.next_lsn();
    for record in records {
        let record = match record {
            Ok(record) => record,
            Err(error) => {
                check_overtaken(&error);
                break;
            }
        };
        assert_eq!(record.lsn, next);
        assert_eq!(origin(record.bytes()), (0, next.get()));
        next = next.next();
        if next.get().is_multiple_of(10) {
            std::thread::sleep(Duration::from_millis(2));
        }
        // Records that are still held must not change when their segment is dropped.
        held.push(record);
        if Instant::now() > deadline {
            break;
        }
    }
    for record in &held {
        assert_eq!(origin(record.bytes()), (0, record.lsn.get()));
    }
    !held.is_empty()
}

fn retaining() -> Config {
    let mut config = config(BackendChoice::Auto);
    config.segment_bytes = 256 << 10;
    config.record_bytes_max = 64 << 10;
    config.retain_bytes = Some(1 << 20);
    config.hot_bytes_max = 64 << 10;
    config
}

/// Appends records that contain their LSN.
fn append_by_lsn(log: &Log, deadline: Instant) {
    while Instant::now() < deadline {
        let next = log.end_lsn();
        let batch: Vec<Vec<u8>> = (0..8).map(|n| record(0, next.plus(n).get())).collect();
        assert_eq!(log.append_batch(&batch).expect("nothing fails").start, next);
    }
}

/// Appends until retention has moved the start of the log this many times, and waits for
/// the background work.
fn drop_segments(log: &Log, count: usize) {
    for _ in 0..count {
        let first_lsn = log.first_lsn();
        while log.first_lsn() == first_lsn {
            assert!(log.stats().segments < 1000, "retention drops nothing");
            append_by_lsn_once(log);
        }
    }
    JobControl::of(log).wait_idle();
}

/// Repeats `read` while retention drops 20 segments. `read` returns whether it has finished.
fn read_during_retention(log: &Log, read: impl Fn() -> bool) {
    let mut has_finished = false;
    std::thread::scope(|scope| {
        let appending = scope.spawn(|| drop_segments(log, 20));
        while !appending.is_finished() {
            has_finished |= read();
        }
    });
    // On a busy machine, retention may have overtaken each read.
    assert!(has_finished || read(), "no read finishes: {:?}", log.stats());
}

#[test]
fn retention_recycles_under_readers() {
    let scratch = Scratch::new("retention");
    let mut config = retaining();
    let (log, _) = Log::open(&scratch.0, config.clone()).expect("an empty directory opens");
    let deadline = Instant::now() + LOAD;
    std::thread::scope(|scope| {
        scope.spawn(|| append_by_lsn(&log, deadline));
        for _ in 0..2 {
            scope.spawn(|| {
                while Instant::now() < deadline {
                    let Ok(records) = log.iter(..) else { continue };
                    read_slowly(records, deadline);
                }
            });
            scope.spawn(|| {
                while Instant::now() < deadline {
                    let reader = LogReader::open(&scratch.0).expect("there is a log");
                    let records = reader.iter(..).expect("its own range");
                    read_slowly(records, deadline);
                }
            });
        }
    });
    for _ in 0..3 {
        drop_segments(&log, 1);
    }
    let stats = log.stats();
    assert!(stats.segments_recycled > 0, "without readers, files are used again: {stats:?}");
    assert!(log.first_lsn() > Lsn::FIRST);
    let kept: u64 = settled(&log, &scratch.0).values().map(|(bytes, _)| bytes).sum();
    log.close().expect("nothing fails");
    // The retained segments, the active one, the prepared one, the spares, and the fork reserve.
    let bound = (1 << 20)
        + (2 + config.spare_segments_max as u64) * config.segment_bytes
        + config.fork_reserve_bytes;
    assert!(kept <= bound + (64 << 10), "{kept} bytes");
    config.retain_bytes = None;
    let (log, _) = Log::open(&scratch.0, config).expect("nothing is damaged");
    for record in log.iter(..).expect("the range is the log's own") {
        let record = record.expect("nothing is damaged");
        assert_eq!(origin(record.bytes()), (0, record.lsn.get()));
    }
}

/// A segment that is dropped while the scrub reads it must be recycled. Otherwise the next segment
/// would be written twice.
#[test]
fn a_scrubbed_segment_can_be_recycled() {
    let disk = SimDisk::new(1);
    let mut config = retaining();
    config.retain_bytes = None;
    // It reads one piece and then waits for seconds.
    config.scrub_bytes_per_second = 4 << 10;
    let opened = Log::open_with_threads_on(Arc::new(disk.clone()), config);
    let log = opened.expect("an empty disk opens").0;
    while log.stats().segments < 3 {
        append_by_lsn_once(&log);
    }
    while log.stats().scrubbed_bytes == 0 {
        std::thread::sleep(Duration::from_millis(1));
    }
    log.trim(log.durable_lsn()).expect("nothing fails");
    let spare = "00000000000000000001.spare".to_owned();
    assert!(disk.files().contains(&spare), "{:?}", disk.files());
    log.close().expect("nothing fails");
}

/// The search for an unknown producer reads back to the start of the log, while retention moves
/// that start.
#[test]
fn a_producer_search_works_during_retention() {
    let scratch = Scratch::new("looked-for");
    let (log, _) = Log::open(&scratch.0, retaining()).expect("an empty directory opens");
    read_during_retention(&log, || {
        assert_eq!(log.next_sequence(7).expect("what is gone is not missed"), None);
        true
    });
    log.close().expect("nothing fails");
}

/// The reader of a segment that is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holder {
    ThisLife,
    EarlierLife,
    BesideTheWriter,
}

/// A segment with readers in any process is not overwritten. Its file is unlinked and stays
/// unchanged for them.
#[test]
fn a_segment_with_readers_is_not_recycled() {
    for holder in [Holder::ThisLife, Holder::EarlierLife, Holder::BesideTheWriter] {
        let scratch = Scratch::new("read");
        let (log, _) = Log::open(&scratch.0, holding()).expect("an empty directory opens");
        append_segments(&log, 3);
        JobControl::of(&log).wait_idle();
        let records = match holder {
            Holder::ThisLife | Holder::EarlierLife => log.iter(..),
            Holder::BesideTheWriter => {
                LogReader::open(&scratch.0).expect("there is a log").iter(..)
            }
        };
        let records = records.expect("the range is the log's own");
        read_on_while_it_is_dropped(&scratch, log, records, holder);
    }
}

/// Like the previous test, for a reader that was opened while the segment was written.
#[test]
fn a_segment_read_before_its_seal_is_not_recycled() {
    for holder in [Holder::ThisLife, Holder::EarlierLife] {
        let scratch = Scratch::new("unsealed");
        let (log, _) = Log::open(&scratch.0, holding()).expect("an empty directory opens");
        append_segments(&log, 1);
        let records = log.iter(..).expect("the range is the log's own");
        read_on_while_it_is_dropped(&scratch, log, records, holder);
    }
}

fn holding() -> Config {
    // Larger than one read.
    let mut config = Config::with_segment_bytes(3 << 20);
    config.backend = BackendChoice::Blocking;
    config.hot_bytes_max = 0;
    config
}

/// The reader is in the first segment when that segment is dropped.
fn read_on_while_it_is_dropped(
    scratch: &Scratch,
    mut log: Log,
    mut records: cairnlog_engine::Records,
    holder: Holder,
) {
    let first = records.next().expect("there is one").expect("nothing is damaged");
    assert_eq!(origin(first.bytes()), (0, 1));
    append_segments(&log, 1);
    // The segment is sealed now.
    JobControl::of(&log).wait_idle();
    if holder == Holder::EarlierLife {
        log.close().expect("nothing fails");
        log = Log::open(&scratch.0, holding()).expect("readers do not block the writer").0;
    }
    log.trim(log.durable_lsn()).expect("it is durable");
    assert!(log.first_lsn() > Lsn::FIRST);
    append_segments(&log, 4);
    let mut next = Lsn::new(2);
    for record in records {
        match record {
            Ok(record) => {
                assert_eq!(record.lsn, next);
                assert_eq!(origin(record.bytes()), (0, next.get()));
                next = next.next();
            }
            Err(error) => check_overtaken(&error),
        }
    }
    assert_eq!(origin(first.bytes()), (0, 1));
    println!("{holder:?}: {next} records");
}

fn append_segments(log: &Log, segments: u64) {
    let goal = log.stats().segments + segments;
    while log.stats().segments < goal {
        append_by_lsn_once(log);
    }
}

fn append_by_lsn_once(log: &Log) {
    let next = log.end_lsn();
    let batch: Vec<Vec<u8>> = (0..100).map(|n| record(0, next.plus(n).get())).collect();
    log.append_batch(&batch).expect("nothing fails");
}

/// Checks while segments are dropped and recycled must not report damage.
#[test]
fn a_check_during_retention_reports_no_damage() {
    let scratch = Scratch::new("dropped");
    let config = retaining();
    let (log, _) = Log::open(&scratch.0, config).expect("an empty directory opens");
    read_during_retention(&log, || match verify(&scratch.0, &mut |_, _| {}) {
        Ok(report) => {
            check_unalarmed(&report.verdict);
            assert!(report.is_whole(), "{report:?}");
            true
        }
        Err(error) => {
            assert!(matches!(error, OpenError::Io(_)), "{error:?}");
            false
        }
    });
}
