//! Why an operation on streams failed.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::error::{AppendError, ChangeError, ColdError, IoFailure, OpenError, ReadError};
use crate::format::consumer::NAME_BYTES_MAX;
use crate::{Lsn, LsnRange};

/// A message quotes this many characters of a name that exceeds the limit.
const QUOTED_CHARS: usize = 64;

/// A name in a message. It comes from a user, so it can have any length.
struct Quoted<'a>(&'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.len() <= NAME_BYTES_MAX {
            return write!(f, "{:?}", self.0);
        }
        let start: String = self.0.chars().take(QUOTED_CHARS).collect();
        write!(f, "{start:?}... (over {NAME_BYTES_MAX} bytes)")
    }
}

/// Why an operation on a stream failed. The documentation of each variant explains what to do next.
#[derive(Clone, Debug, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StreamError {
    /// The name is empty, has more than 1024 bytes, or contains control characters. Or it begins
    /// with `__cairnlog/`, which is reserved. Choose another one.
    #[error(
        "invalid stream name {}: a name must have 1 to {NAME_BYTES_MAX} bytes and no control \
         characters, and must not begin with __cairnlog/",
        Quoted(.0)
    )]
    Name(String),
    /// There is no stream with this name. Create it, or list the streams to check the name.
    #[error("there is no stream {}", Quoted(.0))]
    Unknown(String),
    /// The stream was deleted. Its name can be used for a new one.
    #[error("the stream {0:?} was deleted: create it to use the name again")]
    Deleted(String),
    /// The stream was deleted automatically, because it reached its deadline or idle limit. Its
    /// name can be used for a new one.
    #[error("the stream {0:?} has expired: create it to use the name again")]
    Expired(String),
    /// The stream was deleted, but others that branch off it still have its records. Its name
    /// becomes free when they are deleted.
    #[error(
        "the stream {0:?} was deleted, but its name cannot be reused until the streams that were \
         branched from it are deleted too"
    )]
    LeftToBranches(String),
    /// The stream exists already.
    #[error("the stream {0:?} already exists: choose another name")]
    Exists(String),
    /// The stream is closed and accepts no more records. It can still be read.
    #[error(
        "the stream {name:?} is closed after {next_sequence} records, and accepts no more: append \
         to another stream"
    )]
    Closed {
        /// The stream.
        name: String,
        /// The number of its records, including trimmed ones.
        next_sequence: u64,
    },
    /// The stream is not at the expected sequence number, because another writer appended first.
    /// Nothing was written. Read from the expected number on, then decide again.
    #[error(
        "conditional append failed: the next offset of stream {name:?} is {next_sequence}, not \
         {expected}"
    )]
    Unexpected {
        /// The stream.
        name: String,
        /// The expected number.
        expected: u64,
        /// The number that the next record gets.
        next_sequence: u64,
    },
    /// Another writer has appended with this mark or a later one. Nothing was written.
    #[error(
        "cannot append to stream {name:?}: the request's Stream-Seq value {mark:?} does not sort \
         after the last accepted value {newest:?} (compared as strings). Nothing was stored"
    )]
    Mark {
        /// The stream.
        name: String,
        /// The mark of the append.
        mark: String,
        /// The newest mark.
        newest: String,
    },
    /// The stream has records of another content type.
    #[error(
        "content type mismatch: the stream {name:?} has the content type {content_type}, but the \
         request specifies a different one"
    )]
    ContentType {
        /// The stream.
        name: String,
        /// Its content type.
        content_type: String,
    },
    /// The stream has the content type `application/json`, and accepts only records that are one
    /// JSON value.
    #[error(
        "record {record} of the append is not valid JSON ({reason}), and the stream {name:?} \
         accepts only JSON"
    )]
    NotJson {
        /// The stream.
        name: String,
        /// The number of the record in the append, from 0.
        record: usize,
        /// What is wrong with it.
        reason: String,
    },
    /// The stream does not have this record: it was trimmed, or does not exist yet.
    #[error(
        "offset {sequence} is out of range: stream {name:?} has the offsets from {} up to, not \
         including, {}", .range.start, .range.end
    )]
    OutOfRange {
        /// The stream.
        name: String,
        /// The requested number.
        sequence: u64,
        /// The numbers that the stream has.
        range: Range<u64>,
    },
    /// An append has two parts for the same stream. Put all its records into one part.
    #[error("the append lists stream {0:?} twice: list it once, with all its records")]
    Twice(String),
    /// The name of a consumer or producer is empty, has more than 1024 bytes, or contains control
    /// characters. Choose another one.
    #[error(
        "invalid consumer or producer name {}: a name must have 1 to {NAME_BYTES_MAX} bytes and no \
         control characters",
        Quoted(.0)
    )]
    Client(String),
    /// The consumer is not at the expected position, because another worker committed first.
    /// Nothing was written.
    #[error(
        "conditional commit failed: consumer {consumer:?} of stream {name:?} is at offset \
         {position}, not {expected}"
    )]
    Position {
        /// The stream.
        name: String,
        /// The consumer.
        consumer: String,
        /// The expected position.
        expected: u64,
        /// The first record that it has not processed.
        position: u64,
    },
    /// The claim refers to an earlier stream with this name, or to records that a restore has
    /// replaced. Nothing was written. Claim again.
    #[error(
        "the claim {id:.QUOTED_CHARS$} is no longer valid, because the stream {name:?} was deleted \
         or replaced. Nothing was stored: claim records again"
    )]
    Claim {
        /// The stream.
        name: String,
        /// The id of the claim.
        id: String,
        /// The claim id of the stream that has the name now, if there is one.
        found: Option<String>,
    },
    /// The stream, or the log, has the maximum number of consumers. Remove some.
    #[error(
        "cannot add a consumer: the limit of {0} consumers is reached. Remove unused consumers"
    )]
    TooManyConsumers(usize),
    /// The consumer is already past the position. Another process may be running as the same
    /// consumer, so stop this process.
    #[error(
        "cannot commit offset {next}: the consumer {consumer:?} is already at offset {position}. \
         Another process may be using the same consumer name"
    )]
    Behind {
        /// The consumer.
        consumer: String,
        /// The refused position.
        next: u64,
        /// Its position.
        position: u64,
    },
    /// The stream has the maximum number of producers, and all were active in the last seven days.
    #[error(
        "cannot add a producer: the stream has reached the limit of {0} producers, and all were \
         active in the last 7 days"
    )]
    TooManyProducers(usize),
    /// Another process uses the name of this producer, with a later epoch. Stop this process.
    #[error(
        "producer {producer:?} is fenced: another process uses this name with the newer epoch \
         {epoch}"
    )]
    Fenced {
        /// The producer.
        producer: String,
        /// Its newest epoch.
        epoch: u64,
    },
    /// Earlier requests from this producer are missing. Send them first.
    #[error(
        "out-of-order request from producer {producer:?}: its sequence number is {number}, but \
         {expected} was expected"
    )]
    Number {
        /// The producer.
        producer: String,
        /// The number of the request.
        number: u64,
        /// The next number.
        expected: u64,
    },
    /// A setting is out of its range.
    #[error("invalid `{name}`: {reason}")]
    Setting {
        /// The setting.
        name: String,
        /// What is wrong with its value.
        reason: String,
    },
    /// The name belongs to another log. Nothing was stored. Send the request to that log.
    #[error("the stream {name:?} is in log {log}: send the request to that log")]
    InLog {
        /// The stream.
        name: String,
        /// The number of its log.
        log: u32,
    },
    /// An append, or a branch and its source, would span several logs.
    #[error("cannot combine these streams in one request: {0}. Nothing was stored")]
    SeveralLogs(String),
    /// The log was restored, truncated or promoted, and there may be a newer list of logs. Retry.
    #[error(
        "cannot create the stream yet: the assignment of stream names to logs (shards) may be out \
         of date after a restore, rollback or promotion. Try again"
    )]
    #[serde(skip)]
    OldList,
    /// The log has the maximum number of streams. Delete some.
    #[error(
        "cannot create the stream: the log has reached the limit of {0} streams. Delete unused \
         streams"
    )]
    TooMany(usize),
    /// A repair discarded records of the log. They may have created, closed or deleted streams, so
    /// nothing is appended to streams. Restore the log, or accept the loss with
    /// [`StreamLog::accept_loss`](super::StreamLog::accept_loss).
    #[error(
        "cannot write to streams: the records at LSNs {}..{} were lost, and may have included \
         operations that created, closed or deleted streams. Restore the log from a backup, or \
         run `cairnlog stream accept-loss` to continue without them", .0.start, .0.end
    )]
    #[serde(skip)]
    Lost(LsnRange),
    /// The log has an operation on streams that this version does not support. Use a newer one.
    #[error(
        "the stream operation at LSN {lsn} is not supported ({reason}): open this log with a newer \
         version"
    )]
    #[serde(skip)]
    Newer {
        /// The record with the operation.
        lsn: Lsn,
        /// What is unknown.
        reason: String,
    },
    /// The log keeps the state of another program, for example of a [`StateLog`](crate::StateLog).
    /// Use another directory.
    #[error(
        "cannot use streams in this log: its checkpoints were written by another application. Use \
         another directory"
    )]
    #[serde(skip)]
    AnotherState,
    /// No checkpoint of the streams can be read, and the log was trimmed or compacted.
    /// Restore the directory.
    #[error(
        "cannot rebuild the streams' metadata: no checkpoint is readable, and the records before \
         LSN {first_lsn} were trimmed or compacted. Restore the directory from a backup"
    )]
    #[serde(skip)]
    NoTable {
        /// The oldest record kept, or the horizon of compaction.
        first_lsn: Lsn,
    },
    /// The log could not be opened.
    #[error("{0}")]
    #[serde(skip)]
    Open(std::sync::Arc<OpenError>),
    /// The append failed; see [`AppendError`] for whether the records may be in the log.
    #[error(transparent)]
    #[serde(skip)]
    Append(#[from] AppendError),
    /// Records cannot be read.
    #[error(transparent)]
    #[serde(skip)]
    Read(#[from] ReadError),
    /// The log could not be changed.
    #[error(transparent)]
    #[serde(skip)]
    Change(#[from] ChangeError),
    /// The stream has another fencing token than the append expects. Nothing was written.
    #[error(
        "the fencing token of the append does not match that of stream {name:?}, {token:?}: another writer has taken over"
    )]
    FencingToken {
        /// The stream.
        name: String,
        /// The fencing token of the stream. It is empty if there is none.
        token: String,
    },
    /// A record has an invalid key, header, timestamp or command. Nothing was written.
    #[error("cannot append record {record} of the request to stream {name:?}: {reason}")]
    InvalidRecord {
        /// The stream.
        name: String,
        /// The number of the record in the append, from 0.
        record: usize,
        /// What is wrong with it.
        reason: String,
    },
    /// The append needs a format level above [`Config::level_max`](crate::Config::level_max).
    /// Nothing was written. During an upgrade, a leader of 0.1.5 can refuse an append this way.
    #[error(
        "the request needs format level {needed}, but `level_max` is {level_max}: raise or remove \
         that setting"
    )]
    LevelMax {
        /// The level that the append needs.
        needed: u8,
        /// The value of the setting.
        level_max: u8,
    },
    /// The writer has to do something that may wait for the disk, and then submit the append again.
    /// Callers of [`StreamLog`](super::StreamLog) never get this error.
    #[error("the append has to wait for the disk: try again")]
    #[serde(skip)]
    Unprepared(Prerequisite),
    /// The stream or its node has the maximum number of producers that send
    /// [batches](super::StreamAppend::with_batch), and can evict none. Try again later.
    #[error(
        "cannot add a producer: the stream or its node has reached the limit of {0} Kafka \
         producers, and all were active recently. Keep producers open instead of creating new \
         ones. `kafka_producers_max` raises the limit of the node"
    )]
    TooManyBatchProducers(usize),
    /// No record has the key, or one that may have it has to stay: a branch inherits it, it ends a
    /// closed stream, or the log's retention has dropped it without a trim.
    #[error("cannot erase the key in stream {name:?}: {reason}")]
    KeyNotErased {
        /// The stream.
        name: String,
        /// What is in the way, and the next step. It never contains the key.
        reason: String,
    },
    /// The writer has removed the record by key since a [`StreamReader`](super::StreamReader) was
    /// refreshed, and the reader may lack the record that supersedes it. Refresh it, and read again
    /// from `sequence`.
    #[error(
        "offset {sequence} of stream {name:?} was removed during the read: refresh the \
         reader, and read again from that offset"
    )]
    Superseded {
        /// The stream.
        name: String,
        /// The number of the removed record.
        sequence: u64,
    },
    /// A transactional id refuses the request. Nothing was written.
    #[error("transactional id {}: {fault}", Quoted(id))]
    Transaction {
        /// The transactional id.
        id: String,
        /// Why it refuses.
        fault: TransactionFault,
    },
    /// A prefix has reached its quota on a server. Nothing was written. The same append succeeds
    /// once records are deleted, or the quota is raised.
    #[error(
        "the prefix {prefix:?} has reached its quota: it uses {used_bytes} of {limit_bytes} bytes. \
         Delete or trim its streams, or have an administrator raise the quota"
    )]
    Quota {
        /// The prefix of the quota.
        prefix: String,
        /// What its streams use.
        used_bytes: u64,
        /// The quota.
        limit_bytes: u64,
    },
}

/// Why a transactional id refuses a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransactionFault {
    /// The id is unknown, or has another producer.
    #[error("the producer is unknown, or was idle for too long: start it again")]
    UnknownProducer,
    /// The producer has an old epoch.
    #[error("the producer is fenced, because another instance uses the same id")]
    Fenced,
    /// The producer has the epoch that its last transaction had.
    #[error(
        "the producer is fenced, because a timeout, a trim, an operator or its client has aborted"
    )]
    Aborted,
    /// The producer is from another timeline.
    #[error("the producer is fenced, because the log was restored or rolled back: start it again")]
    Restored,
    /// The request needs an open transaction.
    #[error("the transaction has already ended, or has not begun")]
    NotOpen,
    /// The request may have been meant for an earlier transaction.
    #[error("the request to end the transaction came over an outdated connection")]
    OldConnection,
    /// The text names the limit.
    #[error("{0}")]
    Limit(String),
}

impl TransactionFault {
    pub(super) fn of(self, id: &str) -> StreamError {
        StreamError::Transaction { id: id.to_owned(), fault: self }
    }
}

/// What a writer has to do before it can accept an append:
/// see [`ReplicaStreams::fulfill`](super::server::ReplicaStreams::fulfill).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prerequisite {
    /// Enable streams in the log.
    Streams,
    /// Read the stream time of the record with this LSN, which is the newest one of its stream.
    LastRecord(Lsn),
}

impl StreamError {
    pub(super) fn setting(name: &str, reason: impl Into<String>) -> StreamError {
        StreamError::Setting { name: name.to_owned(), reason: reason.into() }
    }

    pub(super) fn out_of_range(name: &str, sequence: u64, range: Range<u64>) -> StreamError {
        StreamError::OutOfRange { name: name.to_owned(), sequence, range }
    }

    /// Whether the error reports that no stream has the name, so that one can be created.
    pub(super) fn is_absent_stream(&self) -> bool {
        matches!(self, StreamError::Unknown(_) | StreamError::Deleted(_) | StreamError::Expired(_))
    }

    /// Whether the request itself was refused, as opposed to a failure of the log or the disk.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        use StreamError::{
            AnotherState, Append, Change, Lost, Newer, NoTable, OldList, Open, Read, Unprepared,
        };
        !matches!(
            self,
            Lost(_)
                | OldList
                | Newer { .. }
                | AnotherState
                | NoTable { .. }
                | Open(_)
                | Append(_)
                | Read(_)
                | Change(_)
                | Unprepared(_)
        )
    }

    /// Whether only the backup has the records, and has not delivered them.
    #[doc(hidden)]
    #[must_use]
    pub fn is_cold(&self) -> bool {
        matches!(self, StreamError::Read(ReadError::Cold(_)))
    }

    /// Whether the call may succeed once cold records are downloaded.
    #[doc(hidden)]
    #[must_use]
    pub fn is_cold_miss(&self) -> bool {
        matches!(self, StreamError::Read(ReadError::Cold(ColdError::NotLoaded)))
    }
}

impl From<ColdError> for StreamError {
    fn from(error: ColdError) -> StreamError {
        StreamError::Read(error.into())
    }
}

/// # For servers
///
/// These methods may change in any release.
impl StreamError {
    /// The refusal of an append whose expected settings are out of date. Clients recognize it by
    /// its message.
    #[must_use]
    pub fn settings_changed() -> StreamError {
        StreamError::setting("expected_settings", "another client has changed them: try again")
    }

    /// Makes the error small enough for a response, by keeping only the start of an oversized name.
    /// The message stays the same.
    #[must_use]
    pub fn shortened(mut self) -> StreamError {
        use StreamError::{Claim, Client, Name, Unknown};
        if let Name(text) | Unknown(text) | Client(text) | Claim { id: text, .. } = &mut self {
            let mut starts = text.char_indices().map(|(start, _)| start);
            if let Some(end) = starts.find(|start| *start > NAME_BYTES_MAX) {
                text.truncate(end);
            }
        }
        self
    }
}

/// Two errors are equal if they are the same variant and have the same message.
impl PartialEq for StreamError {
    fn eq(&self, other: &StreamError) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
            && self.to_string() == other.to_string()
    }
}

impl Eq for StreamError {}

/// An error is immutable, so a panic cannot leave one half changed.
impl std::panic::UnwindSafe for StreamError {}
impl std::panic::RefUnwindSafe for StreamError {}

impl From<OpenError> for StreamError {
    fn from(error: OpenError) -> StreamError {
        StreamError::Open(std::sync::Arc::new(error))
    }
}

impl From<IoFailure> for StreamError {
    fn from(failure: IoFailure) -> StreamError {
        StreamError::Read(ReadError::Io(failure))
    }
}
