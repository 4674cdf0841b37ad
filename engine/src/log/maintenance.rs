//! Background maintenance of an open log. It runs in rounds. In each, `SegmentPool` preallocates
//! the next segment and writes zeros ahead of the appends, and `SpaceManager` maintains the
//! reserve, a file that holds space for a full disk. Then the round seals full segments (`seal`),
//! drops old ones (`retention`), has `Checkpoints` write the segment table if it is due, and
//! updates the `watermark`, the file that says how far the log is durable. In a log without
//! threads, a round also computes parity and packs segments.
//!
//! Maintenance owns all files except the segment that is being appended to. There it writes only
//! zeros, to a range that the writer has given to it.
//!
//! A crash can leave behind a temporary file, an unused prepared segment, a segment without a
//! footer, or a dropped segment that is not unlinked yet. The next open handles all of these.
//!
//! Threads: one at a time, under the lock `LogShared::maintenance`.

mod entries;
mod lock;
mod seal;
mod watermark;

pub(crate) use lock::MaintenanceLock;
pub(super) use watermark::StoredWatermark;

use super::checkpoints::{CheckpointList, SegmentTableState};
use super::retention::TrustedClock;
use super::segment_pool::PoolState;
use super::shared::LogShared;
use crate::directory::consumer_files;
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::WatermarkStore;
use crate::format::superblock::CELL_BYTES_MAX;
use crate::format::version::FormatLevel;
use crate::jobs::Job;
use crate::{ChangeError, IoFailure};

/// The segment table is rewritten when this many sealed segments are missing from it. Opening the
/// log must read the header of each unlisted segment.
const UNLISTED_SEGMENTS_MAX: u64 = 16;
/// In a long log, the threshold rises to the number of segments divided by this. The table grows
/// with the log, so a fixed threshold would write ever more bytes for each new segment.
const SEGMENTS_PER_UNLISTED: u64 = 32;
/// The lower threshold that applies when the log is closed.
const UNLISTED_SEGMENTS_MAX_AT_CLOSE: u64 = 4;

/// State of the background work.
#[derive(Debug)]
pub(crate) struct Maintenance {
    pub(crate) superblock: SuperblockStore,
    pub(crate) watermark: WatermarkStore,
    pub(super) stored_watermark: StoredWatermark,

    // The state of `SegmentPool` and `Checkpoints`. It lies here because it changes with the files,
    // under this lock. Its content is private to these owners: others only create it, at an open or
    // a truncation.
    pub(super) pool: PoolState,
    pub(super) checkpoints: CheckpointList,
    pub(super) segment_table: SegmentTableState,

    /// When to check next that the directory and its files were not moved or deleted, on the clock
    /// of `Disk::elapsed_ms`.
    pub(crate) next_entry_check_ms: u64,
    pub(super) trusted_clock: TrustedClock,

    /// The stored positions of consumers still have to be adjusted to the last truncation.
    pub(crate) consumers_pending: bool,
}

impl LogShared {
    /// Runs one round of background work. Returns true if the watermark needs another round soon.
    pub(crate) fn run_maintenance(&self) -> bool {
        self.reads.segments().cache().release_unused_if_due(self.disk.elapsed_ms());
        if self.state.lock().writer.is_poisoned() {
            return false;
        }
        // If either of these two steps fails, the log is already poisoned, and appends report the
        // error.
        let Ok(mut maintenance) = self.maintenance.lock_with_timeout() else { return false };
        if maintenance.check_directory_entries(&*self.disk, &self.state, &self.health).is_err() {
            return false;
        }

        self.run_optional_steps(&mut maintenance);
        let result = self.run_required_steps(&mut maintenance);
        // A full disk is not fatal: the next round retries the remaining steps. Any other failure
        // poisons the log before another thread gets the lock.
        if let Err(failure) = &result
            && !failure.is_full()
        {
            self.health.fail(failure.clone());
        }
        drop(maintenance);

        if self.has_threads {
            self.background_jobs.wake();
        } else if result.is_ok() && self.config.scrubs() {
            // There is no scrub thread, so do its work here: protect the sealed segments against
            // damage, and compress segments until none is left.
            self.scrubber.protect_sealed_segments();
            while self.compressor.pack_next_segment() {}
            self.compressor.report_packing();
        }
        self.space.measure_if_outdated();

        result.unwrap_or(false)
    }

    /// Runs the steps of a round that may fail without harm.
    fn run_optional_steps(&self, maintenance: &mut Maintenance) {
        self.pool.fit_files_to_working_set(maintenance);
        self.pool.yield_next_segment_if_claimed(maintenance);
        self.pool.prepare_segment_if_missing(maintenance);
        self.pool.prewrite_active_segment(maintenance);
        self.space.maintain_reserve();

        if std::mem::take(&mut maintenance.consumers_pending) {
            let truncations = maintenance.superblock.current().truncations;
            // If this fails, each consumer adjusts its position when it is opened. A consumer that
            // has missed several truncations then restarts at the oldest record.
            let _ = consumer_files::rewind_after_truncation(&*self.disk, self.log_id, &truncations);
        }
    }

    /// Runs the steps of a round that must succeed: any failure except a full disk poisons the log.
    /// Returns true if the watermark needs another round soon.
    fn run_required_steps(&self, maintenance: &mut Maintenance) -> Result<bool, IoFailure> {
        let sealed = self
            .seal_finished_segments(maintenance)
            .and_then(|()| self.horizon.finish_catch_up(self, maintenance));
        // Retention may free the space that these steps lack.
        let may_retain = sealed.as_ref().err().is_none_or(IoFailure::is_full);
        if may_retain && !self.jobs.is_paused(Job::LogRetention) {
            let retained = self.retention.apply_limits(self, maintenance);
            self.jobs.record_round(Job::LogRetention, &retained);
            retained?;
        }
        sealed?;
        let unlisted_share = self.reads.segments().totals().segments / SEGMENTS_PER_UNLISTED;
        self.checkpoints
            .write_segment_table_if_due(maintenance, UNLISTED_SEGMENTS_MAX.max(unlisted_share))?;
        self.store_watermark_if_due(maintenance)
    }

    /// The last step of closing the log: writes the files that make the next open faster.
    pub(crate) fn finish_maintenance(&self) -> Result<(), IoFailure> {
        let mut maintenance = self.maintenance.lock_with_timeout()?;
        match self.store_at_close(&mut maintenance) {
            // The next open works without these files.
            Err(failure) if failure.is_full() => Ok(()),
            result => result,
        }
    }

    /// Stores the segment table if it is due, the trusted time, and a durable watermark.
    fn store_at_close(&self, maintenance: &mut Maintenance) -> Result<(), IoFailure> {
        self.checkpoints.write_segment_table_if_due(maintenance, UNLISTED_SEGMENTS_MAX_AT_CLOSE)?;
        if self.retention.depends_on_record_age(&self.config) {
            maintenance.trusted_clock.store(self, &mut maintenance.superblock)?;
        }
        self.store_watermark_durably(maintenance)
    }

    /// Seals the segments that are complete, without waiting for the maintenance thread.
    pub(crate) fn seal_now(&self) -> Result<(), ChangeError> {
        let mut maintenance = self.maintenance.lock_for_change()?;
        self.seal_finished_segments(&mut maintenance).map_err(ChangeError::NotTaken)
    }

    /// Raises the format level (the version of the on-disk format). New batches use the level only
    /// after it is durable in the superblock.
    pub(crate) fn raise_level(&self, level: FormatLevel) -> Result<(), ChangeError> {
        let present = self.superblock.level();
        if present.join(level) == present {
            return Ok(());
        }

        let level = self.maintenance.change_superblock(|store| {
            store.raise_level(level)?;
            Ok(store.level())
        })?;
        self.state.lock().writer.raise_level(level);
        self.superblock.raise_level(level);
        Ok(())
    }
}

/// Checks the length of the user cell, the application's own data in the superblock.
pub(crate) fn check_cell(cell: &[u8]) -> Result<(), ChangeError> {
    if cell.len() > CELL_BYTES_MAX {
        return Err(ChangeError::CellTooLarge { bytes: cell.len(), bytes_max: CELL_BYTES_MAX });
    }
    Ok(())
}
