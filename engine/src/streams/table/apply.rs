//! Applies records and operations to the table. Each change also records how to roll it back.
//!
//! A slot is the index of a stream in the table.
//!
//! No operation fails, because the records are already in the log. An operation that refers to a
//! missing stream is ignored: a repair may have discarded the record that created the stream.

use std::iter::{once, repeat_n};
use std::ops::Range;
use std::sync::Arc;

use super::consumers::Position;
use super::metadata::{DeletedName, LostRange, Metadata, is_remembered};
use super::producers::StoredRequest;
use super::undo::Undo;
use super::{Stream, StreamTable};
use crate::cold::Tiering;
use crate::format::bundle::Bundle;
use crate::format::bytes::to_usize;
use crate::format::version::Fault;
use crate::streams::logs::KnownLogs;
use crate::streams::names::{LOSS_NOTE, STORED_TOKENS_PREFIX, TEXT_NOTE};
use crate::streams::operation::batches::ProduceBatches;
use crate::streams::operation::options::OptionsChange;
use crate::streams::operation::settings::StreamSettings;
use crate::streams::operation::{Branch, Operation, ProducerBatch};
use crate::{Lsn, LsnRange};

/// The table remembers the names of this many deleted streams, to report a better error.
const DELETED_NAMES_MAX: usize = 1024;

/// Why a stream is deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeletionCause {
    Requested,
    Expired,
}

impl StreamTable {
    /// Applies consecutive records of the stream in `slot`. `lengths` yields each record's size.
    /// The result does not depend on how many records are applied at once (TABLE-1).
    pub(in crate::streams) fn apply_records(
        &mut self,
        slot: u32,
        first_lsn: Lsn,
        first_sequence: u64,
        lengths: impl Iterator<Item = usize>,
    ) {
        self.note_release_of_last_use(first_lsn, slot);
        let stream = self.at_mut(slot);
        assert!(!stream.is_deleted, "TABLE-4: records for the deleted stream {}", stream.id);
        let undo = Undo::before_append(slot, stream);
        stream.append(first_lsn, first_sequence, lengths);
        self.push_undo(first_lsn, undo);
    }

    /// Like [`StreamTable::apply_records`], for the records of a bundle with these indexes. The
    /// head is enough, unless a trim point of the stream's size limit may fall among them.
    pub(in crate::streams) fn apply_bundle(
        &mut self,
        slot: u32,
        first_lsn: Lsn,
        first_sequence: u64,
        bundle: &Bundle<'_>,
        records: Range<u32>,
    ) -> Result<(), Fault> {
        let bytes = bundle.head.record_bytes();
        let is_whole = records == (0..bundle.head.record_count);
        if is_whole && !self.at(slot).may_sample_within(bytes) {
            // Only the sum of the lengths matters.
            let lengths = once(to_usize(bytes)).chain(repeat_n(0, records.len() - 1));
            self.apply_records(slot, first_lsn, first_sequence, lengths);
            return Ok(());
        }
        let places = bundle.expand()?.places;
        let places = &places[records.start as usize..records.end as usize];
        let lengths = places.iter().map(|place| place.stored().len());
        self.apply_records(slot, first_lsn, first_sequence, lengths);
        Ok(())
    }

    /// Applies the operation in the record at `lsn`.
    pub(in crate::streams) fn apply_operation(&mut self, lsn: Lsn, operation: &Operation) {
        self.note_removal_by_operation(lsn, operation);
        match operation {
            Operation::Create { stream, time_ms, settings, branch } => {
                self.create(lsn, stream, *time_ms, settings, *branch);
            }
            Operation::Set { stream, settings } => {
                self.change_stream(lsn, stream, |stream| stream.set_settings(lsn, settings));
            }
            Operation::Close { stream } => {
                self.change_stream(lsn, stream, |stream| stream.close(lsn));
            }
            Operation::Trim { .. } | Operation::Remove(_) if self.is_archive => {}
            Operation::Trim { stream, first_sequence, first_lsn } => {
                let first_lsn = Lsn::new(*first_lsn);
                self.change_stream(lsn, stream, |stream| stream.trim(*first_sequence, first_lsn));
            }
            Operation::Skip { stream, next_sequence } => {
                self.change_stream(lsn, stream, |stream| stream.skip_to(*next_sequence));
            }
            Operation::Remove(remove) => self.apply_remove(lsn, remove),
            Operation::Delete { stream, is_expired } => {
                let cause =
                    if *is_expired { DeletionCause::Expired } else { DeletionCause::Requested };
                self.delete(lsn, stream, cause);
            }
            Operation::Commit { consumer, stream, next, time_ms, metadata } => {
                self.commit(lsn, consumer, stream.as_deref(), *next, *time_ms, metadata);
            }
            Operation::ProduceBatch { stream, batch, first_sequence, time_ms } => {
                let Some(slot) = self.slot_to_change(stream) else { return };
                self.remember_batch(lsn, slot, batch, *first_sequence, *time_ms);
            }
            Operation::ProduceBatches(batches) => self.remember_batches(lsn, batches),
            Operation::Produce { stream, producer, epoch, number, records, time_ms } => {
                let Some(slot) = self.slot_to_change(stream) else { return };
                // The records of the request precede this operation, so they are the newest records
                // of the stream.
                let end_sequence = self.at(slot).next_sequence;
                let request = StoredRequest {
                    epoch: *epoch,
                    number: *number,
                    first_sequence: end_sequence.saturating_sub(*records),
                    end_sequence,
                    time_ms: *time_ms,
                };
                self.remember_request(lsn, slot, producer, request);
            }
            Operation::ForgetProducers { stream, producers } => {
                self.forget_producers(lsn, stream, producers);
            }
            Operation::Mark { stream, mark } => self.set_mark(lsn, stream, mark),
            Operation::Renew { stream } => {
                self.change_stream(lsn, stream, |stream| stream.renew(lsn));
            }
            Operation::AcceptLoss { end_lsn } => self.accept_loss(lsn, *end_lsn),
            Operation::Expire { timeline } => {
                self.change_metadata(lsn, |metadata| {
                    metadata.expiring_timeline = Some(timeline.clone());
                });
            }
            Operation::Erase { end_lsn } => self.erase(lsn, Lsn::new(*end_lsn)),
            Operation::Tier { oldest_lsn } => self.tier(lsn, *oldest_lsn),
            Operation::Logs(logs) => self.replace_logs(lsn, logs),
            Operation::Fence { stream, token } => {
                self.change_stream(lsn, stream, |stream| stream.fence(token));
            }
            Operation::Configure { stream, options } => {
                self.configure(lsn, stream, options);
            }
            Operation::Transaction { id, step } => self.apply_transaction_step(lsn, id, step),
        }
    }

    /// Marks the LSNs in `lost` as discarded by a repair, and advances the table past them.
    pub(in crate::streams) fn apply_loss(&mut self, lost: LsnRange) {
        self.change_metadata(lost.start, |metadata| {
            let start = metadata.lost.map_or(lost.start, |earlier| earlier.start);
            metadata.lost = Some(LostRange { start, end: lost.end });
        });
        self.note_loss_in_tokens(lost.start, lost.end);
        self.advance(lost.end);
    }

    /// Notes in each stored token that the records before `end_lsn` may lack its revocation.
    /// Servers suspend the token until it is resumed with that note.
    fn note_loss_in_tokens(&mut self, lsn: Lsn, end_lsn: Lsn) {
        let names: Vec<Arc<str>> = self
            .named_from(STORED_TOKENS_PREFIX)
            .take_while(|stream| stream.name.starts_with(STORED_TOKENS_PREFIX))
            .filter(|stream| stream.options().notes.contains_key(TEXT_NOTE))
            .map(|stream| Arc::clone(&stream.name))
            .collect();
        let change = OptionsChange::default().note(LOSS_NOTE, end_lsn.get().to_string());
        for name in names {
            self.configure(lsn, &name, &change);
        }
    }

    /// The slot of the stream that an operation specifies, if there is such a stream.
    pub(super) fn slot_to_change(&self, name: &str) -> Option<u32> {
        let slot = *self.slots_by_name.get(name)?;
        let stream = self.at(slot);
        assert!(
            *stream.name == *name && !stream.is_deleted,
            "TABLE-4: a name leads to the wrong stream {}",
            stream.id
        );
        Some(slot)
    }

    pub(super) fn create(
        &mut self,
        lsn: Lsn,
        name: &str,
        time_ms: u64,
        settings: &StreamSettings,
        branch: Option<Branch>,
    ) {
        if let Some(slot) = self.slot_to_change(name) {
            // The name can still be in use only if a repair discarded the record that deleted the
            // previous stream. Apply that deletion now.
            self.remove(lsn, slot, DeletionCause::Requested);
        }

        let name: Arc<str> = Arc::from(name);
        let mut stream = Stream::new(lsn, Arc::clone(&name), time_ms, settings);
        if let Some(branch) = branch {
            stream.inherit(self.find_by_id(branch.source_id), branch);
            self.register_branch(&stream);
        }

        let slot = self.next_slot();
        self.push_stream(stream);
        self.insert_name(Arc::clone(&name), slot);
        self.update_limited(slot);
        self.push_undo(lsn, Undo::Created);
        if let Some(branch) = branch.filter(|_| self.is_archive) {
            self.inherit_holes(lsn, &name, branch.source_id);
        }
    }

    /// Deletes a stream. A stream that has branches is left to them instead, and is removed with
    /// its last branch.
    fn delete(&mut self, lsn: Lsn, name: &str, cause: DeletionCause) {
        let Some(slot) = self.slot_to_change(name) else {
            return;
        };
        if self.has_branches(self.at(slot)) {
            self.leave_transactions(lsn, slot);
            self.change_stream(lsn, name, Stream::leave_to_branches);
            return;
        }

        // Removing the last branch of a deleted source also removes that source, and so on up the
        // chain.
        let mut next_slot = Some(slot);
        while let Some(slot) = next_slot {
            let source_id = self.at(slot).source_id();
            self.remove(lsn, slot, cause);
            next_slot = source_id.and_then(|id| self.slot_of_abandoned_source(id));
        }
    }

    /// Removes the stream in this slot, and remembers its name as deleted.
    fn remove(&mut self, lsn: Lsn, slot: u32, cause: DeletionCause) {
        self.leave_transactions(lsn, slot);
        let stream = self.at_mut(slot);
        assert!(!stream.is_deleted, "TABLE-4: stream {} is deleted twice", stream.id);
        stream.is_deleted = true;
        let stream = stream.clone();
        self.hole_bytes -= stream.limited_hole_bytes();
        self.unregister_branch(&stream);
        self.remove_name(&stream.name);
        self.batch_producer_count -= stream.batch_producer_count();
        self.update_limited(slot);

        if !is_remembered(&stream.name) {
            return self.push_undo(lsn, Undo::Deleted { slot, evicted: None });
        }
        let deleted = &mut self.metadata.deleted;
        let is_expired = cause == DeletionCause::Expired;
        deleted.push_back(DeletedName { name: stream.name.to_string(), is_expired, lsn });
        let evicted = if deleted.len() > DELETED_NAMES_MAX { deleted.pop_front() } else { None };
        self.push_undo(lsn, Undo::Deleted { slot, evicted });
    }

    /// Stores the position of a consumer of a stream, or of the log if `stream` is `None`. If
    /// `next` is `None`, removes the consumer. Also evicts idle consumers.
    fn commit(
        &mut self,
        lsn: Lsn,
        consumer: &str,
        stream: Option<&str>,
        next: Option<u64>,
        time_ms: u64,
        metadata: &str,
    ) {
        let slot = match stream {
            Some(name) => match self.slot_to_change(name) {
                Some(slot) => Some(slot),
                None => return,
            },
            None => None,
        };

        if self.positions(stream).is_some_and(|positions| positions.has_idle(time_ms)) {
            if let Some(name) = stream {
                self.change_stream(lsn, name, |stream| stream.consumers.remove_idle(time_ms));
            } else {
                self.change_metadata(lsn, |metadata| metadata.consumers.remove_idle(time_ms));
            }
        }

        let consumer = self.consumer_names.intern(consumer);
        let position =
            next.map(|next| Position { next, time_ms, metadata: metadata.to_owned().into() });
        let before = self.set_position(slot, &consumer, position);
        self.push_undo(lsn, Undo::Position { slot, consumer, before });
    }

    fn remember_batches(&mut self, lsn: Lsn, operation: &ProduceBatches) {
        let &ProduceBatches { producer, epoch, time_ms, .. } = operation;
        for placed in &operation.batches {
            let Some(slot) = self.slot_of(placed.stream_id) else { continue };
            let batch = ProducerBatch::new(producer, epoch, placed.number, placed.records);
            self.remember_batch(lsn, slot, &batch, placed.first_sequence, time_ms);
        }
    }

    /// Notes where the batch of a Kafka producer was stored, so that a retry is recognized. This
    /// runs for each of its appends, so the undo log gets only the replaced entry, not a clone.
    fn remember_batch(
        &mut self,
        lsn: Lsn,
        slot: u32,
        batch: &ProducerBatch,
        first_sequence: u64,
        time_ms: u64,
    ) {
        let replaced = self.at_mut(slot).change_extras(|extras| {
            extras.batch_producers.insert(lsn, batch, first_sequence, time_ms)
        });
        self.batch_producer_count += replaced.added_count();
        self.push_undo(lsn, Undo::Batch { slot, replaced: Box::new(replaced) });
    }

    /// Like [`StreamTable::remember_batch`], for a named producer.
    fn remember_request(&mut self, lsn: Lsn, slot: u32, producer: &str, request: StoredRequest) {
        let replaced =
            self.at_mut(slot).change_extras(|extras| extras.producers.insert(producer, request));
        self.push_undo(lsn, Undo::Request { slot, replaced: Box::new(replaced) });
    }

    /// Stores the stream's mark: a text from an append, which later marks must exceed. The undo log
    /// gets no clone of the stream, which would make the next request copy all producers.
    fn set_mark(&mut self, lsn: Lsn, name: &str, mark: &str) {
        let Some(slot) = self.slot_to_change(name) else {
            return;
        };
        let before = self.at_mut(slot).change_extras(|extras| extras.mark.replace(mark.to_owned()));
        self.push_undo(lsn, Undo::Mark { slot, before });
    }

    /// Applies an operator's acceptance that a repair has discarded records before `end_lsn`. These
    /// may have been operations, so transactional producers are fenced, and compaction by key
    /// starts over.
    fn accept_loss(&mut self, lsn: Lsn, end_lsn: u64) {
        if self.metadata.lost.is_some() {
            self.fence_transactional_ids(lsn);
        }
        self.change_metadata(lsn, |metadata| {
            if metadata.lost.is_some_and(|lost| lost.end.get() <= end_lsn) {
                metadata.lost = None;
            }
        });
        self.forget_passes(lsn);
        // A checkpoint may hide the loss from this table, but not from those of other replicas.
        // From here on, they must agree on the note.
        self.note_loss_in_tokens(lsn, lsn);
    }

    fn replace_logs(&mut self, lsn: Lsn, logs: &KnownLogs) {
        self.change_metadata(lsn, |metadata| {
            let Some(previous) = metadata.logs.replace(logs.clone()) else {
                return;
            };
            // After a restore, the list is automatically stored again on the new timeline. That
            // must not resume expiry, so pin expiry to the previous timeline.
            if previous.timeline != logs.timeline && (previous.limits_age() || logs.limits_age()) {
                metadata.expiring_timeline.get_or_insert(previous.timeline);
            }
        });
        self.logs_or_erase_lsn = lsn;
    }

    /// Turns compaction on, and notes that what was dead at `end_lsn` must leave the disk. Unless
    /// that is 0, also forgets the names of deleted streams.
    fn erase(&mut self, lsn: Lsn, end_lsn: Lsn) {
        self.change_metadata(lsn, |metadata| {
            metadata.erase_lsn = metadata.erase_lsn.max(Some(end_lsn));
            if end_lsn > Lsn::NONE {
                metadata.deleted.clear();
            }
        });
        self.logs_or_erase_lsn = lsn;
    }

    fn tier(&mut self, lsn: Lsn, oldest_lsn: Option<Lsn>) {
        self.change_metadata(lsn, |metadata| {
            metadata.tiering = oldest_lsn.map(|oldest_lsn| Tiering { lsn, oldest_lsn });
            metadata.has_ended_tiering |= oldest_lsn.is_none();
            metadata.erase_lsn.get_or_insert(Lsn::NONE);
        });
        self.logs_or_erase_lsn = lsn;
        if let Some(oldest_lsn) = oldest_lsn
            && !self.is_archive
        {
            self.raise_first_lsns(lsn, oldest_lsn);
        }
    }

    /// Tells the streams that they have no record before `oldest_lsn`. A trim cannot do that for a
    /// stream that loses no record.
    fn raise_first_lsns(&mut self, lsn: Lsn, oldest_lsn: Lsn) {
        let is_too_low = |stream: &&Stream| stream.needed_lsn().is_some_and(|lsn| lsn < oldest_lsn);
        let streams = self.named_from("").filter(is_too_low);
        let names: Vec<Arc<str>> = streams.map(|stream| Arc::clone(&stream.name)).collect();
        for name in names {
            self.change_stream(lsn, &name, |stream| stream.first_lsn = oldest_lsn);
        }
    }

    fn configure(&mut self, lsn: Lsn, name: &str, change: &OptionsChange) {
        let mut cache = std::mem::take(&mut self.options_cache);
        self.change_stream(lsn, name, |stream| {
            stream.configure(lsn, change);
            stream.intern_options(&mut cache);
        });
        self.options_cache = cache;
        if let Some(slot) = self.slot_to_change(name) {
            self.update_topics(slot);
        }
    }

    /// Changes the stream with this name, if there is one, and keeps a clone for a rollback.
    pub(super) fn change_stream(&mut self, lsn: Lsn, name: &str, change: impl FnOnce(&mut Stream)) {
        let Some(slot) = self.slot_to_change(name) else {
            return;
        };
        self.note_release_of_last_use(lsn, slot);
        let stream = self.at_mut(slot);
        let before = Box::new(stream.clone());
        change(stream);
        self.hole_bytes += self.at(slot).limited_hole_bytes();
        self.hole_bytes -= before.limited_hole_bytes();
        self.update_consumed(slot, &before.consumers);
        self.batch_producer_count += self.at(slot).batch_producer_count();
        self.batch_producer_count -= before.batch_producer_count();
        self.update_limited(slot);
        self.push_undo(lsn, Undo::Changed { slot, before });
    }

    /// Changes the metadata. Such changes are rare, so a full clone is kept for a rollback.
    fn change_metadata(&mut self, lsn: Lsn, change: impl FnOnce(&mut Metadata)) {
        self.push_undo(lsn, Undo::Metadata { before: Box::new(self.metadata.clone()) });
        change(&mut self.metadata);
    }
}
