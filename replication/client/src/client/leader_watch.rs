//! Learns of new leaders from the other servers. A killed leader announces nothing, and its
//! connection breaks only after a while.
//!
//! Each server is watched by a task, because any of them may fail next. `append` and `appender`
//! react to the change.
//!
//! Invariants
//!  LEADER-WATCH-1. An append follows each leader change once.
//!      Test: `a_new_leader_is_followed_at_once`.
//!
//! Bounds: one lane (QUIC stream) to each server, for clients with several servers. A server that
//! reports no leader, such as a witness (which votes but has no log), is retried with exponential
//! backoff, up to `PAUSE_MAX`.

use std::sync::Weak;
use std::time::Duration;

use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::node_id::NodeId;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, decode_and_check};
use super::error::{ClientError, Why};
use crate::wire::messages::{Request, Response};
use crate::wire::request::Reason;

/// How a client embedded in a node learns of new leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderSource {
    /// The node reports each leader to its client.
    OwnNode,
    /// The client watches the other servers.
    OtherServers,
}

/// First pause before a server that has not responded is tried again. The pause doubles until the
/// server reports a leader.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// A new leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderChange {
    /// The epoch in which the node leads.
    pub epoch: Epoch,
    /// The leader.
    pub node: NodeId,
    /// Its address for clients.
    pub address: String,
}

impl LeaderChange {
    /// The error for a call that stops waiting for the old leader. Its request may have been
    /// carried out.
    pub(super) fn into_error(self) -> ClientError {
        let text = format!(
            "the leader changed to node {} at {} while the request was in flight",
            self.node, self.address
        );
        ClientError::Unknown(Why {
            reason: Some(Reason::NotLeading(Some((self.node, self.address)))),
            text,
        })
    }
}

/// Learns of new leaders from one server, while the client lives.
pub(super) async fn watch_leaders(weak_cluster: Weak<Cluster>, server: String) {
    let mut pause = PAUSE_MIN;
    while let Some(cluster) = weak_cluster.upgrade() {
        let mut lineage_changes = cluster.subscribe_to_lineages();
        let lane = cluster.open_lane(&server, Instant::now() + cluster.connect_timeout()).await;
        // The cluster owns this task, so the task must not keep it alive while it waits.
        drop(cluster);

        if let Ok(mut lane) = lane {
            lane.send(Request::WatchLeader.encode());
            loop {
                let frame = tokio::select! {
                    Ok(()) = lineage_changes.changed() => {
                        let Some(cluster) = weak_cluster.upgrade() else { return };
                        cluster.send_lineages(&server).await;
                        continue;
                    }
                    frame = lane.receive() => frame,
                };
                let Ok(frame) = frame else { break };
                let Some(cluster) = weak_cluster.upgrade() else { break };
                let Ok(Response::Leader { epoch, node, address }) = decode_and_check(frame) else {
                    break;
                };
                cluster.handle_leader_change(LeaderChange { epoch, node, address });
                pause = PAUSE_MIN;
            }
        }

        sleep(pause).await;
        pause = PAUSE_MAX.min(2 * pause);
    }
}
