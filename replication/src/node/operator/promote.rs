//! The request `promote`, with which an operator makes this node the leader.
//!
//! The protocol decides whether the node leads: it needs a vote quorum, so that no committed record
//! is lost. This file forwards the request to the event loop, and warns about the records that may
//! be lost.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::driver::event::Event;
use crate::node::{Log, failure};
use crate::protocol::members::vote_quorum;
use crate::status::report::{Role, Status};
use crate::wire::messages::Response;
use crate::wire::request::{Failure, Outcome, Reason};

/// A candidate wins or abandons its election within this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

impl Log {
    /// Serves the request `promote`.
    pub(crate) async fn campaign(&self) -> Result<Value, Failure> {
        let (sender, receiver) = oneshot::channel();
        self.handle.send(Event::Promote(sender));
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
        self.led().is_some_and(|epoch| epoch.get() == self.promoted_epoch.load(Ordering::Relaxed))
    }

    /// Responds with the expected result of a promotion, as far as this node knows.
    pub(crate) fn predict_promotion(&self) -> Response {
        let status = self.status();
        let protocol = self.protocol_status();
        let connected_members =
            protocol.connected.iter().filter(|node| protocol.members.contains(node));
        // `connected` lists only the other nodes, so add this node.
        let reachable = connected_members.count() + 1;
        // `members` is empty until the cluster is formed. This node then counts as the only one.
        let needed = vote_quorum(protocol.members.len().max(1));
        let report = json!({
            "would_lead": status.role != Role::Learner && reachable >= needed,
            "replicas_reachable": reachable,
            "replicas_needed": needed,
            "durable_lsn": status.durable_lsn,
            "commit_lsn": status.commit_lsn,
            "warning": loss_warning(&status),
        });
        Response::Json(report.to_string())
    }
}

/// The warning about the records that a promotion of this node may truncate.
fn loss_warning(status: &Status) -> String {
    match status.leader {
        Some(leader) if leader == status.node_id => "this node is already the leader".to_owned(),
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
