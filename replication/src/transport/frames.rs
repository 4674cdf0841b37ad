//! Reads frames from a stream piece by piece. Partial frames are kept, so that a dropped future
//! loses nothing.
//!
//! Invariants
//!  F1. The buffer of a frame is allocated once: growing buffers would fragment memory. A reader of
//!      client streams reserves the length first.
//!      test `a_frame_has_one_buffer`
//!  F2. Every future is cancel-safe.
//!
//! Bounds: `FRAME_BYTES_MAX` per frame, and [`STEP_BYTES`] taken from quinn at once: many short
//! frames then need the connection's lock only once, and no more is copied before other tasks run.

use std::future::pending;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use quinn::{RecvStream, VarInt};

use super::error::TransportError;
use crate::wire::frame::{self, Fault, LENGTH_BYTES};

/// Bytes read at once.
pub(super) const STEP_BYTES: usize = 64 << 10;

/// A frame without its length: the first bytes, as many as the reader was told, and the rest.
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
    /// The other side has finished the stream after a frame.
    End,
}

/// The result of a future, if it need not wait. A caller that wants to wait polls again, so no
/// wake-up is needed.
pub(super) fn now<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => Some(done),
        Poll::Pending => None,
    }
}

/// The result of a future. Without one, waits for ever.
pub(crate) async fn result_of<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}

/// Reads a stream frame by frame.
#[derive(Debug)]
pub(super) struct FrameReader {
    stream: RecvStream,
    /// Received bytes that were not processed yet.
    rest: Bytes,
    head_bytes: usize,
    /// The length prefix, as far as it has arrived.
    front: [u8; LENGTH_BYTES],
    front_filled: usize,
    frame: Frame,
}

impl FrameReader {
    /// Keeps the first `head_bytes` of each frame separate, so that the rest need not be moved.
    pub(super) fn new(stream: RecvStream, head_bytes: usize) -> FrameReader {
        FrameReader {
            stream,
            rest: Bytes::new(),
            head_bytes,
            front: [0; LENGTH_BYTES],
            front_filled: 0,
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
        let before = self.frame.body.len();
        loop {
            match self.read_some().await? {
                Step::More if self.frame.body.len() < before + bytes => {
                    tokio::task::consume_budget().await;
                }
                step => return Ok(step),
            }
        }
    }

    /// Reads until a frame is complete or [`STEP_BYTES`] were read.
    pub(super) async fn read_some(&mut self) -> Result<Step, TransportError> {
        if self.front_filled == LENGTH_BYTES {
            // Check again: an invalid length stays invalid.
            self.length()?;
        }
        if self.rest.is_empty() && !self.read_chunk().await? {
            return Ok(Step::End);
        }
        self.take_some()
    }

    /// Waits for data. Returns false if the other side has finished after a frame.
    async fn read_chunk(&mut self) -> Result<bool, TransportError> {
        let read = self.stream.read_chunk(STEP_BYTES, true).await;
        match read.map_err(TransportError::of_read)? {
            Some(chunk) => self.rest = chunk.bytes,
            None if self.front_filled == 0 => return Ok(false),
            None => return Err(TransportError::Frame(Fault::Short)),
        }
        Ok(true)
    }

    /// The length of the next frame, without reading the frame; `None` if the other side has
    /// finished.
    pub(super) async fn next_length(&mut self) -> Result<Option<usize>, TransportError> {
        while !self.take_front() {
            if !self.read_chunk().await? {
                return Ok(None);
            }
        }
        self.length().map(Some)
    }

    /// Returns true if the whole length prefix has arrived. Otherwise all received bytes are
    /// consumed.
    fn take_front(&mut self) -> bool {
        let front = self.rest.split_to(self.rest.len().min(LENGTH_BYTES - self.front_filled));
        self.front[self.front_filled..][..front.len()].copy_from_slice(&front);
        self.front_filled += front.len();
        self.front_filled == LENGTH_BYTES
    }

    /// The next frame, if it has arrived completely and is short.
    pub(super) fn take_come(&mut self) -> Result<Option<Frame>, TransportError> {
        loop {
            match now(self.read_some()).transpose()? {
                Some(Step::Frame(frame)) => return Ok(Some(frame)),
                Some(Step::More) if self.frame.body.len() <= STEP_BYTES => {}
                _ => return Ok(None),
            }
        }
    }

    /// A step with the bytes that were received, which it consumes.
    pub(super) fn take_some(&mut self) -> Result<Step, TransportError> {
        if !self.take_front() {
            return Ok(Step::More);
        }
        let length = self.length()?;
        let head_length = length.min(self.head_bytes);
        let Frame { head, body } = &mut self.frame;
        fill(head, head_length, &mut self.rest);
        fill(body, length - head_length, &mut self.rest);
        if head.len() + body.len() < length {
            return Ok(Step::More);
        }
        self.front_filled = 0;
        Ok(Step::Frame(std::mem::take(&mut self.frame)))
    }

    /// The length of the current frame.
    fn length(&mut self) -> Result<usize, TransportError> {
        frame::length(self.front).map_err(|fault| {
            // Tells the sender to stop, because the frame is rejected.
            let _already_over = self.stream.stop(VarInt::from_u32(0));
            TransportError::Frame(fault)
        })
    }
}

/// Moves bytes to `bytes`, up to a total of `length`.
fn fill(bytes: &mut Vec<u8>, length: usize, rest: &mut Bytes) {
    let more = rest.split_to(rest.len().min(length - bytes.len()));
    // The whole length is reserved at once. The system provides memory only for pages that are
    // written.
    bytes.reserve_exact(length - bytes.len());
    bytes.extend_from_slice(&more);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// F1.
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
