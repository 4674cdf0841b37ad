//! The background work for the streams of a directory: writes the index, removes what has expired,
//! and takes checkpoints of the table.
//!
//! Crash: the next open reads the log again from the last checkpoint, and from the last file of the
//! index.
//! Bounds: a checkpoint for each [`DUE_BYTES`] of the log. They take at most 1/[`SHARE`] of the
//! time.
//! Threads: one of its own, if the log has threads. Otherwise the thread that appends does the
//! work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::error::StreamError;
use super::replica_streams::ReplicaStreams;
use crate::checkpoint::CheckpointSchedule;
use crate::error::{ChangeError, IoFailure};
use crate::log::Placement;
use crate::log::shared::Signal;
use crate::sync::plain::Mutex;
use crate::sync::thread::{self, JoinHandle};

/// Bytes of batches after which a checkpoint is due. An open reads at most as much.
const DUE_BYTES: u64 = 16 << 20;
const SHARE: u64 = 20;
/// Shortest time from a checkpoint to one that old segments wait for.
const NEEDED_PAUSE_MS: u64 = 1000;
/// Time between two rounds. The newest batches are then still in memory.
const ROUND: Duration = Duration::from_millis(20);

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Background {
    work: Arc<Work>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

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
            schedule: Mutex::new(CheckpointSchedule::by_bytes(DUE_BYTES, SHARE)),
            earlier_schedule: Mutex::new(CheckpointSchedule::by_bytes(u64::MAX, SHARE)),
            signal: Signal::default(),
            is_stopping: AtomicBool::new(false),
        });
        let mut started = None;
        if work.has_thread() {
            let background = Arc::clone(&work);
            let spawned = thread::Builder::new()
                .name("cairnlog-streams".to_owned())
                .spawn(move || background.run());
            started = Some(spawned.map_err(|error| IoFailure::new("start", "a thread", error))?);
        }
        Ok(Background { work, thread: Mutex::new(started) })
    }

    /// In a log without threads, does what is due.
    pub(super) fn keep_up_inline(&self) {
        if !self.work.has_thread() {
            self.work.round();
        }
    }

    /// Takes a checkpoint now.
    pub(super) fn checkpoint(&self) -> Result<(), StreamError> {
        self.work.streams.log.shared().check_process().map_err(ChangeError::Poisoned)?;
        self.work.checkpoint(&mut self.work.schedule.lock())
    }

    /// Ends the thread. It writes what makes the next open faster.
    pub(super) fn stop(&self) {
        if !self.work.streams.log.shared().process.is_current() {
            // A forked child does not have the thread.
            return std::mem::forget(self.thread.try_lock().and_then(|mut thread| thread.take()));
        }
        let mut thread = self.thread.lock();
        let was_stopping = self.work.is_stopping.swap(true, Ordering::SeqCst);
        self.work.signal.raise();
        match thread.take() {
            // A waker that this thread called had the last clone.
            Some(thread) if thread.thread().id() == thread::current().id() => {}
            // A panic in it was reported, and the next open does its work.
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
            self.signal.wait_timeout(ROUND);
            self.signal.take();
        }
        self.finish();
    }

    /// Writes what makes the next open faster. Without it, that reads more of the log.
    fn finish(&self) {
        let _ = self.streams.write_index(true);
        let _ = self.checkpoint(&mut self.schedule.lock());
    }

    /// Errors are those of the disk: the log reports them to appenders, and the next round tries
    /// again.
    fn round(&self) {
        let _ = self.streams.write_index(false);
        let (bytes, now_ms) = self.length_and_time();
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

    /// Takes a checkpoint that old segments wait for, if there is one.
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
        let taken = self.streams.table_at(lsn).and_then(|table| {
            Ok(shared.checkpoint(lsn, Placement::Earlier, &mut |out| out.write_all(&table))?)
        });
        earlier_schedule.note(0, begun_ms, shared.disk.elapsed_ms(), taken.is_ok());
        taken
    }

    /// Removes what the settings of streams say.
    fn remove_due(&self) -> Result<(), StreamError> {
        let refusals = self.refusals();
        let due = self.streams.due()?;
        for due in &due {
            self.streams.submit_due(self.streams.led(), due)?;
        }
        if !due.is_empty() {
            self.streams.log.shared().sync(Some(refusals))?;
            self.streams.follow()?;
        }
        Ok(())
    }

    /// With it, a sync leaves the error for dropped records to the user, and fails if the log has
    /// refused some since.
    fn refusals(&self) -> u64 {
        self.streams.log.shared().lock_state().refusals
    }

    /// Length of the batches written, and the time by `Disk::elapsed_ms`.
    fn length_and_time(&self) -> (u64, u64) {
        let shared = self.streams.log.shared();
        (shared.counters.lock().batch_bytes, shared.disk.elapsed_ms())
    }

    /// Saves the table as it is now, while appends continue.
    fn checkpoint(&self, schedule: &mut CheckpointSchedule) -> Result<(), StreamError> {
        let (bytes, begun_ms) = self.length_and_time();
        let log = &self.streams.log;
        let refusals = self.refusals();
        let saved = self.streams.begin_saving();
        // A checkpoint covers durable records only.
        let taken = log.shared().sync(Some(refusals)).map_err(StreamError::from).and_then(|_| {
            match log.checkpoint_unless_taken(saved.lsn(), |out| saved.write(out)) {
                // Nothing has changed since the last one.
                Err(ChangeError::Outdated { .. }) => Ok(()),
                taken => Ok(taken?),
            }
        });
        schedule.note(bytes, begun_ms, self.length_and_time().1, taken.is_ok());
        taken
    }
}
