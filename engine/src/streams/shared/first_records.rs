//! The cache of where streams begin after the log's retention has dropped their oldest records.
//!
//! Each node drops segments at its own pace, so this is no part of the table of streams. Entries
//! come from committed records only, so a rollback of the table does not affect them.
//!
//! Bounds: [`STREAMS_MAX`] entries, of about 64 bytes each.

use std::collections::BTreeMap;

use crate::streams::table::STREAMS_MAX;
use crate::{Lsn, LsnRange};

/// The oldest record of a stream that the log still has, or else the stream's next record.
#[derive(Debug)]
pub(in crate::streams) struct FirstRecord {
    pub(in crate::streams) sequence: u64,
    /// The entry is valid while the first LSN of the log is in this range.
    pub(in crate::streams) valid_lsns: LsnRange,
}

/// The first records by the ids of their streams.
#[derive(Debug, Default)]
pub(in crate::streams) struct FirstRecords {
    entries: BTreeMap<Lsn, FirstRecord>,
    /// Outdated entries are removed when there are this many entries.
    prune_at_count: usize,
    /// The first LSN of the log at the last complete refresh in the background.
    pub(in crate::streams) refreshed_lsn: Lsn,
    /// No refresh begins before this elapsed time.
    pub(in crate::streams) next_refresh_ms: u64,
}

impl FirstRecords {
    /// The number of the first record of a stream in a log that begins at `first_lsn`.
    pub(in crate::streams) fn get(&self, stream_id: Lsn, first_lsn: Lsn) -> Option<u64> {
        let first = self.entries.get(&stream_id)?;
        first.valid_lsns.contains(&first_lsn).then_some(first.sequence)
    }

    pub(in crate::streams) fn insert(&mut self, stream_id: Lsn, first: FirstRecord) {
        if self.entries.len() >= self.prune_at_count {
            self.entries.retain(|_, other| other.valid_lsns.end > first.valid_lsns.start);
            self.prune_at_count = 2 * self.entries.len();
        }
        self.entries.insert(stream_id, first);
        if self.entries.len() > STREAMS_MAX {
            // Some entries belong to deleted streams.
            *self = FirstRecords::default();
        }
    }
}
