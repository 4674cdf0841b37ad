//! Limits the rate at which the scrub reads, so that it does not delay appends.
//!
//! The rate is `Config::scrub_bytes_per_second` while the log is idle. While records are appended,
//! the rate is lower, and grows with the number of segments that wait for the scrub.

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use crate::disk::{Aligned, DiskFile};
use crate::format::to_u64;
use crate::log::shared::LogShared;
use crate::segment::Segment;
use crate::sync::Arc;
use crate::sync::atomic::Ordering;

/// While records are appended, the scrub runs at its rate divided by this number. An append may
/// have to wait until a piece is read and checked. If 1 in 100 does, p99 shows it.
const BUSY_DIVISOR: u64 = 32;

/// With so many segments that wait for parity or for being packed, the scrub runs at its full rate,
/// and with half of them at half of it. So it keeps up with the load.
const BACKLOG_SEGMENTS: u64 = 256;

/// Longest part of a pause, after which the scrub looks whether others wait for its turn.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// A file that is read in small pieces at a limited rate, so that other requests do not wait behind
/// a long read.
pub(super) struct PacedFile<'a> {
    shared: &'a LogShared,
    segment: &'a Arc<Segment>,
    file: &'a dyn DiskFile,
    /// When the next piece may be read.
    due: Cell<Instant>,
    /// The log's number of batches at the last piece. If it grows, records are being appended.
    batches: Cell<u64>,
}

impl PacedFile<'_> {
    /// Reads the next piece, followed by zeros at the end of the file.
    pub(super) fn read(&self, piece: &mut Aligned, offset: u64) -> io::Result<()> {
        let filled = self.file.read_direct_at(piece, offset)?;
        self.shared.note_scrub();
        piece[filled..].fill(0);
        self.pause(to_u64(filled));
        Ok(())
    }

    /// Counts the bytes, and waits as long as reading them may take.
    pub(super) fn pause(&self, read: u64) {
        let batches = {
            let mut counters = self.shared.counters.lock();
            counters.scrubbed_bytes += read;
            counters.batches
        };
        let rate = self.shared.config.scrub_bytes_per_second;
        if !self.shared.has_threads || rate == 0 {
            return;
        }
        let is_busy = self.batches.replace(batches) != batches;
        let waiting = self.shared.scrub.waiting.load(Ordering::Relaxed);
        let behind = self.shared.segments.unprotected_count() + waiting;
        let part = behind.clamp(BACKLOG_SEGMENTS / BUSY_DIVISOR, BACKLOG_SEGMENTS);
        let is_free = !is_busy || self.shared.lacks_space.load(Ordering::Acquire);
        let rate = if is_free { rate } else { rate / BACKLOG_SEGMENTS * part };
        let takes = Duration::from_micros(read.saturating_mul(1_000_000) / rate.max(1));
        self.due.set(self.due.get().max(Instant::now()) + takes);
        // Nothing waits for the disk meanwhile. A repair or a truncation that waits for the turn
        // ends the pause.
        while !self.shared.threads.is_stopping()
            && self.shared.scrub.wanted.load(Ordering::SeqCst) == 0
            && let Some(rest) = self.due.get().checked_duration_since(Instant::now())
            && !rest.is_zero()
        {
            self.shared.threads.stopping.wait_timeout(rest.min(PAUSE_MAX));
            self.shared.note_scrub();
        }
    }

    /// False if the log stops or has failed, or if it dropped the segment, whose file may be
    /// overwritten by now. Call this after each read, before using the bytes.
    pub(super) fn should_continue(&self) -> bool {
        !self.shared.threads.is_stopping()
            && self.shared.segments.has(self.segment)
            && self.shared.lock_state().writer.poison.is_none()
    }
}

impl LogShared {
    pub(super) fn paced<'a>(
        &'a self,
        segment: &'a Arc<Segment>,
        file: &'a dyn DiskFile,
    ) -> PacedFile<'a> {
        let batches = Cell::new(self.counters.lock().batches);
        PacedFile { shared: self, segment, file, due: Cell::new(Instant::now()), batches }
    }

    /// Waits as long as the scrub may take to read this many bytes.
    pub(crate) fn pace_scrub(&self, segment: &Arc<Segment>, file: &Arc<dyn DiskFile>, read: u64) {
        self.paced(segment, &**file).pause(read);
    }
}
