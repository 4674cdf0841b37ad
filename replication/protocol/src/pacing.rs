//! Delays records for a few milliseconds on their way to followers that commits do not wait for.
//!
//! A *spare follower* had not acknowledged the newest commit when the leader made it. While small
//! appends follow each other closely, it gets them together, once in `INTERVAL_MS`. That saves
//! most of its packets and syncs. If it acknowledges them first, another follower becomes spare.
//!
//! Invariants
//!
//! - PACING-1. No record is held for longer than `HOLD_MS_MAX`, so a follower that fails delays
//!   a commit by at most that time. Test: `a_spare_follower_replaces_a_silent_one`.
//! - PACING-2. Nothing is held while clients wait for all replicas. Test:
//!   `nothing_is_held_while_clients_wait_for_all_replicas`.

use cairnlog_engine::replica::LogPosition;

use super::handover::REQUEST_INTERVAL_MS;
use super::node::Node;
use super::node_id::NodeId;

/// Records are held for this long after the spare followers were last served. The first append
/// after that goes to all followers at once.
const INTERVAL_MS: u64 = 5;
/// The longest delay of a record. It exceeds `INTERVAL_MS`, so that usually the next append ends
/// the wait. That append goes to all followers at once, and the fastest ones commit it.
const HOLD_MS_MAX: u64 = INTERVAL_MS + 2;
/// Held records are sent once they reach this size: a larger write would save little more.
const HELD_BYTES_MAX: u64 = 512 << 10;
/// How long a client that waits for a follower turns pacing off.
pub const SUSPENSION_MS: u64 = 1000;

/// When a leader serves its spare followers.
#[derive(Clone, Debug, Default)]
pub(super) struct Pacing {
    /// The members that had acknowledged the newest commit. Empty before the first one.
    quorum: Vec<NodeId>,
    last_release: Option<Release>,
    /// The end of the log, if records are held.
    held_end: Option<LogPosition>,
    suspended_until_ms: u64,
}

/// The last time that all followers were sent the new records, and where the log ended then.
#[derive(Clone, Copy, Debug)]
struct Release {
    at_ms: u64,
    end: LogPosition,
}

impl Pacing {
    /// Remembers the members that had acknowledged the newest commit. All others are now spare.
    pub(super) fn handle_commit(&mut self, quorum: impl Iterator<Item = NodeId>) {
        self.quorum.clear();
        self.quorum.extend(quorum);
    }

    /// When the held records must be sent.
    pub(super) fn due_ms(&self) -> Option<u64> {
        let release = self.last_release?;
        self.held_end.map(|_| release.at_ms + HOLD_MS_MAX)
    }

    /// Whether to hold back the records before `end` from the spare followers. If not, records that
    /// they are released now.
    fn holds(&mut self, now_ms: u64, end: LogPosition) -> bool {
        if let Some(release) = self.last_release {
            if end == release.end {
                return false;
            }
            let is_small = end.segment == release.end.segment
                && end.offset.abs_diff(release.end.offset) < HELD_BYTES_MAX;
            let is_early = now_ms < release.at_ms + INTERVAL_MS || self.held_end == Some(end);
            let is_enabled = !self.quorum.is_empty() && now_ms >= self.suspended_until_ms;
            if is_small && is_early && is_enabled {
                self.held_end = Some(end);
                return true;
            }
        }
        self.last_release = Some(Release { at_ms: now_ms, end });
        self.held_end = None;
        false
    }
}

impl Node {
    /// Sends newly appended batches, which end at `end`, to the followers. Spare followers may get
    /// them later.
    pub fn handle_appended(&mut self, now_ms: u64, end: LogPosition) {
        let has_peers = !self.peers.is_empty();
        if !has_peers || !self.pacing().is_some_and(|pacing| pacing.holds(now_ms, end)) {
            self.handle_log_growth();
            return;
        }
        for peer in self.peer_ids() {
            if self.pacing().is_some_and(|pacing| pacing.quorum.contains(&peer)) {
                self.resume_flow(peer);
            }
        }
    }

    /// Serves all followers at once for [`SUSPENSION_MS`], because a client waits for one of them.
    pub fn suspend_pacing(&mut self, now_ms: u64) {
        self.suspend_pacing_for(now_ms, SUSPENSION_MS);
    }

    /// Keeps all followers up to date during a handover of leadership. If the chosen follower
    /// declines, the next request can then go to a spare one.
    pub fn suspend_pacing_for_handover(&mut self, now_ms: u64) {
        self.suspend_pacing_for(now_ms, REQUEST_INTERVAL_MS + SUSPENSION_MS);
    }

    fn suspend_pacing_for(&mut self, now_ms: u64, duration_ms: u64) {
        let Some(pacing) = self.pacing() else { return };
        pacing.suspended_until_ms = pacing.suspended_until_ms.max(now_ms + duration_ms);
        self.release_held_records(now_ms);
    }

    /// Sends the held records if no append has released them within `HOLD_MS_MAX` (PACING-1).
    pub(super) fn release_held_records_if_due(&mut self, now_ms: u64) {
        if self.pacing().and_then(|pacing| pacing.due_ms()).is_some_and(|due_ms| due_ms <= now_ms) {
            self.release_held_records(now_ms);
        }
    }

    fn release_held_records(&mut self, now_ms: u64) {
        let Some(pacing) = self.pacing() else { return };
        if let Some(end) = pacing.held_end.take() {
            pacing.last_release = Some(Release { at_ms: now_ms, end });
            self.handle_log_growth();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::action::{Action, Lookup, SentPiece};
    use crate::common_tests::{self, actions, new_leader_of_three, node_id, promise};
    use crate::divergence::Summary;
    use crate::message::Message;

    const FLOW: u64 = 99;

    fn end(epoch: u64, lsn: u64) -> LogPosition {
        LogPosition { segment: 1, offset: lsn * 512, ..common_tests::end(epoch, lsn) }
    }

    /// A leader that has sent a record at 1000 ms, which only node 2 has acknowledged.
    fn leader() -> Node {
        let mut node = new_leader_of_three();
        let own = Summary { promised: promise(1), end: end(1, 1), ..Summary::empty(11) };
        for peer in [2, 3] {
            let summary = Summary { promised: promise(1), ..Summary::empty(10 + u128::from(peer)) };
            let hello = Message::Hello { summary, wants_summary: false };
            node.handle_message(1000, node_id(peer), hello, &own);
            node.register_flow(node_id(peer), FLOW, LogPosition::START, None);
            node.handle_ready(node_id(peer), FLOW);
        }
        node.handle_durable(end(1, 20), &own);
        assert_eq!(append(&mut node, 1000, 2), [2, 3]);
        node.handle_ack(node_id(2), FLOW, end(1, 2));
        node
    }

    /// Serves the requested reads from a log that ends at `lsn`. Returns who gets records.
    fn receivers(node: &mut Node, lsn: u64) -> Vec<u64> {
        let mut receivers = Vec::new();
        for action in actions(node) {
            let Action::LookUp(Lookup::Read(read)) = action else { continue };
            if read.from != end(1, lsn) {
                node.handle_sent(read.peer, FLOW, Some(SentPiece { end: end(1, lsn), bytes: 1 }));
                receivers.push(read.peer.get());
            }
            node.handle_sent(read.peer, FLOW, None);
        }
        actions(node);
        receivers
    }

    fn append(node: &mut Node, now_ms: u64, lsn: u64) -> Vec<u64> {
        node.handle_appended(now_ms, end(1, lsn));
        receivers(node, lsn)
    }

    #[test]
    fn a_spare_follower_gets_close_appends_together() {
        let mut node = leader();
        assert_eq!(append(&mut node, 1001, 3), [2]);
        assert_eq!(append(&mut node, 1002, 4), [2]);
        assert_eq!(append(&mut node, 1000 + INTERVAL_MS, 5), [2, 3]);
        assert_eq!(append(&mut node, 1100, 6), [2, 3]);
    }

    /// PACING-1.
    #[test]
    fn a_spare_follower_replaces_a_silent_one() {
        let mut node = leader();
        node.handle_timeout(1000);
        assert_eq!(append(&mut node, 1001, 3), [2]);
        let due_ms = 1000 + HOLD_MS_MAX;
        assert!(node.poll_timeout().is_some_and(|at_ms| at_ms <= due_ms));
        node.handle_timeout(due_ms);
        assert_eq!(receivers(&mut node, 3), [3]);
        node.handle_ack(node_id(3), FLOW, end(1, 3));
        assert_eq!(node.commit_lsn(), end(1, 3).lsn);
        assert_eq!(append(&mut node, due_ms, 4), [3]);
    }

    #[test]
    fn nothing_is_held_between_two_requests_for_a_handover() {
        let mut node = leader();
        node.suspend_pacing_for_handover(1000);
        node.suspend_pacing(1001);
        assert_eq!(append(&mut node, 1000 + REQUEST_INTERVAL_MS, 3), [2, 3]);
        assert_eq!(append(&mut node, 1001 + REQUEST_INTERVAL_MS, 4), [2, 3]);
    }

    /// PACING-2.
    #[test]
    fn nothing_is_held_while_clients_wait_for_all_replicas() {
        let mut node = leader();
        assert_eq!(append(&mut node, 1001, 3), [2]);
        node.suspend_pacing(1001);
        assert_eq!(receivers(&mut node, 3), [3]);
        assert_eq!(append(&mut node, 1002, 4), [2, 3]);
        assert_eq!(append(&mut node, 1001 + SUSPENSION_MS, 5), [2, 3]);
        assert_eq!(append(&mut node, 1002 + SUSPENSION_MS, 6), [2]);
    }
}
