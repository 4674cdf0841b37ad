//! Waits: until records are durable, and until there is room for more. Threads block, and tasks are
//! woken. The methods of [`Log`] for async code work in any runtime, because the log's own threads
//! write and wake the tasks.
//!
//! Which thread writes meanwhile is decided in `committer`.
//!
//! Invariants
//!  A1. No task blocks its thread on the disk or on another thread that does.
//!                                       test `tasks_wait_for_room_without_blocking` in
//!                                       tests/awaited.rs
//!  A2. A loop of async calls lets other tasks run, also if each call is ready at once.
//!                                       test `loops_of_calls_yield` in tests/awaited/appending.rs
//!
//! Threads: any. In a log with threads, a thread of its own waits for all tasks that need a new
//! segment or the end of a truncation, and ends with that.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::committer::{check_refusals, check_taken, is_paused, refused};
use super::shared::{LogShared, State};
use super::{Buffered, Log, Ticket};
use crate::format::ProducerRun;
use crate::sync::{Arc, thread};
use crate::wal::commit::{Commit, Wake};
use crate::{AppendError, IoFailure, Lsn, LsnRange};

/// The end of the log, and the batch whose end makes everything before it durable.
fn last_pushed(state: &State) -> Result<(Lsn, Option<Arc<Commit>>), AppendError> {
    if let Some(poison) = &state.writer.poison {
        return Err(poison.clone());
    }
    Ok((state.writer.end_lsn(), state.writer.last_commit().map(Arc::clone)))
}

impl LogShared {
    /// Waits until everything pushed so far is durable. If buffered records were dropped, one call
    /// returns the error. With `refusals`, every caller with an older count gets it.
    pub(crate) fn sync(&self, refusals: Option<u64>) -> Result<Lsn, AppendError> {
        self.check_process().map_err(AppendError::Poisoned)?;
        let _guard = self.poison_on_panic();
        let _turn = self.take_turn();
        let state = self.lock_state();
        let (end_lsn, commit) = last_pushed(&state)?;
        let synced = commit.map_or(Ok(()), |commit| self.drive_or_wait(state, &commit));
        self.end_sync(synced, refusals)?;
        Ok(end_lsn)
    }

    fn end_sync(
        &self,
        synced: Result<(), AppendError>,
        refusals: Option<u64>,
    ) -> Result<(), AppendError> {
        let mut state = self.lock_state();
        if refusals.is_none() && synced.is_err() {
            state.given_up = None;
        }
        synced?;
        if let Some(refusals) = refusals {
            return check_refusals(&state, refusals);
        }
        state.given_up.take().map_or(Ok(()), Err)
    }

    /// Like `sync`, but in a log with threads, the commit thread writes what is pending. So a disk
    /// that does not answer delays the caller only until the deadline. Used for closing, where the
    /// hop to the commit thread does not matter.
    pub(crate) fn sync_at_close(&self) -> Result<(), AppendError> {
        self.check_process().map_err(AppendError::Poisoned)?;
        if !self.has_threads {
            return self.sync(None).map(drop);
        }
        loop {
            let pending = self.lock_state().writer.last_commit().map(Arc::clone);
            let Some(commit) = pending else { return self.sync(None).map(drop) };
            self.commit_waker.wake_sleeper();
            let ended = loop {
                match commit.wait() {
                    Wake::Ended(ended) => break ended,
                    Wake::BecomeWriter if commit.accept_write() => self.commit_waker.wake_sleeper(),
                    Wake::BecomeWriter => {}
                }
            };
            ended?;
        }
    }

    /// Waits for the commit of a ticket. In a log without threads, the waiting thread writes.
    pub(crate) fn wait(&self, commit: &Arc<Commit>) -> Result<(), AppendError> {
        self.check_process().map_err(AppendError::Poisoned)?;
        let _guard = self.poison_on_panic();
        match commit.ended() {
            Some(ended) => ended,
            None if self.has_threads => self.wait_or_write(commit),
            None => self.drive_inline(commit),
        }
    }

    /// Like [`LogShared::submit`], for a task.
    pub(super) async fn submit_in_task<R: AsRef<[u8]>>(
        self: &Arc<Self>,
        records: &[R],
        runs: &[ProducerRun],
        refusals: Option<u64>,
    ) -> Result<(Lsn, Arc<Commit>), AppendError> {
        loop {
            if let Some(submitted) = self.try_submit(records, runs, refusals)? {
                return Ok(submitted);
            }
            self.wait_for_room_in_task().await?;
        }
    }

    /// Like [`LogShared::buffer`], for a task.
    pub(super) async fn buffer_in_task(
        self: &Arc<Self>,
        record: &[u8],
        refusals: Option<u64>,
    ) -> Result<Lsn, AppendError> {
        self.yield_sometimes().await;
        loop {
            if let Some(lsn) = self.try_buffer(record, refusals)? {
                return Ok(lsn);
            }
            self.wait_for_room_in_task().await?;
        }
    }

    /// Waits for what kept [`LogShared::try_submit`] from taking records: the next segment, the
    /// disk, or a truncation.
    pub(crate) fn wait_for_room(&self) -> Result<(), AppendError> {
        self.check_process().map_err(AppendError::Poisoned)?;
        let _guard = self.poison_on_panic();
        let _turn = self.take_turn();
        let mut state = self.lock_state();
        check_taken(&state, None)?;
        if is_paused(&state) {
            while is_paused(&state) {
                state.wait(&self.resumed);
            }
            return Ok(());
        }
        if !state.writer.has_next_segment(self.config.segment_bytes) {
            drop(state);
            return self.prepare_segment().map_err(refused);
        }
        let oldest = state.writer.first_commit().map(Arc::clone);
        oldest.map_or(Ok(()), |oldest| self.drive_or_wait(state, &oldest))
    }

    /// Like [`LogShared::wait_for_room`], for a task.
    pub(super) async fn wait_for_room_in_task(self: &Arc<Self>) -> Result<(), AppendError> {
        if !self.has_threads {
            return self.wait_for_room();
        }
        self.check_process().map_err(AppendError::Poisoned)?;
        let awaited = self.oldest_in_flight()?;
        let awaited = awaited.map_or_else(|| self.wait_in_thread(), Ok)?;
        poll_fn(|context| awaited.poll(context)).await
    }

    /// The batch whose end makes room; `None` if a thread has to wait for something else.
    fn oldest_in_flight(&self) -> Result<Option<Arc<Commit>>, AppendError> {
        let state = self.lock_state();
        check_taken(&state, None)?;
        let needs_thread =
            is_paused(&state) || !state.writer.has_next_segment(self.config.segment_bytes);
        let oldest = state.writer.first_commit().filter(|_| !needs_thread).map(Arc::clone);
        drop(state);
        self.commit_waker.wake_sleeper();
        Ok(oldest)
    }

    /// Waits for room in a thread. All tasks share it.
    fn wait_in_thread(self: &Arc<Self>) -> Result<Arc<Commit>, AppendError> {
        let mut awaited = self.awaited_room.lock();
        if let Some(awaited) = &*awaited {
            return Ok(Arc::clone(awaited));
        }
        let shared = Arc::clone(self);
        let room = Arc::new(Commit::default());
        let spawned = thread::Builder::new().name("cairnlog-room".to_owned()).spawn({
            let room = Arc::clone(&room);
            move || {
                // A panic poisons the log, and the tasks must hear of it.
                let found = catch_unwind(AssertUnwindSafe(|| shared.wait_for_room()));
                let poison = |_| shared.check_health().map_err(AppendError::Poisoned);
                let found = found.unwrap_or_else(poison);
                *shared.awaited_room.lock() = None;
                room.finish(found);
            }
        });
        spawned.map_err(|error| refused(IoFailure::new("start", "a thread", error)))?;
        *awaited = Some(Arc::clone(&room));
        Ok(room)
    }
}

impl Log {
    /// Appends a record, and returns its LSN when it is durable. If the future is dropped before,
    /// the record may be stored or not.
    ///
    /// ```
    /// # use cairnlog_engine::{AppendError, Log, Lsn};
    /// async fn deposit(log: &Log, amount: u64) -> Result<Lsn, AppendError> {
    ///     log.append_async(format!("deposit {amount}")).await
    /// }
    /// ```
    ///
    /// # Errors
    /// As for [`Log::append`].
    pub async fn append_async(&self, record: impl AsRef<[u8]>) -> Result<Lsn, AppendError> {
        Ok(self.append_batch_async(&[record]).await?.start)
    }

    /// Like [`Log::append_batch`], for async code: all records are stored, or none.
    ///
    /// # Errors
    /// As for [`Log::append_batch`].
    pub async fn append_batch_async<R: AsRef<[u8]>>(
        &self,
        records: &[R],
    ) -> Result<LsnRange, AppendError> {
        let ticket = self.submit_in_order_of_polls(records).await?;
        let lsns = ticket.lsns_if_durable();
        ticket.await?;
        self.shared.yield_sometimes().await;
        Ok(lsns)
    }

    /// Submits without yielding first, so that appends that one task polls in turn keep their
    /// order while the log has room. The caller yields later.
    pub(crate) async fn submit_in_order_of_polls<R: AsRef<[u8]>>(
        &self,
        records: &[R],
    ) -> Result<Ticket, AppendError> {
        let submitted = self.shared.submit_in_task(records, &[], None).await?;
        Ok(Ticket::new(&self.shared, submitted, records.len()))
    }

    /// Like [`Log::submit_batch`], for async code: waits only for room, and returns a ticket that
    /// can be awaited. For several appends in flight from one task. If the future is dropped,
    /// nothing is stored.
    ///
    /// # Errors
    /// As for [`Log::submit_batch`].
    pub async fn submit_batch_async<R: AsRef<[u8]>>(
        &self,
        records: &[R],
    ) -> Result<Ticket, AppendError> {
        self.shared.yield_sometimes().await;
        self.submit_in_order_of_polls(records).await
    }

    /// Like [`Log::append_buffered`], for async code: waits for room without blocking the thread.
    /// If the future is dropped, nothing is stored.
    ///
    /// # Errors
    /// As for [`Log::append_buffered`].
    pub async fn append_buffered_async(
        &self,
        record: impl AsRef<[u8]>,
    ) -> Result<Buffered, AppendError> {
        self.shared.buffer_in_task(record.as_ref(), None).await.map(Buffered)
    }

    /// Makes all appended records durable; see [`Log::sync`].
    ///
    /// ```
    /// # use cairnlog_engine::{AppendError, Log};
    /// async fn count_views(log: &Log) -> Result<(), AppendError> {
    ///     for _ in 0..1000 {
    ///         log.append_buffered_async(b"one more view").await?;
    ///     }
    ///     log.sync_async().await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// As for [`Log::sync`].
    pub async fn sync_async(&self) -> Result<Lsn, AppendError> {
        let shared = &self.shared;
        shared.check_process().map_err(AppendError::Poisoned)?;
        shared.yield_sometimes().await;
        if !shared.has_threads {
            return shared.sync(None);
        }
        let (end_lsn, commit) = last_pushed(&shared.lock_state())?;
        let mut synced = Ok(());
        if let Some(commit) = commit {
            // The commit thread writes.
            shared.commit_waker.wake_sleeper();
            synced = poll_fn(|context| commit.poll(context)).await;
        }
        shared.end_sync(synced, None)?;
        Ok(end_lsn)
    }

    /// Waits until the log accepts records again; see [`Log::wait_for_room`].
    ///
    /// # Errors
    /// As for [`Log::wait_for_room`].
    pub async fn wait_for_room_async(&self) -> Result<(), AppendError> {
        self.shared.yield_sometimes().await;
        self.shared.wait_for_room_in_task().await
    }
}
