//! Lets the fuzzer run the codec of the client protocol, whose types are private. Each argument is
//! a frame without its length prefix, and each result includes the prefix.

use bytes::Bytes;

use super::frame::Fault;
use super::messages::{Request, Response};

/// Decodes a request as a node does, and encodes it again.
///
/// # Errors
/// The frame is malformed.
pub fn reencode_request(frame: &[u8]) -> Result<Vec<u8>, Fault> {
    Ok(Request::decode(frame)?.encode())
}

/// Decodes a response as a client does, and encodes it again.
///
/// # Errors
/// The frame is malformed.
pub fn reencode_response(frame: &[u8]) -> Result<Vec<u8>, Fault> {
    Ok(Response::decode(&Bytes::copy_from_slice(frame))?.encode())
}

/// Decodes a JSON request, and encodes the parsed value instead of the received text. `None` for
/// other frames, and for JSON that a node refuses.
#[must_use]
pub fn normalize_json_request(frame: &[u8]) -> Option<Vec<u8>> {
    let (Request::Streams(body) | Request::WholeStreamRead(body)) = Request::decode(frame).ok()?
    else {
        return None;
    };
    Some(Request::json(body.into_request().ok()?).encode())
}
