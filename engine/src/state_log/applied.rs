//! The state of a [`StateLog`](super::StateLog): the application's state machine. This module
//! applies durable records to the state, and saves the state in checkpoints. The parent module
//! lists the invariants.
//!
//! Threads: appenders, tasks that wait for tickets, and the checkpoint thread. Only the holder of
//! the lock `turn` applies records or saves the state.
//! Lock order: `schedule`, `turn`, `applied`, `task_reader`.

use std::borrow::Cow;

use std::io::{self, Write};
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::{CheckpointPolicy, StateError, StateMachine, StateReport};
use crate::checkpoint::{CheckpointSchedule, ErrorLatchingWriter};
use crate::error::ChangeError;
use crate::jobs::Job;
use crate::log::signals::Signal;
use crate::log::tasks::{READY_IN_A_ROW_MAX, yield_now};
use crate::read::TaskReader;
use crate::sync::plain::{Mutex, MutexGuard, RwLock};
use crate::{Log, Lsn, RecordRef, Records, RecoveryReport};

/// Time between two checks whether a checkpoint is due.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The value of [`Shared::closing_since_ms`] while the log is open.
const NOT_CLOSING: u64 = u64::MAX;

struct Applied<S> {
    state: S,
    /// The reason why a record was not applied. Once set, nothing more is applied or saved.
    apply_error: Option<Cow<'static, str>>,
}

/// What the clones of a `StateLog`, its tickets and its checkpoint thread share.
pub(super) struct Shared<S> {
    pub(super) log: Log,
    /// Whether a checkpoint drops the segments that it makes unnecessary.
    trims: bool,
    /// Held while records are applied or the state is saved. Appenders queue on this lock and not
    /// on `applied`, because a writer that waits for that `RwLock` would block all readers.
    turn: Mutex<()>,
    /// Tasks that wait for the turn.
    waiting_tasks: Mutex<Vec<Waker>>,
    /// The reader that async tasks apply records from, kept between polls. Locked only by the
    /// holder of the turn.
    task_reader: Mutex<Option<TaskReader<Records>>>,
    /// True while the application's own code in [`StateMachine::save`] runs, and false while that
    /// code waits for a disk write. Lets a close tell a slow state machine from a stalled disk.
    is_in_save: AtomicBool,
    applied: RwLock<Applied<S>>,
    /// Records below this LSN were applied. Written under `applied`, read without a lock.
    applied_lsn: AtomicU64,
    /// Bytes of the batches applied.
    applied_bytes: AtomicU64,
    /// Held while a checkpoint is written. It is first in the lock order, so a thread that waits
    /// for it holds no other lock.
    schedule: Mutex<CheckpointSchedule>,
    /// Why the last background checkpoint failed.
    failure: Mutex<Option<String>>,
    /// Wakes the checkpoint thread.
    signal: Signal,
    /// When the log began to close, by `Disk::elapsed_ms`, or [`NOT_CLOSING`].
    closing_since_ms: AtomicU64,
}

/// The permission to apply records or to save the state. Dropping it wakes the waiting tasks.
struct Turn<'a> {
    /// This is an `Option` only so that `drop` can unlock before it wakes the tasks.
    guard: Option<MutexGuard<'a, ()>>,
    waiting_tasks: &'a Mutex<Vec<Waker>>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.guard = None;
        let waiting_tasks = std::mem::take(&mut *self.waiting_tasks.lock());
        for task in waiting_tasks {
            task.wake();
        }
    }
}

/// The writer that [`StateMachine::save`] gets. It fails once a close has waited too long.
struct CheckpointWriter<'a, S> {
    shared: &'a Shared<S>,
    out: &'a mut dyn Write,
}

impl<S: StateMachine> Write for CheckpointWriter<'_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.shared.is_close_overdue() {
            return Err(io::Error::other("the log is being closed"));
        }
        self.shared.is_in_save.store(false, Ordering::SeqCst);
        let result = self.out.write(bytes);
        self.shared.is_in_save.store(true, Ordering::SeqCst);
        result
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl<S> Shared<S> {
    pub(super) fn applied_lsn(&self) -> Lsn {
        Lsn::new(self.applied_lsn.load(Ordering::Acquire))
    }

    pub(super) fn read_state<T>(&self, query: impl FnOnce(&S) -> T) -> T {
        query(&self.applied.read().state)
    }

    pub(super) fn checkpoint_failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    pub(super) fn is_in_save(&self) -> bool {
        self.is_in_save.load(Ordering::SeqCst)
    }

    /// Tells the checkpoint thread to take a last checkpoint if one is due, and then to exit.
    pub(super) fn begin_closing(&self) {
        self.closing_since_ms.store(self.elapsed_ms(), Ordering::SeqCst);
        self.signal.raise();
    }

    /// Fails if an earlier record was not applied (STATE-4).
    fn check_no_apply_error(&self, applied: &Applied<S>) -> Result<(), StateError> {
        let Some(reason) = &applied.apply_error else { return Ok(()) };
        Err(StateError::Apply { lsn: self.applied_lsn(), reason: reason.to_string() })
    }

    fn elapsed_ms(&self) -> u64 {
        self.log.shared().disk.elapsed_ms()
    }

    /// Whether a close has exceeded its time limit for waiting for a checkpoint.
    pub(super) fn is_close_overdue(&self) -> bool {
        let closing_since_ms = self.closing_since_ms.load(Ordering::SeqCst);
        if closing_since_ms == NOT_CLOSING {
            return false;
        }
        let Some(wait_max) = self.log.shared().stall_check_interval() else {
            return false;
        };
        Duration::from_millis(self.elapsed_ms().saturating_sub(closing_since_ms)) > wait_max
    }
}

impl<S: StateMachine> Shared<S> {
    /// Restores the state up to the end of the log.
    pub(super) fn restore(
        log: Log,
        recovery: RecoveryReport,
        policy: CheckpointPolicy,
        mut state: S,
    ) -> Result<(Shared<S>, StateReport), StateError> {
        let mut report = StateReport {
            recovery,
            checkpoint_lsn: None,
            passed_over: Vec::new(),
            records_replayed: 0,
        };

        let mut next = log.first_lsn();
        if let Some(mut checkpoint) = log.newest_checkpoint()? {
            next = checkpoint.lsn();
            report.checkpoint_lsn = Some(next);
            report.passed_over = checkpoint.passed_over().to_vec();
            state
                .restore(&mut checkpoint)
                .map_err(|error| StateError::Restore { lsn: next, reason: error.to_string() })?;
        } else if next > Lsn::FIRST {
            return Err(StateError::NoCheckpoint { first_lsn: next });
        }

        // The replayed records count toward the next checkpoint, by size and by the age of the
        // oldest record. Otherwise a series of short-lived processes would never take a checkpoint.
        let now_ms = log.shared().now_ms();
        let age_ms = log.read(next).map_or(0, |record| now_ms.saturating_sub(record.time_ms));
        // Backdate the last checkpoint by that age. This wraps if the age exceeds the monotonic
        // clock, which is harmless because the schedule subtracts with wrapping too.
        let last_checkpoint_ms = log.shared().disk.elapsed_ms().wrapping_sub(age_ms);
        let every_ms = policy.every_seconds.map(|seconds| seconds.saturating_mul(1000));

        let end = log.durable_lsn();
        report.records_replayed = end.since(next);
        let shared = Shared {
            log,
            trims: policy.trims,
            turn: Mutex::new(()),
            waiting_tasks: Mutex::default(),
            task_reader: Mutex::default(),
            is_in_save: AtomicBool::new(false),
            applied: RwLock::new(Applied { state, apply_error: None }),
            applied_lsn: AtomicU64::new(next.get()),
            applied_bytes: AtomicU64::new(0),
            schedule: Mutex::new(CheckpointSchedule::new(
                policy.every_bytes,
                every_ms,
                last_checkpoint_ms,
            )),
            failure: Mutex::default(),
            signal: Signal::default(),
            closing_since_ms: AtomicU64::new(NOT_CLOSING),
        };
        shared.catch_up(end)?;
        Ok((shared, report))
    }

    fn take_turn(&self) -> Turn<'_> {
        Turn { guard: Some(self.turn.lock()), waiting_tasks: &self.waiting_tasks }
    }

    fn try_take_turn(&self) -> Option<Turn<'_>> {
        let guard = self.turn.try_lock()?;
        Some(Turn { guard: Some(guard), waiting_tasks: &self.waiting_tasks })
    }

    /// Applies durable records, at least up to `end`.
    pub(super) fn catch_up(&self, end: Lsn) -> Result<(), StateError> {
        self.catch_up_locked(&self.take_turn(), end)
    }

    /// The async form of `catch_up`. Returns `Pending` while another thread has the turn, or while
    /// a worker thread reads the records from the disk.
    pub(super) fn poll_applied(
        &self,
        end: Lsn,
        context: &Context<'_>,
    ) -> Poll<Result<(), StateError>> {
        if let Some(turn) = self.try_take_turn() {
            return self.poll_applied_locked(&turn, end, context);
        }

        let mut waiting_tasks = self.waiting_tasks.lock();
        if !waiting_tasks.iter().any(|task| task.will_wake(context.waker())) {
            waiting_tasks.push(context.waker().clone());
        }
        drop(waiting_tasks);

        // Try again: the turn may have been released before the waker was registered, and then
        // nothing would wake this task.
        match self.try_take_turn() {
            Some(turn) => self.poll_applied_locked(&turn, end, context),
            None => Poll::Pending,
        }
    }

    /// Applies up to [`READY_IN_A_ROW_MAX`] records that are in memory.
    fn poll_applied_locked(
        &self,
        _turn: &Turn<'_>,
        end: Lsn,
        context: &Context<'_>,
    ) -> Poll<Result<(), StateError>> {
        let mut applied = self.applied.write();
        self.check_no_apply_error(&applied)?;
        if self.applied_lsn() >= end {
            return Poll::Ready(Ok(()));
        }

        let mut saved_reader = self.task_reader.lock();
        let mut records = match saved_reader.take() {
            Some(records) if records.position() == self.applied_lsn().get() => records,
            // There is no saved reader, or it is stale because another thread has applied records
            // since.
            _ => TaskReader::new(self.log.iter(self.applied_lsn()..)?),
        };

        let mut waits_for_disk = false;
        for _ in 0..READY_IN_A_ROW_MAX {
            let Poll::Ready(has_next) = records.poll_next(self.log.shared(), context)? else {
                waits_for_disk = true;
                break;
            };
            if !has_next {
                assert!(self.applied_lsn() >= end, "what was acknowledged can be read");
                return Poll::Ready(Ok(()));
            }
            let reader = records.reader();
            if reader.batch_bytes > 0 {
                let bytes = std::mem::take(&mut reader.batch_bytes);
                self.applied_bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            let record = reader.next_record()?.expect("the record is in memory");
            self.apply(&mut applied, &record)?;
        }
        *saved_reader = Some(records);
        drop(saved_reader);
        drop(applied);
        if self.applied_lsn() >= end {
            Poll::Ready(Ok(()))
        } else if waits_for_disk {
            Poll::Pending
        } else {
            yield_now(context)
        }
    }

    fn apply(&self, applied: &mut Applied<S>, record: &RecordRef<'_>) -> Result<(), StateError> {
        assert_eq!(record.lsn, self.applied_lsn(), "records come in LSN order, each once");
        // Set first, and cleared after `apply`. If `apply` panics, it is unknown how much of the
        // record was applied.
        applied.apply_error = Some("the state machine panicked".into());
        if let Err(error) = applied.state.apply(record) {
            applied.apply_error = Some(error.to_string().into());
            return self.check_no_apply_error(applied);
        }
        applied.apply_error = None;
        self.applied_lsn.store(record.lsn.next().get(), Ordering::Release);
        Ok(())
    }

    /// Applies all durable records in the calling thread, unless the state has reached `end`.
    fn catch_up_locked(&self, _turn: &Turn<'_>, end: Lsn) -> Result<(), StateError> {
        let mut applied = self.applied.write();
        self.check_no_apply_error(&applied)?;
        if self.applied_lsn() >= end {
            return Ok(());
        }
        *self.task_reader.lock() = None;
        let mut records = self.log.iter(self.applied_lsn()..)?;
        while let Some(record) = records.next_record()? {
            self.apply(&mut applied, &record)?;
        }
        assert!(self.applied_lsn() >= end, "what was acknowledged can be read");
        self.applied_bytes.fetch_add(records.batch_bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Takes a checkpoint if it is due, in the checkpoint thread if there is one.
    pub(super) fn checkpoint_if_due(&self) {
        if !self.is_due() {
            return;
        }
        if self.log.shared().has_threads {
            self.signal.raise();
        } else {
            self.checkpoint_and_record_failure();
        }
    }

    fn is_due(&self) -> bool {
        let bytes = self.applied_bytes.load(Ordering::Relaxed);
        // No checkpoint is due while one is being taken.
        let schedule = self.schedule.try_lock();
        schedule.is_some_and(|schedule| schedule.due_in_ms(bytes, self.elapsed_ms()) == Some(0))
    }

    /// Takes a checkpoint that no caller waits for, and stores its failure.
    fn checkpoint_and_record_failure(&self) {
        let jobs = &self.log.shared().jobs;
        jobs.set_pause(Job::Checkpoint, 0);
        let result = self.checkpoint();
        jobs.record_round(Job::Checkpoint, &result);
        // Only new records make the next checkpoint due.
        jobs.set_pause(Job::Checkpoint, u64::MAX);
        let failure = result.err().map(|error| error.to_string());
        if failure.is_some() {
            let now_ms = self.elapsed_ms();
            // Report the failure to the schedule, which backs off before the next attempt.
            self.schedule.lock().note(0, now_ms, now_ms, false);
        }
        *self.failure.lock() = failure;
    }

    /// Takes a checkpoint of everything applied. If the policy trims, also drops the segments that
    /// are no longer needed.
    pub(super) fn checkpoint(&self) -> Result<Lsn, StateError> {
        self.log.shared().check_process().map_err(ChangeError::Poisoned)?;
        let mut schedule = self.schedule.lock();
        let turn = self.take_turn();
        let applied = self.applied.read();
        self.check_no_apply_error(&applied)?;
        let lsn = self.applied_lsn();
        let bytes = self.applied_bytes.load(Ordering::Relaxed);

        // The state is a function of the records, so an existing checkpoint at this LSN has the
        // same content and need not be written again.
        // The `Option` lets the closure take ownership of the locks.
        let mut locks = Some((turn, applied));
        self.log.checkpoint_unless_taken(lsn, |out| {
            // Release the locks as soon as the state is saved, before the sync.
            let (_turn, applied) = locks.take().expect("a checkpoint is saved once");
            self.save_state(&applied.state, out)
        })?;
        drop(locks);
        let now_ms = self.elapsed_ms();
        schedule.note(bytes, now_ms, now_ms, true);
        // The trim stops at the oldest retained checkpoint. An error is ignored: the next
        // checkpoint trims again, and if the disk has failed, the next append reports that.
        if self.trims {
            let _ = self.log.trim(lsn);
        }
        Ok(lsn)
    }

    /// Calls [`StateMachine::save`]. A panic becomes an error, because the checkpoint thread must
    /// survive it, and the next checkpoint may succeed.
    fn save_state(&self, state: &S, out: &mut dyn Write) -> io::Result<()> {
        self.is_in_save.store(true, Ordering::SeqCst);
        let result = panic::catch_unwind(AssertUnwindSafe(|| {
            let mut out = ErrorLatchingWriter::new(CheckpointWriter { shared: self, out });
            let saved = state.save(&mut out);
            out.end(saved)
        }));
        self.is_in_save.store(false, Ordering::SeqCst);
        result.unwrap_or_else(|_| Err(io::Error::other("the state machine panicked")))
    }

    /// The loop of the checkpoint thread. When the log is closed, it checks once more whether a
    /// checkpoint is due, and exits.
    pub(super) fn run_checkpoints(&self) {
        loop {
            let is_closing = self.closing_since_ms.load(Ordering::SeqCst) != NOT_CLOSING;
            if self.is_due() {
                self.checkpoint_and_record_failure();
            }
            if is_closing {
                return;
            }
            // Sleep until woken or timed out, then clear the signal. Both cases lead to the same
            // check.
            self.signal.wait_timeout(POLL_INTERVAL);
            self.signal.take();
        }
    }
}
