//! Tests of workers and their scheduler: threads that exit, get stuck, or cannot be started.

use std::sync::atomic::AtomicUsize;
use std::sync::{Barrier, Once};

use super::*;
use crate::disk::sim::{OperationKind, SimDisk};
use crate::log::worker::Assignment;
use crate::sync::RwLock;
use crate::{AppendError, Config, Log, Lsn};

/// For a test of a stall. A busy machine alone can exceed it.
const DEADLINE_MS: u32 = 40;
const PATIENT_DEADLINE_MS: u32 = 60_000;

fn wait_until(what: &str, mut is_true: impl FnMut() -> bool) {
    let started_at = Instant::now();
    while !is_true() {
        assert!(started_at.elapsed() < Duration::from_secs(60), "not within 60 s: {what}");
        thread::sleep(Duration::from_millis(1));
    }
}

fn periodic_worker(scheduler: &Arc<Scheduler>, work: impl Fn(Host) + Send + Sync + 'static) {
    let worker = Arc::new(Worker::default());
    worker.assign(Assignment {
        thread_name: "test",
        uses_disk: true,
        work: Box::new(work),
        scheduler: Arc::clone(scheduler),
    });
    scheduler.poll_periodically(&worker, Duration::from_millis(5));
}

/// A log with a scheduler of its own.
fn open_alone(disk: &SimDisk, stall_deadline_ms: u32) -> Log {
    let mut config = Config::with_segment_bytes(256 << 10);
    config.stall_deadline_ms = stall_deadline_ms;
    config.flush_interval_ms = Some(1);
    config.scrub_bytes_per_second = 0;
    IS_ALONE.set(true);
    let (log, _) = Log::open_with_threads_on(Arc::new(disk.clone()), config).expect("it opens");
    IS_ALONE.set(false);
    *log.shared.threads.linger.lock() = Some(Duration::ZERO);
    log
}

fn scheduler_of(log: &Log) -> Arc<Scheduler> {
    Arc::clone(&log.shared.threads.background.assignment().scheduler)
}

/// SCHEDULER-1.
#[test]
fn stuck_polls_delay_no_others() {
    const STUCK: usize = 40;
    let scheduler = Scheduler::start().unwrap();
    let disk = Arc::new(RwLock::new(()));
    let stall = disk.write();
    let stuck_count = Arc::new(AtomicUsize::new(0));
    for _ in 0..STUCK {
        let disk = Arc::clone(&disk);
        let stuck_count = Arc::clone(&stuck_count);
        periodic_worker(&scheduler, move |_| {
            stuck_count.fetch_add(1, Ordering::SeqCst);
            drop(disk.read());
        });
    }
    let poll_count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&poll_count);
    periodic_worker(&scheduler, move |_| _ = counted.fetch_add(1, Ordering::SeqCst));

    wait_until("all polls begin", || stuck_count.load(Ordering::SeqCst) >= STUCK);
    let count_before = poll_count.load(Ordering::SeqCst);
    wait_until("polls continue", || poll_count.load(Ordering::SeqCst) > count_before + 3);
    assert_eq!(stuck_count.load(Ordering::SeqCst), STUCK, "WORKER-1");

    drop(stall);
    scheduler.leave(&[]);
    wait_until("all threads exit", || Arc::strong_count(&scheduler) == 1);
}

/// WORKER-2 and WORKER-3.
#[test]
fn threads_that_exit_at_once_lose_no_record() {
    let log = open_alone(&SimDisk::new(1), PATIENT_DEADLINE_MS);
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                for _ in 0..150 {
                    log.submit(b"a ticket").unwrap().wait().unwrap();
                }
            });
        }
    });
    for _ in 0..20 {
        let lsn = log.append_buffered(b"buffered").unwrap().lsn_if_durable();
        wait_until("the timer has the record written", || log.durable_lsn() > lsn);
    }

    let shared = Arc::downgrade(&log.shared);
    let scheduler = scheduler_of(&log);
    log.close().unwrap();
    assert_eq!(shared.strong_count(), 0);
    wait_until("all threads exit", || Arc::strong_count(&scheduler) == 1);
}

/// SCHEDULER-2.
#[test]
fn a_log_works_without_further_threads() {
    let disk = SimDisk::new(1);
    let log = open_alone(&disk, PATIENT_DEADLINE_MS);
    scheduler_of(&log).refuse_threads();
    let tickets: Vec<_> = (0..100).map(|_| log.submit(&[7; 9000]).unwrap()).collect();
    for ticket in tickets {
        ticket.wait().unwrap();
    }
    wait_until("segments are sealed", || log.shared.reads.segments().unsealed().len() == 1);
    drop(log.submit(b"for the close").unwrap());
    log.close().unwrap();

    // The only poller is stuck, and then an append hangs in the disk.
    let log = open_alone(&disk, DEADLINE_MS);
    assert_eq!(log.durable_lsn(), Lsn::FIRST.plus(101));
    scheduler_of(&log).refuse_threads();
    let barrier = Arc::new(Barrier::new(2));
    let of_poller = Arc::clone(&barrier);
    let once = Once::new();
    periodic_worker(&scheduler_of(&log), move |_| {
        once.call_once(|| {
            of_poller.wait();
            of_poller.wait();
        });
    });
    barrier.wait();
    // The first round of maintenance may write, and must not be the one that hangs.
    wait_until("all workers are idle", || {
        log.shared.workers().iter().all(|worker| worker.is_idle())
    });
    disk.hang_nth(OperationKind::Write, 1);
    let appender = log.clone();
    let appending = thread::spawn(move || appender.append(b"never written"));
    wait_until("the disk hangs", || !disk.hung_threads().is_empty());
    wait_until("the stall is detected", || {
        disk.pass_ms(DEADLINE_MS.into());
        matches!(log.health(), Err(AppendError::Poisoned(_)))
    });
    disk.restart_losing_all();
    appending.join().unwrap().unwrap_err();
    barrier.wait();
}
