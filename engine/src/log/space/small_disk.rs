//! Detects that a disk is too small for the log to free it once it is full, or for the live records
//! of a follower, and words the advice for the operator.

use std::fmt;

use super::SpaceManager;
use super::reserve_length::{self, LogShape};
use crate::Config;
use crate::directory::file_names::{Name, classify};
use crate::disk::{DiskSpace, EntryKind};
use crate::segment_lengths::SegmentLengths;

/// The advice names a length of which this many segments fit. The simulator shows that such a disk
/// can be freed.
const PROVEN_SEGMENTS: u64 = 4;
/// The shortest segment that the advice names.
const ADVISED_SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// Files exceed their live records by about this fraction: a full disk compacts a segment only if a
/// tenth of it can go, and each file has parity.
const OVERHEAD_DIVISOR: u64 = 8;
const MIB: u64 = 1 << 20;

/// A file system that cannot hold these files at once. It displays as advice for the operator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SmallDisk {
    total_bytes: u64,
    /// The active segment and the next one. Only a sealed segment can be dropped or compacted.
    segments_bytes: u64,
    reserve_bytes: u64,
    checkpoint_bytes: u64,
}

impl SpaceManager {
    /// `None` if the disk is large enough, or does not tell its size. Asks the file system.
    pub(crate) fn small_disk(&self) -> Option<SmallDisk> {
        let total_bytes = self.disk.space()?.total_bytes;
        let entries = self.disk.list().ok()?;
        let checkpoints =
            entries.iter().filter_map(|entry| match (classify(&entry.name), &entry.kind) {
                (Name::Checkpoint(..), EntryKind::File(bytes)) => Some(*bytes),
                _ => None,
            });
        SmallDisk::find(&self.config, total_bytes, checkpoints.max().unwrap_or(0))
    }

    /// Advice for the operator of a follower whose disk is too small for live records of this
    /// length. Does not wait for the disk.
    pub(crate) fn advice_for_live_records(&self, live_bytes: u64) -> Option<String> {
        let DiskSpace { total_bytes, free_bytes, .. } = self.last_measurement().disk?;
        let own_bytes = self.reads.segment_file_bytes().saturating_add(self.reserve_bytes());
        let other_bytes = total_bytes.saturating_sub(free_bytes).saturating_sub(own_bytes);
        let next_segment = self.reads.segments().last().map_or(0, |last| last.number()) + 1;
        let log_bytes = follower_bytes(&self.config, next_segment, live_bytes);
        let needed_bytes = log_bytes.saturating_add(other_bytes);
        (1..needed_bytes).contains(&total_bytes).then(|| {
            format!(
                "Its disk is too small: it has {} MiB, and needs about {} MiB for {} MiB of live \
                 records (before compression), two segments and its other files. Enlarge the disk, \
                 or delete records",
                total_bytes / MIB,
                needed_bytes.div_ceil(MIB),
                live_bytes.div_ceil(MIB),
            )
        })
    }
}

/// The length of the segments and the reserve with which a follower can store live records of this
/// length. Its last segment and the next one take their full length, however little of them lives.
fn follower_bytes(config: &Config, next_segment: u64, live_bytes: u64) -> u64 {
    let stored_bytes = live_bytes.saturating_add(live_bytes / OVERHEAD_DIVISOR);
    // Short segments double, so the next one is about as long as all before it.
    let planned_bytes = SegmentLengths::of(config).bytes(next_segment);
    let segment_bytes = planned_bytes.max(stored_bytes).min(config.segment_bytes);
    let file_bytes = stored_bytes.saturating_add(2 * segment_bytes);
    let log = LogShape {
        has_streams: true,
        is_compaction_on: true,
        segment_count: 2,
        last_segment_bytes: segment_bytes,
        file_bytes,
    };
    file_bytes.saturating_add(reserve_length::reserve_bytes(config, log))
}

impl SmallDisk {
    fn find(config: &Config, total_bytes: u64, checkpoint_bytes: u64) -> Option<SmallDisk> {
        // The first two segments count: a log that starts with short ones can return to them.
        let lengths = SegmentLengths::of(config);
        let segments_bytes = lengths.bytes_before(3);
        let log = LogShape {
            has_streams: true,
            is_compaction_on: true,
            segment_count: 2,
            last_segment_bytes: lengths.bytes(2),
            file_bytes: segments_bytes,
        };
        let reserve_bytes = reserve_length::reserve_bytes(config, log);
        let disk = SmallDisk { total_bytes, segments_bytes, reserve_bytes, checkpoint_bytes };
        (1..disk.needed_bytes()).contains(&total_bytes).then_some(disk)
    }

    fn needed_bytes(&self) -> u64 {
        self.segments_bytes.saturating_add(self.reserve_bytes).saturating_add(self.checkpoint_bytes)
    }

    /// The longest segment that suits this disk.
    fn advised_segment_bytes(&self) -> Option<u64> {
        let bytes_max = self.total_bytes.saturating_sub(self.checkpoint_bytes) / PROVEN_SEGMENTS;
        (bytes_max >= ADVISED_SEGMENT_BYTES_MIN).then(|| 1 << bytes_max.ilog2())
    }
}

impl fmt::Display for SmallDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the disk is too small, so a deletion may not free it once it is full: it has {} KiB, \
             and the log needs at least {} KiB ({} KiB for two segments, {} KiB for fork.reserve, \
             and {} KiB for its checkpoint). Enlarge the disk",
            self.total_bytes >> 10,
            self.needed_bytes() >> 10,
            self.segments_bytes >> 10,
            self.reserve_bytes >> 10,
            self.checkpoint_bytes >> 10,
        )?;
        match self.advised_segment_bytes() {
            Some(bytes) => write!(f, ", or set segment_bytes to {}KiB", bytes >> 10),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_needs_its_live_records_two_segments_and_the_reserve() {
        for (next_segment, live_mib, needed_mib) in
            [(3, 0, 16), (3, 8, 43), (8, 0, 168), (8, 200, 393), (2, 8000, 9168)]
        {
            let bytes = follower_bytes(&Config::default(), next_segment, live_mib * MIB);
            assert_eq!(bytes / MIB, needed_mib, "{next_segment} {live_mib}");
        }
    }

    #[test]
    fn only_a_disk_below_the_files_that_free_it_is_small() {
        let fixed = Config::with_segment_bytes(8 * MIB);
        for (config, total_mib, checkpoint_mib, advised_mib) in [
            (&Config::default(), 6, 0, None),
            (&Config::default(), 5, 0, Some(1)),
            (&fixed, 21, 0, None),
            (&fixed, 20, 0, Some(4)),
            (&fixed, 32, 11, None),
            (&fixed, 32, 20, Some(2)),
            // The file system does not tell its size.
            (&fixed, 0, 0, None),
        ] {
            let total_bytes = total_mib * MIB;
            let checkpoint_bytes = checkpoint_mib * MIB;
            let found = SmallDisk::find(config, total_bytes, checkpoint_bytes);
            let advised_bytes = found.map(|disk| disk.advised_segment_bytes().unwrap());
            assert_eq!(advised_bytes, advised_mib.map(|mib| mib * MIB), "{total_mib} {found:?}");
            if let Some(bytes) = advised_bytes {
                let advised = Config::with_segment_bytes(bytes);
                assert!(SmallDisk::find(&advised, total_bytes, checkpoint_bytes).is_none());
            }
        }
    }
}
