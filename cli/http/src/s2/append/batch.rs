//! The JSON body of an append to one stream.
//!
//! Bounds: records and headers are counted during parsing.

use std::fmt;

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::headers::{HEADERS_MAX, HeaderList};
use super::input::deserialize_body;
use crate::common::HttpError;
use crate::s2::records::Format;
use crate::s2::whole::{HeaderPair, InputRecord};
use crate::s2::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};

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
    #[serde(default, deserialize_with = "deserialize_body")]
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
        if self.headers.iter().any(|header| header.value.is_none()) {
            return Err(HttpError::invalid(
                "headers: a value is null, which S2 does not support: use /v1/log/append",
            ));
        }
        if format != Format::Base64 {
            return Ok(());
        }
        self.body = Format::decode_base64("body", &self.body)?;
        self.headers = self.headers.decode_base64()?;
        Ok(())
    }

    pub(super) fn as_input(&self) -> InputRecord<'_, impl Iterator<Item = HeaderPair<'_>> + Clone> {
        let headers =
            self.headers.iter().map(|header| (header.name, header.value.unwrap_or_default()));
        InputRecord {
            header_summary: self.headers.summary(),
            headers,
            body: &self.body,
            timestamp: self.timestamp,
            is_tombstone: self.tombstone,
        }
    }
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
                header_count += record.headers.count();
                if header_count > HEADERS_MAX {
                    return Err(A::Error::custom(format!(
                        "the headers exceed the limit of {BATCH_BYTES_MAX} bytes for an append"
                    )));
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
