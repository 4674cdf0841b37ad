//! Removes the newest records of an open log, for example because they have diverged from the
//! leader's.
//!
//! A cut is the point between two batches at which the log will end, and a fork is a file that
//! keeps the removed records.
//!
//! The order is that of DURABILITY.md, "Truncate": pause appends (`pause`), find the cut
//! (`cut_point`), copy the removed records to a fork (`save_fork`), record the cut, and then let
//! recovery finish it as after a crash. The in-memory state is rebuilt from the result of recovery.
//!
//! Invariants
//!  TRUNCATE-1. The log does not change until the fork and its directory entry are durable. Test:
//!      `a_power_cut_at_every_operation_of_a_truncation`.
//!  TRUNCATE-2. After the cut is recorded, all remaining steps are ones that recovery also
//!      performs, so a crash does not change the outcome. Test:
//!      `a_power_cut_at_every_operation_of_a_truncation`.
//!  TRUNCATE-3. A reader positioned after the cut gets an error. Test:
//!      `readers_after_the_cut_get_an_error`.
//!  TRUNCATE-4. If the log of a replica ends with a sealed segment, that segment is reopened when
//!      a batch for it arrives: a new leader may never have started the next one. It is not
//!      reopened earlier, because a compacted file would get its full length again. Tests:
//!      `a_leader_appends_to_a_segment_sealed_elsewhere`, `a_full_follower_frees_its_last_segment`.
//!  TRUNCATE-5. No reader sees a half-truncated log. Test:
//!      `kept_records_stay_readable_during_a_truncation`.
//!  TRUNCATE-6. An append to streams is kept or removed atomically. Test:
//!      `a_truncation_splits_no_append_to_streams`.
//!  TRUNCATE-7. No truncation goes before the horizon, the checkpoint by which the log was
//!      compacted. Test: `no_rollback_goes_before_the_horizon`.
//!
//! A crash leaves either the old log, perhaps with a temporary file, or the truncated log.
//!
//! Threads: one truncation at a time. Appends and checkpoints wait, and readers wait once the cut
//! is recorded.

mod cut_point;
mod pause;
mod save_fork;

use std::io;
use std::ops::Range;

use cut_point::CutPoint;
pub(crate) use save_fork::LostSectors;

use super::caller::Caller;
use super::catching_up::adjust_to_cut;
use super::maintenance::Maintenance;
use super::open::{Opening, RecoveryCause};
use super::shared::LogShared;
use crate::directory::superblock::SuperblockStore;
use crate::disk::Disk;
use crate::events::event;
use crate::format::batch::{runs_within, stated_level};
use crate::format::checkpoint::Kind;
use crate::format::entries::{Content, Entries};
use crate::format::version::Fault;
use crate::format::{
    BatchHeader, CompactionState, Cut, Restore, Superblock, Truncations, to_usize,
};
use crate::segment::{Release, Segments, fork};
use crate::sync::{Arc, MutexGuard};
use crate::wal::payload::WholeRecord;
use crate::wal::scan::LogPosition;
use crate::{AppendError, ChangeError, Config, IoFailure, Lsn, LsnRange, OpenError, checkpoint};

/// Result of a truncation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Truncated {
    /// The removed records; empty if the log already ended there.
    pub given_up: LsnRange,
    /// The file in the log's directory that holds the removed records. `None` if there are none.
    pub fork: Option<String>,
    /// The removed records that the fork lacks, because they were corrupt in the log. On a
    /// follower, also those in sectors that the disk has lost.
    pub unsaved: Vec<LsnRange>,
}

impl Truncated {
    /// The result for a log that already ended at `lsn`.
    pub(crate) fn nothing(lsn: Lsn) -> Truncated {
        Truncated { given_up: lsn..lsn, fork: None, unsaved: Vec::new() }
    }
}

/// Whether a truncation may begin in the middle of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SplitBatch {
    /// The log is cut before the batch, and the kept records of the batch are appended again.
    Allow,
    /// The truncation fails with [`ChangeError::NoSuchPlace`].
    Refuse,
}

/// What a truncation at the end of the log does with the last segment (TRUNCATE-4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastSegment {
    Keep,
    /// The segment is unpacked, and loses its footer, so that it accepts batches again.
    Reopen,
}

/// What limits how far a log can go back. A truncation and its dry run check the same.
pub(crate) struct Reach<'a> {
    pub(crate) disk: &'a dyn Disk,
    pub(crate) log_id: u128,
    pub(crate) first_lsn: Lsn,
    pub(crate) durable_lsn: Lsn,
    /// The LSN of the checkpoint by which the log was compacted, or of one that was received from
    /// another replica.
    pub(crate) horizon_lsn: Lsn,
    /// Like `horizon_lsn`, but a received checkpoint does not count.
    pub(crate) own_horizon_lsn: Lsn,
    /// Newest first.
    pub(crate) checkpoints: &'a [Lsn],
}

impl Reach<'_> {
    /// Checks that a truncation at `lsn` removes no record before the horizon (TRUNCATE-7), and
    /// returns the horizon. That of a received checkpoint counts once the log has reached it.
    fn check_horizon(&self, lsn: Lsn) -> Result<Lsn, ChangeError> {
        let durable_lsn = self.durable_lsn;
        let horizon_lsn =
            if durable_lsn < self.horizon_lsn { self.own_horizon_lsn } else { self.horizon_lsn };
        if lsn < horizon_lsn.min(durable_lsn) {
            return Err(ChangeError::Compacted { lsn, horizon_lsn });
        }
        Ok(horizon_lsn)
    }

    /// Checks that `lsn` is within the log, and that the application's state can be rebuilt after a
    /// truncation there. Calls `progress` while it reads a checkpoint.
    pub(crate) fn check(&self, lsn: Lsn, progress: &dyn Fn()) -> Result<(), ChangeError> {
        let Reach { first_lsn, durable_lsn, checkpoints, .. } = *self;
        if lsn > durable_lsn {
            return Err(ChangeError::OutOfRange { lsn, durable_lsn });
        }
        if lsn < first_lsn {
            return Err(ChangeError::Trimmed { lsn, first_lsn });
        }
        // No state can be rebuilt from the records before the horizon.
        let first_lsn = first_lsn.max(self.check_horizon(lsn)?);

        let removed_count = checkpoints.iter().take_while(|checkpoint| **checkpoint > lsn).count();
        let (removed, kept) = checkpoints.split_at(removed_count);
        // A truncation that removes no checkpoint leaves the application's state restorable.
        let Some(&oldest_lsn) = removed.last() else { return Ok(()) };
        // If no record is removed, no checkpoint is removed either. If the log has all its
        // records, the state can be rebuilt without checkpoints.
        if lsn == durable_lsn || first_lsn == Lsn::FIRST {
            return Ok(());
        }

        // A power cut may have brought back a checkpoint from before the first record. Such a
        // checkpoint is useless, because the records that follow it were dropped.
        let usable = &kept[..kept.partition_point(|checkpoint| *checkpoint >= first_lsn)];
        // A checkpoint may have been damaged since it was taken, so read it to be sure.
        let (intact, _) = checkpoint::newest(self.disk, Kind::State, usable, self.log_id, progress);
        match intact {
            Some(_) => Ok(()),
            None => Err(ChangeError::BeforeCheckpoints { lsn, oldest_lsn }),
        }
    }
}

/// For a replica that has not reached the checkpoint that it has received (`horizon_lsn`): the last
/// LSN at which it can rebuild its state without the other replicas. `None` if that is the end of
/// the log. Fails if compaction has left no such LSN.
pub(crate) fn rollback_limit_before_horizon(
    state: CompactionState,
    segments: &Segments,
    end_lsn: Lsn,
    horizon_lsn: Lsn,
) -> Result<Option<Lsn>, ChangeError> {
    if state.way_back_lsn > Lsn::NONE {
        return Ok(Some(state.way_back_lsn).filter(|lsn| *lsn < end_lsn));
    }
    let has_gaps = segments.all().iter().any(|segment| segment.extent().is_compacted());
    if has_gaps || state.horizon_lsn > end_lsn {
        return Err(ChangeError::NoWayBack { end_lsn, horizon_lsn });
    }
    Ok(None)
}

impl LogShared {
    /// Removes every record from `lsn` on, and changes the superblock with `change` in the same
    /// write. Does nothing if the log ends there.
    pub(crate) fn truncate_at(
        &self,
        lsn: Lsn,
        split: SplitBatch,
        lost_sectors: LostSectors,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<Truncated, ChangeError> {
        let _changes_stopped = self.stop_changes()?;
        self.prepare_cut_segment(lsn)?;
        let maintenance = self.lock_maintenance_when_idle()?;
        let end_lsn = self.reads.progress().durable_lsn();
        self.check_truncation(&maintenance, lsn, end_lsn)?;
        if lsn == end_lsn {
            return Ok(Truncated::nothing(lsn));
        }

        let mut cut_point = self.find_cut_point(lsn).map_err(ChangeError::Unreadable)?;
        if split == SplitBatch::Refuse && cut_point.cut.lsn != lsn {
            let Cut { segment, offset, .. } = cut_point.cut;
            return Err(ChangeError::NoSuchPlace { segment, offset });
        }

        // The cut may be before the requested LSN (TRUNCATE-6), so it is checked again.
        let lsn = cut_point.end_lsn();
        self.check_truncation(&maintenance, lsn, end_lsn)?;
        // A batch is split. The superblock identifies the fork that holds the kept records by LSN
        // and epoch, so that pair must be unique.
        if cut_point.restore.end_lsn > Lsn::NONE {
            cut_point.restore.epoch = self.unused_fork_epoch(lsn, cut_point.restore.epoch)?;
        }
        self.cut_at(maintenance, &cut_point, lsn, lost_sectors, change)
    }

    /// Removes everything after `kept`, which must be the end of a batch. Only a follower may
    /// remove records this way.
    pub(crate) fn truncate_to(
        self: &Arc<LogShared>,
        kept: LogPosition,
        last_segment: LastSegment,
    ) -> Result<Truncated, ChangeError> {
        let _changes_stopped = self.stop_changes()?;
        self.health.check_changes_allowed()?;
        let state = self.state.lock();
        let end = state.writer.durable_end();
        let leads = state.writer.leads();
        drop(state);

        if kept == end && (leads || last_segment == LastSegment::Keep) {
            return Ok(Truncated::nothing(kept.lsn));
        }

        self.prepare_cut_segment(kept.lsn)?;
        let maintenance = self.lock_maintenance_when_idle()?;
        let lsn = kept.lsn.max(Lsn::FIRST);
        self.check_truncation(&maintenance, lsn, end.lsn)?;
        let commit_lsn = self.reads.commit_lsn();
        // Committed records must not be removed. `commit_lsn` can be past the end of a lagging
        // replica, so only the records that this replica stores are considered.
        if lsn < commit_lsn.min(end.lsn) {
            return Err(ChangeError::Committed { lsn, commit_lsn });
        }
        let is_valid_end =
            !leads && (kept == end || self.holds(kept).map_err(ChangeError::Unreadable)?);
        if !is_valid_end {
            return Err(ChangeError::NoSuchPlace { segment: kept.segment, offset: kept.offset });
        }

        let ends_in_loss = self.before_loss.is_some_and(|(lost_end, _)| lost_end == end);
        // An offline repair writes placeholders for lost records with the epoch after the promised
        // one. The cut needs that epoch to cover them.
        let epoch =
            if ends_in_loss { self.superblock.epoch().next() } else { self.superblock.epoch() };
        let cut_point = CutPoint::between_batches(
            LogPosition { lsn, ..kept },
            epoch,
            maintenance.superblock.current(),
        );
        self.cut_at(maintenance, &cut_point, lsn, LostSectors::Accept, |_| ())
    }

    /// Discards the application state that was installed from a snapshot, and applies `change` in
    /// the same superblock write. The caller has determined that the log will never reach the LSN
    /// of that state. No record is removed.
    pub(crate) fn discard_snapshot_state(
        &self,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<(), ChangeError> {
        let _changes_stopped = self.stop_changes()?;
        let maintenance = self.lock_maintenance_when_idle()?;
        let end = self.state.lock().writer.durable_end();

        let cut_point = CutPoint::between_batches(
            end,
            self.superblock.epoch(),
            maintenance.superblock.current(),
        );
        self.cut_at(maintenance, &cut_point, end.lsn, LostSectors::Accept, |superblock| {
            superblock.beginning.state_lsn = Lsn::NONE;
            change(superblock);
        })?;
        Ok(())
    }

    /// Removes the batches after the last record if they are newer than `time_ms`, so that the next
    /// batch can get that time: no batch may be older than its predecessor. They are epoch starts,
    /// and so need no fork. A replica must not lead.
    pub(crate) fn rewind_time(&self, time_ms: u64) -> Result<(), ChangeError> {
        if self.state.lock().writer.time_ms() <= time_ms {
            return Ok(());
        }
        let _changes_stopped = self.stop_changes()?;
        let lsn = self.reads.progress().durable_lsn();
        self.repair_and_unpack_cut_segment(lsn)?;
        let maintenance = self.lock_maintenance_when_idle()?;

        let cut_point = self.find_cut_point(lsn).map_err(ChangeError::Unreadable)?;
        let end = self.state.lock().writer.durable_end();
        if (cut_point.cut.segment, cut_point.cut.offset) == (end.segment, end.offset) {
            return Ok(());
        }
        self.check_kept_part_readable(&cut_point).map_err(ChangeError::Unreadable)?;
        self.record_and_finish_cut(maintenance, &cut_point, lsn, |_| ())
    }

    /// Carries out a truncation that was checked before. `change` is applied to the superblock in
    /// the write that records the cut.
    fn cut_at(
        &self,
        maintenance: MutexGuard<'_, Maintenance>,
        cut_point: &CutPoint,
        lsn: Lsn,
        lost_sectors: LostSectors,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<Truncated, ChangeError> {
        let end_lsn = self.reads.progress().durable_lsn();
        self.check_kept_part_readable(cut_point).map_err(ChangeError::Unreadable)?;
        let truncated = self.write_fork(&maintenance, cut_point, lsn..end_lsn, lost_sectors)?;
        self.record_and_finish_cut(maintenance, cut_point, lsn, change)?;
        event!(WARN, self.disk, "truncated the log", lsn = lsn, end_lsn = end_lsn);
        Ok(truncated)
    }

    /// Records a cut in the superblock, together with `change`, and removes everything after it.
    fn record_and_finish_cut(
        &self,
        mut maintenance: MutexGuard<'_, Maintenance>,
        cut_point: &CutPoint,
        lsn: Lsn,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<(), ChangeError> {
        self.health.check_changes_allowed()?;
        let recorded = maintenance.superblock.change_with_compaction(|superblock, state| {
            superblock.cut = cut_point.cut;
            superblock.restore = cut_point.restore;
            let count = superblock.truncations.count + 1;
            superblock.truncations = Truncations { count, last_lsn: lsn };
            change(superblock);
            adjust_to_cut(state, superblock, lsn);
        });
        recorded.map_err(|failure| self.health.handle_superblock_failure(failure))?;

        let _truncating = self.reads.progress().begin_truncation();
        self.reads.tail_cache().truncate(cut_point.cut.lsn);
        self.reads.progress().truncate(lsn, cut_point.cut.lsn);
        for segment in self.reads.segments().all() {
            if segment.number() > cut_point.cut.segment {
                segment.release();
            }
        }
        // Close the cached files. An open one counts as a reader, and for a reader the cut would
        // have to copy the segment.
        self.reads.segments().cache().release(Release::All);
        // Close the writer's files. `reload_from_disk` replaces the writer.
        self.state.lock().writer.release();

        self.reload_from_disk(&mut maintenance)
            .map_err(|error| self.handle_unfinished_truncation(error))?;
        maintenance.consumers_pending = true;
        drop(maintenance);
        self.finish_truncation().map_err(|error| self.handle_unfinished_truncation(error))?;
        self.threads.background.wake();
        Ok(())
    }

    /// Makes the segment of a truncation at `lsn` writable, unless that LSN is before the horizon:
    /// unpacking a compacted segment would give it its full length again.
    fn prepare_cut_segment(&self, lsn: Lsn) -> Result<(), ChangeError> {
        let maintenance = self.maintenance.lock_with_timeout().map_err(ChangeError::Poisoned)?;
        self.reach(&maintenance, self.reads.progress().durable_lsn()).check_horizon(lsn)?;
        drop(maintenance);
        self.repair_and_unpack_cut_segment(lsn)
    }

    /// Checks that the log can go back to `lsn`.
    fn check_truncation(
        &self,
        maintenance: &Maintenance,
        lsn: Lsn,
        durable_lsn: Lsn,
    ) -> Result<(), ChangeError> {
        self.reach(maintenance, durable_lsn)
            .check(lsn, &|| self.health.reset_maintenance_stall_timer())
    }

    fn reach<'a>(&'a self, maintenance: &'a Maintenance, durable_lsn: Lsn) -> Reach<'a> {
        Reach {
            disk: &*self.disk,
            log_id: self.log_id,
            first_lsn: maintenance.superblock.current().first_lsn,
            durable_lsn,
            horizon_lsn: self.horizon.lsn(),
            own_horizon_lsn: maintenance.superblock.compaction().horizon_lsn,
            checkpoints: self.checkpoints.all(maintenance),
        }
    }

    /// Runs crash recovery, and replaces the in-memory state with the result.
    pub(crate) fn reload_from_disk(&self, maintenance: &mut Maintenance) -> Result<(), OpenError> {
        // The log was intact when it was opened: do not discard damage that appeared since then.
        // If a segment has gone missing, readers report that instead.
        let config =
            Config { gives_up_damage: false, is_only_copy: false, ..Config::clone(&self.config) };
        let superblock = SuperblockStore::open(&*self.disk)?;
        let commit_lsn = self.reads.commit_lsn().min(self.reads.progress().durable_lsn());
        let mut opening = Opening {
            disk: Arc::clone(&self.disk),
            config,
            superblock,
            nonce: self.nonce,
            commit_lsn,
        };
        let (found, _) = opening.recover(RecoveryCause::Truncation)?;
        self.health.reset_maintenance_stall_timer();

        let cleaned = opening.clean_up(&found)?;
        let writer = opening.writer(&found, Arc::clone(&self.replication_buffer));
        let epoch = opening.superblock.current().promised_epoch;
        let epochs = found.epochs.clone();
        let (segments, mut renewed) = opening.maintenance(found, cleaned)?;

        renewed.trusted_clock = maintenance.trusted_clock.after_truncation();
        renewed.pool.inherit(&maintenance.pool);
        renewed.checkpoints.inherit(&maintenance.checkpoints);
        *maintenance = renewed;

        self.refresh_front(maintenance);
        self.reads.segments().handle_truncated(segments);
        self.damage.forget_from(self.reads.segments().sealed_end());
        self.superblock.set_epoch(epoch);
        *self.epochs.lock() = epochs;

        let mut state = self.state.lock();
        if let Some(AppendError::Poisoned(failure)) = state.writer.poison() {
            // Keep a failure that happened meanwhile: the old writer is about to be replaced.
            return Err(failure.clone().into());
        }
        state.writer = writer;
        Ok(())
    }

    /// Appends the kept records of a split batch again, and records that the cut is finished. Does
    /// nothing if no cut is pending.
    pub(crate) fn finish_truncation(&self) -> Result<(), OpenError> {
        let Superblock { cut, restore, .. } = *self.maintenance.lock().superblock.current();
        if !cut.is_pending() {
            return Ok(());
        }

        let (header, bytes) = fork::first_batch(&*self.disk, self.log_id, restore)?;
        self.reappend_batch(&header, &bytes, restore.end_lsn)?;
        if self.config.is_replica {
            // The replica acted as a leader only to append these records.
            self.state.lock().writer.stop_leading();
        }

        let mut maintenance = self.maintenance.lock();
        maintenance.superblock.change(|superblock| {
            superblock.cut = Cut::default();
            superblock.restore = Restore::default();
        })?;
        Ok(())
    }

    /// Appends the records of a batch below `end_lsn` that are missing from the log, preserving
    /// their envelopes, streams, producers and timestamp.
    pub(crate) fn reappend_batch(
        &self,
        header: &BatchHeader,
        bytes: &[u8],
        end_lsn: Lsn,
    ) -> Result<(), IoFailure> {
        // An earlier attempt may already have appended some of the records.
        let start = to_usize(self.state.lock().writer.end_lsn().since(header.base_lsn));
        let end = to_usize(end_lsn.since(header.base_lsn)).min(header.record_count as usize);
        if start >= end {
            return Ok(());
        }
        let records = stored_records(header, bytes, &(start..end)).map_err(|fault| {
            let error = io::Error::new(io::ErrorKind::InvalidData, fault.to_string());
            IoFailure::new("re-append", "the records that a truncation has saved", error)
        })?;

        // A repair may have replaced the superblock, and with it the level that the batch needs.
        self.raise_level(stated_level(bytes)).map_err(|error| {
            IoFailure::new(
                "re-append",
                "the records that a truncation has saved",
                io::Error::other(error),
            )
        })?;
        let runs = runs_within(header, bytes, start..end);
        self.clock.begin_restore(header.time_ms);
        let appended = self.append_holding_lock(&records, &runs, Caller::default());
        self.clock.end_restore();

        appended.map(drop).map_err(|error| match error {
            AppendError::Full(failure)
            | AppendError::InDoubt(failure)
            | AppendError::NoSegment(failure)
            | AppendError::Poisoned(failure) => failure,
            other => {
                let error = io::Error::other(other.to_string());
                IoFailure::new("append", "the restored records", error)
            }
        })
    }

    /// Handles a failure after the cut was recorded: poisons the log, so that it rejects all
    /// changes, and returns the error. The next open finishes the truncation.
    pub(crate) fn handle_unfinished_truncation(&self, error: OpenError) -> ChangeError {
        self.health.poison_with(error.into_failure("truncate", &self.disk.describe()))
    }
}

/// The records of a batch with these indexes, as they are stored. Bundles stay compressed, because
/// their records might not fit into the segment.
fn stored_records<'a>(
    header: &BatchHeader,
    batch: &'a [u8],
    wanted: &Range<usize>,
) -> Result<Vec<WholeRecord<'a>>, Fault> {
    let mut records = Vec::new();
    let mut entries = Entries::new(header);
    while let Some(entry) = entries.next_in(batch)? {
        let start = entry.first_record as usize;
        let end = start + entry.record_count() as usize;
        if end <= wanted.start || wanted.end <= start {
            continue;
        }
        if start < wanted.start || wanted.end < end {
            // A bundle lies inside one append, which no truncation splits.
            return Err(Fault::Field);
        }
        records.push(match &entry.content {
            Content::Record(place) => WholeRecord {
                envelope: batch[place.envelope()].into(),
                ..WholeRecord::plain(&batch[place.body()])
            },
            Content::Bundle(bundle) => WholeRecord::bundle(&bundle.head, &batch[entry.stored()]),
        });
    }
    Ok(records)
}
