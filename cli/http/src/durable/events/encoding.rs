//! Encodes a chunk (a batch of consecutive records) as the data of one server-sent event.
//!
//! Invariants
//!  SSEDATA-1. The text of a record never terminates an event. Test: `text_stays_in_its_event`.
//!  SSEDATA-2. An event does not change the text of a record, except for the line ends in
//!      [`Encoding::LenientText`]. Test: `events_keep_every_text` in tests/http/durable/mod.rs.

use std::fmt::Write;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairnlog_replication::StreamInfo;
use cairnlog_server::frontend::{Chunk, Cutoff, Encoder, RecordView};

use super::Subscription;
use crate::durable::headers::content_type_of;
use crate::durable::messages::is_message;
use crate::durable::offset::Offset;

/// How the records of a chunk become the data of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Encoding {
    /// A JSON array.
    Json,
    /// The text itself. It must be UTF-8 without `\r`, which an event cannot carry.
    Text,
    /// Text in which `\r\n` is accepted too, and arrives as `\n`. The protocol's conformance suite
    /// requires this conversion, so reads from the beginning use this encoding.
    LenientText,
    Base64,
    /// The array of [`Encoding::Json`] in base64, for records that are not UTF-8.
    JsonInBase64,
}

impl Encoding {
    /// The encoding to try first. The caller falls back to base64 if this encoding cannot represent
    /// the records.
    pub(super) fn preferred(info: &StreamInfo, subscription: &Subscription) -> Encoding {
        let (top_level_type, _) =
            content_type_of(&info.settings).split_once('/').unwrap_or_default();
        if info.settings.is_json() {
            Encoding::Json
        } else if !top_level_type.eq_ignore_ascii_case("text") {
            Encoding::Base64
        } else if subscription.is_from_beginning {
            Encoding::LenientText
        } else {
            Encoding::Text
        }
    }

    /// The encoding for the records that this one cannot represent.
    pub(super) fn in_base64(self) -> Encoding {
        if self.is_array() { Encoding::JsonInBase64 } else { Encoding::Base64 }
    }

    pub(super) fn is_base64(self) -> bool {
        matches!(self, Encoding::Base64 | Encoding::JsonInBase64)
    }

    fn is_array(self) -> bool {
        matches!(self, Encoding::Json | Encoding::JsonInBase64)
    }

    /// Whether an event with this encoding delivers `records` intact.
    fn can_encode(self, records: &[u8]) -> bool {
        let has_no_carriage_return = |text: &str| !text.contains('\r');
        match self {
            Encoding::Base64 | Encoding::JsonInBase64 => true,
            Encoding::Json => str::from_utf8(records).is_ok(),
            Encoding::Text => str::from_utf8(records).is_ok_and(has_no_carriage_return),
            Encoding::LenientText => str::from_utf8(records)
                .is_ok_and(|text| text.split("\r\n").all(has_no_carriage_return)),
        }
    }

    /// Appends the `event` and `data` fields to `event`. Each line of the records gets its own
    /// `data` field, so that an empty line in a record cannot terminate the event.
    fn write_data(self, records: &[u8], event: &mut String) {
        event.push_str("event: data\n");
        let mut data = match self {
            Encoding::Json => format!("[{}]", String::from_utf8_lossy(records)).into(),
            Encoding::Text | Encoding::LenientText => String::from_utf8_lossy(records),
            Encoding::Base64 => {
                event.push_str("data:");
                BASE64_STANDARD.encode_string(records, event);
                event.push_str("\n\n");
                return;
            }
            Encoding::JsonInBase64 => BASE64_STANDARD.encode([b"[", records, b"]"].concat()).into(),
        };
        if data.contains('\r') {
            data = data.replace("\r\n", "\n").into();
        }
        for line in data.split(['\n', '\r']) {
            // Clients strip one leading space from a field, so a leading space must be doubled.
            let padding = if line.starts_with(' ') { " " } else { "" };
            // Writing to a string cannot fail.
            let _ = writeln!(event, "data:{padding}{line}");
        }
        event.push('\n');
    }
}

impl Encoder for Encoding {
    fn encode(&self, record: RecordView<'_>, output: &mut Vec<u8>) {
        output.extend_from_slice(record.bytes);
    }

    fn skips(&self, record: RecordView<'_>) -> bool {
        !is_message(record)
    }

    fn separator(&self) -> &[u8] {
        if self.is_array() { b"," } else { b"" }
    }

    /// [`Self::finish`] holds the record, the event, and at most one more copy.
    fn encoded_bytes_max(&self, record: RecordView<'_>) -> Option<usize> {
        let line_ends = match self {
            Encoding::Base64 => 0,
            Encoding::JsonInBase64 => return Some(4 * record.bytes.len()),
            _ => record.bytes.iter().filter(|byte| matches!(byte, b'\n' | b'\r')).count(),
        };
        Some(3 * record.bytes.len() + line_ends * "data: ".len())
    }

    /// Replaces the chunk's bytes, which are the joined records, with the data event that carries
    /// them. A chunk without records stays empty.
    fn finish(&self, chunk: &mut Chunk) {
        let Some(offset) = Offset::after(chunk).filter(|_| chunk.records > 0) else { return };
        if !self.can_encode(&chunk.bytes) {
            chunk.cutoff = Some(Cutoff::Unencodable);
            return;
        }

        // The data event has an id too, because the connection may break before the control event.
        let mut event = format!("id:{offset}\n");
        self.write_data(&chunk.bytes, &mut event);
        chunk.bytes = event.into_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SSEDATA-1.
    #[test]
    fn text_stays_in_its_event() {
        let event = |encoding: Encoding, records: &str| {
            let mut text = String::new();
            encoding.write_data(records.as_bytes(), &mut text);
            text
        };
        assert_eq!(
            event(Encoding::Text, "a\r\n\r\nevent: control\r b"),
            "event: data\ndata:a\ndata:\ndata:event: control\ndata:  b\n\n"
        );
        assert_eq!(event(Encoding::Json, "1,\n2"), "event: data\ndata:[1,\ndata:2]\n\n");
        assert_eq!(event(Encoding::Base64, "a"), "event: data\ndata:YQ==\n\n");
        assert_eq!(event(Encoding::JsonInBase64, "1"), "event: data\ndata:WzFd\n\n");
        assert_eq!(event(Encoding::Text, ""), "event: data\ndata:\n\n");
    }

    /// SSEDATA-2.
    #[test]
    fn some_texts_would_change() {
        let half_a_character = &"é".as_bytes()[..1];
        for encoding in [Encoding::Text, Encoding::LenientText] {
            for text in ["", "\n", "a\n\n é\u{1f600}\0"] {
                assert!(encoding.can_encode(text.as_bytes()), "{text:?}");
            }
            for text in [&b"\r"[..], b"a\r\r\n", b"\n\ra", b"a\xff", half_a_character] {
                assert!(!encoding.can_encode(text), "{text:?}");
            }
        }
        assert!(!Encoding::Json.can_encode(b"\"M\xfcller\""));
        assert!(!Encoding::Text.can_encode(b"a\r\nb\r\n"));
        assert!(Encoding::LenientText.can_encode(b"a\r\nb\r\n"));
    }
}
