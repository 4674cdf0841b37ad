//! Starts and stops the three workers of a log with threads: the commit thread (`commit_thread`),
//! the rounds of maintenance, and the watchdog that checks for a stalled disk (`health::stall`).
//!
//! A worker has a thread of its own only while it is busy. Otherwise it is polled: a thread that
//! many logs share runs one short step of its work (see `worker`).
//!
//! Maintenance is woken by each durable write, and polled every second: records expire, files may
//! be removed, and space may be freed on a full disk. The check for a stall has only polls.
//!
//! A replica keeps its threads, because the next message of its cluster must not wait for one.
//!
//! Threads: any.

use std::time::Duration;

use super::scheduler::Scheduler;
use super::shared::LogShared;
use super::worker::{Assignment, Host, Worker};
use crate::IoFailure;
use crate::sync::{Arc, Instant};

/// The thread of a worker exits after this time without work.
const LINGER: Duration = Duration::from_secs(1);
/// Pause between two rounds while appends continue. The pause ends early when the writer starts a
/// new segment, or needs more zeros written ahead of it (`Config::prewrites_segments`).
const ROUND_PAUSE: Duration = Duration::from_millis(10);
/// Longest pause between two rounds while nothing is appended.
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How often a close that waits for a worker checks the stall deadline.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(1);

impl LogShared {
    /// Hands the workers to a scheduler, and starts the first round of maintenance.
    pub(super) fn start_workers(self: &Arc<Self>) -> Result<(), IoFailure> {
        let scheduler = Scheduler::join(self.process)
            .map_err(|error| IoFailure::new("start", "a thread", error))?;
        let assignment = |thread_name, work: fn(&Arc<LogShared>, Host)| {
            let log = Arc::downgrade(self);
            let work = move |host| {
                let Some(log) = log.upgrade() else { return };
                let _guard = log.health.poison_on_panic();
                work(&log, host);
            };
            let scheduler = Arc::clone(&scheduler);
            Assignment { thread_name, uses_disk: true, work: Box::new(work), scheduler }
        };
        let [commit, maintenance, watchdog] = self.workers();
        commit.assign(assignment("cairnlog-commit", |log, host| log.serve_commits(host)));
        maintenance.assign(assignment("cairnlog-background", LogShared::serve_maintenance));
        let watching = assignment("cairnlog-watch", |log, _| log.health.check_stall());
        watchdog.assign(Assignment { uses_disk: false, ..watching });

        *self.threads.linger.lock() = (!self.config.is_replica).then_some(LINGER);
        if let Some(interval_ms) = self.config.flush_interval_ms {
            self.threads.buffered.turn_on(commit, Duration::from_millis(interval_ms.into()));
        }
        if let Some(interval) = self.health.watch_interval() {
            scheduler.poll_periodically(watchdog, interval);
        }
        scheduler.poll_periodically(maintenance, self.idle_pause());
        *self.threads.scheduler.lock() = Some(scheduler);

        maintenance.wake();
        if self.config.is_replica {
            commit.wake();
        }
        Ok(())
    }

    /// Waits until the workers of a stopping log have ended, unless the disk stalls. `requested_ms`
    /// is when they were asked to stop.
    pub(super) fn stop_workers(&self, requested_ms: u64) -> Result<(), IoFailure> {
        let Some(scheduler) = self.threads.scheduler.lock().take() else { return Ok(()) };
        let workers = self.workers();
        // After a full disk, the syncs of the close may have left records behind.
        if self.state.lock().writer.has_pending() {
            self.commit_waker.worker.wake();
        }
        for worker in workers {
            worker.interrupt();
        }
        let stopped =
            workers.into_iter().try_for_each(|worker| self.stop_worker(worker, requested_ms));
        scheduler.leave(&workers);
        stopped
    }

    fn stop_worker(&self, worker: &Worker, requested_ms: u64) -> Result<(), IoFailure> {
        let timeout = self.health.stall_check_interval().map(|_| STOP_CHECK_INTERVAL);
        while !worker.stop_within(timeout) {
            if timeout.is_some() {
                self.check_wait_for_thread(requested_ms)?;
            }
        }
        Ok(())
    }

    /// The commit thread, maintenance and the watchdog, in the order in which they are stopped.
    pub(super) fn workers(&self) -> [&Arc<Worker>; 3] {
        [&self.commit_waker.worker, &self.threads.background, &self.threads.watchdog]
    }

    fn idle_pause(&self) -> Duration {
        self.health.watch_interval().unwrap_or(IDLE_PAUSE_MAX).min(IDLE_PAUSE_MAX)
    }

    /// The work of the maintenance worker: a loop on its own thread, or one round on a shared one.
    fn serve_maintenance(self: &Arc<Self>, host: Host) {
        if self.threads.is_stopping() {
            return;
        }
        if host == Host::OwnThread {
            self.run_maintenance_thread();
        } else if self.run_background_round() {
            self.threads.background.wake_after(ROUND_PAUSE);
        } else {
            self.release_if_idle();
        }
    }

    /// The maintenance thread. Runs until the log stops, or has not needed it for a while.
    fn run_maintenance_thread(self: &Arc<Self>) {
        self.space.measure_if_outdated();
        let mut woken_at = Instant::now();
        let mut has_lingered = false;
        while !self.threads.is_stopping() {
            if self.run_background_round() {
                self.threads.round_due.wait_and_clear(ROUND_PAUSE);
                continue;
            }
            self.release_if_idle();
            if has_lingered {
                return;
            }

            let linger = self.threads.linger.lock().unwrap_or(Duration::MAX);
            if self.threads.background.wait(self.idle_pause().min(linger)) {
                woken_at = Instant::now();
            }
            has_lingered = woken_at.elapsed() >= linger;
        }
        // The log stops. Clear a pending wake-up, so that no new thread is started for it.
        self.threads.background.take();
    }

    /// Runs one round. Returns true if another one has to follow soon.
    fn run_background_round(self: &Arc<Self>) -> bool {
        let needs_another_round = self.run_maintenance();
        self.background_jobs.supervise_scrub();
        self.warn_about_jobs();
        needs_another_round
    }
}
