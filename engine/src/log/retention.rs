//! Drops old segments, when the log exceeds its retention limits or the application trims it.
//!
//! A segment is retained while it is needed by a follower, by the oldest retained checkpoint, or by
//! a checkpoint that is being written. A segment that a consumer has not read is protected from an
//! explicit trim, but not from the size and age limits.
//!
//! A segment is *due* if the limits or a trim call for dropping it.
//!
//! Invariants
//!  RETENTION-1. The trim point is durable in both copies of the superblock before a file is
//!      dropped. The active segment is never dropped.
//!  RETENTION-2. A replica drops only committed records, and keeps the last committed one. Test:
//!      `a_replica_trims_only_what_is_committed`.
//!
//! Threads: the holder of the lock `LogShared::maintenance`.

mod age;
mod dropped;
mod followers;
mod needed_checkpoints;

pub(super) use age::NewestBatch;
pub use dropped::{DropReason, Dropped};
pub(crate) use followers::FollowerRetention;

use std::io;

use age::{Expiry, FutureDatedSegments};
use dropped::DroppedList;

use super::maintenance::Maintenance;
use super::shared::LogShared;
use crate::config::CHECKPOINTS_KEPT_MIN;
use crate::directory::consumer_files;
use crate::directory::file_names::spare_name;
use crate::directory::files::remove_if_exists;
use crate::disk::Access;
use crate::events::event;
use crate::format::superblock::StoredLogStart;
use crate::format::version::LEVEL_COMPACTION;
use crate::format::{file_name, parity};
use crate::segment::Segment;
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, Mutex};
use crate::{ChangeError, Config, IoFailure, Lsn};

/// [`Config::retain_bytes`] and [`Config::retain_seconds`], which can change while the log is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RetentionLimits {
    pub(super) retain_bytes: Option<u64>,
    pub(super) retain_seconds: Option<u64>,
}

/// The state of retention that is not guarded by the lock `LogShared::maintenance`.
#[derive(Debug)]
pub(super) struct RetentionState {
    limits: Mutex<RetentionLimits>,
    dropped: DroppedList,
    future_dated: FutureDatedSegments,
}

impl RetentionState {
    pub(super) fn new(config: &Config) -> RetentionState {
        let Config { retain_bytes, retain_seconds, .. } = *config;
        RetentionState {
            limits: Mutex::new(RetentionLimits { retain_bytes, retain_seconds }),
            dropped: DroppedList::default(),
            future_dated: FutureDatedSegments::default(),
        }
    }

    fn limits(&self) -> RetentionLimits {
        *self.limits.lock()
    }

    pub(super) fn set_limits(&self, limits: RetentionLimits) {
        *self.limits.lock() = limits;
    }

    /// Returns the ranges dropped since the last call, oldest first.
    pub(super) fn take_dropped(&self) -> Vec<Dropped> {
        self.dropped.take()
    }
}

impl LogShared {
    /// Drops the oldest segments while the log exceeds its size or age limit.
    pub(super) fn apply_retention(&self, maintenance: &mut Maintenance) -> Result<(), IoFailure> {
        let limits = self.retention_state.limits();
        let RetentionLimits { retain_bytes, retain_seconds } = limits;
        self.store_horizon_if_due(maintenance)?;
        if retain_bytes.is_none() && retain_seconds.is_none() {
            return Ok(());
        }

        let horizon_ms = self.age_horizon_ms(maintenance);
        let now_ms = horizon_ms.min(self.estimate_leader_time_ms(maintenance));
        let segments = self.segments.all();
        let expiry = match retain_seconds {
            Some(seconds) => self.expiry(&segments, seconds, horizon_ms, now_ms),
            None => Expiry::default(),
        };

        let total_bytes = self.total_segment_bytes(segments.iter());
        let excess_bytes = retain_bytes.map_or(0, |limit| total_bytes.saturating_sub(limit));
        let expired_bytes =
            self.total_segment_bytes(segments.iter().take_while(|segment| expiry.covers(segment)));
        // Both limits drop segments from the front of the log, so the larger amount satisfies both.
        let mut due_bytes = excess_bytes.max(expired_bytes);

        while let Some(segment) = self.segments.first() {
            if self.retention_state.limits() != limits {
                // Each drop waits for the disk. The next round decides by the new limits.
                break;
            }
            let is_needed = segment.extent().end_lsn > self.trim_limit(maintenance);
            let is_retained = self.retention.keeps(segment.number(), due_bytes);
            if due_bytes == 0 || is_retained || !segment.is_sealed() {
                break;
            }
            if is_needed {
                // A newer checkpoint may release the segment; see `needed_checkpoints`.
                self.record_undroppable_segment(segment.extent().end_lsn);
                break;
            }

            due_bytes = due_bytes.saturating_sub(self.counted_bytes(&segment));
            let reason = if expiry.covers(&segment) {
                DropReason::RetainSeconds
            } else {
                DropReason::RetainBytes
            };
            self.drop_oldest_segment(maintenance, &segment, reason)?;
            self.prepare_segment_if_missing(maintenance);
        }
        Ok(())
    }

    /// Segments with records at or after this LSN are not dropped.
    fn trim_limit(&self, maintenance: &Maintenance) -> Lsn {
        if self.way_back_lsn() > Lsn::NONE {
            // The replica may have to go back to its own checkpoints (CATCH-UP-2).
            return Lsn::NONE;
        }
        let committed_lsn = if self.config.is_replica {
            // Keep the last committed record. Everything before it is committed, including batches
            // without records, and is therefore identical on all replicas. Any point where another
            // replica diverges is therefore in a retained segment.
            Lsn::new(self.commit_lsn().get().saturating_sub(1))
        } else {
            Lsn::MAX
        };

        // As long as nothing has been removed, the state can be rebuilt from the records if a
        // checkpoint is damaged. So dropping starts only when there is a second checkpoint to fall
        // back on.
        let has_all_records = self.horizon_lsn() == Lsn::NONE
            && self.segments.first().is_none_or(|first| first.header.base_lsn == Lsn::FIRST);
        let checkpoints_needed = if has_all_records { CHECKPOINTS_KEPT_MIN } else { 1 };
        if self.config.trim_needs_checkpoint
            && maintenance.intact_checkpoints().count() < checkpoints_needed
        {
            return Lsn::NONE;
        }

        let pending_checkpoint_lsn = Lsn::new(self.checkpoints.pending_lsn.load(Ordering::SeqCst));
        self.first_lsn_for_restore(maintenance).min(pending_checkpoint_lsn).min(committed_lsn)
    }

    /// Drops whole segments that end at or before `lsn`. Returns the new first LSN. With
    /// [`DropReason::Dead`], the caller has already checked what followers need.
    pub(crate) fn trim_with_reason(
        &self,
        lsn: Lsn,
        reason: DropReason,
    ) -> Result<Lsn, ChangeError> {
        let mut maintenance =
            self.lock_maintenance_with_timeout().map_err(ChangeError::Poisoned)?;
        let durable_lsn = self.progress.durable_lsn();
        if lsn > durable_lsn {
            return Err(ChangeError::OutOfRange { lsn, durable_lsn });
        }
        self.check_changes_allowed()?;

        let truncations = maintenance.superblock.current().truncations;
        let needed_lsn = consumer_files::oldest_lsn(&*self.disk, self.log_id, &truncations);
        // Keep everything if the positions of the consumers cannot be read.
        let needed_lsn = needed_lsn.unwrap_or(Lsn::FIRST);
        let lsn = lsn.min(self.trim_limit(&maintenance)).min(needed_lsn);

        let trimmed = self.drop_before(&mut maintenance, lsn, reason);
        drop(maintenance);
        trimmed.map_err(|failure| self.handle_superblock_failure(failure))
    }

    /// Drops the segments that end at or before `lsn`, unless followers need them. Returns the new
    /// first LSN.
    fn drop_before(
        &self,
        maintenance: &mut Maintenance,
        lsn: Lsn,
        reason: DropReason,
    ) -> Result<Lsn, IoFailure> {
        self.seal_finished_segments(maintenance)?;
        let segments = self.segments.all();
        let due_segments = segments.iter().take_while(|segment| segment.extent().end_lsn <= lsn);
        let mut due_bytes = self.total_segment_bytes(due_segments);

        while let Some(segment) = self.segments.first() {
            let is_retained =
                reason != DropReason::Dead && self.retention.keeps(segment.number(), due_bytes);
            if segment.extent().end_lsn > lsn || is_retained || !segment.is_sealed() {
                break;
            }
            due_bytes = due_bytes.saturating_sub(self.counted_bytes(&segment));
            self.drop_oldest_segment(maintenance, &segment, reason)?;
            // Appends may need a new segment meanwhile.
            self.prepare_segment_if_missing(maintenance);
        }
        Ok(maintenance.superblock.current().first_lsn)
    }

    /// Drops the oldest segment, which is sealed and has a successor.
    fn drop_oldest_segment(
        &self,
        maintenance: &mut Maintenance,
        segment: &Arc<Segment>,
        reason: DropReason,
    ) -> Result<(), IoFailure> {
        self.reset_maintenance_stall_timer();
        let extent = segment.extent();
        let first_lsn = extent.end_lsn;
        let first_segment = segment.number() + 1;
        self.remove_checkpoints_before(maintenance, first_lsn);

        let first_epoch = self.epochs.lock().find(extent.last_epoch).copied();
        self.change_with_horizon(maintenance, |superblock| {
            superblock.first_epoch = first_epoch;
            superblock.beginning = StoredLogStart {
                offset: extent.end_offset,
                epoch: extent.last_epoch,
                link: extent.checksum,
                time_ms: extent.last_time_ms,
                ..superblock.beginning
            };
            superblock.first_lsn = first_lsn;
            superblock.first_segment = first_segment;
        })?;

        self.refresh_front(maintenance);
        self.epochs.lock().trim(first_lsn, first_segment);
        let removed = self.segments.remove_first();
        assert_eq!(removed.map(|removed| removed.number()), Some(segment.number()));
        self.scrub.forget(segment.number());
        self.retention_state.dropped.add(segment.header.base_lsn, &extent, reason);
        event!(
            INFO,
            self.disk,
            "deleted the oldest segment",
            segment = segment.number(),
            first_lsn = first_lsn,
        );

        let name = file_name(segment.number());
        match self.remove_files(maintenance, segment, &name) {
            // The segment is no longer part of the log, so a missing file is not an error.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(|error| IoFailure::new("drop", &name, error)),
        }
    }

    /// Deletes the parity of a dropped segment. The segment file is kept as a spare if possible,
    /// and deleted otherwise.
    fn remove_files(
        &self,
        maintenance: &mut Maintenance,
        segment: &Segment,
        name: &str,
    ) -> io::Result<()> {
        remove_if_exists(&*self.disk, &parity::file_name(segment.number()))?;

        let is_wanted = maintenance.spares.len() < self.config.spare_segments_max
            && segment.header.segment_bytes == self.config.segment_bytes
            && segment.packed_bytes().is_none()
            && !self.is_erasure_pending();
        let has_no_readers = segment.retire();
        // If the rename fails, the file is removed: a full disk may have no space for a new
        // directory entry, and dropping a segment must free space.
        if is_wanted
            && has_no_readers
            && self.try_make_spare(name, segment.number()).unwrap_or(false)
        {
            maintenance.spares.push(segment.number());
            return Ok(());
        }
        self.disk.remove(name)
    }

    /// Renames the file of a segment to a spare. Returns false if a reader in another process has
    /// locked the file (PREPARE-2).
    fn try_make_spare(&self, name: &str, number: u64) -> io::Result<bool> {
        let file = self.disk.open(name, Access::Write)?;
        // The lock is held until `file` is dropped, after the rename.
        if !file.try_lock_exclusive()? {
            return Ok(false);
        }
        self.disk.rename(name, &spare_name(number))?;
        Ok(true)
    }

    fn total_segment_bytes<'a>(&self, segments: impl Iterator<Item = &'a Arc<Segment>>) -> u64 {
        segments.map(|segment| self.counted_bytes(segment)).sum()
    }

    /// The size of a segment for retention. A packed or compacted segment counts at its original
    /// size. But an erasure ends a segment early, and the space that this leaves unused must not
    /// push living records out.
    fn counted_bytes(&self, segment: &Segment) -> u64 {
        let header = &segment.header;
        if self.level.load(Ordering::Acquire) < LEVEL_COMPACTION || !segment.is_sealed() {
            return header.segment_bytes;
        }
        header.segment_bytes - header.data_end().saturating_sub(segment.extent().end_offset)
    }
}
