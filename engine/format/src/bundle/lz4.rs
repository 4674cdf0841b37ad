//! Reads the LZ4 frame of a bundle, into a buffer of the exact length.
//!
//! A consumer gets a producer's frame as it is. So a new frame must be one that every decoder
//! reads: independent blocks, no dictionary, correct checksums, and nothing after its end.

use lz4_flex::block::decompress_into;
use twox_hash::XxHash32;

use crate::bytes::to_u64;
use crate::layout::Decoder;

const MAGIC: u32 = 0x184d_2204;
/// The flags that a frame must have: version 1, and independent blocks.
const FLAGS_REQUIRED: u8 = 0x60;
const FLAG_CONTENT_SIZE: u8 = 0x08;
const FLAG_CONTENT_CHECKSUM: u8 = 0x04;
/// Set in the length of a block that is not compressed.
const PLAIN_BLOCK_BIT: u32 = 1 << 31;
const BLOCKS_MAX: usize = 4096;

const MATCH_BYTES_MIN: usize = 4;
/// A block with a match ends with at least this many literals.
const LAST_LITERALS_MIN: usize = 5;
/// The last match of a block begins at least this many bytes before its end.
const LAST_MATCH_DISTANCE_MIN: usize = 12;

/// A frame whose header is valid, divided into its blocks.
pub(super) struct Frame<'a> {
    blocks: Vec<Block<'a>>,
    block_bytes_max: usize,
    content_bytes: Option<u64>,
    content_checksum: Option<u32>,
}

enum Block<'a> {
    Plain(&'a [u8]),
    Compressed(&'a [u8]),
}

impl<'a> Frame<'a> {
    /// `None` unless `bytes` are exactly one frame that a bundle may have.
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Frame<'a>> {
        let mut decoder = Decoder::new(bytes);
        let (magic, flags, block_size) = decoder.take::<(u32, u8, u8)>().ok()?;
        if magic != MAGIC || flags & !(FLAG_CONTENT_SIZE | FLAG_CONTENT_CHECKSUM) != FLAGS_REQUIRED
        {
            return None;
        }
        let block_bytes_max = match block_size {
            0x40 => 64 << 10,
            0x50 => 256 << 10,
            0x60 => 1 << 20,
            0x70 => 4 << 20,
            _ => return None,
        };
        let has = |flag: u8| flags & flag != 0;
        let content_bytes = if has(FLAG_CONTENT_SIZE) { Some(decoder.take().ok()?) } else { None };
        let descriptor = &bytes[size_of_val(&MAGIC)..bytes.len() - decoder.left()];
        if decoder.take::<u8>().ok()? != XxHash32::oneshot(0, descriptor).to_le_bytes()[1] {
            return None;
        }

        let blocks = take_blocks(&mut decoder, block_bytes_max)?;
        let content_checksum =
            if has(FLAG_CONTENT_CHECKSUM) { Some(decoder.take().ok()?) } else { None };
        decoder.end().ok()?;
        Some(Frame { blocks, block_bytes_max, content_bytes, content_checksum })
    }

    /// The length of the content. `None` if a block breaks a rule that only some decoders enforce.
    pub(super) fn checked_length(&self) -> Option<usize> {
        let mut length = 0;
        for block in &self.blocks {
            length += match block {
                Block::Plain(bytes) => bytes.len(),
                Block::Compressed(bytes) => checked_block_length(bytes)
                    .filter(|length| (1..=self.block_bytes_max).contains(length))?,
            };
        }
        self.content_bytes.is_none_or(|stated| stated == to_u64(length)).then_some(length)
    }

    /// The content. `None` if a block is malformed, or the content has another length.
    pub(super) fn unpack(&self, unpacked_bytes: usize) -> Option<Vec<u8>> {
        let mut unpacked = vec![0; unpacked_bytes];
        (self.unpack_into(&mut unpacked)? == unpacked_bytes).then_some(unpacked)
    }

    /// Writes the content, and returns its length. `None` if a block is malformed, or does not fit.
    fn unpack_into(&self, unpacked: &mut [u8]) -> Option<usize> {
        let mut length = 0;
        for block in &self.blocks {
            // A block sees no earlier output, so it fails if it depends on another one.
            let rest = &mut unpacked[length..];
            length += match block {
                Block::Plain(bytes) => {
                    rest.get_mut(..bytes.len())?.copy_from_slice(bytes);
                    bytes.len()
                }
                Block::Compressed(bytes) => decompress_into(bytes, rest).ok()?,
            };
        }
        Some(length)
    }

    /// Whether the frame has no checksum of its content, or that of `unpacked`.
    pub(super) fn matches(&self, unpacked: &[u8]) -> bool {
        self.content_checksum.is_none_or(|stated| stated == XxHash32::oneshot(0, unpacked))
    }
}

/// Writes the content of a stored frame, and returns its length. The checksum of its batch has
/// protected the frame since it was checked.
pub(super) fn unpack_into(frame: &[u8], unpacked: &mut [u8]) -> Option<usize> {
    Frame::parse(frame)?.unpack_into(unpacked)
}

/// Takes all blocks, and the mark after the last one.
fn take_blocks<'a>(decoder: &mut Decoder<'a>, block_bytes_max: usize) -> Option<Vec<Block<'a>>> {
    let mut blocks = Vec::new();
    loop {
        let prefix: u32 = decoder.take().ok()?;
        if prefix == 0 {
            return Some(blocks);
        }
        let length = (prefix & !PLAIN_BLOCK_BIT) as usize;
        if !(1..=block_bytes_max).contains(&length) || blocks.len() == BLOCKS_MAX {
            return None;
        }
        let bytes = decoder.bytes(length).ok()?;
        let is_plain = prefix & PLAIN_BLOCK_BIT != 0;
        blocks.push(if is_plain { Block::Plain(bytes) } else { Block::Compressed(bytes) });
    }
}

/// The length of the content of a block. `None` if the block does not end as the specification
/// demands: `lz4_flex` decodes such a block, but the reference decoder may refuse it.
fn checked_block_length(mut block: &[u8]) -> Option<usize> {
    let mut length = 0;
    let mut match_bytes = 0;
    loop {
        let token = *block.split_off_first()?;
        let literal_bytes = take_length(token >> 4, &mut block)?;
        block = block.get(literal_bytes..)?;
        length += literal_bytes;
        if block.is_empty() {
            let is_far_from_match = literal_bytes >= LAST_LITERALS_MIN
                && match_bytes + literal_bytes >= LAST_MATCH_DISTANCE_MIN;
            let ends_well = token & 0xf == 0 && (match_bytes == 0 || is_far_from_match);
            return ends_well.then_some(length);
        }
        // The distance of the match.
        block = block.get(size_of::<u16>()..)?;
        match_bytes = MATCH_BYTES_MIN + take_length(token & 0xf, &mut block)?;
        length += match_bytes;
    }
}

/// The length that begins with this half of a token. 15 means that further bytes add to it.
#[inline]
fn take_length(half: u8, block: &mut &[u8]) -> Option<usize> {
    let mut length = usize::from(half);
    let mut continues = half == 0xf;
    while continues {
        let byte = *block.split_off_first()?;
        length += usize::from(byte);
        continues = byte == u8::MAX;
    }
    Some(length)
}
