//! One pass of the cleaner over a stream: finds the records that a later one with the same key has
//! superseded, and the tombstones that have been kept long enough.
//!
//! The first read takes the records that no pass has seen and that are older than `lag_seconds`,
//! and maps each key to its last record. The second read begins at the start of the stream, and
//! collects what the map supersedes. Removed records leave holes in the sequence numbers.
//!
//! `Stream::cleaned` stores where the next first read begins. `Stream::dated` stores when the timer
//! for the kept tombstones has started, and which ones it covers. The stable end of a stream is its
//! first record in an open transaction, or else its end.
//!
//! Invariants, with tests in tests/streams/cleaning.rs
//!  PASS-1. The new `cleaned` follows the last record that was mapped.
//!  PASS-2. Nothing is removed unless the second read has found each untrimmed key of the map at
//!     its sequence number.
//!  PASS-3. The last record of a key is removed only if it is a tombstone, and the earlier records
//!     of that key have been gone for the time of tombstones.
//!  PASS-4. No pass grows the holes of the log beyond their limit.
//!  PASS-5. A pass whose ranges reach their limit keeps all later records, and changes neither
//!     `cleaned` nor `dated`. So it acts like one that a crash has ended.
//!  PASS-6. A pass ends at the stable end, so no record that is aborted later supersedes another.
//!     Tests: tests/streams/transactions.

use super::key_map::KeyMap;
use super::reader::{Item, PassReader};
use super::removal::Removal;
use super::{CleaningLimits, CleaningStep, cannot_remove, inconsistency};
use crate::Lsn;
use crate::error::IoFailure;
use crate::format::bytes::to_u64;
use crate::format::envelope::Command;
use crate::streams::batch::StreamRecord;
use crate::streams::error::StreamError;
use crate::streams::operation::remove::Dating;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::retention::expiry::ages::Ages;
use crate::streams::table::{Stream, StreamTable};

/// A step ends after this many bytes of records.
const STEP_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Mapping,
    Collecting,
    Removing,
}

/// The state of a pass between its steps.
#[derive(Debug)]
pub(super) struct Pass {
    limits: CleaningLimits,
    stage: Stage,
    removal: Removal,
    reader: PassReader,
    map: KeyMap,
    /// Tells whether a record of the log is older than some number of seconds.
    ages: Ages,
    lag_seconds: u64,
    /// The first read has covered the records before this one.
    mapped_end: u64,
    /// The second read has found the records before this one trimmed.
    trimmed_end: u64,
    /// The tombstones before this record have been kept for `tombstone_seconds`, and may go. `None`
    /// if none have.
    expired_end: Option<u64>,
    has_kept_tombstone: bool,
    /// Whether to remove the records that mark the ends of transactions. Set if the log has
    /// transactional ids.
    removes_markers: bool,
    pub(super) read_bytes: u64,
    /// Whether the map or the ranges were full, so that another pass has to follow.
    pub(super) is_partial: bool,
    pub(super) has_too_many_holes: bool,
}

/// The first record that no pass has mapped.
pub(super) fn first_new(stream: &Stream) -> u64 {
    stream.cleaned().map_or(0, |cleaned| cleaned.sequence).max(stream.first_sequence)
}

impl Pass {
    /// Starts a pass over the stream `id`. `None` if it lacks the option `keys`, or its last change
    /// is not committed.
    pub(super) fn begin(
        streams: &ReplicaStreams,
        id: Lsn,
        limits: CleaningLimits,
    ) -> Result<Option<Pass>, StreamError> {
        let Some(removal) = Removal::begin(streams, id, limits.ranges_per_operation) else {
            return Ok(None);
        };
        let stream = removal.stream();
        let Some(options) = stream.options().keys else { return Ok(None) };
        let mut ages = streams.retention.ages();
        let mut expired_end = None;
        if let Some(dated) = stream.dated()
            && ages.is_older(&streams.streams, dated.lsn, options.tombstone_seconds)?
        {
            expired_end = Some(dated.sequence);
        }

        let start = first_new(stream);
        let records = usize::try_from(stream.stable_end().saturating_sub(start));
        let random = streams.log.shared().disk.random_id();
        let random = random.map_err(|error| IoFailure::new("generate", "a random key", error))?;
        Ok(Some(Pass {
            limits,
            stage: Stage::Mapping,
            reader: PassReader::new(start..stream.stable_end()),
            removal,
            map: KeyMap::new(random, records.unwrap_or(usize::MAX).min(limits.keys_max).max(1)),
            ages,
            lag_seconds: options.lag_seconds,
            mapped_end: start,
            trimmed_end: 0,
            expired_end,
            has_kept_tombstone: false,
            removes_markers: streams.streams.with_table(StreamTable::transactional_id_count) > 0,
            read_bytes: 0,
            is_partial: false,
            has_too_many_holes: false,
        }))
    }

    pub(super) fn step(&mut self, streams: &ReplicaStreams) -> Result<CleaningStep, StreamError> {
        if self.stage == Stage::Removing {
            return self.removal.step(streams);
        }
        if let Some(step) = self.removal.obstacle(streams) {
            return Ok(step);
        }
        // An error means nothing if the stream has changed during the step.
        self.read_some(streams).or_else(|error| self.removal.obstacle(streams).ok_or(error))
    }

    fn read_some(&mut self, streams: &ReplicaStreams) -> Result<CleaningStep, StreamError> {
        let bytes_max = self.read_bytes + STEP_BYTES;
        let is_mapping = self.stage == Stage::Mapping;
        for _ in 0..self.limits.records_per_step.max(1) {
            match self.reader.next_item(streams, &self.removal)? {
                Item::Record(record) => {
                    self.read_bytes += to_u64(record.record.stored_bytes());
                    if !is_mapping {
                        self.collect(&record)?;
                    } else if !self.map_record(streams, &record)? {
                        return Ok(self.end_mapping());
                    }
                }
                Item::Trimmed(gone) | Item::Lost(gone) if is_mapping => self.mapped_end = gone.end,
                Item::Trimmed(gone) => {
                    self.trimmed_end = gone.end;
                    self.removal.keep_unread(gone);
                }
                Item::Lost(gone) => self.removal.keep_unread(gone),
                Item::Blocked(step) => return Ok(step),
                Item::End if is_mapping => return Ok(self.end_mapping()),
                Item::End => return self.end_collecting(streams),
            }
            if self.read_bytes >= bytes_max {
                break;
            }
        }
        Ok(CleaningStep::Worked)
    }

    /// Enters a record of the first read into the map. Returns false if that read ends before this
    /// record, because it is too young or the map is full.
    fn map_record(
        &mut self,
        streams: &ReplicaStreams,
        record: &StreamRecord,
    ) -> Result<bool, StreamError> {
        if !self.ages.is_older(&streams.streams, record.record.lsn, self.lag_seconds)? {
            return Ok(false);
        }
        if let Some(key) = record.record.envelope().key()
            && !self.map.insert(key, record.sequence)
        {
            self.is_partial = true;
            return Ok(false);
        }
        self.mapped_end = record.sequence + 1;
        Ok(true)
    }

    fn end_mapping(&mut self) -> CleaningStep {
        let stream = self.removal.stream();
        if self.mapped_end == first_new(stream) && self.expired_end.is_none() {
            return CleaningStep::Done { removed_records: 0 };
        }
        self.reader = PassReader::new(stream.first_sequence..self.mapped_end);
        self.stage = Stage::Collecting;
        CleaningStep::Worked
    }

    /// Decides whether a record of the second read is kept or removed.
    fn collect(&mut self, record: &StreamRecord) -> Result<(), StreamError> {
        let sequence = record.sequence;
        let envelope = record.record.envelope();
        let is_newest = sequence + 1 == self.removal.stream().next_sequence;
        let Some(key) = envelope.key() else {
            let is_marker =
                self.removes_markers && matches!(envelope.command(), Some(Command::Trim(0)));
            if is_marker && !is_newest && !self.has_full_ranges() {
                self.removal.remove(record);
            } else {
                self.removal.keep(sequence);
            }
            return Ok(());
        };
        let stream = self.removal.stream();
        let is_superseded = match self.map.visit(key, sequence) {
            Some(last) if last >= sequence => last > sequence,
            None if sequence < first_new(stream) => false,
            _ => return Err(inconsistency("the first read has missed a record")),
        };
        let is_expired =
            envelope.is_tombstone() && self.expired_end.is_some_and(|end| sequence < end);

        if self.has_full_ranges() {
            self.removal.keep(sequence);
        } else if is_superseded || (is_expired && !is_newest) {
            self.removal.remove(record);
        } else {
            // The newest record stays even if it is an expired tombstone. It must not restart the
            // timer, or an idle stream would be due for ever. The pass after the next append
            // restarts it.
            self.has_kept_tombstone |= envelope.is_tombstone() && !is_expired;
            self.removal.keep(sequence);
        }
        Ok(())
    }

    /// Whether the ranges to remove have reached their memory limit (PASS-5).
    fn has_full_ranges(&self) -> bool {
        self.removal.collected_bytes() > to_u64(self.limits.range_bytes_max)
    }

    /// Checks the result of the second read (PASS-2, PASS-4), and sets the progress that the last
    /// operation of the pass stores.
    fn end_collecting(&mut self, streams: &ReplicaStreams) -> Result<CleaningStep, StreamError> {
        if !self.map.has_found_all_from(self.trimmed_end) {
            return Err(inconsistency("the second read has missed the last record of a key"));
        }
        let is_cut_short = self.has_full_ranges();
        // The new holes need the memory.
        self.map = KeyMap::new(0, 0);
        let used_bytes = streams.streams.with_table(StreamTable::hole_bytes);
        if !self.removal.fits(to_u64(self.limits.hole_bytes_max).saturating_sub(used_bytes)) {
            return Err(self.refuse_holes());
        }

        self.stage = Stage::Removing;
        self.is_partial |= is_cut_short;
        if is_cut_short {
            return Ok(CleaningStep::Worked);
        }
        self.removal.cleaned = Some(self.mapped_end);
        // The time of tombstones restarts only if it has run out, or is not running. If each pass
        // restarted it, they would never expire.
        if self.expired_end.is_some() || self.removal.stream().dated().is_none() {
            let dating = if self.has_kept_tombstone { Dating::Set } else { Dating::Clear };
            self.removal.dated = Some(dating);
        }
        Ok(CleaningStep::Worked)
    }

    fn refuse_holes(&mut self) -> StreamError {
        self.has_too_many_holes = true;
        cannot_remove(format!(
            "the holes of this log would exceed {} bytes. Trim or delete streams with many keys, \
             or spread them over several logs. The next attempt is in a day",
            self.limits.hole_bytes_max
        ))
    }
}
