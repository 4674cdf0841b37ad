//! Reads the response to a status request.

use super::error::ClientError;
use crate::status::report::Status;

/// Parses the JSON that a server has sent.
///
/// # Errors
/// It is not a status.
pub fn parse_status(text: &str) -> Result<Status, ClientError> {
    Status::from_json(text)
        .map_err(|error| ClientError::retryable(format!("the server's status is invalid: {error}")))
}
