//! Builds the frames that carry records, with one copy of each record, and predicts their lengths.
//!
//! Each builder encodes a request or response of `messages` without records, and then adds borrowed
//! records to its frame.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamAppend;
use cairnlog_protocol::layout::{Checked, Layout, put, put_count};

use super::envelopes::RecordForm;
use super::frame::{LENGTH_BYTES, begin, finish};
use super::messages::{Request, Response, StreamsAppend};
use super::request::{Ack, Sequence};
use super::streams::StreamPart;

/// The size of the message kind, which follows the length prefix.
const KIND_BYTES: usize = 4;
/// The size of a frame's record count.
pub(crate) const COUNT_BYTES: usize = 4;
/// The offset of the record count in a [`Response::Records`].
const COUNT_OFFSET: usize = LENGTH_BYTES + KIND_BYTES;
/// The size of the length and checksum that precede a record's content.
const RECORD_HEADER_BYTES: usize = 8;
/// The size of a record's LSN, epoch and time in a response.
const RECORD_METADATA_BYTES: usize = 24;
/// The maximum size of an append's options: ack level (1), expected LSN (9), sequence (25).
const APPEND_OPTIONS_BYTES: usize = 1 + 9 + 25;
/// The maximum size of an append frame, excluding its records.
const APPEND_HEADER_BYTES: usize = LENGTH_BYTES + KIND_BYTES + APPEND_OPTIONS_BYTES + COUNT_BYTES;

/// The longest possible frame for appending these records, in bytes with the length prefix.
///
/// Check it against [`FRAME_BYTES_MAX`](super::frame::FRAME_BYTES_MAX), and the number of records
/// against [`RECORDS_MAX`](super::request::RECORDS_MAX), before sending. The receiver refuses a
/// frame that exceeds one of these limits.
pub fn append_frame_bytes<R: AsRef<[u8]>>(records: &[R]) -> usize {
    records
        .iter()
        .map(|record| RECORD_HEADER_BYTES + record.as_ref().len())
        .fold(APPEND_HEADER_BYTES, usize::saturating_add)
}

/// The exact length of the frame of an append to streams, in bytes with the length prefix.
pub(crate) fn streams_append_frame_bytes(append: &StreamsAppend) -> usize {
    let mut bytes = LENGTH_BYTES + KIND_BYTES + StreamsAppend::BYTES_MIN;
    if append.sequence.is_some() {
        bytes += Sequence::BYTES_MIN;
    }
    for part in &append.parts {
        bytes += StreamPart::BYTES_MIN + part.description.len();
        bytes +=
            part.records.iter().map(|record| RECORD_HEADER_BYTES + record.len()).sum::<usize>();
    }
    bytes
}

/// Encodes a `Request::Append` from borrowed records as a frame, including the length prefix.
///
/// Never fails: an append over the limits becomes a frame that every node refuses.
pub fn encode_append<R: AsRef<[u8]>>(
    ack: Ack,
    expected_lsn: Option<Lsn>,
    sequence: Option<Sequence>,
    records: &[R],
) -> Vec<u8> {
    let empty = Request::Append { ack, expected_lsn, sequence, records: Vec::new() };
    let mut frame = begin(&empty, append_frame_bytes(records));

    // Replace the count of 0 at the end of the frame with the real count and the records.
    frame.truncate(frame.len() - COUNT_BYTES);
    put_count(records.len(), &mut frame);
    for record in records {
        Checked::put_slice(record.as_ref(), &mut frame);
    }
    finish(frame)
}

/// Builds the frames of appends to one stream. They all have the same header, which the encoded
/// records follow. So the records of several frames can be joined without decoding them.
#[derive(Clone, Debug)]
pub(crate) struct StreamFrames {
    /// A [`Request::AppendToStreams`] with one part and no records. It ends with the record count.
    header: Vec<u8>,
    sequence_offset: usize,
    form: RecordForm,
}

impl StreamFrames {
    /// Frames for appends to `stream` whose records have this form.
    pub(crate) fn new(
        ack: Ack,
        sequence: Option<Sequence>,
        stream: &str,
        form: RecordForm,
    ) -> StreamFrames {
        let description = match form {
            RecordForm::Body => StreamAppend::to(stream).description(),
            RecordForm::Whole => StreamAppend::to(stream).expecting_envelopes().description(),
        };
        // A request without a sequence and without parts ends with the count of its parts, at the
        // offset that a sequence would have.
        let bare = StreamsAppend { ack, sequence: None, parts: Vec::new() };
        let parts = vec![StreamPart { description, records: Vec::new() }];
        StreamFrames {
            header: begin(&Request::AppendToStreams(StreamsAppend { ack, sequence, parts }), 0),
            sequence_offset: Request::AppendToStreams(bare).encode().len() - COUNT_BYTES,
            form,
        }
    }

    /// The offset of the sequence in a frame that has one.
    pub(crate) fn sequence_offset(&self) -> usize {
        self.sequence_offset
    }

    /// The length of the frame for these records, with the length prefix. `records` yields the
    /// encoded envelope and the body of each.
    pub(crate) fn frame_bytes<'a>(
        &self,
        records: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) -> usize {
        records
            .map(|(envelope, body)| {
                RECORD_HEADER_BYTES + self.form.prefix(envelope).len() + body.len()
            })
            .fold(self.header.len(), usize::saturating_add)
    }

    /// Starts a frame, with capacity for `bytes` of encoded records.
    pub(crate) fn begin(&self, bytes: usize) -> Vec<u8> {
        let mut frame = Vec::with_capacity(self.header.len() + bytes);
        frame.extend_from_slice(&self.header);
        frame
    }

    /// Starts a frame with these records. It needs [`StreamFrames::finish`] before it is sent.
    pub(crate) fn encode<'a>(
        &self,
        records: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) -> Vec<u8> {
        let mut frame = self.begin(self.frame_bytes(records.clone()) - self.header.len());
        for (envelope, body) in records {
            Checked::put_joined(self.form.prefix(envelope), body, &mut frame);
        }
        frame
    }

    /// The encoded records of a frame.
    pub(crate) fn records_of<'a>(&self, frame: &'a [u8]) -> &'a [u8] {
        &frame[self.header.len()..]
    }

    /// Fills in the record count and the length prefix of a frame.
    pub(crate) fn finish(&self, mut frame: Vec<u8>, record_count: usize) -> Vec<u8> {
        // Saturate: `u32::MAX` exceeds the record limit, so the receiver rejects the frame.
        let count = u32::try_from(record_count).unwrap_or(u32::MAX);
        let count_offset = self.header.len() - COUNT_BYTES;
        frame[count_offset..][..COUNT_BYTES].copy_from_slice(&count.to_le_bytes());
        finish(frame)
    }
}

/// Builds a `Response::Records` frame and copies each record once.
#[derive(Debug)]
pub struct RecordsFrame {
    frame: Vec<u8>,
    count: usize,
}

impl RecordsFrame {
    /// An empty builder with capacity for `bytes` of encoded records. The frame grows if the last
    /// record does not fit.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> RecordsFrame {
        let capacity = COUNT_OFFSET + COUNT_BYTES + bytes;
        RecordsFrame { frame: begin(&Response::Records(Vec::new()), capacity), count: 0 }
    }

    /// Adds a record.
    pub fn push(&mut self, lsn: Lsn, epoch: Epoch, time_ms: u64, data: &[u8]) {
        self.push_prefixed(lsn, epoch, time_ms, &[], data);
    }

    /// Adds a record whose bytes are `prefix` and then `body`.
    pub fn push_prefixed(
        &mut self,
        lsn: Lsn,
        epoch: Epoch,
        time_ms: u64,
        prefix: &[u8],
        body: &[u8],
    ) {
        let bytes = RECORD_METADATA_BYTES + RECORD_HEADER_BYTES + prefix.len() + body.len();
        self.frame.reserve_exact(bytes);
        put(&(lsn, epoch, time_ms), &mut self.frame);
        Checked::put_joined(prefix, body, &mut self.frame);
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

    /// Returns the finished frame, including the length prefix.
    #[must_use]
    pub fn finish(mut self) -> Vec<u8> {
        // Saturate: `u32::MAX` exceeds the record limit, so the receiver rejects the frame.
        let count = u32::try_from(self.count).unwrap_or(u32::MAX);
        self.frame[COUNT_OFFSET..][..COUNT_BYTES].copy_from_slice(&count.to_le_bytes());
        finish(self.frame)
    }
}

#[cfg(test)]
mod tests;
