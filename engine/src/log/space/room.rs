//! Estimates up to which segment a replica can prepare files.
//!
//! A low estimate refuses no record. It only limits how far the leader may be ahead.

use super::SpaceManager;
use crate::sync::atomic::Ordering;

/// A replica counts on 1/4 of the free space, because other logs and files grow too.
const FREE_SPACE_DIVISOR: u64 = 4;
/// A replica with this much free space sets no limit: it may lag freely, and has nothing to report.
const AMPLE_BYTES: u64 = 4 << 30;
/// Ample space also holds this many segments.
const AMPLE_SEGMENTS: u64 = 16;
/// The shortest time between two estimates, unless a segment was allocated.
const INTERVAL_MS: u64 = 250;

/// When the room was estimated last.
#[derive(Debug, Default)]
pub(in crate::log) struct LastEstimate {
    allocated_segment: u64,
    expires_ms: u64,
}

impl SpaceManager {
    /// On a replica: measures the free space, if the last estimate is outdated.
    pub(in crate::log) fn estimate_room(&self, last: &mut LastEstimate) {
        if !self.config.is_replica {
            return;
        }
        let allocated_segment = self.state.lock().writer.last_allocated_segment();
        let now_ms = self.disk.elapsed_ms();
        if allocated_segment == last.allocated_segment && now_ms < last.expires_ms {
            return;
        }
        *last = LastEstimate { allocated_segment, expires_ms: now_ms + INTERVAL_MS };

        let space = self.disk.space();
        *self.disk_space.lock() = space;
        let segment = space.map_or(u64::MAX, |space| {
            let bytes = space.free_bytes.saturating_sub(self.config.fork_reserve_bytes);
            affordable_segment(allocated_segment, bytes, self.config.segment_bytes)
        });
        self.affordable_segment.store(segment, Ordering::Release);
    }
}

fn affordable_segment(allocated_segment: u64, free_bytes: u64, segment_bytes: u64) -> u64 {
    let free_segments = free_bytes / segment_bytes;
    if free_bytes >= AMPLE_BYTES && free_segments >= AMPLE_SEGMENTS {
        return u64::MAX;
    }
    allocated_segment + free_segments / FREE_SPACE_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_scarce_space_sets_a_limit() {
        assert_eq!(affordable_segment(7, 4 << 30, 64 << 20), u64::MAX);
        assert_eq!(affordable_segment(7, 4 << 30, 1 << 30), 8);
        assert_eq!(affordable_segment(7, 1 << 30, 64 << 20), 11);
        assert_eq!(affordable_segment(7, 200 << 20, 64 << 20), 7, "other logs may take it");
    }
}
