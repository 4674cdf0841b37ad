//! The codec of Kafka's protocol: requests, responses and record batches. It does no I/O.
//!
//! No input makes it panic, and no number from the wire sizes an allocation without a limit. The
//! fuzz crate compiles this directory from its source, so it uses nothing else of the program.

#![allow(clippy::big_endian_bytes, reason = "Kafka's protocol is big-endian")]

mod api;
pub(crate) mod batch;
mod decode;
mod encode;
mod error_code;
pub(crate) mod messages;
#[cfg(test)]
mod oracle;
#[cfg(test)]
mod tests;

pub(crate) use self::error_code::ErrorCode;
#[allow(unused_imports, reason = "the program and the fuzz crate each name only a part")]
pub(crate) use self::{
    api::{
        Request, RequestHeader, Response, decode_request, decode_request_within,
        decode_start_of_produce, encode_response, supported_versions,
    },
    batch::{Batch, BatchError, BatchWriter, FetchedRecord, Headers, Record, UNPACKED_BYTES_MAX},
    decode::DecodeError,
    messages::*,
};
