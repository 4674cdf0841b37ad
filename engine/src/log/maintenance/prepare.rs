//! Prepares the file of the next segment: reuses a spare file, or fills a new one with zeros.
//!
//! Terms
//!  - A *spare* is the file of a dropped segment, kept for reuse as a new segment.
//!  - The *reserve* is a preallocated file whose space is used when the disk is full.
//!  - A *packed* segment is a compressed one.
//!
//! Invariants
//!  PREPARE-1. A segment file is renamed to its final name only after all its bytes are written and
//!      synced. The writer gets the segment after the directory is synced.
//!  PREPARE-2. A file is recycled only if no reader has it open, in this process or another.

use std::io;
use std::time::Duration;

use super::{Maintenance, ZERO_PIECE_BYTES};
use crate::IoFailure;
use crate::directory::file_names::spare_name;
use crate::directory::files::NewFile;
use crate::disk::{Access, Aligned, DiskFile};
use crate::format::{file_name, pieces, to_u64, to_usize};
use crate::log::shared::LogShared;
use crate::segment::fork;
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, Instant};
use crate::wal::steps::PreparedSegment;

/// While records are appended, each write of zeros is followed by a pause of this multiple of its
/// duration.
/// Zeroing then uses a quarter of the disk's time, and appends do not wait for a whole segment.
const ZERO_PAUSE_FACTOR: u32 = 3;
/// The longest of those pauses. It is short because other changes wait for `maintenance` meanwhile.
const ZERO_PAUSE_MAX: Duration = Duration::from_millis(4);
/// The maximum size of a header block. It equals the minimum segment size, so it fits in any
/// segment.
const HEADER_BLOCK_MAX: usize = 64 << 10;
/// A log with at most this many segments has nothing to pack.
const NEW_LOG_SEGMENTS_MAX: usize = 2;

impl LogShared {
    /// Prepares the next segment if there is none.
    /// After an error nothing is lost: a half-written segment is a temporary file.
    pub(crate) fn prepare_segment(&self) -> Result<(), IoFailure> {
        self.prepare_segment_with_length(self.config.segment_bytes)
    }

    /// Like `prepare_segment`, with a given length. A follower uses the length of its leader's
    /// segment.
    pub(crate) fn prepare_segment_with_length(&self, bytes: u64) -> Result<(), IoFailure> {
        let is_prepared = || {
            // While the writing thread waits here, only maintenance uses the disk. Count the
            // progress of maintenance as progress of the append path, so that the wait is not
            // mistaken for a stalled disk.
            let maintenance_response_ms = self.watch.maintenance_response_ms.load(Ordering::SeqCst);
            self.watch.append_response_ms.fetch_max(maintenance_response_ms, Ordering::SeqCst);
            self.lock_state().writer.has_next_segment(bytes)
        };
        let guard = self.lock_or_cancel(
            &self.maintenance,
            &self.watch.maintenance_response_ms,
            is_prepared,
        )?;
        // `None` means that another thread prepared the segment while this one waited for the lock.
        let Some(mut maintenance) = guard else { return Ok(()) };

        self.check_health()?;
        if self.threads.is_stopping() {
            // The log is closed, so another process may own the directory by now.
            let error = io::Error::other("the log is closed");
            return Err(IoFailure::new("prepare", "a segment", error));
        }
        self.reset_maintenance_stall_timer();
        self.prepare(&mut maintenance, bytes)
    }

    /// Prepares the next segment if the writer has none. Long maintenance work calls this between
    /// its steps, so that appends wait for at most one step. Errors are ignored here: the next
    /// append that needs the segment retries, and reports the error. A prepared segment of another
    /// length is kept: it is meant for the data of another replica.
    pub(in crate::log) fn prepare_segment_if_missing(&self, maintenance: &mut Maintenance) {
        if !self.lock_state().writer.has_prepared_segment() {
            let _ = self.prepare(maintenance, self.config.segment_bytes);
        }
    }

    /// Gives the writer a next segment of `bytes` bytes. Replaces a prepared segment of another
    /// length.
    fn prepare(&self, maintenance: &mut Maintenance, bytes: u64) -> Result<(), IoFailure> {
        let number = {
            let mut state = self.lock_state();
            if state.writer.has_next_segment(bytes) {
                return Ok(());
            }
            if state.writer.has_next_segment(self.config.segment_bytes) {
                // The file stays usable until a file of another length replaces it.
                maintenance.prepared = Some(state.writer.next_segment_number());
            }
            state.writer.discard_prepared();
            state.writer.next_segment_number()
        };

        let made = self
            .make_segment(maintenance, number, bytes)
            .map_err(|error| IoFailure::new("prepare", &file_name(number), error));
        self.lacks_space.store(made.as_ref().is_err_and(IoFailure::is_full), Ordering::Release);
        let file = made?;

        let mut state = self.lock_state();
        if state.writer.next_segment_number() == number && !state.writer.has_prepared_segment() {
            state.writer.handle_prepared(PreparedSegment { number, file, bytes });
        } else {
            // While the lock was released, a full disk made the writer roll back, so it does not
            // need this segment yet. Remember the file for later.
            maintenance.prepared = (bytes == self.config.segment_bytes).then_some(number);
        }
        Ok(())
    }

    /// Whether the reserve was released to make space for packing a segment or writing a
    /// checkpoint. It must not be recreated meanwhile.
    pub(super) fn is_reserve_in_use(&self) -> bool {
        self.disk.elapsed_ms() < self.scrub.reserve_in_use_until_ms.load(Ordering::SeqCst)
    }

    /// Opens, recycles or creates the file of a segment.
    fn make_segment(
        &self,
        maintenance: &mut Maintenance,
        number: u64,
        bytes: u64,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let name = file_name(number);
        // Existing spare and prepared files have the configured length, so they cannot be reused.
        if bytes != self.config.segment_bytes {
            let file = self.create_zeroed(maintenance, &name, bytes)?;
            maintenance.prepared = None;
            return Ok(file);
        }

        let file = if maintenance.prepared.take() == Some(number) {
            self.disk.open(&name, Access::Write)?
        } else if let Some(spare) = maintenance.spares.pop() {
            self.recycle_spare(maintenance, &spare_name(spare), &name)?
        } else {
            self.make_reserve_for_packing()?;
            self.create_zeroed(maintenance, &name, bytes)?
        };

        if std::mem::take(&mut maintenance.self_test_pending) {
            self.reset_stall_timers();
            self.disk.self_test(&*file, bytes)?;
        }
        Ok(file)
    }

    /// Creates the reserve before a new segment can use up its space. On a full disk, packing frees
    /// space, but needs the reserve to do so.
    fn make_reserve_for_packing(&self) -> io::Result<()> {
        let needs_reserve = self.config.pack
            && self.config.fork_reserve_bytes > 0
            && self.segments.len() > NEW_LOG_SEGMENTS_MAX;
        if needs_reserve {
            if self.is_reserve_in_use() {
                // The free space is the released reserve, which a new segment must not consume.
                return Err(io::ErrorKind::StorageFull.into());
            }
            fork::create_reserve_if_missing(&*self.disk, self.config.fork_reserve_bytes)?;
        }
        Ok(())
    }

    /// Renames the file of a dropped segment for reuse. If another process still reads the file, a
    /// new file is created instead. The old header is cleared first, so that a reader that opens
    /// the file now notices the change.
    fn recycle_spare(
        &self,
        maintenance: &mut Maintenance,
        spare: &str,
        name: &str,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.open(spare, Access::Write)?;
        if !file.try_lock_exclusive()? {
            self.disk.remove(spare)?;
            return self.create_zeroed(maintenance, name, self.config.segment_bytes);
        }

        file.write_durable_at(&Aligned::zeroed(HEADER_BLOCK_MAX), 0)?;
        file.unlock()?;
        self.disk.rename(spare, name)?;
        self.sync_directory()?;
        self.counters.lock().segments_recycled += 1;
        Ok(file)
    }

    /// Creates a temporary file, fills it with zeros, syncs it, and renames it to `name`.
    fn create_zeroed(
        &self,
        maintenance: &mut Maintenance,
        name: &str,
        bytes: u64,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let file = NewFile::create(&*self.disk, name, bytes)?;
        let zeros = Aligned::zeroed(to_usize(bytes).min(ZERO_PIECE_BYTES));
        // If prewriting is disabled, the range is empty. Unwritten space also reads as zeros.
        let range = if self.config.prewrites_segments { 0..bytes } else { bytes..bytes };

        for (offset, length) in pieces(range, ZERO_PIECE_BYTES) {
            let start = Instant::now();
            let batches_before = self.counters.lock().batches;
            file.write_at(&zeros[..length], offset)?;
            self.reset_stall_timers();
            // Zeroing a large segment takes many seconds, and the periodic check for deleted files
            // must not wait that long.
            self.check_directory_entries(maintenance).map_err(io::Error::other)?;

            let zeroed = offset + to_u64(length);
            if zeroed < bytes && self.threads.is_stopping() {
                // Abort: the segment is no longer needed, and gigabytes may be left to zero.
                return Err(io::Error::other("the log is closed"));
            }
            let has_appends = self.counters.lock().batches != batches_before;
            if zeroed < bytes && has_appends && !self.is_zeroing_behind(zeroed, bytes) {
                let pause = (start.elapsed() * ZERO_PAUSE_FACTOR).min(ZERO_PAUSE_MAX);
                self.threads.stopping.wait_timeout(pause);
            }
        }

        file.sync()?;
        self.reset_stall_timers();
        let file = file.rename()?;
        self.sync_directory()?;
        self.counters.lock().segments_created += 1;
        Ok(file)
    }

    /// Whether zeroing must continue without pauses, so that the segment is ready in time. The
    /// zeroed fraction of the new segment should stay above twice the filled fraction of the active
    /// one.
    fn is_zeroing_behind(&self, zeroed: u64, bytes: u64) -> bool {
        // Without threads, and before the first segment, an append waits for the new segment.
        if !self.has_threads {
            return true;
        }
        let state = self.lock_state();
        let Some(active) = state.writer.active_segment() else { return true };

        // zeroed / bytes <= 2 * offset / data_end, without divisions.
        u128::from(zeroed) * u128::from(active.data_end)
            <= 2 * u128::from(active.offset) * u128::from(bytes)
    }
}
