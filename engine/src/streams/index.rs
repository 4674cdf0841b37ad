//! Finds the records of one stream: which batches hold them.
//!
//! The index is derived from the batches and proves nothing: a reader looks for the stream in the
//! batch that it finds. It is written beside the log by background work, and never synced. Where
//! files are missing or damaged, it is built again.
//!
//! New entries are kept in memory in the order of the log, and are written to a file sorted by
//! stream, [`ENTRIES_IN_MEMORY`] at a time. [`FILES_MERGED`] files of one size become one, so a
//! reader looks into few files however long the log is.
//!
//! Invariants
//!  X1. Every record of a stream up to [`Index::end`] has an entry at or before it, which leads to
//!      its batch.
//!                                                                    test `every_record_is_found`
//!  X2. The files and the entries in memory cover consecutive parts of the log.
//!      checked in `add_file`
//!
//! Bounds: the entries in memory, and one block of each file that is merged. Open files grow with
//! the logarithm of the log.

mod file;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use self::file::IndexFile;
pub(super) use self::file::merge;
use crate::directory::file_names::{Name, classify};
use crate::disk::Disk;
use crate::format::batch::{BatchHeader, ProducerRun, RECORD_PREFIX_BYTES};
use crate::format::bytes::to_u64;
use crate::format::stream_runs::StreamRun;
use crate::wal::scan::LogPosition;
use crate::{Lsn, LsnRange, layout};

/// Entries in memory before they are written to a file.
pub(super) const ENTRIES_IN_MEMORY: usize = 1 << 16;
/// Files of one size that become one.
const FILES_MERGED: usize = 8;
/// The length that a file states includes runs and a share of operations: about this much at most
/// for each record.
const OVERHEAD_BYTES_MAX: u64 = 128;

layout! {
    /// The first record of a stream in a batch.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(super) struct Entry {
        pub(super) stream_id: u64,
        pub(super) sequence: u64,
        /// The first LSN of the batch.
        pub(super) lsn: u64,
        /// Its offset in its segment.
        pub(super) offset: u64,
    }
}

/// A record that is looked for.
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

/// Length of the records of streams in a part of the log.
#[derive(Debug)]
struct Tally {
    lsns: LsnRange,
    /// `None` for the part that a file covered when the index was opened.
    segment: Option<u64>,
    bytes: u64,
}

/// The share of `bytes`, spread evenly over `lsns`, that is at or after `first_lsn`.
pub(super) fn share_from(first_lsn: Lsn, lsns: &LsnRange, bytes: u64) -> u64 {
    if first_lsn <= lsns.start {
        return bytes;
    }
    if first_lsn >= lsns.end {
        return 0;
    }
    let all = u128::from(lsns.end.since(lsns.start));
    let kept = u128::from(lsns.end.since(first_lsn));
    u64::try_from(u128::from(bytes) * kept / all).unwrap_or(bytes)
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// Oldest first.
    files: Vec<Arc<IndexFile>>,
    /// Entries behind the files, in the order of the log. A stream may have several for a batch.
    recent: Vec<Entry>,
    /// Where they begin.
    recent_lsn: Lsn,
    /// Length of the records of streams from there on with their prefixes and runs, about.
    recent_bytes: u64,
    /// For all batches that the index covers, oldest first. The log drops whole segments, so each
    /// one has its own tally.
    tallies: VecDeque<Tally>,
    /// The end of the batches that the index covers; `START` if it is empty.
    end: LogPosition,
    /// Files to remove.
    pub(super) useless: Vec<String>,
    /// Number of files when a merge failed. It is tried again with another number.
    pub(super) unmerged: usize,
}

impl Index {
    /// The files of this log in a directory that continue each other, from the oldest record on.
    /// The others are of no use. `holds`: whether the log has a position.
    pub(super) fn open(
        disk: &dyn Disk,
        log_id: u128,
        first_lsn: Lsn,
        holds: impl Fn(LogPosition) -> bool,
    ) -> io::Result<Index> {
        let mut found = Vec::new();
        let mut index = Index::default();
        for name in disk.names()? {
            if !matches!(classify(&name), Name::StreamIndex(..)) {
                continue;
            }
            match IndexFile::open(disk, &name, log_id) {
                Ok(Some(file)) if file.end.lsn > first_lsn && holds(file.end) => found.push(file),
                _ => index.useless.push(name),
            }
        }
        index.restart(first_lsn);
        // A merged file and its parts may both be there.
        let covers = |file: &IndexFile, lsn: Lsn| file.start_lsn <= lsn && lsn < file.end.lsn;
        while let Some(at) = (0..found.len())
            .filter(|at| covers(&found[*at], index.end.lsn))
            .max_by_key(|at| found[*at].end.lsn)
        {
            let file = found.swap_remove(at);
            index.end = file.end;
            index.recent_lsn = file.end.lsn;
            let lsns = file.start_lsn..file.end.lsn;
            let records = lsns.end.since(lsns.start);
            let prefix_bytes = records.saturating_mul(to_u64(RECORD_PREFIX_BYTES));
            // Most appends have a run for their stream, and one for their producer.
            let run_bytes = file.entries.saturating_mul(2 * to_u64(ProducerRun::BYTES));
            let bytes = file.bytes.saturating_sub(prefix_bytes).saturating_sub(run_bytes);
            index.tallies.push_back(Tally { lsns, segment: None, bytes });
            index.files.push(Arc::new(file));
        }
        index.useless.extend(found.into_iter().map(|file| file.name));
        Ok(index)
    }

    /// Records below this LSN are covered.
    pub(super) fn end_lsn(&self) -> Lsn {
        self.end.lsn
    }

    /// Starts again at an LSN, because the log no longer has what the index ends with.
    pub(super) fn restart(&mut self, lsn: Lsn) {
        self.recent.clear();
        self.tallies.clear();
        self.recent_bytes = 0;
        self.end = LogPosition { lsn, ..LogPosition::START };
        self.recent_lsn = lsn;
        self.useless.extend(self.files.drain(..).map(|file| file.name.clone()));
    }

    /// Adds the next batch, whose records of streams have this length.
    pub(super) fn add(&mut self, header: &BatchHeader, runs: &[ProducerRun], bytes: u64) {
        let mut records = 0;
        for run in runs {
            let Some(StreamRun::Records { stream_id, first_sequence }) = StreamRun::of(run) else {
                continue;
            };
            let stream_id = stream_id.get();
            let sequence = first_sequence;
            let lsn = header.base_lsn.get();
            let offset = header.offset;
            self.recent.push(Entry { stream_id, sequence, lsn, offset });
            records += u64::from(run.record_count);
        }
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

    /// Length of the records of streams that the log has from an LSN on, also of deleted streams.
    /// An estimate if a file that was opened covers that LSN.
    pub(super) fn bytes_from(&self, first_lsn: Lsn) -> u64 {
        let kept = self.tallies.iter().map(|tally| share_from(first_lsn, &tally.lsns, tally.bytes));
        kept.fold(0, u64::saturating_add)
    }

    /// By how much [`Index::bytes_from`] may be too high because of what files count besides
    /// records.
    pub(super) fn uncertain_bytes_from(&self, first_lsn: Lsn) -> u64 {
        let of_files = self.tallies.iter().filter(|tally| tally.segment.is_none());
        let records = of_files.map(|tally| {
            share_from(first_lsn, &tally.lsns, tally.lsns.end.since(tally.lsns.start))
        });
        records.sum::<u64>().saturating_mul(OVERHEAD_BYTES_MAX)
    }

    /// Forgets the files and tallies that only have records below an LSN.
    pub(super) fn drop_before(&mut self, first_lsn: Lsn) {
        let dropped = self.files.partition_point(|file| file.end.lsn <= first_lsn);
        self.useless.extend(self.files.drain(..dropped).map(|file| file.name.clone()));
        let dropped = self.tallies.partition_point(|tally| tally.lsns.end <= first_lsn);
        self.tallies.drain(..dropped);
    }

    /// Passes over records that were lost.
    pub(super) fn skip(&mut self, lsn: Lsn) {
        self.end = LogPosition { lsn, ..LogPosition::START };
    }

    /// Entries that lead to the records of a stream from this one on, in order, at most `max`.
    /// `within`: the stream has no others.
    pub(super) fn find(
        &self,
        stream_id: Lsn,
        key: Key,
        within: &LsnRange,
        max: usize,
    ) -> io::Result<Vec<Entry>> {
        let id = stream_id.get();
        let mut found = Vec::new();
        let first_file = self.files.partition_point(|file| file.end.lsn <= within.start);
        let files = self.files[first_file..].iter();
        for file in files.take_while(|file| file.start_lsn < within.end) {
            let some = file.find(id, key, max)?;
            match some.first() {
                None => {}
                // Only the newest entry at or before the record can lead to it.
                Some(first) if !key.is_before(first) => found = some,
                Some(_) if found.len() >= max => return Ok(found),
                Some(_) => found.extend(some.into_iter().take(max - found.len())),
            }
        }
        // The record may be in the middle of a batch.
        let after = self.recent.partition_point(|entry| entry.lsn <= within.start.get());
        let batch_lsn = after.checked_sub(1).map_or(0, |at| self.recent[at].lsn);
        let start = self.recent.partition_point(|entry| entry.lsn < batch_lsn);
        let end = self.recent.partition_point(|entry| entry.lsn < within.end.get());
        let recent = self.recent.get(start..end).unwrap_or_default();
        for entry in recent.iter().filter(|entry| entry.stream_id == id) {
            if !key.is_before(entry) {
                found.clear();
            } else if found.len() >= max {
                break;
            }
            found.push(*entry);
        }
        Ok(found)
    }

    /// The entries in memory, sorted for a file, if there are at least `due`.
    pub(super) fn take_due(&self, due: usize) -> Option<Unwritten> {
        if self.recent.len() < due.max(1) {
            return None;
        }
        let mut entries = self.recent.clone();
        entries.sort_unstable();
        entries.dedup_by_key(|entry| (entry.stream_id, entry.lsn));
        let taken = self.recent.len();
        let start_lsn = self.recent_lsn;
        let bytes = self.recent_bytes;
        Some(Unwritten { entries, taken, bytes, start_lsn, end: self.end })
    }

    /// Adds the file with the entries that were taken before, and drops those that only have
    /// records below an LSN.
    pub(super) fn add_file(&mut self, unwritten: &Unwritten, file: IndexFile, first_lsn: Lsn) {
        if (self.recent_lsn, self.recent.len() >= unwritten.taken) != (file.start_lsn, true) {
            // The index was restarted meanwhile.
            self.useless.push(file.name);
            return;
        }
        self.recent.drain(..unwritten.taken);
        self.recent_bytes = self.recent_bytes.saturating_sub(unwritten.bytes);
        self.recent_lsn = file.end.lsn;
        self.files.push(Arc::new(file));
        self.drop_before(first_lsn);
    }

    pub(super) fn files(&self) -> usize {
        self.files.len()
    }

    /// Neighbours of one size that can be merged.
    pub(super) fn to_merge(&self) -> Option<Vec<Arc<IndexFile>>> {
        if self.files.len() == self.unmerged {
            return None;
        }
        let mut all = self.files.windows(FILES_MERGED);
        all.find(|some| some.iter().all(|file| file.level == some[0].level)).map(<[_]>::to_vec)
    }

    /// Replaces files by the one that they were merged into.
    pub(super) fn replace(&mut self, merged: &[Arc<IndexFile>], by: IndexFile) {
        let is_first = |file: &Arc<IndexFile>| Arc::ptr_eq(file, &merged[0]);
        let Some(at) = self.files.iter().position(is_first) else {
            return self.useless.push(by.name);
        };
        let replaced = self.files.splice(at..at + merged.len(), [Arc::new(by)]);
        self.useless.extend(replaced.map(|file| file.name.clone()));
    }
}

/// Entries on their way to a file.
pub(super) struct Unwritten {
    entries: Vec<Entry>,
    /// Number of entries in memory that they stand for.
    taken: usize,
    bytes: u64,
    start_lsn: Lsn,
    end: LogPosition,
}

impl Unwritten {
    pub(super) fn write(&self, disk: &dyn Disk, log_id: u128) -> io::Result<IndexFile> {
        let entries = self.entries.iter().map(|entry| Ok(*entry));
        IndexFile::write(disk, log_id, (self.start_lsn, self.end), (0, self.bytes), entries)
    }
}

#[cfg(test)]
mod tests;
