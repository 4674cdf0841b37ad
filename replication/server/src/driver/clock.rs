//! The clock of a node: milliseconds since the node started.
//!
//! The clock continues while the machine is suspended. So the lease of a suspended leader has
//! expired when the machine resumes. On Linux and macOS, [`std::time::Instant`] would stop instead.

use std::time::Duration;

use tokio::time::Instant;

use crate::ticks;

/// The clock of a node. Clones show the same time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    started: Duration,
}

impl Clock {
    /// Starts a clock at 0.
    pub(crate) fn start() -> Clock {
        Clock { started: continuous_time() }
    }

    /// Starts a clock that shows a multiple of `interval` at each [tick](ticks) of that interval.
    /// It starts between 0 and `interval`.
    pub(crate) fn start_in_phase(interval: Duration) -> Clock {
        let phase = ticks::phase(Instant::now(), interval);
        Clock { started: continuous_time().saturating_sub(phase) }
    }

    /// The time until the clock shows `due_ms`. It is not rounded to milliseconds, so that timers
    /// for the same tick expire together.
    pub(crate) fn time_until(&self, due_ms: u64) -> Duration {
        Duration::from_millis(due_ms).saturating_sub(self.elapsed())
    }

    /// Milliseconds since the clock was started.
    pub(crate) fn now_ms(&self) -> u64 {
        u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn elapsed(&self) -> Duration {
        continuous_time().saturating_sub(self.started)
    }
}

/// The time since the machine has started.
#[cfg(unix)]
fn continuous_time() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    #[cfg(target_os = "linux")]
    let now = clock_gettime(ClockId::Boottime);
    // On macOS, `CLOCK_MONOTONIC` continues during sleep: see clock_gettime(3).
    #[cfg(target_os = "macos")]
    let now = clock_gettime(ClockId::Monotonic);
    // The conversions cannot fail: this clock is never negative.
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// The time since an hour before the first call, so that a clock can start in the past. On Windows,
/// `Instant` uses the performance counter, which continues during standby and hibernation.
#[cfg(windows)]
fn continuous_time() -> Duration {
    use std::sync::LazyLock;
    use std::time::Instant;

    static FIRST_CALL: LazyLock<Instant> = LazyLock::new(Instant::now);
    Duration::from_secs(3600) + FIRST_CALL.elapsed()
}
