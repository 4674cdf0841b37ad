//! Limits the rate at which the scrub reads, so that it does not delay appends.
//!
//! The rate is `Config::scrub_bytes_per_second` while the log is idle. While records are appended,
//! the rate is lower, and grows with the number of segments that wait for the scrub.

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use super::CHUNK_BYTES;
use super::replacing::interrupted;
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

/// A pause is split into sleeps of at most this length. Between them, the scrub checks whether
/// another thread is waiting for the turn.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// Limits the rate of one background job.
pub(crate) struct Pace<'a> {
    shared: &'a LogShared,
    /// When the next chunk may be read.
    next_read_at: Cell<Instant>,
    /// The log's batch count at the previous read. If the count has grown, records are being
    /// appended.
    last_batch_count: Cell<u64>,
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
    /// already be overwritten. Call this after each read, before using the bytes.
    pub(super) fn should_continue(&self) -> bool {
        let shared = self.pace.shared;
        !shared.threads.is_stopping()
            && shared.segments.has(self.segment)
            && !shared.lock_state().writer.is_poisoned()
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
        let batches = {
            let mut counters = self.shared.counters.lock();
            counters.scrubbed_bytes += read_bytes;
            counters.batches
        };
        if !self.shared.has_threads || self.shared.config.scrub_bytes_per_second == 0 {
            return;
        }
        // The reduced rate can round down to 0, and is used as a divisor.
        let bytes_per_second = self.update_rate(batches).max(1);
        let duration =
            Duration::from_micros(read_bytes.saturating_mul(1_000_000) / bytes_per_second);
        // Start from the current time at the earliest, so that idle time does not allow a burst.
        self.next_read_at.set(self.next_read_at.get().max(Instant::now()) + duration);
        self.wait_until_due();
    }

    /// Returns the bytes per second that the scrub may read now. `batches` is the log's current
    /// batch count, which is stored so that the next call can detect appends.
    fn update_rate(&self, batches: u64) -> u64 {
        let full_rate = self.shared.config.scrub_bytes_per_second;
        let is_appending = self.last_batch_count.replace(batches) != batches;
        let waiting_for_packing = self.shared.scrub.waiting.load(Ordering::Relaxed);
        let backlog = self.shared.segments.unprotected_count()
            + waiting_for_packing
            + self.shared.scrub.compaction_backlog.load(Ordering::Relaxed);
        // On a full disk, packing frees space, so it should not be slowed down.
        if !is_appending || self.shared.lacks_space.load(Ordering::Acquire) {
            return full_rate;
        }
        // The rate is proportional to the backlog, from `full_rate / BUSY_DIVISOR` up to
        // `full_rate`.
        let backlog = backlog.clamp(BACKLOG_SEGMENTS / BUSY_DIVISOR, BACKLOG_SEGMENTS);
        full_rate / BACKLOG_SEGMENTS * backlog
    }

    /// Waits until the next read is due, the log stops, or a repair or truncation needs the turn.
    fn wait_until_due(&self) {
        while !self.shared.threads.is_stopping()
            && self.shared.scrub.wanted.load(Ordering::SeqCst) == 0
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
            last_batch_count: Cell::new(self.counters.lock().batches),
            unpaced_bytes: Cell::new(0),
        }
    }

    /// Sets the number of segments that wait for compaction. Someone waits for an erasure, so that
    /// runs at half of the full rate at least.
    pub(crate) fn set_compaction_backlog(&self, segments: u64, is_erasure: bool) {
        let backlog = if is_erasure { segments.max(BACKLOG_SEGMENTS / 2) } else { segments };
        self.scrub.compaction_backlog.store(backlog, Ordering::Relaxed);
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
