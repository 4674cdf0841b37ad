//! Queries of the table of streams that leave out uncommitted records. A leader uses them to answer
//! while it holds records that it cannot commit.
//!
//! As with other queries, a result is final once all records below its LSN are committed. That LSN
//! is beyond the commit LSN only if the result depends on a change that cannot be left out.

use super::{PAGE_BYTES, ReplicaStreams};
use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::table::{ConsumerFilter, ConsumerInfo, StreamInfo, StreamPage, StreamTable};

impl ReplicaStreams {
    /// Like [`ReplicaStreams::info_with`], as of the commit LSN.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::info`].
    pub fn committed_info(
        &self,
        name: &str,
        consumers: &ConsumerFilter,
    ) -> (Result<StreamInfo, StreamError>, Lsn) {
        let live = self.streams.lock();
        let committed_lsn = self.streams.committed_lsn();
        let found = live.table.find(name).and_then(|stream| {
            let committed = live.table.streams_before(&[stream.id], committed_lsn).pop();
            committed.ok_or_else(|| StreamError::Unknown(name.to_owned()))
        });
        let stream = match found {
            Ok(stream) => stream,
            Err(error) => {
                let deleted_lsn = live.table.deletions_end_lsn(|deleted| deleted == name);
                return (Err(error), deleted_lsn.max(live.table.metadata_end_lsn()));
            }
        };
        drop(live);
        (self.streams.retained(&stream).map(|stream| stream.describe(consumers)), committed_lsn)
    }

    /// Like [`ReplicaStreams::list_page`], as of the commit LSN.
    ///
    /// # Errors
    /// The index of streams cannot be read.
    pub fn committed_page(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<(StreamPage, Lsn), StreamError> {
        let live = self.streams.lock();
        let committed_lsn = self.streams.committed_lsn();
        let mut page = StreamPage::default();
        let mut ids = Vec::new();
        let mut bytes = 0;
        let listed = live.table.list(prefix, after, usize::MAX);
        for stream in listed.filter(|stream| stream.id < committed_lsn).take(max) {
            if bytes >= PAGE_BYTES {
                page.is_partial = true;
                break;
            }
            bytes += stream.listing_bytes(&ConsumerFilter::All);
            ids.push(stream.id);
        }
        let mut streams = live.table.streams_before(&ids, committed_lsn);
        let lsn = live.table.deletions_end_lsn(|name| name.starts_with(prefix));
        drop(live);

        streams.sort_by(|one, other| one.name.cmp(&other.name));
        for stream in &streams {
            page.streams.push(self.streams.retained(stream)?.describe(&ConsumerFilter::All));
        }
        Ok((page, lsn))
    }

    /// Like [`ReplicaStreams::log_consumers`], as of the commit LSN.
    #[must_use]
    pub fn committed_log_consumers(&self) -> (Vec<ConsumerInfo>, Lsn) {
        let first_lsn = self.log.oldest_lsn();
        let live = self.streams.lock();
        let committed_lsn = self.streams.committed_lsn();
        (live.table.log_consumers_before(first_lsn, committed_lsn), committed_lsn)
    }

    /// Adjusts a trim that would end at `sequence`. If a committed hole or lost records reach up to
    /// there, returns their start, and otherwise `sequence`.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::sequence_at_time`].
    pub fn trim_point_before(&self, stream: &str, sequence: u64) -> Result<u64, StreamError> {
        self.streams.trim_point_before(&self.streams.readable_stream(stream)?, sequence)
    }

    /// The list of logs and the state of expiry are final once the records below this LSN are.
    #[must_use]
    pub fn metadata_end_lsn(&self) -> Lsn {
        self.streams.with_table(StreamTable::metadata_end_lsn)
    }

    /// All deletions and trims in the table are below this LSN.
    #[must_use]
    pub fn removals_end_lsn(&self) -> Lsn {
        self.streams.with_table(|table| table.removal_lsn().next().min(table.end_lsn()))
    }
}
