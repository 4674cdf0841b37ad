//! The state that all parts of an open log share, and the methods that lock it.
//!
//! The other files of `log` add methods to [`LogShared`]: `append` and `committer` implement the
//! append path, and `maintenance` implements the background work. [`Retention`] and [`Horizon`]
//! keep their state to themselves.
//!
//! Locks are taken in this order:
//! 1. `CheckpointControl::turn`, which is held while a checkpoint is written;
//! 2. `Scrub::turn`, which is held while a segment is scrubbed;
//! 3. `maintenance`, which is held while segments are prepared, sealed and dropped;
//! 4. `state`;
//! 5. the locks inside segments, the tail cache and the progress.
//!
//! A thread holds neither `maintenance` nor `state` while it writes a batch.

use std::any::Any;

use super::checkpoints::CheckpointControl;
use super::clock::Clock;
use super::commit_thread::CommitWaker;
use super::compaction_control::CompactionControl;
use super::health::Health;
use super::horizon::Horizon;
use super::idle::LastWrite;
use super::later_checkpoint::LaterCheckpoints;
use super::maintenance::{Maintenance, MaintenanceLock};
use super::read_state::ReadState;
use super::retention::Retention;
use super::scrub_state::Scrub;
use super::signals::ThreadSignals;
use super::state::StateLock;
use super::superblock_cache::SuperblockCache;
use super::tasks::Tasks;
use super::yielding::Yielding;
use crate::Config;
use crate::disk::{Disk, DiskSpace, Process, WriteQueue};
use crate::epoch_history::EpochHistory;
use crate::jobs::Jobs;
use crate::stats::Counters;
use crate::sync::atomic::{AtomicBool, AtomicU64};
use crate::sync::{Arc, Mutex};
use crate::wal::raw::ReceiveBuffer;
use crate::wal::replication_buffer::ReplicationBuffer;
use crate::wal::scan::LogPosition;

/// The state of an open log, shared by its handles, tickets, readers and threads.
pub(crate) struct LogShared {
    // Fixed when the log is opened.
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) config: Arc<Config>,
    pub(crate) log_id: u128,
    /// A random number that identifies this opening of the log.
    pub(crate) nonce: u128,
    /// False if the log has no threads: then the appending thread does the background work.
    pub(crate) has_threads: bool,
    /// The process that opened the log.
    pub(crate) process: Process,
    /// Number of truncations before this open. `progress` counts the later ones.
    pub(crate) truncations_at_open: u64,
    /// Set if the log, when opened, ended in records that an offline repair had marked as lost. The
    /// pair is (end of the log, position before the lost records).
    pub(crate) before_loss: Option<(LogPosition, LogPosition)>,

    // The append path.
    pub(crate) state: Arc<StateLock>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) commit_waker: CommitWaker,
    pub(super) yielding: Yielding,
    /// Set by [`Replica::defer_writes`](crate::Replica::defer_writes): `try_submit` then does not
    /// wake the commit thread.
    pub(crate) defers_writes: AtomicBool,
    /// The last attempt to prepare a segment found the disk full.
    pub(crate) lacks_space: AtomicBool,
    /// The last segment that the free space is sure to hold; `u64::MAX` if that is unknown.
    pub(crate) affordable_segment: AtomicU64,
    /// On a replica: what the background thread has measured last.
    pub(crate) disk_space: Mutex<Option<DiskSpace>>,
    /// The worker threads and counters that serve async callers.
    pub(crate) tasks: Tasks,

    pub(crate) health: Arc<Health>,
    pub(crate) reads: Arc<ReadState>,
    pub(crate) superblock: Arc<SuperblockCache>,
    pub(crate) epochs: Arc<Mutex<EpochHistory>>,
    /// Statistics since the log was opened.
    pub(crate) counters: Arc<Counters>,

    // Replication.
    pub(crate) replication_buffer: Arc<ReplicationBuffer>,
    /// Aligned memory for the bytes that a follower receives from its leader.
    pub(crate) receive_buffer: ReceiveBuffer,

    // Background work.
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) maintenance: Arc<MaintenanceLock>,
    pub(crate) retention: Arc<Retention>,
    pub(crate) scrub: Scrub,
    pub(crate) checkpoints: CheckpointControl,
    pub(crate) horizon: Arc<Horizon>,
    pub(crate) later_checkpoints: LaterCheckpoints,
    pub(crate) compaction: Arc<CompactionControl>,
    pub(crate) threads: Arc<ThreadSignals>,
    pub(super) last_write: Mutex<Option<LastWrite>>,

    /// The write queue of a log without threads. Its lock also lets one call proceed at a time.
    pub(super) inline_queue: Mutex<Option<Box<dyn WriteQueue>>>,
    /// The lock on the directory. Closing the log releases it, even if readers still exist. It is
    /// the last field, so that it is dropped after all files and the write queue.
    pub(super) directory_lock: Mutex<Option<Box<dyn Any + Send + Sync>>>,
}

impl LogShared {
    /// Copies the position before the first segment, the horizon and the erased LSN from
    /// the superblock.
    pub(crate) fn refresh_front(&self, maintenance: &Maintenance) {
        self.superblock.refresh_front(&maintenance.superblock);
        self.horizon.refresh(&maintenance.superblock);
        self.compaction.refresh(&maintenance.superblock);
    }
}

impl std::fmt::Debug for LogShared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogShared")
            .field("disk", &self.disk.describe())
            .field("epoch", &self.superblock.epoch())
            .field("durable_lsn", &self.reads.progress().durable_lsn())
            .finish_non_exhaustive()
    }
}
