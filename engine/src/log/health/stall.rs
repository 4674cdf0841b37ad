//! Detects a *stalled* disk, which does not respond within
//! [`Config::stall_deadline_ms`](crate::Config::stall_deadline_ms), and poisons the log.
//!
//! Invariants
//!  STALL-1. The watchdog never uses the disk, and never waits for a lock that is held during
//!      disk operations: all other threads may be inside an operation that never ends. Test:
//!      `the_deadline_applies_to_awaited_tickets`.
//!
//! Units: milliseconds of a clock that stops while the machine is suspended.

use std::io;
use std::time::Duration;

use super::Health;
use crate::IoFailure;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::sync::{Mutex, MutexGuard, pause};

/// Pause between two checks whether a lock is free or a thread has ended.
pub(in crate::log) const POLL_PAUSE: Duration = Duration::from_micros(200);
/// The pause between two checks of a lock doubles up to this limit, because the holder of the lock
/// waits for the disk.
const POLL_PAUSE_MAX: Duration = Duration::from_millis(2);
/// Longest interval between two stall checks. It is shorter than the gap that `Disk::running_ms`
/// treats as a suspension of the process.
const WATCH_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// When the disk last responded, on the clock of `Disk::running_ms`.
#[derive(Debug, Default)]
pub(super) struct StallTimers {
    /// When a write last started or completed.
    append_response_ms: AtomicU64,
    /// When the disk last responded to the holder of the `maintenance` lock, or when that lock was
    /// acquired.
    maintenance_response_ms: AtomicU64,
    is_stalled: AtomicBool,
}

impl Health {
    /// Restarts the stall deadline of the append path: the disk has responded, or a write begins.
    pub(crate) fn reset_append_stall_timer(&self) {
        self.timers.append_response_ms.store(self.disk.running_ms(), Ordering::Relaxed);
    }

    /// Restarts the stall deadline of the holder of `maintenance`: the disk has responded to it.
    pub(crate) fn reset_maintenance_stall_timer(&self) {
        self.timers.maintenance_response_ms.store(self.disk.running_ms(), Ordering::Relaxed);
    }

    /// Restarts both stall deadlines while a segment is prepared, because appends may wait for it.
    pub(crate) fn reset_stall_timers(&self) {
        self.reset_append_stall_timer();
        self.reset_maintenance_stall_timer();
    }

    /// Counts the progress of maintenance as progress of the append path, which waits for it.
    pub(crate) fn extend_append_stall_timer(&self) {
        let response_ms = self.timers.maintenance_response_ms.load(Ordering::SeqCst);
        self.timers.append_response_ms.fetch_max(response_ms, Ordering::SeqCst);
    }

    /// When the disk last responded to the holder of `maintenance`.
    pub(crate) fn maintenance_response_ms(&self) -> &AtomicU64 {
        &self.timers.maintenance_response_ms
    }

    /// Whether the disk did not respond in time. The threads of the log are then not joined.
    pub(crate) fn is_stalled(&self) -> bool {
        self.timers.is_stalled.load(Ordering::SeqCst)
    }

    /// How often blocked threads check the stall deadline; `None` if the log has no deadline or no
    /// threads.
    pub(crate) fn stall_check_interval(&self) -> Option<Duration> {
        let deadline = Duration::from_millis(self.stall_deadline_ms.into());
        (self.has_threads && !deadline.is_zero()).then(|| deadline / 4)
    }

    /// How often the watchdog checks, or `None` without a deadline. The interval is capped
    /// because `Disk::running_ms` treats a long gap between two readings as a suspension.
    pub(crate) fn watch_interval(&self) -> Option<Duration> {
        self.stall_check_interval().map(|interval| interval.min(WATCH_INTERVAL_MAX))
    }

    /// The watchdog: poisons the log if a thread has waited for the disk past the deadline.
    pub(crate) fn check_stall(&self) {
        if self.timers.is_stalled.load(Ordering::SeqCst) {
            return;
        }

        let is_waiting = {
            let state = self.state.lock();
            !state.writer.is_poisoned()
                && (state.has_driver() || state.writer.writes_in_flight() > 0)
        };
        if is_waiting {
            // The error can be ignored here: the log is now poisoned, so the waiting thread gets
            // the same error.
            let _ =
                self.check_stall_deadline(self.timers.append_response_ms.load(Ordering::Relaxed));
        }
    }

    /// Poisons the log if the disk has not responded since `last_response_ms` for longer than the
    /// deadline.
    pub(crate) fn check_stall_deadline(&self, last_response_ms: u64) -> Result<(), IoFailure> {
        let silent_ms = self.disk.running_ms().saturating_sub(last_response_ms);
        if silent_ms <= u64::from(self.stall_deadline_ms) {
            return Ok(());
        }

        self.timers.is_stalled.store(true, Ordering::SeqCst);
        let text = format!("the disk has not responded for {silent_ms} ms");
        let error = io::Error::new(io::ErrorKind::TimedOut, text);
        let failure = IoFailure::new("write to", &self.disk.describe(), error);
        self.fail(failure.clone());
        Err(failure)
    }

    /// Acquires a lock whose holder may be blocked on the disk. `last_response_ms` is when the disk
    /// last responded to that holder. If the disk stalls, this poisons the log and fails.
    pub(crate) fn lock_with_stall_timeout<'a, T>(
        &self,
        lock: &'a Mutex<T>,
        last_response_ms: &AtomicU64,
    ) -> Result<MutexGuard<'a, T>, IoFailure> {
        // Without a deadline there is nothing to poll for.
        if self.stall_check_interval().is_none() {
            return Ok(lock.lock());
        }
        let guard = self.lock_or_cancel(lock, last_response_ms, || false)?;
        Ok(guard.expect("`is_done` never returns true"))
    }

    /// Like `lock_with_stall_timeout`, but gives up with `None` once `is_done` returns true.
    /// It polls even without a stall deadline. In a log without threads it simply blocks, and never
    /// calls `is_done`.
    pub(crate) fn lock_or_cancel<'a, T>(
        &self,
        lock: &'a Mutex<T>,
        last_response_ms: &AtomicU64,
        is_done: impl Fn() -> bool,
    ) -> Result<Option<MutexGuard<'a, T>>, IoFailure> {
        if !self.has_threads {
            return Ok(Some(lock.lock()));
        }

        let started_ms = self.disk.running_ms();
        let mut poll_pause = POLL_PAUSE;
        loop {
            if let Some(guard) = lock.try_lock() {
                return Ok(Some(guard));
            }
            self.check()?;
            if self.stall_check_interval().is_some() {
                let response_ms = last_response_ms.load(Ordering::Relaxed);
                self.check_stall_deadline(started_ms.max(response_ms))?;
            }
            if is_done() {
                return Ok(None);
            }
            pause(poll_pause);
            poll_pause = (2 * poll_pause).min(POLL_PAUSE_MAX);
        }
    }
}
