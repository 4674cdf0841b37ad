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
use crate::{Lsn, LsnRange, Record};

const WINDOW_RECORDS_MAX: u64 = 4096;
const WINDOW_BYTES_MAX: u64 = 4 << 20;

/// The records of a range, in descending order of their LSNs, without gaps.
///
/// The iteration ends at the start of the range, and after an error. To continue before records
/// that are damaged or lost, start a new iteration that ends at the LSN of the
/// [`Corruption`](crate::errors::Corruption), or at the start of the lost range.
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
        })
    }

    /// Reads the records before `end` into the window. It stays empty at the start of the range.
    fn fill_window(&mut self, end: Lsn) -> Result<(), ReadError> {
        let mut range_start = self.start.unwrap_or_else(|| self.view.first_lsn());
        while range_start < end {
            let count = self.window_records.min(end.since(range_start));
            let start = Lsn::new(end.get() - count);
            let read = self.read(start, end);
            self.check_truncation(end)?;

            let error = match read {
                Ok(Some(Window { records, bytes })) => {
                    if bytes < WINDOW_BYTES_MAX / 4 {
                        self.window_records = (2 * count).min(WINDOW_RECORDS_MAX);
                    }
                    self.window = records;
                    self.unread_end = Some(start);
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
        let mut window = Window { records: Vec::new(), bytes: 0 };
        let mut first_batch_bytes = None;
        while reader.next_lsn() < end {
            if window.bytes > WINDOW_BYTES_MAX {
                return Ok(None);
            }
            let missing = || ReadError::OutOfRange { lsn: start, range: self.view.range() };
            window.records.push(reader.next().ok_or_else(missing)??);
            window.bytes =
                reader.batch_bytes - *first_batch_bytes.get_or_insert(reader.batch_bytes);
        }
        Ok(Some(window))
    }

    /// The first LSN of a gap that a repair has left. `known` is a part of it, up to its end.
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

    /// Fails if a truncation has removed records of the range. `position` is the reader's.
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
        self.window.pop().map(Ok)
    }
}

impl std::iter::FusedIterator for ReverseRecords {}
