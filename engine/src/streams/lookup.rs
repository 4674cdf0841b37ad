//! Finds the records of one stream by sequence number, LSN or time. The index points to batches,
//! which are then read to get the records.
//!
//! Terms:
//! - The *table* is the in-memory state of all streams: their names, sequence numbers, settings and
//!   consumers.
//! - The *id* of a stream is the LSN of the record that created the stream.
//! - A *branch* is a stream that starts with the records of another stream, its *source*, without
//!   copying them.
//! - An *extent* is a range of a branch's records that were all appended to the same stream: to the
//!   branch itself or to one of its ancestors.
//! - A *view* is the source that a reader reads from: the open log, or a snapshot of its directory.
//!
//! Threads: any. These calls may read the disk, so the table must not be locked.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use super::batch::for_each_record;
use super::error::StreamError;
use super::index::{BatchAddress, Entry, Key, Query};
use super::missed::MissedRecord;
use super::reading::StreamRecord;
use super::shared::Streams;
use super::table::Stream;
use crate::error::{IoFailure, ReadError};
use crate::format::batch::BatchHeader;
use crate::read::View;
use crate::record::BatchBytes;
use crate::segment::batches::read_batch;
use crate::{Lsn, LsnRange};

/// How long a client of a replica waits for the index. After a restore, the index is locked while
/// it is rebuilt from the whole log.
const INDEX_WAIT: Duration = Duration::from_secs(1);
/// If the first attempt finds the index damaged, the second attempt rebuilds it.
const SEARCH_ATTEMPTS: usize = 2;

/// The records of one stream in one batch.
pub(super) struct BatchRecords {
    pub(super) records: VecDeque<StreamRecord>,
    /// The LSN after the last record of the batch.
    pub(super) end_lsn: Lsn,
}

impl BatchRecords {
    pub(super) fn of(
        header: &BatchHeader,
        batch: &BatchBytes,
        stream_id: Lsn,
    ) -> Result<BatchRecords, ReadError> {
        let mut records = VecDeque::new();
        for_each_record(
            header,
            batch,
            |id| (id == stream_id).then_some(()),
            |(), record| records.push_back(record),
        )?;
        Ok(BatchRecords { records, end_lsn: header.end_lsn() })
    }
}

impl Streams {
    /// Runs [`Index::find`](super::index::Index::find) on an index that is up to date.
    pub(super) fn search_index(&self, query: &Query) -> Result<Vec<Entry>, StreamError> {
        let view = self.view();
        let mut index = match &view {
            // On a server, time out instead of blocking. The client retries, and meanwhile its
            // memory budget is free for other clients.
            View::Live(shared) if shared.config.is_replica => {
                self.index.try_lock_for(INDEX_WAIT).ok_or_else(|| {
                    index_error(
                        ErrorKind::TimedOut,
                        "the index is being rebuilt from the log: try again",
                    )
                })?
            }
            _ => self.index.lock(),
        };

        for _ in 0..SEARCH_ATTEMPTS {
            if index.end_lsn() < query.lsns.end {
                // Extend the index to the commit LSN and not only to the end of the query, which
                // may lie inside a batch. Only whole batches are indexed.
                self.extend_index(&mut index, &view, self.committed_lsn())?;
            }
            match index.find(query) {
                Ok(entries) => return Ok(entries),
                // A file is damaged. The next attempt rebuilds the index from the log.
                Err(_) => index.restart(view.first_lsn()),
            }
        }
        Err(index_error(ErrorKind::Other, "the index is still corrupt after it was rebuilt"))
    }

    /// A copy of the stream's state, trimmed to the records that retention has not yet dropped.
    pub(super) fn retained(&self, stream: &Stream) -> Result<Stream, StreamError> {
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

    /// The sequence number of the first record of a stream at or after `lsn`. If there is none,
    /// the number that the next record gets.
    pub(super) fn sequence_at(&self, stream: &Stream, lsn: Lsn) -> Result<u64, StreamError> {
        for extent in stream.extents() {
            // The record is in the last batch that begins at or before the LSN, or in the next one.
            let entries = self.search_index(&Query {
                stream_id: extent.stream_id,
                key: Key::Lsn(lsn),
                lsns: self.committed_range(stream),
                entries_max: 2,
            })?;

            // The index may point to segments that retention has dropped.
            let first_lsn = self.view().first_lsn().get();
            for entry in entries.iter().filter(|entry| entry.lsn >= first_lsn) {
                let Some(sequence) = self.first_sequence_from(entry, lsn)? else {
                    continue;
                };
                if sequence < extent.end_sequence {
                    return Ok(sequence.max(stream.first_sequence));
                }
                // The stream has branched off before this record, so try its next extent.
                break;
            }
        }
        Ok(stream.next_sequence)
    }

    /// The number of the first record at or after `lsn` among those that an entry points to.
    fn first_sequence_from(&self, entry: &Entry, lsn: Lsn) -> Result<Option<u64>, ReadError> {
        if entry.lsn >= lsn.get() {
            // The batch would not tell: compaction may have removed the record.
            return Ok(Some(entry.sequence));
        }
        let records = self.read_records(Lsn::new(entry.stream_id), entry)?.records;
        Ok(records.iter().find(|record| record.record.lsn >= lsn).map(|record| record.sequence))
    }

    /// Like [`Streams::sequence_at`], for a time in milliseconds since 1970.
    pub(super) fn sequence_at_time(
        self: &Arc<Self>,
        name: &str,
        time_ms: u64,
    ) -> Result<u64, StreamError> {
        let stream = self.stream(name)?;
        let view = self.view();
        let lsn = view.lsn_at_time(time_ms)?;
        let sequence = self.sequence_at(&stream, lsn)?;
        if sequence > stream.first_sequence && lsn < view.horizon_lsn()? {
            // The search has stepped over any record that compaction has wrongly removed.
            self.check_not_missing(name, sequence - 1)?;
        }
        Ok(sequence)
    }

    /// The LSN of a committed record. `None` if the stream does not have the record.
    pub(super) fn lsn_of_record(
        &self,
        stream: &Stream,
        sequence: u64,
    ) -> Result<Option<Lsn>, StreamError> {
        if sequence.checked_add(1) == Some(stream.next_sequence) {
            // This is the newest record, whose LSN the table stores, so no index lookup is needed.
            return Ok((stream.last_lsn > Lsn::NONE).then_some(stream.last_lsn));
        }
        if !stream.sequences().contains(&sequence) {
            return Ok(None);
        }

        let first_lsn = self.view().first_lsn().get();
        let origin_id = stream.origin_id_of(sequence);
        let lsn_in = |batch: BatchRecords| {
            let record = batch.records.iter().find(|record| record.sequence == sequence);
            record.map(|record| record.record.lsn)
        };
        let is_committed = stream.records_end() <= self.committed_lsn();
        let lsn = match self.entry_of(stream, sequence)? {
            Some(entry) if entry.lsn < first_lsn => return Ok(None),
            Some(entry) => lsn_in(self.read_records(origin_id, &entry)?),
            None => None,
        };
        if lsn.is_some() || !is_committed {
            return Ok(lsn);
        }

        let (name, lsns) = (&*stream.name, stream.first_lsn..stream.records_end());
        let missed = MissedRecord { name, stream_id: stream.id, origin_id, sequence, lsns };
        match self.find_missed(&missed) {
            // The record was trimmed or deleted meanwhile.
            Err(error) if error.is_refusal() => Ok(None),
            found => Ok(found?.and_then(lsn_in)),
        }
    }

    /// A lower bound for the LSN of a record: the start of its batch if the index has an entry for
    /// it, and otherwise the start of the stream.
    pub(super) fn batch_lsn_of(&self, stream: &Stream, sequence: u64) -> Result<Lsn, StreamError> {
        let entry = self.entry_of(stream, sequence)?;
        Ok(entry.map_or(stream.first_lsn, |entry| Lsn::new(entry.lsn)))
    }

    /// Reads the records of a stream in the batch that an index entry points to.
    pub(super) fn read_records(
        &self,
        stream_id: Lsn,
        entry: &Entry,
    ) -> Result<BatchRecords, ReadError> {
        let (header, batch) = self.read_batch(entry.into())?;
        BatchRecords::of(&header, &batch, stream_id)
    }

    /// The index entry for the batch that contains the record `sequence`.
    fn entry_of(&self, stream: &Stream, sequence: u64) -> Result<Option<Entry>, StreamError> {
        let entries = self.search_index(&Query {
            stream_id: stream.origin_id_of(sequence),
            key: Key::Sequence(sequence),
            lsns: self.committed_range(stream),
            entries_max: 1,
        })?;
        Ok(entries.first().copied())
    }

    /// The LSN range that contains the stream's committed records.
    fn committed_range(&self, stream: &Stream) -> LsnRange {
        stream.first_lsn..self.committed_lsn().min(stream.records_end())
    }

    /// Reads a batch from the cache of the newest batches, or else from its segment.
    pub(super) fn read_batch(
        &self,
        address: BatchAddress,
    ) -> Result<(BatchHeader, BatchBytes), ReadError> {
        let view = self.view();
        let BatchAddress { lsn, offset } = address;
        if let View::Live(shared) = &view
            && let Some(cached) = shared.tail_cache.find(lsn)
        {
            let header = BatchHeader::decode(&cached.bytes).expect("a cached batch was verified");
            return Ok((header, BatchBytes::Hot(cached.bytes)));
        }

        let segments = view.segments();
        let Some(segment) = segments.find(lsn) else {
            return Err(ReadError::OutOfRange { lsn, range: view.range() });
        };
        let load_index = || segments.index(&segment, view.disk()).ok().flatten();
        read_batch(view.disk(), &segment, view.read_mode(), load_index, lsn, offset)
    }
}

fn index_error(kind: ErrorKind, reason: &'static str) -> StreamError {
    IoFailure::new("read", "the stream index", io::Error::new(kind, reason)).into()
}
