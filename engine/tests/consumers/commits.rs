//! Which commits count: none past the end, and after a truncation only those of the new records.

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Consumer, ConsumerError, Log, Lsn};

use super::{RECORD, plain, reader};

/// Runs a test with a consumer of the open log, and with one of another process.
fn with_each_consumer(records: u64, test: impl Fn(&Log, Consumer)) {
    let log = plain(&SimDisk::new(3), records);
    test(&log, log.consumer("indexer").unwrap());
    let disk = SimDisk::new(3);
    let log = plain(&disk, records);
    test(&log, reader(&disk).consumer("indexer").unwrap());
}

fn append(log: &Log, records: u64) {
    for _ in 0..records {
        log.append(&RECORD).unwrap();
    }
}

/// CONSUMER-3.
#[test]
fn a_commit_past_the_end_is_refused() {
    with_each_consumer(5, |log, mut consumer| {
        consumer.commit(Lsn::new(4)).unwrap();
        log.append_buffered(b"not durable").unwrap();
        for lsn in [log.end_lsn(), Lsn::new(700), Lsn::MAX] {
            let refused = consumer.commit(lsn).unwrap_err();
            let expected =
                format!("cannot commit LSN {lsn}: it is past the durable end of the log, LSN 6");
            assert_eq!(refused.to_string(), expected);
        }
        assert_eq!(consumer.next_lsn(), Lsn::new(4));
        append(log, 120);
        assert_eq!(log.trim(log.durable_lsn()).unwrap(), Lsn::FIRST);
        // These records were appended after the consumer was opened.
        consumer.commit(log.durable_lsn()).unwrap();
        assert!(log.trim(log.durable_lsn()).unwrap() > Lsn::FIRST);
    });
}

#[test]
fn commits_count_after_a_truncation() {
    for cuts in [&[25][..], &[25, 22]] {
        with_each_consumer(30, |log, mut consumer| {
            consumer.commit(Lsn::new(12)).unwrap();
            for cut in cuts {
                log.truncate(Lsn::new(*cut)).unwrap();
            }
            if cuts.len() > 1 {
                assert!(consumer.next_lsn() <= Lsn::new(12));
            }
            append(log, 150);
            consumer.commit(log.durable_lsn()).unwrap();
            assert!(log.trim(log.durable_lsn()).unwrap() > Lsn::new(100));
            drop(consumer);
            assert_eq!(log.consumer("indexer").unwrap().next_lsn(), log.durable_lsn());
        });
    }
}

#[test]
fn an_open_consumer_moves_back_to_the_cut() {
    with_each_consumer(30, |log, mut consumer| {
        consumer.commit(Lsn::new(28)).unwrap();
        log.truncate(Lsn::new(10)).unwrap();
        append(log, 40);
        assert_eq!(consumer.next_lsn(), Lsn::new(10));
        consumer.commit(Lsn::new(15)).unwrap();
        assert_eq!(consumer.next_lsn(), Lsn::new(15));
        drop(consumer);
        assert_eq!(log.consumer("indexer").unwrap().next_lsn(), Lsn::new(15));
    });
}

/// CONSUMER-3. The program has read 30 records, and commits them after 20 of them were replaced.
#[test]
fn a_commit_of_removed_records_is_refused() {
    with_each_consumer(30, |log, mut consumer| {
        log.truncate(Lsn::new(11)).unwrap();
        append(log, 40);
        consumer.commit(Lsn::new(8)).unwrap();
        for lsn in [12, 31] {
            let refused = consumer.commit(Lsn::new(lsn));
            let Err(ConsumerError::Truncated { cut_lsn, .. }) = refused else {
                panic!("{refused:?}");
            };
            assert_eq!(cut_lsn, Lsn::new(11));
        }
        assert_eq!(log.consumers().unwrap()[0].next_lsn, Lsn::new(8));
        assert_eq!(consumer.next_lsn(), Lsn::new(8));
        consumer.commit(Lsn::new(31)).unwrap();
    });
}

#[test]
fn a_consumer_outlives_the_open_of_its_log() {
    let disk = SimDisk::new(3);
    let first_open = plain(&disk, 10);
    let mut consumer = first_open.consumer("indexer").unwrap();
    let _clone = first_open.clone();
    first_open.close().unwrap();
    let log = plain(&disk, 10);
    consumer.commit(Lsn::new(21)).unwrap();
    log.truncate(Lsn::new(14)).unwrap();
    assert_eq!(consumer.next_lsn(), Lsn::new(14));
    assert!(matches!(consumer.commit(Lsn::new(15)), Err(ConsumerError::OutOfRange { .. })));
}
