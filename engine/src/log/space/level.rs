//! Decides how scarce the disk space of a log is, and for how many more segments a replica expects
//! to have space. No I/O, clock or lock.
//!
//! The headroom is the free space of the file system that no job has claimed.

/// The headroom is low below this many segments. That leaves space for a packed file, for
/// checkpoints, and for other logs.
const FREE_SEGMENTS_MIN: u64 = 4;
/// The headroom is also low below the size of the log divided by this number.
const LOW_DIVISOR: u64 = 6;
/// Space is short below this multiple of the low headroom.
const SHORT_FACTOR: u64 = 2;
/// A disk is nearly full below the size of the log divided by this number. Compaction may have to
/// replay the whole log before it frees anything, while appends go on.
const NEARLY_FULL_DIVISOR: u64 = 8;

/// A replica counts on 1/4 of the free space, because other logs and files grow too.
const AFFORDABLE_DIVISOR: u64 = 4;
/// A replica with this much free space sets no limit: it may lag freely, and has nothing to report.
const UNLIMITED_BYTES: u64 = 4 << 30;
/// That space must also hold this many segments.
const UNLIMITED_SEGMENTS: u64 = 16;

/// How scarce space is. Each level includes the effects of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    Ample,
    /// Packing runs without pauses, and before other jobs.
    Short,
    /// A new segment waits until two old ones are packed.
    Low,
    /// Compaction need not wait for the undo window, in which a deletion can be rolled back.
    NearlyFull,
    /// A new segment waits until nothing is left to pack.
    Critical,
    /// The next segment got no space. Records are refused before the end of the last one, no parity
    /// is written, and nothing that frees space waits.
    Full,
}

/// The sizes by which the level is chosen.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// The free space of the file system that no job has claimed.
    pub(super) headroom_bytes: u64,
    /// How much the files may still grow within `Config::retain_disk_bytes`.
    pub(super) limit_headroom_bytes: u64,
    /// The length of all segment files.
    pub(super) log_bytes: u64,
    pub(super) segment_bytes: u64,
}

/// The headroom is low below this size.
fn low_bytes(sample: Sample) -> u64 {
    (FREE_SEGMENTS_MIN * sample.segment_bytes).max(sample.log_bytes / LOW_DIVISOR)
}

/// How much a log has to free, so that it can write two more segments before its space is short.
pub(super) fn missing_bytes(sample: Sample) -> u64 {
    let wanted_bytes = SHORT_FACTOR * low_bytes(sample) + 2 * sample.segment_bytes;
    wanted_bytes.saturating_sub(sample.headroom_bytes.min(sample.limit_headroom_bytes))
}

/// The level for these sizes. Never [`Level::Full`]: only the attempt to create a segment proves
/// that. Nearing `Config::retain_disk_bytes` leads at most to `Level::Low`, which speeds up
/// packing, because retention frees that space by itself.
pub(super) fn level(sample: Sample) -> Level {
    let Sample { headroom_bytes, limit_headroom_bytes, log_bytes, segment_bytes } = sample;
    let few_segments_bytes = FREE_SEGMENTS_MIN * segment_bytes;
    let low_bytes = low_bytes(sample);
    let growth_bytes = headroom_bytes.min(limit_headroom_bytes);
    if headroom_bytes < few_segments_bytes.min(log_bytes) {
        Level::Critical
    } else if headroom_bytes < log_bytes / NEARLY_FULL_DIVISOR {
        Level::NearlyFull
    } else if growth_bytes < low_bytes {
        Level::Low
    } else if growth_bytes < SHORT_FACTOR * low_bytes {
        Level::Short
    } else {
        Level::Ample
    }
}

/// The last segment that a replica expects to have space for; `u64::MAX` for no limit. A low
/// estimate refuses no record. It only limits how far the leader may be ahead.
pub(super) fn affordable_segment(
    allocated_segment: u64,
    free_bytes: u64,
    segment_bytes: u64,
) -> u64 {
    let free_segments = free_bytes / segment_bytes;
    if free_bytes >= UNLIMITED_BYTES && free_segments >= UNLIMITED_SEGMENTS {
        return u64::MAX;
    }
    allocated_segment + free_segments / AFFORDABLE_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_follows_the_headroom() {
        // In segments.
        for (headroom, limit_headroom, log, expected) in [
            (8, 1000, 10, Level::Ample),
            (7, 1000, 10, Level::Short),
            (3, 1000, 10, Level::Critical),
            (3, 1000, 2, Level::Low),
            (1, 1000, 2, Level::Critical),
            (160, 1000, 480, Level::Ample),
            (159, 1000, 480, Level::Short),
            (79, 1000, 480, Level::Low),
            (59, 1000, 480, Level::NearlyFull),
            (3, 1000, 480, Level::Critical),
            (1000, 159, 480, Level::Short),
            (1000, 0, 480, Level::Low),
        ] {
            let sample = Sample {
                headroom_bytes: headroom << 20,
                limit_headroom_bytes: limit_headroom << 20,
                log_bytes: log << 20,
                segment_bytes: 1 << 20,
            };
            assert_eq!(level(sample), expected, "{sample:?}");
        }
    }

    #[test]
    fn only_scarce_space_sets_a_limit() {
        assert_eq!(affordable_segment(7, 4 << 30, 64 << 20), u64::MAX);
        assert_eq!(affordable_segment(7, 4 << 30, 1 << 30), 8);
        assert_eq!(affordable_segment(7, 1 << 30, 64 << 20), 11);
        assert_eq!(affordable_segment(7, 200 << 20, 64 << 20), 7, "other logs may take it");
    }
}
