//! Decides how long the reserve of a log should be. No I/O, clock or lock.
//!
//! The reserve is a file that holds space for the jobs that free a full disk. Its usual length is
//! `Config::fork_reserve_bytes`. Its goal is the length to which it grows back after a job has used
//! its space.
//!
//! Invariants
//!  RESERVE-2. A log with streams reserves enough to compact a segment of which half is live, even
//!      before compaction is on. Test: `half_live_segments_are_compacted_on_a_full_disk`.
//!  RESERVE-3. That larger reserve never keeps a log of less than two segments from getting its
//!      next one. Test: `a_short_log_gives_up_the_larger_reserve`.
//!  RESERVE-5. A long segment can be freed only after a next one has begun. So a small log leaves
//!      space for that next one in its reserve, and gives this part up when it is needed. Test:
//!      `a_deletion_always_leads_to_free_space`.
//!  RESERVE-6. A small replica reserves space for the checkpoint of a snapshot before it creates an
//!      ordinary segment. A snapshot may be the only way to free its disk. Test:
//!      `a_follower_without_its_reserve_keeps_space_for_a_snapshot`.

use crate::Config;
use crate::disk::ALIGNMENT;
use crate::segment_lengths::SegmentLengths;

/// A log with at most this many segments has nothing to pack.
const NEW_LOG_SEGMENTS_MAX: usize = 2;
/// The configured reserve, divided by this number, holds the checkpoint of a short log.
const SNAPSHOT_DIVISOR: u64 = 32;

/// What the reserve depends on, besides the settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogShape {
    pub(super) has_streams: bool,
    pub(super) is_compaction_on: bool,
    pub(super) segment_count: usize,
    /// The length of the newest segment.
    pub(super) last_segment_bytes: u64,
    /// The length of all segment files, some of which may be packed or compacted.
    pub(super) file_bytes: u64,
}

/// How much a full disk would need the reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Only for a truncation. A new segment comes first.
    Optional,
    /// It may free the disk. The reserve grows first, but a segment may be created if that fails.
    Wanted,
    /// Segments are being replaced by shorter files. No segment is created without the reserve.
    Required,
}

impl Config {
    /// The reserve that holds the live half of a segment, with its index and parity.
    pub(in crate::log) fn compaction_reserve_bytes(&self) -> u64 {
        match self.fork_reserve_bytes {
            0 => 0,
            bytes => bytes.max(self.segment_bytes / 8 * 5),
        }
    }
}

/// The length that the reserve should have: enough for compaction (RESERVE-2), or else the
/// configured length. While the segments are short, the length of their files suffices: a
/// truncation cannot remove more, and no segment to rewrite is longer.
pub(super) fn reserve_bytes(config: &Config, log: LogShape) -> u64 {
    if reserves_for_compaction(config, log) {
        config.compaction_reserve_bytes()
    } else if log.last_segment_bytes >= config.segment_bytes {
        config.fork_reserve_bytes
    } else {
        config.fork_reserve_bytes.min(log.file_bytes.max(log.last_segment_bytes))
    }
}

/// Whether the log may give up a part of its reserve for a segment (RESERVE-5). That holds for a
/// replica with streams that starts with short segments, while it reserves nothing for compaction.
pub(super) fn may_shrink(config: &Config, log: LogShape) -> bool {
    let grows = SegmentLengths::of(config).is_short(1);
    grows && config.is_replica && log.has_streams && !reserves_for_compaction(config, log)
}

/// The shortest reserve that a log which `may_shrink` keeps when it creates a segment of
/// `segment_bytes`.
///
/// Only a sealed segment can be freed, and a leader seals it by beginning the next one. So the
/// reserve is as long as the new segment, up to `Config::fork_reserve_bytes`: 5/8 for rewriting
/// that segment, and 3/8 for its successor.
pub(super) fn least_bytes(config: &Config, longest_file_bytes: u64, segment_bytes: u64) -> u64 {
    let for_rewrite_bytes = config.fork_reserve_bytes.min(longest_file_bytes) / 8 * 5;
    let bytes = for_rewrite_bytes.max(config.fork_reserve_bytes.min(segment_bytes));
    bytes - bytes % ALIGNMENT as u64
}

/// The length below which a log that `may_shrink` does not shorten its reserve (RESERVE-6).
pub(super) fn snapshot_bytes(config: &Config) -> u64 {
    let bytes = config.fork_reserve_bytes / SNAPSHOT_DIVISOR;
    bytes - bytes % ALIGNMENT as u64
}

/// Decides whether the reserve or a new segment comes first when space is short.
pub(super) fn need(config: &Config, log: LogShape) -> Need {
    // Such a log, as under a `StateLog`, must write a checkpoint before it can drop a segment.
    let is_freed_by_checkpoints =
        config.trim_needs_checkpoint && !config.is_replica && !log.has_streams;
    if config.fork_reserve_bytes == 0 {
        Need::Optional
    } else if (config.pack || log.is_compaction_on) && log.segment_count > NEW_LOG_SEGMENTS_MAX {
        Need::Required
    } else if reserves_for_compaction(config, log) || config.packs() || is_freed_by_checkpoints {
        Need::Wanted
    } else {
        Need::Optional
    }
}

/// The current lengths of the reserve.
#[derive(Clone, Copy, Debug)]
pub(super) struct Present {
    pub(super) goal_bytes: u64,
    /// Less than the goal if a job has used it, and it could not grow back.
    pub(super) held_bytes: u64,
}

/// A lower goal, if the reserve should leave space to a segment that finds the disk full.
pub(super) fn goal_on_full_disk(
    config: &Config,
    log: LogShape,
    present: Present,
    segment_bytes: u64,
) -> Option<u64> {
    let bytes = reserve_bytes(config, log);
    let is_spent = present.held_bytes < present.goal_bytes;
    // RESERVE-3.
    if bytes < present.goal_bytes
        && bytes <= present.held_bytes
        && (present.goal_bytes > config.fork_reserve_bytes || is_spent)
    {
        return Some(bytes);
    }
    // A job has used the reserve, and it could not grow back. If the log has nothing left to free,
    // the old goal would keep it from ever getting a segment.
    let rest_bytes = present.held_bytes.saturating_sub(segment_bytes);
    (is_spent && need(config, log) != Need::Required && rest_bytes >= bytes / 2)
        .then_some(rest_bytes)
}

/// Whether compaction may be the only way to free this disk once it is full (RESERVE-2).
fn reserves_for_compaction(config: &Config, log: LogShape) -> bool {
    // A size limit frees the disk by itself, and may have been chosen to just fit onto it.
    let is_limited = config.retain_bytes.is_some() && !log.is_compaction_on;
    log.has_streams && !is_limited && log.file_bytes / 2 >= config.segment_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_spent_reserve_leaves_space_for_a_short_segment() {
        let log = LogShape {
            has_streams: false,
            is_compaction_on: false,
            segment_count: 3,
            last_segment_bytes: 4 * MIB,
            file_bytes: 8 * MIB,
        };
        let compacted = LogShape { has_streams: true, is_compaction_on: true, ..log };
        for (log, goal_mib, held_mib, segment_mib, expected_mib) in [
            (log, 8, 8, 1, None),
            (log, 8, 6, 4, None),
            (log, 8, 6, 2, Some(4)),
            (compacted, 8, 6, 2, None),
            (compacted, 16, 16, 2, None),
            (compacted, 16, 12, 2, Some(8)),
            (compacted, 40, 40, 2, Some(8)),
        ] {
            let present = Present { goal_bytes: goal_mib * MIB, held_bytes: held_mib * MIB };
            let goal = goal_on_full_disk(&Config::default(), log, present, segment_mib * MIB);
            assert_eq!(goal, expected_mib.map(|mib| mib * MIB), "{present:?} {segment_mib}");
        }
    }

    #[test]
    fn the_reserve_follows_the_log() {
        let short = LogShape {
            has_streams: true,
            is_compaction_on: false,
            segment_count: 3,
            last_segment_bytes: 4 * MIB,
            file_bytes: 7 * MIB,
        };
        let full = LogShape {
            segment_count: 7,
            last_segment_bytes: 64 * MIB,
            file_bytes: 127 * MIB,
            ..short
        };
        let long = LogShape { file_bytes: 191 * MIB, ..full };
        for (log, reserve_mib, expected_need) in [
            (short, 7, Need::Optional),
            (LogShape { is_compaction_on: true, ..short }, 7, Need::Required),
            (full, 16, Need::Optional),
            (long, 40, Need::Wanted),
            (LogShape { has_streams: false, ..long }, 16, Need::Optional),
            (LogShape { is_compaction_on: true, ..long }, 40, Need::Required),
        ] {
            let config = Config::default();
            assert_eq!(reserve_bytes(&config, log), reserve_mib * MIB, "{log:?}");
            assert_eq!(need(&config, log), expected_need, "{log:?}");
        }
    }

    #[test]
    fn a_segment_leaves_space_for_its_successor() {
        for (longest_mib, segment_mib, least_kib) in
            [(4, 8, 8192), (8, 1, 5120), (32, 64, 16_384), (64, 1, 10_240)]
        {
            let bytes = least_bytes(&Config::default(), longest_mib * MIB, segment_mib * MIB);
            assert_eq!(bytes >> 10, least_kib, "{longest_mib} {segment_mib}");
        }
    }
}
