//! The parts of an open log that lie below all owners. [`BaseParts`] exists only while a log is
//! opened: each owner copies the parts that it uses, so its fields show what it may call.

use std::any::Any;

use super::clock::Clock;
use super::compaction_control::CompactionControl;
use super::health::Health;
use super::horizon::Horizon;
use super::known_damage::KnownDamage;
use super::maintenance::MaintenanceLock;
use super::read_state::ReadState;
use super::retention_limits::RetentionLimits;
use super::scrub_lock::ScrubLock;
use super::signals::ThreadSignals;
use super::state::StateLock;
use super::superblock_cache::SuperblockCache;
use crate::Config;
use crate::disk::Disk;
use crate::epoch_history::EpochHistory;
use crate::jobs::Jobs;
use crate::stats::Counters;
use crate::sync::{Arc, Mutex};
use crate::wal::replication_buffer::ReplicationBuffer;

/// The fields have the same names and meanings as those of `LogShared`.
pub(super) struct BaseParts {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) config: Arc<Config>,
    pub(super) log_id: u128,
    pub(super) nonce: u128,
    pub(super) has_threads: bool,
    pub(super) state: Arc<StateLock>,
    pub(super) clock: Arc<Clock>,
    pub(super) health: Arc<Health>,
    pub(super) reads: Arc<ReadState>,
    pub(super) superblock: Arc<SuperblockCache>,
    pub(super) epochs: Arc<Mutex<EpochHistory>>,
    pub(super) counters: Arc<Counters>,
    pub(super) replication_buffer: Arc<ReplicationBuffer>,
    pub(super) jobs: Arc<Jobs>,
    pub(super) maintenance: Arc<MaintenanceLock>,
    pub(super) horizon: Arc<Horizon>,
    pub(super) compaction: Arc<CompactionControl>,
    pub(super) threads: Arc<ThreadSignals>,
    pub(super) retention_limits: Arc<Mutex<RetentionLimits>>,
    pub(super) scrub_lock: Arc<ScrubLock>,
    pub(super) damage: Arc<KnownDamage>,
    pub(super) directory_lock: Arc<DirectoryLock>,
}

/// The lock on the directory, until closing the log releases it.
pub(super) type DirectoryLock = Mutex<Option<Box<dyn Any + Send + Sync>>>;
