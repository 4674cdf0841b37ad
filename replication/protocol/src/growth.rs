//! Turns a server that ran alone into a cluster, when its operator configures other nodes. A node
//! is also alone after a restore, a rollback or a forced promotion.
//!
//! Such a server is the only member, so one disk is a quorum. When a majority of the configured
//! nodes has caught up, all of them become members in one change. A node that is late gets a
//! *placeholder* for its directory. It then looks like a member whose disk was wiped: it counts for
//! the size of quorums, cannot vote, and `reconfiguration` admits it when it has caught up.
//!
//! A cluster keeps at least three members when an operator removes one. So a leader never becomes
//! the sole member by removals, and this module never adds a removed node or a standby to a
//! cluster.
//!
//! Invariants
//!
//! - GROWTH-1. Only the sole member adds nodes by itself, and only those that its operator
//!   configured. Test: `only_a_sole_member_adds_the_configured_nodes`.
//! - GROWTH-2. All configured nodes are added at once, when a commit quorum of them has caught up.
//!   Tests: `a_majority_makes_all_configured_nodes_members`,
//!   `a_late_node_replaces_its_placeholder`.

use std::collections::{BTreeMap, BTreeSet};

use super::members::PLACEHOLDER;
use super::node::Node;
use super::node_id::NodeId;
use super::quorum::commit_quorum;

impl Node {
    /// Records which nodes the operator has configured.
    pub fn set_configured(&mut self, nodes: &BTreeSet<NodeId>) {
        self.configured.clone_from(nodes);
    }

    /// The voters that the cluster should have: the members, or the configured nodes while there is
    /// only one member.
    pub fn intended_voters(&self) -> BTreeSet<NodeId> {
        let mut voters: BTreeSet<NodeId> = self.members().collect();
        if voters.len() == 1 {
            voters.extend(&self.configured);
        }
        voters
    }

    /// The intended voters that have not joined yet.
    pub fn awaited_members(&self) -> BTreeSet<NodeId> {
        let mut awaited = self.intended_voters();
        awaited.retain(|node| !self.settings.members.has_joined(*node));
        awaited
    }

    /// Whether this node leads an epoch in which its own disk is a quorum.
    pub fn leads_as_only_voter(&self) -> bool {
        self.leads() && self.set().len() == 1
    }

    /// Whether this leader is the only member, and waits for other configured nodes. False in a
    /// cluster of two whose leader continues without its partner (see `alone`).
    pub fn is_growing(&self) -> bool {
        self.leads_as_only_voter()
            && self.settings.partner.is_none()
            && self.configured.iter().any(|node| *node != self.own())
    }

    /// The directories of all configured nodes, if this leader should make them members.
    pub(super) fn directories_after_growth(&self) -> Option<BTreeMap<NodeId, u128>> {
        if !self.is_growing() {
            return None;
        }

        let mut directories = self.own_directory();
        for &node in self.configured.iter().filter(|node| **node != self.own()) {
            directories.insert(node, self.caught_up_directory(node).unwrap_or(PLACEHOLDER));
        }
        let caught_up = directories.values().filter(|name| **name != PLACEHOLDER).count();
        (caught_up >= commit_quorum(directories.len())).then_some(directories)
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::replica::LogPosition;

    use super::*;
    use crate::common_tests::{LEADERS, end, new_leader, node_id, promise, takes_all};
    use crate::divergence::Summary;
    use crate::message::Message;

    const END: LogPosition = LogPosition { segment: 1, offset: 1024, ..LogPosition::START };

    fn nodes(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(node_id).collect()
    }

    /// Nodes 1, 2 and so on, with these directories.
    fn directories(names: &[u128]) -> BTreeMap<NodeId, u128> {
        (1..).map(node_id).zip(names.iter().copied()).collect()
    }

    /// Node 1 leads alone. Nodes 2 to 4 are connected.
    fn sole_member(configured: &[u64]) -> (Node, Summary) {
        let end = LogPosition { segment: END.segment, offset: END.offset, ..end(1, 5) };
        let own_summary = Summary { promised: promise(1), end, ..Summary::empty(LEADERS) };
        let mut node = new_leader(&Summary::empty(LEADERS), &own_summary);
        node.set_configured(&nodes(configured));
        node.handle_durable(end, &own_summary);
        node.handle_connected(node_id(3), &own_summary);
        node.handle_connected(node_id(4), &own_summary);
        (node, own_summary)
    }

    fn joins(node: &mut Node, number: u64, own_summary: &Summary) {
        let summary = Summary::empty(10 + u128::from(number));
        let hello = Message::Hello { summary, wants_summary: false };
        node.handle_message(1000, node_id(number), hello, own_summary);
        takes_all(node, number, own_summary.end, own_summary);
    }

    #[test]
    fn a_majority_makes_all_configured_nodes_members() {
        let (mut node, own_summary) = sole_member(&[1, 2, 3, 4, 5]);
        assert_eq!(node.awaited_members(), nodes(&[2, 3, 4, 5]));
        joins(&mut node, 2, &own_summary);
        assert_eq!(node.wanted_directories(), None, "two of five are no majority");
        joins(&mut node, 4, &own_summary);
        let wanted = directories(&[LEADERS, 12, PLACEHOLDER, 14, PLACEHOLDER]);
        assert_eq!(node.wanted_directories(), Some(wanted));

        let (mut node, own_summary) = sole_member(&[1, 2, 3, 4]);
        joins(&mut node, 2, &own_summary);
        assert_eq!(node.wanted_directories(), None, "two of four could commit nothing");
    }

    #[test]
    fn a_late_node_replaces_its_placeholder() {
        // Node 4 was removed, or has become a standby, since the cluster grew.
        let (mut node, own_summary) = sole_member(&[1, 2, 3, 4]);
        node.set_members(directories(&[LEADERS, 12, PLACEHOLDER]).into_iter().collect());
        joins(&mut node, 2, &own_summary);
        joins(&mut node, 4, &own_summary);
        assert_eq!(node.intended_voters(), nodes(&[1, 2, 3]));
        assert_eq!((node.awaited_members(), node.wanted_directories()), (nodes(&[3]), None));
        joins(&mut node, 3, &own_summary);
        assert_eq!(node.wanted_directories(), Some(directories(&[LEADERS, 12, 13])));
    }

    #[test]
    fn only_a_sole_member_adds_the_configured_nodes() {
        // A standby has the others in its configuration, and they do not have it.
        let (mut node, own_summary) = sole_member(&[1]);
        joins(&mut node, 2, &own_summary);
        assert_eq!((node.awaited_members(), node.wanted_directories()), (BTreeSet::new(), None));
        // A standby does not complete the majority.
        let (mut node, own_summary) = sole_member(&[1, 2, 3]);
        joins(&mut node, 4, &own_summary);
        assert_eq!(node.wanted_directories(), None);
        // An operator has added node 2 alone.
        let (mut node, own_summary) = sole_member(&[1, 2, 3]);
        node.set_members([(node_id(1), LEADERS), (node_id(2), 12)].into());
        joins(&mut node, 2, &own_summary);
        joins(&mut node, 3, &own_summary);
        assert_eq!((node.awaited_members(), node.wanted_directories()), (BTreeSet::new(), None));
    }
}
