//! The clock of a node: milliseconds since the node started.
//!
//! It uses CLOCK_BOOTTIME, which continues while the machine is suspended. So the lease of a
//! suspended leader has expired when the machine resumes.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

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

    /// Milliseconds since the clock was started.
    pub(crate) fn now_ms(&self) -> u64 {
        let elapsed = since_boot().saturating_sub(self.started);
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }
}

fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    // The conversions cannot fail: this clock is never negative.
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or(0))
}
