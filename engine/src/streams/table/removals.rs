//! Tracks the LSN of the newest trim, deletion or other change that makes records unneeded. Their
//! space can be freed only when a checkpoint has that change.
//!
//! The LSN is an upper bound: it is not saved, and a rollback does not lower it.

use super::{Stream, StreamTable};
use crate::Lsn;
use crate::streams::operation::Operation;

impl StreamTable {
    /// No record after this LSN has removed or released any records. It may be 0 if all such
    /// changes precede the segment in which the table was loaded.
    pub(in crate::streams) fn removal_lsn(&self) -> Lsn {
        self.removal_lsn
    }

    /// A loaded table does not say when records were removed. If it shows any sign of a removal,
    /// this assumes that its last record was one.
    pub(in crate::streams) fn estimate_removal_lsn(&mut self) {
        let has_removed = |stream: &Stream| {
            stream.first_sequence > 0 || !stream.holes().is_empty() || stream.is_left_to_branches()
        };
        if !self.metadata.deleted.is_empty() || self.streams.iter().any(has_removed) {
            self.removal_lsn = Lsn::new(self.end_lsn.get().saturating_sub(1));
        }
    }

    /// Raises `removal_lsn` if the operation at `lsn` may make records unneeded.
    pub(super) fn note_removal_by_operation(&mut self, lsn: Lsn, operation: &Operation) {
        if matches!(
            operation,
            Operation::Trim { .. }
                | Operation::Remove(_)
                | Operation::Delete { .. }
                | Operation::Commit { stream: None, .. }
                | Operation::AcceptLoss { .. }
                | Operation::Erase { .. }
                | Operation::Tier { .. }
        ) {
            self.removal_lsn = lsn;
        }
    }

    /// Call this before a stream changes. An empty stream that expires when unused keeps the
    /// segment of its last use, and the change may release that segment.
    pub(super) fn note_release_of_last_use(&mut self, lsn: Lsn, slot: u32) {
        let stream = self.at(slot);
        // A change right after the last use, as when an append creates its stream, frees nothing.
        if stream.sequences().is_empty()
            && stream.needed_use_lsn().is_some_and(|used_lsn| used_lsn.next() < lsn)
        {
            self.removal_lsn = lsn;
        }
    }
}
