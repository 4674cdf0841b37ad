//! Appends to one stream or several, all or nothing.
//!
//! Owns a caller's wishes. `plan` checks them and makes records of them. `outcome` finds what a
//! stored append did. `table` keeps the streams.

mod outcome;
mod plan;

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::error::StreamError;
use super::expiry::line_of;
use super::logs::{KnownLogs, LogList};
use super::settings::{StreamSettings, UNKNOWN_TYPE};
use super::shared::Streams;
use super::table::{Request, Stream};
use crate::Lsn;
use crate::format::version::LEVEL_LOGS;
use crate::log::shared::LogShared;

pub(super) use self::plan::{Plan, check_json};

/// Longest mark of a writer.
const MARK_BYTES_MAX: usize = 1024;

/// Records for one stream, as a part of an append.
///
/// Besides records, a part can create the stream, change it, and commit the position of a consumer.
/// All of that happens together with the rest of the append, or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[must_use = "nothing happens before the append"]
pub struct StreamAppend<'a> {
    /// `None` for the log itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<Cow<'a, str>>,
    #[serde(skip)]
    records: Vec<&'a [u8]>,
    /// The id of the stream: another one may have the name now.
    #[serde(skip_serializing_if = "Option::is_none")]
    stream_id: Option<Lsn>,
    /// The same, and the lineage of the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    claim_id: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expected: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mark: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    branch: Option<BranchPoint<'a>>,
    /// In this order, but those that are about the stream come before its records.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    changes: Vec<Change<'a>>,
}

/// Where a new stream branches off another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct BranchPoint<'a> {
    source: Cow<'a, str>,
    /// Another stream may have the name now.
    #[serde(skip_serializing_if = "Option::is_none")]
    source_id: Option<Lsn>,
    /// `None` for the end of the source.
    #[serde(skip_serializing_if = "Option::is_none")]
    sequence: Option<u64>,
    copied_bytes: u64,
    /// The LSN of the record before it.
    #[serde(skip)]
    last_lsn: Option<Lsn>,
}

/// What an append did in one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamPlace {
    /// The sequence numbers of its records.
    pub sequences: Range<u64>,
    /// The LSN of the newest record of the stream then; 0 if it has none, or if the request was
    /// repeated and others came since.
    pub last_lsn: Lsn,
    /// The number of the newest request of its producer.
    pub request: Option<u64>,
}

impl StreamPlace {
    /// Records with these numbers, the last one at this LSN.
    #[doc(hidden)]
    #[must_use]
    pub fn new(sequences: Range<u64>, last_lsn: Lsn, request: Option<u64>) -> StreamPlace {
        StreamPlace { sequences, last_lsn, request }
    }
}

/// What a part does besides appending records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Change<'a> {
    /// Creates the stream if there is none.
    Create(StreamSettings),
    /// Creates the stream. It must not exist.
    CreateNew(StreamSettings),
    Set(StreamSettings),
    Trim {
        first_sequence: u64,
        /// No record that is kept has a lower LSN.
        #[serde(skip)]
        first_lsn: Option<Lsn>,
    },
    Produce(Request<'a>),
    Close,
    /// `None` removes the consumer.
    Commit(Cow<'a, str>, Option<u64>),
    /// A commit that does not go back.
    Advance(Cow<'a, str>, u64),
    /// A commit from a known position.
    CommitFrom(Cow<'a, str>, Range<u64>),
    Delete,
    AcceptLoss,
    /// Streams expire in this line of the log.
    ResumeExpiry {
        #[serde(skip)]
        line: String,
    },
    SetLogs(KnownLogs),
}

impl Change<'_> {
    fn is_before_records(&self) -> bool {
        matches!(self, Change::Set(_) | Change::Trim { .. })
    }
}

impl<'a> StreamAppend<'a> {
    /// To this stream.
    pub fn to(stream: &'a str) -> StreamAppend<'a> {
        StreamAppend { stream: Some(Cow::Borrowed(stream)), ..StreamAppend::default() }
    }

    /// To the log itself: the records belong to no stream. Their numbers are LSNs.
    pub fn to_log() -> StreamAppend<'a> {
        StreamAppend::default()
    }

    /// Adds a record.
    pub fn record<R: AsRef<[u8]> + ?Sized>(mut self, record: &'a R) -> StreamAppend<'a> {
        self.records.push(record.as_ref());
        self
    }

    /// Adds records.
    pub fn records<R: AsRef<[u8]>>(mut self, records: &'a [R]) -> StreamAppend<'a> {
        self.records.extend(records.iter().map(AsRef::as_ref));
        self
    }

    /// Appends only if the first record gets this sequence number.
    pub fn expecting(mut self, sequence: u64) -> StreamAppend<'a> {
        self.expected = Some(sequence);
        self
    }

    /// Appends only to the stream with this id, and not to a later one of the same name.
    #[doc(hidden)]
    pub fn identified(mut self, id: Lsn) -> StreamAppend<'a> {
        self.stream_id = Some(id);
        self
    }

    /// Appends only if the stream is the one of a claim, which has this id: not a later one of the
    /// same name, and not in a log that was restored since.
    pub fn claimed(mut self, id: &'a str) -> StreamAppend<'a> {
        self.claim_id = Some(Cow::Borrowed(id));
        self
    }

    /// Appends only if the stream has this content type. For `application/json`, each record must
    /// be one JSON value: the caller has checked that.
    pub fn of_type(mut self, content_type: &'a str) -> StreamAppend<'a> {
        self.content_type = Some(Cow::Borrowed(content_type));
        self
    }

    /// Appends only if earlier appends had a lower mark, or none. Marks are compared byte by byte.
    pub fn marked(mut self, mark: &'a str) -> StreamAppend<'a> {
        self.mark = Some(Cow::Borrowed(mark));
        self
    }

    /// Lets the new stream begin with the records of another one, before this sequence number or up
    /// to its end. They are not copied, and stay if the other stream is trimmed or deleted. Use it
    /// with [`StreamAppend::creating_new`].
    pub fn branching(mut self, source: &'a str, sequence: Option<u64>) -> StreamAppend<'a> {
        let source = Cow::Borrowed(source);
        let source_id = None;
        let point = BranchPoint { source, source_id, sequence, copied_bytes: 0, last_lsn: None };
        self.branch = Some(point);
        self
    }

    /// Branches off only if the source has this id. Notes that the first record repeats this many
    /// bytes of the next record of the source.
    #[doc(hidden)]
    pub fn branching_exactly(mut self, source_id: Lsn, copied_bytes: u64) -> StreamAppend<'a> {
        if let Some(point) = &mut self.branch {
            point.source_id = Some(source_id);
            point.copied_bytes = copied_bytes;
        }
        self
    }

    /// Creates the stream with these settings if there is none.
    pub fn creating(self, settings: StreamSettings) -> StreamAppend<'a> {
        self.with(Change::Create(settings))
    }

    /// Creates the stream with these settings. Nothing is appended if it exists.
    pub fn creating_new(self, settings: StreamSettings) -> StreamAppend<'a> {
        self.with(Change::CreateNew(settings))
    }

    /// Replaces the settings of the stream.
    pub fn setting(self, settings: StreamSettings) -> StreamAppend<'a> {
        self.with(Change::Set(settings))
    }

    /// Removes the records of the stream before this sequence number.
    pub fn trimming(self, first_sequence: u64) -> StreamAppend<'a> {
        self.with(Change::Trim { first_sequence, first_lsn: None })
    }

    /// Closes the stream after these records.
    pub fn closing(self) -> StreamAppend<'a> {
        self.with(Change::Close)
    }

    /// Deletes the stream with its records.
    pub fn deleting(self) -> StreamAppend<'a> {
        self.with(Change::Delete)
    }

    /// Numbers the request, so that it changes nothing if it is sent again. A producer counts its
    /// requests to a stream from 0 in each epoch, and takes a new epoch when it starts without
    /// knowing its last number.
    ///
    /// If one stream of an append has a numbered request, each stream that gets records needs
    /// exactly one.
    pub fn by_producer(self, producer: &'a str, epoch: u64, number: u64) -> StreamAppend<'a> {
        self.with(Change::Produce(Request { producer: Cow::Borrowed(producer), epoch, number }))
    }

    /// Stores that a consumer of the stream, or of the log, has processed all records before
    /// `next`.
    pub fn committing(self, consumer: &'a str, next: u64) -> StreamAppend<'a> {
        self.with(Change::Commit(Cow::Borrowed(consumer), Some(next)))
    }

    /// Like [`StreamAppend::committing`], but refused if the consumer has come further.
    pub fn advancing(self, consumer: &'a str, next: u64) -> StreamAppend<'a> {
        self.with(Change::Advance(Cow::Borrowed(consumer), next))
    }

    /// Stores that a consumer of the stream has processed the records of this range, and only if it
    /// had come to the start of the range. So of two workers with the same records, one is refused.
    /// An end of 0 removes the consumer.
    pub fn committing_from(self, consumer: &'a str, range: Range<u64>) -> StreamAppend<'a> {
        self.with(Change::CommitFrom(Cow::Borrowed(consumer), range))
    }

    /// Removes a consumer of the stream or of the log. Does nothing if there is none.
    pub fn removing_consumer(self, consumer: &'a str) -> StreamAppend<'a> {
        self.with(Change::Commit(Cow::Borrowed(consumer), None))
    }

    /// Accepts that operations on streams were lost; see [`StreamError::Lost`]. For the log itself.
    pub fn accepting_loss(self) -> StreamAppend<'a> {
        self.with(Change::AcceptLoss)
    }

    /// Lets streams and their records expire again, after the log was restored or cut back. For the
    /// log itself.
    pub fn resuming_expiry(self) -> StreamAppend<'a> {
        self.with(Change::ResumeExpiry { line: String::new() })
    }

    /// Replaces the list of logs, in the log with this number.
    #[doc(hidden)]
    pub fn set_logs(number: u32, list: &LogList) -> StreamAppend<'static> {
        let line = String::new();
        let list = Arc::new(list.clone());
        StreamAppend::to_log().with(Change::SetLogs(KnownLogs { number, line, list }))
    }

    fn with(mut self, change: Change<'a>) -> StreamAppend<'a> {
        self.changes.push(change);
        self
    }

    /// Everything but the records, as JSON.
    #[doc(hidden)]
    #[must_use]
    pub fn description(&self) -> String {
        serde_json::to_string(self).expect("it has only texts and numbers")
    }

    /// The reverse of [`StreamAppend::description`].
    ///
    /// # Errors
    /// What is wrong, or unknown to this version.
    #[doc(hidden)]
    pub fn described(text: &str) -> Result<StreamAppend<'a>, String> {
        serde_json::from_str(text).map_err(|error| error.to_string())
    }

    /// Whether it stores a list of logs, which only servers may do.
    #[doc(hidden)]
    #[must_use]
    pub fn sets_logs(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Change::SetLogs(_)))
    }

    /// The stream; `None` for the log itself.
    #[doc(hidden)]
    #[must_use]
    pub fn stream_name(&self) -> Option<&str> {
        self.stream.as_deref()
    }

    /// The records, in order.
    #[doc(hidden)]
    #[must_use]
    pub fn record_bytes(&self) -> &[&'a [u8]] {
        &self.records
    }

    /// Checks what the append and the stream expect of each other, besides the length. `found`: the
    /// stream, or the settings of a new one.
    fn check_writer(
        &self,
        stream: &str,
        found: Result<&Stream, &StreamSettings>,
    ) -> Result<(), StreamError> {
        let name = || stream.to_owned();
        let settings = found.map_or_else(Some, Stream::settings);
        if self.mark.as_ref().is_some_and(|mark| mark.len() > MARK_BYTES_MAX) {
            let reason = format!("at most {MARK_BYTES_MAX} bytes");
            return Err(StreamError::Setting { name: "mark".to_owned(), reason });
        }
        if self.content_type.is_none() && settings.is_some_and(StreamSettings::is_json) {
            check_json(stream, &self.records)?;
        }
        let has_type = |content_type: &str| match settings {
            Some(settings) => settings.has_type(content_type),
            None => StreamSettings::default().has_type(content_type),
        };
        if self.content_type.as_deref().is_some_and(|content_type| !has_type(content_type)) {
            let own = settings.and_then(|settings| settings.content_type.clone());
            let content_type = own.unwrap_or_else(|| UNKNOWN_TYPE.to_owned());
            return Err(StreamError::ContentType { name: name(), content_type });
        }
        match (&self.mark, found.ok().and_then(Stream::mark)) {
            (Some(mark), Some(newest)) if **mark <= *newest => {
                let mark = mark.to_string();
                let newest = newest.to_owned();
                Err(StreamError::Mark { name: name(), mark, newest })
            }
            _ => Ok(()),
        }
    }

    /// Whether it may be the first one that needs streams.
    #[doc(hidden)]
    #[must_use]
    pub fn may_begin_streams(&self) -> bool {
        self.creates().is_some() || (self.stream.is_none() && !self.changes.is_empty())
    }

    /// The settings for a new stream, and whether it must be new.
    fn creates(&self) -> Option<(&StreamSettings, bool)> {
        self.changes.iter().find_map(|change| match change {
            Change::Create(settings) => Some((settings, false)),
            Change::CreateNew(settings) => Some((settings, true)),
            _ => None,
        })
    }

    fn request(&self) -> Option<&Request<'a>> {
        self.changes.iter().find_map(|change| match change {
            Change::Produce(request) => Some(request),
            _ => None,
        })
    }

    fn needs_open_stream(&self) -> bool {
        !self.records.is_empty()
            || self.expected.is_some()
            || self.mark.is_some()
            || self.changes.contains(&Change::Close)
    }

    /// Whether something has to be looked up before the append, perhaps on the disk.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_preparation(&self) -> bool {
        use Change::{ResumeExpiry, SetLogs, Trim};
        let needs =
            |change: &Change| matches!(change, Trim { .. } | ResumeExpiry { .. } | SetLogs(_));
        self.changes.iter().any(needs)
            || self.branch.as_ref().is_some_and(|branch| branch.sequence.is_some())
    }

    /// Looks up what needs the disk or another lock, before the table is locked.
    pub(super) fn prepare(
        &mut self,
        streams: &Streams,
        shared: &LogShared,
    ) -> Result<(), StreamError> {
        // If there is none, the append is refused later.
        let find = |name: &str| streams.look(|table| Some(table.find(name).ok()?.1.clone())).0;
        if let Some(BranchPoint { source, sequence: Some(sequence), last_lsn, .. }) =
            &mut self.branch
            && let (Some(last), Some(source)) = (sequence.checked_sub(1), find(source))
        {
            *last_lsn = streams.lsn_of_record(&source, last)?;
        }
        for change in &mut self.changes {
            match (change, self.stream.as_deref().and_then(find)) {
                (Change::Trim { first_sequence, first_lsn }, Some(stream)) => {
                    *first_lsn = Some(streams.lsn_of(&stream, *first_sequence)?);
                }
                (Change::ResumeExpiry { line }, _) => *line = line_of(shared),
                (Change::SetLogs(logs), _) => {
                    logs.line = line_of(shared);
                    streams.look(|table| logs.check_after(table.rest.logs.as_ref())).0?;
                    shared.raise_level(LEVEL_LOGS)?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
