//! Puts requests and responses into frames.
//!
//! The frames are those of `frame`, with other kinds, so that a frame on the wrong lane is refused.
//! `request` declares the kinds and fields.
//!
//! Invariants
//!  W1. Every message decodes to itself, except for texts that were cut.
//!      tests `every_message_comes_back`, `texts_are_cut`
//!  W2. No input causes a panic, and every decoded message encodes to the same bytes.
//!      test `any_bytes`, and fuzzing
//!  W3. A record that was changed in transit is detected.
//!      test `records_are_checked`
//!  W4. Nodes and clients of released versions understand every frame.
//!      test `request_bytes_stay`
//!
//! Bounds: [`FRAME_BYTES_MAX`](super::frame::FRAME_BYTES_MAX) bytes, [`RECORDS_MAX`] records.

use bytes::Bytes;
use cairnlog_engine::{Epoch, Lsn};

use super::frame::{Fault, LENGTH_BYTES, begin, finish};
use super::request::{Ack, RECORDS_MAX, Request, Response, Sequence};
use crate::layout::{Checked, Decoder, put, put_count};

/// Length and checksum before an appended record.
const RECORD_FRONT_BYTES: usize = 8;
/// Offset of the number of records in a response: after length and kind.
const COUNT_AT: usize = LENGTH_BYTES + 4;
/// Length of an append without its records: length, kind, level, LSN, sequence, count.
const APPEND_FRONT_BYTES: usize = LENGTH_BYTES + 4 + 1 + 9 + 25 + 4;

/// The longest possible frame for appending these records, in bytes with the length prefix.
///
/// Check it against [`FRAME_BYTES_MAX`](super::frame::FRAME_BYTES_MAX), and the number of records
/// against [`RECORDS_MAX`], before sending. The other side takes no frame that is over one of these
/// limits.
pub fn append_frame_bytes<R: AsRef<[u8]>>(records: &[R]) -> usize {
    let bytes = |record: &R| RECORD_FRONT_BYTES + record.as_ref().len();
    records.iter().map(bytes).fold(APPEND_FRONT_BYTES, usize::saturating_add)
}

/// What a server needs for this frame, with its length, if versions without streams lack it.
pub(crate) fn newer_feature(frame: &[u8]) -> Option<&'static str> {
    match *frame.get(LENGTH_BYTES)? {
        // `Request::AppendToStreams` and `Request::Streams`.
        42 | 43 => Some("streams"),
        // `Request::Copy`.
        41 => Some("backups"),
        _ => None,
    }
}

/// Encodes a request as a frame with its length.
///
/// Never fails: a request over the limits becomes a frame that every node refuses.
#[must_use]
pub fn encode_request(request: &Request) -> Vec<u8> {
    finish(begin(request, 0))
}

/// Encodes a [`Request::Append`] as a frame with its length, without owning the records.
///
/// Never fails; see [`encode_request`].
pub fn encode_append<R: AsRef<[u8]>>(
    ack: Ack,
    expected_lsn: Option<Lsn>,
    sequence: Option<Sequence>,
    records: &[R],
) -> Vec<u8> {
    let empty = Request::Append { ack, expected_lsn, sequence, records: Vec::new() };
    let mut frame = begin(&empty, append_frame_bytes(records));
    // The records follow their number.
    frame.truncate(frame.len() - 4);
    put_count(records.len(), &mut frame);
    records.iter().for_each(|record| Checked::put_slice(record.as_ref(), &mut frame));
    finish(frame)
}

/// Decodes a frame without its length as a request.
///
/// # Errors
/// See [`Fault`]. Close the lane.
pub fn decode_request(frame: &[u8]) -> Result<Request, Fault> {
    let mut from = Decoder::new(frame);
    let request = from.take()?;
    if let Request::AppendToStreams { parts, .. } = &request
        && parts.iter().map(|part| part.records.len()).sum::<usize>() > RECORDS_MAX
    {
        return Err(Fault::Field);
    }
    from.end()?;
    Ok(request)
}

/// Encodes a response as a frame with its length. Long texts are cut.
///
/// Never fails: a response over the limits becomes a frame that every client refuses.
#[must_use]
pub fn encode_response(response: &Response) -> Vec<u8> {
    finish(begin(response, 0))
}

/// Decodes a frame without its length as a response. Its records share the frame's memory.
///
/// # Errors
/// See [`Fault`]. Close the lane.
pub fn decode_response(frame: &Bytes) -> Result<Response, Fault> {
    let mut from = Decoder::new(frame);
    from.owner = Some(frame);
    let response = from.take()?;
    from.end()?;
    Ok(response)
}

/// Builds a [`Response::Records`] frame and copies each record once.
#[derive(Debug)]
pub struct RecordsFrame {
    frame: Vec<u8>,
    count: usize,
}

impl RecordsFrame {
    /// An empty builder with room for records of this total frame length. A longer last record
    /// makes its own room.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> RecordsFrame {
        RecordsFrame {
            frame: begin(&Response::Records(Vec::new()), COUNT_AT + 4 + bytes),
            count: 0,
        }
    }

    /// Adds a record.
    pub fn push(&mut self, lsn: Lsn, epoch: Epoch, time_ms: u64, data: &[u8]) {
        self.frame.reserve_exact(24 + RECORD_FRONT_BYTES + data.len());
        put(&(lsn, epoch, time_ms), &mut self.frame);
        Checked::put_slice(data, &mut self.frame);
        self.count += 1;
    }

    /// Number of records so far.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Length so far, with the length prefix.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.frame.len()
    }

    /// The frame with its length.
    #[must_use]
    pub fn finish(mut self) -> Vec<u8> {
        // A number that does not fit is over the limit, and the frame is refused.
        let count = u32::try_from(self.count).unwrap_or(u32::MAX);
        self.frame[COUNT_AT..COUNT_AT + 4].copy_from_slice(&count.to_le_bytes());
        finish(self.frame)
    }
}

#[cfg(test)]
mod tests;
