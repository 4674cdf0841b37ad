//! Finds the peers that are connected to this node, but not to each other. They could not elect a
//! successor together. Each node reports its connections in [`CONNECTED`], one of the name-value
//! pairs (`facts`) that nodes exchange.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cairnlog_protocol::members::MEMBERS_MAX;
use cairnlog_protocol::node_id::NodeId;

use super::facts::{CONNECTED, Facts, node_ids_of};
use super::{Peers, PeersState};
use crate::survival::Cut;

/// A node that has started connects to all others within this time.
const CONNECTING_MAX: Duration = Duration::from_secs(5);

/// The connections that a peer has reported.
#[derive(Debug)]
pub(super) struct Reach {
    /// `None` if it has too many for a fact.
    nodes: Option<BTreeSet<NodeId>>,
    /// When the peer connected, or reported a change.
    since: Instant,
}

impl Reach {
    fn lacks(&self, node: NodeId) -> bool {
        self.nodes.as_ref().is_some_and(|nodes| !nodes.contains(&node))
    }
}

impl Peers {
    /// The pairs of connected peers that have no connection to each other.
    pub(in crate::node) fn cuts(&self) -> Vec<Cut> {
        let state = self.state.lock();
        let mut cuts = Vec::new();
        for (&first, of_first) in &state.reach {
            for (&second, of_second) in state.reach.iter().filter(|(node, _)| **node > first) {
                if of_first.lacks(second) || of_second.lacks(first) {
                    let is_lasting =
                        of_first.since.max(of_second.since).elapsed() >= CONNECTING_MAX;
                    cuts.push(Cut { first, second, is_lasting });
                }
            }
        }
        cuts
    }
}

impl PeersState {
    /// The fact [`CONNECTED`] of this node. `None` if the IDs might not fit in a fact.
    pub(super) fn connected_fact(&self) -> Option<(String, String)> {
        let ids: Vec<String> = self.connections.keys().map(NodeId::to_string).collect();
        (ids.len() <= MEMBERS_MAX).then(|| (CONNECTED.to_owned(), ids.join(",")))
    }

    /// The nodes that are connected to this one, or to one of its peers.
    pub(super) fn nodes_in_reach(&self) -> BTreeSet<NodeId> {
        let mut nodes: BTreeSet<NodeId> = self.connections.keys().copied().collect();
        for reach in self.reach.values() {
            nodes.extend(reach.nodes.iter().flatten());
        }
        nodes
    }

    pub(super) fn remember_reach(&mut self, peer: NodeId, facts: &Facts) {
        let nodes = node_ids_of(facts, CONNECTED);
        if self.reach.get(&peer).is_none_or(|known| known.nodes != nodes) {
            self.reach.insert(peer, Reach { nodes, since: Instant::now() });
        }
    }
}
