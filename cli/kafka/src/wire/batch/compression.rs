//! Decompresses the records of a batch, up to a limit.

use std::io::Read;

use super::BatchError;

/// A decoder of zstd holds a window of up to 8 MiB beside its output.
pub(super) const ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// Begins the framing of snappy-java. Two versions of four bytes each follow.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEAD_BYTES: usize = 16;
/// The densest element of snappy makes 64 bytes from 3.
const SNAPPY_RATIO_MAX: usize = 22;
const FIRST_STEP_BYTES: usize = 16 << 10;

#[derive(Clone, Copy, Debug)]
pub(super) enum Codec {
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl Codec {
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
        match self {
            Self::Gzip => read_all(flate2::bufread::MultiGzDecoder::new(packed), bytes_max),
            Self::Snappy => decompress_snappy(packed, bytes_max),
            Self::Lz4 => read_all(lz4_flex::frame::FrameDecoder::new(packed), bytes_max),
            Self::Zstd => {
                let mut decoder = zstd::stream::read::Decoder::with_buffer(packed)
                    .map_err(|_| BatchError::Compression)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(|_| BatchError::Compression)?;
                read_all(decoder, bytes_max)
            }
        }
    }
}

/// Reads into a buffer that doubles, but only up to one byte beyond the limit.
fn read_all(mut decoder: impl Read, bytes_max: usize) -> Result<Vec<u8>, BatchError> {
    let mut unpacked = Vec::new();
    while let Some(room) = bytes_max.checked_sub(unpacked.len()) {
        let step = unpacked.len().max(FIRST_STEP_BYTES).min(room.saturating_add(1));
        unpacked.reserve_exact(step);
        let read = decoder.by_ref().take(step as u64).read_to_end(&mut unpacked);
        if read.map_err(|_| BatchError::Compression)? < step {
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
    let room = bytes_max - start;
    if length > room {
        return Err(BatchError::TooLarge { bytes_max });
    }
    if length > unpacked.capacity() - start {
        unpacked.reserve_exact(length.max(start).min(room));
    }
    unpacked.resize(start + length, 0);
    let written = snap::raw::Decoder::new().decompress(block, &mut unpacked[start..]);
    written.map(drop).map_err(|_| BatchError::Compression)
}
