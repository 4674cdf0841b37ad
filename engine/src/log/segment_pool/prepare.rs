//! Prepares the file of the next segment: reuses a spare (the file of a dropped segment), or
//! allocates a new file. If space is short, a new file first waits for packing; see `hold`.
//!
//! Invariants
//!  PREPARE-1. A segment file is renamed to its final name only after its length and its content
//!      are synced. The writer gets the segment after the directory is synced.
//!  PREPARE-2. A file is recycled only if no reader has it open, in this process or another.

use std::io;

use super::hold::NextSegment;
use super::{SegmentPool, Spare, UnusedSegment};
use crate::IoFailure;
use crate::directory::file_names::spare_name;
use crate::directory::files::remove_if_exists;
use crate::disk::{ALIGNMENT, Access, Aligned};
use crate::error::is_full;
use crate::format::{file_name, to_usize};
use crate::log::maintenance::Maintenance;
use crate::log::space::Purpose;
use crate::sync::MutexGuard;
use crate::wal::steps::PreparedSegment;
use crate::wal::writer::Writer;

/// The maximum size of a header block. It equals the minimum segment size, so it fits in any
/// segment.
const HEADER_BLOCK_MAX: usize = 64 << 10;

/// Who chooses the length of the next segment.
#[derive(Clone, Copy, Debug)]
enum Length {
    /// The writer of this log.
    Own,
    /// The leader, which plans a segment of this many bytes, but has not written its header yet.
    Announced(u64),
    /// The leader, which has written the header of a segment of this many bytes.
    OfLeader(u64),
}

impl Length {
    fn bytes(self, writer: &Writer) -> u64 {
        match self {
            Length::Own => writer.next_segment_bytes(),
            Length::Announced(bytes) | Length::OfLeader(bytes) => bytes,
        }
    }

    fn is_prepared(self, writer: &Writer) -> bool {
        writer.has_next_segment(self.bytes(writer))
    }
}

impl SegmentPool {
    /// The next segment of a follower, if its leader has already begun that segment.
    pub(crate) fn awaited_segment(
        &self,
        maintenance: &Maintenance,
        writer: &Writer,
    ) -> Option<UnusedSegment> {
        let segment = maintenance.pool.leader_segment?;
        (segment.number == writer.next_segment_number() && !writer.leads()).then_some(segment)
    }

    /// Forgets the segment that the leader has begun: the next leader may choose another length.
    pub(crate) fn forget_leader(&self, maintenance: &mut Maintenance) {
        maintenance.pool.leader_segment = None;
    }

    /// Prepares the next segment if there is none that suits the writer.
    /// After an error nothing is lost: a half-written segment is a temporary file.
    pub(crate) fn prepare_segment(&self) -> Result<(), IoFailure> {
        self.lock_and_prepare(Length::Own)
    }

    /// Like `prepare_segment`, with a given length. A follower uses the length of its leader's
    /// segment.
    pub(crate) fn prepare_segment_with_length(&self, bytes: u64) -> Result<(), IoFailure> {
        self.lock_and_prepare(Length::OfLeader(bytes))
    }

    /// Prepares the next segment. While it has to wait for packing, releases the lock and retries.
    fn lock_and_prepare(&self, length: Length) -> Result<(), IoFailure> {
        while let Some(mut maintenance) = self.lock_for_preparing(length)? {
            let is_prepared = length.is_prepared(&self.state.lock().writer);
            if is_prepared || self.decide_next_segment(&maintenance) == NextSegment::Prepare {
                return self.prepare(&mut maintenance, length);
            }
            drop(maintenance);
            self.pause_for_packing();
        }
        Ok(())
    }

    /// Locks `maintenance`. `None` if another thread has prepared the segment meanwhile.
    fn lock_for_preparing(
        &self,
        length: Length,
    ) -> Result<Option<MutexGuard<'_, Maintenance>>, IoFailure> {
        let is_prepared = || {
            // While the writing thread waits here, only maintenance uses the disk. Count the
            // progress of maintenance as progress of the append path, so that the wait is not
            // mistaken for a stalled disk.
            self.health.extend_append_stall_timer();
            length.is_prepared(&self.state.lock().writer)
        };
        let guard = self.maintenance.lock_or_cancel(is_prepared)?;
        let Some(maintenance) = guard else { return Ok(None) };

        self.health.check()?;
        if self.threads.is_stopping() {
            // The log is closed, so another process may own the directory by now.
            let error = io::Error::other("the log is closed");
            return Err(IoFailure::new("prepare", "a segment", error));
        }
        self.health.reset_maintenance_stall_timer();
        Ok(Some(maintenance))
    }

    /// Prepares the next segment if the writer has none, or one that its cluster cannot use. Long
    /// maintenance work calls this between its steps, so that appends wait for at most one step.
    /// Errors are ignored here: the next append that needs the segment retries, and reports the
    /// error.
    pub(in crate::log) fn prepare_segment_if_missing(&self, maintenance: &mut Maintenance) {
        let length = self.missing_length(maintenance, &self.state.lock().writer);
        if let Some(length) = length
            && self.decide_next_segment(maintenance) == NextSegment::Prepare
        {
            let _ = self.prepare(maintenance, length);
        }
    }

    /// Which segment has to be prepared now. `None` if the writer has a suitable one, or another
    /// log needs the space.
    fn missing_length(&self, maintenance: &Maintenance, writer: &Writer) -> Option<Length> {
        if let Some(segment) = self.awaited_segment(maintenance, writer) {
            // A file of another length would make the follower report space that it cannot use.
            return (!writer.has_prepared_segment()).then_some(Length::OfLeader(segment.bytes));
        }
        if self.space.must_yield_next_segment() {
            return None;
        }
        if let Some(bytes) = writer.announced_bytes() {
            return (!writer.has_next_segment(bytes)).then_some(Length::Announced(bytes));
        }
        // Any other prepared segment is kept: it may be meant for the data of another replica.
        (!writer.has_prepared_segment() || writer.awaits_shorter_segment()).then_some(Length::Own)
    }

    /// Gives the writer a next segment of this length. Replaces a prepared segment of another
    /// length.
    fn prepare(&self, maintenance: &mut Maintenance, length: Length) -> Result<(), IoFailure> {
        let plan = self.file_plan(maintenance);
        let wanted = {
            let mut state = self.state.lock();
            if length.is_prepared(&state.writer) {
                return Ok(());
            }
            let bytes = match plan {
                Some(plan) => {
                    plan.next_segment_bytes(maintenance).max(state.writer.next_segment_bytes_min())
                }
                None => length.bytes(&state.writer),
            };
            if let Some(other) = state.writer.take_prepared() {
                // The file stays usable until a file of another length replaces it.
                maintenance.pool.prepared =
                    Some(UnusedSegment { number: other.number, bytes: other.bytes });
            }
            UnusedSegment { number: state.writer.next_segment_number(), bytes }
        };

        let made = match length {
            Length::Own => self.make_segment_or_shorter(maintenance, wanted),
            Length::Announced(_) => self.make_announced_segment(maintenance, wanted),
            Length::OfLeader(_) => self.make_begun_segment(maintenance, wanted),
        };
        let made =
            made.map_err(|error| IoFailure::new("prepare", &file_name(wanted.number), error));
        let lacks_space = made.as_ref().is_err_and(IoFailure::is_full);
        if made.is_err() {
            let offered_bytes = if lacks_space { self.offer_instead_of(wanted) } else { 0 };
            self.state.lock().writer.handle_not_prepared(offered_bytes);
        }
        self.space.record_preparation(made.as_ref().err());
        let segment = made?;
        self.end_hold();

        let mut state = self.state.lock();
        let is_next = state.writer.next_segment_number() == segment.number;
        if is_next && !state.writer.has_prepared_segment() {
            state.writer.handle_prepared(segment);
        } else {
            // While the lock was released, a full disk made the writer roll back, so it does not
            // need this segment yet. Remember the file for later.
            maintenance.pool.prepared = Some(UnusedSegment { bytes: segment.bytes, ..wanted });
        }
        Ok(())
    }

    /// Like `make_segment`, but may halve the length until the segment fits onto the disk.
    fn make_segment_or_shorter(
        &self,
        maintenance: &mut Maintenance,
        mut wanted: UnusedSegment,
    ) -> io::Result<PreparedSegment> {
        loop {
            match self.make_segment_in_place_of_spares(maintenance, wanted) {
                Err(error) if is_full(&error) && self.has_too_long_file(maintenance, wanted) => {
                    maintenance.pool.prepared = None;
                    remove_if_exists(&*self.disk, &file_name(wanted.number))?;
                }
                Err(error) if is_full(&error) && self.may_shorten_to(wanted.bytes / 2) => {
                    wanted.bytes /= 2;
                }
                result => return result,
            }
        }
    }

    /// Like `make_segment`. If the disk is full, deletes the spares, which have another length, and
    /// tries again.
    pub(super) fn make_segment_in_place_of_spares(
        &self,
        maintenance: &mut Maintenance,
        wanted: UnusedSegment,
    ) -> io::Result<PreparedSegment> {
        match self.make_segment(maintenance, wanted) {
            Err(error) if is_full(&error) && !maintenance.pool.spares.is_empty() => {
                self.remove_spares(maintenance)?;
                self.make_segment(maintenance, wanted)
            }
            result => result,
        }
    }

    /// Whether the segment already has an unused file that is longer than `wanted`. Deleting that
    /// file frees enough space.
    fn has_too_long_file(&self, maintenance: &Maintenance, wanted: UnusedSegment) -> bool {
        let is_longer =
            |unused: UnusedSegment| unused.number == wanted.number && unused.bytes > wanted.bytes;
        maintenance.pool.prepared.is_some_and(is_longer)
    }

    /// Whether a segment of this length may stand in for a longer one that finds the disk full.
    ///
    /// That needs a log on this file system to have freed a segment, and is allowed in two cases,
    /// in which the disk could otherwise stay full forever. Either this log has short segments:
    /// dropping or compacting one frees less space than a full segment needs. Or it is too small to
    /// have anything left to free. Any other log would fill the disk to its end, and have a last
    /// segment with hardly any space for the deletions that free the disk again.
    pub(super) fn may_shorten_to(&self, bytes: u64) -> bool {
        let totals = self.reads.segments().totals();
        let has_short_segment = totals.bytes < totals.segments * self.config.segment_bytes;
        let has_nothing_to_free = if self.superblock.has_streams() {
            let file_bytes = self.reads.segment_file_bytes();
            self.config.is_replica && file_bytes / 2 < self.config.segment_bytes
        } else {
            totals.segments == 1 && self.config.follows_working_set()
        };
        self.space.report_freed_segments();
        self.space.has_freed_segments()
            && (has_short_segment || has_nothing_to_free)
            && !self.space.is_reserve_borrowed()
            && bytes >= self.state.lock().writer.next_segment_bytes_min()
    }

    /// Opens, recycles or creates the file of a segment.
    fn make_segment(
        &self,
        maintenance: &mut Maintenance,
        wanted: UnusedSegment,
    ) -> io::Result<PreparedSegment> {
        let UnusedSegment { number, bytes } = wanted;
        let find_spare = |spares: &[Spare]| spares.iter().rposition(|spare| spare.bytes == bytes);
        let needs_new_file = maintenance.pool.prepared != Some(wanted)
            && find_spare(&maintenance.pool.spares).is_none();
        // Delete the spares if an erasure forbids their reuse (ERASING-1), or if segment lengths
        // vary with the load and none has the wanted length. The new file may need their space.
        if self.compaction.is_erasure_pending()
            || (needs_new_file && self.config.follows_working_set())
        {
            self.remove_spares(maintenance)?;
        }

        let segment = if maintenance.pool.prepared.take_if(|unused| *unused == wanted).is_some() {
            let file = self.disk.open(&file_name(number), Access::Write)?;
            PreparedSegment { number, file, bytes, written_end: 0 }
        } else if let Some(index) = find_spare(&maintenance.pool.spares) {
            let spare = maintenance.pool.spares.remove(index);
            self.recycle_spare(maintenance, &spare_name(spare.number), wanted)?
        } else {
            self.create_segment(maintenance, wanted)?
        };
        // Any other unused file was replaced, or belongs to a segment that is not the next one.
        maintenance.pool.prepared = None;

        if std::mem::take(&mut maintenance.pool.self_test_pending) {
            self.health.reset_stall_timers();
            self.disk.self_test(&*segment.file, bytes)?;
        }
        Ok(segment)
    }

    /// Renames the file of a dropped segment for reuse. If another process still reads the file, a
    /// new file is created instead. The old header is cleared first, so that a reader that opens
    /// the file now notices the change.
    fn recycle_spare(
        &self,
        maintenance: &mut Maintenance,
        spare: &str,
        wanted: UnusedSegment,
    ) -> io::Result<PreparedSegment> {
        let file = self.disk.open(spare, Access::Write)?;
        if !file.try_lock_exclusive()? {
            self.disk.remove(spare)?;
            return self.create_segment(maintenance, wanted);
        }

        let UnusedSegment { number, bytes } = wanted;
        let cleared_bytes = self.cleared_bytes(bytes);
        file.write_durable_at(&Aligned::zeroed(cleared_bytes), 0)?;
        file.unlock()?;
        self.disk.rename(spare, &file_name(number))?;
        self.health.sync_directory()?;
        self.counters.lock().segments_recycled += 1;
        Ok(PreparedSegment { number, file, bytes, written_end: bytes })
    }

    /// How much of the start of a reused file is cleared. An append can wait for that write, and
    /// short files are reused often. So they get only the two blocks by which recovery knows that a
    /// segment was not started: those of the header and of the first batch.
    fn cleared_bytes(&self, file_bytes: u64) -> usize {
        if file_bytes >= self.config.segment_bytes {
            return HEADER_BLOCK_MAX;
        }
        2 * to_usize(self.config.block_bytes.into()).max(ALIGNMENT)
    }

    /// Allocates a temporary file, syncs it, and gives it the name of the segment. The space that
    /// is not written reads as zeros.
    fn create_segment(
        &self,
        maintenance: &mut Maintenance,
        wanted: UnusedSegment,
    ) -> io::Result<PreparedSegment> {
        let is_begun = maintenance.pool.leader_segment == Some(wanted);
        let purpose = if is_begun { Purpose::CatchUp } else { Purpose::Segment };
        self.allocate_segment(maintenance, wanted, purpose)
    }

    /// Like `create_segment`, with the space that this purpose gets.
    pub(super) fn allocate_segment(
        &self,
        maintenance: &mut Maintenance,
        wanted: UnusedSegment,
        purpose: Purpose,
    ) -> io::Result<PreparedSegment> {
        let UnusedSegment { number, bytes } = wanted;
        let claim = self.space.try_claim(purpose, bytes)?;
        let file = claim.create_whole(&file_name(number))?;
        let written_end = self.prewrite_new_segment(maintenance, &**file, bytes)?;

        self.health.reset_stall_timers();
        file.sync()?;
        self.health.reset_stall_timers();
        let file = file.rename()?;
        self.health.sync_directory()?;
        self.counters.lock().segments_created += 1;
        Ok(PreparedSegment { number, file, bytes, written_end })
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use std::sync::Arc;
    use std::thread;
    use std::time::Duration;

    use crate::disk::sim::SimDisk;
    use crate::{Config, Log};

    /// The segment is ready, and the holder of the lock does other work that may take any time.
    #[test]
    fn a_prepared_segment_ends_the_wait_for_maintenance() {
        for stall_deadline_ms in [30_000, 0] {
            let mut config = Config::with_segment_bytes(256 << 10);
            config.stall_deadline_ms = stall_deadline_ms;
            let (log, _) = Log::open_with_threads_on(Arc::new(SimDisk::new(1)), config).unwrap();
            let shared = Arc::clone(log.shared());
            shared.pool.prepare_segment().unwrap();

            let maintenance = log.shared().maintenance.lock();
            let waiting = thread::spawn(move || shared.pool.prepare_segment());
            // Polls are counted, so that a paused machine causes no failure.
            for _ in 0..3000 {
                if !waiting.is_finished() {
                    thread::sleep(Duration::from_millis(1));
                }
            }
            let has_returned = waiting.is_finished();
            drop(maintenance);
            waiting.join().unwrap().unwrap();
            assert!(has_returned, "with a deadline of {stall_deadline_ms} ms");
        }
    }
}
