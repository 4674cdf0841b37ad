//! Records in the JSON responses of `/v1/log`. Unlike S2's records, they show the key as a field,
//! null header values as null, and the client's timestamp beside the stream time.
//!
//! If the request specifies no format, a body, a key or headers that are not UTF-8 are in
//! `body_base64`, `key_base64` or `headers_base64`. So no record stops a reader or a worker.

use std::io::Write;

use cairnlog_replication::Envelope;
use serde_json::Value;

use super::records::{Format, RECORDS_OPENING};

/// An upper bound for the field names, numbers and punctuation of a record.
const FIELDS_BYTES_MAX: usize = 224;
/// The most that surrounds the name and the value of a header: `,["",null]`.
const HEADER_OVERHEAD_BYTES: usize = 10;

/// A record in a response. It is never a command, because claims and prefix reads skip those.
pub(super) struct LogRecord<'a> {
    /// The stream's name. Set only in a response that covers several streams.
    pub(super) stream: Option<&'a str>,
    pub(super) sequence: u64,
    /// When the record was appended, in milliseconds since 1970.
    pub(super) arrival_ms: u64,
    pub(super) envelope: Envelope<'a>,
    pub(super) body: &'a [u8],
}

impl LogRecord<'_> {
    /// An upper bound for what [`Self::write`] appends, with a separator.
    pub(super) fn json_bytes_max(&self, format: Format) -> usize {
        let field_bytes = |bytes| format_of(format, bytes).string_bytes_max(bytes);
        let mut bytes = FIELDS_BYTES_MAX + field_bytes(self.body);
        bytes += Format::Text.string_bytes_max(self.stream.unwrap_or_default().as_bytes());
        bytes += field_bytes(self.envelope.key().unwrap_or_default());
        let format = format_of_headers(format, self.envelope);
        for header in self.envelope.headers() {
            bytes += HEADER_OVERHEAD_BYTES + format.string_bytes_max(header.name);
            bytes += format.string_bytes_max(header.value.unwrap_or_default());
        }
        bytes
    }

    /// Appends the record to `json`, as an object. Parts that the record lacks get no field.
    pub(super) fn write(&self, format: Format, json: &mut Vec<u8>) {
        let LogRecord { stream, sequence, arrival_ms, envelope, body } = *self;

        // Writing to a vector cannot fail.
        json.push(b'{');
        if let Some(stream) = stream {
            let _ = write!(json, "\"stream\":{},", Value::from(stream));
        }
        let stream_time_ms = envelope.stream_time_ms(arrival_ms);
        let _ = write!(json, "\"seq_num\":{sequence},\"timestamp\":{stream_time_ms}");
        if let Some(timestamp) = envelope.timestamp() {
            let _ = write!(json, ",\"client_timestamp\":{timestamp}");
        }
        if let Some(key) = envelope.key() {
            write_field(format, "key", key, json);
        }
        write_headers(format, envelope, json);
        if envelope.is_tombstone() {
            json.extend_from_slice(b",\"tombstone\":true");
        }
        write_field(format, "body", body, json);
        json.push(b'}');
    }
}

/// Encodes the start of a response: [`RECORDS_OPENING`] and the records. The caller must close the
/// JSON array and object.
pub(super) fn begin_response<'a>(
    format: Format,
    records: impl Iterator<Item = LogRecord<'a>>,
) -> Vec<u8> {
    let mut json = RECORDS_OPENING.to_vec();
    for (index, record) in records.enumerate() {
        if index > 0 {
            json.push(b',');
        }
        record.write(format, &mut json);
    }
    json
}

/// The format in which `bytes` are written: the `requested` one, or base64 if that cannot carry
/// them.
fn format_of(requested: Format, bytes: &[u8]) -> Format {
    if requested.accepts_bytes(bytes) { requested } else { Format::Base64 }
}

/// Like [`format_of`], for all names and values of the headers together.
fn format_of_headers(requested: Format, envelope: Envelope<'_>) -> Format {
    let accepts_all = envelope.headers().all(|header| {
        requested.accepts_bytes(header.name)
            && requested.accepts_bytes(header.value.unwrap_or_default())
    });
    if accepts_all { requested } else { Format::Base64 }
}

/// Appends the field `name` or `NAME_base64`, with a comma before it.
fn write_field(requested: Format, name: &str, bytes: &[u8], json: &mut Vec<u8>) {
    let format = format_of(requested, bytes);
    json.extend_from_slice(b",\"");
    json.extend_from_slice(name.as_bytes());
    json.extend_from_slice(if format == requested { b"\":" } else { b"_base64\":" });
    format.write_string(bytes, json);
}

/// Appends the field `headers` or `headers_base64` with a comma before it, if there are headers.
fn write_headers(requested: Format, envelope: Envelope<'_>, json: &mut Vec<u8>) {
    let format = format_of_headers(requested, envelope);
    let opening: &[u8] =
        if format == requested { b",\"headers\":[[" } else { b",\"headers_base64\":[[" };
    let mut has_headers = false;
    for header in envelope.headers() {
        json.extend_from_slice(if has_headers { b",[" } else { opening });
        has_headers = true;
        format.write_string(header.name, json);
        json.push(b',');
        match header.value {
            Some(value) => format.write_string(value, json),
            None => json.extend_from_slice(b"null"),
        }
        json.push(b']');
    }
    if has_headers {
        json.push(b']');
    }
}
