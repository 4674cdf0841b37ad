//! The index of streams: which batches hold the records of a stream.
//!
//! The index is derived from the batches, and is only a hint: a reader looks for the stream in the
//! batch that an entry points to. Background work writes the index files into the log's directory.
//! A missing or damaged file leaves a hole, which is rebuilt from its range of the log.
//!
//! As in an LSM tree, new entries are kept in memory in the order of the log, and are written to a
//! file sorted by stream, [`ENTRIES_IN_MEMORY`] at a time. [`FILES_MERGED`] files of one level are
//! merged into one, up to [`LEVEL_MAX`], so a reader searches few files.
//!
//! Invariants
//!  INDEX-1. Every living record of a stream below [`Index::end_lsn`] has an entry that points to
//!     its batch, or lies in a hole. Test: `every_record_is_found`.
//!  INDEX-2. The files, the holes and the entries in memory cover the log without a gap.
//!     Test: `a_bad_index_file_costs_only_its_range`.
//!
//! Bounds: the entries in memory, and one block of each file that is merged. Each file is open.

mod file;
mod holes;
mod purge;
mod search;
mod tallies;
mod warnings;

use std::fmt::Display;
use std::io;
use std::sync::Arc;

use self::file::{BLOCK_ENTRIES, Coverage};
pub(super) use self::file::{IndexFile, merge};
pub(super) use self::holes::{Hole, HoleCause};
pub(super) use self::purge::Purge;
pub(super) use self::search::{BatchAddress, Batches, WantedStream};
use self::tallies::Tallies;
pub(super) use self::tallies::prorate_from;
use self::warnings::Warnings;
use crate::directory::file_names::{Name, classify};
use crate::disk::Disk;
use crate::format::batch::{BatchHeader, ProducerRun};
use crate::format::bytes::to_u64;
use crate::format::stream_runs::StreamRun;
use crate::sync::plain::Mutex;
use crate::wal::scan::LogPosition;
use crate::{Lsn, LsnRange, layout};

/// The entries in memory are written to a file when there are this many.
const ENTRIES_IN_MEMORY: usize = 1 << 16;
/// The entries in memory are also written to a file after this many bytes of batches.
const FILE_BATCH_BYTES: u64 = 16 << 20;
/// This many files of one level are merged into one file of the next level.
const FILES_MERGED: usize = 8;
/// A file of this level covers about 8 GiB of batches. Such files are merged only if they are
/// nearly empty, as after compaction. This limits the cost of a merge, and of a rebuild.
const LEVEL_MAX: u32 = 3;

layout! {
    /// Points to a batch with records of a stream. `sequence` is the first of those records.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(super) struct Entry {
        pub(super) stream_id: u64,
        pub(super) sequence: u64,
        /// The first LSN of the batch.
        pub(super) lsn: u64,
        /// The byte offset of the batch in its segment.
        pub(super) offset: u64,
    }
}

/// A search for the batches of one stream.
pub(super) struct Query {
    pub(super) stream_id: Lsn,
    /// The first record of interest.
    pub(super) key: Key,
    /// The stream has no records of interest outside of this range.
    pub(super) lsns: LsnRange,
    pub(super) entries_max: usize,
}

/// Identifies the record that a search begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Sequence(u64),
    Lsn(Lsn),
}

impl Key {
    /// Whether the record comes before the batch of this entry.
    pub(super) fn is_before(self, entry: &Entry) -> bool {
        match self {
            Key::Sequence(sequence) => sequence < entry.sequence,
            Key::Lsn(lsn) => lsn.get() < entry.lsn,
        }
    }
}

/// A file that a search could not read.
#[derive(Debug)]
pub(super) struct BadFile {
    pub(super) file: Arc<IndexFile>,
    pub(super) error: io::Error,
}

/// Removes and returns the file that covers `lsn` and extends furthest. Several files may cover the
/// LSN, because a merged file and its sources can both exist after a crash.
fn take_longest_covering(files: &mut Vec<IndexFile>, lsn: Lsn) -> Option<IndexFile> {
    let (index, _) = files
        .iter()
        .enumerate()
        .filter(|(_, file)| (file.start_lsn..file.end.lsn).contains(&lsn))
        .max_by_key(|(_, file)| file.end.lsn)?;
    Some(files.swap_remove(index))
}

/// The index files of one log, and the entries that are not in a file yet.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// Oldest first.
    files: Vec<Arc<IndexFile>>,
    /// Oldest first, without overlaps.
    holes: Vec<Hole>,
    /// The entries after the files, in the order of the log. A stream may have several for a batch.
    recent: Vec<Entry>,
    /// The start of the part of the log that `recent` covers.
    recent_lsn: Lsn,
    /// The estimated size of the stream records that `recent` covers, including length prefixes and
    /// runs.
    recent_bytes: u64,
    /// The length of the batches that `recent` covers.
    recent_batch_bytes: u64,
    pub(super) tallies: Tallies,
    /// The end of the batches that the index covers.
    end: LogPosition,
    /// The names of files that are no longer used, and should be removed.
    obsolete_files: Vec<String>,
    /// The number of files when a merge failed. The merge is retried when that number changes.
    file_count_at_failed_merge: usize,
    /// Held during each step of a rebuild, while the index itself is unlocked.
    pub(super) rebuild_turn: Arc<Mutex<()>>,
    pub(super) warnings: Warnings,
}

impl Index {
    /// Opens the index files that cover parts of the log from `first_lsn` on. All other index
    /// files become obsolete. `log_contains` returns whether the log contains a position, which
    /// detects files that are stale after a truncation.
    pub(super) fn open(
        disk: &dyn Disk,
        log_id: u128,
        first_lsn: Lsn,
        log_contains: impl Fn(LogPosition) -> bool,
    ) -> io::Result<Index> {
        let mut index = Index::default();
        let mut candidates = Vec::new();
        for name in disk.names()? {
            if !matches!(classify(&name), Name::StreamIndex(..)) {
                continue;
            }
            match IndexFile::open(disk, &name, log_id) {
                Ok(Some(file)) if file.end.lsn > first_lsn && log_contains(file.end) => {
                    candidates.push(file);
                    continue;
                }
                Ok(Some(_)) => {}
                Ok(None) => {
                    index.warn_of_damaged_file(disk, &name, &"its header or length is invalid")
                }
                // The process that writes the log has merged the file meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => index.warn_of_damaged_file(disk, &name, &error),
            }
            index.obsolete_files.push(name);
        }

        index.restart(first_lsn);
        loop {
            while let Some(file) = take_longest_covering(&mut candidates, index.end.lsn) {
                index.end = file.end;
                index.recent_lsn = file.end.lsn;
                index.tallies.add_file(&file);
                index.files.push(Arc::new(file));
            }
            let starts = candidates.iter().map(|file| file.start_lsn);
            match starts.filter(|lsn| *lsn > index.end.lsn).min() {
                Some(next_lsn) => index.skip_to(next_lsn, HoleCause::NoFile),
                None => break,
            }
        }
        index.obsolete_files.extend(candidates.into_iter().map(|file| file.name));
        Ok(index)
    }

    fn warn_of_damaged_file(&mut self, disk: &dyn Disk, name: &str, cause: &dyn Display) {
        let warning = format!(
            "cannot read the stream index file {name}: {cause}. Rebuilding its range from the log"
        );
        self.warnings.add(disk, warning);
    }

    /// Records below this LSN are covered, or lie in a hole.
    pub(super) fn end_lsn(&self) -> Lsn {
        self.end.lsn
    }

    /// Discards all entries and files. The index is then rebuilt from this LSN on.
    pub(super) fn restart(&mut self, lsn: Lsn) {
        self.recent.clear();
        self.tallies = Tallies::default();
        self.holes.clear();
        self.recent_bytes = 0;
        self.recent_batch_bytes = 0;
        self.end = LogPosition { lsn, ..LogPosition::START };
        self.recent_lsn = lsn;
        self.obsolete_files.extend(self.files.drain(..).map(|file| file.name.clone()));
    }

    /// Adds the next batch. `bytes` is the total size of the batch's stream records.
    pub(super) fn add(&mut self, header: &BatchHeader, runs: &[ProducerRun], bytes: u64) {
        if header.is_compacted() && header.base_lsn < self.end.lsn {
            // The index ends in the gap of this batch, and so has its records.
            self.end = LogPosition::after(header);
            return;
        }
        let mut records = 0;
        for run in runs {
            let Some(StreamRun::Records { stream_id, first_sequence }) = StreamRun::of(run) else {
                continue;
            };
            self.recent.push(Entry {
                stream_id: stream_id.get(),
                sequence: first_sequence,
                lsn: header.base_lsn.get(),
                offset: header.offset,
            });
            records += u64::from(run.record_count);
        }

        // Attribute the payload to streams in proportion to their number of records. `max(1)`
        // avoids a division by zero for a batch without records.
        let payload_bytes = u64::from(header.payload_bytes) * records;
        self.recent_bytes += payload_bytes / u64::from(header.record_count.max(1));
        self.recent_batch_bytes += u64::from(header.length);

        self.tallies.add_batch(header, bytes);
        self.end = LogPosition::after(header);
    }

    /// Drops the files, tallies and holes that lie entirely below `first_lsn`.
    pub(super) fn drop_before(&mut self, first_lsn: Lsn) {
        let dropped = self.files.partition_point(|file| file.end.lsn <= first_lsn);
        self.obsolete_files.extend(self.files.drain(..dropped).map(|file| file.name.clone()));
        self.tallies.drop_before(first_lsn);
        self.remove_holes_in(&(Lsn::NONE..first_lsn));
    }

    /// Returns the entry of the batch that may contain the queried record, and the following
    /// entries of the stream, in order. The caller checks for holes between them.
    pub(super) fn find(&self, query: &Query) -> Result<Vec<Entry>, BadFile> {
        let stream_id = query.stream_id.get();
        let entries_max = query.entries_max;
        let mut matches = Vec::new();

        let first_file = self.files.partition_point(|file| file.end.lsn <= query.lsns.start);
        for file in &self.files[first_file..] {
            if file.start_lsn >= query.lsns.end {
                break;
            }
            let entries = file
                .find(stream_id, query.key, entries_max)
                .map_err(|error| BadFile { file: Arc::clone(file), error })?;
            let Some(first) = entries.first() else {
                continue;
            };
            if !query.key.is_before(first) {
                // This file has an entry at or before the record, so all matches from earlier files
                // precede the record. Replace them.
                matches = entries;
            } else if matches.len() >= entries_max {
                return Ok(matches);
            } else {
                matches.extend(entries.into_iter().take(entries_max - matches.len()));
            }
        }

        for entry in self.recent_entries_in(&query.lsns) {
            // In memory, a batch has an entry for each run of the stream. The first one counts.
            let is_same_batch = matches.last().is_some_and(|last| last.lsn == entry.lsn);
            if entry.stream_id != stream_id || is_same_batch {
                continue;
            }
            // As for the files above, an entry at or before the record replaces earlier matches.
            if !query.key.is_before(entry) {
                matches.clear();
            } else if matches.len() >= entries_max {
                break;
            }
            matches.push(*entry);
        }
        Ok(matches)
    }

    /// The entries in memory for the batches that overlap `lsns`.
    fn recent_entries_in(&self, lsns: &LsnRange) -> &[Entry] {
        // The range may begin in the middle of a batch.
        let started_count = self.recent.partition_point(|entry| entry.lsn <= lsns.start.get());
        let first_batch_lsn = self.recent[..started_count].last().map_or(0, |entry| entry.lsn);

        let start = self.recent.partition_point(|entry| entry.lsn < first_batch_lsn);
        let end = self.recent.partition_point(|entry| entry.lsn < lsns.end.get());
        self.recent.get(start..end).unwrap_or_default()
    }

    pub(super) fn has_recent_entries(&self) -> bool {
        !self.recent.is_empty()
    }

    /// Whether the batches after the last file are enough for another file.
    pub(super) fn is_file_due(&self) -> bool {
        self.recent.len() >= ENTRIES_IN_MEMORY || self.recent_batch_bytes >= FILE_BATCH_BYTES
    }

    /// Turns the newest entries into a file, which stays in memory until it is written.
    pub(super) fn seal(&mut self) {
        if self.recent_lsn >= self.end.lsn {
            return;
        }
        let mut entries = std::mem::take(&mut self.recent);
        entries.sort_unstable();
        entries.dedup_by_key(|entry| (entry.stream_id, entry.lsn));

        let coverage = Coverage {
            start_lsn: self.recent_lsn,
            end: self.end,
            level: 0,
            bytes: self.recent_bytes,
        };
        self.files.push(Arc::new(IndexFile::in_memory(coverage, entries)));
        self.recent_lsn = self.end.lsn;
        self.recent_bytes = 0;
        self.recent_batch_bytes = 0;
    }

    /// The files from `from_lsn` on that should be written. Tiny files between holes stay in
    /// memory, so that scattered damage does not use up the file descriptors.
    pub(super) fn unwritten_files(&self, from_lsn: Lsn) -> Vec<Arc<IndexFile>> {
        self.files
            .iter()
            .filter(|file| file.is_in_memory() && file.start_lsn >= from_lsn)
            .filter(|file| file.entries > to_u64(BLOCK_ENTRIES) || !self.is_between_holes(file))
            .cloned()
            .collect()
    }

    /// The start of the part of the log after all files and holes.
    pub(super) fn recent_lsn(&self) -> Lsn {
        self.recent_lsn
    }

    /// Uses `written` instead of `source`, whose name it has taken.
    pub(super) fn replace_written(&mut self, source: &Arc<IndexFile>, written: IndexFile) {
        match self.position_of(source) {
            Some(position) => self.files[position] = Arc::new(written),
            // The source was dropped meanwhile.
            None => self.obsolete_files.push(written.name),
        }
    }

    fn position_of(&self, file: &Arc<IndexFile>) -> Option<usize> {
        self.files.iter().position(|other| Arc::ptr_eq(other, file))
    }

    /// The names of the files that the caller should remove.
    pub(super) fn take_obsolete_files(&mut self) -> Vec<String> {
        std::mem::take(&mut self.obsolete_files)
    }

    /// Records that a merge has failed. No merge is tried until the number of files changes.
    pub(super) fn postpone_merge(&mut self) {
        self.file_count_at_failed_merge = self.files.len();
    }

    /// The first [`FILES_MERGED`] files that can be merged.
    pub(super) fn merge_candidates(&self) -> Option<Vec<Arc<IndexFile>>> {
        if self.files.len() == self.file_count_at_failed_merge {
            return None;
        }
        self.files.windows(FILES_MERGED).find(|files| can_merge(files)).map(<[_]>::to_vec)
    }

    /// Replaces the source files of a merge with the merged file.
    pub(super) fn replace(&mut self, sources: &[Arc<IndexFile>], merged: IndexFile) {
        let is_unchanged = |files: &[Arc<IndexFile>]| {
            files.iter().zip(sources).all(|(file, source)| Arc::ptr_eq(file, source))
        };
        let Some(start) = self.files.windows(sources.len()).position(is_unchanged) else {
            // A source was dropped during the merge.
            self.obsolete_files.push(merged.name);
            return;
        };
        let replaced = self.files.splice(start..start + sources.len(), [Arc::new(merged)]);
        self.obsolete_files.extend(replaced.map(|file| file.name.clone()));
    }
}

/// Whether files have the same level, no hole between them, and are not too large.
fn can_merge(files: &[Arc<IndexFile>]) -> bool {
    let level = files[0].level;
    let entries: u64 = files.iter().map(|file| file.entries).sum();
    files.iter().all(|file| file.level == level)
        && files.windows(2).all(|pair| pair[0].end.lsn >= pair[1].start_lsn)
        && (level < LEVEL_MAX || entries <= to_u64(ENTRIES_IN_MEMORY))
}

#[cfg(test)]
mod tests;
