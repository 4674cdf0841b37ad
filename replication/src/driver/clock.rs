//! The clock of a node: milliseconds since the node started.
//!
//! It uses CLOCK_BOOTTIME, which continues while the machine is suspended. So the lease of a
//! suspended leader has expired when the machine resumes.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use crate::ticks;

/// The clock of a node. Copies show the same time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    started: Duration,
}

impl Clock {
    /// Starts a clock at 0.
    pub(crate) fn start() -> Clock {
        Clock { started: since_boot() }
    }

    /// Starts a clock that shows a multiple of `interval` at each [tick](ticks) of that interval.
    /// It starts between 0 and `interval`.
    pub(crate) fn start_in_phase(interval: Duration) -> Clock {
        let phase = ticks::phase(Instant::now(), interval);
        Clock { started: since_boot().saturating_sub(phase) }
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
        since_boot().saturating_sub(self.started)
    }
}

fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    // The conversions cannot fail: this clock is never negative.
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or(0))
}
