//! Counts the segments that wait for compaction, and notices when their number grows.
//!
//! A round compacts the segments before one checkpoint. A segment waits for a later round once it
//! is older than the undo window, the time for which a deletion can be undone.

use super::Compactor;
use super::round::Round;
use crate::Lsn;
use crate::log::compaction_control::CompactionBacklog;

/// A backlog has grown if it exceeds its lowest value by this many segments.
const GROWTH_SEGMENTS_MIN: u64 = 16;
/// Growth that is made up within this time was only a burst.
const GROWTH_MS_MIN: u64 = 60_000;

/// How the backlog has developed since compaction last had a pause.
#[derive(Debug, Default)]
pub(super) struct BacklogTrend {
    lowest_segments: Option<u64>,
    grown_since_ms: Option<u64>,
}

impl BacklogTrend {
    /// Returns whether compaction falls behind.
    pub(super) fn handle_backlog(&mut self, segments: u64, now_ms: u64) -> bool {
        let lowest = self.lowest_segments.unwrap_or(segments).min(segments);
        self.lowest_segments = Some(lowest);
        if segments < lowest + GROWTH_SEGMENTS_MIN {
            self.grown_since_ms = None;
            return false;
        }
        now_ms >= *self.grown_since_ms.get_or_insert(now_ms) + GROWTH_MS_MIN
    }
}

impl Compactor {
    /// What is left of a round, and the segments that have left the undo window since it began.
    pub(super) fn backlog(&self, round: &Round) -> CompactionBacklog {
        let undo_lsn = self.inputs.lock().undo_checkpoint_lsn;
        let round_end = self.first_segment_beyond(round.checkpoint_lsn());
        let end = self.first_segment_beyond(undo_lsn).max(round_end);
        CompactionBacklog {
            segments: round.segments_left() + (end - round_end),
            numbers: round.next_segment().unwrap_or(round_end)..end,
            is_behind: end > round_end,
        }
    }

    /// The number of the first segment that is unsealed or ends after `lsn`. A checkpoint at `lsn`
    /// cannot tell which of its records are dead.
    fn first_segment_beyond(&self, lsn: Lsn) -> u64 {
        let segments = &self.shared.reads.segments();
        let first = segments.first_after(|one| one.is_sealed() && one.extent().end_lsn <= lsn);
        first.or_else(|| segments.last()).map_or(0, |segment| segment.number())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_growth_counts() {
        let mut trend = BacklogTrend::default();
        let mut falls_behind =
            |segments, seconds: u64| trend.handle_backlog(segments, 1000 * seconds);
        assert!(!falls_behind(1000, 0));
        assert!(!falls_behind(500, 100), "a long round");
        assert!(!falls_behind(600, 200));
        assert!(!falls_behind(500, 230), "a burst");
        assert!(!falls_behind(600, 300));
        assert!(falls_behind(700, 360));
        assert!(!falls_behind(400, 400));
    }
}
