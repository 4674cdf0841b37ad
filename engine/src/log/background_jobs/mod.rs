//! [`BackgroundJobs`] owns the scrub thread, which exists only while it has work, and shares it
//! among parity, the scrub, packing and compaction. It may call all other owners of the log's jobs;
//! see the code map.
//!
//! The maintenance thread starts it when a segment has to be protected (get its digest and
//! parity), packed or compacted, or when a round of the scrub is due. Between two rounds, an idle
//! log therefore has no scrub thread.
//!
//! The thread works in *cycles*. In each, every job that is due gets a bounded step, so none
//! starves. `shares` decides how large the steps are.
//!
//! Threads: at most one scrub thread for each log. `log::owner` joins it.

mod shares;

use std::collections::VecDeque;

use self::shares::{Needs, shares};
use super::compaction_control::CompactionControl;
use super::compressor::Compressor;
use super::health::Health;
use super::packing_queue::PackingQueue;
use super::parts::{BaseParts, DirectoryLock};
use super::rate_limiter::RateLimiter;
use super::read_state::ReadState;
use super::scrubber::{RETRY_PAUSE, Scrubber};
use super::segment_pool::SegmentPool;
use super::signals::{Signal, ThreadSignals};
use super::space::SpaceManager;
use crate::Config;
use crate::disk::Disk;
use crate::format::to_u64;
use crate::jobs::{Job, Jobs};
use crate::segment::Segment;
use crate::stats::{Backlogs, Counters, JobBacklog};
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::thread::JoinHandle;
use crate::sync::{Arc, Mutex, has_ended, thread};

/// The interval between checks for missing segment files, and between estimates of what packing
/// saves. Listing the 32,768 files of a log of 1 TiB takes about 20 ms.
const LIST_INTERVAL_MS: u64 = 10_000;
/// In a long log, the interval is this long for each segment, so listing takes a constant share of
/// the time.
const LIST_INTERVAL_MS_PER_SEGMENT: u64 = 4;
/// While packing is urgent, a cycle begins with this many segments of it.
const URGENTLY_PACKED_PER_CYCLE: usize = 4;

/// Runs the jobs that work on sealed segments.
pub(crate) struct BackgroundJobs {
    /// The newest scrub thread, which may have ended.
    thread: Mutex<Option<JoinHandle<()>>>,
    /// Wakes the scrub thread from its pause between two attempts.
    signal: Signal,
    /// When to check next for missing segment files, on the clock of `Disk::elapsed_ms`.
    next_listing_ms: AtomicU64,

    disk: Arc<dyn Disk>,
    config: Arc<Config>,
    has_threads: bool,
    health: Arc<Health>,
    reads: Arc<ReadState>,
    counters: Arc<Counters>,
    jobs: Arc<Jobs>,
    compaction: Arc<CompactionControl>,
    threads: Arc<ThreadSignals>,
    space: Arc<SpaceManager>,
    packing: Arc<PackingQueue>,
    pool: Arc<SegmentPool>,
    rate_limiter: Arc<RateLimiter>,
    scrubber: Arc<Scrubber>,
    compressor: Arc<Compressor>,
    /// Keeps the directory locked while a thread hangs on the disk. It is dropped last.
    _directory_lock: Arc<DirectoryLock>,
}

impl BackgroundJobs {
    pub(super) fn new(
        parts: &BaseParts,
        space: &Arc<SpaceManager>,
        packing: &Arc<PackingQueue>,
        pool: &Arc<SegmentPool>,
        rate_limiter: &Arc<RateLimiter>,
        scrubber: &Arc<Scrubber>,
        compressor: &Arc<Compressor>,
    ) -> BackgroundJobs {
        BackgroundJobs {
            thread: Mutex::new(None),
            signal: Signal::default(),
            next_listing_ms: AtomicU64::new(0),
            disk: Arc::clone(&parts.disk),
            config: Arc::clone(&parts.config),
            has_threads: parts.has_threads,
            health: Arc::clone(&parts.health),
            reads: Arc::clone(&parts.reads),
            counters: Arc::clone(&parts.counters),
            jobs: Arc::clone(&parts.jobs),
            compaction: Arc::clone(&parts.compaction),
            threads: Arc::clone(&parts.threads),
            space: Arc::clone(space),
            packing: Arc::clone(packing),
            pool: Arc::clone(pool),
            rate_limiter: Arc::clone(rate_limiter),
            scrubber: Arc::clone(scrubber),
            compressor: Arc::clone(compressor),
            _directory_lock: Arc::clone(&parts.directory_lock),
        }
    }

    /// Checks for missing files if that is due, and starts the scrub thread if it has work. The
    /// maintenance thread calls this after each of its rounds.
    pub(super) fn supervise_scrub(self: &Arc<Self>) {
        let now_ms = self.disk.elapsed_ms();
        if self.config.scrubs() && now_ms >= self.next_listing_ms.load(Ordering::Relaxed) {
            let scaled_ms = LIST_INTERVAL_MS_PER_SEGMENT * to_u64(self.reads.segments().len());
            let interval_ms = LIST_INTERVAL_MS.max(scaled_ms);
            self.next_listing_ms.store(now_ms + interval_ms, Ordering::Relaxed);
            self.scrubber.detect_missing_files();
            self.compressor.schedule_estimate();
        }

        self.packing.update_pressure();

        if self.is_scrub_thread_running() || !self.rate_limiter.can_scrub_continue() {
            return;
        }
        if self.has_scrub_work() {
            self.start_scrub_thread();
        } else if self.config.scrubs() {
            self.finish_parity_round();
            self.compressor.report_packing();
        }
    }

    pub(super) fn is_scrub_thread_running(&self) -> bool {
        self.thread.lock().as_ref().is_some_and(|thread| !has_ended(thread))
    }

    fn start_scrub_thread(self: &Arc<Self>) {
        let jobs = Arc::clone(self);
        let builder = thread::Builder::new().name("cairnlog-scrub".to_owned());
        let mut slot = self.thread.lock();
        match builder.spawn(move || jobs.run_scrub_thread()) {
            Ok(thread) => *slot = Some(thread),
            // The next round of maintenance tries again.
            Err(_) => self.counters.lock().scrub_failures += 1,
        }
    }

    /// Runs a step of compaction, if one is due. Returns whether it has done anything.
    fn run_job_step(&self) -> bool {
        self.compaction.due_job().is_some_and(|job| job.run_step())
    }

    /// Gives compaction its share of a cycle. Returns whether it has done anything.
    fn run_job_steps(&self) -> bool {
        let Some(job) = self.compaction.due_job() else { return false };
        let steps_max = shares(self.needs()).compaction_steps;
        let mut steps = 0;
        while steps < steps_max && self.rate_limiter.can_scrub_continue() && job.run_step() {
            steps += 1;
            // Appends wait until packing has freed space for the next segment, so let it run.
            if self.pool.is_segment_held() {
                break;
            }
        }
        steps > 0
    }

    pub(super) fn has_scrub_work(&self) -> bool {
        self.compaction.due_job().is_some() || (self.config.scrubs() && self.has_segment_work())
    }

    /// Whether any job of the scrub thread other than compaction is due.
    fn has_segment_work(&self) -> bool {
        self.compressor.is_estimate_due()
            || self.scrubber.is_round_due()
            || self.scrubber.is_checkpoint_scrub_due()
            || self.scrubber.is_rereading_due()
            || self
                .reads
                .segments()
                .unprotected_in(0..u64::MAX)
                .any(|segment| self.needs_parity_file(&segment))
            || self.packing.next_segment().is_some()
    }

    /// Whether a segment should get its parity now. Not if it is packed soon, which also adds
    /// parity.
    fn needs_parity_file(&self, segment: &Segment) -> bool {
        self.scrubber.can_protect(segment) && !self.packing.will_pack_soon(segment)
    }

    /// Protects the next segments. `unprotected` has the rest of the current round, so a segment
    /// that fails is retried only after all others.
    fn advance_parity_round(&self, unprotected: &mut VecDeque<Arc<Segment>>) {
        self.jobs.set_pause(Job::Parity, self.rate_limiter.scrub_cycle_ms_max());
        if unprotected.is_empty() {
            // Skip the segments that compaction is about to look at. Each cycle of a long round of
            // compaction gets here, and would otherwise list all of them again.
            for numbers in self.compaction.numbers_beside_backlog(u64::MAX) {
                unprotected.extend(self.reads.segments().unprotected_in(numbers));
            }
            unprotected.retain(|segment| self.needs_parity_file(segment));
        }
        let mut protected_count = 0;
        while self.rate_limiter.can_scrub_continue()
            && let Some(segment) = unprotected.pop_front()
        {
            if !self.needs_parity_file(&segment) || self.compaction.is_about_to_visit(&segment) {
                continue;
            }
            self.scrubber.scrub_segment_for(Job::Parity, &segment);
            protected_count += 1;
            if protected_count >= shares(self.needs()).protected_segments {
                break;
            }
        }
        if unprotected.is_empty() {
            self.finish_parity_round();
        }
    }

    /// Reports the round of parity as complete, or as waiting for free space or for packing.
    fn finish_parity_round(&self) {
        if self.space.is_full() || self.packing.delays_parity() {
            self.jobs.record_wait(Job::Parity);
        } else {
            self.jobs.finish_round(Job::Parity);
        }
    }

    /// Packs the next segments while that is urgent. Returns whether it has done anything.
    fn pack_urgently(&self) -> bool {
        let mut count = 0;
        while self.rate_limiter.can_scrub_continue()
            && self.packing.update_pressure()
            && count < URGENTLY_PACKED_PER_CYCLE
            && self.compressor.pack_next_segment()
        {
            count += 1;
        }
        count > 0
    }

    /// Gives parity, the scrub and packing one step each. Returns whether more work may be ready.
    fn do_segment_work(&self, unprotected: &mut VecDeque<Arc<Segment>>) -> bool {
        let has_packed_urgently = self.pack_urgently();
        if self.scrubber.is_checkpoint_scrub_due() {
            self.scrubber.scrub_checkpoints();
        }
        self.scrubber.reread_if_due();
        self.advance_parity_round(unprotected);
        self.compressor.renew_estimate_if_due();
        let has_scrubbed = self.scrubber.advance_round();
        let needs = Needs { has_unprotected: !unprotected.is_empty(), ..self.needs() };
        let has_packed = shares(needs).packs && self.compressor.pack_next_segment();
        self.compressor.report_packing();
        has_scrubbed || has_packed || has_packed_urgently || !unprotected.is_empty()
    }

    /// The scrub thread. Runs until no work is left, its priority has to change, or the log stops.
    fn run_scrub_thread(&self) {
        let _guard = self.health.poison_on_panic();
        let has_normal_priority = self.rate_limiter.set_thread_priority();
        let mut unprotected = VecDeque::new();
        // Only a privileged thread can raise its priority again, so a new one takes over.
        while self.rate_limiter.can_scrub_continue()
            && has_normal_priority == self.rate_limiter.needs_normal_priority()
        {
            let has_more = self.config.scrubs() && self.do_segment_work(&mut unprotected);
            if self.rate_limiter.must_hand_over() || self.run_job_steps() || has_more {
                continue;
            }
            if !self.has_scrub_work() {
                return;
            }
            // The remaining work is new, or has just failed.
            self.signal.wait_and_clear(RETRY_PAUSE);
        }
    }

    /// Runs one round: scrubs the checkpoints, and every sealed segment.
    pub(super) fn scrub_all(&self) {
        self.scrubber.scrub_checkpoints();
        for segment in self.reads.segments().all() {
            // A round can take days, so newly sealed segments must not wait for its end.
            self.scrubber.protect_sealed_segments();
            if self.has_threads {
                self.compressor.pack_next_segment();
                self.run_job_step();
            }
            if segment.is_sealed() {
                self.scrubber.scrub_segment(&segment);
            }
            if self.threads.is_stopping() {
                return;
            }
        }
        self.counters.lock().scrub_rounds += 1;
        if !self.config.scrubs() {
            // This round was requested, and no other will follow.
            self.jobs.turn_off(Job::Parity);
        }
    }

    /// See `Log::backlogs`.
    pub(super) fn backlogs(&self) -> Backlogs {
        let appended_bytes = self.counters.lock().batch_bytes;
        let segments = self.reads.segments();
        let in_bytes = |waiting: u64, done: u64| JobBacklog {
            waiting_bytes: waiting * self.config.segment_bytes,
            done_bytes: done * self.config.segment_bytes,
        };
        Backlogs {
            appended_bytes,
            parity: in_bytes(segments.unprotected_count(), segments.protections_count()),
            packing: in_bytes(self.packing.due_count(), self.packing.finished_count()),
            compaction: self.compaction.due_job().and(self.compaction.backlog().for_backpressure),
            is_space_short: self.packing.is_space_short(),
            is_rate_chosen: self.rate_limiter.chosen_rate().is_some(),
        }
    }

    /// Ends the pause of the scrub thread between two attempts.
    pub(super) fn wake(&self) {
        self.signal.raise();
    }

    /// The newest scrub thread, so that the closing log can wait for it.
    pub(super) fn take_thread(&self) -> Option<JoinHandle<()>> {
        self.thread.lock().take()
    }

    pub(super) fn is_current_thread(&self) -> bool {
        let current_id = thread::current().id();
        self.thread.lock().iter().any(|thread| thread.thread().id() == current_id)
    }

    /// What the jobs need now. `has_unprotected` is always false here: `do_segment_work` fills it
    /// in.
    fn needs(&self) -> Needs {
        let compaction = self.compaction.due_job();
        Needs {
            is_compaction_due: compaction.is_some(),
            is_compaction_hurried: compaction
                .is_some_and(|job| self.compaction.backlog().is_behind || job.is_urgent()),
            is_packing_urgent: self.packing.is_urgent(),
            is_packing_optional: !self.config.pack
                && self.reads.segments().plain_compacted().is_empty(),
            has_unprotected: false,
        }
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests;
