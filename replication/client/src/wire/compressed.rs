//! Compresses the log data that a node sends to another one.
//!
//! The data is a sequence of *blocks*. Each has a codec (1 byte), its plain length and its stored
//! length (4 bytes each), and its stored bytes. Blocks are independent, so compressed bytes can be
//! reused: the zstd frames of a packed segment (one that is compressed on disk) are sent as they
//! are, and a write is compressed once for all followers.
//!
//! Invariants
//!  COMPRESSED-1. Data decompresses to the bytes that were sent. Test: `data_comes_back`.
//!  COMPRESSED-2. No input causes a panic, or takes more than [`FRAME_BYTES_MAX`] of memory.
//!      Tests: `bad_blocks_are_refused`, and fuzzing.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use cairnlog_engine::replica::PackedPart;
use cairnlog_protocol::layout::{Decoder, encode};
use zstd::zstd_safe::DCtx;

use super::frame::{FRAME_BYTES_MAX, Fault};

const PLAIN: u8 = 0;
const LZ4: u8 = 1;
const ZSTD: u8 = 2;
const BLOCK_HEAD_BYTES: usize = 9;
/// The same level as in packed segments.
const ZSTD_LEVEL: i32 = 1;

/// Segment headers and whole batches, and how they may be compressed.
#[derive(Clone, Debug)]
pub struct Part {
    /// The headers and batches.
    pub bytes: Bytes,
    /// How they may be compressed.
    pub compression: Compression,
}

/// How log data may be compressed on its way to a peer.
#[derive(Clone, Debug)]
pub enum Compression {
    /// Not at all.
    None,
    /// With lz4, where that costs less than the packets that it saves.
    Fast(SharedLz4),
    /// With zstd. The bytes are from a packed segment, and the list has the ranges for which that
    /// segment already stores a zstd frame.
    Packed(Vec<PackedPart>),
}

/// Caches the lz4 form of a `Part` for all peers that get it. The first sender fills it, with
/// `None` if lz4 saves less than a third.
#[derive(Clone, Debug, Default)]
pub struct SharedLz4(Arc<OnceLock<Option<Bytes>>>);

impl SharedLz4 {
    /// Whether an attempt has shown that the part is not worth compressing.
    pub fn has_failed(&self) -> bool {
        matches!(self.0.get(), Some(None))
    }

    /// The lz4 form of `plain`, which only the first call computes. `None` if it saves too little.
    fn of(&self, plain: &[u8]) -> Option<Bytes> {
        let compress = || {
            let mut stored = lz4_flex::block::compress(plain);
            stored.shrink_to_fit();
            (stored.len() <= plain.len() / 3 * 2).then(|| stored.into())
        };
        self.0.get_or_init(compress).clone()
    }
}

/// Encodes the parts as blocks. The buffers are to be sent in order; they refer to the bytes of the
/// parts instead of copying them.
pub fn compress(parts: Vec<Part>) -> Vec<Bytes> {
    let mut blocks = Blocks::default();
    for Part { bytes, compression } in parts {
        match compression {
            Compression::None => blocks.push(bytes, PLAIN, None),
            Compression::Fast(shared) => {
                let stored = shared.of(&bytes);
                blocks.push(bytes, LZ4, stored);
            }
            Compression::Packed(packed) => {
                let mut start = 0;
                for PackedPart { range, frame } in packed {
                    blocks.push_with_zstd(bytes.slice(start..range.start));
                    start = range.end;
                    blocks.push(bytes.slice(range), ZSTD, Some(frame.into()));
                }
                blocks.push_with_zstd(bytes.slice(start..));
            }
        }
    }
    blocks.0
}

#[derive(Default)]
struct Blocks(Vec<Bytes>);

impl Blocks {
    /// Adds `stored`, which `codec` has made of `plain`. Without it, adds the plain bytes.
    fn push(&mut self, plain: Bytes, codec: u8, stored: Option<Bytes>) {
        if plain.is_empty() {
            return;
        }
        let length_of = |bytes: &Bytes| u32::try_from(bytes.len()).expect("a frame is below 4 GiB");
        let plain_bytes = length_of(&plain);
        let (codec, stored) = match stored {
            Some(stored) if stored.len() < plain.len() => (codec, stored),
            _ => (PLAIN, plain),
        };
        let head: [u8; BLOCK_HEAD_BYTES] = encode(&(codec, plain_bytes, length_of(&stored)));
        self.0.extend([Bytes::copy_from_slice(&head), stored]);
    }

    fn push_with_zstd(&mut self, plain: Bytes) {
        if !plain.is_empty() {
            let stored = zstd::bulk::compress(&plain, ZSTD_LEVEL).ok();
            self.push(plain, ZSTD, stored.map(Bytes::from));
        }
    }
}

struct Block<'a> {
    codec: u8,
    plain_bytes: usize,
    stored: &'a [u8],
}

fn take_block<'a>(rest: &mut &'a [u8]) -> Result<Block<'a>, Fault> {
    let head = rest.split_off(..BLOCK_HEAD_BYTES).ok_or(Fault::Short)?;
    let (codec, plain_bytes, stored_bytes): (u8, u32, u32) = Decoder::new(head).take()?;
    let stored = rest.split_off(..stored_bytes as usize).ok_or(Fault::Short)?;
    Ok(Block { codec, plain_bytes: plain_bytes as usize, stored })
}

/// The plain bytes of these blocks.
///
/// # Errors
/// A block is malformed, or they are longer together than a frame without compression can be.
pub fn decompress_log_data(blocks: &[u8]) -> Result<Vec<u8>, Fault> {
    let mut rest = blocks;
    let mut plain_bytes = 0_usize;
    while !rest.is_empty() {
        plain_bytes = plain_bytes.saturating_add(take_block(&mut rest)?.plain_bytes);
    }
    if plain_bytes > FRAME_BYTES_MAX {
        return Err(Fault::Field);
    }

    let mut plain = vec![0; plain_bytes];
    let mut unfilled = plain.as_mut_slice();
    let mut zstd = None;
    let mut rest = blocks;
    while !rest.is_empty() {
        let Block { codec, plain_bytes, stored } = take_block(&mut rest)?;
        let target = unfilled.split_off_mut(..plain_bytes).ok_or(Fault::Field)?;
        let filled_bytes = match codec {
            PLAIN if stored.len() == plain_bytes => {
                target.copy_from_slice(stored);
                Some(plain_bytes)
            }
            LZ4 => lz4_flex::block::decompress_into(stored, target).ok(),
            // In one call, zstd allocates no window, whatever the frame declares.
            ZSTD => zstd.get_or_insert_with(DCtx::create).decompress(target, stored).ok(),
            _ => None,
        };
        if filled_bytes != Some(plain_bytes) {
            return Err(Fault::Field);
        }
    }
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(length: usize) -> Bytes {
        (0..length).map(|index| b"a text that repeats "[index % 20]).collect()
    }

    fn noise(length: usize) -> Bytes {
        let mut bytes = vec![0; length];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        bytes.into()
    }

    fn block(codec: u8, plain_bytes: usize, stored: &[u8]) -> Vec<u8> {
        let lengths =
            [plain_bytes, stored.len()].map(|one| u32::try_from(one).unwrap().to_le_bytes());
        [&[codec], lengths.as_flattened(), stored].concat()
    }

    #[test]
    fn data_comes_back() {
        let frame = zstd::bulk::compress(&text(3000)[1000..2000], 19).unwrap();
        let packed = vec![PackedPart { range: 1000..2000, frame: frame.clone() }];
        let (of_text, of_noise) = (SharedLz4::default(), SharedLz4::default());
        let parts = vec![
            Part { bytes: text(10), compression: Compression::None },
            Part { bytes: text(9000), compression: Compression::Fast(of_text.clone()) },
            Part { bytes: noise(500), compression: Compression::Fast(of_noise.clone()) },
            Part { bytes: text(3000), compression: Compression::Packed(packed) },
            Part { bytes: noise(500), compression: Compression::Packed(Vec::new()) },
        ];
        let plain: Vec<Bytes> = parts.iter().map(|part| part.bytes.clone()).collect();
        let blocks = compress(parts.clone());
        assert_eq!(decompress_log_data(&blocks.concat()), Ok(plain.concat()));
        assert!(blocks.concat().len() < 1400 && blocks.contains(&frame.into()));
        assert_eq!((of_text.has_failed(), of_noise.has_failed()), (false, true));
        assert_eq!(compress(parts)[3].as_ptr(), blocks[3].as_ptr(), "lz4 has run once");
    }

    #[test]
    fn bad_blocks_are_refused() {
        let zeros = vec![0; FRAME_BYTES_MAX / 2 + 1];
        let half = block(ZSTD, zeros.len(), &zstd::bulk::compress(&zeros, 1).unwrap());
        assert_eq!(decompress_log_data(&half), Ok(zeros));
        assert_eq!(decompress_log_data(&half.repeat(2)), Err(Fault::Field));
        assert_eq!(decompress_log_data(&half[..half.len() - 1]), Err(Fault::Short));

        let plain = text(100);
        let lz4 = lz4_flex::block::compress(&plain);
        let zstd = zstd::bulk::compress(&plain, 1).unwrap();
        for (codec, stored) in [(PLAIN, &plain[..]), (LZ4, &lz4), (ZSTD, &zstd)] {
            assert_eq!(decompress_log_data(&block(codec, 100, stored)), Ok(plain.to_vec()));
            for bad in [block(codec, 99, stored), block(codec, 101, stored), block(3, 100, stored)]
            {
                assert_eq!(decompress_log_data(&bad), Err(Fault::Field), "codec {codec}");
            }
        }
    }
}
