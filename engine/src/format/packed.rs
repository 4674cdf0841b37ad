//! Packed segments: the content of a sealed segment in compressed frames. Objects of backups have
//! the same frames.
//!
//! Layout: FORMAT.md, "Packed segments" and "Backups". `crate::segment::packed` reads such a file,
//! `crate::segment::rewriter` writes it.
//!
//! Invariants
//!  K1. Only bytes with the right checksum are unpacked, into [`FRAME_BYTES`] at most.
//!                                                                     test
//!                                                                     `damaged_frames_are_refused`
//!  K2. A valid table describes frames in ascending order that lie inside the file and the segment.
//!                                                                     test
//!                                                                     `impossible_tables_are_refused`

use std::io;
use std::ops::Range;

use zstd::bulk::{Compressor, decompress};

use super::bytes::{checksum, open_block, put_block, to_u32, to_u64, to_usize};
use super::layout::{Decoder, put};
use super::limits::{COUNT_MAX, SEGMENT_BYTES};
use super::parity;
use super::version::{Fault, MAGIC_PACKED, VERSION};
use crate::layout;

/// Bytes of the header, and the alignment of the parity.
pub const HEADER_BYTES: usize = 4096;
/// The most bytes of a segment in one frame.
pub const FRAME_BYTES: usize = 64 << 10;
const CHECKSUM_AT: usize = HEADER_BYTES - 4;
/// Higher levels of zstd need several times as long for a tenth less.
pub(crate) const LEVEL: i32 = 1;

layout! {
    /// The first block of a packed file.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct PackedHeader {
        /// The log of the segment.
        pub log_id: u128 as After<2>,
        /// The segment.
        pub segment: u64,
        /// Length of the plain file.
        pub segment_bytes: u64,
        /// Where the table of frames starts.
        pub table_at: u64,
        /// Where the parity starts, which covers everything before it.
        pub parity_at: u64,
        /// Number of frames.
        pub frame_count: u32,
        /// Zeros. Other values are for files from which single records were removed.
        pub removed: [u8; 40],
    }

    /// How a frame is stored.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum FrameKind: u32 {
        /// As it is, because it does not get shorter.
        0 => Plain,
        /// As a frame of zstd.
        1 => Zstd,
    }

    /// A part of the segment. The segment has zeros between its frames.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Frame {
        /// Offset in the segment.
        pub offset: u64,
        /// Offset in the packed file.
        pub place: u64,
        /// Length in the segment.
        pub plain_bytes: u32,
        /// Length in the packed file.
        pub bytes: u32,
        /// How it is stored.
        pub kind: FrameKind,
        /// Checksum over its bytes in the packed file.
        pub checksum: u32,
    }
}

/// Bytes of a table entry.
const ENTRY_BYTES: usize = 32;
/// Where the frames of an object of a backup start.
const OBJECT_FRAMES_AT: u64 = 12;

/// Whether a file may be a packed one. Its length is never a power of two, and that of most plain
/// segments is.
pub(crate) fn may_be_packed(bytes: u64) -> bool {
    bytes > to_u64(HEADER_BYTES)
        && bytes.is_multiple_of(to_u64(HEADER_BYTES))
        && !bytes.is_power_of_two()
}

/// Where a file of this length has its header: at the start, and twice at the end.
pub(crate) fn header_places(file_bytes: u64) -> [u64; 3] {
    let before_end = |blocks| file_bytes.saturating_sub(blocks * to_u64(HEADER_BYTES));
    [0, before_end(1), before_end(2)]
}

impl PackedHeader {
    /// Encodes the header block.
    pub fn encode(&self, block: &mut [u8]) {
        assert!(block.len() == HEADER_BYTES);
        put_block((MAGIC_PACKED, VERSION), self, block, CHECKSUM_AT);
    }

    /// Decodes the header block.
    ///
    /// # Errors
    /// The [`Fault`] that makes the header invalid.
    pub fn decode(block: &[u8]) -> Result<PackedHeader, Fault> {
        let header: PackedHeader = open_block(block, HEADER_BYTES, MAGIC_PACKED)?;
        let possible = (1..COUNT_MAX).contains(&header.segment)
            && SEGMENT_BYTES.contains(&header.segment_bytes)
            && header.parity_at <= parity::DATA_BYTES_MAX
            && header.table_at >= to_u64(HEADER_BYTES)
            && header.table_at < header.parity_at
            && to_u64(header.table_bytes()) <= header.parity_at - header.table_at
            && header.removed == [0; 40];
        if possible { Ok(header) } else { Err(Fault::Field) }
    }

    /// Where the parity ends and the tail starts.
    pub(crate) fn tail_at(&self) -> u64 {
        self.parity_at + parity::Layout::of(self.parity_at).file_bytes()
    }

    /// The table again, and the header twice, or three times if the file would get an impossible
    /// length.
    pub(crate) fn tail(&self, frames: &[Frame]) -> Vec<u8> {
        let mut tail = Vec::new();
        let mut block = vec![0; HEADER_BYTES];
        put_table(frames, &mut tail);
        tail.resize(tail.len().next_multiple_of(HEADER_BYTES), 0);
        self.encode(&mut block);
        tail.extend(block.repeat(2));
        if !may_be_packed(self.tail_at() + to_u64(tail.len())) {
            tail.extend(block);
        }
        tail
    }

    /// Bytes of the table, with its checksum.
    #[must_use]
    pub fn table_bytes(&self) -> usize {
        to_usize(self.frame_count.into()) * ENTRY_BYTES + 4
    }

    /// Decodes the table of frames.
    ///
    /// # Errors
    /// The [`Fault`] that makes the table invalid.
    pub fn decode_table(&self, table: &[u8]) -> Result<Vec<Frame>, Fault> {
        let table = table.get(..self.table_bytes()).ok_or(Fault::Short)?;
        frames_in(table, self.segment_bytes, &(to_u64(HEADER_BYTES)..self.table_at))
    }
}

/// The frames in a table. Together they have up to `plain_bytes` bytes, and are stored at `places`.
fn frames_in(table: &[u8], plain_bytes: u64, places: &Range<u64>) -> Result<Vec<Frame>, Fault> {
    let (entries, stored) = table.split_at(table.len() - 4);
    if checksum(entries).to_le_bytes() != stored {
        return Err(Fault::Checksum);
    }
    let frames = entries.chunks(ENTRY_BYTES).map(|entry| Decoder::new(entry).take());
    let frames: Vec<Frame> = frames.collect::<Result<_, _>>()?;
    let mut end = 0;
    let mut is_possible = true;
    for frame in &frames {
        is_possible &= frame.offset >= end && frame.is_possible(plain_bytes, places);
        end = frame.end().unwrap_or(u64::MAX);
    }
    if is_possible { Ok(frames) } else { Err(Fault::Field) }
}

/// Compresses an object of a backup: magic number, length, frames and their table.
///
/// # Errors
/// zstd has no memory.
pub fn pack_object(plain: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressor = Compressor::new(LEVEL)?;
    let mut out = Vec::new();
    let mut frames = Vec::new();
    put(&(MAGIC_PACKED, to_u64(plain.len())), &mut out);
    for (part, offset) in plain.chunks(FRAME_BYTES).zip((0..).step_by(FRAME_BYTES)) {
        frames.push(Frame::pack(&mut compressor, part, offset, (&mut out, 0))?);
    }
    put_table(&frames, &mut out);
    Ok(out)
}

/// The content of a compressed object, which has `plain_bytes` bytes.
///
/// # Errors
/// The [`Fault`] of the object.
pub fn unpack_object(bytes: &[u8], plain_bytes: u64) -> Result<Vec<u8>, Fault> {
    if Decoder::new(bytes).take::<(u32, u64)>()? != (MAGIC_PACKED, plain_bytes) {
        return Err(Fault::Field);
    }
    let table_bytes = to_usize(plain_bytes.div_ceil(to_u64(FRAME_BYTES))) * ENTRY_BYTES + 4;
    let table_at = bytes.len().checked_sub(table_bytes).ok_or(Fault::Short)?;
    let places = OBJECT_FRAMES_AT..to_u64(table_at);
    let mut plain = Vec::new();
    for frame in frames_in(&bytes[table_at..], plain_bytes, &places)? {
        let place = to_usize(frame.place);
        plain.extend(frame.unpack(&bytes[place..place + to_usize(frame.bytes.into())])?);
    }
    Ok(plain)
}

/// Appends the table of these frames.
pub(crate) fn put_table(frames: &[Frame], out: &mut Vec<u8>) {
    let start = out.len();
    frames.iter().for_each(|frame| put(frame, out));
    put(&checksum(&out[start..]), out);
}

impl Frame {
    /// Compresses a part of the segment, and appends it to `out`, which the packed file has at
    /// `out_at`.
    pub(crate) fn pack(
        compressor: &mut Compressor<'_>,
        plain: &[u8],
        offset: u64,
        (out, out_at): (&mut Vec<u8>, u64),
    ) -> io::Result<Frame> {
        assert!((1..=FRAME_BYTES).contains(&plain.len()), "a frame has a limited length");
        let packed = compressor.compress(plain)?;
        let (kind, bytes) = match packed.len() < plain.len() {
            true => (FrameKind::Zstd, &packed[..]),
            false => (FrameKind::Plain, plain),
        };
        let place = out_at + to_u64(out.len());
        out.extend_from_slice(bytes);
        let plain_bytes = to_u32(plain.len());
        let checksum = checksum(bytes);
        Ok(Frame { offset, place, plain_bytes, bytes: to_u32(bytes.len()), kind, checksum })
    }

    /// The part of the segment, from the bytes in the packed file.
    ///
    /// # Errors
    /// The [`Fault`] of these bytes.
    pub fn unpack(&self, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
        if bytes.len() != to_usize(self.bytes.into()) || checksum(bytes) != self.checksum {
            return Err(Fault::Checksum);
        }
        let plain_bytes = to_usize(self.plain_bytes.into()).min(FRAME_BYTES);
        let plain = match self.kind {
            FrameKind::Plain => bytes.to_vec(),
            FrameKind::Zstd => decompress(bytes, plain_bytes).map_err(|_| Fault::Body)?,
        };
        if plain.len() == plain_bytes { Ok(plain) } else { Err(Fault::Body) }
    }

    /// Where it ends in the segment.
    pub(crate) fn end(&self) -> Option<u64> {
        self.offset.checked_add(self.plain_bytes.into())
    }

    fn is_possible(&self, plain_bytes: u64, places: &Range<u64>) -> bool {
        let end_place = self.place.checked_add(self.bytes.into());
        (1..=to_u32(FRAME_BYTES)).contains(&self.plain_bytes)
            && (1..=self.plain_bytes).contains(&self.bytes)
            && self.end().is_some_and(|end| end <= plain_bytes)
            && self.place >= places.start
            && end_place.is_some_and(|end| end <= places.end)
    }
}

#[cfg(test)]
mod tests;
