//! Running totals over the segments of a log, and the segments that wait for packing.
//!
//! Retention, statistics and packing ask for these after each append. `list` reports each change of
//! a segment (SEGMENTS-2). The census remembers each segment's share of the totals, and replaces
//! that share when the segment is counted again.
//!
//! Bounds: one [`Share`] for each segment.

use std::collections::{BTreeMap, BTreeSet};

use super::Segment;
use crate::format::parity::Layout;

/// Sums over all segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) segments: u64,
    /// The uncompressed length.
    pub(crate) bytes: u64,
    /// See [`Segment::unused_bytes`].
    pub(crate) unused_bytes: u64,
    /// The number of compacted segments.
    pub(crate) compacted: u64,
    /// The number of packed segments.
    pub(crate) packed: u64,
    /// The length of the packed files.
    pub(crate) packed_file_bytes: u64,
    /// The uncompressed length of the packed segments.
    pub(crate) packed_plain_bytes: u64,
    /// By how much the files of the compacted segments are shorter than their uncompressed length.
    pub(crate) compacted_saved_bytes: u64,
    /// See [`Segment::parity_file_bytes`].
    pub(crate) parity_bytes: u64,
}

/// The totals, and the numbers of the segments that are still *plain*: not packed.
#[derive(Debug, Default)]
pub(super) struct Census {
    pub(super) totals: Totals,
    /// The sealed plain segments that are not known to compress poorly.
    pub(super) plain: BTreeSet<u64>,
    /// Their length.
    plain_bytes: u64,
    /// The sealed segments that are compacted but not packed.
    pub(super) plain_compacted: BTreeSet<u64>,
    shares: BTreeMap<u64, Share>,
}

/// What one segment has added to the totals.
#[derive(Debug)]
struct Share {
    bytes: u64,
    unused_bytes: u64,
    packed_bytes: Option<u64>,
    is_compacted: bool,
    compacted_saved_bytes: u64,
    parity_bytes: u64,
}

impl Census {
    /// Counts a segment as it is now, in place of any earlier count for its number.
    pub(super) fn count(&mut self, segment: &Segment) {
        let number = segment.number();
        self.forget(number);
        let share = Share {
            bytes: segment.header.segment_bytes,
            unused_bytes: segment.unused_bytes(),
            packed_bytes: segment.packed_bytes(),
            is_compacted: segment.extent().is_compacted(),
            compacted_saved_bytes: segment.compacted_saved_bytes(),
            parity_bytes: segment.parity_file_bytes(),
        };
        self.totals.parity_bytes += share.parity_bytes;
        self.totals.compacted_saved_bytes += share.compacted_saved_bytes;
        self.totals.segments += 1;
        self.totals.compacted += u64::from(share.is_compacted);
        self.totals.bytes += share.bytes;
        self.totals.unused_bytes += share.unused_bytes;
        if let Some(packed_bytes) = share.packed_bytes {
            self.totals.packed += 1;
            self.totals.packed_file_bytes += packed_bytes;
            self.totals.packed_plain_bytes += share.bytes;
        } else if segment.is_sealed() {
            if !segment.stays_plain() {
                self.plain.insert(number);
                self.plain_bytes += share.bytes;
            }
            if segment.extent().is_compacted() {
                self.plain_compacted.insert(number);
            }
        }
        self.shares.insert(number, share);
    }

    pub(super) fn forget(&mut self, number: u64) {
        let Some(share) = self.shares.remove(&number) else { return };
        self.totals.compacted_saved_bytes -= share.compacted_saved_bytes;
        self.totals.parity_bytes -= share.parity_bytes;
        self.totals.segments -= 1;
        self.totals.compacted -= u64::from(share.is_compacted);
        self.totals.bytes -= share.bytes;
        self.totals.unused_bytes -= share.unused_bytes;
        if let Some(packed_bytes) = share.packed_bytes {
            self.totals.packed -= 1;
            self.totals.packed_file_bytes -= packed_bytes;
            self.totals.packed_plain_bytes -= share.bytes;
        }
        if self.plain.remove(&number) {
            self.plain_bytes -= share.bytes;
        }
        self.plain_compacted.remove(&number);
    }

    /// The length of the plain segments below number `end`. Only the later ones are visited.
    pub(super) fn plain_bytes_before(&self, end: u64) -> u64 {
        let later = self.plain.range(end..).map(|number| self.shares[number].bytes);
        self.plain_bytes - later.sum::<u64>()
    }
}

impl Segment {
    /// The length of the parity file that the segment has or gets, if the log writes parity.
    pub(crate) fn parity_file_bytes(&self) -> u64 {
        match self.packed_bytes() {
            Some(_) => 0,
            None => Layout::of(self.header.segment_bytes).file_bytes(),
        }
    }

    fn compacted_saved_bytes(&self) -> u64 {
        let file_bytes = self.packed_bytes().filter(|_| self.extent().is_compacted());
        file_bytes.map_or(0, |bytes| self.header.segment_bytes.saturating_sub(bytes))
    }

    /// The part of the uncompressed length that holds nothing: the space between the last batch and
    /// the footer, or what compaction has freed. 0 until the segment is sealed.
    ///
    /// Retention subtracts this from the size of the log. In doubt the result is too high, so that
    /// no record is dropped early.
    pub(crate) fn unused_bytes(&self) -> u64 {
        if !self.is_sealed() {
            return 0;
        }
        // After an open, a segment without its digest may still turn out to be compacted.
        let is_unchecked = self.digest().is_none();
        let extent = self.extent();
        let held_bytes = match self.packed_bytes() {
            Some(file_bytes) if extent.is_compacted() || is_unchecked => file_bytes,
            // A compacted segment with a plain file came from another replica. It is about to be
            // packed, so it counts as nearly empty.
            None if extent.is_compacted() => u64::from(self.header.block_bytes),
            _ => self.header.segment_bytes,
        };
        let freed_bytes = self.header.segment_bytes.saturating_sub(held_bytes);
        self.header.data_end().saturating_sub(extent.end_offset).max(freed_bytes)
    }
}

#[cfg(not(shuttle))]
#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::disk::Disk;
    use crate::disk::sim::SimDisk;
    use crate::format::{DigestWriter, SegmentHeader, file_name};
    use crate::segment::{Extent, Index, Segments, Summary, footer};
    use crate::{Epoch, Lsn};

    fn unsealed(number: u64) -> Segment {
        let header = SegmentHeader {
            log_id: 1,
            segment: number,
            base_lsn: Lsn::FIRST,
            epoch: Epoch::new(1),
            time_ms: 0,
            segment_bytes: 1 << 20,
            block_bytes: 4096,
            prev_checksum: 0,
            prev_end_offset: 0,
        };
        let file = SimDisk::new(1).create(&file_name(number), 4096).unwrap();
        let extent = Extent::empty(&header);
        Segment::unsealed(header, file, extent, Index::default())
    }

    #[track_caller]
    fn assert_current(segments: &Segments) {
        let mut fresh = Census::default();
        for segment in segments.all() {
            fresh.count(&segment);
        }
        assert_eq!(segments.totals(), fresh.totals);
        assert_eq!(segments.count_plain_before(u64::MAX), fresh.plain.len());
        assert_eq!(segments.plain_bytes_before(u64::MAX), fresh.plain_bytes);
        assert!(segments.plain_in(0..u64::MAX).map(|one| one.number()).eq(fresh.plain));
        assert_eq!(segments.plain_compacted().len(), fresh.plain_compacted.len());
    }

    #[test]
    fn the_census_follows_each_change() {
        let segments = Segments::default();
        (1..=6).for_each(|number| segments.add(unsealed(number)));
        let all = segments.all();
        for segment in &all {
            let (_, trailer) = footer(&segment.header, &segment.extent(), &Index::default());
            segments.handle_sealed(segment, trailer);
            assert_current(&segments);
            segments.handle_protected(segment, DigestWriter::new().finish(), true);
            assert_current(&segments);
        }
        segments.handle_new_file(&all[0], 8192);
        segments.exclude_from_packing(&all[1]);
        let extent = Extent { horizon_lsn: Lsn::FIRST, ..all[2].extent() };
        let trailer = all[2].table_entry().unwrap().trailer;
        segments.handle_summary(&all[2], Summary { trailer, extent });
        segments.handle_new_file(&all[3], 8192);
        segments.replace(&all[3], all[3].table_entry().unwrap());
        assert_current(&segments);
        assert_eq!(segments.count_plain_before(6), 3);

        segments.remove_first();
        segments.handle_truncated(vec![unsealed(5)]);
        // Segments that have left the table no longer count.
        segments.handle_new_file(&all[0], 4096);
        segments.handle_new_file(&all[4], 4096);
        assert_current(&segments);
        assert_eq!((segments.bytes(), segments.totals().packed), (4 << 20, 0));
    }

    #[test]
    fn a_search_visits_few_segments() {
        let segments = Segments::default();
        (1..=100).for_each(|number| segments.add(unsealed(number)));
        for wanted in 1..=101 {
            let visits = Cell::new(0);
            let found = segments.first_after(|segment| {
                visits.set(visits.get() + 1);
                segment.number() < wanted
            });
            assert_eq!(found.map(|found| found.number()), (wanted <= 100).then_some(wanted));
            assert!(visits.get() <= 7);
        }
    }
}
