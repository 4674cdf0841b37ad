//! Decides when a node campaigns by itself in manual mode, in which an operator normally chooses
//! the leader by promoting a node.
//!
//! Rules
//!
//! - The node that the operator chose last campaigns after a restart, unless another node was
//!   promised a later epoch.
//! - In a cluster that never had a leader, the first node campaigns.
//! - A leader that lost its epoch to a node that then failed to lead campaigns again. It waits
//!   longer if it has voted for that other node, or is not connected to it.
//! - A node whose promotion failed does not campaign by itself, because the operator was told that
//!   it does not lead.
//!
//! Invariants
//!
//! - MANUAL-1. A node campaigns by itself only if it is connected to a vote quorum, and has not
//!   promised its vote to another node that may still become leader. Tests:
//!   `the_last_chosen_node_campaigns`, `a_deposed_leader_campaigns_if_no_other_leads`.
//! - MANUAL-2. A promotion that was reported as failed does not happen later. Test:
//!   `a_refused_promotion_does_not_happen_later`.
//!
//! Times are milliseconds of the node's clock.

use super::action::Notice;
use super::node::Node;
use super::node_id::NodeId;
use super::view::RoleKind;

/// Minimum interval between automatic campaigns.
const RETRY_MS: u64 = 2000;
/// How long a deposed leader waits for the other candidate to become leader.
const DEPOSED_WAIT_MS: u64 = 1000;
/// How long a deposed leader waits if it has itself voted for the other candidate, or cannot reach
/// it.
const DEPOSED_VOTER_WAIT_MS: u64 = 15_000;

/// The state that decides when a node campaigns automatically.
#[derive(Debug, Default)]
pub struct ManualElection {
    /// The next attempt does not start before this time.
    next_attempt_ms: u64,
    /// The operator's last promotion of this node failed.
    has_promotion_failed: bool,
    /// When this node stopped leading, if it has not followed another leader since.
    deposed_at_ms: Option<u64>,
    /// The time since which this node has been connected to enough replicas to lead, without any
    /// leader.
    leaderless_since_ms: Option<u64>,
    /// The time since which this node has been connected to all its successors: the nodes to which
    /// its peers have promised a later epoch.
    hears_successors_since_ms: Option<u64>,
}

impl ManualElection {
    /// Handles an event of the node.
    pub fn handle_notice(&mut self, notice: Notice, now_ms: u64) {
        match notice {
            Notice::Leads(_) => {
                self.has_promotion_failed = false;
                self.deposed_at_ms = None;
            }
            Notice::Follows(..) => {
                self.deposed_at_ms = None;
                self.leaderless_since_ms = None;
            }
            Notice::StoppedLeading(_) => self.deposed_at_ms = Some(now_ms),
            _ => {}
        }
    }

    /// Records that an operator's promotion of this node has failed (MANUAL-2).
    pub fn handle_failed_promotion(&mut self) {
        self.has_promotion_failed = true;
    }

    /// Returns whether the node should campaign now and, if so, records the attempt.
    pub(super) fn poll_campaign(&mut self, node: &Node, now_ms: u64) -> bool {
        self.update_timers(node, now_ms);
        let is_due = self.is_campaign_due(node, now_ms);
        if is_due {
            self.next_attempt_ms = now_ms + RETRY_MS;
        }
        is_due
    }

    fn update_timers(&mut self, node: &Node, now_ms: u64) {
        let other_voters = node.connected_voters();
        if has_no_leader(node) && other_voters > 0 && node.is_vote_quorum(1 + other_voters) {
            self.leaderless_since_ms.get_or_insert(now_ms);
        } else {
            self.leaderless_since_ms = None;
        }
        if has_unconnected_successor(node) {
            self.hears_successors_since_ms = None;
        } else {
            self.hears_successors_since_ms.get_or_insert(now_ms);
        }
    }

    /// Applies the rules in the module comment.
    fn is_campaign_due(&self, node: &Node, now_ms: u64) -> bool {
        if !has_no_leader(node) || now_ms < self.next_attempt_ms || self.has_promotion_failed {
            return false;
        }

        let has_waited = |since_ms| now_ms >= since_ms + DEPOSED_WAIT_MS;
        let was_deposed = self.deposed_at_ms.is_some_and(has_waited);
        // After a partition, the connection to the promoted node can be the last one to return.
        let is_successor_silent =
            was_deposed && self.hears_successors_since_ms.is_some_and(has_waited);
        let should_resume_leading =
            is_chosen(node) && (has_newest_promise(node) || is_successor_silent);
        // If the other candidate had become leader, it would have contacted this node by now.
        let has_successor_failed = was_deposed
            && self
                .leaderless_since_ms
                .is_some_and(|since_ms| now_ms >= since_ms + DEPOSED_VOTER_WAIT_MS);
        should_resume_leading || has_successor_failed
    }
}

fn has_no_leader(node: &Node) -> bool {
    node.role() == RoleKind::Follower && node.leader().is_none()
}

/// Whether this node was the last choice for leader, or is the first node of a cluster that never
/// had one, and is connected to enough replicas to know that.
fn is_chosen(node: &Node) -> bool {
    let set_size = node.settings.members.len();
    let voters = 1 + node.connected_voters();
    let is_first = node.members().next() == Some(node.own());
    if set_size == 1 && is_first {
        // This is the only member. If its promise names another node, that node is no longer a
        // member, and can be ignored.
        return true;
    }

    match NodeId::new(node.promised().leader.node) {
        // The cluster has had no leader, as far as the connected members know. All members must be
        // connected, because a missing one may have been promoted.
        None => is_first && voters == set_size,
        // With two nodes, one vote is a quorum. The last condition still requires the other node to
        // be connected, even if its disk was replaced so that it is not a voter.
        Some(last_leader) => {
            last_leader == node.own()
                && node.is_vote_quorum(voters)
                && node.peers.values().any(|peer| peer.summary.is_some())
        }
    }
}

/// Whether this node knows of no epoch after the one that it has promised.
fn has_newest_promise(node: &Node) -> bool {
    let epoch = node.promised().epoch;
    let mut summaries = node.peers.values().filter_map(|peer| peer.summary.as_ref());
    node.max_known_epoch <= epoch && summaries.all(|summary| summary.promised.epoch <= epoch)
}

/// Whether a peer has promised a later epoch to a node that is not connected to this one.
fn has_unconnected_successor(node: &Node) -> bool {
    let is_connected = |id| node.peers.get(&id).is_some_and(|peer| peer.summary.is_some());
    let summaries = node.peers.values().filter_map(|peer| peer.summary.as_ref());
    summaries
        .filter(|summary| summary.promised.epoch > node.promised().epoch)
        .filter_map(|summary| NodeId::new(summary.promised.leader.node))
        .any(|successor| successor != node.own() && !is_connected(successor))
}

#[cfg(test)]
mod tests;
