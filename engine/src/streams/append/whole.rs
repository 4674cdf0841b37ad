//! The methods of [`StreamAppend`] for records with envelopes, commands, fencing and options.
//!
//! A "whole" record has an envelope, with its key, headers and timestamp, besides its body. A
//! command is a record that also trims its stream or sets its fencing token.

use std::borrow::Cow;

use super::new_record::NewRecord;
use super::{Change, StreamAppend, TrimHint};
use crate::format::envelope::Command;
use crate::streams::operation::options::OptionsChange;

impl<'a> StreamAppend<'a> {
    /// Adds a record with its key, headers and timestamp. Only streams accept these.
    #[expect(clippy::needless_pass_by_value, reason = "callers build the record in the argument")]
    #[inline]
    pub fn whole(mut self, record: NewRecord<'a>) -> StreamAppend<'a> {
        self.push_whole(&record);
        self
    }

    /// Allocates the memory for so many further records, and for their envelopes.
    pub fn reserve(&mut self, records: usize, envelope_bytes: usize) {
        self.records.reserve_exact(records);
        self.envelopes.reserve(records, envelope_bytes);
    }

    /// Like [`StreamAppend::whole`], but in place: a `StreamAppend` is too large to be moved for
    /// each record.
    pub fn push_whole(&mut self, record: &NewRecord<'a>) {
        self.envelopes.add_fields(self.records.len(), &record.fields());
        self.push_body(record.body());
    }

    /// Adds a command. It is stored as a record with a null body, and takes effect in the same
    /// atomic append.
    pub fn command(mut self, command: Command<'_>, timestamp: Option<u64>) -> StreamAppend<'a> {
        if let Command::Trim(first_sequence) = command
            && self.trim_hint.is_none_or(|hint| hint.first_sequence < first_sequence)
        {
            self.trim_hint = Some(TrimHint { first_sequence, first_lsn: None });
        }
        self.with_envelope(Cow::Owned(command.encode(timestamp)), &[])
    }

    /// Appends only if the stream has this fencing token, which [`Command::Fence`] sets. An empty
    /// token stands for none. An append without this condition is never fenced.
    pub fn with_fencing_token(mut self, token: &'a str) -> StreamAppend<'a> {
        self.fencing_token = Some(Cow::Borrowed(token));
        self
    }

    /// Changes options of the stream, before the records of this part are appended. Nothing is
    /// written for a change that has no effect.
    pub fn configuring(self, change: OptionsChange) -> StreamAppend<'a> {
        self.with_change(Change::Configure(change))
    }

    /// Like [`StreamAppend::configuring`], but only if this append creates the stream.
    pub fn configuring_if_new(self, change: OptionsChange) -> StreamAppend<'a> {
        self.with_change(Change::ConfigureNew(change))
    }

    /// Completes the record whose envelope was just added.
    #[inline]
    fn push_body(&mut self, body: &'a [u8]) {
        self.has_envelopes |= !self.envelopes.is_empty();
        self.records.push(body);
    }

    /// The length of all records, with their envelopes.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        let body_bytes: usize = self.records.iter().map(|record| record.len()).sum();
        let bundled_bytes: usize = self.bundles.iter().map(|one| one.bundle.record_bytes()).sum();
        body_bytes + bundled_bytes + self.envelopes.iter().map(<[u8]>::len).sum::<usize>()
    }
}

/// # For servers
///
/// These methods may change in any release.
impl<'a> StreamAppend<'a> {
    /// Permits the creation or change of a stream below `__cairnlog/`, where servers keep their own
    /// state.
    pub fn reserved(mut self) -> StreamAppend<'a> {
        self.is_reserved = true;
        self
    }

    /// Adds a record with an encoded envelope, which may be empty. The leader validates it.
    #[inline]
    pub fn with_envelope(mut self, envelope: Cow<'a, [u8]>, body: &'a [u8]) -> StreamAppend<'a> {
        self.push_record(envelope, body);
        self
    }

    /// Like [`StreamAppend::with_envelope`], but in place.
    #[inline]
    pub fn push_record(&mut self, envelope: Cow<'a, [u8]>, body: &'a [u8]) {
        let index = self.records.len();
        match envelope {
            Cow::Borrowed(envelope) => self.envelopes.add_borrowed(index, envelope),
            Cow::Owned(envelope) => self.envelopes.add_copy(index, &envelope),
        }
        self.push_body(body);
    }

    /// Marks this part as having envelopes, before any record is added. The serialized part has
    /// that flag, but not the records.
    pub fn expecting_envelopes(mut self) -> StreamAppend<'a> {
        self.has_envelopes = true;
        self
    }

    /// Replaces the records with those of another part.
    pub fn with_records_of(mut self, other: &StreamAppend<'a>) -> StreamAppend<'a> {
        self.records.clone_from(&other.records);
        self.envelopes.clone_from(&other.envelopes);
        self.bundles.clone_from(&other.bundles);
        self.has_envelopes = other.has_envelopes;
        self
    }

    /// Whether records of this part may have envelopes.
    #[must_use]
    pub fn has_envelopes(&self) -> bool {
        self.has_envelopes
    }

    /// The encoded envelope of the record with this index. It is empty for a plain record.
    #[must_use]
    #[inline]
    pub fn envelope_bytes(&self, index: usize) -> &[u8] {
        self.envelopes.get(index)
    }
}
