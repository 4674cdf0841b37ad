//! The JSON bodies of appends in the S2 API.
//!
//! An append to several streams consists of one *part* for each stream. Besides adding records, a
//! part can commit the position of a consumer. A worker uses this to store its results atomically
//! with completing its *claim*, which is a lease on a range of input records.
//!
//! Bounds: list lengths are checked during parsing, not afterwards, because a short record occupies
//! 20 times as much memory once it is parsed.

use std::fmt;

use serde::de::{Error as _, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::http::common::HttpError;
use crate::http::common::body::RECORDS_MAX;
use crate::http::s2::records::Format;

/// An append to several streams.
#[derive(Debug, Deserialize)]
pub(super) struct Parts(#[serde(deserialize_with = "deserialize_parts")] pub(super) Vec<Part>);

/// The part of a multi-stream append that applies to one stream.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with the field `stream`")]
pub(super) struct Part {
    pub(super) stream: String,
    /// Creates the stream if it does not exist.
    #[serde(default)]
    pub(super) create: bool,
    #[serde(default, deserialize_with = "deserialize_records::<_, RECORDS_MAX>")]
    pub(super) records: Vec<Record>,
    pub(super) match_seq_num: Option<u64>,
    /// The id of the claim that this part commits. The append fails if the claim refers to an
    /// earlier incarnation of the stream.
    pub(super) id: Option<String>,
    /// The worker that holds the claim. Workers send this field back, but it is ignored: only the
    /// consumer's position decides whether a commit succeeds.
    #[serde(rename = "holder")]
    _holder: Option<IgnoredAny>,
    /// The consumer whose position this part commits. The consumer has processed the records
    /// `from..to`.
    pub(super) consumer: Option<String>,
    pub(super) from: Option<u64>,
    pub(super) to: Option<u64>,
}

/// A record in a request. The log cannot store `headers` and `timestamp`, so a record with either
/// field is rejected.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object such as {\"body\": \"text\"}")]
pub(super) struct Record {
    #[serde(default, deserialize_with = "deserialize_body")]
    body: String,
    #[serde(default)]
    headers: Vec<IgnoredAny>,
    timestamp: Option<IgnoredAny>,
}

/// Converts each record into the bytes that the log stores.
pub(super) fn decode(records: Vec<Record>, format: Format) -> Result<Vec<Vec<u8>>, HttpError> {
    let mut contents = Vec::with_capacity(records.len());
    for (index, record) in records.into_iter().enumerate() {
        if !record.headers.is_empty() {
            return Err(unsupported_field_error(index, "headers"));
        }
        if record.timestamp.is_some() {
            return Err(unsupported_field_error(index, "client timestamps"));
        }
        contents.push(format.decode(record.body)?);
    }
    Ok(contents)
}

fn unsupported_field_error(index: usize, field: &str) -> HttpError {
    HttpError::invalid(format!(
        "record {index}: {field} are not supported: put the data into the record's body"
    ))
}

/// Parses a string, with advice for a client that has sent another type.
pub(super) fn deserialize_body<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<String, D::Error> {
    struct BodyVisitor;

    impl Visitor<'_> for BodyVisitor {
        type Value = String;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a string in the field `body` (encode other JSON values as a string)")
        }

        fn visit_str<E>(self, text: &str) -> Result<String, E> {
            Ok(text.to_owned())
        }
    }

    deserializer.deserialize_str(BodyVisitor)
}

fn deserialize_records<'de, D: Deserializer<'de>, const LIMIT: usize>(
    deserializer: D,
) -> Result<Vec<Record>, D::Error> {
    deserializer.deserialize_seq(BoundedList {
        limit: LIMIT,
        items: "records",
        limited: "records",
        count_records: |_| 1,
    })
}

fn deserialize_parts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Part>, D::Error> {
    deserializer.deserialize_seq(BoundedList {
        limit: RECORDS_MAX,
        items: "parts, one for each stream",
        limited: "parts or records",
        count_records: |part: &Part| part.records.len(),
    })
}

/// Parses a list, and fails as soon as its items, or the records in them, exceed the limit.
struct BoundedList<T> {
    limit: usize,
    /// What the list contains, for error messages.
    items: &'static str,
    /// What the limit applies to, for error messages.
    limited: &'static str,
    /// Returns the number of records in one item.
    count_records: fn(&T) -> usize,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedList<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an array of {}", self.items)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Vec<T>, A::Error> {
        let mut items = Vec::new();
        let mut records = 0;
        while let Some(item) = sequence.next_element()? {
            records += (self.count_records)(&item);
            items.push(item);
            if items.len() > self.limit || records > self.limit {
                let message =
                    format!("the append exceeds the limit of {} {}", self.limit, self.limited);
                return Err(A::Error::custom(message));
            }
        }
        Ok(items)
    }
}
