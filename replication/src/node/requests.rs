//! Maps the requests of clients about streams and claims to the operations of the log, and their
//! results to JSON. `server` serves the requests that have several responses.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::Epoch;
use cairnlog_engine::streams::{ReplicaStreams, StreamUse};

use super::error::RequestError;
use super::read::cursor::check_id;
use super::{Log, failure};
use crate::wire::claims::{ClaimRequest, HeldClaim};
use crate::wire::envelopes::TimestampRequest;
use crate::wire::request::{Outcome, Reason, Response};
use crate::wire::streams::{Claim, ClaimOptions, StreamRequest};

pub(crate) fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("strings and numbers always serialize")
}

impl Log {
    /// Serves a request about streams. Fails unless this node is the leader.
    pub(crate) async fn respond_about_streams(
        self: &Arc<Self>,
        request: StreamRequest,
    ) -> Result<Response, RequestError> {
        let text = match request {
            StreamRequest::Info { stream } => {
                json(&self.describe_stream(&stream, StreamUse::Look).await?)
            }
            StreamRequest::Look { stream, kind } => {
                json(&self.describe_stream(&stream, kind).await?)
            }
            StreamRequest::List { prefix, after, max } => {
                self.list_in_one_response(prefix, after, max).await?
            }
            StreamRequest::CommitLsn { uses } => json(&self.confirmed_commit(&uses).await?),
            StreamRequest::LogConsumers => {
                let consumers = self.leader_view(ReplicaStreams::log_consumers).await?;
                json(&consumers.unwrap_or_default())
            }
            StreamRequest::Expires => {
                let expires = self.leader_view(ReplicaStreams::expires).await?;
                // A log without streams reports that expiry is active.
                json(&expires.unwrap_or(true))
            }
            StreamRequest::Logs => {
                let logs = self.committed_logs().await?;
                json(&(&*logs.list, logs.is_newest))
            }
            StreamRequest::Claim { wanted, wait_ms } => {
                json(&self.claim_for_client(wanted, wait_ms).await?)
            }
            StreamRequest::KeepClaim(claim, seconds) => {
                json(&self.keep_claim(claim, seconds).await?)
            }
            StreamRequest::OpenClaims(stream) => json(&self.open_claims(stream).await?),
            // `server` handles these requests itself, so they are invalid here.
            StreamRequest::Read(_)
            | StreamRequest::WatchCommits
            | StreamRequest::AddLogs(_)
            | StreamRequest::SetLog(_) => {
                let text = "protocol error: the client sent a request on the wrong kind of QUIC \
                            stream";
                return Err(failure(Outcome::Final, Reason::Invalid, text).into());
            }
        };
        Ok(Response::Json(text))
    }

    /// Serves a request of a client or node that supports the holders of claims.
    pub(crate) async fn respond_about_claims(
        self: &Arc<Self>,
        request: ClaimRequest,
    ) -> Result<Response, RequestError> {
        let text = match request {
            ClaimRequest::TakeClaim { wanted, wait_ms } => {
                let claim = self.claim_for_client(wanted, wait_ms).await?;
                json(&claim.map(HeldClaim::from))
            }
            ClaimRequest::RenewClaim { held, seconds } => {
                json(&self.keep_claim(held.into(), seconds).await?)
            }
            ClaimRequest::PassClaims { epoch, skip } => {
                json(&self.pass_claims(Epoch::new(epoch), skip).await?)
            }
        };
        Ok(Response::Json(text))
    }

    /// Serves a search by stream time. Fails unless this node is the leader.
    pub(crate) async fn respond_about_timestamps(
        self: &Arc<Self>,
        request: TimestampRequest,
    ) -> Result<Response, RequestError> {
        let TimestampRequest::SequenceAtTimestamp { stream, id, timestamp } = request;
        // This fails if the stream does not exist, and waits until its records are committed.
        self.describe_stream(&stream, StreamUse::Look).await?;
        let search = self.with_streams(move |streams| {
            let sequence = streams.sequence_at_timestamp(&stream, timestamp);
            check_id(streams, &stream, id)?;
            sequence
        });
        match search.await {
            Ok(sequence) => Ok(Response::Json(json(&sequence))),
            Err(RequestError::Refused(error)) => Err(self.committed_refusal(error).await),
            Err(error) => Err(error),
        }
    }

    /// Grants a claim without its records. The client reads the records itself, from any node.
    async fn claim_for_client(
        self: &Arc<Self>,
        wanted: ClaimOptions,
        wait_ms: u64,
    ) -> Result<Option<Claim>, RequestError> {
        let grant = self.claim(wanted, Duration::from_millis(wait_ms), None).await?;
        Ok(grant.map(|grant| grant.claim))
    }
}
