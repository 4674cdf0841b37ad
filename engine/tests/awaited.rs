//! The log in async code: no task blocks its thread, and clones share one log.

mod appending;
mod changing;
mod failures;
mod raft;
mod reading;
mod watched;

use std::io::{self, Read, Write};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use cairnlog_engine::errors::{AppendError, ChangeError};
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Config, Log, Lsn, Record, RecordRef, StateLogOptions, StateMachine};
use futures_core::Stream;

const RECORD_BYTES: usize = 3000;

fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.record_bytes_max = 4 << 10;
    config.batch_bytes_max = 8 << 10;
    config.inflight_bytes_max = 300 << 10;
    config
}

fn open(disk: &SimDisk) -> Log {
    Log::open_with_threads_on(Arc::new(disk.clone()), config()).expect("nothing is damaged").0
}

/// Ends a hanging operation if an assertion fails. The simulated clock stands still, so the drop of
/// the log would wait forever.
struct CutsPowerOnPanic<'a>(&'a SimDisk);

impl Drop for CutsPowerOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.restart_losing_all();
        }
    }
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(work)
}

/// WAITING-1. More records than segments and memory have capacity for, from one thread.
#[test]
fn many_tasks_share_a_thread() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let mut lsns = block_on(async {
        let tasks: Vec<_> = (0..500_u32)
            .map(|number| {
                let log = log.clone();
                tokio::spawn(async move {
                    let mut record = vec![7; RECORD_BYTES];
                    record[..4].copy_from_slice(&number.to_le_bytes());
                    (log.append_async(&record).await.expect("there is capacity"), number)
                })
            })
            .collect();
        let mut lsns = Vec::new();
        for task in tasks {
            lsns.push(task.await.expect("no task panics"));
        }
        lsns
    });
    lsns.sort_unstable();
    for ((lsn, number), expected) in lsns.iter().zip(1..) {
        assert_eq!(lsn.get(), expected);
        assert_eq!(log.read(*lsn).expect("it is durable")[..4], number.to_le_bytes());
    }
    assert_eq!(log.durable_lsn(), Lsn::new(501));
}

/// WAITING-1. Without capacity, a poll returns although the disk never responds.
#[test]
fn tasks_wait_for_capacity_without_blocking() {
    for kind in [OperationKind::Write, OperationKind::Create] {
        let disk = SimDisk::new(1);
        let log = open(&disk);
        let _power = CutsPowerOnPanic(&disk);
        disk.hang_nth(kind, 1);
        let mut context = Context::from_waker(Waker::noop());
        let mut appends: Vec<_> =
            (0..200).map(|_| Box::pin(log.append_async([7; RECORD_BYTES]))).collect();
        let mut sync = pin!(log.sync_async());
        for _ in 0..3 {
            // Records may become durable in a segment that was prepared before the disk hung.
            appends.retain_mut(|append| append.as_mut().poll(&mut context).is_pending());
            assert!(appends.len() > 80, "{kind:?}: the disk hangs");
        }
        assert!(sync.as_mut().poll(&mut context).is_pending());
        let bytes = log.end_lsn().since(log.durable_lsn()) * RECORD_BYTES as u64;
        assert!(bytes <= config().inflight_bytes_max as u64, "{bytes} bytes are in flight");
        disk.restart_losing_all();
        let ended = block_on(appends.pop().expect("there are many"));
        assert!(matches!(ended, Err(AppendError::Poisoned(_) | AppendError::NoSegment(_))));
    }
}

#[test]
fn one_clone_closes_the_log_for_all() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let other = log.clone();
    log.append_buffered(b"one").expect("there is capacity");
    log.close().expect("nothing fails");
    assert!(matches!(other.append(b"two"), Err(AppendError::Closed)));
    assert_eq!(other.read(Lsn::FIRST).expect("it is durable").bytes(), b"one");
    other.close().expect("it was closed without an error");
    // The directory is free, although a reader is left.
    let log = open(&disk);
    drop(log.clone());
    log.append(b"two").expect("one of two clones is left");
}

/// Every way to give a record, and both ways to wait for one in a task.
#[test]
fn records_are_taken_and_given_as_they_come() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.append_record("a text").expect("there is capacity");
    log.append_record(String::from("a string")).expect("there is capacity");
    log.append_record(vec![1, 2, 3]).expect("there is capacity");
    log.append_record(b"an array").expect("there is capacity");
    log.append_record(&b"a slice"[..]).expect("there is capacity");
    log.append_record([]).expect("a record may be empty");
    log.append_batch::<&[u8]>(&[b"of", b"different", b"lengths"]).expect("there is capacity");
    let copied = log.read(Lsn::FIRST).expect("it is durable");
    log.append_record(copied).expect("there is capacity");

    let texts = block_on(async {
        let mut tail = log.tail(Lsn::FIRST).expect("it is in the log");
        let first = tail.next_record_async().await.expect("it is whole").expect("there are ten");
        let mut texts = vec![String::from_utf8_lossy(&first).into_owned()];
        while texts.len() < 10 {
            let record = next(&mut tail).await.expect("there are ten").expect("it is whole");
            texts.push(String::from_utf8_lossy(&record).into_owned());
        }
        log.clone().close().expect("nothing fails");
        assert!(next(&mut tail).await.is_none());
        texts
    });
    assert_eq!(texts[..2], ["a text", "a string"]);
    assert_eq!(texts[3..], ["an array", "a slice", "", "of", "different", "lengths", "a text"]);
}

/// As `StreamExt::next` does it.
async fn next<S: Stream<Item = T> + Unpin, T>(stream: &mut S) -> Option<T> {
    std::future::poll_fn(|context| Pin::new(&mut *stream).poll_next(context)).await
}

/// The numbers of the applied records, in order.
#[derive(Default)]
struct Numbers(Vec<u8>);

impl StateMachine for Numbers {
    fn apply(&mut self, record: &RecordRef<'_>) -> io::Result<()> {
        self.0.extend(record.bytes());
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0)
    }

    fn restore(&mut self, input: &mut dyn Read) -> io::Result<()> {
        input.read_to_end(&mut self.0).map(drop)
    }
}

#[test]
fn a_state_has_every_record_whose_ticket_is_done() {
    let disk = SimDisk::new(1);
    let options = || StateLogOptions::new().config(config()).checkpoint_every_bytes(64 << 10);
    let open = || {
        let opened = options().open_with_threads_on(Arc::new(disk.clone()), Numbers::default());
        opened.expect("nothing is damaged").0
    };
    let log = open();
    block_on(async {
        let tasks: Vec<_> = (0..200_u8)
            .map(|number| {
                let log = log.clone();
                tokio::spawn(async move {
                    let lsn = log.append_async([number]).await.expect("there is capacity");
                    assert!(log.applied_lsn() > lsn);
                    log.read(|numbers| assert!(numbers.0.contains(&number)));
                })
            })
            .collect();
        for task in tasks {
            task.await.expect("no task panics");
        }
    });
    let tickets: Vec<_> = (200..=255).map(|number| log.submit([number])).collect();
    for ticket in tickets {
        ticket.expect("there is capacity").wait().expect("it is applied");
    }
    let found = log.read(|numbers| numbers.0.clone());
    assert_eq!(found.len(), 256);
    let other = log.clone();
    block_on(log.close_async()).expect("nothing fails");
    assert!(other.append(&[0]).is_err());
    drop(other);
    assert_eq!(open().read(|numbers| numbers.0.clone()), found);
}

/// What tasks need.
#[test]
fn everything_can_be_sent_to_tasks() {
    fn is_sent<T: Send + Sync + 'static>() {}
    is_sent::<Log>();
    is_sent::<cairnlog_engine::StateLog<Numbers>>();
    is_sent::<Record>();
    fn polls<T: Future + Send>(_: T) -> Poll<()> {
        Poll::Ready(())
    }
    let log = open(&SimDisk::new(1));
    assert!(polls(log.append_async("one")).is_ready() && polls(log.sync_async()).is_ready());
}

/// A clone that is left after a close changes nothing: another process may have the directory.
#[test]
fn a_closed_log_cannot_be_changed() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    for _ in 0..100 {
        log.append(&[7; RECORD_BYTES]).expect("there is capacity");
    }
    let other = log.clone();
    log.close().expect("nothing fails");
    let log = open(&disk);
    let closed = |changed: Result<(), ChangeError>| matches!(changed, Err(ChangeError::Closed));
    assert!(closed(other.trim(Lsn::new(50)).map(drop)));
    assert!(closed(other.set_cell(b"old")));
    assert!(closed(other.truncate(Lsn::new(50)).map(drop)));
    assert!(closed(other.checkpoint(Lsn::new(50), |out| out.write_all(b"old"))));
    log.set_cell(b"new").expect("there is capacity");
    log.close().expect("nothing fails");
    assert_eq!(open(&disk).cell(), b"new");
}

/// After a refused record no later one is stored, whatever refused it.
#[test]
fn an_ordered_appender_leaves_no_gap_in_a_task() {
    let mut refusals = 0;
    for round in 0..60 {
        let disk = SimDisk::new(round);
        let log = open(&disk);
        log.append(b"first").expect("there is capacity");
        for nth in 1..=1 + round % 6 {
            disk.fail_nth(OperationKind::Create, nth, io::ErrorKind::PermissionDenied);
        }
        block_on(async {
            let appender = log.in_order();
            for _ in 0..200 {
                if appender.submit_batch_async(&[[7; RECORD_BYTES]]).await.is_err() {
                    refusals += 1;
                    let later = appender.submit_batch_async(&["later"]).await;
                    assert!(later.is_err(), "round {round}");
                    break;
                }
            }
        });
    }
    assert!(refusals > 20, "{refusals}");
}

/// Owns the last clone of a log, as the tasks of some executors do.
struct Task(Mutex<Option<Log>>);

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        drop(self.0.lock().expect("no thread panics").take());
    }
}

#[test]
fn a_waker_may_drop_the_last_clone() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let waker = Waker::from(Arc::new(Task(Mutex::new(Some(log.clone())))));
    let mut tail = log.tail(Lsn::FIRST).expect("it is the next one");
    assert!(tail.poll_next(&Context::from_waker(&waker)).is_pending());
    drop(waker);
    let ticket = log.submit(b"one").expect("there is capacity");
    drop(log);
    ticket.wait().expect("nothing fails");
    // The log ends in a thread of its own.
    let start = Instant::now();
    while let Err(error) = Log::open_on(Arc::new(disk.clone()), config()) {
        assert!(start.elapsed() < Duration::from_secs(10), "{error}");
        std::thread::sleep(Duration::from_millis(1));
    }
}
