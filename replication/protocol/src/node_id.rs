//! The numeric ids of nodes.

use std::fmt;

use crate::layout::layout;

/// The number of a node in its cluster, chosen by the operator. The first is 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u64);

impl NodeId {
    /// The number of a node without a cluster.
    pub const FIRST: NodeId = NodeId(1);

    /// `None` if the number is 0, which stands for a log without a node.
    #[must_use]
    pub const fn new(number: u64) -> Option<NodeId> {
        if number == 0 { None } else { Some(NodeId(number)) }
    }

    /// The number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

layout! {
    impl Layout<NodeId> for NodeId as u64 {
        |node| node.get(),
        |number| NodeId::new(number).ok_or(Malformed::Field)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
