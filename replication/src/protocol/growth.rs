//! Turns a server that ran alone into a cluster, when its operator configures other nodes.
//!
//! Such a server is the only member, so one disk would be a quorum. When every configured
//! node has caught up, all of them become members in one change. Until then the leader reports the
//! nodes that it waits for, and does not report records as stored on a quorum. Exception: an
//! operator who continued a cluster with one survivor (`promote --force`) wants one disk to be a
//! quorum.
//!
//! A cluster keeps at least three members when an operator removes one. So a leader never becomes
//! the sole member by removals, and this module never adds a removed node or a standby to a
//! cluster.
//!
//! Invariants
//!
//! - GROWTH-1. Only the sole member adds nodes by itself, and only those that its operator
//!   configured. Test: `only_a_sole_member_adds_the_configured_nodes`.
//! - GROWTH-2. All configured nodes are added at once, when each has caught up. Test:
//!   `configured_nodes_become_members_together`.

use std::collections::{BTreeMap, BTreeSet};

use super::node::Node;
use super::node_id::NodeId;

impl Node {
    /// Records which nodes the operator has configured.
    pub(crate) fn set_configured(&mut self, nodes: &BTreeSet<NodeId>) {
        self.configured.clone_from(nodes);
    }

    /// The configured nodes that are not voters yet, while this leader is the only member. Empty if
    /// this is a cluster of two whose leader continues without its partner (see `alone`).
    pub(crate) fn awaited_members(&self) -> BTreeSet<NodeId> {
        if !self.leads() || self.set().len() != 1 || self.settings.partner.is_some() {
            return BTreeSet::new();
        }
        self.configured.iter().copied().filter(|node| *node != self.own()).collect()
    }

    /// The directories of all configured nodes, if this leader should make them members.
    pub(super) fn directories_after_growth(&self) -> Option<BTreeMap<NodeId, u128>> {
        let awaited = self.awaited_members();
        if awaited.is_empty() {
            return None;
        }

        let mut directories = self.own_directory();
        for node in awaited {
            directories.insert(node, self.caught_up_directory(node)?);
        }
        assert!(
            self.configured.iter().all(|node| directories.contains_key(node)),
            "GROWTH-2: all configured nodes become members together"
        );
        Some(directories)
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::replica::LogPosition;

    use super::*;
    use crate::protocol::common_tests::{LEADERS, end, new_leader, node_id, promise, takes_all};
    use crate::protocol::divergence::Summary;
    use crate::protocol::message::Message;

    const END: LogPosition = LogPosition { segment: 1, offset: 1024, ..LogPosition::START };

    /// Node 1 leads alone. Nodes 2 and 3 are connected.
    fn sole_member(configured: &[u64]) -> (Node, Summary) {
        let end = LogPosition { segment: END.segment, offset: END.offset, ..end(1, 5) };
        let own_summary = Summary { promised: promise(1), end, ..Summary::empty(LEADERS) };
        let mut node = new_leader(&Summary::empty(LEADERS), &own_summary);
        node.set_configured(&configured.iter().copied().map(node_id).collect());
        node.handle_durable(end, &own_summary);
        node.handle_connected(node_id(3), &own_summary);
        (node, own_summary)
    }

    fn joins(node: &mut Node, number: u64, own_summary: &Summary) {
        let summary = Summary::empty(10 + u128::from(number));
        let hello = Message::Hello { summary, wants_summary: false };
        node.handle_message(1000, node_id(number), hello, own_summary);
        takes_all(node, number, own_summary.end, own_summary);
    }

    #[test]
    fn configured_nodes_become_members_together() {
        let (mut node, own_summary) = sole_member(&[1, 2, 3]);
        assert_eq!(node.awaited_members(), [node_id(2), node_id(3)].into());
        joins(&mut node, 2, &own_summary);
        assert_eq!(node.wanted_directories(), None, "node 3 has no records yet");
        joins(&mut node, 3, &own_summary);
        let all = [(node_id(1), LEADERS), (node_id(2), 12), (node_id(3), 13)].into();
        assert_eq!(node.wanted_directories(), Some(all));
    }

    #[test]
    fn only_a_sole_member_adds_the_configured_nodes() {
        // A standby has the others in its configuration, and they do not have it.
        let (mut node, own_summary) = sole_member(&[1]);
        joins(&mut node, 2, &own_summary);
        assert_eq!((node.awaited_members(), node.wanted_directories()), (BTreeSet::new(), None));
        // An operator has added node 2 alone.
        let (mut node, own_summary) = sole_member(&[1, 2, 3]);
        node.set_members([(node_id(1), LEADERS), (node_id(2), 12)].into());
        joins(&mut node, 2, &own_summary);
        joins(&mut node, 3, &own_summary);
        assert_eq!((node.awaited_members(), node.wanted_directories()), (BTreeSet::new(), None));
    }
}
