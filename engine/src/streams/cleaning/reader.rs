//! Reads the records of a stream for a pass of the cleaner, and finds out why any record is
//! missing.
//!
//! A hole is a range of sequence numbers whose records were removed by key or aborted. A loss is
//! what a repair has discarded; an operator has to accept it.
//!
//! Invariant PASS-READER-1. A pass skips only holes, committed trims and accepted losses. Another
//! replica or a backup may still have any other record, which would outlive its tombstone.
//! Tests: `a_pass_first_trims_what_the_log_has_dropped`, `a_pass_waits_for_a_trim_in_flight`.

use std::ops::Range;

use super::removal::Removal;
use super::{CleaningStep, cannot_remove};
use crate::Lsn;
use crate::error::ReadError;
use crate::read::Records;
use crate::streams::batch::StreamRecord;
use crate::streams::error::StreamError;
use crate::streams::operation::Operation;
use crate::streams::reading::StreamRecords;
use crate::streams::reading::lookup::BatchRecords;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::table::Stream;

/// What comes next in a stream.
pub(super) enum Item {
    Record(StreamRecord),
    /// A committed trim has removed these records.
    Trimmed(Range<u64>),
    /// A repair has discarded these records.
    Lost(Range<u64>),
    /// The reader can go on only after this step.
    Blocked(CleaningStep),
    End,
}

/// A position in the committed records of a stream.
#[derive(Debug)]
pub(super) struct PassReader {
    unread: Range<u64>,
    /// A lower bound for the LSN of the next record.
    next_lsn_min: Lsn,
    records: Option<StreamRecords>,
}

impl PassReader {
    pub(super) fn new(sequences: Range<u64>) -> PassReader {
        PassReader { unread: sequences, next_lsn_min: Lsn::NONE, records: None }
    }

    pub(super) fn next_item(
        &mut self,
        streams: &ReplicaStreams,
        removal: &Removal,
    ) -> Result<Item, StreamError> {
        if self.unread.is_empty() {
            return Ok(Item::End);
        }
        let stream = removal.stream();
        let result = self.read(streams, stream);
        if !matches!(&result, Ok(Some(record)) if record.sequence == self.unread.start) {
            self.unread.start = stream.holes().next_kept(self.unread.start);
        }
        match result {
            _ if self.unread.is_empty() => Ok(Item::End),
            Ok(Some(record)) if record.sequence == self.unread.start => {
                self.unread.start += 1;
                self.next_lsn_min = record.record.lsn;
                Ok(Item::Record(record))
            }
            Ok(_) => Err(self.missing_record()),
            Err(StreamError::OutOfRange { range, .. }) => {
                self.records = None;
                self.cross_gap(streams, removal, range.start)
            }
            Err(error) => Err(error),
        }
    }

    fn read(
        &mut self,
        streams: &ReplicaStreams,
        stream: &Stream,
    ) -> Result<Option<StreamRecord>, StreamError> {
        if let Some(records) = &mut self.records {
            return records.next_record();
        }
        let start = stream.holes().next_kept(self.unread.start);
        let mut records = streams.read_identified(&stream.name, stream.id, start)?.unmetered();
        records.end_before(self.unread.end);
        self.records.insert(records).next_record()
    }

    /// Finds out why the records before `end` cannot be read.
    fn cross_gap(
        &mut self,
        streams: &ReplicaStreams,
        removal: &Removal,
        end: u64,
    ) -> Result<Item, StreamError> {
        if let Some(item) = self.cross_front(streams, removal)? {
            return Ok(item);
        }
        let stream = removal.stream();
        if end <= self.unread.start {
            // A trim may have ended in the hole before the next record.
            streams.read_identified(&stream.name, stream.id, self.unread.start)?.next_record()?;
            return Ok(Item::Blocked(CleaningStep::Worked));
        }
        if self.find_in_log(streams, stream)?.is_some_and(|sequence| sequence < end) {
            return Err(self.missing_record());
        }
        // Retention may have dropped the records during the search.
        let item = self.cross_front(streams, removal)?;
        Ok(item.unwrap_or_else(|| Item::Lost(self.skip_to(end))))
    }

    /// Handles records that are missing at the start of the stream. Skips those of a committed
    /// trim, waits for an uncommitted one, and proposes a trim for those that the log's retention
    /// has dropped. `None` if the stream still begins at or before the reader's position.
    fn cross_front(
        &mut self,
        streams: &ReplicaStreams,
        removal: &Removal,
    ) -> Result<Option<Item>, StreamError> {
        let id = removal.stream().id;
        let mut live = streams.streams.lock();
        let committed_lsn = streams.committed_lsn();
        streams.confirm_leadership(&mut live);
        let pending_start = live.table.find_by_id(id).map_or(0, |stream| stream.first_sequence);
        let Some(committed) = live.table.streams_before(&[id], committed_lsn).pop() else {
            return Ok(Some(Item::Blocked(CleaningStep::Cancelled)));
        };
        drop(live);
        if committed.first_sequence > self.unread.start {
            return Ok(Some(Item::Trimmed(self.skip_to(committed.first_sequence))));
        }
        if pending_start > self.unread.start {
            return Ok(Some(Item::Blocked(CleaningStep::AwaitCommit)));
        }

        let retained = streams.streams.retained(&committed)?;
        if retained.first_sequence <= self.unread.start {
            return Ok(None);
        }
        let trim = removal.expected().propose(Operation::Trim {
            stream: committed.name.to_string(),
            first_sequence: retained.first_sequence,
            first_lsn: committed.first_lsn.get(),
        });
        Ok(Some(Item::Blocked(CleaningStep::Submit(trim.due()))))
    }

    /// The sequence number of the next unread record, found by scanning the log without the index.
    /// A wrong index must not make a record count as lost.
    fn find_in_log(
        &self,
        streams: &ReplicaStreams,
        stream: &Stream,
    ) -> Result<Option<u64>, ReadError> {
        let view = streams.streams.view();
        let start_lsn = self.next_lsn_min.max(stream.first_lsn).max(view.oldest_lsn());
        let mut batches = Records::with_cold(view.clone(), start_lsn..Lsn::MAX)?;
        while batches.next_lsn() < stream.records_end() {
            match batches.next_batch() {
                Ok(Some((header, batch))) => {
                    let records = BatchRecords::of(&header, &batch, stream.id)?.records;
                    let next = records.iter().map(|record| record.sequence).find(|sequence| {
                        *sequence >= self.unread.start && !stream.holes().contains(*sequence)
                    });
                    if next.is_some() {
                        return Ok(next);
                    }
                }
                Ok(None) => break,
                Err(ReadError::Lost { range }) => {
                    batches = Records::with_cold(view.clone(), range.end..Lsn::MAX)?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    fn skip_to(&mut self, sequence: u64) -> Range<u64> {
        let skipped = self.unread.start..sequence.min(self.unread.end);
        self.unread.start = skipped.end;
        skipped
    }

    fn missing_record(&self) -> StreamError {
        let sequence = self.unread.start;
        cannot_remove(format!("the index has not led to offset {sequence}. Run `cairnlog verify`"))
    }
}
