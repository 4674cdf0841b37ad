//! The field `headers` of a record in a JSON request: an array of `[name, value]` pairs.
//!
//! Bounds: [`HEADERS_MAX`] headers in a record. They share one buffer, because two strings for each
//! would take many times as much memory as their JSON.

use std::borrow::Cow;
use std::fmt;

use cairnlog_replication::Header;
use serde::de::{Error as _, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::common::HttpError;
use crate::s2::BATCH_BYTES_MAX;
use crate::s2::records::Format;
use crate::wire::append_input::HeaderSummary;

/// More headers than this cannot fit into a batch of S2, because each counts at least 3 bytes.
pub(super) const HEADERS_MAX: usize = BATCH_BYTES_MAX / 3;

/// The first size of the buffer. Most headers fit, so it seldom has to grow.
const FIRST_CAPACITY_BYTES: usize = 128;
/// The length that stands for a null value.
const NULL_LENGTH: u32 = u32::MAX;

/// The headers of one record. Their names are not validated yet.
#[derive(Debug, Default)]
pub(super) struct HeaderList {
    /// All names and values, one after the other. Each follows its length, which has 4 bytes.
    bytes: Vec<u8>,
    summary: HeaderSummary,
}

impl HeaderList {
    pub(super) fn count(&self) -> usize {
        self.summary.count
    }

    pub(super) fn summary(&self) -> HeaderSummary {
        self.summary
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Header<'_>> + Clone {
        let mut rest = self.bytes.as_slice();
        std::iter::from_fn(move || {
            let name = take_string(&mut rest)?;
            Some(Header { name, value: take_string(&mut rest) })
        })
    }

    /// Decodes the names and values of a request whose format is [`Format::Base64`].
    pub(super) fn decode_base64(&self) -> Result<HeaderList, HttpError> {
        let decode = |text| Format::decode_base64("headers", text);
        let mut decoded = HeaderList::default();
        for Header { name, value } in self.iter() {
            decoded.push(&decode(name)?, value.map(decode).transpose()?.as_deref());
        }
        Ok(decoded)
    }

    fn push(&mut self, name: &[u8], value: Option<&[u8]>) {
        if self.bytes.is_empty() {
            self.bytes = Vec::with_capacity(FIRST_CAPACITY_BYTES);
        }
        put_string(Some(name), &mut self.bytes);
        put_string(value, &mut self.bytes);
        self.summary = self.summary.with((name, value.unwrap_or_default()));
    }
}

fn put_string(string: Option<&[u8]>, out: &mut Vec<u8>) {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).expect("a request has at most 16 MiB");
    out.extend_from_slice(&string.map_or(NULL_LENGTH, length).to_le_bytes());
    out.extend_from_slice(string.unwrap_or_default());
}

/// Takes what [`put_string`] has written. Returns `None` for null, and at the end.
fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, later) = rest.split_first_chunk::<4>()?;
    *rest = later;
    match u32::from_le_bytes(*length) {
        NULL_LENGTH => None,
        length => rest.split_off(..length as usize),
    }
}

impl<'de> Deserialize<'de> for HeaderList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<HeaderList, D::Error> {
        deserializer.deserialize_seq(HeaderListVisitor)
    }
}

struct HeaderListVisitor;

impl<'de> Visitor<'de> for HeaderListVisitor {
    type Value = HeaderList;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of [name, value] pairs in the field `headers`")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut pairs: A) -> Result<HeaderList, A::Error> {
        let mut headers = HeaderList::default();
        while let Some(Pair(name, value)) = pairs.next_element()? {
            if headers.count() == HEADERS_MAX {
                let message = format!("the headers exceed the limit of {HEADERS_MAX} for a record");
                return Err(A::Error::custom(message));
            }
            headers.push(name.0.as_bytes(), value.as_ref().map(|value| value.0.as_bytes()));
        }
        Ok(headers)
    }
}

/// The name and the value of a header.
struct Pair<'de>(Text<'de>, Option<Text<'de>>);

/// A string that borrows from the request, unless it has escape sequences.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Deserialize<'de> for Pair<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Pair<'de>, D::Error> {
        deserializer.deserialize_seq(PairVisitor)
    }
}

struct PairVisitor;

impl<'de> Visitor<'de> for PairVisitor {
    type Value = Pair<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a [name, value] pair of strings in the field `headers`")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Pair<'de>, A::Error> {
        let name = items.next_element()?.ok_or_else(|| A::Error::invalid_length(0, &self))?;
        let value = items.next_element()?.ok_or_else(|| A::Error::invalid_length(1, &self))?;
        match items.next_element::<IgnoredAny>()? {
            Some(_) => Err(A::Error::invalid_length(3, &self)),
            None => Ok(Pair(name, value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_and_empty_strings_do_not_end_the_list() {
        let list: HeaderList = serde_json::from_str(r#"[["a",null],["",""],["b","cd"]]"#).unwrap();
        let expected = [
            Header { name: b"a", value: None },
            Header { name: b"", value: Some(b"") },
            Header { name: b"b", value: Some(b"cd") },
        ];
        assert!(list.iter().eq(expected));
        let HeaderSummary { count, bytes, has_empty_name } = list.summary();
        assert_eq!((count, bytes, has_empty_name), (3, 4, true));
    }
}
