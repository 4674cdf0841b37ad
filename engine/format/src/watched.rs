//! Picks a sample of a segment's live records, so that compaction can tell without reading the
//! segment whether more of it has died. A record dies when it is deleted, trimmed, expired or
//! removed by key. The picked records are "watched": each round looks them up in its checkpoint.
//!
//! Layout: FORMAT.md, "Surveyed segments". Performs no I/O.
//!
//! The records form *ranges*: consecutive records of one stream, or the creation of a stream. If a
//! segment has few ranges, all are watched. Otherwise a sample is, in which the chance of a range
//! grows with its bytes. So the more bytes die, the less likely it is that the sample misses them.
//!
//! Invariants
//!  WATCHED-1. A death is reported only if a record of the segment has died.
//!      Test: `with_few_streams_exactly_the_deaths_in_the_segment_are_noticed`.
//!
//! Bounds: the result has 3 to 30 bytes for each watched range. The choice needs about 100 bytes
//! for each stream of the segment, and for `ENDED_RANGES_MAX` ranges.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::bytes::{put_varint, take_varint};
use super::layout::{Decoder, Layout, Malformed, Sink, put};
use super::living::{LiveRange, LivingRecords};
use crate::Lsn;

/// A sample of this size misses the death of a tenth of the bytes about once in 850 times.
const SAMPLE_RANGES_MAX: usize = 64;
/// When this many ranges have ended, they are reduced to a sample. That bounds the memory, because
/// each hole of a stream ends a range.
const ENDED_RANGES_MAX: usize = 4096;

/// The watched ranges of one segment. They stay encoded, because a log has many segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchedRecords {
    encoded: Box<[u8]>,
}

impl WatchedRecords {
    /// Whether no watched record has died. False if the ranges cannot be decoded.
    pub fn are_alive(&self, live: &LivingRecords) -> bool {
        self.all(|range| {
            if range.is_creation() { live.has_stream(range.stream_id) } else { live.has_all(range) }
        })
    }

    /// Whether records are watched, and `is_dead` holds for each of their ranges. False if the
    /// creation of a stream is watched, or the ranges cannot be decoded.
    pub fn are_dead(&self, is_dead: impl Fn(LiveRange) -> bool) -> bool {
        !self.encoded.is_empty() && self.all(|range| !range.is_creation() && is_dead(range))
    }

    fn all(&self, holds: impl Fn(LiveRange) -> bool) -> bool {
        let mut decoder = Decoder::new(&self.encoded);
        let mut previous_id = Lsn::NONE;
        while decoder.left() > 0 {
            let Some(range) = take_range(&mut decoder, previous_id) else { return false };
            if !holds(range) {
                return false;
            }
            previous_id = range.stream_id;
        }
        true
    }
}

impl LiveRange {
    /// An empty range stands for the creation of its stream.
    fn is_creation(self) -> bool {
        self.first_sequence == self.end_sequence
    }
}

impl Layout for WatchedRecords {
    const BYTES_MIN: usize = size_of::<u16>();

    fn put(value: &WatchedRecords, out: &mut impl Sink) {
        let length = u16::try_from(value.encoded.len()).expect("the number of ranges is limited");
        put(&length, out);
        out.put_slice(&value.encoded);
    }

    fn take(from: &mut Decoder<'_>) -> Result<WatchedRecords, Malformed> {
        let length: u16 = from.take()?;
        Ok(WatchedRecords { encoded: Box::from(from.bytes(usize::from(length))?) })
    }
}

/// Collects the live records of a segment, in the order of the log, and picks the ranges to watch.
#[derive(Debug, Default)]
pub struct RecordSampler {
    /// The ranges that no later record can extend.
    ended: Vec<Candidate>,
    /// For each stream, the candidate that has its newest record.
    newest: BTreeMap<Lsn, Candidate>,
}

#[derive(Debug)]
struct Candidate {
    /// An empty range stands for the creation of the stream.
    range: LiveRange,
    bytes: u64,
}

impl RecordSampler {
    pub(super) fn add_creation(&mut self, stream_id: Lsn, bytes: u64) {
        let range = LiveRange { stream_id, first_sequence: 0, end_sequence: 0 };
        self.ended.push(Candidate { range, bytes });
    }

    pub(super) fn add_record(&mut self, stream_id: Lsn, sequence: u64, bytes: u64) {
        let end_sequence = sequence.saturating_add(1);
        self.add_range(LiveRange { stream_id, first_sequence: sequence, end_sequence }, bytes);
    }

    pub(super) fn add_range(&mut self, range: LiveRange, bytes: u64) {
        if let Some(candidate) = self.newest.get_mut(&range.stream_id)
            && candidate.range.end_sequence == range.first_sequence
        {
            candidate.range.end_sequence = range.end_sequence;
            candidate.bytes += bytes;
            return;
        }
        self.ended.extend(self.newest.insert(range.stream_id, Candidate { range, bytes }));
        if self.ended.len() >= ENDED_RANGES_MAX {
            reduce_to_sample(&mut self.ended);
        }
    }

    /// Chooses the ranges to watch.
    pub fn finish(self) -> WatchedRecords {
        let mut candidates = self.ended;
        candidates.extend(self.newest.into_values());
        reduce_to_sample(&mut candidates);
        candidates.sort_unstable_by_key(|candidate| candidate.range);

        let mut encoded = Vec::new();
        let mut previous_id = Lsn::NONE;
        for Candidate { range, .. } in candidates {
            put_varint(range.stream_id.get() - previous_id.get(), &mut encoded);
            put_varint(range.first_sequence, &mut encoded);
            put_varint(range.end_sequence - range.first_sequence, &mut encoded);
            previous_id = range.stream_id;
        }
        WatchedRecords { encoded: encoded.into_boxed_slice() }
    }
}

impl Candidate {
    /// The ranges with the highest priority are watched. It is the bytes, divided by a uniform
    /// number (priority sampling). That number is a hash, so that the choice is repeatable, but
    /// follows no pattern in the ids of the streams.
    fn priority(&self) -> u128 {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.range.stream_id.get().to_le_bytes());
        hasher.update(&self.range.end_sequence.to_le_bytes());
        let mut uniform = [0_u8; 8];
        hasher.finalize_xof().fill(&mut uniform);
        (u128::from(self.bytes) << 64) / u128::from(u64::from_le_bytes(uniform).max(1))
    }
}

fn reduce_to_sample(candidates: &mut Vec<Candidate>) {
    candidates.sort_by_cached_key(|candidate| Reverse(candidate.priority()));
    candidates.truncate(SAMPLE_RANGES_MAX);
}

fn take_range(decoder: &mut Decoder<'_>, previous_id: Lsn) -> Option<LiveRange> {
    let stream_id = Lsn::new(previous_id.get().checked_add(take_varint(decoder)?)?);
    let first_sequence = take_varint(decoder)?;
    let end_sequence = first_sequence.checked_add(take_varint(decoder)?)?;
    Some(LiveRange { stream_id, first_sequence, end_sequence })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(id: u64, first_sequence: u64, end_sequence: u64) -> LiveRange {
        LiveRange { stream_id: Lsn::new(id), first_sequence, end_sequence }
    }

    #[test]
    fn holes_do_not_grow_the_sampler() {
        let mut sampler = RecordSampler::default();
        for sequence in (0..20_000).step_by(2) {
            sampler.add_record(Lsn::FIRST, sequence, 10);
        }
        assert!(sampler.ended.len() < ENDED_RANGES_MAX);
        let later = LivingRecords::new(Lsn::MAX, Vec::new(), vec![range(1, 8000, 20_000)]);
        assert!(!sampler.finish().are_alive(&later));
    }

    /// WATCHED-1.
    #[test]
    fn with_few_streams_exactly_the_deaths_in_the_segment_are_noticed() {
        let mut sampler = RecordSampler::default();
        sampler.add_creation(Lsn::new(900), 50);
        for sequence in [200, 201, 205, 206] {
            sampler.add_record(Lsn::new(3), sequence, 10);
        }
        let watched = sampler.finish();
        let are_alive = |created_id: u64, ranges: &[LiveRange]| {
            let stream_ids = vec![Lsn::new(created_id)];
            watched.are_alive(&LivingRecords::new(Lsn::MAX, stream_ids, ranges.to_vec()))
        };
        assert!(are_alive(900, &[range(3, 0, u64::MAX)]));
        assert!(are_alive(900, &[range(3, 200, 202), range(3, 205, 207)]));
        assert!(!are_alive(900, &[range(3, 201, u64::MAX)]), "a trim");
        assert!(!are_alive(900, &[range(3, 0, 206)]), "a branch keeps only the start");
        assert!(!are_alive(900, &[range(4, 0, u64::MAX)]), "a deletion");
        assert!(!are_alive(901, &[range(3, 0, u64::MAX)]), "the deletion of an empty stream");
    }

    #[test]
    fn a_sample_notices_one_large_stream_and_many_small_ones() {
        let mut sampler = RecordSampler::default();
        for id in 1..=1000 {
            sampler.add_record(Lsn::new(id), 0, if id == 1000 { 10_000 } else { 100 });
        }
        let watched = sampler.finish();
        assert!(watched.encoded.len() <= 4 * SAMPLE_RANGES_MAX);
        let are_alive = |lives: &dyn Fn(u64) -> bool| {
            let ranges = (1..=1000).filter(|id| lives(*id)).map(|id| range(id, 0, 1)).collect();
            watched.are_alive(&LivingRecords::new(Lsn::MAX, Vec::new(), ranges))
        };
        assert!(are_alive(&|_| true));
        assert!(!are_alive(&|id| id != 1000));
        for fifth in 0..5_u64 {
            assert!(!are_alive(&|id| id % 5 != fifth));
            assert!(!are_alive(&|id| id / 200 != fifth));
        }
    }
}
