//! Decides whether this node serves an operation from its own replica of a log, or forwards it.
//!
//! Invariants
//!  ROUTE-1. [`local_log`] decides for every operation of the API whether it runs on this node.
//!      [`route`] also returns the client for an operation that does not.
//!  ROUTE-2. A leader serves its own claims, descriptions and lists without a connection.
//!      Test: `a_claim_on_the_leader_opens_no_connection` in tests/node_streams/receipts.rs.
//!
//! Bounds: an operation is retried for [`DEADLINE`], and times out after [`OPERATION_TIMEOUT`].

use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::handle::Client;
use cairnlog_client::wire::request::Outcome;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{StreamError, StreamInfo};
use tokio::time::{Instant, sleep, timeout};

use crate::node::error::RequestError;
use crate::node::{LocalNode, Log};
use crate::server::node_client::DEADLINE;

/// The timeout of an operation. It is longer than [`DEADLINE`], at which retries stop, so it only
/// affects operations that are stuck waiting for the local disk or for a quorum.
pub(super) const OPERATION_TIMEOUT: Duration = Duration::from_secs(12);
/// The pause before a leader retries an operation that its own log has refused.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The first pause of [`LocalRetry::with_backoff`]. The network client starts with the same pause.
const BACKOFF_MIN: Duration = Duration::from_millis(20);

/// The condition under which an operation can run on this node. A follower that is
/// [stuck](Log::cannot_follow) does not meet `Streams`, `RecordsBefore` or `Stream`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Need<'a> {
    /// This node leads the log.
    Leadership,
    /// This node has a replica of the log, which may lag.
    Replica,
    /// The log stores named streams, according to the local replica, which may lag.
    Streams,
    /// All records before this LSN are committed in the replica.
    RecordsBefore(Lsn),
    /// The replica has the acknowledged record with this LSN.
    Record(Lsn),
    /// The replica has every record and hole that this `StreamInfo` covers. The `StreamInfo` may
    /// come from another node.
    Stream(&'a StreamInfo),
}

/// Where an operation runs.
pub(super) enum Route<'a> {
    /// On this node's replica of the log.
    Local(&'a Arc<Log>),
    /// On another node. The client sends reads of records to any node that has them, and everything
    /// else to the leader.
    Remote(&'a Client),
}

/// Decides where an operation runs.
pub(super) fn route<'a>(node: &'a Arc<LocalNode>, need: Need<'_>) -> Route<'a> {
    match local_log(node, need) {
        Some(log) => Route::Local(log),
        None => Route::Remote(node.client()),
    }
}

/// This node's replica of the log, if it meets `need`. Use this instead of [`route`] unless the
/// client is needed: getting the client takes locks.
pub(super) fn local_log<'a>(node: &'a LocalNode, need: Need<'_>) -> Option<&'a Arc<Log>> {
    node.log().filter(|log| need.is_met_by(log))
}

impl Need<'_> {
    fn is_met_by(self, log: &Log) -> bool {
        match self {
            Need::Leadership => log.leads(),
            Need::Replica => true,
            Need::Streams => log.has_streams() && !log.cannot_follow(),
            Need::RecordsBefore(lsn) => log.committed_lsn() >= lsn && !log.cannot_follow(),
            Need::Record(lsn) => log.leads() || log.committed_lsn() > lsn,
            Need::Stream(info) => {
                log.has_streams() && log.committed_lsn() > needed_lsn(info) && !log.cannot_follow()
            }
        }
    }
}

/// The LSN that a replica must have committed to agree with a description. The id is the LSN at
/// which the stream was created, and covers a stream without records. The revision covers later
/// removals by key or by an abort, which leave holes in the sequence numbers.
pub(super) fn needed_lsn(info: &StreamInfo) -> Lsn {
    info.last_lsn.max(info.id).max(info.revision)
}

/// Retries an operation that a leader runs on its own log, as a client would retry it.
pub(super) struct LocalRetry {
    deadline: Instant,
    next_pause: Duration,
}

impl LocalRetry {
    /// Every pause lasts [`RETRY_PAUSE`].
    pub(super) fn start() -> LocalRetry {
        LocalRetry { deadline: Instant::now() + DEADLINE, next_pause: RETRY_PAUSE }
    }

    /// The pauses double from [`BACKOFF_MIN`] to [`RETRY_PAUSE`]. This suits claims, which a new
    /// leader refuses only until it has fetched the claims of the previous leader.
    pub(super) fn with_backoff() -> LocalRetry {
        LocalRetry { next_pause: BACKOFF_MIN, ..LocalRetry::start() }
    }

    fn advance_backoff(&mut self) -> Duration {
        let pause = self.next_pause;
        self.next_pause = RETRY_PAUSE.min(2 * pause);
        pause
    }

    /// Returns the result of `attempt` if it is a success or a non-retryable error, or if the
    /// deadline is reached. Otherwise returns `None`, and the caller must route the operation
    /// again. If this node still leads, sleeps before it returns `None`.
    pub(super) async fn finish_or_back_off<T>(
        &mut self,
        log: &Log,
        attempt: Result<T, impl Into<ClientError>>,
    ) -> Option<Result<T, ClientError>> {
        let error = match attempt.map_err(Into::into) {
            Err(error) if error.outcome() == Outcome::Retryable => error,
            result => return Some(result),
        };
        if log.leads() {
            let pause = self.advance_backoff();
            if Instant::now() + pause > self.deadline {
                return Some(Err(error));
            }
            sleep(pause).await;
        }
        None
    }
}

/// Times out an operation that stores nothing, and is thus safe to retry, after
/// [`OPERATION_TIMEOUT`].
pub(super) async fn with_time_limit<T>(
    operation: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    timeout(OPERATION_TIMEOUT, operation).await.unwrap_or_else(|_| {
        let text = format!(
            "timed out after {} s: the leader or a majority of the nodes may be unavailable",
            OPERATION_TIMEOUT.as_secs()
        );
        Err(ClientError::retryable(text))
    })
}

/// Turns "unknown stream" and "stream is in another log" into "deleted". Use it for a stream that
/// is known to have existed in this log: a stream with the same name in another log is unrelated.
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

#[cfg(test)]
mod tests {
    use super::*;

    fn first_pauses_ms(mut retry: LocalRetry) -> [u128; 6] {
        std::array::from_fn(|_| retry.advance_backoff().as_millis())
    }

    #[tokio::test]
    async fn a_backoff_begins_with_short_pauses() {
        assert_eq!(first_pauses_ms(LocalRetry::with_backoff()), [20, 40, 80, 160, 200, 200]);
        assert_eq!(first_pauses_ms(LocalRetry::start()), [200; 6]);
    }
}
