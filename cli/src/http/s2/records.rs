//! Encodes and decodes records and positions in the JSON format of the S2 API.

use std::borrow::Cow;
use std::fmt;
use std::io::Write;

use axum::http::HeaderMap;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairnlog_replication::frontend::{Encoder, RecordView};
use serde::Serialize;
use serde_json::json;

use super::whole::{self, OutputRecord};
use crate::http::common::HttpError;
use crate::http::common::request::header;

/// The beginning of every response that contains records. The records follow, separated by commas.
pub(super) const RECORDS_OPENING: &[u8] = b"{\"records\":[";

/// A position in a stream. For the tail (the end of a stream), `seq_num` is the sequence number of
/// the next record, and `timestamp` is the stream time of the last record.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Position {
    pub(super) seq_num: u64,
    pub(super) timestamp: u64,
}

pub(super) fn position(seq_num: u64, timestamp: u64) -> Position {
    Position { seq_num, timestamp }
}

/// Formats the position as JSON.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", json!(self))
    }
}

/// How the body and the headers of a record are represented as JSON strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Format {
    /// As text. Bytes that are not UTF-8 become U+FFFD.
    Text,
    Base64,
}

impl Format {
    /// The format that a request specifies in `S2-Format`.
    pub(super) fn of(headers: &HeaderMap) -> Result<Format, HttpError> {
        match header(headers, "s2-format")? {
            None | Some("raw") => Ok(Format::Text),
            Some("base64") => Ok(Format::Base64),
            Some(other) => Err(HttpError::invalid(format!(
                "s2-format: {other:?} is not supported: use raw or base64"
            ))),
        }
    }

    /// Decodes a string in this `field` of a request whose format is [`Format::Base64`].
    pub(super) fn decode_base64(field: &str, text: &[u8]) -> Result<Vec<u8>, HttpError> {
        BASE64_STANDARD.decode(text).map_err(|error| {
            HttpError::invalid(format!("{field}: the value is not valid base64: {error}"))
        })
    }

    /// Appends `bytes` to `json`, as a string.
    pub(super) fn write_string(self, bytes: &[u8], json: &mut Vec<u8>) {
        let text = match self {
            Format::Text => String::from_utf8_lossy(bytes),
            Format::Base64 => Cow::Owned(BASE64_STANDARD.encode(bytes)),
        };
        // Writing to a vector cannot fail.
        let _ = serde_json::to_writer(json, &text);
    }
}

/// Writes records as the routes below `/v1/streams` show them.
impl Encoder for Format {
    fn encode(&self, record: RecordView<'_>, json: &mut Vec<u8>) {
        let record = OutputRecord::of(record);
        let OutputRecord { seq_num, timestamp, .. } = record;
        // Writing to a vector cannot fail.
        let _ = write!(json, "{{\"seq_num\":{seq_num},\"timestamp\":{timestamp},");

        let mut has_headers = false;
        for (name, value) in record.headers() {
            json.extend_from_slice(if has_headers { b",[" } else { b"\"headers\":[[" });
            self.write_string(name, json);
            json.push(b',');
            self.write_string(value, json);
            json.push(b']');
            has_headers = true;
        }
        if has_headers {
            json.extend_from_slice(b"],");
        }

        let null_headers: Vec<usize> = record.null_headers().collect();
        if !null_headers.is_empty() {
            json.extend_from_slice(b"\"null_headers\":");
            let _ = serde_json::to_writer(&mut *json, &null_headers);
            json.push(b',');
        }
        if record.is_tombstone() {
            json.extend_from_slice(b"\"tombstone\":true,");
        }
        json.extend_from_slice(b"\"body\":");
        self.write_string(&record.body, json);
        json.push(b'}');
    }

    fn separator(&self) -> &[u8] {
        b","
    }

    fn metered_bytes(&self, record: RecordView<'_>) -> u64 {
        OutputRecord::of(record).metered_bytes() as u64
    }

    fn envelope_bytes(&self, record: RecordView<'_>) -> usize {
        whole::envelope_bytes(record)
    }
}
