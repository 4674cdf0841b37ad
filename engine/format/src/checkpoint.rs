//! Checkpoint files: a header block, then the content in chunks with their own checksums.
//!
//! Layout: FORMAT.md, "Checkpoints". `format::table` decodes the content of the engine's own
//! checkpoints.
//!
//! A checksum for each chunk of 64 KiB lets a reader verify the content as it streams.
//!
//! Invariants
//!  CHUNK-1. A chunk is rejected if it comes from another checkpoint or another position. Its
//!      checksum covers the identity of the checkpoint and the number of the chunk.
//!      Test: `a_chunk_from_another_place_is_refused`.

use super::bytes::{
    CHECKSUM_BYTES, checksum, open_block, parse_number, put_block, to_u32, to_u64, to_usize,
};
use super::layout::{Decoder, put};
use super::limits::COUNT_MAX;
use super::version::{Fault, MAGIC_CHECKPOINT, VERSION};
use crate::{Epoch, Lsn, layout};

/// The size of the header block.
pub const HEADER_BYTES: usize = 4096;
/// The size of a chunk on disk. The last chunk can be shorter.
pub const PIECE_BYTES: usize = 64 << 10;
/// How much content a full chunk holds.
pub const PIECE_CONTENT_BYTES: usize = PIECE_BYTES - CHUNK_TAIL_BYTES;
/// Each chunk ends with the length of its content and its checksum.
const CHUNK_TAIL_BYTES: usize = 8;
const CHECKSUM_AT: usize = HEADER_BYTES - 4;
/// The length of every chunk is a multiple of this.
const CHUNK_ALIGNMENT: usize = 4096;

layout! {
    /// The kind of a checkpoint.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Kind: u8 {
        /// The engine's own checkpoint: the table of sealed segments and epochs.
        1 => Segments,
        /// The state of the application.
        2 => State,
    }
}

impl Kind {
    fn suffix(self) -> &'static str {
        match self {
            Kind::Segments => ".segments",
            Kind::State => ".checkpoint",
        }
    }
}

/// The file name of a checkpoint.
#[must_use]
pub fn file_name(kind: Kind, lsn: Lsn) -> String {
    format!("{:020}{}", lsn.get(), kind.suffix())
}

/// Parses the file name of a checkpoint; `None` for any other name.
#[must_use]
pub fn parse_file_name(name: &str) -> Option<(Kind, Lsn)> {
    [Kind::Segments, Kind::State].into_iter().find_map(|kind| {
        let lsn = parse_number(name, kind.suffix()).filter(|lsn| *lsn < COUNT_MAX)?;
        Some((kind, Lsn::new(lsn)))
    })
}

layout! {
    /// The header of a checkpoint file.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct CheckpointHeader {
        /// The kind of the checkpoint.
        pub kind: Kind,
        /// The log that it belongs to.
        pub log_id: u128 as After<1>,
        /// The checkpoint covers every record below this LSN, and no other.
        pub lsn: Lsn,
        /// The epoch of the writer.
        pub epoch: Epoch,
        /// When the checkpoint was taken, in milliseconds since 1970.
        pub time_ms: u64,
        /// Bytes of content.
        pub content_bytes: u64,
    }
}

impl CheckpointHeader {
    /// Encodes the header block.
    pub fn encode(&self, block: &mut [u8]) {
        assert!(block.len() == HEADER_BYTES);
        put_block(MAGIC_CHECKPOINT, VERSION, self, block, CHECKSUM_AT);
    }

    /// The start value for the checksums of the chunks. It differs between checkpoints, so a chunk
    /// from another checkpoint fails verification. It does not cover `content_bytes`, which is
    /// unknown until all chunks are written.
    pub fn seed(&self) -> u32 {
        let mut bytes = Vec::new();
        put(&(self.kind, self.log_id, self.lsn, self.epoch, self.time_ms), &mut bytes);
        checksum(&bytes)
    }

    /// Decodes the header block.
    ///
    /// # Errors
    /// The [`Fault`] that makes the header invalid.
    pub fn decode(block: &[u8]) -> Result<CheckpointHeader, Fault> {
        let header: CheckpointHeader = open_block(block, HEADER_BYTES, MAGIC_CHECKPOINT)?;
        let is_valid = (1..COUNT_MAX).contains(&header.lsn.get())
            && header.epoch.get().max(header.content_bytes) < COUNT_MAX / 2;
        if is_valid { Ok(header) } else { Err(Fault::Field) }
    }

    /// Length of the file.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        let full_chunks = self.content_bytes / to_u64(PIECE_CONTENT_BYTES);
        let rest_bytes = to_usize(self.content_bytes % to_u64(PIECE_CONTENT_BYTES));
        let last_chunk_bytes = if rest_bytes == 0 { 0 } else { chunk_bytes(rest_bytes) };
        to_u64(HEADER_BYTES) + full_chunks * to_u64(PIECE_BYTES) + to_u64(last_chunk_bytes)
    }

    /// Bytes of content in a chunk; 0 after the last chunk.
    pub fn chunk_content_bytes(&self, number: u64) -> usize {
        let start = number.saturating_mul(to_u64(PIECE_CONTENT_BYTES));
        let rest = self.content_bytes.saturating_sub(start);
        to_usize(rest.min(to_u64(PIECE_CONTENT_BYTES)))
    }
}

/// The offset of a chunk in the file.
pub fn chunk_offset(number: u64) -> u64 {
    to_u64(HEADER_BYTES) + number * to_u64(PIECE_BYTES)
}

/// Length in the file of a chunk with this much content.
pub fn chunk_bytes(content_bytes: usize) -> usize {
    (content_bytes + CHUNK_TAIL_BYTES).next_multiple_of(CHUNK_ALIGNMENT)
}

/// Completes a chunk: writes zeros after the content, and the content's length and the checksum in
/// the last 8 bytes.
pub fn seal_chunk(chunk: &mut [u8], content_bytes: usize, number: u64, seed: u32) {
    let tail_at = chunk.len() - CHUNK_TAIL_BYTES;
    assert!(content_bytes <= tail_at, "the content leaves room for its checksum");
    let checksum_at = chunk.len() - CHECKSUM_BYTES;
    chunk[content_bytes..tail_at].fill(0);
    chunk[tail_at..checksum_at].copy_from_slice(&to_u32(content_bytes).to_le_bytes());
    let checksum = chunk_checksum(&chunk[..checksum_at], number, seed);
    chunk[checksum_at..].copy_from_slice(&checksum.to_le_bytes());
}

/// Checks a chunk and returns its content.
///
/// # Errors
/// [`Fault::Checksum`], [`Fault::Field`] if the length differs, or [`Fault::Short`] if the file is
/// too short.
pub fn open_chunk(
    chunk: &[u8],
    content_bytes: usize,
    number: u64,
    seed: u32,
) -> Result<&[u8], Fault> {
    let Some(chunk) = chunk.get(..chunk_bytes(content_bytes)) else { return Err(Fault::Short) };
    let tail_at = chunk.len() - CHUNK_TAIL_BYTES;
    let checksum_at = chunk.len() - CHECKSUM_BYTES;
    let (length, checksum): (u32, u32) = Decoder::new(&chunk[tail_at..]).take()?;
    if checksum != chunk_checksum(&chunk[..checksum_at], number, seed) {
        return Err(Fault::Checksum);
    }
    if length != to_u32(content_bytes) {
        return Err(Fault::Field);
    }
    Ok(&chunk[..content_bytes])
}

fn chunk_checksum(bytes: &[u8], number: u64, seed: u32) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&seed.to_le_bytes());
    hasher.update(&number.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(content_bytes: u64) -> CheckpointHeader {
        CheckpointHeader {
            kind: Kind::State,
            log_id: 1,
            lsn: Lsn::new(7),
            epoch: Epoch::new(2),
            time_ms: 3,
            content_bytes,
        }
    }

    #[test]
    fn round_trip_and_every_flipped_bit() {
        let mut block = vec![0; HEADER_BYTES];
        header(9).encode(&mut block);
        assert_eq!(CheckpointHeader::decode(&block), Ok(header(9)));
        for bit in 0..block.len() * 8 {
            block[bit / 8] ^= 1 << (bit % 8);
            assert!(CheckpointHeader::decode(&block).is_err(), "bit {bit} was not detected");
            block[bit / 8] ^= 1 << (bit % 8);
        }
        assert_eq!(CheckpointHeader::decode(&[0; HEADER_BYTES]), Err(Fault::Magic));
    }

    #[test]
    fn a_chunk_from_another_place_is_refused() {
        let mut chunk = vec![0; chunk_bytes(11)];
        chunk[..11].copy_from_slice(b"hello world");
        seal_chunk(&mut chunk, 11, 4, 99);
        assert_eq!(open_chunk(&chunk, 11, 4, 99), Ok(&b"hello world"[..]));
        assert_eq!(open_chunk(&chunk, 11, 5, 99), Err(Fault::Checksum));
        assert_eq!(open_chunk(&chunk, 11, 4, 98), Err(Fault::Checksum));
        assert_eq!(open_chunk(&chunk, 12, 4, 99), Err(Fault::Field));
        assert_eq!(open_chunk(&chunk[..4095], 11, 4, 99), Err(Fault::Short));
        for bit in 0..chunk.len() * 8 {
            chunk[bit / 8] ^= 1 << (bit % 8);
            assert!(open_chunk(&chunk, 11, 4, 99).is_err(), "bit {bit} was not detected");
            chunk[bit / 8] ^= 1 << (bit % 8);
        }
        assert!(open_chunk(&vec![0; PIECE_BYTES], 0, 0, 0).is_err(), "zeros must be invalid");
    }

    #[test]
    fn lengths_agree() {
        for content in [0, 1, PIECE_CONTENT_BYTES - 1, PIECE_CONTENT_BYTES, 200_000] {
            let header = header(to_u64(content));
            let mut bytes = HEADER_BYTES;
            for number in 0.. {
                let content = header.chunk_content_bytes(number);
                if content == 0 {
                    break;
                }
                assert_eq!(to_u64(bytes), chunk_offset(number));
                bytes += chunk_bytes(content);
            }
            assert_eq!(header.file_bytes(), to_u64(bytes), "{content}");
        }
    }

    #[test]
    fn names() {
        for kind in [Kind::Segments, Kind::State] {
            assert_eq!(parse_file_name(&file_name(kind, Lsn::new(12))), Some((kind, Lsn::new(12))));
        }
        for name in ["12.checkpoint", "00000000000000000000.segments", "x.segments", ""] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }
}
