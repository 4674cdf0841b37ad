//! Truncations during reads, appends and scrubs.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cairnlog_engine::errors::{AppendError, ReadError};

use super::*;

#[test]
fn readers_after_the_cut_get_an_error() {
    let FilledLog { disk, mut model, log } = new_log(&config());
    let end = log.end_lsn();
    let cut = Lsn::new(end.get() - 6);
    let mut after = log.iter(..).expect("the log starts there");
    let mut before = log.iter(..).expect("the log starts there");
    let mut tail = log.tail(cut).expect("in the log");
    let mut ahead = log.tail(end).expect("the end is a valid start");
    for _ in 1..end.get() {
        after.next().expect("the log has these records").expect("the record is intact");
    }
    before.next().expect("the log has a record").expect("the record is intact");
    let mut other = LogReader::open_on(Arc::new(disk.clone())).expect("a log");
    let mut followed = other.iter(..).expect("the log starts there");
    while followed.next().is_some_and(|record| record.is_ok()) {}
    assert!(followed.next_lsn() > cut);
    let mut early = other.iter(followed.next_lsn()..).expect("the end is a valid start");
    model.truncate(&log, cut).expect("nothing fails");
    // The log is still shorter than before.
    assert!((0..100).any(|_| other.follow(&mut early).expect("a log")), "the reader gets no error");
    let error = early
        .next()
        .expect("the iterator returns an error")
        .expect_err("its position was truncated");
    assert!(matches!(error, ReadError::Truncated { .. }), "{error:?}");
    model.append_large(&log, 9).expect("it takes records");

    let error = after
        .next()
        .expect("the iterator returns an error")
        .expect_err("records that it returned were truncated");
    assert!(matches!(error, ReadError::Truncated { lsn, next } if lsn == cut && next == end));
    assert!(after.next().is_none());
    // Readers before the cut continue with the new records.
    let seen = before.count();
    let expected = log.end_lsn().get() - 2;
    assert_eq!(seen as u64, expected);
    let first = tail.next_record().expect("the record is intact").expect("the log has a record");
    assert_eq!((first.lsn, first.bytes().len()), (cut, 12_008));
    // A tail after the cut returns the error once, and then ends.
    let error = ahead.next_record().expect_err("its position was truncated");
    assert!(matches!(error, ReadError::Truncated { .. }), "{error:?}");
    assert!(ahead.next_record().expect("the tail has ended").is_none());
    // The same holds for a reader in another process.
    while !other.follow(&mut followed).expect("a log") {}
    let error = followed
        .next()
        .expect("the iterator returns an error")
        .expect_err("records that it returned were truncated");
    assert!(matches!(error, ReadError::Truncated { .. }), "{error:?}");
}

/// With threads, on a real disk: appends wait for the truncation, and continue after the cut.
#[test]
fn appenders_wait_while_the_log_is_truncated() {
    let directory = std::env::temp_dir().join(format!("cairnlog-truncate-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&directory);
    let mut config = Config::with_segment_bytes(1 << 20);
    config.fork_reserve_bytes = 1 << 20;
    let (log, _) = Log::open(&directory, config.clone()).expect("a new log");
    for number in 0..100_u64 {
        log.append(&number.to_le_bytes()).expect("nothing fails");
    }
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    log.append(&[7; 3000]).expect("nothing fails");
                }
            });
        }
        let truncate = |number| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            let lsn = Lsn::new(number);
            // On a busy machine the appending threads may need time.
            while log.durable_lsn() < lsn {
                std::thread::yield_now();
            }
            (lsn, log.truncate(lsn))
        };
        let truncated: Vec<_> = (101..121).map(truncate).collect();
        stop.store(true, Ordering::Relaxed);
        for (lsn, truncated) in truncated {
            assert_eq!(truncated.expect("nothing fails").given_up.start, lsn);
        }
    });
    let mut count = 0;
    for record in log.iter(..).expect("the log starts there") {
        record.expect("the record is intact");
        count += 1;
    }
    assert_eq!(count + 1, log.end_lsn().get());
    log.close().expect("the log closes");
    let (log, report) = Log::open(&directory, config).expect("a log");
    assert_eq!((report.verdict, report.end_lsn.get()), (Verdict::Clean, count + 1));
    for number in 0..100_u64 {
        assert_eq!(
            log.read(Lsn::new(number + 1)).expect("the record was kept").bytes(),
            number.to_le_bytes()
        );
    }
    let closed = log.close();
    assert!(!matches!(closed, Err(AppendError::Poisoned(_))), "{closed:?}");
    std::fs::remove_dir_all(&directory).expect("the test created it");
}

/// TRUNCATE-5. If the cut is in the middle of a batch, its kept records are appended again. They
/// stay readable meanwhile.
#[test]
fn kept_records_stay_readable_during_a_truncation() {
    let name = format!("cairnlog-kept-{}", std::process::id());
    let directory = std::env::temp_dir().join(name);
    let _ = std::fs::remove_dir_all(&directory);
    let (log, _) = Log::open(&directory, Config::with_segment_bytes(1 << 20)).expect("a new log");
    let producer_id = 7;
    let mut sequence = 0;
    let mut batch = || {
        let records = [[7; 100]; 50];
        let ticket =
            log.submit_batch_as(producer_id, sequence, &records).expect("the log accepts records");
        sequence += 25;
        ticket.wait().expect("nothing fails");
    };
    batch();
    let kept = AtomicU64::new(1);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut reads = 0;
            while kept.load(Ordering::SeqCst) > 0 {
                let lsn = kept.load(Ordering::SeqCst).max(1);
                log.read(Lsn::new(lsn)).expect("the record is kept");
                let next = log.next_sequence(producer_id).expect("readable");
                assert!(
                    next.expect("the producer has records") >= lsn,
                    "record {lsn} is in the log"
                );
                let records = log.iter(..=Lsn::new(lsn)).expect("the log starts there");
                assert_eq!(records.filter(Result::is_ok).count() as u64, lsn);
                reads += 1;
            }
            reads
        });
        for _ in 0..40 {
            let end_lsn = log.end_lsn().get();
            kept.store(end_lsn - 30, Ordering::SeqCst);
            log.truncate(Lsn::new(end_lsn - 25)).expect("nothing fails");
            batch();
        }
        kept.store(0, Ordering::SeqCst);
        assert!(reader.join().expect("every read succeeded") > 5);
    });
    log.close().expect("the log closes");
    std::fs::remove_dir_all(&directory).expect("the test created it");
}

/// A log without threads executes one call at a time. A concurrent truncation and append must not
/// deadlock.
#[test]
fn a_truncation_and_an_append_do_not_deadlock() {
    for _ in 0..20 {
        let FilledLog { disk: _disk, mut model, log } = new_log(&config());
        model.append_batch(&log).expect("nothing fails");
        let lsn = Lsn::new(log.end_lsn().get() - 1);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for _ in 0..50 {
                    log.append(b"concurrent").expect("nothing fails");
                }
            });
            scope.spawn(|| log.truncate(lsn).expect("nothing fails"));
        });
        assert!(log.end_lsn() >= lsn);
    }
}

/// If a segment is truncated after a scrub found damage in it, the scrub does not replace the
/// segment.
#[test]
fn a_scrub_does_not_repair_a_truncated_segment() {
    let disk = SimDisk::new(1);
    let mut config = config();
    // The scrub waits 1 s after it has read a segment.
    config.scrub_bytes_per_second = 64 << 10;
    let opened = Log::open_with_threads_on(Arc::new(disk.clone()), config.clone());
    let log = opened.expect("an empty disk").0;
    let fill = |bytes: usize, segments: u64, count: usize| {
        for _ in 0..count {
            if log.stats().segments < segments {
                log.append(&vec![7; bytes]).expect("nothing fails");
            }
        }
    };
    fill(12_000, 2, 4);
    fill(90, 2, 1000);
    let until = |reached: &dyn Fn() -> bool| {
        while !reached() {
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
    };
    until(&|| log.stats().segments_protected == 1);
    // Damage in the last unit, with the footer and the last record: parity can rebuild it.
    disk.flip_bit(&file_name(1), 8 * (config.segment_bytes - 100));
    let cut = Lsn::new(log.end_lsn().get() - 2);
    let scrubbed = log.stats().scrubbed_bytes;
    std::thread::scope(|scope| {
        let scrub = scope.spawn(|| log.scrub());
        until(&|| log.stats().scrubbed_bytes > scrubbed);
        log.truncate(cut).expect("nothing fails");
        log.append(b"more").expect("nothing fails");
        scrub.join().expect("no thread panicked").expect("nothing fails");
    });
    log.close().expect("the log closes");
    let (log, report) = Log::open_on(Arc::new(disk), config).expect("a log");
    assert_eq!((report.verdict, report.end_lsn), (Verdict::Clean, cut.next()));
    assert_eq!(log.read(cut).expect("the record is in the log").bytes(), b"more");
}

/// A scrub must not report blocks as damaged that a truncation zeroes.
#[test]
#[ignore = "slow"]
fn a_scrub_ignores_truncated_blocks() {
    let directory = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("cut-under-scrub");
    let _ = std::fs::remove_dir_all(&directory);
    let mut config = config();
    config.scrub_bytes_per_second = 1 << 30;
    // On a real disk, the sync after the zeros takes long enough for the scrub to read them.
    let (log, _) = Log::open(&directory, config).expect("an empty directory opens");
    let ends = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !ends.load(Ordering::Relaxed) {
                log.scrub().expect("nothing fails");
            }
        });
        for _ in 0..100 {
            while log.stats().segments < 3 {
                log.append(&[7; 9000]).expect("nothing fails");
            }
            log.truncate(Lsn::new(3)).expect("nothing fails");
        }
        ends.store(true, Ordering::Relaxed);
    });
    let stats = log.stats();
    assert_eq!((stats.damage_found, stats.units_damaged), (0, 0), "{stats:?}");
    log.close().expect("the log closes");
}

/// A reader in another process that opened the log before a truncation gets `Truncated`, not an
/// error about damage.
#[test]
fn an_older_reader_reports_no_damage() {
    let FilledLog { disk, mut model, log } = new_log(&config());
    let reader = LogReader::open_on(Arc::new(disk.clone())).expect("a log");
    let mut records = reader.iter(..).expect("the log starts there");
    records.next().expect("the log has a record").expect("the record is intact");
    model.truncate(&log, Lsn::new(3)).expect("nothing fails");
    model.append_large(&log, 3).expect("it takes records");
    let ended = records.find_map(Result::err).expect("the next record was truncated");
    assert!(matches!(ended, ReadError::Truncated { .. }), "{ended:?}");
    assert!(records.next().is_none());
}
