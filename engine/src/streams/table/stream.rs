//! The entry of one stream in the table.
//!
//! A mark is a text that an append may carry, and that must be greater than the stream's last one.
//! A stream is "uncapped" if its records may have times later than the leader's clock. Its idle
//! time is the time since its last use, and a renewal is an operation that restarts it.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::batch_producers::BatchProducers;
use super::branches::Inherited;
use super::consumers::Positions;
use super::holes::Cleaning;
use super::producers::Producers;
use super::shared_options::{OptionsCache, SharedOptions};
use super::shares::Shares;
use super::size_samples::SizeSamples;
use super::transactions::IdState;
use crate::Lsn;
use crate::streams::index::prorate_from;
use crate::streams::operation::is_zero;
use crate::streams::operation::options::{OptionsChange, StreamOptions, TimestampMode};
use crate::streams::operation::settings::StreamSettings;

/// The state of one stream. The fields are visible to other modules, but those modules only get
/// shared references or copies, so only the table can modify a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stream {
    /// The LSN of the record that created the stream.
    pub(crate) id: Lsn,
    pub(crate) name: Arc<str>,
    pub(crate) first_sequence: u64,
    pub(crate) next_sequence: u64,
    /// A lower bound for the LSN of the oldest retained record.
    pub(crate) first_lsn: Lsn,
    /// The LSN of the newest record, or [`Lsn::NONE`] if there never was one.
    pub(crate) last_lsn: Lsn,
    /// The bytes of the retained records. An estimate after a trim.
    pub(crate) bytes: u64,
    pub(crate) created_ms: u64,
    /// A lower bound for the LSN of the record that set `expire_at_ms`. Checkpoints do not store
    /// this field: loading one resets it to the stream's id.
    pub(crate) deadline_lsn: Lsn,
    pub(crate) is_closed: bool,
    pub(crate) is_deleted: bool,
    pub(in crate::streams) consumers: Positions,
    /// `None` if all extras have their default values.
    pub(super) extras: Option<Box<Extras>>,
}

/// The fields that most streams do not need. They are boxed to keep the table small.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Extras {
    #[serde(default, skip_serializing_if = "StreamSettings::is_default")]
    pub(super) settings: StreamSettings,
    /// Holds [`Stream::consumers`] in a checkpoint. It is empty in memory, because many streams
    /// have consumers and no other extras.
    #[serde(default, skip_serializing_if = "Positions::is_empty")]
    pub(super) consumers: Positions,
    #[serde(default, skip_serializing_if = "Producers::is_empty")]
    pub(super) producers: Producers,
    #[serde(rename = "marks", default, skip_serializing_if = "SizeSamples::is_empty")]
    pub(super) size_samples: SizeSamples,
    /// The greatest mark that a writer has appended with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) mark: Option<String>,
    /// The LSN of the newest operation that restarted the idle time of the stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) renewed_lsn: Option<Lsn>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) inherited: Option<Box<Inherited>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_left_to_branches: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) options: Option<SharedOptions>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fencing_token: Option<Box<str>>,
    /// Whether the stream, or a stream that it has branched off, was ever uncapped. Its records may
    /// then have stream times in the future.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) was_uncapped: bool,
    #[serde(default, skip_serializing_if = "BatchProducers::is_empty")]
    pub(super) batch_producers: BatchProducers,
    /// See [`Stream::forgotten_end`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) forgotten_end: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cleaning: Option<Box<Cleaning>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) transactional_id: Option<Box<IdState>>,
    /// In a checkpoint they follow the JSON, whose length is limited.
    #[serde(skip)]
    pub(super) shares: Shares,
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
            extras: None,
        };
        stream.set_settings(id, settings);
        stream
    }

    /// Replaces the settings with those of the record at this LSN.
    pub(super) fn set_settings(&mut self, lsn: Lsn, settings: &StreamSettings) {
        if self.settings().and_then(|old| old.expire_at_ms) != settings.expire_at_ms {
            self.deadline_lsn = lsn;
        }
        self.change_extras(|extras| extras.settings = settings.clone());
    }

    /// Changes the options with the operation at `lsn`.
    pub(super) fn configure(&mut self, lsn: Lsn, change: &OptionsChange) {
        let options = self.options().with(change);
        if options.keys != self.options().keys {
            self.revise_keys(lsn, options.keys);
        }
        self.change_extras(|extras| {
            extras.was_uncapped |= options.uncapped;
            extras.options = (!options.is_default()).then(|| options.into());
        });
        if change.touches_deletion() {
            // The new limit counts from now on, and a deletion that is already due is cancelled.
            self.renew(lsn);
        }
    }

    /// Shares the options with other streams that have equal ones.
    pub(super) fn intern_options(&mut self, cache: &mut OptionsCache) {
        if let Some(options) = self.extras.as_mut().and_then(|extras| extras.options.as_mut()) {
            cache.intern(options);
        }
    }

    /// Sets the fencing token. An empty token removes it.
    pub(super) fn fence(&mut self, token: &str) {
        self.change_extras(|extras| {
            extras.fencing_token = (!token.is_empty()).then(|| token.into())
        });
    }

    pub(crate) fn options(&self) -> &StreamOptions {
        let options = self.extras.as_ref().and_then(|extras| extras.options.as_deref());
        options.unwrap_or(StreamOptions::defaults())
    }

    /// The fencing token. It is empty if there is none.
    pub(crate) fn fencing_token(&self) -> &str {
        self.extras.as_ref().and_then(|extras| extras.fencing_token.as_deref()).unwrap_or_default()
    }

    /// Whether records of the stream may have stream times in the future.
    pub(crate) fn was_uncapped(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.was_uncapped)
    }

    /// Whether a record without an envelope is always stored as it is.
    pub(crate) fn takes_plain_records_unchanged(&self) -> bool {
        !self.was_uncapped() && self.options().timestamps != TimestampMode::ClientRequire
    }

    /// Whether some setting or option lets retention remove records or the stream itself.
    pub(crate) fn has_limits(&self) -> bool {
        self.options().delete_empty_seconds.is_some()
            || self.settings().is_some_and(StreamSettings::has_limits)
    }

    /// Whether records or the stream itself expire with time.
    pub(crate) fn has_time_limits(&self) -> bool {
        self.settings().is_some_and(StreamSettings::has_time_limits)
            || self.options().delete_empty_seconds.is_some()
            || self.options().keys.is_some()
    }

    /// Changes the extras. Default extras are stored as `None`, so that equal streams compare
    /// equal.
    pub(super) fn change_extras<T>(&mut self, change: impl FnOnce(&mut Extras) -> T) -> T {
        let mut extras = self.extras.take().unwrap_or_default();
        let result = change(&mut extras);
        if *extras != Extras::default() {
            self.extras = Some(extras);
        }
        result
    }

    /// Whether the next records, which have `bytes` together, may add a size sample.
    pub(super) fn may_sample_within(&self, bytes: u64) -> bool {
        let Some(extras) = &self.extras else { return false };
        let bytes_max = extras.settings.retain_bytes;
        bytes_max.is_some_and(|bytes_max| extras.size_samples.is_due_after(bytes, bytes_max))
    }

    /// Adds records with consecutive LSNs. `lengths` yields each record's size.
    pub(super) fn append(
        &mut self,
        first_lsn: Lsn,
        first_sequence: u64,
        lengths: impl Iterator<Item = usize>,
    ) {
        // `first_sequence` already equals `next_sequence`, unless a repair has discarded records in
        // between.
        self.next_sequence = first_sequence;
        // If the stream is empty, these records become its oldest ones.
        if self.first_sequence == self.next_sequence {
            self.first_lsn = first_lsn;
        }

        for (index, length) in (0..).zip(lengths) {
            let sequence = first_sequence.saturating_add(index);
            let bytes = length as u64;
            if let Some(extras) = &mut self.extras
                && let Some(bytes_max) = extras.settings.retain_bytes
            {
                extras.size_samples.add(sequence, bytes, bytes_max);
            }
            self.next_sequence = sequence.saturating_add(1);
            self.last_lsn = first_lsn.plus(index);
            self.bytes = self.bytes.saturating_add(bytes);
        }
    }

    /// Closes the stream with the operation at `lsn`, which also counts as a use of the stream.
    pub(super) fn close(&mut self, lsn: Lsn) {
        self.is_closed = true;
        if self.expires_when_idle() {
            self.renew(lsn);
        }
    }

    /// Restarts the idle time of the stream at the operation with this LSN.
    pub(super) fn renew(&mut self, lsn: Lsn) {
        self.change_extras(|extras| extras.renewed_lsn = Some(lsn));
    }

    pub(crate) fn expires_when_idle(&self) -> bool {
        self.settings().is_some_and(|settings| settings.expire_idle_seconds.is_some())
    }

    /// Whether the stream has a deadline, or expires when it is idle.
    pub(in crate::streams) fn may_expire(&self) -> bool {
        self.settings().is_some_and(|settings| settings.expire_at_ms.is_some())
            || self.expires_when_idle()
    }

    pub(super) fn producers(&self) -> Option<&Producers> {
        self.extras.as_ref().map(|extras| &extras.producers)
    }

    pub(in crate::streams) fn batch_producers(&self) -> Option<&BatchProducers> {
        self.extras.as_ref().map(|extras| &extras.batch_producers)
    }

    /// Removes the records before `first_sequence`. No remaining record is before `first_lsn`.
    pub(in crate::streams) fn trim(&mut self, first_sequence: u64, first_lsn: Lsn) {
        let old_count = self.next_sequence.saturating_sub(self.first_sequence);
        let new_count = self.next_sequence.saturating_sub(first_sequence);
        if new_count >= old_count {
            return;
        }

        let old_kept = self.kept_records().max(1);
        self.first_sequence = first_sequence.min(self.next_sequence);
        self.drop_trimmed_holes();
        // The lengths of the removed records are unknown, so the bytes shrink in proportion.
        let bytes = u128::from(self.bytes) * u128::from(self.kept_records()) / u128::from(old_kept);
        self.bytes = u64::try_from(bytes).unwrap_or(self.bytes);
        self.first_lsn = self.first_lsn.max(first_lsn);
        if let Some(extras) = &mut self.extras {
            extras.size_samples.trim(self.first_sequence);
        }
    }

    /// Lets a stream without records begin at `next_sequence`, unless it begins later.
    pub(super) fn skip_to(&mut self, next_sequence: u64) {
        if self.sequences().is_empty() && self.next_sequence < next_sequence {
            self.first_sequence = next_sequence;
            self.next_sequence = next_sequence;
        }
    }

    pub(crate) fn sequences(&self) -> Range<u64> {
        self.first_sequence..self.next_sequence
    }

    /// The oldest LSN that the log must retain for this stream, or `None` if the stream is empty or
    /// deleted. A deleted source also returns `None`, because each branch's own result covers the
    /// records that it inherited.
    pub(super) fn needed_lsn(&self) -> Option<Lsn> {
        let is_gone = self.is_deleted || self.is_left_to_branches();
        if is_gone || self.sequences().is_empty() {
            return None;
        }
        Some(self.first_lsn)
    }

    /// Like [`Stream::needed_lsn`], in a log that has dropped the records before `first_lsn`.
    pub(crate) fn needed_lsn_from(&self, first_lsn: Lsn) -> Option<Lsn> {
        if self.records_end() <= first_lsn {
            return None;
        }
        self.needed_lsn()
    }

    /// `None` stands for the default settings.
    pub(crate) fn settings(&self) -> Option<&StreamSettings> {
        self.extras.as_ref().map(|extras| &extras.settings)
    }

    /// The greatest mark that a writer has appended with.
    pub(crate) fn mark(&self) -> Option<&str> {
        self.extras.as_ref()?.mark.as_deref()
    }

    /// The LSN of the newest renewal, or [`Lsn::NONE`] if there was none.
    pub(crate) fn renewed_lsn(&self) -> Lsn {
        self.extras.as_ref().and_then(|extras| extras.renewed_lsn).unwrap_or(Lsn::NONE)
    }

    /// The LSN of the stream's latest activity: its creation, an append or a renewal.
    pub(crate) fn used_lsn(&self) -> Lsn {
        self.last_lsn.max(self.id).max(self.renewed_lsn())
    }

    /// [`Stream::used_lsn`], if the stream expires by the age of that record. Its segment has to
    /// stay even if the stream is empty, because the exact age of a dropped record is unknown.
    pub(crate) fn needed_use_lsn(&self) -> Option<Lsn> {
        let expires_unused =
            self.expires_when_idle() || self.options().delete_empty_seconds.is_some();
        (expires_unused && !self.is_deleted).then(|| self.used_lsn())
    }

    /// An upper bound for the LSNs of the stream's records: the LSN after its newest record. It is
    /// [`Lsn::MAX`] if that record is unknown, as when a repair discarded the last inherited one.
    pub(crate) fn records_end(&self) -> Lsn {
        if self.last_lsn > Lsn::NONE { self.last_lsn.next() } else { Lsn::MAX }
    }

    /// The bytes of the records that the stream has not inherited.
    pub(crate) fn own_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.inherited().map_or(0, |inherited| inherited.bytes))
    }

    /// Like [`Stream::own_bytes`], without the records before `first_lsn`. An estimate.
    pub(crate) fn own_bytes_from(&self, first_lsn: Lsn) -> u64 {
        let own_lsns = self.first_lsn.max(self.id)..self.records_end();
        prorate_from(first_lsn, &own_lsns, self.own_bytes())
    }

    /// The first sequence number to keep, if the stream exceeds its `retain_bytes`. Records that
    /// were removed by key count too.
    pub(crate) fn size_trim_point(&self) -> Option<u64> {
        let extras = self.extras.as_ref()?;
        extras.size_samples.trim_point(extras.settings.retain_bytes?)
    }

    /// Whether the stream has records that this consumer has not processed.
    pub(in crate::streams) fn has_work(&self, consumer: &str) -> bool {
        let position = self.consumers.get(consumer).map_or(0, |position| position.next);
        position.max(self.first_sequence) < self.next_sequence
    }
}
