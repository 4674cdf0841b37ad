//! The *blanks* of the index: ranges of the log before the end of the index that have no entries,
//! because their file was damaged or missing, or because their batches cannot be read.
//!
//! Invariants
//!  BLANKS-1. No file covers a blank. So every open finds the blank again, and indexes the records
//!     that a repair has brought back. Test: `damage_fails_only_the_reads_that_need_it`.

use std::io;
use std::sync::Arc;

use super::recent::Recent;
use super::{Index, IndexFile};
use crate::disk::Disk;
use crate::error::ReadError;
use crate::wal::scan::LogPosition;
use crate::{Lsn, LsnRange};

/// A range of the log whose batches the index does not know.
#[derive(Clone, Debug)]
pub(in crate::streams) struct Blank {
    pub(in crate::streams) lsns: LsnRange,
    pub(in crate::streams) cause: BlankCause,
}

/// Why a range has no entries.
#[derive(Clone, Debug)]
pub(in crate::streams) enum BlankCause {
    /// The open has found no file for the range. The first step of the rebuild reports that.
    NoFile,
    /// The range waits for its rebuild.
    Pending,
    /// The last attempt to read the batches has failed.
    Damaged(ReadError),
    /// A repair has discarded the records.
    Lost,
}

impl Index {
    /// The blanks that overlap `lsns`, oldest first.
    pub(in crate::streams) fn blanks_in(&self, lsns: &LsnRange) -> &[Blank] {
        overlapping_blanks(&self.blanks, lsns)
    }

    /// Advances the index to `lsn`, and leaves a blank.
    pub(in crate::streams) fn skip_to(&mut self, lsn: Lsn, cause: BlankCause) {
        self.seal();
        // The entries in memory must have no gap (RECENT-1), so those before the blank go.
        self.recent = Recent::default();
        self.add_blank(Blank { lsns: self.end.lsn..lsn, cause });
        self.end = LogPosition { lsn, ..LogPosition::START };
        self.recent_lsn = lsn;
    }

    /// Advances the index to `lsn`, and leaves the batches before it to a rebuild.
    pub(in crate::streams) fn defer_to(&mut self, lsn: Lsn) {
        let has_added_batches = self.tallies.ends_with_batches();
        self.skip_to(lsn, if has_added_batches { BlankCause::Pending } else { BlankCause::NoFile });
    }

    /// Replaces a file that cannot be read with a blank, unless the file was already dropped.
    pub(in crate::streams) fn discard(
        &mut self,
        disk: &dyn Disk,
        damaged: &Arc<IndexFile>,
        error: &io::Error,
    ) {
        if self.replace_with_blank(damaged) {
            self.warn_of_damaged_file(disk, &damaged.name, error);
        }
    }

    /// Leaves the range of a file to a rebuild. Returns false if the file was already dropped.
    pub(in crate::streams) fn replace_with_blank(&mut self, file: &Arc<IndexFile>) -> bool {
        let Some(position) = self.position_of(file) else { return false };
        self.files.remove(position);
        self.obsolete_files.push(file.name.clone());
        self.add_blank(Blank { lsns: file.lsns(), cause: BlankCause::Pending });
        true
    }

    /// Replaces a blank, or a part of it, with the files and blanks of `rebuilt`: a separate index
    /// of the log from `start_lsn` on, all of whose entries are in files.
    pub(in crate::streams) fn fill_blank(
        &mut self,
        disk: &dyn Disk,
        start_lsn: Lsn,
        rebuilt: Index,
    ) {
        let Some(blank) = self.blanks.iter_mut().find(|blank| blank.lsns.contains(&start_lsn))
        else {
            // The log has dropped the range meanwhile.
            self.obsolete_files.extend(rebuilt.files.iter().map(|file| file.name.clone()));
            return;
        };
        if matches!(blank.cause, BlankCause::NoFile) && !rebuilt.files.is_empty() {
            blank.cause = BlankCause::Pending;
            let warning = format!(
                "the stream index has no file for the LSNs {}..{}: rebuilding that range from the \
                 log",
                blank.lsns.start, blank.lsns.end
            );
            self.warnings.add(disk, warning);
        }

        let lsns = start_lsn..rebuilt.end.lsn;
        self.remove_blanks_in(&lsns);
        for blank in rebuilt.blanks {
            self.add_blank(blank);
        }

        // A compacted batch also covers the removed batches after it. So the rebuilt range can
        // reach past the blank, and replace later files.
        let start = self.files.partition_point(|file| file.start_lsn < lsns.start);
        let end = self.files.partition_point(|file| file.end.lsn <= lsns.end).max(start);
        let covered = self.files.splice(start..end, rebuilt.files);
        self.obsolete_files.extend(covered.map(|file| file.name.clone()));

        self.tallies.fill_from(rebuilt.tallies);
    }

    /// Whether blanks adjoin a file on both sides.
    pub(super) fn is_between_blanks(&self, file: &IndexFile) -> bool {
        let next = self.blanks.partition_point(|blank| blank.lsns.start < file.end.lsn);
        self.blanks.get(next).is_some_and(|blank| blank.lsns.start == file.end.lsn)
            && self.blanks[..next].last().is_some_and(|blank| blank.lsns.end == file.start_lsn)
    }

    /// Removes the blanks in `lsns`, and shortens those that reach into the range.
    pub(super) fn remove_blanks_in(&mut self, lsns: &LsnRange) {
        let overlapping = self.blanks_in(lsns);
        let mut rests = Vec::new();
        for blank in overlapping {
            for rest in [blank.lsns.start..lsns.start, lsns.end..blank.lsns.end] {
                if !rest.is_empty() {
                    rests.push(Blank { lsns: rest, cause: blank.cause.clone() });
                }
            }
        }
        let start = self.blanks.partition_point(|blank| blank.lsns.end <= lsns.start);
        let end = start + overlapping.len();
        self.blanks.splice(start..end, rests);
    }

    fn add_blank(&mut self, blank: Blank) {
        self.remove_blanks_in(&blank.lsns);
        let position = self.blanks.partition_point(|other| other.lsns.start < blank.lsns.start);
        self.blanks.insert(position, blank);
    }
}

/// Those of the sorted `blanks` that overlap `lsns`.
pub(super) fn overlapping_blanks<'a>(blanks: &'a [Blank], lsns: &LsnRange) -> &'a [Blank] {
    if lsns.is_empty() {
        return &[];
    }
    let start = blanks.partition_point(|blank| blank.lsns.end <= lsns.start);
    let end = blanks.partition_point(|blank| blank.lsns.start < lsns.end);
    &blanks[start..end]
}
