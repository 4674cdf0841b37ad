//! Searches the index for the batches of several streams at once, in the order of the log.
//!
//! One search covers one *part of the index*: a file, or some of the entries in memory. The caller
//! searches again where the result ends.
//!
//! Invariants
//!  SEARCH-1. A result has every batch with records of the wanted streams from the start of the
//!     search up to [`Batches::end_lsn`]. Test: `a_prefix_read_equals_a_scan`.
//!
//! Bounds: memory for some blocks of a file, the requested number of batches, and one batch address
//! for each wanted stream.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::file::IndexFile;
use super::recent::overlapping;
use super::{Entry, Index, Key};
use crate::format::bytes::to_u64;
use crate::{Lsn, LsnRange};

/// One search copies about this many entries from memory, while the index is locked.
const RECENT_ENTRIES_MAX: usize = 2048;
/// The lookup of one stream in a file returns at most this many batches.
const BATCHES_PER_LOOKUP: usize = 127;

/// A stream whose batches are searched for.
#[derive(Clone, Debug)]
pub(in crate::streams) struct WantedStream {
    pub(in crate::streams) id: Lsn,
    /// The stream has no records of interest outside of this range.
    pub(in crate::streams) lsns: LsnRange,
}

/// Where a batch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::streams) struct BatchAddress {
    pub(in crate::streams) lsn: Lsn,
    /// The byte offset of the batch in its segment.
    pub(in crate::streams) offset: u64,
}

impl From<&Entry> for BatchAddress {
    fn from(entry: &Entry) -> BatchAddress {
        BatchAddress { lsn: Lsn::new(entry.lsn), offset: entry.offset }
    }
}

/// The result of a search.
pub(in crate::streams) struct Batches {
    /// In the order of the log. Only the first batch can begin before the start of the search, and
    /// it may also end before it.
    pub(in crate::streams) addresses: Vec<BatchAddress>,
    /// The search has covered the batches that begin below this LSN.
    pub(in crate::streams) end_lsn: Lsn,
}

/// A part of the index that can be searched without the lock of the index.
pub(in crate::streams) struct Part {
    source: Source,
    /// The range of the log that is searched.
    lsns: LsnRange,
}

enum Source {
    File(Arc<IndexFile>),
    /// A copy of entries in memory.
    Recent(Vec<Entry>),
}

impl Index {
    /// The part that covers the start of `lsns`. `None` if that record is not indexed.
    pub(in crate::streams) fn part_at(&self, lsns: &LsnRange) -> Option<Part> {
        let start = lsns.start;
        if (self.recent_lsn..self.end.lsn).contains(&start) {
            let mut end = lsns.end.min(self.end.lsn);
            let recent = self.recent.unsealed();
            let first_later = recent.partition_point(|next| next.entry.lsn <= start.get());
            if let Some(next) = recent.get(first_later + RECENT_ENTRIES_MAX) {
                end = end.min(Lsn::new(next.entry.lsn));
            }
            let wanted = &recent[overlapping(recent, &(start..end))];
            let entries = wanted.iter().map(|next| next.entry).collect();
            return Some(Part { source: Source::Recent(entries), lsns: start..end });
        }

        let file =
            self.files.iter().find(|file| (file.start_lsn..file.end.lsn).contains(&start))?;
        let end = lsns.end.min(file.end.lsn);
        Some(Part { source: Source::File(Arc::clone(file)), lsns: start..end })
    }
}

impl Part {
    /// The file that is searched. `None` for the newest entries.
    pub(in crate::streams) fn file(&self) -> Option<&Arc<IndexFile>> {
        match &self.source {
            Source::File(file) => Some(file),
            Source::Recent(_) => None,
        }
    }

    /// The streams that may have records in this part.
    pub(in crate::streams) fn overlapping<'a>(
        &self,
        streams: &'a [WantedStream],
    ) -> Vec<&'a WantedStream> {
        streams
            .iter()
            .filter(|stream| stream.lsns.start < self.lsns.end && self.lsns.start < stream.lsns.end)
            .collect()
    }

    /// About how many bytes a search for this many streams reads from the disk.
    pub(in crate::streams) fn search_bytes(&self, stream_count: usize) -> u64 {
        match &self.source {
            Source::File(file) => {
                lookup_blocks(file, stream_count).min(file.block_count()) * file.block_bytes()
            }
            Source::Recent(_) => 0,
        }
    }

    /// Finds the first batches of `streams`, which are sorted by id. The result ends after
    /// `batches_max` batches, apart from one at the start of the search.
    pub(in crate::streams) fn search(
        &self,
        streams: &[&WantedStream],
        batches_max: usize,
    ) -> io::Result<Batches> {
        let mut search = Search {
            streams,
            lsns: self.lsns.clone(),
            batches_max,
            first_batches: vec![None; streams.len()],
            offsets: BTreeMap::new(),
        };
        match &self.source {
            Source::Recent(entries) => {
                for entry in entries {
                    search.add_entry(entry);
                }
            }
            Source::File(file) if lookup_blocks(file, streams.len()) < file.block_count() => {
                let file = file.opened()?;
                search.look_up_each_stream(&file)?;
            }
            Source::File(file) => {
                let file = file.opened()?;
                for next in file.iter() {
                    search.add_entry(&next?.entry);
                }
            }
        }
        Ok(search.finish())
    }
}

/// The cost in blocks if each stream is looked up separately: one for each step of a binary search,
/// and two with the entries.
fn lookup_blocks(file: &IndexFile, stream_count: usize) -> u64 {
    let search_blocks = file.block_count().next_power_of_two().ilog2();
    to_u64(stream_count) * u64::from(search_blocks + 2)
}

/// Collects the earliest batches from entries that arrive in any order.
struct Search<'a> {
    streams: &'a [&'a WantedStream],
    /// The end moves back whenever later batches are left out (SEARCH-1).
    lsns: LsnRange,
    batches_max: usize,
    /// For each stream, the last batch that begins at or before its first record of interest.
    first_batches: Vec<Option<BatchAddress>>,
    /// The offsets of the other batches, by their first LSN.
    offsets: BTreeMap<Lsn, u64>,
}

impl Search<'_> {
    fn look_up_each_stream(&mut self, file: &IndexFile) -> io::Result<()> {
        for stream in self.streams {
            let start = self.start_of(stream);
            let entries = file.find(stream.id.get(), Key::Lsn(start), BATCHES_PER_LOOKUP)?;
            if let Some(last) = entries.get(BATCHES_PER_LOOKUP - 1) {
                // The stream may have more batches than the lookup has returned.
                self.lsns.end = self.lsns.end.min(Lsn::new(last.lsn));
            }
            for entry in &entries {
                self.add_entry(entry);
            }
        }
        Ok(())
    }

    /// A lower bound for the first record of interest of a stream.
    fn start_of(&self, stream: &WantedStream) -> Lsn {
        stream.lsns.start.max(self.lsns.start)
    }

    /// Adds the batch of an entry, if the entry belongs to a wanted stream.
    fn add_entry(&mut self, entry: &Entry) {
        let found = self.streams.binary_search_by_key(&entry.stream_id, |stream| stream.id.get());
        let Ok(index) = found else { return };

        let batch = BatchAddress::from(entry);
        if batch.lsn > self.start_of(self.streams[index]) {
            self.add_batch(batch);
        } else if self.first_batches[index].is_none_or(|first| first < batch) {
            self.first_batches[index] = Some(batch);
        }
    }

    /// Adds a batch that begins after the start of the search.
    fn add_batch(&mut self, batch: BatchAddress) {
        if batch.lsn >= self.lsns.end {
            return;
        }
        self.offsets.insert(batch.lsn, batch.offset);
        if self.offsets.len() > self.batches_max
            && let Some((last_lsn, _)) = self.offsets.pop_last()
        {
            self.lsns.end = self.lsns.end.min(last_lsn);
        }
    }

    fn finish(mut self) -> Batches {
        // Of the batches that begin at or before the start, only the last one can contain it.
        let mut at_start = None;
        for batch in std::mem::take(&mut self.first_batches).into_iter().flatten() {
            if batch.lsn > self.lsns.start {
                self.add_batch(batch);
            } else if at_start.is_none_or(|other| other < batch) {
                at_start = Some(batch);
            }
        }

        let end_lsn = self.lsns.end;
        let later =
            self.offsets.range(..end_lsn).map(|(&lsn, &offset)| BatchAddress { lsn, offset });
        Batches { addresses: at_start.into_iter().chain(later).collect(), end_lsn }
    }
}
