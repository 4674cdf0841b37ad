//! Decides whether an unreadable block at or after the end of the log is harmless, is damage, or is
//! an I/O error.
//!
//! A block is void if it lies after the cut of an unfinished truncation, which discards it.
//!
//! The rules are in DURABILITY.md, "Unreadable blocks". An unreadable block cannot be dismissed as
//! a torn write, because a torn write leaves readable bytes, and the block may hide evidence. It is
//! ignored only if readable blocks show that nothing was written there, or if it lies after an
//! unfinished cut. Otherwise recovery fails with the I/O error or, on a replica that can fetch the
//! records again, reports damage. This module only reads; `recovery::cut` later zeroes the blocks
//! or rewrites the segment.
//!
//! Invariants
//!  UNREADABLE-1. If the chain ends at an unreadable block that is not void, the log is damaged,
//!      even if the block is readable a moment later. Asserted in `check_unreadable`.
//!      Test: `a_short_read_failure_loses_nothing`.

use std::io;

use super::{Examination, Examiner};
use crate::directory::files::{is_all_zeros, read_blocks};
use crate::disk::{DiskFile, device_error};
use crate::format::{file_name, to_usize};
use crate::recovery::{BlockAddress, decide};
use crate::segment::Segment;
use crate::{Fault, IoFailure, Verdict, is_of_the_medium};

/// The maximum number of files after an unsealed segment: the segment being written, and a
/// preallocated segment.
const FILES_AFTER_MAX: usize = 2;

/// What is known about the unreadable blocks that are not void.
#[derive(Debug)]
pub(super) struct UnreadableBlocks {
    /// Whether these blocks count as damage instead of an error.
    count_as_damage: bool,
    /// The segment in which the chain ends at an unreadable block, so that the log may really be
    /// longer than it appears.
    pub(super) segment_at_end: Option<u64>,
    /// The read error from a block after the end. If several reads failed, errors other than media
    /// errors take precedence.
    error: Option<io::Error>,
}

impl UnreadableBlocks {
    pub(super) fn new(examination: Examination) -> UnreadableBlocks {
        UnreadableBlocks {
            count_as_damage: examination.unreadable_is_damage,
            segment_at_end: None,
            error: None,
        }
    }
}

impl Examiner<'_> {
    /// Ends the log before an unreadable block, if the block is void or counts as damage. Otherwise
    /// returns `error`.
    pub(super) fn end_before_unreadable(
        &mut self,
        segment: u64,
        offset: u64,
        error: io::Error,
    ) -> io::Result<()> {
        if !is_of_the_medium(&error) {
            return Err(error);
        }
        if self.superblock.is_discarded(segment, offset) {
            return Ok(());
        }
        // Only an unsealed segment can be the end of the log. With more than `FILES_AFTER_MAX`
        // files after it, this one was sealed.
        let may_be_unsealed = self.files.range(segment + 1..).count() <= FILES_AFTER_MAX;
        if !(self.unreadable.count_as_damage && may_be_unsealed) {
            return Err(error);
        }
        self.unreadable.segment_at_end = Some(segment);
        self.found.is_in_doubt = true;
        Ok(())
    }

    /// Records an unreadable block after the end of the log.
    pub(super) fn record_unreadable(&mut self, block: BlockAddress, error: io::Error) {
        self.found.unreadable.push(block);
        if self.is_discarded(block) {
            return;
        }
        self.found.is_in_doubt |= self.unreadable.count_as_damage;
        if self.unreadable.error.as_ref().is_none_or(is_of_the_medium) {
            self.unreadable.error = Some(error);
        }
    }

    /// Whether the blocks after an unreadable one can still change the verdict. If not, the search
    /// skips them, because a disk may need seconds for each error.
    pub(super) fn needs_blocks_after(&self, unreadable: BlockAddress) -> bool {
        !self.is_discarded(unreadable) && self.unreadable.segment_at_end.is_none()
    }

    fn is_discarded(&self, block: BlockAddress) -> bool {
        self.superblock.is_discarded(block.segment, block.offset)
    }

    /// Records damage or returns an error for the unreadable blocks that matter. Call this after
    /// everything else has been read.
    pub(super) fn check_unreadable(&mut self) -> Result<(), IoFailure> {
        if let Some(segment) = self.unreadable.segment_at_end
            && self.found.corruption.is_none()
        {
            self.record_damage(segment, Fault::Unreadable);
        }
        self.check_unreadable_after_end()?;

        assert!(
            self.unreadable.segment_at_end.is_none() || self.found.corruption.is_some(),
            "UNREADABLE-1: a log that ends at an unreadable block is damaged"
        );
        Ok(())
    }

    /// Handles the unreadable blocks that the search after the end has found.
    fn check_unreadable_after_end(&mut self) -> Result<(), IoFailure> {
        let first = self.found.unreadable.iter().copied().find(|block| !self.is_discarded(*block));
        let Some(BlockAddress { segment, offset }) = first else { return Ok(()) };

        let verdict = decide(&self.found.facts);
        if self.found.corruption.is_some() || matches!(verdict, Verdict::Damaged(_)) {
            // More evidence would not change the verdict.
            return Ok(());
        }
        if verdict == Verdict::Clean && self.end_is_blank() {
            self.report_unreadable_as_unused();
            return Ok(());
        }

        let error = self.unreadable.error.take().unwrap_or_else(device_error);
        // The block may hide records. That is damage if a replica can fetch them, and otherwise an
        // I/O error.
        if let Err(error) = self.end_before_unreadable(segment, offset, error) {
            return self.fail_or_record_damage(segment, error);
        }
        self.record_damage(segment, Fault::Unreadable);
        Ok(())
    }

    /// Reports the unreadable blocks as unused. Those in the last segment are added to `leftovers`,
    /// so that they are zeroed.
    fn report_unreadable_as_unused(&mut self) {
        for block in &self.found.unreadable {
            let BlockAddress { segment, offset } = block;
            let note = format!(
                "segment {segment}: the block at byte offset {offset} is unreadable, but it is not \
                 in use"
            );
            self.found.notes.push(note);
            if !self.found.unused.contains(segment) {
                self.found.leftovers.push(*block);
            }
        }
    }

    /// Whether the block after the last batch has only zeros, and no later segment was started.
    /// Batches after such a block were not acknowledged.
    fn end_is_blank(&self) -> bool {
        let end = &self.found.end;
        let is_full = end.offset + u64::from(end.block_bytes) > end.data_end;
        let active = self.found.segments.last().and_then(Segment::writer);
        let is_next_block_blank =
            active.is_none_or(|file| is_full || self.is_blank(&*file, end.offset));
        is_next_block_blank && self.found.unused.iter().all(|number| self.is_not_started(*number))
    }

    /// Whether a block is readable and contains only zeros.
    pub(super) fn is_blank(&self, file: &dyn DiskFile, offset: u64) -> bool {
        let length = to_usize(u64::from(self.superblock.block_bytes));
        let block = read_blocks(file, offset, length).unwrap_or_default();
        block.len() == length && is_all_zeros(&block)
    }

    /// Whether a segment has no header or, if that is unreadable, no first batch.
    fn is_not_started(&self, number: u64) -> bool {
        let Ok(file) = self.disk.open(&file_name(number), self.access) else { return false };
        let header_block = BlockAddress { segment: number, offset: 0 };
        let offset = if self.found.unreadable.contains(&header_block) {
            u64::from(self.superblock.block_bytes)
        } else {
            0
        };
        self.is_blank(&*file, offset)
    }
}
