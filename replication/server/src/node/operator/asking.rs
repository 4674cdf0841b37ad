//! [`Survey`]: a leader asks every node that has records of its log about that node's own files.
//!
//! Bounds: the leader waits [`RESPONSE_TIMEOUT`] and ten round trips for another node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::wire::json::JsonRequest;
use cairnlog_client::wire::request::{Failure, Outcome, Reason};
use cairnlog_protocol::node_id::NodeId;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::node::{LocalNode, Log, NodeContext, failure};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The questions of one request to the other nodes. Each task that asks a node has a clone.
#[derive(Clone)]
pub(super) struct Survey {
    log: Arc<Log>,
    /// This node, which sends the questions.
    own: Arc<LocalNode>,
}

impl Survey {
    pub(super) fn new(log: &Arc<Log>, own: &Arc<LocalNode>) -> Survey {
        Survey { log: Arc::clone(log), own: Arc::clone(own) }
    }

    /// This node, the members, and all standbys that it knows (ERASURE-1).
    pub(super) fn nodes_with_records(&self) -> BTreeSet<NodeId> {
        let config = &self.log.context.config;
        let status = self.log.protocol_status();
        let mut nodes = BTreeSet::from([config.node]);
        nodes.extend(self.log.standbys(&status));
        nodes.extend(status.members);
        nodes.extend(self.log.current_peers().into_keys());
        nodes.extend(status.connected);
        nodes.retain(|node| Some(*node) != config.witness);
        nodes
    }

    /// The response of another node, or why there is none.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: JsonRequest,
    ) -> Result<T, String> {
        if self.log.protocol_status().foreign.contains(&node) {
            // On that node, the same LSNs stand for other records.
            return Err("it has another log, or another history of this log".to_owned());
        }
        if !self.log.context.is_connected(node) {
            let reason = if self.log.protocol_status().members.contains(&node) {
                "not connected".to_owned()
            } else {
                format!(
                    "not connected, and not a member: start it, or run `cairnlog member remove \
                     {node}` and take it out of the setting `peer`"
                )
            };
            return Err(reason);
        }
        let address = self.log.context.address_of(node).ok_or("its address is unknown")?;
        let response = self.own.other_nodes().request(&self.own, &address, request);
        match timeout(RESPONSE_TIMEOUT + 10 * self.log.context.config.round_trip, response).await {
            Ok(Ok(response)) => serde_json::from_value(response)
                .map_err(|error| format!("its response is invalid: {error}")),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_elapsed) => Err(format!("no response from {address}")),
        }
    }
}

impl NodeContext {
    /// Fails if a request is meant for another node.
    pub(super) fn check_node_id(&self, node_id: u64) -> Result<(), Failure> {
        let own_id = self.config.node.get();
        if node_id != own_id {
            let text = format!("node {own_id} has the address of node {node_id}");
            return Err(failure(Outcome::Final, Reason::Invalid, text));
        }
        Ok(())
    }
}
