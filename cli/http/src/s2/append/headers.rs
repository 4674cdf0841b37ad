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

/// More headers than this cannot fit into a batch of S2, because each counts at least 3 bytes.
pub(super) const HEADERS_MAX: usize = BATCH_BYTES_MAX / 3;

/// The first size of the buffer. Most headers fit, so it seldom has to grow.
const FIRST_CAPACITY_BYTES: usize = 128;

/// The headers of one record. Their names are not validated yet.
#[derive(Debug, Default)]
pub(super) struct HeaderList {
    /// All names and values, one after the other.
    bytes: Vec<u8>,
    /// The lengths of the name and the value of each header. `None` is a null value.
    lengths: Vec<(u32, Option<u32>)>,
}

impl HeaderList {
    pub(super) fn count(&self) -> usize {
        self.lengths.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Header<'_>> + Clone {
        let mut rest = self.bytes.as_slice();
        self.lengths.iter().map(move |&(name_bytes, value_bytes)| {
            let (name, after_name) = rest.split_at(name_bytes as usize);
            let (value, after_value) = after_name.split_at(value_bytes.unwrap_or(0) as usize);
            rest = after_value;
            Header { name, value: value_bytes.map(|_| value) }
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
        let length =
            |bytes: &[u8]| u32::try_from(bytes.len()).expect("a request has at most 16 MiB");
        if self.lengths.is_empty() {
            self.bytes.reserve(FIRST_CAPACITY_BYTES);
        }
        self.bytes.extend_from_slice(name);
        self.bytes.extend_from_slice(value.unwrap_or_default());
        self.lengths.push((length(name), value.map(length)));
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
