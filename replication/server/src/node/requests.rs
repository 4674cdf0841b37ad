//! Adapts operations of the log to the JSON requests of clients. These handlers fail unless
//! this node is the leader. `server/session.rs` maps each request to its handler.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::wire::claims::HeldClaim;
use cairnlog_client::wire::erasure::NAMES_MAX;
use cairnlog_client::wire::request::Failure;
use cairnlog_client::wire::streams::ClaimOptions;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::ConsumerInfo;
use cairnlog_engine::streams::server::{ConsumerFilter, ReplicaStreams, StreamUse};

use super::error::RequestError;
use super::read::cursor::check_id;
use super::{ColdReads, Log};

pub(crate) fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("strings and numbers always serialize")
}

impl Log {
    /// The consumers of the whole log.
    pub(crate) async fn log_consumers(self: &Arc<Self>) -> Result<Vec<ConsumerInfo>, Failure> {
        let consumers = if self.handle.is_ahead_of_capacity() {
            self.leader_view(ReplicaStreams::committed_log_consumers).await?
        } else {
            self.leader_view(ReplicaStreams::log_consumers).await?
        };
        Ok(consumers.unwrap_or_default())
    }

    /// Whether expiry is in effect. A restore or a truncation pauses it until an operator resumes
    /// it.
    pub(crate) async fn streams_expire(self: &Arc<Self>) -> Result<bool, Failure> {
        let expires = self.metadata_view(|streams| streams.expires().0).await?;
        Ok(expires.unwrap_or_else(|| !self.age_limit.is_paused()))
    }

    /// The sequence number of the first record of a stream whose timestamp is at least `timestamp`.
    /// Fails unless the stream has this `id`.
    pub(crate) async fn search_stream_time(
        self: &Arc<Self>,
        stream: String,
        id: Lsn,
        timestamp: u64,
    ) -> Result<u64, RequestError> {
        // This fails if the stream does not exist, and waits until its records are committed.
        self.describe_stream(&stream, StreamUse::Look, ConsumerFilter::None).await?;
        let search = ColdReads::search(self, move |streams| {
            let sequence = streams.sequence_at_timestamp(&stream, timestamp);
            check_id(streams, &stream, id)?;
            sequence
        });
        match search.await {
            Ok(sequence) => Ok(sequence),
            Err(RequestError::Refused(error)) => Err(self.committed_refusal(error).await),
            Err(error) => Err(error),
        }
    }

    /// On the leader: the names of the branches that still use records of this deleted stream, or
    /// with `None` of any deleted stream. A branch is a stream that begins with another one's
    /// records.
    pub(crate) async fn branches_keeping(
        self: &Arc<Self>,
        stream: Option<String>,
    ) -> Result<Vec<String>, Failure> {
        let names = self.leader_view(move |streams| match &stream {
            Some(stream) => streams.branches_keeping(stream, NAMES_MAX),
            None => streams.branches_keeping_any(NAMES_MAX),
        });
        Ok(names.await?.unwrap_or_default())
    }

    /// Grants a claim without its records. The client reads the records itself, from any node.
    pub(crate) async fn claim_for_client(
        self: &Arc<Self>,
        wanted: ClaimOptions,
        wait_ms: u64,
    ) -> Result<Option<HeldClaim>, RequestError> {
        let grant =
            self.work_queues.claim(self, wanted, Duration::from_millis(wait_ms), None).await?;
        Ok(grant.map(|grant| grant.claim.into()))
    }
}
