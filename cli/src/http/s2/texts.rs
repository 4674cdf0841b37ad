//! Checks the lengths of the texts in a JSON body before it is parsed. Only the body of a record
//! may be long. The parser and the log would quote any other text in their errors, at up to 7 times
//! its length.

use crate::http::common::Refusal;

/// Longest text that is not the body of a record. The longest name has 1,024 bytes, and JSON may
/// write each of them in 6.
const TEXT_BYTES_MAX: usize = 8192;
/// Bytes that a refusal shows of a longer text.
const QUOTED_BYTES: usize = 32;

/// Refuses JSON with a text over the limit. What is not valid JSON is left to the parser.
pub(super) fn check_lengths(json: &[u8]) -> Result<(), Refusal> {
    let mut rest = json;
    // With its quotes.
    let mut previous: &[u8] = &[];
    while rest.len() > TEXT_BYTES_MAX
        && let Some(start) = rest.iter().position(|byte| *byte == b'"')
    {
        let (between, from_quote) = rest.split_at(start);
        let (text, after) = from_quote.split_at(length_of_text(from_quote));
        if text.len() > TEXT_BYTES_MAX {
            let is_value = between.trim_ascii() == b":";
            let field = serde_json::from_slice::<String>(previous).ok().filter(|_| is_value);
            if field.as_deref() != Some("body") {
                return Err(too_long(field, text));
            }
        }
        previous = text;
        rest = after;
    }
    Ok(())
}

/// The length of the text with which `json` begins, with both quotes.
fn length_of_text(json: &[u8]) -> usize {
    let mut at = 1;
    while at < json.len() {
        match json[at] {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    json.len()
}

fn too_long(field: Option<String>, text: &[u8]) -> Refusal {
    let field = field.map(|field| format!("{field}: ")).unwrap_or_default();
    let start = String::from_utf8_lossy(&text[1..QUOTED_BYTES]);
    Refusal::invalid(format!(
        "{field}the text that begins with {start:?} has {} bytes: a name has at most 1024 bytes, \
         and only the body of a record more than {TEXT_BYTES_MAX}",
        text.len() - 2
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bodies_are_long() {
        let long = "\\\"x\\\\".repeat(2000);
        let is_accepted = |json: &str| check_lengths(json.replace('@', &long).as_bytes()).is_ok();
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
