//! The follower's write path. A follower stores the leader's bytes unchanged, at the same segment
//! and offset, after validating them with the same rules as recovery.
//!
//! Invariants
//!  REPLICATED-1. An accepted write continues the log: address, LSN, checksum chain and epoch.
//!      Test: `batches_that_do_not_continue_the_log_are_refused`.
//!  REPLICATED-2. A segment begins where the leader began it, and has the same length.

use std::sync::Arc;

use super::Writer;
use crate::Fault;
use crate::disk::Shared;
use crate::format::{BatchHeader, SegmentHeader, to_usize};
use crate::wal::commit::Commit;
use crate::wal::raw::RawWrite;
use crate::wal::scan::Chain;
use crate::wal::steps::{ActiveSegment, Content};
use crate::wal::tail_cache::CachedBatch;

/// Result of [`Writer::push_raw`].
#[derive(Debug)]
pub(crate) enum RawPush {
    /// The write is queued.
    Pushed,
    /// Prepare the next segment with this length, then push again.
    NeedSegment(u64),
    /// Too many bytes are in flight: wait until some are durable, then push again.
    Backlogged,
    /// The write does not continue the log.
    Refused(Fault),
}

impl Writer {
    /// Queues a write of the leader. `commit` succeeds when it is durable.
    pub(crate) fn push_raw(&mut self, write: &RawWrite, commit: &Arc<Commit>) -> RawPush {
        assert!(!self.leads && self.open.is_none(), "a leader accepts no writes of others");
        if self.is_backlogged(write.bytes().len()) {
            return RawPush::Backlogged;
        }

        match write {
            RawWrite::Segment(header, _) => {
                if let Err(fault) = self.check_segment_header(header) {
                    return RawPush::Refused(fault);
                }
                let Some(next) = self.take_next_segment(header.segment_bytes) else {
                    return RawPush::NeedSegment(header.segment_bytes);
                };
                self.roll(next, header.clone());
            }
            RawWrite::Batches(headers, bytes) => {
                if let Err(fault) = self.push_batches(headers, bytes) {
                    return RawPush::Refused(fault);
                }
            }
        }

        self.ready.back_mut().expect("the write was just queued").commit = Some(Arc::clone(commit));
        RawPush::Pushed
    }

    /// Closes the active segment of a follower that has no file for the next one, if the log is
    /// durable and ends at this position. Returns whether nothing more is written to that segment.
    pub(crate) fn leave_segment(&mut self, number: u64, end_offset: u64) -> bool {
        let is_idle = self.in_flight.is_empty() && !self.has_pending() && !self.is_poisoned();
        let ends_there = self.end.segment == number && self.end.offset == end_offset;
        if self.leads || !is_idle || !ends_there || self.has_prepared_segment() {
            return false;
        }
        // An open file keeps its space.
        self.release();
        true
    }

    /// Whether the segment in which the log ends is open for more batches.
    pub(crate) fn has_active_segment(&self) -> bool {
        self.segment.is_some()
    }

    /// Checks that the segment with this header continues the log.
    fn check_segment_header(&self, header: &SegmentHeader) -> Result<(), Fault> {
        if header.log_id != self.log_id {
            return Err(Fault::ForeignLog);
        }
        if header.segment != self.next_segment_number() {
            return Err(Fault::Misplaced);
        }
        let continues_log = header.base_lsn == self.end.lsn
            && header.prev_checksum == self.end.link
            && header.prev_end_offset == self.end.offset
            && header.epoch >= self.end.epoch
            && header.block_bytes == self.config.block_bytes;
        if continues_log { Ok(()) } else { Err(Fault::Chain) }
    }

    /// Checks that consecutive batches continue the log, and queues them as one write.
    fn push_batches(&mut self, headers: &[BatchHeader], bytes: &Shared) -> Result<(), Fault> {
        let Some(mut target) = self.segment.clone() else { return Err(Fault::Misplaced) };
        // `target.offset` can be wrong here: a leader that fails to write a segment header on a
        // full disk marks its active segment as full (see `roll_back_segments`). As a follower, it
        // must write at the real end of the log, as the new leader does.
        target.offset = self.end.offset;

        let mut chain = Chain { data_end: target.data_end, ..self.chain() };
        let mut batches = Vec::with_capacity(headers.len());
        let mut batch_start = 0;
        for header in headers {
            chain.accept(header)?;
            let batch_end = batch_start + to_usize(u64::from(header.length));
            batches.push(CachedBatch::new(header, bytes.slice(batch_start..batch_end)));
            batch_start = batch_end;
            chain.advance(header);
        }
        assert_eq!(batch_start, bytes.len(), "the headers stand for all of the bytes");

        self.time_ms = chain.time_ms;
        // The end cannot be computed from `bytes.len()`: after a lost range, the log continues at a
        // later offset.
        let end = chain.position();
        self.queue_write(&target, bytes.clone(), end, Content::Raw(batches));
        self.segment = Some(ActiveSegment { offset: end.offset, ..target });
        Ok(())
    }
}
