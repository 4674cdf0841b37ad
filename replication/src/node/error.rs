//! Why a server stops, and why a request to its log fails.

use cairnlog_engine::streams::StreamError;
use cairnlog_engine::{AppendError, OpenError};

use super::requests::json;
use crate::driver::storage::StorageError;
use crate::transport::TransportError;
use crate::wire::request::{Failure, Outcome, Reason, Response};
use crate::wire::streams::StreamRefusal;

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

    /// The error to report if a background task has ended unexpectedly without returning an error.
    pub(super) fn task_ended() -> ServerError {
        ServerError::Storage(StorageError::Append(AppendError::Closed))
    }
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
