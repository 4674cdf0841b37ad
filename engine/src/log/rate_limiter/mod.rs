//! [`RateLimiter`] decides how fast the scrub, parity, packing and compaction may read, so that
//! they do not delay appends and replays. `rules` computes the rates, and `priority` chooses the
//! CPU priority of their thread. It may ask `SpaceManager`, `PackingQueue` and `SegmentPool`.
//!
//! The rate is `Config::scrub_bytes_per_second` while the log is idle. While records are appended
//! or replayed, the rate is lower, and grows with the number of segments that wait for the scrub.
//!
//! The jobs have to keep up with appends of any rate. So each appended byte earns *credit*, and
//! while there is a backlog, the thread does not pause for the bytes that the credit covers. Urgent
//! compaction and urgent packing do not pause at all. A rate that the operator has chosen limits
//! all of these, unless appends have to wait for packing.

mod priority;
mod rules;

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use self::rules::{BUSY_DIVISOR, Load, credit_after, read_rate, reads_per_appended_byte};
use super::compaction_control::CompactionControl;
use super::health::Health;
use super::packing_queue::PackingQueue;
use super::parts::BaseParts;
use super::read_state::ReadState;
use super::scrub_lock::ScrubLock;
use super::segment_pool::SegmentPool;
use super::signals::ThreadSignals;
use super::space::SpaceManager;
use super::state::StateLock;
use crate::Config;
use crate::config::DEFAULT_SCRUB_BYTES_PER_SECOND;
use crate::disk::{Aligned, DiskFile};
use crate::format::to_u64;
use crate::jobs::Jobs;
use crate::segment::Segment;
use crate::stats::Counters;
use crate::sync::Arc;
use crate::sync::atomic::{AtomicU64, Ordering};

/// One cycle of the scrub thread, in which each due job gets a step, reads and writes at most about
/// this many segments.
const SEGMENTS_PER_CYCLE: u64 = 16;

/// The size of each read of the scrub.
pub(super) const CHUNK_BYTES: usize = 32 << 10;

/// The size of a read for a job that has fallen behind. With short reads, the latency of the disk
/// would limit the job, and so the appends.
const LONG_CHUNK_BYTES: usize = 512 << 10;
/// The size of a read while appends make large writes. Those take longer than the read that they
/// may wait for, and fewer reads save CPU time.
const MEDIUM_CHUNK_BYTES: usize = 128 << 10;
/// Shorter segments are always read in short chunks.
const LONG_SEGMENT_BYTES_MIN: u64 = 8 << 20;
/// With a backlog of so many segments, a job has fallen behind.
const LONG_BACKLOG: u64 = 4;

/// A pause is split into sleeps of at most this length. Between them, the scrub checks whether
/// another thread is waiting for the scrub lock.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// The error for work that has become pointless, because the log has stopped or changed.
pub(super) fn interrupted() -> io::Error {
    io::ErrorKind::Interrupted.into()
}

/// Limits the rate of one background job.
pub(crate) struct Pace<'a> {
    limiter: &'a RateLimiter,
    /// When the next chunk may be read.
    next_read_at: Cell<Instant>,
    /// [`RateLimiter::activity`] at the previous read.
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
        self.pace.limiter.scrub_lock.report_progress();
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
        let limiter = self.pace.limiter;
        !limiter.threads.is_stopping()
            && !limiter.must_hand_over()
            && limiter.reads.segments().has(self.segment)
            && !limiter.state.lock().writer.is_poisoned()
    }
}

impl Pace<'_> {
    /// Counts bytes that were read or written, and pauses after each chunk.
    ///
    /// # Errors
    /// `Interrupted` if the log is stopping.
    pub(crate) fn report(&self, bytes: u64) -> io::Result<()> {
        if self.count(bytes) && self.limiter.threads.is_stopping() {
            Err(interrupted())
        } else {
            Ok(())
        }
    }

    /// Returns whether the bytes have completed a chunk, which is followed by a pause.
    fn count(&self, bytes: u64) -> bool {
        self.limiter.scrub_lock.report_progress();
        self.unpaced_bytes.set(self.unpaced_bytes.get() + bytes);
        let is_complete = self.unpaced_bytes.get() >= to_u64(CHUNK_BYTES);
        if is_complete {
            self.pause(self.unpaced_bytes.take());
        }
        is_complete
    }

    /// Counts bytes that were read, and waits until the rate allows the next read.
    fn pause(&self, read_bytes: u64) {
        self.limiter.counters.lock().scrubbed_bytes += read_bytes;
        if !self.limiter.has_threads || self.limiter.config.scrub_bytes_per_second == 0 {
            return;
        }
        if self.limiter.pool.is_segment_held() {
            return;
        }
        // The reduced rate can round down to 0, and is used as a divisor.
        let duration_at =
            |rate: u64| Duration::from_micros(read_bytes.saturating_mul(1_000_000) / rate.max(1));
        let bytes_per_second = self.update_rate(self.limiter.activity());
        let now = Instant::now();
        // The next read is never due in the past, so that idle time does not allow a burst.
        let next_read_at = if self.hurries(read_bytes) {
            let Some(rate_max) = self.limiter.chosen_rate() else { return };
            // The time of the read counts too, so that the rate is reached.
            now.max(self.next_read_at.get() + duration_at(rate_max))
        } else {
            now.max(self.next_read_at.get()) + duration_at(bytes_per_second)
        };
        self.next_read_at.set(next_read_at);
        self.wait_until_due();
    }

    /// Whether to skip the usual pause for these bytes: packing or compaction is urgent, or credit
    /// covers them, which is then spent. All jobs share one thread, so each hurries if any has to.
    fn hurries(&self, read_bytes: u64) -> bool {
        if self.limiter.packing.is_urgent() {
            return true;
        }
        let compaction = self.limiter.compaction.due_job();
        if compaction.as_ref().is_some_and(|job| job.is_urgent()) {
            return true;
        }
        let reads = reads_per_appended_byte(self.limiter.backlog(), compaction.is_some());
        read_bytes.checked_div(reads).is_some_and(|bytes| self.spend_credit(bytes))
    }

    /// Spends the credit of so many appended bytes. Returns false if less is left.
    fn spend_credit(&self, bytes: u64) -> bool {
        let appended_bytes = self.limiter.counters.lock().batch_bytes;
        let spent = &self.limiter.spent_credit_bytes;
        let spent_bytes = credit_after(appended_bytes, spent.load(Ordering::Relaxed), bytes);
        spent_bytes.inspect(|bytes| spent.store(*bytes, Ordering::Relaxed)).is_some()
    }

    /// The bytes per second that the scrub may read now. Stores `activity` for the next call.
    fn update_rate(&self, activity: u64) -> u64 {
        let limiter = self.limiter;
        let load = Load {
            is_busy: self.last_activity.replace(activity) != activity,
            is_disk_full: limiter.space.is_full(),
            is_packing_chosen: limiter.config.pack,
            packing_backlog: limiter.packing.backlog(),
            other_backlog: limiter.reads.segments().unprotected_count()
                + limiter.compaction.backlog().segments,
        };
        read_rate(limiter.config.scrub_bytes_per_second, load)
    }

    /// Waits until the next read is due, the log stops, a repair or truncation needs the lock, or a
    /// new segment waits for packing.
    fn wait_until_due(&self) {
        while !self.limiter.threads.is_stopping()
            && !self.limiter.scrub_lock.has_waiter()
            && !self.limiter.pool.is_segment_held()
            && let Some(remaining) = self.next_read_at.get().checked_duration_since(Instant::now())
            && !remaining.is_zero()
        {
            self.limiter.threads.stopping.wait_timeout(remaining.min(WAIT_MAX));
            // Threads that wait for the scrub lock must not mistake this pause for a hung disk.
            self.limiter.scrub_lock.report_progress();
        }
    }
}

/// Paces the background jobs of one log.
pub(crate) struct RateLimiter {
    /// The appended bytes whose credit is used or has lapsed.
    spent_credit_bytes: AtomicU64,
    /// Rises while a reader of streams replays records from the disk.
    replayed_stretches: AtomicU64,

    config: Arc<Config>,
    has_threads: bool,
    state: Arc<StateLock>,
    health: Arc<Health>,
    reads: Arc<ReadState>,
    counters: Arc<Counters>,
    jobs: Arc<Jobs>,
    compaction: Arc<CompactionControl>,
    threads: Arc<ThreadSignals>,
    scrub_lock: Arc<ScrubLock>,
    space: Arc<SpaceManager>,
    packing: Arc<PackingQueue>,
    pool: Arc<SegmentPool>,
}

impl RateLimiter {
    pub(super) fn new(
        parts: &BaseParts,
        space: &Arc<SpaceManager>,
        packing: &Arc<PackingQueue>,
        pool: &Arc<SegmentPool>,
    ) -> RateLimiter {
        RateLimiter {
            spent_credit_bytes: AtomicU64::new(0),
            replayed_stretches: AtomicU64::new(0),
            config: Arc::clone(&parts.config),
            has_threads: parts.has_threads,
            state: Arc::clone(&parts.state),
            health: Arc::clone(&parts.health),
            reads: Arc::clone(&parts.reads),
            counters: Arc::clone(&parts.counters),
            jobs: Arc::clone(&parts.jobs),
            compaction: Arc::clone(&parts.compaction),
            threads: Arc::clone(&parts.threads),
            scrub_lock: Arc::clone(&parts.scrub_lock),
            space: Arc::clone(space),
            packing: Arc::clone(packing),
            pool: Arc::clone(pool),
        }
    }

    /// Wraps the file of a segment, so that reading it keeps to the rate.
    pub(super) fn paced<'a>(
        &'a self,
        segment: &'a Arc<Segment>,
        file: &'a dyn DiskFile,
    ) -> PacedFile<'a> {
        PacedFile { pace: self.pace(), segment, file }
    }

    /// A new rate limit for a job that reports its own reads and writes.
    pub(crate) fn pace(&self) -> Pace<'_> {
        Pace {
            limiter: self,
            next_read_at: Cell::new(Instant::now()),
            last_activity: Cell::new(self.activity()),
            unpaced_bytes: Cell::new(0),
        }
    }

    /// The rate of the scrub, if it was not left at its default.
    pub(super) fn chosen_rate(&self) -> Option<u64> {
        let rate = self.config.scrub_bytes_per_second;
        (self.config.is_scrub_rate_chosen || rate != DEFAULT_SCRUB_BYTES_PER_SECOND).then_some(rate)
    }

    /// The number of segments that wait for parity or for packing, whichever is greater.
    fn backlog(&self) -> u64 {
        self.reads.segments().unprotected_count().max(self.packing.backlog())
    }

    /// The size of each read for the parity of this segment.
    pub(super) fn chunk_bytes_for(&self, segment: &Segment) -> usize {
        if segment.header.segment_bytes < LONG_SEGMENT_BYTES_MIN {
            CHUNK_BYTES
        } else if self.backlog() >= LONG_BACKLOG {
            LONG_CHUNK_BYTES
        } else if self.state.lock().writer.load_bytes() >= CHUNK_BYTES {
            MEDIUM_CHUNK_BYTES
        } else {
            CHUNK_BYTES
        }
    }

    /// A number that rises while records are appended or replayed.
    fn activity(&self) -> u64 {
        self.counters.lock().batches + self.replayed_stretches.load(Ordering::Relaxed)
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

    /// How long a cycle may take at the lowest rate of the scrub.
    pub(crate) fn scrub_cycle_ms_max(&self) -> u64 {
        let bytes = self.config.segment_bytes * SEGMENTS_PER_CYCLE;
        // Without a rate, there are no pauses.
        (bytes * BUSY_DIVISOR * 1000).checked_div(self.config.scrub_bytes_per_second).unwrap_or(0)
    }

    /// Records that a reader of streams has replayed records from the disk.
    pub(crate) fn record_replay(&self) {
        self.replayed_stretches.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::log::compaction_control::CompactionJob;
    use crate::{Config, Log};

    #[derive(Debug)]
    struct DueJob {
        is_urgent: bool,
    }

    impl CompactionJob for DueJob {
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

    fn start(log: &Log, job: DueJob) -> Arc<dyn CompactionJob> {
        let job: Arc<dyn CompactionJob> = Arc::new(job);
        log.shared.compaction.set_job(Arc::downgrade(&job));
        job
    }

    #[test]
    fn compaction_hurries_as_far_as_appends_or_urgency_demand() {
        let log = open(|_| ());
        log.append(&[7; 10_000]).unwrap();
        let pace = log.shared.rate_limiter.pace();
        assert!(!pace.hurries(12), "no job has work");
        let _job = start(&log, DueJob { is_urgent: false });
        assert!(pace.hurries(120_000));
        assert!(!pace.hurries(120_000));
        log.append(&[7; 10_000]).unwrap();
        assert!(pace.hurries(120_000));
        let _job = start(&log, DueJob { is_urgent: true });
        assert!(pace.hurries(1 << 30));
    }

    #[test]
    fn a_backlog_of_parity_spends_the_credit() {
        let log = open(|config| config.scrub_bytes_per_second = 0);
        while log.stats().segments < 6 {
            log.append(&[7; 4000]).unwrap();
        }
        log.shared.seal_now().unwrap();
        let pace = log.shared.rate_limiter.pace();
        assert!(pace.hurries(10 << 20));
        assert!(!pace.hurries(10 << 20));
        assert!(log.shared.rate_limiter.needs_normal_priority());
    }

    #[test]
    fn a_backlog_of_parity_is_read_in_long_chunks() {
        let log = open(|config| {
            *config = Config::with_segment_bytes(LONG_SEGMENT_BYTES_MIN);
            config.scrub_bytes_per_second = 0;
        });
        while log.stats().segments <= LONG_BACKLOG {
            log.append(&vec![7; 900_000]).unwrap();
        }
        log.shared.seal_now().unwrap();
        let first = log.shared.reads.segments().first().unwrap();
        assert_eq!(log.shared.rate_limiter.chunk_bytes_for(&first), LONG_CHUNK_BYTES);

        log.shared.scrubber.scrub_segment(&first);
        assert!(first.has_parity());
        assert_eq!(log.shared.rate_limiter.chunk_bytes_for(&first), MEDIUM_CHUNK_BYTES);
        for _ in 0..100 {
            log.append(b"a short record").unwrap();
        }
        assert_eq!(log.shared.rate_limiter.chunk_bytes_for(&first), CHUNK_BYTES);
        // This compares short chunks with the parity of long ones.
        log.shared.scrubber.scrub_segment(&first);
        assert_eq!((log.stats().units_damaged, log.stats().segments_protected), (0, 1));
    }

    #[test]
    fn the_scrub_gives_way_to_a_replay() {
        let log = open(|_| ());
        let pace = log.shared.rate_limiter.pace();
        assert_eq!(pace.update_rate(log.shared.rate_limiter.activity()), 64 << 20);
        log.shared.rate_limiter.record_replay();
        assert_eq!(pace.update_rate(log.shared.rate_limiter.activity()), 2 << 20);
    }

    #[test]
    fn only_a_chosen_rate_limits_compaction() {
        let rate = |log: Log| log.shared.rate_limiter.chosen_rate();
        assert_eq!(rate(open(|_| ())), None);
        assert_eq!(rate(open(|config| config.scrub_bytes_per_second = 5)), Some(5));
        assert_eq!(rate(open(|config| config.is_scrub_rate_chosen = true)), Some(64 << 20));
    }
}
