//! Reports the progress and the errors of the backup: in the status, as events, and to retention.

use std::time::Instant;

use cairnlog_backup::{BackupError, Copied, ScrubState};
use cairnlog_client::status::report::{BackupStatus, Restorability};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::LsnRange;
use cairnlog_engine::replica::{Job, Jobs};

use super::ServerBackup;
use super::coverage::{Doubt, Evidence, covered_lsns};
use crate::events::{Event, EventKind};
use crate::node::config::in_ms;
use crate::node::operator::tiered_advice;

impl ServerBackup {
    /// The state of the backup for the status report. `None` if no backup is configured.
    pub(in crate::node::operator) fn status(&self) -> Option<BackupStatus> {
        let url = self.context.config.backup.as_ref()?.to_string();
        let leads = self.handle.led().is_some();
        let settings = self.scrub_settings();
        let has_leader = self.has_leader();
        let log_end_lsn = self.storage.replica().log().end_lsn();
        let undo_window = self.coverage().map_or_else(Doubt::name, |_| "short");
        let state = self.state.lock();
        let scrub = state.scrub.as_ref();
        let Copied { end_lsn, last_ms, .. } = state.copied;
        let assessment = state.assess();
        // Only a leader advances the time in the manifest. Without one, nothing is appended either,
        // so a backup that has all records does not age.
        let is_complete = !has_leader
            && end_lsn >= log_end_lsn
            && assessment.state == Some(Restorability::Restorable);
        Some(BackupStatus {
            url,
            state: assessment.state,
            state_because: assessment.because,
            restorable: assessment.period,
            gaps: state.observations.gaps(),
            forks: state.observations.forks(),
            older_folders: state.observations.older_folders.clone(),
            undo_window: Some(undo_window.to_owned()),
            keep_seconds: self.context.config.backup_keep_for.map(|period| period.as_secs()),
            interval_ms: in_ms(self.context.config.backup_interval),
            end_lsn: end_lsn.get(),
            last_record_ms: (last_ms > 0).then_some(last_ms),
            age_ms: if is_complete { 0 } else { now_ms().saturating_sub(state.complete_ms()) },
            error: state.stalls.describe(Instant::now()).or_else(|| state.error.clone()),
            manifest_bytes: state.manifest_bytes,
            paged: true,
            paging_supported: true,
            verified_ms: scrub.and_then(|scrub| scrub.verified_ms),
            listed_ms: scrub.and_then(|scrub| scrub.listed_ms),
            listing_only: scrub.is_some_and(|scrub| scrub.interval_ms(settings).is_none()),
            cold_objects: scrub.map_or(0, |scrub| scrub.cold_objects),
            damage: scrub.filter(|_| leads).and_then(ScrubState::damage),
        })
    }

    /// Tells the log which of its restore points the backup has. The backup thread cannot do that,
    /// because it may hang in a request to the store.
    pub(in crate::node) fn update_undo_window(&self) {
        if self.context.config.backup.is_some() {
            self.storage.replica().log().rely_on_backup(self.coverage().ok());
        }
    }

    /// Collects the evidence for `covered_lsns`.
    fn coverage(&self) -> Result<LsnRange, Doubt> {
        let config = &self.context.config;
        let is_restorable = self.is_restorable() && self.is_first_log_restorable();
        let mut writers = self.context.peers.backup_writers();
        let first_lsn = self.storage.replica().log().first_lsn();
        let follows = self.handle.led().is_none() && self.has_leader();

        let state = self.state.lock();
        writers.push(state.writer.clone());
        let findings = state.observations.findings.as_ref();
        let writer = findings.and_then(|findings| findings.writer.as_ref());
        let scrub = state.scrub.as_ref();
        let listed_ms = scrub.and_then(|scrub| scrub.listed_ms);
        covered_lsns(&Evidence {
            undo_seconds: config.engine.undo_seconds.filter(|_| !config.is_undo_window_default),
            keep_for: config.backup_keep_for,
            is_restorable,
            findings,
            probe_age: state.observations.intact_at.map(|time| time.elapsed()),
            is_own_lease: writer.is_some_and(|writer| writers.contains(writer)),
            has_unreadable_objects: scrub.is_none_or(ScrubState::has_unreadable_objects),
            awaits_listing: !follows && listed_ms.is_none_or(|time_ms| time_ms < state.started_ms),
            first_lsn,
            now_ms: now_ms(),
        })
    }

    /// Whether the last probe has found a lease that no node of this cluster holds, or none.
    pub(in crate::node::operator) fn has_foreign_writer(&self) -> bool {
        let state = self.state.lock();
        let Some(findings) = &state.observations.findings else { return false };
        let writer = findings.writer.clone();
        drop(state);
        writer.is_none_or(|writer| !self.is_writer_of_cluster(&writer))
    }

    fn is_first_log_restorable(&self) -> bool {
        if self.context.log_number() == 1 {
            return self.is_restorable();
        }
        let Some(first_node) = self.context.sibling(1) else { return false };
        first_node.log().is_some_and(|log| log.backup.is_restorable())
    }

    fn is_restorable(&self) -> bool {
        self.state.lock().assess().state == Some(Restorability::Restorable)
    }

    /// The end of what the backup can restore; 0 if nothing. `None` if there was a backup, but this
    /// node has never read it, and cannot now.
    pub(in crate::node::operator) fn restorable_lsn(&self, backup: &BackupStatus) -> Option<u64> {
        match backup.state {
            Some(Restorability::Broken) => Some(0),
            Some(Restorability::Unreachable) if backup.end_lsn == 0 => {
                (!self.state.lock().is_expected).then_some(0)
            }
            // A reason without a state means that the backup has no checkpoint to restore from.
            None if backup.state_because.is_some() => Some(0),
            _ => Some(backup.end_lsn),
        }
    }

    /// Whether the backup belongs to another lineage, which has not replaced this one.
    pub(in crate::node::operator) fn is_guest(&self) -> bool {
        self.state.lock().observations.is_guest
    }

    /// A message for operators while a prune takes too long.
    pub(in crate::node::operator) fn falls_behind_because(&self) -> Option<&'static str> {
        self.state.lock().falls_behind_because
    }

    /// A restore lacks the records below this LSN. 0 until the first probe.
    pub(in crate::node::operator) fn start_lsn(&self) -> u64 {
        self.state.lock().observations.findings.as_ref().map_or(0, |findings| findings.start_lsn)
    }

    fn jobs(&self) -> &Jobs {
        Jobs::of(self.storage.replica().log())
    }

    /// Records a step that had to wait, which is no failure; see `BackupThread::is_waiting`.
    pub(super) fn record_wait(&self) {
        self.jobs().record_wait(Job::Backup);
        self.state.lock().error = None;
    }

    /// Updates the status and the retention. Emits an event if the backup has begun to fail, or
    /// works again.
    pub(super) fn record_result(
        &self,
        result: Result<Copied, BackupError>,
        prune_error: Option<String>,
    ) {
        self.jobs().record_round(Job::Backup, &result);
        let is_tiered = self.storage.replica().log().tiering().is_some();
        let mut state = self.state.lock();
        let was_failing = state.error.take().is_some();
        state.error = match result {
            Ok(copied) => {
                state.copied = copied;
                self.storage.set_backup_segment(copied.next_segment);
                prune_error
            }
            Err(error) => Some(error.to_string()),
        };
        let event = match &state.error {
            Some(error) if !was_failing => {
                let reason = if is_tiered { tiered_advice::correct(error) } else { error.clone() };
                Event::new(EventKind::BackupFails).text("reason", reason)
            }
            None if was_failing => Event::new(EventKind::BackupWorks),
            _ => return,
        };
        self.context.event_sink.emit(event);
    }
}
