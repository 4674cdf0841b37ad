//! Decides when a leader resigns because no quorum can store its last records. Part of `failover`.
//!
//! Such a leader commits nothing, not even the deletion that would free the disks. A successor with
//! a shorter log can. So the leader steps down, and abstains from the next election: with its vote,
//! a candidate would have to fetch those records.
//!
//! Invariants
//!
//! - RESIGNATION-1. A leader resigns only if every record that it may have acknowledged since its
//!   start is committed. It pauses the appends below `quorum` before its last check of that. Test:
//!   `acknowledged_records_keep_a_leader`.
//! - RESIGNATION-2. It abstains only while the connected voters can elect a leader without it, and
//!   for at most `ABSTENTION_MS`. Test: `a_leader_ahead_of_a_full_quorum_resigns`.
//!
//! Times are milliseconds of the node's clock.

use cairnlog_engine::Lsn;

use super::node::Node;

/// The followers get this long to find space for the leader's records.
const PATIENCE_MS: u64 = 3000;
/// Replaces `PATIENCE_MS` before a leader's first commit. It is longer, because an earlier leader
/// may have acknowledged these records below `quorum`, and a resignation can lose them. The wait
/// still ends, because any election may discard such records.
const NEW_LEADER_PATIENCE_MS: u64 = 10_000;
/// The others get this long to elect a successor.
const ABSTENTION_MS: u64 = 15_000;

/// Tracks how long a leader has had records that its followers lack the disk space for.
#[derive(Debug, Default)]
pub struct Resignation {
    /// The end of the records that this node may have acknowledged without a quorum.
    pub weak_ack_end_lsn: Option<Lsn>,
    /// Since when the conditions for a resignation hold.
    stuck_since_ms: Option<u64>,
    /// Whether the leader steps down at the next check, if the conditions still hold.
    is_imminent: bool,
    /// After a resignation, the node neither votes nor campaigns before this time.
    abstains_until_ms: u64,
}

impl Resignation {
    /// Updates the state, and returns whether the node has to step down now. `is_ahead_of_capacity`
    /// means that full disks leave no quorum that can store the end of this leader's log.
    pub(super) fn check(&mut self, now_ms: u64, is_ahead_of_capacity: bool, node: &Node) -> bool {
        let has_successors = || node.can_elect_and_commit(node.connected_voters());
        if self.abstains(now_ms) && (node.leader().is_some() || !has_successors()) {
            self.abstains_until_ms = 0;
        }

        let was_imminent = std::mem::take(&mut self.is_imminent);
        let is_stuck = is_ahead_of_capacity
            && self.weak_ack_end_lsn.is_none_or(|lsn| lsn <= node.commit_lsn())
            && has_successors();
        if !is_stuck {
            self.stuck_since_ms = None;
            return false;
        }
        let patience_ms = if node.has_committed() { PATIENCE_MS } else { NEW_LEADER_PATIENCE_MS };
        if now_ms < *self.stuck_since_ms.get_or_insert(now_ms) + patience_ms {
            return false;
        }
        if !was_imminent {
            self.is_imminent = true;
            return false;
        }
        self.stuck_since_ms = None;
        self.abstains_until_ms = now_ms + ABSTENTION_MS;
        true
    }

    /// Whether the appends below `quorum` must pause (RESIGNATION-1).
    pub(super) fn is_imminent(&self) -> bool {
        self.is_imminent
    }

    /// Whether the node ignores requests for its vote.
    pub fn abstains(&self, now_ms: u64) -> bool {
        now_ms < self.abstains_until_ms
    }

    /// The node does not campaign before this time.
    pub(super) fn abstains_until_ms(&self) -> u64 {
        self.abstains_until_ms
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::replica::LogPosition;

    use super::*;
    use crate::common_tests::{LEADERS, end, new_leader_of_three, node_id, promise, takes_all};
    use crate::divergence::Summary;
    use crate::message::Message;

    fn own_summary() -> Summary {
        let end = LogPosition { segment: 1, offset: 1024, ..end(1, 1) };
        Summary { promised: promise(1), end, ..Summary::empty(LEADERS) }
    }

    fn leader_with_commit() -> Node {
        let mut node = new_leader_of_three();
        let own = own_summary();
        node.handle_durable(own.end, &own);
        node.handle_disconnected(node_id(2), &own);
        node.handle_connected(node_id(2), &own);
        let summary = Summary { promised: promise(1), ..Summary::empty(12) };
        let hello = Message::Hello { summary, wants_summary: false };
        node.handle_message(1000, node_id(2), hello, &own);
        takes_all(&mut node, 2, own.end, &own);
        assert!(node.has_committed());
        node
    }

    fn resigns(resignation: &mut Resignation, node: &Node) -> bool {
        assert!(!resignation.check(0, true, node));
        assert!(!resignation.check(PATIENCE_MS - 1, true, node));
        assert!(!resignation.check(PATIENCE_MS, true, node), "the appends pause first");
        resignation.is_imminent() && resignation.check(PATIENCE_MS, true, node)
    }

    #[test]
    fn a_leader_ahead_of_a_full_quorum_resigns() {
        let mut node = leader_with_commit();
        let mut resignation = Resignation::default();
        assert!(resigns(&mut resignation, &node));
        node.stop_leading();
        assert!(!resignation.check(PATIENCE_MS, false, &node));
        assert!(resignation.abstains(PATIENCE_MS));
        assert!(!resignation.abstains(PATIENCE_MS + ABSTENTION_MS));

        node.handle_disconnected(node_id(3), &own_summary());
        assert!(!resignation.check(PATIENCE_MS, false, &node));
        assert!(!resignation.abstains(PATIENCE_MS), "node 2 needs its vote");
    }

    #[test]
    fn acknowledged_records_keep_a_leader() {
        let node = leader_with_commit();
        for (lsn, is_committed) in [(node.commit_lsn(), true), (node.commit_lsn().plus(1), false)] {
            let mut resignation =
                Resignation { weak_ack_end_lsn: Some(lsn), ..Resignation::default() };
            assert_eq!(resigns(&mut resignation, &node), is_committed);
        }
    }

    #[test]
    fn a_leader_without_a_commit_resigns_later() {
        let node = new_leader_of_three();
        let mut resignation = Resignation::default();
        assert!(!resigns(&mut resignation, &node));
        assert!(!resignation.check(NEW_LEADER_PATIENCE_MS, true, &node));
        assert!(resignation.check(NEW_LEADER_PATIENCE_MS, true, &node));
    }

    #[test]
    fn a_leader_without_successors_stays() {
        let mut node = leader_with_commit();
        node.handle_disconnected(node_id(3), &own_summary());
        assert!(!resigns(&mut Resignation::default(), &node));
    }
}
