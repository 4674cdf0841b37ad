//! Gives packing priority when space runs short, so that a log needs no more space than its packed
//! segments, however fast it is written or copied from another replica.
//!
//! From [`Level::Low`] on, new segments are *held*: their files are created only after older
//! segments were packed, so appends wait instead of filling the disk.
//!
//! Invariants
//!  PRESSURE-1. No new segment takes the last free space while another one can be packed. Test:
//!      `appends_wait_for_packing_on_a_small_disk`.
//!  PRESSURE-2. A hold ends when nothing can be packed, or when the scrub makes no progress. Tests:
//!      `only_a_segment_that_can_be_packed_holds_the_next_one`, `a_hold_ends_without_progress`.
//!
//! Threads: any. Only the scrub thread packs, so a log without threads holds no segment.

use std::time::Duration;

use super::SegmentPool;
use crate::log::space::Level;
use crate::sync::atomic::Ordering;

/// With low headroom, a new segment waits for this many others. So a long backlog shrinks, but does
/// not stop appends until it is gone.
const PACKED_PER_NEW_SEGMENT: u64 = 2;
/// A hold ends if the scrub has made no progress for this long.
const SILENCE_MS_MAX: u64 = 5000;
/// How often a thread that needs a held segment asks again.
const HOLD_PAUSE: Duration = Duration::from_millis(5);

/// What packing could do before the next segment is created.
#[derive(Clone, Copy, Debug)]
struct Packing {
    /// A segment can be packed now.
    is_urgent: bool,
    /// A segment can be packed as soon as another one is sealed.
    is_sealing_due: bool,
    /// The number of segments that were packed since the last new one.
    packed_count: u64,
}

/// Whether a new segment has to wait for packing.
fn must_wait(level: Level, packing: Packing) -> bool {
    match level {
        Level::Ample | Level::Short => false,
        Level::Low | Level::NearlyFull => {
            packing.is_urgent && packing.packed_count < PACKED_PER_NEW_SEGMENT
        }
        Level::Critical | Level::Full => packing.is_urgent || packing.is_sealing_due,
    }
}

impl SegmentPool {
    /// Whether the file of a new segment has to wait for packing. Begins or ends the hold.
    pub(super) fn holds_new_segment(&self) -> bool {
        self.has_threads && self.continues_hold()
    }

    fn continues_hold(&self) -> bool {
        let must_pack_first = self.must_pack_first();
        let mut held_since_ms = self.held_since_ms.lock();
        if !must_pack_first {
            *held_since_ms = None;
            return false;
        }
        let now_ms = self.disk.running_ms();
        let start_ms = *held_since_ms.get_or_insert(now_ms);
        let progress_ms = start_ms.max(self.scrub_lock.progress_ms());
        now_ms.saturating_sub(progress_ms) < SILENCE_MS_MAX
    }

    fn must_pack_first(&self) -> bool {
        let is_packing_urgent = self.packing.update_pressure();
        // A truncation pauses appends, and only writes again what the log had before.
        if !self.packing.is_space_short() || self.state.lock().is_paused_by_any_thread() {
            return false;
        }
        // Not `Level::Full`, which only the segment that waits here can end.
        let level = self.space.last_measurement().level;
        let packed_count = self.packed_since_new_segment.load(Ordering::Relaxed);
        must_wait(
            level,
            Packing {
                is_urgent: is_packing_urgent,
                is_sealing_due: self.is_sealing_due(),
                packed_count,
            },
        )
    }

    /// Whether a segment is about to be sealed, which lets the one before it be packed.
    fn is_sealing_due(&self) -> bool {
        let Some(last) = self.reads.segments().last() else { return false };
        let state = self.state.lock();
        // A follower may have queued several segments. A leader's queue may wait for the caller.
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
        self.held_since_ms.lock().is_some()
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
        *self.held_since_ms.lock() = None;
        self.packed_since_new_segment.store(0, Ordering::Relaxed);
    }

    /// Records that a segment no longer waits for packing.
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
    fn the_level_decides_how_long_a_segment_waits() {
        let due = Packing { is_urgent: true, is_sealing_due: false, packed_count: 0 };
        let after_two = Packing { packed_count: 2, ..due };
        let sealing = Packing { is_urgent: false, is_sealing_due: true, ..due };
        for (level, packing, expected) in [
            (Level::Short, due, false),
            (Level::Low, due, true),
            (Level::NearlyFull, after_two, false),
            (Level::NearlyFull, sealing, false),
            (Level::Critical, after_two, true),
            (Level::Critical, sealing, true),
            (Level::Critical, Packing { is_urgent: false, ..due }, false),
        ] {
            assert_eq!(must_wait(level, packing), expected, "{level:?} {packing:?}");
        }
    }

    #[test]
    fn packing_is_urgent_before_a_segment_is_held() {
        let disk = SimDisk::new(1);
        let log = log_with_backlog(&disk);
        for (free_segments, is_urgent, is_held) in
            [(9, false, false), (7, true, false), (3, true, true)]
        {
            disk.set_free_bytes(Some(free_segments * SEGMENT_BYTES));
            assert_eq!(log.shared.pool.must_pack_first(), is_held, "{free_segments}");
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
            assert!(log.shared.pool.must_pack_first());
            assert!(log.shared.compressor.pack_next_segment());
        }
        disk.set_free_bytes(Some(SEGMENT_BYTES / 2));
        assert!(!log.shared.pool.must_pack_first());
    }

    /// PRESSURE-2.
    #[test]
    fn a_hold_ends_without_progress() {
        let disk = SimDisk::new(1);
        let log = log_with_backlog(&disk);
        disk.set_free_bytes(Some(SEGMENT_BYTES));
        assert!(log.shared.pool.continues_hold());
        disk.pass_ms(SILENCE_MS_MAX);
        assert!(!log.shared.pool.continues_hold());
        log.shared.scrub_lock.report_progress();
        assert!(log.shared.pool.continues_hold());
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
