//! Epochs, which correspond to the terms of Raft. Without replication, every open starts the next
//! epoch, so that unfinished batches of an earlier process cannot be mistaken for current ones.

use std::fmt;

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
    pub const fn new(number: u64) -> Epoch {
        Epoch(number)
    }

    /// The number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The next epoch.
    #[must_use]
    pub const fn next(self) -> Epoch {
        Epoch(self.0.saturating_add(1))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
