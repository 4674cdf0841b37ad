//! The JSON body of an append to one stream.
//!
//! Bounds: records and headers are counted during parsing. The headers of a record share one
//! buffer, because two strings for each would take many times as much memory as their JSON.

use std::fmt;

use serde::de::{Error as _, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::input::deserialize_body;
use crate::http::common::HttpError;
use crate::http::s2::records::Format;
use crate::http::s2::whole::{HeaderPair, InputRecord};
use crate::http::s2::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};

/// More headers than this cannot fit into a batch, because each counts at least 3 bytes.
const HEADERS_MAX: usize = BATCH_BYTES_MAX / 3;

/// An append to one stream.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with the field `records`")]
pub(super) struct Batch {
    #[serde(deserialize_with = "deserialize_records")]
    pub(super) records: Vec<Record>,
    pub(super) match_seq_num: Option<u64>,
    pub(super) fencing_token: Option<String>,
}

/// A record in a request. Its body and headers are in the request's format until
/// [`Record::decode`] is called.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object such as {\"body\": \"text\"}")]
pub(super) struct Record {
    #[serde(default, deserialize_with = "deserialize_bytes")]
    body: Vec<u8>,
    #[serde(default)]
    headers: HeaderList,
    timestamp: Option<u64>,
    #[serde(default)]
    tombstone: bool,
}

impl Record {
    /// Replaces the strings of the record with the bytes that they represent in `format`.
    pub(super) fn decode(&mut self, format: Format) -> Result<(), HttpError> {
        if format == Format::Text {
            return Ok(());
        }
        self.body = Format::decode_base64("body", &self.body)?;
        let mut headers = HeaderList::default();
        for (name, value) in self.headers.iter() {
            let name = Format::decode_base64("headers", name)?;
            headers.push(&name, &Format::decode_base64("headers", value)?);
        }
        self.headers = headers;
        Ok(())
    }

    pub(super) fn as_input(&self) -> InputRecord<'_, impl Iterator<Item = HeaderPair<'_>> + Clone> {
        InputRecord {
            headers: self.headers.iter(),
            body: &self.body,
            timestamp: self.timestamp,
            is_tombstone: self.tombstone,
        }
    }
}

/// The headers of one record.
#[derive(Debug, Default)]
struct HeaderList {
    /// All names and values, one after the other.
    bytes: Vec<u8>,
    /// The lengths of the name and the value of each header.
    lengths: Vec<(usize, usize)>,
}

impl HeaderList {
    fn push(&mut self, name: &[u8], value: &[u8]) {
        self.bytes.extend_from_slice(name);
        self.bytes.extend_from_slice(value);
        self.lengths.push((name.len(), value.len()));
    }

    fn iter(&self) -> impl Iterator<Item = HeaderPair<'_>> + Clone {
        let mut rest = self.bytes.as_slice();
        self.lengths.iter().map(move |&(name_bytes, value_bytes)| {
            let (header, after) = rest.split_at(name_bytes + value_bytes);
            rest = after;
            header.split_at(name_bytes)
        })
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
            if headers.lengths.len() == HEADERS_MAX {
                return Err(too_many_headers());
            }
            headers.push(name.as_bytes(), value.as_bytes());
        }
        Ok(headers)
    }
}

/// The name and the value of a header.
struct Pair(String, String);

impl<'de> Deserialize<'de> for Pair {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Pair, D::Error> {
        deserializer.deserialize_seq(PairVisitor)
    }
}

struct PairVisitor;

impl<'de> Visitor<'de> for PairVisitor {
    type Value = Pair;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a [name, value] pair of strings in the field `headers`")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Pair, A::Error> {
        let name = items.next_element()?.ok_or_else(|| A::Error::invalid_length(0, &self))?;
        let value = items.next_element()?.ok_or_else(|| A::Error::invalid_length(1, &self))?;
        match items.next_element::<IgnoredAny>()? {
            Some(_) => Err(A::Error::invalid_length(3, &self)),
            None => Ok(Pair(name, value)),
        }
    }
}

fn too_many_headers<E: serde::de::Error>() -> E {
    E::custom(format!("the headers exceed the limit of {BATCH_BYTES_MAX} bytes for an append"))
}

fn deserialize_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    deserialize_body(deserializer).map(String::into_bytes)
}

/// Parses the records, and fails as soon as they or their headers are too many.
fn deserialize_records<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Record>, D::Error> {
    struct RecordsVisitor;

    impl<'de> Visitor<'de> for RecordsVisitor {
        type Value = Vec<Record>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an array of records")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<Record>, A::Error> {
            let mut records = Vec::new();
            let mut header_count = 0;
            while let Some(record) = items.next_element::<Record>()? {
                header_count += record.headers.lengths.len();
                if header_count > HEADERS_MAX {
                    return Err(too_many_headers());
                }
                if records.len() == BATCH_RECORDS_MAX {
                    return Err(A::Error::custom(format!(
                        "the append exceeds the limit of {BATCH_RECORDS_MAX} records"
                    )));
                }
                records.push(record);
            }
            Ok(records)
        }
    }

    deserializer.deserialize_seq(RecordsVisitor)
}
