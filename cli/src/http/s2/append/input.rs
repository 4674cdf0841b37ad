//! The JSON bodies of appends. Clients see the names of these types in errors of the parser.
//!
//! Bounds: lists are counted while they are parsed, because a short record takes 20 times the
//! length of its JSON in memory.

use std::fmt;

use serde::de::{Error as _, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::http::common::Refusal;
use crate::http::common::body::RECORDS_MAX;
use crate::http::s2::BATCH_RECORDS_MAX;
use crate::http::s2::records::Format;

/// An append to one stream.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Input {
    #[serde(deserialize_with = "records::<_, BATCH_RECORDS_MAX>")]
    pub(super) records: Vec<Record>,
    pub(super) match_seq_num: Option<u64>,
    /// Not supported. It is parsed so that the refusal can name an alternative.
    pub(super) fencing_token: Option<IgnoredAny>,
}

/// An append to several streams.
#[derive(Debug, Deserialize)]
pub(super) struct Parts(#[serde(deserialize_with = "parts")] pub(super) Vec<Part>);

/// What an append to several streams does in one of them.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Part {
    pub(super) stream: String,
    /// Creates the stream if it does not exist.
    #[serde(default)]
    pub(super) create: bool,
    #[serde(default, deserialize_with = "records::<_, RECORDS_MAX>")]
    pub(super) records: Vec<Record>,
    pub(super) match_seq_num: Option<u64>,
    /// The id of a claim.
    pub(super) id: Option<String>,
    /// The holder of a claim. A commit does not depend on it: the consumer's position decides.
    #[serde(rename = "holder")]
    _holder: Option<IgnoredAny>,
    /// A consumer that has processed the records from `from` up to, not including, `to`.
    pub(super) consumer: Option<String>,
    pub(super) from: Option<u64>,
    pub(super) to: Option<u64>,
}

/// A record in a request. The log cannot store `headers` and `timestamp`, so these are refused.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object such as {\"body\": \"text\"}")]
pub(super) struct Record {
    #[serde(default, deserialize_with = "body")]
    body: String,
    #[serde(default)]
    headers: Vec<IgnoredAny>,
    timestamp: Option<IgnoredAny>,
}

/// The bytes that the log stores for each of the records.
pub(super) fn decode(records: Vec<Record>, format: Format) -> Result<Vec<Vec<u8>>, Refusal> {
    let mut contents = Vec::with_capacity(records.len());
    for (index, record) in records.into_iter().enumerate() {
        if !record.headers.is_empty() {
            return Err(cannot_store(index, "headers"));
        }
        if record.timestamp.is_some() {
            return Err(cannot_store(index, "a timestamp of the client"));
        }
        contents.push(format.decode(record.body)?);
    }
    Ok(contents)
}

fn cannot_store(index: usize, field: &str) -> Refusal {
    Refusal::invalid(format!(
        "record {index}: this server cannot store {field}: put it into the body"
    ))
}

/// Parses a string, with advice for a client that has sent another type.
fn body<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    struct BodyVisitor;

    impl Visitor<'_> for BodyVisitor {
        type Value = String;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a text as body: send other values as JSON in a text")
        }

        fn visit_str<E>(self, text: &str) -> Result<String, E> {
            Ok(text.to_owned())
        }
    }

    deserializer.deserialize_str(BodyVisitor)
}

fn records<'de, D: Deserializer<'de>, const LIMIT: usize>(
    deserializer: D,
) -> Result<Vec<Record>, D::Error> {
    deserializer.deserialize_seq(BoundedList {
        limit: LIMIT,
        description: "records",
        records_in: |_| 1,
    })
}

fn parts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Part>, D::Error> {
    deserializer.deserialize_seq(BoundedList {
        limit: RECORDS_MAX,
        description: "parts, and as many records",
        records_in: |part: &Part| part.records.len(),
    })
}

/// Parses a list, and fails as soon as its items, or the records in them, exceed the limit.
struct BoundedList<T> {
    limit: usize,
    /// What errors call the items.
    description: &'static str,
    records_in: fn(&T) -> usize,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedList<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of {}", self.description)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Vec<T>, A::Error> {
        let mut items = Vec::new();
        let mut records = 0;
        while let Some(item) = sequence.next_element()? {
            records += (self.records_in)(&item);
            items.push(item);
            if items.len() > self.limit || records > self.limit {
                let message = format!("an append has at most {} {}", self.limit, self.description);
                return Err(A::Error::custom(message));
            }
        }
        Ok(items)
    }
}
