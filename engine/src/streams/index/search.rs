//! Searches the index for the batches of several streams at once, in the order of the log.
//!
//! One search covers one *part of the index*: a file, or some of the entries in memory. The caller
//! searches again where the result ends.
//!
//! A run is consecutive records of one stream in a batch, and has one entry. A hole is a range of
//! sequence numbers whose records were removed by key or aborted. A search skips the runs that lie
//! in holes; all other records are "kept".
//!
//! Invariants
//!  SEARCH-1. A result has every batch with kept records of the wanted streams from the start of
//!     the search up to [`Batches::end_lsn`]. Test: `a_prefix_read_equals_a_scan`.
//!
//! Bounds: memory for some blocks of a file, the requested number of batches, and one batch address
//! for each wanted stream.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::file::IndexFile;
use super::recent::overlapping;
use super::{Entry, Index, Key, RunEntry};
use crate::format::bytes::to_u64;
use crate::format::holes::Holes;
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
    pub(in crate::streams) holes: Holes,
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
    Recent(Vec<RunEntry>),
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
            let wanted = &recent[overlapping(recent, |next| next.entry.lsn, &(start..end))];
            let entries = wanted.to_vec();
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
            last_entry: None,
            run_end_sequence: 0,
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
                    search.add_entry(&next?);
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
    /// The last run that was compared with holes. The runs of one entry arrive in order.
    last_entry: Option<Entry>,
    run_end_sequence: u64,
}

impl Search<'_> {
    fn look_up_each_stream(&mut self, file: &IndexFile) -> io::Result<()> {
        for stream in self.streams {
            self.look_up(file, stream)?;
        }
        Ok(())
    }

    /// Adds the batches of one stream in a file. If it has more than one lookup returns, the search
    /// ends at the last of those, unless that lies in a hole: then it goes on after the hole.
    fn look_up(&mut self, file: &IndexFile, stream: &WantedStream) -> io::Result<()> {
        let mut key = Key::Lsn(self.start_of(stream));
        let mut searched_sequence = 0;
        loop {
            let entries = file.find(stream.id.get(), key, BATCHES_PER_LOOKUP)?;
            self.last_entry = None;
            for entry in &entries {
                entry.run_entries().for_each(|run| self.add_entry(&run));
            }
            // The stream may have more batches than the lookup has returned.
            let Some(last) = entries.get(BATCHES_PER_LOOKUP - 1) else { return Ok(()) };
            let next_kept = stream.holes.next_kept(last.sequence);
            if next_kept <= last.sequence.max(searched_sequence) || last.lsn >= self.lsns.end.get()
            {
                self.lsns.end = self.lsns.end.min(Lsn::new(last.lsn));
                return Ok(());
            }
            // The remaining entries of the hole are not read.
            searched_sequence = next_kept;
            key = Key::Sequence(next_kept);
        }
    }

    /// Moves past a run, and returns the sequence numbers of its records. An entry has only the
    /// number of the stream's first record in the batch, so later runs are counted from there.
    fn pass_run(&mut self, next: &RunEntry) -> Range<u64> {
        let is_later_run = self.last_entry.replace(next.entry) == Some(next.entry);
        let start = if is_later_run { self.run_end_sequence } else { next.entry.sequence };
        self.run_end_sequence = start.saturating_add(next.run.record_count.into());
        start..self.run_end_sequence
    }

    /// A lower bound for the first record of interest of a stream.
    fn start_of(&self, stream: &WantedStream) -> Lsn {
        stream.lsns.start.max(self.lsns.start)
    }

    /// Adds the batch of an entry, if the entry belongs to a wanted stream.
    fn add_entry(&mut self, next: &RunEntry) {
        let entry = &next.entry;
        let found = self.streams.binary_search_by_key(&entry.stream_id, |stream| stream.id.get());
        let Ok(index) = found else { return };

        let batch = BatchAddress::from(entry);
        let stream = self.streams[index];
        if batch.lsn > self.start_of(stream) {
            if !stream.holes.is_empty() && next.run.record_count > 0 {
                let sequences = self.pass_run(next);
                if stream.holes.covers(&sequences) {
                    return;
                }
            }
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
