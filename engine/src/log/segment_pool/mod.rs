//! [`SegmentPool`] owns the files of segments that hold no records yet: the next segment, and the
//! spare files. It decides how long a new segment is, and when its file is created.
//!
//! - `prepare` gives the writer its next segment, and `election` a short one for elections.
//! - `following` makes the files whose length the leader chooses.
//! - `hold` makes a new file wait for packing.
//! - `spares` keeps files for reuse, and `working_set` fits all files to a trimmed log.
//! - `zeros` writes zeros ahead of the appends.
//! - `yielding` gives the space of the next segment to another log.
//!
//! It may call `SpaceManager` and `PackingQueue`.
//!
//! Threads: the holder of the maintenance lock, which guards [`PoolState`].

mod election;
mod following;
mod hold;
mod prepare;
mod spares;
mod working_set;
mod yielding;
mod zeros;

pub(super) use spares::Spare;

use hold::Hold;
use working_set::WorkingSet;

use super::clock::Clock;
use super::compaction_control::CompactionControl;
use super::health::Health;
use super::horizon::Horizon;
use super::maintenance::MaintenanceLock;
use super::packing_queue::PackingQueue;
use super::parts::BaseParts;
use super::read_state::ReadState;
use super::retention_limits::RetentionLimits;
use super::scrub_lock::ScrubLock;
use super::signals::ThreadSignals;
use super::space::SpaceManager;
use super::state::StateLock;
use super::superblock_cache::SuperblockCache;
use crate::Config;
use crate::disk::Disk;
use crate::stats::Counters;
use crate::sync::atomic::AtomicU64;
use crate::sync::{Arc, Mutex};

/// The file of a segment that is preallocated and has its final name, but was never started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnusedSegment {
    pub(crate) number: u64,
    /// Length of the file.
    pub(crate) bytes: u64,
}

/// The files of the pool. The maintenance lock guards them, but only [`SegmentPool`] can read or
/// change them.
#[derive(Debug)]
pub(super) struct PoolState {
    working_set: WorkingSet,
    spares: Vec<Spare>,
    /// A preallocated segment that the writer does not have.
    prepared: Option<UnusedSegment>,
    /// The last segment whose length a leader has asked for.
    leader_segment: Option<UnusedSegment>,
    /// The benchmark that chooses between `RWF_DSYNC` and `fdatasync` has not run yet.
    self_test_pending: bool,
}

impl PoolState {
    /// The pool of a log in whose directory these files were found.
    pub(super) fn new(
        config: &Config,
        spares: Vec<Spare>,
        prepared: Option<UnusedSegment>,
    ) -> PoolState {
        PoolState {
            working_set: WorkingSet::default(),
            spares,
            prepared,
            leader_segment: None,
            self_test_pending: config.durable_write.is_none(),
        }
    }

    /// Keeps what a truncation does not change from the state before it.
    pub(super) fn inherit(&mut self, earlier: &PoolState) {
        self.self_test_pending = earlier.self_test_pending;
    }
}

/// Provides the files of new segments.
pub(crate) struct SegmentPool {
    hold: Mutex<Hold>,
    packed_since_new_segment: AtomicU64,

    disk: Arc<dyn Disk>,
    config: Arc<Config>,
    has_threads: bool,
    state: Arc<StateLock>,
    clock: Arc<Clock>,
    health: Arc<Health>,
    reads: Arc<ReadState>,
    superblock: Arc<SuperblockCache>,
    counters: Arc<Counters>,
    maintenance: Arc<MaintenanceLock>,
    horizon: Arc<Horizon>,
    compaction: Arc<CompactionControl>,
    threads: Arc<ThreadSignals>,
    retention_limits: Arc<Mutex<RetentionLimits>>,
    scrub_lock: Arc<ScrubLock>,
    space: Arc<SpaceManager>,
    packing: Arc<PackingQueue>,
}

impl SegmentPool {
    pub(super) fn new(
        parts: &BaseParts,
        space: &Arc<SpaceManager>,
        packing: &Arc<PackingQueue>,
    ) -> SegmentPool {
        SegmentPool {
            hold: Mutex::default(),
            packed_since_new_segment: AtomicU64::new(0),
            disk: Arc::clone(&parts.disk),
            config: Arc::clone(&parts.config),
            has_threads: parts.has_threads,
            state: Arc::clone(&parts.state),
            clock: Arc::clone(&parts.clock),
            health: Arc::clone(&parts.health),
            reads: Arc::clone(&parts.reads),
            superblock: Arc::clone(&parts.superblock),
            counters: Arc::clone(&parts.counters),
            maintenance: Arc::clone(&parts.maintenance),
            horizon: Arc::clone(&parts.horizon),
            compaction: Arc::clone(&parts.compaction),
            threads: Arc::clone(&parts.threads),
            retention_limits: Arc::clone(&parts.retention_limits),
            scrub_lock: Arc::clone(&parts.scrub_lock),
            space: Arc::clone(space),
            packing: Arc::clone(packing),
        }
    }
}
