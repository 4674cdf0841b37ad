//! The operation that removes records from the middle of a stream. Layout: FORMAT.md, "Holes".
//!
//! A hole is a range of sequence numbers whose records are removed. A tombstone is a record that
//! deletes its key; compaction by key removes it too, after a while.

use serde::{Deserialize, Serialize};

use crate::Lsn;
use crate::format::holes::{Holes, HolesBuilder};

/// The maximum length of the record of a [`Remove`].
const REMOVE_BYTES_MAX: usize = 32 << 10;
/// An upper bound for that record without its ranges and the name of its stream.
const FIXED_BYTES_MAX: usize = 192;

/// Adds holes to a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Remove {
    pub(crate) stream: String,
    /// Another stream with the same name ignores the operation.
    pub(crate) id: Lsn,
    pub(crate) ranges: Holes,
    /// The length of the removed records, with their envelopes.
    pub(crate) bytes: u64,
    /// A lower bound for the LSN of the first record that the stream keeps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) first_lsn: Option<Lsn>,
    /// No two kept records before this sequence number have the same key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cleaned: Option<u64>,
    /// Restarts or stops the time after which tombstones go. `None` leaves it running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) dated: Option<Dating>,
}

/// How a `remove` changes the timer of tombstones. They may go `tombstone_seconds` after its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Dating {
    /// The timer starts with this operation, for the tombstones before [`Remove::cleaned`].
    Set,
    /// No tombstone is left before [`Remove::cleaned`].
    Clear,
}

impl Remove {
    /// An operation that removes nothing yet.
    pub(crate) fn new(stream: &str, id: Lsn) -> Remove {
        Remove { stream: stream.to_owned(), id, ..Remove::default() }
    }

    /// Takes the ranges of `all` from `sequence` on: at least one, and as many as fit into a record
    /// of a log with this limit. Leaves space for all other fields.
    pub(crate) fn with_ranges(self, all: &Holes, sequence: u64, record_bytes_max: usize) -> Remove {
        // JSON may escape each byte of a name. Each number is followed by a comma.
        let mut bytes = FIXED_BYTES_MAX + 2 * self.stream.len();
        let number_bytes = |number: u64| number.max(1).ilog10() as usize + 2;
        let mut ranges = HolesBuilder::default();
        let mut end = 0;
        for range in all.ranges_from(sequence) {
            bytes += number_bytes(range.start - end) + number_bytes(range.end - range.start);
            if end > 0 && bytes > record_bytes_max.min(REMOVE_BYTES_MAX) {
                break;
            }
            end = range.end;
            ranges.push(range);
        }
        Remove { ranges: ranges.finish(), ..self }
    }
}
