//! Tracks where to trim a stream that has `retain_bytes`, without storing each record's length. A
//! *mark* is a sample: a sequence number, with the number of bytes appended before it. The stream
//! is trimmed only at marks, so it may exceed its limit by the distance between two marks.
//!
//! Bounds: about [`MARKS_PER_LIMIT`] marks for each stream.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The distance between two marks is the size limit divided by this number.
const MARKS_PER_LIMIT: u64 = 16;

/// A record at which the stream can be trimmed. Checkpoints store it as a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u64; 2]", into = "[u64; 2]")]
struct SizeMark {
    sequence: u64,
    /// The value of [`SizeMarks::bytes`] before this record was appended.
    bytes_before: u64,
}

impl From<[u64; 2]> for SizeMark {
    fn from([sequence, bytes_before]: [u64; 2]) -> SizeMark {
        SizeMark { sequence, bytes_before }
    }
}

impl From<SizeMark> for [u64; 2] {
    fn from(mark: SizeMark) -> [u64; 2] {
        [mark.sequence, mark.bytes_before]
    }
}

/// The trim points of one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SizeMarks {
    /// The bytes of all records that were appended since the limit was set.
    bytes: u64,
    /// Oldest first.
    marks: VecDeque<SizeMark>,
}

impl SizeMarks {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0 && self.marks.is_empty()
    }

    /// Accounts for an appended record of size `bytes`, and adds a mark if one is due. `bytes_max`
    /// is the stream's size limit.
    pub(super) fn add(&mut self, sequence: u64, bytes: u64, bytes_max: u64) {
        let interval_bytes = (bytes_max / MARKS_PER_LIMIT).max(1);
        if self.marks.back().is_none_or(|mark| self.bytes_from(mark) >= interval_bytes) {
            self.marks.push_back(SizeMark { sequence, bytes_before: self.bytes });
        }
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Drops the marks before `first_sequence`.
    pub(super) fn trim(&mut self, first_sequence: u64) {
        let trimmed = self.marks.partition_point(|mark| mark.sequence < first_sequence);
        self.marks.drain(..trimmed);
    }

    /// The first sequence number to keep: the newest mark at which a trim still leaves more than
    /// `bytes_max` bytes. `None` if there is no such mark, or if it is the oldest mark, where a
    /// trim is not due yet.
    pub(super) fn trim_point(&self, bytes_max: u64) -> Option<u64> {
        let marks_over_limit = self.marks.partition_point(|mark| self.bytes_from(mark) > bytes_max);
        if marks_over_limit <= 1 {
            return None;
        }
        Some(self.marks[marks_over_limit - 1].sequence)
    }

    /// The bytes of the records from this mark on.
    fn bytes_from(&self, mark: &SizeMark) -> u64 {
        self.bytes - mark.bytes_before
    }
}
