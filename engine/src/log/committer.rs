//! The append path: which thread writes a batch, and which threads it wakes.
//!
//! One thread at a time, the driver, hands writes to the disk:
//!  - A thread that appends while no other thread drives writes its batch itself: a lone append
//!    needs no second thread. Meanwhile the next batch fills. When the write is durable, the driver
//!    stops, and a thread that waits for the next batch drives on.
//!  - The commit thread writes batches that only tickets or buffered records wait for. It keeps
//!    several writes in flight.
//!
//! Invariants
//!  M1. At most one thread drives.
//!      asserted in `start_driving`
//!  M2. When the driver stops, nothing is pending, or a waiting thread was asked to write, or the
//!      commit thread was woken. While writes are deferred, `start_write` wakes the commit thread.
//!      `stop_driving`
//!  M3. Commits are finished outside the lock, after the published `durable_lsn` covers them, and
//!      before any wait for the disk. Queueing the next write comes first: waking many threads
//!      takes time, in which the disk would be idle.
//!      test `a_durable_record_does_not_wait_for_the_next_segment` in tests/io_faults
//! The model checker tests all of them in many interleavings: see `interleavings`.
//!
//! Threads: any number of appenders, one commit thread.

use std::time::Duration;

use super::commit_thread::awaits_commit_thread;
use super::shared::{LogShared, State, StateGuard, WritingThread};
use crate::disk::{Completion, WriteQueue};
use crate::format::stream_runs::{StreamRun, space_use};
use crate::format::{BatchHeader, ProducerRun};
use crate::segment::{Extent, Index, Segment};
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, Instant, MutexGuard, thread};
use crate::wal::commit::{Commit, FinishedCommits, Wake};
use crate::wal::replication_buffer::LogEvent;
use crate::wal::steps::{Content, Poll, Push, Refused};
use crate::wal::tail_cache::CachedBatch;
use crate::wal::writer::{Placed, payload_bytes};
use crate::{AppendError, IoFailure, Lsn, RECORD_BYTES_MAX};

/// Gathering waits for at most this many threads. A larger group is faster in two halves: one is
/// written while the other runs.
const GATHER_WAITERS_MAX: u32 = 32;
/// Pause before a write that found the disk full is repeated.
pub(super) const FULL_PAUSE: Duration = Duration::from_millis(100);
/// Longest time spent gathering.
const GATHER_MAX: Duration = Duration::from_micros(40);

impl LogShared {
    /// Appends records and returns when they are durable.
    pub(crate) fn append<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
    ) -> Result<Lsn, AppendError> {
        let _turn = self.begin(records, runs)?;
        self.append_in_turn(records, runs)
    }

    /// Like `append`, but does not check the size of the records, and the caller has the turn.
    pub(super) fn append_in_turn<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
    ) -> Result<Lsn, AppendError> {
        let (mut state, first) = self.push(records, runs, None)?;
        let commit = Arc::clone(state.writer.open_commit());
        state.writer.add_waiter();
        self.drive_or_wait(state, &commit)?;
        Ok(first)
    }

    /// Appends records without waiting until they are durable; may wait for room. With `refusals`,
    /// only if no more records were refused since that count.
    pub(crate) fn submit<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        refusals: Option<u64>,
    ) -> Result<(Lsn, Arc<Commit>), AppendError> {
        let _turn = self.begin(records, runs)?;
        let (state, first) = self.push(records, runs, refusals)?;
        Ok((first, self.leave_pushed(state, true)))
    }

    /// Like `submit`, but returns `None` if it would have to wait; see
    /// [`LogShared::wait_for_room`].
    pub(crate) fn try_submit<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        refusals: Option<u64>,
    ) -> Result<Option<(Lsn, Arc<Commit>)>, AppendError> {
        let _turn = self.begin(records, runs)?;
        let Some((state, first)) = self.try_push(records, runs, refusals)? else { return Ok(None) };
        let starts_write = !self.defers_writes.load(Ordering::Acquire);
        Ok(Some((first, self.leave_pushed(state, starts_write))))
    }

    /// Like `try_submit`, for a thread that calls [`LogShared::end_append`] next, and writes the
    /// records there if no other thread does.
    pub(crate) fn try_append<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        refusals: Option<u64>,
    ) -> Result<Option<(Lsn, Arc<Commit>)>, AppendError> {
        let _turn = self.begin(records, runs)?;
        let Some((mut state, first)) = self.try_push(records, runs, refusals)? else {
            return Ok(None);
        };
        state.writer.add_waiter();
        Ok(Some((first, Arc::clone(state.writer.open_commit()))))
    }

    /// Waits until records of [`LogShared::try_append`] are durable.
    pub(crate) fn end_append(&self, commit: &Arc<Commit>) -> Result<(), AppendError> {
        let _guard = self.poison_on_panic();
        let _turn = self.take_turn();
        match commit.ended() {
            Some(ended) => ended,
            None => self.drive_or_wait(self.lock_state(), commit),
        }
    }

    /// Adds records to the open batch; `None` if that would have to wait.
    pub(super) fn try_push<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        refusals: Option<u64>,
    ) -> Result<Option<(StateGuard<'_>, Lsn)>, AppendError> {
        let mut state = self.lock_state();
        loop {
            check_taken(&state, refusals)?;
            if is_paused(&state) || self.lacks_segment_for(&state, records, runs) {
                return Ok(None);
            }
            match state.writer.push(records, runs) {
                Push::Pushed(first) => return Ok(Some((state, first))),
                Push::Full if state.writer.close(self.now_ms()).is_ok() => {}
                Push::Full | Push::Backlogged => return Ok(None),
            }
        }
    }

    /// Leaves records that were just pushed to the thread that writes. Wakes it only with
    /// `starts_write`.
    fn leave_pushed(&self, state: StateGuard<'_>, starts_write: bool) -> Arc<Commit> {
        let commit = Arc::clone(state.writer.open_commit());
        let waits = starts_write && awaits_commit_thread(&state);
        drop(state);
        self.replication_buffer.announce();
        if waits {
            self.commit_waker.wake_sleeper();
        }
        commit
    }

    /// In a log without threads, one call at a time proceeds.
    pub(crate) fn take_turn(&self) -> Option<MutexGuard<'_, Option<Box<dyn WriteQueue>>>> {
        (!self.has_threads).then(|| self.inline_queue.lock())
    }

    /// Takes the turn, and checks the records. A panic until the end of the turn poisons the log.
    pub(super) fn begin<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
    ) -> Result<impl Sized + use<'_, R>, AppendError> {
        self.check_process().map_err(AppendError::Poisoned)?;
        let guard = self.poison_on_panic();
        let turn = self.take_turn();
        if records.is_empty() {
            return Err(AppendError::Empty);
        }
        let bytes_max = self.config.record_bytes_max.min(RECORD_BYTES_MAX);
        for record in records {
            let bytes = record.as_ref().len();
            if bytes > bytes_max {
                return Err(AppendError::RecordTooLarge { bytes, bytes_max });
            }
        }
        // Every segment has room for one run.
        let more_runs = runs.len().saturating_sub(1) * ProducerRun::BYTES;
        let bytes = payload_bytes(records) + more_runs;
        let bytes_max = match runs.iter().any(|run| StreamRun::of(run).is_some()) {
            true => self.config.stream_payload_bytes_max(),
            false => self.config.payload_bytes_max(),
        };
        if bytes > bytes_max {
            return Err(AppendError::BatchTooLarge { bytes, bytes_max });
        }
        Ok((turn, guard))
    }

    /// Whether these records have to wait for the next segment: the rest of this one is left to
    /// operations on streams that lead to free space.
    fn lacks_segment_for<R: AsRef<[u8]>>(
        &self,
        state: &State,
        records: &[R],
        runs: &[ProducerRun],
    ) -> bool {
        self.has_streams()
            // Records that a truncation keeps fitted here before.
            && self.restored_ms.load(Ordering::Relaxed) == 0
            // Spares the usual append the look at its records.
            && !state.writer.has_next_segment(self.config.segment_bytes)
            && state.writer.lacks_segment_for(payload_bytes(records), space_use(records, runs))
    }

    /// Adds records to the open batch, and waits until there is room.
    pub(super) fn push<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
        refusals: Option<u64>,
    ) -> Result<(StateGuard<'_>, Lsn), AppendError> {
        let mut state = self.lock_state();
        loop {
            check_taken(&state, refusals)?;
            if is_paused(&state) {
                state.wait(&self.resumed);
                continue;
            }
            if self.lacks_segment_for(&state, records, runs) {
                drop(state);
                self.prepare_segment().map_err(refused)?;
                state = self.lock_state();
                continue;
            }
            state = match state.writer.push(records, runs) {
                Push::Pushed(first) => return Ok((state, first)),
                Push::Full => self.close_full(state)?,
                Push::Backlogged => {
                    self.make_room(state)?;
                    self.lock_state()
                }
            };
        }
    }

    /// Waits for the oldest write, whose end makes room for others.
    pub(crate) fn make_room(&self, state: StateGuard<'_>) -> Result<(), AppendError> {
        match state.writer.first_commit().map(Arc::clone) {
            Some(oldest) => self.drive_or_wait(state, &oldest),
            None => {
                self.drive_once(state);
                Ok(())
            }
        }
    }

    fn close_full<'a>(&'a self, mut state: StateGuard<'a>) -> Result<StateGuard<'a>, AppendError> {
        if state.writer.close(self.now_ms()).is_ok() {
            let is_idle = state.driver == WritingThread::None;
            if is_idle && self.has_threads {
                drop(state);
                self.commit_waker.wake_sleeper();
                state = self.lock_state();
            }
            return Ok(state);
        }
        drop(state);
        self.prepare_segment().map_err(refused)?;
        Ok(self.lock_state())
    }

    /// Drives until `commit` ends, or waits if another thread drives.
    pub(crate) fn drive_or_wait<'a>(
        &'a self,
        state: StateGuard<'a>,
        commit: &Arc<Commit>,
    ) -> Result<(), AppendError> {
        if state.driver == WritingThread::None {
            self.drive(state, commit);
        } else {
            drop(state);
            self.replication_buffer.announce();
        }
        self.wait_or_write(commit)
    }

    /// Waits for a commit, and drives if asked to.
    pub(super) fn wait_or_write(&self, commit: &Arc<Commit>) -> Result<(), AppendError> {
        loop {
            match commit.wait() {
                Wake::Ended(ended) => return ended,
                Wake::BecomeWriter if !commit.accept_write() => {}
                Wake::BecomeWriter => {
                    let state = self.lock_state();
                    if state.driver == WritingThread::None && commit.ended().is_none() {
                        self.drive(state, commit);
                    }
                }
            }
        }
    }

    /// Hands writes to the disk in this thread until `commit` has ended.
    fn drive<'a>(&'a self, mut state: StateGuard<'a>, commit: &Arc<Commit>) {
        self.start_driving(&mut state, WritingThread::Appender);
        state = self.gather(state);
        let mut ended = FinishedCommits::new(&self.replication_buffer);
        while commit.ended().is_none() && !ended.has(commit) {
            let (next, progressed) = self.step(state, &mut ended);
            state = next;
            if !progressed {
                break;
            }
        }
        self.stop_driving(state, ended);
    }

    /// Makes one write, to get room in the queue when there is no commit to wait for. If another
    /// thread drives, only lets it run.
    fn drive_once<'a>(&'a self, mut state: StateGuard<'a>) {
        if state.driver == WritingThread::None {
            self.start_driving(&mut state, WritingThread::Appender);
            let mut ended = FinishedCommits::new(&self.replication_buffer);
            let (state, _) = self.step(state, &mut ended);
            self.stop_driving(state, ended);
        } else {
            drop(state);
            thread::yield_now();
        }
    }

    /// Makes one write or prepares one segment. Returns false if there was nothing to do.
    fn step<'a>(
        &'a self,
        mut state: StateGuard<'a>,
        ended: &mut FinishedCommits<'_>,
    ) -> (StateGuard<'a>, bool) {
        match state.writer.poll_write(self.now_ms()) {
            Poll::Write(write) => {
                let is_repeated = state.writer.lacks_room();
                drop(state);
                self.replication_buffer.announce();
                ended.finish();
                if is_repeated {
                    self.disk.pause(FULL_PAUSE);
                }
                let start = Instant::now();
                self.note_answer();
                let result = write.file.write_durable_at(&write.bytes, write.offset);
                self.note_answer();
                let took = start.elapsed();
                let mut state = self.lock_state();
                state.last_write = took;
                self.complete(&mut state, Completion { id: write.id, result }, ended);
                (state, true)
            }
            Poll::NeedSegment => (self.prepare_or_refuse(state, ended), true),
            Poll::Nothing => (state, false),
        }
    }

    /// Prepares a segment. If that fails, the records of the open batch are refused: they were
    /// never in the log.
    pub(super) fn prepare_or_refuse<'a>(
        &'a self,
        state: StateGuard<'a>,
        ended: &mut FinishedCommits<'_>,
    ) -> StateGuard<'a> {
        drop(state);
        ended.finish();
        self.note_answer();
        let prepared = self.prepare_segment();
        let mut state = self.lock_state();
        if let Err(failure) = prepared
            && let Some((commit, has_unheard)) = state.writer.give_up_open()
        {
            let refused = Refused { error: refused(failure), commits: vec![commit], has_unheard };
            note_refused(&mut state, refused, ended);
        }
        state
    }

    /// Waits briefly for threads that are about to append again, so that they join this batch.
    /// Waits for `commit_delay_us` if that is set. Otherwise waits at most `GATHER_MAX`, and at
    /// most half as long as the last write took.
    fn gather<'a>(&'a self, mut state: StateGuard<'a>) -> StateGuard<'a> {
        if self.config.commit_delay_us > 0 {
            drop(state);
            thread::sleep(Duration::from_micros(u64::from(self.config.commit_delay_us)));
            return self.lock_state();
        }
        let expected = state.expected_waiters;
        if !self.has_threads || expected > GATHER_WAITERS_MAX {
            return state;
        }
        let deadline = Instant::now() + GATHER_MAX.min(state.last_write / 2);
        while state.writer.open_waiters() < expected && Instant::now() < deadline {
            drop(state);
            thread::yield_now();
            state = self.lock_state();
        }
        state
    }

    /// Takes a completed write: publishes what is durable now and collects the commits that ended.
    pub(super) fn complete(
        &self,
        state: &mut State,
        completion: Completion,
        ended: &mut FinishedCommits<'_>,
    ) {
        let mut durable = std::mem::take(&mut state.durable);
        let failed = state.writer.handle_completion(completion.id, completion.result, &mut durable);
        if let Some(poison) = &state.writer.poison {
            for commit in failed {
                ended.add(commit, Err(poison.clone()));
            }
            ended.wake(self.progress.notify());
            ended.tell(LogEvent::Failed);
        }
        if let Some(refused) = state.writer.take_refused() {
            note_refused(state, refused, ended);
        }
        self.counters.lock().writes += 1;
        let advanced = !durable.is_empty();
        let mut waiters = 0;
        for mut durable in durable.drain(..) {
            waiters += durable.waiters;
            // Collect the commit first, so that it is finished even if the rest panics.
            if let Some(commit) = durable.commit.take() {
                ended.add(commit, Ok(()));
            }
            self.publish(&durable);
        }
        state.durable = durable;
        if advanced {
            state.expected_waiters = waiters + state.writer.open_waiters();
            ended.wake(self.progress.advance(state.writer.durable.lsn));
            ended.tell(LogEvent::Settled);
            self.threads.background.raise();
        }
    }

    fn publish(&self, durable: &Placed) {
        match &durable.content {
            Content::Segment(header, file) => {
                let extent = Extent::empty(header);
                let header = header.clone();
                let file = Arc::clone(file);
                self.segments.add(Segment::unsealed(header, file, extent, Index::default()));
                self.threads.segment_begun.raise();
            }
            Content::Batch(batch) => self.publish_batch(durable.end.segment, batch),
            Content::Raw(batches) => {
                for batch in batches {
                    self.publish_batch(durable.end.segment, batch);
                }
            }
        }
    }

    fn publish_batch(&self, segment: u64, batch: &CachedBatch) {
        let header = BatchHeader::decode(&batch.bytes).expect("the writer looked at it");
        self.segments.get(segment).expect("its header is durable").note(&header);
        let mut counters = self.counters.lock();
        counters.batches += 1;
        counters.records += u64::from(header.record_count);
        counters.batch_bytes += u64::from(header.length);
        drop(counters);
        if header.record_count > 0 {
            self.tail_cache.push(batch.clone());
        } else {
            self.epochs.lock().note(&header, &batch.bytes);
        }
        if header.lost.is_some() {
            // The next batches do not continue those in the cache.
            self.tail_cache.truncate(Lsn::NONE);
        }
    }

    pub(super) fn start_driving(&self, state: &mut State, driver: WritingThread) {
        assert_eq!(state.driver, WritingThread::None, "one thread drives");
        // The disk may have been idle for a long time.
        self.note_answer();
        state.driver = driver;
    }

    /// Lets another thread drive on (M2), then wakes the threads whose batches ended.
    fn stop_driving(&self, mut state: StateGuard<'_>, mut ended: FinishedCommits<'_>) {
        assert_ne!(state.driver, WritingThread::None, "only the driver stops");
        state.driver = WritingThread::None;
        let pending = state.writer.has_pending();
        let leader = state.writer.pending_leader().map(Arc::clone);
        drop(state);
        // Start the next write first: waking many threads takes time.
        match leader {
            Some(leader) => leader.ask_to_write(),
            None if pending => self.commit_waker.wake_sleeper(),
            None => {}
        }
        ended.finish();
        if !self.has_threads {
            self.run_maintenance();
        }
    }

    /// Poisons the log from outside the write path.
    pub(crate) fn fail(&self, failure: IoFailure) {
        let mut state = self.lock_state();
        let failed = state.writer.handle_failure(failure);
        let Some(poison) = state.writer.poison.clone() else { return };
        drop(state);
        for commit in failed {
            commit.finish(Err(poison.clone()));
        }
        self.progress.let_readers_go_on();
        self.progress.notify();
        self.replication_buffer.tell(LogEvent::Failed);
    }
}

/// Ends the commits of records that left the log again.
fn note_refused(state: &mut State, refused: Refused, ended: &mut FinishedCommits<'_>) {
    let Refused { error, commits, has_unheard } = refused;
    if has_unheard {
        state.given_up = Some(error.clone());
    }
    state.refusals += 1;
    state.refused_lsn = state.refused_lsn.min(state.writer.end_lsn());
    state.refused = Some(error.clone());
    for commit in commits {
        ended.add(commit, Err(error.clone()));
    }
}

/// Checks that the log is open and has not failed.
pub(crate) fn check_open(state: &State) -> Result<(), AppendError> {
    if state.closed {
        return Err(AppendError::Closed);
    }
    state.writer.poison.clone().map_or(Ok(()), Err)
}

/// Checks that the log takes records. With `refusals`, also that no more records were refused since
/// that count.
pub(super) fn check_taken(state: &State, refusals: Option<u64>) -> Result<(), AppendError> {
    check_open(state)?;
    if !state.writer.leads() {
        return Err(AppendError::NotLeading);
    }
    if let Some(full) = state.writer.no_room() {
        return Err(full);
    }
    refusals.map_or(Ok(()), |refusals| check_refusals(state, refusals))
}

/// Checks that no more records were refused since this count.
pub(super) fn check_refusals(state: &State, refusals: u64) -> Result<(), AppendError> {
    if refusals == state.refusals {
        return Ok(());
    }
    Err(state.refused.clone().expect("counted with its reason"))
}

/// Whether another thread pauses all appends.
pub(crate) fn is_paused(state: &State) -> bool {
    state.paused_by.is_some_and(|paused_by| paused_by != thread::current().id())
}

pub(crate) fn refused(failure: IoFailure) -> AppendError {
    if failure.is_full() { AppendError::Full(failure) } else { AppendError::NoSegment(failure) }
}

#[cfg(all(test, not(shuttle)))]
mod tests;
