//! Parses the raw log bytes that a follower receives from its leader.
//!
//! Headers and bodies are checked here, before any lock is taken. The writer decides whether a
//! write continues this log.
//!
//! Bounds: one copy of the bytes, in whole blocks, and the idle buffers of [`ReceiveBuffer`].

use crate::disk::{Appendable, Pool, Shared};
use crate::format::batch::stated_level;
use crate::format::stream_runs::stream_runs;
use crate::format::version::{FormatLevel, MAGIC_SEGMENT};
use crate::format::{BatchHeader, SegmentHeader, to_usize};
use crate::sync::plain::Mutex;
use crate::{Epoch, Fault, Lsn};

/// Size of the buffers that small writes share.
const BUFFER_BYTES: usize = 512 << 10;
/// Maximum number of idle buffers.
const BUFFERS_MAX: usize = 2;
/// Longer writes get their own allocation. They would often not fit in the rest of a shared buffer,
/// and that space would be wasted.
const SHARED_BYTES_MAX: usize = BUFFER_BYTES / 8;

/// What a follower stores with one write: a segment header, or consecutive batches.
#[derive(Debug)]
pub(crate) enum RawWrite {
    /// The header block of a segment.
    Segment(SegmentHeader, Shared),
    /// Consecutive whole batches.
    Batches(Vec<BatchHeader>, Shared),
}

impl RawWrite {
    pub(super) fn bytes(&self) -> &Shared {
        match self {
            RawWrite::Segment(_, bytes) | RawWrite::Batches(_, bytes) => bytes,
        }
    }

    /// The newest epoch in this write.
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        match self {
            RawWrite::Segment(header, _) => Some(header.epoch),
            RawWrite::Batches(headers, _) => headers.iter().map(|header| header.epoch).max(),
        }
    }

    /// The greatest horizon of a compacted batch in this write; 0 without such a batch. The horizon
    /// is the LSN of the checkpoint by which compaction has removed records.
    pub(crate) fn horizon_lsn(&self) -> Lsn {
        let RawWrite::Batches(headers, _) = self else { return Lsn::NONE };
        headers.iter().map(BatchHeader::horizon_lsn).max().unwrap_or(Lsn::NONE)
    }

    /// The format level that the log needs to store this write.
    /// It is never below `current_level`.
    pub(crate) fn level(&self, current_level: FormatLevel) -> FormatLevel {
        let RawWrite::Batches(headers, bytes) = self else { return current_level };
        let first_offset = headers.first().map_or(0, |header| header.offset);

        let mut level = current_level;
        for header in headers {
            let batch = bytes.get(to_usize(header.offset - first_offset)..).unwrap_or_default();
            level = level.join(stated_level(batch));

            // Records of named streams require streams, whatever level their batch states.
            let adds_streams = !level.has_streams()
                && header.producer_run_count > 0
                && !stream_runs(header, batch).is_empty();
            if adds_streams {
                level = level.join(FormatLevel::WITH_STREAMS);
            }
        }
        level
    }
}

/// Copies received bytes into aligned memory. Small writes share a buffer: a separate allocation
/// would cost more than all other processing of the write.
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
    /// Copies `bytes`, whose length must be a multiple of the block size.
    pub(crate) fn copy(&self, bytes: &[u8]) -> Shared {
        if bytes.len() > SHARED_BYTES_MAX {
            return copy_unpooled(bytes);
        }

        let mut current = self.current.lock();
        let usable = current.take().filter(|buffer| buffer.room() >= bytes.len());
        let mut buffer = usable.unwrap_or_else(|| self.pool.appendable(bytes.len()));
        buffer.push(bytes);
        let copy = buffer.freeze();
        *current = Some(buffer);
        copy
    }

    /// Returns the buffers that no write uses to the system.
    pub(crate) fn release_idle(&self) {
        self.pool.release_idle();
    }
}

/// Copies bytes into a new allocation, outside any pool.
pub(crate) fn copy_unpooled(bytes: &[u8]) -> Shared {
    let mut buffer = Appendable::alone(bytes.len());
    buffer.push(bytes);
    buffer.freeze()
}

/// Copies received bytes with `copy`, and splits them into writes. A write with several batches has
/// at most `write_bytes_max` bytes: recovery accepts a torn write only up to that length.
pub(crate) fn parse(
    bytes: &[u8],
    block_bytes: u32,
    write_bytes_max: usize,
    copy: impl FnOnce(&[u8]) -> Shared,
) -> Result<Vec<RawWrite>, Fault> {
    let block_length = to_usize(u64::from(block_bytes));
    if bytes.is_empty() || !bytes.len().is_multiple_of(block_length) {
        return Err(Fault::Short);
    }

    let bytes = copy(bytes);
    let mut writes = Vec::new();
    let mut start = 0;
    while start < bytes.len() {
        let write = if is_segment_header(&bytes[start..]) {
            let header = SegmentHeader::decode(&bytes[start..])?;
            if header.block_bytes != block_bytes {
                return Err(Fault::Field);
            }
            RawWrite::Segment(header, bytes.slice(start..start + block_length))
        } else {
            parse_batches(&bytes, start, block_length, write_bytes_max)?
        };
        start += write.bytes().len();
        writes.push(write);
    }
    Ok(writes)
}

/// The greatest horizon of a compacted batch in bytes that were already verified; 0 without such a
/// batch.
pub(crate) fn greatest_horizon_lsn(mut bytes: &[u8], block_bytes: u32) -> Lsn {
    let mut horizon_lsn = Lsn::NONE;
    while !bytes.is_empty() {
        let mut length = block_bytes;
        if !is_segment_header(bytes) {
            let Ok(header) = BatchHeader::decode(bytes) else { break };
            horizon_lsn = horizon_lsn.max(header.horizon_lsn());
            length = length.max(header.length);
        }
        bytes = bytes.get(to_usize(length.into())..).unwrap_or_default();
    }
    horizon_lsn
}

fn is_segment_header(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC_SEGMENT.to_le_bytes())
}

/// Parses as many batches from `start` on as fit into one write, but at least one.
fn parse_batches(
    bytes: &Shared,
    start: usize,
    block_length: usize,
    write_bytes_max: usize,
) -> Result<RawWrite, Fault> {
    let mut headers = Vec::new();
    let mut end = start;
    while end < bytes.len() && !is_segment_header(&bytes[end..]) {
        let header = BatchHeader::decode(&bytes[end..])?;
        let batch_end = end + to_usize(u64::from(header.length));
        if !headers.is_empty() && batch_end - start > write_bytes_max {
            break;
        }

        let batch = bytes.get(end..batch_end).ok_or(Fault::Short)?;
        if !header.body_is_whole(batch) {
            return Err(Fault::Body);
        }
        if !batch.len().is_multiple_of(block_length) {
            return Err(Fault::Field);
        }

        // After a lost range or a compacted batch, the next batch is not adjacent on the disk.
        let has_gap = header.lost.is_some();
        headers.push(header);
        end = batch_end;
        if has_gap {
            break;
        }
    }
    Ok(RawWrite::Batches(headers, bytes.slice(start..end)))
}
