//! Estimates how late the messages of live nodes are, so that timeouts can back off on a starved
//! machine or a congested network. No I/O and no clock.
//!
//! Only messages that arrive are measured. A dead or partitioned node sends none, so it causes no
//! backoff, and the election of its successor is not delayed.
//!
//! Invariants
//!
//! - DELAYS-1. One stall causes no backoff, however many messages it delays. Test:
//!   `one_stall_causes_no_backoff`.
//! - DELAYS-2. The estimate is at most `DELAY_MS_MAX`, and 0 after `WINDOW_MS` without a late
//!   message. Test: `the_estimate_is_bounded_and_expires`.
//!
//! Times are milliseconds of a monotonic clock.

use std::collections::VecDeque;

/// Upper limit of the estimate. It bounds the duration of a failover after a period of stalls.
const DELAY_MS_MAX: u64 = 2000;
/// A stall is forgotten after this time.
const WINDOW_MS: u64 = 30_000;
/// The number of stalls that are kept.
const STALLS_MAX: usize = 32;

/// A period in which messages were delayed.
#[derive(Clone, Copy, Debug)]
struct Stall {
    /// When its first late message arrived.
    ended_ms: u64,
    /// The longest delay of its messages.
    delay_ms: u64,
}

/// The recent stalls of a node and its peers.
#[derive(Debug, Default)]
pub struct Delays {
    /// Oldest first.
    stalls: VecDeque<Stall>,
    estimate_ms: u64,
}

impl Delays {
    /// Records a late message, which the node has awaited since `since_ms`.
    pub fn record_late_message(&mut self, since_ms: u64, now_ms: u64) {
        let delay_ms = now_ms.saturating_sub(since_ms);
        match self.stalls.back_mut() {
            // The wait began before the last stall ended, so that same stall delayed this message.
            Some(stall) if since_ms < stall.ended_ms => {
                stall.delay_ms = stall.delay_ms.max(delay_ms);
            }
            _ => self.stalls.push_back(Stall { ended_ms: now_ms, delay_ms }),
        }
        if self.stalls.len() > STALLS_MAX {
            self.stalls.pop_front();
        }
        self.update_estimate();
    }

    /// Forgets the stalls that are older than `WINDOW_MS`.
    pub fn expire(&mut self, now_ms: u64) {
        while self.stalls.front().is_some_and(|stall| now_ms >= stall.ended_ms + WINDOW_MS) {
            self.stalls.pop_front();
            self.update_estimate();
        }
    }

    /// The delay to expect. It is the delay of the second longest stall, so that a single stall
    /// causes no backoff (DELAYS-1).
    pub fn estimate_ms(&self) -> u64 {
        self.estimate_ms
    }

    fn update_estimate(&mut self) {
        let mut delays: Vec<u64> = self.stalls.iter().map(|stall| stall.delay_ms).collect();
        delays.sort_unstable();
        let second_longest = delays.iter().rev().nth(1).copied();
        self.estimate_ms = second_longest.unwrap_or(0).min(DELAY_MS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stall_causes_no_backoff() {
        let mut delays = Delays::default();
        for sent_ms in (1000..1900).step_by(40) {
            delays.record_late_message(sent_ms, 2200);
        }
        assert_eq!(delays.estimate_ms(), 0);
        delays.record_late_message(3000, 3400);
        assert_eq!(delays.estimate_ms(), 400, "the shorter of two stalls");
    }

    #[test]
    fn a_constant_delay_is_not_one_stall() {
        let mut delays = Delays::default();
        for sent_ms in (0..1000).step_by(40) {
            delays.record_late_message(sent_ms, sent_ms + 700);
        }
        assert_eq!(delays.estimate_ms(), 700);
    }

    #[test]
    fn the_estimate_is_bounded_and_expires() {
        let mut delays = Delays::default();
        delays.record_late_message(0, 9000);
        delays.record_late_message(9000, 18_000);
        assert_eq!(delays.estimate_ms(), DELAY_MS_MAX);
        delays.expire(9000 + WINDOW_MS - 1);
        assert_eq!(delays.estimate_ms(), DELAY_MS_MAX);
        delays.expire(9000 + WINDOW_MS);
        assert_eq!(delays.estimate_ms(), 0);
    }
}
