//! A point in the log, identified by its segment and offset alone.

use cairnlog_engine::replica::LogPosition;

use crate::layout::layout;

layout! {
    /// A segment, and an offset in it. All replicas have the same batch at the same offset, so
    /// comparing these values shows which replica of one leader's log is longer. Unlike a
    /// [`LogPosition`], the value says nothing about the content of the log.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub struct SegmentOffset {
        /// The number of the segment.
        pub segment: u64,
        /// Bytes from the start of the segment.
        pub offset: u64,
    }
}

impl SegmentOffset {
    /// The start of a log, before its first segment.
    pub const START: SegmentOffset = SegmentOffset { segment: 0, offset: 0 };

    /// The segment and offset of a position.
    #[must_use]
    pub const fn of(position: &LogPosition) -> SegmentOffset {
        SegmentOffset { segment: position.segment, offset: position.offset }
    }
}

/// The engine passes segment and offset as a pair.
impl From<(u64, u64)> for SegmentOffset {
    fn from(pair: (u64, u64)) -> SegmentOffset {
        let (segment, offset) = pair;
        SegmentOffset { segment, offset }
    }
}

impl From<SegmentOffset> for (u64, u64) {
    fn from(at: SegmentOffset) -> (u64, u64) {
        (at.segment, at.offset)
    }
}
