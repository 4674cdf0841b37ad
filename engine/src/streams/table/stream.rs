//! One stream in the table.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::branches::Inherited;
use super::consumers::{ConsumerInfo, Positions, Produced};
use crate::Lsn;
use crate::streams::index::share_from;
use crate::streams::operation::Branch;
use crate::streams::settings::StreamSettings;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stream {
    /// The LSN of the record that created it.
    pub(crate) id: Lsn,
    pub(crate) name: Arc<str>,
    pub(crate) first_sequence: u64,
    pub(crate) next_sequence: u64,
    /// No record that is kept has a lower LSN.
    pub(crate) first_lsn: Lsn,
    /// The newest record; 0 if there never was one.
    pub(crate) last_lsn: Lsn,
    /// Length of the records kept. An estimate after a trim.
    pub(crate) bytes: u64,
    pub(crate) created_ms: u64,
    /// The record that has set `expire_at_ms`, or an earlier one. Checkpoints do not have it.
    pub(crate) deadline_lsn: Lsn,
    pub(crate) is_closed: bool,
    pub(crate) is_deleted: bool,
    pub(in crate::streams) consumers: Positions,
    /// `None` if all of it is as in a new stream without settings.
    pub(crate) more: Option<Box<More>>,
}

/// What most streams do not have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct More {
    #[serde(default, skip_serializing_if = "StreamSettings::is_default")]
    pub(super) settings: StreamSettings,
    /// Those of the stream, in a checkpoint. Elsewhere empty: many streams have consumers, and
    /// nothing else of this.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub(super) consumers: Positions,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) producers: BTreeMap<String, Produced>,
    #[serde(default, skip_serializing_if = "Marks::is_empty")]
    pub(super) marks: Marks,
    /// The newest mark of its writers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) mark: Option<String>,
    /// When it was last renewed, if that was after its last record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) renewed_lsn: Option<Lsn>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) inherited: Option<Box<Inherited>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_left_to_branches: bool,
}

impl Stream {
    pub(super) fn new(
        id: Lsn,
        name: Arc<str>,
        created_ms: u64,
        settings: &StreamSettings,
    ) -> Stream {
        let mut stream = Stream {
            id,
            name,
            first_sequence: 0,
            next_sequence: 0,
            first_lsn: id,
            last_lsn: Lsn::NONE,
            bytes: 0,
            created_ms,
            deadline_lsn: id,
            is_closed: false,
            is_deleted: false,
            consumers: Positions::default(),
            more: None,
        };
        stream.set(id, settings);
        stream
    }

    /// Replaces the settings with those of the record at this LSN.
    pub(super) fn set(&mut self, lsn: Lsn, settings: &StreamSettings) {
        if self.settings().and_then(|old| old.expire_at_ms) != settings.expire_at_ms {
            self.deadline_lsn = lsn;
        }
        self.change_more(|more| more.settings = settings.clone());
    }

    /// Changes what most streams do not have. Equal streams stay equal: what is empty is not kept.
    pub(super) fn change_more<T>(&mut self, change: impl FnOnce(&mut More) -> T) -> T {
        let mut more = self.more.take().unwrap_or_default();
        let changed = change(&mut more);
        self.more = (*more != More::default()).then_some(more);
        changed
    }

    pub(in crate::streams) fn trim(&mut self, first_sequence: u64, first_lsn: Lsn) {
        let kept = self.next_sequence.saturating_sub(first_sequence);
        let had = self.next_sequence - self.first_sequence;
        if kept >= had {
            return;
        }
        let bytes = u128::from(self.bytes) * u128::from(kept) / u128::from(had);
        self.bytes = u64::try_from(bytes).unwrap_or(self.bytes);
        self.first_sequence = first_sequence.min(self.next_sequence);
        self.first_lsn = self.first_lsn.max(first_lsn);
        if let Some(more) = &mut self.more {
            more.marks.trim(self.first_sequence);
        }
    }

    pub(crate) fn sequences(&self) -> Range<u64> {
        self.first_sequence..self.next_sequence
    }

    /// The stream needs no record before this LSN, and none at all without one. Its branches answer
    /// for themselves.
    pub(super) fn needed_lsn(&self) -> Option<Lsn> {
        let is_left = self.is_deleted || self.is_left_to_branches();
        (!is_left && !self.sequences().is_empty()).then_some(self.first_lsn)
    }

    /// Like [`Stream::needed_lsn`], in a log that has dropped the records before `first_lsn`.
    pub(crate) fn needed_from(&self, first_lsn: Lsn) -> Option<Lsn> {
        self.needed_lsn().filter(|_| self.records_end() > first_lsn)
    }

    pub(crate) fn settings(&self) -> Option<&StreamSettings> {
        self.more.as_ref().map(|more| &more.settings)
    }

    /// The newest mark of its writers.
    pub(crate) fn mark(&self) -> Option<&str> {
        self.more.as_ref()?.mark.as_deref()
    }

    /// When it was last renewed.
    pub(crate) fn renewed_lsn(&self) -> Lsn {
        self.more.as_ref().and_then(|more| more.renewed_lsn).unwrap_or(Lsn::NONE)
    }

    /// The newest record that shows that the stream is used.
    pub(crate) fn used_lsn(&self) -> Lsn {
        self.last_lsn.max(self.id).max(self.renewed_lsn())
    }

    /// The LSN behind the newest record. It is not known if a repair gave up the record before a
    /// branch.
    pub(crate) fn records_end(&self) -> Lsn {
        if self.last_lsn > Lsn::NONE { self.last_lsn.next() } else { Lsn::MAX }
    }

    /// Length of the records that only this stream has.
    pub(crate) fn own_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.inherited().map_or(0, |inherited| inherited.bytes))
    }

    /// Like [`Stream::own_bytes`], without the records before `first_lsn`. An estimate.
    pub(crate) fn own_bytes_from(&self, first_lsn: Lsn) -> u64 {
        let own_lsns = self.first_lsn.max(self.id)..self.records_end();
        share_from(first_lsn, &own_lsns, self.own_bytes())
    }

    /// The first record to keep, if the stream is longer than its settings allow.
    pub(crate) fn due_by_bytes(&self) -> Option<u64> {
        let more = self.more.as_ref()?;
        more.marks.due(more.settings.retain_bytes?)
    }

    /// Whether a consumer has not processed all records.
    pub(in crate::streams) fn has_work(&self, consumer: &str) -> bool {
        self.consumers.of(consumer).map_or(0, |position| position.next).max(self.first_sequence)
            < self.next_sequence
    }

    pub(crate) fn consumers(&self) -> Vec<ConsumerInfo> {
        self.consumers
            .iter()
            .map(|(name, position)| position.info(name, &self.sequences()))
            .collect()
    }
}

/// The limit is divided into this many parts.
const MARKS: u64 = 16;

/// Marks in a stream whose length is limited, about [`MARKS`]: how many bytes were in front of a
/// record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Marks {
    /// Bytes of all records since the limit was set.
    bytes: u64,
    /// Sequence numbers, and the bytes in front of each.
    marks: VecDeque<(u64, u64)>,
}

impl Marks {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0 && self.marks.is_empty()
    }

    /// Adds records from this sequence number on.
    pub(super) fn add(&mut self, sequence: u64, bytes: u64, bytes_max: u64) {
        let step = (bytes_max / MARKS).max(1);
        if self.marks.back().is_none_or(|(_, before)| self.bytes - before >= step) {
            self.marks.push_back((sequence, self.bytes));
        }
        self.bytes = self.bytes.saturating_add(bytes);
    }

    pub(super) fn trim(&mut self, first_sequence: u64) {
        let passed = self.marks.partition_point(|(sequence, _)| *sequence < first_sequence);
        self.marks.drain(..passed);
    }

    /// The first record to keep, if the stream is longer than this.
    pub(super) fn due(&self, bytes_max: u64) -> Option<u64> {
        // Behind this mark are no more bytes than allowed, and behind the one before it more.
        let after = self.marks.partition_point(|(_, before)| self.bytes - before > bytes_max);
        let at = after.checked_sub(1).filter(|at| *at > 0)?;
        Some(self.marks[at].0)
    }
}

/// A stream, as [`StreamLog::info`](crate::streams::StreamLog::info) describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StreamInfo {
    /// Its name.
    pub name: String,
    /// The LSN of the record that created it. In this log, no other stream has it.
    pub id: Lsn,
    /// The sequence numbers of its records.
    #[serde(flatten, with = "Sequences")]
    pub sequences: Range<u64>,
    /// The LSN of its newest record; 0 if there never was one.
    pub last_lsn: Lsn,
    /// Length of its records in bytes. An estimate after a trim.
    pub bytes: u64,
    /// When it was created, in milliseconds since 1970.
    pub created_ms: u64,
    /// Whether it takes no more records.
    #[serde(rename = "closed")]
    pub is_closed: bool,
    /// Its settings.
    pub settings: StreamSettings,
    /// Its consumers, by name.
    pub consumers: Vec<ConsumerInfo>,
    /// Where it branches off another stream, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<BranchInfo>,
    /// Which setting of the log removes records that the settings of the stream keep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overruled: Option<String>,
    /// The log that has it, for programs in the process of a server with several logs. 0: log 1.
    #[doc(hidden)]
    #[serde(skip)]
    pub log: u32,
}

/// Where a stream branches off another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BranchInfo {
    /// The id of the other stream, which may be gone.
    pub source_id: Lsn,
    /// The first number that is not from the other stream.
    pub next_sequence: u64,
    /// The first own record repeats this many bytes of the next record of the other stream.
    pub copied_bytes: u64,
}

impl StreamInfo {
    /// Where a consumer continues: with the first record that it has not processed. With the oldest
    /// one, if the consumer is new or that record is gone; see [`StreamInfo::missing_of`].
    #[must_use]
    pub fn next_of(&self, consumer: &str) -> u64 {
        let known = self.consumers.iter().find(|known| known.name == consumer);
        known.map_or(0, |known| known.next).max(self.sequences.start)
    }

    /// Records that were removed before this consumer had processed them. `None` if it has missed
    /// none, or is new.
    #[must_use]
    pub fn missing_of(&self, consumer: &str) -> Option<Range<u64>> {
        let known = self.consumers.iter().find(|known| known.name == consumer)?;
        Some(known.next..self.sequences.start).filter(|missing| !missing.is_empty())
    }
}

impl From<&Stream> for StreamInfo {
    fn from(stream: &Stream) -> StreamInfo {
        StreamInfo {
            name: stream.name.to_string(),
            id: stream.id,
            sequences: stream.sequences(),
            last_lsn: stream.last_lsn,
            bytes: stream.bytes,
            created_ms: stream.created_ms,
            is_closed: stream.is_closed,
            settings: stream.settings().cloned().unwrap_or_default(),
            consumers: stream.consumers(),
            branch: stream.inherited().map(|inherited| {
                let Branch { source_id, next_sequence, copied_bytes, .. } = inherited.branch;
                BranchInfo { source_id, next_sequence, copied_bytes }
            }),
            overruled: None,
            log: 0,
        }
    }
}

/// A range as two fields of the JSON around it.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Range<u64>")]
struct Sequences {
    #[serde(rename = "first_sequence")]
    start: u64,
    #[serde(rename = "next_sequence")]
    end: u64,
}
