//! The lock, the limits, and tickets that outlive the log.

use std::future::Future as _;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::disk::BackendChoice;
use cairnlog_engine::errors::{AppendError, OpenError, ReadError};
use cairnlog_engine::replica::{Identity, LeaderId, LogEvent, Promise, Replica};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log, LogReader, Lsn, RECORD_BYTES_MAX, Ticket, Verdict};

use super::{SILENCE, Scratch, block_on, config, directory, origin, record, settled};

#[test]
fn one_writer_at_a_time() {
    let scratch = Scratch::new("lock");
    let open = || Log::open(&scratch.0, config(BackendChoice::Blocking));
    let (log, _) = open().expect("an empty directory opens");
    log.append(b"one").expect("nothing fails");
    let error = open().expect_err("it is locked");
    assert!(matches!(error, OpenError::Locked(_)), "{error:?}");
    log.append(b"two").expect("the one that holds it goes on");
    let reader = LogReader::open(&scratch.0).expect("reading needs no lock");
    assert!(reader.writer_lives());
    log.close().expect("nothing fails");
    let (log, report) = open().expect("the lock is free");
    assert_eq!(report.end_lsn, Lsn::new(3));
    drop(log);
    let reader = LogReader::open(&scratch.0).expect("there is a log");
    assert!(!reader.writer_lives());
}

#[test]
fn only_one_of_many_concurrent_opens_succeeds() {
    let scratch = Scratch::new("race");
    for round in 1..=3 {
        let opened: Vec<_> = std::thread::scope(|scope| {
            let open = || Log::open(&scratch.0, config(BackendChoice::Blocking));
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(open)).collect();
            threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
        });
        let mut winners = 0;
        for opened in opened {
            match opened {
                Ok((log, report)) => {
                    assert_eq!(report.start_counter, round);
                    log.append(b"won").expect("nothing fails");
                    winners += 1;
                }
                Err(error) => assert!(matches!(error, OpenError::Locked(_)), "{error:?}"),
            }
        }
        assert_eq!(winners, 1);
    }
    let (log, report) =
        Log::open(&scratch.0, config(BackendChoice::Blocking)).expect("the lock is free");
    assert_eq!((report.end_lsn, log.durable_lsn()), (Lsn::new(4), Lsn::new(4)));
}

/// A reader whose records are dropped by retention in another process gets `OutOfRange`, not a
/// missing file.
#[test]
fn dropped_records_are_out_of_range_for_other_readers() {
    let disk = SimDisk::new(1);
    let opened = Log::open_on(Arc::new(disk.clone()), config(BackendChoice::Blocking));
    let (log, _) = opened.expect("an empty disk opens");
    while log.stats().segments < 4 {
        log.append(&[7; 3000]).expect("nothing fails");
    }
    let reader = LogReader::open_on(Arc::new(disk)).expect("there is a log");
    let mut records = reader.iter(..).expect("all of it");
    let first = log.trim(log.durable_lsn()).expect("nothing fails");
    assert!(first > Lsn::FIRST);
    match records.next() {
        Some(Err(ReadError::OutOfRange { lsn, range })) => {
            assert_eq!((lsn, range.start), (Lsn::FIRST, first));
        }
        other => panic!("{other:?}"),
    }
}

/// At a `Settled` event, the tickets of the settled records are already complete.
#[test]
fn tickets_are_complete_at_a_settled_event() {
    for backend in [BackendChoice::Blocking, BackendChoice::Auto] {
        let scratch = Scratch::new(&format!("settled-{backend:?}"));
        let (replica, _) = Replica::open(&scratch.0, config(backend)).expect("an empty directory");
        let Identity { incarnation, nonce, .. } = replica.identity();
        let leader = LeaderId { node: 1, incarnation, nonce };
        replica.promise(Promise { epoch: Epoch::new(9), leader }).expect("a greater epoch");
        replica.lead().expect("it is promised").wait().expect("nothing fails");
        let (sender, receiver) = mpsc::channel();
        let sender = Mutex::new(sender);
        let notify = move |event| {
            // The log continues after the receiver is gone.
            let _ = sender.lock().expect("no thread panics").send(event);
        };
        assert!(replica.notify(Box::new(notify)));
        for _ in 0..200 {
            let mut ticket = replica.log().submit(b"one").expect("it leads");
            // The event can belong to an earlier record. Another one follows then.
            loop {
                while receiver.recv_timeout(SILENCE).expect("an event arrives") != LogEvent::Settled
                {
                }
                match pin!(&mut ticket).poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(ended) => break assert!(ended.is_ok(), "{ended:?}"),
                    Poll::Pending => {}
                }
            }
        }
    }
}

/// A dropped log completes its writes in flight, and their tickets.
#[test]
#[ignore = "slow"]
fn dropping_the_log_completes_its_tickets() {
    for (backend, name) in [(BackendChoice::Blocking, "drop-b"), (BackendChoice::Auto, "drop-a")] {
        let scratch = Scratch::new(name);
        for round in 0..10_u64 {
            let (log, report) = Log::open(&scratch.0, config(backend)).expect("it opens");
            assert_eq!(report.end_lsn.get(), round * 201 + 1);
            let submit = |n| log.submit(&record(1, n)).expect("nothing fails");
            let tickets: Vec<Ticket> = (0..200).map(submit).collect();
            let buffered = log.append_buffered(&record(1, 200)).expect("nothing fails");
            let mut tail = log.tail(log.durable_lsn()).expect("the durable end is a start");
            let waiters: Vec<_> = (0..)
                .zip(tickets)
                .map(|(n, ticket)| {
                    std::thread::spawn(move || match n % 2 {
                        0 => ticket.wait(),
                        _ => block_on(ticket),
                    })
                })
                .collect();
            drop(log);
            for (n, waiter) in (1..).zip(waiters) {
                let lsn = waiter.join().expect("no panic").expect("nothing fails");
                assert_eq!(lsn.get(), round * 201 + n);
            }
            assert_eq!(buffered.lsn_if_durable().get(), round * 201 + 201);
            while tail.next_record().expect("nothing is damaged").is_some() {}
            assert_eq!(tail.next_lsn(), buffered.lsn_if_durable().next());
        }
    }
}

fn large_config() -> Config {
    let mut config = Config::with_segment_bytes(40 << 20);
    config.spare_segments_max = 0;
    config
}

/// I2. I1.
#[test]
fn records_from_empty_to_the_limit() {
    let scratch = Scratch::new("sizes");
    let (log, _) = Log::open(&scratch.0, large_config()).expect("an empty directory opens");
    let mut largest = vec![0xa5; RECORD_BYTES_MAX];
    largest[0] = 1;
    largest[RECORD_BYTES_MAX - 1] = 2;
    log.append(b"").expect("an empty record is a record");
    log.append(&largest).expect("within the limit");
    log.submit(&largest).expect("within the limit").wait().expect("nothing fails");
    log.append_buffered(b"").expect("an empty record is a record");
    let end = log.sync().expect("nothing fails");
    let image = settled(&log, &scratch.0);
    let before = log.stats();

    let too_large = vec![0; RECORD_BYTES_MAX + 1];
    let errors = [
        log.append(&too_large).map(drop),
        log.submit(&too_large).map(drop),
        log.append_buffered(&too_large).map(drop),
        log.append_batch(&[&too_large[..0], &too_large]).map(drop),
    ];
    for error in errors {
        let named = matches!(error, Err(AppendError::RecordTooLarge { bytes, bytes_max })
            if bytes == RECORD_BYTES_MAX + 1 && bytes_max == RECORD_BYTES_MAX);
        assert!(named, "{error:?}");
    }
    // A batch has space for the largest record with its 4-byte prefix, and no more.
    let half = RECORD_BYTES_MAX / 2;
    let limit = RECORD_BYTES_MAX + 4;
    let error = log.append_batch(&[&too_large[..half], &too_large[..half]]).map(drop);
    let named = matches!(error, Err(AppendError::BatchTooLarge { bytes, bytes_max })
        if bytes == limit + 4 && bytes_max == limit);
    assert!(named, "{error:?}");
    let error = log.append_batch::<&[u8]>(&[]).map(drop);
    assert!(matches!(error, Err(AppendError::Empty)), "{error:?}");
    assert_eq!(log.stats(), before, "nothing was written");
    assert!(directory(&scratch.0) == image, "nothing was written");

    let range = log.append_batch(&[&largest[..half], &largest[half + 4..]]);
    assert_eq!(range.expect("within the limit"), end..end.plus(2));
    log.close().expect("nothing fails");
    let (log, report) = Log::open(&scratch.0, large_config()).expect("nothing is damaged");
    assert_eq!((report.verdict, report.end_lsn), (Verdict::Clean, end.plus(2)));
    let expected = [b"", &largest[..], &largest, b"", &largest[..half], &largest[half + 4..]];
    let reader = LogReader::open(&scratch.0).expect("there is a log");
    let read = log.iter(..).expect("its own range").chain(reader.iter(..).expect("its own range"));
    let mut count = 0;
    for (record, expected) in read.zip(expected.iter().cycle()) {
        assert!(record.expect("nothing is damaged").bytes() == *expected);
        count += 1;
    }
    assert_eq!(count, 2 * expected.len());
}

/// If no segment can be created, buffered records are dropped. The next call must return an error:
/// a successful sync covers everything accepted before it.
#[test]
fn dropped_buffered_records_are_reported() {
    let scratch = Scratch::new("buffered");
    let mut config = config(BackendChoice::Blocking);
    config.segment_bytes = 1 << 20;
    let (log, _) = Log::open(&scratch.0, config).expect("an empty directory opens");
    log.append(&record(0, 0)).expect("nothing fails");
    // Directories with the names of the next temporary files make the creation of segments fail.
    // The second segment may already exist.
    let in_the_way = |segment: u64| scratch.0.join(format!("{segment:020}.seg.tmp"));
    for segment in 3..20 {
        std::fs::create_dir(in_the_way(segment)).expect("a new name");
    }
    let mut accepted = Vec::new();
    let mut errors = 0;
    for sequence in 1..3000 {
        let bytes = record(0, sequence);
        match log.append_buffered(&bytes) {
            Ok(buffered) => accepted.push((buffered.lsn_if_durable(), sequence)),
            Err(error) => {
                assert!(matches!(error, AppendError::NoSegment(_)), "{error:?}");
                errors += 1;
                // Records that were accepted before may be dropped too.
                accepted.clear();
            }
        }
        std::thread::sleep(Duration::from_micros(20));
    }
    for segment in 3..20 {
        std::fs::remove_dir(in_the_way(segment)).expect("it is there");
    }
    println!("{} accepted since the last of {errors} errors", accepted.len());
    if log.sync().is_ok() {
        for (lsn, sequence) in accepted {
            let record = log.read(lsn).expect("sync said that it is durable");
            assert_eq!(origin(record.bytes()), (0, sequence), "LSN {lsn} was given twice");
        }
    }
}

/// With `in_order` handles, each handle whose buffered records were dropped gets an error.
#[test]
fn each_handle_reports_its_dropped_buffered_records() {
    let scratch = Scratch::new("buffered-by-two");
    let mut config = config(BackendChoice::Blocking);
    config.segment_bytes = 1 << 20;
    let (log, _) = Log::open(&scratch.0, config).expect("an empty directory opens");
    log.append(&record(0, 0)).expect("nothing fails");
    let in_the_way = |segment: u64| scratch.0.join(format!("{segment:020}.seg.tmp"));
    (3..9).for_each(|segment| std::fs::create_dir(in_the_way(segment)).expect("a new name"));
    let refused = (1..).find_map(|sequence| log.append(&record(0, sequence)).err());
    assert!(matches!(refused, Some(AppendError::NoSegment(_))), "{refused:?}");
    let handles = [log.in_order(), log.in_order()];
    for handle in &handles {
        handle.append_buffered(&record(0, 0)).expect("in memory there is space");
    }
    log.sync().expect_err("on the disk there is none");
    (3..9).for_each(|segment| std::fs::remove_dir(in_the_way(segment)).expect("it is there"));
    log.append(&record(0, 0)).expect("there is space again");
    for handle in &handles {
        handle.sync().expect_err("a record of this handle was dropped");
        handle.append_buffered(&record(0, 0)).expect_err("a record before it was dropped");
    }
    let handle = log.in_order();
    let buffered = handle.append_buffered(&record(0, 7)).expect("there is space");
    handle.sync().expect("nothing fails");
    let record = log.read(buffered.lsn_if_durable()).expect("it is durable");
    assert_eq!(origin(record.bytes()), (0, 7));
}

/// A `Waker` may call the log, and is dropped when no task waits.
#[test]
fn a_waker_can_call_the_log() {
    struct CallsLog(Arc<Log>, AtomicU64);
    impl Wake for CallsLog {
        fn wake(self: Arc<Self>) {
            let _not_yet = self.0.read(Lsn::FIRST);
            self.1.store(self.0.end_lsn().get(), Ordering::SeqCst);
        }
    }
    let scratch = Scratch::new("waker");
    let opened = Log::open(&scratch.0, config(BackendChoice::Auto));
    let log = Arc::new(opened.expect("an empty directory opens").0);
    let calls = Arc::new(CallsLog(Arc::clone(&log), AtomicU64::new(0)));
    let waker = Waker::from(Arc::clone(&calls));
    for _ in 0..100 {
        let mut gone = log.tail(log.durable_lsn()).expect("the end is a start");
        assert!(gone.poll_next(&Context::from_waker(&waker)).is_pending());
    }
    assert_eq!(Arc::strong_count(&calls), 2, "no task waits");
    let mut tail = log.tail(log.durable_lsn()).expect("the end is a start");
    assert!(tail.poll_next(&Context::from_waker(&waker)).is_pending());
    let lsn = log.append(&record(0, 0)).expect("nothing fails");
    assert_eq!(calls.1.load(Ordering::SeqCst), lsn.next().get());
    // Also if a truncation wakes the task.
    let second = log.append(&record(0, 1)).expect("nothing fails");
    let mut tail = log.tail(log.durable_lsn()).expect("the end is a start");
    assert!(tail.poll_next(&Context::from_waker(&waker)).is_pending());
    calls.1.store(0, Ordering::SeqCst);
    log.truncate(second).expect("nothing fails");
    assert!(calls.1.load(Ordering::SeqCst) > 0, "it was woken");
}

/// Records in memory keep the file of their sealed segment. A truncation and later appends use
/// another file.
#[test]
fn records_outlive_a_truncation() {
    let scratch = Scratch::new("held");
    let config = config(BackendChoice::Auto);
    let (log, _) = Log::open(&scratch.0, config.clone()).expect("an empty directory opens");
    for sequence in 0..60 {
        let records: Vec<Vec<u8>> = (0..8).map(|_| vec![sequence; 8 << 10]).collect();
        log.append_batch(&records).expect("nothing fails");
    }
    log.close().expect("nothing fails");
    // After a reopen no record is in memory, and all segments except the last are sealed.
    let (log, _) = Log::open(&scratch.0, config).expect("nothing is damaged");
    let cut = Lsn::new(40);
    let held: Vec<_> = log.iter(cut..cut.plus(50)).expect("it is there").collect();
    let mut reading = log.iter(..).expect("the range is the log's own");
    let first = reading.next().expect("it is there").expect("it is whole");
    assert_eq!(first.bytes()[0], 0);
    log.truncate(cut).expect("nothing fails");
    for _ in 0..60 {
        log.append(&[255; 8 << 10]).expect("nothing fails");
    }
    for (record, lsn) in held.iter().zip(cut.get()..) {
        let record = record.as_ref().expect("it was whole");
        let expected = u8::try_from((lsn - 1) / 8).expect("there are 60");
        assert!(record.bytes().iter().all(|byte| *byte == expected), "LSN {lsn}");
    }
    log.close().expect("nothing fails");
}
