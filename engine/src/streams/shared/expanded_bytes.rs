//! Estimates how long segments would be if their bundles were expanded.
//!
//! The table of streams counts the bytes of records, and a segment can hold several times its own
//! length of them. So whatever compares the two has to use these estimates, which come from the
//! index.

use super::Streams;
use crate::LsnRange;
use crate::segment::Segment;

impl Streams {
    /// Whether the index has counted a bundle. Its segment may be gone.
    pub(in crate::streams) fn may_have_bundles(&self) -> bool {
        self.index.lock().tallies.has_bundles()
    }

    /// The expanded length of the batches of `lsns`, which take `stored_bytes`.
    pub(in crate::streams) fn expanded_bytes(&self, lsns: &LsnRange, stored_bytes: u64) -> u64 {
        if !self.may_have_bundles() {
            return stored_bytes;
        }
        stored_bytes.max(self.index.lock().tallies.bytes_in(lsns))
    }

    /// The expanded length of the batches of a segment.
    pub(in crate::streams) fn expanded_bytes_of(&self, segment: &Segment) -> u64 {
        let extent = segment.extent();
        self.expanded_bytes(&(segment.header.base_lsn..extent.end_lsn), extent.end_offset)
    }
}
