//! The *horizon* of compaction: the LSN of the checkpoint by which dead records are removed. Before
//! it, records can be read, but no state can be rebuilt from them.
//!
//! This file stores the horizon, and holds what compaction shares with the rest of the log.
//!
//! Invariants
//!  COMPACTION-HORIZON-1. The checkpoint at the horizon stays until the horizon or the first LSN
//!      passes it, and has a second copy: the records cannot replace it.
//!  COMPACTION-HORIZON-2. No checkpoint before the horizon stays once the log has reached it.
//!
//! Crash: leaves the old or the new horizon, and possibly files that the next open removes.

use std::io;

use super::maintenance::Maintenance;
use super::shared::LogShared;
use crate::checkpoint::{self, CheckpointReader};
use crate::directory::file_names::{Name, classify, horizon_name};
use crate::directory::files::remove_if_exists;
use crate::directory::superblock::SuperblockStore;
use crate::error::is_full;
use crate::events::event;
use crate::format::checkpoint::{Kind, file_name};
use crate::format::living::LivingRecords;
use crate::format::version::LEVEL_COMPACTION;
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::{ChangeError, IoFailure, Lsn};

/// The undo window of a compacted log whose `undo_seconds` is not set.
const UNDO_SECONDS_DEFAULT: u64 = 24 * 3600;

/// What the replication of a log still needs, so that compaction has to wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionHolds {
    /// The first segment that the backup has not copied. A full disk and an erasure do not wait.
    pub backup_segment: Option<u64>,
    /// The first segment that a connected replica is still receiving. A full disk and an erasure do
    /// not wait.
    pub replica_segment: Option<u64>,
    /// The segments whose digests differ from those of another replica.
    pub disputed_segments: Vec<u64>,
}

/// The state that compaction shares with the rest of an open log.
#[derive(Debug)]
pub(crate) struct CompactionControl {
    /// Whether the streams of the log have turned compaction on.
    pub(crate) is_on: AtomicBool,
    /// The greatest `end_lsn` of a committed erasure.
    pub(crate) erase_lsn: AtomicU64,
    /// Copies of the values in the superblock.
    horizon_lsn: AtomicU64,
    erased_lsn: AtomicU64,
    way_back_lsn: AtomicU64,
    /// The checkpoint to which the horizon is about to move; 0 for none. It is
    /// not pruned.
    pinned_lsn: AtomicU64,
    /// `None` until the application has said what its replicas need.
    pub(crate) holds: Mutex<Option<CompactionHolds>>,
    /// A damaged segment, and the horizon that its repair with compacted batches needs.
    repair_request: Mutex<Option<(u64, Lsn)>>,
    /// `None` until the streams of the log are opened: only they can decode a checkpoint.
    pub(crate) read_living: Mutex<Option<ReadLiving>>,
}

/// Reads which records are alive in the checkpoint at the horizon.
type ReadLiving = fn(&LogShared) -> io::Result<LivingRecords>;

impl CompactionControl {
    pub(super) fn new(store: &SuperblockStore, awaits_holds: bool) -> CompactionControl {
        let control = CompactionControl {
            is_on: AtomicBool::new(false),
            erase_lsn: AtomicU64::new(0),
            horizon_lsn: AtomicU64::new(0),
            erased_lsn: AtomicU64::new(0),
            way_back_lsn: AtomicU64::new(0),
            pinned_lsn: AtomicU64::new(0),
            holds: Mutex::new((!awaits_holds).then(CompactionHolds::default)),
            repair_request: Mutex::new(None),
            read_living: Mutex::new(None),
        };
        control.refresh(store);
        control
    }

    /// Copies the values from the superblock.
    pub(crate) fn refresh(&self, store: &SuperblockStore) {
        let state = store.compaction();
        let horizon_lsn = state.effective_horizon_lsn(store.current());
        self.horizon_lsn.store(horizon_lsn.get(), Ordering::SeqCst);
        self.erased_lsn.store(state.erased_lsn.get(), Ordering::SeqCst);
        self.way_back_lsn.store(state.way_back_lsn.get(), Ordering::SeqCst);
    }
}

impl LogShared {
    /// The horizon; 0 if no record of the log can have been removed. On a replica, the log may not
    /// have reached it yet.
    pub(crate) fn horizon_lsn(&self) -> Lsn {
        if self.level.load(Ordering::Acquire) < LEVEL_COMPACTION {
            return Lsn::NONE;
        }
        self.accepted_horizon_lsn()
    }

    /// The greatest horizon that a received batch may have. Unlike the horizon, it includes the
    /// checkpoint of a snapshot before the first compacted batch has raised the format level.
    pub(crate) fn accepted_horizon_lsn(&self) -> Lsn {
        Lsn::new(self.compaction.horizon_lsn.load(Ordering::SeqCst))
    }

    /// The way back of a replica that catches up (see `catching_up`); 0 without one.
    pub(super) fn way_back_lsn(&self) -> Lsn {
        Lsn::new(self.compaction.way_back_lsn.load(Ordering::SeqCst))
    }

    /// No file of the directory has a record that was dead at this LSN.
    pub(crate) fn erased_lsn(&self) -> Lsn {
        Lsn::new(self.compaction.erased_lsn.load(Ordering::SeqCst))
    }

    pub(super) fn is_erasure_pending(&self) -> bool {
        self.compaction.erase_lsn.load(Ordering::SeqCst) > self.erased_lsn().get()
    }

    pub(crate) fn is_compaction_on(&self) -> bool {
        self.compaction.is_on.load(Ordering::Acquire)
    }

    /// How long deletions can be undone. `None` if dead records are never removed.
    pub(crate) fn undo_seconds(&self) -> Option<u64> {
        // A program that pauses compaction may not know the undo window of the log's owner.
        let compacts = self.is_compaction_on() && self.config.compact != Some(false);
        self.config.undo_seconds.or(compacts.then_some(UNDO_SECONDS_DEFAULT))
    }

    /// Whether sealed segments are replaced by shorter files, which can free a full disk.
    pub(crate) fn shrinks_segments(&self) -> bool {
        self.config.pack || self.is_compaction_on()
    }

    /// The checkpoints that compaction needs, whatever their age (COMPACTION-HORIZON-1).
    pub(super) fn checkpoints_for_compaction(&self) -> [Lsn; 2] {
        [self.horizon_lsn(), Lsn::new(self.compaction.pinned_lsn.load(Ordering::SeqCst))]
    }

    /// Keeps a checkpoint from being pruned, until the next call. 0 keeps none.
    pub(crate) fn pin_checkpoint(&self, lsn: Lsn) {
        self.compaction.pinned_lsn.store(lsn.get(), Ordering::SeqCst);
    }

    /// Notes that the repair of a segment needs the checkpoint of another replica at `lsn` or later
    /// as the horizon.
    pub(crate) fn request_horizon(&self, segment: u64, lsn: Lsn) {
        *self.compaction.repair_request.lock() = Some((segment, lsn));
    }

    pub(crate) fn forget_requested_horizon(&self) {
        *self.compaction.repair_request.lock() = None;
    }

    /// The horizon that a repair still needs, if any.
    pub(crate) fn requested_horizon(&self) -> Option<Lsn> {
        let (segment, lsn) = (*self.compaction.repair_request.lock())?;
        self.scrub.fault_of(segment).map(|_| lsn)
    }

    /// The records that are alive in the checkpoint at the horizon, for the repair of a segment. If
    /// that checkpoint is unusable, another one is requested.
    pub(crate) fn living_at_horizon(&self, segment: u64) -> io::Result<LivingRecords> {
        let read_living = *self.compaction.read_living.lock();
        let read_living =
            read_living.ok_or_else(|| io::Error::other("the streams of the log are not open"))?;
        read_living(self).inspect_err(|_| self.request_horizon(segment, self.horizon_lsn()))
    }

    /// Moves the horizon to the checkpoint at `lsn`, which the caller has checked.
    pub(crate) fn raise_horizon(&self, lsn: Lsn) -> Result<(), ChangeError> {
        self.raise_level(LEVEL_COMPACTION)?;
        let _one_at_a_time = self.checkpoints.turn.lock();
        self.check_changes_allowed()?;
        match self.copy_checkpoint(lsn, &horizon_name(lsn)) {
            // Compaction frees the space for the copy, which then follows.
            Err(error) if is_full(&error) => {}
            written => written.map_err(|error| {
                ChangeError::NotTaken(IoFailure::new("write", &horizon_name(lsn), error))
            })?,
        }

        let mut maintenance = self.lock_maintenance_for_change()?;
        if !maintenance.intact_checkpoints().any(|known| known == lsn) {
            // Retention or a truncation has removed the checkpoint meanwhile.
            let first_lsn = maintenance.superblock.current().first_lsn;
            return Err(ChangeError::Trimmed { lsn, first_lsn });
        }
        let stored = maintenance.superblock.change_with_compaction(|_, state| {
            state.horizon_lsn = state.horizon_lsn.max(lsn);
        });
        stored.map_err(|failure| self.handle_superblock_failure(failure))?;
        self.compaction.refresh(&maintenance.superblock);
        event!(INFO, self.disk, "advanced the compaction horizon", lsn = lsn);
        // The next open removes what stays after an error.
        let _ = self.remove_state_before(&mut maintenance, lsn);
        Ok(())
    }

    /// Writes each file of the checkpoint at the horizon from the other one, if it is missing.
    pub(crate) fn ensure_horizon_copy(&self) -> io::Result<()> {
        let _one_at_a_time = self.checkpoints.turn.lock();
        let lsn = self.horizon_lsn();
        if !self.lock_maintenance().intact_checkpoints().any(|known| known == lsn) {
            return Ok(());
        }
        let existing = self.disk.names()?;
        for name in [file_name(Kind::State, lsn), horizon_name(lsn)] {
            if !existing.contains(&name) {
                self.check_changes_allowed().map_err(io::Error::other)?;
                self.copy_checkpoint(lsn, &name)?;
            }
        }
        Ok(())
    }

    /// Writes the checkpoint at `lsn` to one of its two files. The caller holds the turn of
    /// checkpoints.
    pub(crate) fn copy_checkpoint(&self, lsn: Lsn, name: &str) -> io::Result<()> {
        let original = CheckpointReader::open(&*self.disk, Kind::State, lsn, self.log_id)?;
        let protection = self.checkpoint_protection();
        let file = checkpoint::copy_unnamed(&*self.disk, name, original, protection)?;
        let maintenance = self.lock_maintenance_for_change().map_err(io::Error::other)?;
        if !maintenance.checkpoints.contains(&lsn) {
            // Retention or a truncation has removed the checkpoint, and it must not come back.
            return Ok(());
        }
        file.rename()?;
        self.sync_directory()
    }

    /// Removes the checkpoints before `lsn`, and their second copies (COMPACTION-HORIZON-2).
    pub(crate) fn remove_state_before(
        &self,
        maintenance: &mut Maintenance,
        lsn: Lsn,
    ) -> io::Result<()> {
        maintenance.checkpoints.retain(|known| *known >= lsn);
        maintenance.damaged_checkpoints.retain(|known| *known >= lsn);
        for name in self.disk.names()? {
            if let Name::Checkpoint(Kind::State, known) | Name::Horizon(known) = classify(&name)
                && known < lsn
            {
                remove_if_exists(&*self.disk, &name)?;
            }
        }
        Ok(())
    }
}
