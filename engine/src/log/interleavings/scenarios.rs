//! Whole logs under the model checker: appenders, tickets, the commit thread and the background
//! thread, on a simulated disk.
//!
//! Each scenario closes the log at its end, which joins its threads. A thread that still waits is
//! found as a deadlock. One that still polls is found as a run that does not end.
//!
//! Invariants in every scenario
//!  - A successful append or ticket is below the published `durable_lsn` (COMMITTER-3), and no LSN
//!    is assigned twice. Asserted in `TestLog::acknowledged`.
//!  - A submitted record becomes durable even if no thread waits for it (COMMITTER-2). Asserted in
//!    `wait_until_durable`.
//!  - After a failure every caller gets an error.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use shuttle::future::block_on;

use super::super::worker::Host;
use super::super::{Log, Ticket};
use super::bounded::Cost;
use super::{check_all, sample, sample_slow};
use crate::config::Config;
use crate::disk::sim::{OperationKind, SimDisk};
use crate::error::IoFailure;
use crate::sync::{Arc, Mutex, thread};
use crate::{AppendError, Lsn};

fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = 512;
    config.batch_bytes_max = 4 << 10;
    config.parity = false;
    config.scrub_bytes_per_second = 0;
    // No stall detection: a lost wake-up must show up as a deadlock.
    config.stall_deadline_ms = 0;
    config.flush_interval_ms = None;
    config
}

/// A log with its threads, and the threads that use it.
struct TestLog {
    disk: SimDisk,
    log: Arc<Log>,
    acknowledged: Mutex<BTreeSet<Lsn>>,
    threads: Mutex<Vec<thread::JoinHandle<()>>>,
}

impl TestLog {
    fn new(config: Config) -> Arc<TestLog> {
        let disk = SimDisk::new(1);
        let opened = Log::open_with_threads_on(Arc::new(disk.clone()), config);
        let (log, _) = opened.expect("an empty disk is opened");
        let acknowledged = Mutex::default();
        let threads = Mutex::default();
        Arc::new(TestLog { disk, log: Arc::new(log), acknowledged, threads })
    }

    /// Starts a thread that uses the log.
    fn spawn(self: &Arc<TestLog>, body: impl FnOnce(&TestLog) + Send + 'static) {
        let test = Arc::clone(self);
        let thread = thread::spawn(move || body(&test));
        self.threads.lock().push(thread);
    }

    fn acknowledged(&self, lsn: Lsn) {
        assert!(lsn < self.log.durable_lsn(), "acknowledged before it was published");
        let is_new = self.acknowledged.lock().insert(lsn);
        assert!(is_new, "an LSN was assigned twice");
    }

    fn append(&self) {
        self.acknowledged(self.log.append(b"an append").expect("nothing fails"));
    }

    fn submit(&self) -> Ticket {
        self.log.submit(b"a ticket").expect("nothing fails")
    }

    /// Joins all threads that use the log.
    fn join_all(&self) {
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            thread.join().expect("no thread panics");
        }
    }

    /// Waits until everything is durable, without a sync.
    fn wait_until_durable(&self) {
        let end = self.log.end_lsn();
        let shared = &self.log.shared;
        shared
            .reads
            .progress()
            .wait(None, || (shared.reads.progress().durable_lsn() >= end).then_some(()));
    }

    fn close(self: Arc<TestLog>) -> Result<(), AppendError> {
        let test = Arc::into_inner(self).expect("no other thread uses it");
        let log = Arc::into_inner(test.log).expect("no other thread uses it");
        let end = log.end_lsn();
        let shared = Arc::clone(&log.shared);
        let closed = log.close();
        assert!(closed.is_err() || shared.reads.progress().durable_lsn() >= end);
        closed
    }

    fn end(self: Arc<TestLog>) {
        self.join_all();
        self.close().expect("nothing fails");
    }
}

fn three_append() {
    let test = TestLog::new(config());
    for appends in [1, 2, 2] {
        test.spawn(move |test| (0..appends).for_each(|_| test.append()));
    }
    test.end();
}

#[test]
fn concurrent_appends() {
    sample("three that append", three_append);
}

fn two_append() {
    let test = TestLog::new(config());
    for _ in 0..2 {
        test.spawn(TestLog::append);
    }
    test.end();
}

#[test]
fn two_appenders_with_one_departure() {
    check_all("two that append", Cost::Departure, 1, two_append);
}

fn append_and_tickets() {
    let test = TestLog::new(config());
    test.spawn(|test| {
        drop(test.submit());
        test.append();
        drop(test.submit());
    });
    test.spawn(|test| {
        let first = test.submit();
        let second = test.submit();
        test.acknowledged(block_on(second).expect("nothing fails"));
        test.acknowledged(first.wait().expect("nothing fails"));
    });
    test.spawn(TestLog::append);
    test.join_all();
    // Records of dropped tickets are written too.
    test.wait_until_durable();
    test.end();
}

#[test]
fn tickets_beside_appends() {
    sample("tickets beside appends", append_and_tickets);
}

fn ticket_beside_append() {
    let test = TestLog::new(config());
    test.spawn(|test| drop(test.submit()));
    test.spawn(TestLog::append);
    test.join_all();
    test.wait_until_durable();
    test.end();
}

#[test]
fn a_dropped_ticket_with_one_departure() {
    check_all("a dropped ticket beside an append", Cost::Departure, 1, ticket_beside_append);
}

/// The threads of the log exit as soon as they have no work, and polls come at any time.
fn tickets_beside_exiting_threads(test: Arc<TestLog>) {
    *test.log.shared.threads.linger.lock() = Some(Duration::ZERO);
    test.spawn(|test| {
        for _ in 0..2 {
            test.acknowledged(test.submit().wait().expect("nothing fails"));
        }
        drop(test.submit());
    });
    test.spawn(|test| {
        drop(test.submit());
        test.append();
    });
    test.spawn(|test| test.log.shared.threads.background.run(Host::SharedThread));
    test.join_all();
    test.wait_until_durable();
    test.end();
}

/// WORKER-2.
#[test]
fn no_ticket_is_lost_when_threads_exit() {
    sample("threads that exit", || tickets_beside_exiting_threads(TestLog::new(config())));
}

/// SCHEDULER-2.
#[test]
fn no_ticket_is_lost_when_no_thread_starts() {
    sample("threads that cannot be started", || {
        let test = TestLog::new(config());
        test.log.shared.threads.background.assignment().scheduler.refuse_threads();
        tickets_beside_exiting_threads(test);
    });
}

fn sync_among_others() {
    let test = TestLog::new(config());
    test.spawn(|test| {
        let buffered = test.log.append_buffered(b"a buffered one").expect("nothing fails");
        let synced = test.log.sync().expect("nothing fails");
        assert!(buffered.lsn_if_durable() < synced && synced <= test.log.durable_lsn());
    });
    test.spawn(|test| {
        drop(test.submit());
        let synced = test.log.sync().expect("nothing fails");
        assert!(synced <= test.log.durable_lsn());
    });
    test.spawn(TestLog::append);
    test.end();
}

#[test]
fn syncs_beside_appends() {
    sample("syncs beside appends", sync_among_others);
}

fn beside_the_watchdog() {
    let mut config = config();
    config.stall_deadline_ms = 3_600_000;
    let test = TestLog::new(config);
    for _ in 0..2 {
        test.spawn(|test| (0..2).for_each(|_| test.append()));
    }
    test.spawn(|test| test.acknowledged(test.submit().wait().expect("nothing fails")));
    // The clock of the checker is too slow for the timer.
    test.spawn(|test| test.log.shared.threads.watchdog.run(Host::SharedThread));
    test.end();
}

#[test]
fn appends_beside_the_disk_watchdog() {
    sample("a disk watchdog during appends", beside_the_watchdog);
}

/// A poisoned log returns this error, but an acknowledged record is durable even then.
fn poisoned(result: Result<Lsn, AppendError>, test: &TestLog) {
    match result {
        Ok(lsn) => test.acknowledged(lsn),
        Err(error) => assert!(matches!(error, AppendError::Poisoned(_)), "{error}"),
    }
}

fn a_write_fails() {
    let test = TestLog::new(config());
    // The third write can be the segment header, the epoch start, a batch or a watermark, depending
    // on the schedule.
    test.disk.fail_nth(OperationKind::Write, 3, io::ErrorKind::Other);
    test.spawn(|test| (0..2).for_each(|_| poisoned(test.log.append(b"one"), test)));
    test.spawn(|test| poisoned(test.log.append(b"another"), test));
    test.spawn(|test| {
        if let Ok(ticket) = test.log.submit(b"a ticket") {
            poisoned(block_on(ticket), test);
        }
    });
    test.join_all();
    // The failed write can be the last one, for example a watermark of the background thread. So
    // the close can succeed or fail.
    let _ = test.close();
}

#[test]
fn a_failed_write_reaches_all_callers() {
    sample("a write fails", a_write_fails);
}

fn poison_from_outside() {
    let mut config = config();
    config.stall_deadline_ms = 3_600_000;
    let test = TestLog::new(config);
    test.spawn(|test| (0..2).for_each(|_| poisoned(test.log.append(b"one"), test)));
    test.spawn(|test| {
        if let Ok(ticket) = test.log.submit(b"a ticket") {
            poisoned(ticket.wait(), test);
        }
        let _ = test.log.sync();
    });
    // As the disk watchdog, the background thread or a panic does, while a write is in flight that
    // then succeeds.
    test.spawn(|test| {
        let error = io::Error::other("from outside");
        test.log.shared.health.fail(IoFailure::new("write to", "the disk", error));
    });
    test.join_all();
    assert!(test.close().is_err());
}

#[test]
fn external_poisoning_reaches_all_callers() {
    sample("the log is poisoned beside appends", poison_from_outside);
}

fn a_disk_without_space() {
    let test = TestLog::new(config());
    test.disk.set_free_bytes(Some(0));
    let refused = |result: Result<Lsn, AppendError>, test: &TestLog| match result {
        Ok(lsn) => test.acknowledged(lsn),
        Err(error) => assert!(matches!(error, AppendError::Full(_)), "{error}"),
    };
    for _ in 0..2 {
        test.spawn(move |test| refused(test.log.append(b"one"), test));
    }
    test.spawn(move |test| {
        let ticket = test.log.submit(b"a ticket").expect("taken, and refused later");
        refused(ticket.wait(), test);
    });
    test.spawn(|test| test.disk.set_free_bytes(None));
    test.join_all();
    // There is space again.
    test.append();
    test.end();
}

#[test]
fn a_full_disk_reaches_all_callers() {
    sample("a disk without space", a_disk_without_space);
}

fn backlog() {
    let mut config = config();
    config.segment_bytes = 1 << 20;
    config.record_bytes_max = 128 << 10;
    // Enough for three records, so that the fourth must wait.
    config.inflight_bytes_max = 400 << 10;
    let test = TestLog::new(config);
    let big = || vec![7; 120 << 10];
    test.spawn(move |test| {
        let tickets = [(); 3].map(|()| test.log.submit(&big()).expect("nothing fails"));
        for ticket in tickets {
            test.acknowledged(ticket.wait().expect("nothing fails"));
        }
    });
    test.spawn(move |test| {
        test.acknowledged(test.log.append(&big()).expect("nothing fails"));
        let _ = test.log.append_buffered(&big()).expect("nothing fails");
    });
    test.join_all();
    test.end();
}

#[test]
fn an_append_waits_for_in_flight_bytes() {
    sample_slow("more than the in-flight limit", backlog);
}

/// Appends wait while the log is truncated. Later records follow the cut.
fn truncation_among_others() {
    let test = TestLog::new(config());
    test.append();
    test.spawn(|test| {
        test.log.append(b"before or after the cut").expect("nothing fails");
    });
    test.spawn(|test| {
        let ticket = test.log.submit(b"a ticket").expect("nothing fails");
        ticket.wait().expect("nothing fails");
        test.log.sync().expect("nothing fails");
    });
    test.spawn(|test| {
        let truncated = test.log.truncate(Lsn::new(2)).expect("nothing fails");
        assert!(truncated.given_up.start == Lsn::new(2) && truncated.given_up.end <= Lsn::new(4));
    });
    test.join_all();
    let end = test.log.end_lsn();
    let records = test.log.iter(..).expect("from the first");
    assert!((2..=4).contains(&end.get()));
    assert_eq!(records.filter(Result::is_ok).count() as u64, end.get() - 1);
    test.end();
}

#[test]
fn appenders_wait_for_a_truncation() {
    sample_slow("a truncation beside appends", truncation_among_others);
}

/// Appenders, trims and maintenance all prepare, replace and reuse short files.
fn trims_among_appends() {
    let mut config = config();
    config.segment_bytes = 256 << 10;
    config.starts_small = Some(true);
    let test = TestLog::new(config);
    for _ in 0..2 {
        test.spawn(|test| {
            let record = vec![7; 14 << 10];
            for _ in 0..9 {
                let lsn = test.log.append(&record).expect("nothing fails");
                test.acknowledged(lsn);
                test.log.trim(lsn).expect("nothing fails");
            }
        });
    }
    test.join_all();
    assert!(test.log.stats().segments_recycled > 0, "a short file was used again");
    let records = test.log.iter(..).expect("from the first");
    let record_count = test.log.end_lsn().since(test.log.first_lsn());
    assert_eq!(records.filter(Result::is_ok).count() as u64, record_count);
    test.end();
}

#[test]
fn short_files_are_reused_beside_appends() {
    sample_slow("trims beside appends", trims_among_appends);
}

fn close_beside_a_handle() {
    let test = TestLog::new(config());
    let handle = test.log.in_order();
    let ticket = test.submit();
    let submits = thread::spawn(move || match handle.submit_batch(&[b"late"]) {
        Ok(ticket) => ticket.wait().map(drop),
        Err(error) => Err(error),
    });
    let waits = thread::spawn(move || ticket.wait());
    test.close().expect("nothing fails");
    let late = submits.join().expect("no thread panics");
    assert!(matches!(late, Ok(()) | Err(AppendError::Closed)), "{late:?}");
    waits.join().expect("no thread panics").expect("it was submitted before the close");
}

#[test]
fn a_close_leaves_no_thread_waiting() {
    sample("a close beside a handle that submits", close_beside_a_handle);
}
