//! Compresses the records of a batch, and decompresses them up to a limit.

use std::io::{self, Read, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

use super::BatchError;

/// Each consumer's records are compressed anew, so the levels are fast ones.
const GZIP_LEVEL: u32 = 2;
const ZSTD_LEVEL: i32 = 1;
/// What zstd returns if its output does not fit. The number is a part of its stable interface.
const ZSTD_OUTPUT_TOO_SMALL: usize = 70_usize.wrapping_neg();
const ZSTD_FIRST_BUFFER_BYTES: usize = 2 << 20;
/// Begins the framing of snappy-java. Two versions of four bytes each follow.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEAD_BYTES: usize = 16;
/// The densest element of snappy makes 64 bytes from 3.
const SNAPPY_RATIO_MAX: usize = 22;
const FIRST_STEP_BYTES: usize = 16 << 10;
/// A buffer for this multiple of the compressed bytes seldom has to grow, which would copy it.
const EXPECTED_RATIO: usize = 5;

/// A codec, with its number in the attributes of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Codec {
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

impl Codec {
    /// The codec that this value of `compression.type` names, if any.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        match name.trim() {
            "gzip" => Some(Self::Gzip),
            "snappy" => Some(Self::Snappy),
            "lz4" => Some(Self::Lz4),
            "zstd" => Some(Self::Zstd),
            _ => None,
        }
    }

    /// The codec with this number in a batch's attributes, or `None` for no compression.
    pub(super) fn from_id(id: i16) -> Result<Option<Self>, BatchError> {
        match id {
            0 => Ok(None),
            1 => Ok(Some(Self::Gzip)),
            2 => Ok(Some(Self::Snappy)),
            3 => Ok(Some(Self::Lz4)),
            4 => Ok(Some(Self::Zstd)),
            _ => Err(BatchError::UnknownCodec(id)),
        }
    }

    pub(super) fn decompress(self, packed: &[u8], bytes_max: usize) -> Result<Vec<u8>, BatchError> {
        let expected_bytes = packed.len().saturating_mul(EXPECTED_RATIO).max(FIRST_STEP_BYTES);
        match self {
            Self::Gzip => {
                read_all(flate2::bufread::MultiGzDecoder::new(packed), expected_bytes, bytes_max)
            }
            Self::Snappy => decompress_snappy(packed, bytes_max),
            Self::Lz4 => {
                read_all(lz4_flex::frame::FrameDecoder::new(packed), expected_bytes, bytes_max)
            }
            Self::Zstd => decompress_zstd(packed, bytes_max),
        }
    }

    /// Appends the compressed form of `plain` to `output`.
    pub(super) fn compress(self, plain: &[u8], output: &mut Vec<u8>) -> io::Result<()> {
        match self {
            Self::Gzip => {
                let mut encoder = GzEncoder::new(output, Compression::new(GZIP_LEVEL));
                encoder.write_all(plain)?;
                encoder.finish()?;
            }
            Self::Snappy => {
                let start = output.len();
                output.resize(start + snap::raw::max_compress_len(plain.len()), 0);
                let length = snap::raw::Encoder::new().compress(plain, &mut output[start..])?;
                output.truncate(start + length);
            }
            Self::Lz4 => {
                let frame = FrameInfo::new().block_size(BlockSize::Max64KB);
                let mut encoder = FrameEncoder::with_frame_info(frame, output);
                encoder.write_all(plain)?;
                encoder.finish()?;
            }
            Self::Zstd => {
                let mut encoder = zstd::Encoder::new(output, ZSTD_LEVEL)?;
                // Some clients size their buffer by this field.
                encoder.set_pledged_src_size(Some(plain.len() as u64))?;
                encoder.write_all(plain)?;
                encoder.finish()?;
            }
        }
        Ok(())
    }
}

/// Decompresses in one call. A streaming decoder would allocate the window that the frame declares,
/// which is 128 MiB at level 22.
fn decompress_zstd(packed: &[u8], bytes_max: usize) -> Result<Vec<u8>, BatchError> {
    let mut capacity = ZSTD_FIRST_BUFFER_BYTES.min(bytes_max);
    loop {
        let mut unpacked = Vec::<u8>::with_capacity(capacity);
        match zstd::zstd_safe::decompress(&mut unpacked, packed) {
            Ok(_) => {
                unpacked.shrink_to_fit();
                return Ok(unpacked);
            }
            Err(ZSTD_OUTPUT_TOO_SMALL) if capacity < bytes_max => {
                capacity = capacity.saturating_mul(8).min(bytes_max);
            }
            Err(ZSTD_OUTPUT_TOO_SMALL) => return Err(BatchError::TooLarge { bytes_max }),
            Err(_) => return Err(BatchError::Compression),
        }
    }
}

/// Reads into a buffer that doubles, but only up to one byte beyond the limit.
fn read_all(
    mut decoder: impl Read,
    expected_bytes: usize,
    bytes_max: usize,
) -> Result<Vec<u8>, BatchError> {
    let mut unpacked = Vec::new();
    while let Some(remaining) = bytes_max.checked_sub(unpacked.len()) {
        let step = unpacked.len().max(expected_bytes).min(remaining.saturating_add(1));
        unpacked.reserve_exact(step);
        let read = decoder.by_ref().take(step as u64).read_to_end(&mut unpacked);
        if read.map_err(|_| BatchError::Compression)? < step {
            unpacked.shrink_to_fit();
            return Ok(unpacked);
        }
    }
    Err(BatchError::TooLarge { bytes_max })
}

/// Takes one raw block, as librdkafka sends it, or blocks with their lengths, as Java does.
fn decompress_snappy(packed: &[u8], bytes_max: usize) -> Result<Vec<u8>, BatchError> {
    let mut unpacked = Vec::new();
    if !packed.starts_with(XERIAL_MAGIC) {
        append_snappy_block(packed, &mut unpacked, bytes_max)?;
        return Ok(unpacked);
    }
    let mut rest = packed.get(XERIAL_HEAD_BYTES..).ok_or(BatchError::Compression)?;
    while !rest.is_empty() {
        let block = take_xerial_block(&mut rest).ok_or(BatchError::Compression)?;
        append_snappy_block(block, &mut unpacked, bytes_max)?;
    }
    Ok(unpacked)
}

fn take_xerial_block<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, later) = rest.split_first_chunk()?;
    *rest = later;
    rest.split_off(..usize::try_from(u32::from_be_bytes(*length)).ok()?)
}

fn append_snappy_block(
    block: &[u8],
    unpacked: &mut Vec<u8>,
    bytes_max: usize,
) -> Result<(), BatchError> {
    let length = snap::raw::decompress_len(block).map_err(|_| BatchError::Compression)?;
    // The block only claims this length, so it gets no more memory than its bytes can fill.
    if length > block.len().saturating_mul(SNAPPY_RATIO_MAX) {
        return Err(BatchError::Compression);
    }
    let start = unpacked.len();
    let remaining = bytes_max - start;
    if length > remaining {
        return Err(BatchError::TooLarge { bytes_max });
    }
    if length > unpacked.capacity() - start {
        unpacked.reserve_exact(length.max(start).min(remaining));
    }
    unpacked.resize(start + length, 0);
    let written = snap::raw::Decoder::new().decompress(block, &mut unpacked[start..]);
    written.map(drop).map_err(|_| BatchError::Compression)
}
