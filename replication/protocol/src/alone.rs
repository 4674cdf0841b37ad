//! Lets one of two replicas continue alone while the other replica is unavailable.
//!
//! Both replicas could try to continue, so this mode needs a register: the store that grants each
//! epoch to one node. The leader requests an epoch in which it is the only voter, and the register
//! grants such an epoch to only one of the two. The other replica cannot lead until it has caught
//! up. Without a register, two replicas wait for each other, or for an operator.
//!
//! Invariants
//!
//! - ALONE-1. A leader continues alone only in two cases: the other replica has not responded for
//!   `alone_after_ms`, or it has stored nothing for `STALL_FACTOR` times as long. Tests:
//!   `one_of_two_continues_alone`, `a_replica_that_stores_nothing_is_left_out`.
//! - ALONE-2. The other replica counts again only when it has all records that were committed two
//!   heartbeats ago. No other node is added automatically. Tests: `both_replicas_count_again`,
//!   `rejoining_does_not_need_the_newest_commits`.

use std::collections::BTreeMap;

use super::leader::Leader;
use super::members::is_same_directory;
use super::node::{Node, Role};
use super::node_id::NodeId;

/// If the other replica responds but stores nothing, the leader waits `alone_after_ms` multiplied
/// by this factor, because a disk may be slower than the network.
const STALL_FACTOR: u64 = 5;

/// The second replica in a cluster of two, also called the partner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OtherReplica {
    /// The node id of the other replica.
    pub node: NodeId,
    /// The leader continues alone when the other replica has not responded for this time.
    pub alone_after_ms: u64,
}

impl Node {
    /// Whether this node leads alone, without its partner.
    pub fn is_alone(&self) -> bool {
        self.settings.partner.is_some() && self.set().len() == 1 && self.leads()
    }

    /// Whether the leader's membership consists of this node and the other replica, so that the
    /// leader may continue without that replica.
    pub(super) fn may_continue_alone(&self, leader: &Leader) -> bool {
        let Some(partner) = self.settings.partner else { return false };
        let directories = &leader.members.directories;
        directories.len() == 2 && directories.contains_key(&partner.node)
    }

    /// When this leader should continue alone; [`u64::MAX`] if never.
    pub(crate) fn continue_alone_at_ms(&self) -> u64 {
        let Role::Leader(leader) = &self.role else { return u64::MAX };
        let Some(partner) = self.settings.partner else { return u64::MAX };
        if !self.may_continue_alone(leader) {
            return u64::MAX;
        }

        let silence_deadline_ms =
            leader.unanswered_since_ms().saturating_add(partner.alone_after_ms);
        match leader.stalled_since_ms() {
            Some(since_ms) => {
                silence_deadline_ms.min(since_ms + STALL_FACTOR * partner.alone_after_ms)
            }
            None => silence_deadline_ms,
        }
    }

    /// A membership that contains only this node's directory, as a leader needs to continue alone.
    pub(crate) fn own_directory(&self) -> BTreeMap<NodeId, u128> {
        let node = self.settings.node;
        let incarnation = self.settings.leader.incarnation;
        // Prefer the directory's name in the current membership: it is the directory's random id
        // (its incarnation) plus a counter of how often the directory was readmitted after a
        // rollback, and that counter must not be reset.
        let name = match self.settings.members.directories.get(&node) {
            Some(name) if is_same_directory(*name, incarnation) => *name,
            _ => incarnation,
        };
        BTreeMap::from([(node, name)])
    }
}

#[cfg(test)]
mod tests;
