//! The scrub thread, which exists only while it has work.
//!
//! The maintenance thread starts it when a segment has to be protected, packed or compacted, or
//! when a round is due. Between two rounds, an idle log therefore has no scrub thread.
//!
//! Threads: at most one scrub thread for each log. `log::owner` joins it.

use std::time::{Duration, Instant};

use super::RETRY_PAUSE;
use crate::disk::priority::set_thread_nice;
use crate::log::scrub_state::ScrubJob;
use crate::log::shared::LogShared;
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, has_ended, thread};

/// The lowest priority, so that the scrub does not delay other threads. A log with compaction keeps
/// the normal one: on a busy machine, the thread would get too little time to free the disk.
const NICE: i32 = 19;
/// The interval between checks for missing segment files, and between estimates of what packing
/// saves. Listing the 32,768 files of a log of 1 TiB takes about 20 ms.
const LIST_INTERVAL_MS: u64 = 10_000;

impl LogShared {
    /// Schedules the first round at a random time in the last quarter of the interval, so that logs
    /// which were opened together do not all scrub at once.
    pub(crate) fn schedule_first_scrub_round(&self) {
        let interval = Duration::from_secs(self.config.scrub_interval_seconds);
        let random_byte = u32::from(self.nonce.to_le_bytes()[0]);
        self.schedule_scrub_round(interval - interval / 4 / 256 * random_byte);
    }

    fn schedule_scrub_round(&self, delay: Duration) {
        *self.scrub.next_round_at.lock() = Instant::now().checked_add(delay);
    }

    /// Checks for missing files if that is due, and starts the scrub thread if it has work. The
    /// maintenance thread calls this after each of its rounds.
    pub(crate) fn supervise_scrub(self: &Arc<Self>) {
        let now_ms = self.disk.elapsed_ms();
        if self.is_scrubbing() && now_ms >= self.scrub.next_listing_ms.load(Ordering::Relaxed) {
            self.scrub.next_listing_ms.store(now_ms + LIST_INTERVAL_MS, Ordering::Relaxed);
            self.detect_missing_files();
            let is_estimate_due = self.segment_to_estimate().is_some();
            self.scrub.is_estimate_due.store(is_estimate_due, Ordering::Relaxed);
        }

        let is_running = self.scrub.thread.lock().as_ref().is_some_and(|thread| !has_ended(thread));
        if !is_running && self.has_scrub_work() {
            self.start_scrub_thread();
        }
    }

    fn start_scrub_thread(self: &Arc<Self>) {
        let shared = Arc::clone(self);
        let builder = thread::Builder::new().name("cairnlog-scrub".to_owned());
        let mut slot = self.scrub.thread.lock();
        match builder.spawn(move || shared.run_scrub_thread()) {
            Ok(thread) => *slot = Some(thread),
            // The next round of maintenance tries again.
            Err(_) => self.counters.lock().scrub_failures += 1,
        }
    }

    /// Whether the scrub is turned on. If not, its thread only runs the job.
    fn is_scrubbing(&self) -> bool {
        self.config.scrub_bytes_per_second > 0
    }

    fn due_job(&self) -> Option<Arc<dyn ScrubJob>> {
        let job = self.scrub.job.lock().as_ref()?.upgrade()?;
        job.is_due().then_some(job)
    }

    /// Runs a step of the job, if one is due. Returns whether it has done anything.
    pub(super) fn run_job_step(&self) -> bool {
        self.due_job().is_some_and(|job| job.run_step())
    }

    fn has_scrub_work(&self) -> bool {
        self.due_job().is_some() || (self.is_scrubbing() && self.has_segment_work())
    }

    fn has_segment_work(&self) -> bool {
        self.scrub.is_estimate_due.load(Ordering::Relaxed)
            || self.is_scrub_round_due()
            || self.is_checkpoint_scrub_due()
            || self.segments.unprotected().iter().any(|segment| self.can_protect(segment))
            || self.next_segment_to_pack().is_some()
    }

    fn is_scrub_round_due(&self) -> bool {
        self.scrub.next_round_at.lock().is_some_and(|due_at| Instant::now() >= due_at)
    }

    /// Protects, samples and scrubs what is due, and packs one segment. Returns whether there was
    /// one to pack.
    fn do_segment_work(&self) -> bool {
        if self.is_checkpoint_scrub_due() {
            self.scrub_checkpoints();
        }
        self.protect_sealed_segments();
        if self.scrub.is_estimate_due.swap(false, Ordering::Relaxed) {
            // After an error, the previous estimate stays.
            let _ = self.estimate_packing();
        }
        if self.is_scrub_round_due() {
            self.scrub_all();
            self.schedule_scrub_round(Duration::from_secs(self.config.scrub_interval_seconds));
        }
        self.pack_next_segment()
    }

    /// The scrub thread. Runs until no work is left, compaction is turned on, or the log stops.
    fn run_scrub_thread(&self) {
        let _guard = self.poison_on_panic();
        let compacts = self.is_compaction_on();
        if !compacts {
            set_thread_nice(NICE);
        }
        // Only a privileged thread can raise its priority again, so a new one takes over.
        while !self.threads.is_stopping() && compacts == self.is_compaction_on() {
            let has_packed = self.is_scrubbing() && self.do_segment_work();
            if self.run_job_step() || has_packed {
                continue;
            }
            if !self.has_scrub_work() {
                return;
            }
            // The remaining work is new, or has just failed.
            self.scrub.signal.wait_and_clear(RETRY_PAUSE);
        }
    }
}
