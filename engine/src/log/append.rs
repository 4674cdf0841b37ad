//! The first half of the append path: checks records and adds them to the open batch. `committer`
//! writes the batch.
//!
//! Most methods have a parameter `caller`. They fail if the log has dropped earlier records of that
//! caller, for example on a full disk. A call through a `Log` handle passes each error through
//! `LogShared::report_dropped`.
//!
//! While there is no space for another segment, the end of the active one is reserved for appends
//! that help to free space. `space_use` says how much an append helps. Methods without that
//! parameter append as [`SpaceUse::Takes`], which may not use the reserved end.
//!
//! A `Commit` is the result of writing one batch, which its appenders share and wait for.
//!
//! Threads: any number of appenders.

use super::caller::Caller;
use super::commit_thread::{PIPELINE_BYTES, should_wake_commit_thread};
use super::health::PoisonOnPanic;
use super::shared::LogShared;
use super::state::{State, StateGuard};
use crate::disk::WriteQueue;
use crate::format::ProducerRun;
use crate::format::stream_runs::StreamRun;
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, MutexGuard};
use crate::wal::commit::Commit;
use crate::wal::payload::Payload;
use crate::wal::space_use::SpaceUse;
use crate::wal::steps::Push;
use crate::wal::writer::{expanded_bytes, payload_bytes};
use crate::{AppendError, IoFailure, Lsn, RECORD_BYTES_MAX};

/// The lock guard that serializes calls in a log without threads. `None` in a log with threads.
pub(crate) type CallGuard<'a> = Option<MutexGuard<'a, Option<Box<dyn WriteQueue>>>>;

/// Held during an append. Fields drop in order, so on a panic the call lock is released before the
/// log is poisoned.
struct AppendGuard<'a> {
    _guard: CallGuard<'a>,
    _poison_on_panic: PoisonOnPanic<'a>,
}

impl LogShared {
    /// Appends records, and returns the LSN of the first one when they are durable.
    pub(crate) fn append<R: Payload>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        caller: Caller<'_>,
    ) -> Result<Lsn, AppendError> {
        let _guard = self.begin_append(records, runs)?;
        self.append_holding_lock(records, runs, caller)
    }

    /// Like `append`, but does not check the size of the records, and the caller must already hold
    /// the call lock.
    pub(super) fn append_holding_lock<R: Payload>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        caller: Caller<'_>,
    ) -> Result<Lsn, AppendError> {
        let (mut state, first_lsn) = self.push(records, runs, caller)?;
        let commit = Arc::clone(state.writer.open_commit());
        state.writer.add_waiter();
        self.drive_or_wait(state, &commit)?;
        Ok(first_lsn)
    }

    /// Appends records, and returns the LSN of the first one and the commit of their batch. Does
    /// not wait until they are durable, but may wait for capacity.
    pub(crate) fn submit<R: Payload>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        caller: Caller<'_>,
    ) -> Result<(Lsn, Arc<Commit>), AppendError> {
        let _guard = self.begin_append(records, runs)?;
        let (state, first_lsn) = self.push(records, runs, caller)?;
        let commit = Arc::clone(state.writer.open_commit());

        let needs_wake = should_wake_commit_thread(&state);
        self.unlock_and_notify_replication(state);
        if needs_wake {
            self.commit_waker.wake_if_sleeping();
        }
        Ok((first_lsn, commit))
    }

    /// Like `submit`, but returns `None` if it would have to wait. The caller can then wait with
    /// [`LogShared::wait_for_room`].
    pub(crate) fn try_submit<R: Payload>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        space_use: SpaceUse,
        caller: Caller<'_>,
    ) -> Result<Option<(Lsn, Arc<Commit>)>, AppendError> {
        let _guard = self.begin_append(records, runs)?;
        let Some((state, first_lsn)) = self.try_push(records, runs, space_use, caller)? else {
            return Ok(None);
        };
        let defers_writes = self.defers_writes.load(Ordering::Acquire);
        let commit = Arc::clone(state.writer.open_commit());

        let needs_wake = !defers_writes && should_wake_commit_thread(&state);
        self.unlock_and_notify_replication(state);
        if needs_wake {
            self.commit_waker.wake_if_sleeping();
        }
        Ok(Some((first_lsn, commit)))
    }

    /// Like `try_submit`, for a thread that calls [`LogShared::wait_for_append`] next. That call
    /// writes the records if no other thread does.
    pub(crate) fn try_append<R: Payload>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        space_use: SpaceUse,
        caller: Caller<'_>,
    ) -> Result<Option<(Lsn, Arc<Commit>)>, AppendError> {
        let _guard = self.begin_append(records, runs)?;
        let Some((mut state, first_lsn)) = self.try_push(records, runs, space_use, caller)? else {
            return Ok(None);
        };
        state.writer.add_waiter();
        Ok(Some((first_lsn, Arc::clone(state.writer.open_commit()))))
    }

    /// Waits until the records of [`LogShared::try_append`] are durable.
    pub(crate) fn wait_for_append(&self, commit: &Arc<Commit>) -> Result<(), AppendError> {
        let _guard = self.health.poison_on_panic();
        let _guard = self.lock_calls();
        match commit.try_result() {
            Some(result) => result,
            None => self.drive_or_wait(self.state.lock(), commit),
        }
    }

    /// Appends a buffered record, for which no caller waits. May wait for capacity.
    ///
    /// Unlike `submit`, this does not clone the commit of the batch, because threads would contend
    /// for its reference count.
    pub(crate) fn buffer(&self, record: &[u8], caller: Caller<'_>) -> Result<Lsn, AppendError> {
        let _guard = self.begin_append(&[record], &[])?;
        let (state, lsn) = self.push(&[record], &[], caller)?;
        self.mark_buffered_and_unlock(state, caller, lsn);
        Ok(lsn)
    }

    /// Like `buffer`, but returns `None` if it would have to wait.
    pub(crate) fn try_buffer(
        &self,
        record: &[u8],
        caller: Caller<'_>,
    ) -> Result<Option<Lsn>, AppendError> {
        let _guard = self.begin_append(&[record], &[])?;
        let Some((state, lsn)) = self.try_push(&[record], &[], SpaceUse::Takes, caller)? else {
            return Ok(None);
        };
        self.mark_buffered_and_unlock(state, caller, lsn);
        Ok(Some(lsn))
    }

    /// Notes that the record at `lsn`, in the open batch, is a buffered one of `caller`, and
    /// releases the lock. Wakes the commit thread if enough bytes are pending for a write.
    #[inline]
    fn mark_buffered_and_unlock(&self, mut state: StateGuard<'_>, caller: Caller<'_>, lsn: Lsn) {
        let is_first_of_batch = state.writer.mark_buffered();
        state.dropped.handle_buffered(caller, lsn, is_first_of_batch);
        let needs_wake =
            state.writer.pending_bytes() >= PIPELINE_BYTES && should_wake_commit_thread(&state);
        self.unlock_and_notify_replication(state);
        if is_first_of_batch {
            self.threads.buffered.raise();
        }
        if needs_wake {
            self.commit_waker.wake_if_sleeping();
        }
    }

    /// Releases the lock, and only then notifies the readers of the replication buffer of new
    /// writes. A woken reader needs this lock at once (REPLICATION-BUFFER-2 in
    /// `replication_buffer`).
    #[inline]
    pub(super) fn unlock_and_notify_replication(&self, state: StateGuard<'_>) {
        drop(state);
        self.replication_buffer.announce();
    }

    /// Acquires the call lock: in a log without threads, blocks until no other call uses the log.
    pub(crate) fn lock_calls(&self) -> CallGuard<'_> {
        if self.has_threads { None } else { Some(self.inline_queue.lock()) }
    }

    /// Acquires the call lock, and checks the sizes of the records. A panic while the guard exists
    /// poisons the log.
    fn begin_append<R: Payload>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
    ) -> Result<AppendGuard<'_>, AppendError> {
        self.health.check_process().map_err(AppendError::Poisoned)?;
        let poison_on_panic = self.health.poison_on_panic();
        let guard = self.lock_calls();
        self.check_sizes(records, runs)?;
        Ok(AppendGuard { _guard: guard, _poison_on_panic: poison_on_panic })
    }

    /// Checks that there are records, that none is too long, and that they fit into one batch.
    #[inline]
    pub(crate) fn check_sizes<R: Payload>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
    ) -> Result<(), AppendError> {
        if records.is_empty() {
            return Err(AppendError::Empty);
        }

        let bytes_max = self.config.record_bytes_max.min(RECORD_BYTES_MAX);
        // The planner of stream appends has checked the records in bundles.
        for record in records.iter().filter(|record| record.bundle_size().is_none()) {
            let bytes = record.length();
            if bytes > bytes_max {
                return Err(AppendError::RecordTooLarge { bytes, bytes_max });
            }
        }

        // The payload limits already allow for one run, so only additional runs count.
        let extra_run_bytes = runs.len().saturating_sub(1) * ProducerRun::BYTES;
        let bytes = expanded_bytes(records) + extra_run_bytes;
        let has_streams = runs.iter().any(|run| StreamRun::of(run).is_some());
        let bytes_max = if has_streams {
            self.config.stream_payload_bytes_max()
        } else {
            self.config.payload_bytes_max()
        };
        if bytes > bytes_max {
            return Err(AppendError::BatchTooLarge { bytes, bytes_max });
        }
        Ok(())
    }

    /// Adds records to the open batch, after waiting for capacity if necessary. Returns the lock,
    /// which is still held, and the LSN of the first record.
    fn push<R: Payload>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        caller: Caller<'_>,
    ) -> Result<(StateGuard<'_>, Lsn), AppendError> {
        let mut state = self.state.lock();
        loop {
            state.check_accepts_records(caller)?;
            if state.is_paused_by_other_thread() {
                self.state.wait_for_resume(&mut state);
                continue;
            }
            if self.must_wait_for_next_segment(&state, records, SpaceUse::Takes) {
                state = self.prepare_segment_without_lock(state)?;
                continue;
            }

            match state.writer.push(records, runs) {
                Push::Pushed(first_lsn) => return Ok((state, first_lsn)),
                Push::Full => state = self.close_full_batch(state)?,
                Push::Backlogged => {
                    self.wait_for_oldest_write(state)?;
                    state = self.state.lock();
                }
            }
        }
    }

    /// Like `push`, but returns `None` if it would have to wait.
    fn try_push<R: Payload>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        space_use: SpaceUse,
        caller: Caller<'_>,
    ) -> Result<Option<(StateGuard<'_>, Lsn)>, AppendError> {
        let mut state = self.state.lock();
        loop {
            state.check_accepts_records(caller)?;
            if state.is_paused_by_other_thread() {
                return Ok(None);
            }
            let lacks_space = self.must_wait_for_next_segment(&state, records, space_use)
                || (state.writer.is_near_quorum_limit()
                    && !state.writer.check_quorum_capacity(payload_bytes(records), space_use));
            // An append that frees much space may still go into an election segment: a short
            // segment that lets a replica start an epoch on a full disk.
            if lacks_space
                && !state.writer.roll_for_remedy(
                    payload_bytes(records),
                    space_use,
                    self.clock.now_ms(),
                )
            {
                return Ok(None);
            }

            match state.writer.push(records, runs) {
                Push::Pushed(first_lsn) => return Ok(Some((state, first_lsn))),
                Push::Full => {
                    // `close` fails only if the next segment is not prepared, and preparing would
                    // block.
                    if state.writer.close(self.clock.now_ms()).is_err() {
                        return Ok(None);
                    }
                }
                Push::Backlogged => return Ok(None),
            }
        }
    }

    /// Whether these records have to wait for the next segment, because the rest of the active
    /// segment is reserved for stream operations that free space (FULL-3 in `disk_full`).
    fn must_wait_for_next_segment<R: Payload>(
        &self,
        state: &State,
        records: &[R],
        space_use: SpaceUse,
    ) -> bool {
        // Without streams, space is reserved only in an election segment (see `try_push`). Records
        // that a truncation appends again are exempt, because they were in this segment before.
        let has_reserve = self.superblock.has_streams() || state.writer.is_in_election_segment();
        if !has_reserve || self.clock.is_restoring() {
            return false;
        }
        // Fast path: the next segment is ready, so the records need not be measured.
        if state.writer.can_roll() {
            return false;
        }
        state.writer.must_wait_for_next_segment(payload_bytes(records), space_use)
    }

    /// Whether only appends that free space are accepted, because this replica or its quorum has no
    /// space for another segment.
    pub(crate) fn has_only_reserve(&self) -> bool {
        let state = self.state.lock();
        let is_full = self.space.is_full() && !state.writer.can_roll();
        (is_full || !state.writer.quorum_can_roll()) && state.writer.has_reached_reserve()
    }

    /// Closes the open batch, or prepares the segment that it needs. May release the lock
    /// meanwhile, so the caller must check the state again.
    fn close_full_batch<'a>(
        &'a self,
        mut state: StateGuard<'a>,
    ) -> Result<StateGuard<'a>, AppendError> {
        if state.writer.close(self.clock.now_ms()).is_err() {
            return self.prepare_segment_without_lock(state);
        }
        // No thread is writing, so let the commit thread start on the batch just closed.
        if !state.has_driver() && self.has_threads {
            drop(state);
            self.commit_waker.wake_if_sleeping();
            state = self.state.lock();
        }
        Ok(state)
    }

    /// Releases the lock, prepares the next segment, and takes the lock again.
    fn prepare_segment_without_lock<'a>(
        &'a self,
        state: StateGuard<'a>,
    ) -> Result<StateGuard<'a>, AppendError> {
        drop(state);
        self.pool.prepare_segment().map_err(no_segment_error)?;
        Ok(self.state.lock())
    }
}

/// The error of an append for which no segment could be prepared.
pub(crate) fn no_segment_error(failure: IoFailure) -> AppendError {
    if failure.is_full() { AppendError::Full(failure) } else { AppendError::NoSegment(failure) }
}
