//! The public descriptions of a stream and its consumers.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::stream::Stream;
use crate::Lsn;
use crate::streams::operation::options::StreamOptions;
use crate::streams::operation::settings::StreamSettings;
use crate::streams::operation::{Branch, is_zero};

/// A stream, as [`StreamLog::info`](crate::streams::StreamLog::info) describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StreamInfo {
    /// Its name.
    pub name: String,
    /// The LSN of the record that created it. Unique within the log.
    pub id: Lsn,
    /// The sequence numbers of its records.
    #[serde(flatten, with = "Sequences")]
    pub sequences: Range<u64>,
    /// How many of these sequence numbers readers skip, because their records were removed by key,
    /// or belong to an aborted transaction.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub removed_records: u64,
    /// No two records before this sequence number have the same key. See [`StreamOptions::keys`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cleaned_sequence: u64,
    /// An LSN that rises when records are removed by key or aborted, or [`StreamOptions::keys`]
    /// changes. It is 0 until then.
    #[serde(default, skip_serializing_if = "is_no_lsn")]
    pub revision: Lsn,
    /// The LSN of its newest record; 0 if there never was one.
    pub last_lsn: Lsn,
    /// Length of its records in bytes. An estimate after a trim.
    pub bytes: u64,
    /// When it was created, in milliseconds since 1970.
    pub created_ms: u64,
    /// Whether the stream is closed to further appends.
    #[serde(rename = "closed")]
    pub is_closed: bool,
    /// Its settings.
    pub settings: StreamSettings,
    /// Its options and notes.
    #[serde(default, skip_serializing_if = "StreamOptions::is_default")]
    pub options: StreamOptions,
    /// Its fencing token. It is empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub fencing_token: String,
    /// Its consumers, sorted by name.
    pub consumers: Vec<ConsumerInfo>,
    /// Where it branches off another stream, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<BranchInfo>,
    /// A warning, if a setting of the log removes records that the stream's settings would keep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overruled: Option<String>,
    /// Its first record in an open transaction. See [`StreamInfo::stable_end`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stable_sequence: Option<u64>,
    /// The selected consumers that have an offset in an open transaction.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_consumers: Vec<String>,
    /// The number of the log that stores the stream. Only set for callers that run inside a server
    /// with several logs. Otherwise it is 0, which stands for log 1.
    #[serde(skip)]
    pub log: u32,
}

/// The beginning of a list of streams, whose size in memory is limited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamPage {
    /// The streams, sorted by name. There is at least one if the page is partial.
    pub streams: Vec<StreamInfo>,
    /// Whether the size limit has left out streams that were requested.
    pub is_partial: bool,
}

impl StreamPage {
    /// The name after which the next page begins. `None` if this page completes the list.
    #[must_use]
    pub fn continue_after(&self) -> Option<&str> {
        let last = self.streams.last()?;
        self.is_partial.then_some(last.name.as_str())
    }
}

/// Where a stream branches off another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BranchInfo {
    /// The id of the source stream, which may have been deleted.
    pub source_id: Lsn,
    /// The first sequence number that is not inherited from the source.
    pub next_sequence: u64,
    /// If the branch point lies inside a record of the source, the number of leading bytes of that
    /// record that are cloned into the first record of the branch.
    pub copied_bytes: u64,
}

/// The position of a consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// Its name.
    pub name: String,
    /// The first record that it has not processed.
    pub next: u64,
    /// Number of retained records that the consumer has not processed.
    pub lag: u64,
    /// When it last committed, in milliseconds since 1970.
    pub time_ms: u64,
    /// The text that it has committed with its position. Usually empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub metadata: String,
}

/// Selects the consumers in the description of a stream. A stream can have 1,000 consumers, and
/// copying them takes much longer than the rest of the description.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConsumerFilter {
    /// All consumers.
    All,
    /// No consumer.
    None,
    /// The consumer with this name, if the stream has it.
    Named(Arc<str>),
}

fn is_no_lsn(lsn: &Lsn) -> bool {
    *lsn == Lsn::NONE
}

impl StreamInfo {
    /// The first record in an open Kafka transaction, or else the end of the stream. No record
    /// before the stable end is aborted later.
    #[must_use]
    pub fn stable_end(&self) -> u64 {
        self.stable_sequence.unwrap_or(self.sequences.end)
    }

    /// The stream as if it ended at its stable end. Its bytes and removed records are estimates.
    #[must_use]
    pub fn stable_part(&self) -> Cow<'_, StreamInfo> {
        let Some(end) = self.stable_sequence else { return Cow::Borrowed(self) };
        let mut part = self.clone();
        part.sequences.end = end;
        part.removed_records =
            self.removed_records.min(end.saturating_sub(self.sequences.start + 1));
        part.bytes = self.bytes / self.kept_records().max(1) * part.kept_records();
        Cow::Owned(part)
    }

    /// The number of records that a reader of the whole stream gets.
    #[must_use]
    pub fn kept_records(&self) -> u64 {
        self.sequences.end.saturating_sub(self.sequences.start).saturating_sub(self.removed_records)
    }

    /// The sequence number at which a consumer continues: the first record that it has not
    /// processed. If the consumer is new or that record was removed, it is the oldest record; see
    /// [`StreamInfo::missing_of`].
    #[must_use]
    pub fn next_of(&self, consumer: &str) -> u64 {
        let position = self.position_of(consumer).unwrap_or(0);
        position.max(self.sequences.start)
    }

    /// Records that were removed before this consumer had processed them. `None` if it has missed
    /// none, or is new.
    #[must_use]
    pub fn missing_of(&self, consumer: &str) -> Option<Range<u64>> {
        let missing = self.position_of(consumer)?..self.sequences.start;
        if missing.is_empty() { None } else { Some(missing) }
    }

    fn position_of(&self, name: &str) -> Option<u64> {
        let consumer = self.consumers.iter().find(|consumer| consumer.name == name)?;
        Some(consumer.next)
    }
}

impl Stream {
    /// The approximate memory for listing this stream: for a clone of it, or for its description.
    /// The JSON of the description is at most 6 times as long, which is the length of an escape.
    pub(in crate::streams) fn listing_bytes(&self, filter: &ConsumerFilter) -> usize {
        const STREAM_BYTES: usize = 128;
        /// For each note and consumer, in addition to its text.
        const ENTRY_BYTES: usize = 32;

        let content_type = self.settings().and_then(|settings| settings.content_type.as_ref());
        let notes = self.options().notes.iter().map(|(name, text)| name.len() + text.len());
        let consumers = self
            .consumers
            .select(filter)
            .iter()
            .map(|consumer| consumer.name.len() + consumer.position.metadata.text().len());
        let entries = notes.chain(consumers).chain(self.pending_consumers(filter).map(String::len));
        let entry_bytes: usize = entries.map(|text_bytes| ENTRY_BYTES + text_bytes).sum();
        STREAM_BYTES + self.name.len() + content_type.map_or(0, String::len) + entry_bytes
    }

    fn pending_consumers(&self, filter: &ConsumerFilter) -> impl Iterator<Item = &String> {
        self.shares().offsets().map(|offset| &offset.consumer).filter(
            move |consumer| match filter {
                ConsumerFilter::All => true,
                ConsumerFilter::None => false,
                ConsumerFilter::Named(name) => **name == ***consumer,
            },
        )
    }

    pub(in crate::streams) fn describe(&self, filter: &ConsumerFilter) -> StreamInfo {
        let mut info = self.describe_without_notes(filter);
        info.options.notes.clone_from(&self.options().notes);
        info
    }

    pub(in crate::streams) fn describe_without_notes(&self, filter: &ConsumerFilter) -> StreamInfo {
        StreamInfo {
            name: self.name.to_string(),
            id: self.id,
            sequences: self.sequences(),
            removed_records: self.holes().count(),
            cleaned_sequence: self.cleaned().map_or(0, |cleaned| cleaned.sequence),
            revision: self.revision(),
            last_lsn: self.last_lsn,
            bytes: self.bytes,
            created_ms: self.created_ms,
            is_closed: self.is_closed,
            settings: self.settings().cloned().unwrap_or_default(),
            options: StreamOptions { notes: BTreeMap::new(), ..*self.options() },
            fencing_token: self.fencing_token().to_owned(),
            consumers: self.consumers.describe(&self.sequences(), filter),
            branch: self.inherited().map(|inherited| {
                let Branch { source_id, next_sequence, copied_bytes, .. } = inherited.branch;
                BranchInfo { source_id, next_sequence, copied_bytes }
            }),
            overruled: None,
            stable_sequence: self.first_open_sequence(),
            pending_consumers: self.pending_consumers(filter).cloned().collect(),
            log: 0,
        }
    }
}

/// Serializes a range as two fields of the enclosing JSON object.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Range<u64>")]
struct Sequences {
    #[serde(rename = "first_sequence")]
    start: u64,
    #[serde(rename = "next_sequence")]
    end: u64,
}
