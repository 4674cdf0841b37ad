//! Waits until records are durable, or until the log has capacity for more. Threads block, and
//! tasks are woken. `committer` decides which thread writes meanwhile.
//!
//! A `Commit` is the handle that reports when one batch is durable. A refusal is the rollback of
//! records that had LSNs but could not be written, as on a full disk.
//!
//! Invariants
//!  WAITING-1. No task blocks its thread on the disk, or on another thread that waits for the disk.
//!      Test: `tasks_wait_for_capacity_without_blocking`.
//!
//! Threads: any. If tasks need a new segment or the end of a truncation, one temporary thread waits
//! on behalf of all tasks.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::append::no_segment_error;
use super::caller::Caller;
use super::shared::LogShared;
use super::state::{RefusalCount, State};
use crate::format::ProducerRun;
use crate::sync::{Arc, thread};
use crate::wal::commit::{Commit, Wake};
use crate::wal::space_use::SpaceUse;
use crate::{AppendError, Lsn};

/// What a sync waits for.
struct SyncTarget {
    /// The end of the log when the sync began.
    end_lsn: Lsn,
    /// The commit of the last batch before `end_lsn`; `None` if all records are durable.
    commit: Option<Arc<Commit>>,
}

impl SyncTarget {
    fn from_state(state: &State) -> Result<SyncTarget, AppendError> {
        state.check_not_poisoned()?;
        Ok(SyncTarget {
            end_lsn: state.writer.end_lsn(),
            commit: state.writer.last_commit().map(Arc::clone),
        })
    }
}

impl LogShared {
    /// Like [`LogShared::sync_for`], for the log's own work. `known_refusals` is the count of
    /// refusals that the caller has noted: the sync fails if there was another one since. Such a
    /// sync does not consume the error about dropped buffered records, so the application still
    /// gets it.
    pub(crate) fn sync(&self, known_refusals: Option<RefusalCount>) -> Result<Lsn, AppendError> {
        let caller = match known_refusals {
            Some(refusals) => Caller::default().unless_refused_since(refusals),
            None => Caller::default(),
        };
        self.sync_for(caller)
    }

    /// Waits until everything pushed so far is durable, and returns the LSN after those records.
    pub(super) fn sync_for(&self, caller: Caller<'_>) -> Result<Lsn, AppendError> {
        self.health.check_process().map_err(AppendError::Poisoned)?;
        let _guard = self.health.poison_on_panic();
        let _guard = self.lock_calls();

        let state = self.state.lock();
        let SyncTarget { end_lsn, commit } = SyncTarget::from_state(&state)?;
        let synced = match commit {
            Some(commit) => self.drive_or_wait(state, &commit),
            None => {
                drop(state);
                Ok(())
            }
        };
        self.check_sync_outcome(synced, caller)?;
        Ok(end_lsn)
    }

    /// Like [`LogShared::sync_for`], for a task. The commit thread writes what is pending.
    pub(super) async fn sync_in_task(&self, caller: Caller<'_>) -> Result<Lsn, AppendError> {
        self.health.check_process().map_err(AppendError::Poisoned)?;
        self.yield_periodically().await;
        if !self.has_threads {
            return self.sync_for(caller);
        }

        let SyncTarget { end_lsn, commit } = SyncTarget::from_state(&self.state.lock())?;
        let synced = match commit {
            Some(commit) => {
                self.commit_waker.wake_if_sleeping();
                poll_fn(|context| commit.poll(context)).await
            }
            None => Ok(()),
        };
        self.check_sync_outcome(synced, caller)?;
        Ok(end_lsn)
    }

    /// Returns the error in `synced`, or else the error of an earlier refusal.
    fn check_sync_outcome(
        &self,
        synced: Result<(), AppendError>,
        caller: Caller<'_>,
    ) -> Result<(), AppendError> {
        let mut state = self.state.lock();
        if let Some(known_refusals) = caller.known_refusals {
            synced?;
            state.dropped.check(caller)?;
            return state.check_refusals(known_refusals);
        }

        // Take the report even if the wait failed. The caller gets an error either way, and its
        // next call must not fail because of the same refusal.
        let report = state.dropped.take_report_for_sync(caller);
        synced?;
        report.map_or(Ok(()), Err)
    }

    /// Like `sync`, but in a log with threads, the commit thread writes what is pending. So a disk
    /// that does not respond delays the caller only until the stall deadline. Used for closing,
    /// where the hop to the commit thread does not matter.
    pub(crate) fn sync_at_close(&self) -> Result<(), AppendError> {
        self.health.check_process().map_err(AppendError::Poisoned)?;
        if !self.has_threads {
            return self.sync(None).map(drop);
        }
        loop {
            let last_commit = self.state.lock().writer.last_commit().map(Arc::clone);
            match last_commit {
                Some(commit) => self.wait_for_commit_thread(&commit)?,
                None => return self.sync(None).map(drop),
            }
        }
    }

    /// Waits for a commit without writing: a request to write is passed on to the commit thread.
    fn wait_for_commit_thread(&self, commit: &Commit) -> Result<(), AppendError> {
        self.commit_waker.wake_if_sleeping();
        loop {
            match commit.wait() {
                Wake::Ended(result) => return result,
                Wake::BecomeWriter => {
                    if commit.claim_write_request() {
                        self.commit_waker.wake_if_sleeping();
                    }
                }
            }
        }
    }

    /// Waits for the commit of a ticket. In a log without threads, the waiting thread writes.
    pub(crate) fn wait(&self, commit: &Arc<Commit>) -> Result<(), AppendError> {
        self.health.check_process().map_err(AppendError::Poisoned)?;
        let _guard = self.health.poison_on_panic();
        match commit.try_result() {
            Some(result) => result,
            None if self.has_threads => self.wait_or_become_driver(commit),
            None => self.drive_inline(commit),
        }
    }

    /// Like [`LogShared::submit`], for a task.
    pub(super) async fn submit_in_task<R: AsRef<[u8]>>(
        self: &Arc<Self>,
        records: &[R],
        runs: &[ProducerRun],
        caller: Caller<'_>,
    ) -> Result<(Lsn, Arc<Commit>), AppendError> {
        loop {
            if let Some(submitted) = self.try_submit(records, runs, SpaceUse::Takes, caller)? {
                return Ok(submitted);
            }
            self.wait_for_capacity_in_task().await?;
        }
    }

    /// Like [`LogShared::buffer`], for a task.
    pub(super) async fn buffer_in_task(
        self: &Arc<Self>,
        record: &[u8],
        caller: Caller<'_>,
    ) -> Result<Lsn, AppendError> {
        self.yield_periodically().await;
        loop {
            if let Some(lsn) = self.try_buffer(record, caller)? {
                return Ok(lsn);
            }
            self.wait_for_capacity_in_task().await?;
        }
    }

    /// Waits until the condition that made [`LogShared::try_submit`] return `None` is resolved: a
    /// truncation, a missing next segment, or too many bytes in flight.
    pub(crate) fn wait_for_room(&self) -> Result<(), AppendError> {
        self.health.check_process().map_err(AppendError::Poisoned)?;
        let _guard = self.health.poison_on_panic();
        let _guard = self.lock_calls();

        let mut state = self.state.lock();
        state.check_accepts_records(Caller::default())?;
        if state.is_paused_by_other_thread() {
            while state.is_paused_by_other_thread() {
                self.state.wait_for_resume(&mut state);
            }
            return Ok(());
        }
        if !state.writer.can_roll() {
            drop(state);
            return self.pool.prepare_segment().map_err(no_segment_error);
        }
        match state.writer.first_commit().map(Arc::clone) {
            Some(oldest) => self.drive_or_wait(state, &oldest),
            None => Ok(()),
        }
    }

    /// Like [`LogShared::wait_for_room`], for a task.
    pub(super) async fn wait_for_capacity_in_task(self: &Arc<Self>) -> Result<(), AppendError> {
        if !self.has_threads {
            return self.wait_for_room();
        }
        self.health.check_process().map_err(AppendError::Poisoned)?;

        let commit = match self.commit_that_frees_capacity()? {
            Some(commit) => commit,
            None => self.start_capacity_wait(),
        };
        poll_fn(|context| commit.poll(context)).await
    }

    /// The oldest pending commit, if its completion is what frees capacity. `None` if there is no
    /// commit, or if the log waits for a segment or a truncation.
    fn commit_that_frees_capacity(&self) -> Result<Option<Arc<Commit>>, AppendError> {
        let state = self.state.lock();
        state.check_accepts_records(Caller::default())?;
        let needs_thread = state.is_paused_by_other_thread() || !state.writer.can_roll();
        let oldest = if needs_thread { None } else { state.writer.first_commit().map(Arc::clone) };
        drop(state);

        self.commit_waker.wake_if_sleeping();
        Ok(oldest)
    }

    /// Starts a thread that waits for capacity, unless one is already running. The returned commit
    /// receives the result of that wait.
    fn start_capacity_wait(self: &Arc<Self>) -> Arc<Commit> {
        let mut capacity_wait = self.tasks.capacity_wait.lock();
        if let Some(commit) = &*capacity_wait {
            return Arc::clone(commit);
        }

        let commit = Arc::new(Commit::default());
        let spawned = thread::Builder::new().name("cairnlog-room".to_owned()).spawn({
            let shared = Arc::clone(self);
            let commit = Arc::clone(&commit);
            move || shared.run_capacity_wait(&commit)
        });
        *capacity_wait = Some(Arc::clone(&commit));
        drop(capacity_wait);
        if spawned.is_err() {
            // Blocking the executor is better than failing an append to a healthy log.
            self.run_capacity_wait(&commit);
        }
        commit
    }

    /// The thread that waits for capacity on behalf of tasks.
    fn run_capacity_wait(&self, commit: &Commit) {
        let result = match catch_unwind(AssertUnwindSafe(|| self.wait_for_room())) {
            Ok(result) => result,
            // The panic has poisoned the log, and the tasks must get that error.
            Err(_) => self.health.check().map_err(AppendError::Poisoned),
        };
        *self.tasks.capacity_wait.lock() = None;
        commit.finish(result);
    }
}
