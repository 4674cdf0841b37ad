//! A monotonic clock that skips most of the time for which the process was paused.
//!
//! Timeouts of disk operations use it. After a pause (SIGSTOP, a frozen container) a disk would
//! otherwise seem not to have responded for the whole pause.
//!
//! Invariants
//!  RUNNING-1. A pause advances the clock by at most [`GAP_MS_MAX`]. Test:
//!      `a_pause_counts_for_at_most_10_s`.
//!
//! Threads: any. All logs of a process share the clock, so it has no lock: the child of a fork
//! could inherit it locked, and would hang in every log that it opens.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// The longest gap between two clock readings that counts in full. Threads that wait for the disk
/// read the clock more often, so a longer gap means that the process was paused.
const GAP_MS_MAX: u64 = 10_000;

#[derive(Debug)]
struct RunningClock {
    /// The highest reading so far.
    running_ms: AtomicU64,
    /// The monotonic time that was skipped.
    paused_ms: AtomicU64,
}

impl RunningClock {
    const fn new() -> RunningClock {
        RunningClock { running_ms: AtomicU64::new(0), paused_ms: AtomicU64::new(0) }
    }

    /// Advances the clock to the monotonic time `now_ms`, and returns that time minus all pauses.
    /// Both counters only grow, so a thread with an outdated `now_ms` changes nothing, and threads
    /// that notice the same pause skip it only once.
    fn advance_to(&self, now_ms: u64) -> u64 {
        let limit_ms = self.running_ms.load(Ordering::SeqCst).saturating_add(GAP_MS_MAX);
        let paused_ms = raise(&self.paused_ms, now_ms.saturating_sub(limit_ms));
        raise(&self.running_ms, now_ms.saturating_sub(paused_ms))
    }
}

/// Raises `counter` to at least `value`, and returns its new value.
fn raise(counter: &AtomicU64, value: u64) -> u64 {
    counter.fetch_max(value, Ordering::SeqCst).max(value)
}

/// Milliseconds since the first call. Of each gap between two calls, only the first 10 s count.
pub(super) fn running_ms() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    static RUNNING: RunningClock = RunningClock::new();
    RUNNING.advance_to(u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_for_at_most_10_s() {
        let running = RunningClock::new();
        let at = [0, 7000, 7000, 14_000, 74_000, 74_001, 73_000, 80_000];
        let ran = at.map(|now_ms| running.advance_to(now_ms));
        assert_eq!(ran, [0, 7000, 7000, 14_000, 24_000, 24_001, 24_001, 30_000]);
    }
}
