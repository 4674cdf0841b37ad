//! Tells the application which checkpoints to take so that the log can drop the segments that are
//! due: those that retention or a trim would drop, if no checkpoint needed them.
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

use super::Checkpoints;
use crate::Lsn;
use crate::config::CHECKPOINTS_KEPT_MIN;
use crate::log::maintenance::Maintenance;
use crate::sync::atomic::Ordering;

impl Checkpoints {
    /// Whether a new checkpoint would replace a damaged one, or let the log free space.
    pub(in crate::log) fn needs_checkpoint(&self) -> bool {
        if self.is_replacement_due.load(Ordering::Acquire) {
            return true;
        }
        let unsaved_lsn = Lsn::new(self.unsaved_lsn.load(Ordering::Acquire));
        if unsaved_lsn == Lsn::NONE && !self.has_due_segment() {
            return false;
        }
        let maintenance = self.maintenance.lock();
        let newest_lsn = maintenance.checkpoints.intact().next().unwrap_or(Lsn::FIRST);
        // Records were removed from streams, and no checkpoint covers the removal yet.
        let has_unsaved_removals = newest_lsn < unsaved_lsn.min(self.committed_end());
        has_unsaved_removals
            || self.unblocking_checkpoint_lsn(&maintenance).is_some_and(|lsn| newest_lsn <= lsn)
    }

    /// Whether the next checkpoint may use the space of the reserve (CHECKPOINTS-6). Takes the
    /// maintenance lock.
    pub(in crate::log) fn may_use_reserve(&self) -> bool {
        let is_replica_with_streams = self.config.is_replica && self.superblock.has_streams();
        !is_replica_with_streams || self.space.is_full() || self.needs_checkpoint()
    }

    /// Records that the segment that ends at `end_lsn` is due, but could not be dropped.
    pub(crate) fn record_undroppable_segment(&self, end_lsn: Lsn) {
        self.due_lsn.store(end_lsn.get(), Ordering::Release);
    }

    /// Whether the oldest segment is due and could not be dropped. Does not lock `maintenance`,
    /// whose holder may wait for the disk.
    pub(crate) fn has_due_segment(&self) -> bool {
        let due_lsn = Lsn::new(self.due_lsn.load(Ordering::Acquire));
        self.reads.segments().first().is_some_and(|first| first.extent().end_lsn == due_lsn)
    }

    /// The LSN at which a checkpoint would release the segment that is due: the start of the newest
    /// segment with a committed record. `None` if no checkpoint would help.
    fn unblocking_checkpoint_lsn(&self, maintenance: &Maintenance) -> Option<Lsn> {
        let due_lsn = Lsn::new(self.due_lsn.load(Ordering::Acquire));
        if !self.has_due_segment() || due_lsn <= self.trim_limit(maintenance) {
            return None;
        }
        if due_lsn > self.reads.cold().drop_limit() {
            // The segment waits for the backup.
            return None;
        }
        let last_committed_lsn = Lsn::new(self.committed_end().get().saturating_sub(1));
        let start_lsn = self.reads.segments().find(last_committed_lsn)?.header.base_lsn;
        (due_lsn <= start_lsn).then_some(start_lsn)
    }

    /// See `Log::needs_earlier_checkpoint`.
    pub(in crate::log) fn needs_earlier_checkpoint(&self) -> Option<Lsn> {
        if !self.has_due_segment() {
            return None;
        }
        let maintenance = self.maintenance.lock();
        let lsn = self.unblocking_checkpoint_lsn(&maintenance)?;
        let has_later = maintenance.checkpoints.intact().any(|known| known > lsn);
        let exists = self.is_intact(&maintenance, lsn);
        (has_later && !exists && lsn >= self.horizon.lsn()).then_some(lsn)
    }

    /// Records that records below `lsn` were removed from their streams, and that their space can
    /// be freed only after a checkpoint has saved that. 0 if the newest checkpoint covers all
    /// removals.
    pub(crate) fn set_unsaved_lsn(&self, lsn: Lsn) {
        self.unsaved_lsn.store(lsn.get(), Ordering::Release);
    }

    /// The end of the records that are both committed and durable here.
    fn committed_end(&self) -> Lsn {
        self.reads.commit_lsn().min(self.reads.progress().durable_lsn())
    }

    /// Segments with records at or after this LSN are not dropped.
    pub(in crate::log) fn trim_limit(&self, maintenance: &Maintenance) -> Lsn {
        if self.horizon.has_rollback_limit() {
            // The replica is catching up to a checkpoint that it has received. Until then, it may
            // have to go back to its own checkpoints and records (CATCH-UP-2).
            return Lsn::NONE;
        }
        let committed_lsn = if self.config.is_replica {
            // Keep the last committed record. Everything before it is committed, including batches
            // without records, and is therefore identical on all replicas. Any point where another
            // replica diverges is therefore in a retained segment.
            Lsn::new(self.reads.commit_lsn().get().saturating_sub(1))
        } else {
            Lsn::MAX
        };

        // As long as nothing has been removed, the state can be rebuilt from the records if a
        // checkpoint is damaged. So dropping starts only when there is a second checkpoint to fall
        // back on.
        let has_all_records = self.horizon.lsn() == Lsn::NONE
            && self
                .reads
                .segments()
                .first()
                .is_none_or(|first| first.header.base_lsn == Lsn::FIRST);
        let needs_fallback = has_all_records && !self.has_copied_checkpoint(maintenance);
        let checkpoints_needed = if needs_fallback { CHECKPOINTS_KEPT_MIN } else { 1 };
        if self.config.trim_needs_checkpoint
            && maintenance.checkpoints.intact().count() < checkpoints_needed
        {
            return Lsn::NONE;
        }

        // A full follower seals its last segment, and may know of commits beyond it. That segment
        // stays, so that the log has an end.
        let sealed_last = self.reads.segments().last().filter(|last| last.is_sealed());
        let kept_lsn = sealed_last.map_or(Lsn::MAX, |last| last.header.base_lsn);

        let restore_lsn = self.first_lsn_for_restore(maintenance).min(self.pending_lsn());
        restore_lsn.min(committed_lsn).min(kept_lsn).min(self.tiering_limit(restore_lsn))
    }

    /// The part of [`Checkpoints::trim_limit`] that protects a tiered log (COLD-3). A start of the
    /// log uses a checkpoint at or after `restore_lsn`.
    fn tiering_limit(&self, restore_lsn: Lsn) -> Lsn {
        let cold = self.reads.cold();
        if self.config.awaits_retain_from && self.superblock.has_streams() && !cold.is_known() {
            return Lsn::NONE;
        }
        match cold.tiering() {
            // Such a checkpoint would not tell that the dropped records are in the backup.
            Some(tiering) if restore_lsn <= tiering.lsn => tiering.oldest_lsn,
            _ => cold.drop_limit(),
        }
    }
}
