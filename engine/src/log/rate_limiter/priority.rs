//! Chooses the CPU priority of the scrub thread: the lowest, or the normal one.
//!
//! A thread never raises its priority again. If its work becomes urgent, it *hands over*: it exits,
//! and maintenance starts a new thread with the normal priority.

use std::cell::Cell;

use super::{LONG_BACKLOG, RateLimiter};
use crate::disk::priority::set_thread_nice;

/// The lowest priority, so that the scrub does not delay other threads. A log with compaction, or
/// one that packs while space is short, keeps the normal one: on a busy machine, the thread would
/// get too little time to free the disk. So does a log with a long backlog, or whose jobs a test
/// awaits.
const NICE: i32 = 19;

thread_local! {
    /// Whether this is a scrub thread that has lowered its priority.
    static HAS_LOWEST_PRIORITY: Cell<bool> = const { Cell::new(false) };
}

impl RateLimiter {
    /// Gives a new scrub thread its priority. Returns whether that is the normal one.
    pub(in crate::log) fn set_thread_priority(&self) -> bool {
        let has_normal_priority = self.needs_normal_priority();
        HAS_LOWEST_PRIORITY.set(!has_normal_priority);
        if !has_normal_priority {
            set_thread_nice(NICE);
        }
        has_normal_priority
    }

    /// Whether the work is too urgent for the lowest priority. A due step of compaction counts by
    /// itself, because a replica with a full disk may compact before it has the record that turns
    /// compaction on.
    pub(in crate::log) fn needs_normal_priority(&self) -> bool {
        self.compaction.is_on()
            || self.packing.is_space_short()
            || self.compaction.due_job().is_some()
            || self.backlog() >= LONG_BACKLOG
            || self.jobs.are_awaited()
    }

    /// Whether the calling thread has to abandon its segment. On a busy machine, finishing it at
    /// the lowest priority would keep compaction or packing waiting for minutes.
    pub(in crate::log) fn must_hand_over(&self) -> bool {
        HAS_LOWEST_PRIORITY.get() && self.needs_normal_priority()
    }

    /// False once the log is stopping or has failed, or another thread has to take over.
    pub(in crate::log) fn can_scrub_continue(&self) -> bool {
        !self.threads.is_stopping() && self.health.check().is_ok() && !self.must_hand_over()
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::sync::Arc;
    use crate::sync::atomic::Ordering;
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
            log.shared.scrubber.scrub_segment(&segment);
            assert_eq!(segment.has_parity(), !has_lowest_priority);
        }
    }
}
