//! Compresses and decompresses a message that is in memory as a whole.
//!
//! Bounds: the caller limits the length of the output. No length that the input declares is
//! allocated, and zstd decodes directly into the output, without a window of its own.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use zstd::zstd_safe::{self, zstd_sys::ZSTD_ErrorCode};

/// Shorter responses and frames are not compressed.
pub const COMPRESSED_BYTES_MIN: u16 = 1024;
/// The fastest of the ordinary levels.
const ZSTD_LEVEL: i32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Codec {
    Gzip,
    Zstd,
}

#[derive(Debug, PartialEq, Eq)]
pub enum DecompressError {
    /// The message exceeds the caller's limit.
    TooLong,
    /// Contains the reason.
    Corrupt(String),
}

impl Codec {
    /// `None` if the message is short, or does not become shorter.
    pub fn compress(self, message: &[u8]) -> Option<Vec<u8>> {
        if message.len() < usize::from(COMPRESSED_BYTES_MIN) {
            return None;
        }
        let compressed = match self {
            Codec::Gzip => {
                let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
                encoder.write_all(message).and_then(|()| encoder.finish())
            }
            Codec::Zstd => zstd::bulk::compress(message, ZSTD_LEVEL),
        };
        let mut compressed = compressed.ok().filter(|bytes| bytes.len() < message.len())?;
        compressed.shrink_to_fit();
        Some(compressed)
    }

    /// Decompresses a message of at most `bytes_max` bytes.
    pub fn decompress(
        self,
        compressed: &[u8],
        bytes_max: usize,
    ) -> Result<Vec<u8>, DecompressError> {
        let mut message = match self {
            Codec::Gzip => gunzip(compressed, bytes_max)?,
            Codec::Zstd => unzstd(compressed, bytes_max)?,
        };
        message.shrink_to_fit();
        Ok(message)
    }
}

fn gunzip(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, DecompressError> {
    let mut decoder = GzDecoder::new(compressed);
    let mut message = Vec::new();
    let read = decoder.by_ref().take(bytes_max as u64 + 1).read_to_end(&mut message);
    read.map_err(|error| DecompressError::Corrupt(error.to_string()))?;
    if message.len() > bytes_max {
        return Err(DecompressError::TooLong);
    }
    if !decoder.into_inner().is_empty() {
        return Err(DecompressError::Corrupt(
            "it continues after the first gzip member".to_owned(),
        ));
    }
    Ok(message)
}

fn unzstd(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, DecompressError> {
    let mut message = Vec::with_capacity(bytes_max);
    match zstd_safe::decompress(&mut message, compressed) {
        Ok(_) => Ok(message),
        // zstd returns the negated number of an error.
        Err(code)
            if code.wrapping_neg() == ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall as usize =>
        {
            Err(DecompressError::TooLong)
        }
        Err(code) => Err(DecompressError::Corrupt(zstd_safe::get_error_name(code).to_owned())),
    }
}
