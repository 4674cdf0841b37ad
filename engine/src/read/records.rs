//! Iterates over the durable records of an open log or a [`LogReader`](crate::LogReader).
//!
//! Bounds: memory for one batch, one expanded bundle, and the buffers of the cursor that reads the
//! segment. An async reader also holds the batches that were read ahead.

mod read_ahead;

use std::collections::VecDeque;

use super::view::View;
use crate::cold::ColdBatch;
use crate::error::{Corruption, ReadError};
use crate::format::batch::{RecordPlace, producer_runs};
use crate::format::stream_runs::{RecordOrigin, origins_of};
use crate::format::version::Fault;
use crate::format::{BatchHeader, ProducerRun};
use crate::record::{BatchBytes, BatchRecords};
use crate::segment::batches::Cursor;
use crate::{Epoch, Lsn, LsnRange, Record, RecordRef};

/// The records of a range, in LSN order. Records that compaction has removed are an error, unless
/// the reader [skips them](Records::skipping_removed).
///
/// The [`Iterator`] returns owned [`Record`]s. [`Records::next_record`] borrows them, which is
/// faster for small records. Both end at the end of the range or of the durable records, and after
/// an error.
#[derive(Debug)]
pub struct Records {
    pub(super) view: View,
    /// The LSN of the next record.
    next: Lsn,
    /// The end of the range. After an error it equals `next`, which ends the iteration.
    end: Lsn,
    /// The batch that is being read.
    batch: Option<BatchRecords>,
    /// The batches after `batch` that were read ahead for an async task. `cursor` points past them.
    ahead: VecDeque<BatchRecords>,
    cursor: Option<Cursor>,
    /// The number of truncations that the reader has taken into account.
    truncations: u64,
    /// Length of the batches read so far, with headers and padding, or with expanded bundles.
    pub(crate) batch_bytes: u64,
    /// The first readable LSN after the damage that ended the iteration, if it is known.
    damaged_to: Option<Lsn>,
    /// Caches the streams of the current batch for [`Records::next_with_origin`].
    batch_streams: BatchStreams,
    /// The number of removed records that were skipped; `None` if they are an error.
    skipped_records: Option<u64>,
    /// Whether the reader also gets the records that only the backup has.
    reads_cold: bool,
}

/// Which stream each record of one batch belongs to.
#[derive(Debug, Default)]
struct BatchStreams {
    /// The epoch and the first LSN identify the batch.
    epoch: Epoch,
    base_lsn: Lsn,
    /// The LSNs of each run of records, in order, and what its records are.
    runs: Vec<(LsnRange, RecordOrigin)>,
}

impl BatchStreams {
    /// What the record at `lsn` of `batch` is.
    fn origin_of(&mut self, batch: &BatchRecords, lsn: Lsn) -> RecordOrigin {
        let BatchHeader { epoch, base_lsn, .. } = batch.header;
        if self.epoch != epoch || self.base_lsn != base_lsn {
            *self = BatchStreams { epoch, base_lsn, runs: origins_of(&batch.header, &batch.bytes) };
        }
        let index = self.runs.partition_point(|(lsns, _)| lsns.end <= lsn);
        match self.runs.get(index) {
            Some((lsns, origin)) if lsns.contains(&lsn) => *origin,
            _ => RecordOrigin::Plain,
        }
    }
}

impl Records {
    /// A reader of the records in segments.
    pub(crate) fn new(view: View, range: LsnRange) -> Result<Records, ReadError> {
        let (bounds, truncations) = view.retry_if_truncated(|| view.range());
        Records::within(view, range, bounds, truncations)
    }

    /// A reader that also gets the cold records of a tiered log.
    pub(crate) fn with_cold(view: View, range: LsnRange) -> Result<Records, ReadError> {
        let (bounds, truncations) = view.retry_if_truncated(|| view.oldest_lsn()..view.end_lsn());
        Ok(Records { reads_cold: true, ..Records::within(view, range, bounds, truncations)? })
    }

    fn within(
        view: View,
        range: LsnRange,
        bounds: LsnRange,
        truncations: u64,
    ) -> Result<Records, ReadError> {
        if range.start < bounds.start || range.start > bounds.end {
            return Err(ReadError::OutOfRange { lsn: range.start, range: bounds });
        }
        Ok(Records {
            view,
            next: range.start,
            end: range.end,
            batch: None,
            ahead: VecDeque::new(),
            cursor: None,
            truncations,
            batch_bytes: 0,
            damaged_to: None,
            batch_streams: BatchStreams::default(),
            skipped_records: None,
            reads_cold: false,
        })
    }

    /// Skips the records that compaction has removed, instead of failing with
    /// [`ReadError::Removed`]. The reader may then miss operations, such as the deletion of a
    /// stream.
    #[must_use]
    pub fn skipping_removed(mut self) -> Records {
        self.skip_removed();
        self
    }

    pub(super) fn skip_removed(&mut self) {
        self.skipped_records.get_or_insert(0);
    }

    /// The number of removed records that the reader has skipped.
    #[must_use]
    pub fn skipped_records(&self) -> u64 {
        self.skipped_records.unwrap_or(0)
    }

    /// LSN of the next record.
    #[must_use]
    pub fn next_lsn(&self) -> Lsn {
        self.next
    }

    /// After [`ReadError::Corrupt`]: the first readable LSN after the damage, if an intact batch
    /// was found there.
    #[must_use]
    pub fn damaged_to(&self) -> Option<Lsn> {
        self.damaged_to
    }

    /// Whether the log was truncated since the last check.
    pub(crate) fn was_truncated(&self) -> bool {
        self.view.truncations() != self.truncations
    }

    /// Switches to a newer snapshot of the same directory, and keeps the read position.
    pub(crate) fn set_view(&mut self, view: View) {
        self.view = view;
        self.cursor = None;
    }

    /// Borrows the next record; `None` at the end.
    ///
    /// # Errors
    /// [`ReadError::Corrupt`] and others. The iteration is then over; start a new one after the
    /// damage.
    pub fn next_record(&mut self) -> Result<Option<RecordRef<'_>>, ReadError> {
        let Some((lsn, place)) = self.advance()? else { return Ok(None) };
        let batch = self.batch.as_ref().expect("advanced into a batch");
        Ok(Some(batch.borrow(lsn, place)))
    }

    /// Like [`Records::next_record`], and reports what the record is.
    ///
    /// # Errors
    /// As for [`Records::next_record`].
    pub fn next_with_origin(&mut self) -> Result<Option<(RecordRef<'_>, RecordOrigin)>, ReadError> {
        let Some((lsn, place)) = self.advance()? else { return Ok(None) };
        let batch = self.batch.as_ref().expect("advanced into a batch");
        let origin = self.batch_streams.origin_of(batch, lsn);
        Ok(Some((batch.borrow(lsn, place), origin)))
    }

    /// Moves past the next record. Returns its LSN, and its place in the current batch.
    fn advance(&mut self) -> Result<Option<(Lsn, RecordPlace)>, ReadError> {
        loop {
            if self.next >= self.end {
                return Ok(None);
            }
            if let Some(batch) = &mut self.batch {
                match batch.next_lsn_and_place(self.next, self.view.segments().cache()) {
                    Ok(Some((lsn, place))) => {
                        if lsn > self.next && !self.pass_removed(lsn)? {
                            return Ok(None);
                        }
                        self.next = lsn.next();
                        return Ok(Some((lsn, place)));
                    }
                    Ok(None) => {
                        let end_lsn = batch.header.end_lsn();
                        self.batch = None;
                        if end_lsn > self.next && !self.pass_removed(end_lsn)? {
                            return Ok(None);
                        }
                    }
                    Err(corruption) => {
                        self.end = self.next;
                        return Err(corruption.into());
                    }
                }
            }
            if !self.load_batch()? {
                return Ok(None);
            }
        }
    }

    /// Moves past the removed records up to `end_lsn`. Returns false if the range ends with them.
    #[cold]
    fn pass_removed(&mut self, end_lsn: Lsn) -> Result<bool, ReadError> {
        let Some(skipped_records) = &mut self.skipped_records else {
            self.end = self.next;
            return Err(ReadError::Removed { range: self.next..end_lsn });
        };
        let next = end_lsn.min(self.end);
        *skipped_records += next.since(self.next);
        self.next = next;
        Ok(next < self.end)
    }

    /// The LSN range and the producer runs of the next non-empty batch. If the current batch was
    /// read only in part, its rest is skipped. `None` at the end, and if the batch extends past the
    /// range.
    ///
    /// # Errors
    /// As for [`Records::next_record`].
    pub fn next_runs(&mut self) -> Result<Option<(LsnRange, Vec<ProducerRun>)>, ReadError> {
        let batch = self.next_batch()?;
        Ok(batch.map(|(header, bytes)| {
            (header.base_lsn..header.end_lsn(), producer_runs(&header, &bytes))
        }))
    }

    /// The next batch with records, like [`Records::next_runs`].
    pub(crate) fn next_batch(&mut self) -> Result<Option<(BatchHeader, BatchBytes)>, ReadError> {
        if let Some(batch) = self.batch.take() {
            self.next = batch.header.end_lsn();
        }
        if self.next >= self.end || !self.load_batch()? {
            return Ok(None);
        }
        let BatchRecords { header, bytes, .. } = self.batch.take().expect("a batch was loaded");
        if header.end_lsn() > self.end {
            self.end = self.next;
            return Ok(None);
        }
        self.next = header.end_lsn();
        Ok(Some((header, bytes)))
    }

    /// Makes the batch that contains the next record the current one. Returns false if that record
    /// is not durable yet.
    fn load_batch(&mut self) -> Result<bool, ReadError> {
        loop {
            self.check_truncation()?;
            let was_cold = self.is_next_cold();
            let fetched = self.fetch();
            if self.view.truncations() != self.truncations {
                // The batch was removed or replaced while it was read.
                continue;
            }
            self.batch = match fetched {
                Ok(batch) => batch,
                // The segment was dropped while it was read.
                Err(_) if !was_cold && self.is_next_cold() => continue,
                // The backup begins after these records.
                Err(ReadError::Removed { range }) => {
                    if self.pass_removed(range.end)? {
                        continue;
                    }
                    None
                }
                Err(error) => return Err(self.end_with_error(error)),
            };
            let Some(batch) = &self.batch else {
                return Ok(false);
            };
            self.batch_bytes += batch.expanded_bytes();
            return Ok(true);
        }
    }

    /// Ends the iteration after a failed read, and returns the error to report. If the log was
    /// truncated or the segment was dropped meanwhile, the error reports that instead of
    /// corruption.
    fn end_with_error(&mut self, error: ReadError) -> ReadError {
        let lsn = self.next;
        self.end = lsn;
        if self.is_next_cold() {
            return error;
        }

        let range = self.view.current_range();
        if let Some(cut_lsn) = self.view.cut_since_snapshot() {
            return ReadError::Truncated { lsn: cut_lsn, next: lsn };
        }
        if lsn < range.start {
            return ReadError::OutOfRange { lsn, range };
        }
        if let View::Live(shared) = &self.view {
            shared.scrubber.record_read_error(lsn, &error);
        }
        error
    }

    /// Handles truncations since the last check. The reader continues if all records that it has
    /// returned are still in the log. Otherwise it ends with an error.
    fn check_truncation(&mut self) -> Result<(), ReadError> {
        let truncations = self.view.truncations();
        if truncations == self.truncations {
            return Ok(());
        }
        let cut_lsn = self.view.lowest_truncation_since(self.truncations);
        if self.next > cut_lsn {
            self.end = self.next;
            return Err(ReadError::Truncated { lsn: cut_lsn, next: self.next });
        }
        self.truncations = truncations;
        self.discard_read_ahead();
        Ok(())
    }

    fn discard_read_ahead(&mut self) {
        self.ahead.clear();
        self.cursor = None;
    }

    /// The batch that contains the next record, if it was read ahead or is in the cache of the
    /// newest batches.
    fn take_from_memory(&mut self) -> Option<BatchRecords> {
        if let Some(batch) = self.ahead.pop_front() {
            return Some(batch);
        }
        let View::Live(shared) = &self.view else { return None };
        let cached = shared.reads.tail_cache().find(self.next)?;
        self.cursor = None;
        let header = BatchHeader::decode(&cached.bytes).expect("a cached batch was verified");
        Some(BatchRecords::new(header, BatchBytes::Hot(cached.bytes)))
    }

    /// The batch that contains the next record; `None` if it is not durable yet.
    fn fetch(&mut self) -> Result<Option<BatchRecords>, ReadError> {
        if self.next >= self.view.end_lsn() {
            if matches!(&self.view, View::Live(shared) if shared.space.is_full()) {
                // A full follower may compact its last segment, and an open file keeps its space.
                self.cursor = None;
            }
            self.view.check_end()?;
            return Ok(None);
        }
        if let Some(batch) = self.take_from_memory() {
            return Ok(Some(batch));
        }
        if self.is_next_cold() {
            return self.fetch_cold().map(Some);
        }

        loop {
            self.position_cursor()?;
            let cursor = self.cursor.as_mut().expect("the cursor was positioned");
            let (header, bytes) = match cursor.next(self.view.disk()) {
                Err(error @ ReadError::Corrupt(_)) => {
                    if self.skip_damage() {
                        continue;
                    }
                    return Err(error);
                }
                other => other?,
            };
            if header.end_lsn() > self.next {
                if header.is_lost_range() {
                    let range = self.next..header.end_lsn();
                    return Err(ReadError::Lost { range });
                }
                if cursor.is_using_parity
                    && let View::Live(shared) = &self.view
                {
                    shared.counters.lock().mended_reads += 1;
                }
                return Ok(Some(BatchRecords::new(header, bytes)));
            }
        }
    }

    #[inline]
    fn is_next_cold(&self) -> bool {
        self.reads_cold && self.view.is_cold(self.next)
    }

    fn fetch_cold(&mut self) -> Result<BatchRecords, ReadError> {
        self.cursor = None;
        let ColdBatch { header, bytes } = self.view.cold()?.batch_at(self.next)?;
        if header.is_lost_range() {
            return Err(ReadError::Lost { range: self.next..header.end_lsn() });
        }
        Ok(BatchRecords::new(header, BatchBytes::Read(bytes)))
    }

    /// Makes sure that the cursor is before a batch, in a segment that still exists.
    fn position_cursor(&mut self) -> Result<(), ReadError> {
        if let Some(cursor) = &self.cursor
            && let Some(segment) = self.view.segments().get(cursor.chain.segment)
        {
            if cursor.chain.offset >= segment.extent().end_offset {
                self.cursor = Some(self.cursor_at_segment(cursor.chain.segment + 1)?);
            }
        } else {
            // There is no cursor yet, or its segment was dropped.
            self.cursor = Some(self.cursor_near_next()?);
        }
        Ok(())
    }

    /// Moves the cursor past damage. Returns false if the next record is in the damaged part.
    fn skip_damage(&mut self) -> bool {
        let Some(cursor) = &mut self.cursor else {
            return false;
        };
        let Some(segment) = self.view.segments().get(cursor.chain.segment) else {
            return false;
        };

        let first_readable_lsn = cursor.skip_damage(segment.extent().end_offset);
        if first_readable_lsn.is_some_and(|lsn| lsn <= self.next) {
            self.damaged_to = None;
            return true;
        }
        self.damaged_to = first_readable_lsn;
        false
    }

    /// A cursor at the start of the following segment, which must not begin after the next record.
    fn cursor_at_segment(&self, number: u64) -> Result<Cursor, ReadError> {
        let lsn = self.next;
        match self.view.segments().get(number) {
            Some(segment) if segment.header.base_lsn <= lsn => {
                Cursor::at_start(self.view.disk(), &segment, self.view.read_mode())
            }
            _ => Err(Corruption { segment: number, offset: 0, lsn, fault: Fault::Chain }.into()),
        }
    }

    /// A cursor at or shortly before the batch with the next record.
    fn cursor_near_next(&self) -> Result<Cursor, ReadError> {
        let bounds = self.view.range();
        let segment = self.view.segments().find(self.next);
        let segment = segment.ok_or(ReadError::OutOfRange { lsn: self.next, range: bounds })?;
        let mode = self.view.read_mode();
        if self.next == segment.header.base_lsn {
            Cursor::at_start(self.view.disk(), &segment, mode)
        } else {
            let index = self.view.index(&segment)?;
            Cursor::near(self.view.disk(), &segment, mode, index.as_deref(), self.next)
        }
    }
}

impl Iterator for Records {
    type Item = Result<Record, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let found = self.advance().transpose()?;
        Some(found.map(|(lsn, place)| {
            self.batch.as_mut().expect("advanced into a batch").record(lsn, place, self.end)
        }))
    }
}
