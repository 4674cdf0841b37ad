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
use std::io;
use std::time::Duration;

use super::checkpoints::CheckpointControl;
use super::clock::Clock;
use super::commit_thread::CommitWaker;
use super::compaction_control::CompactionControl;
use super::horizon::Horizon;
use super::idle::LastWrite;
use super::later_checkpoint::LaterCheckpoints;
use super::maintenance::Maintenance;
use super::retention::Retention;
use super::scrub_state::Scrub;
use super::signals::ThreadSignals;
use super::state::{State, StateGuard};
use super::tasks::Tasks;
use super::watch::DiskWatch;
use super::yielding::Yielding;
use crate::disk::{Disk, DiskSpace, Process, WriteQueue};
use crate::epoch_history::EpochHistory;
use crate::format::version::LEVEL_STREAMS;
use crate::jobs::Jobs;
use crate::segment::Segments;
use crate::stats::Counters;
use crate::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use crate::sync::{Arc, Condvar, Mutex, MutexGuard, pause, thread};
use crate::wal::progress::Progress;
use crate::wal::raw::ReceiveBuffer;
use crate::wal::replication_buffer::ReplicationBuffer;
use crate::wal::scan::LogPosition;
use crate::wal::tail_cache::TailCache;
use crate::{AppendError, Config, Epoch, IoFailure, Lsn};

/// Pause between two checks whether a lock is free or a thread has ended.
pub(super) const POLL_PAUSE: Duration = Duration::from_micros(200);
/// The pause between two checks of a lock doubles up to this limit, because the holder of the lock
/// waits for the disk.
const POLL_PAUSE_MAX: Duration = Duration::from_millis(2);

/// The state of an open log, shared by its handles, tickets, readers and threads.
pub(crate) struct LogShared {
    // Fixed when the log is opened.
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) config: Config,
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
    pub(super) state: Mutex<State>,
    pub(super) clock: Clock,
    /// Notified when appends may continue: after a truncation, and after zeros were written ahead
    /// of them. Used with the `state` lock.
    pub(crate) resumed: Condvar,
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

    // The state that readers see. The append path updates it when a write is durable.
    pub(crate) progress: Progress,
    pub(crate) segments: Segments,
    pub(crate) tail_cache: TailCache,
    pub(crate) epochs: Mutex<EpochHistory>,
    /// Statistics since the log was opened.
    pub(crate) counters: Counters,

    // Copies of values in the superblock, for threads that must not wait for `maintenance`.
    /// The newest epoch that this log has promised to follow, like Raft's current term.
    pub(crate) epoch: AtomicU64,
    /// The format level: the version of the on-disk format.
    pub(crate) level: AtomicU8,
    /// The position before the first segment.
    pub(super) front: Mutex<LogPosition>,

    // Replication.
    pub(crate) replication_buffer: Arc<ReplicationBuffer>,
    /// Aligned memory for the bytes that a follower receives from its leader.
    pub(crate) receive_buffer: ReceiveBuffer,
    /// Records below this LSN are committed, as far as this replica knows. Read it with
    /// [`LogShared::commit_lsn`].
    pub(crate) commit_lsn: AtomicU64,

    // Background work.
    pub(crate) jobs: Jobs,
    pub(crate) maintenance: Mutex<Maintenance>,
    pub(crate) retention: Retention,
    pub(crate) scrub: Scrub,
    pub(crate) checkpoints: CheckpointControl,
    pub(crate) horizon: Horizon,
    pub(crate) later_checkpoints: LaterCheckpoints,
    pub(crate) compaction: CompactionControl,
    pub(crate) threads: ThreadSignals,
    pub(super) last_write: Mutex<Option<LastWrite>>,
    /// The timers that detect a stalled disk.
    pub(crate) watch: DiskWatch,

    /// The write queue of a log without threads. Its lock also lets one call proceed at a time.
    pub(super) inline_queue: Mutex<Option<Box<dyn WriteQueue>>>,
    /// The lock on the directory. Closing the log releases it, even if readers still exist. It is
    /// the last field, so that it is dropped after all files and the write queue.
    pub(super) directory_lock: Mutex<Option<Box<dyn Any + Send + Sync>>>,
}

impl LogShared {
    /// The time for new batches, in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.now_ms(&*self.disk)
    }

    pub(crate) fn has_streams(&self) -> bool {
        self.level.load(Ordering::Acquire) >= LEVEL_STREAMS
    }

    pub(crate) fn epoch(&self) -> Epoch {
        Epoch::new(self.epoch.load(Ordering::Acquire))
    }

    /// Records below this LSN are committed. Without replication, that is every durable record.
    pub(crate) fn commit_lsn(&self) -> Lsn {
        if self.config.is_replica {
            Lsn::new(self.commit_lsn.load(Ordering::Acquire))
        } else {
            self.progress.durable_lsn()
        }
    }

    /// The horizon of compaction, or 0 without one; see [`Horizon::lsn`].
    pub(crate) fn horizon_lsn(&self) -> Lsn {
        self.horizon.lsn(self)
    }

    /// Whether this replica is catching up through compacted segments.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.horizon.is_catching_up(self)
    }

    pub(crate) fn set_epoch(&self, epoch: Epoch) {
        self.epoch.store(epoch.get(), Ordering::Release);
    }

    pub(crate) fn lock_state(&self) -> StateGuard<'_> {
        StateGuard::new(self.state.lock())
    }

    /// The position before the first segment. Its epoch is 0 if it is unknown.
    pub(crate) fn front(&self) -> LogPosition {
        *self.front.lock()
    }

    /// Copies the position before the first segment, the horizon and the erased LSN from
    /// the superblock.
    pub(crate) fn refresh_front(&self, maintenance: &Maintenance) {
        let front = LogPosition::before_first_segment(maintenance.superblock.current());
        *self.front.lock() = front;
        self.horizon.refresh(&maintenance.superblock);
        self.compaction.refresh(&maintenance.superblock);
    }

    pub(crate) fn lock_maintenance(&self) -> MutexGuard<'_, Maintenance> {
        let maintenance = self.maintenance.lock();
        self.reset_maintenance_stall_timer();
        maintenance
    }

    /// Like `lock_maintenance`, with the deadline of [`LogShared::lock_with_stall_timeout`].
    pub(crate) fn lock_maintenance_with_timeout(
        &self,
    ) -> Result<MutexGuard<'_, Maintenance>, IoFailure> {
        self.check_process()?;
        let maintenance =
            self.lock_with_stall_timeout(&self.maintenance, &self.watch.maintenance_response_ms)?;
        // The previous holder may have failed, and then the state in memory may not match the disk.
        self.check_health()?;
        self.reset_maintenance_stall_timer();
        Ok(maintenance)
    }

    /// Acquires a lock whose holder may be blocked on the disk. `last_response_ms` is when the disk
    /// last responded to that holder. If the disk stalls, this poisons the log and fails.
    pub(crate) fn lock_with_stall_timeout<'a, T>(
        &self,
        lock: &'a Mutex<T>,
        last_response_ms: &AtomicU64,
    ) -> Result<MutexGuard<'a, T>, IoFailure> {
        // Without a deadline there is nothing to poll for.
        if self.stall_check_interval().is_none() {
            return Ok(lock.lock());
        }
        let guard = self.lock_or_cancel(lock, last_response_ms, || false)?;
        Ok(guard.expect("`is_done` never returns true"))
    }

    /// Like `lock_with_stall_timeout`, but gives up with `None` once `is_done` returns true.
    /// It polls even without a stall deadline. In a log without threads it simply blocks, and never
    /// calls `is_done`.
    pub(crate) fn lock_or_cancel<'a, T>(
        &self,
        lock: &'a Mutex<T>,
        last_response_ms: &AtomicU64,
        is_done: impl Fn() -> bool,
    ) -> Result<Option<MutexGuard<'a, T>>, IoFailure> {
        if !self.has_threads {
            return Ok(Some(lock.lock()));
        }

        let started_ms = self.disk.running_ms();
        let mut poll_pause = POLL_PAUSE;
        loop {
            if let Some(guard) = lock.try_lock() {
                return Ok(Some(guard));
            }
            self.check_health()?;
            if self.stall_check_interval().is_some() {
                let response_ms = last_response_ms.load(Ordering::Relaxed);
                self.check_stall_deadline(started_ms.max(response_ms))?;
            }
            if is_done() {
                return Ok(None);
            }
            pause(poll_pause);
            poll_pause = (2 * poll_pause).min(POLL_PAUSE_MAX);
        }
    }

    /// Poisons the log if this thread panics while the returned guard exists, so that no thread
    /// waits forever for a batch that nobody writes. Create it before taking any lock.
    pub(crate) fn poison_on_panic(&self) -> PoisonOnPanic<'_> {
        PoisonOnPanic { shared: self, was_panicking: thread::panicking() }
    }

    /// Fails in a forked child of the process that opened the log. Call it before taking any lock:
    /// the child has none of the threads that may hold one.
    #[inline]
    pub(crate) fn check_process(&self) -> Result<(), IoFailure> {
        if self.process.is_current() { Ok(()) } else { Err(self.fork_failure()) }
    }

    #[cold]
    fn fork_failure(&self) -> IoFailure {
        let text = "this process was forked after the log was opened, so parent and child would \
                    overwrite each other's records; open the log after the fork";
        IoFailure::new("use", &self.disk.describe(), io::Error::other(text))
    }

    /// Checks that the log is open and has not failed.
    pub(crate) fn health(&self) -> Result<(), AppendError> {
        self.check_process().map_err(AppendError::Poisoned)?;
        let state = self.lock_state();
        // The failure comes first: a poisoned log still reports it after it was closed.
        state.check_not_poisoned()?;
        state.check_open()
    }

    /// Returns the failure that poisoned the log, if any.
    pub(crate) fn check_health(&self) -> Result<(), IoFailure> {
        self.check_process()?;
        match self.lock_state().writer.poison() {
            Some(AppendError::Poisoned(failure)) => Err(failure.clone()),
            _ => Ok(()),
        }
    }
}

impl std::fmt::Debug for LogShared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogShared")
            .field("disk", &self.disk.describe())
            .field("epoch", &self.epoch())
            .field("durable_lsn", &self.progress.durable_lsn())
            .finish_non_exhaustive()
    }
}

/// Poisons the log if it is dropped by a panic.
#[must_use]
pub(crate) struct PoisonOnPanic<'a> {
    shared: &'a LogShared,
    /// A destructor may append while its thread unwinds; that panic does not concern the log.
    was_panicking: bool,
}

impl Drop for PoisonOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() && !self.was_panicking {
            let error = io::Error::other("a thread of the log panicked");
            self.shared.fail(IoFailure::new("run", &self.shared.disk.describe(), error));
        }
    }
}
