//! Decides when a node campaigns by itself if an operator chooses the leader (`manual`).
//!
//! - The node that the operator chose last campaigns after a restart, unless another node was
//!   promised a later epoch.
//! - In a cluster that never had a leader, the first node campaigns.
//! - A leader that lost its epoch to a node that then failed to lead campaigns again. It waits
//!   longer if it promised that epoch too.
//! - A node whose promotion failed does not campaign by itself, because the operator was told that
//!   it does not lead.
//!
//! Invariants
//!
//! - U1. A node campaigns by itself only if it is connected to a vote quorum, and no other node
//!   that may still become leader has its promise. Tests: `the_last_chosen_node_campaigns`,
//!   `a_deposed_leader_campaigns_if_no_other_leads`.
//! - U2. A promotion that was reported as failed does not happen later. Test:
//!   `a_refused_promotion_does_not_happen_later`.
//!
//! Times are milliseconds of the node's clock.

use super::action::Notice;
use super::node::Node;
use super::view::RoleKind;

/// Pause between two attempts.
const RETRY_MS: u64 = 2000;
/// A deposed leader gives the other candidate this time to become leader.
const DEPOSED_MS: u64 = 1000;
/// The same if the deposed leader promised the epoch to the other candidate.
const FAILED_MS: u64 = 15_000;

/// When a node campaigns by itself.
#[derive(Debug, Default)]
pub(crate) struct ManualElection {
    next_ms: u64,
    /// The operator's last promotion of this node failed.
    was_refused: bool,
    /// When this node stopped leading, if it has not followed another leader since.
    deposed_ms: Option<u64>,
    /// Since when it is connected to enough replicas to lead, and none of them leads.
    leaderless_ms: Option<u64>,
}

impl ManualElection {
    /// Handles an event of the node. `is_requested`: an operator waits for this node to lead.
    pub(crate) fn note(&mut self, notice: Notice, is_requested: bool, now_ms: u64) {
        match notice {
            Notice::Leads(_) => (self.was_refused, self.deposed_ms) = (false, None),
            Notice::Follows(..) => (self.deposed_ms, self.leaderless_ms) = (None, None),
            Notice::StoppedLeading(_) => self.deposed_ms = Some(now_ms),
            Notice::DidNotLead(..) => self.was_refused |= is_requested,
            _ => {}
        }
    }

    /// Whether the node should campaign now.
    pub(super) fn should_campaign(&mut self, node: &Node, now_ms: u64) -> bool {
        let is_idle = node.role() == RoleKind::Follower && node.leader().is_none();
        let members = node.peers().iter().filter(|peer| peer.counts == Some(true)).count();
        let is_leaderless = is_idle && members > 0 && node.is_vote_quorum(1 + members);
        let since_ms = self.leaderless_ms.unwrap_or(now_ms);
        self.leaderless_ms = is_leaderless.then_some(since_ms);
        if !is_idle || now_ms < self.next_ms || self.was_refused {
            return false;
        }
        let promised = node.promised();
        let set = &node.settings.members;
        let is_first = node.members().next() == Some(node.own());
        let is_chosen = if set.len() == 1 && is_first {
            // The only member. If another node has its promise, that node is no longer a member.
            true
        } else if promised.leader.node == 0 {
            // The cluster has had no leader, as far as the connected members know. All members must
            // be connected, because a missing one may have been promoted.
            set.len() == 1 + members && is_first
        } else {
            // With two nodes, one vote is a quorum. The other node must be connected nevertheless,
            // even if its disk was replaced.
            promised.leader.node == node.own().get()
                && node.is_vote_quorum(1 + members)
                && node.peers().iter().any(|peer| peer.counts.is_some())
        };
        let mut summaries = node.peers.values().filter_map(|peer| peer.summary.as_ref());
        let is_newest = node.max_known_epoch <= promised.epoch
            && summaries.all(|summary| summary.promised.epoch <= promised.epoch);
        let was_deposed = self.deposed_ms.is_some_and(|since_ms| now_ms >= since_ms + DEPOSED_MS);
        // A leader would have contacted this node by now.
        let has_failed = was_deposed && is_leaderless && now_ms >= since_ms + FAILED_MS;
        let campaigns = is_chosen && (is_newest || was_deposed) || has_failed;
        if campaigns {
            self.next_ms = now_ms + RETRY_MS;
        }
        campaigns
    }
}

#[cfg(test)]
mod tests;
