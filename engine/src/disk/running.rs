//! A monotonic clock that skips most of the time for which the process was paused.
//!
//! Timeouts of disk operations use it. After a pause (SIGSTOP, a frozen container) a disk would
//! otherwise seem not to have responded for the whole pause.
//!
//! Invariants
//!  RUNNING-1. A pause advances the clock by at most [`GAP_MS_MAX`]. Test:
//!      `a_pause_counts_for_at_most_10_s`.

use std::sync::LazyLock;
use std::time::Instant;

use crate::sync::plain::Mutex;

/// The longest gap between two clock readings that counts in full. Threads that wait for the disk
/// read the clock more often, so a longer gap means that the process was paused.
const GAP_MS_MAX: u64 = 10_000;

#[derive(Debug, Default)]
struct RunningClock {
    last_call_ms: u64,
    paused_ms: u64,
}

impl RunningClock {
    /// Advances the clock to the monotonic time `now_ms`, and returns that time minus all pauses.
    fn advance_to(&mut self, now_ms: u64) -> u64 {
        let gap_ms = now_ms.saturating_sub(self.last_call_ms);
        self.paused_ms += gap_ms.saturating_sub(GAP_MS_MAX);
        self.last_call_ms = self.last_call_ms.max(now_ms);
        self.last_call_ms - self.paused_ms
    }
}

/// Milliseconds since the first call. Of each gap between two calls, only the first 10 s count.
pub(super) fn running_ms() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    static RUNNING: Mutex<RunningClock> =
        Mutex::new(RunningClock { last_call_ms: 0, paused_ms: 0 });
    let mut running = RUNNING.lock();
    running.advance_to(u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_for_at_most_10_s() {
        let mut running = RunningClock::default();
        let at = [0, 7000, 7000, 14_000, 74_000, 74_001, 73_000, 80_000];
        let ran = at.map(|now_ms| running.advance_to(now_ms));
        assert_eq!(ran, [0, 7000, 7000, 14_000, 24_000, 24_001, 24_001, 30_000]);
    }
}
