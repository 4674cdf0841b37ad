//! Encodes and decodes records and positions in the JSON format of the S2 API.

use std::fmt;
use std::io::Write;

use axum::http::HeaderMap;
use base64::Engine;
use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use cairnlog_server::frontend::{Encoder, RecordView};
use serde::{Serialize, Serializer as _};
use serde_json::json;

use super::whole::{self, HeaderPair, OutputRecord};
use crate::common::HttpError;
use crate::common::request::header;

/// The beginning of every response that contains records. The records follow, separated by commas.
pub(super) const RECORDS_OPENING: &[u8] = b"{\"records\":[";
/// The most that one byte takes in a JSON string: a control character becomes `\u0000`.
const ESCAPE_BYTES_MAX: usize = 6;
/// Stands for bytes that are not UTF-8.
const REPLACEMENT: &str = "\u{fffd}";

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
pub enum Format {
    /// As text, if the request specifies no format. A read changes no byte that is not UTF-8.
    Text,
    /// As text, with `s2-format: raw`. As in S2, bytes that are not UTF-8 become U+FFFD.
    LossyText,
    /// As base64 with padding.
    Base64,
}

impl Format {
    /// The format that a request specifies in `S2-Format`.
    pub(super) fn of(headers: &HeaderMap) -> Result<Format, HttpError> {
        match header(headers, "s2-format")? {
            None => Ok(Format::Text),
            Some("raw") => Ok(Format::LossyText),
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

    /// Whether a read in this format may write these bytes as a string.
    pub(super) fn accepts_bytes(self, bytes: &[u8]) -> bool {
        self != Format::Text || str::from_utf8(bytes).is_ok()
    }

    /// Appends `bytes` to `json`, as a string. Makes no other copy of them.
    pub(super) fn write_string(self, bytes: &[u8], json: &mut Vec<u8>) {
        let serializer = &mut serde_json::Serializer::new(json);
        // Writing to a vector cannot fail.
        let _ = match self {
            // `LossyText` takes several times as long as this check.
            Format::Text | Format::LossyText => match str::from_utf8(bytes) {
                Ok(text) => serializer.serialize_str(text),
                Err(_) => serializer.collect_str(&LossyText(bytes)),
            },
            Format::Base64 => serializer.collect_str(&Base64Display::new(bytes, &BASE64_STANDARD)),
        };
    }

    /// An upper bound for what [`Self::write_string`] appends between the quotes.
    pub(super) fn string_bytes_max(self, bytes: &[u8]) -> usize {
        if self == Format::Base64 {
            return bytes.len().div_ceil(3) * 4;
        }
        let non_ascii_bytes = if str::from_utf8(bytes).is_ok() { 1 } else { REPLACEMENT.len() };
        let mut length = 0;
        for byte in bytes {
            length += match byte {
                b'"' | b'\\' | b'\n' => 2,
                ..0x20 => ESCAPE_BYTES_MAX,
                0x80.. => non_ascii_bytes,
                _ => 1,
            };
        }
        length
    }
}

/// Displays bytes as [`String::from_utf8_lossy`] converts them.
struct LossyText<'a>(&'a [u8]);

impl fmt::Display for LossyText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            f.write_str(chunk.valid())?;
            if !chunk.invalid().is_empty() {
                f.write_str(REPLACEMENT)?;
            }
        }
        Ok(())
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
        if record.is_command() && !self.accepts_bytes(&record.body) {
            // The offset of a trim is binary, and must not stop the readers of a stream of texts.
            json.extend_from_slice(b"\"body\":\"\",\"body_base64\":");
            Format::Base64.write_string(&record.body, json);
        } else {
            json.extend_from_slice(b"\"body\":");
            self.write_string(&record.body, json);
        }
        json.push(b'}');
    }

    fn accepts(&self, record: RecordView<'_>) -> bool {
        let record = OutputRecord::of(record);
        let accepts_header =
            |(name, value): HeaderPair<'_>| self.accepts_bytes(name) && self.accepts_bytes(value);
        record.is_command()
            || (self.accepts_bytes(&record.body) && record.headers().all(accepts_header))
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

    /// These routes send at most 1 MiB of a record, so a closer bound is not worth a scan.
    fn encoded_bytes_max(&self, record: RecordView<'_>) -> Option<usize> {
        Some(ESCAPE_BYTES_MAX * OutputRecord::of(record).metered_bytes())
    }
}
