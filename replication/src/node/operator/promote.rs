//! The request `promote`.
//!
//! Owns the request to the node, and the warning about records that may be lost. The protocol
//! decides whether the node leads: it needs a vote quorum, so that no committed record is lost.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::json;
use tokio::sync::oneshot;

use crate::driver::handle::Event;
use crate::node::{Log, failure};
use crate::protocol::members::vote_quorum;
use crate::wire::request::{Outcome, Reason, Response};

/// A candidate leads or gives up within this time.
const ANSWER_MAX: Duration = Duration::from_secs(15);

impl Log {
    /// Makes this node campaign, or with `dry_run` only predicts the result.
    pub(crate) async fn promote(&self, dry_run: bool) -> Response {
        if dry_run {
            return Response::Json(self.predict().to_string());
        }
        let (asked, answered) = oneshot::channel();
        self.handle.tell(Event::Stand(asked));
        match tokio::time::timeout(ANSWER_MAX, answered).await {
            Ok(Ok(Ok(epoch))) => {
                self.promoted_epoch.store(epoch.get(), Ordering::Relaxed);
                Response::Json(json!({ "leads": true, "epoch": epoch.get() }).to_string())
            }
            Ok(Ok(Err(because))) => {
                Response::Json(json!({ "leads": false, "because": because }).to_string())
            }
            // The event loop has ended, or a later request has replaced this one.
            Ok(Err(_)) | Err(_) => {
                let text = "the result is unknown: ask for the status of this node";
                Response::Failed(failure(Outcome::Unknown, Reason::TimedOut, text))
            }
        }
    }

    /// Whether an operator chose this leader.
    pub(crate) fn is_promoted(&self) -> bool {
        self.led().is_some_and(|epoch| epoch.get() == self.promoted_epoch.load(Ordering::Relaxed))
    }

    /// The expected result of a promotion, as far as this node knows.
    fn predict(&self) -> serde_json::Value {
        let status = self.status();
        let seen = self.protocol_status();
        let connected = seen.connected.iter().filter(|node| seen.members.contains(node)).count();
        let nodes = seen.members.len().max(1);
        let needed = vote_quorum(nodes);
        let would_lead = status.role.name() != "learner" && connected + 1 >= needed;
        let warning = match status.leader {
            Some(leader) if leader == status.node_id => "this node leads already".to_owned(),
            Some(leader) => format!(
                "records behind LSN {} leave the log if node {leader} acknowledged them at `local` or `buffered` and \
                 has not sent them yet. Only node {leader} knows how many. It keeps them in a fork when it returns. \
                 Records acknowledged at `quorum` or `all` are safe",
                status.durable_lsn
            ),
            None => "records leave the log if an earlier leader acknowledged them at `local` or `buffered`, and none of \
                     the voting replicas has them. Records acknowledged at `quorum` or `all` are safe"
                .to_owned(),
        };
        json!({
            "would_lead": would_lead,
            "replicas_reachable": connected + 1,
            "replicas_needed": needed,
            "durable_lsn": status.durable_lsn,
            "commit_lsn": status.commit_lsn,
            "warning": warning,
        })
    }
}
