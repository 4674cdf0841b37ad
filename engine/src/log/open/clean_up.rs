//! Removes the files that a crash has left behind, and collects those that can be reused.

use std::io;

use super::Opening;
use crate::directory::file_names::{Name, classify, parse_unfinished_transfer};
use crate::directory::files::remove_if_exists;
use crate::disk::Access;
use crate::format::checkpoint::Kind;
use crate::log::create::names;
use crate::log::segment_pool::{Spare, UnusedSegment};
use crate::recovery::Examined;
use crate::segment::Segment;
use crate::segment_lengths::SegmentLengths;
use crate::{IoFailure, Lsn, OpenError};

/// A shorter transfer starts over after an open.
const RESUMED_BYTES_MIN: u64 = 1 << 20;

/// The files that the clean-up has kept, besides the segments of the log.
#[derive(Default)]
pub(in crate::log) struct CleanedUp {
    /// The files of dropped segments that are kept for reuse, oldest first.
    pub(super) spares: Vec<Spare>,
    /// LSNs of the application's checkpoints, newest first.
    pub(super) checkpoints: Vec<Lsn>,
    /// The file of the next segment, if it is already prepared.
    pub(super) prepared: Option<UnusedSegment>,
}

impl Opening {
    /// Removes files left behind by crashes, and collects files that can be reused.
    pub(in crate::log) fn clean_up(&self, found: &Examined) -> Result<CleanedUp, OpenError> {
        let mut cleaned = CleanedUp::default();
        for name in names(&*self.disk)? {
            self.keep_or_remove(&name, found, &mut cleaned)
                .map_err(|error| IoFailure::new("clean up", &name, error))?;
        }
        cleaned.spares.sort_unstable_by_key(|spare| spare.number);
        cleaned.checkpoints.sort_unstable_by(|a, b| b.cmp(a));
        cleaned.checkpoints.dedup();
        Ok(cleaned)
    }

    /// Deletes the file `name` if it is obsolete. Records it in `cleaned` if it can be reused.
    fn keep_or_remove(
        &self,
        name: &str,
        found: &Examined,
        cleaned: &mut CleanedUp,
    ) -> io::Result<()> {
        let disk = &*self.disk;
        match classify(name) {
            Name::Temporary if self.is_worth_resuming(name) => {}
            // A transfer is a snapshot that was being received from another replica. If the
            // superblock refers to it, recovery has already renamed it, so any other transfer
            // file is abandoned.
            Name::Temporary | Name::Transfer(_) => remove_if_exists(disk, name)?,
            Name::Spare(number) => {
                let is_wanted = cleaned.spares.len() < self.config.spare_segments_max;
                if is_wanted
                    && let Some(bytes) = self.reusable_bytes(name)
                    && self.may_reuse_length(bytes)
                {
                    cleaned.spares.push(Spare { number, bytes });
                } else {
                    disk.remove(name)?;
                }
            }
            Name::Segment(number) => {
                let last_number = found.segments.last().map_or(found.end.segment, Segment::number);
                let may_be_next = number == last_number + 1 && !found.has_unreadable_blocks(number);
                if may_be_next
                    && let Some(bytes) = self.reusable_bytes(name)
                    && SegmentLengths::of(&self.config).is_planned_up_to(number, bytes)
                {
                    cleaned.prepared = Some(UnusedSegment { number, bytes });
                } else if found.trimmed.contains(&number) || found.unused.contains(&number) {
                    disk.remove(name)?;
                }
            }
            Name::Parity(number) => match sealed_unpacked_segment(found, number) {
                Some(segment) => segment.set_has_parity(true),
                // The parity file is stale: its segment was dropped, replaced or packed.
                None => disk.remove(name)?,
            },
            // No state can be rebuilt from a checkpoint before the horizon of compaction. A crash
            // has interrupted its removal (COMPACTION-HORIZON-2).
            Name::Checkpoint(Kind::State, lsn) | Name::Horizon(lsn)
                if lsn < self.superblock.compaction().horizon_lsn =>
            {
                disk.remove(name)?;
            }
            Name::Checkpoint(Kind::State, lsn) | Name::Horizon(lsn) => {
                cleaned.checkpoints.push(lsn)
            }
            Name::Reserve => {
                // Maintenance creates a missing reserve, and enlarges one that is too short.
                let lengths = 1..=self.config.compaction_reserve_bytes();
                if !self.reusable_bytes(name).is_some_and(|bytes| lengths.contains(&bytes)) {
                    disk.remove(name)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether a file is a long, unfinished transfer, whose space the log does not need to start.
    fn is_worth_resuming(&self, name: &str) -> bool {
        let needed_bytes = self.config.segment_bytes + self.config.fork_reserve_bytes;
        self.config.is_replica
            && parse_unfinished_transfer(name).is_some()
            && self.reusable_bytes(name).is_some_and(|bytes| bytes >= RESUMED_BYTES_MIN)
            && self.disk.space().is_none_or(|space| space.free_bytes >= needed_bytes)
    }

    /// Whether a spare file of this length can become a future segment. The full length always can.
    /// One of the short lengths with which a log starts can only without replication, because the
    /// segments of a replica only get longer.
    fn may_reuse_length(&self, bytes: u64) -> bool {
        let is_planned = SegmentLengths::of(&self.config).is_planned_up_to(u64::MAX, bytes);
        bytes == self.config.segment_bytes || (is_planned && !self.config.is_replica)
    }

    /// The length of a file; `None` unless the file is safe to reuse. A file that cannot be opened,
    /// for example because another user owns it, is not reusable.
    fn reusable_bytes(&self, name: &str) -> Option<u64> {
        let file = self.disk.open(name, Access::Read).ok()?;
        if file.may_read_old_copies() { None } else { file.len().ok() }
    }
}

/// The segment with this number, if it is in the log, sealed and not packed.
fn sealed_unpacked_segment(found: &Examined, number: u64) -> Option<&Segment> {
    let index = found.segments.binary_search_by_key(&number, Segment::number).ok()?;
    let segment = &found.segments[index];
    (segment.is_sealed() && segment.packed_bytes().is_none()).then_some(segment)
}
