//! Lets a replica catch up from another one whose segments are compacted. It cannot rebuild a state
//! from those, so it first receives a checkpoint that is ahead of its log. The received file is
//! called a transfer until it is installed. The checkpoint then becomes the horizon: records that
//! are dead in it may be missing from the log.
//!
//! The LSN at which the log ended when the first such checkpoint arrived is stored as its rollback
//! limit (`way_back_lsn`). Up to there, the replica can still rebuild its state from its own
//! checkpoints. A replica whose disk is full gives up those checkpoints, if it can free space only
//! by compacting with a checkpoint that is ahead.
//!
//! Invariants
//!  CATCH-UP-1. A compacted batch is accepted only with a checkpoint at or after its horizon.
//!      Test: `a_compacted_batch_needs_its_checkpoint`.
//!  CATCH-UP-2. Until the log reaches that checkpoint, the replica does not lead. While it has a
//!      rollback limit, it removes no checkpoint and no record. Asserted in
//!      `retention::assert_droppable`. Test: `a_replica_keeps_its_rollback_limit`.
//!  CATCH-UP-3. A transfer is renamed into place only after the superblock refers to it. Otherwise
//!      recovery would conclude from its LSN that the log has lost durable records. Test:
//!      `a_power_cut_at_every_operation_of_a_catch_up`.
//!
//! Crash: the next open finishes an installation that the superblock records.

use std::io;

use super::horizon::{Horizon, remove_state_before};
use super::maintenance::Maintenance;
use super::shared::LogShared;
use super::truncate::rollback_limit_before_horizon;
use crate::checkpoint;
use crate::directory::file_names::transfer_name;
use crate::directory::files::NewFile;
use crate::events::event;
use crate::format::{CompactionState, Superblock};
use crate::{ChangeError, IoFailure, Lsn};

/// Stores the received checkpoint as this log's own horizon, and clears the rollback limit.
fn adopt_received(state: &mut CompactionState, superblock: &Superblock) {
    state.horizon_lsn = state.effective_horizon_lsn(superblock);
    state.way_back_lsn = Lsn::NONE;
}

/// Adjusts the rollback limit to a log that was cut at `lsn`.
pub(super) fn adjust_to_cut(state: &mut CompactionState, superblock: &Superblock, lsn: Lsn) {
    let has_rollback_limit = superblock.beginning.state_lsn > Lsn::NONE && lsn >= state.horizon_lsn;
    state.way_back_lsn = if has_rollback_limit { state.way_back_lsn.min(lsn) } else { Lsn::NONE };
}

impl Horizon {
    /// Whether the log has yet to reach its horizon, or still keeps its rollback limit
    /// (CATCH-UP-2).
    pub(crate) fn is_catching_up(&self) -> bool {
        self.has_rollback_limit() || self.reads.progress().durable_lsn() < self.lsn()
    }

    /// Makes the finished transfer at `lsn` a checkpoint of this log, and its horizon. The log must
    /// have streams.
    pub(crate) fn install_checkpoint(&self, log: &LogShared, lsn: Lsn) -> Result<(), ChangeError> {
        let _guard = log.health.poison_on_panic();
        let _one_at_a_time = log.checkpoints.lock();
        let _guard = log.lock_calls();
        let mut maintenance = log.maintenance.lock_for_change()?;
        self.install_locked(log, &mut maintenance, lsn)
    }

    /// Like [`Horizon::install_checkpoint`], but keeps nothing to roll back to, so that the log can
    /// be compacted by this checkpoint. `transfer` is complete and synced, but not yet renamed.
    pub(crate) fn install_without_rollback_limit(
        &self,
        log: &LogShared,
        lsn: Lsn,
        transfer: NewFile<'_>,
    ) -> Result<(), ChangeError> {
        let _one_at_a_time = log.checkpoints.lock();
        let mut maintenance = log.maintenance.lock_for_change()?;
        let failed = |error| IoFailure::new("write", &transfer_name(lsn), error);
        transfer.rename().map_err(|error| ChangeError::NotTaken(failed(error)))?;
        log.health.sync_directory().map_err(|error| log.health.poison_with(failed(error)))?;
        self.install_locked(log, &mut maintenance, lsn)?;

        let stored = maintenance.superblock.change_with_compaction(|superblock, state| {
            adopt_received(state, superblock);
        });
        stored.map_err(|failure| log.health.handle_superblock_failure(failure))?;
        self.refresh(&maintenance.superblock);
        // The next open removes what stays after an error.
        let _ = remove_state_before(log, &mut maintenance, lsn);
        Ok(())
    }

    /// Records the transfer at `lsn` in the superblock, and then renames it to a checkpoint
    /// (CATCH-UP-3). The caller holds the lock of the checkpoints.
    fn install_locked(
        &self,
        log: &LogShared,
        maintenance: &mut Maintenance,
        lsn: Lsn,
    ) -> Result<(), ChangeError> {
        let horizon_lsn = self.lsn();
        if lsn < horizon_lsn {
            return Err(ChangeError::Outdated { lsn, newest_lsn: horizon_lsn });
        }
        let first_lsn = maintenance.superblock.current().first_lsn;
        if lsn < first_lsn {
            return Err(ChangeError::Trimmed { lsn, first_lsn });
        }

        let end_lsn = log.reads.progress().durable_lsn();
        let stored = maintenance.superblock.change_with_compaction(|superblock, state| {
            // A replica that is still behind an earlier checkpoint keeps the rollback limit that it
            // has.
            if end_lsn >= horizon_lsn.max(superblock.beginning.state_lsn) {
                adopt_received(state, superblock);
                state.way_back_lsn = end_lsn;
            }
            superblock.beginning.state_lsn = lsn;
            state.uncompacted_lsn = Lsn::NONE;
        });
        stored.map_err(|failure| log.health.handle_superblock_failure(failure))?;
        checkpoint::install(&*log.disk, lsn).map_err(|failure| log.health.poison_with(failure))?;

        log.checkpoints.register_installed(maintenance, lsn);
        self.refresh(&maintenance.superblock);
        event!(INFO, log.disk, "installed the checkpoint of another replica", lsn = lsn);
        log.threads.background.wake();
        Ok(())
    }

    /// Removes all transfers, but never one that is being installed.
    pub(crate) fn discard_transfers(&self, log: &LogShared) -> io::Result<()> {
        let _one_at_a_time = log.checkpoints.lock();
        checkpoint::remove_transfers(&*log.disk)
    }

    /// Gives up the rollback limit and the earlier checkpoints, if the log has reached the received
    /// one.
    pub(super) fn finish_catch_up(
        &self,
        log: &LogShared,
        maintenance: &mut Maintenance,
    ) -> Result<(), IoFailure> {
        let lsn = self.lsn();
        let state = maintenance.superblock.compaction();
        let is_adopted = state.horizon_lsn >= lsn && state.way_back_lsn == Lsn::NONE;
        if is_adopted || log.reads.progress().durable_lsn() < lsn {
            return Ok(());
        }
        maintenance
            .superblock
            .change_with_compaction(|superblock, state| adopt_received(state, superblock))?;
        self.refresh(&maintenance.superblock);
        // The next open removes what stays after an error.
        let _ = remove_state_before(log, maintenance, lsn);
        Ok(())
    }

    /// The last LSN at which this replica can continue without the others; `None` if that is the
    /// end of its log.
    ///
    /// # Errors
    /// [`ChangeError::NoWayBack`] if no state can be rebuilt at any LSN of the log.
    pub(crate) fn rollback_limit(&self, log: &LogShared) -> Result<Option<Lsn>, ChangeError> {
        let end_lsn = log.reads.progress().durable_lsn();
        let horizon_lsn = self.lsn();
        if end_lsn >= horizon_lsn {
            return Ok(None);
        }
        let state = log.maintenance.lock().superblock.compaction();
        rollback_limit_before_horizon(state, log.reads.segments(), end_lsn, horizon_lsn)
    }
}
