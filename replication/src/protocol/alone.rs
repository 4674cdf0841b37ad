//! Lets one of two replicas continue alone while the other replica is unavailable.
//!
//! This needs a register (see `register`), because both replicas could try. The leader requests an
//! epoch in which only its own directory counts, and the register grants it to one of the two. The
//! other replica cannot lead before it has every record again. Without a register, two replicas
//! wait for each other, or for an operator.
//!
//! Invariants
//!
//! - ALONE-1. A leader continues alone only in two cases: the other replica has not responded for
//!   `alone_after_ms`, or it has stored nothing for `STORES_NOTHING` times as long. Tests:
//!   `one_of_two_continues_alone`, `a_replica_that_stores_nothing_is_left_out`.
//! - ALONE-2. The other replica counts again only when it has all records that were committed two
//!   heartbeats ago. No other node is added automatically. Tests: `both_replicas_count_again`,
//!   `rejoining_does_not_need_the_newest_commits`.

use std::collections::BTreeMap;

use super::leader::Leader;
use super::members::is_same_directory;
use super::node::{Node, Role};
use super::node_id::NodeId;

/// A disk may be slower than the network by this factor.
const STORES_NOTHING: u64 = 5;

/// The other one of two replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OtherReplica {
    /// Its number.
    pub node: NodeId,
    /// The leader continues alone when the other replica has not answered for this time.
    pub alone_after_ms: u64,
}

impl Node {
    /// Whether this node leads alone, without the other one of two replicas.
    pub(crate) fn is_alone(&self) -> bool {
        self.settings.partner.is_some() && self.set().len() == 1 && self.leads()
    }

    /// Whether the leader's set contains the other replica, so that it can continue without it.
    pub(super) fn may_continue_alone(&self, leader: &Leader) -> bool {
        let directories = &leader.members.directories;
        let is_there = |partner: OtherReplica| directories.contains_key(&partner.node);
        directories.len() == 2 && self.settings.partner.is_some_and(is_there)
    }

    /// When this leader should continue alone; [`u64::MAX`] if never.
    pub(crate) fn alone_from_ms(&self) -> u64 {
        match (&self.role, self.settings.partner) {
            (Role::Leader(leader), Some(OtherReplica { alone_after_ms: after_ms, .. }))
                if self.may_continue_alone(leader) =>
            {
                let heard_until_ms = leader.heard_ms().saturating_add(after_ms);
                let waits_ms = leader.waits_ms.map(|ms| ms + STORES_NOTHING * after_ms);
                waits_ms.map_or(heard_until_ms, |until_ms| until_ms.min(heard_until_ms))
            }
            _ => u64::MAX,
        }
    }

    /// This node's own directory: the set of a leader that continues alone.
    pub(crate) fn own_directory(&self) -> BTreeMap<NodeId, u128> {
        let node = self.settings.node;
        let own = self.settings.leader.incarnation;
        let named = self.settings.members.directories.get(&node).copied();
        let named = named.filter(|named| is_same_directory(*named, own));
        BTreeMap::from([(node, named.unwrap_or(own))])
    }
}

#[cfg(test)]
mod tests;
