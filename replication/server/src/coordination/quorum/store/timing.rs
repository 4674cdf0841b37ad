//! Decides when this node's voter restarts with different timeouts.
//!
//! openraft drops each response that takes longer than a heartbeat interval, and cannot change the
//! interval while it runs. On a starved machine, the voters would never elect a leader. So a voter
//! without a leader restarts with an interval that fits the measured delays. It restarts again
//! when the delays have ended, or have fallen to a quarter.
//!
//! Invariants
//!  VOTER-TIMING-1. The voters elect a leader although every response is later than the configured
//!      timeouts. Test: `slow_voters_back_off_and_return`.
//!  VOTER-TIMING-2. The backoff keeps the voters without a leader for at most 11 s after the delays
//!      have ended. Test: `a_long_delay_does_not_cause_longer_elections`.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// The timeouts grow only after the voter has had no leader for this time. An ordinary election is
/// over sooner, and one slow voter does not slow down the others.
const LEADERLESS_MAX: Duration = Duration::from_millis(1500);

/// The longest delay that the timeouts adapt to. The heartbeat interval is twice the delay, so
/// responses may take up to 2 s.
pub(super) const DELAY_MAX: Duration = Duration::from_secs(1);

/// The range of the election timeout. After a heartbeat, a voter rejects other candidates until the
/// upper end of this range has passed.
pub(super) fn election_timeouts_ms(heartbeat_ms: u64, configured_ms: u64) -> Range<u64> {
    // Normally 2 to 3.5 heartbeat intervals.
    let configured = configured_ms.saturating_mul(2)..configured_ms.saturating_mul(7) / 2;
    // The configured range tolerates a heartbeat that is late by one interval. A leader that has
    // backed off sends additional heartbeats, so its followers need no such margin.
    let start = configured.start.max(heartbeat_ms.saturating_mul(5) / 4);
    start..configured.end.max(heartbeat_ms.saturating_mul(2))
}

/// The heartbeat intervals that a voter could use.
#[derive(Clone, Copy, Debug)]
pub(super) struct Intervals {
    /// The interval with which the voter runs.
    pub(super) current_ms: u64,
    /// The interval without backoff.
    pub(super) configured_ms: u64,
    /// The interval that fits the measured delays.
    pub(super) measured_ms: u64,
}

impl Intervals {
    pub(super) fn is_backed_off(&self) -> bool {
        self.current_ms > self.configured_ms
    }
}

/// Measures how long a running voter has been without a leader.
#[derive(Debug)]
pub(super) struct Timing {
    checked_at: Instant,
    /// The time without a leader minus the time with one, capped at [`LEADERLESS_MAX`]. It drains
    /// gradually, so a short-lived leader does not reset it.
    leaderless: Duration,
}

impl Timing {
    pub(super) fn new(now: Instant) -> Timing {
        Timing { checked_at: now, leaderless: Duration::ZERO }
    }

    pub(super) fn add_time_with_leader(&mut self, now: Instant) {
        self.leaderless = self.leaderless.saturating_sub(now - self.checked_at);
        self.checked_at = now;
    }

    pub(super) fn add_time_without_leader(&mut self, now: Instant) {
        self.leaderless = LEADERLESS_MAX.min(self.leaderless + (now - self.checked_at));
        self.checked_at = now;
    }

    /// Whether the voter should restart with the measured interval.
    pub(super) fn needs_restart(&self, intervals: Intervals) -> bool {
        let Intervals { current_ms, configured_ms, measured_ms } = intervals;
        // The measured interval is twice the response time. If it exceeds 1.5 current intervals,
        // responses take more than three quarters of the current interval.
        let is_too_short =
            self.leaderless >= LEADERLESS_MAX && measured_ms > current_ms.saturating_mul(3) / 2;
        let is_too_long =
            intervals.is_backed_off() && measured_ms <= configured_ms.max(current_ms / 4);
        is_too_short || is_too_long
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intervals(current_ms: u64, measured_ms: u64) -> Intervals {
        Intervals { current_ms, configured_ms: 400, measured_ms }
    }

    #[test]
    fn only_a_voter_without_a_leader_backs_off() {
        let start = Instant::now();
        let mut timing = Timing::new(start);
        timing.add_time_with_leader(start + LEADERLESS_MAX);
        assert!(!timing.needs_restart(intervals(400, 3000)));
        timing.add_time_without_leader(start + 2 * LEADERLESS_MAX);
        assert!(timing.needs_restart(intervals(400, 3000)));
        assert!(!timing.needs_restart(intervals(400, 550)), "responses still arrive in time");
    }

    #[test]
    fn the_backoff_ends_although_some_delay_remains() {
        let timing = Timing::new(Instant::now());
        assert!(!timing.needs_restart(intervals(4000, 2000)));
        assert!(timing.needs_restart(intervals(4000, 900)));
        assert!(timing.needs_restart(intervals(900, 400)));
    }
}
