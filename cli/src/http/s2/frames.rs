//! The frames of S2's sessions. A *session* is one request whose body, or whose response, is a
//! sequence of frames.
//!
//! | bytes | content |
//! | --- | --- |
//! | 3 | the length of the rest, big-endian |
//! | 1 | flags: 0x80 for a terminal frame, 0x20 for zstd, 0x40 for gzip |
//! | the rest | a protobuf message; in a terminal frame, a status of 2 bytes and an error as JSON |
//!
//! Invariants
//!  S2FRAMES-1. Memory is reserved for the bytes that have arrived, and not for the length that a
//!      frame declares. Test: `declared_lengths_take_no_memory` in tests/s2/sessions.rs.
//!
//! Bounds: [`PAYLOAD_BYTES_MAX`], also after decompression, and [`FRAME_TIME_MAX`].
#![expect(clippy::big_endian_bytes, reason = "S2 defines the byte order of its frames")]

use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::{HeaderValue, Response, StatusCode, header};
use bytes::Bytes;
use cairnlog_replication::frontend::{MemoryBudget, Reservation};
use futures_util::{Stream, StreamExt};
use tokio::time::timeout;

use super::errors::{error_json, error_status};
use crate::http::common::codec::Codec;
use crate::http::common::{HttpError, response};

/// The content type of a session.
pub(in crate::http) const SESSION: &str = "s2s/proto";
const LENGTH_BYTES: usize = 3;
/// The most that the length of a frame may say.
const FRAME_BYTES_MAX: usize = 2 << 20;
pub(super) const PAYLOAD_BYTES_MAX: usize = FRAME_BYTES_MAX - 1;
/// A frame must be complete this long after its first byte.
const FRAME_TIME_MAX: Duration = Duration::from_secs(60);

const TERMINAL_FLAG: u8 = 0x80;
const ZSTD_FLAG: u8 = 0x20;
const GZIP_FLAG: u8 = 0x40;

/// The response of a session.
pub(super) fn respond(frames: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let mut response = response::events(frames);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(SESSION));
    response
}

/// The frame for a message of at most [`PAYLOAD_BYTES_MAX`]. It is compressed if that pays.
pub(super) fn encode(message: &[u8], codec: Option<Codec>) -> Vec<u8> {
    match codec.and_then(|codec| Some((codec, codec.compress(message)?))) {
        Some((Codec::Zstd, compressed)) => with_head(ZSTD_FLAG, &compressed),
        Some((Codec::Gzip, compressed)) => with_head(GZIP_FLAG, &compressed),
        None => with_head(0, message),
    }
}

/// The frame that ends a session with an error.
pub(super) fn terminal(http_error: &HttpError) -> Bytes {
    let mut payload = error_status(http_error).as_u16().to_be_bytes().to_vec();
    payload.extend_from_slice(error_json(http_error).to_string().as_bytes());
    with_head(TERMINAL_FLAG, &payload).into()
}

/// Ends a session whose connection has to close. S2's SDKs then resend every append that has no
/// acknowledgement, whatever their policy for retries is, so none may be in doubt.
pub(super) fn draining_error() -> HttpError {
    HttpError::retry_later("the server is closing this connection: reconnect")
        .with_code("server_draining")
}

fn with_head(flags: u8, payload: &[u8]) -> Vec<u8> {
    let [.., high, middle, low] = (payload.len() + 1).to_be_bytes();
    [&[high, middle, low, flags], payload].concat()
}

fn bad_frame(message: impl Into<String>) -> HttpError {
    HttpError::bad_request(message).with_code("bad_frame")
}

/// Splits the body of a request into messages.
pub(super) struct FrameReader {
    body: BodyDataStream,
    /// What the connection has delivered, and no frame has consumed yet.
    unread: Bytes,
    memory: MemoryBudget,
}

impl FrameReader {
    pub(super) fn new(body: Body, memory: &MemoryBudget) -> FrameReader {
        FrameReader { body: body.into_data_stream(), unread: Bytes::new(), memory: memory.clone() }
    }

    /// The decompressed message of the next frame, or `None` if the body has ended between two
    /// frames. Dropping the future loses a part of the frame.
    pub(super) async fn next_message(&mut self) -> Result<Option<Bytes>, HttpError> {
        if !self.wait_for_bytes().await? {
            return Ok(None);
        }
        let (codec, payload) =
            timeout(FRAME_TIME_MAX, self.read_frame()).await.map_err(|_| {
                let seconds = FRAME_TIME_MAX.as_secs();
                let message = format!("a frame was not received within {seconds} s: retry");
                HttpError::new(StatusCode::REQUEST_TIMEOUT, message)
            })??;
        let Some(codec) = codec else { return Ok(Some(payload)) };
        codec.decompress(&payload, PAYLOAD_BYTES_MAX, &self.memory, "the frame").await.map(Some)
    }

    async fn read_frame(&mut self) -> Result<(Option<Codec>, Bytes), HttpError> {
        let mut length = 0;
        for _ in 0..LENGTH_BYTES {
            length = (length << 8) | usize::from(self.take(1).await?[0]);
        }
        if length == 0 {
            return Err(bad_frame("the frame has the length 0, so it lacks its byte of flags"));
        }
        if length > FRAME_BYTES_MAX {
            let message = format!(
                "the frame has {length} bytes, and exceeds the limit of {FRAME_BYTES_MAX}: split it"
            );
            return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
        }

        // The other bits are reserved, and are ignored.
        let codec = match self.take(1).await?[0] & (TERMINAL_FLAG | ZSTD_FLAG | GZIP_FLAG) {
            0 => None,
            ZSTD_FLAG => Some(Codec::Zstd),
            GZIP_FLAG => Some(Codec::Gzip),
            TERMINAL_FLAG.. => return Err(bad_frame("only the server may send a terminal frame")),
            _ => return Err(bad_frame("the frame has an unknown compression: use zstd or gzip")),
        };
        Ok((codec, self.read_payload(length - 1).await?))
    }

    /// Collects `length` bytes in a buffer that doubles as they arrive (S2FRAMES-1).
    async fn read_payload(&mut self, length: usize) -> Result<Bytes, HttpError> {
        let mut payload = Vec::new();
        let mut reservation = Reservation::default();
        let mut reserved_bytes = 0;
        while payload.len() < length {
            let data = self.take(length - payload.len()).await?;
            let needed_bytes = payload.len() + data.len();
            if needed_bytes > reserved_bytes {
                let capacity = length.min(2 * needed_bytes);
                reservation.merge(self.memory.reserve_counted(capacity - reserved_bytes).await?);
                reserved_bytes = capacity;
                payload.reserve_exact(capacity - payload.len());
            }
            payload.extend_from_slice(&data);
        }
        Ok(reservation.attach_to(payload))
    }

    /// At least one byte of the current frame, and at most `bytes_max`.
    async fn take(&mut self, bytes_max: usize) -> Result<Bytes, HttpError> {
        if !self.wait_for_bytes().await? {
            return Err(bad_frame("the request body ends inside a frame"));
        }
        if bytes_max >= self.unread.len() {
            // This also releases the buffer of the connection.
            return Ok(std::mem::take(&mut self.unread));
        }
        Ok(self.unread.split_to(bytes_max))
    }

    /// Returns false at the end of the body.
    async fn wait_for_bytes(&mut self) -> Result<bool, HttpError> {
        while self.unread.is_empty() {
            let Some(data) = self.body.next().await else { return Ok(false) };
            self.unread = data.map_err(|error| {
                bad_frame(format!("the request body is truncated or corrupt: {error}"))
            })?;
        }
        Ok(true)
    }
}
