//! Counts the records that a limit, a trim or a deletion removes from a stream. No I/O and no
//! clock: the server and the commands do the reads that a [`Count`] requests.
//!
//! Invariant COUNT-1. A size limit keeps the newest records up to the first one that exceeds it,
//! by their stored lengths, as retention does. Test: `a_size_limit_counts_the_real_lengths` in
//! tests/commands/previews.rs.
//!
//! Bounds: the lengths of `WINDOW_OFFSETS_MAX` records, and reads for `COUNT_TIME_MAX`.

use std::iter::Sum;
use std::ops::Range;
use std::time::Duration;

use cairnlog_replication::StreamInfo;
use serde::{Deserialize, Serialize};

use crate::configs::Retention;

/// The count for one change stops reading after this time. Its result then has an upper bound.
pub const COUNT_TIME_MAX: Duration = Duration::from_secs(5);
const FIRST_WINDOW_OFFSETS: u64 = 64;
const WINDOW_OFFSETS_MAX: u64 = 1 << 16;

/// What a change removes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The number of records that it deletes.
    pub records: u64,
    /// Their approximate size.
    pub bytes: u64,
    /// The number of records before the change.
    pub records_before: u64,
    /// Whether `records` is an estimate.
    pub is_estimate: bool,
    /// How many more records it may delete, if the count has stopped early.
    pub uncounted_records: u64,
}

impl Sum for Removal {
    fn sum<I: Iterator<Item = Removal>>(removals: I) -> Removal {
        removals.fold(Removal::default(), |sum, removal| Removal {
            records: sum.records.saturating_add(removal.records),
            bytes: sum.bytes.saturating_add(removal.bytes),
            records_before: sum.records_before.saturating_add(removal.records_before),
            is_estimate: sum.is_estimate || removal.is_estimate,
            uncounted_records: sum.uncounted_records.saturating_add(removal.uncounted_records),
        })
    }
}

impl Removal {
    /// What a trim before the LSN `end` removes from a log that has `lsns`. It is an estimate,
    /// because a log deletes only whole segments.
    #[must_use]
    pub fn of_log(lsns: Range<u64>, end: u64) -> Removal {
        let records = end.min(lsns.end).saturating_sub(lsns.start);
        let records_before = lsns.end.saturating_sub(lsns.start);
        Removal { records, records_before, ..Removal::default() }.estimated()
    }

    /// The most records that the change may delete.
    #[must_use]
    pub fn records_max(&self) -> u64 {
        self.records.saturating_add(self.uncounted_records)
    }

    /// Whether the change deletes no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records_max() == 0
    }

    /// Marks the number of records as an estimate.
    #[must_use]
    pub fn estimated(self) -> Removal {
        Removal { is_estimate: !self.is_empty(), ..self }
    }
}

/// A stream or a partition before the change.
#[derive(Clone, Debug)]
pub struct Stored {
    offsets: Range<u64>,
    /// Fewer than the offsets if the stream has holes: offsets without a readable record.
    records: u64,
    bytes: u64,
    /// False after a trim, a branch or a removal by key.
    has_exact_bytes: bool,
    retention: Retention,
}

impl From<&StreamInfo> for Stored {
    fn from(info: &StreamInfo) -> Stored {
        let is_intact = info.sequences.start == 0 && info.removed_records == 0;
        Stored {
            offsets: info.sequences.clone(),
            records: info.kept_records(),
            bytes: info.bytes,
            has_exact_bytes: is_intact && info.branch.is_none(),
            retention: Retention::of(&info.settings),
        }
    }
}

impl Stored {
    /// What the removal of all records deletes.
    #[must_use]
    pub fn all(&self) -> Removal {
        self.before(self.offsets.end)
    }

    /// What the removal of the records before `offset` deletes, in proportion to the offsets. If
    /// the stream has holes, only a [`Count`] is exact.
    #[must_use]
    pub fn before(&self, offset: u64) -> Removal {
        let Range { start, end } = self.offsets;
        let offset_count = end.saturating_sub(start);
        let removed = offset.min(end).saturating_sub(start);
        Removal {
            records: share(self.records, removed, offset_count),
            bytes: share(self.bytes, removed, offset_count),
            records_before: self.records,
            is_estimate: self.records < offset_count && (1..offset_count).contains(&removed),
            uncounted_records: 0,
        }
    }

    /// Those limits of `new` that are lower than the present ones. Only they delete records.
    #[must_use]
    pub fn lowered_limits(&self, new: Retention) -> Retention {
        Retention {
            seconds: lowered(self.retention.seconds, new.seconds),
            bytes: lowered(self.retention.bytes, new.bytes),
        }
    }

    /// Whether `new` has a limit that is lower than the present one.
    #[must_use]
    pub fn is_shortened_by(&self, new: Retention) -> bool {
        self.lowered_limits(new).has_limit()
    }
}

/// The new limit, if it is lower than the present one.
#[must_use]
pub fn lowered(present: Option<u64>, new: Option<u64>) -> Option<u64> {
    new.filter(|new| present.is_none_or(|present| *new < present))
}

/// `amount` times `part / whole`, rounded up. `part` is at most `whole`.
fn share(amount: u64, part: u64, whole: u64) -> u64 {
    let share = (u128::from(amount) * u128::from(part)).div_ceil(u128::from(whole.max(1)));
    u64::try_from(share).unwrap_or(amount)
}

/// Which records a change keeps.
#[derive(Clone, Copy, Debug)]
pub struct Kept {
    /// It keeps none before this offset.
    pub first_offset: u64,
    /// The size limit that applies to the others.
    pub bytes_max: Option<u64>,
}

/// Counts the records that stay, from the newest to the oldest. Reads go only forward, so it
/// requests ever longer *windows* of offsets.
#[derive(Debug)]
pub struct Count {
    stored: Stored,
    kept: Kept,
    /// The offsets from here on are counted.
    unread_end: u64,
    window_offsets: u64,
    kept_records: u64,
    kept_bytes: u64,
}

impl Count {
    /// Begins at the end of the stream.
    #[must_use]
    pub fn new(stored: Stored, kept: Kept) -> Count {
        let may_exceed = |limit: &u64| !stored.has_exact_bytes || stored.bytes > *limit;
        let kept = Kept {
            first_offset: kept.first_offset.max(stored.offsets.start),
            bytes_max: kept.bytes_max.filter(may_exceed),
        };
        let unread_end = stored.offsets.end;
        let window_offsets = FIRST_WINDOW_OFFSETS;
        Count { stored, kept, unread_end, window_offsets, kept_records: 0, kept_bytes: 0 }
    }

    /// The offsets to read next. `None` if the count is complete.
    #[must_use]
    pub fn poll_window(&self) -> Option<Range<u64>> {
        let first = self.kept.first_offset;
        let start = self.unread_end.saturating_sub(self.window_offsets).max(first);
        let is_due = self.needs_records() && !self.is_full() && start < self.unread_end;
        is_due.then_some(start..self.unread_end)
    }

    /// Takes the stored lengths of all records in the window, the oldest first.
    pub fn handle_lengths(&mut self, lengths: &[usize]) {
        let Some(window) = self.poll_window() else { return };
        for length in lengths.iter().rev() {
            self.kept_records += 1;
            self.kept_bytes = self.kept_bytes.saturating_add(*length as u64);
            if self.is_full() {
                break;
            }
        }
        self.unread_end = window.start;
        self.window_offsets = (4 * self.window_offsets).min(WINDOW_OFFSETS_MAX);
    }

    /// The result. While a window is unread, it is an estimate with an upper bound.
    #[must_use]
    pub fn removal(&self) -> Removal {
        let by_offset = self.stored.before(self.kept.first_offset);
        if !self.needs_records() {
            return by_offset;
        }
        let other_records = self.stored.records.saturating_sub(self.kept_records);
        let other_bytes = self.stored.bytes.saturating_sub(self.kept_bytes);
        if self.poll_window().is_none() {
            let bytes = if other_records > 0 { other_bytes } else { 0 };
            return Removal { records: other_records, bytes, is_estimate: false, ..by_offset };
        }

        let limit = self.kept.bytes_max.unwrap_or(u64::MAX);
        let excess_bytes = self.stored.bytes.saturating_sub(limit);
        let by_size = share(other_records, excess_bytes, other_bytes);
        let records = by_size.max(by_offset.records).min(other_records);
        Removal {
            records,
            bytes: excess_bytes.max(by_offset.bytes),
            records_before: self.stored.records,
            is_estimate: true,
            uncounted_records: other_records - records,
        }
    }

    /// Whether an exact result requires reading records, because of a size limit or of holes.
    fn needs_records(&self) -> bool {
        self.kept.bytes_max.is_some() || self.stored.before(self.kept.first_offset).is_estimate
    }

    /// Whether the records that were counted as kept exceed the size limit (COUNT-1).
    fn is_full(&self) -> bool {
        self.kept.bytes_max.is_some_and(|limit| self.kept_bytes > limit)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Counts in a stream with these lengths by offset, and reads at most `windows_max` windows.
    fn count(lengths: &BTreeMap<u64, usize>, kept: Kept, windows_max: usize) -> Removal {
        let stored = Stored {
            offsets: 0..lengths.last_key_value().unwrap().0 + 1,
            records: lengths.len() as u64,
            bytes: lengths.values().sum::<usize>() as u64,
            has_exact_bytes: false,
            retention: Retention { seconds: None, bytes: None },
        };
        let mut count = Count::new(stored, kept);
        for _ in 0..windows_max {
            let Some(window) = count.poll_window() else { break };
            count.handle_lengths(&Vec::from_iter(lengths.range(window).map(|(_, length)| *length)));
        }
        count.removal()
    }

    #[test]
    fn a_count_among_holes_is_exact() {
        let lengths = (0..50).chain([199]).map(|offset| (offset, 10)).collect();
        for (first_offset, records) in [(0, 0), (20, 20), (120, 50), (u64::MAX, 51)] {
            let removal = count(&lengths, Kept { first_offset, bytes_max: None }, 9);
            assert_eq!((removal.records, removal.is_estimate), (records, false), "{first_offset}");
        }
    }

    #[test]
    fn a_count_that_stops_early_has_an_upper_bound() {
        let length_at = |offset: u64| if offset < 1000 { 1 } else { 100 };
        let lengths = (0..1100).map(|offset| (offset, length_at(offset))).collect();
        let kept = Kept { first_offset: 0, bytes_max: Some(9000) };
        let complete = count(&lengths, kept, 9);
        assert_eq!((complete.records, complete.records_max()), (1009, 1009));
        let partial = count(&lengths, kept, 1);
        assert_eq!((partial.records_max(), partial.is_estimate), (1036, true));
    }
}
