//! Detects that a disk is too small for the log to free it once it is full, and words the advice
//! for the operator.

use std::fmt;

use super::SpaceManager;
use super::reserve_length::{self, LogShape};
use crate::Config;
use crate::directory::file_names::{Name, classify};
use crate::disk::EntryKind;
use crate::segment_lengths::SegmentLengths;

/// The advice names a length of which this many segments fit. The simulator shows that such a disk
/// can be freed.
const PROVEN_SEGMENTS: u64 = 4;
/// The shortest segment that the advice names.
const ADVISED_SEGMENT_BYTES_MIN: u64 = 64 << 10;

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

    const MIB: u64 = 1 << 20;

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
