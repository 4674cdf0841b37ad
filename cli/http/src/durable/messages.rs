//! Splits the body of a request into records, which the Durable Streams protocol calls messages,
//! and decides which stored records are messages.
//!
//! Bounds: [`RECORDS_MAX`] records in a body.

use axum::http::StatusCode;
use cairnlog_replication::StreamSettings;
use cairnlog_server::frontend::{RecordView, decode_utf8};
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::common::HttpError;
use crate::common::body::RECORDS_MAX;

/// Whether readers get this record. Tombstones and commands have a null body, for which the
/// protocol has no form, so offsets advance past them.
pub(super) fn is_message(record: RecordView<'_>) -> bool {
    !record.envelope.has_null_body()
}

/// Splits a body into records. An empty body yields no records. For a JSON stream, an array yields
/// one record for each element. Any other body is a single record.
pub(super) fn split<'a>(
    body: &'a [u8],
    settings: &StreamSettings,
) -> Result<Vec<&'a [u8]>, HttpError> {
    if body.is_empty() {
        Ok(Vec::new())
    } else if settings.is_json() {
        split_json(body)
    } else {
        Ok(vec![body])
    }
}

fn split_json(body: &[u8]) -> Result<Vec<&[u8]>, HttpError> {
    let json = decode_utf8(body).map(str::as_bytes).map_err(|reason| {
        HttpError::bad_request(format!("the request body is not valid JSON: {reason}"))
    })?;
    let is_array = json.trim_ascii_start().starts_with(b"[");
    if !is_array {
        let value: &RawValue = serde_json::from_slice(json).map_err(invalid_json_error)?;
        return Ok(vec![value.get().as_bytes()]);
    }

    check_element_count(json)?;
    let elements: Vec<&RawValue> = serde_json::from_slice(json).map_err(invalid_json_error)?;
    Ok(elements.into_iter().map(|element| element.get().as_bytes()).collect())
}

/// Rejects an array with too many elements. Counting allocates nothing, because `IgnoredAny` has
/// size zero.
fn check_element_count(array: &[u8]) -> Result<(), HttpError> {
    // Each element occupies at least two bytes including its comma, so a short array needs no
    // counting.
    if array.len() <= 2 * RECORDS_MAX {
        return Ok(());
    }
    let count = serde_json::from_slice::<Vec<IgnoredAny>>(array).map_err(invalid_json_error)?.len();
    if count > RECORDS_MAX {
        let message = format!(
            "the JSON array has {count} messages, which exceeds the limit of {RECORDS_MAX}: split \
             it into several requests"
        );
        return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    Ok(())
}

fn invalid_json_error(error: serde_json::Error) -> HttpError {
    let reason = error.to_string();
    let has_several_values = reason.starts_with("trailing characters");
    let advice =
        if has_several_values { ". To append several messages, send a JSON array" } else { "" };
    HttpError::bad_request(format!("the request body is not valid JSON: {reason}{advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The records of a JSON body, or the status of its error.
    fn records(json: &str) -> Result<Vec<&str>, u16> {
        let records =
            split_json(json.as_bytes()).map_err(|http_error| http_error.status().as_u16())?;
        Ok(records.into_iter().map(|record| str::from_utf8(record).unwrap()).collect())
    }

    #[test]
    fn an_array_is_many_records() {
        assert_eq!(records(r#" {"a": 1} "#).unwrap(), [r#"{"a": 1}"#]);
        assert_eq!(records("[[1,2], \"x\" ,{}]").unwrap(), ["[1,2]", "\"x\"", "{}"]);
        assert_eq!(records("[]").unwrap(), [""; 0]);
        assert_eq!(records("\u{feff}7\r\n").unwrap(), ["7"]);
        for wrong in ["", "{", "[1,]", "1 2", "nope"] {
            assert_eq!(records(wrong), Err(400), "{wrong}");
        }
        assert_eq!(records(&format!("[{}0]", "0,".repeat(RECORDS_MAX))), Err(413));
    }
}
