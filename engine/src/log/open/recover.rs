//! Recovers a log that is being opened: finds its end, removes everything after that end, and
//! stores the new epoch. This file orders the steps, and `crate::recovery` implements them.
//!
//! A cut is a truncation point that the superblock records until it is carried out. If a truncation
//! splits a batch, the whole batch is cut off, and its kept records are appended again from the
//! fork, the file with the removed records.

use std::io;

use super::Opening;
use crate::directory::file_names::{Name, classify};
use crate::directory::lost_blocks::{Patience, read_reliably};
use crate::directory::watermark::{self, WatermarkStore};
use crate::disk::{Access, Entry, EntryKind};
use crate::format::{Cut, Restore, Superblock};
use crate::log::create::list;
use crate::recovery::{
    Examination, Examined, Zeroing, examine, finish_cut, lower_watermark, read_back, renew_tail,
    sync_tail, verdict_of,
};
use crate::segment::fork;
use crate::sync::Arc;
use crate::{IoFailure, Lsn, OpenError, RecoveryReport, Verdict, checkpoint};

/// Why a log is recovered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum RecoveryCause {
    /// The log is being opened. This increments the start counter in the superblock.
    Open,
    /// An open log has recorded a cut, and recovery carries it out.
    Truncation,
}

impl Opening {
    /// Finds the end of the log, removes everything after it, and stores the new epoch.
    pub(in crate::log) fn recover(
        &mut self,
        cause: RecoveryCause,
    ) -> Result<(Examined, RecoveryReport), OpenError> {
        // A replica may discard a damaged tail and examine the log again. That second examination
        // is clean, but the report must still show the original loss.
        let mut first_loss = None;
        let (entries, mut found) = loop {
            let (entries, found) = self.examine_with_retries()?;
            let verdict = verdict_of(&found);
            if !verdict.is_loss() || !self.discard_damage(&found, &entries)? {
                break (entries, found);
            }
            first_loss.get_or_insert(verdict);
        };

        let disk = &*Arc::clone(&self.disk);
        let mut report = self.report(&found, &entries, cause);
        if report.verdict.is_loss() {
            return Err(OpenError::Damaged {
                directory: disk.describe(),
                report: Box::new(report),
            });
        }
        if cause == RecoveryCause::Open {
            self.check_no_evidence_missed(&entries, found.end.lsn)?;
        }
        self.check_split_batch_restorable(found.end.lsn)?;

        self.superblock.repair_copies(disk)?;
        // Directory entries that a killed process created may not be durable yet.
        disk.sync_directory().map_err(|error| IoFailure::new("sync", &disk.describe(), error))?;
        self.finalize_log_end(&report.verdict, &mut found, &entries, cause)?;
        if found.segments.iter().any(|segment| segment.packed_bytes().is_some()) {
            // The superblock must record that the log has compressed ("packed") segments. An
            // offline repair may have created a new superblock without this flag.
            self.superblock.allow_packing()?;
        }
        // Raise the format level with the superblock write below. It needs no write of its own, so
        // it cannot make an open fail on a full disk. Only new batches get the new level: the old
        // ones are part of the chain of checksums.
        self.superblock.raise_level_with_next_change();
        self.store_epoch_and_settings(&found, &report)?;

        report.verdict = first_loss.unwrap_or(report.verdict);
        Ok((found, report))
    }

    /// Stores the new epoch, the start counter and the current settings in the superblock.
    fn store_epoch_and_settings(
        &mut self,
        found: &Examined,
        report: &RecoveryReport,
    ) -> Result<(), IoFailure> {
        let inflight_bytes_max = self.config.inflight_bytes_max as u64;
        let depends_on_record_age = self.config.depends_on_record_age();
        // Records expire by the trusted time (`age_horizon_ms`; see `retention::trusted_clock`). If
        // none is stored, it starts at the time of the last batch, or at the current time.
        let trusted_ms = if found.end.time_ms > 0 { found.end.time_ms } else { self.disk.now_ms() };
        let end_lsn = found.end.lsn;

        self.superblock.change(|superblock| {
            // A pending cut is finished, unless the kept records of a split batch must still be
            // appended again.
            if superblock.restore.end_lsn <= end_lsn {
                superblock.restore = Restore::default();
                superblock.cut = Cut::default();
            }
            superblock.promised_epoch = report.epoch;
            superblock.start_counter = report.start_counter;
            superblock.inflight_bytes_max = inflight_bytes_max;
            if superblock.age_horizon_ms == 0 && depends_on_record_age {
                superblock.age_horizon_ms = trusted_ms;
            }
        })
    }

    /// Scans the directory, and raises `self.commit_lsn` to the highest LSN known to be committed.
    pub(in crate::log) fn examine_directory(
        &mut self,
    ) -> Result<(Vec<Entry>, Examined), OpenError> {
        let disk = &*Arc::clone(&self.disk);
        let entries = list(disk)?;
        let mut log_entries = entries.iter().filter(|entry| classify(&entry.name) != Name::Foreign);
        if let Some(entry) = log_entries.find(|entry| entry.kind == EntryKind::Other) {
            return Err(OpenError::NotAFile(entry.name.clone()));
        }

        let watermark = WatermarkStore::read_with(disk, Patience::Full)
            .map_err(|error| IoFailure::new("read", watermark::FILE_NAME, error))?;
        let current = self.superblock.current();
        let examination = Examination {
            access: Access::Write,
            unreadable_is_damage: self.config.is_replica && self.config.gives_up_damage,
            is_only_copy: self.config.is_only_copy,
        };
        let found = examine(disk, current, watermark.as_ref(), &entries, examination)?;

        let stored_commit_lsn = match watermark {
            // Without replication, every durable record is committed.
            _ if !self.config.is_replica => Lsn::MAX,
            Some(watermark) if watermark.log_id == current.log_id => watermark.commit_lsn,
            _ => Lsn::NONE,
        };
        // Records that an offline repair has marked as lost at the end of this log do not count as
        // present, because they may be fetched again from other replicas.
        let present_lsn = found.before_loss.map_or(found.end.lsn, |position| position.lsn);
        self.commit_lsn = self.commit_lsn.max(stored_commit_lsn.min(present_lsn));
        if current.first_lsn > Lsn::FIRST {
            // A replica has trimmed only committed records.
            self.commit_lsn = self.commit_lsn.max(current.first_lsn);
        }
        Ok((entries, found))
    }

    /// Builds the recovery report, including the epoch and the start counter that will be stored.
    fn report(&self, found: &Examined, entries: &[Entry], cause: RecoveryCause) -> RecoveryReport {
        let disk = &*self.disk;
        let current = self.superblock.current();
        let verdict = verdict_of(found);
        let names = entries.iter().map(|entry| &entry.name);
        let foreign = names.filter(|name| classify(name) == Name::Foreign).cloned().collect();

        let mut epoch = current.promised_epoch;
        let mut start_counter = current.start_counter;
        if !verdict.is_loss() {
            if cause == RecoveryCause::Open {
                start_counter += 1;
            }
            // A replica that starts no epoch stays in the epoch that it last promised to follow.
            if self.starts_epoch() {
                epoch = epoch.max(found.end.epoch).next();
            }
        }

        RecoveryReport {
            verdict,
            created: cause == RecoveryCause::Open && current.start_counter == 0,
            first_lsn: found.segments.first().map_or(found.end.lsn, |first| first.header.base_lsn),
            end_lsn: found.end.lsn,
            evidence_lsn: found.facts.evidence_lsn,
            epoch,
            start_counter,
            segments: found.segments.len() as u64,
            segments_listed: found.segments_listed,
            segments_scanned: found.segments_scanned,
            batches_scanned: found.batches_scanned,
            backend: disk.backend_name(),
            backend_reason: disk.backend_reason().to_owned(),
            foreign,
            notes: found.notes.clone(),
        }
    }

    /// Whether the log starts an epoch by itself. A replica does so only to append the kept records
    /// of a split batch.
    pub(super) fn starts_epoch(&self) -> bool {
        !self.config.is_replica || self.superblock.current().restore.end_lsn > Lsn::NONE
    }

    /// Removes everything after the end of the log, and syncs everything before it.
    fn finalize_log_end(
        &mut self,
        verdict: &Verdict,
        found: &mut Examined,
        entries: &[Entry],
        cause: RecoveryCause,
    ) -> Result<(), IoFailure> {
        let disk = &*self.disk;
        let was_pending = self.superblock.current().cut.is_pending();
        let state_lsn = self.superblock.current().beginning.state_lsn;
        let has_transfer =
            entries.iter().any(|entry| classify(&entry.name) == Name::Transfer(state_lsn));
        if self.superblock.current().cut.installs_snapshot() || has_transfer {
            checkpoint::install(disk, state_lsn)?;
        }
        let zeroing = match cause {
            RecoveryCause::Open => Zeroing::Everything,
            RecoveryCause::Truncation => Zeroing::Discarded,
        };
        finish_cut(disk, &mut self.superblock, verdict, found, entries, zeroing)?;

        read_back(disk, found)?;
        sync_tail(found)?;
        renew_tail(disk, found)?;
        if was_pending {
            lower_watermark(disk, self.superblock.current(), found.end.lsn, self.commit_lsn)?;
        }
        Ok(())
    }

    /// Reads the checkpoints again, with retries, because the examination skips unreadable ones.
    /// Fails if one now proves that records from `end_lsn` on were durable: the log must then not
    /// be cut there.
    fn check_no_evidence_missed(&self, entries: &[Entry], end_lsn: Lsn) -> Result<(), IoFailure> {
        let superblock = self.superblock.current();
        let read = read_reliably(&*self.disk, Patience::Full, &|| (), |disk| {
            Ok::<_, IoFailure>(checkpoint::evidence_after(disk, entries, superblock, end_lsn))
        });
        if read?.value <= end_lsn {
            return Ok(());
        }
        let text = "it was unreadable a moment ago: check the disk, and try again";
        Err(IoFailure::new("read", "a checkpoint", io::Error::other(text)))
    }

    /// Checks that the kept records of a split batch can be appended again. If not, the open fails
    /// before it changes anything.
    fn check_split_batch_restorable(&self, end_lsn: Lsn) -> Result<(), OpenError> {
        let Superblock { restore, log_id, .. } = *self.superblock.current();
        if end_lsn < restore.end_lsn {
            fork::first_batch(&*self.disk, log_id, restore)?;
        }
        Ok(())
    }
}
