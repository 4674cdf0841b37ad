//! Tracks the checkpoints that are corrupt or missing: they stop counting as kept, the application
//! is asked for a new one, and the operator learns the names of the files.
//!
//! Bounds: [`REPORTS_MAX`] reports wait for the application.

use std::io;

use super::Checkpoints;
use crate::Lsn;
use crate::checkpoint::{self, CheckpointReader, Protection};
use crate::events::event;
use crate::format::checkpoint::Kind;
use crate::log::maintenance::Maintenance;
use crate::sync::atomic::Ordering;

/// Further reports are dropped until the application has fetched these.
const REPORTS_MAX: usize = 16;

impl Checkpoints {
    /// The LSN from which the log has every record. Only a checkpoint has the state before it.
    pub(crate) fn first_replayable_lsn(&self) -> Lsn {
        self.superblock.front().lsn.max(self.horizon.lsn())
    }

    /// Whether the state cannot be rebuilt: the first records were dropped or compacted, and there
    /// is no intact checkpoint from `first_replayable_lsn` on.
    pub(crate) fn are_all_lost(&self, maintenance: &Maintenance) -> bool {
        let start_lsn = self.first_replayable_lsn();
        start_lsn > Lsn::FIRST && maintenance.checkpoints.intact().all(|lsn| lsn < start_lsn)
    }

    /// Whether checkpoints get parity, and are scrubbed. Any checkpoint of streams or producers
    /// becomes their only source when the segments before it are dropped or compacted.
    pub(crate) fn are_guarded(&self) -> bool {
        self.superblock.has_streams() || self.config.is_replica
    }

    /// The protection of a new checkpoint. A full disk needs checkpoints to free space, so they are
    /// as short as possible there, and the scrub adds the parity later.
    pub(crate) fn protection(&self) -> Protection {
        if self.are_guarded() && !self.space.is_full() {
            Protection::Parity
        } else {
            Protection::Checksums
        }
    }

    /// Opens the first usable checkpoint of `lsns`, and records the damage of those before it. Also
    /// returns what is wrong with each of those.
    pub(crate) fn first_usable(&self, lsns: &[Lsn]) -> (Option<CheckpointReader>, Vec<String>) {
        let (reader, notes) =
            checkpoint::newest(&*self.disk, Kind::State, lsns, self.log_id, &|| ());
        for (lsn, note) in lsns.iter().zip(&notes) {
            self.record_damaged(*lsn, note);
        }
        if let Some(reader) = &reader {
            self.record_usable(reader.lsn());
        }
        (reader, notes)
    }

    /// Records that a checkpoint cannot be read, unless the log has removed it meanwhile. Retention
    /// may then drop the records after it, so this first reads it again, and ignores a temporary
    /// failure of the disk.
    pub(crate) fn record_damaged(&self, lsn: Lsn, report: &str) {
        let is_news = self.is_intact(&self.maintenance.lock(), lsn);
        if !is_news || !checkpoint::stays_unusable(&*self.disk, lsn, self.log_id) {
            return;
        }
        let mut maintenance = self.maintenance.lock();
        if self.is_intact(&maintenance, lsn) {
            maintenance.checkpoints.damaged.push(lsn);
            self.request_new_checkpoint();
            self.counters.lock().damage_found += 1;
            self.report_damage(report);
        }
    }

    /// Records that a checkpoint was read. An earlier error of the disk may have been temporary.
    pub(crate) fn record_usable(&self, lsn: Lsn) {
        self.maintenance.lock().checkpoints.damaged.retain(|damaged| *damaged != lsn);
    }

    /// Removes a damaged checkpoint, if there is an intact one after it.
    pub(in crate::log) fn remove_if_superseded(&self, lsn: Lsn) -> io::Result<()> {
        let mut maintenance = self.maintenance.lock_for_change().map_err(io::Error::other)?;
        if maintenance.checkpoints.intact().any(|known| known > lsn) {
            checkpoint::remove(&*self.disk, Kind::State, lsn)?;
            maintenance.checkpoints.remove(lsn);
        }
        Ok(())
    }

    /// Asks the application for a checkpoint of its current state.
    pub(crate) fn request_new_checkpoint(&self) {
        self.is_replacement_due.store(true, Ordering::Release);
    }

    /// Reports a file and its fault to the operator.
    pub(crate) fn report_damage(&self, report: &str) {
        event!(ERROR, self.disk, "found a corrupt checkpoint", error = report);
        let mut reports = self.damage_reports.lock();
        if reports.len() < REPORTS_MAX {
            reports.push(report.to_owned());
        }
    }

    /// The reports since the last call.
    pub(crate) fn take_damage_reports(&self) -> Vec<String> {
        std::mem::take(&mut *self.damage_reports.lock())
    }

    /// Whether the checkpoints should be scrubbed now, without waiting for the next periodic scrub.
    pub(in crate::log) fn is_scrub_due(&self) -> bool {
        self.is_scrub_due.load(Ordering::Acquire)
    }

    pub(crate) fn set_scrub_due(&self, is_due: bool) {
        self.is_scrub_due.store(is_due, Ordering::Release);
    }
}
