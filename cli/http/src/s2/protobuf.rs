//! Protobuf in the S2 API: turns a parsed `AppendInput` into an append, and encodes the responses.
//!
//! | message | fields |
//! | --- | --- |
//! | `AppendAck` | 1 `start`, 2 `end`, 3 `tail` |
//! | `StreamPosition` | 1 `seq_num`, 2 `timestamp` |
//! | `ReadBatch` | 1 `records`, 2 `tail` |
//! | `SequencedRecord` | 1 `seq_num`, 2 `timestamp`, 3 `headers`, 4 `body` |
//! | `Header` | 1 `name`, 2 `value` |

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Response, StatusCode};
use cairnlog_replication::StreamAppend;
use cairnlog_server::frontend::{Encoder, Permissions, RecordView};
use prost::Message;
use prost::encoding::{self, WireType};

use super::BATCH_RECORDS_MAX;
use super::records::Position;
use super::whole::{self, HeaderPair, InputRecord, OutputRecord};
use crate::common::{HttpError, response};
use crate::wire::append_input::{AppendInput, MESSAGE_BYTES_MAX, ParseError};

/// The content types of a protobuf body. Responses have the first one.
pub(super) const MEDIA_TYPES: [&str; 2] = ["application/protobuf", "application/x-protobuf"];

/// A successful response with a message.
pub(super) fn respond(message: impl Into<Body>) -> Response<Body> {
    let mut response = response::json(StatusCode::OK, message);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPES[0]));
    response
}

pub(super) fn parse_append(message: &[u8]) -> Result<AppendInput<'_>, HttpError> {
    AppendInput::parse(message, BATCH_RECORDS_MAX).map_err(|error| match error {
        ParseError::TooLong { bytes } => {
            let message = format!(
                "the protobuf message has {bytes} bytes, and exceeds the limit of \
                 {MESSAGE_BYTES_MAX}: split the append"
            );
            HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, message)
        }
        ParseError::TooManyRecords { records_max } => {
            HttpError::invalid(format!("the append exceeds the limit of {records_max} records"))
        }
        ParseError::Malformed(reason) => {
            HttpError::bad_request(format!("the append is not valid protobuf: {reason}"))
                .with_code("bad_proto")
        }
        // An unknown field is refused, as in JSON (invariant S2API-1).
        ParseError::UnexpectedField { message, number } => HttpError::invalid(format!(
            "field {number} of {message} is unknown, or has the wrong type"
        )),
    })
}

/// Checks the records and the permission that their commands need, and builds the append.
pub(super) fn to_append<'a>(
    input: &AppendInput<'a>,
    permissions: &Permissions,
    stream: &'a str,
) -> Result<StreamAppend<'a>, HttpError> {
    let records = input.records.iter().map(|record| InputRecord {
        headers: record.headers(),
        header_summary: record.header_summary,
        body: record.body,
        timestamp: record.timestamp,
        is_tombstone: false,
    });
    whole::check_batch(permissions, stream, records.clone())?;
    let mut append = whole::begin_append(stream, input.match_seq_num, input.fencing_token)?;
    for (index, record) in records.enumerate() {
        record.add_to(&mut append, index)?;
    }
    Ok(append)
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
        let headers =
            record.headers_with_tombstone().map(|header| delimited_bytes(header_bytes(header)));
        let record_bytes = encoding::uint64::encoded_len(1, &record.seq_num)
            + encoding::uint64::encoded_len(2, &record.timestamp)
            + headers.sum::<usize>()
            + delimited_bytes(record.body.len());

        put_head(1, record_bytes, batch);
        encoding::uint64::encode(1, &record.seq_num, batch);
        encoding::uint64::encode(2, &record.timestamp, batch);
        for (name, value) in record.headers_with_tombstone() {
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
