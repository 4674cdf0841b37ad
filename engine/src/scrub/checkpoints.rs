//! Scrubs the checkpoints of a compacted log. They are the only source of its streams, and have no
//! parity.
//!
//! The *horizon* is the LSN before which compaction may have removed records. The checkpoint there
//! is stored twice, so each of its files is repaired from the other one. Any other damaged
//! checkpoint stops counting as kept, and the application is asked for a new one.
//!
//! Bounds: one piece of a checkpoint; the pace of the scrub.

use std::io;

use crate::Lsn;
use crate::checkpoint::{self, CheckpointReader};
use crate::directory::file_names::horizon_name;
use crate::error::{if_readable, is_file_content_error};
use crate::events::event;
use crate::format::checkpoint::{Kind, PIECE_BYTES, file_name};
use crate::format::{CheckpointHeader, to_u64};
use crate::log::shared::LogShared;
use crate::sync::atomic::Ordering;

impl LogShared {
    /// Reads all checkpoints, if the log is or will be compacted.
    pub(super) fn scrub_checkpoints(&self) {
        if !self.is_compaction_on() && self.horizon_lsn() == Lsn::NONE {
            return;
        }
        let lsns = self.lock_maintenance().checkpoints.clone();
        for lsn in lsns.into_iter().take_while(|_| !self.threads.is_stopping()) {
            self.scrub_checkpoint(lsn);
        }
    }

    /// Reads one checkpoint, and repairs or disowns it. Errors are only counted: the next round
    /// tries again.
    pub(crate) fn scrub_checkpoint(&self, lsn: Lsn) {
        if self.check_and_repair_checkpoint(lsn).is_err() {
            self.counters.lock().scrub_failures += 1;
        }
    }

    fn check_and_repair_checkpoint(&self, lsn: Lsn) -> io::Result<()> {
        let pace = self.pace();
        // If the log is stopping, the pace no longer pauses.
        let progress = || drop(pace.report(to_u64(PIECE_BYTES)));
        if self.checkpoint_files_to_replace(lsn, &progress)?.is_empty() {
            // A reader may have taken a passing error of the disk for damage.
            self.lock_maintenance().damaged_checkpoints.retain(|damaged| *damaged != lsn);
            return Ok(());
        }

        // The checkpoint may have been replaced or removed while it was read.
        let _one_at_a_time = self.checkpoints.turn.lock();
        self.check_changes_allowed().map_err(io::Error::other)?;
        let names = self.checkpoint_files_to_replace(lsn, &|| ())?;
        let opened = CheckpointReader::open(&*self.disk, Kind::State, lsn, self.log_id);
        match opened.and_then(|mut reader| reader.check(&|| ())) {
            Ok(()) => {}
            Err(error) if is_file_content_error(&error) => {
                self.record_damaged_checkpoint(lsn, &error);
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        for name in names {
            self.copy_checkpoint(lsn, &name)?;
            event!(WARN, self.disk, "restored a checkpoint from its second copy", file = name);
        }
        self.lock_maintenance().damaged_checkpoints.retain(|damaged| *damaged != lsn);
        Ok(())
    }

    /// The files of a checkpoint that are missing or damaged, or are the copy of an older version.
    fn checkpoint_files_to_replace(
        &self,
        lsn: Lsn,
        progress: &dyn Fn(),
    ) -> io::Result<Vec<String>> {
        let header_if_intact = |name: &str| -> io::Result<Option<CheckpointHeader>> {
            if_readable(checkpoint::check_file(&*self.disk, name, self.log_id, progress))
        };
        let mut names = Vec::new();
        let name = file_name(Kind::State, lsn);
        let original = header_if_intact(&name)?;
        if original.is_none() {
            names.push(name);
        }
        if lsn == self.horizon_lsn() {
            let copy = header_if_intact(&horizon_name(lsn))?;
            if copy.is_none() || (original.is_some() && original != copy) {
                names.push(horizon_name(lsn));
            }
        }
        Ok(names)
    }

    fn record_damaged_checkpoint(&self, lsn: Lsn, error: &io::Error) {
        let mut maintenance = self.lock_maintenance();
        if maintenance.intact_checkpoints().any(|known| known == lsn) {
            maintenance.damaged_checkpoints.push(lsn);
            self.checkpoints.is_replacement_due.store(true, Ordering::Release);
            self.counters.lock().damage_found += 1;
            event!(ERROR, self.disk, "found a corrupt checkpoint", lsn = lsn, error = error);
        }
    }
}
