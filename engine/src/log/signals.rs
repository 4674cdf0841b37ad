//! The signals that wake and stop the background threads of a log.

use std::time::Duration;

use super::flush::FlushTimer;
use super::scheduler::Scheduler;
use super::worker::Worker;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Arc, Condvar, Mutex};

/// The signals of the background threads.
#[derive(Default)]
pub(crate) struct ThreadSignals {
    is_stopping: AtomicBool,
    /// Woken when maintenance has something to do.
    pub(crate) background: Arc<Worker>,
    /// Checks for a stalled disk.
    pub(super) watchdog: Arc<Worker>,
    /// Raised when the writer starts a new segment or needs zeros, and when the log stops.
    /// Interrupts the pause between two rounds of maintenance.
    pub(crate) round_due: Signal,
    /// Raised when a batch gets its first buffered record.
    pub(crate) buffered: FlushTimer,
    /// Raised when the log stops. Interrupts the pauses of the background threads.
    pub(crate) stopping: Signal,
    /// Set while the workers of the log are served.
    pub(super) scheduler: Mutex<Option<Arc<Scheduler>>>,
    /// How long the thread of a worker waits for more work. `None`: until the log stops.
    pub(super) linger: Mutex<Option<Duration>>,
}

impl ThreadSignals {
    /// Asks every background thread to exit. `LogShared::stop_workers` wakes those of the workers.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.round_due.raise();
        self.stopping.raise();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }
}

/// A flag that threads wait for.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    /// Set without the lock, so that raising the signal again is cheap.
    raised: AtomicBool,
    lock: Mutex<()>,
    changed: Condvar,
}

impl Signal {
    pub(crate) fn raise(&self) {
        if !self.raised.swap(true, Ordering::SeqCst) {
            // A waiter holds the lock from its check of the flag until it sleeps. Acquiring the
            // lock ensures that such a waiter is asleep, so that it gets the notification.
            drop(self.lock.lock());
            self.changed.notify_all();
        }
    }

    /// Waits until the signal is raised, but at most for `timeout`. Does not clear the signal.
    pub(crate) fn wait_timeout(&self, timeout: Duration) {
        let mut guard = self.lock.lock();
        if !self.raised.load(Ordering::SeqCst) {
            self.changed.wait_for(&mut guard, timeout);
        }
    }

    /// Waits like [`Signal::wait_timeout`], and then clears the signal.
    pub(crate) fn wait_and_clear(&self, timeout: Duration) {
        self.wait_timeout(timeout);
        self.take();
    }

    /// Clears the signal, and returns whether it was raised.
    pub(crate) fn take(&self) -> bool {
        self.raised.swap(false, Ordering::SeqCst)
    }
}
