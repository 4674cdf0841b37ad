//! What a node does only for the nodes and clients of release 0.1.5, so that a cluster can upgrade
//! from that release node by node, and go back to it. Delete this file when [`VERSION_MIN`] rises.
//!
//! These parts of other files go with it: the empty sets in `peers::roster::storing`, the fields
//! `KafkaGroups::older_nodes` and `NodeErasure::reports_backups`, the check of a claim's stream in
//! `Client::claim`, and the fallbacks for `PreviewTopic` in Kafka's `operator` and in `topic`.

use std::sync::Arc;

use cairnlog_client::wire::json::JsonBody;
use cairnlog_client::wire::messages::Response;
use cairnlog_client::wire::streams::{Claim, ClaimOptions};
use cairnlog_client::wire::version::{VERSION_MIN, old_client_refusal};
use cairnlog_protocol::node_id::NodeId;
use serde::Deserialize;

use super::Log;
use super::error::RequestError;
use super::peers::Peers;
use super::requests::json;

/// The names of the facts (see `peers::facts`) by which a node tells 0.1.5 what it supports. While
/// a peer does not report them, 0.1.5 pages no backup, and omits the history from event IDs and the
/// epoch from offsets.
const ABILITIES: [&str; 3] = ["backup_pages", "checks_history", "checks_epochs"];

/// The facts that 0.1.5 expects of a current node.
pub(super) fn expected_facts() -> [(String, String); 3] {
    ABILITIES.map(|name| (name.to_owned(), "yes".to_owned()))
}

/// The peers that run 0.1.5. As leaders, they do not drain: they do not pause their appends so that
/// a follower that requests the leadership can catch up.
pub(super) fn nodes_without_drain(peers: &Peers) -> Vec<NodeId> {
    let older = peers.versions().into_iter().filter(|(_, version)| *version == VERSION_MIN);
    older.map(|(node, _)| node).collect()
}

/// Whether a peer accepts a request to compact without its backup. 0.1.5 would refuse it.
pub(super) fn can_skip_backup(peers: &Peers, node: NodeId) -> bool {
    peers.versions().get(&node).is_some_and(|version| *version > VERSION_MIN)
}

/// Whether a peer runs 0.1.5, which knows no tiering.
pub(super) fn runs_previous_release(peers: &Peers, node: NodeId) -> bool {
    peers.versions().get(&node) == Some(&VERSION_MIN)
}

/// An older form of `TakeClaim`, `RenewClaim` or `ListPage`. After any final error of one of those,
/// a client of 0.1.5 retries with the older form, and reports the error of that retry. So the node
/// serves the older form too, in order to return the real error again.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ResentRequest {
    Claim { wanted: ClaimOptions, wait_ms: u64 },
    KeepClaim(Claim, u64),
    List { prefix: String, after: Option<String>, max: usize },
}

impl ResentRequest {
    /// `None` for any other request.
    pub(crate) fn of(body: &JsonBody) -> Option<ResentRequest> {
        if body.request().is_some() {
            return None;
        }
        serde_json::from_str(body.text()).ok()
    }

    pub(crate) async fn serve(self, log: &Arc<Log>) -> Response {
        // Boxed, because the future would otherwise add its size to the task of every lane.
        Box::pin(self.try_serve(log)).await.unwrap_or_else(Response::from)
    }

    async fn try_serve(self, log: &Arc<Log>) -> Result<Response, RequestError> {
        match self {
            ResentRequest::Claim { wanted, wait_ms } => {
                let held = log.claim_for_client(wanted, wait_ms).await?;
                Ok(Response::Json(json(&held.map(Claim::from))))
            }
            ResentRequest::KeepClaim(claim, seconds) => {
                let is_held = log.work_queues.keep_claim(log, claim, seconds).await?;
                Ok(Response::Json(json(&is_held)))
            }
            ResentRequest::List { prefix, after, max } => {
                log.list_page(prefix, after, max).await?;
                // Without an error, a client of 0.1.5 would not have sent this request.
                Err(old_client_refusal().into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts are those that 0.1.5 sends.
    #[test]
    fn resent_requests_are_recognized() {
        let claim = concat!(
            r#"{"claim":{"wanted":{"consumer":"c","prefix":"a/","is_stream":false,"#,
            r#""limit":1000,"seconds":30},"wait_ms":5}}"#
        );
        let keep_claim = concat!(
            r#"{"keep_claim":[{"stream":"a","id":"a-3","consumer":"","from":0,"to":4,"#,
            r#""first":0,"attempt":0,"last_lsn":0},6]}"#
        );
        let list = r#"{"list":{"prefix":"","after":null,"max":7}}"#;
        let parse = |text: &str| ResentRequest::of(&JsonBody::parse(text.to_owned()));
        assert!(matches!(parse(claim), Some(ResentRequest::Claim { wait_ms: 5, .. })));
        assert!(matches!(parse(keep_claim), Some(ResentRequest::KeepClaim(_, 6))));
        assert!(matches!(parse(list), Some(ResentRequest::List { max: 7, .. })));
        assert_eq!(parse(r#"{"read":{"stream":"a"}}"#), None);
    }
}
