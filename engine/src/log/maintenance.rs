//! Background work of an open log: prepares the next segment, seals finished ones, and stores the
//! watermark. `retention` drops old segments, and `watch` checks that the directory is still in its
//! place.
//!
//! Owns the superblock, the watermark, and all files besides the active segment. Does not touch a
//! segment that batches are written to.
//!
//! Invariants
//!  N1. A segment gets its name after all its bytes are written and synced. The writer gets it
//!      after the directory is synced.
//!  N2. A segment is sealed only after everything in it is durable. `first_unfinished_segment`
//!  N4. A file is recycled only if no reader has it open, in this process or another.
//!  N6. A segment is sealed only after the next one has started for good. If the header of the next
//!      one gets lost, the log continues in this one.
//!      test `a_segment_is_sealed_after_the_next_header_is_durable` in committer/tests.rs
//!
//! Crash: a temporary file, an unused prepared segment, a segment without a footer, or a dropped
//! segment that still has its name. The next open handles each of them. Threads: one at a time,
//! under `LogShared::maintenance`.

use std::io;
use std::time::Duration;

use super::shared::{LogShared, Maintenance};
use crate::directory::consumer_files;
use crate::directory::file_names::spare_name;
use crate::directory::files::NewFile;
use crate::directory::superblock::SuperblockStore;
use crate::disk::{Access, Aligned, DiskFile};
use crate::format::superblock::CELL_BYTES_MAX;
use crate::format::{Watermark, file_name, pieces, to_u64, to_usize};
use crate::recovery::renew;
use crate::segment::Segment;
use crate::segment::footer;
use crate::segment::fork;
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, Instant, MutexGuard};
use crate::wal::steps::PreparedSegment;
use crate::{ChangeError, IoFailure, LogPosition, is_of_the_medium};

/// Pause between two rounds while appends continue. A new segment ends the pause.
const ROUND_PAUSE: Duration = Duration::from_millis(10);
/// Longest pause between two rounds while nothing is appended.
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The engine's checkpoint is written again when this many sealed segments are missing from it. An
/// open reads the headers of those.
const TABLE_SEGMENTS: u64 = 16;
/// The same limit when the log is closed.
const TABLE_SEGMENTS_AT_CLOSE: u64 = 4;
/// Zeros are written in pieces of this size.
const ZERO_BYTES: usize = 1 << 20;
/// While records are appended, writing zeros takes a quarter of the disk's time. Otherwise appends
/// would wait for a whole segment. This is the longest pause, because other changes wait too.
const ZERO_PAUSE_MAX: Duration = Duration::from_millis(4);
/// The longest header block, and the shortest segment.
const HEADER_BLOCK_MAX: usize = 64 << 10;

impl LogShared {
    /// The background thread. Runs until the log stops.
    pub(crate) fn run_background_thread(&self) {
        let _guard = self.poison_on_panic();
        let idle_pause = self.look_interval().unwrap_or(IDLE_PAUSE_MAX).min(IDLE_PAUSE_MAX);
        while !self.threads.is_stopping() {
            // Rounds continue while nothing is appended: records get old, names get lost, and a
            // full disk gets room.
            self.threads.background.wait_timeout(idle_pause);
            self.threads.background.take();
            while !self.threads.is_stopping() && self.run_maintenance() {
                self.threads.segment_begun.wait_timeout(ROUND_PAUSE);
                self.threads.segment_begun.take();
            }
        }
    }

    /// Runs one round of background work. Returns true if the watermark needs another round soon.
    pub(crate) fn run_maintenance(&self) -> bool {
        if self.lock_state().writer.poison.is_some() {
            return false;
        }
        let Ok(mut maintenance) = self.lock_maintenance_in_time() else { return false };
        if self.check_names(&mut maintenance).is_err() {
            return false;
        }
        self.prepare_ahead(&mut maintenance);
        if maintenance.reserve_pending && !self.is_reserve_taken() {
            maintenance.reserve_pending = false;
            // If there is no room for the reserve now, a truncation needs room later.
            let _ = fork::make_reserve(&*self.disk, self.config.fork_reserve_bytes);
        }
        if std::mem::take(&mut maintenance.consumers_pending) {
            let truncations = maintenance.superblock.current().truncations;
            // Otherwise they move when they are opened. After several truncations that is to the
            // oldest record.
            let _ = consumer_files::note_truncation(&*self.disk, self.log_id, &truncations);
        }
        let done = self
            .seal_finished(&mut maintenance)
            .and_then(|()| self.apply_retention(&mut maintenance))
            .and_then(|()| self.list_segments(&mut maintenance, TABLE_SEGMENTS))
            .and_then(|()| match maintenance.noted_at {
                Some(noted_at)
                    if self.has_threads && noted_at.elapsed() < self.watermark_pause() =>
                {
                    Ok(true)
                }
                _ => self.note_watermark(&mut maintenance),
            });
        drop(maintenance);
        if self.has_threads {
            self.scrub.signal.raise();
        } else if done.is_ok() && self.config.scrub_bytes_per_second > 0 {
            self.protect_all();
            while self.pack_next() {}
        }
        done.unwrap_or_else(|failure| {
            // On a full disk the next round repeats what was not done.
            if !failure.is_full() {
                self.fail(failure);
            }
            false
        })
    }

    fn watermark_pause(&self) -> Duration {
        Duration::from_millis(self.config.watermark_interval_ms.into())
    }

    /// Prepares the next segment if there is none.
    ///
    /// # Errors
    /// Nothing is lost: a half-written segment is a temporary file.
    pub(crate) fn prepare_segment(&self) -> Result<(), IoFailure> {
        self.prepare_segment_of(self.config.segment_bytes)
    }

    /// Like `prepare_segment`, with the length that the segment has on another replica.
    pub(crate) fn prepare_segment_of(&self, bytes: u64) -> Result<(), IoFailure> {
        use std::sync::atomic::Ordering::SeqCst;
        let is_there = || {
            // While the writing thread waits here, the disk answers only the background work. Use
            // those answers, so that the stall check does not poison the log.
            self.watch.answered_ms.fetch_max(self.watch.maintained_ms.load(SeqCst), SeqCst);
            self.lock_state().writer.has_next_segment(bytes)
        };
        let locked = self.lock_unless(&self.maintenance, &self.watch.maintained_ms, is_there)?;
        let Some(mut maintenance) = locked else { return Ok(()) };
        self.check_health()?;
        if self.threads.is_stopping() {
            // Another process may write to the directory now.
            let error = io::Error::other("the log is closed");
            return Err(IoFailure::new("prepare", "a segment", error));
        }
        self.note_maintained();
        self.prepare(&mut maintenance, bytes)
    }

    /// Prepares the next segment between two steps of other work, so that appends wait for one step
    /// at most. If there is no room, the next append that needs the segment reports it. A segment
    /// of another length was prepared for data of another replica.
    pub(super) fn prepare_ahead(&self, maintenance: &mut Maintenance) {
        if !self.lock_state().writer.has_prepared() {
            let _ = self.prepare(maintenance, self.config.segment_bytes);
        }
    }

    fn prepare(&self, maintenance: &mut Maintenance, bytes: u64) -> Result<(), IoFailure> {
        let number = {
            let mut state = self.lock_state();
            if state.writer.has_next_segment(bytes) {
                return Ok(());
            }
            if state.writer.has_next_segment(self.config.segment_bytes) {
                // Until another segment gets its name.
                maintenance.prepared = Some(state.writer.next_segment_number());
            }
            state.writer.give_up_prepared();
            state.writer.next_segment_number()
        };
        let made = self.make_segment(maintenance, number, bytes);
        let made = made.map_err(|error| IoFailure::new("prepare", &file_name(number), error));
        self.lacks_space.store(made.as_ref().is_err_and(IoFailure::is_full), Ordering::Release);
        let file = made?;
        let mut state = self.lock_state();
        if state.writer.next_segment_number() == number && !state.writer.has_prepared() {
            state.writer.handle_prepared(PreparedSegment { number, file, bytes });
        } else {
            // Meanwhile the disk was full, and the segment before this one is unused again.
            maintenance.prepared = (bytes == self.config.segment_bytes).then_some(number);
        }
        Ok(())
    }

    /// Whether a segment or a checkpoint is written in the room of the reserve.
    fn is_reserve_taken(&self) -> bool {
        self.disk.elapsed_ms() < self.scrub.reserve_taken_until_ms.load(Ordering::SeqCst)
    }

    fn make_segment(
        &self,
        maintenance: &mut Maintenance,
        number: u64,
        bytes: u64,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let name = file_name(number);
        if bytes != self.config.segment_bytes {
            let file = self.create_zeroed(maintenance, &name, bytes)?;
            maintenance.prepared = None;
            return Ok(file);
        }
        let file = if maintenance.prepared.take() == Some(number) {
            self.disk.open(&name, Access::Write)?
        } else if let Some(spare) = maintenance.spares.pop() {
            self.take_spare(maintenance, &spare_name(spare), &name)?
        } else {
            // What frees space comes first. In a new log, nothing does.
            if self.config.pack && self.config.fork_reserve_bytes > 0 && self.segments.len() > 2 {
                if self.is_reserve_taken() {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                fork::make_reserve(&*self.disk, self.config.fork_reserve_bytes)?;
            }
            self.create_zeroed(maintenance, &name, bytes)?
        };
        if std::mem::take(&mut maintenance.self_test_pending) {
            self.note_prepared();
            self.disk.self_test(&*file, bytes)?;
        }
        Ok(file)
    }

    /// Renames the file of a dropped segment for reuse. If another process still reads the file, a
    /// new one is made. The old header is cleared first, so that a reader that opens the file now
    /// notices the change.
    fn take_spare(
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

    /// Creates a file of written zeros. It gets its name when all of them are synced.
    fn create_zeroed(
        &self,
        maintenance: &mut Maintenance,
        name: &str,
        bytes: u64,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let file = NewFile::create(&*self.disk, name, bytes)?;
        let zeros = Aligned::zeroed(to_usize(bytes).min(ZERO_BYTES));
        // Space that was never written reads as zeros too.
        let first = if self.config.prewrites_segments { 0 } else { bytes };
        for (offset, length) in pieces(first..bytes, ZERO_BYTES) {
            let start = Instant::now();
            let batches = self.counters.lock().batches;
            file.write_at(&zeros[..length], offset)?;
            self.note_prepared();
            // A long segment takes many seconds.
            self.check_names(maintenance).map_err(io::Error::other)?;
            let zeroed = offset + to_u64(length);
            if zeroed < bytes && self.threads.is_stopping() {
                // No thread appends anymore, and the rest may be gigabytes.
                return Err(io::Error::other("the log is closed"));
            }
            let is_busy = self.counters.lock().batches != batches;
            if zeroed < bytes && is_busy && !self.is_late(zeroed, bytes) {
                self.threads.stopping.wait_timeout((start.elapsed() * 3).min(ZERO_PAUSE_MAX));
            }
        }
        file.sync()?;
        self.note_prepared();
        let file = file.rename()?;
        self.sync_directory()?;
        self.counters.lock().segments_created += 1;
        Ok(file)
    }

    /// Whether the new segment, with `zeroed` bytes written, is less than twice as far as the log
    /// is in the current one.
    fn is_late(&self, zeroed: u64, bytes: u64) -> bool {
        let filled = self.has_threads.then(|| self.lock_state().writer.filled()).flatten();
        // Without threads, and before the first segment, an append waits for it.
        filled.is_none_or(|(filled, end)| {
            u128::from(zeroed) * u128::from(end) <= 2 * u128::from(filled) * u128::from(bytes)
        })
    }

    /// Syncs the directory. A failure is final: it is unknown which names are durable, and a second
    /// sync would succeed without making them so.
    pub(crate) fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_directory().inspect_err(|error| {
            let error = io::Error::new(error.kind(), error.to_string());
            self.fail(IoFailure::new("sync", &self.disk.describe(), error));
        })
    }

    pub(super) fn seal_finished(&self, maintenance: &mut Maintenance) -> Result<(), IoFailure> {
        let unfinished = self.lock_state().writer.first_unfinished_segment();
        for segment in self.segments.unsealed() {
            let number = segment.number();
            // N6.
            if number < unfinished && self.segments.get(number + 1).is_some() {
                let sealed = self.seal(&segment);
                sealed.map_err(|error| IoFailure::new("seal", &file_name(number), error))?;
                self.prepare_ahead(maintenance);
            }
        }
        Ok(())
    }

    /// Writes the footer of a segment in which everything is durable.
    fn seal(&self, segment: &Segment) -> io::Result<()> {
        self.note_maintained();
        let Some(file) = segment.writer() else { return Ok(()) };
        let header = &segment.header;
        let extent = segment.extent();
        let index = self.segments.index(segment, &*self.disk)?.unwrap_or_default();
        let (zone, trailer) = footer(header, &extent, &index);
        let trailer_start = zone.len() - to_usize(u64::from(header.block_bytes));
        let write = |file: &dyn DiskFile| {
            // A recycled file has old data there, and the segment must be the same on every
            // replica.
            for (offset, length) in pieces(extent.end_offset..header.data_end(), ZERO_BYTES) {
                file.write_durable_at(&Aligned::zeroed(length), offset)?;
            }
            // The index first, so that a valid trailer never belongs to a torn index.
            let (index, trailer) = zone.split_at(trailer_start);
            file.write_durable_at(index, header.data_end())?;
            file.write_durable_at(trailer, header.data_end() + to_u64(trailer_start))
        };
        match write(&*file) {
            // The place holds no acknowledged data, and a new file uses other sectors.
            Err(error) if is_of_the_medium(&error) => {
                let name = file_name(segment.number());
                let answers = || self.note_maintained();
                write(&*renew(&*self.disk, segment, file, &name, false, &answers)?)?;
                self.sync_directory()?;
                segment.handle_replaced();
            }
            written => written?,
        }
        self.segments.handle_sealed(segment, trailer);
        Ok(())
    }

    /// Stores the durable LSN in the watermark. Returns true if the watermark itself is not durable
    /// yet.
    fn note_watermark(&self, maintenance: &mut Maintenance) -> Result<bool, IoFailure> {
        let LogPosition { lsn: durable_lsn, link: checksum, .. } = self.lock_state().writer.durable;
        let moved = durable_lsn != maintenance.noted_lsn;
        if !moved && maintenance.noted_durably {
            return Ok(false);
        }
        let watermark = Watermark {
            sequence: 0,
            log_id: self.log_id,
            epoch: self.epoch(),
            durable_lsn,
            commit_lsn: self.commit_lsn().min(durable_lsn),
            checksum,
        };
        // While appends continue, their syncs also make the watermark durable. At rest it is
        // synced.
        let written = maintenance.watermark.write(watermark, !moved);
        written.map_err(|error| {
            IoFailure::new("write", crate::directory::watermark::FILE_NAME, error)
        })?;
        maintenance.noted_lsn = durable_lsn;
        maintenance.noted_durably = !moved;
        // A durable watermark stays until the log moves again.
        maintenance.noted_at = moved.then(Instant::now);
        Ok(moved)
    }

    /// The last steps of closing: writes the engine's checkpoint if that makes the next open
    /// faster, and the watermark.
    pub(crate) fn finish_maintenance(&self) -> Result<(), IoFailure> {
        let mut maintenance = self.lock_maintenance_in_time()?;
        let mut finish = || {
            self.list_segments(&mut maintenance, TABLE_SEGMENTS_AT_CLOSE)?;
            if self.counts_age() {
                self.note_horizon(&mut maintenance, |_| ())?;
            }
            while self.note_watermark(&mut maintenance)? {}
            Ok(())
        };
        // The next open works without them.
        finish().or_else(|failure: IoFailure| if failure.is_full() { Ok(()) } else { Err(failure) })
    }

    /// Changes the superblock durably.
    pub(crate) fn change_superblock<T>(
        &self,
        change: impl FnOnce(&mut SuperblockStore) -> Result<T, IoFailure>,
    ) -> Result<T, ChangeError> {
        let changed = change(&mut self.lock_to_change()?.superblock);
        changed.map_err(|failure| self.not_changed(failure))
    }

    /// Makes it durable that the log may contain what this level has, before it does.
    pub(crate) fn raise_level(&self, level: u8) -> Result<(), ChangeError> {
        if self.level.load(Ordering::Acquire) >= level {
            return Ok(());
        }
        let level = self.change_superblock(|s| s.raise_level(level).map(|()| s.level()))?;
        let mut state = self.lock_state();
        state.writer.level = state.writer.level.max(level);
        drop(state);
        self.level.fetch_max(level, Ordering::AcqRel);
        Ok(())
    }

    /// Locks `maintenance`, and checks that the log may be changed.
    pub(crate) fn lock_to_change(&self) -> Result<MutexGuard<'_, Maintenance>, ChangeError> {
        let maintenance = self.lock_maintenance_in_time().map_err(ChangeError::Poisoned)?;
        self.check_poison()?;
        Ok(maintenance)
    }

    /// Checks that the log may be changed. Call it while holding `maintenance`: a log that is being
    /// closed waits for that lock before it releases the directory.
    pub(crate) fn check_poison(&self) -> Result<(), ChangeError> {
        self.check_health().map_err(ChangeError::Poisoned)?;
        if self.lock_state().closed { Err(ChangeError::Closed) } else { Ok(()) }
    }

    /// The error of a change of the superblock. Poisons the log unless the disk was full.
    pub(crate) fn not_changed(&self, failure: IoFailure) -> ChangeError {
        if failure.is_full() { ChangeError::Full(failure) } else { self.poisoned_by(failure) }
    }

    pub(crate) fn poisoned_by(&self, failure: IoFailure) -> ChangeError {
        self.fail(failure.clone());
        ChangeError::Poisoned(failure)
    }
}

/// Checks that a user cell is not too long.
pub(crate) fn check_cell(cell: &[u8]) -> Result<(), ChangeError> {
    let bytes = cell.len();
    let bytes_max = CELL_BYTES_MAX;
    if bytes > bytes_max {
        return Err(ChangeError::CellTooLarge { bytes, bytes_max });
    }
    Ok(())
}
