//! Starts and stops the thread that takes the checkpoints of a [`StateLog`](super::StateLog).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::StateMachine;
use super::applied::Shared;
use crate::error::{IoFailure, OpenError};
use crate::sync::plain::Mutex;
use crate::sync::thread::{self, JoinHandle};

/// Owns the checkpoint thread, if there is one, and stops it when the last clone of the log is
/// dropped.
pub(super) struct Checkpointer<S> {
    shared: Arc<Shared<S>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The thread was not joined, because the state machine took too long to save its state.
    is_detached: AtomicBool,
}

impl<S: StateMachine + 'static> Checkpointer<S> {
    /// Starts the thread, if the log has threads.
    pub(super) fn start(shared: &Arc<Shared<S>>) -> Result<Checkpointer<S>, OpenError> {
        let mut handle = None;
        if shared.log.shared().has_threads {
            let background = Arc::clone(shared);
            let spawned = thread::Builder::new()
                .name("cairnlog-checkpoint".to_owned())
                .spawn(move || background.run_checkpoints());
            handle = Some(spawned.map_err(|error| IoFailure::new("start", "a thread", error))?);
        }
        Ok(Checkpointer {
            shared: Arc::clone(shared),
            thread: Mutex::new(handle),
            is_detached: AtomicBool::new(false),
        })
    }
}

impl<S> Checkpointer<S> {
    /// Whether [`Checkpointer::stop`] gave up waiting, and left the thread running.
    pub(super) fn is_detached(&self) -> bool {
        self.is_detached.load(Ordering::SeqCst)
    }

    /// Waits until the thread has taken the checkpoint that is due, and has exited.
    pub(super) fn stop(&self) {
        let log = self.shared.log.shared();
        if !log.process.is_current() {
            // The thread does not exist in a child process after `fork()`, so the child must
            // neither join nor drop the handle.
            if let Some(mut handle) = self.thread.try_lock() {
                std::mem::forget(handle.take());
            }
            return;
        }

        // The lock is held to the end, so that a concurrent close of another clone also waits for
        // the thread.
        let mut thread_guard = self.thread.lock();
        let Some(handle) = thread_guard.take() else {
            return;
        };
        let requested_ms = log.disk.running_ms();
        self.shared.begin_closing();
        if handle.thread().id() == thread::current().id() {
            // This is the checkpoint thread itself: a waker that it called has dropped the last
            // clone of the log. A thread cannot join itself.
            return;
        }

        // The error is ignored: if the disk does not respond, the log is poisoned and reports the
        // failure itself.
        let _ = log.join_with_stall_timeout(handle, requested_ms, || {
            let should_detach = self.shared.is_close_overdue() && self.shared.is_in_save();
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
