//! Remembers the last round of compaction in the store, so that a prune does not read the whole
//! backup each time.
//!
//! A prune reads an object again when its age has doubled: the time, or the number of records,
//! from the object's end to the checkpoint of the round. So each object is read a few dozen times
//! at most, and a dead record stays at most as long again as it has lived.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::manifest::{Checkpoint, Object};
use crate::store::{Store, StoreError};

/// The name of the object that describes the last round.
const LAST_ROUND: &str = "compacted.json";

/// The last round that has finished. All zeros if there was none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct LastRound {
    /// The LSN and the time of its checkpoint.
    lsn: u64,
    time_ms: u64,
    /// The newest segment that it has covered.
    segment: u64,
    /// The segments with an object that it could not read or rewrite.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    skipped: BTreeSet<u64>,
}

impl LastRound {
    pub(super) fn new(checkpoint: &Checkpoint, segment: u64, skipped: BTreeSet<u64>) -> LastRound {
        LastRound { lsn: checkpoint.lsn, time_ms: checkpoint.time_ms, segment, skipped }
    }

    pub(super) fn load(store: &dyn Store) -> Result<LastRound, StoreError> {
        // An unreadable object only means that all objects are read again.
        let stored = store.get(LAST_ROUND)?;
        Ok(stored.and_then(|(bytes, _)| serde_json::from_slice(&bytes).ok()).unwrap_or_default())
    }

    pub(super) fn save(&self, store: &dyn Store) -> Result<(), StoreError> {
        store.put(LAST_ROUND, serde_json::to_vec(self).expect("numbers always serialize"))
    }

    /// Whether this is the checkpoint that the round has checked.
    pub(super) fn has_checked(&self, checkpoint: &Checkpoint) -> bool {
        (self.lsn, self.time_ms) == (checkpoint.lsn, checkpoint.time_ms)
    }

    /// Whether a round with this checkpoint reads the object.
    pub(super) fn is_due(&self, object: &Object, checkpoint: &Checkpoint) -> bool {
        object.end.segment > self.segment
            || self.skipped.contains(&object.end.segment)
            || has_doubled(object.end.lsn.get(), self.lsn, checkpoint.lsn)
            || has_doubled(object.last_ms, self.time_ms, checkpoint.time_ms)
    }
}

/// Whether the age of something that dates from `birth` has passed a power of two between two
/// rounds. That needs no state for each object.
fn has_doubled(birth: u64, last_round: u64, this_round: u64) -> bool {
    let magnitude = |round: u64| round.saturating_sub(birth).checked_ilog2();
    magnitude(this_round) > magnitude(last_round)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_read_when_its_age_has_doubled() {
        let due = (101..=200).filter(|round| has_doubled(100, round - 1, *round));
        assert_eq!(due.collect::<Vec<_>>(), [101, 102, 104, 108, 116, 132, 164]);
        assert!(!has_doubled(100, 50, 90), "the clock of the object was ahead");
    }
}
