//! Assigns places in the current segment or the next one, and queues the writes. A replica that
//! does not lead accepts pieces that another one wrote, at the same places and by the rules of
//! recovery.
//!
//! Invariants
//!  R1. An accepted piece continues the log: address, LSN, checksum chain, epoch.
//!                                                    test
//!                                                    `batches_that_do_not_continue_the_log_are_refused`
//!  R2. A segment begins where the leader began it, and has the same length.

use std::sync::Arc;

use super::{Placed, Writer};
use crate::disk::{Appendable, DiskFile, Shared, Write};
use crate::format::{BatchHeader, SegmentHeader, to_u64, to_usize};
use crate::wal::commit::Commit;
use crate::wal::raw::RawPiece;
use crate::wal::scan::Chain;
use crate::wal::steps::{ActiveSegment, Content, NoSegment, PreparedSegment};
use crate::wal::tail_cache::CachedBatch;
use crate::{Fault, LogPosition};

/// Result of [`Writer::push_raw`].
#[derive(Debug)]
pub(crate) enum RawPush {
    /// The piece has its place.
    Pushed,
    /// Prepare the next segment with this length, then push again.
    NeedSegment(u64),
    /// Too many bytes are in flight: wait until some are durable, then push again.
    Backlogged,
    /// The piece does not continue the log.
    Refused(Fault),
}

impl Writer {
    /// The file that is written now, and the prepared one, with their segments.
    pub(crate) fn files(&self) -> Vec<(u64, Arc<dyn DiskFile>)> {
        let active = self.segment.iter().map(|segment| (segment.number, &segment.file));
        let next = self.next_segment.iter().map(|next| (next.number, &next.file));
        active.chain(next).map(|(number, file)| (number, Arc::clone(file))).collect()
    }

    /// Assigns the place for a batch of `length` bytes, in the current segment or in the next one
    /// if it is full. The writer's clock advances only with batches that got a place: if this one
    /// does not, an earlier batch of another leader may follow.
    pub(super) fn place(&mut self, length: usize, now_ms: u64) -> Result<ActiveSegment, NoSegment> {
        let fits = |segment: &ActiveSegment| segment.offset + to_u64(length) <= segment.data_end;
        let next = if self.segment.as_ref().is_some_and(fits) {
            None
        } else {
            let wanted = |next: &mut PreparedSegment| next.bytes == self.config.segment_bytes;
            Some(self.next_segment.take_if(wanted).ok_or(NoSegment)?)
        };
        self.time_ms = self.time_ms.max(now_ms);
        if let Some(next) = next {
            let header = self.chain().segment_header(self.config.segment_bytes);
            self.roll(next, SegmentHeader { epoch: self.epoch, ..header });
        }
        let segment = self.segment.as_mut().expect("there is one after a roll");
        assert!(fits(segment), "the largest batch fits into an empty segment");
        let place = segment.clone();
        segment.offset += to_u64(length);
        Ok(place)
    }

    /// What continues the log behind everything that has its place.
    pub(super) fn chain(&self) -> Chain {
        Chain::behind(self.end, self.time_ms, self.log_id, self.config.block_bytes)
    }

    fn roll(&mut self, next: PreparedSegment, header: SegmentHeader) {
        let block = to_usize(header.block_bytes.into());
        let mut buffer = Appendable::alone(block);
        buffer.pad_to(block);
        header.encode(buffer.open_mut());
        let number = next.number;
        let file = Arc::clone(&next.file);
        let data_end = header.data_end();
        let start = ActiveSegment { number, file, offset: 0, data_end };
        let end = LogPosition { segment: number, offset: to_u64(block), ..self.end };
        self.segment = Some(ActiveSegment { offset: end.offset, ..start.clone() });
        self.add(&start, buffer.freeze(), end, Content::Segment(header, next.file));
    }

    /// Queues a batch at its place.
    pub(super) fn add_batch(
        &mut self,
        place: &ActiveSegment,
        header: &BatchHeader,
        bytes: Shared,
    ) -> &mut Placed {
        let content = Content::Batch(CachedBatch::new(header, bytes.clone()));
        self.add(place, bytes, LogPosition::after(header), content)
    }

    /// Queues a write at `start`. The log continues at `end`.
    fn add(
        &mut self,
        start: &ActiveSegment,
        bytes: Shared,
        end: LogPosition,
        content: Content,
    ) -> &mut Placed {
        self.end = end;
        self.ready_bytes += bytes.len();
        self.feed.push(end, &bytes);
        let file = Arc::clone(&start.file);
        let offset = start.offset;
        let write = Write { id: self.next_id, file, offset, bytes };
        self.next_id += 1;
        self.ready.push_back(Placed {
            write,
            end,
            content,
            commit: None,
            waiters: 0,
            has_unheard: false,
            time_ms: self.time_ms,
            completed: false,
            found_no_room: false,
        });
        self.ready.back_mut().expect("just added")
    }

    /// Assigns the place of a piece. `commit` ends when the piece is durable.
    pub(crate) fn push_raw(&mut self, piece: &RawPiece, commit: &Arc<Commit>) -> RawPush {
        assert!(!self.leads && self.open.is_none(), "a leader accepts no pieces of others");
        let (RawPiece::Segment(_, bytes) | RawPiece::Batches(_, bytes)) = piece;
        if self.is_backlogged(bytes.len()) {
            return RawPush::Backlogged;
        }
        let pushed = match piece {
            RawPiece::Segment(header, _) => self.push_segment(header),
            RawPiece::Batches(headers, bytes) => self.push_batches(headers, bytes).map(|()| None),
        };
        match pushed {
            Ok(None) => {}
            Ok(Some(bytes)) => return RawPush::NeedSegment(bytes),
            Err(fault) => return RawPush::Refused(fault),
        }
        self.ready.back_mut().expect("added above").commit = Some(Arc::clone(commit));
        RawPush::Pushed
    }

    /// Returns the length of the segment to prepare first, if one is missing.
    fn push_segment(&mut self, header: &SegmentHeader) -> Result<Option<u64>, Fault> {
        if header.log_id != self.log_id {
            return Err(Fault::ForeignLog);
        }
        if header.segment != self.next_segment_number() {
            return Err(Fault::Misplaced);
        }
        let continues = header.base_lsn == self.end.lsn
            && header.prev_checksum == self.end.link
            && header.prev_end_offset == self.end.offset
            && header.epoch >= self.end.epoch
            && header.block_bytes == self.config.block_bytes;
        if !continues {
            return Err(Fault::Chain);
        }
        let wanted = |next: &mut PreparedSegment| next.bytes == header.segment_bytes;
        let Some(next) = self.next_segment.take_if(wanted) else {
            return Ok(Some(header.segment_bytes));
        };
        self.roll(next, header.clone());
        Ok(None)
    }

    fn push_batches(&mut self, headers: &[BatchHeader], bytes: &Shared) -> Result<(), Fault> {
        let Some(active) = self.segment.clone() else { return Err(Fault::Misplaced) };
        // If this replica led and the disk had no room for a segment header, the segment counts as
        // full. As a follower, it continues at the end of the log, like its leader.
        let active = ActiveSegment { offset: self.end.offset, ..active };
        let mut chain = Chain { data_end: active.data_end, ..self.chain() };
        let mut batches = Vec::with_capacity(headers.len());
        let mut at = 0;
        for header in headers {
            chain.accept(header)?;
            let end = at + to_usize(u64::from(header.length));
            batches.push(CachedBatch::new(header, bytes.slice(at..end)));
            at = end;
            chain.advance(header);
        }
        assert_eq!(at, bytes.len(), "the headers stand for all of the bytes");
        self.time_ms = chain.time_ms;
        // After a lost range, the log continues later than the batch's bytes end.
        let end = chain.place();
        self.add(&active, bytes.clone(), end, Content::Raw(batches));
        self.segment = Some(ActiveSegment { offset: end.offset, ..active });
        Ok(())
    }
}
