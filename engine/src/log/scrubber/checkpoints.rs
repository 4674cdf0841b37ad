//! Scrubs the checkpoints of streams and producers, which become their only source when old records
//! are dropped or compacted.
//!
//! A damaged file is rewritten from its parity or, at the horizon of compaction, from its second
//! copy. A file without parity gets it. A checkpoint that cannot be repaired stops counting as
//! kept, and is removed when the application has written a newer one.
//!
//! Bounds: one chunk of a checkpoint; the pace of the scrub.

use std::io;

use super::Scrubber;
use crate::Lsn;
use crate::checkpoint::{self, CheckpointReader, Protection};
use crate::directory::file_names::horizon_name;
use crate::error::{fault_of, is_file_content_error};
use crate::format::checkpoint::{Kind, PIECE_BYTES, file_name};
use crate::format::to_u64;
use crate::jobs::Job;

/// A file of a checkpoint that has to be written again.
struct Rewrite {
    name: String,
    /// `None` if the file only lacks parity, or is a second copy that is not up to date.
    damage: Option<io::Error>,
}

impl Scrubber {
    /// Whether to scrub the checkpoints now, and not only in the next periodic round: that was
    /// requested, as after an open or damage, and the records alone cannot rebuild the state.
    pub(in crate::log) fn is_checkpoint_scrub_due(&self) -> bool {
        self.checkpoints.is_scrub_due()
            && !self.jobs.is_paused(Job::Scrub)
            && self.checkpoints.are_guarded()
            && self.checkpoints.first_replayable_lsn() > Lsn::FIRST
    }

    /// Makes the scrub of the checkpoints due if the directory, which has `names`, lacks one.
    pub(super) fn detect_missing_checkpoints(&self, names: &[String]) {
        let Some(maintenance) = self.maintenance.try_lock() else { return };
        let lsns = self.checkpoints.intact(&maintenance);
        if lsns.into_iter().any(|lsn| !names.contains(&file_name(Kind::State, lsn))) {
            self.checkpoints.set_scrub_due(true);
        }
    }

    /// Reads all checkpoints, the newest first.
    pub(in crate::log) fn scrub_checkpoints(&self) {
        if self.scrub_segment_tables().is_err() {
            self.counters.lock().scrub_failures += 1;
        }
        self.checkpoints.set_scrub_due(false);
        if !self.checkpoints.are_guarded() {
            return;
        }
        let lsns = self.checkpoints.list_all();
        for lsn in lsns.into_iter().take_while(|_| !self.threads.is_stopping()) {
            self.scrub_checkpoint(lsn);
        }
    }

    /// Reads one checkpoint, and repairs it or records it as damaged. After an error, the next
    /// round tries again.
    pub(crate) fn scrub_checkpoint(&self, lsn: Lsn) {
        let Err(error) = self.check_and_repair_checkpoint(lsn) else { return };
        self.counters.lock().scrub_failures += 1;
        // Between two rounds, another job has asked for the check, and reports its own failure.
        if self.is_round_due() {
            self.jobs.record_error(Job::Scrub, format_args!("checkpoint at LSN {lsn}: {error}"));
        }
    }

    /// Checks the files of a checkpoint at the pace of the scrub. If any has to be rewritten,
    /// checks again under the lock, and rewrites it. A checkpoint that cannot be read at all is
    /// recorded as damaged.
    fn check_and_repair_checkpoint(&self, lsn: Lsn) -> io::Result<()> {
        let pace = self.rate_limiter.pace();
        // If the log is stopping, the pace no longer pauses.
        let progress = || drop(pace.report(to_u64(PIECE_BYTES)));
        if self.checkpoint_files_to_replace(lsn, &progress)?.is_empty() {
            self.checkpoints.record_usable(lsn);
            return Ok(());
        }

        // The checkpoint may have been replaced or removed while it was read.
        let _one_at_a_time = self.checkpoints.lock();
        self.health.check_changes_allowed().map_err(io::Error::other)?;
        let rewrites = self.checkpoint_files_to_replace(lsn, &|| ())?;
        let opened = CheckpointReader::open(&*self.disk, Kind::State, lsn, self.log_id);
        match opened.and_then(|mut reader| reader.check(&|| ())) {
            Ok(()) => {}
            Err(error) if is_file_content_error(&error) => {
                let name = file_name(Kind::State, lsn);
                self.checkpoints.record_damaged(lsn, &format!("{name}: {error}"));
                // Other errors of the disk may be temporary.
                let is_lost = fault_of(&error).is_some() || error.kind() == io::ErrorKind::NotFound;
                if is_lost && checkpoint::is_corrupt(&*self.disk, lsn, self.log_id) {
                    self.checkpoints.remove_if_superseded(lsn)?;
                }
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        for Rewrite { name, damage } in rewrites {
            self.checkpoints.copy(lsn, &name)?;
            if let Some(damage) = damage {
                self.checkpoints.report_damage(&format!("{name}: {damage}; repaired"));
            }
        }
        self.checkpoints.record_usable(lsn);
        Ok(())
    }

    /// The files of a checkpoint that are missing or damaged, lack their parity, or are the copy of
    /// an older version.
    fn checkpoint_files_to_replace(
        &self,
        lsn: Lsn,
        progress: &dyn Fn(),
    ) -> io::Result<Vec<Rewrite>> {
        let wants_parity = self.checkpoints.protection() == Protection::Parity;
        let mut names = vec![file_name(Kind::State, lsn)];
        if lsn == self.horizon.lsn() {
            names.push(horizon_name(lsn));
        }
        let mut original = None;
        let mut rewrites = Vec::new();
        for name in names {
            match checkpoint::check_file(&*self.disk, &name, self.log_id, progress) {
                Ok(file) => {
                    let is_outdated = original.as_ref().is_some_and(|first| *first != file.header);
                    if is_outdated || (wants_parity && file.protection != Protection::Parity) {
                        rewrites.push(Rewrite { name, damage: None });
                    }
                    original = Some(file.header);
                }
                // The second copy may not have been written yet.
                Err(error) if original.is_some() && error.kind() == io::ErrorKind::NotFound => {
                    rewrites.push(Rewrite { name, damage: None });
                }
                Err(error) if is_file_content_error(&error) => {
                    rewrites.push(Rewrite { name, damage: Some(error) });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(rewrites)
    }
}
