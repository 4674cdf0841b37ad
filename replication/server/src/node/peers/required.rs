//! Decides which nodes a new log or an erasure has to wait for, and finds their lowest version.
//!
//! A removed node may stay in the setting `peer`, where it looks like a standby: a node that copies
//! the log without being a member. The roster, which remembers all former members, distinguishes
//! the two. Tests: cli/tests/cluster/absent.rs.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_client::wire::version::VERSION;
use cairnlog_protocol::node_id::NodeId;

use crate::driver::node_status::NodeStatus;
use crate::node::Log;
use crate::node::config::ServerConfig;

impl Log {
    /// The configured nodes, without those that were removed, and with the members that were added.
    pub(crate) fn current_peers(&self) -> BTreeMap<NodeId, Vec<String>> {
        let config = &self.context.config;
        let members = self.protocol_status().members;
        let mut peers = config.peers.clone();
        // A cluster with a single member is about to add all configured nodes, even former members,
        // so none counts as removed.
        if members.len() < 2 {
            return peers;
        }

        let roster = self.context.peers.roster();
        peers.retain(|node, _| {
            *node == config.node
                || Some(*node) == config.witness
                || !roster.is_removed(*node, &members)
        });
        if let Some(first_node) = self.context.sibling(1)
            && let Some(first_log) = first_node.log()
        {
            // A node may have been removed before this log was added.
            let of_first_log = first_log.current_peers();
            peers.retain(|node, _| of_first_log.contains_key(node));
        }
        for member in members {
            peers.entry(member).or_insert_with(|| Vec::from_iter(self.context.address_of(member)));
        }
        peers
    }

    /// The standbys that the cluster remembers, connected or not.
    pub(in crate::node) fn standbys(&self, status: &NodeStatus) -> Vec<NodeId> {
        let is_voter =
            |node: &NodeId| status.members.contains(node) || status.awaited.contains(node);
        self.context.peers.roster.borrow().standbys().filter(|node| !is_voter(node)).collect()
    }

    /// Whether these members can create a new log together. They must be exactly the nodes that a
    /// new log starts with: the configured replicas, or `current_peers`.
    pub(crate) fn can_found_log_with(&self, members: &[NodeId]) -> bool {
        self.context.config.replicas().eq(members.iter().copied())
            || self.current_peers().keys().eq(members)
    }

    pub(in crate::node) fn all_nodes_are_connected(&self) -> bool {
        let mut nodes = self.current_peers().into_keys();
        nodes.all(|node| node == self.context.config.node || self.context.peers.is_connected(node))
    }

    /// The lowest protocol version among the [`other_voters`]. It is the gate for messages that the
    /// previous release cannot handle. What it cannot store waits for the format level (`level`).
    ///
    /// # Errors
    /// The nodes whose version is unknown, because they have not connected to this process.
    pub(crate) fn lowest_member_version(&self) -> Result<u8, Vec<NodeId>> {
        let nodes = other_voters(&self.context.config, &self.protocol_status().members);
        lowest_version(&nodes, &self.context.peers.versions())
    }
}

/// The members and the witness, without this node. Until the cluster has two members, all
/// configured nodes count, because they are about to join.
pub(super) fn other_voters(config: &ServerConfig, members: &[NodeId]) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = members.iter().copied().collect();
    if nodes.len() < 2 {
        nodes.extend(config.peers.keys());
    }
    nodes.extend(config.witness);
    nodes.remove(&config.node);
    nodes
}

/// The lowest among this node's version and those of `peers`, or the peers without a version.
fn lowest_version(
    peers: &BTreeSet<NodeId>,
    versions: &BTreeMap<NodeId, u8>,
) -> Result<u8, Vec<NodeId>> {
    let mut lowest = VERSION;
    let mut unknown = Vec::new();
    for peer in peers {
        match versions.get(peer) {
            Some(version) => lowest = lowest.min(*version),
            None => unknown.push(*peer),
        }
    }
    if unknown.is_empty() { Ok(lowest) } else { Err(unknown) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_version_needs_every_member() {
        let [newer, older, absent] = [2, 3, 4].map(|id| NodeId::new(id).unwrap());
        let versions = BTreeMap::from([(newer, VERSION + 1), (older, VERSION - 1)]);
        assert_eq!(lowest_version(&[newer].into(), &versions), Ok(VERSION));
        assert_eq!(lowest_version(&[newer, older].into(), &versions), Ok(VERSION - 1));
        assert_eq!(lowest_version(&[newer, absent].into(), &versions), Err(vec![absent]));
    }
}
