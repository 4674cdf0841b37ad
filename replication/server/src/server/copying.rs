//! Serves clients that copy the log to a backup.
//!
//! Bounds: each response reserves memory from the server's response budget; see `memory`.

use std::sync::Arc;

use bytes::Bytes;
use cairnlog_engine::format::version::{
    LEVEL_COMPACTION, LEVEL_LOGS, LEVEL_PRODUCER_BATCHES, LEVEL_TRANSACTIONS,
};
use cairnlog_engine::streams::ReplicaStreams;

use super::memory::Client;
use super::session::respond;
use crate::backup::serve_copy_request;
use crate::node::{Log, failure};
use crate::traffic::StartedRequests;
use crate::transport::{LaneSender, TransportError};
use crate::wire::envelopes::RecordForm;
use crate::wire::messages::Response;
use crate::wire::request::{CopyPart, Outcome, Reason};

/// Memory reserved for a response. A response is usually about 1 MiB, and longer only if it
/// contains a long record.
const RESPONSE_BYTES: usize = 2 << 20;

/// The highest format level that is copied to a client which states none.
pub(super) fn level_for(form: RecordForm) -> u8 {
    match form {
        RecordForm::Body => LEVEL_LOGS,
        RecordForm::Whole => LEVEL_PRODUCER_BATCHES,
    }
}

/// Sends the requested `part` of the log to a client that supports the levels up to `level_max`.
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
        let content = if level >= LEVEL_TRANSACTIONS {
            "Kafka's transactions (format level 9)"
        } else if level > LEVEL_PRODUCER_BATCHES {
            "compaction by key, erased keys or restored offsets (format level 8)"
        } else if level == LEVEL_PRODUCER_BATCHES {
            "the state of Kafka's producers or consumers (format level 7)"
        } else if level == LEVEL_COMPACTION {
            "compacted records (format level 6)"
        } else {
            "records with keys, headers or timestamps (format level 5)"
        };
        let text = format!(
            "this log has {content}, which this version of `backup` cannot copy: upgrade the \
             program"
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

#[cfg(test)]
mod tests {
    use cairnlog_engine::format::version::LEVEL_SKIPS;

    use super::{RecordForm, level_for};

    #[test]
    fn a_client_that_states_no_level_gets_no_holes() {
        for form in [RecordForm::Body, RecordForm::Whole] {
            assert!(level_for(form) < LEVEL_SKIPS);
        }
    }
}
