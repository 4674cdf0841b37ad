//! Operations on streams, such as creating, trimming or deleting one, as the log stores them.
//!
//! An operation is one record: a line of JSON, so that plain readers of the log can show it.
//! Layout: FORMAT.md, "Streams".

pub(super) mod batches;
pub(super) mod options;
pub(super) mod remove;
pub(super) mod settings;
mod space_use;
pub(super) mod transaction;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use self::batches::ProduceBatches;
use self::options::OptionsChange;
use self::remove::Remove;
use self::settings::StreamSettings;
use self::transaction::TransactionStep;
use super::logs::KnownLogs;
use crate::Lsn;

/// Most encoded operations are shorter than this, including `ProduceBatch`.
const USUAL_BYTES_MAX: usize = 256;

/// An operation. Decoding fails for a field or an operation that this version does not support. The
/// log then needs a newer version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "operation", rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Operation {
    Create {
        stream: String,
        /// When it was created, in milliseconds since 1970.
        time_ms: u64,
        #[serde(default, skip_serializing_if = "StreamSettings::is_default")]
        settings: StreamSettings,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        branch: Option<Branch>,
    },
    /// Replaces all settings.
    Set { stream: String, settings: StreamSettings },
    /// The stream accepts no more records.
    Close { stream: String },
    /// Removes the records before a sequence number.
    Trim {
        stream: String,
        first_sequence: u64,
        /// A lower bound for the LSN of the oldest remaining record.
        first_lsn: u64,
    },
    Delete {
        stream: String,
        /// True if the stream reached its deadline or idle limit, false if a user deleted it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_expired: bool,
    },
    /// A consumer has processed all records before `next`: a sequence number of the stream, or an
    /// LSN if `stream` is `None`.
    Commit {
        consumer: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stream: Option<String>,
        /// `None` removes the consumer.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next: Option<u64>,
        time_ms: u64,
        /// A text that the consumer keeps with its position.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        metadata: String,
    },
    /// The newest `records` records of the stream are the request `number` of this producer. They
    /// are in the same append as this operation.
    Produce {
        stream: String,
        producer: String,
        epoch: u64,
        number: u64,
        records: u64,
        time_ms: u64,
    },
    /// An append has used this mark. Later appends with a mark need a greater one.
    Mark { stream: String, mark: String },
    /// A client has read the stream, so its idle time starts again.
    Renew { stream: String },
    /// An operator accepts that a repair discarded operations below this LSN.
    AcceptLoss { end_lsn: u64 },
    /// Enables expiry on this timeline. A restore changes the timeline, and so pauses expiry.
    Expire {
        #[serde(rename = "line")]
        timeline: String,
    },
    /// Replaces the list of logs.
    Logs(KnownLogs),
    /// Sets the fencing token. An empty token removes it.
    Fence { stream: String, token: String },
    /// Changes the options and notes that it mentions.
    Configure { stream: String, options: OptionsChange },
    /// Turns compaction on, and makes every replica remove what was dead at this LSN, which may be
    /// 0.
    Erase { end_lsn: u64 },
    /// The records from `first_sequence` on are this batch of a producer. They are in the same
    /// append as this operation.
    ProduceBatch { stream: String, batch: ProducerBatch, first_sequence: u64, time_ms: u64 },
    /// Like `ProduceBatch`, for many batches. It needs level 10.
    ProduceBatches(ProduceBatches),
    /// The next record of a stream without records gets this sequence number.
    Skip { stream: String, next_sequence: u64 },
    /// Removes records from the middle of a stream.
    Remove(Remove),
    /// Changes a transactional id, or its open transaction.
    Transaction { id: String, step: TransactionStep },
    /// The stream forgets the batches of these producers. It needs level 10.
    ForgetProducers { stream: String, producers: Vec<u64> },
    /// Makes the log tiered from this LSN on, and turns compaction on. `None` ends tiering. It
    /// needs level 10.
    Tier {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        oldest_lsn: Option<Lsn>,
    },
}

/// [`Operation::ProduceBatch`], of which a follower below level 10 decodes one for each partition
/// of each request. For the enum, serde first collects all fields in a map, which takes longer than
/// the parsing.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProduceBatchFields {
    #[serde(rename = "operation")]
    _tag: IgnoredAny,
    stream: String,
    batch: ProducerBatch,
    first_sequence: u64,
    time_ms: u64,
}

/// Consecutive records of a producer that numbers its records from 0 in each of its epochs. See
/// [`StreamAppend::with_batch`](crate::streams::StreamAppend::with_batch).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ProducerBatch {
    /// The id of the producer.
    pub producer: u64,
    /// Its epoch. A later epoch fences the earlier ones.
    pub epoch: u16,
    /// The producer's number for the first record, modulo 2³¹.
    pub number: u32,
    /// How many records the batch has.
    pub records: u32,
}

impl ProducerBatch {
    /// The batch with this many `records`, of which the first has this `number`.
    #[must_use]
    pub const fn new(producer: u64, epoch: u16, number: u32, records: u32) -> ProducerBatch {
        ProducerBatch { producer, epoch, number, records }
    }
}

/// The point at which a branch leaves its source. The branch inherits the records before
/// `next_sequence`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Branch {
    pub(crate) source_id: Lsn,
    pub(crate) next_sequence: u64,
    /// The LSN of the last inherited record, or 0 if there is none.
    pub(crate) last_lsn: Lsn,
    /// If the branch point lies inside a record of the source, the number of leading bytes of that
    /// record that are copied into the first record of the branch.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) copied_bytes: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(super) fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// Whether a log record is a JSON-encoded operation, such as the creation of a stream. The result
/// is also true for a user's record that happens to have the same form.
#[must_use]
pub fn is_operation(record: &[u8]) -> bool {
    record.starts_with(br#"{"operation":"#) && Operation::decode(record).is_ok()
}

impl Operation {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut record = Vec::with_capacity(USUAL_BYTES_MAX);
        serde_json::to_writer(&mut record, self)
            .expect("an operation has only strings and numbers");
        record
    }

    /// # Errors
    /// A message, if the record is not an operation that this version supports.
    pub(crate) fn decode(record: &[u8]) -> Result<Operation, String> {
        if let Some(batches) = ProduceBatches::decode(record) {
            return Ok(Operation::ProduceBatches(batches));
        }
        if record.starts_with(br#"{"operation":"produce_batch""#)
            && let Ok(fields) = serde_json::from_slice(record)
        {
            let ProduceBatchFields { stream, batch, first_sequence, time_ms, .. } = fields;
            return Ok(Operation::ProduceBatch { stream, batch, first_sequence, time_ms });
        }
        serde_json::from_slice(record).map_err(|error| error.to_string())
    }

    /// `None` for any other record. Most operations are commits, and the tag, which
    /// [`Operation::encode`] writes first, rules them out without parsing them.
    pub(crate) fn decode_creation_or_deletion(record: &[u8]) -> Option<Operation> {
        let has_tag = record.starts_with(br#"{"operation":"create""#)
            || record.starts_with(br#"{"operation":"delete""#);
        if has_tag { Operation::decode(record).ok() } else { None }
    }

    /// A deletion that a user requested, as opposed to an expiry.
    pub(crate) fn delete(stream: &str) -> Operation {
        Operation::Delete { stream: stream.to_owned(), is_expired: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Released logs have these texts.
    #[test]
    fn operations_are_lines_of_json() {
        let stream = || "é\"".to_owned();
        let settings = || StreamSettings::default().content_type("text/plain").retain_bytes(5);
        let commit = |stream, next| {
            let consumer = "mailer".to_owned();
            Operation::Commit { consumer, stream, next, time_ms: 7, metadata: String::new() }
        };
        let producer = "p".to_owned();
        for (operation, text) in [
            (
                Operation::Create {
                    stream: stream(),
                    time_ms: 7,
                    settings: StreamSettings::default(),
                    branch: None,
                },
                r#"{"operation":"create","stream":"é\"","time_ms":7}"#,
            ),
            (
                Operation::Create {
                    stream: stream(),
                    time_ms: 7,
                    settings: settings(),
                    branch: None,
                },
                r#"{"operation":"create","stream":"é\"","time_ms":7,"settings":{"content_type":"text/plain","retain_bytes":5}}"#,
            ),
            (
                Operation::Set { stream: stream(), settings: settings() },
                r#"{"operation":"set","stream":"é\"","settings":{"content_type":"text/plain","retain_bytes":5}}"#,
            ),
            (Operation::Close { stream: stream() }, r#"{"operation":"close","stream":"é\""}"#),
            (
                Operation::Trim { stream: stream(), first_sequence: 3, first_lsn: 9 },
                r#"{"operation":"trim","stream":"é\"","first_sequence":3,"first_lsn":9}"#,
            ),
            (Operation::delete("é\""), r#"{"operation":"delete","stream":"é\""}"#),
            (
                Operation::Delete { stream: stream(), is_expired: true },
                r#"{"operation":"delete","stream":"é\"","is_expired":true}"#,
            ),
            (
                commit(Some(stream()), Some(4)),
                r#"{"operation":"commit","consumer":"mailer","stream":"é\"","next":4,"time_ms":7}"#,
            ),
            (commit(None, None), r#"{"operation":"commit","consumer":"mailer","time_ms":7}"#),
            (
                Operation::Produce {
                    stream: stream(),
                    producer,
                    epoch: 1,
                    number: 2,
                    records: 3,
                    time_ms: 7,
                },
                r#"{"operation":"produce","stream":"é\"","producer":"p","epoch":1,"number":2,"records":3,"time_ms":7}"#,
            ),
            (Operation::AcceptLoss { end_lsn: 5 }, r#"{"operation":"accept_loss","end_lsn":5}"#),
            (
                Operation::Expire { timeline: "ab".to_owned() },
                r#"{"operation":"expire","line":"ab"}"#,
            ),
        ] {
            assert_eq!(String::from_utf8(operation.encode()).unwrap(), text);
            let is_wanted =
                matches!(operation, Operation::Create { .. } | Operation::Delete { .. });
            let found = Operation::decode_creation_or_deletion(text.as_bytes());
            assert_eq!(found.as_ref(), is_wanted.then_some(&operation));
            assert_eq!(Operation::decode(text.as_bytes()), Ok(operation));
        }
    }

    #[test]
    fn later_operations_are_lines_of_json() {
        let stream = || "é\"".to_owned();
        let branch = |copied_bytes| {
            let source_id = Lsn::new(5);
            let last_lsn = Lsn::new(9);
            Some(Branch { source_id, next_sequence: 3, last_lsn, copied_bytes })
        };
        for (operation, text) in [
            (
                Operation::Create {
                    stream: stream(),
                    time_ms: 7,
                    settings: StreamSettings::default(),
                    branch: branch(0),
                },
                r#"{"operation":"create","stream":"é\"","time_ms":7,"branch":{"source_id":5,"next_sequence":3,"last_lsn":9}}"#,
            ),
            (
                Operation::Create {
                    stream: stream(),
                    time_ms: 7,
                    settings: StreamSettings::default(),
                    branch: branch(2),
                },
                r#"{"operation":"create","stream":"é\"","time_ms":7,"branch":{"source_id":5,"next_sequence":3,"last_lsn":9,"copied_bytes":2}}"#,
            ),
            (
                Operation::Mark { stream: stream(), mark: "09".to_owned() },
                r#"{"operation":"mark","stream":"é\"","mark":"09"}"#,
            ),
            (Operation::Renew { stream: stream() }, r#"{"operation":"renew","stream":"é\""}"#),
            (
                Operation::Fence { stream: stream(), token: "t".to_owned() },
                r#"{"operation":"fence","stream":"é\"","token":"t"}"#,
            ),
            (
                Operation::Configure {
                    stream: stream(),
                    options: OptionsChange::default()
                        .timestamps(crate::streams::TimestampMode::ClientRequire)
                        .uncapped(false)
                        .delete_empty_seconds(None)
                        .note("a", "b")
                        .remove_note("c"),
                },
                r#"{"operation":"configure","stream":"é\"","options":{"timestamps":"client-require","uncapped":false,"delete_empty_seconds":null,"notes":{"a":"b","c":null}}}"#,
            ),
        ] {
            assert_eq!(String::from_utf8(operation.encode()).unwrap(), text);
            assert_eq!(Operation::decode(text.as_bytes()), Ok(operation));
        }
    }

    #[test]
    fn operations_of_level_7_are_lines_of_json() {
        for text in [
            r#"{"operation":"commit","consumer":"c","stream":"a","next":4,"time_ms":7,"metadata":"m"}"#,
            r#"{"operation":"produce_batch","stream":"a","batch":{"producer":9,"epoch":1,"number":2,"records":3},"first_sequence":4,"time_ms":7}"#,
        ] {
            assert_eq!(Operation::decode(text.as_bytes()).unwrap().encode(), text.as_bytes());
        }
    }

    #[test]
    fn operations_of_level_8_are_lines_of_json() {
        let text = br#"{"operation":"skip","stream":"a","next_sequence":4}"#;
        assert_eq!(Operation::decode(text).unwrap().encode(), text);
    }

    #[test]
    fn forgetting_producers_is_a_line_of_json() {
        let text = br#"{"operation":"forget_producers","stream":"a","producers":[9,4]}"#;
        assert_eq!(Operation::decode(text).unwrap().encode(), text);
    }

    #[test]
    fn tiering_is_a_line_of_json() {
        for text in [r#"{"operation":"tier","oldest_lsn":9}"#, r#"{"operation":"tier"}"#] {
            assert_eq!(Operation::decode(text.as_bytes()).unwrap().encode(), text.as_bytes());
        }
    }

    #[test]
    fn unknown_operations_are_refused() {
        for text in [
            r#"{"operation":"merge","stream":"a"}"#,
            r#"{"operation":"close","stream":"a","until":7}"#,
            r#"{"operation":"create","stream":"a","time_ms":1,"settings":{"color":"red"}}"#,
            "",
        ] {
            Operation::decode(text.as_bytes()).expect_err(text);
        }
    }
}
