//! Fits the files of a trimmed log to its working set: the most bytes that it has needed since just
//! before its last trim. Retention counts as a trim.
//!
//! A log that is trimmed often therefore cycles through a few short files. It takes little space,
//! and overwrites blocks that need no zeros first. If the trims stop, the segments grow again. The
//! working set of an idle log is only what it holds, and it keeps no spares.
//!
//! Replicas keep the lengths of `segment_lengths`, on which all nodes of a cluster agree. So does a
//! log whose segments have a chosen length.
//!
//! Invariant WORKING-SET-1. The working set decides only the lengths of files that hold no records.
//!     Test: `short_reused_files_with_a_cut_at_each_operation`.
//!
//! Crash: the working set is not stored. After an open, it is the length of the log.

use super::{SegmentPool, UnusedSegment};
use crate::Lsn;
use crate::format::to_u64;
use crate::log::maintenance::Maintenance;
use crate::segment::Segment;
use crate::segment_lengths::SegmentLengths;
use crate::wal::scan::LogPosition;

/// The working set fills at least this many segments, because only whole segments are dropped.
const SEGMENTS_PER_WORKING_SET: u64 = 2;
/// A segment is planned for this many writes or more, because each segment costs several syncs, and
/// the space after its last batch is lost.
const WRITES_PER_SEGMENT_MIN: u64 = 16;
/// A short segment of a trimmed log is likely to be dropped within this time after its last batch.
const SHORT_LIFE_MS: u64 = 1000;

/// The size of the working set, as measured at the trims since the log was opened.
#[derive(Debug, Default)]
pub(crate) struct WorkingSet {
    /// The records before this LSN are not needed, even if their segment stays.
    trim_lsn: Lsn,
    /// The bytes that were needed just before the last trim.
    peak_bytes: u64,
    /// The end of the log when it was last found idle. It is idle for as long as it ends there.
    idle_end: Option<LogPosition>,
}

/// The lengths of new and reused files for a trimmed log, and whether it keeps spares.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct FilePlan {
    /// The length of a new segment.
    pub(in crate::log) segment_bytes: u64,
    /// The shortest file that is reused. The margin keeps a working set that wavers from replacing
    /// the files again and again.
    reused_bytes_min: u64,
    pub(super) working_set_bytes: u64,
    pub(super) keeps_spares: bool,
}

impl FilePlan {
    /// Whether an existing file of this length may become the next segment.
    pub(super) fn suits(&self, bytes: u64) -> bool {
        (self.reused_bytes_min..=self.segment_bytes).contains(&bytes)
    }

    /// The length of the next segment: if possible, that of a file which exists.
    pub(super) fn next_segment_bytes(&self, maintenance: &Maintenance) -> u64 {
        let unused = maintenance.pool.prepared.iter().map(|unused| unused.bytes);
        let spares = maintenance.pool.spares.iter().map(|spare| spare.bytes);
        unused.chain(spares).find(|bytes| self.suits(*bytes)).unwrap_or(self.segment_bytes)
    }
}

impl SegmentPool {
    /// Records that the log needs no record before `lsn`. Call it before their segments are
    /// dropped.
    pub(in crate::log) fn handle_trim(&self, maintenance: &mut Maintenance, lsn: Lsn) {
        let working_set = &mut maintenance.pool.working_set;
        if self.config.follows_working_set() && lsn > working_set.trim_lsn {
            working_set.peak_bytes = self.bytes_from(working_set.trim_lsn);
            working_set.trim_lsn = lsn;
        }
    }

    /// Records that nothing was written for some seconds. The next round shrinks the files.
    pub(in crate::log) fn handle_idle(&self, maintenance: &mut Maintenance, end: LogPosition) {
        maintenance.pool.working_set.peak_bytes = 0;
        maintenance.pool.working_set.idle_end = Some(end);
    }

    /// Estimates the bytes from `lsn` to the end of the log. It counts all segments but the first
    /// one in full, and takes the records of the first one to be equally long.
    fn bytes_from(&self, lsn: Lsn) -> u64 {
        let (Some(first), Some(last)) =
            (self.reads.segments().first(), self.reads.segments().last())
        else {
            return 0;
        };
        let extent = first.extent();
        let record_count = extent.end_lsn.since(first.header.base_lsn);
        let trimmed_count = lsn.since(first.header.base_lsn).min(record_count);
        let trimmed_bytes = extent.end_offset.saturating_mul(trimmed_count) / record_count.max(1);
        let unwritten_bytes = last.header.segment_bytes.saturating_sub(last.extent().end_offset);
        self.reads.segments().bytes().saturating_sub(trimmed_bytes + unwritten_bytes)
    }

    /// The files that suit the working set. `None` if the log has the lengths of `segment_lengths`.
    pub(in crate::log) fn file_plan(&self, maintenance: &Maintenance) -> Option<FilePlan> {
        if !self.config.follows_working_set() || !self.is_trimmed(&maintenance.pool.working_set) {
            return None;
        }
        let WorkingSet { trim_lsn, peak_bytes, idle_end } = maintenance.pool.working_set;
        let working_set_bytes = peak_bytes.max(self.bytes_from(trim_lsn));

        let state = self.state.lock();
        let writer = &state.writer;
        let is_idle = idle_end == Some(writer.durable_end()) && !writer.has_pending();
        let load_bytes = if is_idle { 0 } else { to_u64(writer.load_bytes()) };
        let bytes_for_load = load_bytes * WRITES_PER_SEGMENT_MIN;
        let wanted_bytes = bytes_for_load.max(working_set_bytes / SEGMENTS_PER_WORKING_SET);
        let lengths = SegmentLengths::of(&self.config);
        let planned_bytes = lengths.longest_within(writer.next_segment_number(), wanted_bytes);
        let bytes_min = writer.next_segment_bytes_min();
        Some(FilePlan {
            segment_bytes: planned_bytes.max(bytes_min),
            reused_bytes_min: (planned_bytes / 2).max(bytes_min),
            working_set_bytes,
            keeps_spares: !is_idle,
        })
    }

    /// Whether the log was trimmed, or retention is going to drop its first few segments.
    fn is_trimmed(&self, working_set: &WorkingSet) -> bool {
        working_set.trim_lsn > Lsn::FIRST
            || self.has_dropped_segments()
            || self
                .retention_limits
                .lock()
                .retain_bytes
                .is_some_and(|bytes| bytes < self.config.segment_bytes)
    }

    pub(super) fn has_dropped_segments(&self) -> bool {
        self.reads.segments().first().is_some_and(|first| first.number() > 1)
    }

    /// Whether a sealed segment is likely to be dropped before the scrub could finish its parity.
    pub(crate) fn may_be_dropped_soon(&self, segment: &Segment) -> bool {
        self.config.follows_working_set()
            && self.has_dropped_segments()
            && segment.header.segment_bytes < self.config.segment_bytes
            && self.clock.now_ms().abs_diff(segment.extent().last_time_ms) < SHORT_LIFE_MS
    }

    /// Gives back the space of spares, reserve and prepared segment that exceeds the working set.
    pub(in crate::log) fn fit_files_to_working_set(&self, maintenance: &mut Maintenance) {
        let Some(plan) = self.file_plan(maintenance) else { return };
        self.remove_needless_spares(maintenance, plan);
        if self.space.is_reserve_borrowed() {
            // No file can be created meanwhile.
            return;
        }
        self.space.fit_reserve(plan.working_set_bytes);

        let mut state = self.state.lock();
        let writer = &mut state.writer;
        // The open batch may have grown since the plan was made.
        let bytes_max = plan.segment_bytes.max(writer.next_segment_bytes_min());
        if writer.can_roll()
            && writer.next_segment_bytes() > bytes_max
            && let Some(long) = writer.take_prepared()
        {
            drop(state);
            maintenance.pool.prepared =
                Some(UnusedSegment { number: long.number, bytes: long.bytes });
            // An open file keeps its space.
            drop(long);
            self.prepare_segment_if_missing(maintenance);
        }
    }
}
