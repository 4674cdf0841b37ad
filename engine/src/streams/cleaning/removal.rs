//! Turns the records that the cleaner or the erasure of a key wants to remove from a stream into
//! `remove` operations. It collects their sequence numbers as ranges, checks the encoded ranges,
//! and then proposes the operations: it hands them to the caller to append, one at a time.
//!
//! Removed sequence numbers become holes of the stream. The revision of a stream is an LSN that
//! rises with each removal by key, and when its option `keys` changes.
//!
//! Invariants
//!  REMOVAL-1. Nothing is proposed unless the encoded ranges leave exactly the records that were
//!     kept. Test: `wrong_ranges_are_never_proposed`.
//!  REMOVAL-2. Ranges ascend, and an operation is proposed only after the previous one is
//!     committed. So no value outlives its tombstone.
//!     Tests: `each_remove_waits_for_the_one_before`, `a_remove_that_is_taken_back_ends_the_pass`.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::{CleaningStep, inconsistency};
use crate::Lsn;
use crate::format::bytes::to_u64;
use crate::format::holes::{Holes, HolesBuilder};
use crate::streams::batch::StreamRecord;
use crate::streams::error::StreamError;
use crate::streams::operation::Operation;
use crate::streams::operation::remove::{Dating, Remove};
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::retention::expiry::proposal::{Expected, Proposal};
use crate::streams::table::Stream;

/// A hash of a set of sequence numbers, whatever the ranges in which they were added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Fingerprint(u64);

impl Fingerprint {
    fn of(set: &Holes) -> Fingerprint {
        let mut sum = Fingerprint::default();
        for range in set.ranges_from(0) {
            sum.include(Fingerprint::of_range(&range));
        }
        sum
    }

    /// The sum for `a..b` and `b..c` equals the value for `a..c`, because `mix(b)` cancels out.
    fn of_range(range: &Range<u64>) -> Fingerprint {
        Fingerprint(mix(range.end).wrapping_sub(mix(range.start)))
    }

    /// The fingerprint of the numbers in `range` that are in no hole.
    fn without(holes: &Holes, range: &Range<u64>) -> Fingerprint {
        let removed = Fingerprint::of(&holes.within(range));
        Fingerprint(Fingerprint::of_range(range).0.wrapping_sub(removed.0))
    }

    fn include(&mut self, other: Fingerprint) {
        self.0 = self.0.wrapping_add(other.0);
    }
}

/// The finalizer of SplitMix64, which is a bijection.
fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Collecting,
    Checking,
    Proposing,
}

/// The removal of records from one stream. The caller first reports each sequence number outside of
/// the holes, in ascending order from the first one on, and then takes steps.
#[derive(Debug)]
pub(in crate::streams) struct Removal {
    stream: Stream,
    /// What must not change while the removal runs: the leader, the stream and its revision.
    expected: Expected,
    ranges_per_operation: usize,
    stage: Stage,
    /// The sequence numbers before this one were reported.
    reported_end: u64,
    first_kept: Option<u64>,
    /// The fingerprint of the kept records plus the ranges that were checked. In the end it must
    /// equal that of all reported records (REMOVAL-1).
    accounted: Fingerprint,
    collected: HolesBuilder,
    /// The sequence numbers to remove, once collecting has ended.
    ranges: Holes,
    /// The total length of the records to remove.
    bytes: u64,
    /// Where the next operation to check or to propose begins.
    cursor: u64,
    /// The fingerprint of each operation that was checked, but not proposed yet.
    checked: VecDeque<Fingerprint>,
    /// The operation that is not known to be committed.
    proposal: Option<Arc<Proposal>>,
    /// The last operation of a pass carries these two, as `Remove::cleaned` and `Remove::dated`.
    pub(super) cleaned: Option<u64>,
    pub(super) dated: Option<Dating>,
}

impl Removal {
    /// `None` if the stream or its revision is not committed.
    pub(super) fn begin(
        streams: &ReplicaStreams,
        id: Lsn,
        ranges_per_operation: usize,
    ) -> Option<Removal> {
        let (stream, expected) = streams.retention.observe(id)?;
        Some(Removal {
            reported_end: stream.first_sequence,
            stream,
            expected,
            ranges_per_operation: ranges_per_operation.max(1),
            stage: Stage::Collecting,
            first_kept: None,
            accounted: Fingerprint::default(),
            collected: HolesBuilder::default(),
            ranges: Holes::default(),
            bytes: 0,
            cursor: 0,
            checked: VecDeque::new(),
            proposal: None,
            cleaned: None,
            dated: None,
        })
    }

    /// Like [`Removal::begin`], for the erasure of a key. It works while expiry is paused, and
    /// cancels passes over the stream until it is dropped.
    pub(in crate::streams) fn for_erasure(
        streams: &ReplicaStreams,
        name: &str,
    ) -> Result<Option<Removal>, StreamError> {
        let live = streams.streams.lock();
        live.table.check_no_lost_operations()?;
        let id = live.table.find(name)?.id;
        drop(live);
        let Some(mut removal) = Removal::begin(streams, id, usize::MAX) else { return Ok(None) };
        removal.expected.begin_erasure(&mut streams.retention.expiry.lock());
        Ok(Some(removal))
    }

    /// The committed state of the stream when the removal began.
    pub(in crate::streams) fn stream(&self) -> &Stream {
        &self.stream
    }

    pub(super) fn expected(&self) -> &Expected {
        &self.expected
    }

    /// Reports that the record with this sequence number stays.
    pub(in crate::streams) fn keep(&mut self, sequence: u64) {
        self.reported_end = sequence + 1;
        self.first_kept.get_or_insert(sequence);
        self.accounted.include(Fingerprint::of_range(&(sequence..self.reported_end)));
    }

    /// Leaves these sequence numbers as they are. They may include holes.
    pub(in crate::streams) fn keep_unread(&mut self, sequences: Range<u64>) {
        let holes = self.stream.holes();
        if !holes.covers(&sequences) {
            self.reported_end = sequences.end;
            self.first_kept.get_or_insert(holes.next_kept(sequences.start));
            self.accounted.include(Fingerprint::without(holes, &sequences));
        }
    }

    /// Reports that this record is to be removed.
    pub(in crate::streams) fn remove(&mut self, record: &StreamRecord) {
        self.reported_end = record.sequence + 1;
        self.collected.push(record.sequence..self.reported_end);
        self.bytes += to_u64(record.record.stored_bytes());
    }

    /// The encoded length of the ranges that are being collected.
    pub(super) fn collected_bytes(&self) -> u64 {
        self.collected.encoded_bytes()
    }

    /// Ends the reports. Returns whether the holes of the stream grow by at most `available_bytes`.
    pub(super) fn fits(&mut self, available_bytes: u64) -> bool {
        self.end_collecting();
        let holes = self.stream.holes();
        self.ranges.encoded_bytes() <= available_bytes
            || holes.union(&self.ranges).encoded_bytes() <= holes.encoded_bytes() + available_bytes
    }

    /// Checks or proposes one operation.
    pub(in crate::streams) fn step(
        &mut self,
        streams: &ReplicaStreams,
    ) -> Result<CleaningStep, StreamError> {
        self.end_collecting();
        if let Some(step) = self.obstacle(streams) {
            return Ok(step);
        }
        if self.stage == Stage::Checking {
            self.check_next(streams)?;
            return Ok(CleaningStep::Worked);
        }
        let Some(fingerprint) = self.checked.pop_front() else {
            return Ok(CleaningStep::Done { removed_records: self.ranges.count() });
        };

        let mut remove = self.next_operation(streams);
        if self.checked.is_empty() {
            remove.first_lsn = self.first_kept_lsn(streams);
            remove.cleaned = self.cleaned;
            remove.dated = self.dated;
        }
        if Fingerprint::of(&remove.ranges) != fingerprint {
            return Err(inconsistency("the ranges have changed since their check"));
        }
        let proposal = self.proposal.insert(self.expected.propose(Operation::Remove(remove)));
        Ok(CleaningStep::Submit(proposal.due()))
    }

    /// What the caller must do before the removal goes on: submit the last proposal, wait for its
    /// commit, or give up. `None` if the stream is as expected, and all proposals are committed.
    pub(super) fn obstacle(&mut self, streams: &ReplicaStreams) -> Option<CleaningStep> {
        let mut live = streams.streams.lock();
        // If this replica still leads afterwards, the committed records are its own.
        let committed_lsn = streams.committed_lsn();
        let leads = streams.confirm_leadership(&mut live);
        let receipt = self.proposal.as_ref().and_then(|proposal| proposal.receipt());
        if let Some(receipt) = receipt {
            if receipt.refusals != live.refusals() {
                return Some(CleaningStep::Cancelled);
            }
            self.expected.revision = receipt.lsn;
        }
        if !leads || !self.expected.holds(&live, &streams.retention.expiry.lock()) {
            return Some(CleaningStep::Cancelled);
        }
        match receipt {
            None => self.proposal.as_ref().map(|proposal| CleaningStep::Submit(proposal.due())),
            Some(receipt) if receipt.lsn >= committed_lsn => Some(CleaningStep::AwaitCommit),
            Some(_) => {
                self.proposal = None;
                None
            }
        }
    }

    fn end_collecting(&mut self) {
        if self.stage == Stage::Collecting {
            self.ranges = std::mem::take(&mut self.collected).finish();
            self.stage = Stage::Checking;
        }
    }

    /// Accounts for one operation as replicas will decode it. After the last one, checks REMOVAL-1.
    fn check_next(&mut self, streams: &ReplicaStreams) -> Result<(), StreamError> {
        let encoded = serde_json::to_vec(&self.next_operation(streams));
        let decoded = encoded.and_then(|bytes| serde_json::from_slice::<Remove>(&bytes));
        let decoded = decoded.map_err(|_| inconsistency("the ranges cannot be decoded"))?;
        let fingerprint = Fingerprint::of(&decoded.ranges);
        self.accounted.include(fingerprint);
        self.checked.push_back(fingerprint);
        if !decoded.ranges.is_empty() && self.cursor < self.ranges.span().end {
            return Ok(());
        }

        let reported = self.stream.first_sequence..self.reported_end;
        if self.accounted != Fingerprint::without(self.stream.holes(), &reported) {
            return Err(inconsistency("the ranges do not leave exactly the records to keep"));
        }
        self.cursor = 0;
        self.stage = Stage::Proposing;
        Ok(())
    }

    /// The ranges from the cursor on that fit into one operation, with their share of the bytes.
    fn next_operation(&mut self, streams: &ReplicaStreams) -> Remove {
        let bytes_max = streams.log.shared().config.record_bytes_max;
        let empty = Remove::new(&self.stream.name, self.stream.id);
        let mut remove = empty.with_ranges(&self.ranges, self.cursor, bytes_max);
        let ranges = remove.ranges.ranges_from(0).take(self.ranges_per_operation).collect();
        remove.ranges = ranges;
        let end = remove.ranges.span().end;
        remove.bytes = self.bytes_before(end).saturating_sub(self.bytes_before(self.cursor));
        self.cursor = end;
        remove
    }

    /// Estimates the length of the removed records before `sequence`, as if all were equally long.
    fn bytes_before(&self, sequence: u64) -> u64 {
        let records = u128::from(self.ranges.count_in(&(0..sequence)));
        let bytes = u128::from(self.bytes) * records / u128::from(self.ranges.count().max(1));
        u64::try_from(bytes).unwrap_or(self.bytes)
    }

    /// The start of the batch with the first kept record. `None` if the lookup fails, which only
    /// keeps old segments for longer.
    fn first_kept_lsn(&self, streams: &ReplicaStreams) -> Option<Lsn> {
        let stream = &self.stream;
        let sequence = stream.holes().next_kept(self.first_kept.unwrap_or(self.reported_end));
        // The log drops what lies before the result, so the index alone must not decide.
        let record_lsn = streams.streams.lsn_of_record(stream, sequence).ok()??;
        Some(streams.streams.batch_lsn_of(stream, sequence).ok()?.min(record_lsn))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use crate::disk::sim::SimDisk;
    use crate::streams::{StreamLog, StreamSettings};

    /// REMOVAL-1.
    #[test]
    fn wrong_ranges_are_never_proposed() {
        let config = Config::with_segment_bytes(1 << 20);
        let log = StreamLog::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
        log.create("a", StreamSettings::default()).unwrap();
        log.append("a", &["x"; 4]).unwrap();
        let streams = log.replica_streams();
        for steps_before_flip in 0..2 {
            for range in [1..2, 0..2, 1..3, 2..3, 0..0] {
                let mut removal = Removal::for_erasure(streams, "a").unwrap().unwrap();
                removal.keep(0);
                removal.remove(&log.read("a", 1).unwrap().next().unwrap().unwrap());
                removal.keep_unread(2..4);
                removal.end_collecting();
                for _ in 0..steps_before_flip {
                    removal.step(streams).unwrap();
                }
                removal.ranges = std::iter::once(range.clone()).collect();
                assert_eq!(removal.step(streams).is_ok(), range == (1..2), "{range:?}");
            }
        }
    }
}
