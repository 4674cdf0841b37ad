//! Group commit: turns records into batches, batches into writes, and completed writes into durable
//! LSNs.
//!
//! A state machine without I/O or clock: [`Writer::poll_write`] returns the next write,
//! [`Writer::handle_completion`] accepts its result, and [`Writer::handle_prepared`] accepts a new
//! segment. Files are opaque handles, and time is an argument.
//!
//! A record is first in the *open batch* (`open_batch`). Closing the batch assigns its position in
//! a segment (`assign`) and makes it a *ready* write. Open and ready batches are *pending*. A write
//! is then *in flight* until it and all earlier writes have completed. A follower adds ready writes
//! directly (`replicated`). `disk_full` handles writes that fail because the disk is full.
//! `election` keeps space for epoch starts on a full disk. `prewrite` plans the zeros that are
//! written ahead of the batches. `next_length` chooses the length of the next segment.
//!
//! Invariants
//!  WRITER-1. LSNs are dense: a batch starts where its predecessor ended. Asserted in
//!      `advance_durable_end`.
//!  WRITER-2. The durable end advances past a batch only after its write and all earlier writes
//!      have completed. Test: `acks_are_in_order`.
//!  WRITER-3. After a failed write nothing more is written or acknowledged. Test:
//!      `poison_is_final`.
//!  WRITER-4. Writes of a segment never overlap, and never touch a block that was written before.
//!      Test: `writes_do_not_overlap`.
//!  WRITER-5. At most `inflight_bytes_max` bytes, or one write, are in flight. Asserted in
//!      `poll_write`. A gap between two writes counts as bytes in flight. Test:
//!      `the_batch_after_a_long_gap_waits`.
//!
//! Units: lengths and offsets in bytes, `now_ms` in milliseconds since 1970.
//!
//! Crash: of the writes after the durable end, any subset may be on disk, each intact, torn or
//! absent.
//!
//! Threads: one at a time, under the lock `LogShared::state`.

mod assign;
mod disk_full;
mod election;
mod next_length;
mod open_batch;
mod prewrite;
mod quorum_capacity;
mod replicated;

pub use next_length::{LeaderPlan, NextSegment};
pub(crate) use open_batch::{expanded_bytes, payload_bytes};
pub(crate) use prewrite::ZERO_CHUNK_BYTES;
pub(crate) use replicated::RawPush;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use disk_full::DiskFullState;
use next_length::LengthBounds;
use open_batch::OpenBatch;
use prewrite::{Prewriting, load_of};
use quorum_capacity::QuorumCapacity;

use super::commit::Commit;
use super::replication_buffer::ReplicationBuffer;
use super::scan::LogPosition;
use super::steps::{ActiveSegment, Content, NoSegment, Poll, PreparedSegment, Start};
use crate::disk::{Appendable, DiskFile, Pool, Write};
use crate::format::version::FormatLevel;
use crate::format::{EpochStart, file_name, to_u64};
use crate::segment_lengths::SegmentLengths;
use crate::{AppendError, Config, Epoch, IoFailure, Lsn};

/// A write that has been assigned a segment and an offset.
pub(crate) struct AssignedWrite {
    write: Write,
    status: WriteStatus,
    /// The end of the log after this write.
    pub(crate) end: LogPosition,
    pub(crate) content: Content,
    /// The caller of the writer finishes this commit after it has released the lock.
    pub(crate) commit: Option<Arc<Commit>>,
    /// Number of threads that wait for this write and could perform it.
    pub(crate) waiters: u32,
    /// The batch holds records whose appender does not wait for the commit.
    has_buffered_records: bool,
    /// The writer's clock after this write.
    time_ms: u64,
}

impl AssignedWrite {
    fn is_segment_header(&self) -> bool {
        matches!(self.content, Content::Segment(..))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteStatus {
    /// The disk has not reported a result yet.
    Pending,
    /// The write has succeeded, or its failure has poisoned the log.
    Completed,
    /// The disk was full. The write must be retried, or its records must be rolled back.
    DiskFull,
}

/// The tail of an open log: the batch that accepts records, and all writes that are not durable.
pub(crate) struct Writer {
    config: Config,
    segment_lengths: SegmentLengths,
    log_id: u128,
    /// The format level (the version of the on-disk format) written in the headers of new batches.
    level: FormatLevel,
    epoch: Epoch,
    /// The epoch start that must precede the next batch. `None` once it is queued for writing.
    epoch_start: Option<EpochStart>,
    /// Whether this replica leads, so that records may be appended.
    leads: bool,
    replication_buffer: Arc<ReplicationBuffer>,
    pool: Pool,
    /// Holds the bytes of the open batch.
    buffer: Appendable,
    open: Option<OpenBatch>,
    /// Writes that `poll_write` has not returned yet, in log order.
    ready: VecDeque<AssignedWrite>,
    ready_bytes: usize,
    /// Writes that `poll_write` has returned and that are not durable yet, in log order.
    in_flight: VecDeque<AssignedWrite>,
    in_flight_bytes: usize,
    segment: Option<ActiveSegment>,
    next_segment: Option<PreparedSegment>,
    /// The end of the last batch that was assigned a position. The open batch begins there.
    end: LogPosition,
    /// The end of the last durable batch (WRITER-2).
    durable: LogPosition,
    /// The replication commit LSN, which is written in the headers of new batches. `None` without
    /// replication, where the headers carry the durable LSN instead.
    commit_lsn: Option<Lsn>,
    /// The writer's clock: the time of the newest batch. No later batch gets an earlier time.
    time_ms: u64,
    next_write_id: u64,
    /// The failure that has stopped the log. It is never cleared (WRITER-3).
    poison: Option<AppendError>,
    disk_full: DiskFullState,
    prewriting: Prewriting,
    quorum_capacity: QuorumCapacity,
    length_bounds: LengthBounds,
    leader_plan: LeaderPlan,
    /// See [`Writer::take_refused_remedy`].
    has_refused_remedy: bool,
}

impl Writer {
    /// Creates a writer that continues at `start`. Everything before it is durable.
    pub(crate) fn new(
        config: Config,
        pool: Pool,
        replication_buffer: Arc<ReplicationBuffer>,
        start: Start,
    ) -> Writer {
        replication_buffer.restart(start.end);
        Writer {
            segment_lengths: SegmentLengths::of(&config),
            config,
            disk_full: DiskFullState::new(&start),
            prewriting: Prewriting::default(),
            quorum_capacity: QuorumCapacity::UNLIMITED,
            length_bounds: LengthBounds::default(),
            leader_plan: LeaderPlan::default(),
            has_refused_remedy: false,
            log_id: start.log_id,
            level: FormatLevel::PLAIN,
            epoch: start.epoch,
            leads: start.epoch_start.is_some(),
            epoch_start: start.epoch_start,
            replication_buffer,
            // Any size up to that of the pool's buffers yields a pooled buffer.
            buffer: pool.appendable(1),
            pool,
            open: None,
            ready: VecDeque::new(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            ready_bytes: 0,
            segment: start.segment,
            next_segment: None,
            end: start.end,
            durable: start.end,
            commit_lsn: None,
            time_ms: start.time_ms,
            next_write_id: 1,
            poison: None,
        }
    }

    /// The LSN of the next record.
    pub(crate) fn end_lsn(&self) -> Lsn {
        match &self.open {
            Some(open) => self.end.lsn.plus(open.record_count.into()),
            None => self.end.lsn,
        }
    }

    /// The end of the last batch that was assigned a position. The open batch begins there.
    pub(crate) fn assigned_end(&self) -> LogPosition {
        self.end
    }

    /// The end of the last durable batch.
    pub(crate) fn durable_end(&self) -> LogPosition {
        self.durable
    }

    pub(crate) fn is_poisoned(&self) -> bool {
        self.poison.is_some()
    }

    /// The error that all appends get after the log has failed.
    pub(crate) fn poison(&self) -> Option<&AppendError> {
        self.poison.as_ref()
    }

    /// The time of the newest batch.
    pub(crate) fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Raises the format level of new batches to at least `level`.
    pub(crate) fn raise_level(&mut self, level: FormatLevel) {
        self.level = self.level.join(level);
    }

    /// Sets the commit LSN that the next batches carry. Only a replica has one.
    pub(crate) fn set_commit_lsn(&mut self, commit_lsn: Lsn) {
        self.commit_lsn = Some(commit_lsn);
    }

    /// Whether records may be appended.
    pub(crate) fn leads(&self) -> bool {
        self.leads
    }

    /// Number of the segment after the current one.
    pub(crate) fn next_segment_number(&self) -> u64 {
        self.end.segment + 1
    }

    /// The files of the active and the prepared segment, each with its segment number.
    pub(crate) fn files(&self) -> Vec<(u64, Arc<dyn DiskFile>)> {
        let mut files = Vec::new();
        if let Some(active) = &self.segment {
            files.push((active.number, Arc::clone(&active.file)));
        }
        if let Some(next) = &self.next_segment {
            files.push((next.number, Arc::clone(&next.file)));
        }
        files
    }

    /// Whether the next segment is prepared with this length.
    pub(crate) fn has_next_segment(&self, bytes: u64) -> bool {
        self.next_segment.as_ref().is_some_and(|next| next.bytes == bytes)
    }

    /// Removes the prepared segment, because its file is about to be replaced.
    pub(crate) fn take_prepared(&mut self) -> Option<PreparedSegment> {
        self.next_segment.take()
    }

    /// Drops all file handles.
    pub(crate) fn release(&mut self) {
        self.segment = None;
        self.next_segment = None;
        self.disk_full.release_segment();
    }

    /// Whether the next segment is prepared, with any length.
    pub(crate) fn has_prepared_segment(&self) -> bool {
        self.next_segment.is_some()
    }

    /// Bytes in the open batch and in batches that wait to be written.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.buffer.open_bytes() + self.ready_bytes
    }

    /// Number of threads that wait for the open batch.
    pub(crate) fn open_waiters(&self) -> u32 {
        self.open.as_ref().map_or(0, |open| open.waiters)
    }

    /// Number of writes for which the disk has not reported a result yet.
    pub(crate) fn writes_in_flight(&self) -> usize {
        self.in_flight.iter().filter(|assigned| assigned.status == WriteStatus::Pending).count()
    }

    /// Whether a closed batch is waiting to be written.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether anything waits to be written: the open batch, a closed one, or a retry.
    pub(crate) fn has_pending(&self) -> bool {
        self.open.is_some() || !self.ready.is_empty() || self.is_blocked_by_full_disk()
    }

    /// The commit of the first batch that is not in flight yet and has waiting threads that could
    /// write it.
    pub(crate) fn next_commit_with_waiters(&self) -> Option<&Arc<Commit>> {
        if let Some(assigned) = self.ready.iter().find(|assigned| assigned.waiters > 0) {
            return assigned.commit.as_ref();
        }
        match &self.open {
            Some(open) if open.waiters > 0 => Some(&open.commit),
            _ => None,
        }
    }

    /// The first commit that is not durable. Its completion frees capacity for new records.
    pub(crate) fn first_commit(&self) -> Option<&Arc<Commit>> {
        self.commits().next()
    }

    /// The last commit that is not durable. If it succeeds, all pushed records are durable.
    pub(crate) fn last_commit(&self) -> Option<&Arc<Commit>> {
        self.commits().next_back()
    }

    /// The commits that are not durable, in log order.
    fn commits(&self) -> impl DoubleEndedIterator<Item = &Arc<Commit>> {
        let writes = self.in_flight.iter().chain(&self.ready);
        let of_writes = writes.filter_map(|assigned| assigned.commit.as_ref());
        let of_open_batch = self.open.as_ref().map(|open| &open.commit);
        of_writes.chain(of_open_batch)
    }

    /// Whether another write of `length` bytes would exceed `inflight_bytes_max`. An empty queue
    /// accepts a write of any length.
    fn is_backlogged(&self, length: usize) -> bool {
        let queued_bytes = self.in_flight_bytes + self.ready_bytes;
        queued_bytes > 0 && queued_bytes + length > self.config.inflight_bytes_max
    }

    /// Accepts the file of the next segment.
    pub(crate) fn handle_prepared(&mut self, segment: PreparedSegment) {
        assert_eq!(segment.number, self.next_segment_number(), "segments are dense");
        assert!(!self.has_prepared_segment(), "one segment is prepared ahead");
        self.next_segment = Some(segment);
        self.length_bounds.offered_bytes = 0;
    }

    /// Starts an epoch. The epoch start is queued immediately, and records may follow. `commit`
    /// ends when the epoch start is durable.
    pub(crate) fn begin_epoch(
        &mut self,
        epoch: Epoch,
        start: EpochStart,
        now_ms: u64,
        commit: &Arc<Commit>,
    ) -> Result<(), NoSegment> {
        assert!(
            !self.leads && !self.has_pending(),
            "a replica that starts to lead has nothing pending"
        );
        assert!(epoch > self.end.epoch, "an epoch is never resumed");

        self.epoch = epoch;
        self.epoch_start = Some(start);
        self.disk_full.remember_epoch_start(start);
        self.roll_for_election(now_ms);
        self.queue_epoch_start(now_ms)?;
        self.ready.back_mut().expect("the epoch start was just queued").commit =
            Some(Arc::clone(commit));
        self.leads = true;
        Ok(())
    }

    /// Stops accepting records. Records that were already accepted are still written.
    pub(crate) fn stop_leading(&mut self) {
        self.leads = false;
        self.reserve_for_transactions(0);
        self.length_bounds = LengthBounds::default();
        self.epoch_start = None;
        if self.in_flight.is_empty() && !self.has_pending() {
            // The next leader's batches may have earlier timestamps than this writer's clock.
            self.rewind_clock();
        }
    }

    /// Returns the next step. Closes the open batch if no other batch waits to be written.
    pub(crate) fn poll_write(&mut self, now_ms: u64) -> Poll {
        if self.is_poisoned() {
            return Poll::Nothing;
        }
        if self.is_blocked_by_full_disk() {
            return self.poll_retry();
        }
        if self.ready.is_empty() {
            // A close that fails may still have queued the epoch start, which is written first.
            let closed = self.close(now_ms);
            if closed.is_err() && self.ready.is_empty() {
                return Poll::NeedSegment;
            }
        }

        let Some(next) = self.ready.front() else { return Poll::Nothing };
        if !self.may_start(next) {
            return Poll::Nothing;
        }
        if self.awaits_zeros() {
            return Poll::AwaitZeros;
        }

        let assigned = self.ready.pop_front().expect("a write is ready");
        let bytes = assigned.write.bytes.len();
        self.ready_bytes -= bytes;
        self.in_flight_bytes += bytes;
        assert!(self.in_flight_bytes <= self.config.inflight_bytes_max.max(bytes));
        self.prewriting.handle_write(load_of(&assigned.content, self.in_flight_bytes));

        let write = assigned.write.clone();
        self.in_flight.push_back(assigned);
        Poll::Write(write)
    }

    /// Whether `next` may be submitted alongside the writes that are already in flight.
    fn may_start(&self, next: &AssignedWrite) -> bool {
        // The header of a segment is never in flight together with another write (see FULL-2 in
        // `disk_full`).
        if next.is_segment_header() && !self.in_flight.is_empty() {
            return false;
        }
        if self.in_flight.iter().any(AssignedWrite::is_segment_header) {
            return false;
        }
        // A single write may exceed the limit (WRITER-5).
        let Some(oldest) = self.in_flight.front() else { return true };
        // Gaps count too: recovery accepts a torn tail only within this distance of the end.
        let span_bytes = next.write.offset + to_u64(next.write.bytes.len()) - oldest.write.offset;
        span_bytes <= to_u64(self.config.inflight_bytes_max)
    }

    /// Accepts the result of a write, and appends the writes that are durable now to
    /// `durable_writes`, in log order.
    ///
    /// Any error except a full disk poisons the log. In that case, returns the commits of all
    /// batches that are not durable, and the caller must fail them.
    pub(crate) fn handle_completion(
        &mut self,
        id: u64,
        result: io::Result<()>,
        durable_writes: &mut Vec<AssignedWrite>,
    ) -> Vec<Arc<Commit>> {
        let assigned = self.in_flight.iter_mut().find(|assigned| assigned.write.id == id);
        let Some(assigned) = assigned else {
            assert!(self.poison.is_some(), "a completion is for a write that was handed out");
            return Vec::new();
        };

        assigned.status = WriteStatus::Completed;
        if let Err(error) = result {
            let failure = IoFailure::new("write", &file_name(assigned.end.segment), error);
            if !failure.is_full() {
                return self.handle_failure(failure);
            }
            assigned.status = WriteStatus::DiskFull;
            self.disk_full.set_write_failure(failure);
        } else {
            self.clear_disk_full_if_resolved();
        }

        if !self.is_poisoned() {
            self.advance_durable_end(durable_writes);
        }
        Vec::new()
    }

    /// Moves the durable end past the completed writes at the front of `in_flight`.
    fn advance_durable_end(&mut self, durable_writes: &mut Vec<AssignedWrite>) {
        while self.in_flight.front().is_some_and(|oldest| oldest.status == WriteStatus::Completed) {
            let oldest = self.in_flight.pop_front().expect("a write is in flight");
            if let Some(base_lsn) = oldest.content.base_lsn() {
                assert_eq!(base_lsn, self.durable.lsn, "LSNs are dense");
            }
            self.in_flight_bytes -= oldest.write.bytes.len();
            self.durable = oldest.end;
            self.disk_full.advance_rollback_target(&oldest);
            durable_writes.push(oldest);
        }
    }

    /// Poisons the log: nothing more is written or acknowledged. Returns the commits of all batches
    /// that are not durable; the caller must fail them.
    pub(crate) fn handle_failure(&mut self, failure: IoFailure) -> Vec<Arc<Commit>> {
        if self.poison.is_some() {
            return Vec::new();
        }
        self.poison = Some(AppendError::Poisoned(failure));
        // The open batch is dropped below. Count its records first, so that `end_lsn` does not
        // decrease.
        self.end.lsn = self.end_lsn();

        // Writes in flight keep their buffers until they complete.
        let in_flight = self.in_flight.iter_mut().filter_map(|assigned| assigned.commit.take());
        let ready = self.ready.drain(..).filter_map(|assigned| assigned.commit);
        let open = self.open.take().map(|open| open.commit);
        self.ready_bytes = 0;
        in_flight.chain(ready).chain(open).collect()
    }

    /// The number of the oldest segment that has unfinished writes or may receive new ones.
    pub(crate) fn first_unfinished_segment(&self) -> u64 {
        match self.in_flight.front().or(self.ready.front()) {
            Some(oldest) => oldest.end.segment,
            None => self.end.segment,
        }
    }
}

#[cfg(test)]
mod tests;
