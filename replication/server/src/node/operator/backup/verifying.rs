//! Runs the scrub, which verifies and repairs the server's own backup, in turns with prunes and
//! erasures.
//!
//! The scrub works in rounds. A round may begin with a listing, which compares the names in the
//! store with the manifest. It reads back the new objects, and may continue a pass, which reads all
//! objects. A probe is the quicker check between the rounds: see `watching`.
//!
//! Threads: at most one verifying thread for each log, with a low priority. It stops early if the
//! node no longer leads, or if an erasure is requested.

use std::io::Read;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cairnlog_backup::{
    BackupError, BackupUrl, Reading, ScrubHost, ScrubRound, ScrubSettings, ScrubState, Source,
    Store,
};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Lsn;
use cairnlog_engine::disk::set_thread_nice;
use cairnlog_engine::replica::{Job, LogPosition};

use super::source::ServerSource;
use super::{NICE, ServerBackup, record_progress};
use crate::events::{Event, EventKind};
use crate::node::Log;
use crate::node::config::in_ms;

/// After an error, the next round waits for this many backup intervals. A follower reads the
/// leader's results as often.
const PAUSE_INTERVALS: u32 = 30;
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// Decides when the backup of one log is scrubbed.
pub(super) struct Verifier {
    pause: Duration,
    thread: Option<JoinHandle<Result<Reading, BackupError>>>,
    /// False while a listing is owed: from when this node begins to lead, or starts a round because
    /// a probe has found damage, until a round succeeds.
    has_listed: bool,
    /// Whether a probe has found damage since the last round began.
    is_listing_requested: bool,
    /// The segment that the backup needed next when the last round began. Once that changes, there
    /// are new objects to read back. `None` if the round has left work.
    segment: Option<u64>,
    failed_at: Option<Instant>,
    /// When this node last read the results of another leader.
    followed_at: Option<Instant>,
}

impl Verifier {
    pub(super) fn new(backup_interval: Duration) -> Verifier {
        Verifier {
            pause: backup_interval.saturating_mul(PAUSE_INTERVALS).min(PAUSE_MAX),
            thread: None,
            has_listed: false,
            is_listing_requested: false,
            segment: None,
            failed_at: None,
            followed_at: None,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Whether a round is running that began with an owed listing; see `has_listed`.
    pub(super) fn is_listing(&self) -> bool {
        self.is_running() && !self.has_listed
    }

    pub(super) fn request_listing(&mut self) {
        self.is_listing_requested = true;
    }

    /// On a follower, reads the leader's results for the status, if that is due.
    pub(super) fn follow(&mut self, log: &Weak<Log>, store: &dyn Store) {
        if self.followed_at.is_none_or(|time| time.elapsed() >= self.pause)
            // The backup job reports a store that fails.
            && let Ok((state, _)) = ScrubState::load(store)
        {
            self.followed_at = Some(Instant::now());
            publish(log, &state);
        }
    }

    /// Takes the result of a round that has ended, and starts the next one if it is due. `store` is
    /// given if this node has just copied to it, and no prune runs.
    pub(super) fn advance(&mut self, log: &Arc<Log>, store: Option<Arc<dyn Store>>) {
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            match thread.join() {
                Ok(Ok(reading)) => {
                    if log.backup.omission().is_none() {
                        log.jobs().finish_round(Job::BackupVerification);
                    }
                    self.has_listed = true;
                    self.segment = self.segment.filter(|_| reading == Reading::Finished);
                }
                Ok(Err(BackupError::Busy)) => self.segment = None,
                Ok(Err(error)) => self.fail(log, &error.to_string()),
                Err(_) => self.fail(log, "an internal error has stopped it"),
            }
        }
        if !log.leads() {
            self.has_listed = false;
            log.jobs().turn_off(Job::BackupVerification);
        } else if self.thread.is_none() {
            // If no round can start, the job that prevents it is reported.
            log.jobs().set_pause(Job::BackupVerification, u64::MAX);
            // Reported in each step, because rounds are too rare to keep the job failing.
            if let Some(omission) = log.backup.omission() {
                log.jobs().record_round(Job::BackupVerification, &Err::<(), _>(omission));
            }
            if let Some(store) = store
                && may_verify(log)
                && self.is_due(log)
            {
                self.start(log, store);
            }
        }
    }

    fn is_due(&self, log: &Log) -> bool {
        if self.failed_at.is_some_and(|time| time.elapsed() < self.pause) {
            return false;
        }
        let settings = log.backup.scrub_settings();
        let backup = log.backup.state.lock();
        let (Some(state), Some(segment)) = (&backup.scrub, self.segment) else { return true };
        !self.has_listed
            || self.is_listing_requested
            || (segment != backup.copied.next_segment && state.interval_ms(settings).is_some())
            || state.is_listing_due(now_ms())
            || state.is_pass_due(settings, now_ms())
    }

    fn start(&mut self, log: &Arc<Log>, store: Arc<dyn Store>) {
        log.jobs().set_pause(Job::BackupVerification, 0);
        self.segment = Some(log.backup.state.lock().copied.next_segment);
        let settings = log.backup.scrub_settings();
        self.has_listed &= !std::mem::take(&mut self.is_listing_requested);
        let has_listed = self.has_listed;
        let host = Host { log: Arc::downgrade(log) };
        let thread = std::thread::Builder::new().name("cairnlog-verify".to_owned());
        let started = thread.spawn(move || -> Result<Reading, BackupError> {
            set_thread_nice(NICE);
            let mut round = ScrubRound::load(&*store, &host, settings)?;
            publish(&host.log, round.state());
            if !has_listed {
                // This node may have bytes for a repair that the last leader lacked.
                round.forget_listing();
            }
            let result = round.run();
            publish(&host.log, round.state());
            result
        });
        match started {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => self.fail(log, &error.to_string()),
        }
    }

    fn fail(&mut self, log: &Log, reason: &str) {
        log.jobs().record_error(Job::BackupVerification, reason);
        log.jobs().finish_round(Job::BackupVerification);
        self.segment = None;
        self.failed_at = Some(Instant::now());
    }
}

impl ServerBackup {
    /// A message for operators if the scrub has to omit objects, because the pages of the manifest
    /// that list them are in cold storage.
    fn omission(&self) -> Option<String> {
        self.state.lock().scrub.as_ref().and_then(ScrubState::omission)
    }

    pub(super) fn scrub_settings(&self) -> ScrubSettings {
        let config = &self.context.config;
        ScrubSettings {
            interval_ms: config.backup_verify_interval.map(in_ms),
            is_bucket: matches!(config.backup, Some(BackupUrl::Bucket(..))),
            is_packed: config.backup_pack,
        }
    }
}

fn may_verify(log: &Log) -> bool {
    log.leads() && !log.context.is_shutting_down() && !log.backup.is_erasing()
}

/// Stores the results of the scrub for the status.
fn publish(log: &Weak<Log>, state: &ScrubState) {
    if let Some(log) = log.upgrade() {
        log.backup.state.lock().scrub = Some(state.clone());
    }
}

/// This server, as the scrub sees it. It does not keep the log open.
struct Host {
    log: Weak<Log>,
}

impl Host {
    fn emit(&self, kind: EventKind, name: &str, fault: &str) {
        if let Some(log) = self.log.upgrade() {
            log.context
                .event_sink
                .emit(Event::new(kind).text("object", name).text("reason", fault));
        }
    }
}

impl ScrubHost for Host {
    fn may_continue(&self) -> bool {
        record_progress(&self.log, Job::BackupVerification);
        self.log.upgrade().is_some_and(|log| may_verify(&log))
    }

    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn batches(&self, start: LogPosition, bytes: usize) -> Option<Vec<u8>> {
        ServerSource::new(Weak::clone(&self.log)).read(start, bytes).ok().flatten()
    }

    fn checkpoint(&self, lsn: u64) -> Option<Box<dyn Read>> {
        let log = self.log.upgrade()?;
        let lsn = Lsn::new(lsn);
        if !log.engine().checkpoints().contains(&lsn) {
            return None;
        }
        Some(Box::new(log.engine().checkpoint_at_or_before(lsn)?))
    }

    fn report_repair(&self, name: &str, fault: &str) {
        self.emit(EventKind::BackupRepaired, name, fault);
    }

    fn report_damage(&self, name: &str, fault: &str) {
        self.emit(EventKind::BackupDamaged, name, fault);
    }
}
