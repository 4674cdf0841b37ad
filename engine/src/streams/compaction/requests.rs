//! The calls by which the owner of a log feeds compaction, and asks for its results.

use std::sync::atomic::Ordering;

use super::status::{CompactionStatus, Erasure};
use crate::Lsn;
use crate::error::IoFailure;
use crate::log::scrub_state::ScrubJob;
use crate::streams::error::StreamError;
use crate::streams::replica_streams::ReplicaStreams;

impl ReplicaStreams {
    /// The state of compaction in this directory. Does not wait for the disk.
    #[must_use]
    pub fn compaction(&self) -> CompactionStatus {
        self.compactor.status()
    }

    /// Whether [`Config::compact`](crate::Config::compact) asks for compaction, and the log does
    /// not have it yet. A leader then appends
    /// [`StreamAppend::compacting`](crate::streams::StreamAppend::compacting).
    #[must_use]
    pub fn needs_compaction_turned_on(&self) -> bool {
        self.log.shared().config.compact == Some(true)
            && self.streams.with_table(|table| table.erase_lsn().is_none())
    }

    /// How far this directory has erased what was dead at `end_lsn`. The erasure itself is
    /// requested with [`StreamAppend::erasing`](crate::streams::StreamAppend::erasing).
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn erasure(&self, end_lsn: Lsn) -> Result<Erasure, StreamError> {
        let status = self.compaction();
        let copies = self.log.shared().copies_before(end_lsn);
        let copies = copies.map_err(|error| IoFailure::new("list", "the directory", error))?;
        Ok(Erasure { end_lsn, status, copies })
    }

    /// Deletes the [copies](Erasure::copies) that may have records below `end_lsn`.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn delete_copies(&self, end_lsn: Lsn) -> Result<(), StreamError> {
        let deleted = self.log.shared().delete_copies_before(end_lsn);
        Ok(deleted.map_err(|error| IoFailure::new("delete", "a copy of records", error))?)
    }

    /// Like [`StreamLog::branches_keeping`](crate::streams::StreamLog::branches_keeping). Also
    /// returns an LSN, as [`ReplicaStreams::info`] does.
    #[must_use]
    pub fn branches_keeping(&self, stream: &str, max: usize) -> (Vec<String>, Lsn) {
        self.streams.with_table_and_lsn(|table| table.branches_keeping(stream, max))
    }

    /// Like [`ReplicaStreams::branches_keeping`], for all deleted streams.
    #[must_use]
    pub fn branches_keeping_any(&self, max: usize) -> (Vec<String>, Lsn) {
        self.streams.with_table_and_lsn(|table| table.branches_keeping_any(max))
    }

    /// Tells compaction what the table says now. Returns the LSN that a checkpoint has to reach for
    /// an erasure, or 0.
    pub(in crate::streams) fn feed_compaction(&self) -> Lsn {
        let shared = self.log.shared();
        let mut live = self.streams.lock();
        if live.table.erase_lsn().is_none() {
            return Lsn::NONE;
        }
        // As in `follow`: a former leader must not take its own records for committed ones.
        let committed_lsn = self.streams.committed_lsn();
        self.confirm_leadership(&mut live);
        let erase_lsn = live.table.erase_lsn_at(committed_lsn);
        let slowest_consumer = live.table.slowest_log_consumer();
        let has_loss = live.table.first_lost_lsn().is_some();
        drop(live);

        shared.compaction.is_on.store(erase_lsn.is_some(), Ordering::Release);
        shared.compaction.erase_lsn.store(erase_lsn.map_or(0, Lsn::get), Ordering::SeqCst);
        self.compactor.change_inputs(|inputs| {
            inputs.erase_lsn = erase_lsn;
            inputs.has_loss = has_loss;
            inputs.slowest_consumer = slowest_consumer;
        });
        let end_lsn = self.compactor.pending_erasure();
        let segments_end = end_lsn.and_then(|lsn| self.compactor.erasure_segments_end(lsn));
        segments_end.map_or(Lsn::NONE, Lsn::next)
    }

    /// Tells compaction the newest checkpoint whose deletions can no longer be undone.
    pub(in crate::streams) fn set_undo_checkpoint(&self, lsn: Option<Lsn>, is_disk_full: bool) {
        self.compactor.change_inputs(|inputs| {
            inputs.undo_checkpoint_lsn = lsn.unwrap_or(Lsn::NONE);
            inputs.is_disk_full = is_disk_full;
        });
    }

    /// In a log without threads, does the compaction that is due in the calling thread.
    pub(in crate::streams) fn compact_if_threadless(&self) {
        if !self.log.shared().has_threads && self.compactor.is_due() {
            while self.compactor.step() {}
        }
    }

    /// Does all the compaction that is possible now in the calling thread, even if a routine round
    /// is not due.
    pub(in crate::streams) fn compact_now(&self) {
        let mut work = self.compactor.work.lock();
        work.history.forget_last_round();
        drop(work);
        while self.compactor.step() {}
    }
}
