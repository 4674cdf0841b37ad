//! Remembers the last round of compaction in the store, so that a prune does not read the whole
//! backup each time.
//!
//! A prune reads an object again when its age has doubled: the time, or the number of records,
//! from the object's end to the checkpoint of the round. So each object is read a few dozen times
//! at most, and a dead record stays at most as long again as it has lived.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::free_space::put_dispensable;
use crate::manifest::{Checkpoint, Object};
use crate::store::{Store, StoreError};

/// The name of the object that describes the last round.
const LAST_ROUND: &str = "compacted.json";

/// The last round that has finished, and what later ones have done. All zeros if there was none.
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
    /// The checkpoint that a later round has checked last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checked: Option<Moment>,
    /// The later round that has come furthest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unfinished: Option<Reach>,
}

/// The LSN and the time of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Moment {
    lsn: u64,
    time_ms: u64,
}

/// The checkpoint of a round, and the newest segment that it has covered.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Reach {
    checkpoint: Moment,
    segment: u64,
}

impl Moment {
    fn of(checkpoint: &Checkpoint) -> Moment {
        Moment { lsn: checkpoint.lsn, time_ms: checkpoint.time_ms }
    }
}

impl LastRound {
    pub(super) fn new(checkpoint: &Checkpoint, segment: u64, skipped: BTreeSet<u64>) -> LastRound {
        let Moment { lsn, time_ms } = Moment::of(checkpoint);
        LastRound { lsn, time_ms, segment, skipped, checked: None, unfinished: None }
    }

    pub(super) fn load(store: &dyn Store) -> Result<LastRound, StoreError> {
        // An unreadable object only means that all objects are read again.
        let stored = store.get(LAST_ROUND)?;
        Ok(stored.and_then(|(bytes, _)| serde_json::from_slice(&bytes).ok()).unwrap_or_default())
    }

    pub(super) fn save(&self, store: &dyn Store) -> Result<(), StoreError> {
        store.put(LAST_ROUND, self.encode())
    }

    pub(super) fn save_if_possible(&self, store: &dyn Store) {
        put_dispensable(store, LAST_ROUND, self.encode());
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers always serialize")
    }

    pub(super) fn note_checked(&mut self, checkpoint: &Checkpoint) {
        self.checked = Some(Moment::of(checkpoint));
    }

    /// Notes that a running round has covered the segments up to this one.
    pub(super) fn note_done(&mut self, checkpoint: &Checkpoint, segment: u64) {
        if self.unfinished.is_none_or(|earlier| earlier.segment <= segment) {
            self.unfinished = Some(Reach { checkpoint: Moment::of(checkpoint), segment });
        }
    }

    pub(super) fn note_skipped(&mut self, segment: u64) {
        self.skipped.insert(segment);
    }

    /// Whether a round has checked this checkpoint.
    pub(super) fn has_checked(&self, checkpoint: &Checkpoint) -> bool {
        (self.lsn, self.time_ms) == (checkpoint.lsn, checkpoint.time_ms)
            || self.checked == Some(Moment::of(checkpoint))
    }

    /// Whether a round with this checkpoint reads the object.
    pub(super) fn is_due(&self, object: &Object, checkpoint: &Checkpoint) -> bool {
        let finished = Reach {
            checkpoint: Moment { lsn: self.lsn, time_ms: self.time_ms },
            segment: self.segment,
        };
        let unfinished = self.unfinished.filter(|reach| object.end.segment <= reach.segment);
        let last = unfinished.unwrap_or(finished);
        object.end.segment > last.segment
            || self.skipped.contains(&object.end.segment)
            || has_doubled(object.end.lsn.get(), last.checkpoint.lsn, checkpoint.lsn)
            || has_doubled(object.last_ms, last.checkpoint.time_ms, checkpoint.time_ms)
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
