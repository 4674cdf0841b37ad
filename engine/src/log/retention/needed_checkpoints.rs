//! Tells the application which checkpoints to take so that the log can drop segments that are
//! due.
//!
//! A log keeps two checkpoints by default, and all records from the older one on. A replica also
//! keeps a checkpoint from before its newest segment. Checkpoints are normally triggered by
//! appends, so an idle log would keep these records forever. Two new checkpoints release every
//! segment but the newest: one at the start of that segment, and a later one. Only the application
//! can write these checkpoints, because it owns the state.
//!
//! This does not help a log that keeps more than two checkpoints, or a `StateLog`. Such logs
//! release their segments only after more appends.
//!
//! Invariants
//!  NEEDED-1. A checkpoint is requested only if it is needed to free space. Test:
//!      `a_log_that_drops_nothing_takes_no_extra_checkpoints`.

use super::{Retention, trim_limit};
use crate::checkpoint::{self, CheckpointReader};
use crate::format::checkpoint::Kind;
use crate::log::Log;
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;
use crate::sync::atomic::Ordering;
use crate::{IoFailure, Lsn};

impl Log {
    /// Whether a checkpoint of all committed records is needed before segments can be dropped, or
    /// in place of a damaged one.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_checkpoint(&self) -> bool {
        self.shared.needs_checkpoint()
    }

    /// Whether a checkpoint has found the disk full, and a retry would not get the reserve.
    #[doc(hidden)]
    #[must_use]
    pub fn keeps_reserve_despite(&self, failure: &IoFailure) -> bool {
        failure.is_full() && !self.shared.lends_reserve_to_checkpoint()
    }

    /// Returns the LSN at which a checkpoint older than the newest one is needed before segments
    /// can be dropped. That LSN is the start of a segment, and the records below it are committed.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_earlier_checkpoint(&self) -> Option<Lsn> {
        let shared = &self.shared;
        if !shared.retention.has_due_segment(shared) {
            return None;
        }
        let maintenance = shared.maintenance.lock();
        let lsn = shared.retention.unblocking_checkpoint_lsn(shared, &maintenance)?;
        let has_later = maintenance.intact_checkpoints().any(|known| known > lsn);
        let exists = maintenance.intact_checkpoints().any(|known| known == lsn);
        (has_later && !exists && lsn >= shared.horizon.lsn()).then_some(lsn)
    }

    /// The newest intact checkpoint at or before an LSN, if the log has all records after it.
    #[doc(hidden)]
    #[must_use]
    pub fn checkpoint_at_or_before(&self, lsn: Lsn) -> Option<CheckpointReader> {
        let shared = &self.shared;
        let usable = self.first_lsn().max(shared.horizon.lsn())..=lsn;
        let mut lsns = self.checkpoints();
        lsns.retain(|known| usable.contains(known));
        let (reader, _) =
            checkpoint::newest(&*shared.disk, Kind::State, &lsns, shared.log_id, &|| ());
        reader
    }
}

impl LogShared {
    fn needs_checkpoint(&self) -> bool {
        if self.checkpoints.is_replacement_due.load(Ordering::Acquire) {
            return true;
        }
        let unsaved_lsn = Lsn::new(self.checkpoints.unsaved_lsn.load(Ordering::Acquire));
        if unsaved_lsn == Lsn::NONE && !self.retention.has_due_segment(self) {
            return false;
        }
        let maintenance = self.maintenance.lock();
        let newest_lsn = maintenance.intact_checkpoints().next().unwrap_or(Lsn::FIRST);
        // Records were removed from streams, and no checkpoint covers the removal yet.
        let has_unsaved_removals = newest_lsn < unsaved_lsn.min(committed_end(self));
        has_unsaved_removals
            || self
                .retention
                .unblocking_checkpoint_lsn(self, &maintenance)
                .is_some_and(|lsn| newest_lsn <= lsn)
    }

    /// CHECKPOINTS-6. Takes the maintenance lock.
    pub(in crate::log) fn lends_reserve_to_checkpoint(&self) -> bool {
        let is_replica_with_streams = self.config.is_replica && self.superblock.has_streams();
        !is_replica_with_streams
            || self.lacks_space.load(Ordering::Acquire)
            || self.needs_checkpoint()
    }
}

impl Retention {
    /// Records that the segment that ends at `end_lsn` is due, but could not be dropped.
    pub(crate) fn record_undroppable_segment(&self, end_lsn: Lsn) {
        self.due_lsn.store(end_lsn.get(), Ordering::Release);
    }

    /// Whether the oldest segment is due and could not be dropped. Does not lock `maintenance`,
    /// whose holder may wait for the disk.
    fn has_due_segment(&self, log: &LogShared) -> bool {
        let due_lsn = Lsn::new(self.due_lsn.load(Ordering::Acquire));
        log.reads.segments().first().is_some_and(|first| first.extent().end_lsn == due_lsn)
    }

    /// The LSN at which a checkpoint would release the segment that is due: the start of the newest
    /// segment with a committed record. `None` if no checkpoint would help.
    fn unblocking_checkpoint_lsn(&self, log: &LogShared, maintenance: &Maintenance) -> Option<Lsn> {
        let due_lsn = Lsn::new(self.due_lsn.load(Ordering::Acquire));
        if !self.has_due_segment(log) || due_lsn <= trim_limit(log, maintenance) {
            return None;
        }
        let last_committed_lsn = Lsn::new(committed_end(log).get().saturating_sub(1));
        let start_lsn = log.reads.segments().find(last_committed_lsn)?.header.base_lsn;
        (due_lsn <= start_lsn).then_some(start_lsn)
    }
}

/// The end of the records that are both committed and durable here.
fn committed_end(log: &LogShared) -> Lsn {
    log.reads.commit_lsn().min(log.reads.progress().durable_lsn())
}
