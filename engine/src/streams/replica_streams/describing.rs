//! Describes one stream, as the table has it.

use super::ReplicaStreams;
use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::table::{ConsumerFilter, StreamInfo};

impl ReplicaStreams {
    /// Describes a stream. The result is final once all records below the LSN are committed.
    ///
    /// # Errors
    /// [`StreamError::Unknown`] or [`StreamError::Deleted`].
    pub fn info(&self, stream: &str) -> (Result<StreamInfo, StreamError>, Lsn) {
        self.info_with(stream, &ConsumerFilter::All)
    }

    /// Like [`ReplicaStreams::info`], with only the selected consumers.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::info`].
    pub fn info_with(
        &self,
        stream: &str,
        consumers: &ConsumerFilter,
    ) -> (Result<StreamInfo, StreamError>, Lsn) {
        let (mut result, lsn) = self.streams.info(stream, consumers);
        if let Ok(info) = &mut result {
            info.overruled =
                self.streams.with_table(|table| self.overruled(table.find(stream).ok()?));
        }
        (result, lsn)
    }

    /// Describes a stream without its consumers and notes, which is several times as fast.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::info`].
    pub fn brief_info(&self, stream: &str) -> Result<StreamInfo, StreamError> {
        let oldest_lsn = self.streams.view().oldest_lsn();
        let found = self.streams.inspect_if_retained(stream, oldest_lsn, |stream| {
            let mut info = stream.describe_without_notes(&ConsumerFilter::None);
            info.overruled = self.overruled(stream);
            Some(info)
        });
        if let Some(info) = found {
            return Ok(info);
        }
        let mut info = self.info_with(stream, &ConsumerFilter::None).0?;
        info.options.notes.clear();
        Ok(info)
    }
}
