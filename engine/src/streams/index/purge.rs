//! Removes the entries of dead records from the index files, after a round of compaction. Otherwise
//! the index alone would grow with all records that the log has ever had.
//!
//! The horizon is the LSN of the checkpoint by which compaction has decided which records are dead.
//!
//! Invariants
//!  PURGE-1. An entry stays if its batch may have a live record of its stream.
//!     Test: `the_index_loses_its_dead_entries`.
//!  PURGE-2. A file is rewritten only if half of its entries go.
//!
//! Bounds: some blocks of the file, and the live records of the round.
//! Crash: leaves the old or the new file, which have the same name.

use std::io;
use std::iter::from_fn;
use std::sync::Arc;

use super::file::{Coverage, IndexFile, run_entries};
use super::tallies::RUN_BYTES_PER_ENTRY;
use super::{BatchEntry, Index, RunEntry};
use crate::Lsn;
use crate::disk::Disk;
use crate::format::living::LivingRecords;

/// The progress of one pass over the index files.
#[derive(Debug)]
pub(in crate::streams) struct Purge {
    /// The live records. Their checkpoint has become the horizon of compaction, so no rollback can
    /// revive any other record.
    live: LivingRecords,
    /// `live` describes all records of the batches that begin below this LSN.
    end_lsn: Lsn,
    /// The files that begin below this LSN are done.
    next_lsn: Lsn,
}

impl Purge {
    /// `end_lsn` is the start of a batch that is not after the horizon of `live`.
    pub(in crate::streams) fn new(live: LivingRecords, end_lsn: Lsn) -> Purge {
        assert!(end_lsn <= live.horizon_lsn(), "PURGE-1: later records may be alive");
        Purge { live, end_lsn, next_lsn: Lsn::NONE }
    }

    /// The next file that may have dead entries; `None` at the end of the pass.
    pub(in crate::streams) fn next_file(&mut self, index: &Index) -> Option<Arc<IndexFile>> {
        let unvisited = self.next_lsn..self.end_lsn;
        let file = index.files.iter().find(|file| unvisited.contains(&file.start_lsn))?;
        self.next_lsn = file.end.lsn;
        Some(Arc::clone(file))
    }

    /// Replaces a file on the disk by one without its dead entries, if that is worthwhile.
    pub(in crate::streams) fn rewrite(
        &self,
        disk: &dyn Disk,
        log_id: u128,
        file: &Arc<IndexFile>,
    ) -> io::Result<Option<IndexFile>> {
        if file.is_outdated() {
            // Its replacement is built from the compacted segments.
            return Ok(None);
        }
        let file = file.opened()?;
        let live_count =
            self.live_entries(&file).try_fold(0_u64, |count, entry| entry.map(|_| count + 1))?;
        let dead_count = file.entries.saturating_sub(live_count);
        if dead_count == 0 || dead_count < live_count {
            return Ok(None);
        }
        let coverage = Coverage {
            start_lsn: file.start_lsn,
            end: file.end,
            level: file.level,
            // `Tally::of_file` subtracts this much for each entry, and will no longer see these.
            bytes: file.bytes.saturating_sub(dead_count * RUN_BYTES_PER_ENTRY),
            has_bundles: file.has_bundles,
        };
        IndexFile::write(disk, log_id, coverage, self.live_entries(&file)).map(Some)
    }

    fn live_entries(&self, file: &IndexFile) -> impl Iterator<Item = io::Result<RunEntry>> {
        let mut entries = file.batches().peekable();
        run_entries(from_fn(move || {
            loop {
                let entry = entries.next()?;
                let next = entries.peek().and_then(|next| next.as_ref().ok());
                if !entry.as_ref().is_ok_and(|entry| self.is_dead(entry, next)) {
                    return Some(entry);
                }
            }
        }))
    }

    /// Whether the stream has no live record in the batch of `entry`. `next` is the following entry
    /// of the file, which tells where the records of `entry` end.
    fn is_dead(&self, entry: &BatchEntry, next: Option<&BatchEntry>) -> bool {
        let end_sequence = match next {
            Some(next) if next.stream_id == entry.stream_id => next.sequence,
            _ => u64::MAX,
        };
        let sequences = entry.sequence..end_sequence.max(entry.sequence.saturating_add(1));
        entry.lsn < self.end_lsn.get() && !self.live.has_any(Lsn::new(entry.stream_id), sequences)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::streams::index::Entry;
    use crate::wal::scan::LogPosition;

    /// A purge below `end_lsn`, by a checkpoint at LSN 10 in which all records are dead.
    fn purge_below(end_lsn: u64) -> Purge {
        Purge::new(LivingRecords::new(Lsn::new(10), Vec::new(), Vec::new()), Lsn::new(end_lsn))
    }

    #[test]
    #[should_panic(expected = "PURGE-1")]
    fn a_purge_after_the_horizon_is_stopped() {
        purge_below(11);
    }

    /// PURGE-2.
    #[test]
    fn a_file_is_rewritten_once_half_of_its_entries_are_dead() {
        let end = LogPosition { lsn: Lsn::new(6), ..LogPosition::START };
        let coverage =
            Coverage { start_lsn: Lsn::FIRST, end, level: 0, bytes: 0, has_bundles: false };
        let entries = (2..6).map(|lsn| Entry { stream_id: 1, sequence: lsn, lsn, offset: 0 });
        let file = Arc::new(IndexFile::in_memory(coverage, entries.map(RunEntry::from).collect()));
        let disk = SimDisk::new(1);

        assert!(purge_below(3).rewrite(&disk, 7, &file).unwrap().is_none());
        assert_eq!(purge_below(4).rewrite(&disk, 7, &file).unwrap().unwrap().entries, 2);
    }
}
