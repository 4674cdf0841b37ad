//! The scrub thread, which exists only while it has work.
//!
//! The maintenance thread starts it when a segment has to be protected, packed or compacted, or
//! when a round is due. Between two rounds, an idle log therefore has no scrub thread.
//!
//! The thread works in *cycles*. In each, every job that is due gets a bounded step, so none
//! starves.
//!
//! Threads: at most one scrub thread for each log. `log::owner` joins it.

use std::cell::Cell;
use std::collections::VecDeque;

use super::RETRY_PAUSE;
use super::pace::BUSY_DIVISOR;
use crate::disk::priority::set_thread_nice;
use crate::format::to_u64;
use crate::jobs::Job;
use crate::log::scrub_state::ScrubJob;
use crate::log::shared::LogShared;
use crate::segment::Segment;
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, has_ended, thread};

/// The lowest priority, so that the scrub does not delay other threads. A log with compaction, or
/// one that packs a short disk, keeps the normal one: on a busy machine, the thread would get too
/// little time to free the disk. So does a log whose jobs a test awaits.
const NICE: i32 = 19;
/// The interval between checks for missing segment files, and between estimates of what packing
/// saves. Listing the 32,768 files of a log of 1 TiB takes about 20 ms.
const LIST_INTERVAL_MS: u64 = 10_000;
/// In a long log, the interval is this long for each segment, so listing takes a constant share of
/// the time.
const LIST_INTERVAL_MS_PER_SEGMENT: u64 = 4;
/// One cycle protects this many segments, or one while compaction has work or packing is urgent.
/// The scrub and packing get one each.
const PROTECTED_PER_CYCLE: usize = 8;
/// While packing is urgent, a cycle begins with this many segments of it.
const URGENTLY_PACKED_PER_CYCLE: usize = 4;
/// The steps of compaction in one cycle. A segment takes three: the check, the survey and the
/// rewrite.
const JOB_STEPS_PER_CYCLE: usize = 3;
/// The same while compaction is urgent, or behind.
const HURRIED_JOB_STEPS_PER_CYCLE: usize = 12;
/// One cycle reads and writes at most about this many segments.
const SEGMENTS_PER_CYCLE: usize = 2 * PROTECTED_PER_CYCLE;

thread_local! {
    /// Whether this is a scrub thread that has lowered its priority.
    static HAS_LOWEST_PRIORITY: Cell<bool> = const { Cell::new(false) };
}

impl LogShared {
    /// How long a cycle may take at the lowest rate of the scrub.
    pub(crate) fn scrub_cycle_ms_max(&self) -> u64 {
        let bytes = self.config.segment_bytes * to_u64(SEGMENTS_PER_CYCLE);
        // Without a rate, there are no pauses.
        (bytes * BUSY_DIVISOR * 1000).checked_div(self.config.scrub_bytes_per_second).unwrap_or(0)
    }

    /// Checks for missing files if that is due, and starts the scrub thread if it has work. The
    /// maintenance thread calls this after each of its rounds.
    pub(crate) fn supervise_scrub(self: &Arc<Self>) {
        let now_ms = self.disk.elapsed_ms();
        if self.is_scrubbing() && now_ms >= self.scrub.next_listing_ms.load(Ordering::Relaxed) {
            let scaled_ms = LIST_INTERVAL_MS_PER_SEGMENT * to_u64(self.reads.segments().len());
            let interval_ms = LIST_INTERVAL_MS.max(scaled_ms);
            self.scrub.next_listing_ms.store(now_ms + interval_ms, Ordering::Relaxed);
            self.detect_missing_files();
            let is_estimate_due = self.segment_to_estimate().is_some();
            self.scrub.is_estimate_due.store(is_estimate_due, Ordering::Relaxed);
        }

        self.update_pressure();

        if self.is_scrub_thread_running() || !self.can_scrub_continue() {
            return;
        }
        if self.has_scrub_work() {
            self.start_scrub_thread();
        } else if self.is_scrubbing() {
            self.finish_parity_round();
            self.report_packing();
        }
    }

    pub(super) fn is_scrub_thread_running(&self) -> bool {
        self.scrub.thread.lock().as_ref().is_some_and(|thread| !has_ended(thread))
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
    pub(super) fn is_scrubbing(&self) -> bool {
        self.config.scrub_bytes_per_second > 0
    }

    /// False once the log is stopping or has failed, or another thread has to take over.
    pub(super) fn can_scrub_continue(&self) -> bool {
        !self.threads.is_stopping() && self.health.check().is_ok() && !self.must_hand_over()
    }

    /// A full replica may compact before it has the record that turns compaction on.
    fn needs_normal_priority(&self) -> bool {
        self.compaction.is_on()
            || self.is_space_short()
            || self.due_job().is_some()
            || self.jobs.are_awaited()
    }

    /// Whether the calling thread has to abandon its segment. On a busy machine, finishing it at
    /// the lowest priority would keep compaction or packing waiting for minutes.
    pub(super) fn must_hand_over(&self) -> bool {
        HAS_LOWEST_PRIORITY.get() && self.needs_normal_priority()
    }

    pub(super) fn due_job(&self) -> Option<Arc<dyn ScrubJob>> {
        let job = self.scrub.job.lock().as_ref()?.upgrade()?;
        (job.is_due() && !self.jobs.is_paused(Job::Compaction)).then_some(job)
    }

    /// Runs a step of the job, if one is due. Returns whether it has done anything.
    pub(super) fn run_job_step(&self) -> bool {
        self.due_job().is_some_and(|job| job.run_step())
    }

    /// Gives the job its share of a cycle. Returns whether it has done anything.
    fn run_job_steps(&self) -> bool {
        let Some(job) = self.due_job() else { return false };
        let is_behind = self.scrub.compaction_backlog.lock().is_behind;
        let steps_max = if is_behind || job.is_urgent() {
            HURRIED_JOB_STEPS_PER_CYCLE
        } else {
            JOB_STEPS_PER_CYCLE
        };
        let mut steps = 0;
        while steps < steps_max && self.can_scrub_continue() && job.run_step() {
            steps += 1;
            if self.is_segment_held() {
                break;
            }
        }
        steps > 0
    }

    pub(super) fn has_scrub_work(&self) -> bool {
        self.due_job().is_some() || (self.is_scrubbing() && self.has_segment_work())
    }

    fn has_segment_work(&self) -> bool {
        self.scrub.is_estimate_due.load(Ordering::Relaxed)
            || self.is_scrub_round_due()
            || self.is_checkpoint_scrub_due()
            || self.reads.segments().unprotected().iter().any(|segment| self.can_protect(segment))
            || self.next_segment_to_pack().is_some()
    }

    /// Protects the next segments. `unprotected` has the rest of the current round, so a segment
    /// that fails is retried only after all others.
    fn advance_parity_round(&self, unprotected: &mut VecDeque<Arc<Segment>>) {
        self.jobs.set_pause(Job::Parity, self.scrub_cycle_ms_max());
        if unprotected.is_empty() {
            unprotected.extend(self.reads.segments().unprotected());
            unprotected.retain(|segment| self.can_protect(segment));
        }
        let mut protected_count = 0;
        while self.can_scrub_continue()
            && let Some(segment) = unprotected.pop_front()
        {
            if !self.can_protect(&segment) || self.is_left_to_compaction(&segment) {
                continue;
            }
            self.scrub_segment_for(Job::Parity, &segment);
            protected_count += 1;
            let must_yield = self.is_packing_urgent() || self.due_job().is_some();
            if protected_count == PROTECTED_PER_CYCLE || must_yield {
                break;
            }
        }
        if unprotected.is_empty() {
            self.finish_parity_round();
        }
    }

    fn finish_parity_round(&self) {
        if self.lacks_space.load(Ordering::Acquire) {
            self.jobs.record_wait(Job::Parity);
        } else {
            self.jobs.finish_round(Job::Parity);
        }
    }

    /// Packs the next segments while that is urgent. Returns whether it has done anything.
    fn pack_urgently(&self) -> bool {
        let mut count = 0;
        while self.can_scrub_continue()
            && self.update_pressure()
            && count < URGENTLY_PACKED_PER_CYCLE
            && self.pack_next_segment()
        {
            count += 1;
        }
        count > 0
    }

    /// Gives parity, the scrub and packing one step each. Returns whether more work may be ready.
    fn do_segment_work(&self, unprotected: &mut VecDeque<Arc<Segment>>) -> bool {
        let has_packed_urgently = self.pack_urgently();
        if self.is_checkpoint_scrub_due() {
            self.scrub_checkpoints();
        }
        self.advance_parity_round(unprotected);
        if self.scrub.is_estimate_due.swap(false, Ordering::Relaxed) {
            // After an error, the previous estimate stays.
            let _ = self.estimate_packing();
        }
        let has_scrubbed = self.advance_scrub_round();
        // Packing that nobody has asked for yields to parity and to compaction.
        let packing_yields = !self.config.pack
            && (!unprotected.is_empty() || self.due_job().is_some())
            && self.reads.segments().plain_compacted().is_empty();
        let has_packed = !packing_yields && self.pack_next_segment();
        self.report_packing();
        has_scrubbed || has_packed || has_packed_urgently || !unprotected.is_empty()
    }

    /// The scrub thread. Runs until no work is left, its priority has to change, or the log stops.
    fn run_scrub_thread(&self) {
        let _guard = self.health.poison_on_panic();
        let has_normal_priority = self.needs_normal_priority();
        HAS_LOWEST_PRIORITY.set(!has_normal_priority);
        if !has_normal_priority {
            set_thread_nice(NICE);
        }
        let mut unprotected = VecDeque::new();
        // Only a privileged thread can raise its priority again, so a new one takes over.
        while self.can_scrub_continue() && has_normal_priority == self.needs_normal_priority() {
            let has_more = self.is_scrubbing() && self.do_segment_work(&mut unprotected);
            if self.must_hand_over() || self.run_job_steps() || has_more {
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

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::{Config, Log};

    #[test]
    fn the_lowest_priority_abandons_its_segment_for_compaction() {
        let mut config = Config::with_segment_bytes(256 << 10);
        config.scrub_bytes_per_second = 0;
        let (log, _) = Log::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
        while log.stats().segments < 4 {
            log.append(&[7; 4000]).unwrap();
        }
        let segment = log.shared.reads.segments().first().unwrap();
        log.shared.compaction.is_on.store(true, Ordering::Release);
        for has_lowest_priority in [true, false] {
            HAS_LOWEST_PRIORITY.set(has_lowest_priority);
            log.shared.scrub_segment(&segment);
            assert_eq!(segment.has_parity(), !has_lowest_priority);
        }
    }
}
