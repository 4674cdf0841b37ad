//! Tracks the progress and the errors of a log's periodic jobs, so that none stops or fails
//! unnoticed.
//!
//! A job works in *rounds*. It reports each item that it has to skip ([`Jobs::record_error`]), and
//! the end of each round ([`Jobs::finish_round`]). A round without an error is *complete*, also if
//! there was nothing to do. A job is on from its first report until [`Jobs::turn_off`].
//!
//! Whether a job is overdue or failing is computed when the status is requested, not by the job
//! itself. So a job whose thread hangs is noticed too.
//!
//! Bounds: one error text for each job.
//! Threads: any. No method waits for the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::disk::Disk;
use crate::sync::Arc;
use crate::sync::plain::{Mutex, MutexGuard};

/// A job is failing if its errors span this time, without a complete round between them.
const FAILING_AFTER_MS: u64 = 10_000;
/// The shortest time between two warnings about the same job.
const WARNING_INTERVAL_MS: u64 = 3600 * 1000;

/// A periodic job of a log. cli/docs/reference/status.md lists them for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Job {
    /// Trims and deletes streams according to their settings. Only the leader runs it.
    StreamRetention,
    /// Drops the segments that exceed the limits of the log.
    LogRetention,
    /// Drops the oldest segments when no stream needs them.
    Reclaim,
    /// Extends, merges and rebuilds the index of streams.
    Index,
    /// Saves the current state.
    Checkpoint,
    /// Saves an earlier state, without which retention cannot drop a segment.
    RetentionCheckpoint,
    /// Checks all sealed segments for corruption.
    Scrub,
    /// Computes the digest and the parity of newly sealed segments.
    Parity,
    /// Compresses old segments.
    Packing,
    /// Removes dead records from old segments.
    Compaction,
    /// Copies the log to its backup, or reads how far the leader has copied it.
    Backup,
    /// Removes old objects from the backup. Only the leader runs it.
    BackupPruning,
    /// Reads the backup back, and repairs it. Only the leader runs it.
    BackupVerification,
    /// Removes the records that later ones with the same key supersede. Only the leader runs it.
    KeyCleaning,
    /// Applies records to the replicated states of an embedded node, and takes their checkpoints.
    ReplicatedState,
}

impl Job {
    /// The name in the status and in the metrics. It must not change.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Job::StreamRetention => "stream_retention",
            Job::LogRetention => "log_retention",
            Job::Reclaim => "reclaim",
            Job::Index => "index",
            Job::Checkpoint => "checkpoint",
            Job::RetentionCheckpoint => "retention_checkpoint",
            Job::Scrub => "scrub",
            Job::Parity => "parity",
            Job::Packing => "packing",
            Job::Compaction => "compaction",
            Job::Backup => "backup",
            Job::BackupPruning => "backup_pruning",
            Job::BackupVerification => "backup_verification",
            Job::KeyCleaning => "key_cleaning",
            Job::ReplicatedState => "replicated_state",
        }
    }

    /// How late a report may be before the job is overdue.
    fn grace_ms(self) -> u64 {
        match self {
            Job::StreamRetention | Job::LogRetention => 60_000,
            // These write large files in one step, or run at a low priority.
            _ => 600_000,
        }
    }
}

/// The state of a background job; see [`Log::jobs`](crate::Log::jobs).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobStatus {
    /// A stable name for programs, such as `scrub` or `stream_retention`.
    pub name: String,
    /// The number of rounds without an error since the job started in this process.
    pub rounds: u64,
    /// The time since the last round without an error, or else since the job started.
    pub round_age_ms: u64,
    /// The newest error. It stays after the job has recovered.
    pub last_error: Option<String>,
    /// The time since that error.
    pub last_error_age_ms: Option<u64>,
    /// Whether errors have recurred for at least 10 s, and in every round.
    #[serde(rename = "failing")]
    pub is_failing: bool,
    /// Whether the job is due, but has made no progress for 10 minutes, or retention for 1 minute.
    #[serde(rename = "overdue")]
    pub is_overdue: bool,
}

impl JobStatus {
    /// A sentence for operators, if the job is overdue or failing.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let name = &self.name;
        if self.is_overdue {
            let seconds = self.round_age_ms / 1000;
            return Some(format!(
                "the background job {name} is overdue: it has completed no round for {seconds} s. \
                 Check the disk and the CPU load"
            ));
        }
        let error = self.last_error.as_ref().filter(|_| self.is_failing)?;
        Some(format!("the background job {name} is failing: {error}"))
    }
}

/// The reports of all jobs of one log.
#[derive(Debug)]
pub struct Jobs {
    /// Supplies `Disk::running_ms`. With that clock, a pause of the process makes no job overdue.
    disk: Arc<dyn Disk>,
    states: Mutex<BTreeMap<Job, JobState>>,
    overrides: Mutex<Overrides>,
}

/// What a test has asked for with `JobControl`.
#[derive(Debug, Default)]
pub(crate) struct Overrides {
    pub(crate) paused: BTreeSet<Job>,
    /// The number of threads that wait until the jobs are idle.
    pub(crate) waiters: usize,
}

#[derive(Debug, Default)]
struct JobState {
    /// The time of the last report of any kind.
    reported_ms: u64,
    /// The planned time between two reports.
    pause_ms: u64,
    rounds: u64,
    /// When the last complete round ended, or the job was turned on.
    completed_ms: u64,
    /// How long before `completed_ms` an earlier process completed the last round.
    inherited_age_ms: u64,
    has_round_failed: bool,
    /// The time of the first error since the job last worked.
    first_error_ms: Option<u64>,
    last_error: Option<String>,
    last_error_ms: u64,
    next_warning_ms: u64,
}

impl JobState {
    fn status(&self, job: Job, now_ms: u64) -> JobStatus {
        let since = |time_ms: u64| now_ms.saturating_sub(time_ms);
        JobStatus {
            name: job.name().to_owned(),
            rounds: self.rounds,
            round_age_ms: since(self.completed_ms).saturating_add(self.inherited_age_ms),
            last_error: self.last_error.clone(),
            last_error_age_ms: self.last_error.is_some().then(|| since(self.last_error_ms)),
            is_failing: self
                .first_error_ms
                .is_some_and(|first_ms| self.last_error_ms >= first_ms + FAILING_AFTER_MS),
            is_overdue: since(self.reported_ms) > self.pause_ms.saturating_add(job.grace_ms()),
        }
    }
}

impl Jobs {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Jobs {
        Jobs { disk, states: Mutex::default(), overrides: Mutex::default() }
    }

    pub(crate) fn overrides(&self) -> MutexGuard<'_, Overrides> {
        self.overrides.lock()
    }

    /// Whether a test has paused the job, which then has no work that is due.
    pub(crate) fn is_paused(&self, job: Job) -> bool {
        self.overrides().paused.contains(&job)
    }

    /// Whether a test waits for the jobs.
    pub(crate) fn are_awaited(&self) -> bool {
        self.overrides().waiters > 0
    }

    /// Records that the job is alive, and applies `change` to its state.
    fn report(&self, job: Job, change: impl FnOnce(&mut JobState)) {
        let now_ms = self.disk.running_ms();
        let mut states = self.states.lock();
        let new_state = || JobState { completed_ms: now_ms, ..JobState::default() };
        let state = states.entry(job).or_insert_with(new_state);
        state.reported_ms = now_ms;
        change(state);
    }

    /// Expects reports of the job from now on. Does nothing if the job is on.
    pub fn turn_on(&self, job: Job) {
        let is_on = self.states.lock().contains_key(&job);
        if !is_on {
            self.record_progress(job);
        }
    }

    /// Forgets a job that this node no longer runs.
    pub fn turn_off(&self, job: Job) {
        self.states.lock().remove(&job);
    }

    /// Announces that, from now on, up to `pause_ms` pass between the reports of the job.
    pub fn set_pause(&self, job: Job, pause_ms: u64) {
        self.report(job, |state| state.pause_ms = pause_ms);
    }

    /// Sets the age of a round that was completed before the log was opened.
    pub(crate) fn inherit_round(&self, job: Job, age_ms: u64) {
        self.report(job, |state| state.inherited_age_ms = age_ms);
    }

    /// Reports a step of a long round.
    pub fn record_progress(&self, job: Job) {
        self.report(job, |_| ());
    }

    /// Reports that the job works, but has to wait for something else to complete its round.
    pub fn record_wait(&self, job: Job) {
        self.report(job, |state| state.first_error_ms = None);
    }

    /// Reports an error. The current round may continue, but will not count as complete.
    pub fn record_error(&self, job: Job, error: impl Display) {
        let error = error.to_string();
        self.report(job, |state| {
            state.has_round_failed = true;
            state.first_error_ms.get_or_insert(state.reported_ms);
            state.last_error = Some(error);
            state.last_error_ms = state.reported_ms;
        });
    }

    /// Reports the end of a round, with or without errors.
    pub fn finish_round(&self, job: Job) {
        self.report(job, |state| {
            if !std::mem::take(&mut state.has_round_failed) {
                state.rounds += 1;
                state.completed_ms = state.reported_ms;
                state.inherited_age_ms = 0;
                state.first_error_ms = None;
            }
        });
    }

    /// Reports the end of a round that has this result.
    pub fn record_round<T>(&self, job: Job, result: &Result<T, impl Display>) {
        if let Err(error) = result {
            self.record_error(job, error);
        }
        self.finish_round(job);
    }

    /// The jobs that are on.
    pub(crate) fn statuses(&self) -> Vec<JobStatus> {
        let now_ms = self.disk.running_ms();
        self.states.lock().iter().map(|(job, state)| state.status(*job, now_ms)).collect()
    }

    /// The jobs that are overdue or failing. Each is returned at most once an hour.
    #[must_use]
    pub fn take_warnings(&self) -> Vec<JobStatus> {
        let now_ms = self.disk.running_ms();
        let mut warnings = Vec::new();
        for (job, state) in self.states.lock().iter_mut() {
            let status = state.status(*job, now_ms);
            if (status.is_overdue || status.is_failing) && now_ms >= state.next_warning_ms {
                state.next_warning_ms = now_ms + WARNING_INTERVAL_MS;
                warnings.push(status);
            }
        }
        warnings
    }
}
