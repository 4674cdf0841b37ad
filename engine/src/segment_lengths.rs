//! The lengths that a log gives to its segments.
//!
//! A log starts with a short segment, so that a log with few records takes little disk space. Each
//! following segment is twice as long, up to [`Config::segment_bytes`]. The length depends only on
//! the number of the segment, so a follower prepares the file that its leader is going to need.
//! A log without replicas chooses among these lengths once it is trimmed; see
//! `log::segment_pool::working_set`.
//!
//! The format does not rely on this rule: each segment states its own length. A segment is longer
//! than planned if its first batch needs that, and may be shorter on a nearly full disk. It may
//! also have been written with other settings.

use crate::config::{Config, DEFAULT_SEGMENT_BYTES};
use crate::format::segment::data_end;
use crate::format::segment_bytes_are_possible;

/// The first segment is shorter than a full one by at most this many halvings: 1 MiB by default.
const HALVINGS_MAX: u32 = 6;

/// The planned lengths of the segments of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentLengths {
    full_bytes: u64,
    /// The number of segments that are shorter than `full_bytes`.
    short_segments: u32,
}

impl Config {
    /// Whether, once the log is trimmed, the lengths of its segments adapt to the bytes that it has
    /// recently needed (its working set).
    pub(crate) fn follows_working_set(&self) -> bool {
        !self.is_replica && SegmentLengths::of(self).is_short(1)
    }
}

impl SegmentLengths {
    /// The lengths in a log with these settings.
    #[must_use]
    pub fn of(config: &Config) -> SegmentLengths {
        let has_default_length = config.segment_bytes == DEFAULT_SEGMENT_BYTES;
        let starts_small = config.starts_small.unwrap_or(has_default_length);

        let mut lengths = SegmentLengths::constant(config.segment_bytes);
        while starts_small
            && lengths.short_segments < HALVINGS_MAX
            && segment_bytes_are_possible(lengths.bytes(1) / 2, config.block_bytes)
        {
            lengths.short_segments += 1;
        }
        lengths
    }

    /// The lengths in a log whose segments all have `bytes` bytes.
    #[must_use]
    pub fn constant(bytes: u64) -> SegmentLengths {
        SegmentLengths { full_bytes: bytes, short_segments: 0 }
    }

    /// The length of the segment with this number. The first segment has the number 1.
    #[must_use]
    pub fn bytes(&self, segment: u64) -> u64 {
        let halvings = u64::from(self.short_segments).saturating_sub(segment.saturating_sub(1));
        self.full_bytes >> halvings
    }

    /// The total length of the segments before the one with this number.
    #[must_use]
    pub fn bytes_before(&self, segment: u64) -> u64 {
        let count = segment.saturating_sub(1);
        let short_count = count.min(self.short_segments.into());
        let short_bytes: u64 = (1..=short_count).map(|number| self.bytes(number)).sum();
        (count - short_count).saturating_mul(self.full_bytes).saturating_add(short_bytes)
    }

    /// Whether the segment with this number is shorter than [`Config::segment_bytes`].
    pub(crate) fn is_short(&self, segment: u64) -> bool {
        self.bytes(segment) < self.full_bytes
    }

    /// Whether this length is planned for the segment with this number, or for an earlier one.
    pub(crate) fn is_planned_up_to(&self, segment: u64, bytes: u64) -> bool {
        let last = segment.min(u64::from(self.short_segments) + 1);
        (1..=last).any(|number| self.bytes(number) == bytes)
    }

    /// The longest length within `bytes_max` that is planned for the segment with this number or an
    /// earlier one. Without such a length, that of the first segment.
    pub(crate) fn longest_within(&self, segment: u64, bytes_max: u64) -> u64 {
        let last = segment.min(u64::from(self.short_segments) + 1);
        let lengths = (1..=last).map(|number| self.bytes(number));
        lengths.filter(|bytes| *bytes <= bytes_max).max().unwrap_or(self.bytes(1))
    }

    /// The shortest of the planned lengths with which batches can reach `end_offset`. The limits of
    /// a log guarantee that they can in a full segment.
    pub(crate) fn shortest_reaching(&self, end_offset: u64, block_bytes: u32) -> u64 {
        let bytes = segment_bytes_reaching(end_offset, self.bytes(1), block_bytes);
        bytes.map_or(self.full_bytes, |bytes| bytes.min(self.full_bytes))
    }
}

/// Doubles `segment_bytes` until the batches of such a segment can reach `end_offset`. `None` if no
/// valid length results.
#[must_use]
pub fn segment_bytes_reaching(
    end_offset: u64,
    mut segment_bytes: u64,
    block_bytes: u32,
) -> Option<u64> {
    while segment_bytes_are_possible(segment_bytes, block_bytes) {
        if data_end(segment_bytes, block_bytes) >= end_offset {
            return Some(segment_bytes);
        }
        segment_bytes = segment_bytes.saturating_mul(2);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn segments_double_up_to_the_full_length() {
        let lengths = SegmentLengths::of(&Config::default());
        let mib: Vec<u64> = (1..=9).map(|segment| lengths.bytes(segment) / MIB).collect();
        assert_eq!(mib, [1, 2, 4, 8, 16, 32, 64, 64, 64]);
        for segment in 1..=9 {
            let sum: u64 = (1..segment).map(|earlier| lengths.bytes(earlier)).sum();
            assert_eq!(lengths.bytes_before(segment), sum);
        }
        assert_eq!(lengths.shortest_reaching(16 * MIB, 4096), 32 * MIB);
        assert!(lengths.is_planned_up_to(3, 2 * MIB) && !lengths.is_planned_up_to(3, 8 * MIB));
        let within = [0, 7 * MIB, 99 * MIB].map(|bytes| lengths.longest_within(5, bytes) / MIB);
        assert_eq!(within, [1, 4, 16]);
    }

    #[test]
    fn every_length_is_possible() {
        for segment_bytes in [64 << 10, 128 << 10, 1000 * 4096, 4097 * 4096, 4 << 30] {
            let config =
                Config { starts_small: Some(true), ..Config::with_segment_bytes(segment_bytes) };
            let lengths = SegmentLengths::of(&config);
            for segment in 1..=8 {
                assert!(segment_bytes_are_possible(lengths.bytes(segment), config.block_bytes));
                let longest = lengths.shortest_reaching(u64::MAX, config.block_bytes);
                assert_eq!(longest, segment_bytes);
            }
        }
    }

    #[test]
    fn a_chosen_length_holds_from_the_first_segment() {
        let changed = Config { segment_bytes: 32 * MIB, ..Config::default() };
        assert_eq!(SegmentLengths::of(&changed).bytes(1), 32 * MIB);
        assert_eq!(SegmentLengths::of(&Config::with_segment_bytes(64 * MIB)).bytes(1), 64 * MIB);
    }
}
