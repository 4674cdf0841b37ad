//! Resizes the reserve to the length that `reserve_length` chooses. The reserve is a file that
//! holds space for the jobs that free a full disk. The reserve has three lengths:
//!
//! - `reserve_bytes`: what the log should have now.
//! - `goal_bytes`: what the file was last given.
//! - `held_bytes`: what is left of that while jobs have borrowed from it.
//!
//! Threads: the holder of the maintenance lock changes the goal.

use std::io;

use super::reserve_length::{self, LogShape, Need, Present};
use super::{Purpose, SpaceManager, reserve};
use crate::segment_lengths::SegmentLengths;
use crate::sync::MutexGuard;
use crate::sync::atomic::Ordering;

/// The pause after an attempt to enlarge the reserve has failed.
const GROWTH_RETRY_MS: u64 = 1000;
/// A reserve stays while it is at most this many times as long as the log needs.
const EXCESS_FACTOR_MAX: u64 = 3;

impl SpaceManager {
    /// The length that the reserve should have.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        reserve_length::reserve_bytes(&self.config, self.log_shape())
    }

    fn log_shape(&self) -> LogShape {
        let segments = self.reads.segments();
        let lengths = SegmentLengths::of(&self.config);
        LogShape {
            has_streams: self.superblock.has_streams(),
            is_compaction_on: self.compaction.is_on(),
            segment_count: segments.len(),
            last_segment_bytes: segments
                .last()
                .map_or(lengths.bytes(1), |last| last.header.segment_bytes),
            file_bytes: self.reads.segment_file_bytes(),
        }
    }

    /// Restores the reserve after a use, and enlarges it if the log has outgrown it. A failure is
    /// tolerable: a job that would use the reserve then needs free space.
    pub(in crate::log) fn maintain_reserve(&self) {
        self.reserve.restore();
        let bytes = self.reserve_bytes();
        let goal_bytes = self.reserve.goal_bytes();
        let now_ms = self.disk.elapsed_ms();
        // Space that is freed on a full disk is for the next segment first.
        let may_grow = (goal_bytes == 0 || !self.is_full())
            && now_ms >= self.next_growth_ms.load(Ordering::Relaxed);
        if bytes <= goal_bytes {
            self.next_growth_ms.store(0, Ordering::Relaxed);
        } else if may_grow && self.reserve.set_goal(bytes).is_err() {
            self.next_growth_ms.store(now_ms + GROWTH_RETRY_MS, Ordering::Relaxed);
        }
    }

    /// Whether rewrites need a longer reserve, for which the disk had no space.
    pub(super) fn lacks_required_reserve(&self) -> bool {
        let has_failed_to_grow = self.next_growth_ms.load(Ordering::Relaxed) > 0;
        has_failed_to_grow
            && reserve_length::need(&self.config, self.log_shape()) == Need::Required
            && self.reserve.goal_bytes() < self.reserve_bytes()
    }

    /// Shortens a reserve that is much longer than a trimmed log needs.
    pub(in crate::log) fn fit_reserve(&self, working_set_bytes: u64) {
        let bytes = self.reserve_bytes();
        if self.reserve.goal_bytes()
            > bytes.max(working_set_bytes).saturating_mul(EXCESS_FACTOR_MAX)
        {
            // The next round tries again.
            let _ = self.reserve.set_goal(bytes);
        }
    }

    /// Resizes the reserve before a new segment can use up the space: enlarges it if the log needs
    /// that, or shortens it so that the segment fits. Fails with `StorageFull` if the segment must
    /// not be created, because too little would be left for the reserve.
    pub(super) fn make_reserve_before_segment(
        &self,
        purpose: Purpose,
        segment_bytes: u64,
    ) -> io::Result<()> {
        let log = self.log_shape();
        let need = reserve_length::need(&self.config, log);
        let bytes = reserve_length::reserve_bytes(&self.config, log);
        // A small replica shrinks its reserve to `least_bytes` if the segment fits only then
        // (RESERVE-5).
        if let Some(least_bytes) = self.least_reserve_bytes(purpose, segment_bytes) {
            let snapshot_bytes = reserve_length::snapshot_bytes(&self.config);
            let least_bytes = least_bytes.max(snapshot_bytes);
            let total_bytes = self.bytes_for_rewrite();
            if total_bytes < segment_bytes + least_bytes {
                // A report of no free space at all is not trusted: root may still be able to write,
                // to the blocks that are kept for it.
                let is_certain = total_bytes > self.reserve.held_bytes();
                if need != Need::Optional && is_certain {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                // RESERVE-6.
                if is_certain && self.reserve.goal_bytes() < snapshot_bytes {
                    return self.reserve.set_goal(snapshot_bytes);
                }
            } else if total_bytes < segment_bytes + bytes.max(self.reserve.goal_bytes()) {
                return self.reserve.set_goal(least_bytes);
            }
        }

        if need != Need::Optional {
            // Another program may have removed the file.
            self.reserve.forget_length();
            self.reserve.restore();
        }

        let present = Present {
            goal_bytes: self.reserve.goal_bytes(),
            held_bytes: self.reserve.held_bytes(),
        };
        let lower_goal =
            reserve_length::goal_on_full_disk(&self.config, log, present, segment_bytes);
        // After a failure, the next attempt repeats this.
        if let Some(goal_bytes) = lower_goal.filter(|_| self.is_full()) {
            let _ = self.reserve.set_goal(goal_bytes);
        } else if need != Need::Optional && bytes > present.goal_bytes {
            let _ = self.reserve.set_goal(bytes);
        }
        if need == Need::Required && self.reserve.held_bytes() < bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// The shortest reserve that the log keeps beside a new segment; `None` if its reserve may not
    /// shrink. See [`reserve_length::least_bytes`].
    ///
    /// A follower does not choose the length of a segment that the leader has begun. So it keeps
    /// only enough to rewrite a sealed segment, or an eighth of the last one if that is more. But
    /// it keeps as much as a leader while it may have to compact a last segment of full length:
    /// with two of these and a shorter reserve, it could free neither.
    fn least_reserve_bytes(&self, purpose: Purpose, segment_bytes: u64) -> Option<u64> {
        if !reserve_length::may_shrink(&self.config, self.log_shape()) {
            return None;
        }
        // After an open or a truncation, this measures the file.
        self.reserve.restore();
        let segments = self.reads.segments().all();
        let (active, sealed) = segments.split_last()?;
        let sealed_bytes = sealed.iter().map(|segment| segment.file_bytes()).max().unwrap_or(0);
        // The file is shorter if a full follower has compacted it.
        let active_bytes = active.header.segment_bytes;
        let least = |longest, bytes| reserve_length::least_bytes(&self.config, longest, bytes);
        let may_compact_last =
            self.compaction.is_on() && active.file_bytes() >= self.config.segment_bytes;
        Some(match purpose {
            Purpose::CatchUp if !may_compact_last => {
                let for_active_bytes = active_bytes.min(self.config.fork_reserve_bytes) / 8;
                least(sealed_bytes, for_active_bytes).min(self.reserve.goal_bytes())
            }
            _ => least(sealed_bytes.max(active_bytes), segment_bytes),
        })
    }

    /// The space that a short segment could get, also from the reserve. Asks the file system.
    pub(in crate::log) fn bytes_for_short_segment(&self) -> u64 {
        let headroom_bytes = self.measure().headroom_bytes;
        let least_bytes = self.least_reserve_bytes(Purpose::Segment, 0);
        let with_reserve = least_bytes.map(|bytes| self.bytes_for_rewrite().saturating_sub(bytes));
        headroom_bytes.max(with_reserve.unwrap_or(0))
    }

    /// Whether a job has borrowed from the reserve, and is not finished.
    pub(in crate::log) fn is_reserve_borrowed(&self) -> bool {
        self.reserve.is_borrowed()
    }

    /// Keeps all others from the file of the reserve, for a caller that opens it (RESERVE-4). The
    /// file is measured again afterwards.
    pub(in crate::log) fn lock_reserve(&self) -> MutexGuard<'_, reserve::State> {
        self.reserve.lock_and_forget_length()
    }
}
