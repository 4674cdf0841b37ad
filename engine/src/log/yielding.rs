//! Lets a thread that waits for its batch yield the processor a few times before it sleeps.
//!
//! With many more appending threads than processors, most time goes into putting threads to sleep
//! and waking them. A thread that yields instead often finds its batch durable when it runs again.
//!
//! But a thread that is busy with other work keeps the processor for its whole time slice, whereas
//! a woken thread would interrupt it. So after one slow yield, all threads sleep at once for a
//! while.
//!
//! Threads: any.

use std::time::Duration;

use super::shared::LogShared;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Instant, thread};
use crate::wal::commit::Commit;

const YIELDS_MAX: u32 = 8;
/// A yield that takes longer has probably let a busy thread run.
const YIELD_TIME_MAX: Duration = Duration::from_micros(1500);
/// A slow yield suspends yielding for this multiple of its duration. So slow yields cost at most a
/// twentieth of the time.
const SUSPENSION_FACTOR: u32 = 20;
/// The limit of a suspension, because a yield also seems slow if the whole process was stopped.
const SUSPENSION_MAX: Duration = Duration::from_secs(1);

/// Whether yielding pays at the moment.
#[derive(Debug, Default)]
pub(super) struct Yielding {
    /// On the clock of `Disk::elapsed_ms`.
    suspended_until_ms: AtomicU64,
}

impl Yielding {
    fn is_suspended(&self, now_ms: u64) -> bool {
        now_ms < self.suspended_until_ms.load(Ordering::Relaxed)
    }

    /// Records that a yield of this duration has ended at `now_ms`.
    fn record(&self, duration: Duration, now_ms: u64) {
        if duration > YIELD_TIME_MAX {
            let suspension = duration.saturating_mul(SUSPENSION_FACTOR).min(SUSPENSION_MAX);
            let suspension_ms = u64::try_from(suspension.as_millis()).expect("it is limited");
            self.suspended_until_ms.fetch_max(now_ms + suspension_ms, Ordering::Relaxed);
        }
    }
}

impl LogShared {
    /// Yields until a wait for `commit` would not block, but only a few times.
    pub(super) fn yield_to_other_appenders(&self, commit: &Commit) {
        for _ in 0..YIELDS_MAX {
            if !commit.would_block() || self.yielding.is_suspended(self.disk.elapsed_ms()) {
                return;
            }
            let started = Instant::now();
            thread::yield_now();
            self.yielding.record(started.elapsed(), self.disk.elapsed_ms());
        }
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;

    #[test]
    fn a_slow_yield_suspends_yielding_for_a_limited_time() {
        let yielding = Yielding::default();
        yielding.record(YIELD_TIME_MAX, 100);
        assert!(!yielding.is_suspended(100));

        yielding.record(Duration::from_millis(4), 100);
        assert!(yielding.is_suspended(179) && !yielding.is_suspended(180));

        yielding.record(Duration::from_secs(3600), 200);
        assert!(yielding.is_suspended(1199) && !yielding.is_suspended(1200));
    }
}
