//! The *roster*: what a cluster remembers about its nodes, so that it can decide without a node
//! that is down. No I/O: `storing` keeps the roster in a file.
//!
//! The roster consists of sets that only grow, and of the `standbys`. The nodes exchange them as
//! facts, and merge them. So a node learns what happened while it was down, and recovers a lost
//! file.
//!
//! Invariants
//!  ROSTER-1. The roster vouches for the version of a node only if the node joined without a log,
//!      and no node has seen it with an older version. It tells three versions apart:
//!      [`BATCHES_VERSION`] for the format levels up to 7, [`SKIPS_VERSION`] for level 8, and
//!      [`TRANSACTIONS_VERSION`] for level 9. Test: `one_older_version_ends_the_trust_in_a_node`.
//!
//! Bounds: [`NODES_MAX`] nodes in each set. The cluster waits for a node that does not fit.

mod standbys;
pub(in crate::node) mod storing;

use std::collections::BTreeSet;

use self::standbys::Standbys;
use super::facts::Facts;
use crate::layout::{UpTo, layout};
use crate::protocol::node_id::NodeId;
use crate::transport::{BATCHES_VERSION, SKIPS_VERSION, TRANSACTIONS_VERSION};

/// This many node ids fit in the 256 bytes of a fact.
const NODES_PER_FACT: usize = 12;
/// The five sets take at most 25 of the 64 facts of a message.
const NODES_MAX: usize = 5 * NODES_PER_FACT;

/// The keys of the facts. Each value is a list of node ids, and a key may occur several times.
const EVER_MEMBERS: &str = "ever_members";
const WATCHED: &str = "watched_nodes";
const OUTDATED: &str = "outdated_nodes";
const BEFORE_SKIPS: &str = "nodes_before_skips";
const BEFORE_TRANSACTIONS: &str = "nodes_before_transactions";

layout! {
    /// What is known about the past of the nodes of one log.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(crate) struct Roster {
        /// The nodes that are or were members.
        ever_members: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        /// The nodes whose versions have been observed since they connected without a log.
        watched: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        /// The nodes that have connected with a version before [`BATCHES_VERSION`].
        outdated: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        /// The nodes that have connected with a version before [`SKIPS_VERSION`].
        before_skips: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        /// The nodes that may have connected with a version before [`TRANSACTIONS_VERSION`].
        before_transactions: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        standbys: Standbys,
    }
}

impl Roster {
    pub(in crate::node) fn note_members(&mut self, members: &[NodeId]) {
        add(&mut self.ever_members, members.iter().copied());
    }

    pub(in crate::node) fn standbys(&self) -> impl Iterator<Item = NodeId> {
        self.standbys.current()
    }

    /// Notes that a node was removed, or has become a member.
    pub(in crate::node) fn forget_standby(&mut self, node: NodeId) {
        self.standbys.remove(node);
    }

    /// Notes that a node has connected without a log.
    pub(super) fn note_empty_node(&mut self, node: NodeId) {
        add(&mut self.watched, [node]);
    }

    pub(super) fn note_version(&mut self, node: NodeId, version: u8) {
        if version < BATCHES_VERSION {
            add(&mut self.outdated, [node]);
        }
        if version < SKIPS_VERSION {
            add(&mut self.before_skips, [node]);
        }
        if version < TRANSACTIONS_VERSION {
            add(&mut self.before_transactions, [node]);
        }
    }

    /// Notes that this roster comes from a version before [`TRANSACTIONS_VERSION`], which has not
    /// recorded the nodes that lack transactions.
    pub(super) fn note_keeper_before_transactions(&mut self) {
        add(&mut self.before_transactions, self.watched.union(&self.before_skips).copied());
    }

    /// Whether a node was a member, and is not among the present `members`.
    pub(in crate::node) fn is_removed(&self, node: NodeId, members: &[NodeId]) -> bool {
        self.ever_members.contains(&node) && !members.contains(&node)
    }

    /// Whether a node has connected with a protocol version that may be older than `version`.
    pub(in crate::node) fn was_older(&self, node: NodeId, version: u8) -> bool {
        let older = if version <= BATCHES_VERSION {
            &self.outdated
        } else if version <= SKIPS_VERSION {
            &self.before_skips
        } else {
            &self.before_transactions
        };
        // A full set may have had to leave the node out.
        older.contains(&node) || older.len() == NODES_MAX
    }

    /// Whether a node is known never to have run a protocol version before `version` (ROSTER-1).
    pub(in crate::node) fn vouches_for(&self, node: NodeId, version: u8) -> bool {
        version <= TRANSACTIONS_VERSION
            && self.watched.contains(&node)
            && !self.was_older(node, version)
    }

    pub(super) fn merge(&mut self, other: Roster) {
        add(&mut self.ever_members, other.ever_members);
        add(&mut self.watched, other.watched);
        add(&mut self.outdated, other.outdated);
        add(&mut self.before_skips, other.before_skips);
        add(&mut self.before_transactions, other.before_transactions);
        self.standbys.merge(other.standbys);
    }

    pub(super) fn facts(&self) -> Facts {
        let sets = [
            (EVER_MEMBERS, &self.ever_members),
            (WATCHED, &self.watched),
            (OUTDATED, &self.outdated),
            (BEFORE_SKIPS, &self.before_skips),
            (BEFORE_TRANSACTIONS, &self.before_transactions),
        ];
        let mut facts = Facts::new();
        for (key, nodes) in sets {
            let ids: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
            facts.extend(ids.chunks(NODES_PER_FACT).map(|ids| (key.to_owned(), ids.join(","))));
        }
        facts.extend(self.standbys.facts());
        facts
    }

    /// The roster among the facts of a peer. It is empty if the peer's version keeps none.
    pub(super) fn of(facts: &Facts) -> Roster {
        let mut roster = Roster { standbys: Standbys::of(facts), ..Roster::default() };
        for (key, ids) in facts {
            let set = match key.as_str() {
                EVER_MEMBERS => &mut roster.ever_members,
                WATCHED => &mut roster.watched,
                OUTDATED => &mut roster.outdated,
                BEFORE_SKIPS => &mut roster.before_skips,
                BEFORE_TRANSACTIONS => &mut roster.before_transactions,
                _ => continue,
            };
            add(set, ids.split(',').filter_map(|id| NodeId::new(id.parse().ok()?)));
        }
        roster
    }
}

fn add(set: &mut BTreeSet<NodeId>, nodes: impl IntoIterator<Item = NodeId>) {
    for node in nodes {
        if set.len() < NODES_MAX {
            set.insert(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_older_version_ends_the_trust_in_a_node() {
        let node = NodeId::FIRST;
        let mut roster = Roster::default();
        roster.note_version(node, TRANSACTIONS_VERSION);
        assert!(!roster.vouches_for(node, BATCHES_VERSION), "its past is unknown");
        roster.note_empty_node(node);
        assert!(roster.vouches_for(node, BATCHES_VERSION));
        assert!(roster.vouches_for(node, SKIPS_VERSION));
        assert!(roster.vouches_for(node, TRANSACTIONS_VERSION));
        assert!(!roster.vouches_for(node, TRANSACTIONS_VERSION + 1));

        let mut of_peer = Roster::default();
        of_peer.note_version(node, SKIPS_VERSION);
        roster.merge(Roster::of(&of_peer.facts()));
        assert!(roster.vouches_for(node, SKIPS_VERSION));
        assert!(!roster.vouches_for(node, TRANSACTIONS_VERSION));

        of_peer.note_version(node, BATCHES_VERSION);
        of_peer.note_version(node, SKIPS_VERSION);
        roster.merge(Roster::of(&of_peer.facts()));
        assert!(roster.vouches_for(node, BATCHES_VERSION));
        assert!(!roster.vouches_for(node, SKIPS_VERSION));

        of_peer.note_version(node, BATCHES_VERSION - 1);
        of_peer.note_version(node, BATCHES_VERSION);
        roster.merge(Roster::of(&of_peer.facts()));
        assert!(!roster.vouches_for(node, BATCHES_VERSION));
    }

    #[test]
    fn a_full_roster_fits_in_its_facts() {
        let mut roster = Roster::default();
        for node in (u64::MAX - 200..u64::MAX).filter_map(NodeId::new) {
            roster.note_members(&[node]);
            roster.note_empty_node(node);
            roster.note_version(node, 0);
        }
        let facts = roster.facts();
        assert_eq!(facts.len(), 25);
        assert!(facts.iter().all(|(_, ids)| ids.len() <= 256));
        assert_eq!(Roster::of(&facts), roster);
    }
}
