//! Decides whether a record matches the key and the text of a search.

use std::ops::{Bound, RangeBounds};

use cairnlog_kafka::timestamp_of;
use cairnlog_replication::Command;
use cairnlog_server::frontend::RecordView;

use crate::common::HttpError;

const TEXT_BYTES_MAX: usize = 1024;
/// A long body is searched in overlapping parts of this size, which limits the size of its copies.
const PART_BYTES: usize = 64 << 10;
/// The most that one byte of the text takes in a record: `\u0041`.
const ESCAPE_BYTES: usize = 6;

pub(super) struct Filter {
    /// A record needs one of these keys, unless there are none.
    keys: Vec<Vec<u8>>,
    /// A record has to contain one of these texts, unless there are none. Their case is folded.
    texts: Vec<String>,
    /// Set for a topic, which is searched as Kafka's consumers see it: by these timestamps, and
    /// without commands, such as the markers of transactions.
    pub(super) topic_period: Option<(Bound<u64>, Bound<u64>)>,
}

impl Filter {
    pub(super) fn new(key: Option<&str>, text: Option<&str>) -> Result<Filter, HttpError> {
        let mut filter = Filter { keys: Vec::new(), texts: Vec::new(), topic_period: None };
        if let Some(key) = key {
            filter.keys.push(key.as_bytes().to_vec());
            // The web UI shows a binary key in this form.
            filter.keys.extend(key.strip_prefix("0x").and_then(|digits| hex::decode(digits).ok()));
        }
        if let Some(text) = text.filter(|text| !text.is_empty()) {
            if text.len() > TEXT_BYTES_MAX {
                return Err(HttpError::invalid(format!(
                    "the text to search has {} bytes, and exceeds the limit of {TEXT_BYTES_MAX}",
                    text.len()
                )));
            }
            // The web UI adds spaces when it shows JSON, and users copy from there.
            let compact = text.replace("\": ", "\":").replace(", \"", ",\"");
            filter.texts = vec![fold_case(text), fold_case(&compact)];
            filter.texts.dedup();
        }
        Ok(filter)
    }

    pub(super) fn matches(&self, record: &RecordView<'_>) -> bool {
        let envelope = record.envelope;
        if let Some(period) = &self.topic_period
            && (envelope.command().is_some() || !period.contains(&timestamp_of(record)))
        {
            return false;
        }
        let has_key = self.keys.iter().any(|key| envelope.key() == Some(key.as_slice()));
        (self.keys.is_empty() || has_key) && (self.texts.is_empty() || self.has_text(record))
    }

    /// The time that the web UI shows.
    pub(super) fn time_of(&self, record: &RecordView<'_>) -> u64 {
        if self.topic_period.is_some() { timestamp_of(record) } else { record.stream_time_ms() }
    }

    fn has_text(&self, record: &RecordView<'_>) -> bool {
        let envelope = record.envelope;
        let in_field = |name: &[u8], value: &[u8]| self.is_in(&[name, b": ", value].concat());
        let in_token = match envelope.command() {
            Some(Command::Fence(token)) => self.is_in(token.as_bytes()),
            _ => false,
        };
        in_token
            || self.is_in(record.bytes)
            || envelope.key().is_some_and(|key| self.is_in(key))
            || label_of(record).is_some_and(|label| self.is_in(label.as_bytes()))
            || envelope.headers().any(|header| in_field(header.name, header.value.unwrap_or(b"")))
    }

    /// Whether the bytes contain the text, as they are or with their JSON escapes decoded.
    fn is_in(&self, bytes: &[u8]) -> bool {
        let contains = |searched: &str| {
            let folded = fold_case(searched);
            self.texts.iter().any(|text| folded.contains(text.as_str()))
        };
        (0..bytes.len()).step_by(PART_BYTES).any(|start| {
            let end = bytes.len().min(start + PART_BYTES + ESCAPE_BYTES * TEXT_BYTES_MAX);
            let part = String::from_utf8_lossy(&bytes[start..end]);
            contains(&part) || (part.contains('\\') && contains(&decode_escapes(&part)))
        })
    }
}

/// What the web UI shows instead of the body of a command or a tombstone. `None` for other records.
pub(super) fn label_of(record: &RecordView<'_>) -> Option<&'static str> {
    match record.envelope.command() {
        Some(Command::Fence(_)) => Some("fence command"),
        Some(_) => Some("trim command"),
        None => record.envelope.is_tombstone().then_some("tombstone"),
    }
}

fn fold_case(text: &str) -> String {
    let lower = text.to_lowercase();
    // The lower case of a sigma depends on its place in the word.
    if lower.is_ascii() { lower } else { lower.replace('ς', "σ") }
}

/// Replaces JSON escapes with their characters, and keeps invalid ones as they are. So it also
/// works for JSON that is cut off, or is a part of a longer line.
fn decode_escapes(text: &str) -> String {
    let mut decoded = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('\\') {
        decoded.push_str(&rest[..at]);
        rest = &rest[at..];
        // A character beyond the basic plane has two escapes.
        let lengths: &[usize] =
            if rest.starts_with("\\u") { &[ESCAPE_BYTES, 2 * ESCAPE_BYTES] } else { &[2] };
        let decode = |length: &usize| {
            let quoted = format!("\"{}\"", rest.get(..*length)?);
            Some((serde_json::from_str::<char>(&quoted).ok()?, *length))
        };
        let (character, length) = lengths.iter().find_map(decode).unwrap_or(('\\', 1));
        decoded.push(character);
        rest = &rest[length..];
    }
    decoded + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finds(text: &str, bytes: impl AsRef<[u8]>) -> bool {
        Filter::new(None, Some(text)).unwrap().is_in(bytes.as_ref())
    }

    #[test]
    fn text_is_found_in_any_case_and_encoding() {
        assert!(finds("ÄPFEL", b"\xff\x00 \xc3\xa4pfel"));
        assert!(finds("ΟΔΟΣ", "οδοσήμανση"));
        assert!(finds("日本 😀/", r#"{"c": "\u65e5\u672C \ud83d\ude00\/"#));
        assert!(finds(r#""id": 7, "a""#, r#"{"id":7,"a":1}"#));
        assert!(!finds("日", r"\\u65e5 \u12 \ud83d \é \"));
    }

    #[test]
    fn text_is_found_across_the_parts_of_a_long_body() {
        for before in PART_BYTES - 12..=PART_BYTES {
            assert!(finds("éé", "x".repeat(before) + r"é\u00e9"), "{before}");
        }
    }
}
