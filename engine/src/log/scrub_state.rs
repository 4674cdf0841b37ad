//! The state that the scrub shares with the rest of an open log. The scrub itself is in
//! `crate::scrub`.

use std::collections::BTreeMap;
use std::io;

use super::signals::Signal;
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, AtomicU64};
use crate::{Corruption, Fault};

/// State of the scrub of an open log.
#[derive(Debug, Default)]
pub(crate) struct Scrub {
    pub(crate) signal: Signal,
    /// Held while a segment is scrubbed. Two scrubs at once would write the same temporary file,
    /// and one would rename what the other has not finished.
    pub(crate) turn: Mutex<()>,
    /// Number of repairs and truncations that wait for `turn`.
    pub(crate) wanted: AtomicU64,
    /// When the disk last answered the holder of `turn`, by `Disk::running_ms`.
    pub(crate) answered_ms: AtomicU64,
    /// The first damaged place of each segment that could not be repaired.
    pub(crate) damage: Mutex<BTreeMap<u64, Corruption>>,
    /// Why segments could not be packed, and when that was, by the clock that never jumps.
    pub(crate) pack_errors: Mutex<BTreeMap<u64, (u64, io::Error)>>,
    /// Number of segments that waited for being packed when the last one was.
    pub(crate) waiting: AtomicU64,
    /// Until then, a segment or a checkpoint needs the room of the reserve, which no new segment
    /// may take.
    pub(crate) reserve_taken_until_ms: AtomicU64,
    /// The last segment of which parts were packed to see what that saves, and what it would save.
    pub(crate) estimate: Mutex<Option<(u64, u64)>>,
    /// A segment is being repaired with data from other replicas.
    pub(crate) is_splicing: AtomicBool,
}

impl Scrub {
    /// Drops the findings for this segment and later ones, because they were replaced.
    pub(crate) fn forget_from(&self, segment: u64) {
        self.damage.lock().split_off(&segment);
    }

    pub(crate) fn damage(&self) -> Vec<Corruption> {
        self.damage.lock().values().cloned().collect()
    }

    /// The known damage of a segment.
    pub(crate) fn fault_of(&self, segment: u64) -> Option<Fault> {
        self.damage.lock().get(&segment).map(|corruption| corruption.fault)
    }

    /// Drops the findings for a segment, because it is whole or no longer part of the log.
    pub(crate) fn forget(&self, segment: u64) {
        self.damage.lock().remove(&segment);
    }
}
