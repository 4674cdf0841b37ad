//! The table of streams: the state of all streams, as a function of the log up to an LSN.
//!
//! A state machine without I/O or clock. A leader applies each append as it assigns the LSNs, and
//! a follower replays the committed records. Both arrive at equal tables.
//!
//! This file contains the lookups. `checks` validates operations, `apply` changes the table, `undo`
//! rolls changes back, and `encoding` saves the table to a checkpoint.
//!
//! Invariants
//!  TABLE-1. Tables that applied the same records are equal, however the records were grouped.
//!     Test: `a_table_does_not_depend_on_how_records_are_grouped`.
//!  TABLE-2. Records that the log accepts but then fails to write leave no trace in the table.
//!     Test: `refused_records_leave_no_trace`.
//!  TABLE-3. A saved table is the table at one LSN, whatever is appended while it is saved.
//!     Test: `a_saved_table_is_that_of_one_lsn`.
//!  TABLE-4. A name leads to the stream with that name, and no deleted stream changes.
//!  TABLE-5. A leader numbers the records of a stream without a gap. A replay accepts gaps, which
//!     a repair may have left. A restored copy has them at its holes (SKIPPING-1).
//!
//! Bounds: [`STREAMS_MAX`] streams, and less than 512 bytes for each besides its name, holes
//! and notes. Streams with equal notes share them.

mod apply;
mod archive;
mod batch_producers;
mod branches;
mod checks;
mod consumed;
mod consumers;
mod encoding;
mod forgetting;
pub(super) mod holes;
mod info;
mod late_limit;
mod limited;
mod metadata;
mod producers;
mod recent;
mod removals;
mod scanning;
mod shared_options;
mod shares;
mod size_samples;
mod stream;
mod topics;
pub(super) mod transaction_info;
mod transactions;
mod undo;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

pub(super) use self::batch_producers::{BatchProducers, PRODUCERS_MAX as BATCH_PRODUCERS_MAX};
pub(super) use self::branches::Extent;
pub(super) use self::checks::ProposedCommit;
use self::consumed::ConsumedSlots;
pub use self::consumers::KAFKA_LABEL;
use self::consumers::NameCache;
pub(super) use self::consumers::Positions;
use self::encoding::SaveProgress;
use self::holes::HoleBytes;
pub(super) use self::holes::Removed;
pub use self::info::{BranchInfo, ConsumerFilter, ConsumerInfo, StreamInfo, StreamPage};
pub(super) use self::late_limit::LateLimit;
use self::metadata::Metadata;
use self::producers::Producers;
pub(super) use self::producers::{Request, RequestStatus, StoredRequest};
pub use self::recent::ChangeMark;
use self::recent::RecentChanges;
use self::shared_options::OptionsCache;
pub(super) use self::shares::Share;
pub(super) use self::size_samples::sample_interval_bytes;
pub(super) use self::stream::Stream;
pub use self::topics::TOPIC_NOTE;
use self::transactions::TransactionIndex;
pub(super) use self::transactions::{IdState, LOST_TIMELINE, PendingEnds, Phase, SHARE_BYTES};
use self::undo::UndoEntry;
use super::error::StreamError;
use super::logs::KnownLogs;
use super::names::RESERVED_PREFIX;
use crate::Lsn;
use crate::format::consumer::is_name;
pub(super) use crate::format::holes::Holes;

/// The maximum number of streams in a log.
pub(super) const STREAMS_MAX: usize = 1_000_000;
/// The maximum number of streams in each folder below [`RESERVED_PREFIX`], so that the server's own
/// state leaves space for the streams of its users.
const RESERVED_FOLDER_STREAMS_MAX: usize = 100_000;
/// A claim id starts with this many characters of the timeline, which identify the lineage.
const LINEAGE_CHARS: usize = 8;

/// The state of all streams of a log after the records below [`StreamTable::end_lsn`].
///
/// A *slot* is the index of a stream in the table. It is valid only while the table stays locked,
/// because freeing the slots of deleted streams renumbers the others.
#[derive(Debug)]
pub(crate) struct StreamTable {
    /// All records below this LSN were applied.
    end_lsn: Lsn,
    /// The records below this LSN are *settled*: they are never rolled back.
    settled_lsn: Lsn,
    /// The undo entries of changes below this LSN were dropped. Unlike `settled_lsn`, it never
    /// comes from a checkpoint, which may be ahead of the log.
    forgotten_lsn: Lsn,
    /// In the order of their ids. Deleted streams stay until [`StreamTable::free_slots`].
    streams: Vec<Stream>,
    /// See [`StreamTable::slots_from`].
    scanned_slots: Vec<u32>,
    /// The slot of each stream that is not deleted.
    slots_by_name: HashMap<Arc<str>, u32>,
    /// The entries of `slots_by_name` in the order of the names, for listing.
    sorted_slots: BTreeMap<Arc<str>, u32>,
    /// The names of the streams with the note [`TOPIC_NOTE`].
    topics: BTreeSet<Arc<str>>,
    /// The ids of the streams that have limits and are not deleted.
    limited_ids: BTreeSet<Lsn>,
    /// The same for the option `keys`.
    keyed_ids: BTreeSet<Lsn>,
    /// The number of branches per source stream, keyed by stream id. Counts of zero are removed.
    branch_counts: HashMap<Lsn, u32>,
    metadata: Metadata,
    consumed: ConsumedSlots,
    consumer_names: NameCache,
    options_cache: OptionsCache,
    /// How to roll back each change that is not settled, oldest first.
    undo_log: VecDeque<UndoEntry>,
    /// Set while the table is being saved.
    saving: Option<SaveProgress>,
    /// If set, no stream is created until a list of logs was stored on this timeline.
    required_list_timeline: Option<String>,
    /// The id of the log's history, which changes with a restore, a rollback or a forced promotion.
    /// Only a leader sets it.
    timeline: String,
    /// The transactional ids that have not changed since this LSN are fenced. Only a leader sets
    /// it.
    requested_fence_lsn: Lsn,
    /// See [`StreamTable::inherit_limits`].
    has_inherited_limits: bool,
    /// The LSN of the newest list of logs or erasure that was applied since the table was loaded.
    logs_or_erase_lsn: Lsn,
    /// See [`StreamTable::removal_lsn`].
    removal_lsn: Lsn,
    /// The sum over all streams.
    hole_bytes: HoleBytes,
    transactions: TransactionIndex,
    /// See [`StreamTable::batch_producer_count`].
    batch_producer_count: usize,
    /// Whether a transactional id was removed since the table was loaded. That may not be
    /// committed.
    has_removed_transactional_id: bool,
    /// See `archive`.
    is_archive: bool,
    pub(super) recent: RecentChanges,
}

/// Whether time-based expiry of streams and records is enabled on a given timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    Active,
    /// Expiry was enabled on another timeline. An operator has to resume it.
    Paused,
    /// Expiry was never enabled, because no stream had a limit.
    Undecided,
}

impl StreamTable {
    /// An empty table that starts applying records at `first_lsn`.
    pub(super) fn new(first_lsn: Lsn) -> StreamTable {
        StreamTable {
            end_lsn: first_lsn,
            settled_lsn: first_lsn,
            forgotten_lsn: Lsn::NONE,
            streams: Vec::new(),
            scanned_slots: Vec::new(),
            slots_by_name: HashMap::new(),
            sorted_slots: BTreeMap::new(),
            topics: BTreeSet::new(),
            limited_ids: BTreeSet::new(),
            keyed_ids: BTreeSet::new(),
            branch_counts: HashMap::new(),
            metadata: Metadata::default(),
            consumed: ConsumedSlots::default(),
            consumer_names: NameCache::default(),
            options_cache: OptionsCache::default(),
            undo_log: VecDeque::new(),
            saving: None,
            required_list_timeline: None,
            timeline: String::new(),
            requested_fence_lsn: Lsn::NONE,
            has_inherited_limits: false,
            logs_or_erase_lsn: Lsn::NONE,
            removal_lsn: Lsn::NONE,
            hole_bytes: HoleBytes::default(),
            transactions: TransactionIndex::default(),
            batch_producer_count: 0,
            has_removed_transactional_id: false,
            is_archive: false,
            recent: RecentChanges::default(),
        }
    }

    /// All records below this LSN were applied.
    pub(super) fn end_lsn(&self) -> Lsn {
        self.end_lsn
    }

    /// The records below this LSN were applied, and are never rolled back.
    pub(super) fn settled_lsn(&self) -> Lsn {
        self.settled_lsn
    }

    /// Moves the applied position forward to `end_lsn`. The caller must already have applied all
    /// stream records and operations below that LSN.
    pub(super) fn advance(&mut self, end_lsn: Lsn) {
        self.end_lsn = self.end_lsn.max(end_lsn);
    }

    /// Number of streams.
    pub(super) fn len(&self) -> usize {
        self.sorted_slots.len()
    }

    /// The stream with this name.
    ///
    /// # Errors
    /// [`StreamError::Name`], [`StreamError::Deleted`], [`StreamError::Expired`],
    /// [`StreamError::Unknown`] or [`StreamError::LeftToBranches`].
    pub(super) fn find(&self, name: &str) -> Result<&Stream, StreamError> {
        Ok(self.at(self.find_slot(name)?))
    }

    /// Like [`StreamTable::find`], if the caller has the result of [`StreamTable::find_slot`].
    pub(super) fn find_at(&self, slot: Option<u32>, name: &str) -> Result<&Stream, StreamError> {
        slot.map_or_else(|| self.find(name), |slot| Ok(self.at(slot)))
    }

    /// The slot of the stream with this name. Fails like [`StreamTable::find`].
    pub(super) fn find_slot(&self, name: &str) -> Result<u32, StreamError> {
        let Some(&slot) = self.slots_by_name.get(name) else {
            return Err(self.missing_stream_error(name));
        };
        if self.at(slot).is_left_to_branches() {
            return Err(StreamError::LeftToBranches(name.to_owned()));
        }
        Ok(slot)
    }

    /// The stream with this id, unless it was deleted. It may be left to its branches.
    pub(super) fn find_by_id(&self, id: Lsn) -> Option<&Stream> {
        self.slot_of(id).map(|slot| self.at(slot))
    }

    /// The error that explains why no stream has this name.
    fn missing_stream_error(&self, name: &str) -> StreamError {
        if !is_name(name) {
            return StreamError::Name(name.to_owned());
        }
        if let Some(logs) = self.logs()
            && let Err(in_other_log) = logs.check_owns(name)
        {
            return in_other_log;
        }
        match self.metadata.deleted.iter().rfind(|deleted| deleted.name == name) {
            Some(deleted) if deleted.is_expired => StreamError::Expired(name.to_owned()),
            Some(_) => StreamError::Deleted(name.to_owned()),
            None => StreamError::Unknown(name.to_owned()),
        }
    }

    /// Whether the table remembers that a stream with this name was deleted.
    pub(super) fn was_deleted_recently(&self, name: &str) -> bool {
        self.metadata.deleted.iter().any(|deleted| deleted.name == name)
    }

    /// Remembers the deletions that `other` does. A checkpoint has only those of its segment.
    pub(super) fn copy_deleted_names(&mut self, other: &StreamTable) {
        self.metadata.deleted.clone_from(&other.metadata.deleted);
    }

    pub(super) fn timeline(&self) -> &str {
        &self.timeline
    }

    pub(super) fn set_timeline(&mut self, timeline: &str) {
        timeline.clone_into(&mut self.timeline);
    }

    /// Pauses expiry after a restore to a time before expiry was enabled, if an age limit would
    /// delete restored records: that of a stream created before `end_lsn`, the end of those
    /// records, or that of the whole log (`limits_log_age`).
    pub(super) fn inherit_limits(&mut self, end_lsn: Lsn, limits_log_age: bool) {
        let ids = self.limited_ids.range(..end_lsn);
        let limits_streams = ids.filter_map(|id| self.find_by_id(*id)).any(Stream::has_time_limits);
        self.has_inherited_limits = limits_log_age || limits_streams;
    }

    /// If the pause of [`StreamTable::inherit_limits`] is not stored yet, returns a made-up
    /// timeline. An operation that enables expiry on it stores the pause, since no log is ever on
    /// it.
    pub(super) fn timeline_for_pause(&self) -> Option<&'static str> {
        let is_stored = self.metadata.expiring_timeline.is_some();
        (self.has_inherited_limits && !is_stored).then_some("restored")
    }

    /// Refuses new streams until a list of logs is stored on `timeline`. `None` requires no list.
    pub(super) fn require_log_list_on(&mut self, timeline: Option<String>) {
        self.required_list_timeline = timeline;
    }

    /// Whether new streams wait for a list of logs on the current timeline.
    pub(super) fn awaits_log_list(&self) -> bool {
        match &self.required_list_timeline {
            Some(required) => self.logs().is_none_or(|logs| logs.timeline != *required),
            None => false,
        }
    }

    /// The id by which the claims of a work queue refer to the stream `id`. It includes the start
    /// of the timeline, because after a restore another stream could be created at the same LSN.
    pub(super) fn claim_id(&self, id: Lsn) -> String {
        format!("{}-{id}", self.timeline.get(..LINEAGE_CHARS).unwrap_or_default())
    }

    /// Looks up a stream that is not closed, and returns its slot and its state.
    ///
    /// # Errors
    /// As for [`StreamTable::find`], and [`StreamError::Closed`].
    pub(super) fn find_open(&self, name: &str) -> Result<(u32, &Stream), StreamError> {
        let slot = self.find_slot(name)?;
        let stream = self.at(slot);
        if stream.is_closed {
            let next_sequence = stream.next_sequence;
            return Err(StreamError::Closed { name: name.to_owned(), next_sequence });
        }
        Ok((slot, stream))
    }

    /// Checks that a stream with this name can be created.
    pub(super) fn check_new(&self, name: &str) -> Result<(), StreamError> {
        if name.starts_with(RESERVED_PREFIX) {
            return Err(StreamError::Name(name.to_owned()));
        }
        self.check_new_even_if_reserved(name)
    }

    /// Checks that the folder of a new stream below [`RESERVED_PREFIX`] is not full.
    pub(super) fn check_space_in_reserved_folder(&self, name: &str) -> Result<(), StreamError> {
        let below = name.strip_prefix(RESERVED_PREFIX).unwrap_or_default();
        let Some(slash) = below.find('/') else { return Ok(()) };
        let folder = &name[..=RESERVED_PREFIX.len() + slash];
        let limit = RESERVED_FOLDER_STREAMS_MAX;
        if self.len() >= limit && self.has_more_names_than(folder, limit - 1) {
            return Err(StreamError::TooMany(limit));
        }
        Ok(())
    }

    /// Like [`StreamTable::check_new`], for the server's own streams too.
    pub(super) fn check_new_even_if_reserved(&self, name: &str) -> Result<(), StreamError> {
        if !is_name(name) {
            return Err(StreamError::Name(name.to_owned()));
        }
        if self.slots_by_name.contains_key(name) {
            // If the stream is left to its branches, `find` returns a more specific error.
            self.find(name)?;
            return Err(StreamError::Exists(name.to_owned()));
        }
        if self.awaits_log_list() {
            return Err(StreamError::OldList);
        }
        if let Some(logs) = self.logs() {
            logs.check_owns(name)?;
        }
        if self.len() >= STREAMS_MAX {
            return Err(StreamError::TooMany(STREAMS_MAX));
        }
        Ok(())
    }

    /// Fails if a repair has discarded records, which may have included operations, and no operator
    /// has accepted that loss yet.
    pub(super) fn check_no_lost_operations(&self) -> Result<(), StreamError> {
        match self.metadata.lost {
            Some(lost) => Err(StreamError::Lost(lost.start..lost.end)),
            None => Ok(()),
        }
    }

    /// The first record that a repair has discarded, until an operator accepts that loss.
    pub(super) fn first_lost_lsn(&self) -> Option<Lsn> {
        self.metadata.lost.map(|lost| lost.start)
    }

    /// The newest list of logs, which may not be committed. `None` if there is only log 1.
    pub(super) fn logs(&self) -> Option<&KnownLogs> {
        self.metadata.logs.as_ref()
    }

    /// The list of logs as it was before the record at `lsn` was applied.
    pub(super) fn logs_at(&self, lsn: Lsn) -> Option<&KnownLogs> {
        self.metadata_at(lsn).logs.as_ref()
    }

    /// The greatest `end_lsn` of an erasure, which may not be committed. `None` while compaction is
    /// off.
    pub(super) fn erase_lsn(&self) -> Option<Lsn> {
        self.metadata.erase_lsn
    }

    /// [`StreamTable::erase_lsn`] as it was before the record at `lsn` was applied.
    pub(super) fn erase_lsn_at(&self, lsn: Lsn) -> Option<Lsn> {
        self.metadata_at(lsn).erase_lsn
    }

    /// Up to `max` streams whose names begin with `prefix` and sort after `after`, in name order.
    pub(super) fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> impl Iterator<Item = &Stream> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let shows_reserved = prefix.starts_with(RESERVED_PREFIX);
        self.sorted_slots
            .range::<str, _>((start, Bound::Unbounded))
            .take_while(move |(name, _)| name.starts_with(prefix))
            .filter(move |(name, _)| shows_reserved || !name.starts_with(RESERVED_PREFIX))
            .map(|(_, slot)| self.at(*slot))
            .filter(|stream| !stream.is_left_to_branches())
            .take(max)
    }

    /// The streams from this name on, in name order. Unlike [`StreamTable::list`], it hides none.
    pub(super) fn named_from(&self, first: &str) -> impl Iterator<Item = &Stream> {
        let slots = self.sorted_slots.range::<str, _>((Bound::Included(first), Bound::Unbounded));
        slots.map(|(_, slot)| self.at(*slot))
    }

    /// Whether more than `count` names begin with `prefix`, including those of streams that are
    /// left to their branches. This is much cheaper than listing them: it visits no stream.
    pub(super) fn has_more_names_than(&self, prefix: &str, count: usize) -> bool {
        let mut names =
            self.sorted_slots.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        names.nth(count).is_some_and(|(name, _)| name.starts_with(prefix))
    }

    /// The positions of the consumers of a stream, or of the whole log if `stream` is `None`.
    /// Returns `None` if the stream does not exist.
    pub(super) fn positions(&self, stream: Option<&str>) -> Option<&Positions> {
        match stream {
            Some(name) => Some(&self.find(name).ok()?.consumers),
            None => Some(self.log_positions()),
        }
    }

    /// The positions of the consumers of the whole log.
    pub(super) fn log_positions(&self) -> &Positions {
        &self.metadata.consumers
    }

    /// The position of a consumer of a stream, or of the log.
    pub(super) fn position(&self, stream: Option<&str>, consumer: &str) -> Option<u64> {
        self.positions(stream)?.get(consumer).map(|position| position.next)
    }

    /// Checks the request of a producer, and returns whether it is a duplicate.
    pub(super) fn check_request(
        &self,
        stream: &str,
        request: &Request<'_>,
        now_ms: u64,
    ) -> Result<RequestStatus, StreamError> {
        if !is_name(&request.producer) {
            return Err(StreamError::Client(request.producer.to_string()));
        }
        match self.find(stream).ok().and_then(Stream::producers) {
            Some(producers) => producers.check(request, now_ms),
            None => Producers::default().check(request, now_ms),
        }
    }

    /// Describes the consumers of the whole log. `first_lsn` is the oldest record of the log.
    pub(super) fn log_consumers(&self, first_lsn: Lsn) -> Vec<ConsumerInfo> {
        self.log_positions().describe(&(first_lsn.get()..self.end_lsn.get()), &ConsumerFilter::All)
    }

    /// Whether streams expire while the log is on this timeline.
    pub(super) fn expiry_on(&self, timeline: &str) -> Expiry {
        if let Some(expiring_timeline) = &self.metadata.expiring_timeline {
            return if expiring_timeline == timeline { Expiry::Active } else { Expiry::Paused };
        }
        // An age limit in the list of logs holds only on the timeline on which the list was stored.
        match self.logs() {
            Some(logs) if logs.limits_age() && logs.timeline != timeline => Expiry::Paused,
            _ if self.has_inherited_limits => Expiry::Paused,
            _ => Expiry::Undecided,
        }
    }

    /// The oldest LSN that a stream or a consumer of the whole log still needs.
    pub(super) fn first_needed_lsn(&self) -> Lsn {
        let needed_by = |stream: &Stream| [stream.needed_lsn(), stream.needed_use_lsn()];
        let needed = self.streams.iter().flat_map(needed_by).flatten().min();
        needed.unwrap_or(self.end_lsn).min(self.consumed_lsn())
    }

    /// The position of the slowest consumer of the whole log, or [`Lsn::MAX`] if there is none.
    pub(super) fn consumed_lsn(&self) -> Lsn {
        let positions = self.log_positions().iter();
        positions.map(|consumer| Lsn::new(consumer.position.next)).min().unwrap_or(Lsn::MAX)
    }

    /// The name and the position of the slowest consumer of the whole log.
    pub(super) fn slowest_log_consumer(&self) -> Option<(String, Lsn)> {
        let slowest = self.log_positions().iter().min_by_key(|consumer| consumer.position.next)?;
        Some((slowest.name.to_string(), Lsn::new(slowest.position.next)))
    }

    /// The number of slots whose streams have a lower id.
    pub(super) fn count_slots_before(&self, id: Lsn) -> usize {
        self.streams.partition_point(|stream| stream.id < id)
    }

    pub(super) fn at(&self, slot: u32) -> &Stream {
        &self.streams[slot as usize]
    }

    /// Mutable access to the stream in a slot. If a save is in progress, the original is copied
    /// first (TABLE-3).
    fn at_mut(&mut self, slot: u32) -> &mut Stream {
        let stream = &mut self.streams[slot as usize];
        if let Some(saving) = &mut self.saving {
            saving.preserve(slot, stream);
        }
        self.recent.add(stream.id);
        stream
    }

    /// The slot of the stream with this id, unless it was deleted.
    pub(super) fn slot_of(&self, id: Lsn) -> Option<u32> {
        let index = self.streams.binary_search_by_key(&id, |stream| stream.id).ok()?;
        if self.streams[index].is_deleted {
            return None;
        }
        u32::try_from(index).ok()
    }

    /// The slot that the next new stream gets.
    fn next_slot(&self) -> u32 {
        u32::try_from(self.streams.len()).unwrap_or(u32::MAX)
    }

    fn insert_name(&mut self, name: Arc<str>, slot: u32) {
        self.slots_by_name.insert(Arc::clone(&name), slot);
        self.sorted_slots.insert(name, slot);
    }

    fn remove_name(&mut self, name: &str) {
        self.slots_by_name.remove(name);
        self.sorted_slots.remove(name);
        self.topics.remove(name);
    }
}

#[cfg(test)]
mod tests;
