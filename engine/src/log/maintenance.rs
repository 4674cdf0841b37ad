//! Background work of an open log, in rounds. A round prepares the next segment (`prepare`), seals
//! finished ones (`seal`), drops old ones (`retention`) and stores the watermark.
//!
//! Owns the superblock, the watermark, and all files besides the active segment. Does not touch a
//! segment that batches are written to.
//!
//! Crash: a temporary file, an unused prepared segment, a segment without a footer, or a dropped
//! segment that still has its name. The next open handles each of them.
//!
//! Threads: one at a time, under the lock `LogShared::maintenance`.

mod prepare;
mod seal;

use std::io;
use std::time::Duration;

use super::retention::NewestBatch;
use super::shared::LogShared;
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::WatermarkStore;
use crate::directory::{consumer_files, watermark};
use crate::format::Watermark;
use crate::format::superblock::CELL_BYTES_MAX;
use crate::segment::fork;
use crate::sync::atomic::Ordering;
use crate::sync::{Instant, MutexGuard};
use crate::{ChangeError, IoFailure, Lsn};

/// Pause between two rounds while appends continue. A new segment ends the pause.
const ROUND_PAUSE: Duration = Duration::from_millis(10);
/// Longest pause between two rounds while nothing is appended.
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The table of segments is written again when this many sealed segments are missing from it. An
/// open must read the header of each segment that is missing.
const UNLISTED_SEGMENTS_MAX: u64 = 16;
/// The number of missing segments from which closing the log writes the table.
const UNLISTED_SEGMENTS_MAX_AT_CLOSE: u64 = 4;
/// Zeros are written in pieces of this size.
const ZERO_PIECE_BYTES: usize = 1 << 20;

/// State of the background work.
#[derive(Debug)]
pub(crate) struct Maintenance {
    pub(crate) superblock: SuperblockStore,
    pub(crate) watermark: WatermarkStore,
    pub(super) stored_watermark: StoredWatermark,

    /// Numbers of spare files that have the configured length.
    pub(crate) spares: Vec<u64>,
    /// The number of a prepared segment that has the configured length, and that the writer does
    /// not have.
    pub(crate) prepared: Option<u64>,

    /// LSNs of the embedder's checkpoints, newest first.
    pub(crate) checkpoints: Vec<Lsn>,
    /// Checkpoints that were found damaged and cannot be restored.
    pub(crate) damaged_checkpoints: Vec<Lsn>,
    /// The first segment that the newest table of segments does not list.
    pub(crate) unlisted_segment: u64,

    /// When the names of the directory and its files are checked next, by `Disk::elapsed_ms`.
    pub(crate) names_due_ms: u64,
    pub(super) newest_batch: NewestBatch,
    /// When the age horizon was last stored, or the log was opened, by `Disk::elapsed_ms`.
    pub(crate) clock_checked_ms: u64,

    /// The fastest way to write durably is not chosen yet.
    pub(crate) self_test_pending: bool,
    /// The reserve for a fork is not made yet.
    pub(crate) reserve_pending: bool,
    /// The files of consumers are not adjusted to the last truncation yet.
    pub(crate) consumers_pending: bool,
}

/// What was last written to the watermark.
#[derive(Debug)]
pub(super) struct StoredWatermark {
    lsn: Lsn,
    is_durable: bool,
    /// When `lsn` last changed; `None` while it stays the same.
    moved_at: Option<Instant>,
}

impl StoredWatermark {
    /// Nothing was written since the log was opened.
    pub(super) const NONE: StoredWatermark =
        StoredWatermark { lsn: Lsn::NONE, is_durable: false, moved_at: None };
}

impl LogShared {
    /// The background thread. Runs until the log stops.
    pub(crate) fn run_background_thread(&self) {
        let _guard = self.poison_on_panic();
        let idle_pause = self.look_interval().unwrap_or(IDLE_PAUSE_MAX).min(IDLE_PAUSE_MAX);
        while !self.threads.is_stopping() {
            // Rounds continue while nothing is appended: records expire, files may be removed, and
            // a full disk may get free space.
            self.threads.background.wait_timeout(idle_pause);
            self.threads.background.take();
            while !self.threads.is_stopping() && self.run_maintenance() {
                self.threads.segment_begun.wait_timeout(ROUND_PAUSE);
                self.threads.segment_begun.take();
            }
        }
    }

    /// Runs one round of background work. Returns true if the watermark needs another round soon.
    pub(crate) fn run_maintenance(&self) -> bool {
        if self.lock_state().writer.is_poisoned() {
            return false;
        }
        let Ok(mut maintenance) = self.lock_maintenance_in_time() else { return false };
        if self.check_names(&mut maintenance).is_err() {
            return false;
        }

        self.run_optional_steps(&mut maintenance);
        let result = self.run_required_steps(&mut maintenance);
        drop(maintenance);

        if self.has_threads {
            self.scrub.signal.raise();
        } else if result.is_ok() && self.config.scrub_bytes_per_second > 0 {
            // This thread also does the work of the scrub thread.
            self.protect_all();
            while self.pack_next() {}
        }

        match result {
            Ok(needs_another_round) => needs_another_round,
            // The next round retries what was not done.
            Err(failure) if failure.is_full() => false,
            Err(failure) => {
                self.fail(failure);
                false
            }
        }
    }

    /// The steps of a round whose failure does no harm.
    fn run_optional_steps(&self, maintenance: &mut Maintenance) {
        self.prepare_ahead(maintenance);

        if maintenance.reserve_pending && !self.is_reserve_taken() {
            maintenance.reserve_pending = false;
            // Without the reserve, a later truncation needs free space on the disk.
            let _ = fork::make_reserve(&*self.disk, self.config.fork_reserve_bytes);
        }

        if std::mem::take(&mut maintenance.consumers_pending) {
            let truncations = maintenance.superblock.current().truncations;
            // If this fails, each consumer adjusts its position when it is opened. After several
            // truncations, it then goes back to the oldest record.
            let _ = consumer_files::note_truncation(&*self.disk, self.log_id, &truncations);
        }
    }

    /// The steps of a round whose failure poisons the log, unless the disk is full. Returns true if
    /// the watermark needs another round soon.
    fn run_required_steps(&self, maintenance: &mut Maintenance) -> Result<bool, IoFailure> {
        self.seal_finished(maintenance)?;
        self.apply_retention(maintenance)?;
        self.list_segments(maintenance, UNLISTED_SEGMENTS_MAX)?;

        let interval = Duration::from_millis(self.config.watermark_interval_ms.into());
        if let Some(moved_at) = maintenance.stored_watermark.moved_at
            && self.has_threads
            && moved_at.elapsed() < interval
        {
            return Ok(true);
        }
        self.store_watermark(maintenance)
    }

    /// Syncs the directory. A failure is final: it is unknown which names are durable, and a second
    /// sync would succeed without making them durable.
    pub(crate) fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_directory().inspect_err(|error| {
            let error = io::Error::new(error.kind(), error.to_string());
            self.fail(IoFailure::new("sync", &self.disk.describe(), error));
        })
    }

    /// Stores the durable LSN in the watermark. Returns true if the watermark itself is not durable
    /// yet.
    fn store_watermark(&self, maintenance: &mut Maintenance) -> Result<bool, IoFailure> {
        let durable_end = self.lock_state().writer.durable_end();
        let has_moved = durable_end.lsn != maintenance.stored_watermark.lsn;
        if !has_moved && maintenance.stored_watermark.is_durable {
            return Ok(false);
        }

        let watermark = Watermark {
            sequence: 0,
            log_id: self.log_id,
            epoch: self.epoch(),
            durable_lsn: durable_end.lsn,
            commit_lsn: self.commit_lsn().min(durable_end.lsn),
            checksum: durable_end.link,
        };
        // While appends continue, their syncs also make the watermark durable. It needs a sync of
        // its own only when the log is idle.
        let is_durable = !has_moved;
        let written = if is_durable {
            maintenance.watermark.write_durably(watermark)
        } else {
            maintenance.watermark.write_lazily(watermark)
        };
        written.map_err(|error| IoFailure::new("write", watermark::FILE_NAME, error))?;

        maintenance.stored_watermark = StoredWatermark {
            lsn: durable_end.lsn,
            is_durable,
            moved_at: has_moved.then(Instant::now),
        };
        Ok(!is_durable)
    }

    /// The last step of closing the log: writes the files that make the next open faster.
    pub(crate) fn finish_maintenance(&self) -> Result<(), IoFailure> {
        let mut maintenance = self.lock_maintenance_in_time()?;
        match self.store_at_close(&mut maintenance) {
            // The next open works without these files.
            Err(failure) if failure.is_full() => Ok(()),
            result => result,
        }
    }

    /// Stores the table of segments if it is due, the age horizon, and a durable watermark.
    fn store_at_close(&self, maintenance: &mut Maintenance) -> Result<(), IoFailure> {
        self.list_segments(maintenance, UNLISTED_SEGMENTS_MAX_AT_CLOSE)?;
        if self.counts_age() {
            self.change_with_horizon(maintenance, |_| ())?;
        }
        while self.store_watermark(maintenance)? {}
        Ok(())
    }

    /// Changes the superblock durably.
    pub(crate) fn change_superblock<T>(
        &self,
        change: impl FnOnce(&mut SuperblockStore) -> Result<T, IoFailure>,
    ) -> Result<T, ChangeError> {
        let changed = change(&mut self.lock_to_change()?.superblock);
        changed.map_err(|failure| self.not_changed(failure))
    }

    /// Raises the format level in the superblock, and only then that of new batches.
    pub(crate) fn raise_level(&self, level: u8) -> Result<(), ChangeError> {
        if self.level.load(Ordering::Acquire) >= level {
            return Ok(());
        }

        let level = self.change_superblock(|store| {
            store.raise_level(level)?;
            Ok(store.level())
        })?;
        self.lock_state().writer.raise_level(level);
        self.level.fetch_max(level, Ordering::AcqRel);
        Ok(())
    }

    /// Locks `maintenance`, and checks that the log may be changed.
    pub(crate) fn lock_to_change(&self) -> Result<MutexGuard<'_, Maintenance>, ChangeError> {
        let maintenance = self.lock_maintenance_in_time().map_err(ChangeError::Poisoned)?;
        self.check_poison()?;
        Ok(maintenance)
    }

    /// Checks that the log may be changed. Call it while holding `maintenance`: a log that is being
    /// closed waits for that lock before it releases the directory.
    pub(crate) fn check_poison(&self) -> Result<(), ChangeError> {
        self.check_health().map_err(ChangeError::Poisoned)?;
        if self.lock_state().closed { Err(ChangeError::Closed) } else { Ok(()) }
    }

    /// The error of a change of the superblock. Poisons the log unless the disk was full.
    pub(crate) fn not_changed(&self, failure: IoFailure) -> ChangeError {
        if failure.is_full() { ChangeError::Full(failure) } else { self.poisoned_by(failure) }
    }

    /// Poisons the log, and returns the error for the change that failed.
    pub(crate) fn poisoned_by(&self, failure: IoFailure) -> ChangeError {
        self.fail(failure.clone());
        ChangeError::Poisoned(failure)
    }
}

/// Checks that a user cell is not too long.
pub(crate) fn check_cell(cell: &[u8]) -> Result<(), ChangeError> {
    if cell.len() > CELL_BYTES_MAX {
        return Err(ChangeError::CellTooLarge { bytes: cell.len(), bytes_max: CELL_BYTES_MAX });
    }
    Ok(())
}
