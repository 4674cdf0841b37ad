//! Handles writes that fail because the disk is full, even though their segment was preallocated.
//!
//! File systems that always copy on write (ZFS, bcachefs) need new space for each write. If there
//! is no space, the records of the write are refused: they are rolled back, and their appenders
//! get an error. If followers may have read the records from the replication buffer, a leader
//! instead retries the write until there is free space.
//!
//! Invariants
//!  FULL-1. After records were refused, the next batch gets the position of the first refused one.
//!      The new batch has a later timestamp and therefore another checksum. Each batch stores the
//!      checksum of its predecessor, so recovery rejects refused batches that remain on the disk
//!      after it. Test: `refused_records_do_not_come_back`.
//!  FULL-2. No other write is in flight together with a segment header. Otherwise an earlier batch
//!      could fail, and the log would roll back into the previous segment although the next one
//!      already exists. Or the header could fail, and the refused batches after it would become
//!      valid when the header is written again. Test: `a_header_is_written_alone`.
//!  FULL-3. If the disk has no space for the next segment, the end of the active one is reserved
//!      for operations that free space. Test: `a_full_disk_takes_deletions`. A second reserve, just
//!      before the first, is for consumer positions, so that they never use the space that a trim
//!      needs. Test: `a_backlog_is_worked_off_on_a_full_disk`.
//!  FULL-4. That segment also keeps space for the end of each open transaction, and takes no
//!      beginning without it. Test: `each_transaction_that_has_begun_ends`.
//!
//! Crash: a write that failed with a full disk is at most partly stored, so recovery finds a torn
//! batch there.

use std::sync::Arc;

use super::{AssignedWrite, WriteStatus, Writer};
use crate::format::{EpochStart, to_u64};
use crate::wal::space_use::SpaceUse;
use crate::wal::steps::{ActiveSegment, Content, Poll, PreparedSegment, Refused, Start};
use crate::{AppendError, IoFailure};

/// The length of a short append. A single trim or deletion never exceeds it.
const SHORT_APPEND_BYTES: u64 = 4096;

/// Whether the disk is full, and what the writer needs to roll back to the durable end of the log.
#[derive(Debug)]
pub(super) struct DiskFullState {
    /// The error of the write that found the disk full; `None` while writes succeed.
    failure: Option<IoFailure>,
    /// The start batch of the writer's epoch, which is written again if it is refused.
    epoch_start: Option<EpochStart>,
    /// The segment that contains the durable end. Its `offset` field is not used.
    durable_segment: Option<ActiveSegment>,
    /// The writer's clock at the durable end.
    durable_time_ms: u64,
    /// The log is being closed, so no write is retried.
    is_closing: bool,
    /// What the ends of all open transactions can take (FULL-4). 0 on a follower.
    pub(super) transaction_bytes: u64,
}

impl DiskFullState {
    pub(super) fn new(start: &Start) -> DiskFullState {
        DiskFullState {
            failure: None,
            epoch_start: start.epoch_start,
            durable_segment: start.segment.clone(),
            durable_time_ms: start.time_ms,
            is_closing: false,
            transaction_bytes: 0,
        }
    }

    pub(super) fn set_write_failure(&mut self, failure: IoFailure) {
        self.failure = Some(failure);
    }

    pub(super) fn remember_epoch_start(&mut self, epoch_start: EpochStart) {
        self.epoch_start = Some(epoch_start);
    }

    /// Moves the rollback target past a write that has become durable.
    pub(super) fn advance_rollback_target(&mut self, assigned: &AssignedWrite) {
        self.durable_time_ms = assigned.time_ms;
        if let Content::Segment(header, file) = &assigned.content {
            self.durable_segment = Some(ActiveSegment {
                number: header.segment,
                file: Arc::clone(file),
                bytes: header.segment_bytes,
                offset: 0,
                data_end: header.data_end(),
            });
        }
    }

    /// Drops the file handle that was kept for a rollback.
    pub(super) fn release_segment(&mut self) {
        self.durable_segment = None;
    }
}

impl Writer {
    /// Whether a write has found the disk full and has not been retried successfully. No records
    /// are accepted meanwhile.
    pub(crate) fn is_blocked_by_full_disk(&self) -> bool {
        self.disk_full.failure.is_some()
    }

    /// The error for records that are not accepted because the disk is full.
    pub(crate) fn disk_full_error(&self) -> Option<AppendError> {
        self.disk_full.failure.clone().map(AppendError::Full)
    }

    /// Whether records of this length must wait for the next segment, because they would use the
    /// reserved end of the active one (FULL-3).
    pub(crate) fn must_wait_for_next_segment(
        &self,
        payload_bytes: usize,
        space_use: SpaceUse,
    ) -> bool {
        let Some(active) = &self.segment else { return false };
        let reserved_bytes = self.reserve_of(active).denied_bytes(space_use);
        let needed_bytes = to_u64(self.buffer.open_bytes() + payload_bytes) + reserved_bytes;
        !self.can_roll() && !active.has_space_for(needed_bytes)
    }

    /// Keeps this much of the last segment for the ends of transactions (FULL-4).
    pub(crate) fn reserve_for_transactions(&mut self, bytes: u64) {
        self.disk_full.transaction_bytes = bytes;
    }

    /// Whether the active segment is too full for an ordinary append of a few KiB, unless the next
    /// segment is available.
    pub(crate) fn has_reached_reserve(&self) -> bool {
        self.segment.as_ref().is_some_and(|active| {
            let reserved_bytes = self.reserve_of(active).denied_bytes(SpaceUse::Takes);
            !active.has_space_for(reserved_bytes + SHORT_APPEND_BYTES)
        })
    }

    /// Stops retrying writes, because the log is being closed.
    pub(crate) fn handle_closing(&mut self) {
        self.disk_full.is_closing = true;
    }

    /// Sets the clock to the time of the last durable batch. After a refusal the clock is ahead of
    /// that time (FULL-1), and would make this replica reject batches of the next leader that have
    /// earlier timestamps.
    pub(super) fn rewind_clock(&mut self) {
        self.time_ms = self.disk_full.durable_time_ms;
    }

    /// Clears the disk-full state after a successful write, unless another write still waits for
    /// its retry.
    pub(super) fn clear_disk_full_if_resolved(&mut self) {
        if !self.in_flight.iter().any(|assigned| assigned.status == WriteStatus::DiskFull) {
            self.disk_full.failure = None;
        }
    }

    /// Retries the oldest write that failed with a full disk, once all other writes have completed.
    pub(super) fn poll_retry(&mut self) -> Poll {
        if self.writes_in_flight() > 0 {
            return Poll::Nothing;
        }
        for assigned in &mut self.in_flight {
            if assigned.status == WriteStatus::DiskFull {
                assigned.status = WriteStatus::Pending;
                return Poll::Write(assigned.write.clone());
            }
        }
        Poll::Nothing
    }

    /// If a write has found the disk full and no write is pending, removes the records that are not
    /// durable from the log. If followers may have received some of those records, a leader removes
    /// only the open batch.
    pub(crate) fn take_refused(&mut self) -> Option<Refused> {
        let failure = self.disk_full.failure.clone()?;
        if self.is_poisoned() || self.writes_in_flight() > 0 {
            return None;
        }

        // If no follower has read past the durable end, this call also empties the buffer, so that
        // no follower can read the records that are about to be rolled back.
        let followers_have_read = !self.replication_buffer.restart_if_unread(self.durable);
        if followers_have_read && self.leads && !self.disk_full.is_closing {
            let open = self.discard_open()?;
            return Some(open.refuse(AppendError::Full(failure)));
        }

        // Records that a follower has received may still be committed by the next leader, so their
        // outcome is unknown.
        let is_in_doubt = followers_have_read && self.has_own_batch_queued();
        let error =
            if is_in_doubt { AppendError::InDoubt(failure) } else { AppendError::Full(failure) };
        Some(self.roll_back_to_durable(error))
    }

    /// Whether any queued or in-flight batch was created here, as opposed to received from a
    /// leader.
    fn has_own_batch_queued(&self) -> bool {
        let mut writes = self.in_flight.iter().chain(&self.ready);
        writes.any(|assigned| matches!(assigned.content, Content::Batch(_)))
    }

    /// Refuses everything after the durable end with `error`. The log continues at the durable end.
    fn roll_back_to_durable(&mut self, error: AppendError) -> Refused {
        let open = self.discard_open();
        self.roll_back_segments();

        let mut refused = Refused { error, commits: Vec::new(), has_buffered_records: false };
        for assigned in self.in_flight.drain(..).chain(self.ready.drain(..)) {
            refused.has_buffered_records |= assigned.has_buffered_records;
            refused.commits.extend(assigned.commit);
            // A batch without records that this writer created is the epoch start. If it is rolled
            // back, it must be written again before the next records.
            if let Content::Batch(batch) = assigned.content
                && batch.base_lsn == batch.end_lsn
                && self.leads
            {
                self.epoch_start = self.disk_full.epoch_start;
            }
        }
        if let Some(open) = open {
            refused.has_buffered_records |= open.has_buffered_records;
            refused.commits.push(open.commit);
        }

        self.end = self.durable;
        self.in_flight_bytes = 0;
        self.ready_bytes = 0;
        if self.leads {
            // The next batch must differ from the first refused one (FULL-1).
            self.time_ms += 1;
        } else {
            // A follower receives the same batches again, with the same times.
            self.rewind_clock();
        }
        self.disk_full.failure = None;
        self.replication_buffer.restart(self.durable);
        refused
    }

    /// Reactivates the segment that contains the durable end. If the header of the following
    /// segment is queued, that segment becomes the prepared one again.
    fn roll_back_segments(&mut self) {
        self.segment = self.disk_full.durable_segment.clone();
        if let Some(active) = &mut self.segment {
            // If the write of the next segment's header was started, part of it may be on the disk.
            // That header records where this segment ends, so a leader must not append here again,
            // and marks this segment as full. A follower writes wherever its leader did.
            let wrote_header = self.in_flight.iter().any(AssignedWrite::is_segment_header);
            active.offset =
                if wrote_header && self.leads { active.data_end } else { self.durable.offset };
        }

        for assigned in self.in_flight.iter().chain(&self.ready) {
            if let Content::Segment(header, file) = &assigned.content {
                self.next_segment = Some(PreparedSegment {
                    number: header.segment,
                    file: Arc::clone(file),
                    bytes: header.segment_bytes,
                    // The disk is full, so do not spend space on zeros.
                    written_end: header.segment_bytes,
                });
                break;
            }
        }
    }
}
