//! Takes the embedder's checkpoints of an open log, keeps the engine's up to date, and limits
//! trimming to what they cover.
//!
//! Invariants
//!  J1. No segment is dropped that has records at or after the oldest checkpoint kept, or the one
//!      being taken.
//!                    tests `trim_stops_at_the_oldest_checkpoint`,
//!                    `the_records_after_an_unfinished_checkpoint_stay`
//!  J2. A checkpoint covers durable records only.
//!      checked in `crate::checkpoint`
//!  J3. A damaged checkpoint does not count as kept. Taking it again writes it again, and no older
//!      one is removed for it.
//!                                                     test `a_damaged_checkpoint_is_not_counted`
//!  J4. A replica keeps a checkpoint that stays useful if the active segment is damaged.
//!                              test `a_checkpoint_before_the_last_segment_is_kept` in
//!                              tests/replica/damaged.rs
//!  J5. Two more stay for a rollback: the newest one from before `undo_seconds`, and the next one,
//!      which will follow it. They limit `streams::dead_front` only. Trims and retention remove
//!      them with the records that they need.
//!                              test `a_rollback_brings_deleted_streams_back` in
//!                              tests/streams/dead_front.rs
//!
//! Crash: a checkpoint is whole or does not exist. Threads: one checkpoint at a time. Appends and
//! background work continue.

use std::io::{self, Write};

use super::Log;
use super::shared::{LogShared, Maintenance};
use crate::checkpoint;
use crate::config::CHECKPOINTS_KEPT_MIN;
use crate::directory::file_names::RESERVE_FILE_NAME;
use crate::directory::files::{DirectoryInDoubt, remove_if_there};
use crate::format::checkpoint::{Kind, file_name};
use crate::format::{CheckpointHeader, table};
use crate::segment::Segment;
use crate::sync::Arc;
use crate::sync::atomic::Ordering;
use crate::{ChangeError, CheckpointReader, IoFailure, Lsn, ReadError};

/// Number of segment tables kept.
const TABLES_KEPT: usize = CHECKPOINTS_KEPT_MIN;
/// A checkpoint that found a full disk has the room of the reserve for this time, or until one is
/// written.
const RETRY_MS_MAX: u64 = 60_000;

impl Maintenance {
    /// The checkpoints that are not known to be damaged, newest first.
    pub(crate) fn whole_checkpoints(&self) -> impl Iterator<Item = Lsn> {
        let is_whole = |lsn: &Lsn| !self.damaged_checkpoints.contains(lsn);
        self.checkpoints.iter().copied().filter(is_whole)
    }

    /// Those for a rollback to this LSN, and to later ones when it is too old (J5).
    fn for_undo(&self, undo_lsn: Lsn) -> Vec<Lsn> {
        let older = self.checkpoints.partition_point(|lsn| *lsn > undo_lsn);
        self.checkpoints.iter().copied().take(older + 1).skip(older.saturating_sub(1)).collect()
    }
}

/// How a new checkpoint relates to the newest one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// At a later LSN, or in its place.
    Replacing,
    /// At a later LSN. At the same LSN, nothing is written unless the newest one is damaged.
    UnlessTaken,
    /// At any LSN. No other checkpoint is removed.
    Earlier,
}

/// Keeps the records that the new checkpoint needs, until it is listed or has failed.
struct Taking<'a>(&'a LogShared);

impl Drop for Taking<'_> {
    fn drop(&mut self) {
        self.0.checkpoints.pending_lsn.store(u64::MAX, Ordering::SeqCst);
    }
}

impl Log {
    /// Like [`Log::checkpoint`], but keeps an undamaged checkpoint at the same LSN, and does not
    /// call `save` then. For a state that follows from the records alone.
    ///
    /// # Errors
    /// As for [`Log::checkpoint`].
    pub fn checkpoint_unless_taken(
        &self,
        lsn: Lsn,
        mut save: impl FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), ChangeError> {
        self.shared.checkpoint(lsn, Placement::UnlessTaken, &mut save)
    }

    /// The newest undamaged checkpoint. To restore a state, read it, then apply the records from
    /// [`CheckpointReader::lsn`] on. Without a checkpoint this returns `None`: apply all records.
    ///
    /// # Errors
    /// [`ReadError::Io`] if every checkpoint is damaged and the log no longer has its first record.
    /// Do not start with an empty state: restore the directory.
    pub fn newest_checkpoint(&self) -> Result<Option<CheckpointReader>, ReadError> {
        let shared = &self.shared;
        let (lsns, (found, notes)) = loop {
            let lsns = self.checkpoints();
            let newest =
                checkpoint::newest(&*shared.disk, Kind::State, &lsns, shared.log_id, &|| ());
            // Newer checkpoints may have replaced all of these meanwhile.
            if newest.0.is_some() || self.checkpoints() == lsns {
                break (lsns, newest);
            }
        };
        if found.is_none() && !lsns.is_empty() && shared.front().lsn > Lsn::FIRST {
            let error = io::Error::new(io::ErrorKind::InvalidData, notes.join("; "));
            return Err(ReadError::Io(IoFailure::new("restore", "any checkpoint", error)));
        }
        // There is one note for each damaged checkpoint.
        let damaged = &lsns[..notes.len()];
        if !damaged.is_empty() {
            let mut maintenance = shared.lock_maintenance();
            maintenance.damaged_checkpoints.retain(|lsn| !damaged.contains(lsn));
            maintenance.damaged_checkpoints.extend(damaged);
        }
        Ok(found)
    }
}

impl LogShared {
    /// The start of the active segment of a replica, which may discard that whole segment if it is
    /// damaged. A trimmed log is useless without a state from before it (J4).
    fn certain_lsn(&self) -> Option<Lsn> {
        let last = self.segments.last().filter(|_| self.config.is_replica);
        last.map(|segment| segment.header.base_lsn)
    }

    /// Records at or after this LSN are needed to restore from the checkpoints kept, except those
    /// for a rollback. Without any checkpoint, none are.
    pub(super) fn checkpoint_limit(&self, maintenance: &Maintenance) -> Lsn {
        let whole = || maintenance.whole_checkpoints();
        let certain = self.certain_lsn().and_then(|certain| whole().find(|lsn| *lsn <= certain));
        // If all checkpoints are damaged, the state is rebuilt from the first record.
        let without = if maintenance.checkpoints.is_empty() { Lsn::MAX } else { Lsn::NONE };
        whole().take(self.config.checkpoints_kept).chain(certain).min().unwrap_or(without)
    }

    /// Removes the checkpoints that need records before this LSN.
    pub(super) fn forget_checkpoints(&self, maintenance: &mut Maintenance, lsn: Lsn) {
        while let Some(oldest) = maintenance.checkpoints.pop_if(|oldest| *oldest < lsn) {
            // A file that stays is removed with the next checkpoint.
            let _ = remove_if_there(&*self.disk, &file_name(Kind::State, oldest));
        }
    }

    /// Takes a checkpoint of the embedder's state, which covers every record below `lsn`.
    pub(crate) fn checkpoint(
        &self,
        lsn: Lsn,
        placement: Placement,
        save: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), ChangeError> {
        self.check_process().map_err(ChangeError::Poisoned)?;
        let _one_at_a_time = self.checkpoints.turn.lock();
        let durable_lsn = self.progress.durable_lsn();
        if lsn > durable_lsn || lsn < Lsn::FIRST {
            return Err(ChangeError::OutOfRange { lsn, durable_lsn });
        }
        let maintenance = self.lock_to_change()?;
        match maintenance.checkpoints.first() {
            _ if placement == Placement::Earlier => {}
            // A checkpoint of another replica may be ahead of this log.
            Some(newest_lsn) if lsn < *newest_lsn && *newest_lsn <= durable_lsn => {
                return Err(ChangeError::Outdated { lsn, newest_lsn: *newest_lsn });
            }
            Some(newest_lsn)
                if placement == Placement::UnlessTaken
                    && lsn == *newest_lsn
                    && !maintenance.damaged_checkpoints.contains(&lsn) =>
            {
                return Ok(());
            }
            _ => {}
        }
        let first_lsn = maintenance.superblock.current().first_lsn;
        if lsn < first_lsn {
            return Err(ChangeError::Trimmed { lsn, first_lsn });
        }
        let _taking = Taking(self);
        self.checkpoints.pending_lsn.store(lsn.get(), Ordering::SeqCst);
        let replaces = maintenance.checkpoints.contains(&lsn);
        drop(maintenance);
        let mut header = self.checkpoint_header(Kind::State, lsn);
        if replaces {
            header.time_ms = header.time_ms.max(self.time_after_checkpoint_ms(lsn));
        }
        let written = checkpoint::write(&*self.disk, header, save);
        written.map_err(|error| self.not_taken(&file_name(Kind::State, lsn), error))?;
        let mut maintenance = self.lock_maintenance_in_time().map_err(ChangeError::Poisoned)?;
        maintenance.damaged_checkpoints.retain(|damaged| *damaged != lsn);
        // A failed one may have taken the reserve.
        maintenance.reserve_pending = self.config.fork_reserve_bytes > 0;
        let _ = self.scrub.reserve_taken_until_ms.fetch_update(
            Ordering::SeqCst,
            Ordering::SeqCst,
            // Not that of a segment that is being packed.
            |until_ms| (until_ms < u64::MAX).then_some(0),
        );
        if placement == Placement::Earlier {
            maintenance.checkpoints.retain(|known| *known != lsn);
            let at = maintenance.checkpoints.partition_point(|known| *known > lsn);
            maintenance.checkpoints.insert(at, lsn);
            drop(maintenance);
            self.threads.background.raise();
            return Ok(());
        }
        // Damaged checkpoints do not count.
        let kept = self.config.checkpoints_kept + maintenance.damaged_checkpoints.len();
        let has_undo = self.config.undo_seconds.is_some() && self.has_streams();
        let undo_lsn =
            if has_undo { self.checkpoints.undo_lsn.load(Ordering::SeqCst) } else { u64::MAX };
        let for_undo = maintenance.for_undo(undo_lsn.into());
        match checkpoint::prune(&*self.disk, Kind::State, kept, self.certain_lsn(), &for_undo) {
            Ok(kept) => {
                maintenance.damaged_checkpoints.retain(|damaged| kept.contains(damaged));
                maintenance.checkpoints = kept;
            }
            // The checkpoint exists nevertheless. Old ones are removed with the next one.
            Err(_) if maintenance.checkpoints.first() == Some(&lsn) => {}
            Err(_) => maintenance.checkpoints.insert(0, lsn),
        }
        drop(maintenance);
        // Segments that older checkpoints needed can be dropped now.
        self.threads.background.raise();
        Ok(())
    }

    /// The earliest time for a checkpoint that replaces the one at `lsn`. Backups tell the two
    /// apart by their times.
    fn time_after_checkpoint_ms(&self, lsn: Lsn) -> u64 {
        let replaced = CheckpointReader::open(&*self.disk, Kind::State, lsn, self.log_id);
        replaced.map_or(0, |replaced| replaced.time_ms().saturating_add(1))
    }

    pub(crate) fn checkpoint_header(&self, kind: Kind, lsn: Lsn) -> CheckpointHeader {
        let log_id = self.log_id;
        let epoch = self.epoch();
        let time_ms = self.now_ms();
        CheckpointHeader { kind, log_id, lsn, epoch, time_ms, content_bytes: 0 }
    }

    fn not_taken(&self, name: &str, error: io::Error) -> ChangeError {
        let in_doubt = error.get_ref().is_some_and(|inner| inner.is::<DirectoryInDoubt>());
        let failure = IoFailure::new("write", name, error);
        if failure.is_full() {
            // Without checkpoints, nothing frees space. The next attempt gets the room of the
            // reserve, and of those for a rollback.
            let until_ms = self.disk.elapsed_ms() + RETRY_MS_MAX;
            self.scrub.reserve_taken_until_ms.fetch_max(until_ms, Ordering::SeqCst);
            let _ = remove_if_there(&*self.disk, RESERVE_FILE_NAME);
            let mut maintenance = self.lock_maintenance();
            let needed_lsn = self.checkpoint_limit(&maintenance);
            self.forget_checkpoints(&mut maintenance, needed_lsn);
        }
        // As after any failed sync of the directory, its names cannot be trusted anymore.
        if in_doubt { self.poisoned_by(failure) } else { ChangeError::NotTaken(failure) }
    }

    /// Writes the engine's checkpoint if at least `due` sealed segments are missing from it. Only a
    /// failed sync of the directory is an error.
    pub(crate) fn list_segments(
        &self,
        maintenance: &mut Maintenance,
        due: u64,
    ) -> Result<(), IoFailure> {
        let sealed_end = self.segments.sealed_end();
        if sealed_end < maintenance.unlisted_segment.saturating_add(due) {
            return Ok(());
        }
        // A derived header is not listed, so that every open searches for the real one until it is
        // repaired.
        let is_listed = |segment: &&Arc<Segment>| !segment.header_is_derived;
        let all = self.segments.all();
        let entries: Vec<_> =
            all.iter().take_while(is_listed).map_while(|segment| segment.table_entry()).collect();
        let Some(last) = entries.last() else { return Ok(()) };
        let lsn = last.trailer.end_lsn;
        let next = last.header.segment + 1;
        if next <= maintenance.unlisted_segment {
            return Ok(());
        }
        let mut epochs = self.epochs.lock().list();
        epochs.retain(|started| started.segment < next);
        let content = table::encode(&entries, &epochs);
        let header = self.checkpoint_header(Kind::Segments, lsn);
        let written = checkpoint::write(&*self.disk, header, &mut |out| out.write_all(&content));
        // Without the checkpoint, the next open reads more files. The next segment triggers another
        // attempt.
        maintenance.unlisted_segment = next;
        match written {
            Ok(_) => {
                // If this fails, an extra checkpoint is removed next time.
                let committed_lsn = self.config.is_replica.then(|| self.commit_lsn());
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
