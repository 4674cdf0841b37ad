//! Counts the segments that wait for compaction, and notices when their number grows.
//!
//! A round compacts the segments before one checkpoint. A segment waits for a later round once it
//! is older than the undo window, the time for which a deletion can be undone.
//!
//! Invariants
//!  BACKLOG-1. Appends are slowed only for work that compaction could do now, and only on a nearly
//!      full disk. Only there does compaction run without pauses, so that its rate shows what it
//!      can sustain. Tests: `only_a_routine_round_on_a_nearly_full_disk_may_slow_appends`,
//!      `segments_that_are_held_back_slow_no_append`.

use std::ops::Range;

use super::Compactor;
use super::round::{Purpose, Round};
use crate::Lsn;
use crate::log::compaction_control::CompactionBacklog;
use crate::stats::JobBacklog;

/// A backlog has grown if it exceeds its lowest value by this many segments.
const GROWTH_SEGMENTS_MIN: u64 = 16;
/// Growth that is made up within this time was only a burst.
const GROWTH_MS_MIN: u64 = 60_000;
/// A segment takes up to this many steps: the check, the survey and the rewrite.
const STEPS_PER_SEGMENT: u64 = 3;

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
            for_backpressure: self.backlog_for_backpressure(round, round_end..end),
        }
    }

    /// The backlog for which appends may be slowed (BACKLOG-1). `later` are the segments that wait
    /// for the next round. It counts steps, because the check of a checkpoint can take minutes, and
    /// finishes no segment.
    fn backlog_for_backpressure(&self, round: &Round, later: Range<u64>) -> Option<JobBacklog> {
        let is_nearly_full = self.inputs.lock().is_nearly_full;
        // What an operator asks for is no sign of too much load.
        let is_routine = round.purpose == Purpose::Routine && self.pending_request().is_none();
        if !is_nearly_full || !is_routine || round.later.is_some() || round.obstacle.is_some() {
            return None;
        }
        let round_end = later.start;
        // If a segment of this round is held back, compaction is about to wait anyway.
        let later_count = self.first_held_segment(round).min(later.end).checked_sub(round_end)?;
        let checked_lsn = round.checked_lsn().unwrap_or_else(|| self.shared.horizon.lsn());
        let checks_left = round_end.saturating_sub(self.first_segment_beyond(checked_lsn));
        let steps_left = checks_left + round.segment_steps_left();
        let step_bytes = self.shared.config.segment_bytes / STEPS_PER_SEGMENT;
        let steps_done = round_end.saturating_mul(STEPS_PER_SEGMENT).saturating_sub(steps_left);
        Some(JobBacklog {
            waiting_bytes: (steps_left + later_count * STEPS_PER_SEGMENT) * step_bytes,
            done_bytes: steps_done.saturating_mul(step_bytes),
        })
    }

    /// The number of the first segment that the backup, a replica or a consumer still needs.
    fn first_held_segment(&self, round: &Round) -> u64 {
        let Some(holds) = self.shared.compaction.holds.lock().clone() else { return 0 };
        let consumed_lsn = self.inputs.lock().slowest_consumer.as_ref().map(|(_, lsn)| *lsn);
        let first_segments = [
            holds.backup_segment,
            holds.replica_segment,
            consumed_lsn.map(|lsn| self.first_segment_beyond(lsn)),
            round.consumers.consumed_lsn().map(|lsn| self.first_segment_beyond(lsn)),
        ];
        first_segments.into_iter().flatten().min().unwrap_or(u64::MAX)
    }

    /// The number of the first segment that is unsealed or ends after `lsn`. A checkpoint at `lsn`
    /// cannot tell which of its records are dead.
    fn first_segment_beyond(&self, lsn: Lsn) -> u64 {
        let segments = &self.shared.reads.segments();
        let first = segments.first_after(|one| one.is_sealed() && one.extent().end_lsn <= lsn);
        first.or_else(|| segments.last()).map_or(0, |segment| segment.number())
    }
}

#[cfg(not(shuttle))]
#[cfg(test)]
mod tests;
