//! Why a server stops, and why a request to its log fails.

use cairnlog_client::transport::TransportError;
use cairnlog_client::wire::messages::Response;
use cairnlog_client::wire::request::{Failure, Outcome, Reason};
use cairnlog_client::wire::streams::StreamRefusal;
use cairnlog_datadir::storage_error::StorageError;
use cairnlog_engine::errors::{AppendError, OpenError};
use cairnlog_engine::streams::StreamError;

use super::config::ServerConfig;
use super::requests::json;

/// Why a server did not start or had to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// A setting is invalid or contradicts another one.
    #[error("{0}")]
    Config(String),
    /// The log cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The address cannot be used, or the certificates are invalid.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The storage failed. Check the disk, then start the server again.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The system cannot provide a thread or random numbers.
    #[error("the operating system could not provide a resource: {0}")]
    System(#[from] std::io::Error),
}

impl ServerError {
    /// Whether the storage failed: records in flight may or may not have been stored.
    #[must_use]
    pub fn is_storage(&self) -> bool {
        matches!(self, ServerError::Storage(_))
    }

    /// The text of the error. For a damaged log, also the next step.
    pub(crate) fn with_next_step(&self, config: &ServerConfig) -> String {
        let ServerError::Open(error) = self else { return self.to_string() };
        match rejoin_advice(error, config) {
            Some(advice) => format!("{error}; {advice}"),
            None if is_damage(error) => format!(
                "{error}; `cairnlog repair --dir {}` shows what can be repaired",
                config.directory.display()
            ),
            None => error.to_string(),
        }
    }

    /// The error to report if a background task has ended unexpectedly without returning an error.
    pub(super) fn task_ended() -> ServerError {
        ServerError::Storage(StorageError::Append(AppendError::Closed))
    }
}

/// The next step for a node of a cluster whose log is too damaged to open. `None` for other errors,
/// and for a single server.
#[must_use]
pub fn rejoin_advice(error: &OpenError, config: &ServerConfig) -> Option<String> {
    (is_damage(error) && config.has_other_replicas()).then(|| {
        format!(
            "if the other nodes have a leader, no repair is needed: move {} aside and start this \
             node with an empty directory, so that it copies the log and rejoins as a new disk does",
            config.directory.display()
        )
    })
}

fn is_damage(error: &OpenError) -> bool {
    matches!(error, OpenError::Damaged { .. } | OpenError::Superblock { .. })
}

/// Why a request about streams has no result.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// This node cannot serve the request.
    Failed(Failure),
    /// The state of a stream rules the request out: for example, the stream was deleted.
    Refused(StreamError),
}

impl From<Failure> for RequestError {
    fn from(failure: Failure) -> RequestError {
        RequestError::Failed(failure)
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Failure {
        match error {
            RequestError::Failed(failure) => failure,
            RequestError::Refused(refusal) => {
                failure(Outcome::Final, Reason::Storage, refusal.to_string())
            }
        }
    }
}

impl From<RequestError> for Response {
    fn from(error: RequestError) -> Response {
        match error {
            RequestError::Failed(failure) => Response::Failed(failure),
            RequestError::Refused(refusal) => {
                Response::StreamRefused(json(&StreamRefusal::from(refusal.shortened())))
            }
        }
    }
}

pub(crate) fn failure(outcome: Outcome, reason: Reason, text: impl Into<String>) -> Failure {
    Failure { outcome, reason, text: text.into() }
}
