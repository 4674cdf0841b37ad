//! Corrects the responses that version 0.1.0 leaders give to stream appends. Responses from newer
//! leaders pass through unchanged.

use cairnlog_engine::streams::{StreamAppend, StreamError, StreamPlace};

use super::error::ClientError;
use super::handle::Client;
use super::streams::AppendedToStreams;
use crate::wire::request::Outcome;

/// In the response to a retry, an older leader has no positions for the parts without records. This
/// fills in what the parts themselves prove.
pub(super) fn fill_missing_positions(
    appends: &[StreamAppend<'_>],
    appended: &mut AppendedToStreams,
) {
    for (append, position) in appends.iter().zip(&mut appended.places) {
        if append.record_bytes().is_empty() && *position == StreamPlace::default() {
            *position = append.proven_place();
        }
    }
}

impl Client {
    /// Replaces a refusal that an older leader gives for the wrong reason.
    pub(super) async fn correct_refusal(
        &self,
        appends: &[StreamAppend<'_>],
        error: ClientError,
    ) -> ClientError {
        match error {
            ClientError::Stream(StreamError::Number { expected: 0, .. }) => {
                Box::pin(self.verify_unknown_producer(appends, error)).await
            }
            error => error,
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
