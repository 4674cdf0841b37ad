//! Decides which nodes a new feature, a new log or an erasure has to wait for.
//!
//! A removed node may stay in the setting `peer`, where it looks like a standby. The roster
//! distinguishes the two. Tests: cli/tests/cluster/absent.rs.

use std::collections::{BTreeMap, BTreeSet};

use crate::driver::node_status::{NodeStatus, list_of};
use crate::node::{Log, failure};
use crate::protocol::node_id::NodeId;
use crate::wire::request::{Failure, Outcome, Reason};

impl Log {
    /// The configured nodes, without those that were removed, and with the members that were added.
    pub(crate) fn current_peers(&self) -> BTreeMap<NodeId, Vec<String>> {
        let config = &self.context.config;
        let members = self.protocol_status().members;
        let mut peers = config.peers.clone();
        // A single member is about to add all configured nodes, also former members.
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

    /// Whether these members would all choose themselves as the nodes of a new log. A version
    /// without a roster uses its setting `peer` instead of [`Log::current_peers`].
    pub(crate) fn can_found_log_with(&self, members: &[NodeId]) -> bool {
        let config = &self.context.config;
        if config.replicas().eq(members.iter().copied()) {
            return true;
        }
        let keeps_roster =
            |node: &NodeId| *node == config.node || self.context.peers.keeps_roster(*node);
        self.current_peers().keys().eq(members) && members.iter().all(keeps_roster)
    }

    pub(in crate::node) fn all_nodes_are_connected(&self) -> bool {
        let mut nodes = self.current_peers().into_keys();
        nodes.all(|node| node == self.context.config.node || self.context.peers.is_connected(node))
    }

    /// Checks that all other nodes besides `except` have at least this protocol version, which is
    /// the first that supports `feature`. A node may be down if the roster vouches for it.
    pub(crate) fn require_version(
        &self,
        version: u8,
        except: Option<NodeId>,
        feature: &str,
    ) -> Result<(), Failure> {
        let roster = self.context.peers.roster();
        let mut nodes = self.nodes_needing_features(version);
        nodes.retain(|node| Some(*node) != except && !roster.vouches_for(*node, version));
        self.require_version_of(nodes, version, feature)
    }

    /// Like [`Log::require_version`], but each node must have connected to this process.
    pub(crate) fn require_reported_version(
        &self,
        version: u8,
        feature: &str,
    ) -> Result<(), Failure> {
        self.require_version_of(self.nodes_needing_features(version), version, feature)
    }

    /// The other nodes that a new feature must not lock out. A configured standby counts only if it
    /// has run an older version, because it may be a node that a version without a roster removed.
    fn nodes_needing_features(&self, version: u8) -> BTreeSet<NodeId> {
        let config = &self.context.config;
        let members = self.protocol_status().members;
        let roster = self.context.peers.roster();
        let mut nodes: BTreeSet<NodeId> = self.current_peers().into_keys().collect();
        if members.len() >= 2 {
            nodes.retain(|node| Some(*node) == config.witness || roster.was_older(*node, version));
        }
        nodes.extend(members);
        nodes.remove(&config.node);
        nodes
    }

    fn require_version_of(
        &self,
        nodes: BTreeSet<NodeId>,
        version: u8,
        feature: &str,
    ) -> Result<(), Failure> {
        let lacking = self.context.peers.nodes_lacking_version(version, nodes);
        if lacking.is_empty() {
            return Ok(());
        }
        let text = format!(
            "cannot use {feature} yet: some nodes are not connected, or run a version without \
             that feature. Start or upgrade {}, then try again",
            list_of(&lacking)
        );
        Err(failure(Outcome::Final, Reason::Busy, text))
    }
}
