//! Epochs, which correspond to the terms of Raft. Without replication, every open starts the next
//! epoch, so that unfinished batches of an earlier process cannot be mistaken for current ones.
//!
//! Checkpoints and the superblock record where each epoch started. Replicas compare these lists to
//! find where their logs diverge.

use std::fmt;

use super::batch::EpochStart;
use super::limits::all_below_count_max;
use crate::{Lsn, layout};

/// Maximum number of epochs in a checkpoint. That many entries occupy 5 MiB.
pub const EPOCHS_MAX: usize = 1 << 16;

/// The term of a leader, written in every batch. The first is 1, and 0 means none.
///
/// An epoch never outlives the process that started it. A standalone log starts a greater epoch
/// each time it is opened, and a replica starts one only when it becomes the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch(u64);

impl Epoch {
    /// No epoch.
    pub const NONE: Epoch = Epoch(0);

    /// The epoch with this number.
    #[must_use]
    #[inline]
    pub const fn new(number: u64) -> Epoch {
        Epoch(number)
    }

    /// The number.
    #[must_use]
    #[inline]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The next epoch.
    #[must_use]
    #[inline]
    pub const fn next(self) -> Epoch {
        Epoch(self.0.saturating_add(1))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

layout! {
    /// An epoch of the log. It ends where the next epoch in the log starts.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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
    #[inline]
    pub fn is_valid(&self) -> bool {
        all_below_count_max([self.epoch.get(), self.lsn.get(), self.segment, self.offset])
            && self.epoch > Epoch::NONE
            && self.lsn >= Lsn::FIRST
    }
}
