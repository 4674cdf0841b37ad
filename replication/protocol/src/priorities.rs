//! The leader priorities of the nodes, with which an operator says where the leader should be.
//!
//! Priorities only choose among nodes that may lead anyway. Safety does not depend on them, so the
//! nodes need not agree on them.

use std::collections::BTreeMap;

use super::node_id::NodeId;

/// The priority of this node, and the last one that each other node has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Priorities(BTreeMap<NodeId, u8>);

impl Priorities {
    /// Notes the priority of a node.
    pub fn set(&mut self, node: NodeId, priority: u8) {
        self.0.insert(node, priority);
    }

    /// The priority of a node. A higher one is preferred. 0 if the node has reported none.
    pub fn of(&self, node: NodeId) -> u8 {
        self.0.get(&node).copied().unwrap_or(0)
    }

    /// False if the node has not been connected since this process started.
    pub fn knows(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Whether `node` has a higher priority than `other`.
    pub fn prefers(&self, node: NodeId, other: NodeId) -> bool {
        self.of(node) > self.of(other)
    }

    /// Whether `node` has a higher priority than some other node.
    pub(crate) fn prefers_to_any(&self, node: NodeId) -> bool {
        self.0.keys().any(|other| self.prefers(node, *other))
    }

    /// Whether any node is preferred to another one.
    pub fn differ(&self) -> bool {
        self.0.values().min() != self.0.values().max()
    }
}

impl FromIterator<(NodeId, u8)> for Priorities {
    fn from_iter<T: IntoIterator<Item = (NodeId, u8)>>(priorities: T) -> Priorities {
        Priorities(priorities.into_iter().collect())
    }
}
