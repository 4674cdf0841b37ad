//! The segments of an open log.
//!
//! Maps segment numbers to [`Segment`]. `wal::writer` writes the segments, and `log::maintenance`
//! creates and drops them.
//!
//! The census holds running totals over the segments. A sealed segment is unprotected until the
//! scrub has computed its digest and its parity.
//!
//! Invariants
//!  SEGMENTS-1. The numbers in the table are consecutive. Asserted in `add_to`.
//!  SEGMENTS-2. The census follows each change of a segment in the table, so periodic work need not
//!      visit all segments. Test: `the_census_follows_each_change`.
//!
//! Bounds: [`INDEXES_MAX`] indexes of sealed segments are kept, about 24 KiB for each 64 MiB of
//! segment.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;

use super::census::{Census, Totals};
use super::{Index, ReadCache, Segment, Summary};
use crate::Lsn;
use crate::disk::Disk;
use crate::format::{Digest, TableEntry, Trailer};
use crate::sync::{Arc, Mutex, RwLock};

/// How many sealed segments have their index cached in memory, for random reads.
const INDEXES_MAX: usize = 64;

/// The segments of an open log, by number.
#[derive(Debug, Default)]
pub(crate) struct Segments {
    table: RwLock<BTreeMap<u64, Arc<Segment>>>,
    /// Locked after `table`, or alone.
    census: Mutex<Census>,
    /// Segments without a footer.
    unsealed: Mutex<BTreeSet<u64>>,
    /// Sealed segments that may still lack a digest or parity.
    unprotected: Mutex<BTreeSet<u64>>,
    /// How often a segment has left `unprotected` by getting its digest and parity.
    protections_count: Mutex<u64>,
    /// The calls of [`Segments::get`], for tests of costs.
    #[cfg(test)]
    pub(crate) lookups: std::sync::atomic::AtomicU64,
    /// An LRU cache of indexes, most recently used first. Segments hold only weak references.
    indexes: Mutex<VecDeque<Arc<Index>>>,
    cache: Arc<ReadCache>,
}

impl Segments {
    /// An empty list whose readers use `cache`.
    pub(crate) fn with_cache(cache: ReadCache) -> Segments {
        Segments { cache: Arc::new(cache), ..Segments::default() }
    }

    pub(crate) fn cache(&self) -> &ReadCache {
        &self.cache
    }

    /// Appends a segment.
    pub(crate) fn add(&self, segment: Segment) {
        self.add_to(&mut self.table.write(), segment);
    }

    fn add_to(&self, table: &mut BTreeMap<u64, Arc<Segment>>, mut segment: Segment) {
        segment.cache = Some(Arc::clone(&self.cache));
        if let Some((last, _)) = table.last_key_value() {
            assert_eq!(last + 1, segment.number(), "segment numbers are dense");
        }
        if segment.is_sealed() {
            self.unprotected.lock().insert(segment.number());
        } else {
            self.unsealed.lock().insert(segment.number());
        }
        self.census.lock().count(&segment);
        table.insert(segment.number(), Arc::new(segment));
    }

    /// Updates the census after a segment has changed, unless it has left the table.
    fn recount(&self, number: u64) {
        let table = self.table.read();
        if let Some(segment) = table.get(&number) {
            self.census.lock().count(segment);
        }
    }

    /// Whether the log has dropped or compacted a segment.
    pub(crate) fn has_freed_any(&self) -> bool {
        self.first().is_some_and(|first| first.number() > 1) || self.totals().compacted > 0
    }

    /// Whether more than about `bytes` of the log follow this record.
    pub(crate) fn has_more_after(&self, lsn: Lsn, bytes: u64) -> bool {
        let Some(own) = self.find(lsn) else { return false };
        let extent = own.extent();
        let records = extent.end_lsn.since(own.header.base_lsn).max(1);
        let mut found_bytes = extent.end_offset * extent.end_lsn.since(lsn) / records;
        let mut later = self.iter_from(own.number() + 1);
        while found_bytes <= bytes {
            let Some(segment) = later.next() else { return false };
            found_bytes += segment.extent().end_offset;
        }
        true
    }

    /// The segments without a footer, oldest first.
    pub(crate) fn unsealed(&self) -> Vec<Arc<Segment>> {
        let numbers = self.unsealed.lock().clone();
        numbers.into_iter().filter_map(|number| self.get(number)).collect()
    }

    /// The index of a segment, or `None` if the index is damaged. Indexes of sealed segments are
    /// cached for the next reader.
    pub(crate) fn index(
        &self,
        segment: &Segment,
        disk: &dyn Disk,
    ) -> io::Result<Option<Arc<Index>>> {
        let Some(index) = segment.index(disk)? else { return Ok(None) };
        if segment.is_sealed() {
            let mut indexes = self.indexes.lock();
            indexes.retain(|kept| !Arc::ptr_eq(kept, &index));
            indexes.push_front(Arc::clone(&index));
            indexes.truncate(INDEXES_MAX);
        }
        Ok(Some(index))
    }

    /// Marks a segment as sealed: its footer is durable.
    pub(crate) fn handle_sealed(&self, segment: &Segment, trailer: Trailer) {
        segment.handle_sealed(trailer);
        self.recount(segment.number());
        self.unprotected.lock().insert(segment.number());
        self.unsealed.lock().remove(&segment.number());
    }

    /// Removes the oldest segment.
    pub(crate) fn remove_first(&self) -> Option<Arc<Segment>> {
        let mut table = self.table.write();
        let (number, segment) = table.pop_first()?;
        self.census.lock().forget(number);
        self.unprotected.lock().remove(&number);
        Some(segment)
    }

    /// Updates the table after a truncation, which left the segments in `remaining`. Unchanged
    /// sealed segments keep their existing entries, so their readers are unaffected. All other old
    /// entries are retired, which means that they reject new readers.
    pub(crate) fn handle_truncated(&self, remaining: Vec<Segment>) {
        let mut table = self.table.write();
        let end_segment = remaining.last().map_or(0, |last| last.number() + 1);
        let first_unsealed = remaining.iter().find(|segment| !segment.is_sealed());
        let first_changed = first_unsealed.map_or(end_segment, Segment::number);

        let changed = table.split_off(&first_changed);
        for number in changed.keys() {
            self.census.lock().forget(*number);
            self.unprotected.lock().remove(number);
            self.unsealed.lock().remove(number);
        }
        for segment in remaining.into_iter().filter(|segment| segment.number() >= first_changed) {
            self.add_to(&mut table, segment);
        }
        drop(table);

        // Outside the lock: `retire` may close a file, which can wait for the disk.
        for segment in changed.values() {
            segment.retire();
        }
    }

    /// Replaces a sealed segment with the one that `entry` describes. Readers that already hold the
    /// old segment continue to use it. Has no effect if `segment` is no longer in the table.
    pub(crate) fn replace(&self, segment: &Arc<Segment>, entry: TableEntry) {
        let mut table = self.table.write();
        let number = segment.number();
        if table.get(&number).is_some_and(|current| Arc::ptr_eq(current, segment)) {
            let mut replacement = Segment::sealed(entry);
            replacement.cache = Some(Arc::clone(&self.cache));
            replacement.set_has_parity(segment.has_parity());
            self.census.lock().count(&replacement);
            table.insert(number, Arc::new(replacement));
            self.unprotected.lock().insert(number);
        }
        drop(table);
        segment.handle_replaced();
    }

    /// Records that the file of a sealed segment was replaced with a file that is `bytes` long. A
    /// packed file contains its parity, so a plain file that replaces it needs new parity.
    pub(crate) fn handle_new_file(&self, segment: &Segment, bytes: u64) {
        let was_packed = segment.packed_bytes().is_some();
        segment.set_file_bytes(bytes);
        self.recount(segment.number());
        if was_packed && segment.packed_bytes().is_none() {
            self.unprotected.lock().insert(segment.number());
        }
    }

    /// Adopts the footer that was found in the file of a sealed segment.
    pub(crate) fn handle_summary(&self, segment: &Segment, summary: Summary) {
        segment.set_summary(summary);
        self.recount(segment.number());
    }

    /// Records that a segment has lost its parity file. A sealed one gets a new file.
    pub(crate) fn handle_parity_removed(&self, segment: &Segment) {
        segment.set_has_parity(false);
        if segment.is_sealed() {
            self.unprotected.lock().insert(segment.number());
        }
    }

    /// The sealed segments with these numbers that need a digest or parity, oldest first.
    pub(crate) fn unprotected_in(&self, numbers: Range<u64>) -> impl Iterator<Item = Arc<Segment>> {
        self.walk(numbers, |rest| self.unprotected.lock().range(rest).next().copied())
    }

    pub(crate) fn is_unprotected(&self, segment: &Segment) -> bool {
        self.unprotected.lock().contains(&segment.number())
    }

    pub(crate) fn unprotected_count(&self) -> u64 {
        self.unprotected.lock().len() as u64
    }

    /// Rises with each segment that is protected, also if packing or compaction has done that.
    pub(crate) fn protections_count(&self) -> u64 {
        *self.protections_count.lock()
    }

    /// Stores the digest of a sealed segment, and whether it has a parity file.
    pub(crate) fn handle_protected(
        &self,
        segment: &Arc<Segment>,
        digest: Digest,
        has_parity: bool,
    ) {
        let table = self.table.read();
        // A truncation may have replaced the segment meanwhile.
        if table.get(&segment.number()).is_some_and(|current| Arc::ptr_eq(current, segment)) {
            segment.handle_protected(digest, has_parity);
            self.census.lock().count(segment);
            let was_unprotected = self.unprotected.lock().remove(&segment.number());
            *self.protections_count.lock() += u64::from(was_unprotected);
        }
    }

    /// Excludes a segment from packing, because it compresses poorly. As a plain segment, it needs
    /// a separate parity file.
    pub(crate) fn exclude_from_packing(&self, segment: &Segment) {
        segment.set_stays_plain();
        self.recount(segment.number());
        if !segment.has_parity() {
            self.unprotected.lock().insert(segment.number());
        }
    }

    /// The number of the first unsealed segment, or the number after the last one if all are
    /// sealed.
    pub(crate) fn sealed_end(&self) -> u64 {
        let unsealed = self.unsealed.lock().first().copied();
        unsealed.unwrap_or_else(|| self.last().map_or(0, |segment| segment.number() + 1))
    }

    pub(crate) fn get(&self, number: u64) -> Option<Arc<Segment>> {
        #[cfg(test)]
        self.lookups.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.table.read().get(&number).cloned()
    }

    /// Whether this exact instance is still in the table: it was neither dropped nor replaced.
    pub(crate) fn has(&self, segment: &Arc<Segment>) -> bool {
        self.get(segment.number()).is_some_and(|current| Arc::ptr_eq(&current, segment))
    }

    pub(crate) fn first(&self) -> Option<Arc<Segment>> {
        self.table.read().values().next().cloned()
    }

    pub(crate) fn last(&self) -> Option<Arc<Segment>> {
        self.table.read().values().next_back().cloned()
    }

    /// The total uncompressed length of all segments.
    pub(crate) fn bytes(&self) -> u64 {
        self.totals().bytes
    }

    pub(crate) fn totals(&self) -> Totals {
        self.census.lock().totals
    }

    pub(crate) fn newest_sealed(&self) -> Option<Arc<Segment>> {
        self.table.read().values().rfind(|segment| segment.is_sealed()).cloned()
    }

    /// The sealed segments with these numbers that could still be packed, oldest first; see
    /// [`Census::plain`].
    pub(crate) fn plain_in(&self, numbers: Range<u64>) -> impl Iterator<Item = Arc<Segment>> {
        self.walk(numbers, |rest| self.census.lock().plain.range(rest).next().copied())
    }

    /// Goes through a set of segments, of which `first_in` finds the first one in a range. The set
    /// is not copied, and may change between two steps.
    fn walk(
        &self,
        numbers: Range<u64>,
        first_in: impl Fn(Range<u64>) -> Option<u64>,
    ) -> impl Iterator<Item = Arc<Segment>> {
        let first = first_in(numbers.start.min(numbers.end)..numbers.end);
        std::iter::successors(first, move |number| first_in(number + 1..numbers.end))
            .filter_map(move |number| self.get(number))
    }

    /// The uncompressed length of the plain segments with numbers below `end`.
    pub(crate) fn plain_bytes_before(&self, end: u64) -> u64 {
        self.census.lock().plain_bytes_before(end)
    }

    pub(crate) fn count_plain_before(&self, end: u64) -> usize {
        let census = self.census.lock();
        census.plain.len() - census.plain.range(end..).count()
    }

    pub(crate) fn last_plain_before(&self, end: u64) -> Option<Arc<Segment>> {
        let number = self.census.lock().plain.range(..end).next_back().copied()?;
        self.get(number)
    }

    /// The sealed segments that are compacted but not packed, oldest first.
    pub(crate) fn plain_compacted(&self) -> Vec<Arc<Segment>> {
        let numbers = self.census.lock().plain_compacted.clone();
        numbers.into_iter().filter_map(|number| self.get(number)).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.table.read().len()
    }

    /// All segments, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<Segment>> {
        self.table.read().values().cloned().collect()
    }

    /// Visits the segments numbered `number` or higher, oldest first, without copying the table.
    /// The table may change between two steps.
    pub(crate) fn iter_from(&self, mut number: u64) -> impl Iterator<Item = Arc<Segment>> {
        std::iter::from_fn(move || {
            let table = self.table.read();
            let (_, segment) = table.range(number..).next()?;
            number = segment.number() + 1;
            Some(Arc::clone(segment))
        })
    }

    /// Finds the first segment for which `is_before` is false, by a binary search. It must be false
    /// for all later segments too, and must not use the table.
    pub(crate) fn first_after(&self, is_before: impl Fn(&Segment) -> bool) -> Option<Arc<Segment>> {
        let table = self.table.read();
        let mut low = *table.first_key_value()?.0;
        let mut high = table.last_key_value()?.0 + 1;
        while low < high {
            let middle = low + (high - low) / 2;
            let segment: &Segment = table.get(&middle).expect("segment numbers are dense");
            if is_before(segment) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        table.get(&low).cloned()
    }

    /// The segment that holds the record `lsn`. For LSNs past the end of the log, the last segment;
    /// for LSNs before the first segment, `None`.
    pub(crate) fn find(&self, lsn: Lsn) -> Option<Arc<Segment>> {
        let table = self.table.read();
        let mut low = *table.first_key_value()?.0;
        let mut high = table.last_key_value()?.0 + 1;
        // Binary search for the last segment that starts at or before `lsn`. It must be the last,
        // because an empty segment starts at the same LSN as its successor.
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            let segment = table.get(&middle).expect("segment numbers are dense");
            if segment.header.base_lsn <= lsn {
                low = middle;
            } else {
                high = middle;
            }
        }
        table.get(&low).filter(|segment| segment.header.base_lsn <= lsn).cloned()
    }
}
