//! The format of packed segments. The plain segment is split into frames of up to 64 KiB, which are
//! compressed separately so that a read can start anywhere. Backup objects use the same frames.
//!
//! A packed file contains a header, the frames, a table of the frames, parity, and a *tail* with
//! spare copies of the table and the header.
//!
//! Layout: FORMAT.md, "Packed segments" and "Backups". `segment::packed` reads such a file,
//! `segment::rewriter` writes it.
//!
//! Invariants
//!  FRAMES-1. Only bytes with the right checksum are unpacked, into at most [`FRAME_BYTES`].
//!      Test: `damaged_frames_are_refused`.
//!  FRAMES-2. A valid table describes frames in ascending order that lie inside the file and the
//!      segment. Test: `impossible_tables_are_refused`.

use std::cell::Cell;
use std::io::{self, Cursor};
use std::ops::Range;

use zstd::bulk::{Compressor, Decompressor};

use super::bytes::{CHECKSUM_BYTES, checksum, open_block, put_block, to_u32, to_u64, to_usize};
use super::layout::{Decoder, put};
use super::limits::{COUNT_MAX, SEGMENT_BYTES};
use super::parity;
use super::version::{Fault, MAGIC_PACKED, VERSION};
use crate::layout;

/// The size of the header, and the alignment of the parity.
pub const HEADER_BYTES: usize = 4096;
/// A valid header has only zeros between this offset and its checksum.
pub const HEADER_FIELDS_BYTES: usize = 60;
/// The maximum uncompressed size of a frame.
pub const FRAME_BYTES: usize = 64 << 10;
const CHECKSUM_AT: usize = HEADER_BYTES - 4;
/// The compression level. Higher levels of zstd take several times as long to save another 10%.
pub const LEVEL: i32 = 1;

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
        /// Must be zero. Reserved for files from which individual records were removed.
        pub removed: [u8; 40],
    }

    /// How a frame is stored.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum FrameKind: u32 {
        /// Uncompressed, because compression does not make the frame shorter.
        0 => Plain,
        /// Compressed as a zstd frame.
        1 => Zstd,
    }

    /// A table entry that locates one frame. Parts of the segment that no frame covers read as
    /// zeros.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Frame {
        /// Offset in the segment.
        pub offset: u64,
        /// Offset in the packed file.
        pub place: u64,
        /// Length in the segment. Only a sparse frame has more than [`FRAME_BYTES`].
        pub plain_bytes: u32,
        /// Length in the packed file.
        pub bytes: u32,
        /// How it is stored.
        pub kind: FrameKind,
        /// Checksum over its bytes in the packed file.
        pub checksum: u32,
    }
}

/// The encoded size of a [`Frame`].
const ENTRY_BYTES: usize = 32;
/// The offset of the first frame in a backup object: after the magic number and the length.
const OBJECT_FRAMES_AT: u64 = 12;

/// Whether a file of this length may be a packed one. Most plain segments have a length that is a
/// power of two. A packed file is padded so that its length never is, which rules out most plain
/// files without a read.
pub fn may_be_packed(bytes: u64) -> bool {
    bytes > to_u64(HEADER_BYTES)
        && bytes.is_multiple_of(to_u64(HEADER_BYTES))
        && !bytes.is_power_of_two()
}

/// The offsets of the header copies in a file of this length: the first, last and second-to-last
/// block.
pub fn header_offsets(file_bytes: u64) -> [u64; 3] {
    let before_end = |blocks| file_bytes.saturating_sub(blocks * to_u64(HEADER_BYTES));
    [0, before_end(1), before_end(2)]
}

impl PackedHeader {
    /// Encodes the header block.
    pub fn encode(&self, block: &mut [u8]) {
        assert!(block.len() == HEADER_BYTES);
        put_block(MAGIC_PACKED, VERSION, self, block, CHECKSUM_AT);
    }

    /// Decodes the header block.
    ///
    /// # Errors
    /// The [`Fault`] that makes the header invalid.
    pub fn decode(block: &[u8]) -> Result<PackedHeader, Fault> {
        let header: PackedHeader = open_block(block, HEADER_BYTES, MAGIC_PACKED)?;
        let is_valid = (1..COUNT_MAX).contains(&header.segment)
            && SEGMENT_BYTES.contains(&header.segment_bytes)
            && header.parity_at <= parity::DATA_BYTES_MAX
            && header.table_at >= to_u64(HEADER_BYTES)
            && header.table_at < header.parity_at
            && to_u64(header.table_bytes()) <= header.parity_at - header.table_at
            && header.removed == [0; 40];
        if is_valid { Ok(header) } else { Err(Fault::Field) }
    }

    /// Where the parity ends and the tail starts.
    pub fn tail_at(&self) -> u64 {
        self.parity_at + parity::Layout::of(self.parity_at).file_bytes()
    }

    /// Builds the tail, which follows the parity: a second copy of the table, and two copies of the
    /// header. A third copy is added if the length of the file would otherwise be a power of two.
    pub fn tail(&self, frames: &[Frame]) -> Vec<u8> {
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

    /// The size of the frame table, including its checksum.
    #[must_use]
    pub fn table_bytes(&self) -> usize {
        to_usize(self.frame_count.into()) * ENTRY_BYTES + CHECKSUM_BYTES
    }

    /// Decodes the table of frames.
    ///
    /// # Errors
    /// The [`Fault`] that makes the table invalid.
    pub fn decode_table(&self, table: &[u8]) -> Result<Vec<Frame>, Fault> {
        let table = table.get(..self.table_bytes()).ok_or(Fault::Short)?;
        decode_frames(table, self.segment_bytes, &(to_u64(HEADER_BYTES)..self.table_at))
    }
}

/// Decodes a table. Its frames must lie within the first `plain_bytes` bytes of the content, and
/// must be stored within `stored_range`.
fn decode_frames(
    table: &[u8],
    plain_bytes: u64,
    stored_range: &Range<u64>,
) -> Result<Vec<Frame>, Fault> {
    let (entries, stored_checksum) = table.split_at(table.len() - CHECKSUM_BYTES);
    if checksum(entries).to_le_bytes() != stored_checksum {
        return Err(Fault::Checksum);
    }
    let frames = entries.chunks(ENTRY_BYTES).map(|entry| Decoder::new(entry).take());
    let frames: Vec<Frame> = frames.collect::<Result<_, _>>()?;

    let mut previous_end = 0;
    for frame in &frames {
        if frame.offset < previous_end || !frame.is_valid(plain_bytes, stored_range) {
            return Err(Fault::Field);
        }
        previous_end = frame.end().ok_or(Fault::Field)?;
    }
    Ok(frames)
}

/// Compresses a backup object. The result consists of magic number, length, frames and their table.
///
/// # Errors
/// If zstd cannot allocate memory.
pub fn pack_object(plain: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressor = Compressor::new(LEVEL)?;
    let mut out = Vec::new();
    let mut frames = Vec::new();
    put(&(MAGIC_PACKED, to_u64(plain.len())), &mut out);
    for (part, offset) in plain.chunks(FRAME_BYTES).zip((0..).step_by(FRAME_BYTES)) {
        frames.push(Frame::pack(&mut compressor, part, offset, &mut out, 0)?);
    }
    put_table(&frames, &mut out);
    Ok(out)
}

/// The uncompressed length that a backup object states. `None` if the object is not compressed.
#[must_use]
pub fn unpacked_bytes(object: &[u8]) -> Option<u64> {
    let (magic, plain_bytes) = Decoder::new(object).take::<(u32, u64)>().ok()?;
    (magic == MAGIC_PACKED).then_some(plain_bytes)
}

/// Decompresses a backup object whose uncompressed length is `plain_bytes`.
///
/// # Errors
/// If the object is corrupt, or its length differs from `plain_bytes`.
pub fn unpack_object(bytes: &[u8], plain_bytes: u64) -> Result<Vec<u8>, Fault> {
    if Decoder::new(bytes).take::<(u32, u64)>()? != (MAGIC_PACKED, plain_bytes) {
        return Err(Fault::Field);
    }
    let table_bytes =
        to_usize(plain_bytes.div_ceil(to_u64(FRAME_BYTES))) * ENTRY_BYTES + CHECKSUM_BYTES;
    let table_at = bytes.len().checked_sub(table_bytes).ok_or(Fault::Short)?;
    let stored_range = OBJECT_FRAMES_AT..to_u64(table_at);
    let mut plain = Vec::new();
    for frame in decode_frames(&bytes[table_at..], plain_bytes, &stored_range)? {
        if frame.is_sparse() {
            return Err(Fault::Field);
        }
        let place = to_usize(frame.place);
        plain.extend(frame.unpack(&bytes[place..place + to_usize(frame.bytes.into())])?);
    }
    Ok(plain)
}

/// Decompresses the intact frames of a corrupt backup object, and leaves zeros for the others.
/// `None` if no frame is intact, as in an object that is not compressed.
#[must_use]
pub fn unpack_intact_frames(bytes: &[u8], plain_bytes: u64) -> Option<Vec<u8>> {
    let entries_bytes = to_usize(plain_bytes.div_ceil(to_u64(FRAME_BYTES))) * ENTRY_BYTES;
    let table_at = bytes.len().checked_sub(entries_bytes + CHECKSUM_BYTES)?;
    let stored_range = OBJECT_FRAMES_AT..to_u64(table_at);
    let mut plain: Option<Vec<u8>> = None;
    // The table may be corrupt too. Each entry is confirmed by the checksum of its frame instead.
    let entries = bytes[table_at..].chunks_exact(ENTRY_BYTES);
    for (entry, offset) in entries.zip((0..).step_by(FRAME_BYTES)) {
        let Ok(frame) = Decoder::new(entry).take::<Frame>() else { continue };
        if frame.offset != offset
            || frame.is_sparse()
            || !frame.is_valid(plain_bytes, &stored_range)
        {
            continue;
        }
        let stored = &bytes[to_usize(frame.place)..][..to_usize(frame.bytes.into())];
        if let Ok(part) = frame.unpack(stored) {
            let plain = plain.get_or_insert_with(|| vec![0; to_usize(plain_bytes)]);
            plain[to_usize(offset)..][..part.len()].copy_from_slice(&part);
        }
    }
    plain
}

/// Decompresses a zstd frame into at most `plain_bytes`.
pub(crate) fn decompress(bytes: &[u8], plain_bytes: usize) -> io::Result<Vec<u8>> {
    with_decompressor(|context| context.decompress(bytes, plain_bytes))
}

/// Appends the content of a zstd frame to `out`. Fails if it exceeds the spare capacity of `out`.
pub(crate) fn decompress_into(bytes: &[u8], out: &mut Vec<u8>) -> io::Result<usize> {
    let start = to_u64(out.len());
    let mut cursor = Cursor::new(out);
    cursor.set_position(start);
    with_decompressor(|context| context.decompress_to_buffer(bytes, &mut cursor))
}

/// Each thread keeps its context, of about 100 KiB. A new one executes `cpuid`, which traps in a
/// virtual machine, and then takes longer than a small frame.
fn with_decompressor<T>(
    work: impl FnOnce(&mut Decompressor<'static>) -> io::Result<T>,
) -> io::Result<T> {
    thread_local! {
        static CONTEXT: Cell<Option<Decompressor<'static>>> = const { Cell::new(None) };
    }
    // `try_with`, because `CONTEXT` may already be destroyed if the destructor of another
    // thread-local variable reads a log.
    let mut context = match CONTEXT.try_with(Cell::take) {
        Ok(Some(context)) => context,
        _ => Decompressor::new()?,
    };
    let result = work(&mut context)?;
    let _ = CONTEXT.try_with(|kept| kept.set(Some(context)));
    Ok(result)
}

/// Appends the table of these frames.
pub fn put_table(frames: &[Frame], out: &mut Vec<u8>) {
    let start = out.len();
    for frame in frames {
        put(frame, out);
    }
    put(&checksum(&out[start..]), out);
}

impl Frame {
    /// Compresses the part of the segment at `offset`, and appends it to `out`. `out_at` is the
    /// offset of `out` in the packed file.
    pub fn pack(
        compressor: &mut Compressor<'_>,
        plain: &[u8],
        offset: u64,
        out: &mut Vec<u8>,
        out_at: u64,
    ) -> io::Result<Frame> {
        assert!((1..=FRAME_BYTES).contains(&plain.len()), "a frame has a limited length");
        let packed = compressor.compress(plain)?;
        let is_shorter = packed.len() < plain.len();
        let stored = if is_shorter { &packed[..] } else { plain };
        let frame = Frame {
            offset,
            place: out_at + to_u64(out.len()),
            plain_bytes: to_u32(plain.len()),
            bytes: to_u32(stored.len()),
            kind: if is_shorter { FrameKind::Zstd } else { FrameKind::Plain },
            checksum: checksum(stored),
        };
        out.extend_from_slice(stored);
        Ok(frame)
    }

    /// Verifies and decompresses the stored bytes of this frame.
    ///
    /// # Errors
    /// If the checksum does not match, or the bytes do not decompress to the frame's length.
    pub fn unpack(&self, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
        if bytes.len() != to_usize(self.bytes.into()) || checksum(bytes) != self.checksum {
            return Err(Fault::Checksum);
        }
        let plain_bytes = to_usize(self.plain_bytes.into()).min(FRAME_BYTES);
        let plain = match self.kind {
            FrameKind::Plain => bytes.to_vec(),
            FrameKind::Zstd => decompress(bytes, plain_bytes).map_err(|_| Fault::Body)?,
        };
        if plain.len() == plain_bytes || self.is_sparse() { Ok(plain) } else { Err(Fault::Body) }
    }

    /// Whether the content is batches without their padding and gaps; see `sparse_frame`.
    pub fn is_sparse(&self) -> bool {
        self.plain_bytes > to_u32(FRAME_BYTES)
    }

    /// Where the frame ends in the segment; `None` if that overflows.
    pub fn end(&self) -> Option<u64> {
        self.offset.checked_add(self.plain_bytes.into())
    }

    fn is_valid(&self, plain_bytes: u64, stored_range: &Range<u64>) -> bool {
        let stored_end = self.place.checked_add(self.bytes.into());
        (1..=self.plain_bytes.min(to_u32(FRAME_BYTES))).contains(&self.bytes)
            && self.end().is_some_and(|end| end <= plain_bytes)
            && self.place >= stored_range.start
            && stored_end.is_some_and(|end| end <= stored_range.end)
    }
}

#[cfg(test)]
mod tests;
