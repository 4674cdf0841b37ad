//! Checks the lengths of the strings in a JSON body before it is parsed.
//!
//! Only the body of a record may be long. The parser and the log would quote any other string in
//! their errors, at up to 7 times its length.

use crate::http::common::Refusal;

/// The longest string that is not the body of a record. The longest name has 1,024 bytes, and JSON
/// may write each of them in 6.
const STRING_BYTES_MAX: usize = 8192;
/// A refusal quotes a longer string up to this index.
const QUOTED_BYTES: usize = 32;

/// Refuses JSON with a string over the limit. Invalid JSON is left to the parser.
pub(super) fn check(json: &[u8]) -> Result<(), Refusal> {
    let mut rest = json;
    // Both `previous_string` and `string` include their quotes.
    let mut previous_string: &[u8] = &[];
    while rest.len() > STRING_BYTES_MAX
        && let Some(start) = rest.iter().position(|byte| *byte == b'"')
    {
        let (between, from_quote) = rest.split_at(start);
        let (string, after) = from_quote.split_at(string_length(from_quote));
        if string.len() > STRING_BYTES_MAX {
            let field = field_name(previous_string, between);
            if field.as_deref() != Some("body") {
                return Err(too_long(field, string));
            }
        }
        previous_string = string;
        rest = after;
    }
    Ok(())
}

/// The length of the string with which `json` begins, including both quotes.
fn string_length(json: &[u8]) -> usize {
    let mut index = 1;
    while index < json.len() {
        match json[index] {
            b'"' => return index + 1,
            b'\\' => index += 2,
            _ => index += 1,
        }
    }
    json.len()
}

/// The name of the field whose value a string is, if only a colon is `between` the two strings.
fn field_name(previous_string: &[u8], between: &[u8]) -> Option<String> {
    if between.trim_ascii() != b":" {
        return None;
    }
    serde_json::from_slice(previous_string).ok()
}

fn too_long(field: Option<String>, string: &[u8]) -> Refusal {
    let field = field.map(|field| format!("{field}: ")).unwrap_or_default();
    let start = String::from_utf8_lossy(&string[1..QUOTED_BYTES]);
    let bytes_without_quotes = string.len() - 2;
    Refusal::invalid(format!(
        "{field}the text that begins with {start:?} has {bytes_without_quotes} bytes: a name has \
         at most 1024 bytes, and only the body of a record more than {STRING_BYTES_MAX}"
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
