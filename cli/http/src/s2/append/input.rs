//! The JSON body of an append to several streams (`/v1/log/append`): an array with one part for
//! each stream. `batch` has the body of an append to one stream.
//!
//! A part can both add records and commit the position of a consumer. A worker uses this to store
//! its results atomically with completing its claim.
//!
//! Bounds: list lengths are checked during parsing, not afterwards, because a short record occupies
//! 20 times as much memory once it is parsed.

use std::fmt;

use cairnlog_replication::{Header, NewRecord};
use serde::de::{Error as _, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::headers::HeaderList;
use crate::common::HttpError;
use crate::common::body::RECORDS_MAX;
use crate::s2::records::Format;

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
    pub(super) fencing_token: Option<String>,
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

/// A record of a part. Its body, key and headers are in the request's format until
/// [`Record::decode`] is called.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object such as {\"body\": \"text\"}")]
pub(super) struct Record {
    #[serde(default, deserialize_with = "deserialize_body")]
    pub(super) body: Vec<u8>,
    #[serde(default, deserialize_with = "deserialize_key")]
    pub(super) key: Option<Vec<u8>>,
    #[serde(default)]
    pub(super) headers: HeaderList,
    pub(super) timestamp: Option<u64>,
    #[serde(default)]
    pub(super) tombstone: bool,
}

impl Record {
    /// Replaces the strings of the record with the bytes that they represent in `format`.
    pub(super) fn decode(&mut self, format: Format) -> Result<(), HttpError> {
        if format == Format::Base64 {
            self.body = Format::decode_base64("body", &self.body)?;
            if let Some(key) = &mut self.key {
                *key = Format::decode_base64("key", key)?;
            }
            self.headers = self.headers.decode_base64()?;
        }
        Ok(())
    }

    /// Returns the record for the log, or the reason why it is invalid.
    pub(super) fn to_new_record(&self) -> Result<NewRecord<'_>, &'static str> {
        if self.tombstone && !self.body.is_empty() {
            return Err("it is a tombstone, but has a body");
        }
        let mut record =
            if self.tombstone { NewRecord::tombstone() } else { NewRecord::new(&self.body) };
        if let Some(key) = &self.key {
            record = record.key(key);
        }
        if let Some(timestamp) = self.timestamp {
            record = record.timestamp(timestamp);
        }
        for Header { name, value } in self.headers.iter() {
            if name.is_empty() {
                return Err("a header has an empty name. To append a command, use \
                            /v1/streams/NAME/records");
            }
            record = match value {
                Some(value) => record.header(name, value),
                None => record.null_header(name),
            };
        }
        Ok(record)
    }
}

fn deserialize_key<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<u8>>, D::Error> {
    Ok(Option::deserialize(deserializer)?.map(String::into_bytes))
}

/// Parses a string, with advice for a client that has sent another type.
pub(super) fn deserialize_body<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<u8>, D::Error> {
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

    deserializer.deserialize_str(BodyVisitor).map(String::into_bytes)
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
