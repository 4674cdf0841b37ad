//! How envelopes (keys, headers and timestamps) travel between clients and nodes.
//!
//! The enums `Request` and `Response` are public and exhaustive, so they cannot get variants or
//! fields. Instead, the bytes of a record have one of two [forms](RecordForm):
//!
//! - In an append, a part whose description has `"envelopes": true` has whole records. Older
//!   servers refuse that field.
//! - A read gets whole records if its frame has the kind [`WHOLE_READ_KIND`] or
//!   [`WHOLE_STREAM_READ_KIND`] in place of the usual one. So older clients get bodies.
//! - A backup copies batches, which cannot be reduced to bodies. So from a log with envelopes it
//!   gets them only with [`WHOLE_COPY_KIND`].

use bytes::Bytes;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{Envelope, EnvelopeError};
use serde::{Deserialize, Serialize};

use super::frame::{LENGTH_BYTES, replace_kind};

/// The first protocol version that supports envelopes, commands and the options of streams.
pub(crate) const ENVELOPES_VERSION: u8 = 11;
/// The kinds of `Request::Read`, `Request::Copy` and `Request::Streams`.
const READ_KIND: u32 = 34;
const COPY_KIND: u32 = 41;
const STREAMS_KIND: u32 = 43;
pub(super) const WHOLE_READ_KIND: u32 = 45;
const WHOLE_STREAM_READ_KIND: u32 = 46;
const WHOLE_COPY_KIND: u32 = 47;
/// Takes the place of the envelope of a plain record: a length of 0.
const NO_ENVELOPE: &[u8] = &[0];

/// What the bytes of a record on the wire contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordForm {
    Body,
    /// The envelope, which begins with its own length, and then the body.
    Whole,
}

impl RecordForm {
    /// The form in which a client reads from a server of this protocol version. An older server
    /// cannot have records with envelopes.
    pub(crate) fn for_server(version: u8) -> RecordForm {
        if version >= ENVELOPES_VERSION { RecordForm::Whole } else { RecordForm::Body }
    }

    /// The bytes that precede the body of a record with this encoded envelope.
    pub(crate) fn prefix(self, envelope: &[u8]) -> &[u8] {
        match self {
            RecordForm::Body => &[],
            RecordForm::Whole if envelope.is_empty() => NO_ENVELOPE,
            RecordForm::Whole => envelope,
        }
    }

    /// Splits a record into its encoded envelope, which may be empty, and its body. Validates only
    /// the length of the envelope.
    pub(crate) fn split(self, record: &[u8]) -> Result<(&[u8], &[u8]), EnvelopeError> {
        if self == RecordForm::Body {
            return Ok((&[], record));
        }
        match record.strip_prefix(NO_ENVELOPE) {
            Some(body) => Ok((&[], body)),
            None => Ok(record.split_at(Envelope::length_in(record)?)),
        }
    }

    /// Removes the envelope from a received record, validates it, and returns it.
    pub(crate) fn take_envelope(self, record: &mut Bytes) -> Result<Bytes, EnvelopeError> {
        let (envelope, body) = self.split(record)?;
        Envelope::decode_with_body(envelope, body)?;
        let has_envelope = !envelope.is_empty();
        let prefix_bytes = record.len() - body.len();
        if has_envelope {
            return Ok(record.split_to(prefix_bytes));
        }
        bytes::Buf::advance(record, prefix_bytes);
        Ok(Bytes::new())
    }

    /// Makes the request of a read or a backup ask for this form. `frame` includes the length
    /// prefix.
    pub(crate) fn request_in(self, frame: &mut [u8]) {
        if self == RecordForm::Whole {
            let frame = &mut frame[LENGTH_BYTES..];
            replace_kind(frame, READ_KIND, WHOLE_READ_KIND);
            replace_kind(frame, STREAMS_KIND, WHOLE_STREAM_READ_KIND);
            replace_kind(frame, COPY_KIND, WHOLE_COPY_KIND);
        }
    }

    /// Returns the form that the first frame of a lane asks for, and converts the frame to a plain
    /// request. `frame` excludes the length prefix.
    pub(crate) fn take_from(frame: &mut [u8]) -> RecordForm {
        let is_whole = replace_kind(frame, WHOLE_READ_KIND, READ_KIND)
            || replace_kind(frame, WHOLE_STREAM_READ_KIND, STREAMS_KIND)
            || replace_kind(frame, WHOLE_COPY_KIND, COPY_KIND);
        if is_whole { RecordForm::Whole } else { RecordForm::Body }
    }
}

/// An idempotent request to the leader, as JSON in a `Request::Streams`. Leaders before
/// [`ENVELOPES_VERSION`] refuse it as invalid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum TimestampRequest {
    /// The response is the sequence number of the first record with at least this stream time.
    /// `id` is the id that the stream must have.
    SequenceAtTimestamp { stream: String, id: Lsn, timestamp: u64 },
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::streams::NewRecord;

    use super::*;
    use crate::golden_tests::assert_kept;
    use crate::wire::request::{CopyPart, Request, Visibility};
    use crate::wire::request_codec::{decode_request, encode_request};

    fn reads() -> [Request; 3] {
        let visibility = Visibility::Committed;
        let read = Request::Read {
            from: None,
            to: None,
            count: None,
            min_lsn: None,
            visibility,
            follows: true,
        };
        [read, Request::Streams("{}".to_owned()), Request::Copy(CopyPart::State)]
    }

    #[test]
    fn envelope_bytes_stay() {
        let [read, stream_read, copy] = reads().map(|request| {
            let mut frame = encode_request(&request);
            RecordForm::Whole.request_in(&mut frame);
            frame
        });
        let search = TimestampRequest::SequenceAtTimestamp {
            stream: "a".to_owned(),
            id: Lsn::new(1),
            timestamp: 2,
        };
        let search = serde_json::to_vec(&search).unwrap();
        assert_kept(
            "envelopes",
            [
                ("WholeRead", read),
                ("WholeStreamRead", stream_read),
                ("WholeCopy", copy),
                ("SequenceAtTimestamp", search),
            ],
        );
    }

    #[test]
    fn a_server_learns_the_form_and_gets_the_plain_request() {
        for request in reads() {
            for form in [RecordForm::Body, RecordForm::Whole] {
                let mut frame = encode_request(&request);
                form.request_in(&mut frame);
                assert_eq!(RecordForm::take_from(&mut frame[LENGTH_BYTES..]), form);
                assert_eq!(decode_request(&frame[LENGTH_BYTES..]), Ok(request.clone()));
            }
        }
    }

    #[test]
    fn a_whole_record_splits_into_its_envelope_and_its_body() {
        // A body that looks like an envelope stays a body.
        let body = NewRecord::tombstone().encode_envelope();
        for envelope in [Vec::new(), NewRecord::new("").key("k").encode_envelope()] {
            let mut record = Bytes::from([RecordForm::Whole.prefix(&envelope), &body].concat());
            assert_eq!(RecordForm::Whole.take_envelope(&mut record), Ok(envelope.into()));
            assert_eq!(record, body);
        }
        for invalid in [&[][..], &[5, 1], &[1, 64]] {
            RecordForm::Whole.take_envelope(&mut Bytes::from(invalid)).unwrap_err();
        }
    }
}
