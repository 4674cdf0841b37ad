//! The entry with which checkpoints and the superblock record where an epoch started.
//!
//! Replicas compare their lists of epochs to find where their logs diverge.

use super::batch::EpochStart;
use super::limits::all_below_count_max;
use crate::{Epoch, Lsn, layout};

/// Maximum number of epochs in a checkpoint. That many entries occupy 5 MiB.
pub(crate) const EPOCHS_MAX: usize = 1 << 16;

layout! {
    /// An epoch of the log. It ends where the next epoch in the log starts.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct EpochEntry {
        /// Its number.
        pub epoch: Epoch,
        /// The LSN of its first record.
        pub lsn: Lsn,
        /// The segment of its epoch start. That segment may have been trimmed.
        pub segment: u64,
        /// The offset of its epoch start in the segment.
        pub offset: u64,
        /// The identity of the epoch.
        pub start: EpochStart,
    }
}

impl EpochEntry {
    /// Creates an entry. The pair is the segment and the offset of the epoch start.
    #[must_use]
    pub const fn new(
        epoch: Epoch,
        lsn: Lsn,
        (segment, offset): (u64, u64),
        start: EpochStart,
    ) -> EpochEntry {
        EpochEntry { epoch, lsn, segment, offset, start }
    }

    /// Whether all fields are within their valid ranges.
    pub(crate) fn is_valid(&self) -> bool {
        all_below_count_max([self.epoch.get(), self.lsn.get(), self.segment, self.offset])
            && self.epoch > Epoch::NONE
            && self.lsn >= Lsn::FIRST
    }
}
