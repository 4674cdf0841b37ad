//! Reports which checkpoints the embedder must take before the log can drop segments that are due.
//!
//! A log keeps the records that its older checkpoint needs, and a replica also those of a
//! checkpoint from before its newest segment. Appends cause new checkpoints, so a quiet log would
//! keep these records for ever. Two checkpoints release all segments but the newest one: one at
//! the start of that segment, and a later one. Only the owner of the state can write them.
//! A log that keeps more than two checkpoints still waits for appends, and so does a `StateLog`.
//!
//! Invariants
//!  NEEDED-1. No checkpoint is requested while nothing waits for one. Test:
//!      `a_log_that_drops_nothing_takes_no_extra_checkpoints`.

use crate::Lsn;
use crate::checkpoint::{self, CheckpointReader};
use crate::format::checkpoint::Kind;
use crate::log::Log;
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;
use crate::sync::atomic::Ordering;

impl Log {
    /// Whether segments wait for a checkpoint of all committed records.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_checkpoint(&self) -> bool {
        let shared = &self.shared;
        let unsaved_lsn = Lsn::new(shared.checkpoints.unsaved_lsn.load(Ordering::Acquire));
        if unsaved_lsn == Lsn::NONE && !shared.has_due_segment() {
            return false;
        }
        let maintenance = shared.lock_maintenance();
        let newest_lsn = maintenance.whole_checkpoints().next().unwrap_or(Lsn::FIRST);
        let has_unsaved_removals = newest_lsn < unsaved_lsn.min(shared.committed_end());
        has_unsaved_removals
            || shared.releasing_lsn(&maintenance).is_some_and(|lsn| newest_lsn <= lsn)
    }

    /// If segments wait for a checkpoint that is older than the newest one, the LSN of that missing
    /// checkpoint. It is the start of a segment, and the records below it are committed.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_earlier_checkpoint(&self) -> Option<Lsn> {
        let shared = &self.shared;
        if !shared.has_due_segment() {
            return None;
        }
        let maintenance = shared.lock_maintenance();
        let lsn = shared.releasing_lsn(&maintenance)?;
        let has_later = maintenance.whole_checkpoints().any(|known| known > lsn);
        let exists = maintenance.whole_checkpoints().any(|known| known == lsn);
        (has_later && !exists).then_some(lsn)
    }

    /// The newest intact checkpoint at or before an LSN, if the log has all records after it.
    #[doc(hidden)]
    #[must_use]
    pub fn checkpoint_at_or_before(&self, lsn: Lsn) -> Option<CheckpointReader> {
        let shared = &self.shared;
        let usable = self.first_lsn()..=lsn;
        let mut lsns = self.checkpoints();
        lsns.retain(|known| usable.contains(known));
        let (reader, _) =
            checkpoint::newest(&*shared.disk, Kind::State, &lsns, shared.log_id, &|| ());
        reader
    }
}

impl LogShared {
    /// Notes that the segment that ends at this LSN is due, but could not be dropped.
    pub(crate) fn note_due_segment(&self, end_lsn: Lsn) {
        self.checkpoints.due_lsn.store(end_lsn.get(), Ordering::Release);
    }

    /// Whether the oldest segment is due and could not be dropped. Does not lock `maintenance`,
    /// whose holder may wait for the disk.
    fn has_due_segment(&self) -> bool {
        let due_lsn = Lsn::new(self.checkpoints.due_lsn.load(Ordering::Acquire));
        self.segments.first().is_some_and(|first| first.extent().end_lsn == due_lsn)
    }

    /// The end of the records that are both committed and durable here.
    fn committed_end(&self) -> Lsn {
        self.commit_lsn().min(self.progress.durable_lsn())
    }

    /// The LSN at which a checkpoint would release the segment that is due: the start of the newest
    /// segment with a committed record. `None` if no checkpoint would help.
    fn releasing_lsn(&self, maintenance: &Maintenance) -> Option<Lsn> {
        let due_lsn = Lsn::new(self.checkpoints.due_lsn.load(Ordering::Acquire));
        if !self.has_due_segment() || due_lsn <= self.trim_limit(maintenance) {
            return None;
        }
        let last_committed_lsn = Lsn::new(self.committed_end().get().saturating_sub(1));
        let start_lsn = self.segments.find(last_committed_lsn)?.header.base_lsn;
        (due_lsn <= start_lsn).then_some(start_lsn)
    }
}
