//! Decides where zeros are written ahead of the end of the log, and keeps batches out of that range
//! meanwhile.
//!
//! The first write to an allocated block changes metadata of the file system, and making that
//! change durable takes about as long as a small write itself. To *prewrite* is to pay this cost in
//! the background, once for many blocks. But then every block is written twice, which costs more
//! than it saves if the writes are large. So zeros are written only while the load is light.
//!
//! Zeros are written in chunks. A small chunk changes metadata too often, and a large one delays
//! the next sync, which has to wait for it. So a chunk covers the space of a few dozen writes, and
//! delays a sync by about as long as one or two writes take.
//!
//! Invariant
//!  PREWRITE-1. Zeros never overwrite a batch. Their range starts after all assigned positions, and
//!      no write that reaches into the range starts before the zeros have been written. Tests:
//!      `a_batch_waits_for_the_zeros_in_its_range`, `batches_that_overtake_the_zeros_are_kept`.
//!
//! Crash: the zeros need not be durable. With or without them, no batch follows the end of the log.

use std::io;
use std::sync::Arc;

use super::{AssignedWrite, Writer};
use crate::format::{COUNT_MAX, to_u64};
use crate::wal::steps::{Content, PreparedSegment, Prewrite};

/// The load is heavy if, on average, a write starts with this many bytes in flight, including its
/// own. Zeros would then cost more time than they save.
const HEAVY_LOAD_BYTES: usize = 24 << 10;
/// A follower with more bytes in flight is catching up, so all of them count as its load. With
/// fewer, the average size of its batches counts; see `load_of`.
const JOINED_BYTES_MAX: usize = 256 << 10;
/// Each write contributes one part in this many to the average.
const AVERAGED_WRITES: usize = 16;
/// A program that opens the log for fewer writes than this gains nothing from zeros.
const WRITES_BEFORE_ZEROS: u64 = 6;
/// The length of a chunk of zeros is a multiple of `Config::prewrite_bytes / PARTS`, called a
/// *part*. A chunk has at most `PARTS / 2` parts.
const PARTS: u64 = 8;
/// A chunk grows by one part for each this many bytes of load. By default, it then lasts for 32
/// writes.
const LOAD_BYTES_PER_PART: usize = 2 << 10;
/// The largest write of zeros. The sync of an append can wait for one such write.
pub(crate) const ZERO_CHUNK_BYTES: usize = 4 << 20;
/// A `written_end` beyond the end of any segment.
const NO_MORE_ZEROS: u64 = COUNT_MAX;

/// The load of the log, and how far its active segment has been written.
#[derive(Debug, Default)]
pub(super) struct Prewriting {
    /// The moving average of the bytes in flight when a write starts.
    load_bytes: usize,
    /// The number of writes since the log was opened.
    write_count: u64,
    /// The segment that `written_end` belongs to.
    segment: u64,
    /// The blocks before this offset need no zeros.
    written_end: u64,
    /// The next chunk is due when the log reaches this offset.
    due_offset: Option<u64>,
    in_flight: Option<ZerosInFlight>,
    /// No write may start, because an erasure is writing zeros.
    holds_writes: bool,
}

/// The range that is being filled with zeros.
#[derive(Clone, Copy, Debug)]
struct ZerosInFlight {
    segment: u64,
    start: u64,
    end: u64,
}

/// The load of a write: the bytes in flight when it starts, including its own. For a follower that
/// is not catching up, they are divided by the number of batches in the write, because the next
/// batches may arrive one by one.
pub(super) fn load_of(content: &Content, in_flight_bytes: usize) -> usize {
    match content {
        Content::Raw(batches) if in_flight_bytes <= JOINED_BYTES_MAX => {
            in_flight_bytes / batches.len().max(1)
        }
        _ => in_flight_bytes,
    }
}

impl Prewriting {
    /// Records that a write with this load starts.
    pub(super) fn handle_write(&mut self, load_bytes: usize) {
        self.write_count += 1;
        self.load_bytes -= self.load_bytes / AVERAGED_WRITES;
        self.load_bytes += load_bytes / AVERAGED_WRITES;
    }

    /// Records that `segment` becomes the active one.
    pub(super) fn handle_roll(&mut self, segment: &PreparedSegment) {
        self.segment = segment.number;
        self.written_end = segment.written_end;
        self.due_offset = None;
    }

    /// Whether this write must wait for the zeros in flight (PREWRITE-1).
    pub(super) fn blocks(&self, assigned: &AssignedWrite) -> bool {
        let end_offset = assigned.write.offset + to_u64(assigned.write.bytes.len());
        self.holds_writes
            || self.in_flight.is_some_and(|zeros| {
                zeros.segment == assigned.end.segment && end_offset > zeros.start
            })
    }
}

impl Writer {
    /// The average of the bytes in flight when one of the last writes started.
    pub(crate) fn load_bytes(&self) -> usize {
        self.prewriting.load_bytes
    }

    /// Whether prewriting is on, and the load is light enough for it to save time.
    pub(crate) fn wants_zeros(&self) -> bool {
        self.config.prewrites_segments && self.prewriting.load_bytes < HEAVY_LOAD_BYTES
    }

    /// Whether the next write must wait for zeros that are being written.
    pub(crate) fn awaits_zeros(&self) -> bool {
        self.ready.front().is_some_and(|next| self.prewriting.blocks(next))
    }

    /// While `holds_writes` is set, no further write starts. An erasure needs that to write zeros.
    pub(crate) fn hold_writes(&mut self, holds_writes: bool) {
        self.prewriting.holds_writes = holds_writes;
    }

    /// Whether a chunk has become due since the last call. If it is written at once, all replicas
    /// write it at the same record, and so delay one commit instead of several.
    pub(crate) fn take_zeros_due(&mut self) -> bool {
        let offset = self.segment.as_ref().map_or(0, |active| active.offset);
        self.prewriting.due_offset.take_if(|due_offset| offset >= *due_offset).is_some()
    }

    /// The next range of the active segment to fill with zeros, if one is due. The caller must
    /// report the result to [`Writer::handle_prewritten`].
    pub(crate) fn start_prewrite(&mut self) -> Option<Prewrite> {
        assert!(self.prewriting.in_flight.is_none(), "one range is prewritten at a time");
        let has_written = self.prewriting.write_count >= WRITES_BEFORE_ZEROS;
        let can_write = !self.is_poisoned() && !self.is_blocked_by_full_disk();
        if !has_written || !can_write || !self.wants_zeros() {
            return None;
        }
        let active = self.segment.as_ref()?;
        if self.prewriting.segment != active.number {
            // The log was opened in this segment, or has rolled back to it. It is unknown which of
            // the remaining blocks were written before.
            self.prewriting.segment = active.number;
            self.prewriting.written_end = 0;
        }

        let block_bytes = u64::from(self.config.block_bytes);
        let part_bytes = self.config.prewrite_bytes / PARTS;
        let parts = (self.prewriting.load_bytes + LOAD_BYTES_PER_PART / 2) / LOAD_BYTES_PER_PART;
        let chunk_bytes = part_bytes * to_u64(parts).clamp(1, PARTS / 2);
        let chunk_bytes = chunk_bytes.clamp(1, to_u64(ZERO_CHUNK_BYTES));
        let chunk_bytes = chunk_bytes.min(active.bytes).next_multiple_of(block_bytes);
        // If the log has overtaken the zeros, they start a little ahead, so that the next batches
        // need not wait for them.
        let margin_bytes = (chunk_bytes / PARTS).next_multiple_of(block_bytes);
        let start = self.prewriting.written_end.max(active.offset + margin_bytes);
        let end = (start + chunk_bytes).min(active.data_end);
        if start >= end {
            return None;
        }
        if end - active.offset > self.config.prewrite_bytes {
            self.prewriting.due_offset = Some(end - self.config.prewrite_bytes);
            return None;
        }

        self.prewriting.in_flight = Some(ZerosInFlight { segment: active.number, start, end });
        Some(Prewrite { file: Arc::clone(&active.file), offsets: start..end })
    }

    /// Accepts the result of writing zeros, and lets batches into their range.
    ///
    /// A failure ends the zeros in that segment: they only save time. If the blocks are bad or the
    /// disk is full, the write of a batch finds that out too. Without direct I/O, a failure shows
    /// only in the sync of the next batch, and poisons the log as any failed sync does.
    pub(crate) fn handle_prewritten(&mut self, result: &io::Result<()>) {
        let zeros = self.prewriting.in_flight.take().expect("a prewrite was started");
        if self.prewriting.segment == zeros.segment {
            self.prewriting.written_end = if result.is_ok() { zeros.end } else { NO_MORE_ZEROS };
        }
    }
}
