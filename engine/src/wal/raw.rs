//! Parses pieces of a log that another replica wrote.
//!
//! Headers and bodies are checked here, before any lock is taken. The writer decides whether a
//! piece continues this log.
//!
//! Bounds: one copy of the bytes, in whole blocks, and the idle buffers of [`ReceiveBuffer`].

use crate::disk::{Appendable, Pool, Shared};
use crate::format::batch::level_of;
use crate::format::stream_runs::stream_runs;
use crate::format::version::{LEVEL_STREAMS, MAGIC_SEGMENT};
use crate::format::{BatchHeader, SegmentHeader, to_usize};
use crate::sync::plain::Mutex;
use crate::{Epoch, Fault};

/// Size of the buffers that small pieces share.
const BUFFER_BYTES: usize = 512 << 10;
/// Maximum number of idle buffers.
const BUFFERS_MAX: usize = 2;
/// Longer pieces get memory of their own. Otherwise the ends of the buffers would waste too much.
const SHARED_BYTES_MAX: usize = BUFFER_BYTES / 8;

/// A part of a segment.
#[derive(Debug)]
pub(crate) enum RawPiece {
    /// The header block of a segment.
    Segment(SegmentHeader, Shared),
    /// Consecutive whole batches.
    Batches(Vec<BatchHeader>, Shared),
}

impl RawPiece {
    /// The newest epoch in this piece.
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        match self {
            RawPiece::Segment(header, _) => Some(header.epoch),
            RawPiece::Batches(headers, _) => headers.iter().map(|header| header.epoch).max(),
        }
    }

    /// The level that a log needs for this piece. `own`: the level that it has.
    pub(crate) fn level(&self, own: u8) -> u8 {
        let RawPiece::Batches(headers, bytes) = self else { return own };
        let start = headers.first().map_or(0, |header| header.offset);
        let levels = headers.iter().map(|header| {
            let batch = bytes.get(to_usize(header.offset - start)..).unwrap_or_default();
            let has_streams = own < LEVEL_STREAMS
                && header.producer_run_count > 0
                && !stream_runs(header, batch).is_empty();
            level_of(batch).max(if has_streams { LEVEL_STREAMS } else { own })
        });
        levels.max().unwrap_or(own)
    }
}

/// Copies received bytes into aligned memory. Small pieces share a buffer: allocating one for each
/// would take more time than all other work on it.
pub(crate) struct ReceiveBuffer {
    pool: Pool,
    current: Mutex<Option<Appendable>>,
}

impl Default for ReceiveBuffer {
    fn default() -> ReceiveBuffer {
        ReceiveBuffer { pool: Pool::new(BUFFER_BYTES, BUFFERS_MAX), current: Mutex::default() }
    }
}

impl ReceiveBuffer {
    /// Copies whole blocks.
    pub(crate) fn copy(&self, bytes: &[u8]) -> Shared {
        if bytes.len() > SHARED_BYTES_MAX {
            return copy_alone(bytes);
        }
        let mut current = self.current.lock();
        let fits = |buffer: &Appendable| buffer.room() >= bytes.len();
        let mut buffer =
            current.take().filter(fits).unwrap_or_else(|| self.pool.appendable(bytes.len()));
        buffer.push(bytes);
        let copy = buffer.freeze();
        *current = Some(buffer);
        copy
    }
}

/// Copies bytes into memory of their own.
pub(crate) fn copy_alone(bytes: &[u8]) -> Shared {
    let mut buffer = Appendable::alone(bytes.len());
    buffer.push(bytes);
    buffer.freeze()
}

/// Copies received bytes with `copy`, and splits them into pieces. A piece with several batches has
/// at most `piece_bytes_max` bytes: it becomes one write, and recovery treats only that much after
/// the end of the log as torn.
pub(crate) fn parse(
    bytes: &[u8],
    block_bytes: u32,
    piece_bytes_max: usize,
    copy: impl FnOnce(&[u8]) -> Shared,
) -> Result<Vec<RawPiece>, Fault> {
    let block = to_usize(u64::from(block_bytes));
    if bytes.is_empty() || !bytes.len().is_multiple_of(block) {
        return Err(Fault::Short);
    }
    let all = copy(bytes);
    let mut pieces = Vec::new();
    let mut batches: Vec<BatchHeader> = Vec::new();
    let mut at = 0;
    let mut start = 0;
    while at < all.len() {
        let is_header = all[at..].starts_with(&MAGIC_SEGMENT.to_le_bytes());
        let is_gap = batches.last().is_some_and(|batch| batch.lost.is_some());
        if (is_header || is_gap) && !batches.is_empty() {
            pieces.push(RawPiece::Batches(std::mem::take(&mut batches), all.slice(start..at)));
        }
        if is_header {
            let header = SegmentHeader::decode(&all[at..])?;
            if header.block_bytes != block_bytes {
                return Err(Fault::Field);
            }
            pieces.push(RawPiece::Segment(header, all.slice(at..at + block)));
            at += block;
        } else {
            let header = BatchHeader::decode(&all[at..])?;
            let end = at + to_usize(u64::from(header.length));
            let batch = all.get(at..end).ok_or(Fault::Short)?;
            if !header.body_is_whole(batch) {
                return Err(Fault::Body);
            }
            if !batch.len().is_multiple_of(block) {
                return Err(Fault::Field);
            }
            if !batches.is_empty() && end - start > piece_bytes_max {
                let piece = all.slice(start..at);
                pieces.push(RawPiece::Batches(std::mem::take(&mut batches), piece));
            }
            if batches.is_empty() {
                start = at;
            }
            batches.push(header);
            at = end;
        }
    }
    if !batches.is_empty() {
        pieces.push(RawPiece::Batches(batches, all.slice(start..at)));
    }
    Ok(pieces)
}
