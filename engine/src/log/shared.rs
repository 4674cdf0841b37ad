//! The parts of an open log, which its handles, readers and threads share.
//!
//! The other files of `log` add methods to [`LogShared`]: `append` and `committer` implement the
//! append path, `truncate` removes the end of the log, and `maintenance` runs the rounds of
//! background work. Every other job has an *owner* with private state, which never gets
//! `LogShared`.
//!
//! Locks are taken in this order:
//! 1. that of `checkpoints`, which is held while a checkpoint is written;
//! 2. `scrub_lock`, which is held while a segment is scrubbed;
//! 3. `maintenance`, which is held while segments are prepared, sealed and dropped;
//! 4. `state`;
//! 5. the locks inside segments, the tail cache and the progress.
//!
//! A thread holds neither `maintenance` nor `state` while it writes a batch.

use super::background_jobs::BackgroundJobs;
use super::checkpoints::Checkpoints;
use super::clock::Clock;
use super::commit_thread::CommitWaker;
use super::compaction_control::CompactionControl;
use super::compressor::Compressor;
use super::health::Health;
use super::horizon::Horizon;
use super::idle::LastWrite;
use super::known_damage::KnownDamage;
use super::later_checkpoint::LaterCheckpoints;
use super::maintenance::{Maintenance, MaintenanceLock};
use super::packing_queue::PackingQueue;
use super::parts::DirectoryLock;
use super::rate_limiter::RateLimiter;
use super::read_state::ReadState;
use super::retention::Retention;
use super::scrub_lock::ScrubLock;
use super::scrubber::Scrubber;
use super::segment_pool::SegmentPool;
use super::signals::ThreadSignals;
use super::space::SpaceManager;
use super::state::StateLock;
use super::superblock_cache::SuperblockCache;
use super::tasks::Tasks;
use super::yielding::Yielding;
use crate::Config;
use crate::disk::{Disk, Process, WriteQueue};
use crate::epoch_history::EpochHistory;
use crate::jobs::Jobs;
use crate::stats::Counters;
use crate::sync::atomic::AtomicBool;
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
    /// Set by [`Replica::defer_writes`](crate::replica::Replica::defer_writes): `try_submit` then
    /// does not wake the commit thread.
    pub(crate) defers_writes: AtomicBool,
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

    // The owners, lowest first. Each may call only those before it.
    pub(crate) space: Arc<SpaceManager>,
    pub(crate) packing: Arc<PackingQueue>,
    pub(crate) pool: Arc<SegmentPool>,
    pub(crate) rate_limiter: Arc<RateLimiter>,
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) scrubber: Arc<Scrubber>,
    pub(crate) compressor: Arc<Compressor>,
    pub(crate) background_jobs: Arc<BackgroundJobs>,

    // What else the background work shares.
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) maintenance: Arc<MaintenanceLock>,
    pub(crate) retention: Retention,
    pub(crate) scrub_lock: Arc<ScrubLock>,
    pub(crate) damage: Arc<KnownDamage>,
    pub(crate) horizon: Arc<Horizon>,
    pub(crate) later_checkpoints: LaterCheckpoints,
    pub(crate) compaction: Arc<CompactionControl>,
    pub(crate) threads: Arc<ThreadSignals>,
    pub(super) last_write: Mutex<Option<LastWrite>>,

    /// The write queue of a log without threads. Its lock also lets one call proceed at a time.
    pub(super) inline_queue: Mutex<Option<Box<dyn WriteQueue>>>,
    /// The lock on the directory. Closing the log releases it, even if readers still exist. It is
    /// the last field, so that it is dropped after all files and the write queue.
    pub(super) directory_lock: Arc<DirectoryLock>,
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
