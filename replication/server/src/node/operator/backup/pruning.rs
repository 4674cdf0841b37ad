//! Prunes the server's own backup regularly, so that it stops growing when the log does.
//!
//! The leader of each log prunes the backup of that log, on a second thread, while the backup
//! thread goes on copying. The two share the manifest by compare-and-swap, as two processes would.
//! The leader of log 1 also deletes the expired forks of all logs, because a dropped log has no
//! leader.
//!
//! Invariants, with their tests in tests/backup_server/pruning.rs
//!  AUTOPRUNE-1. The log can be restored to any time within the period, by a clock that does not
//!      follow a jump. Test: `a_backup_levels_off_without_an_operator`.
//!  AUTOPRUNE-2. A prune starts only after a copy that has succeeded or found the disk full, so the
//!      backup is that of this log.
//!  AUTOPRUNE-3. A failure is reported until a prune succeeds, and does not stop the copying.
//!      Test: `a_failed_prune_is_reported`.
//!
//! Threads: at most one pruning thread for each log, with a low priority. It stops early if the
//! node no longer leads, or if an erasure is requested.
//! Crash: nothing is stored. A node prunes as soon as it leads.

use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cairnlog_backup::{BackupError, Unfinished, prune_before};
use cairnlog_engine::disk::set_thread_nice;
use cairnlog_engine::replica::Job;

use super::ownership::EditStore;
use super::{NICE, record_progress};
use crate::events::{Event, EventKind};
use crate::node::Log;

/// The number of prunes in each period, if [`INTERVAL_MIN`] and [`INTERVAL_MAX`] allow it.
const PRUNES_PER_PERIOD: u32 = 8;
/// Each prune makes the copier repeat a step, so the copier needs time between two of them.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
/// The longest pause after a failure that may pass by itself. Other failures are found only after
/// much reading, and wait for the whole interval.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The longest pause after a prune that has left objects for an operator to retrieve or restore.
const UNFINISHED_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// A prune that ends within this time is never late, however short the period is.
const LATE_MIN: Duration = Duration::from_secs(60);
const LATE_REASON: &str = "a prune of the backup takes longer than the period that it keeps. Lower \
                           the load, or raise backup_keep_for";

/// Decides when the backup of one log is pruned.
pub(super) struct Pruner {
    /// `backup_keep_for`: how far back the log must stay restorable.
    period: Duration,
    due: Instant,
    /// When the last prune began.
    began_at: Instant,
    /// When the result of the last prune was taken.
    ended_at: Option<Instant>,
    thread: Option<JoinHandle<Outcome>>,
    /// Why the last prune has failed.
    error: Option<String>,
}

enum Outcome {
    Pruned,
    Unfinished(Unfinished),
    Stopped,
    Failed(BackupError),
}

impl Pruner {
    pub(super) fn new(period: Duration) -> Pruner {
        let now = Instant::now();
        Pruner { period, due: now, began_at: now, ended_at: None, thread: None, error: None }
    }

    /// The pause between two prunes.
    pub(super) fn interval(&self) -> Duration {
        (self.period / PRUNES_PER_PERIOD).clamp(INTERVAL_MIN, INTERVAL_MAX)
    }

    pub(super) fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Whether a prune has run for longer than the period, so that the backup holds twice as much
    /// as it should.
    fn is_late(&self, now: Instant) -> bool {
        self.is_running() && now.duration_since(self.began_at) > self.period.max(LATE_MIN)
    }

    /// Shows a late prune in the status, and warns once.
    pub(super) fn report_if_late(&self, log: &Log) {
        let reason = self.is_late(Instant::now()).then_some(LATE_REASON);
        let earlier = std::mem::replace(&mut log.backup.state.lock().falls_behind_because, reason);
        if let (None, Some(reason)) = (earlier, reason) {
            log.context.event_sink.emit(Event::new(EventKind::Warning).text("reason", reason));
        }
    }

    /// Call this when the store is full. Shortens the pause, because only a prune frees space.
    pub(super) fn handle_full_backup(&mut self) {
        if let Some(ended_at) = self.ended_at {
            self.due = self.due.min(ended_at + RETRY_PAUSE_MAX);
        }
    }

    /// Takes the result of a prune that has ended, and starts the next one if it is due. `store` is
    /// given if this node may change the backup (AUTOPRUNE-2). Returns the failure to report.
    pub(super) fn advance(&mut self, log: &Arc<Log>, store: Option<EditStore>) -> Option<String> {
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            self.ended_at = Some(Instant::now());
            match thread.join() {
                Ok(outcome) => self.handle(log, outcome),
                Err(_) => self.fail(log, "an internal error has stopped it", self.interval()),
            }
        }
        if !log.leads() {
            // The next leader reports on its own prunes.
            self.error = None;
            self.due = Instant::now();
            log.jobs().turn_off(Job::BackupPruning);
        } else if self.thread.is_none() {
            // Pruning is never overdue while no prune runs. If the backup job cannot start the next
            // prune, that job is reported instead.
            log.jobs().set_pause(Job::BackupPruning, u64::MAX);
        }
        if let Some(store) = store
            && self.thread.is_none()
            && Instant::now() >= self.due
            && may_prune(log)
        {
            self.start(log, store);
        }
        self.error.clone()
    }

    fn start(&mut self, log: &Arc<Log>, store: EditStore) {
        let period_ms = u64::try_from(self.period.as_millis()).unwrap_or(u64::MAX);
        let since_ms = log.engine().trusted_time_ms().saturating_sub(period_ms);
        log.jobs().set_pause(Job::BackupPruning, 0);
        self.began_at = Instant::now();
        let weak_log = Arc::downgrade(log);
        let thread = std::thread::Builder::new().name("cairnlog-prune".to_owned());
        match thread.spawn(move || prune(&weak_log, &store, since_ms)) {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => self.fail(log, &error.to_string(), RETRY_PAUSE_MAX),
        }
    }

    fn handle(&mut self, log: &Log, outcome: Outcome) {
        match outcome {
            Outcome::Pruned => {
                log.jobs().finish_round(Job::BackupPruning);
                self.error = None;
                self.due = Instant::now() + self.interval();
            }
            Outcome::Unfinished(rest) => self.fail(log, &rest.to_string(), UNFINISHED_PAUSE_MAX),
            // The prune is still due.
            Outcome::Stopped => {}
            Outcome::Failed(error @ (BackupError::Store(_) | BackupError::Busy)) => {
                self.fail(log, &error.to_string(), RETRY_PAUSE_MAX);
            }
            Outcome::Failed(error) => self.fail(log, &error.to_string(), self.interval()),
        }
    }

    fn fail(&mut self, log: &Log, reason: &str, pause: Duration) {
        log.jobs().record_error(Job::BackupPruning, reason);
        log.jobs().finish_round(Job::BackupPruning);
        self.error = Some(format!("new records are copied, but pruning has failed: {reason}"));
        self.due = Instant::now() + pause.min(self.interval());
    }
}

fn may_prune(log: &Log) -> bool {
    log.leads() && !log.context.is_shutting_down() && !log.backup.is_erasing()
}

/// The pruning thread. It does not keep the log open.
fn prune(log: &Weak<Log>, store: &EditStore, since_ms: u64) -> Outcome {
    set_thread_nice(NICE);
    // A failure here must not keep this log's own prune from freeing space.
    let is_first_log = log.upgrade().is_some_and(|log| log.number() == 1);
    let forks_result = if is_first_log { store.delete_forks(since_ms) } else { Ok(()) };

    let mut is_stopped = false;
    let result = prune_before(&*store.of_log, since_ms, &mut |_| {
        record_progress(log, Job::BackupPruning);
        is_stopped = !log.upgrade().is_some_and(|log| may_prune(&log));
        if is_stopped { Err(BackupError::Busy) } else { Ok(()) }
    });
    match result.and_then(|rest| forks_result.map(|()| rest)) {
        Ok(None) => Outcome::Pruned,
        Ok(Some(rest)) => Outcome::Unfinished(rest),
        Err(_) if is_stopped => Outcome::Stopped,
        Err(error) => Outcome::Failed(error),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_prune_is_late_while_it_runs_for_longer_than_the_period() {
        for (period_seconds, late_seconds) in [(1, 61), (3600, 3601)] {
            let mut pruner = Pruner::new(Duration::from_secs(period_seconds));
            let late = pruner.began_at + Duration::from_secs(late_seconds);
            assert!(!pruner.is_late(late));

            let (_running, ended) = channel::<()>();
            pruner.thread = Some(std::thread::spawn(move || {
                ended.recv().unwrap_err();
                Outcome::Pruned
            }));
            assert!(!pruner.is_late(late - Duration::from_secs(1)));
            assert!(pruner.is_late(late));
        }
    }
}
