//! Decides whether this node serves an operation from its own copy of a log, or forwards it.
//!
//! Invariants
//!  ROUTE-1. Every operation of the API gets its log or its client from [`route`].
//!  ROUTE-2. A leader serves its own claims, descriptions and lists without a connection.
//!      Test: `a_claim_on_the_leader_opens_no_connection` in tests/node_streams/receipts.rs.
//!
//! Bounds: an operation is retried for [`DEADLINE`], and ends after [`OPERATION_MAX`].

use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{StreamError, StreamInfo};
use tokio::time::{Instant, sleep, timeout};

use crate::client::error::ClientError;
use crate::client::handle::Client;
use crate::node::error::RequestError;
use crate::node::{LocalNode, Log};
use crate::server::node_client::DEADLINE;
use crate::wire::request::Outcome;

/// The longest time of an operation. It is longer than [`DEADLINE`], so it ends only operations
/// that wait for the disk of this node or for a quorum.
pub(super) const OPERATION_MAX: Duration = Duration::from_secs(12);
/// The pause before a leader retries an operation that its own log has refused.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// What an operation needs of this node to run here.
#[derive(Clone, Copy, Debug)]
pub(super) enum Need<'a> {
    /// This node leads the log.
    Leadership,
    /// This node has a copy of the log, which may lag.
    Copy,
    /// The copy has streams. It may lag.
    Streams,
    /// All records before this LSN are committed in the copy.
    RecordsBefore(Lsn),
    /// The copy has the acknowledged record with this LSN.
    Record(Lsn),
    /// The copy has all records of this description, which another node may have made.
    Stream(&'a StreamInfo),
}

/// Where an operation runs.
pub(super) enum Route<'a> {
    /// On the copy of this node.
    Local(&'a Arc<Log>),
    /// On another node. The client sends reads of records to any node that has them, and everything
    /// else to the leader.
    Remote(&'a Client),
}

/// Decides where an operation runs.
pub(super) fn route<'a>(node: &'a Arc<LocalNode>, need: Need<'_>) -> Route<'a> {
    match node.log() {
        Some(log) if need.is_met_by(log) => Route::Local(log),
        _ => Route::Remote(node.client()),
    }
}

impl Need<'_> {
    fn is_met_by(self, log: &Log) -> bool {
        match self {
            Need::Leadership => log.leads(),
            Need::Copy => true,
            Need::Streams => log.has_streams(),
            Need::RecordsBefore(lsn) => log.committed_lsn() >= lsn,
            Need::Record(lsn) => log.leads() || log.committed_lsn() > lsn,
            Need::Stream(info) => {
                // The id is the LSN at which the stream was created. It may have no records.
                let newest_lsn = info.last_lsn.max(info.id);
                log.has_streams() && log.committed_lsn() > newest_lsn
            }
        }
    }
}

/// Retries an operation that a leader runs on its own log, as a client would retry it.
pub(super) struct LocalRetry {
    deadline: Instant,
}

impl LocalRetry {
    pub(super) fn start() -> LocalRetry {
        LocalRetry { deadline: Instant::now() + DEADLINE }
    }

    /// Returns the result of an attempt if that ends the operation. `None`: the caller must route
    /// the operation again.
    pub(super) async fn conclude<T>(
        &self,
        log: &Log,
        attempt: Result<T, impl Into<ClientError>>,
    ) -> Option<Result<T, ClientError>> {
        let error = match attempt.map_err(Into::into) {
            Err(error) if error.outcome() == Outcome::Retryable => error,
            result => return Some(result),
        };
        if log.leads() {
            if Instant::now() + RETRY_PAUSE > self.deadline {
                return Some(Err(error));
            }
            sleep(RETRY_PAUSE).await;
        }
        None
    }
}

/// Ends an operation that stores nothing after [`OPERATION_MAX`].
pub(super) async fn with_time_limit<T>(
    operation: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    timeout(OPERATION_MAX, operation).await.unwrap_or_else(|_| {
        let text = format!("no quorum answers for {} s", OPERATION_MAX.as_secs());
        Err(ClientError::retryable(text))
    })
}

/// Converts an error about a stream that a log once had. If the log lacks the stream now, it was
/// deleted: a stream of the same name in another log is another stream.
pub(super) fn missing_as_deleted(error: ClientError) -> ClientError {
    match error {
        ClientError::Stream(StreamError::Unknown(name) | StreamError::InLog { name, .. }) => {
            ClientError::Stream(StreamError::Deleted(name))
        }
        error => error,
    }
}

impl From<RequestError> for ClientError {
    fn from(error: RequestError) -> ClientError {
        match error {
            RequestError::Failed(failure) => failure.into(),
            RequestError::Refused(error) => ClientError::Stream(error),
        }
    }
}
