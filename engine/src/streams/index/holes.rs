//! The *holes* of the index: ranges of the log before the end of the index that have no entries,
//! because their file was damaged or missing, or because their batches cannot be read.
//!
//! Invariants
//!  HOLES-1. No file covers a hole. So every open finds the hole again, and indexes the records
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
pub(in crate::streams) struct Hole {
    pub(in crate::streams) lsns: LsnRange,
    pub(in crate::streams) cause: HoleCause,
}

/// Why a range has no entries.
#[derive(Clone, Debug)]
pub(in crate::streams) enum HoleCause {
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
    /// The holes that overlap `lsns`, oldest first.
    pub(in crate::streams) fn holes_in(&self, lsns: &LsnRange) -> &[Hole] {
        overlapping_holes(&self.holes, lsns)
    }

    /// Advances the index to `lsn`, and leaves a hole.
    pub(in crate::streams) fn skip_to(&mut self, lsn: Lsn, cause: HoleCause) {
        self.seal();
        // RECENT-1.
        self.recent = Recent::default();
        self.add_hole(Hole { lsns: self.end.lsn..lsn, cause });
        self.end = LogPosition { lsn, ..LogPosition::START };
        self.recent_lsn = lsn;
    }

    /// Advances the index to `lsn`, and leaves the batches before it to a rebuild.
    pub(in crate::streams) fn defer_to(&mut self, lsn: Lsn) {
        let has_added_batches = self.tallies.ends_with_batches();
        self.skip_to(lsn, if has_added_batches { HoleCause::Pending } else { HoleCause::NoFile });
    }

    /// Replaces a file that cannot be read with a hole, unless the file was already dropped.
    pub(in crate::streams) fn discard(
        &mut self,
        disk: &dyn Disk,
        damaged: &Arc<IndexFile>,
        error: &io::Error,
    ) {
        if self.replace_with_hole(damaged) {
            self.warn_of_damaged_file(disk, &damaged.name, error);
        }
    }

    /// Leaves the range of a file to a rebuild. Returns false if the file was already dropped.
    pub(in crate::streams) fn replace_with_hole(&mut self, file: &Arc<IndexFile>) -> bool {
        let Some(position) = self.position_of(file) else { return false };
        self.files.remove(position);
        self.obsolete_files.push(file.name.clone());
        self.add_hole(Hole { lsns: file.lsns(), cause: HoleCause::Pending });
        true
    }

    /// Takes over the files and holes of `rebuilt`, a sealed index that begins at `start_lsn`.
    pub(in crate::streams) fn fill_hole(
        &mut self,
        disk: &dyn Disk,
        start_lsn: Lsn,
        rebuilt: Index,
    ) {
        let Some(hole) = self.holes.iter_mut().find(|hole| hole.lsns.contains(&start_lsn)) else {
            // The log has dropped the range meanwhile.
            self.obsolete_files.extend(rebuilt.files.iter().map(|file| file.name.clone()));
            return;
        };
        if matches!(hole.cause, HoleCause::NoFile) && !rebuilt.files.is_empty() {
            hole.cause = HoleCause::Pending;
            let warning = format!(
                "the stream index has no file for the LSNs {}..{}: rebuilding that range from the \
                 log",
                hole.lsns.start, hole.lsns.end
            );
            self.warnings.add(disk, warning);
        }

        let lsns = start_lsn..rebuilt.end.lsn;
        self.remove_holes_in(&lsns);
        for hole in rebuilt.holes {
            self.add_hole(hole);
        }

        // The gap of a compacted batch can reach past the hole, and cover later files.
        let start = self.files.partition_point(|file| file.start_lsn < lsns.start);
        let end = self.files.partition_point(|file| file.end.lsn <= lsns.end).max(start);
        let covered = self.files.splice(start..end, rebuilt.files);
        self.obsolete_files.extend(covered.map(|file| file.name.clone()));

        self.tallies.fill_from(rebuilt.tallies);
    }

    /// Whether holes adjoin a file on both sides.
    pub(super) fn is_between_holes(&self, file: &IndexFile) -> bool {
        let next = self.holes.partition_point(|hole| hole.lsns.start < file.end.lsn);
        self.holes.get(next).is_some_and(|hole| hole.lsns.start == file.end.lsn)
            && self.holes[..next].last().is_some_and(|hole| hole.lsns.end == file.start_lsn)
    }

    /// Removes the holes in `lsns`, and shortens those that reach into the range.
    pub(super) fn remove_holes_in(&mut self, lsns: &LsnRange) {
        let overlapping = self.holes_in(lsns);
        let mut rests = Vec::new();
        for hole in overlapping {
            for rest in [hole.lsns.start..lsns.start, lsns.end..hole.lsns.end] {
                if !rest.is_empty() {
                    rests.push(Hole { lsns: rest, cause: hole.cause.clone() });
                }
            }
        }
        let start = self.holes.partition_point(|hole| hole.lsns.end <= lsns.start);
        let end = start + overlapping.len();
        self.holes.splice(start..end, rests);
    }

    fn add_hole(&mut self, hole: Hole) {
        self.remove_holes_in(&hole.lsns);
        let position = self.holes.partition_point(|other| other.lsns.start < hole.lsns.start);
        self.holes.insert(position, hole);
    }
}

/// Those of the sorted `holes` that overlap `lsns`.
pub(super) fn overlapping_holes<'a>(holes: &'a [Hole], lsns: &LsnRange) -> &'a [Hole] {
    if lsns.is_empty() {
        return &[];
    }
    let start = holes.partition_point(|hole| hole.lsns.end <= lsns.start);
    let end = holes.partition_point(|hole| hole.lsns.start < lsns.end);
    &holes[start..end]
}
