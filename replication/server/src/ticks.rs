//! Aligns periodic timers, so that those of all logs wake the thread of the node together.
//!
//! In an idle server, a wake-up costs about as much CPU time as the work that follows it. So
//! periodic work runs at *ticks*: the multiples of its interval since an origin that the whole
//! process shares. Work whose interval is a multiple of the heartbeat interval then needs no
//! wake-up of its own on a node that leads a log.
//!
//! Invariant TICKS-1: the next tick is in the future, and at most one interval away. Test:
//! `timers_with_one_interval_share_their_ticks`.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

/// Not read from the clock of the runtime, which a test may have paused and advanced.
static ORIGIN: LazyLock<Instant> = LazyLock::new(|| std::time::Instant::now().into());

/// The time from the last tick of `interval` until `at`. Zero if the interval is zero.
pub(crate) fn phase(at: Instant, interval: Duration) -> Duration {
    let elapsed = at.saturating_duration_since(*ORIGIN);
    let phase_ns = elapsed.as_nanos().checked_rem(interval.as_nanos()).unwrap_or(0);
    Duration::from_nanos(u64::try_from(phase_ns).unwrap_or(0))
}

/// The next tick of `interval`.
pub(crate) fn next(interval: Duration) -> Instant {
    first_after(Instant::now(), interval)
}

fn first_after(at: Instant, interval: Duration) -> Instant {
    at + (interval - phase(at, interval))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// TICKS-1.
    #[test]
    fn timers_with_one_interval_share_their_ticks() {
        let interval = Duration::from_millis(40);
        let tick = *ORIGIN + 5 * interval;
        for offset_ms in [0, 1, 39] {
            let at = tick + Duration::from_millis(offset_ms);
            assert_eq!(first_after(at, interval), tick + interval);
            assert_eq!(first_after(at, 5 * interval), tick + 5 * interval);
        }
        assert_eq!(first_after(tick, Duration::ZERO), tick);
    }
}
