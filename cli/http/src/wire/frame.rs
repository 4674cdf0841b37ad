//! The bytes of a frame in S2's sessions.
//!
//! | bytes | content |
//! | --- | --- |
//! | 3 | the length of the rest, big-endian |
//! | 1 | flags: 0x80 for a terminal frame, 0x20 for zstd, 0x40 for gzip |
//! | the rest | a protobuf message; in a terminal frame, a status of 2 bytes and an error as JSON |
//!
//! Invariants
//!  FRAMING-1. A frame needs memory for the bytes that have arrived, and not for the length that it
//!      declares. Test: `declared_lengths_take_no_memory` in tests/http/s2/sessions.rs.
//!
//! Bounds: [`FRAME_BYTES_MAX`].
#![expect(clippy::big_endian_bytes, reason = "S2 defines the byte order of its frames")]

use std::mem;

use super::codec::Codec;

/// The length and the flags.
const HEAD_BYTES: usize = 4;
/// The most that the length of a frame may say.
pub const FRAME_BYTES_MAX: usize = 2 << 20;
/// The limit of a frame's message, also after decompression.
pub const PAYLOAD_BYTES_MAX: usize = FRAME_BYTES_MAX - 1;

const TERMINAL_FLAG: u8 = 0x80;
const ZSTD_FLAG: u8 = 0x20;
const GZIP_FLAG: u8 = 0x40;

/// The frame for a message of at most [`PAYLOAD_BYTES_MAX`]. It is compressed if that pays.
pub fn encode(message: &[u8], codec: Option<Codec>) -> Vec<u8> {
    match codec.and_then(|codec| Some((codec, codec.compress(message)?))) {
        Some((Codec::Zstd, compressed)) => with_head(ZSTD_FLAG, &compressed),
        Some((Codec::Gzip, compressed)) => with_head(GZIP_FLAG, &compressed),
        None => with_head(0, message),
    }
}

/// The frame that ends a session with an error.
pub fn encode_terminal(status: u16, json: &str) -> Vec<u8> {
    with_head(TERMINAL_FLAG, &[&status.to_be_bytes(), json.as_bytes()].concat())
}

fn with_head(flags: u8, payload: &[u8]) -> Vec<u8> {
    let [.., high, middle, low] = (payload.len() + 1).to_be_bytes();
    [&[high, middle, low, flags], payload].concat()
}

/// A frame from a client.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    /// What the payload is compressed with.
    pub codec: Option<Codec>,
    pub payload: Vec<u8>,
}

/// Why the head of a frame is refused.
#[derive(Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The length is 0, although it counts the flags.
    NoFlags,
    /// The length exceeds [`FRAME_BYTES_MAX`].
    TooLong {
        length: usize,
    },
    /// Only the server may send a terminal frame.
    Terminal,
    UnknownCompression,
}

/// What the caller of [`FrameDecoder::decode`] has to do next.
#[derive(Debug)]
pub enum Progress {
    /// All input is consumed, and the frame is not complete.
    NeedsInput,
    /// The next call allocates this many more bytes for the frame's payload.
    NeedsMemory(usize),
    Complete(Frame),
}

/// Collects a frame from input that arrives in blocks.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    head: [u8; HEAD_BYTES],
    /// How much of `head` has arrived.
    head_bytes: usize,
    payload: Vec<u8>,
    /// The capacity for `payload` that the caller has been told of: the sum of
    /// [`Progress::NeedsMemory`] for this frame.
    announced_bytes: usize,
}

impl FrameDecoder {
    /// The declared length of the payload. Call this only when the head has been accepted.
    pub fn payload_bytes(&self) -> usize {
        let [high, middle, low, _flags] = self.head;
        payload_length([high, middle, low]).unwrap_or(0)
    }

    /// Consumes bytes from the start of `input`, at most to the end of the frame. After a complete
    /// frame, the decoder holds no buffer, and is ready for the next one.
    pub fn decode(&mut self, input: &mut &[u8]) -> Result<Progress, FrameError> {
        while self.head_bytes < HEAD_BYTES
            && let Some(byte) = input.split_off_first()
        {
            self.head[self.head_bytes] = *byte;
            self.head_bytes += 1;
        }
        // A bad length is refused without waiting for the flags.
        let (length, flags) = match self.head[..self.head_bytes] {
            [high, middle, low, ref flags @ ..] => (payload_length([high, middle, low])?, flags),
            _ => return Ok(Progress::NeedsInput),
        };
        let [flags] = *flags else { return Ok(Progress::NeedsInput) };
        let codec = codec_of(flags)?;

        let (data, rest) = input.split_at(input.len().min(length - self.payload.len()));
        let needed_bytes = self.payload.len() + data.len();
        if needed_bytes > self.announced_bytes {
            // The buffer doubles as the bytes arrive (FRAMING-1).
            let capacity = length.min(2 * needed_bytes);
            let growth = capacity - self.announced_bytes;
            self.announced_bytes = capacity;
            return Ok(Progress::NeedsMemory(growth));
        }
        self.payload.reserve_exact(self.announced_bytes - self.payload.len());
        self.payload.extend_from_slice(data);
        *input = rest;

        if self.payload.len() < length {
            return Ok(Progress::NeedsInput);
        }
        Ok(Progress::Complete(Frame { codec, payload: mem::take(self).payload }))
    }
}

fn payload_length([high, middle, low]: [u8; 3]) -> Result<usize, FrameError> {
    match u32::from_be_bytes([0, high, middle, low]) as usize {
        0 => Err(FrameError::NoFlags),
        length if length > FRAME_BYTES_MAX => Err(FrameError::TooLong { length }),
        length => Ok(length - 1),
    }
}

fn codec_of(flags: u8) -> Result<Option<Codec>, FrameError> {
    // The other bits are reserved, and are ignored.
    match flags & (TERMINAL_FLAG | ZSTD_FLAG | GZIP_FLAG) {
        0 => Ok(None),
        ZSTD_FLAG => Ok(Some(Codec::Zstd)),
        GZIP_FLAG => Ok(Some(Codec::Gzip)),
        TERMINAL_FLAG.. => Err(FrameError::Terminal),
        _ => Err(FrameError::UnknownCompression),
    }
}
