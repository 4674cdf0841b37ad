//! Checks the lengths of the strings in a JSON body before it is parsed.
//!
//! Only the body, the key and the headers of a record may be long. The parser and the log quote
//! other strings in their error messages, where escaping can make a string up to 7 times as long.
//! This check bounds the memory for such messages.

use crate::common::HttpError;

/// The maximum length of any string that is not part of a record. A name is at most 1,024 bytes
/// long, and a JSON escape can expand each byte to 6 bytes.
const STRING_BYTES_MAX: usize = 8192;
/// The error message quotes an oversized string up to this byte offset.
const QUOTED_BYTES: usize = 32;
/// The name and the value of a header are in this many arrays: `"headers": [[NAME, VALUE]]`.
const PAIR_DEPTH: usize = 2;

/// Rejects JSON that contains a string over the limit. Invalid JSON is left to the parser.
pub(super) fn check(json: &[u8]) -> Result<(), HttpError> {
    let mut rest = json;
    // Both `previous_string` and `string` include their quotes.
    let mut previous_string: &[u8] = &[];
    let mut headers_depth = 0;
    // Once the remaining input is within the limit, it cannot contain an oversized string.
    while rest.len() > STRING_BYTES_MAX
        && let Some(start) = rest.iter().position(|byte| *byte == b'"')
    {
        let (between, from_quote) = rest.split_at(start);
        let (string, after) = from_quote.split_at(string_length(from_quote));
        headers_depth = depth_in_headers(headers_depth, previous_string, between);
        if string.len() > STRING_BYTES_MAX && headers_depth != PAIR_DEPTH {
            let field = field_name(previous_string, between);
            if !matches!(field.as_deref(), Some("body" | "key")) {
                return Err(too_long_error(field, string));
            }
        }
        previous_string = string;
        rest = after;
    }
    Ok(())
}

/// The number of open arrays in a field `headers`, or 0 outside of such a field. `depth` is that
/// number at `previous_string`, which the bytes `between` follow.
fn depth_in_headers(mut depth: usize, previous_string: &[u8], between: &[u8]) -> usize {
    let is_field = previous_string == b"\"headers\"" && between.trim_ascii().starts_with(b":");
    if depth == 0 && !is_field {
        return 0;
    }
    for byte in between {
        match byte {
            b'[' => depth += 1,
            b']' if depth > 1 => depth -= 1,
            b']' | b'{' | b'}' => return 0,
            b',' if depth == 0 => return 0,
            _ => {}
        }
    }
    depth
}

/// The length of the string at the start of `json`, including both quotes.
fn string_length(json: &[u8]) -> usize {
    let mut index = 1;
    while index < json.len() {
        match json[index] {
            b'"' => return index + 1,
            // Skip the escaped character, which may be a quote.
            b'\\' => index += 2,
            _ => index += 1,
        }
    }
    json.len()
}

/// Returns the key of a string value. `previous_string` is that key if the bytes `between` the two
/// strings are just a colon.
fn field_name(previous_string: &[u8], between: &[u8]) -> Option<String> {
    if between.trim_ascii() != b":" {
        return None;
    }
    serde_json::from_slice(previous_string).ok()
}

fn too_long_error(field: Option<String>, string: &[u8]) -> HttpError {
    let field = field.map(|field| format!("{field}: ")).unwrap_or_default();
    // Index 0 is the opening quote.
    let start = String::from_utf8_lossy(&string[1..QUOTED_BYTES]);
    let bytes_without_quotes = string.len() - 2;
    HttpError::invalid(format!(
        "{field}the string that begins with {start:?} has {bytes_without_quotes} bytes, and is too \
         long: the limit is 1024 bytes for names, and {STRING_BYTES_MAX} for other strings except \
         the bodies, keys and headers of records"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_parts_of_records_are_long() {
        let long = "\\\"x\\\\".repeat(2000);
        let is_accepted = |json: &str| check(json.replace('@', &long).as_bytes()).is_ok();
        for json in [
            r#"[{"stream": "a", "records": [{"body" : "@"}, {"b\u006fdy":"@"}]}]"#,
            r#"{"key": "@", "headers" : [["a", null], ["headers", "@"], ["@", ""]]}"#,
            "7",
        ] {
            assert!(is_accepted(json), "{json}");
        }
        for json in [
            r#"{"stream": "@"}"#,
            r#"{"@": 1}"#,
            r#"{"headers": ["@"]}"#,
            r#"{"headers": [[{"@": 1}]]}"#,
            r#"{"headers": [["a", "b"]], "id": [["@"]]}"#,
            r#"["body", "@"]"#,
            r#"{"body": ["@"]}"#,
            r#"{"body": "@", "id": "@"}"#,
            r#""@"#,
        ] {
            assert!(!is_accepted(json), "{json}");
        }
    }
}
