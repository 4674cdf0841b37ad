//! Joins and splits a record's envelope (its key, headers and timestamp) and its body, for the
//! messages between clients and nodes.
//!
//! The bytes of a record have one of two [forms](RecordForm): only the body, or the whole record,
//! which is the envelope and then the body. The request decides:
//!
//! - In an append, a part whose description has `"envelopes": true` has whole records.
//! - `Request::Read` gets bodies. All other reads get whole records.

use bytes::Bytes;
use cairnlog_engine::streams::{Envelope, EnvelopeError};

/// Takes the place of the envelope of a plain record: a length of 0.
const NO_ENVELOPE: &[u8] = &[0];

/// What the bytes of a record on the wire contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordForm {
    /// Only the body.
    Body,
    /// The envelope, which begins with its own length, and then the body.
    Whole,
}

impl RecordForm {
    /// The bytes that precede the body of a record with this encoded envelope.
    pub fn prefix(self, envelope: &[u8]) -> &[u8] {
        match self {
            RecordForm::Body => &[],
            RecordForm::Whole if envelope.is_empty() => NO_ENVELOPE,
            RecordForm::Whole => envelope,
        }
    }

    /// Splits a record into its encoded envelope, which may be empty, and its body. Validates only
    /// the length of the envelope.
    pub fn split(self, record: &[u8]) -> Result<(&[u8], &[u8]), EnvelopeError> {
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
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Lsn;
    use cairnlog_engine::streams::NewRecord;

    use super::*;
    use crate::golden_tests::assert_kept;
    use crate::wire::json::JsonRequest;

    #[test]
    fn envelope_bytes_stay() {
        let search = JsonRequest::SequenceAtTimestamp {
            stream: "a".to_owned(),
            id: Lsn::new(1),
            timestamp: 2,
        };
        let search = serde_json::to_vec(&search).unwrap();
        assert_kept("envelopes", [("SequenceAtTimestamp", search)]);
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
