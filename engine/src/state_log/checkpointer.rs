//! Starts and stops the thread that takes the checkpoints of a [`StateLog`](super::StateLog).
//!
//! The thread runs only while a checkpoint is due or waits for its time, so an idle log has none.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::StateMachine;
use super::applied::Shared;
use crate::error::IoFailure;
use crate::log::signals::Signal;
use crate::sync::plain::Mutex;
use crate::sync::thread::{self, JoinHandle};

/// The longest sleep before a checkpoint that waits for its time. The clock of a simulated disk may
/// be faster than the real one.
const SLEEP_MS_MAX: u64 = 60_000;

/// Starts the checkpoint thread.
type Spawn<S> = fn(Arc<Shared<S>>) -> io::Result<JoinHandle<()>>;

/// The checkpoint thread of a state.
pub(super) struct CheckpointThread<S> {
    /// Starts the thread. It is stored as a function pointer, because tickets and `drop` start the
    /// thread without the trait bounds on `S` that this needs.
    spawn: Spawn<S>,
    /// The thread decides under this lock whether it exits.
    status: Mutex<ThreadStatus>,
    /// Ends the sleep of the thread.
    signal: Signal,
}

#[derive(Default)]
struct ThreadStatus {
    /// The newest thread. It keeps the log open until it is joined.
    handle: Option<JoinHandle<()>>,
    is_running: bool,
}

impl<S: StateMachine + 'static> CheckpointThread<S> {
    pub(super) fn new() -> CheckpointThread<S> {
        let spawn: Spawn<S> = |shared| {
            let builder = thread::Builder::new().name("cairnlog-checkpoint".to_owned());
            builder.spawn(move || shared.run_checkpoint_thread())
        };
        CheckpointThread { spawn, status: Mutex::default(), signal: Signal::default() }
    }
}

impl<S> Shared<S> {
    /// Starts or wakes the checkpoint thread, if the log has threads and there is work.
    pub(super) fn wake_checkpoint_thread(self: &Arc<Self>) {
        let Some(due_in_ms) = self.checkpoint_due_in_ms() else { return };
        let mut status = self.thread.status.lock();
        if status.is_running {
            if due_in_ms == 0 {
                self.thread.signal.raise();
            }
            return;
        }
        if self.is_closing() || !self.log.shared().has_threads {
            return;
        }

        if let Some(exiting) = status.handle.take() {
            // It has finished its work, so this does not wait for the disk.
            let _ = exiting.join();
        }
        match (self.thread.spawn)(Arc::clone(self)) {
            Ok(handle) => *status = ThreadStatus { handle: Some(handle), is_running: true },
            // The next append tries again.
            Err(error) => {
                let failure = IoFailure::new("start", "a thread", error);
                self.checkpoints.record_failure(failure.to_string(), self.elapsed_ms());
            }
        }
    }
}

impl<S: StateMachine> Shared<S> {
    /// Takes checkpoints as they become due, and exits when only new records could make another one
    /// due. When the log is closed, checks once more whether one is due, and exits.
    fn run_checkpoint_thread(&self) {
        loop {
            let is_closing = self.is_closing();
            self.run_due_checkpoint();

            let mut status = self.thread.status.lock();
            let Some(due_in_ms) = self.checkpoint_due_in_ms().filter(|_| !is_closing) else {
                status.is_running = false;
                return;
            };
            drop(status);
            self.thread.signal.wait_and_clear(Duration::from_millis(due_in_ms.min(SLEEP_MS_MAX)));
        }
    }
}

/// Stops the checkpoint thread when the last clone of the log is dropped.
pub(super) struct Checkpointer<S> {
    shared: Arc<Shared<S>>,
    /// Held during a stop, so that a concurrent close of another clone also waits for the thread.
    stopping: Mutex<()>,
    /// The thread was not joined, because the state machine took too long to save its state.
    is_detached: AtomicBool,
}

impl<S> Checkpointer<S> {
    /// Starts the thread if the replayed records have made a checkpoint due.
    pub(super) fn start(shared: &Arc<Shared<S>>) -> Checkpointer<S> {
        shared.wake_checkpoint_thread();
        Checkpointer {
            shared: Arc::clone(shared),
            stopping: Mutex::new(()),
            is_detached: AtomicBool::new(false),
        }
    }

    /// Whether [`Checkpointer::stop`] gave up waiting, and left the thread running.
    pub(super) fn is_detached(&self) -> bool {
        self.is_detached.load(Ordering::SeqCst)
    }

    /// Waits until the thread has taken the checkpoint that is due, and has exited.
    pub(super) fn stop(&self) {
        let shared = &self.shared;
        let log = shared.log.shared();
        if !log.process.is_current() {
            // The thread does not exist in a child process after `fork()`, so the child must
            // neither join nor drop the handle.
            if let Some(mut status) = shared.thread.status.try_lock() {
                std::mem::forget(status.handle.take());
            }
            return;
        }

        let _stopping = self.stopping.lock();
        shared.wake_checkpoint_thread();
        let requested_ms = log.disk.running_ms();
        // No thread is started after this.
        shared.begin_closing();
        shared.thread.signal.raise();
        let Some(handle) = shared.thread.status.lock().handle.take() else {
            return;
        };
        if handle.thread().id() == thread::current().id() {
            // This is the checkpoint thread itself: a waker that it called has dropped the last
            // clone of the log. A thread cannot join itself.
            return;
        }

        // The error is ignored: if the disk does not respond, the log is poisoned and reports the
        // failure itself.
        let _ = log.join_with_stall_timeout(handle, requested_ms, || {
            let should_detach = shared.is_close_overdue() && shared.is_in_save();
            self.is_detached.store(should_detach, Ordering::SeqCst);
            should_detach
        });
    }
}

impl<S> Drop for Checkpointer<S> {
    fn drop(&mut self) {
        self.stop();
    }
}
