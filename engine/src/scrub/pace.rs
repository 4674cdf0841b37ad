//! Limits the rate at which the scrub reads, so that it does not delay appends and replays.
//!
//! The rate is `Config::scrub_bytes_per_second` while the log is idle. While records are appended
//! or replayed, the rate is lower, and grows with the number of segments that wait for the scrub.
//!
//! Compaction has to keep up with appends of any rate. So each appended byte earns *credit*, and
//! while compaction has work, the thread does not pause for the bytes that the credit covers.
//! Urgent compaction and urgent packing do not pause at all. A rate that the operator has chosen
//! limits all of these, unless appends have to wait for packing.

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use super::CHUNK_BYTES;
use super::replacing::interrupted;
use crate::config::DEFAULT_SCRUB_BYTES_PER_SECOND;
use crate::disk::{Aligned, DiskFile};
use crate::format::to_u64;
use crate::log::shared::LogShared;
use crate::segment::Segment;
use crate::sync::Arc;
use crate::sync::atomic::Ordering;

/// While records are appended, the scrub runs at its rate divided by this number. An append may
/// have to wait while the scrub reads and checks one chunk. The rate must be low enough that fewer
/// than 1 in 100 appends wait, or the p99 latency rises.
pub(super) const BUSY_DIVISOR: u64 = 32;

/// If this many segments wait for parity or packing, the scrub runs at its full rate even while
/// records are appended. With half as many, it runs at half its rate. This lets the scrub keep up
/// with any append load.
const BACKLOG_SEGMENTS: u64 = 256;

/// Packing that nobody has asked for counts with at most this many segments, so that it does not
/// slow appends down.
const DEFAULT_PACKING_BACKLOG_MAX: u64 = 16;

/// An appended byte is read up to seven times until it is compacted. The rest reduces a backlog.
const CREDIT_PER_APPENDED_BYTE: u64 = 12;
/// More credit lapses, so that a quiet day is not followed by a long burst.
const CREDIT_BYTES_MAX: u64 = 512 << 20;

/// A pause is split into sleeps of at most this length. Between them, the scrub checks whether
/// another thread is waiting for the turn.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// Limits the rate of one background job.
pub(crate) struct Pace<'a> {
    shared: &'a LogShared,
    /// When the next chunk may be read.
    next_read_at: Cell<Instant>,
    /// [`LogShared::activity`] at the previous read.
    last_activity: Cell<u64>,
    /// The bytes that were reported since the last pause.
    unpaced_bytes: Cell<u64>,
}

/// A file that is read in small chunks at a limited rate, so that other requests do not have to
/// wait for a long read.
pub(super) struct PacedFile<'a> {
    pace: Pace<'a>,
    segment: &'a Arc<Segment>,
    file: &'a dyn DiskFile,
}

impl PacedFile<'_> {
    /// Reads the next chunk, and pads it with zeros at the end of the file. Then waits as long as
    /// the rate limit requires.
    pub(super) fn read(&self, chunk: &mut Aligned, offset: u64) -> io::Result<()> {
        let filled = self.file.read_direct_at(chunk, offset)?;
        self.pace.shared.report_scrub_progress();
        chunk[filled..].fill(0);
        self.pace.pause(to_u64(filled));
        Ok(())
    }

    /// Like [`Pace::report`], and also fails once the log has dropped the segment.
    pub(super) fn report(&self, bytes: u64) -> io::Result<()> {
        let has_paused = self.pace.count(bytes);
        if has_paused && !self.should_continue() { Err(interrupted()) } else { Ok(()) }
    }

    /// Returns false if the log is stopping, has failed, or has dropped the segment, whose file may
    /// already be overwritten, or if another thread has to take over. Call this after each read,
    /// before using the bytes.
    pub(super) fn should_continue(&self) -> bool {
        let shared = self.pace.shared;
        !shared.threads.is_stopping()
            && !shared.must_hand_over()
            && shared.reads.segments().has(self.segment)
            && !shared.state.lock().writer.is_poisoned()
    }
}

impl Pace<'_> {
    /// Counts bytes that were read or written, and pauses after each chunk.
    ///
    /// # Errors
    /// `Interrupted` if the log is stopping.
    pub(crate) fn report(&self, bytes: u64) -> io::Result<()> {
        if self.count(bytes) && self.shared.threads.is_stopping() {
            Err(interrupted())
        } else {
            Ok(())
        }
    }

    /// Returns whether the bytes have completed a chunk, which is followed by a pause.
    fn count(&self, bytes: u64) -> bool {
        self.shared.report_scrub_progress();
        self.unpaced_bytes.set(self.unpaced_bytes.get() + bytes);
        let is_complete = self.unpaced_bytes.get() >= to_u64(CHUNK_BYTES);
        if is_complete {
            self.pause(self.unpaced_bytes.take());
        }
        is_complete
    }

    /// Counts bytes that were read, and waits until the rate allows the next read.
    fn pause(&self, read_bytes: u64) {
        self.shared.counters.lock().scrubbed_bytes += read_bytes;
        if !self.shared.has_threads || self.shared.config.scrub_bytes_per_second == 0 {
            return;
        }
        if self.shared.is_segment_held() {
            return;
        }
        // The reduced rate can round down to 0, and is used as a divisor.
        let duration_at =
            |rate: u64| Duration::from_micros(read_bytes.saturating_mul(1_000_000) / rate.max(1));
        let bytes_per_second = self.update_rate(self.shared.activity());
        let now = Instant::now();
        // The next read is never due in the past, so that idle time does not allow a burst.
        let next_read_at = if self.hurries(read_bytes) {
            let Some(rate_max) = self.chosen_rate() else { return };
            // The time of the read counts too, so that the rate is reached.
            now.max(self.next_read_at.get() + duration_at(rate_max))
        } else {
            now.max(self.next_read_at.get()) + duration_at(bytes_per_second)
        };
        self.next_read_at.set(next_read_at);
        self.wait_until_due();
    }

    /// The rate of the scrub, if it was not left at its default.
    fn chosen_rate(&self) -> Option<u64> {
        let config = &self.shared.config;
        let rate = config.scrub_bytes_per_second;
        (config.is_scrub_rate_chosen || rate != DEFAULT_SCRUB_BYTES_PER_SECOND).then_some(rate)
    }

    /// Whether packing or compaction cannot afford the usual pause for these bytes. That also holds
    /// for the other jobs of their thread, which they wait for.
    fn hurries(&self, read_bytes: u64) -> bool {
        if self.shared.is_packing_urgent() {
            return true;
        }
        self.shared.due_job().is_some_and(|job| job.is_urgent() || self.spend_credit(read_bytes))
    }

    /// Returns false if the credit does not cover these bytes.
    fn spend_credit(&self, bytes: u64) -> bool {
        let appended_bytes = self.shared.counters.lock().batch_bytes;
        let earned_bytes = appended_bytes.saturating_mul(CREDIT_PER_APPENDED_BYTE);
        let lapsed_bytes = earned_bytes.saturating_sub(CREDIT_BYTES_MAX);
        let spent = &self.shared.scrub.spent_credit_bytes;
        let spent_bytes = spent.load(Ordering::Relaxed).max(lapsed_bytes).saturating_add(bytes);
        let is_covered = spent_bytes <= earned_bytes;
        if is_covered {
            spent.store(spent_bytes, Ordering::Relaxed);
        }
        is_covered
    }

    /// The bytes per second that the scrub may read now. Stores `activity` for the next call.
    fn update_rate(&self, activity: u64) -> u64 {
        let full_rate = self.shared.config.scrub_bytes_per_second;
        let is_busy = self.last_activity.replace(activity) != activity;
        let mut waiting_for_packing = self.shared.scrub.waiting.load(Ordering::Relaxed);
        if !self.shared.config.pack {
            waiting_for_packing = waiting_for_packing.min(DEFAULT_PACKING_BACKLOG_MAX);
        }
        let waiting_for_compaction = self.shared.scrub.compaction_backlog.lock().segments;
        let backlog = self.shared.reads.segments().unprotected_count()
            + waiting_for_packing
            + waiting_for_compaction;
        // On a full disk, packing frees space, so it should not be slowed down.
        if !is_busy || self.shared.lacks_space.load(Ordering::Acquire) {
            return full_rate;
        }
        // The rate is proportional to the backlog, from `full_rate / BUSY_DIVISOR` up to
        // `full_rate`.
        let backlog = backlog.clamp(BACKLOG_SEGMENTS / BUSY_DIVISOR, BACKLOG_SEGMENTS);
        full_rate / BACKLOG_SEGMENTS * backlog
    }

    /// Waits until the next read is due, the log stops, a repair or truncation needs the turn, or a
    /// new segment waits for packing.
    fn wait_until_due(&self) {
        while !self.shared.threads.is_stopping()
            && self.shared.scrub.wanted.load(Ordering::SeqCst) == 0
            && !self.shared.is_segment_held()
            && let Some(remaining) = self.next_read_at.get().checked_duration_since(Instant::now())
            && !remaining.is_zero()
        {
            self.shared.threads.stopping.wait_timeout(remaining.min(WAIT_MAX));
            // Threads that wait for the turn must not mistake this pause for a hung disk.
            self.shared.report_scrub_progress();
        }
    }
}

impl LogShared {
    pub(super) fn paced<'a>(
        &'a self,
        segment: &'a Arc<Segment>,
        file: &'a dyn DiskFile,
    ) -> PacedFile<'a> {
        PacedFile { pace: self.pace(), segment, file }
    }

    pub(crate) fn pace(&self) -> Pace<'_> {
        Pace {
            shared: self,
            next_read_at: Cell::new(Instant::now()),
            last_activity: Cell::new(self.activity()),
            unpaced_bytes: Cell::new(0),
        }
    }

    /// A number that rises while records are appended or replayed.
    fn activity(&self) -> u64 {
        self.counters.lock().batches + self.scrub.replayed_stretches.load(Ordering::Relaxed)
    }

    /// Sleeps for the time that reading `read_bytes` takes at the scrub's rate.
    pub(crate) fn pace_scrub(
        &self,
        segment: &Arc<Segment>,
        file: &Arc<dyn DiskFile>,
        read_bytes: u64,
    ) {
        self.paced(segment, &**file).pace.pause(read_bytes);
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::log::scrub_state::ScrubJob;
    use crate::{Config, Log};

    #[derive(Debug)]
    struct DueJob {
        is_urgent: bool,
    }

    impl ScrubJob for DueJob {
        fn is_due(&self) -> bool {
            true
        }

        fn is_urgent(&self) -> bool {
            self.is_urgent
        }

        fn run_step(&self) -> bool {
            false
        }
    }

    fn open(change: impl FnOnce(&mut Config)) -> Log {
        let mut config = Config::with_segment_bytes(256 << 10);
        change(&mut config);
        Log::open_on(Arc::new(SimDisk::new(1)), config).expect("the disk is new").0
    }

    fn start(log: &Log, job: DueJob) -> Arc<dyn ScrubJob> {
        let job: Arc<dyn ScrubJob> = Arc::new(job);
        *log.shared.scrub.job.lock() = Some(Arc::downgrade(&job));
        job
    }

    #[test]
    fn compaction_hurries_as_far_as_appends_or_urgency_demand() {
        let log = open(|_| ());
        log.append(&[7; 10_000]).unwrap();
        let pace = log.shared.pace();
        assert!(!pace.hurries(1), "compaction has no work");
        let _job = start(&log, DueJob { is_urgent: false });
        assert!(pace.hurries(120_000));
        assert!(!pace.hurries(120_000));
        log.append(&[7; 10_000]).unwrap();
        assert!(pace.hurries(120_000));
        let _job = start(&log, DueJob { is_urgent: true });
        assert!(pace.hurries(1 << 30));
    }

    #[test]
    fn the_scrub_gives_way_to_a_replay() {
        let log = open(|_| ());
        let pace = log.shared.pace();
        assert_eq!(pace.update_rate(log.shared.activity()), 64 << 20);
        log.shared.scrub.replayed_stretches.fetch_add(1, Ordering::Relaxed);
        assert_eq!(pace.update_rate(log.shared.activity()), 2 << 20);
    }

    #[test]
    fn only_a_chosen_rate_limits_compaction() {
        let rate = |log: Log| log.shared.pace().chosen_rate();
        assert_eq!(rate(open(|_| ())), None);
        assert_eq!(rate(open(|config| config.scrub_bytes_per_second = 5)), Some(5));
        assert_eq!(rate(open(|config| config.is_scrub_rate_chosen = true)), Some(64 << 20));
    }

    #[test]
    fn packing_by_default_stays_slow_while_records_are_appended() {
        let rate = |log: Log| {
            log.shared.scrub.waiting.store(1000, Ordering::Relaxed);
            log.shared.pace().update_rate(u64::MAX)
        };
        assert_eq!(rate(open(|config| config.pack = true)), 64 << 20);
        assert_eq!(rate(open(|config| config.packs_by_default = true)), 4 << 20);
    }
}
