//! The state of transactional ids, and how the steps of their transactions change the table.
//!
//! The owner of an id is the producer that may use it. A fenced owner may no longer do so. An owner
//! is fenced when the log's timeline, the id of its history, changes, as in a restore.
//!
//! Each transactional id is stored as a reserved stream without records. The stream id of that
//! stream is the transaction's *key*. Under it, other streams keep their share of the transaction:
//! its records and offsets there (`shares`).
//!
//! Invariant TRANSACTIONS-1. Each share belongs to an open transaction, which the leader finds and
//! aborts at its timeout. That also holds if a repair has discarded any of the steps. Test:
//! `no_share_outlives_its_transaction`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::shares::{Share, json_bytes};
use super::undo::Undo;
use super::{Holes, Stream, StreamTable};
use crate::Lsn;
use crate::format::to_u64;
use crate::streams::names::{FENCE_STREAM, stream_of_transactional_id};
use crate::streams::operation::settings::StreamSettings;
use crate::streams::operation::transaction::{
    LastConnection, Owner, PendingOffset, ProducerEpoch, SentLsn, TransactionOutcome,
    TransactionStep,
};

/// The memory of a share, besides its texts and its packed ranges.
pub(in crate::streams) const SHARE_BYTES: u64 = 1024;
/// An upper bound for the header of a batch, the end of a transaction, the next epoch of its id and
/// the fence, without the id.
const END_STEPS_BYTES: u64 = 768;
/// No log is ever on this timeline, so an owner that has it is fenced.
pub(in crate::streams) const LOST_TIMELINE: &str = "lost";

/// The state of a transactional id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::streams) struct IdState {
    pub(in crate::streams) owner: Owner,
    pub(in crate::streams) phase: Phase,
    /// The LSN of the operation with which the phase began.
    pub(in crate::streams) since_lsn: Lsn,
}

/// What the current epoch of an id has done last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(in crate::streams) enum Phase {
    Unused,
    Open { time_ms: u64, connection: LastConnection },
    Ended(TransactionOutcome),
}

impl IdState {
    pub(in crate::streams) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }
}

/// The streams with a share of one transaction.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::streams) struct Participants {
    pub(in crate::streams) stream_ids: BTreeSet<Lsn>,
    /// The sum of [`Share::end_bytes`].
    pub(in crate::streams) end_bytes: u64,
}

/// How much some open transactions will append when they end. The log keeps that space free.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::streams) struct PendingEnds {
    pub(in crate::streams) count: u64,
    /// An upper bound, without padding.
    pub(in crate::streams) bytes: u64,
}

impl PendingEnds {
    /// What a transaction that has just begun, and has no shares, appends at its end. `name` is the
    /// stream of its id.
    pub(in crate::streams) fn of_beginning(name: &str) -> PendingEnds {
        PendingEnds { count: 1, bytes: END_STEPS_BYTES + 2 * json_bytes(name) }
    }

    /// Their length in a segment, if each is a batch of its own.
    pub(in crate::streams) fn padded_bytes(self, block_bytes: u32) -> u64 {
        self.bytes + self.count * u64::from(block_bytes)
    }
}

/// Finds ids and shares without a scan. It is derived from the streams, and is not saved.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TransactionIndex {
    /// [`IdState::since_lsn`] and the key of each id with an open transaction.
    open: BTreeSet<(Lsn, Lsn)>,
    /// The same for all other ids.
    idle: BTreeSet<(Lsn, Lsn)>,
    participants: BTreeMap<Lsn, Participants>,
    share_bytes: u64,
    /// The encoded length of the ranges of all shares.
    pub(super) range_bytes: u64,
    /// [`PendingEnds::bytes`] of all open transactions.
    end_bytes: u64,
}

impl TransactionIndex {
    /// Adds a stream from a checkpoint.
    pub(super) fn add_stream(&mut self, stream: &Stream) {
        if let Some(state) = stream.id_state() {
            self.add_id(stream, state);
        }
        for (key, share) in stream.shares().iter() {
            self.add_share(key, stream, share);
        }
    }

    fn add_id(&mut self, stream: &Stream, state: &IdState) {
        if state.is_open() {
            self.open.insert((state.since_lsn, stream.id));
            self.end_bytes += PendingEnds::of_beginning(&stream.name).bytes;
        } else {
            self.idle.insert((state.since_lsn, stream.id));
        }
    }

    fn remove_id(&mut self, stream: &Stream, state: &IdState) {
        if state.is_open() {
            self.open.remove(&(state.since_lsn, stream.id));
            self.end_bytes -= PendingEnds::of_beginning(&stream.name).bytes;
        } else {
            self.idle.remove(&(state.since_lsn, stream.id));
        }
    }

    fn add_share(&mut self, key: Lsn, stream: &Stream, share: &Share) {
        let end_bytes = share.end_bytes(&stream.name);
        let participants = self.participants.entry(key).or_default();
        participants.stream_ids.insert(stream.id);
        participants.end_bytes += end_bytes;
        self.share_bytes += SHARE_BYTES + end_bytes;
        self.range_bytes += share.ranges.encoded_bytes();
        self.end_bytes += end_bytes;
    }

    fn remove_share(&mut self, key: Lsn, stream: &Stream, share: &Share) {
        let end_bytes = share.end_bytes(&stream.name);
        let participants = self.participants.get_mut(&key).expect("the share was added");
        participants.stream_ids.remove(&stream.id);
        participants.end_bytes -= end_bytes;
        if participants.stream_ids.is_empty() {
            self.participants.remove(&key);
        }
        self.share_bytes -= SHARE_BYTES + end_bytes;
        self.range_bytes -= share.ranges.encoded_bytes();
        self.end_bytes -= end_bytes;
    }
}

impl Stream {
    /// `None` unless the stream stands for a transactional id.
    pub(in crate::streams) fn id_state(&self) -> Option<&IdState> {
        self.extras.as_ref()?.transactional_id.as_deref()
    }
}

/// Lookups.
impl StreamTable {
    /// The stream and the state of a transactional id.
    pub(in crate::streams) fn transactional_id(&self, id: &str) -> Option<(&Stream, &IdState)> {
        let stream = self.at(self.slot_to_change(&stream_of_transactional_id(id))?);
        Some((stream, stream.id_state()?))
    }

    pub(in crate::streams) fn transactional_id_by_key(
        &self,
        key: Lsn,
    ) -> Option<(&Stream, &IdState)> {
        let stream = self.find_by_id(key)?;
        Some((stream, stream.id_state()?))
    }

    pub(in crate::streams) fn transactional_id_count(&self) -> usize {
        self.transactions.open.len() + self.transactions.idle.len()
    }

    /// Whether the table has had an id since it was loaded. If not, all its records are stable.
    pub(in crate::streams) fn has_had_transactional_ids(&self) -> bool {
        self.has_removed_transactional_id || self.transactional_id_count() > 0
    }

    pub(in crate::streams) fn open_transaction_count(&self) -> usize {
        self.transactions.open.len()
    }

    /// The ends of all open transactions.
    pub(in crate::streams) fn pending_ends(&self) -> PendingEnds {
        let count = to_u64(self.open_transaction_count());
        PendingEnds { count, bytes: self.transactions.end_bytes }
    }

    /// The ids whose open transactions began at or after `first_lsn`, oldest first.
    pub(in crate::streams) fn open_transactions(
        &self,
        first_lsn: Lsn,
    ) -> impl Iterator<Item = (&Stream, &IdState)> {
        let open = self.transactions.open.range((first_lsn, Lsn::NONE)..);
        open.filter_map(|(_, key)| self.transactional_id_by_key(*key))
    }

    /// The stream of the id that has had no transaction for the longest time.
    pub(in crate::streams) fn idlest_transactional_id(&self) -> Option<&Stream> {
        self.find_by_id(self.transactions.idle.first()?.1)
    }

    pub(in crate::streams) fn participants(&self, key: Lsn) -> &Participants {
        static NONE: Participants = Participants { stream_ids: BTreeSet::new(), end_bytes: 0 };
        self.transactions.participants.get(&key).unwrap_or(&NONE)
    }

    /// The streams of an open transaction, each with its share.
    pub(in crate::streams) fn shares_of(
        &self,
        key: Lsn,
    ) -> impl Iterator<Item = (&Stream, &Share)> {
        let streams =
            self.participants(key).stream_ids.iter().filter_map(|id| self.find_by_id(*id));
        streams.filter_map(move |stream| Some((stream, stream.shares().get(key)?)))
    }

    /// Whether a trim has removed records of an open transaction, or the log's retention may have.
    /// The log begins at `log_start`.
    pub(in crate::streams) fn is_torn(&self, key: Lsn, state: &IdState, log_start: Lsn) -> bool {
        self.shares_of(key).filter(|(_, share)| !share.ranges.is_empty()).any(|(stream, share)| {
            share.ranges.span().start < stream.first_sequence
                || state.since_lsn.max(stream.first_lsn) < log_start
        })
    }

    /// The estimated memory of all shares.
    pub(in crate::streams) fn share_bytes(&self) -> u64 {
        self.transactions.share_bytes
    }

    /// Whether TRANSACTIONS-1 holds.
    pub(super) fn are_all_shares_open(&self) -> bool {
        let is_open = |key: &Lsn| {
            self.transactional_id_by_key(*key).is_some_and(|(_, state)| state.is_open())
        };
        self.transactions.participants.keys().all(is_open)
    }
}

/// The fence: see `replica_streams::fencing`.
impl StreamTable {
    /// Called by a new leader. If `is_requested`, fences all ids that the table has now.
    pub(in crate::streams) fn set_requested_fence(&mut self, is_requested: bool) {
        let is_needed = is_requested && self.transactional_id_count() > 0;
        self.requested_fence_lsn = if is_needed { self.end_lsn } else { Lsn::NONE };
    }

    /// The LSN of the newest operation that has fenced all earlier ids. `None` if there is none.
    pub(in crate::streams) fn stored_fence_lsn(&self) -> Option<Lsn> {
        Some(self.at(self.slot_to_change(FENCE_STREAM)?).used_lsn())
    }

    /// Whether this leader has fenced the ids only in memory, and has yet to append the fence.
    pub(in crate::streams) fn must_store_fence(&self) -> bool {
        self.stored_fence_lsn().unwrap_or(Lsn::NONE) < self.requested_fence_lsn
    }

    /// Whether the log may have lost records or epochs of this id, so that its owner is fenced.
    pub(in crate::streams) fn is_restored(&self, state: &IdState) -> bool {
        let fence_lsn = self.stored_fence_lsn().unwrap_or(Lsn::NONE).max(self.requested_fence_lsn);
        state.owner.timeline != self.timeline() || state.since_lsn < fence_lsn
    }

    /// Whether the leader whose records begin at `start_lsn` has committed the fence, or a step
    /// that would have followed it. Also true if it has inherited no id.
    pub(in crate::streams) fn is_past_fence(&self, start_lsn: Lsn) -> bool {
        if self.settled_lsn < start_lsn {
            return false;
        }
        let steps = (start_lsn, Lsn::NONE)..(self.settled_lsn, Lsn::NONE);
        self.transactional_id_count() == 0
            || self
                .stored_fence_lsn()
                .is_some_and(|lsn| (start_lsn..self.settled_lsn).contains(&lsn))
            || self.transactions.open.range(steps.clone()).next().is_some()
            || self.transactions.idle.range(steps).next().is_some()
    }
}

/// Changes.
impl StreamTable {
    pub(super) fn apply_transaction_step(&mut self, lsn: Lsn, id: &str, step: &TransactionStep) {
        let name = stream_of_transactional_id(id);
        let slot = self.slot_to_change(&name).unwrap_or_else(|| self.recreate_id(lsn, &name));
        let key = self.at(slot).id;
        match step {
            TransactionStep::Init(owner) => {
                self.release_shares(lsn, key);
                let state = IdState { owner: owner.clone(), phase: Phase::Unused, since_lsn: lsn };
                self.change_id_state(lsn, slot, Some(state));
            }
            &TransactionStep::Begin { time_ms, connection } => {
                self.enter_phase(lsn, slot, Phase::Open { time_ms, connection });
            }
            TransactionStep::Reconnect(later) => {
                let mut state = self.at(slot).id_state().cloned();
                if let Some(IdState { phase: Phase::Open { connection, .. }, .. }) = &mut state {
                    *connection = *later;
                    self.change_id_state(lsn, slot, state);
                }
            }
            TransactionStep::Records { stream, count, bytes } => {
                self.extend_share(lsn, slot, stream, |share, end| {
                    let added = Holes::from_iter(std::iter::once(end.saturating_sub(*count)..end));
                    share.ranges = share.ranges.union(&added);
                    share.bytes = share.bytes.saturating_add(*bytes);
                });
            }
            TransactionStep::Offset { stream, offset } => {
                let offset = PendingOffset { sent: SentLsn(Some(lsn)), ..offset.clone() };
                self.extend_share(lsn, slot, stream, |share, _| share.set_offset(&offset));
            }
            &TransactionStep::End(outcome) => {
                if outcome == TransactionOutcome::Abort {
                    self.abort_records(lsn, key);
                }
                self.enter_phase(lsn, slot, Phase::Ended(outcome));
            }
        }
    }

    /// Creates an id whose creation is lost, with an owner that is fenced. Otherwise the records of
    /// its aborted transactions would count as committed. Returns its slot.
    fn recreate_id(&mut self, lsn: Lsn, name: &str) -> u32 {
        let slot = self.next_slot();
        self.create(lsn, name, 0, &StreamSettings::default(), None);
        let owner = Owner {
            current: ProducerEpoch { producer: 0, epoch: 0 },
            previous: None,
            timeout_ms: 0,
            timeline: LOST_TIMELINE.to_owned(),
        };
        let state = IdState { owner, phase: Phase::Unused, since_lsn: lsn };
        self.change_id_state(lsn, slot, Some(state));
        slot
    }

    /// Takes the stream in `slot` out of all transactions, before it is deleted. If it stands for
    /// an id, also drops that id's state and shares.
    pub(super) fn leave_transactions(&mut self, lsn: Lsn, slot: u32) {
        let keys: Vec<Lsn> = self.at(slot).shares().iter().map(|(key, _)| key).collect();
        for key in keys {
            self.change_share(lsn, slot, key, None);
        }
        if self.at(slot).id_state().is_some() {
            self.release_shares(lsn, self.at(slot).id);
            self.change_id_state(lsn, slot, None);
        }
    }

    /// Fences all producers, because their epochs or records may be among the lost ones.
    pub(super) fn fence_transactional_ids(&mut self, lsn: Lsn) {
        let ids = self.transactions.open.iter().chain(&self.transactions.idle);
        let slots: Vec<u32> = ids.filter_map(|(_, key)| self.slot_of(*key)).collect();
        for slot in slots {
            let mut state = self.at(slot).id_state().expect("the index has only ids").clone();
            state.owner.timeline = LOST_TIMELINE.to_owned();
            self.change_id_state(lsn, slot, Some(state));
        }
    }

    fn enter_phase(&mut self, lsn: Lsn, slot: u32, phase: Phase) {
        let Some(owner) = self.at(slot).id_state().map(|state| state.owner.clone()) else { return };
        self.release_shares(lsn, self.at(slot).id);
        self.change_id_state(lsn, slot, Some(IdState { owner, phase, since_lsn: lsn }));
    }

    /// Changes the share that the id in `id_slot` has of a stream. `extend` gets the stream's end.
    fn extend_share(
        &mut self,
        lsn: Lsn,
        id_slot: u32,
        stream: &str,
        extend: impl FnOnce(&mut Share, u64),
    ) {
        let Some(state) = self.at(id_slot).id_state() else { return };
        let Ok(slot) = self.find_slot(stream) else { return };
        if !state.is_open() {
            // A repair has discarded the beginning.
            let time_ms = self.at(id_slot).created_ms;
            self.enter_phase(
                lsn,
                id_slot,
                Phase::Open { time_ms, connection: LastConnection::default() },
            );
        }
        let key = self.at(id_slot).id;
        let mut share = self.at(slot).shares().get(key).cloned().unwrap_or_default();
        extend(&mut share, self.at(slot).next_sequence);
        self.change_share(lsn, slot, key, Some(share));
    }

    fn abort_records(&mut self, lsn: Lsn, key: Lsn) {
        let shares = self.shares_of(key).filter(|(_, share)| !share.ranges.is_empty());
        let shares: Vec<_> =
            shares.map(|(stream, share)| (stream.name.clone(), share.clone())).collect();
        for (name, share) in shares {
            self.change_stream(lsn, &name, |stream| stream.abort(lsn, &share));
            self.removal_lsn = lsn;
        }
    }

    /// Drops the shares of a transaction, and leaves its records as they are.
    fn release_shares(&mut self, lsn: Lsn, key: Lsn) {
        while let Some(&id) = self.participants(key).stream_ids.first() {
            let slot = self.slot_of(id).expect("a deleted stream has left its transactions");
            self.change_share(lsn, slot, key, None);
        }
    }

    fn change_id_state(&mut self, lsn: Lsn, slot: u32, state: Option<IdState>) {
        let before = self.set_id_state(slot, state.map(Box::new));
        self.push_undo(lsn, Undo::IdState { slot, before });
    }

    fn change_share(&mut self, lsn: Lsn, slot: u32, key: Lsn, share: Option<Share>) {
        let before = self.set_share(slot, key, share).map(Box::new);
        self.push_undo(lsn, Undo::Share { slot, key, before });
    }

    /// Returns the previous state.
    pub(super) fn set_id_state(
        &mut self,
        slot: u32,
        state: Option<Box<IdState>>,
    ) -> Option<Box<IdState>> {
        let before = self
            .at_mut(slot)
            .change_extras(|extras| std::mem::replace(&mut extras.transactional_id, state));
        let stream = &self.streams[slot as usize];
        if let Some(before) = &before {
            self.transactions.remove_id(stream, before);
        }
        if let Some(state) = stream.id_state() {
            self.transactions.add_id(stream, state);
        } else if before.is_some() {
            self.has_removed_transactional_id = true;
        }
        before
    }

    /// Returns the previous share.
    pub(super) fn set_share(&mut self, slot: u32, key: Lsn, share: Option<Share>) -> Option<Share> {
        let before = self.at_mut(slot).change_extras(|extras| extras.shares.set(key, share));
        let stream = &self.streams[slot as usize];
        if let Some(before) = &before {
            self.transactions.remove_share(key, stream, before);
        }
        if let Some(share) = stream.shares().get(key) {
            self.transactions.add_share(key, stream, share);
        }
        before
    }
}

#[cfg(test)]
mod tests;
