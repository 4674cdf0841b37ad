//! Serves clients that copy the log to a backup.
//!
//! Bounds: a response takes memory as a long response to a read does; see `memory`.

use std::sync::Arc;

use bytes::Bytes;

use super::memory::Client;
use super::session::send_last_response;
use crate::backup::part_of;
use crate::node::{Log, failure};
use crate::transport::{LaneSender, TransportError};
use crate::wire::request::{CopyPart, Outcome, Reason, Response};

/// Memory for a response. Most are 1 MiB long, and one with a long record is read for one client at
/// a time.
const RESPONSE_BYTES: usize = 2 << 20;

/// Sends a part of the log.
pub(super) async fn serve(
    log: &Arc<Log>,
    client: &Arc<Client>,
    part: CopyPart,
    sender: &mut LaneSender,
) -> Result<(), TransportError> {
    let budget = client.long_response_budget(RESPONSE_BYTES).await;
    let now_ms = log.site.peers.clocks.now_ms();
    let response = match log.in_thread(move |log| part_of(log.storage(), part, now_ms)).await {
        Ok(Ok(part)) => Response::Copied(part.map(Bytes::from)),
        Ok(Err(error)) => {
            Response::Failed(failure(Outcome::Retryable, Reason::Storage, error.to_string()))
        }
        Err(failure) => Response::Failed(failure),
    };
    client.unless_idle(budget.holds, send_last_response(sender, &response)).await
}
