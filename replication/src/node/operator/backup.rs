//! Copies the log to a backup continuously.
//!
//! Only the leader writes to the backup. The other nodes read the manifest, so that each node knows
//! how old the backup is, and which records the backup still needs. A new leader continues where
//! the last one stopped. `pruning` and `erasing` remove old objects meanwhile, and
//! `verifying` repairs damaged ones, one at a time.
//!
//! In each step, a node either copies the new records or reads the manifest.
//!
//! Invariants
//!  AUTOBACKUP-1. Retention waits for the backup, also after a restart, as long as that retains at
//!      most `retain_for_followers_bytes`. Test: `retention_waits_for_the_backup` in
//!      tests/backup_server.rs.
//!  AUTOBACKUP-2. No append waits for the store. Test: `retention_waits_for_the_backup`.
//!  AUTOBACKUP-3. A backup that is gone is reported, and is not started again from scratch,
//!      whichever node leads: each node remembers the addresses that had a backup, and reports them
//!      to the others. Test: `a_backup_that_is_gone_is_not_begun_again` in tests/backup_server.rs.
//!
//! Threads: one dedicated thread with a low priority, which may wait for the disk and the store. It
//! ends with the server, and does not keep the log open while it waits for the store.

mod erasing;
mod paging;
mod pruning;
mod verifying;

use std::sync::{Arc, Weak};
use std::thread::sleep;
use std::time::{Duration, Instant};

use cairnlog_engine::LogPosition;
use cairnlog_engine::internals::{Job, set_thread_nice};

use self::erasing::Erasure;
use self::pruning::Pruner;
use self::verifying::Verifier;
use crate::backup::{
    BackupError, BackupPlace, BackupUrl, CachedRawReader, Copied, Copier, HeadInfo, LogStore,
    ScrubState, Source, SourceCheckpoint, SourceError, SourceState, Store, has_log, open_store,
    repair_known_backups, server_source_state,
};
use crate::driver::storage::Storage;
use crate::events::{Event, EventKind, now_ms};
use crate::node::Log;
use crate::node::config::in_ms;
use crate::status::report::BackupStatus;

/// A node that does not lead pauses this many times as long as the leader.
const FOLLOWER_PAUSE_FACTOR: u32 = 5;
/// The longest time between two checks of whether a step is due, or the server is shutting down.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// A request to the store is retried for this long. Then the error is reported, and the next step
/// tries again.
const STORE_RETRY_MAX: Duration = Duration::from_secs(2);
/// The shortest pause before a step that was requested.
const REQUESTED_PAUSE: Duration = Duration::from_millis(500);
/// The nice value of the thread: other work comes first.
const NICE: i32 = 10;

/// What this node knows of the backup.
#[derive(Clone, Debug, Default)]
pub(in crate::node) struct BackupState {
    copied: Copied,
    head: HeadInfo,
    /// When this server began to back up.
    started_ms: u64,
    /// The error of the last step, or else of the last prune.
    error: Option<String>,
    /// When a step is due because an operator waits for it.
    requested_step_at: Option<Instant>,
    /// The erasure that was requested last.
    erasure: Option<Erasure>,
    /// The results of verification. `None` until this node has read them.
    scrub: Option<ScrubState>,
}

/// Starts the backup thread, if a backup is configured.
pub(in crate::node) fn spawn(log: &Arc<Log>) -> std::io::Result<()> {
    let config = &log.site.config;
    let Some(url) = config.backup.clone() else { return Ok(()) };
    log.backup.lock().started_ms = now_ms();

    let weak_log = Arc::downgrade(log);
    let interval = config.backup_interval;
    let log_number = log.number();
    let is_packed = config.engine.pack;
    let pruner = config.backup_keep_for.map(Pruner::new);
    let thread = std::thread::Builder::new().name("cairnlog-backup".to_owned());
    thread.spawn(move || {
        let source = ServerSource::new(weak_log);
        let verifier = Verifier::new(interval);
        BackupThread {
            url,
            interval,
            log_number,
            is_packed,
            source,
            copier: None,
            pruner,
            verifier,
        }
        .run();
    })?;
    Ok(())
}

struct BackupThread {
    url: BackupUrl,
    interval: Duration,
    log_number: u32,
    /// Whether segments are compressed (packed) in the backup.
    is_packed: bool,
    source: ServerSource,
    /// `None` until the store has been opened.
    copier: Option<Copier>,
    /// `None` if the backup keeps everything.
    pruner: Option<Pruner>,
    verifier: Verifier,
}

/// What a node knows at the start of a step.
#[derive(Clone, Copy)]
struct StepInput {
    leads: bool,
    /// Whether to copy the newest checkpoint, even if none is due.
    with_checkpoint: bool,
    /// Whether the backup exists or once existed, in which case a missing backup is an error, and
    /// no new one is created.
    expects_backup: bool,
}

impl BackupThread {
    fn run(mut self) {
        // Lower the priority, so that copying does not slow down appends on a busy machine.
        set_thread_nice(NICE);
        let mut due = Instant::now();
        let mut led_at_last_step = false;
        loop {
            sleep(self.interval.min(CHECK_INTERVAL_MAX));
            let Some(log) = self.source.running_log() else { return };
            let leads = log.leads();
            let is_new_leader = leads && !led_at_last_step;
            // A prune or a verification stops when it sees the request.
            let is_busy = self.is_pruning() || self.verifier.is_running();
            let erase_lsn = log.requested_backup_erasure().filter(|_| !is_busy);
            if let Some(requested_at) = log.backup.lock().requested_step_at.take() {
                due = due.min(requested_at);
            }
            if Instant::now() < due && !is_new_leader && erase_lsn.is_none() {
                continue;
            }
            led_at_last_step = leads;

            let address = BackupPlace::new(log.storage.identity().lineage_id, &self.url);
            let directory = log.site.config.directory.clone();
            let is_announced = log.site.peers.knows_backup(&address.fingerprint());
            log.jobs().set_pause(Job::Backup, 0);
            if let Some(copier) = &mut self.copier
                && leads
                && log.should_begin_paging(copier.head_info())
            {
                copier.begin_paging();
            }
            drop(log);
            // A local file lists the addresses that have had a backup. If that file cannot be read,
            // assume that it lists this address.
            let expects_backup = is_announced || address.is_known_in(&directory).unwrap_or(true);
            let result = self.step(StepInput {
                leads,
                with_checkpoint: erase_lsn.is_some(),
                expects_backup,
            });
            let pause = self.pause();
            let pause = if leads { pause } else { pause * FOLLOWER_PAUSE_FACTOR };
            due = Instant::now() + pause;

            let Some(log) = self.source.running_log() else { return };
            if is_announced || self.copier.as_ref().is_some_and(Copier::has_backup) {
                log.remember_backup(&address);
            }
            for note in self.copier.iter_mut().flat_map(Copier::take_notes) {
                log.site.event_sink.emit(Event::new(EventKind::Warning).text("reason", note));
            }
            if let Some(end_lsn) = erase_lsn {
                let store = match (&result, &self.copier) {
                    (Err(error), _) => Err(error.to_string()),
                    (Ok(_), Some(copier)) if leads => Ok(copier.store()),
                    (Ok(_), _) => Err("this node is no longer the leader".to_owned()),
                };
                log.start_backup_erasure(store, end_lsn);
            }
            let store = self.copier.as_ref().filter(|_| leads && result.is_ok()).map(Copier::store);
            let prune_error = self.maintain(&log, store);
            log.jobs().set_pause(Job::Backup, in_ms(pause));
            log.backup.lock().head =
                self.copier.as_ref().map(Copier::head_info).unwrap_or_default();
            log.record_backup_result(result, prune_error);
        }
    }

    fn is_pruning(&self) -> bool {
        self.pruner.as_ref().is_some_and(Pruner::is_running)
    }

    /// Lets prune and verification take turns. `store` is given if this node has just copied to it.
    /// Returns the failure of the last prune.
    fn maintain(&mut self, log: &Arc<Log>, store: Option<Arc<dyn Store>>) -> Option<String> {
        let store = store.filter(|_| !self.verifier.is_running());
        let error = self.pruner.as_mut().and_then(|pruner| pruner.advance(log, store.clone()));
        let store = store.filter(|_| !self.is_pruning());
        self.verifier.advance(log, store);
        error
    }

    /// How long a leader waits between two steps.
    fn pause(&self) -> Duration {
        match &self.copier {
            Some(copier) => copier.pause(self.interval),
            None => self.interval,
        }
    }

    /// On the leader, copies the new records. On other nodes, reads the manifest.
    fn step(&mut self, input: StepInput) -> Result<Copied, BackupError> {
        let is_first_step = self.copier.is_none();
        if is_first_step {
            self.copier = Some(self.open_copier(input)?);
        }
        let copier = self.copier.as_mut().expect("the copier is opened in the first step");

        // After its first step, a follower does not treat a missing backup as an error: it may
        // hear of a new backup before the files become visible on its network disk.
        if input.expects_backup && (input.leads || is_first_step) {
            copier.expect_backup();
        }
        if input.leads {
            let log = Weak::clone(&self.source.log);
            copier.copy(&mut self.source, input.with_checkpoint, &mut |_| {
                record_progress(&log, Job::Backup)
            })
        } else {
            let copied = copier.look(&mut self.source)?;
            self.verifier.follow(&self.source.log, &*copier.store());
            Ok(copied)
        }
    }

    fn open_copier(&self, input: StepInput) -> Result<Copier, BackupError> {
        let store = open_store(&self.url, STORE_RETRY_MAX)?;
        if self.log_number > 1 {
            // The backup of an additional log is created only next to the backup of log 1. If the
            // backup of log 1 is missing, the disk of the store may not be mounted.
            let mut first_log = Copier::new(Arc::clone(&store));
            if input.expects_backup {
                first_log.expect_backup();
            }
            first_log.look(&mut self.source.of_first_log())?;
        }
        let store = Arc::new(LogStore::new(store, self.log_number));
        // A prune can cut the backup only at a checkpoint.
        let checkpoint_interval = self.pruner.as_ref().map_or(Duration::MAX, Pruner::interval);
        let copier = Copier::new(store).with_checkpoint_interval(checkpoint_interval);
        Ok(copier.with_packing(self.is_packed))
    }
}

fn record_progress(log: &Weak<Log>, job: Job) {
    if let Some(log) = log.upgrade() {
        log.jobs().record_progress(job);
    }
}

impl Log {
    /// Makes the next step due soon, however long the interval is.
    pub(super) fn request_backup_step(&self) {
        self.backup.lock().requested_step_at = Some(Instant::now() + REQUESTED_PAUSE);
    }

    /// The state of the backup for the status report. `None` if no backup is configured.
    pub(super) fn backup_status(&self) -> Option<BackupStatus> {
        let url = self.site.config.backup.as_ref()?.to_string();
        let paging_supported = self.all_nodes_read_pages();
        let leads = self.leads();
        let settings = self.backup_scrub_settings();
        let state = self.backup.lock();
        let scrub = state.scrub.as_ref();
        let Copied { end_lsn, last_ms, complete_ms, .. } = state.copied;
        // If the backup has never been complete, measure its age from when this server began to
        // back up.
        let current_at_ms = if complete_ms > 0 { complete_ms } else { state.started_ms };
        Some(BackupStatus {
            url,
            end_lsn: end_lsn.get(),
            last_record_ms: (last_ms > 0).then_some(last_ms),
            age_ms: now_ms().saturating_sub(current_at_ms),
            error: state.error.clone(),
            manifest_bytes: state.head.bytes,
            paged: state.head.is_paged,
            paging_supported,
            verified_ms: scrub.and_then(|scrub| scrub.verified_ms),
            listed_ms: scrub.and_then(|scrub| scrub.listed_ms),
            listing_only: scrub.is_some_and(|scrub| scrub.interval_ms(settings).is_none()),
            cold_objects: scrub.map_or(0, |scrub| scrub.cold_objects),
            damage: scrub.filter(|_| leads).and_then(ScrubState::damage),
        })
    }

    /// Reports to the other nodes, and records in a file next to the log, that this address has a
    /// backup.
    fn remember_backup(&self, address: &BackupPlace) {
        self.site.peers.announce_backup(&address.fingerprint());
        let directory = &self.site.config.directory;
        // If the directory was emptied or its disk unmounted, do not create a file in it.
        if has_log(directory) {
            // After an error, the next step tries again.
            if let Ok(Some(warning)) = repair_known_backups(directory) {
                self.site.event_sink.emit(Event::new(EventKind::Warning).text("reason", warning));
            }
            let _ = address.note_in(directory);
        }
    }

    /// Updates the status and the retention. Emits an event if the backup has begun to fail, or
    /// works again.
    fn record_backup_result(
        &self,
        result: Result<Copied, BackupError>,
        prune_error: Option<String>,
    ) {
        if matches!(result, Err(BackupError::Missing)) {
            self.jobs().record_wait(Job::Backup);
        } else {
            self.jobs().record_round(Job::Backup, &result);
        }
        let mut state = self.backup.lock();
        let was_failing = state.error.take().is_some();
        state.error = match result {
            Ok(copied) => {
                state.copied = copied;
                self.storage.set_backup_segment(copied.next_segment);
                prune_error
            }
            // A follower may start before the first copy.
            Err(BackupError::Missing) => return,
            Err(error) => Some(error.to_string()),
        };
        let event = match &state.error {
            Some(error) if !was_failing => {
                Event::new(EventKind::BackupFails).text("reason", error.clone())
            }
            None if was_failing => Event::new(EventKind::BackupWorks),
            _ => return,
        };
        self.site.event_sink.emit(event);
    }
}

/// The log of this server, as the source of a backup. It does not keep the log open.
struct ServerSource {
    log: Weak<Log>,
    reading: CachedRawReader,
}

impl ServerSource {
    fn new(log: Weak<Log>) -> ServerSource {
        ServerSource { log, reading: CachedRawReader::default() }
    }

    /// The source of log 1 of the same server. Its reads fail if that log is not open.
    fn of_first_log(&self) -> ServerSource {
        if let Some(log) = self.log.upgrade()
            && let Some(first_node) = log.site.sibling(1)
            && let Some(first_log) = first_node.log()
        {
            return ServerSource::new(Arc::downgrade(first_log));
        }
        ServerSource::new(Weak::new())
    }

    /// `None` if the server is shutting down.
    fn running_log(&self) -> Option<Arc<Log>> {
        self.log.upgrade().filter(|log| !log.site.is_shutting_down())
    }

    fn storage(&self) -> Result<Arc<Storage>, SourceError> {
        match self.running_log() {
            Some(log) => Ok(Arc::clone(&log.storage)),
            None => Err(SourceError::Server("the log is closed".to_owned())),
        }
    }
}

impl Source for ServerSource {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        let now_ms = self.log.upgrade().map_or(0, |log| log.site.peers.clocks.now_ms());
        Ok(server_source_state(&*self.storage()?, now_ms))
    }

    fn read(
        &mut self,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        let storage = self.storage()?;
        self.reading.read(from, bytes_max, || storage.replica().read_raw(from))
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        let newest = self.storage()?.replica().log().newest_checkpoint()?;
        Ok(newest.map(SourceCheckpoint::from))
    }

    fn horizon_checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        Ok(self.storage()?.replica().horizon_checkpoint().map(SourceCheckpoint::from))
    }
}
