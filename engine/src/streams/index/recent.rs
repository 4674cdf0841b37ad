//! Keeps the newest entries of the index of streams in memory.
//!
//! To "seal" entries is to hand them over for an index file. The last sealed ones stay here too, so
//! a reader of new records needs no file, even just after a seal.
//!
//! Invariants
//!  RECENT-1. From the first entry on, no entry is missing. Test: `every_record_is_found`.
//!
//! Bounds: the entries of one file, and [`SEALED_ENTRIES_MAX`] more.

use std::ops::Range;

use super::Query;
use super::entry::{BatchEntry, RunEntry, push_run};
use crate::format::bytes::to_u32;
use crate::format::lsn_map::LsnMap;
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
    positions: LsnMap<Vec<u32>>,
    /// The LSN of each batch, and the position of its first entry. A search in these touches much
    /// less memory than one in `entries`.
    batches: Vec<(u64, usize)>,
}

impl Recent {
    pub(super) fn extend(&mut self, entries: &[RunEntry]) {
        for next in entries {
            if self.batches.last().is_none_or(|(lsn, _)| *lsn != next.entry.lsn) {
                self.batches.push((next.entry.lsn, self.entries.len()));
            }
            let position = to_u32(self.entries.len());
            self.positions.entry(Lsn::new(next.entry.stream_id)).or_default().push(position);
            self.entries.push(*next);
        }
    }

    /// The entries that no file has.
    pub(super) fn unsealed(&self) -> &[RunEntry] {
        &self.entries[self.sealed_count..]
    }

    /// Returns the sorted entries for the next file.
    pub(super) fn seal(&mut self) -> Vec<RunEntry> {
        let Recent { entries, sealed_count, positions, .. } = std::mem::take(self);
        let mut positions: Vec<(Lsn, Vec<u32>)> = positions.into_iter().collect();
        positions.sort_unstable_by_key(|(stream_id, _)| *stream_id);
        let mut sorted = Vec::with_capacity(entries.len() - sealed_count);
        let by_stream = positions.into_iter().flat_map(|(_, own)| own).map(|at| at as usize);
        sorted.extend(by_stream.filter(|at| *at >= sealed_count).map(|at| entries[at]));
        // The entries are sorted already, so this is cheap, unless sequence numbers were assigned
        // again.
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

    /// Searches the entries from position `first` on. A stream may have several entries for one
    /// batch, one for each run of its records, and the result has all of them.
    fn find_from(&self, first: usize, query: &Query) -> Vec<BatchEntry> {
        let Some(own) = self.positions.get(&query.stream_id) else { return Vec::new() };
        let batches = &self.batches[self.batches.partition_point(|(_, at)| *at < first)..];
        let range = overlapping(batches, |(lsn, _)| *lsn, &query.lsns);
        let count_before = |batch: usize| {
            let end = batches.get(batch).map_or(self.entries.len(), |(_, at)| *at);
            own.partition_point(|at| end > *at as usize)
        };
        let own = &own[count_before(range.start)..count_before(range.end)];

        let get = |at: &u32| self.entries[*at as usize];
        let is_started = |at: &u32| !query.key.is_before(&get(at).entry);
        // A live reader wants the newest entry.
        let started_count = if own.last().is_some_and(is_started) {
            own.len()
        } else {
            own.partition_point(is_started)
        };
        let started = &own[..started_count];
        let first_lsn = started.last().map_or(0, |at| get(at).entry.lsn);
        let run_count =
            started.iter().rev().take_while(|at| get(at).entry.lsn == first_lsn).count();
        let mut found = Vec::new();
        for at in &own[started_count - run_count..] {
            if !push_run(&mut found, get(at), query.entries_max) {
                break;
            }
        }
        found
    }
}

/// The positions of the items whose batches may overlap `lsns`. `lsn_of` tells where one begins.
pub(super) fn overlapping<T>(items: &[T], lsn_of: fn(&T) -> u64, lsns: &LsnRange) -> Range<usize> {
    // The range may begin in the middle of a batch.
    let started_count = items.partition_point(|next| lsn_of(next) <= lsns.start.get());
    let first_lsn = items[..started_count].last().map_or(0, lsn_of);

    let start = items.partition_point(|next| lsn_of(next) < first_lsn);
    start..items.partition_point(|next| lsn_of(next) < lsns.end.get()).max(start)
}
