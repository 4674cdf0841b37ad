//! Background work that has a thread only while it is busy.
//!
//! A *duty* is one kind of background work of one log. Raising it starts a thread for it, unless it
//! has one. That thread exits when it has waited in vain for a while. A *visit* is one short step
//! of a duty on a thread that many logs share. Visits do the periodic work of idle logs, and stand
//! in for a thread that cannot be started. `scheduler` starts the threads and makes the visits.
//!
//! Invariants
//!  DUTY-1. At most one thread at a time does the work of a duty.
//!  DUTY-2. After each `raise`, the work begins again, or its thread sees the flag. Tests:
//!      `threads_that_exit_at_once_lose_no_record`, and the model checker in `interleavings`.
//!  DUTY-3. Once a duty is stopped, its work never runs again, and holds no reference to the log.
//!
//! Threads: any. No method takes another lock while it holds that of the duty.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::scheduler::Scheduler;
use crate::disk::Waker;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::thread::{self, ThreadId};
use crate::sync::{Arc, Condvar, Mutex, OnceLock};

/// Where the work of a duty runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Host {
    /// On a thread of its own, where it may wait for more work.
    OwnThread,
    /// In a visit. Other logs wait meanwhile, so the work must return after one step.
    SharedThread,
}

/// What a duty does, and who runs it.
pub(super) struct Assignment {
    pub(super) thread_name: &'static str,
    pub(super) uses_disk: bool,
    pub(super) work: Box<dyn Fn(Host) + Send + Sync>,
    pub(super) scheduler: Arc<Scheduler>,
}

/// One kind of background work of a log.
#[derive(Default)]
pub(crate) struct Duty {
    /// A log without threads has none, and raising its duties does nothing.
    assignment: OnceLock<Assignment>,
    /// Set without the lock, so that raising the duty again is cheap.
    is_raised: AtomicBool,
    /// The scheduler is going to raise the duty.
    has_alarm: AtomicBool,
    /// The duty waits for a visit. Only the scheduler uses this flag.
    pub(super) is_queued: AtomicBool,
    state: Mutex<State>,
    /// Notified when the duty is raised, and when its work returns.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// Ends the wait of a thread that does not sleep in [`Duty::wait`].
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

impl Duty {
    pub(super) fn assign(&self, assignment: Assignment) {
        assert!(self.assignment.set(assignment).is_ok(), "a duty is assigned once");
    }

    /// Has the work done. Never waits for the disk, or for a new thread.
    pub(crate) fn raise(self: &Arc<Self>) {
        if !self.is_raised.swap(true, Ordering::SeqCst) {
            self.wake_or_start();
        }
    }

    /// Raises the duty after `delay`, unless an earlier call is still going to do that.
    pub(super) fn raise_after(self: &Arc<Self>, delay: Duration) {
        if let Some(assignment) = self.assignment.get()
            && !self.has_alarm.swap(true, Ordering::SeqCst)
        {
            assignment.scheduler.set_alarm(self, delay);
        }
    }

    /// The delay of [`Duty::raise_after`] has passed.
    pub(super) fn handle_alarm(self: &Arc<Self>) {
        self.has_alarm.store(false, Ordering::SeqCst);
        self.raise();
    }

    pub(super) fn is_raised(&self) -> bool {
        self.is_raised.load(Ordering::SeqCst)
    }

    /// Clears the flag, and returns whether it was set. Call it before looking for work.
    pub(super) fn take(&self) -> bool {
        self.is_raised.swap(false, Ordering::SeqCst)
    }

    /// For the duty's own thread: waits at most `timeout`, and then acts like [`Duty::take`].
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        if !self.is_raised() && !timeout.is_zero() {
            self.changed.wait_for(&mut state, timeout);
        }
        drop(state);
        self.take()
    }

    /// For the duty's own thread: until the work returns, raising the duty calls `waker`.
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

    /// The scheduler could not start a thread, and makes a visit instead.
    pub(super) fn handle_failed_start(&self) {
        self.state.lock().phase = Phase::Idle;
        self.changed.notify_all();
    }

    /// Does the work in the calling thread, unless another one is responsible for it (DUTY-1).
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
        // A caller that found the duty running has started no thread (DUTY-2).
        if self.is_raised() {
            self.wake_or_start();
        }
    }

    /// Ends the wait of the duty's thread, without starting one.
    pub(super) fn interrupt(self: &Arc<Self>) {
        let is_running = matches!(self.state.lock().phase, Phase::Running(_));
        if is_running {
            self.raise();
        }
    }

    /// Stops the duty if no work is running or due, and returns whether it is stopped. Otherwise
    /// waits for a change first, but at most for `timeout`.
    pub(super) fn stop_within(&self, timeout: Option<Duration>) -> bool {
        let mut state = self.state.lock();
        if state.phase == Phase::Idle && !self.is_raised() {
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

    /// Whether the calling thread is inside the work of this duty.
    pub(super) fn is_running_here(&self) -> bool {
        self.state.lock().phase == Phase::Running(thread::current().id())
    }

    pub(super) fn assignment(&self) -> &Assignment {
        self.assignment.get().expect("the scheduler has only assigned duties")
    }
}
