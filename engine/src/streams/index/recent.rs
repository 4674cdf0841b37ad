//! The newest entries of the index, which are in memory: those that no file has yet, and the last
//! sealed ones. So a reader of new records needs no file, even just after a seal.
//!
//! Invariants
//!  RECENT-1. From the first entry on, no entry is missing. Test: `every_record_is_found`.
//!
//! Bounds: the entries of one file, and [`SEALED_ENTRIES_MAX`] more.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Query;
use super::entry::{BatchEntry, RunEntry, push_run};
use crate::format::bytes::to_u32;
use crate::{Lsn, LsnRange};

/// This many entries stay in memory after a seal.
const SEALED_ENTRIES_MAX: usize = 16_384;

#[derive(Debug, Default)]
pub(super) struct Recent {
    /// In the order of the batches.
    entries: Vec<RunEntry>,
    /// This many of the first entries are also in files.
    sealed_count: usize,
    /// The positions of each stream's entries, by its id.
    positions: BTreeMap<u64, Vec<u32>>,
}

impl Recent {
    pub(super) fn extend(&mut self, entries: &[RunEntry]) {
        for next in entries {
            let position = to_u32(self.entries.len());
            self.positions.entry(next.entry.stream_id).or_default().push(position);
            self.entries.push(*next);
        }
    }

    /// The entries that no file has.
    pub(super) fn unsealed(&self) -> &[RunEntry] {
        &self.entries[self.sealed_count..]
    }

    /// Returns the sorted entries for the next file.
    pub(super) fn seal(&mut self) -> Vec<RunEntry> {
        let Recent { entries, sealed_count, positions } = std::mem::take(self);
        let mut sorted = Vec::with_capacity(entries.len() - sealed_count);
        let by_stream = positions.into_values().flatten().map(|position| position as usize);
        sorted.extend(by_stream.filter(|at| *at >= sealed_count).map(|at| entries[at]));
        // This is one pass, unless sequence numbers were assigned again.
        sorted.sort_unstable();

        // Only whole batches stay (RECENT-1).
        let excess = &entries[..entries.len().saturating_sub(SEALED_ENTRIES_MAX)];
        let dropped_lsn = excess.last().map_or(0, |last| last.entry.lsn);
        self.extend(&entries[entries.partition_point(|next| next.entry.lsn <= dropped_lsn)..]);
        self.sealed_count = self.entries.len();
        sorted
    }

    /// Whether all entries for the records from `lsn` on are here.
    pub(super) fn covers(&self, lsn: Lsn) -> bool {
        self.entries.first().is_some_and(|first| first.entry.lsn <= lsn.get())
    }

    /// The last batch at or before the queried record, if it is here, and the following ones.
    pub(super) fn find(&self, query: &Query) -> Vec<BatchEntry> {
        self.find_from(0, query)
    }

    /// Like [`Recent::find`], among the entries that no file has.
    pub(super) fn find_unsealed(&self, query: &Query) -> Vec<BatchEntry> {
        self.find_from(self.sealed_count, query)
    }

    fn find_from(&self, first: usize, query: &Query) -> Vec<BatchEntry> {
        let Some(own) = self.positions.get(&query.stream_id.get()) else { return Vec::new() };
        let range = overlapping(&self.entries[first..], &query.lsns);
        let count_before = |end: usize| own.partition_point(|at| first + end > *at as usize);
        let own = &own[count_before(range.start)..count_before(range.end)];

        let get = |at: &u32| self.entries[*at as usize];
        let started = &own[..own.partition_point(|at| !query.key.is_before(&get(at).entry))];
        let first_lsn = started.last().map_or(0, |at| get(at).entry.lsn);
        let mut batches = Vec::new();
        for at in &own[started.partition_point(|at| get(at).entry.lsn < first_lsn)..] {
            if !push_run(&mut batches, get(at), query.entries_max) {
                break;
            }
        }
        batches
    }
}

/// The positions of the entries whose batches may overlap `lsns`.
pub(super) fn overlapping(entries: &[RunEntry], lsns: &LsnRange) -> Range<usize> {
    // The range may begin in the middle of a batch.
    let started_count = entries.partition_point(|next| next.entry.lsn <= lsns.start.get());
    let first_lsn = entries[..started_count].last().map_or(0, |last| last.entry.lsn);

    let start = entries.partition_point(|next| next.entry.lsn < first_lsn);
    start..entries.partition_point(|next| next.entry.lsn < lsns.end.get()).max(start)
}
