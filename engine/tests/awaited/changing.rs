//! Trims, commits and closes from async code.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Waker};

use cairnlog_engine::errors::AppendError;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use cairnlog_engine::{ConsumerError, Log, LogReader, Lsn};

use super::watched::WatchedDisk;
use super::{RECORD_BYTES, block_on, config, open};

fn fill(log: &Log) {
    for _ in 0..60 {
        log.append(&[1; RECORD_BYTES]).unwrap();
    }
}

/// Compiles only if a runtime with several threads could run the future.
fn sendable<F: Future + Send>(future: F) -> F {
    future
}

/// Polls a future once, so that its work begins.
fn begin(future: Pin<&mut impl Future>) {
    let _ = future.poll(&mut Context::from_waker(Waker::noop()));
}

#[test]
fn a_task_commits_trims_and_closes() {
    let disk = SimDisk::new(1);
    let watched = WatchedDisk::new(&disk);
    let (log, _) = Log::open_with_threads_on(Arc::new(watched.clone()), config()).unwrap();
    fill(&log);
    let mut mailer = log.consumer("mailer").unwrap();
    let clone = log.clone();

    let first_lsn = watched.run(sendable(async {
        let refused = mailer.commit_async(Lsn::new(99)).await;
        assert!(matches!(refused, Err(ConsumerError::OutOfRange { .. })));
        mailer.commit_async(Lsn::new(40)).await.unwrap();
        let first_lsn = log.trim_async(Lsn::new(60)).await.unwrap();
        log.append_buffered_async(b"last").await.map(drop).unwrap();
        log.close_async().await.unwrap();
        first_lsn
    }));
    assert!(Lsn::FIRST < first_lsn && first_lsn <= Lsn::new(40));
    assert!(matches!(clone.append(b"late"), Err(AppendError::Closed)));

    drop(mailer);
    let log = open(&disk);
    assert_eq!(log.first_lsn(), first_lsn);
    assert_eq!(log.last_record().unwrap().unwrap().bytes(), b"last");
    assert_eq!(log.consumer("mailer").unwrap().next_lsn(), Lsn::new(40));
}

#[test]
fn a_dropped_commit_does_not_overtake_the_next_one() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    fill(&log);
    let reader = LogReader::open_on(Arc::new(disk.clone())).unwrap();
    for mut consumer in [log.consumer("inside").unwrap(), reader.consumer("outside").unwrap()] {
        for next in (2..60).step_by(2).map(Lsn::new) {
            begin(pin!(consumer.commit_async(next)));
            if next.get() % 4 == 0 {
                consumer.commit(next.next()).unwrap();
            } else {
                block_on(consumer.commit_async(next.next())).unwrap();
            }
            assert_eq!(consumer.next_lsn(), next.next());
        }
    }
    assert!(log.consumers().unwrap().iter().all(|position| position.next_lsn == Lsn::new(59)));
}

#[test]
fn a_task_commits_trims_and_closes_streams() {
    let disk = SimDisk::new(1);
    let open = || StreamLog::open_with_threads_on(Arc::new(disk.clone()), config()).unwrap();
    let log = open();
    log.create("orders", StreamSettings::default()).unwrap();
    log.append("orders", &["one", "two", "three"]).unwrap();
    block_on(sendable(async {
        log.commit_async("orders", "mailer", 2).await.unwrap();
        log.commit_async("missing", "mailer", 2).await.unwrap_err();
        log.trim_async("orders", 1).await.unwrap();
        log.close_async().await.unwrap();
    }));

    let info = open().info("orders").unwrap();
    assert_eq!(info.sequences, 1..3);
    assert_eq!(info.consumers[0].next, 2);
}
