//! Iterates over records from the newest to the oldest.
//!
//! Batches can only be read forward. So the iterator reads a *window* of records that ends at its
//! position, and returns them in reverse. The window starts with one record, and grows while the
//! records are small. It shrinks if it meets large records or an error, so that damage hides no
//! intact record after it.
//!
//! Bounds: a window holds its first and last batch, and [`WINDOW_BYTES_MAX`] of batches between.

use std::ops::{Bound, RangeBounds};

use super::log_methods::range_of;
use super::records::Records;
use super::view::View;
use crate::error::ReadError;
use crate::record::bundles::stored_end_before;
use crate::{Lsn, LsnRange, Record};

const WINDOW_RECORDS_MAX: u64 = 4096;
const WINDOW_BYTES_MAX: u64 = 4 << 20;

/// The records of a range, in descending order of their LSNs. Records that compaction has removed
/// are an error, unless the reader [skips them](ReverseRecords::skipping_removed).
///
/// The iteration ends at the start of the range, and after an error. To continue before records
/// that are damaged or lost, start a new iteration that ends at the LSN of the
/// [`Corruption`](crate::errors::Corruption), or at the start of the lost or removed range.
#[derive(Debug)]
pub struct ReverseRecords {
    view: View,
    /// The start of the range. `None` for the oldest record that the log has at the moment.
    start: Option<Lsn>,
    /// The end of the range.
    end: Lsn,
    /// The records before this LSN have not been read yet. `None` after an error.
    unread_end: Option<Lsn>,
    /// The records that were read and not returned yet, oldest first.
    window: Vec<Record>,
    /// The number of records that the next window should have.
    window_records: u64,
    /// The number of truncations that the reader has taken into account.
    truncations: u64,
    skips_removed: bool,
    /// The records from this LSN on were returned or skipped.
    passed_lsn: Lsn,
    skipped_records: u64,
}

/// Consecutive records, oldest first.
struct Window {
    records: Vec<Record>,
    /// The length of their batches, without the first one, which a smaller window might need too.
    bytes: u64,
}

impl ReverseRecords {
    pub(super) fn new(
        view: View,
        range: &impl RangeBounds<Lsn>,
    ) -> Result<ReverseRecords, ReadError> {
        let (bounds, truncations) = view.retry_if_truncated(|| view.range());
        let lsns = range_of(range, bounds.start);
        if lsns.start < bounds.start || lsns.start > bounds.end {
            return Err(ReadError::OutOfRange { lsn: lsns.start, range: bounds });
        }
        let end = lsns.end.min(bounds.end);
        if lsns.end > bounds.end {
            // The view may hide the newest records.
            view.check_end()?;
        }
        Ok(ReverseRecords {
            view,
            start: (range.start_bound() != Bound::Unbounded).then_some(lsns.start),
            end,
            unread_end: Some(end),
            window: Vec::new(),
            window_records: 1,
            truncations,
            skips_removed: false,
            passed_lsn: end,
            skipped_records: 0,
        })
    }

    /// Skips the records that compaction has removed, as [`Records::skipping_removed`] does.
    #[must_use]
    pub fn skipping_removed(mut self) -> ReverseRecords {
        self.skips_removed = true;
        self
    }

    /// The number of removed records that the reader has skipped.
    #[must_use]
    pub fn skipped_records(&self) -> u64 {
        self.skipped_records
    }

    /// Moves `passed_lsn` back to `lsn`, and counts the records in between as skipped.
    fn skip_to(&mut self, lsn: Lsn) {
        self.skipped_records += self.passed_lsn.since(lsn);
        self.passed_lsn = lsn;
    }

    /// Reads the records before `end` into the window. It stays empty at the start of the range.
    fn fill_window(&mut self, mut end: Lsn) -> Result<(), ReadError> {
        let mut range_start = self.start.unwrap_or_else(|| self.view.first_lsn());
        while range_start < end {
            let count = self.window_records.min(end.since(range_start));
            let start = Lsn::new(end.get() - count);
            let read = self.read(start, end);
            self.check_truncation(end)?;

            let error = match read {
                Ok(Some(Window { records, .. })) if records.is_empty() => {
                    // Compaction has removed the whole window. It may have removed millions of
                    // records in a row, so jump to their start instead of going window by window.
                    end = self.start_of_removed(start).max(range_start);
                    self.skip_to(end);
                    continue;
                }
                Ok(Some(Window { records, bytes })) => {
                    if bytes < WINDOW_BYTES_MAX / 4 {
                        self.window_records = (2 * count).min(WINDOW_RECORDS_MAX);
                    }
                    // Removed records at the start of the window are counted with the next one.
                    self.unread_end = Some(records[0].lsn);
                    self.window = records;
                    return Ok(());
                }
                Ok(None) => None,
                Err(error) => Some(error),
            };

            let first_lsn = self.view.current_range().start;
            match error {
                // The oldest records were dropped meanwhile, and the range has moved with them.
                Some(_) if self.start.is_none() && start < first_lsn => range_start = first_lsn,
                Some(ReadError::Lost { range }) if count == 1 => {
                    return Err(ReadError::Lost { range: self.start_of_gap(&range)..range.end });
                }
                Some(ReadError::Removed { range }) if count == 1 => {
                    let range = self.start_of_removed(range.start)..range.end;
                    return Err(ReadError::Removed { range });
                }
                Some(error) if count == 1 => return Err(error),
                _ => self.window_records = count / 2,
            }
        }
        Ok(())
    }

    /// The records from `start` up to `end`. `None` if they need too many batches for a window,
    /// which a single record never does.
    fn read(&self, start: Lsn, end: Lsn) -> Result<Option<Window>, ReadError> {
        let mut reader = Records::new(self.view.clone(), start..end)?;
        if self.skips_removed {
            reader.skip_removed();
        }
        let mut window = Window { records: Vec::new(), bytes: 0 };
        let mut first_batch_bytes = None;
        while reader.next_lsn() < end {
            if window.bytes > WINDOW_BYTES_MAX {
                return Ok(None);
            }
            match reader.next() {
                Some(record) => window.records.push(record?),
                // The window ends with removed records.
                None if reader.next_lsn() >= end => break,
                None => return Err(ReadError::OutOfRange { lsn: start, range: self.view.range() }),
            }
            window.bytes =
                reader.batch_bytes - *first_batch_bytes.get_or_insert(reader.batch_bytes);
        }
        Ok(Some(window))
    }

    /// The first of the removed records that lead up to the one at `lsn`, within its batch. Returns
    /// `lsn` after an error, which the next read reports.
    fn start_of_removed(&self, lsn: Lsn) -> Lsn {
        let batch = Records::new(self.view.clone(), lsn..Lsn::MAX)
            .and_then(|mut records| records.next_batch());
        let Ok(Some((header, bytes))) = batch else { return lsn };
        stored_end_before(&header, &bytes, lsn, self.view.segments().cache()).unwrap_or(lsn)
    }

    /// The first LSN of a range that a repair has marked as lost, found by a binary search. `known`
    /// is a part of that range, up to its end.
    fn start_of_gap(&self, known: &LsnRange) -> Lsn {
        let mut low = self.view.first_lsn();
        let mut high = known.start;
        while low < high {
            let middle = low.plus(high.since(low) / 2);
            match self.read(middle, middle.next()) {
                Err(ReadError::Lost { range }) if range.end == known.end => high = middle,
                _ => low = middle.next(),
            }
        }
        high
    }

    /// Fails if a truncation has removed records of the range. `position` is where the reader
    /// stands, for the error.
    ///
    /// Nothing else would notice that, because no checksum links one window to the next.
    fn check_truncation(&mut self, position: Lsn) -> Result<(), ReadError> {
        let cut_lsn = match &self.view {
            View::Snapshot(_) => self.view.lowest_cut_since_snapshot(),
            View::Live(_) => {
                let known = std::mem::replace(&mut self.truncations, self.view.truncations());
                (known != self.truncations).then(|| self.view.lowest_truncation_since(known))
            }
        };
        match cut_lsn {
            Some(lsn) if lsn < self.end => Err(ReadError::Truncated { lsn, next: position }),
            _ => Ok(()),
        }
    }
}

impl Iterator for ReverseRecords {
    type Item = Result<Record, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.window.is_empty() {
            let end = self.unread_end.take()?;
            if let Err(error) = self.fill_window(end) {
                return Some(Err(error));
            }
        }
        let record = self.window.pop()?;
        self.skip_to(record.lsn.next());
        self.passed_lsn = record.lsn;
        Some(Ok(record))
    }
}

impl std::iter::FusedIterator for ReverseRecords {}
