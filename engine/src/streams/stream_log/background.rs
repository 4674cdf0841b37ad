//! The background work of a standalone (not replicated) log with streams: writes the index, removes
//! what has expired or is superseded, and takes checkpoints of the table.
//!
//! Crash: the next open replays the log from the last checkpoint, and indexes it from the end of
//! the last index file.
//! Bounds: one checkpoint for each [`CHECKPOINT_BYTES`] of the log, and fewer of a large table
//! (SPACING-1). Checkpoints take at most 1/[`PAUSE_FACTOR`] of the time, unless the disk is full.
//! Threads: one background thread, if the log has threads. Otherwise the thread that appends does
//! the work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::cleaning::run_slice;
use crate::Lsn;
use crate::checkpoint::CheckpointSchedule;
use crate::error::{ChangeError, IoFailure};
use crate::jobs::{Job, Jobs};
use crate::log::Placement;
use crate::log::signals::Signal;
use crate::log::state::RefusalCount;
use crate::streams::append::StreamAppend;
use crate::streams::checkpoint::saving::SavedStreams;
use crate::streams::cleaning::Cleaner;
use crate::streams::error::StreamError;
use crate::streams::replica_streams::{IndexFlush, ReplicaStreams};
use crate::sync::plain::Mutex;
use crate::sync::thread::{self, JoinHandle};

/// A checkpoint is due after this many bytes of batches, if the log can afford one.
const CHECKPOINT_BYTES: u64 = 16 << 20;
/// The pause after a checkpoint is this many times as long as the checkpoint took.
const PAUSE_FACTOR: u64 = 20;
/// The minimum pause before an extra checkpoint, which is taken because retention cannot drop a
/// segment without it.
const EXTRA_CHECKPOINT_PAUSE_MS: u64 = 1000;
/// The time between two rounds of work. It is short, so that new batches are still in memory.
const ROUND_INTERVAL: Duration = Duration::from_millis(20);
/// A log that is open for less time, as for one command, finds where its streams begin, and
/// compacts them by key, only on demand.
const FIRST_REFRESH_DELAY_MS: u64 = 1000;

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
    /// Paces the checkpoints that are written for an LSN before the newest checkpoint (see
    /// `checkpoint::earlier`). Locked only while `schedule` is locked.
    earlier_schedule: Mutex<CheckpointSchedule>,
    cleaner: Mutex<Cleaner>,
    compacts_by_default: bool,
    opened_ms: u64,
    signal: Signal,
    is_stopping: AtomicBool,
}

impl Background {
    pub(super) fn start(streams: &Arc<ReplicaStreams>) -> Result<Background, IoFailure> {
        let shared = streams.log.shared();
        let lineage_id = shared.maintenance.lock().superblock.current().lineage_id;
        let work = Arc::new(Work {
            streams: Arc::clone(streams),
            schedule: Mutex::new(CheckpointSchedule::by_bytes(CHECKPOINT_BYTES, PAUSE_FACTOR)),
            earlier_schedule: Mutex::new(CheckpointSchedule::by_bytes(u64::MAX, PAUSE_FACTOR)),
            cleaner: Mutex::default(),
            compacts_by_default: shared.config.compacts_by_default(lineage_id),
            opened_ms: shared.disk.elapsed_ms(),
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
            self.work.run_round();
        }
    }

    /// The background work cleans no stream while this is locked.
    pub(super) fn cleaner(&self) -> &Mutex<Cleaner> {
        &self.work.cleaner
    }

    /// Takes a checkpoint now.
    pub(super) fn checkpoint(&self) -> Result<(), StreamError> {
        self.work.streams.log.shared().health.check_process().map_err(ChangeError::Poisoned)?;
        self.work.checkpoint(&mut self.work.schedule.lock())
    }

    /// Takes a checkpoint at the start of the segment with the last record, and one at the end.
    pub(super) fn checkpoint_for_trim(&self) -> Result<(), StreamError> {
        let log = &self.work.streams.log;
        let last_lsn = Lsn::new(log.durable_lsn().get().saturating_sub(1));
        let segment = log.shared().reads.segments().find(last_lsn);
        let start_lsn = segment.map_or(Lsn::NONE, |segment| segment.header.base_lsn);
        let checkpoints = log.checkpoints();
        let later_count = checkpoints.iter().filter(|lsn| **lsn > start_lsn).count();
        // The earlier one comes first: the other may replace the checkpoint that it is built from.
        if start_lsn > log.first_lsn().max(log.shared().horizon.lsn())
            && later_count < log.shared().config.checkpoints_kept
            && !checkpoints.contains(&start_lsn)
        {
            self.work.checkpoint_earlier(start_lsn)?;
        }
        self.work.streams.follow()?;
        self.checkpoint()
    }

    /// Stops the work, after a last index file and checkpoint. Later calls do nothing.
    pub(super) fn stop(&self) {
        if !self.work.streams.log.shared().process.is_current() {
            // The thread does not exist in a child process after `fork()`, so the child must
            // neither join nor drop the handle.
            if let Some(mut thread) = self.thread.try_lock() {
                std::mem::forget(thread.take());
            }
            return;
        }
        let mut thread = self.thread.lock();
        let was_stopping = self.work.is_stopping.swap(true, Ordering::SeqCst);
        self.work.signal.raise();
        match thread.take() {
            // This is the background thread itself: a waker that it called has dropped the last
            // clone of the log. A thread cannot join itself.
            Some(thread) if thread.thread().id() == thread::current().id() => {}
            // A panic of the thread was already reported, and the next open repeats its work.
            Some(thread) => drop(thread.join()),
            // An earlier call has already done the final work.
            None if was_stopping || self.work.has_thread() => {}
            // The log has no threads, so do the final work here.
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

    fn is_disk_full(&self) -> bool {
        self.streams.log.shared().space.is_full()
    }

    fn jobs(&self) -> &Jobs {
        &self.streams.log.shared().jobs
    }

    fn run(&self) {
        self.jobs().turn_on(Job::StreamRetention);
        while !self.is_stopping.load(Ordering::SeqCst) {
            self.run_round();
            self.signal.wait_timeout(ROUND_INTERVAL);
            self.signal.take();
        }
        self.finish();
    }

    /// Writes the index and a checkpoint. If that fails, the next open only replays more of the
    /// log.
    fn finish(&self) {
        let _ = self.streams.update_index(IndexFlush::Now);
        if self.streams.needs_final_checkpoint() || self.checkpoints_keep_old_segments() {
            let _ = self.checkpoint(&mut self.schedule.lock());
        }
    }

    /// Whether the checkpoints would stop a trim before the newest segment. A trim of the closed
    /// log takes no checkpoints by default.
    fn checkpoints_keep_old_segments(&self) -> bool {
        let shared = self.streams.log.shared();
        let Some(newest) = shared.reads.segments().last() else { return false };
        let checkpoints = self.streams.log.checkpoints();
        let in_newest = checkpoints.iter().filter(|lsn| **lsn >= newest.header.base_lsn).count();
        shared.reads.segments().len() > 1 && in_newest < shared.config.checkpoints_kept
    }

    /// Does the work that is due. A job that fails reports its error, and does not stop the others.
    fn run_round(&self) {
        let _guard = self.streams.log.shared().health.poison_on_panic();
        self.jobs().record_round(Job::Index, &self.streams.update_index(IndexFlush::WhenDue));
        if self.is_compaction_due() {
            // The program's own appends report the same failures, and the next round tries again.
            let _ = self.turn_compaction_on();
        }
        self.checkpoint_if_due();
        if let Err(error) = self.enforce_stream_limits() {
            self.jobs().record_error(Job::StreamRetention, error);
        }
        if self.elapsed_ms() >= self.opened_ms + FIRST_REFRESH_DELAY_MS {
            self.streams.streams.refresh_first_records();
            if let Some(mut cleaner) = self.cleaner.try_lock()
                && run_slice(&mut cleaner, &self.streams)
            {
                self.signal.raise();
            }
        }
    }

    /// Whether to turn compaction on now: it is this log's default, and may soon have work.
    fn is_compaction_due(&self) -> bool {
        self.compacts_by_default
            && self.streams.may_have_garbage()
            && self.streams.lacks_compaction()
    }

    fn turn_compaction_on(&self) -> Result<(), StreamError> {
        let refusals = self.refusals();
        let parts = [StreamAppend::to_log().compacting()];
        self.streams.submit(self.streams.led(), &parts, None)?;
        self.streams.log.shared().sync(Some(refusals))?;
        self.streams.follow()
    }

    /// Takes a checkpoint if the log has grown enough, or if retention needs one.
    fn checkpoint_if_due(&self) {
        let jobs = self.jobs();
        jobs.record_progress(Job::Checkpoint);
        jobs.record_progress(Job::RetentionCheckpoint);
        let bytes = self.batch_bytes();
        let now_ms = self.elapsed_ms();
        let mut schedule = self.schedule.lock();
        schedule.set_interval(self.streams.drop_dead());
        let is_affordable = self.streams.log.can_afford_checkpoint();
        schedule.set_bytes(is_affordable.then_some(CHECKPOINT_BYTES));
        if self.is_disk_full() && self.streams.is_checkpoint_worthwhile() {
            schedule.shorten_pause(now_ms);
        }
        if schedule.due_in_ms(bytes, now_ms) == Some(0) {
            jobs.record_round(Job::Checkpoint, &self.checkpoint(&mut schedule));
            return;
        }
        if schedule.pause_ms(EXTRA_CHECKPOINT_PAUSE_MS, now_ms) > 0 {
            return;
        }
        if self.streams.log.needs_checkpoint() {
            // Records that belong to no stream bypass the table, so advance the table past them
            // first.
            let result = self.streams.follow().and_then(|()| self.checkpoint(&mut schedule));
            jobs.record_round(Job::Checkpoint, &result);
        } else {
            jobs.finish_round(Job::Checkpoint);
            self.checkpoint_earlier_if_needed();
        }
    }

    /// Takes a checkpoint before the newest one, if retention cannot drop a segment without it.
    fn checkpoint_earlier_if_needed(&self) {
        let shared = self.streams.log.shared();
        let started_ms = shared.disk.elapsed_ms();
        let mut earlier_schedule = self.earlier_schedule.lock();
        if self.is_disk_full() {
            earlier_schedule.shorten_pause(started_ms);
        }
        if earlier_schedule.pause_ms(EXTRA_CHECKPOINT_PAUSE_MS, started_ms) > 0 {
            return;
        }
        let Some(lsn) = self.streams.needs_earlier_checkpoint() else {
            self.jobs().finish_round(Job::RetentionCheckpoint);
            return;
        };
        let result = self.checkpoint_earlier(lsn);
        earlier_schedule.note(0, started_ms, shared.disk.elapsed_ms(), result.is_ok());
        self.jobs().record_round(Job::RetentionCheckpoint, &result);
    }

    /// Saves the table as it was at `lsn`, the start of a segment.
    fn checkpoint_earlier(&self, lsn: Lsn) -> Result<(), StreamError> {
        let table = self.streams.table_at(lsn)?;
        let shared = self.streams.log.shared();
        Ok(shared.checkpoints.write(lsn, Placement::Earlier, &mut |out| out.write_all(&table))?)
    }

    /// Appends the trims and deletions that the settings of streams require. The scan reports its
    /// own rounds.
    fn enforce_stream_limits(&self) -> Result<(), StreamError> {
        let refusals = self.refusals();
        let operations = self.streams.due()?;
        for operation in &operations {
            if let Err(error) = self.streams.submit_due(self.streams.led(), operation) {
                self.jobs().record_error(Job::StreamRetention, error);
            }
        }
        if !operations.is_empty() {
            self.streams.log.shared().sync(Some(refusals))?;
            self.streams.follow()?;
        }
        Ok(())
    }

    /// How often the log has discarded records that it had accepted, as on a full disk. A sync that
    /// is passed this count fails if that happens again. Unlike a plain sync, it leaves the
    /// "records discarded" error pending, so that the user's own sync still reports that error.
    fn refusals(&self) -> RefusalCount {
        self.streams.log.shared().state.lock().refusal_count()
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
        let started_ms = self.elapsed_ms();
        let refusals = self.refusals();
        let snapshot = self.streams.begin_saving();
        let result = self.write_checkpoint(&snapshot, refusals);
        schedule.note(bytes, started_ms, self.elapsed_ms(), result.is_ok());
        result
    }

    fn write_checkpoint(
        &self,
        snapshot: &SavedStreams<'_>,
        refusals: RefusalCount,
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

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::Config;
    use crate::disk::sim::SimDisk;
    use crate::streams::{StreamLog, StreamSettings};

    #[test]
    fn a_stalled_checkpoint_does_not_delay_the_one_that_frees_the_disk() {
        let disk = SimDisk::new(1);
        let mut config = Config::with_segment_bytes(256 << 10);
        config.undo_seconds = Some(3600);
        let log = StreamLog::open_on(Arc::new(disk.clone()), config).unwrap();
        log.create("a", StreamSettings::default()).unwrap();
        let work = &log.background.work;
        let started_ms = work.elapsed_ms();
        disk.pass_ms(5000);
        work.schedule.lock().note(work.batch_bytes(), started_ms, work.elapsed_ms(), true);

        disk.set_free_bytes(Some(0));
        while log.append("a", &[[7_u8; 4000]]).is_ok() {}
        log.delete("a").unwrap();
        // The first attempt finds no space, and deletes the reserve.
        for _ in 0..5 {
            disk.pass_ms(1000);
            work.run_round();
        }
        assert_eq!(log.log().checkpoints().first(), Some(&log.log().end_lsn()));
    }
}
