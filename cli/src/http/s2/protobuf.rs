//! The protobuf messages of the S2 API.
//!
//! | message | fields |
//! | --- | --- |
//! | `AppendInput` | 1 `records`, 2 `match_seq_num`, 3 `fencing_token` |
//! | `AppendRecord` | 1 `timestamp`, 2 `headers`, 3 `body` |
//! | `Header` | 1 `name`, 2 `value` |
//! | `AppendAck` | 1 `start`, 2 `end`, 3 `tail` |
//! | `StreamPosition` | 1 `seq_num`, 2 `timestamp` |
//! | `ReadBatch` | 1 `records`, 2 `tail` |
//! | `SequencedRecord` | 1 `seq_num`, 2 `timestamp`, 3 `headers`, 4 `body` |
//!
//! Bounds: derived code would build all repeated fields before they can be counted, and 2 MiB can
//! hold a million empty records or headers. So messages with such fields are processed field by
//! field: records are counted while they are parsed, and headers stay where they are.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Response, StatusCode};
use cairnlog_replication::StreamAppend;
use cairnlog_replication::frontend::{Encoder, Permissions, RecordView};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

use super::BATCH_RECORDS_MAX;
use super::records::Position;
use super::whole::{self, HeaderPair, InputRecord, OutputRecord};
use crate::http::common::{HttpError, response};

/// The content types of a protobuf body. Responses have the first one.
pub(super) const MEDIA_TYPES: [&str; 2] = ["application/protobuf", "application/x-protobuf"];
const APPEND_INPUT_BYTES_MAX: usize = 2 << 20;

/// A successful response with a message.
pub(super) fn respond(message: impl Into<Body>) -> Response<Body> {
    let mut response = response::json(StatusCode::OK, message);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPES[0]));
    response
}

/// An append to one stream. It borrows from its message.
#[derive(Debug, Default)]
pub(super) struct AppendInput<'a> {
    records: Vec<AppendRecord<'a>>,
    pub(super) match_seq_num: Option<u64>,
    pub(super) fencing_token: Option<&'a str>,
}

impl<'a> AppendInput<'a> {
    pub(super) fn parse(message: &'a [u8]) -> Result<AppendInput<'a>, HttpError> {
        if message.len() > APPEND_INPUT_BYTES_MAX {
            let message = format!(
                "the protobuf message has {} bytes, and exceeds the limit of \
                 {APPEND_INPUT_BYTES_MAX}: split the append",
                message.len()
            );
            return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
        }

        let mut input = AppendInput::default();
        let mut fields = Fields(message);
        while let Some(field) = fields.next_field()? {
            match field {
                (1, Value::Bytes(_)) if input.records.len() == BATCH_RECORDS_MAX => {
                    return Err(HttpError::invalid(format!(
                        "the append exceeds the limit of {BATCH_RECORDS_MAX} records"
                    )));
                }
                (1, Value::Bytes(record)) => input.records.push(AppendRecord::parse(record)?),
                (2, Value::Number(sequence)) => input.match_seq_num = Some(sequence),
                (3, Value::Bytes(token)) => {
                    let token = std::str::from_utf8(token);
                    input.fencing_token =
                        Some(token.map_err(|_| malformed("fencing_token is not UTF-8"))?);
                }
                (number, _) => return Err(unexpected_field("AppendInput", number)),
            }
        }
        Ok(input)
    }

    /// Checks the records and the permission that their commands need, and builds the append.
    pub(super) fn to_append(
        &self,
        permissions: &Permissions,
        stream: &'a str,
    ) -> Result<StreamAppend<'a>, HttpError> {
        whole::check_batch(permissions, stream, self.records.iter().map(AppendRecord::as_input))?;
        let mut append = whole::begin_append(stream, self.match_seq_num, self.fencing_token)?;
        for (index, record) in self.records.iter().enumerate() {
            append = record.as_input().add_to(append, index)?;
        }
        Ok(append)
    }
}

#[derive(Debug)]
struct AppendRecord<'a> {
    /// The whole record, whose headers have been validated.
    message: &'a [u8],
    timestamp: Option<u64>,
    body: &'a [u8],
}

impl<'a> AppendRecord<'a> {
    fn parse(message: &'a [u8]) -> Result<AppendRecord<'a>, HttpError> {
        let mut record = AppendRecord { message, timestamp: None, body: &[] };
        let mut fields = Fields(message);
        while let Some(field) = fields.next_field()? {
            match field {
                (1, Value::Number(timestamp)) => record.timestamp = Some(timestamp),
                (2, Value::Bytes(header)) => drop(parse_header(header)?),
                (3, Value::Bytes(body)) => record.body = body,
                (number, _) => return Err(unexpected_field("AppendRecord", number)),
            }
        }
        Ok(record)
    }

    fn as_input(&self) -> InputRecord<'a, Headers<'a>> {
        InputRecord {
            headers: Headers(Fields(self.message)),
            body: self.body,
            timestamp: self.timestamp,
            is_tombstone: false,
        }
    }
}

/// The headers of a record that [`AppendRecord::parse`] has accepted.
#[derive(Clone)]
struct Headers<'a>(Fields<'a>);

impl<'a> Iterator for Headers<'a> {
    type Item = HeaderPair<'a>;

    fn next(&mut self) -> Option<HeaderPair<'a>> {
        loop {
            if let (2, Value::Bytes(header)) = self.0.next_field().ok()?? {
                return parse_header(header).ok();
            }
        }
    }
}

fn parse_header(message: &[u8]) -> Result<HeaderPair<'_>, HttpError> {
    let (mut name, mut value): HeaderPair<'_> = (&[], &[]);
    let mut fields = Fields(message);
    while let Some(field) = fields.next_field()? {
        match field {
            (1, Value::Bytes(bytes)) => name = bytes,
            (2, Value::Bytes(bytes)) => value = bytes,
            (number, _) => return Err(unexpected_field("Header", number)),
        }
    }
    Ok((name, value))
}

/// The fields of a message that have not been read yet.
#[derive(Clone)]
struct Fields<'a>(&'a [u8]);

enum Value<'a> {
    Number(u64),
    /// Bytes, a string or a message.
    Bytes(&'a [u8]),
    /// A type that no field of the S2 API has.
    Other,
}

impl<'a> Fields<'a> {
    /// The number and the value of the next field.
    fn next_field(&mut self) -> Result<Option<(u32, Value<'a>)>, HttpError> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let to_error = |error: DecodeError| malformed(&error.to_string());
        let (number, wire_type) = encoding::decode_key(&mut self.0).map_err(to_error)?;
        let value = match wire_type {
            WireType::Varint => {
                Value::Number(encoding::decode_varint(&mut self.0).map_err(to_error)?)
            }
            WireType::LengthDelimited => {
                let length = prost::decode_length_delimiter(&mut self.0).map_err(to_error)?;
                let bytes = self.0.split_off(..length);
                Value::Bytes(bytes.ok_or_else(|| malformed("a field is longer than its message"))?)
            }
            _ => {
                encoding::skip_field(wire_type, number, &mut self.0, DecodeContext::default())
                    .map_err(to_error)?;
                Value::Other
            }
        };
        Ok(Some((number, value)))
    }
}

fn malformed(reason: &str) -> HttpError {
    HttpError::bad_request(format!("the append is not valid protobuf: {reason}"))
        .with_code("bad_proto")
}

/// An unknown field is refused, as in JSON, because it could be a condition (invariant S2API-1).
fn unexpected_field(message: &str, number: u32) -> HttpError {
    HttpError::invalid(format!("field {number} of {message} is unknown, or has the wrong type"))
}

#[derive(Clone, Copy, PartialEq, Message)]
struct StreamPosition {
    #[prost(uint64, tag = "1")]
    seq_num: u64,
    #[prost(uint64, tag = "2")]
    timestamp: u64,
}

impl From<Position> for StreamPosition {
    fn from(Position { seq_num, timestamp }: Position) -> StreamPosition {
        StreamPosition { seq_num, timestamp }
    }
}

#[derive(Clone, Copy, PartialEq, Message)]
struct AppendAck {
    #[prost(message, optional, tag = "1")]
    start: Option<StreamPosition>,
    #[prost(message, optional, tag = "2")]
    end: Option<StreamPosition>,
    #[prost(message, optional, tag = "3")]
    tail: Option<StreamPosition>,
}

/// Encodes an `AppendAck`.
pub(super) fn append_ack(
    start: Option<Position>,
    end: Option<Position>,
    tail: Position,
) -> Vec<u8> {
    let start = start.map(Into::into);
    let end = end.map(Into::into);
    AppendAck { start, end, tail: Some(tail.into()) }.encode_to_vec()
}

/// Adds the tail to a `ReadBatch`, which may be empty.
pub(super) fn put_tail(tail: Position, batch: &mut Vec<u8>) {
    encoding::message::encode(2, &StreamPosition::from(tail), batch);
}

/// Writes the records of a `ReadBatch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct RecordEncoder;

impl Encoder for RecordEncoder {
    fn encode(&self, record: RecordView<'_>, batch: &mut Vec<u8>) {
        let record = OutputRecord::of(record);
        let header_bytes = |(name, value): HeaderPair<'_>| {
            delimited_bytes(name.len()) + delimited_bytes(value.len())
        };
        let headers = record.headers().map(|header| delimited_bytes(header_bytes(header)));
        let record_bytes = encoding::uint64::encoded_len(1, &record.seq_num)
            + encoding::uint64::encoded_len(2, &record.timestamp)
            + headers.sum::<usize>()
            + delimited_bytes(record.body.len());

        put_head(1, record_bytes, batch);
        encoding::uint64::encode(1, &record.seq_num, batch);
        encoding::uint64::encode(2, &record.timestamp, batch);
        for (name, value) in record.headers() {
            put_head(3, header_bytes((name, value)), batch);
            put_bytes(1, name, batch);
            put_bytes(2, value, batch);
        }
        put_bytes(4, &record.body, batch);
    }

    fn metered_bytes(&self, record: RecordView<'_>) -> u64 {
        OutputRecord::of(record).metered_bytes() as u64
    }

    fn envelope_bytes(&self, record: RecordView<'_>) -> usize {
        whole::envelope_bytes(record)
    }
}

/// The length of what [`put_bytes`] writes for `length` bytes and a field number below 16.
fn delimited_bytes(length: usize) -> usize {
    if length == 0 { 0 } else { 1 + prost::length_delimiter_len(length) + length }
}

/// Writes a field, unless it is empty, which is its default.
fn put_bytes(number: u32, bytes: &[u8], output: &mut Vec<u8>) {
    if !bytes.is_empty() {
        put_head(number, bytes.len(), output);
        output.extend_from_slice(bytes);
    }
}

/// Begins a field whose content has this length.
fn put_head(number: u32, length: usize, output: &mut Vec<u8>) {
    encoding::encode_key(number, WireType::LengthDelimited, output);
    encoding::encode_varint(length as u64, output);
}
