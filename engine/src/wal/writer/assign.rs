//! Assigns a segment and an offset to each batch, in the active segment or in the next one, and
//! queues their writes.
//!
//! To *roll* is to switch from the active segment to the prepared one.

use std::sync::Arc;

use super::next_length::LengthBounds;
use super::{AssignedWrite, WriteStatus, Writer};
use crate::disk::{Appendable, Shared, Write};
use crate::format::{BatchHeader, SegmentHeader, to_u64, to_usize};
use crate::wal::scan::{Chain, LogPosition};
use crate::wal::steps::{ActiveSegment, Content, NoSegment, PreparedSegment};
use crate::wal::tail_cache::CachedBatch;

impl Writer {
    /// Reserves `length` bytes for a batch, in the next segment if the active one is too full.
    /// Returns a copy of the segment whose `offset` is the start of the reserved range.
    ///
    /// The writer's clock advances only if this succeeds. After a failure this replica may become a
    /// follower, and a clock that ran ahead would make it reject the next leader's batches as too
    /// old.
    pub(super) fn assign(
        &mut self,
        length: usize,
        now_ms: u64,
    ) -> Result<ActiveSegment, NoSegment> {
        let fits = self.segment.as_ref().is_some_and(|active| active.has_space_for(to_u64(length)));
        let next_segment = if fits {
            None
        } else {
            Some(self.take_next_segment(self.next_segment_bytes()).ok_or(NoSegment)?)
        };

        self.time_ms = self.time_ms.max(now_ms);
        if let Some(next_segment) = next_segment {
            self.roll_own(next_segment);
        }

        let segment = self.segment.as_mut().expect("a segment is active after a roll");
        assert!(
            segment.has_space_for(to_u64(length)),
            "the largest batch fits into an empty segment"
        );
        let target = segment.clone();
        segment.offset += to_u64(length);
        Ok(target)
    }

    /// Makes the next batch begin a new segment, if `number` is the active one and the next one is
    /// prepared.
    pub(crate) fn end_segment(&mut self, number: u64) {
        if self.leads
            && self.can_roll()
            && self.quorum_can_roll()
            && let Some(active) = self.segment.as_mut().filter(|active| active.number == number)
        {
            active.offset = active.data_end;
        }
    }

    /// Whether the next segment is prepared, with a length that suits this writer's own batches.
    pub(crate) fn can_roll(&self) -> bool {
        self.has_next_segment(self.next_segment_bytes())
    }

    /// The values that the next batch must continue from: position, checksum, epoch and time.
    pub(super) fn chain(&self) -> Chain {
        Chain::after(self.end, self.time_ms, self.log_id, self.config.block_bytes)
    }

    /// Takes the prepared segment, if its file has this length.
    pub(super) fn take_next_segment(&mut self, segment_bytes: u64) -> Option<PreparedSegment> {
        self.next_segment.take_if(|next| next.bytes == segment_bytes)
    }

    /// Like [`Writer::roll`], with a header that this writer creates.
    pub(super) fn roll_own(&mut self, next: PreparedSegment) {
        let mut header = self.chain().segment_header(next.bytes);
        header.epoch = self.epoch;
        self.roll(next, header);
    }

    /// Makes `next` the active segment, and queues the write of its header.
    pub(super) fn roll(&mut self, next: PreparedSegment, header: SegmentHeader) {
        let block_bytes = to_usize(header.block_bytes.into());
        let mut buffer = Appendable::alone(block_bytes);
        buffer.pad_to(block_bytes);
        header.encode(buffer.open_mut());

        let target = ActiveSegment {
            number: next.number,
            file: Arc::clone(&next.file),
            bytes: next.bytes,
            offset: 0,
            data_end: header.data_end(),
        };
        self.prewriting.handle_roll(&next);
        self.length_bounds = LengthBounds::default();
        let end = LogPosition { segment: next.number, offset: to_u64(block_bytes), ..self.end };
        self.segment = Some(ActiveSegment { offset: end.offset, ..target.clone() });
        self.queue_write(&target, buffer.freeze(), end, Content::Segment(header, next.file));
    }

    /// Queues the write of a batch at the offset of `target`.
    pub(super) fn queue_batch(
        &mut self,
        target: &ActiveSegment,
        header: &BatchHeader,
        bytes: Shared,
    ) -> &mut AssignedWrite {
        let content = Content::Batch(CachedBatch::new(header, bytes.clone()));
        self.queue_write(target, bytes, LogPosition::after(header), content)
    }

    /// Queues a write at the offset of `target`, and adds it to the replication buffer for
    /// followers. The log then continues at `end`.
    pub(super) fn queue_write(
        &mut self,
        target: &ActiveSegment,
        bytes: Shared,
        end: LogPosition,
        content: Content,
    ) -> &mut AssignedWrite {
        self.end = end;
        self.ready_bytes += bytes.len();
        self.replication_buffer.push(end, &bytes);

        let write = Write {
            id: self.next_write_id,
            file: Arc::clone(&target.file),
            offset: target.offset,
            bytes,
        };
        self.next_write_id += 1;
        self.ready.push_back(AssignedWrite {
            write,
            status: WriteStatus::Pending,
            end,
            content,
            commit: None,
            waiters: 0,
            has_buffered_records: false,
            time_ms: self.time_ms,
        });
        self.ready.back_mut().expect("the write was just queued")
    }
}
