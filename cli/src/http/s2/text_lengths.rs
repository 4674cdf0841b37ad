//! Checks the lengths of the strings in a JSON body before it is parsed.
//!
//! Only the body of a record may be long. The parser and the log quote other strings in their error
//! messages, where escaping can make a string up to 7 times as long. This check bounds the memory
//! for such messages.

use crate::http::common::HttpError;

/// The maximum length of any string other than the body of a record. A name is at most 1,024 bytes
/// long, and a JSON escape can expand each byte to 6 bytes.
const STRING_BYTES_MAX: usize = 8192;
/// The error message quotes an oversized string up to this byte offset.
const QUOTED_BYTES: usize = 32;

/// Rejects JSON that contains a string over the limit. Invalid JSON is left to the parser.
pub(super) fn check(json: &[u8]) -> Result<(), HttpError> {
    let mut rest = json;
    // Both `previous_string` and `string` include their quotes.
    let mut previous_string: &[u8] = &[];
    // Once the remaining input is within the limit, it cannot contain an oversized string.
    while rest.len() > STRING_BYTES_MAX
        && let Some(start) = rest.iter().position(|byte| *byte == b'"')
    {
        let (between, from_quote) = rest.split_at(start);
        let (string, after) = from_quote.split_at(string_length(from_quote));
        if string.len() > STRING_BYTES_MAX {
            let field = field_name(previous_string, between);
            if field.as_deref() != Some("body") {
                return Err(too_long_error(field, string));
            }
        }
        previous_string = string;
        rest = after;
    }
    Ok(())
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
         record bodies"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bodies_are_long() {
        let long = "\\\"x\\\\".repeat(2000);
        let is_accepted = |json: &str| check(json.replace('@', &long).as_bytes()).is_ok();
        for json in [r#"[{"stream": "a", "records": [{"body" : "@"}, {"b\u006fdy":"@"}]}]"#, "7"] {
            assert!(is_accepted(json), "{json}");
        }
        for json in [
            r#"{"stream": "@"}"#,
            r#"{"@": 1}"#,
            r#"["body", "@"]"#,
            r#"{"body": ["@"]}"#,
            r#"{"body": "@", "id": "@"}"#,
            r#""@"#,
        ] {
            assert!(!is_accepted(json), "{json}");
        }
    }
}
