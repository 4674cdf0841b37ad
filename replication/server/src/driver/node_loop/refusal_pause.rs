//! Delays refusals of a leader's flow while this node's log cannot accept records, for example
//! because its disk is full. A flow is one transfer of the leader's log to this node, and a refusal
//! is the message that ends it.
//!
//! When a follower refuses a flow, the leader resends the same data at once, so immediate refusals
//! would cause a busy loop. While the refusal is held back, the leader sends no more than its send
//! window.
//!
//! Invariants
//!
//! - PAUSE-1. The first refusal is never delayed: the leader then learns which records this node
//!   has stored. Test: `a_refusal_waits_for_space`.
//! - PAUSE-2. Later refusals wait for free space. If the log refuses records although
//!   there seems to be free space, they also wait for a time that doubles up to [`PAUSE_MS_MAX`].
//!   Test: `the_pause_grows`.
//! - PAUSE-3. One more refusal is sent when the leader has committed this node's last records. Only
//!   a flow commits them here, and a full log compacts only if all of it is committed.
//!   Test: `a_full_log_learns_of_a_late_commit`.
//! - PAUSE-4. A log that stays full sends a refusal every [`FULL_PAUSE_MS`]. The leader may have
//!   dropped the segment that does not fit, and offers a snapshot only for a new flow.
//!   Test: `a_full_log_asks_for_a_new_flow_now_and_then`.
//!
//! Times are milliseconds of the event loop's clock.

use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;

/// The delay of the first repeated refusal.
const PAUSE_MS_MIN: u64 = 100;

/// Upper bound of the delay, which doubles with each further refusal.
const PAUSE_MS_MAX: u64 = 60_000;

/// How long a refusal waits for free space.
const FULL_PAUSE_MS: u64 = 10_000;

/// A refusal, and the connection to which it belongs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) peer: NodeId,
    pub(super) connection: u64,
    pub(super) message: Message,
}

/// Whether the log has free space for more records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FreeSpace {
    Available,
    Exhausted,
}

/// Holds back one refusal until it is due.
#[derive(Debug, Default)]
pub(super) struct RefusalPause {
    /// The number of consecutive refusals after the first, with no record stored in between.
    repeats: u32,
    /// The end of the durable records at the last refusal.
    durable: Option<LogPosition>,
    waiting: Option<Refusal>,
    /// When the waiting refusal arose.
    refused_ms: u64,
    /// The earliest time to send the waiting refusal.
    due_ms: u64,
    /// The connection and the end of the log at the last refusal that was sent for PAUSE-3.
    sent_for_commit: Option<(u64, Lsn)>,
}

impl RefusalPause {
    /// Holds `refusal` back until [`RefusalPause::poll`] returns it. Any refusal that was already
    /// held back is dropped.
    pub(super) fn handle_refusal(&mut self, now_ms: u64, durable: LogPosition, refusal: Refusal) {
        let has_progress = self.durable != Some(durable);
        self.durable = Some(durable);
        self.repeats = if has_progress { 0 } else { self.repeats.saturating_add(1) };

        self.waiting = Some(refusal);
        self.refused_ms = now_ms;
        self.due_ms = now_ms + self.pause_ms();
    }

    fn pause_ms(&self) -> u64 {
        if self.repeats == 0 {
            return 0;
        }
        let factor = 2_u64.saturating_pow(self.repeats - 1);
        PAUSE_MS_MIN.saturating_mul(factor).min(PAUSE_MS_MAX)
    }

    /// The refusal that is being held back, if any.
    pub(super) fn waiting(&self) -> Option<&Refusal> {
        self.waiting.as_ref()
    }

    /// Whether a refusal is being held back.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Removes and returns the waiting refusal, if a new flow would commit the log (PAUSE-3).
    pub(super) fn poll_for_commit(
        &mut self,
        uncommitted: &LsnRange,
        leader_commit_lsn: Option<Lsn>,
    ) -> Option<Refusal> {
        let attempt = Some((self.waiting.as_ref()?.connection, uncommitted.end));
        let would_commit = !uncommitted.is_empty() && leader_commit_lsn >= Some(uncommitted.end);
        if !would_commit || self.sent_for_commit == attempt {
            return None;
        }
        self.sent_for_commit = attempt;
        self.waiting.take()
    }

    /// Removes and returns the waiting refusal, if it may be sent now.
    pub(super) fn poll(&mut self, now_ms: u64, free_space: FreeSpace) -> Option<Refusal> {
        if free_space == FreeSpace::Exhausted && self.repeats > 1 {
            // The full disk explains these refusals, of which each election causes one.
            self.repeats = 1;
            self.due_ms = now_ms + PAUSE_MS_MIN;
        }
        // The first refusal is sent even if the log is full (PAUSE-1).
        let is_first = self.repeats == 0;
        let is_overdue = now_ms >= self.refused_ms + FULL_PAUSE_MS;
        let may_send = free_space == FreeSpace::Available || is_first || is_overdue;
        if may_send && self.due_ms <= now_ms { self.waiting.take() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairnlog_engine::answers::Epoch;

    fn end(lsn: u64) -> LogPosition {
        LogPosition { segment: 1, offset: 512, lsn: Lsn::new(lsn), epoch: Epoch::new(1), link: 0 }
    }

    fn refusal(flow: u64) -> Refusal {
        let peer = NodeId::new(1).expect("not 0");
        Refusal { peer, connection: 1, message: Message::Unready { flow } }
    }

    #[test]
    fn a_refusal_waits_for_space() {
        let mut pause = RefusalPause::default();
        assert_eq!(pause.poll(0, FreeSpace::Available), None);
        pause.handle_refusal(1000, end(5), refusal(1));
        assert_eq!(pause.poll(1000, FreeSpace::Exhausted), Some(refusal(1)), "PAUSE-1");
        pause.handle_refusal(1100, end(5), refusal(2));
        assert_eq!(pause.poll(9000, FreeSpace::Exhausted), None);
        assert_eq!(pause.poll(9000, FreeSpace::Available), Some(refusal(2)));
        assert!(!pause.is_waiting());
        pause.handle_refusal(9100, end(6), refusal(3));
        assert_eq!(
            pause.poll(9100, FreeSpace::Exhausted),
            Some(refusal(3)),
            "records were stored meanwhile"
        );
    }

    #[test]
    fn a_full_log_asks_for_a_new_flow_now_and_then() {
        let mut pause = RefusalPause::default();
        let mut now_ms = 0;
        let mut pauses = Vec::new();
        for flow in 0..4 {
            pause.handle_refusal(now_ms, end(5), refusal(flow));
            let mut times_ms = (now_ms..now_ms + PAUSE_MS_MAX).step_by(100);
            let sent_ms = times_ms.find(|at| pause.poll(*at, FreeSpace::Exhausted).is_some());
            let sent_ms = sent_ms.expect("it is sent");
            pauses.push(sent_ms - now_ms);
            now_ms = sent_ms;
        }
        assert_eq!(pauses, [0, FULL_PAUSE_MS, FULL_PAUSE_MS, FULL_PAUSE_MS]);
    }

    #[test]
    fn refusals_of_a_full_disk_do_not_lengthen_the_pause() {
        let mut pause = RefusalPause::default();
        for flow in 0..20 {
            pause.handle_refusal(0, end(5), refusal(flow));
        }
        assert_eq!(pause.poll(0, FreeSpace::Exhausted), None);
        assert_eq!(pause.poll(PAUSE_MS_MIN, FreeSpace::Available), Some(refusal(19)));
    }

    #[test]
    fn a_full_log_learns_of_a_late_commit() {
        let [before, last] = [4, 5].map(Lsn::new);
        let mut pause = RefusalPause::default();
        pause.handle_refusal(0, end(5), refusal(1));
        assert_eq!(pause.poll_for_commit(&(last..last), Some(last)), None);
        assert_eq!(pause.poll_for_commit(&(before..last), Some(before)), None);
        assert_eq!(pause.poll_for_commit(&(before..last), Some(last)), Some(refusal(1)));
        pause.handle_refusal(0, end(5), refusal(2));
        assert_eq!(pause.poll_for_commit(&(before..last), Some(last)), None, "no busy loop");
    }

    #[test]
    fn the_pause_grows() {
        let mut pause = RefusalPause::default();
        let mut now_ms = 0;
        let mut pauses = Vec::new();
        for flow in 0..80 {
            pause.handle_refusal(now_ms, end(5), refusal(flow));
            let due =
                (now_ms..).step_by(100).find(|at| pause.poll(*at, FreeSpace::Available).is_some());
            let due_ms = due.expect("it is sent");
            pauses.push(due_ms - now_ms);
            now_ms = due_ms;
        }
        assert_eq!(pauses[..5], [0, 100, 200, 400, 800]);
        assert_eq!(pauses[79], PAUSE_MS_MAX);
    }
}
