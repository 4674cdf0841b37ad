//! Stores and raises the horizon of compaction, and keeps the checkpoint there.
//!
//! Compaction removes the records that are dead in one checkpoint, and the horizon is the LSN of
//! that checkpoint. Records before the horizon can be read, but no state can be rebuilt from them.
//! `catching_up` handles a horizon that is ahead of the log.
//!
//! Invariants
//!  COMPACTION-HORIZON-1. The checkpoint at the horizon stays until the horizon or the first LSN
//!      passes it, and has a second copy: the records cannot replace it.
//!  COMPACTION-HORIZON-2. No checkpoint before the horizon stays once the log has reached it.
//!  COMPACTION-HORIZON-3. The horizon is in the superblock before the checkpoints before it are
//!      removed. Asserted in `remove_state_before`.
//!
//! Crash: leaves the old or the new horizon, and possibly files that the next open removes.

use std::io;

use super::maintenance::Maintenance;
use super::read_state::ReadState;
use super::shared::LogShared;
use super::superblock_cache::SuperblockCache;
use crate::directory::file_names::{Name, classify, horizon_name};
use crate::directory::files::remove_if_exists;
use crate::directory::superblock::SuperblockStore;
use crate::error::is_full;
use crate::events::event;
use crate::format::checkpoint::{Kind, file_name};
use crate::format::living::LivingRecords;
use crate::format::version::FormatLevel;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Arc, Mutex};
use crate::{ChangeError, IoFailure, Lsn};

/// Reads which records are alive in the checkpoint at the horizon.
type ReadLive = fn(&LogShared) -> io::Result<LivingRecords>;

/// A damaged segment, and the horizon that its repair with compacted batches needs.
#[derive(Clone, Copy, Debug)]
struct RepairRequest {
    segment: u64,
    lsn: Lsn,
}

/// The horizon of an open log. It moves only under the lock `LogShared::maintenance`, and is read
/// without a lock. The parameter `log` of its methods is the log that owns it.
pub(crate) struct Horizon {
    superblock: Arc<SuperblockCache>,
    pub(super) reads: Arc<ReadState>,
    /// Mirrors the superblock; see [`Horizon::accepted_lsn`].
    accepted_lsn: AtomicU64,
    /// While a replica catches up to a received checkpoint: the LSN up to which it can still
    /// rebuild its state from its own checkpoints. Otherwise 0. Mirrors the superblock.
    rollback_limit_lsn: AtomicU64,
    /// The checkpoint to which the horizon is about to move; 0 for none. It is not pruned.
    pinned_lsn: AtomicU64,
    repair_request: Mutex<Option<RepairRequest>>,
    /// `None` until the streams of the log are opened: only they can decode a checkpoint.
    read_live: Mutex<Option<ReadLive>>,
}

impl Horizon {
    pub(super) fn new(
        store: &SuperblockStore,
        superblock: Arc<SuperblockCache>,
        reads: Arc<ReadState>,
    ) -> Horizon {
        let horizon = Horizon {
            superblock,
            reads,
            accepted_lsn: AtomicU64::new(0),
            rollback_limit_lsn: AtomicU64::new(0),
            pinned_lsn: AtomicU64::new(0),
            repair_request: Mutex::new(None),
            read_live: Mutex::new(None),
        };
        horizon.refresh(store);
        horizon
    }

    /// Copies the values from the superblock.
    pub(super) fn refresh(&self, store: &SuperblockStore) {
        let state = store.compaction();
        let horizon_lsn = state.effective_horizon_lsn(store.current());
        self.accepted_lsn.store(horizon_lsn.get(), Ordering::SeqCst);
        self.rollback_limit_lsn.store(state.way_back_lsn.get(), Ordering::SeqCst);
    }

    /// The horizon; 0 if no record of the log can have been removed. In a log with streams, a
    /// checkpoint from another replica counts as the horizon, unless compaction is known to be off
    /// in it. So the horizon of a replica may be beyond the end of its log.
    pub(crate) fn lsn(&self) -> Lsn {
        if !self.superblock.has_streams() {
            return Lsn::NONE;
        }
        self.accepted_lsn()
    }

    /// The greatest horizon that a received batch may have. Unlike the horizon, it includes the
    /// checkpoint of a snapshot while the log has no streams yet.
    pub(crate) fn accepted_lsn(&self) -> Lsn {
        Lsn::new(self.accepted_lsn.load(Ordering::SeqCst))
    }

    /// Whether the replica catches up, and may have to go back to its own checkpoints.
    pub(crate) fn has_rollback_limit(&self) -> bool {
        Lsn::new(self.rollback_limit_lsn.load(Ordering::SeqCst)) > Lsn::NONE
    }

    /// The checkpoints that compaction needs, whatever their age (COMPACTION-HORIZON-1).
    pub(super) fn needed_checkpoints(&self) -> [Lsn; 2] {
        [self.lsn(), Lsn::new(self.pinned_lsn.load(Ordering::SeqCst))]
    }

    /// Keeps a checkpoint from being pruned, until the next call. 0 keeps none.
    pub(crate) fn pin_checkpoint(&self, lsn: Lsn) {
        self.pinned_lsn.store(lsn.get(), Ordering::SeqCst);
    }

    /// Notes that the repair of a segment needs the checkpoint of another replica at `lsn` or later
    /// as the horizon.
    pub(crate) fn request(&self, segment: u64, lsn: Lsn) {
        *self.repair_request.lock() = Some(RepairRequest { segment, lsn });
    }

    pub(crate) fn forget_request(&self) {
        *self.repair_request.lock() = None;
    }

    /// The horizon that a repair still needs, if any.
    pub(crate) fn requested_lsn(&self, log: &LogShared) -> Option<Lsn> {
        let RepairRequest { segment, lsn } = (*self.repair_request.lock())?;
        log.damage.fault_of(segment).map(|_| lsn)
    }

    /// Sets the function with which [`Horizon::live_records`] decodes the checkpoint.
    pub(crate) fn set_live_reader(&self, read_live: ReadLive) {
        *self.read_live.lock() = Some(read_live);
    }

    /// The records that are alive in the checkpoint at the horizon, for the repair of a segment. If
    /// that checkpoint is unusable, another one is requested.
    pub(crate) fn live_records(&self, log: &LogShared, segment: u64) -> io::Result<LivingRecords> {
        let read_live = *self.read_live.lock();
        let read_live =
            read_live.ok_or_else(|| io::Error::other("the streams of the log are not open"))?;
        read_live(log).inspect_err(|_| self.request(segment, self.lsn()))
    }

    /// Moves the horizon to the checkpoint at `lsn`, which the caller has checked.
    pub(crate) fn raise(&self, log: &LogShared, lsn: Lsn) -> Result<(), ChangeError> {
        log.raise_level(FormatLevel::WITH_STREAMS)?;
        let _one_at_a_time = log.checkpoints.lock();
        log.health.check_changes_allowed()?;
        match log.checkpoints.copy(lsn, &horizon_name(lsn)) {
            // Go on without the second copy. `ensure_both_files` writes it when compaction has
            // freed space.
            Err(error) if is_full(&error) => {}
            written => written.map_err(|error| {
                ChangeError::NotTaken(IoFailure::new("write", &horizon_name(lsn), error))
            })?,
        }

        let mut maintenance = log.maintenance.lock_for_change()?;
        if !log.checkpoints.is_intact(&maintenance, lsn) {
            // Retention or a truncation has removed the checkpoint meanwhile.
            let first_lsn = maintenance.superblock.current().first_lsn;
            return Err(ChangeError::Trimmed { lsn, first_lsn });
        }
        let stored = maintenance.superblock.change_with_compaction(|_, state| {
            state.horizon_lsn = state.horizon_lsn.max(lsn);
        });
        stored.map_err(|failure| log.health.handle_superblock_failure(failure))?;
        self.refresh(&maintenance.superblock);
        event!(INFO, log.disk, "advanced the compaction horizon", lsn = lsn);
        // The next open removes what stays after an error.
        let _ = remove_state_before(log, &mut maintenance, lsn);
        Ok(())
    }

    /// Writes each file of the checkpoint at the horizon from the other one, if it is missing.
    pub(crate) fn ensure_both_files(&self, log: &LogShared) -> io::Result<()> {
        let _one_at_a_time = log.checkpoints.lock();
        let lsn = self.lsn();
        if !log.checkpoints.is_intact(&log.maintenance.lock(), lsn) {
            return Ok(());
        }
        let existing = log.disk.names()?;
        for name in [file_name(Kind::State, lsn), horizon_name(lsn)] {
            if !existing.contains(&name) {
                log.health.check_changes_allowed().map_err(io::Error::other)?;
                log.checkpoints.copy(lsn, &name)?;
            }
        }
        Ok(())
    }
}

/// Removes the checkpoints before `lsn`, and their second copies (COMPACTION-HORIZON-2).
pub(super) fn remove_state_before(
    log: &LogShared,
    maintenance: &mut Maintenance,
    lsn: Lsn,
) -> io::Result<()> {
    let store = &maintenance.superblock;
    let stored_lsn = store.compaction().effective_horizon_lsn(store.current());
    assert!(lsn <= stored_lsn, "COMPACTION-HORIZON-3: the horizon is stored first");

    log.checkpoints.forget_before(maintenance, lsn);
    for name in log.disk.names()? {
        if let Name::Checkpoint(Kind::State, known) | Name::Horizon(known) = classify(&name)
            && known < lsn
        {
            remove_if_exists(&*log.disk, &name)?;
        }
    }
    Ok(())
}
