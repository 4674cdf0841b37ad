//! The calls by which the owner of a log tells the [`Compactor`] what it needs to know, asks it for
//! a round, or runs it in the calling thread.
//!
//! An erasure, or a request for a round, makes compaction ignore the undo window: the time for
//! which a deletion can be undone. `reclaim` is the job that drops the oldest segments whole
//! (`retention::reclaim`). Routine rounds yield to it, that is, they wait while it has work.

use std::sync::atomic::Ordering;

use super::Compactor;
use crate::Lsn;
use crate::log::compaction_control::CompactionJob;
use crate::log::space::Level;
use crate::segment::Segment;

/// A nearly full disk keeps its undo window if it has space for the appends of this many windows.
const FREE_UNDO_WINDOWS_MIN: u64 = 8;

/// The part of the [`Inputs`](super::Inputs) that comes from the table of streams.
pub(in crate::streams) struct TableInputs {
    /// What was dead at this LSN has to leave the files. `None` while compaction is off.
    pub(in crate::streams) erase_lsn: Option<Lsn>,
    /// The log has lost records, and no operator has accepted that.
    pub(in crate::streams) has_loss: bool,
    /// The name and the position of the slowest consumer of the whole log.
    pub(in crate::streams) slowest_consumer: Option<(String, Lsn)>,
}

/// The part of the [`Inputs`](super::Inputs) that comes from a pass of `reclaim`.
pub(in crate::streams) struct ReclaimInputs {
    pub(in crate::streams) undo_checkpoint_lsn: Lsn,
    pub(in crate::streams) is_disk_full: bool,
    pub(in crate::streams) yields_to_reclaim: bool,
    pub(in crate::streams) dropped_bytes: u64,
}

impl Compactor {
    /// Stores the inputs. Returns the LSN that a checkpoint has to reach for an erasure or a
    /// request, or 0.
    pub(in crate::streams) fn feed(&self, table: TableInputs) -> Lsn {
        let TableInputs { erase_lsn, has_loss, slowest_consumer } = table;
        let shared = &*self.shared;
        shared.compaction.is_on.store(erase_lsn.is_some(), Ordering::Release);
        shared.compaction.erase_lsn.store(erase_lsn.map_or(0, Lsn::get), Ordering::SeqCst);
        self.change_inputs(|inputs| {
            inputs.erase_lsn = erase_lsn;
            inputs.has_loss = has_loss;
            inputs.slowest_consumer = slowest_consumer;
        });
        let end_lsn = self.pending_erasure();
        let segments_end = end_lsn.and_then(|lsn| self.erasure_segments_end(lsn));
        segments_end.map(Lsn::next).max(self.pending_request()).unwrap_or(Lsn::NONE)
    }

    /// Asks for a round by a checkpoint that reaches `end_lsn`, whatever the undo window is. Has no
    /// effect until that LSN is committed, nor while compaction is off or paused.
    pub(in crate::streams) fn request(&self, end_lsn: Lsn) {
        let compacts = self.shared.compaction.is_on() && self.shared.config.compact != Some(false);
        if compacts && end_lsn <= self.committed_lsn() {
            self.change_inputs(|inputs| inputs.requested_lsn = inputs.requested_lsn.max(end_lsn));
        }
    }

    /// Lets the request for `end_lsn` compact segments that the backup has not copied.
    pub(in crate::streams) fn skip_backup(&self, end_lsn: Lsn) {
        let mut inputs = self.inputs.lock();
        inputs.skips_backup_lsn = inputs.skips_backup_lsn.max(end_lsn);
    }

    /// Whether a request that skips the backup needs this segment. Once that request is fulfilled,
    /// the backup holds its segments again.
    pub(super) fn skips_backup_of(&self, segment: &Segment) -> bool {
        let end_lsn = self.inputs.lock().skips_backup_lsn;
        segment.header.base_lsn < end_lsn && self.status.lock().compacted_lsn < end_lsn
    }

    /// The `end_lsn` of the request that is not fulfilled yet, if there is one.
    pub(in crate::streams) fn pending_request(&self) -> Option<Lsn> {
        let end_lsn = self.inputs.lock().requested_lsn;
        (end_lsn > self.status.lock().compacted_lsn).then_some(end_lsn)
    }

    /// Asks the disk whether it is nearly full, and returns that.
    pub(in crate::streams) fn check_nearly_full(&self) -> bool {
        let shared = &*self.shared;
        let compacts = shared.compaction.is_on() && shared.config.compact != Some(false);
        let is_nearly_full = compacts && shared.space.measure().level >= Level::NearlyFull;
        self.inputs.lock().is_nearly_full = is_nearly_full;
        is_nearly_full
    }

    /// Whether the appends since `window_start_lsn` are about to use up the free space. Only those
    /// of this process count, so that an upgrade alone never ends an undo window.
    pub(in crate::streams) fn is_filling_disk(&self, window_start_lsn: Lsn) -> bool {
        let shared = &*self.shared;
        let Some(last) = shared.reads.segments().last() else { return false };
        let window_segment =
            shared.reads.segments().find(window_start_lsn).map_or(0, |one| one.number());
        let first_segment = self.first_new_segment.max(window_segment + 1);
        let new_segments = (last.number() + 1).saturating_sub(first_segment);
        let appended_bytes = new_segments.saturating_mul(shared.config.segment_bytes);
        shared.space.measure().headroom_bytes / FREE_UNDO_WINDOWS_MIN < appended_bytes
    }

    /// Stores what a pass of `reclaim` has found.
    pub(in crate::streams) fn feed_from_reclaim(&self, pass: ReclaimInputs) {
        self.change_inputs(|inputs| {
            inputs.undo_checkpoint_lsn = pass.undo_checkpoint_lsn;
            inputs.is_disk_full = pass.is_disk_full;
            inputs.yields_to_reclaim = pass.yields_to_reclaim;
            inputs.dropped_bytes = pass.dropped_bytes;
        });
    }

    /// Lets routine rounds begin again, after a pass of `reclaim` has failed.
    pub(in crate::streams) fn stop_yielding(&self) {
        self.change_inputs(|inputs| inputs.yields_to_reclaim = false);
    }

    /// In a log without threads, does the compaction that is due in the calling thread.
    pub(in crate::streams) fn compact_if_threadless(&self) {
        if !self.shared.has_threads && self.is_due() {
            while self.step() {}
        }
    }

    /// Does all the compaction that is possible now in the calling thread, even if a routine round
    /// is not due.
    pub(in crate::streams) fn compact_now(&self) {
        let mut work = self.work.lock();
        work.history.forget_last_round();
        drop(work);
        while self.step() {}
    }
}
