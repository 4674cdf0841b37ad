//! Detects a replay: a long read of old records. Background work then slows down. If the reader
//! wants at least half of the records that it passes, the disk also reads ahead of it. For a
//! sparser reader, that would only fill the page cache with the records of other streams.
//!
//! Bounds: [`PREFETCH_BYTES`] are requested ahead of a reader.

use std::collections::VecDeque;

use super::StreamRecords;
use super::runs::is_cached;
use crate::format::bytes::to_usize;
use crate::read::View;
use crate::segment::batches::{PREFETCH_BYTES, PREFETCH_STEP_BYTES};
use crate::streams::batch::Piece;
use crate::streams::index::Entry;
use crate::streams::shared::Streams;
use crate::{Log, Lsn, LsnRange};

/// Each time that a reader has read this much, it is checked for being a replay.
const STRETCH_BYTES: u64 = 512 << 10;

/// A read of at most this many records never counts as a replay.
const SHORT_READ_RECORDS_MAX: u64 = 16;
/// A reader that is more than this behind the end of the log counts as a replay.
const LIVE_BYTES_MAX: u64 = 64 << 20;

/// # For servers
///
/// These methods may change in any release.
impl Log {
    /// Whether a read of these records is long, and far behind the end of the log.
    #[must_use]
    pub fn is_replay(&self, lsns: &LsnRange) -> bool {
        let first_lsn = lsns.start.max(self.first_lsn());
        lsns.end.get().saturating_sub(first_lsn.get()) > SHORT_READ_RECORDS_MAX
            && self.shared().reads.segments().has_more_after(first_lsn, LIVE_BYTES_MAX)
    }
}

/// # For servers
///
/// These methods may change in any release.
impl StreamRecords {
    /// Like [`Log::is_replay`], for the rest of this read. May search the index, which the read
    /// then need not do.
    pub fn is_replay(&mut self) -> bool {
        if self.end_sequence.saturating_sub(self.next_sequence) <= SHORT_READ_RECORDS_MAX {
            return false;
        }
        // The read itself reports an error.
        let Ok(Some(end)) = self.unread_end() else { return false };
        if end.sequence.min(self.end_sequence) - self.next_sequence <= SHORT_READ_RECORDS_MAX {
            return false;
        }
        let lsn = match self.buffer.front() {
            Some(next) => next.lsns().start,
            None => Lsn::new(self.next_batch_lsn()),
        };
        self.streams.view().segments().has_more_after(lsn, LIVE_BYTES_MAX)
    }
}

/// What one reader, or the readers of one merge, have read since they were last judged.
#[derive(Debug, Default)]
pub(super) struct ReplayMeter {
    first_lsn: Option<Lsn>,
    records: u64,
    bytes: u64,
    /// The first LSN of a segment, and the offset in it up to which the disk was asked to read.
    requested: (Lsn, u64),
}

impl ReplayMeter {
    /// Counts the records that a reader has got from the batch of `entry`. After each
    /// `STRETCH_BYTES`, reports a replay unless that batch is in memory, and may read ahead.
    pub(super) fn add(&mut self, streams: &Streams, entry: &Entry, pieces: &VecDeque<Piece>) {
        let (Some(first), Some(last)) = (pieces.front(), pieces.back()) else { return };
        let first_lsn = *self.first_lsn.get_or_insert(first.lsns().start);
        for piece in pieces {
            self.records += piece.sequences().end - piece.sequences().start;
            self.bytes += piece.record_bytes();
        }
        if self.bytes < STRETCH_BYTES || Lsn::new(entry.lsn) <= first_lsn {
            return;
        }
        let is_dense = 2 * self.records + 1 >= last.lsns().end.since(first_lsn);
        *self = ReplayMeter { requested: self.requested, ..ReplayMeter::default() };
        let view = streams.view();
        if is_cached(&view, Lsn::new(entry.lsn)) {
            return;
        }
        if let View::Live(shared) = &view {
            shared.rate_limiter.record_replay();
        }
        if is_dense {
            self.prefetch(&view, entry);
        }
    }

    /// Asks the disk to read `PREFETCH_BYTES` of sealed segments, from the batch of `entry` on.
    fn prefetch(&mut self, view: &View, entry: &Entry) {
        let mut lsn = Lsn::new(entry.lsn);
        let mut start = entry.offset / PREFETCH_STEP_BYTES * PREFETCH_STEP_BYTES;
        let mut steps_left = PREFETCH_BYTES / PREFETCH_STEP_BYTES;
        // The active segment is left out: its cached pages would slow the direct writes down.
        while let Some(segment) = view.segments().find(lsn).filter(|one| one.is_sealed()) {
            let extent = segment.extent();
            for offset in (start..extent.end_offset).step_by(to_usize(PREFETCH_STEP_BYTES)) {
                let end = (segment.header.base_lsn, offset + PREFETCH_STEP_BYTES);
                if end > self.requested {
                    // The read itself reports a file that cannot be opened.
                    let Ok(file) = segment.file(view.disk()) else { return };
                    file.prefetch(offset, PREFETCH_STEP_BYTES);
                    self.requested = end;
                }
                steps_left -= 1;
                if steps_left == 0 {
                    return;
                }
            }
            if extent.end_lsn <= lsn {
                return;
            }
            lsn = extent.end_lsn;
            start = 0;
        }
    }
}
