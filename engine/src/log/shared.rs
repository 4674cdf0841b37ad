//! The state that all parts of an open log share, and the signals of its threads.
//!
//! Holds no logic besides small accessors. The append path is in `committer`, background work in
//! `maintenance`.
//!
//! Locks are taken in this order: the checkpoint's turn, the scrub's turn, `maintenance`, `state`,
//! then the locks inside segments, the tail cache and the progress. The thread that writes a batch
//! holds neither `maintenance` nor `state` meanwhile. `maintenance` is held while segments are
//! prepared, sealed and dropped.

use std::any::Any;

use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::OnceLock;
use std::time::Duration;

use super::commit_thread::CommitWaker;
use super::committer::check_open;
use super::retention::{CheckpointTurn, DatedAhead, DroppedList, FollowerRetention};
use super::scrub_state::Scrub;
use super::tasks::Tasks;
use super::watch::DiskWatch;
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::WatermarkStore;
use crate::disk::{Disk, Process, WriteQueue};
use crate::epoch_history::EpochHistory;
use crate::format::version::LEVEL_STREAMS;
use crate::segment::Segments;
use crate::stats::Counters;
use crate::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use crate::sync::thread::{self, ThreadId};
use crate::sync::{Arc, Condvar, Instant, Mutex, MutexGuard, pause};
use crate::wal::commit::Commit;
use crate::wal::progress::Progress;
use crate::wal::raw::ReceiveBuffer;
use crate::wal::replication_buffer::ReplicationBuffer;
use crate::wal::tail_cache::TailCache;
use crate::wal::writer::{Placed, Writer};
use crate::{AppendError, Config, Epoch, IoFailure, LogPosition, Lsn};

/// Pause between two checks whether a lock is free or a thread has ended.
pub(crate) const LOOK_PAUSE: Duration = Duration::from_micros(200);
/// Each pause is twice as long as the one before, up to this: the holder of the lock waits for the
/// disk.
const LOOK_PAUSE_MAX: Duration = Duration::from_millis(2);

/// The thread that hands writes to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WritingThread {
    None,
    /// A thread that appends and waits.
    Appender,
    /// The commit thread.
    CommitThread,
}

/// Returns milliseconds since 1970.
pub(crate) struct WallClock(pub(crate) Box<dyn Fn() -> u64 + Send + Sync>);

/// The writer, and which thread drives it.
pub(crate) struct State {
    pub(crate) writer: Writer,
    pub(crate) driver: WritingThread,
    pub(crate) closed: bool,
    /// The thread that truncates the log. Other threads that append wait for `LogShared::resumed`.
    pub(crate) paused_by: Option<ThreadId>,
    /// Why buffered records were dropped. The next sync returns this, once.
    pub(crate) given_up: Option<AppendError>,
    /// How often accepted records were refused later, and the last reason.
    pub(crate) refusals: u64,
    /// The lowest LSN of refused records since the streams of the log last asked.
    pub(crate) refused_lsn: Lsn,
    pub(crate) refused: Option<AppendError>,
    /// Number of threads that waited for the last batch or the open one when the last write ended.
    /// They are likely to append again at once.
    pub(crate) expected_waiters: u32,
    /// Duration of the last write.
    pub(crate) last_write: Duration,
    /// Reused between completions.
    pub(crate) durable: Vec<Placed>,
}

impl State {
    pub(super) fn new(writer: Writer) -> State {
        State {
            writer,
            driver: WritingThread::None,
            closed: false,
            paused_by: None,
            given_up: None,
            refusals: 0,
            refused_lsn: Lsn::MAX,
            refused: None,
            expected_waiters: 0,
            last_write: Duration::ZERO,
            durable: Vec::new(),
        }
    }

    /// How often the log has refused records that it had accepted before.
    pub(crate) fn refusal_count(&self) -> u64 {
        self.refusals
    }

    /// The lowest LSN of the records refused since the last call, or `Lsn::MAX` if there are none.
    pub(crate) fn take_lowest_refused_lsn(&mut self) -> Lsn {
        std::mem::replace(&mut self.refused_lsn, Lsn::MAX)
    }

    /// Whether a thread hands writes to the disk at the moment.
    pub(crate) fn has_driver(&self) -> bool {
        self.driver != WritingThread::None
    }

    /// Whether any thread, this one included, has paused appends for a truncation.
    pub(crate) fn has_paused_appends(&self) -> bool {
        self.paused_by.is_some()
    }
}

/// State of the background work.
#[derive(Debug)]
pub(crate) struct Maintenance {
    pub(crate) superblock: SuperblockStore,
    pub(crate) watermark: WatermarkStore,
    /// Numbers of spare files that have the right length.
    pub(crate) spares: Vec<u64>,
    /// LSNs of the embedder's checkpoints, newest first.
    pub(crate) checkpoints: Vec<Lsn>,
    /// Checkpoints that were found damaged and cannot be restored.
    pub(crate) damaged_checkpoints: Vec<Lsn>,
    /// The first segment that the engine's newest checkpoint does not list.
    pub(crate) unlisted_segment: u64,
    /// A segment file of the right length that was prepared earlier, and that the writer does not
    /// have.
    pub(crate) prepared: Option<u64>,
    /// When the names of the directory and its files are checked next, by the clock that never
    /// jumps.
    pub(crate) names_due_ms: u64,
    /// The time of the newest batch, and when it was first seen here, by the clock that never
    /// jumps.
    pub(crate) newest: (u64, u64),
    /// When the age horizon was last stored, or the log was opened, by the clock that never jumps.
    pub(crate) clock_checked_ms: u64,
    /// The fastest way to write durably is not chosen yet.
    pub(crate) self_test_pending: bool,
    /// The reserve for a fork is not made yet.
    pub(crate) reserve_pending: bool,
    /// Consumers were not told of the last truncation yet.
    pub(crate) consumers_pending: bool,
    /// The LSN in the watermark, and whether the watermark is durable.
    pub(crate) noted_lsn: Lsn,
    pub(crate) noted_durably: bool,
    /// When the watermark last moved; `None` while it does not move.
    pub(crate) noted_at: Option<Instant>,
}

/// See the module documentation.
pub(crate) struct LogShared {
    pub(crate) disk: Arc<dyn Disk>,
    /// See [`Log::set_wall_clock`](crate::Log::set_wall_clock).
    pub(crate) wall_clock: OnceLock<WallClock>,
    pub(crate) config: Config,
    pub(crate) log_id: u128,
    /// The newest promised epoch. Truncations and promises of a replica change it.
    pub(crate) epoch: AtomicU64,
    /// False if the log has no threads: then the appending thread does the background work.
    pub(crate) has_threads: bool,
    /// The process that opened the log.
    pub(crate) process: Process,
    pub(crate) state: Mutex<State>,
    pub(crate) maintenance: Mutex<Maintenance>,
    pub(crate) segments: Segments,
    pub(crate) epochs: Mutex<EpochHistory>,
    /// The position before the first segment, as in the superblock.
    pub(crate) front: Mutex<LogPosition>,
    pub(crate) tail_cache: TailCache,
    pub(crate) replication_buffer: Arc<ReplicationBuffer>,
    pub(crate) receive_buffer: ReceiveBuffer,
    /// Random number of this open.
    pub(crate) nonce: u128,
    /// If the log ended in records that a repair marked as lost when it was opened: its end, and
    /// the position before them.
    pub(crate) before_loss: Option<(LogPosition, LogPosition)>,
    /// Records below this are committed, as far as this replica knows; see
    /// [`LogShared::commit_lsn`].
    pub(crate) commit_lsn: AtomicU64,
    /// The level in the superblock.
    pub(crate) level: AtomicU8,
    /// The disk had no space for the next segment.
    pub(crate) lacks_space: AtomicBool,
    pub(crate) retention: FollowerRetention,
    /// [`Config::retain_bytes`] and [`Config::retain_seconds`], which can change while the log is
    /// open.
    pub(crate) limits: Mutex<(Option<u64>, Option<u64>)>,
    pub(crate) dropped: DroppedList,
    pub(crate) dated_ahead: DatedAhead,
    pub(crate) progress: Progress,
    /// Number of truncations before this open. `progress` counts the later ones.
    pub(crate) truncations_at_open: u64,
    /// What the log has counted since it was opened.
    pub(crate) counters: Counters,
    pub(crate) scrub: Scrub,
    pub(crate) checkpoints: CheckpointTurn,
    /// Notified under `state` when a truncation has ended.
    pub(crate) resumed: Condvar,
    pub(crate) threads: ThreadSignals,
    pub(crate) commit_waker: CommitWaker,
    pub(crate) tasks: Tasks,
    /// Ends when there is room, while a thread waits for that on behalf of tasks.
    pub(crate) awaited_room: Mutex<Option<Arc<Commit>>>,
    /// See [`Replica::defer_writes`](crate::Replica::defer_writes).
    pub(crate) defers_writes: AtomicBool,
    /// The date of records that are appended again; 0 otherwise.
    pub(crate) restored_ms: AtomicU64,
    /// The write queue of a log without threads.
    pub(crate) inline_queue: Mutex<Option<Box<dyn WriteQueue>>>,
    pub(crate) watch: DiskWatch,
    /// The lock on the directory. Closing the log releases it, even if readers still exist.
    pub(crate) lock: Mutex<Option<Box<dyn Any + Send + Sync>>>,
}

impl LogShared {
    /// Milliseconds since 1970. While records are appended again after a truncation, the date that
    /// they had.
    pub(crate) fn now_ms(&self) -> u64 {
        let restored_ms = self.restored_ms.load(Ordering::Relaxed);
        if restored_ms > 0 {
            return restored_ms;
        }
        self.wall_clock.get().map_or_else(|| self.disk.now_ms(), |clock| (clock.0)())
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

    pub(crate) fn set_epoch(&self, epoch: Epoch) {
        self.epoch.store(epoch.get(), Ordering::Release);
    }

    pub(crate) fn lock_state(&self) -> StateGuard<'_> {
        StateGuard { state: self.state.lock(), was_panicking: thread::panicking() }
    }

    /// The position before the first segment. Its epoch is 0 if it is unknown.
    pub(crate) fn front(&self) -> LogPosition {
        *self.front.lock()
    }

    pub(crate) fn set_front(&self, maintenance: &Maintenance) {
        let front = LogPosition::in_front_of(maintenance.superblock.current());
        *self.front.lock() = front;
    }

    pub(crate) fn lock_maintenance(&self) -> MutexGuard<'_, Maintenance> {
        let maintenance = self.maintenance.lock();
        self.note_maintained();
        maintenance
    }

    /// Like `lock_maintenance`, with the deadline of [`LogShared::lock_in_time`].
    pub(crate) fn lock_maintenance_in_time(
        &self,
    ) -> Result<MutexGuard<'_, Maintenance>, IoFailure> {
        self.check_process()?;
        let maintenance = self.lock_in_time(&self.maintenance, &self.watch.maintained_ms)?;
        // The previous holder may have failed, and then the state in memory may not match the disk.
        self.check_health()?;
        self.note_maintained();
        Ok(maintenance)
    }

    /// Takes a lock whose holder waits for the disk. If the disk has not answered the holder in
    /// time, by `answered_ms`, the log is poisoned.
    pub(crate) fn lock_in_time<'a, T>(
        &self,
        lock: &'a Mutex<T>,
        answered_ms: &AtomicU64,
    ) -> Result<MutexGuard<'a, T>, IoFailure> {
        let locked = self.lock_unless(lock, answered_ms, || false)?;
        Ok(locked.expect("nothing else is waited for"))
    }

    /// Like `lock_in_time`, but returns `None` once `is_done` returns true.
    pub(crate) fn lock_unless<'a, T>(
        &self,
        lock: &'a Mutex<T>,
        answered_ms: &AtomicU64,
        is_done: impl Fn() -> bool,
    ) -> Result<Option<MutexGuard<'a, T>>, IoFailure> {
        if self.stall_interval().is_none() {
            return Ok(Some(lock.lock()));
        }
        let asked_ms = self.disk.running_ms();
        let mut look_pause = LOOK_PAUSE;
        loop {
            if let Some(locked) = lock.try_lock() {
                return Ok(Some(locked));
            }
            self.check_health()?;
            self.check_silence(asked_ms.max(answered_ms.load(Ordering::Relaxed)))?;
            if is_done() {
                return Ok(None);
            }
            pause(look_pause);
            look_pause = (2 * look_pause).min(LOOK_PAUSE_MAX);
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
        if self.process.is_current() { Ok(()) } else { Err(self.forked()) }
    }

    #[cold]
    fn forked(&self) -> IoFailure {
        let text = "this process is a fork of the one that opened the log, and would overwrite its \
                    records; open the log after the fork";
        IoFailure::new("use", &self.disk.describe(), io::Error::other(text))
    }

    /// See [`Log::health`](crate::Log::health).
    pub(crate) fn health(&self) -> Result<(), AppendError> {
        self.check_process().map_err(AppendError::Poisoned)?;
        let state = self.lock_state();
        // A log stays poisoned when it is closed.
        state.writer.poison.clone().map_or_else(|| check_open(&state), Err)
    }

    /// Returns the failure that poisoned the log, if any.
    pub(crate) fn check_health(&self) -> Result<(), IoFailure> {
        self.check_process()?;
        match &self.lock_state().writer.poison {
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

/// The lock on the writer. A panic while it is held closes the log: the writer's methods assert
/// before they change anything, and after a failed assertion nothing more must be written.
pub(crate) struct StateGuard<'a> {
    state: MutexGuard<'a, State>,
    /// A destructor may append while its thread unwinds; that panic does not concern the log.
    was_panicking: bool,
}

impl StateGuard<'_> {
    /// Releases the lock and waits at `condvar`.
    pub(crate) fn wait(&mut self, condvar: &Condvar) {
        condvar.wait(&mut self.state);
    }
}

impl Deref for StateGuard<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl DerefMut for StateGuard<'_> {
    fn deref_mut(&mut self) -> &mut State {
        &mut self.state
    }
}

impl Drop for StateGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() && !self.was_panicking {
            self.state.closed = true;
        }
    }
}

/// See [`LogShared::poison_on_panic`].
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

/// The signals of the background threads.
#[derive(Debug, Default)]
pub(crate) struct ThreadSignals {
    is_stopping: AtomicBool,
    /// Raised when the maintenance thread has something to do.
    pub(crate) background: Signal,
    /// Raised when the writer enters a new segment, and when the log stops: ends the pause between
    /// two rounds of maintenance.
    pub(crate) segment_begun: Signal,
    /// Raised when the log stops: ends the pauses of the background threads.
    pub(crate) stopping: Signal,
}

impl ThreadSignals {
    /// Tells every background thread to end.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.background.raise();
        self.segment_begun.raise();
        self.stopping.raise();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }
}

/// A flag that threads wait for.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    /// Set without the lock, so that raising a raised signal takes no lock.
    raised: AtomicBool,
    lock: Mutex<()>,
    changed: Condvar,
}

impl Signal {
    pub(crate) fn raise(&self) {
        if !self.raised.swap(true, Ordering::SeqCst) {
            drop(self.lock.lock());
            self.changed.notify_all();
        }
    }

    /// Waits until the signal is raised, but at most for `timeout`. Does not lower the signal.
    pub(crate) fn wait_timeout(&self, timeout: Duration) {
        let mut guard = self.lock.lock();
        if !self.raised.load(Ordering::SeqCst) {
            self.changed.wait_for(&mut guard, timeout);
        }
    }

    /// Lowers the signal; whether it was raised.
    pub(crate) fn take(&self) -> bool {
        self.raised.swap(false, Ordering::SeqCst)
    }
}
