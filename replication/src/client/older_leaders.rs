//! Corrects what leaders of version 0.1.0 answer to appends to streams. The answers of newer
//! leaders pass unchanged.

use cairnlog_engine::streams::{StreamAppend, StreamError, StreamPlace};

use super::error::ClientError;
use super::handle::Client;
use super::streams::AppendedToStreams;
use crate::wire::request::Outcome;

impl Client {
    /// The answer to an append to this log, as a newer leader would give it.
    pub(super) async fn corrected(
        &self,
        appends: &[StreamAppend<'_>],
        answer: Result<AppendedToStreams, ClientError>,
    ) -> Result<AppendedToStreams, ClientError> {
        match answer {
            Ok(mut appended) => {
                // The answer to a retry has no places for the parts without records.
                for (append, place) in appends.iter().zip(&mut appended.places) {
                    if append.record_bytes().is_empty() && *place == StreamPlace::default() {
                        *place = append.proven_place();
                    }
                }
                Ok(appended)
            }
            Err(refusal @ ClientError::Stream(StreamError::Number { expected: 0, .. })) => {
                Err(Box::pin(self.unless_elsewhere(appends, refusal)).await)
            }
            Err(error) => Err(error),
        }
    }

    /// The leader also calls a producer unknown if another log has the stream.
    async fn unless_elsewhere(
        &self,
        appends: &[StreamAppend<'_>],
        refusal: ClientError,
    ) -> ClientError {
        let Some(stream) = appends.iter().find_map(StreamAppend::stream_name) else {
            return refusal;
        };
        match self.info_here(stream).await {
            Err(elsewhere @ ClientError::Stream(StreamError::InLog { .. })) => elsewhere,
            // The refusal may be wrong, and the producer would give up after it.
            Err(error) if error.outcome() == Outcome::Retryable => error,
            _ => refusal,
        }
    }
}
