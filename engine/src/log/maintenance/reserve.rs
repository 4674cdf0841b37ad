//! Keeps the *reserve*: a preallocated file whose space is used when the disk is full.
//!
//! A truncation saves the records that it removes in the reserve. Packing (compressing) a segment
//! and writing a checkpoint delete the reserve, to use its space for a while.

use std::io;

use super::Maintenance;
use crate::log::shared::LogShared;
use crate::segment::fork;
use crate::segment_lengths::SegmentLengths;
use crate::sync::atomic::Ordering;

/// A log with at most this many segments has nothing to pack.
const NEW_LOG_SEGMENTS_MAX: usize = 2;
/// The pause after an attempt to enlarge the reserve has failed.
const GROWTH_RETRY_MS: u64 = 1000;

impl LogShared {
    /// Creates the reserve if it may be missing, and enlarges it if the log has outgrown it.
    pub(super) fn maintain_reserve(&self, maintenance: &mut Maintenance) {
        if self.is_reserve_in_use() {
            return;
        }
        let bytes = self.reserve_bytes();
        // A failure is tolerable. Without the reserve, a later truncation needs free disk space to
        // save the records that it removes.
        if std::mem::take(&mut maintenance.reserve_pending) {
            let _ = fork::ensure_reserve(&*self.disk, bytes);
            maintenance.reserve_bytes = bytes;
            return;
        }

        // Space that is freed on a full disk is for the next segment first.
        let may_grow = !self.lacks_space.load(Ordering::Acquire)
            && self.disk.elapsed_ms() >= maintenance.next_reserve_growth_ms;
        if bytes > maintenance.reserve_bytes && may_grow {
            match fork::ensure_reserve(&*self.disk, bytes) {
                Ok(()) => maintenance.reserve_bytes = bytes,
                Err(_) => {
                    maintenance.next_reserve_growth_ms = self.disk.elapsed_ms() + GROWTH_RETRY_MS;
                }
            }
        }
    }

    /// Creates the reserve before a new segment can use up its space. On a full disk, packing frees
    /// space, but needs the reserve to do so.
    pub(super) fn make_reserve_for_packing(&self) -> io::Result<()> {
        let needs_reserve = self.config.pack
            && self.config.fork_reserve_bytes > 0
            && self.segments.len() > NEW_LOG_SEGMENTS_MAX;
        if needs_reserve {
            if self.is_reserve_in_use() {
                // The free space is the released reserve, which a new segment must not consume.
                return Err(io::ErrorKind::StorageFull.into());
            }
            fork::ensure_reserve(&*self.disk, self.reserve_bytes())?;
        }
        Ok(())
    }

    /// The length that the reserve should have. While the segments are short, the length of the log
    /// suffices: a truncation cannot remove more, and no segment to pack is longer.
    fn reserve_bytes(&self) -> u64 {
        let lengths = SegmentLengths::of(&self.config);
        let last_segment = self.segments.last().map_or(1, |last| last.number());
        if !lengths.is_short(last_segment) {
            return self.config.fork_reserve_bytes;
        }
        let log_bytes = self.segments.bytes().max(lengths.bytes(last_segment));
        self.config.fork_reserve_bytes.min(log_bytes)
    }

    /// Whether the reserve was released to make space for packing a segment or writing a
    /// checkpoint. It must not be recreated meanwhile.
    pub(super) fn is_reserve_in_use(&self) -> bool {
        self.disk.elapsed_ms() < self.scrub.reserve_in_use_until_ms.load(Ordering::SeqCst)
    }
}
