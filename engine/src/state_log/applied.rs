//! The state of a [`StateLog`](super::StateLog): the application's state machine. This module
//! applies durable records to the state, and saves the state in checkpoints. The parent module
//! lists the invariants.
//!
//! Threads: appenders, tasks that wait for tickets, and the checkpoint thread. Only the holder of
//! the lock `apply_lock` applies records or saves the state.
//! Lock order: `Checkpoints::in_progress`, `apply_lock`, `applied`, `task_reader`.

use std::io::{self, Write};
use std::panic::{self, AssertUnwindSafe};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::checkpointer::CheckpointThread;
use super::checkpoints::Checkpoints;
use super::options::Interval;
use super::{CheckpointPolicy, StateError, StateMachine, StateReport};
use crate::checkpoint::ErrorLatchingWriter;
use crate::format::to_u64;
use crate::log::tasks::{READY_IN_A_ROW_MAX, yield_now};
use crate::read::TaskReader;
use crate::sync::plain::{Mutex, MutexGuard, RwLock};
use crate::{Log, Lsn, ReadError, RecordRef, Records, RecoveryReport};

/// The value of [`Shared::closing_since_ms`] while the log is open.
const NOT_CLOSING: u64 = u64::MAX;

/// What the clones of a `StateLog`, its tickets and its checkpoint thread share.
pub(super) struct Shared<S> {
    pub(super) log: Log,
    pub(super) checkpoints: Checkpoints,
    pub(super) thread: CheckpointThread<S>,
    /// Held while records are applied or the state is saved. Appenders queue on this lock and not
    /// on `applied`, because a writer that waits for that `RwLock` would block all readers.
    apply_lock: Mutex<()>,
    /// Tasks that wait for `apply_lock`.
    waiting_tasks: Mutex<Vec<Waker>>,
    /// The reader that async tasks apply records from, kept between polls. Locked only by the
    /// holder of `apply_lock`.
    task_reader: Mutex<Option<TaskReader<Records>>>,
    /// True while the application's own code in [`StateMachine::save`] runs, and false while that
    /// code waits for a disk write. Lets a close tell a slow state machine from a stalled disk.
    is_in_save: AtomicBool,
    applied: RwLock<S>,
    /// Why the state has stopped. Once set, nothing more is appended, applied or saved. Appends
    /// check it without waiting for a lock.
    apply_error: OnceLock<String>,
    /// Records below this LSN were applied. Written under `applied`, read without a lock.
    applied_lsn: AtomicU64,
    /// This many truncations of the log are known to have removed no applied record.
    harmless_truncations: AtomicU64,
    /// Bytes of the batches applied.
    applied_bytes: AtomicU64,
    /// When the log began to close, by `Disk::elapsed_ms`, or [`NOT_CLOSING`].
    closing_since_ms: AtomicU64,
}

/// The permission to apply records or to save the state. Dropping it wakes the waiting tasks.
struct ApplyGuard<'a> {
    /// This is an `Option` only so that `drop` can unlock before it wakes the tasks.
    guard: Option<MutexGuard<'a, ()>>,
    waiting_tasks: &'a Mutex<Vec<Waker>>,
}

impl Drop for ApplyGuard<'_> {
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
    written_bytes: &'a mut u64,
}

impl<S: StateMachine> Write for CheckpointWriter<'_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.shared.is_close_overdue() {
            return Err(io::Error::other("the log is being closed"));
        }
        self.shared.is_in_save.store(false, Ordering::SeqCst);
        let result = self.out.write(bytes);
        self.shared.is_in_save.store(true, Ordering::SeqCst);
        result.inspect(|count| *self.written_bytes += to_u64(*count))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl<S> Shared<S> {
    pub(super) fn applied_lsn(&self) -> Lsn {
        Lsn::new(self.applied_lsn.load(Ordering::Acquire))
    }

    pub(super) fn applied_bytes(&self) -> u64 {
        self.applied_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn read_state<T>(&self, query: impl FnOnce(&S) -> T) -> T {
        query(&self.applied.read())
    }

    pub(super) fn is_in_save(&self) -> bool {
        self.is_in_save.load(Ordering::SeqCst)
    }

    /// Starts the time for which a close waits for a checkpoint. Only the first call counts.
    pub(super) fn begin_closing(&self) {
        self.closing_since_ms.fetch_min(self.elapsed_ms(), Ordering::SeqCst);
    }

    pub(super) fn is_closing(&self) -> bool {
        self.closing_since_ms.load(Ordering::SeqCst) != NOT_CLOSING
    }

    /// Fails if an earlier record was not applied (STATE-4).
    fn check_no_apply_error(&self) -> Result<(), StateError> {
        let Some(reason) = self.apply_error.get() else { return Ok(()) };
        Err(StateError::Apply { lsn: self.applied_lsn(), reason: reason.clone() })
    }

    /// Fails if a new record could not be applied, whatever it contains.
    pub(super) fn check_can_apply(&self) -> Result<(), StateError> {
        self.stop_if_truncated();
        self.check_no_apply_error()
    }

    /// Stops the state if a truncation has removed records that it contains. Does not wait.
    fn stop_if_truncated(&self) {
        let progress = &self.log.shared().reads.progress();
        // Read `applied_lsn` before the count. Records are applied after a truncation only once it
        // was found harmless, so this LSN is never compared with a truncation that it already
        // follows.
        let applied_lsn = self.applied_lsn();
        let mut harmless = self.harmless_truncations.load(Ordering::SeqCst);
        if progress.is_untruncated_since(harmless) {
            return;
        }
        while let Some(cut_lsn) = progress.lowest_truncation_since(harmless) {
            if cut_lsn < applied_lsn {
                return self.stop(format!("the log was truncated to LSN {cut_lsn}; open it again"));
            }
            harmless += 1;
        }
        self.harmless_truncations.fetch_max(harmless, Ordering::SeqCst);
    }

    /// Stops the state. The first reason stays.
    fn stop(&self, reason: String) {
        let _ = self.apply_error.set(reason);
    }

    pub(super) fn elapsed_ms(&self) -> u64 {
        self.log.shared().disk.elapsed_ms()
    }

    /// Whether a close has exceeded its time limit for waiting for a checkpoint.
    pub(super) fn is_close_overdue(&self) -> bool {
        let closing_since_ms = self.closing_since_ms.load(Ordering::SeqCst);
        if closing_since_ms == NOT_CLOSING {
            return false;
        }
        let Some(wait_max) = self.log.shared().health.stall_check_interval() else {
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
        interval: Interval,
        mut state: S,
    ) -> Result<(Shared<S>, StateReport), StateError>
    where
        S: 'static,
    {
        let mut report = StateReport {
            recovery,
            checkpoint_lsn: None,
            passed_over: Vec::new(),
            records_replayed: 0,
        };

        let mut next = log.first_lsn();
        let mut state_bytes = 0;
        if let Some(mut checkpoint) = log.newest_checkpoint()? {
            next = checkpoint.lsn();
            state_bytes = checkpoint.content_bytes();
            report.checkpoint_lsn = Some(next);
            report.passed_over = checkpoint.passed_over().to_vec();
            state
                .restore(&mut checkpoint)
                .map_err(|error| StateError::Restore { lsn: next, reason: error.to_string() })?;
        } else if next > Lsn::FIRST {
            return Err(StateError::NoCheckpoint { first_lsn: next });
        }

        let end = log.durable_lsn();
        report.records_replayed = end.since(next);
        let shared = Shared {
            checkpoints: Checkpoints::new(&log, policy, interval, state_bytes, next),
            thread: CheckpointThread::new(),
            harmless_truncations: AtomicU64::new(
                log.shared().reads.progress().finished_truncations(),
            ),
            log,
            apply_lock: Mutex::new(()),
            waiting_tasks: Mutex::default(),
            task_reader: Mutex::default(),
            is_in_save: AtomicBool::new(false),
            applied: RwLock::new(state),
            apply_error: OnceLock::new(),
            applied_lsn: AtomicU64::new(next.get()),
            applied_bytes: AtomicU64::new(0),
            closing_since_ms: AtomicU64::new(NOT_CLOSING),
        };
        shared.catch_up(end)?;
        Ok((shared, report))
    }

    fn lock_applying(&self) -> ApplyGuard<'_> {
        ApplyGuard { guard: Some(self.apply_lock.lock()), waiting_tasks: &self.waiting_tasks }
    }

    fn try_lock_applying(&self) -> Option<ApplyGuard<'_>> {
        let guard = self.apply_lock.try_lock()?;
        Some(ApplyGuard { guard: Some(guard), waiting_tasks: &self.waiting_tasks })
    }

    /// Applies durable records, at least up to `end`.
    pub(super) fn catch_up(&self, end: Lsn) -> Result<(), StateError> {
        self.catch_up_locked(&self.lock_applying(), end)
    }

    /// The async form of `catch_up`. Returns `Pending` while another thread has the lock, or while
    /// a worker thread reads the records from the disk.
    pub(super) fn poll_applied(
        &self,
        end: Lsn,
        context: &Context<'_>,
    ) -> Poll<Result<(), StateError>> {
        if let Some(apply_lock) = self.try_lock_applying() {
            return self.poll_applied_locked(&apply_lock, end, context);
        }

        let mut waiting_tasks = self.waiting_tasks.lock();
        if !waiting_tasks.iter().any(|task| task.will_wake(context.waker())) {
            waiting_tasks.push(context.waker().clone());
        }
        drop(waiting_tasks);

        // Try again: the lock may have been released before the waker was registered, and then
        // nothing would wake this task.
        match self.try_lock_applying() {
            Some(apply_lock) => self.poll_applied_locked(&apply_lock, end, context),
            None => Poll::Pending,
        }
    }

    /// Applies up to [`READY_IN_A_ROW_MAX`] records that are in memory.
    fn poll_applied_locked(
        &self,
        _apply_lock: &ApplyGuard<'_>,
        end: Lsn,
        context: &Context<'_>,
    ) -> Poll<Result<(), StateError>> {
        let mut applied = self.applied.write();
        self.check_can_apply()?;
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
                return Poll::Ready(self.check_reached(end));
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

    /// Applies one record. An error or a panic of the state machine stops the state (STATE-4).
    fn apply(&self, state: &mut S, record: &RecordRef<'_>) -> Result<(), StateError> {
        assert_eq!(record.lsn, self.applied_lsn(), "records come in LSN order, each once");
        match panic::catch_unwind(AssertUnwindSafe(|| state.apply(record))) {
            Ok(Ok(())) => self.applied_lsn.store(record.lsn.next().get(), Ordering::Release),
            Ok(Err(error)) => self.stop(error.to_string()),
            Err(payload) => {
                // It is unknown how much of the record was applied.
                self.stop("the state machine panicked".to_owned());
                panic::resume_unwind(payload);
            }
        }
        self.check_no_apply_error()
    }

    /// Applies all durable records in the calling thread, unless the state has reached `end`.
    fn catch_up_locked(&self, _apply_lock: &ApplyGuard<'_>, end: Lsn) -> Result<(), StateError> {
        let mut applied = self.applied.write();
        self.check_can_apply()?;
        if self.applied_lsn() >= end {
            return Ok(());
        }
        *self.task_reader.lock() = None;
        let mut records = self.log.iter(self.applied_lsn()..)?;
        while let Some(record) = records.next_record()? {
            self.apply(&mut applied, &record)?;
        }
        self.applied_bytes.fetch_add(records.batch_bytes, Ordering::Relaxed);
        self.check_reached(end)
    }

    /// Checks that the state has reached `end`, after it has applied all durable records. A
    /// truncation may have removed records between their write and their turn to be applied.
    fn check_reached(&self, end: Lsn) -> Result<(), StateError> {
        let lsn = self.applied_lsn();
        if lsn < end {
            return Err(ReadError::Truncated { lsn, next: end }.into());
        }
        Ok(())
    }

    /// Writes a checkpoint of everything applied, and returns its LSN.
    pub(super) fn write_checkpoint(&self) -> Result<Lsn, StateError> {
        let apply_lock = self.lock_applying();
        let applied = self.applied.read();
        self.check_can_apply()?;
        let lsn = self.applied_lsn();

        // The state is a function of the records, so an existing checkpoint at this LSN has the
        // same content and need not be written again.
        // The `Option` lets the closure take ownership of the locks.
        let mut locks = Some((apply_lock, applied));
        self.log.checkpoint_unless_taken(lsn, |out| {
            // Release the locks as soon as the state is saved, before the sync.
            let (_apply_lock, applied) = locks.take().expect("a checkpoint is saved once");
            self.save_state(&applied, out)
        })?;
        Ok(lsn)
    }

    /// Calls [`StateMachine::save`]. A panic becomes an error, because the checkpoint thread must
    /// survive it, and the next checkpoint may succeed.
    fn save_state(&self, state: &S, out: &mut dyn Write) -> io::Result<()> {
        self.is_in_save.store(true, Ordering::SeqCst);
        let mut state_bytes = 0;
        let result = panic::catch_unwind(AssertUnwindSafe(|| {
            let writer = CheckpointWriter { shared: self, out, written_bytes: &mut state_bytes };
            let mut out = ErrorLatchingWriter::new(writer);
            let saved = state.save(&mut out);
            out.end(saved)
        }));
        self.is_in_save.store(false, Ordering::SeqCst);
        result.unwrap_or_else(|_| Err(io::Error::other("the state machine panicked")))?;
        self.checkpoints.set_state_bytes(state_bytes);
        Ok(())
    }
}
