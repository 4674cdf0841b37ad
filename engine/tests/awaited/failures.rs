//! A failed log does not look like a closed one, neither to tails nor to a program that asks.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::errors::{AppendError, ReadError};
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::streams::{StreamError, StreamLog, StreamSettings};
use cairnlog_engine::{Log, Lsn};

use super::{block_on, config, next, open};

/// Appends until the failure hits a write of records, and not one of the background work.
fn poison(disk: &SimDisk, log: &Log) {
    while log.health().is_ok() {
        disk.fail_nth(OperationKind::Write, 1, ErrorKind::BrokenPipe);
        let _ = log.append(b"may fail");
    }
}

#[test]
fn a_tail_reports_a_failed_disk() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.append(b"durable").unwrap();
    let mut waiting = log.tail(Lsn::FIRST).unwrap();
    let thread = std::thread::spawn(move || {
        loop {
            match waiting.next_record() {
                Ok(Some(_)) => {}
                ended => return ended,
            }
        }
    });
    let mut awaiting = log.tail(Lsn::FIRST).unwrap();
    let task = std::thread::spawn(move || {
        block_on(async {
            while next(&mut awaiting).await.expect("the stream ends with an error").is_ok() {}
            assert!(next(&mut awaiting).await.is_none());
        });
    });
    poison(&disk, &log);
    assert!(matches!(thread.join().unwrap(), Err(ReadError::Poisoned(_))));
    task.join().unwrap();

    // Closing does not hide the failure, and the durable records come before it.
    let mut late = log.tail(Lsn::FIRST).unwrap();
    log.clone().close().unwrap_err();
    while late.next_lsn() < log.durable_lsn() {
        late.next_record().unwrap().unwrap();
    }
    for _ in 0..2 {
        let Err(ReadError::Poisoned(failure)) = late.next_timeout(Duration::ZERO) else {
            panic!("the failure looks like a timeout");
        };
        assert_eq!(failure.source.kind(), ErrorKind::BrokenPipe);
        assert!(matches!(block_on(late.next_record_async()), Err(ReadError::Poisoned(_))));
    }
}

#[test]
fn a_stream_tail_reports_a_failed_disk() {
    let disk = SimDisk::new(1);
    let log = StreamLog::open_on(Arc::new(disk.clone()), config()).unwrap();
    log.create("orders", StreamSettings::default()).unwrap();
    log.append("orders", &["durable"]).unwrap();
    let mut tail = log.tail("orders", 0).unwrap();
    disk.fail_nth(OperationKind::Write, 1, ErrorKind::BrokenPipe);
    log.append("orders", &["lost"]).unwrap_err();
    assert_eq!(&*tail.next_record().unwrap().unwrap(), b"durable");
    for failed in [tail.next_record(), block_on(tail.next_record_async())] {
        assert!(matches!(failed, Err(StreamError::Read(ReadError::Poisoned(_)))), "{failed:?}");
    }
}

#[test]
fn a_timeout_is_told_from_a_closed_log() {
    let log = open(&SimDisk::new(1));
    let mut tail = log.tail(Lsn::FIRST).unwrap();
    assert!(tail.next_timeout(Duration::ZERO).unwrap().is_none());
    assert!(!tail.has_ended());
    log.close().unwrap();
    assert!(tail.next_timeout(Duration::ZERO).unwrap().is_none());
    assert!(tail.has_ended());
}

#[test]
fn a_program_can_ask_for_the_health() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let ordered = log.in_order();
    assert!(log.health().is_ok() && ordered.check().is_ok() && !log.stats().is_poisoned);
    poison(&disk, &log);
    assert!(matches!(log.health(), Err(AppendError::Poisoned(_))));
    assert!(matches!(ordered.check(), Err(AppendError::Poisoned(_))));
    assert!(log.stats().is_poisoned);

    let log = open(&SimDisk::new(1));
    log.clone().close().unwrap();
    assert!(matches!(log.health(), Err(AppendError::Closed)));
    assert!(!log.stats().is_poisoned);
}
