//! Corrects the responses that version 0.1.0 leaders give to stream appends. Responses from newer
//! leaders pass through unchanged.

use cairnlog_engine::streams::{StreamAppend, StreamError, StreamPlace};

use super::error::ClientError;
use super::handle::Client;
use super::streams::AppendedToStreams;
use crate::wire::request::Outcome;

impl Client {
    /// The result of an append to this log, as a newer leader would report it.
    pub(super) async fn correct_older_leader(
        &self,
        appends: &[StreamAppend<'_>],
        result: Result<AppendedToStreams, ClientError>,
    ) -> Result<AppendedToStreams, ClientError> {
        match result {
            Ok(mut appended) => {
                // The response to a retry has no positions for the parts without records.
                for (append, position) in appends.iter().zip(&mut appended.places) {
                    if append.record_bytes().is_empty() && *position == StreamPlace::default() {
                        *position = append.proven_place();
                    }
                }
                Ok(appended)
            }
            Err(refusal @ ClientError::Stream(StreamError::Number { expected: 0, .. })) => {
                Err(Box::pin(self.verify_unknown_producer(appends, refusal)).await)
            }
            Err(error) => Err(error),
        }
    }

    /// An older leader also reports a producer as unknown if the stream lives in another log. In
    /// that case, returns the redirect to that log instead of `refusal`, the original error.
    async fn verify_unknown_producer(
        &self,
        appends: &[StreamAppend<'_>],
        refusal: ClientError,
    ) -> ClientError {
        let Some(stream) = appends.iter().find_map(StreamAppend::stream_name) else {
            return refusal;
        };
        match self.stream_info_in_this_log(stream).await {
            Err(redirect @ ClientError::Stream(StreamError::InLog { .. })) => redirect,
            // The check failed, so the refusal may still be wrong. Return the retryable error,
            // because the refusal is final and would make the producer give up.
            Err(error) if error.outcome() == Outcome::Retryable => error,
            _ => refusal,
        }
    }
}
