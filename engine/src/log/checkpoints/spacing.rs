//! Compares the size of the newest checkpoint with the growth of the log since, so that a large
//! state is saved less often. Both are known again after a restart.
//!
//! Invariant SPACING-1. Large checkpoints that only shorten recovery take at most a quarter of the
//! bytes of the log. Test: `a_large_table_is_saved_when_the_log_has_grown`.
//!
//! Bounds: each segment is counted once. A large checkpoint needs the index of one segment.

use super::Checkpoints;
use crate::Lsn;

/// A checkpoint with at most this much content does not delay the next one.
const SMALL_CHECKPOINT_BYTES: u64 = 1 << 20;
/// The log grows by this many times the content of a checkpoint before the next one. Four would
/// leave no space for checksums and parity.
const GROWTH_FACTOR: u64 = 5;

/// The newest checkpoint that was loaded or written.
#[derive(Debug, Default)]
pub(super) struct Spacing {
    lsn: Lsn,
    content_bytes: u64,
    /// The oldest segment of the log at that time.
    first_segment: Option<u64>,
    growth: Option<Growth>,
}

/// A running count of the bytes that were appended since a checkpoint. It has reached `offset` in
/// `segment`.
#[derive(Clone, Copy, Debug)]
struct Growth {
    bytes: u64,
    segment: u64,
    offset: u64,
}

/// A large checkpoint, after which the log has grown too little for another one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecentCheckpoint {
    pub(crate) lsn: Lsn,
    pub(crate) content_bytes: u64,
    pub(crate) growth_bytes: u64,
    /// Whether the open log has dropped a segment since.
    pub(crate) has_dropped_segments: bool,
}

impl Checkpoints {
    /// Remembers a checkpoint that was loaded or written, if it is the newest one.
    pub(in crate::log) fn record_size(&self, lsn: Lsn, content_bytes: u64) {
        let first_segment = self.reads.segments().first().map(|segment| segment.number());
        let mut spacing = self.spacing.lock();
        if lsn > spacing.lsn {
            *spacing = Spacing { lsn, content_bytes, first_segment, growth: None };
            drop(spacing);
            self.space.record_checkpoint(content_bytes);
        }
    }

    /// The size of the newest checkpoint that was loaded or written; 0 if there was none.
    pub(super) fn newest_content_bytes(&self) -> u64 {
        self.spacing.lock().content_bytes
    }

    /// The newest checkpoint, if it is large and the log has grown too little for another one.
    /// `None` also if that growth cannot be measured.
    pub(crate) fn recent_large_checkpoint(&self) -> Option<RecentCheckpoint> {
        let mut spacing = self.spacing.lock();
        let Spacing { lsn, content_bytes, first_segment, growth } = *spacing;
        // A checkpoint from another replica may be ahead of this log.
        if content_bytes <= SMALL_CHECKPOINT_BYTES || lsn > self.reads.progress().durable_lsn() {
            return None;
        }
        let growth = growth.or_else(|| self.start_of_growth(lsn))?;
        spacing.growth = self.extend_growth(growth);
        let growth_bytes = spacing.growth?.bytes;
        if growth_bytes >= content_bytes.saturating_mul(GROWTH_FACTOR) {
            return None;
        }
        let has_dropped_segments = self.reads.segments().get(first_segment?).is_none();
        Some(RecentCheckpoint { lsn, content_bytes, growth_bytes, has_dropped_segments })
    }

    /// An empty count that starts near `lsn`: at the first batch from there on that the sparse
    /// index of the segment lists, or else at the end of that segment.
    fn start_of_growth(&self, lsn: Lsn) -> Option<Growth> {
        let segment = self.reads.segments().find(lsn)?;
        let index = self.reads.segments().index(&segment, &*self.disk).ok().flatten()?;
        let entry = index.find_after(Lsn::new(lsn.get().saturating_sub(1)));
        let offset = entry.map_or(segment.extent().end_offset, |entry| entry.offset);
        Some(Growth { bytes: 0, segment: segment.number(), offset })
    }

    /// Counts the bytes up to the end of the log. `None` if a segment is gone.
    fn extend_growth(&self, mut growth: Growth) -> Option<Growth> {
        loop {
            let is_last = self.reads.segments().get(growth.segment + 1).is_none();
            let end_offset = self.reads.segments().get(growth.segment)?.extent().end_offset;
            let bytes = growth.bytes + end_offset.saturating_sub(growth.offset);
            if is_last {
                return Some(Growth { bytes, segment: growth.segment, offset: end_offset });
            }
            growth = Growth { bytes, segment: growth.segment + 1, offset: 0 };
        }
    }
}
