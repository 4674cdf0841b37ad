//! The second half of the append path: decides which thread writes a batch, and wakes the threads
//! that wait for the batch.
//!
//! A `Commit` is the outcome of one batch on this disk, for which its appenders wait. It is
//! unrelated to the commit of a record by a quorum.
//!
//! One thread at a time, the driver of the writer, hands writes to the disk:
//!  - If there is no driver, an appending thread writes its own batch, so a lone append needs no
//!    second thread. Meanwhile the next batch fills. When the write is durable, the driver stops,
//!    and a thread that waits for the next batch takes over.
//!  - The commit thread writes the batches of non-blocking appends (tickets and buffered records).
//!    It keeps several writes in flight.
//!
//! Invariants
//!  COMMITTER-1. At most one thread drives. Asserted in `start_driving`.
//!  COMMITTER-2. When the driver stops, nothing is pending, or a waiting thread was asked to write,
//!      or the commit thread was woken (`stop_driving`). While writes are deferred,
//!      `Replica::start_write` wakes the commit thread.
//!  COMMITTER-3. The waiters of a batch are notified outside the lock, after the published
//!               `durable_lsn` covers the batch, and before the driver blocks on the disk. Queueing
//!               the next write comes first: waking many threads takes time, in which the disk
//!               would be idle. Test:
//!      `a_durable_record_does_not_wait_for_the_next_segment`.
//!
//! The model checker in `interleavings` tests all three invariants.
//!
//! Threads: any number of appenders, one commit thread.

use std::time::Duration;

use super::append::no_segment_error;
use super::shared::LogShared;
use super::state::{Driver, State, StateGuard};
use crate::disk::{Completion, Write};
use crate::format::BatchHeader;
use crate::segment::{Extent, Index, Segment};
use crate::sync::{Arc, Instant, thread};
use crate::wal::commit::{Commit, Wake};
use crate::wal::finished_commits::FinishedCommits;
use crate::wal::replication_buffer::LogEvent;
use crate::wal::steps::{Content, Poll};
use crate::wal::tail_cache::CachedBatch;
use crate::wal::writer::AssignedWrite;
use crate::{AppendError, Lsn};

/// The driver waits for other threads to join its batch only if it expects at most this many
/// threads. With more, it is faster not to wait: the threads then form two groups, and the batch of
/// one group is written while the threads of the other group run.
const GATHER_WAITERS_MAX: u32 = 32;
/// The longest time that a driver waits for other threads to join its batch.
const GATHER_TIME_MAX: Duration = Duration::from_micros(40);
/// Delay before retrying a write that failed because the disk was full.
pub(super) const DISK_FULL_PAUSE: Duration = Duration::from_millis(100);

/// Result of [`LogShared::step`].
struct Step<'a> {
    state: StateGuard<'a>,
    /// False if there was nothing to do.
    made_progress: bool,
}

impl LogShared {
    /// Waits until the oldest write completes, which frees capacity for new records.
    pub(crate) fn wait_for_oldest_write(&self, state: StateGuard<'_>) -> Result<(), AppendError> {
        match state.writer.first_commit().map(Arc::clone) {
            Some(oldest) => self.drive_or_wait(state, &oldest),
            None => {
                self.drive_once(state);
                Ok(())
            }
        }
    }

    /// Blocks until `commit` has a result. This thread becomes the driver if there is none.
    pub(crate) fn drive_or_wait<'a>(
        &'a self,
        state: StateGuard<'a>,
        commit: &Arc<Commit>,
    ) -> Result<(), AppendError> {
        if state.has_driver() {
            let has_many_waiters = state.expected_waiters > GATHER_WAITERS_MAX;
            self.unlock_and_notify_replication(state);
            if has_many_waiters {
                self.yield_to_other_appenders(commit);
            }
        } else {
            self.drive(state, commit);
        }
        self.wait_or_become_driver(commit)
    }

    /// Waits for a commit, and drives if the previous driver asks this thread to take over.
    pub(super) fn wait_or_become_driver(&self, commit: &Arc<Commit>) -> Result<(), AppendError> {
        loop {
            match commit.wait() {
                Wake::Ended(result) => return result,
                Wake::BecomeWriter => {
                    // If another waiter has claimed the request, this thread keeps waiting.
                    if !commit.claim_write_request() {
                        continue;
                    }
                    let state = self.state.lock();
                    if !state.has_driver() && commit.try_result().is_none() {
                        self.drive(state, commit);
                    }
                }
            }
        }
    }

    /// Acts as the driver: performs writes in this thread until `commit` has a result.
    fn drive<'a>(&'a self, mut state: StateGuard<'a>, commit: &Arc<Commit>) {
        self.start_driving(&mut state, Driver::Appender);
        state = self.wait_for_more_appenders(state);

        let mut finished = FinishedCommits::new(&self.replication_buffer, &*self.disk);
        while commit.try_result().is_none() && !finished.contains(commit) {
            let step = self.step(state, &mut finished);
            state = step.state;
            if !step.made_progress {
                break;
            }
        }
        self.stop_driving(state, finished);
    }

    /// Performs one write, to shorten the queue when there is no commit to wait for. If another
    /// thread drives, this only yields to that thread.
    pub(super) fn drive_once<'a>(&'a self, mut state: StateGuard<'a>) {
        if state.has_driver() {
            drop(state);
            thread::yield_now();
            return;
        }

        self.start_driving(&mut state, Driver::Appender);
        let mut finished = FinishedCommits::new(&self.replication_buffer, &*self.disk);
        let step = self.step(state, &mut finished);
        self.stop_driving(step.state, finished);
    }

    /// Performs one write or prepares one segment. The lock is released meanwhile.
    fn step<'a>(
        &'a self,
        mut state: StateGuard<'a>,
        finished: &mut FinishedCommits<'_>,
    ) -> Step<'a> {
        let state = match state.writer.poll_write(self.clock.now_ms()) {
            Poll::Write(write) => self.write_and_complete(state, &write, finished),
            Poll::NeedSegment => self.prepare_segment_or_fail_appends(state, finished),
            Poll::AwaitZeros => self.wait_for_zeros(state, finished),
            Poll::Nothing => return Step { state, made_progress: false },
        };
        Step { state, made_progress: true }
    }

    /// Makes a write durable in this thread, without the lock, and passes the result to the writer.
    fn write_and_complete<'a>(
        &'a self,
        state: StateGuard<'a>,
        write: &Write,
        finished: &mut FinishedCommits<'_>,
    ) -> StateGuard<'a> {
        let is_retry = state.writer.is_blocked_by_full_disk();
        self.unlock_and_notify_replication(state);
        finished.notify_waiters();
        if is_retry {
            self.disk.pause(DISK_FULL_PAUSE);
        }

        let start = Instant::now();
        self.health.reset_append_stall_timer();
        let result = write.file.write_durable_at(&write.bytes, write.offset);
        self.health.reset_append_stall_timer();
        let duration = start.elapsed();

        let mut state = self.state.lock();
        state.last_write_duration = duration;
        self.complete(&mut state, Completion { id: write.id, result }, finished);
        state
    }

    /// Prepares the next segment. If that fails, the records of the open batch are refused, which
    /// is safe because they were never assigned a position in a segment.
    pub(super) fn prepare_segment_or_fail_appends<'a>(
        &'a self,
        state: StateGuard<'a>,
        finished: &mut FinishedCommits<'_>,
    ) -> StateGuard<'a> {
        drop(state);
        finished.notify_waiters();
        self.health.reset_append_stall_timer();
        let prepared = self.pool.prepare_segment();

        let mut state = self.state.lock();
        if let Err(failure) = prepared
            && let Some(batch) = state.writer.discard_open()
        {
            state.record_refusal(batch.refuse(no_segment_error(failure)), finished);
        }
        state
    }

    /// Waits until maintenance has finished writing zeros where the next write goes
    /// (`wal::writer::prewrite`), or the log has failed. May return earlier, so the caller must
    /// poll the writer again.
    pub(super) fn wait_for_zeros<'a>(
        &'a self,
        state: StateGuard<'a>,
        finished: &mut FinishedCommits<'_>,
    ) -> StateGuard<'a> {
        self.unlock_and_notify_replication(state);
        finished.notify_waiters();

        let mut state = self.state.lock();
        if state.writer.awaits_zeros() {
            self.state.wait_for_resume(&mut state);
        }
        state
    }

    /// Waits briefly for threads that are about to append again, so that they join this batch.
    /// Waits for `commit_delay_us` if that is set. Otherwise waits at most `GATHER_TIME_MAX`, and
    /// at most half as long as the last write took.
    fn wait_for_more_appenders<'a>(&'a self, mut state: StateGuard<'a>) -> StateGuard<'a> {
        if self.config.commit_delay_us > 0 {
            drop(state);
            thread::sleep(Duration::from_micros(u64::from(self.config.commit_delay_us)));
            return self.state.lock();
        }

        let expected = state.expected_waiters;
        if !self.has_threads || expected > GATHER_WAITERS_MAX {
            return state;
        }
        let deadline = Instant::now() + GATHER_TIME_MAX.min(state.last_write_duration / 2);
        while state.writer.open_waiters() < expected && Instant::now() < deadline {
            drop(state);
            thread::yield_now();
            state = self.state.lock();
        }
        state
    }

    /// Handles a completed write: publishes the records that are now durable, and adds the commits
    /// that have a result to `finished`.
    pub(super) fn complete(
        &self,
        state: &mut State,
        completion: Completion,
        finished: &mut FinishedCommits<'_>,
    ) {
        // Take the reusable vector out of the state. It is put back below, so that this path does
        // not allocate.
        let mut durable_writes = std::mem::take(&mut state.durable_writes);
        let Completion { id, result } = completion;
        let was_poisoned = state.writer.is_poisoned();
        let failed_commits = state.writer.handle_completion(id, result, &mut durable_writes);
        if let Some(poison) = state.writer.poison() {
            if !was_poisoned {
                finished.add_failure(poison.clone());
            }
            for commit in failed_commits {
                finished.add(commit, Err(poison.clone()));
            }
            finished.add_wakers(self.reads.progress().notify());
            finished.set_event(LogEvent::Failed);
        }
        if let Some(refused) = state.writer.take_refused() {
            state.record_refusal(refused, finished);
        }
        self.counters.lock().writes += 1;

        let has_advanced = !durable_writes.is_empty();
        let mut waiters = 0;
        for mut write in durable_writes.drain(..) {
            waiters += write.waiters;
            // Collect the commit first, so that it is finished even if `publish` panics.
            if let Some(commit) = write.commit.take() {
                finished.add(commit, Ok(()));
            }
            self.publish(&write);
        }
        state.durable_writes = durable_writes;

        if has_advanced {
            state.expected_waiters = waiters + state.writer.open_waiters();
            state.dropped.handle_durable(state.writer.durable_end().lsn);
            finished.add_wakers(self.reads.progress().advance(state.writer.durable_end().lsn));
            finished.set_event(LogEvent::Settled);
            self.threads.background.wake();
            if state.writer.take_zeros_due() {
                self.threads.round_due.raise();
            }
        }
    }

    /// Makes a durable write visible to readers.
    fn publish(&self, write: &AssignedWrite) {
        match &write.content {
            Content::Segment(header, file) => {
                let extent = Extent::empty(header);
                let segment =
                    Segment::unsealed(header.clone(), Arc::clone(file), extent, Index::default());
                self.reads.segments().add(segment);
            }
            Content::Batch(batch) => self.publish_batch(write.end.segment, batch),
            Content::Raw(batches) => {
                for batch in batches {
                    self.publish_batch(write.end.segment, batch);
                }
            }
        }
    }

    /// Adds a durable batch to its segment and to the statistics, and to the tail cache if it has
    /// records.
    fn publish_batch(&self, segment: u64, batch: &CachedBatch) {
        let header = BatchHeader::decode(&batch.bytes).expect("the writer has checked the batch");
        self.reads
            .segments()
            .get(segment)
            .expect("a segment is published before its batches")
            .note(&header);
        if header.offset == u64::from(self.config.block_bytes) {
            // A new segment makes work for maintenance. Its syncs would have delayed this first
            // batch, which has already waited for the header.
            self.threads.round_due.raise();
        }

        let mut counters = self.counters.lock();
        counters.batches += 1;
        counters.records += u64::from(header.record_count);
        counters.batch_bytes += u64::from(header.length);
        drop(counters);

        if header.record_count > 0 {
            self.reads.tail_cache().push(batch.clone());
        } else {
            // A batch without records may start an epoch.
            self.epochs.lock().note(&header, &batch.bytes);
        }
        if header.lost.is_some() {
            // Lost or removed records are a gap in the LSNs. The cache must be contiguous.
            self.reads.tail_cache().truncate(Lsn::NONE);
        }
    }

    pub(super) fn start_driving(&self, state: &mut State, driver: Driver) {
        assert_eq!(state.driver, Driver::None, "one thread drives");
        // The disk may have been idle for a long time, which must not count as a stall.
        self.health.reset_append_stall_timer();
        state.driver = driver;
    }

    /// Lets another thread take over (COMMITTER-2), then wakes the threads whose batches have a
    /// result.
    fn stop_driving(&self, mut state: StateGuard<'_>, mut finished: FinishedCommits<'_>) {
        assert_ne!(state.driver, Driver::None, "only the driver stops");
        state.driver = Driver::None;
        let has_pending = state.writer.has_pending();
        let next_commit = state.writer.next_commit_with_waiters().map(Arc::clone);
        drop(state);

        // Start the next write first: waking many threads takes time.
        match next_commit {
            Some(next_commit) => next_commit.request_write(),
            None if has_pending => self.commit_waker.wake_if_sleeping(),
            None => {}
        }

        finished.notify_waiters();
        if !self.has_threads {
            self.run_maintenance();
        }
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests;
