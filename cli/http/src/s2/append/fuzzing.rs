//! Parses the JSON of appends for the fuzz targets, and writes the result as JSON again.

use serde_json::{Value, json};

use super::batch::Batch;
use super::input::{Parts, Record};
use crate::s2::fuzzing::parse;
use crate::s2::records::Format;

/// Parses an append to one stream. The error is an HTTP status.
pub fn batch(body: &[u8], format: Format) -> Result<Value, u16> {
    let batch: Batch = parse(body)?;
    let mut records = Vec::new();
    for mut record in batch.records {
        record.decode(format).map_err(|error| error.status())?;
        let input = record.as_input();
        let headers = input.headers.map(|(name, value)| [text(name, format), text(value, format)]);
        records.push(json!({
            "body": text(input.body, format),
            "headers": headers.collect::<Vec<_>>(),
            "timestamp": input.timestamp,
            "tombstone": input.is_tombstone,
        }));
    }
    Ok(json!({
        "records": records,
        "match_seq_num": batch.match_seq_num,
        "fencing_token": batch.fencing_token,
    }))
}

/// Parses an append to several streams. The error is an HTTP status.
pub fn parts(body: &[u8], format: Format) -> Result<Value, u16> {
    let Parts(parts) = parse(body)?;
    let mut written = Vec::new();
    for part in parts {
        let records = part.records.into_iter().map(|record| record_of_part(record, format));
        written.push(json!({
            "stream": part.stream,
            "create": part.create,
            "records": records.collect::<Result<Value, u16>>()?,
            "match_seq_num": part.match_seq_num,
            "fencing_token": part.fencing_token,
            "id": part.id,
            "consumer": part.consumer,
            "from": part.from,
            "to": part.to,
        }));
    }
    Ok(written.into())
}

fn record_of_part(mut record: Record, format: Format) -> Result<Value, u16> {
    record.decode(format).map_err(|error| error.status())?;
    let text = |bytes: &[u8]| text(bytes, format);
    let mut headers = Vec::new();
    for header in record.headers.iter() {
        headers.push(json!([text(header.name), header.value.map(text)]));
    }
    Ok(json!({
        "body": text(&record.body),
        "key": record.key.as_deref().map(text),
        "headers": headers,
        "timestamp": record.timestamp,
        "tombstone": record.tombstone,
    }))
}

/// The string that a response has for these bytes.
fn text(bytes: &[u8], format: Format) -> String {
    let mut json = Vec::new();
    format.write_string(bytes, &mut json);
    serde_json::from_slice(&json).expect("the server writes a JSON string")
}
