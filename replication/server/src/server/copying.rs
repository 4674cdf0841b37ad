//! Serves clients that copy the log to a backup.
//!
//! Bounds: each response reserves memory from the server's response budget; see `memory`.

use std::sync::Arc;

use bytes::Bytes;
use cairnlog_backup::serve_copy_request;
use cairnlog_client::transport::{LaneSender, TransportError};
use cairnlog_client::wire::messages::Response;
use cairnlog_client::wire::request::{CopyPart, Outcome, Reason};
use cairnlog_engine::streams::server::ReplicaStreams;

use super::memory::Client;
use super::session::respond;
use crate::node::{Log, failure};
use crate::traffic::StartedRequests;

/// Memory reserved for a response. A response is usually about 1 MiB, and longer only if it
/// contains a long record.
const RESPONSE_BYTES: usize = 2 << 20;

/// Sends the requested `part` of the log. Refuses a client that cannot read the log's format on
/// disk: `level_max` is the highest format level that it supports.
pub(super) async fn serve(
    log: &Arc<Log>,
    client: &Arc<Client>,
    part: CopyPart,
    level_max: u8,
    started: StartedRequests,
    sender: &mut LaneSender,
) -> Result<(), TransportError> {
    let level = ReplicaStreams::format_level(log.replica());
    if level > level_max {
        let text = format!(
            "this log has format level {level}, which this version of `backup` cannot copy: \
             upgrade the program"
        );
        let refusal = Response::Failed(failure(Outcome::Final, Reason::Invalid, text));
        return respond(client, started, sender, &refusal).await;
    }

    let budget = client.long_response_budget(RESPONSE_BYTES).await;
    let now_ms = log.context.peers.clocks.now_ms();
    let served =
        log.run_blocking(move |log| serve_copy_request(log.storage().served(), part, now_ms));
    let response = match served.await {
        Ok(Ok(part)) => Response::Copied(part.map(Bytes::from)),
        Ok(Err(error)) => {
            Response::Failed(failure(Outcome::Retryable, Reason::Storage, error.to_string()))
        }
        Err(failure) => Response::Failed(failure),
    };
    client.transfer_or_evict(budget.holds, respond(client, started, sender, &response)).await
}
