//! The set of records that are alive at one LSN. Compaction keeps these, and removes the other
//! records of streams.
//!
//! `LivingStreams` builds the set from a checkpoint, and `compacted` applies it to batches. A
//! branch is a stream that inherits records from another one, its source, and keeps them alive.
//! Holes are the sequence numbers of a stream whose records were removed by key or aborted.
//!
//! Bounds: 32 bytes for each stream, and 24 more for each source of a branch. Holes stay packed.

use std::ops::Range;

use super::holes::Holes;
use crate::Lsn;

/// Consecutive records that were appended to one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LiveRange {
    /// The id of the stream.
    pub stream_id: Lsn,
    /// The sequence number of the first record.
    pub first_sequence: u64,
    /// The sequence number after the last record.
    pub end_sequence: u64,
}

/// The own records of a stream that has holes: those from `first_sequence` on, outside the holes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SparseRange {
    /// The id of the stream.
    pub stream_id: Lsn,
    /// The sequence number of the first record.
    pub first_sequence: u64,
    /// The holes of the stream.
    pub holes: Holes,
}

impl SparseRange {
    fn next_alive(&self, sequence: u64) -> u64 {
        self.holes.next_kept(sequence.max(self.first_sequence))
    }

    /// The start of the first hole from `sequence` on, or `u64::MAX` if there is none. `None` if
    /// `sequence` is before the range.
    fn end_from(&self, sequence: u64) -> Option<u64> {
        let end = self.holes.ranges_from(sequence).next().map_or(u64::MAX, |hole| hole.start);
        (self.first_sequence <= sequence).then_some(end)
    }
}

/// The streams that exist at an LSN, and the records that they have: as their own, or through
/// branches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LivingRecords {
    horizon_lsn: Lsn,
    /// In ascending order.
    stream_ids: Vec<Lsn>,
    /// In ascending order. No two overlap.
    ranges: Vec<LiveRange>,
    /// In the order of their streams. They overlap `ranges` where a branch inherits records.
    sparse_ranges: Vec<SparseRange>,
}

impl LivingRecords {
    /// Builds the set. The ranges may overlap, and need not be sorted.
    pub fn new(
        horizon_lsn: Lsn,
        mut stream_ids: Vec<Lsn>,
        mut ranges: Vec<LiveRange>,
    ) -> LivingRecords {
        stream_ids.sort_unstable();
        ranges.retain(|range| range.first_sequence < range.end_sequence);
        ranges.sort_unstable();
        ranges.dedup_by(|next, earlier| {
            let continues =
                next.stream_id == earlier.stream_id && next.first_sequence <= earlier.end_sequence;
            if continues {
                earlier.end_sequence = earlier.end_sequence.max(next.end_sequence);
            }
            continues
        });
        LivingRecords { horizon_lsn, stream_ids, ranges, sparse_ranges: Vec::new() }
    }

    /// Adds the records of all streams with holes.
    pub fn with_sparse(self, mut sparse_ranges: Vec<SparseRange>) -> LivingRecords {
        sparse_ranges.sort_unstable_by_key(|range| range.stream_id);
        LivingRecords { sparse_ranges, ..self }
    }

    /// The set describes the records below this LSN. It says nothing about later ones.
    #[must_use]
    pub fn horizon_lsn(&self) -> Lsn {
        self.horizon_lsn
    }

    /// Whether the record at this LSN has created a stream that still exists.
    #[must_use]
    pub fn has_stream(&self, stream_id: Lsn) -> bool {
        self.stream_ids.binary_search(&stream_id).is_ok()
    }

    /// Whether any of these records of a stream is alive.
    #[must_use]
    pub fn has_any(&self, stream_id: Lsn, sequences: Range<u64>) -> bool {
        self.range_from(stream_id, sequences.start)
            .is_some_and(|range| range.first_sequence < sequences.end)
            || self
                .sparse_range(stream_id)
                .is_some_and(|range| range.next_alive(sequences.start) < sequences.end)
    }

    /// Whether all of these records are alive.
    pub(crate) fn has_all(&self, records: LiveRange) -> bool {
        let sparse = self.sparse_range(records.stream_id);
        let mut sequence = records.first_sequence;
        while sequence < records.end_sequence {
            let range = self.range_from(records.stream_id, sequence);
            let end = match range.filter(|range| range.first_sequence <= sequence) {
                Some(range) => Some(range.end_sequence),
                None => sparse.and_then(|sparse| sparse.end_from(sequence)),
            };
            let Some(end) = end.filter(|end| *end > sequence) else { return false };
            sequence = end;
        }
        true
    }

    fn sparse_range(&self, stream_id: Lsn) -> Option<&SparseRange> {
        let index = self.sparse_ranges.binary_search_by_key(&stream_id, |range| range.stream_id);
        self.sparse_ranges.get(index.ok()?)
    }

    /// The first range of a stream that ends after `sequence`.
    fn range_from(&self, stream_id: Lsn, sequence: u64) -> Option<&LiveRange> {
        let index = self.ranges.partition_point(|range| {
            (range.stream_id, range.end_sequence) <= (stream_id, sequence)
        });
        self.ranges.get(index).filter(|range| range.stream_id == stream_id)
    }

    /// Whether a record of a stream is alive.
    #[must_use]
    pub fn has_record(&self, stream_id: Lsn, sequence: u64) -> bool {
        self.has_any(stream_id, sequence..sequence.saturating_add(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_in_a_hole_is_alive_only_through_a_branch() {
        let stream_id = Lsn::FIRST;
        let range =
            |first_sequence, end_sequence| LiveRange { stream_id, first_sequence, end_sequence };
        let holes = Holes::from_iter([4..7, 9..10, 12..14]);
        let live = LivingRecords::new(Lsn::MAX, Vec::new(), vec![range(1, 5), range(9, 10)])
            .with_sparse(vec![SparseRange { stream_id, first_sequence: 3, holes }]);
        let is_alive = |sequence: u64| ![0, 5, 6, 12, 13].contains(&sequence);
        for end in 0..16 {
            for start in 0..end {
                assert_eq!(live.has_any(stream_id, start..end), (start..end).any(is_alive));
                assert_eq!(live.has_all(range(start, end)), (start..end).all(is_alive));
            }
        }
    }

    #[test]
    fn ranges_are_joined_within_a_stream_only() {
        let range = |id, first_sequence, end_sequence| LiveRange {
            stream_id: Lsn::new(id),
            first_sequence,
            end_sequence,
        };
        let ranges =
            vec![range(2, 0, 1), range(1, 7, 9), range(1, 2, 5), range(1, 3, 4), range(1, 6, 6)];
        let live = LivingRecords::new(Lsn::new(50), vec![Lsn::new(2)], ranges);
        let alive = |id| -> Vec<u64> {
            (0..12).filter(|sequence| live.has_record(Lsn::new(id), *sequence)).collect()
        };
        assert_eq!(alive(1), [2, 3, 4, 7, 8]);
        assert_eq!(alive(2), [0]);
        assert_eq!(alive(3), [0_u64; 0]);
        assert!(live.has_any(Lsn::new(1), 5..8) && !live.has_any(Lsn::new(1), 5..7));
        assert!(live.has_stream(Lsn::new(2)) && !live.has_stream(Lsn::new(1)));
    }
}
