//! The background work for the streams of a directory: writes the index, removes what has expired,
//! and takes checkpoints of the table.
//!
//! Crash: the next open replays the log from the last checkpoint, and indexes it from the end of
//! the last index file.
//! Bounds: one checkpoint for each [`CHECKPOINT_BYTES`] of the log. Checkpoints take at most
//! 1/[`TIME_SHARE_DIVISOR`] of the time.
//! Threads: one of its own, if the log has threads. Otherwise the thread that appends does the
//! work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::checkpoint::SavedStreams;
use super::error::StreamError;
use super::replica_streams::{IndexFlush, ReplicaStreams};
use crate::checkpoint::CheckpointSchedule;
use crate::error::{ChangeError, IoFailure};
use crate::log::Placement;
use crate::log::signals::Signal;
use crate::sync::plain::Mutex;
use crate::sync::thread::{self, JoinHandle};

/// A checkpoint is due after this many bytes of batches. An open replays at most that much.
const CHECKPOINT_BYTES: u64 = 16 << 20;
/// Checkpoints take at most one part in this many of the time.
const TIME_SHARE_DIVISOR: u64 = 20;
/// The shortest time between a checkpoint and a further one that retention waits for.
const NEEDED_PAUSE_MS: u64 = 1000;
/// The time between two rounds of work. It is short, so that new batches are still in memory.
const ROUND_INTERVAL: Duration = Duration::from_millis(20);

/// The handle of the background work. Dropping it stops the work.
#[derive(Debug)]
pub(super) struct Background {
    work: Arc<Work>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The state that the handle shares with the background thread.
#[derive(Debug)]
struct Work {
    streams: Arc<ReplicaStreams>,
    schedule: Mutex<CheckpointSchedule>,
    /// Paces the checkpoints before the newest one. Locked while `schedule` is.
    earlier_schedule: Mutex<CheckpointSchedule>,
    signal: Signal,
    is_stopping: AtomicBool,
}

impl Background {
    pub(super) fn start(streams: &Arc<ReplicaStreams>) -> Result<Background, IoFailure> {
        let work = Arc::new(Work {
            streams: Arc::clone(streams),
            schedule: Mutex::new(CheckpointSchedule::by_bytes(
                CHECKPOINT_BYTES,
                TIME_SHARE_DIVISOR,
            )),
            earlier_schedule: Mutex::new(CheckpointSchedule::by_bytes(
                u64::MAX,
                TIME_SHARE_DIVISOR,
            )),
            signal: Signal::default(),
            is_stopping: AtomicBool::new(false),
        });
        let mut handle = None;
        if work.has_thread() {
            let background = Arc::clone(&work);
            let spawned = thread::Builder::new()
                .name("cairnlog-streams".to_owned())
                .spawn(move || background.run());
            handle = Some(spawned.map_err(|error| IoFailure::new("start", "a thread", error))?);
        }
        Ok(Background { work, thread: Mutex::new(handle) })
    }

    /// In a log without threads, runs one round of work in the calling thread.
    pub(super) fn run_inline_if_threadless(&self) {
        if !self.work.has_thread() {
            self.work.round();
        }
    }

    /// Takes a checkpoint now.
    pub(super) fn checkpoint(&self) -> Result<(), StreamError> {
        self.work.streams.log.shared().check_process().map_err(ChangeError::Poisoned)?;
        self.work.checkpoint(&mut self.work.schedule.lock())
    }

    /// Stops the work, after a last index file and checkpoint. Later calls do nothing.
    pub(super) fn stop(&self) {
        if !self.work.streams.log.shared().process.is_current() {
            // A forked child does not have the thread, so it must not use or drop the handle.
            if let Some(mut thread) = self.thread.try_lock() {
                std::mem::forget(thread.take());
            }
            return;
        }
        let mut thread = self.thread.lock();
        let was_stopping = self.work.is_stopping.swap(true, Ordering::SeqCst);
        self.work.signal.raise();
        match thread.take() {
            // The background thread has dropped the last clone of the log, in a waker that it
            // called.
            // It cannot join itself.
            Some(thread) if thread.thread().id() == thread::current().id() => {}
            // A panic of the thread was already reported, and the next open repeats its work.
            Some(thread) => drop(thread.join()),
            None if was_stopping || self.work.has_thread() => {}
            None => self.work.finish(),
        }
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Work {
    fn has_thread(&self) -> bool {
        self.streams.log.shared().has_threads
    }

    fn run(&self) {
        while !self.is_stopping.load(Ordering::SeqCst) {
            self.round();
            self.signal.wait_timeout(ROUND_INTERVAL);
            self.signal.take();
        }
        self.finish();
    }

    /// Writes the index and a checkpoint. If that fails, the next open only replays more of the
    /// log.
    fn finish(&self) {
        let _ = self.streams.update_index(IndexFlush::Now);
        let _ = self.checkpoint(&mut self.schedule.lock());
    }

    /// Does the work that is due. Errors are ignored: they come from the disk, the log reports them
    /// to appenders, and the next round retries.
    fn round(&self) {
        let _ = self.streams.update_index(IndexFlush::WhenDue);

        let bytes = self.batch_bytes();
        let now_ms = self.elapsed_ms();
        let mut schedule = self.schedule.lock();
        schedule.set_interval(self.streams.drop_dead());
        if schedule.due_in_ms(bytes, now_ms) == Some(0) {
            let _ = self.checkpoint(&mut schedule);
        } else if schedule.pause_ms(NEEDED_PAUSE_MS, now_ms) == 0 {
            let _ = self.take_needed_checkpoint(&mut schedule);
        }
        drop(schedule);
        let _ = self.remove_due();
    }

    /// Takes a checkpoint that retention waits for, if there is one.
    fn take_needed_checkpoint(&self, schedule: &mut CheckpointSchedule) -> Result<(), StreamError> {
        if self.streams.log.needs_checkpoint() {
            // The newest records may belong to no stream.
            self.streams.follow()?;
            return self.checkpoint(schedule);
        }

        let shared = self.streams.log.shared();
        let begun_ms = shared.disk.elapsed_ms();
        let mut earlier_schedule = self.earlier_schedule.lock();
        if earlier_schedule.pause_ms(NEEDED_PAUSE_MS, begun_ms) > 0 {
            return Ok(());
        }
        let Some(lsn) = self.streams.needs_earlier_checkpoint() else { return Ok(()) };
        let result = self.streams.table_at(lsn).and_then(|table| {
            Ok(shared.checkpoint(lsn, Placement::Earlier, &mut |out| out.write_all(&table))?)
        });
        earlier_schedule.note(0, begun_ms, shared.disk.elapsed_ms(), result.is_ok());
        result
    }

    /// Appends the trims and deletions that the settings of streams require.
    fn remove_due(&self) -> Result<(), StreamError> {
        let refusals = self.refusals();
        let operations = self.streams.due()?;
        for operation in &operations {
            self.streams.submit_due(self.streams.led(), operation)?;
        }
        if !operations.is_empty() {
            self.streams.log.shared().sync(Some(refusals))?;
            self.streams.follow()?;
        }
        Ok(())
    }

    /// The number of the log's refusals so far. A sync that is given this number fails if the log
    /// has refused records since, and leaves the error for dropped records to the user's own sync.
    fn refusals(&self) -> u64 {
        self.streams.log.shared().lock_state().refusal_count()
    }

    /// The bytes of all batches that the log has written since it was opened.
    fn batch_bytes(&self) -> u64 {
        self.streams.log.shared().counters.lock().batch_bytes
    }

    fn elapsed_ms(&self) -> u64 {
        self.streams.log.shared().disk.elapsed_ms()
    }

    /// Saves the table as it is now, while appends continue.
    fn checkpoint(&self, schedule: &mut CheckpointSchedule) -> Result<(), StreamError> {
        let bytes = self.batch_bytes();
        let begun_ms = self.elapsed_ms();
        let refusals = self.refusals();
        let snapshot = self.streams.begin_saving();
        let result = self.write_checkpoint(&snapshot, refusals);
        schedule.note(bytes, begun_ms, self.elapsed_ms(), result.is_ok());
        result
    }

    fn write_checkpoint(
        &self,
        snapshot: &SavedStreams<'_>,
        refusals: u64,
    ) -> Result<(), StreamError> {
        let log = &self.streams.log;
        // A checkpoint covers durable records only.
        log.shared().sync(Some(refusals))?;
        match log.checkpoint_unless_taken(snapshot.lsn(), |out| snapshot.write(out)) {
            // `Outdated` means that nothing has changed since the last checkpoint.
            Ok(()) | Err(ChangeError::Outdated { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
