//! Reads frames from a QUIC stream incrementally. The reader stores a partial frame, so that a
//! dropped future loses nothing.
//!
//! A frame is a 4-byte length prefix followed by that many bytes.
//!
//! Invariants
//!  FRAME-READER-1. The buffer of a frame is allocated once: growing buffers would fragment memory.
//!      A node reserves memory for the length of a client's frame before it reads the frame.
//!      Test: `a_frame_has_one_buffer`.
//!  FRAME-READER-2. Every future is cancel-safe.
//!
//! Bounds: `FRAME_BYTES_MAX` per frame, and [`STEP_BYTES`] per read from quinn. That is large
//! enough to get many short frames while locking the connection once, and small enough that copying
//! does not starve other tasks.

use std::future::pending;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use quinn::{RecvStream, VarInt};

use super::error::TransportError;
use crate::wire::frame::{self, Fault, LENGTH_BYTES};

/// Maximum number of bytes per read from quinn.
pub(super) const STEP_BYTES: usize = 64 << 10;

/// A frame without its length prefix. `head` holds the first `head_bytes` bytes (see
/// [`FrameReader::new`]), and `body` the rest.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) head: Vec<u8>,
    pub(super) body: Vec<u8>,
}

/// Result of one read step.
#[derive(Debug)]
pub(super) enum Step {
    /// The frame is incomplete.
    More,
    /// A complete frame.
    Frame(Frame),
    /// The other side has finished the stream at a frame boundary.
    End,
}

/// Polls a future once, and returns its result if it is ready. No waker is registered: a caller
/// that wants to wait must poll again with a real waker.
pub fn poll_once<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// Awaits an optional future. `None` never completes, which disables a branch of `select!`.
pub(crate) async fn await_optional<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}

/// Reads a QUIC stream frame by frame.
#[derive(Debug)]
pub(super) struct FrameReader {
    stream: RecvStream,
    /// Received bytes that were not processed yet.
    unprocessed: Bytes,
    head_bytes: usize,
    /// The length prefix, as far as it has arrived.
    prefix: [u8; LENGTH_BYTES],
    prefix_filled: usize,
    frame: Frame,
}

impl FrameReader {
    /// Creates a reader that puts the first `head_bytes` of each frame into a separate buffer, so
    /// that the caller can use the rest of the frame without copying it.
    pub(super) fn new(stream: RecvStream, head_bytes: usize) -> FrameReader {
        FrameReader {
            stream,
            unprocessed: Bytes::new(),
            head_bytes,
            prefix: [0; LENGTH_BYTES],
            prefix_filled: 0,
            frame: Frame::default(),
        }
    }

    /// The next frame; `None` if the other side has finished.
    pub(super) async fn next(&mut self) -> Result<Option<Frame>, TransportError> {
        loop {
            match self.read_some().await? {
                Step::More => tokio::task::consume_budget().await,
                Step::Frame(frame) => return Ok(Some(frame)),
                Step::End => return Ok(None),
            }
        }
    }

    /// Reads until the frame is complete or `bytes` more bytes have arrived.
    pub(super) async fn read_part(&mut self, bytes: usize) -> Result<Step, TransportError> {
        let length_before = self.frame.body.len();
        loop {
            match self.read_some().await? {
                Step::More if self.frame.body.len() < length_before + bytes => {
                    tokio::task::consume_budget().await;
                }
                step => return Ok(step),
            }
        }
    }

    /// Performs one read step: reads up to [`STEP_BYTES`] if the buffer is empty, and adds the
    /// buffered bytes to the current frame.
    pub(super) async fn read_some(&mut self) -> Result<Step, TransportError> {
        if self.prefix_filled == LENGTH_BYTES {
            // If an earlier call rejected the length, fail again instead of waiting for data.
            self.length()?;
        }
        if self.unprocessed.is_empty() && !self.read_chunk().await? {
            return Ok(Step::End);
        }
        self.assemble_buffered()
    }

    /// Waits for data. Returns false if the other side has finished the stream at a frame boundary.
    async fn read_chunk(&mut self) -> Result<bool, TransportError> {
        let read = self.stream.read_chunk(STEP_BYTES, true).await;
        match read.map_err(TransportError::of_read)? {
            Some(chunk) => self.unprocessed = chunk.bytes,
            None if self.prefix_filled == 0 => return Ok(false),
            None => return Err(TransportError::Frame(Fault::Short)),
        }
        Ok(true)
    }

    /// The length of the next frame, without reading the frame; `None` if the other side has
    /// finished.
    pub(super) async fn next_length(&mut self) -> Result<Option<usize>, TransportError> {
        while !self.fill_prefix() {
            if !self.read_chunk().await? {
                return Ok(None);
            }
        }
        self.length().map(Some)
    }

    /// Moves received bytes into the length prefix. Returns true if the prefix is complete.
    fn fill_prefix(&mut self) -> bool {
        let prefix = self
            .unprocessed
            .split_to(self.unprocessed.len().min(LENGTH_BYTES - self.prefix_filled));
        self.prefix[self.prefix_filled..][..prefix.len()].copy_from_slice(&prefix);
        self.prefix_filled += prefix.len();
        self.prefix_filled == LENGTH_BYTES
    }

    /// The next frame, if it has arrived completely. Never waits, and gives up once an incomplete
    /// frame has more than [`STEP_BYTES`].
    pub(super) fn try_next(&mut self) -> Result<Option<Frame>, TransportError> {
        loop {
            let Some(step) = poll_once(self.read_some()) else { return Ok(None) };
            match step? {
                Step::Frame(frame) => return Ok(Some(frame)),
                Step::More if self.frame.body.len() <= STEP_BYTES => {}
                Step::More | Step::End => return Ok(None),
            }
        }
    }

    /// Moves the received bytes into the current frame, without reading from the QUIC stream.
    pub(super) fn assemble_buffered(&mut self) -> Result<Step, TransportError> {
        if !self.fill_prefix() {
            return Ok(Step::More);
        }
        let length = self.length()?;
        let head_length = length.min(self.head_bytes);
        let Frame { head, body } = &mut self.frame;
        fill(head, head_length, &mut self.unprocessed);
        fill(body, length - head_length, &mut self.unprocessed);
        if head.len() + body.len() < length {
            return Ok(Step::More);
        }
        self.prefix_filled = 0;
        Ok(Step::Frame(std::mem::take(&mut self.frame)))
    }

    /// Decodes the length of the current frame. Stops the QUIC stream if the length is over the
    /// limit.
    fn length(&mut self) -> Result<usize, TransportError> {
        frame::length(self.prefix).map_err(|fault| {
            // Stops the sender, because the frame is rejected. Fails only if the stream has ended.
            let _ = self.stream.stop(VarInt::from_u32(0));
            TransportError::Frame(fault)
        })
    }
}

/// Moves bytes from `source` to `buffer`, until `buffer` has `length` bytes or `source` is empty.
fn fill(buffer: &mut Vec<u8>, length: usize, source: &mut Bytes) {
    let missing = length - buffer.len();
    let chunk = source.split_to(source.len().min(missing));
    // The whole length is reserved at once. That is cheap, because the OS commits only the pages
    // that are written.
    buffer.reserve_exact(missing);
    buffer.extend_from_slice(&chunk);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// FRAME-READER-1.
    #[test]
    fn a_frame_has_one_buffer() {
        let mut bytes = Vec::new();
        let mut came = |count: usize, length: usize| {
            let mut rest = Bytes::from(vec![7; count]);
            fill(&mut bytes, length, &mut rest);
            (bytes.len(), rest.len(), bytes.capacity(), bytes.as_ptr())
        };
        let (length, _, capacity, place) = came(1000, 1 << 20);
        assert_eq!((length, capacity), (1000, 1 << 20));
        assert_eq!(came(10, 1 << 20), (1010, 0, capacity, place));
        assert_eq!(
            came(2 << 20, 1 << 20),
            (1 << 20, (1 << 20) + 1010, capacity, place),
            "the next frame"
        );
    }
}
