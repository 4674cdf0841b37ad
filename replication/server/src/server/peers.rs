//! Asks the other nodes for their status, so that one node can show the whole cluster.
//!
//! Bounds: one request to each connected node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::status::report::Status;
use cairnlog_protocol::node_id::NodeId;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Process;
use crate::node::LocalNode;

impl Process {
    /// The status of each other node as JSON, or the reason why it could not be fetched within
    /// `time_limit`.
    pub(crate) async fn peer_statuses(
        &self,
        time_limit: Duration,
    ) -> BTreeMap<NodeId, Result<Status, String>> {
        let mut requests = JoinSet::new();
        for peer in self.node.known_peers() {
            let node = Arc::clone(&self.node);
            requests.spawn(async move { (peer, status_of(&node, peer, time_limit).await) });
        }
        requests.join_all().await.into_iter().collect()
    }
}

impl LocalNode {
    /// The other members, the witness (a node that votes but stores no records), and any connected
    /// learners.
    pub(super) fn known_peers(&self) -> BTreeSet<NodeId> {
        let config = &self.context.config;
        let status = self.log().map(|log| log.protocol_status()).unwrap_or_default();
        let mut nodes: BTreeSet<NodeId> = status.members.into_iter().collect();
        // The configured peers may include removed nodes, so use them only while the members are
        // unknown.
        if nodes.is_empty() {
            nodes.extend(config.peers.keys());
        }
        nodes.extend(status.connected);
        nodes.extend(config.witness);
        nodes.remove(&config.node);
        nodes
    }
}

async fn status_of(
    node: &Arc<LocalNode>,
    peer: NodeId,
    time_limit: Duration,
) -> Result<Status, String> {
    // Fail fast if the peer is not connected: a request to a dead node would only time out.
    let address = match node.context.address_of(peer) {
        Some(address) if node.context.is_connected(peer) => address,
        _ => return Err("not connected to the server that reported this status".to_owned()),
    };

    let response = timeout(time_limit, node.client().status_of(&address)).await;
    let response = response.map_err(|_| {
        format!("no response to the status request within {} ms", time_limit.as_millis())
    })?;
    let text = response.map_err(|error| error.to_string())?;
    Status::from_json(&text).map_err(|error| format!("the node's status is invalid: {error}"))
}
