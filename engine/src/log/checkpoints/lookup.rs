//! Tells other parts of the log which checkpoints exist.
//!
//! A function that takes `Maintenance` is for the holder of the maintenance lock, and its result
//! stays true until that lock is released. The others take the lock for a moment.

use super::Checkpoints;
use crate::Lsn;
use crate::log::maintenance::Maintenance;

impl Checkpoints {
    /// All checkpoints, newest first.
    pub(in crate::log) fn all<'a>(&self, maintenance: &'a Maintenance) -> &'a [Lsn] {
        &maintenance.checkpoints.lsns
    }

    /// The checkpoints that are not known to be damaged, newest first.
    pub(in crate::log) fn intact(&self, maintenance: &Maintenance) -> Vec<Lsn> {
        maintenance.checkpoints.intact().collect()
    }

    /// Whether there is a checkpoint at `lsn` that is not known to be damaged.
    pub(in crate::log) fn is_intact(&self, maintenance: &Maintenance, lsn: Lsn) -> bool {
        maintenance.checkpoints.intact().any(|known| known == lsn)
    }

    /// Like [`Checkpoints::all`], for a caller without the lock.
    pub(crate) fn list_all(&self) -> Vec<Lsn> {
        self.all(&self.maintenance.lock()).to_vec()
    }

    /// Like [`Checkpoints::intact`], for a caller without the lock.
    pub(crate) fn list_intact(&self) -> Vec<Lsn> {
        self.intact(&self.maintenance.lock())
    }
}
