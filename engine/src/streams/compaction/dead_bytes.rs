//! Estimates the dead bytes that only compaction can free. No I/O or clock.
//!
//! Records that expire in the order of their arrival leave with the oldest segments, and do not
//! count. If they did, they would start a round of compaction that reads every segment twice, and
//! frees almost nothing.

use crate::Lsn;

/// Follows the bytes that have died since a round began, from checkpoint to checkpoint. Operations
/// and padding count as dead.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeadBytes {
    /// The checkpoint that was counted last.
    checkpoint_lsn: Lsn,
    /// The live bytes of the round, plus what was appended, minus what was dropped.
    stored_bytes: u64,
    /// [`Usage::dropped_bytes`] at that checkpoint.
    dropped_bytes: u64,
}

/// What is known at a checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) checkpoint_lsn: Lsn,
    /// The start of the log.
    pub(super) first_lsn: Lsn,
    pub(super) living_bytes: u64,
    /// Rises with each dead segment that is dropped without having been compacted.
    pub(super) dropped_bytes: u64,
}

impl DeadBytes {
    /// The count at the beginning of a round.
    pub(super) fn none_at(usage: Usage) -> DeadBytes {
        let Usage { checkpoint_lsn, living_bytes, dropped_bytes, .. } = usage;
        DeadBytes { checkpoint_lsn, stored_bytes: living_bytes, dropped_bytes }
    }

    pub(super) fn checkpoint_lsn(&self) -> Lsn {
        self.checkpoint_lsn
    }

    /// Moves on to a checkpoint, and returns the dead bytes. `appended_bytes` are those of the
    /// remaining segments that have ended since the previous one.
    pub(super) fn advance(&mut self, usage: Usage, appended_bytes: u64) -> u64 {
        if self.checkpoint_lsn < usage.first_lsn {
            // All that was counted is gone, and so are segments that were never counted.
            self.stored_bytes = 0;
            self.dropped_bytes = usage.dropped_bytes;
        }
        self.stored_bytes += appended_bytes;
        let dead_bytes = self.stored_bytes.saturating_sub(usage.living_bytes);
        // What was dead before the round must not hide later deaths.
        let freed_bytes = dead_bytes.min(usage.dropped_bytes - self.dropped_bytes);
        self.stored_bytes -= freed_bytes;
        self.dropped_bytes = usage.dropped_bytes;
        self.checkpoint_lsn = usage.checkpoint_lsn;
        dead_bytes - freed_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(living_bytes: u64, dropped_bytes: u64) -> Usage {
        Usage { checkpoint_lsn: Lsn::FIRST, first_lsn: Lsn::FIRST, living_bytes, dropped_bytes }
    }

    #[test]
    fn only_what_stays_behind_counts() {
        let mut dead = DeadBytes::none_at(usage(1000, 0));
        assert_eq!(dead.advance(usage(1100, 0), 130), 30, "padding");
        assert_eq!(dead.advance(usage(1100, 130), 130), 30, "expired and dropped");
        assert_eq!(dead.advance(usage(700, 130), 0), 430, "deleted");
        assert_eq!(dead.advance(usage(700, 9000), 0), 0, "dropped with older dead bytes");
        assert_eq!(dead.advance(usage(500, 9000), 0), 200);
    }

    #[test]
    fn segments_that_came_and_went_hide_no_dead_bytes() {
        let mut dead = DeadBytes::none_at(usage(1000, 0));
        let later =
            Usage { checkpoint_lsn: Lsn::new(90), first_lsn: Lsn::new(50), ..usage(100, 51_000) };
        assert_eq!(dead.advance(later, 2100), 2000);
    }
}
