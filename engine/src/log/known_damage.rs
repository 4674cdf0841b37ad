//! The damage in the segments of an open log that this node could not repair.

use std::collections::BTreeMap;

use crate::sync::Mutex;
use crate::{Corruption, Fault};

/// The first corruption in each segment, keyed by segment number.
#[derive(Debug, Default)]
pub(crate) struct KnownDamage(Mutex<BTreeMap<u64, Corruption>>);

impl KnownDamage {
    /// Returns false if the segment was already known to be damaged.
    pub(super) fn insert(&self, segment: u64, corruption: Corruption) -> bool {
        self.0.lock().insert(segment, corruption).is_none()
    }

    pub(crate) fn all(&self) -> Vec<Corruption> {
        self.0.lock().values().cloned().collect()
    }

    pub(crate) fn fault_of(&self, segment: u64) -> Option<Fault> {
        self.0.lock().get(&segment).map(|corruption| corruption.fault)
    }

    /// Clears the damage of a segment, because it is intact or no longer part of the log.
    pub(crate) fn forget(&self, segment: u64) {
        self.0.lock().remove(&segment);
    }

    /// Clears the damage of this segment and all later ones, because they were replaced.
    pub(super) fn forget_from(&self, segment: u64) {
        self.0.lock().split_off(&segment);
    }
}
