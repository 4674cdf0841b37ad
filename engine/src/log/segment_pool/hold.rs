//! Makes the file of a new segment wait for packing when space runs short. So a log needs no more
//! space than its packed segments, however fast it is written or copied from another replica.
//!
//! A segment that waits in this way is *held*. Appends wait with it, instead of filling the disk.
//! `rules` decides when a hold begins and ends. This file measures for it, and does the waiting.
//!
//! Invariants
//!  PRESSURE-1. No new segment takes the last free space while another one can be packed. Test:
//!      `appends_wait_for_packing_on_a_small_disk`.
//!  PRESSURE-2. A hold ends when nothing can be packed, or when the scrub makes no progress. Tests:
//!      `only_a_segment_that_can_be_packed_holds_the_next_one`, `a_hold_ends_without_progress`.
//!
//! Threads: any. Only the scrub thread packs, so a log without threads holds no segment.

mod rules;

pub(super) use rules::{Hold, NextSegment};

use std::time::Duration;

use rules::Pressure;

use super::SegmentPool;
use crate::log::maintenance::Maintenance;
use crate::sync::atomic::Ordering;

/// How often a thread that needs a held segment asks again.
const HOLD_PAUSE: Duration = Duration::from_millis(5);

impl SegmentPool {
    /// Decides whether the next segment may be prepared now. If it needs a new file, this measures
    /// the disk, and begins, continues or ends the hold.
    pub(super) fn decide_next_segment(&self, maintenance: &Maintenance) -> NextSegment {
        let pool = &maintenance.pool;
        let needs_new_file = pool.spares.is_empty() && pool.prepared.is_none();
        if needs_new_file && self.has_threads { self.update_hold() } else { NextSegment::Prepare }
    }

    fn update_hold(&self) -> NextSegment {
        let pressure = self.measure_pressure();
        let mut hold = self.hold.lock();
        if pressure.needs_packing_first() {
            hold.begin_or_continue(self.disk.running_ms(), self.scrub_lock.progress_ms())
        } else {
            hold.end();
            NextSegment::Prepare
        }
    }

    /// Measures the free space, which also tells the packing queue whether it is urgent.
    fn measure_pressure(&self) -> Pressure {
        let is_packing_urgent = self.packing.update_pressure();
        if !self.packing.is_space_short() {
            return Pressure::NONE;
        }
        if self.state.lock().is_paused_by_any_thread() {
            // A truncation has paused the appends. It only writes again what the log had before.
            return Pressure::NONE;
        }
        Pressure {
            // Use the measured level, which is never `Level::Full`. Only a new segment ends that
            // level, so a hold that depended on it would wait for itself.
            level: self.space.last_measurement().level,
            is_packing_urgent,
            packed_count: self.packed_since_new_segment.load(Ordering::Relaxed),
            is_sealing_due: self.is_sealing_due(),
        }
    }

    /// Whether a segment is about to be sealed, which lets the one before it be packed.
    fn is_sealing_due(&self) -> bool {
        let Some(last) = self.reads.segments().last() else { return false };
        let state = self.state.lock();
        // A follower counts the segments whose writes are still queued. A leader counts only the
        // durable ones, because its queued writes may be waiting for the caller.
        let newest_number = if state.writer.leads() {
            last.number()
        } else {
            state.writer.next_segment_number().saturating_sub(1)
        };
        drop(state);
        self.reads.segments().sealed_end() < newest_number
    }

    /// Whether a new segment waits for packing.
    pub(in crate::log) fn is_segment_held(&self) -> bool {
        self.hold.lock().has_begun()
    }

    /// Pauses a thread that needs a held segment. The caller holds no lock.
    pub(super) fn pause_for_packing(&self) {
        // Maintenance seals segments, and starts the scrub thread.
        self.threads.background.wake();
        self.threads.stopping.wait_timeout(HOLD_PAUSE);
        // The disk is not stalled: the hold ends if the scrub gets no response.
        self.health.reset_append_stall_timer();
    }

    /// Records that the writer has its next segment.
    pub(super) fn end_hold(&self) {
        self.hold.lock().end();
        self.packed_since_new_segment.store(0, Ordering::Relaxed);
    }

    /// Records that packing has finished one more segment.
    pub(in crate::log) fn record_packed_segment(&self) {
        self.packed_since_new_segment.fetch_add(1, Ordering::Relaxed);
        if self.packing.is_space_short() {
            // The next segment may fit now.
            self.threads.background.wake();
        }
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::rules::SILENCE_MS_MAX;
    use super::*;
    use crate::directory::file_names::RESERVE_FILE_NAME;
    use crate::disk::sim::SimDisk;
    use crate::sync::Arc;
    use crate::{Config, Log};

    const SEGMENT_BYTES: u64 = 256 << 10;

    /// A log without threads that packs by default, and in which six segments wait for that.
    fn log_with_backlog(disk: &SimDisk) -> Log {
        let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
        config.packs_by_default = true;
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config).expect("the disk is new");
        log.append(b"first").expect("the disk has space");
        // A recent failure on a full disk postpones all packing.
        let failure = std::io::ErrorKind::StorageFull.into();
        log.shared.packing.record_attempt(1, Err(failure));
        while log.stats().segments < 8 {
            log.append(&[7; 16_000]).expect("the disk has space");
        }
        log.shared.seal_now().expect("the disk has space");
        log.shared.packing.record_attempt(1, Ok(()));
        assert_eq!(log.archive().waiting, 6);
        disk.report_space();
        log
    }

    #[test]
    fn packing_is_urgent_before_a_segment_is_held() {
        let disk = SimDisk::new(1);
        let log = log_with_backlog(&disk);
        for (free_segments, is_urgent, is_held) in
            [(9, false, false), (7, true, false), (3, true, true)]
        {
            disk.set_free_bytes(Some(free_segments * SEGMENT_BYTES));
            let pressure = log.shared.pool.measure_pressure();
            assert_eq!(pressure.needs_packing_first(), is_held, "{free_segments}");
            assert_eq!(log.shared.packing.is_urgent(), is_urgent, "{free_segments}");
        }
    }

    /// PRESSURE-2.
    #[test]
    fn only_a_segment_that_can_be_packed_holds_the_next_one() {
        let disk = SimDisk::new(1);
        let log = log_with_backlog(&disk);
        while log.archive().waiting > 0 {
            disk.set_free_bytes(Some(SEGMENT_BYTES / 2));
            assert!(log.shared.pool.measure_pressure().needs_packing_first());
            assert!(log.shared.compressor.pack_next_segment());
        }
        disk.set_free_bytes(Some(SEGMENT_BYTES / 2));
        assert!(!log.shared.pool.measure_pressure().needs_packing_first());
    }

    /// PRESSURE-2.
    #[test]
    fn a_hold_ends_without_progress() {
        let disk = SimDisk::new(1);
        let log = log_with_backlog(&disk);
        disk.set_free_bytes(Some(SEGMENT_BYTES));
        assert_eq!(log.shared.pool.update_hold(), NextSegment::WaitForPacking);
        disk.pass_ms(SILENCE_MS_MAX);
        assert_eq!(log.shared.pool.update_hold(), NextSegment::Prepare);
        log.shared.scrub_lock.report_progress();
        assert_eq!(log.shared.pool.update_hold(), NextSegment::WaitForPacking);
    }

    #[test]
    fn packing_that_found_no_space_is_retried_when_space_is_freed() {
        let disk = SimDisk::new(1);
        let log = log_with_backlog(&disk);
        log.shared.disk.remove(RESERVE_FILE_NAME).unwrap();
        disk.set_free_bytes(Some(0));
        drop(log.shared.space.lock_reserve());
        log.shared.space.maintain_reserve();
        assert!(log.shared.compressor.pack_next_segment());
        assert_eq!((log.archive().packed, log.archive().error), (0, None));
        assert!(!log.shared.packing.update_pressure(), "the next attempt waits");

        disk.set_free_bytes(Some(SEGMENT_BYTES / 2));
        assert!(log.shared.packing.update_pressure());
        assert!(log.shared.compressor.pack_next_segment());
        assert_eq!(log.archive().packed, 1);
    }
}
