//! Reads a segment again that the disk could not read, because such a failure may pass. Otherwise
//! the segment would count as corrupt until the next round, and could not be compacted.
//!
//! Bounds: the pause between two attempts doubles, up to an hour.

use super::Scrubber;
use crate::Fault;
use crate::jobs::Job;
use crate::segment::Segment;
use crate::sync::Arc;

const PAUSE_MS_MIN: u64 = 5000;
const PAUSE_MS_MAX: u64 = 3_600_000;

/// When the unreadable segments are read next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rereading {
    /// On the clock of `Disk::elapsed_ms`.
    due_ms: u64,
    pause_ms: u64,
}

impl Scrubber {
    /// Schedules the first attempt, after a segment was found unreadable.
    pub(super) fn schedule_rereading(&self) {
        let due_ms = self.disk.elapsed_ms() + PAUSE_MS_MIN;
        *self.rereading.lock() = Some(Rereading { due_ms, pause_ms: PAUSE_MS_MIN });
    }

    pub(in crate::log) fn is_rereading_due(&self) -> bool {
        let rereading = *self.rereading.lock();
        rereading.is_some_and(|next| self.disk.elapsed_ms() >= next.due_ms)
            && !self.jobs.is_paused(Job::Scrub)
    }

    pub(in crate::log) fn reread_if_due(&self) {
        if !self.is_rereading_due() {
            return;
        }
        for segment in self.unreadable_segments().iter().filter(|segment| segment.is_sealed()) {
            self.scrub_segment(segment);
        }
        let mut rereading = self.rereading.lock();
        let pause_ms = rereading.map_or(PAUSE_MS_MIN, |last| PAUSE_MS_MAX.min(2 * last.pause_ms));
        let next = Rereading { due_ms: self.disk.elapsed_ms() + pause_ms, pause_ms };
        *rereading = (!self.unreadable_segments().is_empty()).then_some(next);
    }

    fn unreadable_segments(&self) -> Vec<Arc<Segment>> {
        let mut damage = self.damage.all();
        damage.retain(|corruption| corruption.fault == Fault::Unreadable);
        damage
            .iter()
            .filter_map(|corruption| self.reads.segments().get(corruption.segment))
            .collect()
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::format::file_name;
    use crate::log::job_control::JobControl;
    use crate::{Config, Log};

    #[test]
    fn a_failure_that_passes_does_not_stay_as_damage() {
        let disk = SimDisk::new(1);
        let mut config = Config::with_segment_bytes(256 << 10);
        config.parity = false;
        let (log, _) = Log::open_with_threads_on(Arc::new(disk.clone()), config).unwrap();
        while log.stats().segments < 3 {
            log.append(&[7; 4000]).unwrap();
        }
        let control = JobControl::of(&log);
        control.wait_idle();
        disk.make_unreadable_for(&file_name(1), 8192..65_536, 600_000);
        log.scrub().unwrap();
        disk.pass_ms(PAUSE_MS_MIN);
        control.wait_idle();
        assert_eq!(log.damage().len(), 1);

        disk.pass_ms(600_000);
        control.wait_idle();
        assert_eq!(log.damage(), []);
    }
}
