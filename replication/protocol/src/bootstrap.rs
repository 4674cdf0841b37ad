//! Creates a cluster, or adds a node with an empty directory to one. The driver chooses ids and
//! creates directories.
//!
//! A cluster is created only when all configured nodes are connected, have the same list of nodes,
//! and have no log. The node with the lowest number chooses the id of the log, and each node
//! creates its directory. Once a node has received the summaries of all configured nodes, it stores
//! their directories as the members. Directories that appear later are not members.
//!
//! One of the nodes may already have a log with records, provided that no server has opened that
//! log before. That node is then the only member, and adds the others when they have these records
//! (see `growth`).
//!
//! A summary is what a node with a log reports about itself in `Message::Hello`: the ids of its log
//! and its directory, where the log ends, and the members that it knows.
//!
//! Invariants
//!
//! - BOOTSTRAP-1. A node with an empty directory creates a log with a new id only together with all
//!   other nodes. Test: `a_cluster_needs_all_configured_nodes`.
//! - BOOTSTRAP-2. A directory is a member only if it existed when the cluster was created. Test:
//!   `a_new_directory_is_not_a_member`.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_engine::replica::LogPosition;

use super::divergence::Summary;
use super::members::Members;
use super::message::Message;
use super::node_id::NodeId;

/// What a node without a log does next. To *found* a cluster is to create it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Choose the id of the log, send [`Message::Found`] to the others, and create the log.
    Found,
    /// Create an empty log with these ids. Other nodes will fill it.
    Join {
        /// The id of the log.
        log_id: u128,
        /// The id of the log's lineage.
        lineage_id: u128,
    },
    /// Wait, because this peer has a different list of nodes.
    Disagrees(NodeId),
}

/// The bootstrap of a node without a log.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    own: NodeId,
    configured: BTreeSet<NodeId>,
    /// Connected peers that are configured with the same nodes, and have no log either.
    empty: BTreeSet<NodeId>,
}

impl Bootstrap {
    /// `configured` is the list of all nodes, this one included.
    pub fn new(own: NodeId, configured: BTreeSet<NodeId>) -> Bootstrap {
        Bootstrap { own, configured, empty: BTreeSet::new() }
    }

    /// The first message on every connection, after `Message::Here`.
    pub fn greeting(&self) -> Message {
        Message::Empty { configured: self.configured.clone() }
    }

    /// Handles a message from a peer. Returns what to do next; `None` to wait for more messages.
    pub fn handle_message(&mut self, from: NodeId, message: &Message) -> Option<Step> {
        match message {
            // A node outside the list, such as a new standby, matters only if it has a log.
            Message::Empty { .. } if !self.configured.contains(&from) => None,
            Message::Empty { configured } if *configured == self.configured => {
                self.empty.insert(from);
                if self.is_founder() { Some(Step::Found) } else { None }
            }
            Message::Empty { .. } => Some(Step::Disagrees(from)),
            Message::Found { log_id, lineage_id } => {
                Some(Step::Join { log_id: *log_id, lineage_id: *lineage_id })
            }
            Message::Hello { summary, .. } => {
                let Summary { log_id, lineage_id, .. } = *summary;
                Some(Step::Join { log_id, lineage_id })
            }
            _ => None,
        }
    }

    /// Whether this node has the lowest number, and all others are connected and have no log.
    pub fn is_founder(&self) -> bool {
        self.configured.first() == Some(&self.own) && self.are_all_empty()
    }

    /// Whether all other configured nodes are connected and have no log.
    pub fn are_all_empty(&self) -> bool {
        self.configured.iter().all(|node| *node == self.own || self.empty.contains(node))
    }

    /// Forgets a peer that has disconnected.
    pub fn handle_disconnected(&mut self, peer: NodeId) {
        self.empty.remove(&peer);
    }
}

/// The members of the cluster, as soon as they are known. Either a peer knows them, or every
/// configured node has an empty log with the same id. If only this node has records, it is the only
/// member at first.
pub fn members(
    own: NodeId,
    own_summary: &Summary,
    configured: &BTreeSet<NodeId>,
    peers: &BTreeMap<NodeId, Summary>,
) -> Option<Members> {
    for summary in peers.values() {
        if summary.log_id == own_summary.log_id && !summary.members.is_empty() {
            // The cluster already exists. If this node's directory is new, it is not among these
            // members.
            return Some(summary.members.clone());
        }
    }

    let mut directories = BTreeMap::from([(own, own_summary.incarnation)]);
    for node in configured.iter().filter(|node| **node != own) {
        let summary = peers.get(node)?;
        if summary.log_id != own_summary.log_id {
            return None;
        }
        directories.insert(*node, summary.incarnation);
    }

    // A peer that has records chooses the members itself. This node learns them from its summary.
    if peers.values().any(|summary| summary.end != LogPosition::START) {
        return None;
    }
    if own_summary.end != LogPosition::START {
        directories.retain(|node, _| *node == own);
    }
    Some(directories.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairnlog_engine::answers::Epoch;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).expect("not 0")
    }

    fn nodes(count: u64) -> BTreeSet<NodeId> {
        (1..=count).map(node).collect()
    }

    #[test]
    fn a_cluster_needs_all_configured_nodes() {
        let mut first = Bootstrap::new(node(1), nodes(3));
        let mut second = Bootstrap::new(node(2), nodes(3));
        let greeting = first.greeting();
        assert_eq!(first.handle_message(node(2), &greeting), None);
        first.handle_disconnected(node(2));
        assert_eq!(first.handle_message(node(3), &greeting), None, "node 2 has disconnected");
        let other = Message::Empty { configured: nodes(2) };
        assert_eq!(first.handle_message(node(2), &other), Some(Step::Disagrees(node(2))));
        assert_eq!(first.handle_message(node(4), &other), None, "node 4 is not in the list");
        assert_eq!(first.handle_message(node(2), &greeting), Some(Step::Found));
        assert_eq!(second.handle_message(node(1), &greeting), None);
        assert_eq!(
            second.handle_message(node(3), &greeting),
            None,
            "the node with the lowest number chooses the id"
        );
        let found = Message::Found { log_id: 7, lineage_id: 8 };
        let join = Some(Step::Join { log_id: 7, lineage_id: 8 });
        assert_eq!(second.handle_message(node(1), &found), join);
        let hello = Message::Hello { summary: Summary::empty(5), wants_summary: false };
        let join = Some(Step::Join { log_id: 1, lineage_id: 2 });
        assert_eq!(second.handle_message(node(3), &hello), join);
    }

    #[test]
    fn a_new_directory_is_not_a_member() {
        let own_summary = Summary::empty(11);
        let set = nodes(3);
        let mut peers = BTreeMap::from([(node(2), Summary::empty(12))]);
        assert_eq!(members(node(1), &own_summary, &set, &peers), None, "a node is missing");
        peers.insert(node(3), Summary::empty(13));
        let all = Members::from([(node(1), 11), (node(2), 12), (node(3), 13)]);
        assert_eq!(members(node(1), &own_summary, &set, &peers), Some(all.clone()));
        peers.insert(node(3), Summary { log_id: 9, ..Summary::empty(13) });
        assert_eq!(members(node(1), &own_summary, &set, &peers), None, "node 3 has another log");
        let end =
            LogPosition { segment: 1, offset: 512, epoch: Epoch::new(1), ..LogPosition::START };
        peers.insert(node(3), Summary { end, ..Summary::empty(13) });
        assert_eq!(
            members(node(1), &own_summary, &set, &peers),
            None,
            "a log with batches is not new"
        );
        // The peers know another directory of this node.
        peers.insert(node(3), Summary { members: all.clone(), end, ..Summary::empty(13) });
        assert_eq!(members(node(1), &Summary::empty(99), &set, &peers), Some(all));
        let alone = members(node(1), &Summary::empty(4), &nodes(1), &BTreeMap::new());
        assert_eq!(alone, Some([(node(1), 4)].into()));
        // Only this node has records.
        let own_summary = Summary { end, ..own_summary };
        let mut peers = BTreeMap::from([(node(2), Summary::empty(12))]);
        assert_eq!(members(node(1), &own_summary, &set, &peers), None, "node 3 may have more");
        peers.insert(node(3), Summary::empty(13));
        assert_eq!(members(node(1), &own_summary, &set, &peers), Some([(node(1), 11)].into()));
    }
}
