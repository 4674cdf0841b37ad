//! Queries over all streams whose names begin with a prefix: finding the streams with records that
//! a consumer has not processed, and reading the records of all these streams in log order.
//! Released names call such a prefix a *folder*.

mod missing;
mod read;
mod stable;

use std::sync::Arc;

use self::read::{Page, PrefixRead};
use crate::format::batch::RecordPlace;
use crate::format::consumer::is_name;
use crate::format::envelope::Envelope;
use crate::record::{BatchBytes, Record};
use crate::streams::batch::StreamRecord;
use crate::streams::error::StreamError;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::table::StreamTable;
use crate::{Epoch, Lsn};

/// The name of a stream, and a record of that stream.
type FolderRecord = (Arc<str>, StreamRecord);

/// # For servers
///
/// These methods may change in any release.
impl StreamRecord {
    /// Builds a stream record from fields received from another node. Copies `bytes`.
    #[must_use]
    pub fn copied(sequence: u64, lsn: Lsn, epoch: Epoch, time_ms: u64, bytes: &[u8]) -> Self {
        let batch = BatchBytes::Read(bytes.into());
        let place = RecordPlace::filling(0, bytes.len());
        StreamRecord { sequence, record: Record { lsn, epoch, time_ms, batch, place } }
    }

    /// Gives a [copied](StreamRecord::copied) record its envelope.
    #[must_use]
    pub fn with_envelope(mut self, envelope: Envelope<'_>) -> Self {
        if !envelope.is_empty() {
            let stored = [envelope.encoded(), self.record.bytes()].concat();
            self.record.place = RecordPlace::filling(envelope.encoded().len(), self.len());
            self.record.batch = BatchBytes::Read(stored.into());
        }
        self
    }
}

impl ReplicaStreams {
    /// All records below this LSN were applied to the table. On a leader, the newest of them may
    /// not be committed.
    #[must_use]
    pub fn table_lsn(&self) -> Lsn {
        self.streams.with_table(StreamTable::end_lsn)
    }

    /// Scans up to `max` streams in the order of their names, for those with records that
    /// `consumer` has not processed. `names` is the pair `(prefix, after)`: the scan covers the
    /// names that start with `prefix` and sort after `after`.
    ///
    /// Returns the streams with work, and the name after which the next scan continues. That name
    /// is `None` if the scan has reached the end.
    #[must_use]
    pub fn with_work(
        &self,
        consumer: &str,
        names: (&str, Option<&str>),
        max: usize,
    ) -> (Vec<Arc<str>>, Option<Arc<str>>) {
        let (prefix, after) = names;
        let first_lsn = self.streams.view().oldest_lsn();
        let live = self.streams.lock();

        let mut with_work = Vec::new();
        let mut continue_after = None;
        for (index, stream) in live.table.list(prefix, after, max).enumerate() {
            if stream.last_lsn >= first_lsn && stream.has_work(consumer) {
                with_work.push(Arc::clone(&stream.name));
            }
            if index + 1 == max {
                continue_after = Some(Arc::clone(&stream.name));
            }
        }
        (with_work, continue_after)
    }

    /// Checks the name of a consumer.
    ///
    /// # Errors
    /// [`StreamError::Client`].
    pub fn check_consumer(name: &str) -> Result<(), StreamError> {
        if is_name(name) { Ok(()) } else { Err(StreamError::Client(name.to_owned())) }
    }

    /// The name of the stream with this id.
    #[must_use]
    pub fn name_of(&self, id: Lsn) -> Option<Arc<str>> {
        self.streams.with_table(|table| table.find_by_id(id).map(|stream| Arc::clone(&stream.name)))
    }

    /// The claim id that [`StreamAppend::claimed`](crate::streams::StreamAppend::claimed) expects
    /// for the stream with this id.
    #[must_use]
    pub fn claim_id(&self, id: Lsn) -> String {
        self.streams.with_table(|table| table.claim_id(id))
    }

    /// Reads the committed records of all streams whose names begin with `prefix`, from `from_lsn`
    /// on. `limits` is the maximum number of records, and of bytes. The first record is returned
    /// even if it exceeds the byte limit. Also returns the LSN for the next call, which may be
    /// before the end of the log. The index of streams lets the call skip unrelated batches.
    ///
    /// # Errors
    /// The log cannot be read, or compaction has removed a live record of the prefix.
    pub fn read_folder(
        &self,
        prefix: &str,
        from_lsn: Lsn,
        limits: (usize, usize),
    ) -> Result<(Vec<FolderRecord>, Lsn), StreamError> {
        self.follow()?;
        let view = self.streams.view();
        // Stop at the table's end: later records may belong to streams that it does not know yet.
        let end_lsn = self.streams.committed_lsn().min(self.table_lsn());
        // `Lsn::NONE` marks a new reader, which begins with the oldest record. Any other reader
        // gets an error if retention has removed its next record.
        let from_lsn = if from_lsn == Lsn::NONE { view.oldest_lsn() } else { from_lsn };
        if from_lsn >= end_lsn {
            return Ok((Vec::new(), from_lsn));
        }

        let (records_max, bytes_max) = limits;
        let page = Page::new(from_lsn, records_max, bytes_max);
        let (mut records, next_lsn) =
            PrefixRead::new(&self.streams, prefix, page, end_lsn).finish()?;
        let next_lsn =
            missing::end_of_page(&self.streams, prefix, &(from_lsn..next_lsn), &records)?;
        records.retain(|(_, record)| record.record.lsn < next_lsn);
        Ok((records, next_lsn))
    }
}

#[cfg(test)]
mod tests;
