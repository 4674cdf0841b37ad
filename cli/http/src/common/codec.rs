//! Selects the compression of a response, and decompresses a message within the memory budget.

use axum::http::header::ACCEPT_ENCODING;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use cairnlog_server::frontend::MemoryBudget;

use super::HttpError;
use crate::wire::codec::{Codec, DecompressError};

/// The codec with the highest weight in `Accept-Encoding`. Among equals, it is the first one.
pub(crate) fn preferred(headers: &HeaderMap) -> Option<Codec> {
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

/// Decompresses up to `bytes_max` bytes, which count against `memory` until they are dropped.
/// `what` names the message in errors.
pub(crate) async fn decompress(
    codec: Codec,
    compressed: &[u8],
    bytes_max: usize,
    memory: &MemoryBudget,
    what: &str,
) -> Result<Bytes, HttpError> {
    let mut reservation = memory.reserve(bytes_max).await?;
    match codec.decompress(compressed, bytes_max) {
        Ok(message) => {
            reservation.shrink_to(message.len());
            Ok(reservation.attach_to(message))
        }
        Err(DecompressError::TooLong) => Err(HttpError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("{what} exceeds the limit of {bytes_max} bytes when decompressed: split it"),
        )),
        Err(DecompressError::Corrupt(reason)) => {
            Err(HttpError::bad_request(format!("{what} cannot be decompressed: {reason}")))
        }
    }
}
