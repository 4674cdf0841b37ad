//! Decides about unreadable blocks at and after the end of the log.
//!
//! Owns the rules of RECOVERY.md, "Unreadable blocks". A torn write leaves readable bytes, and an
//! unreadable block may hide evidence. So a block is ignored only if readable blocks show that
//! nothing was written there, or after an unfinished cut. Otherwise it is an error, or damage if a
//! replica can fetch the records.
//! Only reads; `recovery::cut` zeroes the blocks, or rewrites the segment.
//!
//! Invariants
//!  W1. An unreadable block at the end of the log is never called torn, even if it is readable a
//!      moment later.
//!                                        test `a_short_read_failure_loses_nothing` in
//!                                        tests/replica/damaged.rs

use std::io;

use rustix::io::Errno;

use super::{Examined, Examiner};
use crate::directory::files::{are_blank, read_blocks};
use crate::disk::DiskFile;
use crate::format::{file_name, to_usize};
use crate::recovery::decide;
use crate::segment::Segment;
use crate::segment::batches::ScanEnd;
use crate::{Fault, IoFailure, Verdict, is_of_the_medium};

/// An unsealed segment has at most two files after it: the one being written, and a prepared one.
const FILES_BEHIND_MAX: usize = 2;

/// Unreadable blocks that are not void.
#[derive(Debug)]
pub(super) struct UnreadableBlocks {
    /// Whether they count as damage.
    pub(super) gives_up: bool,
    /// The segment in which the log may continue with an unreadable block.
    pub(super) segment: Option<u64>,
    /// The error of a block after the end. An error that is not about the disk has precedence.
    pub(super) error: Option<io::Error>,
}

impl Examined {
    /// Whether a segment has unreadable blocks after the end of the log.
    pub(crate) fn is_unreadable(&self, segment: u64) -> bool {
        self.unreadable.iter().any(|(number, _)| *number == segment)
    }
}

impl Examiner<'_> {
    /// Ends the log before an unreadable place, if that is allowed. Otherwise returns the error.
    pub(super) fn end_at(
        &mut self,
        segment: u64,
        offset: u64,
        error: io::Error,
    ) -> io::Result<ScanEnd> {
        let is_void = self.superblock.is_discarded(segment, offset);
        let is_newest = self.files.range(segment + 1..).count() <= FILES_BEHIND_MAX;
        let is_damage = self.refused.gives_up && is_newest;
        if !is_of_the_medium(&error) || !(is_void || is_damage) {
            return Err(error);
        }
        if !is_void {
            self.refused.segment = Some(segment);
            self.found.is_in_doubt = true;
        }
        Ok(ScanEnd::Fault(Fault::Unreadable))
    }

    /// Records an unreadable block after the end. Returns whether later blocks matter, because a
    /// disk may need seconds for each error.
    pub(super) fn note_unreadable(&mut self, segment: u64, offset: u64, error: io::Error) -> bool {
        self.found.unreadable.push((segment, offset));
        if self.superblock.is_discarded(segment, offset) {
            return false;
        }
        self.found.is_in_doubt |= self.refused.gives_up;
        if self.refused.error.as_ref().is_none_or(is_of_the_medium) {
            self.refused.error = Some(error);
        }
        self.refused.segment.is_none()
    }

    /// Decides about the unreadable blocks after the end, once everything else was read.
    pub(super) fn check_unreadable(&mut self) -> Result<(), IoFailure> {
        if let Some(segment) = self.refused.segment
            && self.found.corruption.is_none()
        {
            self.damaged(segment, Fault::Unreadable);
        }
        let superblock = self.superblock;
        let mut blocks = self.found.unreadable.iter();
        let counts = blocks.find(|(segment, offset)| !superblock.is_discarded(*segment, *offset));
        let Some((segment, offset)) = counts.copied() else { return Ok(()) };
        let verdict = decide(&self.found.facts);
        if self.found.corruption.is_some() || matches!(verdict, Verdict::Damaged(_)) {
            // More evidence would not change the verdict.
            return Ok(());
        }
        if verdict != Verdict::Clean || !self.end_is_blank() {
            let error = self.refused.error.take().unwrap_or_else(|| Errno::IO.into());
            return match self.end_at(segment, offset, error) {
                Ok(_) => {
                    self.damaged(segment, Fault::Unreadable);
                    Ok(())
                }
                Err(error) => self.unreadable(segment, error),
            };
        }
        for (segment, offset) in &self.found.unreadable {
            let note = format!(
                "segment {segment}: unreadable block at offset {offset}, which is not in use"
            );
            self.found.notes.push(note);
            if !self.found.unused.contains(segment) {
                self.found.remains.push((*segment, *offset));
            }
        }
        Ok(())
    }

    /// Whether the block after the last batch was never written, and no later segment was started.
    /// Batches after such a block were not acknowledged.
    fn end_is_blank(&self) -> bool {
        let end = &self.found.end;
        let is_full = end.offset + u64::from(end.block_bytes) > end.data_end;
        let active = self.found.segments.last().and_then(Segment::writer);
        let goes_on_blank = active.is_none_or(|file| is_full || self.is_blank(&*file, end.offset));
        goes_on_blank && self.found.unused.iter().all(|number| self.is_not_started(*number))
    }

    /// Whether a block is readable and contains only zeros.
    pub(super) fn is_blank(&self, file: &dyn DiskFile, offset: u64) -> bool {
        let length = to_usize(u64::from(self.superblock.block_bytes));
        let block = read_blocks(file, offset, length).unwrap_or_default();
        block.len() == length && are_blank(&block)
    }

    /// Whether a segment has no header or, if that is unreadable, no first batch.
    fn is_not_started(&self, number: u64) -> bool {
        let Ok(file) = self.disk.open(&file_name(number), self.access) else { return false };
        let first = if self.found.unreadable.contains(&(number, 0)) {
            u64::from(self.superblock.block_bytes)
        } else {
            0
        };
        self.is_blank(&*file, first)
    }
}
