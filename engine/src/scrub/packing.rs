//! Packs old segments, and unpacks them for a truncation. The log keeps its segments, LSNs and
//! offsets.
//!
//! A segment waits for being packed if it is sealed, has its digest and a committed record behind
//! it, and is not the newest sealed one.
//!
//! Invariants
//!  K1. The superblock says that there are packed segments before the first one has its name.
//!                                         test `a_power_cut_at_every_operation_of_packing` in
//!                                         tests/packing.rs
//!  K2. A new file has its name only after it was read back, and the old one keeps its parity until
//!      that name is durable.
//!                                                                                                   same
//!                                                                                                   test
//!  K3. The superblock says so until none is left.
//!      test `an_interrupted_unpack_can_be_repeated` in the same file
//!
//! Bounds: those of a rewriter; the pace of the scrub. Threads: the holder of the scrub's turn.
//! Crash: the old or the new file, and temporary files that the next open removes.

use std::cell::Cell;
use std::io;

use zstd::bulk::Compressor;

use super::{Found, PIECE_BYTES};
use crate::directory::file_names::RESERVE_FILE_NAME;
use crate::directory::files::remove_if_there;
use crate::disk::{Aligned, DiskFile};
use crate::error::{if_whole, is_full};
use crate::format::packed::FRAME_BYTES;
use crate::format::{file_name, parity, to_u64};
use crate::log::shared::LogShared;
use crate::segment::Segment;
use crate::segment::parity::rebuilt;
use crate::segment::rewriter::rewrite;
use crate::sync::Arc;
use crate::sync::atomic::Ordering;
use crate::{Archive, ChangeError, IoFailure, Log};

/// A segment that could not be packed is tried again after this time.
const RETRY_MS: u64 = 60_000;

impl Log {
    /// What packing saves, or would save; see [`Config::pack`](crate::Config::pack).
    #[must_use]
    pub fn archive(&self) -> Archive {
        let scrub = &self.shared.scrub;
        let segments = &self.shared.segments;
        let waiting = self.shared.unpacked().len() as u64;
        let estimate = *scrub.estimate.lock();
        let errors = scrub.pack_errors.lock();
        let error = errors.iter().find(|(segment, _)| segments.get(**segment).is_some());
        let error = error.map(|(segment, (_, error))| format!("segment {segment}: {error}"));
        let could_save_bytes = match estimate {
            Some((_, saved)) => Some(saved * waiting),
            None => (waiting == 0).then_some(0),
        };
        let mut archive = Archive { waiting, could_save_bytes, error, ..Archive::default() };
        for segment in segments.all() {
            archive.segments += 1;
            if let Some(bytes) = segment.packed_bytes() {
                archive.packed += 1;
                archive.bytes += bytes;
                archive.plain_bytes += segment.header.segment_bytes;
            }
        }
        archive
    }

    /// Makes all packed segments plain, so that versions without packing can open the log again.
    /// Open it without [`Config::pack`](crate::Config::pack). If the log is closed or fails
    /// meanwhile, call this again.
    ///
    /// # Errors
    /// [`ChangeError::NotTaken`] if there is no room for a plain segment, or one is damaged.
    pub fn unpack(&self) -> Result<(), ChangeError> {
        for segment in self.shared.segments.all().iter().filter(|s| s.packed_bytes().is_some()) {
            self.shared.unpack(segment).map_err(ChangeError::NotTaken)?;
        }
        self.shared.change_superblock(|store| store.set_packing(false))
    }
}

impl LogShared {
    /// The segments that wait for being packed, oldest first.
    pub(crate) fn unpacked(&self) -> Vec<Arc<Segment>> {
        let committed_lsn = self.commit_lsn();
        let mut all = self.segments.all();
        while all.pop_if(|segment| !segment.is_sealed()).is_some() {}
        all.pop();
        let waits = |segment: &Arc<Segment>| {
            segment.packed_bytes().is_none()
                && !segment.stays_plain.load(Ordering::Relaxed)
                && segment.digest().is_some()
                && segment.extent().end_lsn < committed_lsn
        };
        all.retain(waits);
        all
    }

    /// Packs the oldest segment that waits for it. Returns false if there is none, or if packing is
    /// off.
    pub(crate) fn pack_next(&self) -> bool {
        if !self.config.pack || self.check_health().is_err() {
            return false;
        }
        let now_ms = self.disk.elapsed_ms();
        let rests = |segment: &Arc<Segment>| {
            // On a full disk, the next segment would only take the room for a checkpoint again.
            self.scrub.pack_errors.lock().iter().any(|(number, (since_ms, error))| {
                now_ms.saturating_sub(*since_ms) < RETRY_MS
                    && (*number == segment.number() || is_full(error))
            }) || self.scrub.fault_of(segment.number()).is_some()
        };
        let waiting = self.unpacked();
        self.scrub.waiting.store(to_u64(waiting.len()), Ordering::Relaxed);
        let Some(segment) = waiting.into_iter().find(|segment| !rests(segment)) else {
            return false;
        };
        let packed = self.pack(&segment);
        if packed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
            return false;
        }
        if packed.as_ref().is_err_and(|error| !is_full(error)) {
            // It may have damage that parity can repair.
            self.scrub_segment(&segment);
        }
        let mut errors = self.scrub.pack_errors.lock();
        match packed {
            Ok(()) => errors.remove(&segment.number()),
            Err(error) => errors.insert(segment.number(), (self.disk.elapsed_ms(), error)),
        };
        errors.retain(|number, _| self.segments.get(*number).is_some());
        true
    }

    /// Packs a 16th of the newest segment that waits, without storing it.
    pub(super) fn estimate_packing(&self) -> io::Result<()> {
        let Some(segment) = self.unpacked().pop() else { return Ok(()) };
        if self.scrub.estimate.lock().is_some_and(|(number, _)| number == segment.number()) {
            return Ok(());
        }
        let saved = self.saved_by_packing(&segment)?;
        *self.scrub.estimate.lock() = Some((segment.number(), saved));
        Ok(())
    }

    /// About how much shorter a segment gets.
    fn saved_by_packing(&self, segment: &Arc<Segment>) -> io::Result<u64> {
        let file = self.open_for_scrub(segment)?;
        let end = segment.extent().end_offset;
        let mut packer = Compressor::new(1)?;
        let mut packed = 0;
        let mut looked = 0;
        let mut plain = Aligned::zeroed(FRAME_BYTES);
        for offset in (0..end).step_by(16 * FRAME_BYTES) {
            file.read_direct_at(&mut plain, offset)?;
            looked += to_u64(FRAME_BYTES);
            packed += to_u64(packer.compress(&plain)?.len());
            self.note_scrub();
            if self.threads.is_stopping() {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        Ok(segment.header.segment_bytes.saturating_sub(end * packed / looked.max(1)))
    }

    fn pack(&self, segment: &Arc<Segment>) -> io::Result<()> {
        let _turn = self.take_turn_last().map_err(io::Error::other)?;
        if segment.packed_bytes().is_some() {
            // By another thread.
            return Ok(());
        }
        if self.saved_by_packing(segment)? < segment.header.segment_bytes / 10 {
            // Otherwise each start would write it once more.
            self.segments.leave_plain(segment);
            return Ok(());
        }
        let file = self.open_for_scrub(segment)?;
        let paced = self.paced(segment, &*file);
        let read = Cell::new(0);
        let progress = |bytes: u64| {
            self.note_scrub();
            read.set(read.get() + bytes);
            if read.get() < to_u64(PIECE_BYTES) {
                return Ok(());
            }
            paced.pause(read.take());
            if paced.should_continue() { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) }
        };
        let replace = || self.replace(segment, Arc::clone(&file), true, &progress);
        match replace() {
            // What frees space needs some. The space for a fork comes back afterwards, from the old
            // file.
            Err(error) if is_full(&error) && self.config.fork_reserve_bytes > 0 => {
                self.scrub.reserve_taken_until_ms.store(u64::MAX, Ordering::SeqCst);
                let replaced =
                    remove_if_there(&*self.disk, RESERVE_FILE_NAME).and_then(|()| replace());
                self.scrub.reserve_taken_until_ms.store(0, Ordering::SeqCst);
                let maintenance = self.lock_maintenance_in_time();
                maintenance.map_err(io::Error::other)?.reserve_pending = true;
                replaced
            }
            replaced => replaced,
        }
    }

    /// Makes a packed segment plain again.
    pub(crate) fn unpack(&self, segment: &Arc<Segment>) -> Result<(), IoFailure> {
        let _turn = self.take_scrub_turn()?;
        let unpack = || {
            let mut file = self.open_for_scrub(segment)?;
            if let Some(parity) = if_whole(segment.parity(&*self.disk))? {
                file = rebuilt(file, parity);
            }
            self.replace(segment, file, false, &|_| self.answered())
        };
        unpack().map_err(|error| IoFailure::new("unpack", &file_name(segment.number()), error))
    }

    /// Writes a packed segment again, from a view that rebuilds its damaged units.
    pub(super) fn mend_packed(
        &self,
        segment: &Arc<Segment>,
        rebuilt: Arc<dyn DiskFile>,
        damaged: u64,
    ) -> io::Result<Found> {
        self.counters.lock().units_damaged += damaged;
        self.replace(segment, rebuilt, true, &|_| self.answered())?;
        self.counters.lock().units_mended += damaged;
        Ok(Found::Whole)
    }

    fn answered(&self) -> io::Result<()> {
        self.note_scrub();
        Ok(())
    }

    /// Gives a sealed segment a new file, packed or plain. Does nothing if the log drops the
    /// segment meanwhile. The caller has the scrub's turn.
    fn replace(
        &self,
        segment: &Arc<Segment>,
        from: Arc<dyn DiskFile>,
        is_packed: bool,
        progress: &dyn Fn(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let disk = &*self.disk;
        let number = segment.number();
        let file = rewrite(disk, segment, from, is_packed, progress)?;
        let bytes = file.len()?;
        if is_packed
            && segment.packed_bytes().is_none()
            && bytes > segment.header.segment_bytes / 10 * 9
        {
            self.segments.leave_plain(segment);
            return Ok(());
        }
        let mut maintenance = self.lock_maintenance_in_time().map_err(io::Error::other)?;
        // The directory of a closed log may belong to another process.
        if self.lock_state().closed || !self.segments.has(segment) {
            return Ok(());
        }
        let allowed = maintenance.superblock.set_packing(true);
        allowed.map_err(|failure| io::Error::other(self.not_changed(failure)))?;
        // The old file is not reused: a program that copies the directory may still read it. A
        // truncation may have removed the new one.
        file.rename().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::ErrorKind::Interrupted.into(),
            _ => error,
        })?;
        self.sync_directory()?;
        segment.handle_replaced();
        self.segments.handle_file(segment, bytes);
        if is_packed {
            remove_if_there(disk, &parity::file_name(number))?;
            segment.set_has_parity(false);
        }
        Ok(())
    }
}
