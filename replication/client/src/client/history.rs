//! Asks servers for the history of their log, so that a reader never continues in another one.
//!
//! A restore, a rollback or a forced promotion starts a new lineage, in which new records may get
//! the LSNs of removed ones. A return to a disk snapshot does the same in a new epoch. The history
//! of a log lists its lineages and its newest epochs, and where each begins.
//!
//! A reader remembers the history in which it has read, and compares it with that of each server to
//! which it moves. A server that lags, or that a forced promotion has left behind, may differ too.
//! So only the leader's history ends a read.

use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_protocol::epoch_list::EpochList;
use cairnlog_protocol::history::History;
use tokio::time::Instant;

use super::cluster::Cluster;
use super::error::ClientError;
use super::handle::Client;
use super::retry::Idempotence;
use super::streams::decode_json;
use crate::wire::history::ResumeOffset;
use crate::wire::json::JsonRequest;
use crate::wire::messages::Request;

impl Cluster {
    /// The history of the log on one server.
    pub(super) async fn history_of(
        &self,
        server: &str,
        deadline: Instant,
    ) -> Result<History, ClientError> {
        let request = Request::json(JsonRequest::History { needs_leader: false });
        let response = self.request(server, &request, deadline).await;
        response.and_then(decode_json).map_err(ClientError::into_not_done)
    }

    /// The history of the log on the leader.
    async fn history_of_leader(self: &Arc<Self>) -> Result<History, ClientError> {
        let request = Request::json(JsonRequest::History { needs_leader: true });
        let response = self.request_from_leader(&request, Idempotence::Idempotent, decode_json);
        response.await.map_err(ClientError::into_not_done)
    }

    /// The epochs of the log on one server.
    pub(super) async fn epochs_of(
        &self,
        server: &str,
        deadline: Instant,
    ) -> Result<EpochList, ClientError> {
        let request = Request::json(JsonRequest::Epochs { needs_leader: false });
        let response = self.request(server, &request, deadline).await;
        response.and_then(decode_json).map_err(ClientError::into_not_done)
    }

    /// The epochs of the log on the leader.
    pub(super) async fn epochs_of_leader(self: &Arc<Self>) -> Result<EpochList, ClientError> {
        let request = Request::json(JsonRequest::Epochs { needs_leader: true });
        let response = self.request_from_leader(&request, Idempotence::Idempotent, decode_json);
        response.await.map_err(ClientError::into_not_done)
    }

    /// Where the log diverges from the history `seen`, in which a reader has read up to `next_lsn`.
    /// `None` if the reader can continue.
    pub(super) async fn divergence_at_leader(
        self: &Arc<Self>,
        seen: &History,
        next_lsn: Lsn,
    ) -> Result<Option<Lsn>, ClientError> {
        Ok(self.history_of_leader().await?.divergence_from(seen, next_lsn))
    }

    /// Asks the leader for the offset at which the reader of a stream resumes, after the history
    /// has changed at `wanted.divergence_lsn`.
    pub(super) async fn resume_offset(
        self: &Arc<Self>,
        wanted: ResumeOffset,
    ) -> Result<u64, ClientError> {
        let request = Request::json(JsonRequest::ResumeOffset(wanted));
        self.request_from_leader(&request, Idempotence::Idempotent, decode_json).await
    }
}

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// The history of the log on the leader.
    pub async fn history(&self) -> Result<History, ClientError> {
        self.cluster.history_of_leader().await
    }

    /// The epochs of the log on the leader.
    pub async fn epochs(&self) -> Result<EpochList, ClientError> {
        self.cluster.epochs_of_leader().await
    }

    /// The offset at which the reader of a stream in this client's log resumes, after the history
    /// has changed at `wanted.divergence_lsn`.
    pub async fn resume_offset(&self, wanted: ResumeOffset) -> Result<u64, ClientError> {
        self.cluster.resume_offset(wanted).await
    }

    /// A counter that rises whenever the client learns of a new lineage. The client does so before
    /// it sends a request to a server of that lineage.
    pub fn lineage_changes(&self) -> u64 {
        *self.cluster.subscribe_to_lineages().borrow()
    }
}

/// The retryable error for a server that lacks records which the reader has returned. Another
/// server may have them: only the leader's history ends a read.
pub fn server_lacks_history() -> ClientError {
    ClientError::retryable(
        "the server does not have the records that were read before: it lags, or a failover, a \
         restore, a rollback or a forced promotion has left it behind",
    )
}
