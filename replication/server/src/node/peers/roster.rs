//! The *roster*: what a cluster remembers about its nodes, so that it can decide without a node
//! that is down. No I/O: `storing` keeps the roster in a file.
//!
//! The roster lists the former and present members, and the standbys, which copy the log without
//! being members. The nodes send it to each other as facts (pairs of a name and a value), and merge
//! what they receive. So a node learns what happened while it was down, and recovers a lost file.
//!
//! Bounds: [`NODES_MAX`] nodes in each set. A node that does not fit is never known as removed, so
//! the cluster still waits for it.

mod standbys;
pub(in crate::node) mod storing;

use std::collections::BTreeSet;

use cairnlog_protocol::node_id::NodeId;

use self::standbys::Standbys;
use super::facts::Facts;

/// This many node ids fit in the 256 bytes of a fact.
const NODES_PER_FACT: usize = 12;
/// The members take at most 5 of the 64 facts of a message.
const NODES_MAX: usize = 5 * NODES_PER_FACT;

/// The key of the facts. Each value is a list of node ids, and the key may occur several times.
const EVER_MEMBERS: &str = "ever_members";

/// What is known about the past of the nodes of one log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Roster {
    /// The nodes that are or were members.
    ever_members: BTreeSet<NodeId>,
    standbys: Standbys,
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

    /// Whether a node was a member, and is not among the present `members`.
    pub(in crate::node) fn is_removed(&self, node: NodeId, members: &[NodeId]) -> bool {
        self.ever_members.contains(&node) && !members.contains(&node)
    }

    pub(super) fn merge(&mut self, other: Roster) {
        add(&mut self.ever_members, other.ever_members);
        self.standbys.merge(other.standbys);
    }

    pub(super) fn facts(&self) -> Facts {
        let ids: Vec<String> = self.ever_members.iter().map(NodeId::to_string).collect();
        let values = ids.chunks(NODES_PER_FACT).map(|ids| ids.join(","));
        let mut facts: Facts = values.map(|value| (EVER_MEMBERS.to_owned(), value)).collect();
        facts.extend(self.standbys.facts());
        facts
    }

    /// The roster among the facts of a peer.
    pub(super) fn of(facts: &Facts) -> Roster {
        let mut roster = Roster { standbys: Standbys::of(facts), ..Roster::default() };
        for (_, ids) in facts.iter().filter(|(key, _)| key == EVER_MEMBERS) {
            let nodes = ids.split(',').filter_map(|id| NodeId::new(id.parse().ok()?));
            add(&mut roster.ever_members, nodes);
        }
        roster
    }
}

/// Adds nodes until the set has `NODES_MAX`, and ignores the rest.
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
    fn a_full_roster_fits_in_its_facts() {
        let mut roster = Roster::default();
        for node in (u64::MAX - 200..u64::MAX).filter_map(NodeId::new) {
            roster.note_members(&[node]);
        }
        let facts = roster.facts();
        assert_eq!(facts.len(), 5);
        assert!(facts.iter().all(|(_, ids)| ids.len() <= 256));
        assert_eq!(Roster::of(&facts), roster);
    }
}
