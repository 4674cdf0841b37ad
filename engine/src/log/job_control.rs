//! Lets a test decide when the background jobs of a log run, so that it neither sleeps nor races.
//!
//! Threads: any, except those of the log itself.

use std::time::{Duration, Instant};

use super::shared::LogShared;
use crate::Log;
use crate::jobs::Job;
use crate::sync::{Arc, pause};

/// The jobs that the log itself runs. The others belong to its streams, or to a server.
const PAUSABLE_JOBS: [Job; 5] =
    [Job::LogRetention, Job::Parity, Job::Scrub, Job::Packing, Job::Compaction];
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// After this time a test fails instead of hanging.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Controls the retention, parity, scrub, packing and compaction of a log with threads, for tests.
#[derive(Debug)]
pub struct JobControl<'a> {
    log: &'a Log,
}

impl<'a> JobControl<'a> {
    /// The control for the jobs of `log`.
    ///
    /// # Panics
    /// If the log has no threads. Such a log does its work in the calls of its user.
    #[must_use]
    pub fn of(log: &'a Log) -> JobControl<'a> {
        assert!(log.shared.has_threads, "the log has no background threads");
        JobControl { log }
    }

    /// Keeps the job from running, and [waits](JobControl::wait_idle) for the work in progress.
    ///
    /// # Panics
    /// If the log does not run this job itself.
    pub fn pause(&self, job: Job) {
        assert!(PAUSABLE_JOBS.contains(&job), "only {PAUSABLE_JOBS:?} can be paused");
        self.log.shared.jobs.overrides().paused.insert(job);
        self.wait_idle();
    }

    /// Lets a paused job run again.
    ///
    /// # Panics
    /// If the job is not paused.
    pub fn resume(&self, job: Job) {
        let was_paused = self.log.shared.jobs.overrides().paused.remove(&job);
        assert!(was_paused, "{job:?} is not paused");
        self.log.shared.threads.background.wake();
    }

    /// Lets a paused job do all the work that is due, and pauses it again.
    pub fn run_once(&self, job: Job) {
        self.resume(job);
        self.wait_idle();
        self.pause(job);
    }

    /// Waits until maintenance and the jobs that are not paused have done all the work that is due.
    /// They have the normal priority meanwhile, so a busy machine does not starve them. Work that
    /// waits for a timer may still follow: the sync of the watermark, and the check for lost files.
    ///
    /// # Panics
    /// If the log fails or is closed, or still has work after two minutes.
    pub fn wait_idle(&self) {
        let shared = &self.log.shared;
        let started_at = Instant::now();
        shared.jobs.overrides().waiters += 1;
        while !poll_idle(shared) {
            assert!(started_at.elapsed() < IDLE_TIMEOUT, "still busy: {:?}", self.log.jobs());
            pause(POLL_INTERVAL);
        }
        shared.jobs.overrides().waiters -= 1;
    }
}

/// Runs a round of maintenance, and returns whether no work is left.
fn poll_idle(shared: &Arc<LogShared>) -> bool {
    assert!(shared.rate_limiter.can_scrub_continue(), "the log has failed, or is closed");
    // In this order: the thread may have taken its last piece of work, and still be doing it.
    let is_scrub_busy = || {
        shared.background_jobs.has_scrub_work() || shared.background_jobs.is_scrub_thread_running()
    };
    // A round of maintenance must follow the last step of the scrub thread.
    let was_scrub_busy = is_scrub_busy();
    let needs_another_round = shared.run_maintenance();
    if was_scrub_busy || is_scrub_busy() {
        // Only the maintenance thread starts the scrub thread.
        shared.threads.background.wake();
        return false;
    }
    !needs_another_round
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::Config;
    use crate::disk::sim::SimDisk;
    use crate::log::compaction_control::CompactionJob;
    use crate::sync::atomic::{AtomicBool, Ordering};

    /// Stands in for compaction. Its only step continues after it has ceased to be due.
    #[derive(Debug, Default)]
    struct OneStep {
        has_begun: AtomicBool,
        has_ended: AtomicBool,
    }

    impl CompactionJob for OneStep {
        fn is_due(&self) -> bool {
            !self.has_begun.load(Ordering::SeqCst)
        }

        fn is_urgent(&self) -> bool {
            false
        }

        fn run_step(&self) -> bool {
            self.has_begun.store(true, Ordering::SeqCst);
            pause(50 * POLL_INTERVAL);
            self.has_ended.store(true, Ordering::SeqCst);
            false
        }
    }

    #[test]
    fn paused_compaction_runs_on_request_and_to_its_end() {
        let disk = Arc::new(SimDisk::new(1));
        let (log, _) = Log::open_with_threads_on(disk, Config::default()).unwrap();
        let control = JobControl::of(&log);
        control.pause(Job::Compaction);
        let step = Arc::new(OneStep::default());
        let job: Arc<dyn CompactionJob> = step.clone();
        log.shared.compaction.set_job(Arc::downgrade(&job));

        control.wait_idle();
        assert!(!step.has_begun.load(Ordering::SeqCst));
        control.run_once(Job::Compaction);
        assert!(step.has_ended.load(Ordering::SeqCst));
    }
}
