//! Background work that has a thread only while it is busy.
//!
//! A *worker* does one kind of background work of one log. Waking it starts a thread for it, unless
//! it has one. That thread exits when no work has arrived for a while. A *poll* is one short step
//! of a worker on a thread that many logs share. Polls do the periodic work of idle logs, and stand
//! in for a thread that cannot be started. `scheduler` starts the threads and makes the polls.
//!
//! Invariants
//!  WORKER-1. At most one thread at a time does the work of a worker.
//!  WORKER-2. After each `wake`, the work begins again, or its thread sees the flag. Tests:
//!      `threads_that_exit_at_once_lose_no_record`, and the model checker in `interleavings`.
//!  WORKER-3. Once a worker is stopped, its work never runs again, and holds no reference to the
//!      log.
//!
//! Threads: any. No method takes another lock while it holds that of the worker.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::scheduler::Scheduler;
use crate::disk::Waker;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::thread::{self, ThreadId};
use crate::sync::{Arc, Condvar, Mutex, OnceLock};

/// Where the work of a worker runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Host {
    /// On a thread of its own, where it may wait for more work.
    OwnThread,
    /// In a poll. Other logs wait meanwhile, so the work must return after one step.
    SharedThread,
}

/// What a worker does, and who runs it.
pub(super) struct Assignment {
    pub(super) thread_name: &'static str,
    pub(super) uses_disk: bool,
    pub(super) work: Box<dyn Fn(Host) + Send + Sync>,
    pub(super) scheduler: Arc<Scheduler>,
}

/// Does one kind of background work of a log. The threads of `tasks` serve async callers instead.
#[derive(Default)]
pub(crate) struct Worker {
    /// Unset in a log without threads, where waking a worker does nothing.
    assignment: OnceLock<Assignment>,
    /// There may be new work. Set without the lock, so that waking the worker again is cheap.
    is_woken: AtomicBool,
    /// The scheduler is going to wake the worker.
    has_alarm: AtomicBool,
    /// The worker waits for a poll. Only the scheduler uses this flag.
    pub(super) is_queued: AtomicBool,
    state: Mutex<State>,
    /// Notified when the worker is woken, and when its work returns.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// Ends the wait of a thread that does not sleep in [`Worker::wait`].
    waker: Option<Arc<dyn Waker>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// The scheduler was asked for a thread.
    Starting,
    Running(ThreadId),
    Stopped,
}

impl Worker {
    pub(super) fn assign(&self, assignment: Assignment) {
        assert!(self.assignment.set(assignment).is_ok(), "a worker is assigned once");
    }

    /// Makes the worker run: wakes its thread, or asks the scheduler for one. Never waits for the
    /// disk, or for a new thread.
    pub(crate) fn wake(self: &Arc<Self>) {
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            self.wake_or_start();
        }
    }

    /// Wakes the worker after `delay`, unless an earlier call is still going to do that.
    pub(super) fn wake_after(self: &Arc<Self>, delay: Duration) {
        if let Some(assignment) = self.assignment.get()
            && !self.has_alarm.swap(true, Ordering::SeqCst)
        {
            assignment.scheduler.set_alarm(self, delay);
        }
    }

    /// The delay of [`Worker::wake_after`] has passed.
    pub(super) fn handle_alarm(self: &Arc<Self>) {
        self.has_alarm.store(false, Ordering::SeqCst);
        self.wake();
    }

    pub(super) fn is_woken(&self) -> bool {
        self.is_woken.load(Ordering::SeqCst)
    }

    /// Clears `is_woken`, and returns whether it was set. Call it before looking for work.
    pub(super) fn take(&self) -> bool {
        self.is_woken.swap(false, Ordering::SeqCst)
    }

    /// For the worker's own thread: waits at most `timeout`, and then acts like [`Worker::take`].
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        if !self.is_woken() && !timeout.is_zero() {
            self.changed.wait_for(&mut state, timeout);
        }
        drop(state);
        self.take()
    }

    /// For the worker's own thread: until the work returns, waking the worker calls `waker`.
    pub(super) fn set_waker(&self, waker: Arc<dyn Waker>) {
        self.state.lock().waker = Some(waker);
    }

    fn wake_or_start(self: &Arc<Self>) {
        let Some(assignment) = self.assignment.get() else { return };
        let mut state = self.state.lock();
        match state.phase {
            Phase::Idle => {
                state.phase = Phase::Starting;
                drop(state);
                assignment.scheduler.request_thread(self);
            }
            Phase::Running(_) => {
                let waker = state.waker.clone();
                drop(state);
                match waker {
                    Some(waker) => waker.wake(),
                    None => self.changed.notify_all(),
                }
            }
            Phase::Starting | Phase::Stopped => {}
        }
    }

    /// The scheduler could not start a thread, and makes a poll instead.
    pub(super) fn handle_failed_start(&self) {
        self.state.lock().phase = Phase::Idle;
        self.changed.notify_all();
    }

    /// Does the work in the calling thread, unless another one is responsible for it (WORKER-1).
    pub(super) fn run(self: &Arc<Self>, host: Host) {
        let expected = if host == Host::OwnThread { Phase::Starting } else { Phase::Idle };
        let mut state = self.state.lock();
        if state.phase != expected {
            return;
        }
        state.phase = Phase::Running(thread::current().id());
        drop(state);

        self.take();
        // The work poisons its log if it panics. The thread may have other logs to serve.
        let _ = catch_unwind(AssertUnwindSafe(|| (self.assignment().work)(host)));

        *self.state.lock() = State::default();
        self.changed.notify_all();
        // A caller that found the worker running has started no thread (WORKER-2).
        if self.is_woken() {
            self.wake_or_start();
        }
    }

    /// Ends the wait of the worker's thread, without starting one.
    pub(super) fn interrupt(self: &Arc<Self>) {
        let is_running = matches!(self.state.lock().phase, Phase::Running(_));
        if is_running {
            self.wake();
        }
    }

    /// Stops the worker if no work is running or due, and returns whether it is stopped. Otherwise
    /// waits for a change first, but at most for `timeout`.
    pub(super) fn stop_within(&self, timeout: Option<Duration>) -> bool {
        let mut state = self.state.lock();
        if state.phase == Phase::Idle && !self.is_woken() {
            state.phase = Phase::Stopped;
        }
        if state.phase == Phase::Stopped {
            return true;
        }
        match timeout {
            Some(timeout) => self.changed.wait_for(&mut state, timeout),
            None => self.changed.wait(&mut state),
        }
        false
    }

    /// Whether no thread does the work, and none is being started for it.
    #[cfg(all(test, not(shuttle)))]
    pub(super) fn is_idle(&self) -> bool {
        self.state.lock().phase == Phase::Idle
    }

    /// Whether the calling thread is inside the work of this worker.
    pub(super) fn is_running_here(&self) -> bool {
        self.state.lock().phase == Phase::Running(thread::current().id())
    }

    pub(super) fn assignment(&self) -> &Assignment {
        self.assignment.get().expect("the scheduler has only assigned workers")
    }
}
