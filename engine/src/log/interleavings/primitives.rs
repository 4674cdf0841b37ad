//! Every interleaving of the parts of group commit: `Commit`, `Progress`, `Signal`, and the
//! blocking queue with its waker. Each test uses the fewest threads that can fail.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use shuttle::future::block_on;

use super::bounded::Cost;
use super::check_all;
use crate::disk::{BlockingQueue, WriteQueue};
use crate::log::signals::Signal;
use crate::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use crate::sync::{Arc, Mutex, thread};
use crate::wal::commit::{Commit, Wake};
use crate::wal::progress::Progress;
use crate::{AppendError, Lsn};

fn shared<T: Default>() -> (Arc<T>, Arc<T>, Arc<T>) {
    let one: Arc<T> = Arc::default();
    (Arc::clone(&one), Arc::clone(&one), one)
}

/// Waits like an appender. If it is asked to write, it ends the batch without a write. The lock
/// stands for the committer's check that no other thread writes.
fn wait_and_write(commit: &Commit, ends: &Mutex<u32>) {
    loop {
        match commit.wait() {
            Wake::Ended(ended) => return ended.expect("it succeeds"),
            Wake::BecomeWriter if !commit.claim_write_request() => {}
            Wake::BecomeWriter => {
                let mut ends = ends.lock();
                if commit.try_result().is_none() {
                    *ends += 1;
                    commit.finish(Ok(()));
                }
            }
        }
    }
}

#[test]
fn finish_wakes_all_waiters() {
    check_all("two waiters and the end", Cost::Preemption, 3, || {
        let (one, other, commit) = shared::<Commit>();
        let waits = thread::spawn(move || one.wait());
        let waits_too = thread::spawn(move || other.wait());
        commit.finish(Err(AppendError::Closed));
        for waiter in [waits, waits_too] {
            let wake = waiter.join().expect("no thread panics");
            assert!(matches!(wake, Wake::Ended(Err(AppendError::Closed))));
        }
    });
}

#[test]
fn one_waiter_becomes_the_writer() {
    check_all("two waiters, one asked to write", Cost::Preemption, 3, || {
        let (one, other, commit) = shared::<Commit>();
        let (first, second, ends) = shared::<Mutex<u32>>();
        let waits = thread::spawn(move || wait_and_write(&one, &first));
        let waits_too = thread::spawn(move || wait_and_write(&other, &second));
        commit.request_write();
        waits.join().expect("no thread panics");
        waits_too.join().expect("no thread panics");
        assert_eq!(*ends.lock(), 1);
    });
}

#[test]
fn a_write_request_races_with_finish() {
    check_all("one asked to write while the batch ends", Cost::Preemption, 3, || {
        let (one, other, commit) = shared::<Commit>();
        let (first, second, ends) = shared::<Mutex<u32>>();
        let waits = thread::spawn(move || wait_and_write(&one, &first));
        let finishes = thread::spawn(move || {
            let mut ends = second.lock();
            if other.try_result().is_none() {
                *ends += 1;
                other.finish(Ok(()));
            }
        });
        commit.request_write();
        waits.join().expect("no thread panics");
        finishes.join().expect("no thread panics");
        assert_eq!(*ends.lock(), 1);
        assert!(!commit.claim_write_request(), "a request must not outlive the batch");
    });
}

#[test]
fn finish_wakes_a_task() {
    check_all("a task, a thread and the end", Cost::Preemption, 3, || {
        let (one, other, commit) = shared::<Commit>();
        let task = thread::spawn(move || block_on(poll_fn(|context| one.poll(context))));
        let waits = thread::spawn(move || other.wait());
        commit.finish(Err(AppendError::Closed));
        assert!(matches!(task.join().expect("no thread panics"), Err(AppendError::Closed)));
        let wake = waits.join().expect("no thread panics");
        assert!(matches!(wake, Wake::Ended(Err(AppendError::Closed))));
    });
}

#[test]
fn a_write_request_does_not_hide_the_end_from_a_task() {
    // A task never writes, but the request must not hide the end of the batch from it.
    check_all("a task of a batch that is asked to write", Cost::Preemption, 3, || {
        let (one, other, commit) = shared::<Commit>();
        let task = thread::spawn(move || block_on(poll_fn(|context| one.poll(context))));
        let asks = thread::spawn(move || other.request_write());
        commit.finish(Ok(()));
        assert!(task.join().expect("no thread panics").is_ok());
        asks.join().expect("no thread panics");
    });
}

#[test]
fn progress_wakes_a_thread() {
    check_all("a thread waits for the second of two steps", Cost::Preemption, 3, || {
        let progress = Arc::new(Progress::new(Lsn::new(1)));
        let waiter = {
            let progress = Arc::clone(&progress);
            thread::spawn(move || {
                let reached = || (progress.durable_lsn() >= Lsn::new(3)).then_some(());
                progress.wait(None, reached)
            })
        };
        progress.advance(Lsn::new(2));
        progress.advance(Lsn::new(3));
        assert_eq!(waiter.join().expect("no thread panics"), Some(()));
    });
}

#[test]
fn progress_wakes_tasks() {
    check_all("two tasks wait for one step", Cost::Preemption, 3, || {
        let progress = Arc::new(Progress::new(Lsn::new(1)));
        let tasks = [0, 1].map(|tail| {
            let progress = Arc::clone(&progress);
            thread::spawn(move || {
                block_on(poll_fn(|context| {
                    // The order that a tail reader uses: register, then check again.
                    progress.register(tail, context);
                    let reached = progress.durable_lsn() >= Lsn::new(2);
                    if reached { Poll::Ready(()) } else { Poll::Pending }
                }));
            })
        });
        progress.advance(Lsn::new(2));
        for task in tasks {
            task.join().expect("no thread panics");
        }
    });
}

#[test]
fn no_signal_is_lost() {
    check_all("two raise a signal", Cost::Preemption, 3, || {
        let signal: Arc<Signal> = Arc::default();
        let work: Arc<AtomicU32> = Arc::default();
        let raisers = [(); 2].map(|()| {
            let signal = Arc::clone(&signal);
            let work = Arc::clone(&work);
            thread::spawn(move || {
                work.fetch_add(1, Ordering::SeqCst);
                signal.raise();
            })
        });
        let mut seen = 0;
        while seen < 2 {
            signal.wait_timeout(Duration::MAX);
            if signal.take() {
                seen = work.load(Ordering::SeqCst);
            }
        }
        for raiser in raisers {
            raiser.join().expect("no thread panics");
        }
    });
}

#[test]
fn a_waker_ends_a_wait() {
    check_all("the blocking queue and its waker", Cost::Preemption, 3, || {
        let mut queue = BlockingQueue::default();
        let waker = queue.waker();
        let is_there: Arc<AtomicBool> = Arc::default();
        let wakes = {
            let is_there = Arc::clone(&is_there);
            thread::spawn(move || {
                waker.wake();
                is_there.store(true, Ordering::SeqCst);
                waker.wake();
            })
        };
        while !is_there.load(Ordering::SeqCst) {
            queue.wait(&mut Vec::new(), None).expect("nothing fails");
        }
        wakes.join().expect("no thread panics");
    });
}
