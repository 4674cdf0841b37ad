//! Parses a line of `append --input-format json`, as `read --format json` prints it or a person
//! writes it.
//!
//! A record consists of its body and its envelope, which encodes the key, the headers, the
//! timestamp, and whether it is a tombstone or a command (a fence or a trim).
//!
//! Invariants
//!  JSONLINE-1. A printed record is parsed to the same body, key, headers and timestamp.
//!              Test: `a_copy_through_json_is_exact` in tests/commands/whole_records.rs.
//!
//! Bounds: memory holds a small multiple of the line, however many headers it has.

use std::fmt;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairnlog_client::text_file::decode_utf8;
use cairnlog_engine::streams::EnvelopeError;
use cairnlog_replication::{Envelope, NewRecord};
use serde::de::{Error, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::input::describe_json_error;
use super::source::Source;
use crate::exit::Failure;

/// A record that a line describes.
pub(super) struct ParsedRecord {
    /// Valid, and empty for a plain record.
    envelope: Vec<u8>,
    body: Vec<u8>,
}

/// What the destination stream accepts.
#[derive(Clone, Copy)]
pub(super) struct Requirements {
    pub(super) record_bytes_max: usize,
    pub(super) requires_json: bool,
}

/// The longest line that `read` prints for a record of this size. JSON escapes a byte with up to 6
/// characters, and the envelope is printed again in Base64.
pub(super) fn line_bytes_max(record_bytes_max: usize) -> usize {
    const OTHER_FIELDS_BYTES: usize = 8 << 10;
    8 * record_bytes_max + OTHER_FIELDS_BYTES
}

/// The records that a batch of lines describes.
#[derive(Default)]
pub(super) struct ParsedBatch {
    pub(super) records: Vec<ParsedRecord>,
    /// Whether [`reject_invalid`] has something to report.
    pub(super) has_invalid_lines: bool,
}

pub(super) fn parse_batch(lines: &[&[u8]], stream: Requirements) -> ParsedBatch {
    let mut batch = ParsedBatch::default();
    for line in lines {
        match parse(line, stream) {
            Ok(record) => batch.records.extend(record),
            Err(_) => batch.has_invalid_lines = true,
        }
    }
    batch
}

/// Reports and saves the invalid lines of a batch that begins with `first_line`, counted from 0.
/// Call this when the batch is stored: until then, the stream may turn out to require JSON.
pub(super) fn reject_invalid(
    source: &Source,
    first_line: u64,
    lines: &[&[u8]],
    stream: Requirements,
) {
    let mut rejected = source.rejected();
    for (number, line) in (first_line + 1..).zip(lines) {
        if let Err(reason) = parse(line, stream) {
            rejected.report(number, line, Failure::no(reason));
            rejected.save(&[line, &b"\n"[..]].concat());
        }
    }
}

/// Returns `None` for a line that is not copied: a blank line, a command, or an operation such as
/// the creation of a stream. The error completes the sentence "line N is skipped: ".
fn parse(line: &[u8], stream: Requirements) -> Result<Option<ParsedRecord>, String> {
    // Concatenated files can each begin with a byte order mark.
    let line = decode_utf8(line)?.trim_ascii();
    if line.is_empty() {
        return Ok(None);
    }
    if line.contains('\0') {
        let text = "it has a zero byte, as in UTF-16 without a byte order mark: save it as UTF-8";
        return Err(text.to_owned());
    }
    // Serde would also accept an array with the values of the fields.
    if !line.starts_with('{') {
        return Err("it is not a JSON object".to_owned());
    }
    let fields: Fields = serde_json::from_str(line)
        .map_err(|error| format!("it is not a valid record ({})", describe_json_error(&error)))?;
    let Some(record) = fields.into_record()? else { return Ok(None) };
    record.check(stream)?;
    Ok(Some(record))
}

impl ParsedRecord {
    /// The record for a line of plain input.
    pub(super) fn of_line(line: &[u8], key: Option<&str>) -> ParsedRecord {
        let envelope = key.map(|key| NewRecord::new("").key(key).encode_envelope());
        ParsedRecord { envelope: envelope.unwrap_or_default(), body: line.to_vec() }
    }

    pub(super) fn key(&self) -> Option<&[u8]> {
        Envelope::of_valid(&self.envelope).key()
    }

    pub(super) fn to_new_record(&self) -> NewRecord<'_> {
        NewRecord::copy_of(Envelope::of_valid(&self.envelope), &self.body)
            .expect("`parse` returns no commands")
    }

    fn check(&self, stream: Requirements) -> Result<(), String> {
        let bytes = self.envelope.len() + self.body.len();
        if bytes > stream.record_bytes_max {
            let limit = stream.record_bytes_max;
            return Err(format!("its record of {bytes} bytes exceeds the limit of {limit} bytes"));
        }
        let envelope = Envelope::decode_with_body(&self.envelope, &self.body)
            .map_err(|error| error.to_string())?;
        if stream.requires_json
            && !envelope.is_tombstone()
            && let Err(error) = serde_json::from_slice::<IgnoredAny>(&self.body)
        {
            return Err(format!("its data is not valid JSON ({})", describe_json_error(&error)));
        }
        Ok(())
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Fields {
    data: Option<String>,
    data_base64: Option<String>,
    key: Option<String>,
    key_base64: Option<String>,
    /// An envelope that has only the headers.
    #[serde(deserialize_with = "text_headers")]
    headers: Option<Vec<u8>>,
    #[serde(deserialize_with = "base64_headers")]
    headers_base64: Option<Vec<u8>>,
    #[serde(deserialize_with = "timestamp")]
    timestamp: Option<u64>,
    tombstone: Option<bool>,
    envelope_base64: Option<String>,
    command: Option<CommandFields>,
    operation: Option<bool>,
    // The remaining fields give the place of the original. The copy gets its own.
    #[serde(rename = "sequence")]
    _sequence: IgnoredAny,
    #[serde(rename = "lsn")]
    _lsn: IgnoredAny,
    #[serde(rename = "epoch")]
    _epoch: IgnoredAny,
    #[serde(rename = "time_ms")]
    _time_ms: IgnoredAny,
    #[serde(rename = "stream_time_ms")]
    _stream_time_ms: IgnoredAny,
    #[serde(rename = "stream")]
    _stream: IgnoredAny,
    #[serde(rename = "partition")]
    _partition: IgnoredAny,
}

/// The field `command`. It is empty for a command that only `envelope_base64` describes.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a `command` that is an object with `fence` or `trim`")]
struct CommandFields {
    fence: Option<String>,
    trim: Option<u64>,
}

impl Fields {
    fn into_record(mut self) -> Result<Option<ParsedRecord>, String> {
        let command = self.command.take();
        let is_fence_or_trim = command
            .as_ref()
            .is_some_and(|command| command.fence.is_some() || command.trim.is_some());
        if is_fence_or_trim || self.operation == Some(true) {
            return Ok(None);
        }
        let body = bytes_of("data", self.data.take(), self.data_base64.take())?;
        let stored = self.envelope_base64.take();
        let mut envelope = self.encode_envelope()?;

        if let Some(text) = stored {
            let stored = decode_base64("envelope", &text)?;
            let stored = Envelope::decode(&stored)
                .map_err(|error| format!("`envelope_base64` is invalid: {error}"))?;
            let Some(copy) = NewRecord::copy_of(stored, &[]) else { return Ok(None) };
            let copy = copy.encode_envelope();
            // Preferring either one would silently discard an edit of the line.
            if !envelope.is_empty() && envelope != copy {
                return Err("`envelope_base64` differs from `key`, `headers`, `timestamp` or \
                            `tombstone`: remove `envelope_base64` to change them"
                    .to_owned());
            }
            envelope = copy;
        }

        if command.is_some() {
            return Err("its `command` has neither `fence` nor `trim`".to_owned());
        }
        if body.is_none() && !Envelope::of_valid(&envelope).is_tombstone() {
            return Err("it has none of `data`, `data_base64` and `\"tombstone\":true`".to_owned());
        }
        Ok(Some(ParsedRecord { envelope, body: body.unwrap_or_default() }))
    }

    /// Encodes the envelope that the fields other than `envelope_base64` describe.
    fn encode_envelope(self) -> Result<Vec<u8>, String> {
        let key = bytes_of("key", self.key, self.key_base64)?;
        let headers = match (self.headers, self.headers_base64) {
            (Some(_), Some(_)) => return Err(both_forms("headers")),
            (text, base64) => text.or(base64).unwrap_or_default(),
        };

        let is_tombstone = self.tombstone == Some(true);
        let mut record = if is_tombstone { NewRecord::tombstone() } else { NewRecord::new("") };
        if let Some(key) = &key {
            record = record.key(key);
        }
        if let Some(timestamp) = self.timestamp {
            record = record.timestamp(timestamp);
        }
        for header in Envelope::of_valid(&headers).headers() {
            record = with_header(record, header.name, header.value);
        }
        Ok(record.encode_envelope())
    }
}

/// The value of a field that is either text, or has the suffix `_base64`.
fn bytes_of(
    field: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Vec<u8>>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(both_forms(field)),
        (None, Some(base64)) => decode_base64(field, &base64).map(Some),
        (text, None) => Ok(text.map(String::into_bytes)),
    }
}

fn both_forms(field: &str) -> String {
    format!("it has both `{field}` and `{field}_base64`")
}

fn decode_base64(field: &str, text: &str) -> Result<Vec<u8>, String> {
    BASE64_STANDARD.decode(text).map_err(|_| format!("`{field}_base64` is not valid Base64"))
}

fn with_header<'a>(record: NewRecord<'a>, name: &[u8], value: Option<&[u8]>) -> NewRecord<'a> {
    match value {
        Some(value) => record.header(name, value),
        None => record.null_header(name),
    }
}

/// Exports also write a whole number as `9000.0`, `9e3` or `"9000"`.
fn timestamp<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    /// From here on, a float may be a rounded number.
    const EXACT_FLOAT_END: u64 = 1 << f64::MANTISSA_DIGITS;

    let Some(value) = Option::<&RawValue>::deserialize(input)? else { return Ok(None) };
    let text = value.get().trim_matches('"');
    // In a string, "9.000" may mean 9000.
    let from_float = || {
        let whole: u64 = value.get().parse::<f64>().ok()?.to_string().parse().ok()?;
        (whole < EXACT_FLOAT_END).then_some(whole)
    };
    match text.parse().ok().or_else(from_float) {
        Some(timestamp) => Ok(Some(timestamp)),
        None => Err(D::Error::custom(
            "`timestamp` must be a whole number from 0 on, such as 1767225600000",
        )),
    }
}

fn text_headers<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Vec<u8>>, D::Error> {
    input.deserialize_any(HeadersVisitor { is_base64: false })
}

fn base64_headers<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Vec<u8>>, D::Error> {
    input.deserialize_any(HeadersVisitor { is_base64: true })
}

/// Encodes each header as soon as it is parsed. A list of strings would take ten times the memory
/// of a line that has millions of short headers.
struct HeadersVisitor {
    is_base64: bool,
}

impl<'de> Visitor<'de> for HeadersVisitor {
    /// An envelope that has only the headers. `None` for `null`.
    type Value = Option<Vec<u8>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"headers as pairs, such as [["name","value"]]"#)
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut pairs: A) -> Result<Self::Value, A::Error> {
        let decode = |text: String| {
            if self.is_base64 {
                decode_base64("headers", &text).map_err(A::Error::custom)
            } else {
                Ok(text.into_bytes())
            }
        };
        let mut record = NewRecord::new("");
        while let Some((name, value)) = pairs.next_element::<(String, Option<String>)>()? {
            let name = decode(name)?;
            if name.is_empty() {
                return Err(A::Error::custom(EnvelopeError::UnnamedHeader));
            }
            record = with_header(record, &name, value.map(decode).transpose()?.as_deref());
        }
        Ok(Some(record.encode_envelope()))
    }
}
