//! The requests that a node sends to other nodes as their client. `server` implements them with the
//! network client, so that `node` does not depend on that client.

use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;

use cairnlog_client::status::report::Status;
use cairnlog_client::wire::claims::ClaimsPage;
use cairnlog_client::wire::json::JsonRequest;
use cairnlog_client::wire::request::Outcome;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamError;

use super::LocalNode;

/// The response to a request to another node.
pub(crate) type Reply<'a, T> = Pin<Box<dyn Future<Output = Result<T, RemoteError>> + Send + 'a>>;

/// Sends requests about the log of `node`, which is the node that owns this object.
pub(crate) trait OtherNodes: Any + Send + Sync {
    /// Succeeds if the leader has this stream. The request does not postpone the expiry of an idle
    /// stream.
    fn find_stream<'a>(&self, node: &'a Arc<LocalNode>, stream: &'a str) -> Reply<'a, ()>;

    /// The status of the node at this address, as JSON.
    fn status_of<'a>(&self, node: &'a Arc<LocalNode>, address: &'a str) -> Reply<'a, String>;

    /// Fetches a page of the claims that the node at this address granted before `epoch`, omitting
    /// the first `skip` claims.
    fn fetch_claims<'a>(
        &self,
        node: &'a Arc<LocalNode>,
        address: &'a str,
        epoch: Epoch,
        skip: usize,
    ) -> Reply<'a, ClaimsPage>;

    /// Sends a request about its own files to the node at this address.
    fn request<'a>(
        &self,
        node: &'a Arc<LocalNode>,
        address: &'a str,
        request: JsonRequest,
    ) -> Reply<'a, serde_json::Value>;
}

/// Why a request to another node has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoteError {
    /// A stream refuses the request.
    #[error("{0}")]
    Refused(StreamError),
    /// The other node cannot serve the request, or does not respond.
    #[error("{text}")]
    Failed { outcome: Outcome, text: String },
}

impl RemoteError {
    /// Whether a retry would fail again.
    pub(super) fn is_final(&self) -> bool {
        match self {
            RemoteError::Refused(_) => true,
            RemoteError::Failed { outcome, .. } => *outcome == Outcome::Final,
        }
    }
}

impl LocalNode {
    /// The disk space that this node would need to replicate the log of the node at `address`.
    /// `None` if that node has no replica, and [`UNKNOWN_BYTES`](super::UNKNOWN_BYTES) if it does
    /// not know the size.
    ///
    /// # Errors
    /// The node does not respond with a status.
    pub(crate) async fn copied_bytes(
        self: &Arc<Self>,
        address: &str,
    ) -> Result<Option<u64>, RemoteError> {
        let status = self.other_nodes().status_of(self, address).await?;
        let status = Status::from_json(&status).map_err(|error| RemoteError::Failed {
            outcome: Outcome::Retryable,
            text: format!("the node's status is invalid: {error}"),
        })?;
        // If this node packs (compresses) segments, the packed size is enough: when space is short,
        // copying waits for packing. Packing runs only if the scrub does.
        let engine = &self.context.config.engine;
        let packs = (engine.pack || engine.packs_by_default) && engine.scrub_bytes_per_second > 0;
        let bytes = if packs { status.file_bytes() } else { status.unpacked_file_bytes() };

        // A log that is not open reports no id, but does report the size of its files.
        let has_replica = bytes > 0 || status.log_id.is_some();
        Ok(has_replica.then_some(bytes))
    }
}
