//! Tasks that read: other threads use the disk for them, and they yield.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use cairnlog_engine::{Config, Log, Lsn, StateLogOptions};
use cairnlog_format::segment::file_name;

use super::watched::{WatchedDisk, yields};
use super::{Numbers, block_on, config, open};

const RECORDS: u64 = 600;

fn record(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(400)
}

/// A closed log whose record at each LSN is `record(lsn)`. It is longer than one read ahead.
fn filled(config: Config) -> SimDisk {
    let disk = SimDisk::new(2);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
    for lsn in 1..=RECORDS {
        log.append(&record(lsn)).unwrap();
    }
    log.close().unwrap();
    disk
}

#[test]
fn a_tail_catches_up_without_reading_on_the_executor() {
    let disk = WatchedDisk::new(&filled(config()));
    let (log, _) = Log::open_with_threads_on(Arc::new(disk.clone()), config()).unwrap();
    let mut tail = log.tail(Lsn::new(3)).unwrap();
    disk.run(async {
        for lsn in 3..RECORDS + 20 {
            if lsn > RECORDS {
                log.append_async(record(lsn)).await.unwrap();
            }
            assert_eq!(tail.next_lsn(), Lsn::new(lsn));
            assert!(*tail.next_record_async().await.unwrap().unwrap() == record(lsn), "{lsn}");
        }
    });
}

#[test]
fn a_tail_yields_also_if_its_records_are_in_memory() {
    let log = open(&SimDisk::new(2));
    log.append_batch(&["event"; 500]).unwrap();
    let mut tail = log.tail(Lsn::FIRST).unwrap();
    block_on(yields("a tail", async {
        for _ in 0..500 {
            tail.next_record_async().await.unwrap().unwrap();
        }
    }));
}

#[test]
fn a_tail_changes_between_tasks_and_threads() {
    let log = open(&filled(config()));
    let mut tail = log.tail(Lsn::FIRST).unwrap();
    let context = Context::from_waker(Waker::noop());
    for lsn in 1..=RECORDS {
        // As a future that is dropped after its first poll.
        let found = match tail.poll_next(&context) {
            Poll::Ready(found) => found.unwrap().unwrap(),
            Poll::Pending => {
                assert_eq!(tail.next_lsn(), Lsn::new(lsn));
                tail.next_record().unwrap().unwrap()
            }
        };
        assert_eq!(found.lsn, Lsn::new(lsn));
    }
}

#[test]
fn a_truncation_discards_what_was_read_ahead() {
    let log = open(&filled(config()));
    let mut tail = log.tail(Lsn::new(570)).unwrap();
    block_on(tail.next_record_async()).unwrap().unwrap();
    log.truncate(Lsn::new(575)).unwrap();
    log.append(b"replacement").unwrap();
    for lsn in 571..575 {
        assert!(*block_on(tail.next_record_async()).unwrap().unwrap() == record(lsn));
    }
    assert_eq!(block_on(tail.next_record_async()).unwrap().unwrap().bytes(), b"replacement");
    log.truncate(Lsn::new(572)).unwrap();
    assert!(matches!(block_on(tail.next_record_async()), Err(ReadError::Truncated { .. })));
}

#[test]
fn damage_that_was_read_ahead_is_reported_at_its_record() {
    let mut config = config();
    config.parity = false;
    let disk = filled(config.clone());
    let (log, _) = Log::open_with_threads_on(Arc::new(disk.clone()), config).unwrap();
    disk.flip_bit(&file_name(3), 8 * 21_000);
    let readable = log.iter(..).unwrap().take_while(Result::is_ok).count();
    assert!((20..60).contains(&readable), "{readable}");
    let mut tail = log.tail(Lsn::FIRST).unwrap();
    for _ in 0..readable {
        block_on(tail.next_record_async()).unwrap().unwrap();
    }
    assert!(matches!(block_on(tail.next_record_async()), Err(ReadError::Corrupt(_))));
}

#[test]
fn a_stream_tail_catches_up_without_reading_on_the_executor() {
    let disk = SimDisk::new(2);
    let log = StreamLog::open_on(Arc::new(disk.clone()), config()).unwrap();
    for stream in ["orders", "noise"] {
        log.create(stream, StreamSettings::default()).unwrap();
    }
    for sequence in 0..200 {
        log.append("orders", &[record(sequence)]).unwrap();
        log.append("noise", &["noise"]).unwrap();
    }
    log.close().unwrap();

    let disk = WatchedDisk::new(&disk);
    let log = StreamLog::open_with_threads_on(Arc::new(disk.clone()), config()).unwrap();
    let mut tail = log.tail("orders", 5).unwrap();
    let appender = log.clone();
    let appending = std::thread::spawn(move || {
        for sequence in 200..220 {
            appender.append("orders", &[record(sequence)]).unwrap();
        }
        appender.close_stream("orders").unwrap();
    });
    disk.run(yields("a tail of a stream", async {
        for sequence in 5..220 {
            assert_eq!(tail.next_sequence(), sequence);
            assert!(*tail.next_record_async().await.unwrap().unwrap() == record(sequence));
        }
        assert!(tail.next_record_async().await.unwrap().is_none());
    }));
    appending.join().unwrap();
}

/// The ticket has to apply all earlier records, and most of them have left the memory.
#[test]
fn a_state_catches_up_without_reading_on_the_executor() {
    let mut config = config();
    config.hot_bytes_max = 64 << 10;
    let disk = WatchedDisk::new(&SimDisk::new(2));
    let options = StateLogOptions::new().config(config);
    let opened = options.open_with_threads_on(Arc::new(disk.clone()), Numbers::default());
    let (log, _) = opened.unwrap();
    for number in 0..RECORDS {
        log.log().append(&record(number)).unwrap();
    }
    let tickets = [RECORDS, RECORDS + 1].map(|number| log.submit(record(number)).unwrap());
    log.log().sync().unwrap();
    disk.run(yields("a ticket of a state", async {
        for task in tickets.map(tokio::spawn) {
            task.await.unwrap().unwrap();
        }
    }));
    let expected: Vec<u8> = (0..RECORDS + 2).flat_map(record).collect();
    assert!(log.read(|numbers| numbers.0 == expected));
}
