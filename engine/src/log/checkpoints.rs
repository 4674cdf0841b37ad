//! Writes checkpoints of the application's state, and keeps trimming from dropping the records that
//! those checkpoints need. Also writes the segment table.
//!
//! Invariants
//!  CHECKPOINTS-1. A segment is retained if it has records at or after the oldest kept checkpoint,
//!      or the checkpoint in progress. Asserted in `retention::assert_droppable`. Tests:
//!      `trim_stops_at_the_oldest_checkpoint`, `the_records_after_an_unfinished_checkpoint_stay`.
//!  CHECKPOINTS-2. A checkpoint covers durable records only. Checked in `LogShared::checkpoint`.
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
//!  CHECKPOINTS-6. A replica with streams does not delete its reserve for a routine checkpoint,
//!      unless it lacks space for a segment. Otherwise a program that is filling the disk could
//!      take the space that compaction needs. Test, in the replication crate:
//!      `the_reserve_is_kept_until_the_log_needs_space`.
//!
//! Crash: a checkpoint is intact or does not exist.
//!
//! Threads: one checkpoint at a time. Appends and background work continue.

mod second_copy;
mod spacing;

use std::io::{self, Write};

use self::spacing::Spacing;
use super::Log;
use super::maintenance::Maintenance;
use super::shared::LogShared;
use crate::checkpoint::{self, Protection};
use crate::config::CHECKPOINTS_KEPT_MIN;
use crate::directory::files::DirectoryInDoubt;
use crate::format::checkpoint::{Kind, file_name};
use crate::format::{CheckpointHeader, table};
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::{ChangeError, CheckpointReader, IoFailure, Lsn, ReadError};

/// Number of segment tables kept.
const TABLES_KEPT: usize = CHECKPOINTS_KEPT_MIN;
/// If the reserve was deleted so that the retry of a checkpoint has space, it is recreated after
/// this time, or once a checkpoint succeeds.
const RESERVE_LOAN_MS: u64 = 60_000;
/// The value of `CheckpointControl::pending_lsn` while no checkpoint is being written.
const NO_PENDING_CHECKPOINT: u64 = u64::MAX;

/// Serializes checkpoints, and holds the LSNs through which checkpointing and retention coordinate.
#[derive(Debug)]
pub(crate) struct CheckpointControl {
    /// Held while a checkpoint is written. It is acquired before any other lock.
    pub(crate) turn: Mutex<()>,
    /// The LSN of the checkpoint that is being written. Records from this LSN on are retained.
    pub(crate) pending_lsn: AtomicU64,
    /// A rollback must be possible at least back to this LSN. 0 until the LSN is known.
    pub(crate) undo_lsn: AtomicU64,
    /// Records were removed from streams below this LSN, and their space can be reclaimed as soon
    /// as a checkpoint covers it. 0 if the newest checkpoint covers all removals.
    pub(crate) unsaved_lsn: AtomicU64,
    /// A checkpoint is damaged, or another replica needs one, and none was taken since.
    pub(crate) is_replacement_due: AtomicBool,
    /// The checkpoints are scrubbed before the next round: after an open, and after damage.
    pub(crate) is_scrub_due: AtomicBool,
    /// The damaged files, each with its fault, that the application has not fetched yet.
    pub(crate) damage_reports: Mutex<Vec<String>>,
    /// The newest checkpoint that has replaced older ones by a second copy; 0 for none.
    copied_lsn: AtomicU64,
    spacing: Mutex<Spacing>,
}

impl Default for CheckpointControl {
    fn default() -> CheckpointControl {
        CheckpointControl {
            turn: Mutex::new(()),
            pending_lsn: AtomicU64::new(NO_PENDING_CHECKPOINT),
            undo_lsn: AtomicU64::new(0),
            unsaved_lsn: AtomicU64::new(0),
            is_replacement_due: AtomicBool::new(false),
            is_scrub_due: AtomicBool::new(true),
            damage_reports: Mutex::new(Vec::new()),
            copied_lsn: AtomicU64::new(0),
            spacing: Mutex::new(Spacing::default()),
        }
    }
}

impl Maintenance {
    /// The checkpoints that are not known to be damaged, newest first.
    pub(crate) fn intact_checkpoints(&self) -> impl Iterator<Item = Lsn> {
        self.checkpoints.iter().copied().filter(|lsn| !self.damaged_checkpoints.contains(lsn))
    }

    /// The checkpoints to keep for a rollback: the newest one at or before `undo_lsn`, and the one
    /// after that (CHECKPOINTS-5).
    fn checkpoints_for_undo(&self, undo_lsn: Lsn) -> Vec<Lsn> {
        let newer_count = self.checkpoints.partition_point(|lsn| *lsn > undo_lsn);
        let start = newer_count.saturating_sub(1);
        let end = (newer_count + 1).min(self.checkpoints.len());
        self.checkpoints[start..end].to_vec()
    }
}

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
struct PendingCheckpoint<'a>(&'a LogShared);

impl Drop for PendingCheckpoint<'_> {
    fn drop(&mut self) {
        self.0.checkpoints.pending_lsn.store(NO_PENDING_CHECKPOINT, Ordering::SeqCst);
    }
}

impl Log {
    /// Like [`Log::checkpoint`], but keeps an undamaged checkpoint at the same LSN, and does not
    /// call `save` then. Use this if the state is a deterministic function of the records.
    ///
    /// # Errors
    /// As for [`Log::checkpoint`].
    pub fn checkpoint_unless_taken(
        &self,
        lsn: Lsn,
        mut save: impl FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), ChangeError> {
        self.check_may_checkpoint()?;
        self.shared.checkpoint(lsn, Placement::UnlessTaken, &mut save)
    }

    /// The newest undamaged checkpoint. To restore a state, read it, then apply the records from
    /// [`CheckpointReader::lsn`] on. Without a checkpoint this returns `None`: apply the records
    /// of `log.iter(Lsn::FIRST..)`. That fails if some were dropped, whereas `log.iter(..)` would
    /// silently skip them. [`Config::trim_needs_checkpoint`](crate::Config::trim_needs_checkpoint)
    /// keeps them. A [`StateLog`](crate::StateLog) does all of this.
    ///
    /// # Errors
    /// [`ReadError::Io`] if every checkpoint is damaged, and the log was trimmed or compacted.
    /// Do not start with an empty state: restore the directory.
    pub fn newest_checkpoint(&self) -> Result<Option<CheckpointReader>, ReadError> {
        let shared = &self.shared;
        loop {
            let all_lsns = self.checkpoints();
            let horizon_lsn = shared.horizon.lsn();
            // The records after an earlier checkpoint may lack operations.
            let lsns = &all_lsns[..all_lsns.partition_point(|lsn| *lsn >= horizon_lsn)];
            let (reader, damage_notes) = shared.first_usable_checkpoint(lsns);
            if reader.is_none() {
                if self.checkpoints() != all_lsns {
                    // Newer checkpoints have replaced these meanwhile.
                    continue;
                }
                if horizon_lsn > Lsn::NONE {
                    return Err(no_checkpoint_since(horizon_lsn, damage_notes));
                }
                if !lsns.is_empty() && shared.superblock.front().lsn > Lsn::FIRST {
                    let error = io::Error::new(io::ErrorKind::InvalidData, damage_notes.join("; "));
                    return Err(ReadError::Io(IoFailure::new("restore", "any checkpoint", error)));
                }
            }
            if let Some(reader) = &reader {
                shared.note_checkpoint_size(reader.lsn(), reader.content_bytes());
            }
            return Ok(reader);
        }
    }
}

/// The error for a compacted log that has no usable checkpoint. `notes` describe the damaged ones.
fn no_checkpoint_since(horizon_lsn: Lsn, mut notes: Vec<String>) -> ReadError {
    if notes.is_empty() {
        notes.push(format!("{} is missing", file_name(Kind::State, horizon_lsn)));
    }
    notes.push(format!(
        "the records before LSN {horizon_lsn} were compacted, and no checkpoint from there on is \
         usable. Restore the directory from a backup; `cairnlog read --dir` still prints its records"
    ));
    let error = io::Error::new(io::ErrorKind::InvalidData, notes.join("; "));
    ReadError::Io(IoFailure::new("restore", "any checkpoint", error))
}

impl LogShared {
    /// The start of the active segment of a replica; `None` in other logs. A replica may discard
    /// that whole segment if it is damaged, and then needs a state from before it (CHECKPOINTS-4).
    fn active_segment_lsn(&self) -> Option<Lsn> {
        let last = self.reads.segments().last()?;
        self.config.is_replica.then_some(last.header.base_lsn)
    }

    /// Returns the first LSN that is needed to restore from any retained checkpoint. Checkpoints
    /// that are kept only for a rollback do not count. Returns `Lsn::MAX` if there are no
    /// checkpoints.
    pub(super) fn first_lsn_for_restore(&self, maintenance: &Maintenance) -> Lsn {
        let newest = maintenance.intact_checkpoints().take(self.config.checkpoints_kept);
        let before_active_segment = self
            .active_segment_lsn()
            .and_then(|active_lsn| maintenance.intact_checkpoints().find(|lsn| *lsn <= active_lsn));
        match newest.chain(before_active_segment).min() {
            Some(oldest_lsn) => oldest_lsn,
            None if maintenance.checkpoints.is_empty() => Lsn::MAX,
            // All checkpoints are damaged, so the state is rebuilt from the first record.
            None => Lsn::NONE,
        }
    }

    /// Removes the checkpoints that need records before this LSN.
    pub(super) fn remove_checkpoints_before(&self, maintenance: &mut Maintenance, lsn: Lsn) {
        while let Some(oldest) = maintenance.checkpoints.pop_if(|oldest| *oldest < lsn) {
            // If this fails, the file is removed when the next checkpoint is written.
            let _ = checkpoint::remove(&*self.disk, Kind::State, oldest);
        }
    }

    /// Like [`LogShared::remove_checkpoints_before`], but keeps those that compaction needs.
    fn remove_spare_checkpoints(&self, maintenance: &mut Maintenance, lsn: Lsn) {
        if self.horizon.has_way_back() {
            return;
        }
        let needed = self.horizon.needed_checkpoints();
        maintenance.checkpoints.retain(|known| {
            let stays = *known >= lsn || needed.contains(known);
            if !stays {
                let _ = checkpoint::remove(&*self.disk, Kind::State, *known);
            }
            stays
        });
    }

    /// Writes a checkpoint of the application's state, which covers every record below `lsn`.
    pub(crate) fn checkpoint(
        &self,
        lsn: Lsn,
        placement: Placement,
        save: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), ChangeError> {
        self.health.check_process().map_err(ChangeError::Poisoned)?;
        let _one_at_a_time = self.checkpoints.turn.lock();
        let durable_lsn = self.reads.progress().durable_lsn();
        if lsn > durable_lsn || lsn < Lsn::FIRST {
            return Err(ChangeError::OutOfRange { lsn, durable_lsn });
        }

        let maintenance = self.maintenance.lock_for_change()?;
        if placement != Placement::Earlier
            && let Some(&newest_lsn) = maintenance.checkpoints.first()
        {
            // A checkpoint that came from another replica may be ahead of this log. Such a
            // checkpoint does not make the new one outdated.
            if lsn < newest_lsn && newest_lsn <= durable_lsn {
                return Err(ChangeError::Outdated { lsn, newest_lsn });
            }
            let is_taken = lsn == newest_lsn && !maintenance.damaged_checkpoints.contains(&lsn);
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
        self.checkpoints.pending_lsn.store(lsn.get(), Ordering::SeqCst);
        let replaces = maintenance.checkpoints.contains(&lsn);
        drop(maintenance);

        let mut header = self.checkpoint_header(Kind::State, lsn);
        if replaces {
            header.time_ms = header.time_ms.max(self.earliest_replacement_time_ms(lsn));
        }
        let written = checkpoint::write(&*self.disk, header, self.checkpoint_protection(), save);
        let content_bytes = written.map_err(|error| {
            self.handle_checkpoint_failure(&file_name(Kind::State, lsn), placement, error)
        })?;

        let mut maintenance =
            self.maintenance.lock_with_timeout().map_err(ChangeError::Poisoned)?;
        if placement != Placement::Earlier {
            self.finish_replacement(&maintenance);
        }
        maintenance.damaged_checkpoints.retain(|damaged| *damaged != lsn);
        self.end_reserve_loan(&mut maintenance);
        // A replica that catches up keeps its own checkpoints (CATCH-UP-2).
        if placement == Placement::Earlier || self.horizon.has_way_back() {
            maintenance.checkpoints.retain(|known| *known != lsn);
            let index = maintenance.checkpoints.partition_point(|known| *known > lsn);
            maintenance.checkpoints.insert(index, lsn);
        } else {
            self.register_and_prune(&mut maintenance, lsn);
        }
        drop(maintenance);

        self.note_checkpoint_size(lsn, content_bytes);
        // Segments that older checkpoints needed can be dropped now.
        self.threads.background.raise();
        Ok(())
    }

    /// Writes the checkpoint at `lsn` to one of its two files. The caller holds the turn of
    /// checkpoints.
    pub(crate) fn copy_checkpoint(&self, lsn: Lsn, name: &str) -> io::Result<()> {
        let original = CheckpointReader::open(&*self.disk, Kind::State, lsn, self.log_id)?;
        let protection = self.checkpoint_protection();
        let file = checkpoint::copy_unnamed(&*self.disk, name, original, protection)?;
        let maintenance = self.maintenance.lock_for_change().map_err(io::Error::other)?;
        if !maintenance.checkpoints.contains(&lsn) {
            // Retention or a truncation has removed the checkpoint, and it must not come back.
            return Ok(());
        }
        file.rename()?;
        self.health.sync_directory()
    }

    /// Notes that the newest checkpoint is intact, so that the scrub can remove the damaged ones.
    fn finish_replacement(&self, maintenance: &Maintenance) {
        let was_due = self.checkpoints.is_replacement_due.swap(false, Ordering::AcqRel);
        if was_due && !maintenance.damaged_checkpoints.is_empty() {
            self.checkpoints.is_scrub_due.store(true, Ordering::Release);
        }
    }

    /// Lets maintenance recreate the reserve, which a failed checkpoint may have deleted.
    fn end_reserve_loan(&self, maintenance: &mut Maintenance) {
        maintenance.reserve_pending = self.config.fork_reserve_bytes > 0;
        let _ = self.scrub.reserve_in_use_until_ms.fetch_update(
            Ordering::SeqCst,
            Ordering::SeqCst,
            // `u64::MAX` means that a segment is being compressed in that space. Leave that value
            // unchanged.
            |until_ms| (until_ms < u64::MAX).then_some(0),
        );
    }

    /// Registers the new checkpoint at `lsn`, and removes the old ones that are no longer needed.
    fn register_and_prune(&self, maintenance: &mut Maintenance, lsn: Lsn) {
        // Damaged checkpoints do not count.
        let kept = self.config.checkpoints_kept + maintenance.damaged_checkpoints.len();
        let has_undo =
            self.compaction.undo_seconds(&self.config).is_some() && self.superblock.has_streams();
        // `u64::MAX` selects only the newest known checkpoint, so nothing extra is kept.
        let undo_lsn =
            if has_undo { self.checkpoints.undo_lsn.load(Ordering::SeqCst) } else { u64::MAX };
        let mut pinned = maintenance.checkpoints_for_undo(undo_lsn.into());
        pinned.extend(self.horizon.needed_checkpoints());
        if undo_lsn == 0 && self.compaction.is_on() {
            // Just after an open, the two for a rollback are not known. They follow the one at the
            // horizon. If each restart lost them, the horizon would never advance.
            pinned.extend(maintenance.checkpoints.iter().rev().take(3));
        }

        let active_lsn = self.active_segment_lsn();
        match checkpoint::prune(&*self.disk, Kind::State, kept, active_lsn, &pinned) {
            Ok(remaining) => {
                maintenance.damaged_checkpoints.retain(|damaged| remaining.contains(damaged));
                maintenance.checkpoints = remaining;
            }
            // The new checkpoint exists nevertheless. Old ones are removed with the next one.
            Err(_) => {
                if maintenance.checkpoints.first() != Some(&lsn) {
                    maintenance.checkpoints.insert(0, lsn);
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

    pub(crate) fn checkpoint_header(&self, kind: Kind, lsn: Lsn) -> CheckpointHeader {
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
    /// the disk was full, except as CHECKPOINTS-6 says.
    fn handle_checkpoint_failure(
        &self,
        name: &str,
        placement: Placement,
        error: io::Error,
    ) -> ChangeError {
        let in_doubt = error.get_ref().is_some_and(|inner| inner.is::<DirectoryInDoubt>());
        let failure = IoFailure::new("write", name, error);
        let is_needed = || placement == Placement::Earlier || self.lends_reserve_to_checkpoint();
        if failure.is_full() && is_needed() {
            // Segments cannot be dropped until a checkpoint succeeds. To make space for the next
            // attempt, delete the reserve, the spare files, and the checkpoints that are kept only
            // for a rollback.
            let until_ms = self.disk.elapsed_ms() + RESERVE_LOAN_MS;
            let mut maintenance = self.maintenance.lock();
            let _ = self.lend_reserve(&mut maintenance, until_ms);
            let _ = self.remove_spares(&mut maintenance);
            let needed_lsn = self.first_lsn_for_restore(&maintenance);
            self.remove_spare_checkpoints(&mut maintenance, needed_lsn);
        }

        // After a failed directory sync it is unknown which entries are durable, so the log must
        // stop.
        if in_doubt { self.health.poison_with(failure) } else { ChangeError::NotTaken(failure) }
    }

    /// Writes the segment table if at least `unlisted_max` sealed segments are missing from it.
    /// Only a failed sync of the directory is an error.
    pub(crate) fn write_segment_table_if_due(
        &self,
        maintenance: &mut Maintenance,
        unlisted_max: u64,
    ) -> Result<(), IoFailure> {
        let sealed_end = self.reads.segments().sealed_end();
        if sealed_end < maintenance.first_unlisted_segment.saturating_add(unlisted_max) {
            return Ok(());
        }

        // Stop at a segment whose damaged header had to be reconstructed. It stays out of the
        // table, so that every open tries to read the real header until the segment is repaired.
        let segments = self.reads.segments().all();
        let entries: Vec<_> = segments
            .iter()
            .take_while(|segment| !segment.header_is_derived)
            .map_while(|segment| segment.table_entry())
            .collect();
        let Some(last) = entries.last() else { return Ok(()) };
        let lsn = last.trailer.end_lsn;
        let first_unlisted_segment = last.header.segment + 1;
        if first_unlisted_segment <= maintenance.first_unlisted_segment {
            return Ok(());
        }

        let mut epochs = self.epochs.lock().list();
        epochs.retain(|started| started.segment < first_unlisted_segment);
        let content = table::encode(&entries, &epochs);
        let header = self.checkpoint_header(Kind::Segments, lsn);
        let written = checkpoint::write(&*self.disk, header, Protection::Checksums, &mut |out| {
            out.write_all(&content)
        });

        // Advance even if the write failed: the only cost is that the next open reads more files,
        // and the table is written again after more segments are sealed.
        maintenance.first_unlisted_segment = first_unlisted_segment;
        match written {
            Ok(_) => {
                // If pruning fails, the surplus table is removed when the next table is written.
                let committed_lsn = self.config.is_replica.then(|| self.reads.commit_lsn());
                let _ =
                    checkpoint::prune(&*self.disk, Kind::Segments, TABLES_KEPT, committed_lsn, &[]);
                Ok(())
            }
            Err(error) if error.get_ref().is_some_and(|e| e.is::<DirectoryInDoubt>()) => {
                Err(IoFailure::new("write", &file_name(Kind::Segments, lsn), error))
            }
            Err(_) => Ok(()),
        }
    }
}
