//! Compresses and decompresses a message that is in memory as a whole.
//!
//! Bounds: the caller limits the length of the output. No length that the input declares is
//! allocated, and zstd decodes directly into the output, without a window of its own.

use std::io::{Read, Write};

use axum::http::header::ACCEPT_ENCODING;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use cairnlog_replication::frontend::MemoryBudget;
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use zstd::zstd_safe::{self, zstd_sys::ZSTD_ErrorCode};

use super::HttpError;

/// Shorter responses and frames are not compressed.
pub(in crate::http) const COMPRESSED_BYTES_MIN: u16 = 1024;
/// The fastest of the ordinary levels.
const ZSTD_LEVEL: i32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::http) enum Codec {
    Gzip,
    Zstd,
}

enum Failure {
    TooLong,
    Corrupt(String),
}

impl Codec {
    /// The codec with the highest weight in `Accept-Encoding`. Among equals, it is the first one.
    pub(in crate::http) fn preferred(headers: &HeaderMap) -> Option<Codec> {
        let lists = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|list| list.to_str().ok());
        let mut preferred = None;
        let mut highest_weight = 0.0;
        for item in lists.flat_map(|list| list.split(',')) {
            let item = item.to_ascii_lowercase();
            let (name, weight) = item.split_once(';').unwrap_or((&item, "q=1"));
            let codec = match name.trim() {
                "gzip" => Codec::Gzip,
                "zstd" => Codec::Zstd,
                _ => continue,
            };
            let weight: f32 = weight.trim().trim_start_matches("q=").parse().unwrap_or(0.0);
            if weight > highest_weight {
                (preferred, highest_weight) = (Some(codec), weight);
            }
        }
        preferred
    }

    /// `None` if the message is short, or does not become shorter.
    pub(in crate::http) fn compress(self, message: &[u8]) -> Option<Vec<u8>> {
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

    /// Decompresses up to `bytes_max` bytes, which count against `memory` until they are dropped.
    /// `what` names the message in errors.
    pub(in crate::http) async fn decompress(
        self,
        compressed: &[u8],
        bytes_max: usize,
        memory: &MemoryBudget,
        what: &str,
    ) -> Result<Bytes, HttpError> {
        let mut reservation = memory.reserve(bytes_max).await?;
        let decompressed = match self {
            Codec::Gzip => gunzip(compressed, bytes_max),
            Codec::Zstd => unzstd(compressed, bytes_max),
        };
        match decompressed {
            Ok(mut message) => {
                message.shrink_to_fit();
                reservation.shrink_to(message.len());
                Ok(reservation.attach_to(message))
            }
            Err(Failure::TooLong) => Err(HttpError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!(
                    "{what} exceeds the limit of {bytes_max} bytes when decompressed: split it"
                ),
            )),
            Err(Failure::Corrupt(reason)) => {
                Err(HttpError::bad_request(format!("{what} cannot be decompressed: {reason}")))
            }
        }
    }
}

fn gunzip(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, Failure> {
    let mut decoder = GzDecoder::new(compressed);
    let mut message = Vec::new();
    let read = decoder.by_ref().take(bytes_max as u64 + 1).read_to_end(&mut message);
    read.map_err(|error| Failure::Corrupt(error.to_string()))?;
    if message.len() > bytes_max {
        return Err(Failure::TooLong);
    }
    if !decoder.into_inner().is_empty() {
        return Err(Failure::Corrupt("it continues after the first gzip member".to_owned()));
    }
    Ok(message)
}

fn unzstd(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, Failure> {
    let mut message = Vec::with_capacity(bytes_max);
    match zstd_safe::decompress(&mut message, compressed) {
        Ok(_) => Ok(message),
        // zstd returns the negated number of an error.
        Err(code)
            if code.wrapping_neg() == ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall as usize =>
        {
            Err(Failure::TooLong)
        }
        Err(code) => Err(Failure::Corrupt(zstd_safe::get_error_name(code).to_owned())),
    }
}
