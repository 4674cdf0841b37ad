//! [`Checkpoints`] owns the checkpoints of the application's state: it writes and removes them, and
//! keeps trimming from dropping the records that they need. It also writes the segment table.
//!
//! The horizon is the LSN of the checkpoint by which the log was compacted. A replica that catches
//! up from a compacted log may have a rollback limit: the LSN up to which it can still rebuild its
//! state from its own checkpoints. It removes none of them meanwhile.
//!
//! It may call `SpaceManager` and `SegmentPool`.
//!
//! Invariants
//!  CHECKPOINTS-1. A segment is retained if it has records at or after the oldest kept checkpoint,
//!      or the checkpoint in progress. Asserted in `retention::assert_droppable`. Tests:
//!      `trim_stops_at_the_oldest_checkpoint`, `the_records_after_an_unfinished_checkpoint_stay`.
//!  CHECKPOINTS-2. A checkpoint covers durable records only. Checked in `Checkpoints::write`.
//!  CHECKPOINTS-3. A damaged checkpoint does not count as kept. A new checkpoint at the same LSN
//!                 overwrites it, and no older checkpoint is removed in its place.
//!      Test: `a_damaged_checkpoint_is_not_counted`.
//!  CHECKPOINTS-4. A replica keeps a checkpoint that stays useful if the active segment is damaged.
//!      Test: `a_checkpoint_before_the_last_segment_is_kept`.
//!  CHECKPOINTS-5. Two more checkpoints are kept for a rollback: the newest one that is older than
//!      `undo_seconds`, and its successor, which will replace it. These two only stop
//!      `streams::retention` from dropping segments. Trims and retention still drop those segments,
//!      and then remove the two checkpoints as well. Test:
//!      `a_rollback_brings_deleted_streams_back`.
//!  CHECKPOINTS-6. A replica with streams does not use its reserve for a routine checkpoint,
//!      unless it lacks space for a segment. Otherwise checkpoints could use up the space
//!      that compaction needs. Test, in the replication crate:
//!      `the_reserve_is_kept_until_the_log_needs_space`.
//!
//! Crash: a checkpoint is intact or does not exist.
//!
//! Threads: one checkpoint at a time. Appends and background work continue.

mod damaged;
mod list;
mod lookup;
mod needed;
mod second_copy;
mod segment_table;
mod spacing;

pub(super) use list::CheckpointList;
pub(super) use segment_table::SegmentTableState;

use std::io::{self, Write};

use self::spacing::Spacing;
use super::clock::Clock;
use super::compaction_control::CompactionControl;
use super::health::Health;
use super::horizon::Horizon;
use super::maintenance::{Maintenance, MaintenanceLock};
use super::parts::BaseParts;
use super::read_state::ReadState;
use super::segment_pool::SegmentPool;
use super::signals::ThreadSignals;
use super::space::SpaceManager;
use super::superblock_cache::SuperblockCache;
use crate::checkpoint;
use crate::directory::files::{DirectoryInDoubt, Target};
use crate::disk::Disk;
use crate::epoch_history::EpochHistory;
use crate::format::CheckpointHeader;
use crate::format::checkpoint::{Kind, file_name};
use crate::stats::Counters;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::sync::{Arc, Mutex, MutexGuard};
use crate::{ChangeError, CheckpointReader, Config, IoFailure, Lsn};

/// The value of `Checkpoints::pending_lsn` while no checkpoint is being written.
const NO_PENDING_CHECKPOINT: u64 = u64::MAX;

/// Where a new checkpoint may be placed, relative to the newest existing one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// At a later LSN, or at the same LSN as its replacement.
    Replacing,
    /// At a later LSN. At the same LSN, nothing is written unless the existing checkpoint is
    /// damaged.
    UnlessTaken,
    /// At any LSN. No other checkpoint is removed.
    Earlier,
}

/// A guard that clears `pending_lsn` when the new checkpoint has been registered or has failed.
struct PendingCheckpoint<'a>(&'a Checkpoints);

impl Drop for PendingCheckpoint<'_> {
    fn drop(&mut self) {
        self.0.pending_lsn.store(NO_PENDING_CHECKPOINT, Ordering::SeqCst);
    }
}

/// Writes and removes checkpoints, and knows which records they need.
pub(crate) struct Checkpoints {
    /// Held while a checkpoint is written. It is acquired before any other lock.
    lock: Mutex<()>,
    /// The LSN of the checkpoint that is being written. Records from this LSN on are retained.
    pending_lsn: AtomicU64,
    /// A rollback must be possible back to this LSN (CHECKPOINTS-5); 0 until it is known.
    undo_lsn: AtomicU64,
    /// Streams have lost records below this LSN, and no checkpoint covers that yet; 0 if none.
    unsaved_lsn: AtomicU64,
    /// The end LSN of a segment that retention or a trim wants to drop, but could not; see
    /// `needed`.
    due_lsn: AtomicU64,
    /// A checkpoint is damaged, or another replica needs one, and none was taken since.
    is_replacement_due: AtomicBool,
    /// The checkpoints are scrubbed before the next round: after an open, and after damage.
    is_scrub_due: AtomicBool,
    /// The damaged files, each with its fault, that the application has not fetched yet.
    damage_reports: Mutex<Vec<String>>,
    /// The checkpoint that has a second file, and so needs no older checkpoint as a fallback
    /// (`second_copy`); 0 for none.
    copied_lsn: AtomicU64,
    spacing: Mutex<Spacing>,

    disk: Arc<dyn Disk>,
    config: Arc<Config>,
    log_id: u128,
    clock: Arc<Clock>,
    health: Arc<Health>,
    reads: Arc<ReadState>,
    superblock: Arc<SuperblockCache>,
    epochs: Arc<Mutex<EpochHistory>>,
    counters: Arc<Counters>,
    maintenance: Arc<MaintenanceLock>,
    horizon: Arc<Horizon>,
    compaction: Arc<CompactionControl>,
    threads: Arc<ThreadSignals>,
    space: Arc<SpaceManager>,
    pool: Arc<SegmentPool>,
}

impl Checkpoints {
    pub(super) fn new(
        parts: &BaseParts,
        space: &Arc<SpaceManager>,
        pool: &Arc<SegmentPool>,
    ) -> Checkpoints {
        Checkpoints {
            lock: Mutex::new(()),
            pending_lsn: AtomicU64::new(NO_PENDING_CHECKPOINT),
            undo_lsn: AtomicU64::new(0),
            unsaved_lsn: AtomicU64::new(0),
            due_lsn: AtomicU64::new(0),
            is_replacement_due: AtomicBool::new(false),
            is_scrub_due: AtomicBool::new(true),
            damage_reports: Mutex::default(),
            copied_lsn: AtomicU64::new(0),
            spacing: Mutex::default(),
            disk: Arc::clone(&parts.disk),
            config: Arc::clone(&parts.config),
            log_id: parts.log_id,
            clock: Arc::clone(&parts.clock),
            health: Arc::clone(&parts.health),
            reads: Arc::clone(&parts.reads),
            superblock: Arc::clone(&parts.superblock),
            epochs: Arc::clone(&parts.epochs),
            counters: Arc::clone(&parts.counters),
            maintenance: Arc::clone(&parts.maintenance),
            horizon: Arc::clone(&parts.horizon),
            compaction: Arc::clone(&parts.compaction),
            threads: Arc::clone(&parts.threads),
            space: Arc::clone(space),
            pool: Arc::clone(pool),
        }
    }

    /// Keeps other threads from writing a checkpoint. Take it before any other lock.
    pub(crate) fn lock(&self) -> MutexGuard<'_, ()> {
        self.lock.lock()
    }

    /// Like `lock`, but fails if the disk stalls.
    pub(super) fn lock_unless_stalled(&self) -> Result<MutexGuard<'_, ()>, IoFailure> {
        self.health.lock_with_stall_timeout(&self.lock, self.health.maintenance_response_ms())
    }

    /// The LSN of the checkpoint that is being written; `Lsn::MAX` if there is none.
    pub(super) fn pending_lsn(&self) -> Lsn {
        Lsn::new(self.pending_lsn.load(Ordering::SeqCst))
    }

    /// A rollback must be possible at least back to this LSN. 0 until the LSN is known.
    pub(crate) fn undo_lsn(&self) -> Lsn {
        Lsn::new(self.undo_lsn.load(Ordering::SeqCst))
    }

    pub(crate) fn set_undo_lsn(&self, lsn: Lsn) {
        self.undo_lsn.store(lsn.get(), Ordering::SeqCst);
    }

    /// The start of the active segment of a replica; `None` in other logs. A replica may discard
    /// that whole segment if it is damaged, and then needs a state from before it (CHECKPOINTS-4).
    fn active_segment_lsn(&self) -> Option<Lsn> {
        let last = self.reads.segments().last()?;
        self.config.is_replica.then_some(last.header.base_lsn)
    }

    /// Returns the first LSN that is needed to restore from any retained checkpoint. Checkpoints
    /// that are kept only for a rollback do not count. Returns `Lsn::MAX` if there are no
    /// checkpoints.
    fn first_lsn_for_restore(&self, maintenance: &Maintenance) -> Lsn {
        maintenance
            .checkpoints
            .first_needed_lsn(self.config.checkpoints_kept, self.active_segment_lsn())
    }

    /// Removes the checkpoints that need records before this LSN.
    pub(super) fn remove_before(&self, maintenance: &mut Maintenance, lsn: Lsn) {
        while let Some(oldest) = maintenance.checkpoints.lsns.pop_if(|oldest| *oldest < lsn) {
            // If this fails, the file is removed when the next checkpoint is written.
            let _ = checkpoint::remove(&*self.disk, Kind::State, oldest);
        }
    }

    /// Stops listing the checkpoints before this LSN. The caller removes their files.
    pub(super) fn forget_before(&self, maintenance: &mut Maintenance, lsn: Lsn) {
        maintenance.checkpoints.remove_before(lsn);
    }

    /// Lists a checkpoint of another replica, whose file the caller has installed.
    pub(super) fn register_installed(&self, maintenance: &mut Maintenance, lsn: Lsn) {
        maintenance.checkpoints.insert(lsn);
    }

    /// Like [`Checkpoints::remove_before`], but keeps those that compaction needs.
    fn remove_spare_checkpoints(&self, maintenance: &mut Maintenance, lsn: Lsn) {
        if self.horizon.has_rollback_limit() {
            return;
        }
        let needed = self.horizon.needed_checkpoints();
        maintenance.checkpoints.lsns.retain(|known| {
            let stays = *known >= lsn || needed.contains(known);
            if !stays {
                let _ = checkpoint::remove(&*self.disk, Kind::State, *known);
            }
            stays
        });
    }

    /// Writes a checkpoint of the application's state, which covers every record below `lsn`.
    pub(crate) fn write(
        &self,
        lsn: Lsn,
        placement: Placement,
        save: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), ChangeError> {
        self.health.check_process().map_err(ChangeError::Poisoned)?;
        let _one_at_a_time = self.lock();
        let durable_lsn = self.reads.progress().durable_lsn();
        if lsn > durable_lsn || lsn < Lsn::FIRST {
            return Err(ChangeError::OutOfRange { lsn, durable_lsn });
        }

        let maintenance = self.maintenance.lock_for_change()?;
        if placement != Placement::Earlier
            && let Some(&newest_lsn) = maintenance.checkpoints.lsns.first()
        {
            // A checkpoint that came from another replica may be ahead of this log. Such a
            // checkpoint does not make the new one outdated.
            if lsn < newest_lsn && newest_lsn <= durable_lsn {
                return Err(ChangeError::Outdated { lsn, newest_lsn });
            }
            let is_taken = lsn == newest_lsn && !maintenance.checkpoints.damaged.contains(&lsn);
            if is_taken && placement == Placement::UnlessTaken {
                self.finish_replacement(&maintenance);
                return Ok(());
            }
        }
        let superblock = &maintenance.superblock;
        let first_lsn = superblock.current().first_lsn.max(superblock.compaction().horizon_lsn);
        if lsn < first_lsn {
            return Err(ChangeError::Trimmed { lsn, first_lsn });
        }

        let _pending = PendingCheckpoint(self);
        self.pending_lsn.store(lsn.get(), Ordering::SeqCst);
        let replaces = maintenance.checkpoints.lsns.contains(&lsn);
        drop(maintenance);

        let mut header = self.new_header(Kind::State, lsn);
        if replaces {
            header.time_ms = header.time_ms.max(self.earliest_replacement_time_ms(lsn));
        }
        // The claim ends after older checkpoints are removed, so that the reserve gets their space.
        let is_needed = placement == Placement::Earlier || self.may_use_reserve();
        let claim = self.space.claim_next_checkpoint(self.newest_content_bytes(), is_needed);
        let written = checkpoint::write(claim.target(), header, self.protection(), save);
        let content_bytes = written.map_err(|error| {
            self.handle_checkpoint_failure(&file_name(Kind::State, lsn), is_needed, error)
        })?;

        let mut maintenance =
            self.maintenance.lock_with_timeout().map_err(ChangeError::Poisoned)?;
        if placement != Placement::Earlier {
            self.finish_replacement(&maintenance);
        }
        maintenance.checkpoints.damaged.retain(|damaged| *damaged != lsn);
        // A replica that catches up keeps its own checkpoints (CATCH-UP-2).
        if placement == Placement::Earlier || self.horizon.has_rollback_limit() {
            maintenance.checkpoints.insert(lsn);
        } else {
            self.register_and_prune(&mut maintenance, lsn);
        }
        drop(maintenance);

        self.record_size(lsn, content_bytes);
        // Segments that older checkpoints needed can be dropped now.
        self.threads.background.wake();
        Ok(())
    }

    /// Reads the checkpoint at `lsn`, and writes it to the file `name`: its main file, or its
    /// second copy. The caller holds `Checkpoints::lock`.
    pub(crate) fn copy(&self, lsn: Lsn, name: &str) -> io::Result<()> {
        self.copy_to(Target::free_space(&*self.disk), lsn, name)
    }

    fn copy_to(&self, target: Target<'_>, lsn: Lsn, name: &str) -> io::Result<()> {
        let original = CheckpointReader::open(&*self.disk, Kind::State, lsn, self.log_id)?;
        let protection = self.protection();
        let file = checkpoint::copy_unnamed(target, name, original, protection)?;
        let maintenance = self.maintenance.lock_for_change().map_err(io::Error::other)?;
        if !maintenance.checkpoints.lsns.contains(&lsn) {
            // Retention or a truncation has removed the checkpoint, and it must not come back.
            return Ok(());
        }
        file.rename()?;
        self.health.sync_directory()
    }

    /// Ends the request for a new checkpoint, because the newest one is intact. If damaged ones
    /// exist, makes the scrub due, which removes them.
    fn finish_replacement(&self, maintenance: &Maintenance) {
        let was_due = self.is_replacement_due.swap(false, Ordering::AcqRel);
        if was_due && !maintenance.checkpoints.damaged.is_empty() {
            self.is_scrub_due.store(true, Ordering::Release);
        }
    }

    /// Registers the new checkpoint at `lsn`, and removes the old ones that are no longer needed.
    fn register_and_prune(&self, maintenance: &mut Maintenance, lsn: Lsn) {
        // Damaged checkpoints do not count.
        let kept = self.config.checkpoints_kept + maintenance.checkpoints.damaged.len();
        let has_undo =
            self.compaction.undo_seconds(&self.config).is_some() && self.superblock.has_streams();
        // `u64::MAX` selects only the newest known checkpoint, so nothing extra is kept.
        let undo_lsn = if has_undo { self.undo_lsn.load(Ordering::SeqCst) } else { u64::MAX };
        let mut pinned = maintenance.checkpoints.for_undo(undo_lsn.into());
        pinned.extend(self.horizon.needed_checkpoints());
        if undo_lsn == 0 && self.compaction.is_on() {
            // Just after an open, `undo_lsn` is not known. So keep the three oldest checkpoints:
            // the one at the horizon, and the two for a rollback. If each restart lost those two,
            // the horizon would never advance.
            pinned.extend(maintenance.checkpoints.lsns.iter().rev().take(3));
        }

        let active_lsn = self.active_segment_lsn();
        match checkpoint::prune(&*self.disk, Kind::State, kept, active_lsn, &pinned) {
            Ok(remaining) => {
                maintenance.checkpoints.damaged.retain(|damaged| remaining.contains(damaged));
                maintenance.checkpoints.lsns = remaining;
            }
            // The new checkpoint exists nevertheless. Old ones are removed with the next one.
            Err(_) => {
                if maintenance.checkpoints.lsns.first() != Some(&lsn) {
                    maintenance.checkpoints.lsns.insert(0, lsn);
                }
            }
        }
    }

    /// The earliest time for a checkpoint that replaces the one at `lsn`. Backups tell the two
    /// apart by their timestamps.
    fn earliest_replacement_time_ms(&self, lsn: Lsn) -> u64 {
        let replaced = CheckpointReader::open(&*self.disk, Kind::State, lsn, self.log_id);
        replaced.map_or(0, |replaced| replaced.time_ms().saturating_add(1))
    }

    pub(crate) fn new_header(&self, kind: Kind, lsn: Lsn) -> CheckpointHeader {
        CheckpointHeader {
            kind,
            log_id: self.log_id,
            lsn,
            epoch: self.superblock.epoch(),
            time_ms: self.clock.now_ms(),
            content_bytes: 0,
        }
    }

    /// Handles a failed write of a checkpoint, and returns the error for the caller. Frees space if
    /// the disk was full, and the checkpoint is needed.
    fn handle_checkpoint_failure(
        &self,
        name: &str,
        is_needed: bool,
        error: io::Error,
    ) -> ChangeError {
        let in_doubt = error.get_ref().is_some_and(|inner| inner.is::<DirectoryInDoubt>());
        let failure = IoFailure::new("write", name, error);
        if failure.is_full() && is_needed {
            // Segments cannot be dropped until a checkpoint succeeds. To make space for the next
            // attempt, delete the spare files, and the checkpoints that are kept only for a
            // rollback.
            let mut maintenance = self.maintenance.lock();
            let _ = self.pool.remove_spares(&mut maintenance);
            let needed_lsn = self.first_lsn_for_restore(&maintenance);
            self.remove_spare_checkpoints(&mut maintenance, needed_lsn);
        }

        // After a failed directory sync it is unknown which entries are durable, so the log must
        // stop.
        if in_doubt { self.health.poison_with(failure) } else { ChangeError::NotTaken(failure) }
    }
}
