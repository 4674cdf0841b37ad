//! The index of streams: which batches hold the records of a stream.
//!
//! The index is derived from the batches, and is only a hint: a reader looks for the stream in the
//! batch that an entry points to. Background work writes the index files into the log's directory,
//! and never syncs it. If files are missing or damaged, the index is rebuilt.
//!
//! As in an LSM tree, new entries are kept in memory in the order of the log, and are written to a
//! file sorted by stream, [`ENTRIES_IN_MEMORY`] at a time. [`FILES_MERGED`] files of one level are
//! merged into one, so a reader searches few files however long the log is.
//!
//! Terms:
//! - A *run* is a tag in a batch that marks a range of its records: as the records of one stream,
//!   as operations on streams, as one atomic append, or as the work of one producer.
//! - The *id* of a stream is the LSN of the record that created the stream.
//!
//! Invariants
//!  INDEX-1. Every living record of a stream below [`Index::end_lsn`] has an entry that points to
//!     its batch. Test: `every_record_is_found`.
//!  INDEX-2. The files and the entries in memory cover consecutive parts of the log.
//!     Checked in [`Index::add_file`].
//!
//! Bounds: the entries in memory, and one block of each file that is merged. The number of open
//! files grows with the logarithm of the length of the log.

mod file;
mod purge;
mod search;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

pub(super) use self::file::merge;
use self::file::{Coverage, IndexFile};
pub(super) use self::purge::Purge;
pub(super) use self::search::{BatchAddress, Batches, WantedStream};
use crate::directory::file_names::{Name, classify};
use crate::disk::Disk;
use crate::format::batch::{BatchHeader, ProducerRun, RECORD_PREFIX_BYTES};
use crate::format::bytes::to_u64;
use crate::format::stream_runs::StreamRun;
use crate::wal::scan::LogPosition;
use crate::{Lsn, LsnRange, layout};

/// The entries in memory are written to a file when there are this many.
pub(super) const ENTRIES_IN_MEMORY: usize = 1 << 16;
/// This many files of one level are merged into one file of the next level.
const FILES_MERGED: usize = 8;
/// The byte count in an index file overstates the size of the stream records, because it includes
/// runs and a share of the operation records. This is roughly the largest excess per record.
const OVERHEAD_BYTES_MAX: u64 = 128;
/// Most appends have one run for their stream, and one for their producer.
const RUN_BYTES_PER_ENTRY: u64 = 2 * ProducerRun::BYTES as u64;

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
    fn is_before(self, entry: &Entry) -> bool {
        match self {
            Key::Sequence(sequence) => sequence < entry.sequence,
            Key::Lsn(lsn) => lsn.get() < entry.lsn,
        }
    }
}

/// The total size of the stream records in one range of the log.
#[derive(Debug)]
struct Tally {
    lsns: LsnRange,
    /// The segment that contains the range. `None` if the count comes from an index file.
    segment: Option<u64>,
    bytes: u64,
}

impl Tally {
    /// Estimates the bytes of the records that a file covers, without their prefixes and runs.
    fn of_file(file: &IndexFile) -> Tally {
        let lsns = file.start_lsn..file.end.lsn;
        let prefix_bytes = lsns.end.since(lsns.start).saturating_mul(to_u64(RECORD_PREFIX_BYTES));
        let run_bytes = file.entries.saturating_mul(RUN_BYTES_PER_ENTRY);
        let bytes = file.bytes.saturating_sub(prefix_bytes).saturating_sub(run_bytes);
        Tally { lsns, segment: None, bytes }
    }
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

/// The share of `bytes`, spread evenly over `lsns`, that is at or after `first_lsn`.
pub(super) fn prorate_from(first_lsn: Lsn, lsns: &LsnRange, bytes: u64) -> u64 {
    if first_lsn <= lsns.start {
        return bytes;
    }
    if first_lsn >= lsns.end {
        return 0;
    }
    let all_records = u128::from(lsns.end.since(lsns.start));
    let later_records = u128::from(lsns.end.since(first_lsn));
    u64::try_from(u128::from(bytes) * later_records / all_records).unwrap_or(bytes)
}

/// The index files of one log, and the entries that are not in a file yet.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// Oldest first.
    files: Vec<Arc<IndexFile>>,
    /// The entries after the files, in the order of the log. A stream may have several for a batch.
    recent: Vec<Entry>,
    /// The start of the part of the log that `recent` covers.
    recent_lsn: Lsn,
    /// The estimated size of the stream records that `recent` covers, including length prefixes and
    /// runs.
    recent_bytes: u64,
    /// The byte counts for all batches that the index covers, oldest first. The log drops whole
    /// segments, so each segment has its own tally.
    tallies: VecDeque<Tally>,
    /// The end of the batches that the index covers.
    end: LogPosition,
    /// The names of files that are no longer used, and should be removed.
    obsolete_files: Vec<String>,
    /// The number of files when a merge failed. The merge is retried when that number changes.
    file_count_at_failed_merge: usize,
}

impl Index {
    /// Opens the index files that cover the log without a gap from `first_lsn` on. All other index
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
                }
                _ => index.obsolete_files.push(name),
            }
        }

        index.restart(first_lsn);
        while let Some(file) = take_longest_covering(&mut candidates, index.end.lsn) {
            index.end = file.end;
            index.recent_lsn = file.end.lsn;
            index.tallies.push_back(Tally::of_file(&file));
            index.files.push(Arc::new(file));
        }
        index.obsolete_files.extend(candidates.into_iter().map(|file| file.name));
        Ok(index)
    }

    /// Records below this LSN are covered.
    pub(super) fn end_lsn(&self) -> Lsn {
        self.end.lsn
    }

    /// Discards all entries and files. The index is then rebuilt from this LSN on.
    pub(super) fn restart(&mut self, lsn: Lsn) {
        self.recent.clear();
        self.tallies.clear();
        self.recent_bytes = 0;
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

        let segment = Some(header.segment);
        match self.tallies.back_mut() {
            Some(tally) if tally.segment == segment => {
                tally.lsns.end = header.end_lsn();
                tally.bytes += bytes;
            }
            _ => {
                let lsns = header.base_lsn..header.end_lsn();
                self.tallies.push_back(Tally { lsns, segment, bytes });
            }
        }
        self.end = LogPosition::after(header);
    }

    /// The total size of the stream records in some segments, including deleted streams. This is an
    /// estimate for the files that existed when the index was opened.
    pub(super) fn bytes_in(&self, lsns: &LsnRange) -> u64 {
        let first = self.tallies.partition_point(|tally| tally.lsns.end <= lsns.start);
        let bytes_from = |lsn, tally: &Tally| prorate_from(lsn, &tally.lsns, tally.bytes);
        self.tallies
            .range(first..)
            .take_while(|tally| tally.lsns.start < lsns.end)
            .map(|tally| bytes_from(lsns.start, tally) - bytes_from(lsns.end, tally))
            .fold(0, u64::saturating_add)
    }

    /// An upper bound for the error of [`Index::bytes_in`]. See [`OVERHEAD_BYTES_MAX`].
    pub(super) fn uncertain_bytes_from(&self, first_lsn: Lsn) -> u64 {
        let mut records = 0_u64;
        for tally in self.tallies.iter().filter(|tally| tally.segment.is_none()) {
            records += prorate_from(first_lsn, &tally.lsns, tally.lsns.end.since(tally.lsns.start));
        }
        records.saturating_mul(OVERHEAD_BYTES_MAX)
    }

    /// Drops the files and tallies that lie entirely below `first_lsn`.
    pub(super) fn drop_before(&mut self, first_lsn: Lsn) {
        let dropped = self.files.partition_point(|file| file.end.lsn <= first_lsn);
        self.obsolete_files.extend(self.files.drain(..dropped).map(|file| file.name.clone()));
        let dropped = self.tallies.partition_point(|tally| tally.lsns.end <= first_lsn);
        self.tallies.drain(..dropped);
    }

    /// Advances the index to `lsn`, across a gap where a repair has discarded damaged records.
    pub(super) fn skip_to(&mut self, lsn: Lsn) {
        self.end = LogPosition { lsn, ..LogPosition::START };
    }

    /// Returns the entry of the batch that may contain the queried record, and the following
    /// entries of the stream, in order.
    pub(super) fn find(&self, query: &Query) -> io::Result<Vec<Entry>> {
        let stream_id = query.stream_id.get();
        let entries_max = query.entries_max;
        let mut matches = Vec::new();

        let first_file = self.files.partition_point(|file| file.end.lsn <= query.lsns.start);
        for file in &self.files[first_file..] {
            if file.start_lsn >= query.lsns.end {
                break;
            }
            let entries = file.find(stream_id, query.key, entries_max)?;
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

    /// A sorted copy of the entries in memory, if there are at least `entries_min`. They stay in
    /// memory until [`Index::add_file`].
    pub(super) fn pending_file(&self, entries_min: usize) -> Option<PendingFile> {
        if self.recent.is_empty() || self.recent.len() < entries_min {
            return None;
        }
        let mut entries = self.recent.clone();
        entries.sort_unstable();
        entries.dedup_by_key(|entry| (entry.stream_id, entry.lsn));

        let coverage = Coverage {
            start_lsn: self.recent_lsn,
            end: self.end,
            level: 0,
            bytes: self.recent_bytes,
        };
        Some(PendingFile { entries, recent_count: self.recent.len(), coverage })
    }

    /// Adds `file`, which was written from `pending`, and removes its entries from memory. Also
    /// drops the files that lie entirely below `first_lsn`.
    pub(super) fn add_file(&mut self, pending: &PendingFile, file: IndexFile, first_lsn: Lsn) {
        if self.recent_lsn != file.start_lsn || self.recent.len() < pending.recent_count {
            // The index was restarted while the file was written.
            self.obsolete_files.push(file.name);
            return;
        }
        self.recent.drain(..pending.recent_count);
        self.recent_bytes = self.recent_bytes.saturating_sub(pending.coverage.bytes);
        self.recent_lsn = file.end.lsn;
        self.files.push(Arc::new(file));
        self.drop_before(first_lsn);
    }

    /// The names of the files that the caller should remove.
    pub(super) fn take_obsolete_files(&mut self) -> Vec<String> {
        std::mem::take(&mut self.obsolete_files)
    }

    /// Records that a merge has failed. No merge is tried until the number of files changes.
    pub(super) fn postpone_merge(&mut self) {
        self.file_count_at_failed_merge = self.files.len();
    }

    /// The first [`FILES_MERGED`] adjacent files that have the same level.
    pub(super) fn merge_candidates(&self) -> Option<Vec<Arc<IndexFile>>> {
        if self.files.len() == self.file_count_at_failed_merge {
            return None;
        }
        self.files
            .windows(FILES_MERGED)
            .find(|files| files.iter().all(|file| file.level == files[0].level))
            .map(<[_]>::to_vec)
    }

    /// Replaces the source files of a merge with the merged file.
    pub(super) fn replace(&mut self, sources: &[Arc<IndexFile>], merged: IndexFile) {
        let Some(start) = self.files.iter().position(|file| Arc::ptr_eq(file, &sources[0])) else {
            // The sources were dropped during the merge.
            self.obsolete_files.push(merged.name);
            return;
        };
        let replaced = self.files.splice(start..start + sources.len(), [Arc::new(merged)]);
        self.obsolete_files.extend(replaced.map(|file| file.name.clone()));
    }
}

/// Sorted entries that are about to be written to a file.
pub(super) struct PendingFile {
    entries: Vec<Entry>,
    /// The number of entries in memory that the file replaces.
    recent_count: usize,
    coverage: Coverage,
}

impl PendingFile {
    pub(super) fn write(&self, disk: &dyn Disk, log_id: u128) -> io::Result<IndexFile> {
        let entries = self.entries.iter().map(|entry| Ok(*entry));
        IndexFile::write(disk, log_id, self.coverage, entries)
    }
}

#[cfg(test)]
mod tests;
