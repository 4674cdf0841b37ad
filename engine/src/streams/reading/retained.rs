//! Finds where a stream begins after the log's retention has dropped its oldest records.

use crate::streams::error::StreamError;
use crate::streams::shared::Streams;
use crate::streams::table::Stream;

impl Streams {
    /// A clone of the stream's state, trimmed to the records that retention has not yet dropped.
    pub(in crate::streams) fn retained(&self, stream: &Stream) -> Result<Stream, StreamError> {
        let first_lsn = self.view().first_lsn();
        let mut stream = stream.clone();
        if stream.first_lsn < first_lsn && !stream.sequences().is_empty() {
            let first_sequence = if stream.last_lsn < first_lsn {
                stream.next_sequence
            } else {
                self.sequence_at(&stream, first_lsn)?
            };
            stream.trim(first_sequence, first_lsn);
        }
        Ok(stream)
    }
}
