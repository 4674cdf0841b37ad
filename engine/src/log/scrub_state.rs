//! The state that `crate::scrub` shares with the rest of an open log.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::Instant;

use super::signals::Signal;
use crate::format::scrub::ScrubPosition;
use crate::sync::atomic::{AtomicBool, AtomicU64};
use crate::sync::thread::JoinHandle;
use crate::sync::{Mutex, Weak};
use crate::{Corruption, Fault};

/// Work of a higher layer that the scrub thread does between its own steps: compaction.
pub(crate) trait ScrubJob: std::fmt::Debug + Send + Sync {
    /// Whether a step should run now. Does not wait for the disk.
    fn is_due(&self) -> bool;
    /// Whether an operator waits for the job, or the disk is about to fill up.
    fn is_urgent(&self) -> bool;
    /// Does about one segment's worth of work. Returns false if there was nothing to do.
    fn run_step(&self) -> bool;
}

/// The work that compaction can do now.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompactionBacklog {
    /// How many segments wait, in the current round or behind it.
    pub(crate) segments: u64,
    /// Their numbers lie in this range.
    pub(crate) numbers: Range<u64>,
    /// Whether the segments of the next round wait already.
    pub(crate) is_behind: bool,
}

/// How much the lack of space presses for packing; see `scrub::pressure`.
#[derive(Debug, Default)]
pub(crate) struct Pressure {
    pub(crate) is_space_short: AtomicBool,
    pub(crate) is_packing_urgent: AtomicBool,
    /// Since when a new segment waits for packing, on the clock of `Disk::running_ms`.
    pub(crate) held_since_ms: Mutex<Option<u64>>,
    pub(crate) packed_since_new_segment: AtomicU64,
    /// Packing has found the disk full, and tries again when it has more room than this.
    pub(crate) retry_room_bytes: Mutex<Option<u64>>,
}

/// State of the scrub of an open log.
#[derive(Debug, Default)]
pub(crate) struct Scrub {
    /// The newest scrub thread, which may have ended.
    pub(crate) thread: Mutex<Option<JoinHandle<()>>>,
    /// Wakes the scrub thread from its pause between two attempts.
    pub(crate) signal: Signal,
    /// When the next round is due, by `Disk::elapsed_ms`. `None` if there will be none.
    pub(crate) next_round_ms: Mutex<Option<u64>>,
    pub(crate) position: Mutex<ScrubPosition>,
    /// When `position` was last written to its file.
    pub(crate) saved_at: Mutex<Option<Instant>>,
    /// When to check next for missing segment files, on the clock of `Disk::elapsed_ms`.
    pub(crate) next_listing_ms: AtomicU64,
    /// Held while a segment is scrubbed. Two scrubs at once would write the same temporary file,
    /// and one would rename that file while the other is still writing it.
    pub(crate) turn: Mutex<()>,
    /// Number of repairs and truncations that wait for `turn`.
    pub(crate) wanted: AtomicU64,
    /// When the disk last responded to the holder of `turn`, on the clock of `Disk::running_ms`.
    pub(crate) answered_ms: AtomicU64,
    /// The first corruption in each segment that could not be repaired, keyed by segment number.
    pub(crate) damage: Mutex<BTreeMap<u64, Corruption>>,
    /// The last failure to pack each segment, keyed by segment number: (monotonic time in
    /// milliseconds, error).
    pub(crate) pack_errors: Mutex<BTreeMap<u64, (u64, io::Error)>>,
    /// Number of segments waiting to be packed, as of the last attempt to pack one.
    pub(crate) waiting: AtomicU64,
    pub(crate) pressure: Pressure,
    /// Until this time, on the clock of `Disk::elapsed_ms`, the space of the reserve is in use for
    /// packing or for a checkpoint. That space must not be used for a new segment.
    pub(crate) reserve_in_use_until_ms: AtomicU64,
    /// The latest estimate of what packing saves, made by compressing samples of a segment:
    /// (segment number, saving).
    pub(crate) estimate: Mutex<Option<(u64, u64)>>,
    /// The scrub thread should renew `estimate`.
    pub(crate) is_estimate_due: AtomicBool,
    pub(crate) job: Mutex<Option<Weak<dyn ScrubJob>>>,
    pub(crate) compaction_backlog: Mutex<CompactionBacklog>,
    /// How much of the credit that appends have earned is used or has lapsed; see `scrub::pace`.
    pub(crate) spent_credit_bytes: AtomicU64,
    /// Rises while a reader of streams replays records from the disk.
    pub(crate) replayed_stretches: AtomicU64,
    /// A segment is being repaired with data from other replicas.
    pub(crate) is_splicing: AtomicBool,
}

impl Scrub {
    /// Clears the recorded damage of this segment and all later ones, because they were replaced.
    pub(crate) fn clear_damage_from(&self, segment: u64) {
        self.damage.lock().split_off(&segment);
    }

    pub(crate) fn damage(&self) -> Vec<Corruption> {
        self.damage.lock().values().cloned().collect()
    }

    /// The known damage of a segment.
    pub(crate) fn fault_of(&self, segment: u64) -> Option<Fault> {
        self.damage.lock().get(&segment).map(|corruption| corruption.fault)
    }

    /// Clears the recorded damage of a segment, because it is intact or no longer part of the log.
    pub(crate) fn forget(&self, segment: u64) {
        self.damage.lock().remove(&segment);
    }
}
