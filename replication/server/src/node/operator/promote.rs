//! [`Promotion`]: the request `promote`, with which an operator makes this node the leader.
//!
//! The protocol decides whether the node leads: it needs a vote quorum, so that no committed record
//! is lost. A running leader drains first: it pauses appends until this node has all its records.
//! This file forwards the request to the event loop. A dry run tells which records may be lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairnlog_client::status::report::{Role, Status};
use cairnlog_client::wire::messages::Response;
use cairnlog_client::wire::request::{Failure, Outcome, Reason};
use cairnlog_protocol::members::vote_quorum;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::driver::event::Event;
use crate::driver::handle::Handle;
use crate::node::previous_release::nodes_without_drain;
use crate::node::{NodeContext, failure};

/// A candidate wins or abandons its election within this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Makes this node the leader of one log, and remembers that an operator has asked for that.
pub(crate) struct Promotion {
    context: Arc<NodeContext>,
    handle: Handle,
    /// The last epoch that this node won because an operator promoted it. 0 if that never happened.
    promoted_epoch: AtomicU64,
}

impl Promotion {
    pub(in crate::node) fn new(context: Arc<NodeContext>, handle: Handle) -> Promotion {
        Promotion { context, handle, promoted_epoch: AtomicU64::new(0) }
    }

    /// Serves the request `promote`.
    pub(crate) async fn campaign(&self) -> Result<Value, Failure> {
        let (response, receiver) = oneshot::channel();
        let older_nodes = nodes_without_drain(&self.context.peers);
        self.handle.send(Event::Promote { older_nodes, response });
        let Ok(Ok(election)) = timeout(ELECTION_TIMEOUT, receiver).await else {
            // The election has timed out, the event loop has ended, or a later request has replaced
            // this one.
            let text = "the result of the election is unknown: check the status of this node";
            return Err(failure(Outcome::Unknown, Reason::TimedOut, text));
        };
        Ok(match election {
            Ok(epoch) => {
                self.promoted_epoch.store(epoch.get(), Ordering::Relaxed);
                json!({ "leads": true, "epoch": epoch.get() })
            }
            Err(reason) => json!({ "leads": false, "because": reason }),
        })
    }

    /// Whether this node leads because an operator has promoted it.
    pub(crate) fn is_promoted(&self) -> bool {
        self.handle
            .led()
            .is_some_and(|epoch| epoch.get() == self.promoted_epoch.load(Ordering::Relaxed))
    }

    /// Responds with the expected result of a promotion, as far as this node knows.
    pub(crate) fn predict(&self, status: &Status) -> Response {
        let protocol = self.handle.status();
        let connected_members =
            protocol.connected.iter().filter(|node| protocol.members.contains(node));
        // `connected` lists only the other nodes, so add this node.
        let reachable = connected_members.count() + 1;
        // `members` is empty until the cluster is formed. This node then counts as the only one.
        let needed = vote_quorum(protocol.members.len().max(1));
        let older_nodes = nodes_without_drain(&self.context.peers);
        let leader_drains = protocol.leader.is_some_and(|leader| !older_nodes.contains(&leader))
            && self.context.has_recent_heartbeat(&protocol);
        let warning = match status.leader {
            Some(leader) if leader == status.node_id => {
                "this node is already the leader".to_owned()
            }
            Some(leader) if leader_drains => format!(
                "appends pause until this node has all records of the leader (node {leader}). No \
                 record is lost"
            ),
            _ => loss_warning(status),
        };
        let report = json!({
            "would_lead": status.role != Role::Learner && reachable >= needed,
            "replicas_reachable": reachable,
            "replicas_needed": needed,
            "durable_lsn": status.durable_lsn,
            "commit_lsn": status.commit_lsn,
            "warning": warning,
        });
        Response::Json(report.to_string())
    }
}

/// The warning about the records that a promotion may truncate, if no leader drains first.
fn loss_warning(status: &Status) -> String {
    match status.leader {
        Some(leader) => format!(
            "possible data loss: promoting this node truncates the records from LSN {} on that \
             only the leader (node {leader}) has, including those with ack level `local` or \
             `buffered`. Records with ack level `quorum` or `all` are safe. When node {leader} \
             rejoins, it keeps a copy of the truncated records (see `cairnlog fork`)",
            status.durable_lsn
        ),
        None => "promoting this node discards the records that an earlier leader acknowledged at \
                 `local` or `buffered`, unless a replica that votes in this election has them. \
                 Records acknowledged at `quorum` or `all` are safe"
            .to_owned(),
    }
}
