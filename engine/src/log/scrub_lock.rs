//! The lock that lets one thread at a time scrub or rewrite a sealed segment. Two at once would
//! write the same temporary file, and one would rename it while the other is still writing.
//!
//! Its holder reports progress, so that waiting threads can tell slow work from a stalled disk.

use std::time::Duration;

use super::health::Health;
use super::signals::ThreadSignals;
use crate::IoFailure;
use crate::disk::Disk;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Arc, Mutex, MutexGuard};

/// How long the scrub yields when a repair or a truncation is waiting for the lock.
const YIELD_PAUSE: Duration = Duration::from_millis(10);

/// Held while a sealed segment is scrubbed, repaired, packed or compacted.
pub(crate) struct ScrubLock {
    lock: Mutex<()>,
    /// The number of repairs and truncations that wait for the lock.
    waiter_count: AtomicU64,
    /// When the disk last responded to the holder, on the clock of `Disk::running_ms`.
    response_ms: AtomicU64,

    disk: Arc<dyn Disk>,
    has_threads: bool,
    health: Arc<Health>,
    threads: Arc<ThreadSignals>,
}

impl ScrubLock {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        has_threads: bool,
        health: Arc<Health>,
        threads: Arc<ThreadSignals>,
    ) -> ScrubLock {
        ScrubLock {
            lock: Mutex::new(()),
            waiter_count: AtomicU64::new(0),
            response_ms: AtomicU64::new(0),
            disk,
            has_threads,
            health,
            threads,
        }
    }

    /// Locks for a repair or a truncation, with priority over the scrub. Fails if the holder is
    /// stuck on an unresponsive disk.
    pub(crate) fn lock_first(&self) -> Result<MutexGuard<'_, ()>, IoFailure> {
        self.waiter_count.fetch_add(1, Ordering::SeqCst);
        let guard = self.health.lock_with_stall_timeout(&self.lock, &self.response_ms);
        self.waiter_count.fetch_sub(1, Ordering::SeqCst);
        let guard = guard?;
        self.report_progress();
        Ok(guard)
    }

    /// Locks for a background job. Pauses first if a repair or truncation is waiting, so that the
    /// waiter can go ahead.
    pub(super) fn lock_after_others(&self) -> Result<MutexGuard<'_, ()>, IoFailure> {
        if self.has_threads && self.has_waiter() {
            self.threads.stopping.wait_timeout(YIELD_PAUSE);
        }
        let guard = self.health.lock_with_stall_timeout(&self.lock, &self.response_ms)?;
        self.report_progress();
        Ok(guard)
    }

    /// Whether a repair or a truncation waits for the lock.
    pub(super) fn has_waiter(&self) -> bool {
        self.waiter_count.load(Ordering::SeqCst) > 0
    }

    /// Records that the holder is making progress, so that waiting threads do not time out.
    pub(crate) fn report_progress(&self) {
        self.response_ms.store(self.disk.running_ms(), Ordering::Relaxed);
    }

    /// When the holder has last reported progress, on the clock of `Disk::running_ms`.
    pub(super) fn progress_ms(&self) -> u64 {
        self.response_ms.load(Ordering::Relaxed)
    }
}
