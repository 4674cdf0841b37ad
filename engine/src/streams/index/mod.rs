//! The index of streams: which batches hold the records of a stream.
//!
//! The index is derived from the batches, and is only a hint: a reader verifies what an entry
//! points to, which is a whole batch, or the stream's runs of consecutive records in it. Background
//! work writes the index files into the log's directory. A missing or damaged file leaves a blank:
//! a range of the log without entries, which is then indexed again.
//!
//! As in an LSM tree, new entries are kept in memory in the order of the log, and are written to a
//! file sorted by stream, [`ENTRIES_IN_MEMORY`] at a time. [`FILES_MERGED`] files of one level are
//! merged into one, up to [`LEVEL_MAX`], so a reader searches few files.
//!
//! Invariants
//!  INDEX-1. Every live record of a stream below [`Index::end_lsn`] has an entry that points to
//!     its batch, or lies in a blank. Test: `every_record_is_found`.
//!  INDEX-2. The files, the blanks and the entries in memory cover the log without a gap.
//!     Test: `a_bad_index_file_costs_only_its_range`.
//!
//! Bounds: the entries in memory, and some blocks of each file that is merged. The newest
//! [`OPEN_FILES_MAX`] files stay open.

mod blanks;
mod entry;
mod erase;
mod file;
mod lookup;
mod purge;
mod recent;
mod search;
mod tallies;
mod upgrade;
mod warnings;

use std::fmt::Display;
use std::io;
use std::sync::Arc;

pub(super) use self::blanks::{Blank, BlankCause};
use self::entry::RunEntry;
pub(super) use self::entry::{BatchEntry, Entry, RUNS_MAX, entries_of};
pub(super) use self::erase::ErasedRecords;
use self::file::Coverage;
pub(super) use self::file::{IndexFile, merge};
pub(super) use self::purge::Purge;
use self::recent::Recent;
pub(super) use self::search::{BatchAddress, Batches, WantedStream};
use self::tallies::Tallies;
pub(super) use self::tallies::prorate_from;
use self::warnings::Warnings;
use crate::directory::file_names::{Name, classify};
use crate::disk::Disk;
use crate::format::batch::{BatchHeader, ProducerRun};
use crate::format::bytes::to_u64;
use crate::format::stream_runs::StreamRun;
use crate::wal::scan::LogPosition;
use crate::{Lsn, LsnRange};

/// The entries in memory are written to a file when there are this many.
const ENTRIES_IN_MEMORY: usize = 1 << 16;
/// The entries in memory are also written to a file after this many bytes of batches.
const FILE_BATCH_BYTES: u64 = 16 << 20;
/// This many files of one level are merged into one file of the next level.
const FILES_MERGED: usize = 8;
/// A file of this level covers about 8 GiB of batches. Such files are merged only if they are
/// nearly empty, as after compaction. This limits the cost of a merge, and of a rebuild.
const LEVEL_MAX: u32 = 3;
/// Older files are opened for each search.
const OPEN_FILES_MAX: usize = 32;
/// A file between two blanks is written only if it has more entries than this.
const TINY_FILE_ENTRIES: u64 = 127;

/// A search for the batches of one stream.
#[derive(Clone)]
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
    blanks: Vec<Blank>,
    recent: Recent,
    /// The start of the part of the log after all files and blanks.
    recent_lsn: Lsn,
    /// The estimated size of the stream records from `recent_lsn` on, including length prefixes and
    /// runs.
    recent_bytes: u64,
    /// The length of the batches from `recent_lsn` on.
    recent_batch_bytes: u64,
    /// The bytes of the stream records in each range of the log.
    pub(super) tallies: Tallies,
    /// The end of the batches that the index covers.
    end: LogPosition,
    /// The names of files that are no longer used, and should be removed.
    obsolete_files: Vec<String>,
    /// The number of files when a merge failed. The merge is retried when that number changes.
    file_count_at_failed_merge: usize,
    pub(super) warnings: Warnings,
}

impl Index {
    /// An empty index for the log from `lsn` on.
    pub(super) fn starting_at(lsn: Lsn) -> Index {
        let mut index = Index::default();
        index.restart(lsn);
        index
    }

    /// Opens the index files that cover parts of the log from `first_lsn` on. All other index
    /// files become obsolete. `log_contains` returns whether the log contains a position, which
    /// detects files that are stale after a truncation.
    pub(super) fn open(
        shared_disk: &Arc<dyn Disk>,
        log_id: u128,
        first_lsn: Lsn,
        log_contains: impl Fn(LogPosition) -> bool,
    ) -> io::Result<Index> {
        let mut index = Index::default();
        let mut candidates = Vec::new();
        let disk = &**shared_disk;
        let mut names = disk.names()?;
        names.retain(|name| matches!(classify(name), Name::StreamIndex(..)));
        names.sort_unstable();
        for name in names.into_iter().rev() {
            match IndexFile::open(disk, &name, log_id) {
                Ok(Some(file)) if file.end.lsn > first_lsn && log_contains(file.end) => {
                    let stays_open = candidates.len() < OPEN_FILES_MAX;
                    candidates.push(if stays_open {
                        file
                    } else {
                        file.closed(shared_disk, log_id)
                    });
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
                Some(next_lsn) => index.skip_to(next_lsn, BlankCause::NoFile),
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

    /// Records below this LSN are covered, or lie in a blank.
    pub(super) fn end_lsn(&self) -> Lsn {
        self.end.lsn
    }

    /// Discards all entries and files. The index is then rebuilt from this LSN on.
    pub(super) fn restart(&mut self, lsn: Lsn) {
        self.recent = Recent::default();
        self.tallies = Tallies::default();
        self.blanks.clear();
        self.recent_bytes = 0;
        self.recent_batch_bytes = 0;
        self.end = LogPosition { lsn, ..LogPosition::START };
        self.recent_lsn = lsn;
        self.obsolete_files.extend(self.files.drain(..).map(|file| file.name.clone()));
    }

    /// Adds the next batch, with its [`entries_of`]. `bytes` is the size of its stream records.
    pub(super) fn add(
        &mut self,
        header: &BatchHeader,
        runs: &[ProducerRun],
        entries: &[RunEntry],
        bytes: u64,
    ) {
        if header.is_compacted() && header.base_lsn < self.end.lsn {
            // A compacted batch also covers the removed batches after it. The index ends among
            // those, so it already has the records of this one.
            self.end = LogPosition::after(header);
            return;
        }
        self.recent.extend(entries);
        let records: u64 = runs
            .iter()
            .filter(|run| matches!(StreamRun::of(run), Some(StreamRun::Records { .. })))
            .map(|run| u64::from(run.record_count))
            .sum();

        self.recent_bytes += if header.has_bundles {
            tallies::with_overhead(bytes, header.record_count, entries.len())
        } else {
            // Attribute the payload to streams in proportion to their number of records. `max(1)`
            // avoids a division by zero for a batch without records.
            u64::from(header.payload_bytes) * records / u64::from(header.record_count.max(1))
        };
        self.recent_batch_bytes += u64::from(header.length);

        self.tallies.add_batch(header, bytes);
        self.end = LogPosition::after(header);
    }

    /// Drops the files, tallies and blanks that lie entirely below `first_lsn`.
    pub(super) fn drop_before(&mut self, first_lsn: Lsn) {
        let dropped = self.files.partition_point(|file| file.end.lsn <= first_lsn);
        self.obsolete_files.extend(self.files.drain(..dropped).map(|file| file.name.clone()));
        self.tallies.drop_before(first_lsn);
        self.remove_blanks_in(&(Lsn::NONE..first_lsn));
    }

    pub(super) fn has_recent_entries(&self) -> bool {
        !self.recent.unsealed().is_empty()
    }

    /// Whether the batches after the last file are enough for another file.
    pub(super) fn is_file_due(&self) -> bool {
        self.recent.unsealed().len() >= ENTRIES_IN_MEMORY
            || self.recent_batch_bytes >= FILE_BATCH_BYTES
    }

    /// Turns the newest entries into a file, which stays in memory until it is written.
    pub(super) fn seal(&mut self) {
        if self.recent_lsn >= self.end.lsn {
            return;
        }
        let entries = self.recent.seal();
        let coverage = Coverage {
            start_lsn: self.recent_lsn,
            end: self.end,
            level: 0,
            bytes: self.recent_bytes,
            has_bundles: self.tallies.has_bundles(),
        };
        self.files.push(Arc::new(IndexFile::in_memory(coverage, entries)));
        self.recent_lsn = self.end.lsn;
        self.recent_bytes = 0;
        self.recent_batch_bytes = 0;
    }

    /// The files from `from_lsn` on that should be written. Tiny files between blanks stay in
    /// memory, so that scattered damage does not use up the file descriptors.
    pub(super) fn unwritten_files(&self, from_lsn: Lsn) -> Vec<Arc<IndexFile>> {
        self.files
            .iter()
            .filter(|file| file.is_in_memory() && file.start_lsn >= from_lsn)
            .filter(|file| file.entries > TINY_FILE_ENTRIES || !self.is_between_blanks(file))
            .cloned()
            .collect()
    }

    /// The start of the part of the log after all files and blanks.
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
        let mut names = std::mem::take(&mut self.obsolete_files);
        names.retain(|name| !self.uses_name(name));
        names
    }

    /// Whether a written file of the index has this name.
    pub(super) fn uses_name(&self, name: &str) -> bool {
        self.files.iter().any(|file| !file.is_in_memory() && file.name == name)
    }

    /// The oldest file that ends after the start of `lsns`, if it begins before their end.
    pub(super) fn first_file_in(&self, lsns: &LsnRange) -> Option<Arc<IndexFile>> {
        let file = self.files.iter().find(|file| file.end.lsn > lsns.start)?;
        (file.start_lsn < lsns.end).then(|| Arc::clone(file))
    }

    /// Closes all but the newest files. No other thread may be rewriting a file.
    pub(super) fn close_old_files(&mut self, disk: &Arc<dyn Disk>, log_id: u128) {
        let open = self.files.iter_mut().rev().filter(|file| file.has_descriptor());
        for file in open.skip(OPEN_FILES_MAX) {
            *file = Arc::new(file.closed(disk, log_id));
        }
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

/// Whether files have the same level and no blank between them, and are neither too large nor in
/// the older format.
fn can_merge(files: &[Arc<IndexFile>]) -> bool {
    let level = files[0].level;
    let entries: u64 = files.iter().map(|file| file.entries).sum();
    files.iter().all(|file| file.level == level && !file.is_outdated())
        && files.windows(2).all(|pair| pair[0].end.lsn >= pair[1].start_lsn)
        && (level < LEVEL_MAX || entries <= to_u64(ENTRIES_IN_MEMORY))
}

#[cfg(test)]
mod tests;
