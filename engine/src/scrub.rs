//! Scrubs sealed segments: gives each a digest and parity, and later finds and repairs damage
//! before a reader does. Its thread also packs old segments (`packing`).
//!
//! Owns the scrub of an open log: its pace, its rounds, its findings, and the replacement of
//! damaged segment files. `parity` owns the parity files. `repair` works on logs that no process
//! has open.
//!
//! Invariants
//!  B1. Parity is computed only from batches that were verified in the same pass, so damage is
//!      never protected.
//!                                                          test `a_damaged_segment_gets_no_parity`
//!  B2. Records that differ from those whose digest was taken are damage, even with valid
//!      checksums. They get no new parity.
//!                                                          test `d12_changed_records_are_detected`
//!  B3. A damaged segment is replaced only by a file that was synced and read back.
//!                                                          test
//!                                                          `a_power_cut_while_a_segment_is_repaired`
//!  B4. A finding counts only if the log still has the segment, checked while no file changes. The
//!      scrub does not keep files from being recycled or cut.
//!                              tests `a_scrubbed_segment_can_be_recycled`,
//!                              `a_scrub_ignores_truncated_blocks`
//!  B5. One thread at a time scrubs a segment.
//!      test `a_power_cut_while_two_scrub_at_once`
//!
//! Bounds: one piece, one batch and the parity encoder; slabs only during a repair;
//! `scrub_bytes_per_second`.
//! Threads: the scrub thread, and callers that ask for a scrub; they take turns. A log without
//! threads scrubs only on request.
//! Crash: temporary files, which the next open removes.

mod packing;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use crate::directory::file_names::MEND_SUFFIX;
use crate::directory::files::NewFile;
use crate::disk::{Access, Aligned, DiskFile};
use crate::error::{if_whole, is_of_the_file};
use crate::format::parity::{self, Layout, UNIT_BYTES};
use crate::format::{Digest, file_name, parse_file_name, pieces, to_u64};
use crate::log::shared::LogShared;
use crate::segment::batches::Assembler;
use crate::segment::parity::{Parity, ParityWriter, SLAB_BYTES, open_segment, rebuilt};
use crate::segment::{Segment, check_ends};
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, MutexGuard};
use crate::{ChangeError, Corruption, Fault, IoFailure, Log, Lsn, ReadError};

/// The lowest priority, so that the scrub does not delay other threads.
const NICE: i32 = 19;
/// While records are appended, the scrub runs at its rate divided by this number. An append may
/// have to wait until a piece is read and checked. If 1 in 100 does, p99 shows it.
const BUSY_DIVISOR: u64 = 32;
/// With so many segments that wait for parity or for being packed, the scrub runs at its full rate,
/// and with half of them at half of it. So it keeps up with the load.
const BACKLOG_SEGMENTS: u64 = 256;
const PIECE_BYTES: usize = 32 << 10;
/// Pause before the scrub takes its turn while a repair or a truncation waits for it.
const YIELD_PAUSE: Duration = Duration::from_millis(10);
/// Longest part of a pause, after which the scrub looks whether others wait for its turn.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Pause between two checks for work.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two searches for missing files. Listing the 32,768 files of a log of 1 TiB takes
/// about 20 ms.
const LIST_INTERVAL_MS: u64 = 10_000;

/// A file that is read in small pieces at a limited rate, so that other requests do not wait behind
/// a long read.
struct PacedFile<'a> {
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
    fn read(&self, piece: &mut Aligned, offset: u64) -> io::Result<()> {
        let filled = self.file.read_direct_at(piece, offset)?;
        self.shared.note_scrub();
        piece[filled..].fill(0);
        self.pause(to_u64(filled));
        Ok(())
    }

    /// Counts the bytes, and waits as long as reading them may take.
    fn pause(&self, read: u64) {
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
    fn should_continue(&self) -> bool {
        !self.shared.threads.is_stopping()
            && self.shared.segments.has(self.segment)
            && self.shared.lock_state().writer.poison.is_none()
    }
}

impl LogShared {
    /// The scrub thread. Runs until the log stops.
    pub(crate) fn run_scrub_thread(&self) {
        let _guard = self.poison_on_panic();
        // On Linux this applies to this thread only. If it is refused, the scrub competes with
        // appends.
        let _ = rustix::process::nice(NICE);
        let interval = Duration::from_secs(self.config.scrub_interval_seconds);
        let mut round_ended = Instant::now();
        let mut list_due_ms = 0;
        while !self.threads.is_stopping() {
            self.protect_all();
            let now_ms = self.disk.elapsed_ms();
            if now_ms >= list_due_ms {
                self.find_missing();
                // Without an answer, the estimate stays as it is.
                let _ = self.estimate_packing();
                list_due_ms = now_ms + LIST_INTERVAL_MS;
            }
            if round_ended.elapsed() >= interval {
                self.scrub_all();
                round_ended = Instant::now();
            }
            if self.pack_next() {
                continue;
            }
            self.scrub.signal.wait_timeout(LOOK_INTERVAL);
            self.scrub.signal.take();
        }
    }

    /// Protects every sealed segment that is not protected yet, except those with known damage. On
    /// a full disk, they only get the digests that they need to be packed.
    pub(crate) fn protect_all(&self) {
        for segment in self.segments.unprotected() {
            let is_known_damaged = self.scrub.damage.lock().contains_key(&segment.number());
            let has_room = !self.lacks_space.load(Ordering::Acquire);
            if !is_known_damaged && (has_room || self.config.pack && segment.digest().is_none()) {
                self.scrub_segment(&segment);
            }
            if self.threads.is_stopping() {
                return;
            }
        }
    }

    /// One round over every sealed segment.
    pub(crate) fn scrub_all(&self) {
        for segment in self.segments.all() {
            // A round can take days.
            self.protect_all();
            if self.has_threads {
                self.pack_next();
            }
            if segment.is_sealed() {
                self.scrub_segment(&segment);
            }
            if self.threads.is_stopping() {
                return;
            }
        }
        self.counters.lock().scrub_rounds += 1;
    }

    /// Scrubs one sealed segment. Errors are only counted: the next round tries again.
    pub(crate) fn scrub_segment(&self, segment: &Arc<Segment>) {
        if self.lock_state().writer.poison.is_some() {
            return;
        }
        let Ok(_turn) = self.take_turn_last() else { return };
        let found = match self.check_parity(segment) {
            Ok(Some(found)) => Ok(found),
            Ok(None) => self.protect(segment),
            Err(error) => Err(error),
        };
        let Ok(_maintenance) = self.lock_maintenance_in_time() else { return };
        match found {
            // The segment was dropped or truncated meanwhile.
            _ if !self.segments.has(segment) => {}
            Ok(Found::Whole) => self.scrub.forget(segment.number()),
            Ok(Found::Damaged(corruption)) => self.note_damage(segment, corruption),
            Ok(Found::Interrupted) => {}
            // The file is gone, but the log did not drop it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if self.is_missing(segment) {
                    self.note_missing(segment);
                }
            }
            // The disk is full, or a block is unreadable.
            Err(_) => self.counters.lock().scrub_failures += 1,
        }
    }

    /// Records damage that this node cannot repair.
    pub(crate) fn note_damage(&self, segment: &Arc<Segment>, corruption: Corruption) {
        if self.scrub.damage.lock().insert(segment.number(), corruption).is_none() {
            self.counters.lock().damage_found += 1;
        }
        if !self.segments.has(segment) {
            self.scrub.forget(segment.number());
        }
    }

    /// Finds sealed segments whose files were removed by others, long before the next scrub of all
    /// segments.
    fn find_missing(&self) {
        let Ok(names) = self.disk.names() else { return };
        let there: BTreeSet<u64> = names.iter().filter_map(|name| parse_file_name(name)).collect();
        for segment in self.segments.all() {
            let number = segment.number();
            let is_known = there.contains(&number) || self.scrub.fault_of(number).is_some();
            if !is_known && segment.is_sealed() && self.is_missing(&segment) {
                self.note_missing(&segment);
            }
        }
    }

    /// Whether the file of a segment is gone, although the log did not drop it.
    fn is_missing(&self, segment: &Arc<Segment>) -> bool {
        let opened = self.disk.open(&file_name(segment.number()), Access::Read);
        let is_gone = opened.is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        is_gone && self.segments.has(segment)
    }

    fn note_missing(&self, segment: &Arc<Segment>) {
        self.note_damage(segment, segment.damage(0, Fault::Missing));
    }

    /// Records the error that a reader got from a sealed segment at or before `lsn`, unless damage
    /// of that segment is known.
    pub(crate) fn note_unread(&self, lsn: Lsn, error: &ReadError) {
        let found = match error {
            ReadError::Corrupt(corruption) => self.segments.get(corruption.segment),
            ReadError::Missing { segment, .. } => self.segments.get(*segment),
            ReadError::Io(failure) if is_of_the_file(&failure.source) => self.segments.find(lsn),
            _ => None,
        };
        let Some(segment) = found.filter(|segment| segment.is_sealed()) else { return };
        if self.scrub.fault_of(segment.number()).is_some() {
            return;
        }
        match error {
            ReadError::Corrupt(corruption) => self.note_damage(&segment, corruption.clone()),
            ReadError::Missing { .. } if self.is_missing(&segment) => self.note_missing(&segment),
            ReadError::Missing { .. } => {}
            _ => {
                let damage = segment.damage(0, Fault::Unreadable);
                self.note_damage(&segment, Corruption { lsn, ..damage });
            }
        }
    }

    /// Takes the turn to replace segments. Fails if the disk does not answer the thread that has
    /// it.
    pub(crate) fn take_scrub_turn(&self) -> Result<MutexGuard<'_, ()>, IoFailure> {
        self.scrub.wanted.fetch_add(1, Ordering::SeqCst);
        let turn = self.lock_in_time(&self.scrub.turn, &self.scrub.answered_ms);
        self.scrub.wanted.fetch_sub(1, Ordering::SeqCst);
        turn.inspect(|_| self.note_scrub())
    }

    /// Takes the turn for the scrub itself, after repairs and truncations that wait for it.
    fn take_turn_last(&self) -> Result<MutexGuard<'_, ()>, IoFailure> {
        if self.has_threads && self.scrub.wanted.load(Ordering::SeqCst) > 0 {
            self.threads.stopping.wait_timeout(YIELD_PAUSE);
        }
        let turn = self.lock_in_time(&self.scrub.turn, &self.scrub.answered_ms);
        turn.inspect(|_| self.note_scrub())
    }

    /// Waits as long as the scrub may take to read this many bytes.
    pub(crate) fn pace_scrub(&self, segment: &Arc<Segment>, file: &Arc<dyn DiskFile>, read: u64) {
        self.paced(segment, &**file).pause(read);
    }

    /// A separate handle, which does not keep the file from being recycled. The scrub is slow, and
    /// the log may drop the segment meanwhile. Without a file to recycle, the next segment would be
    /// written twice.
    fn open_for_scrub(&self, segment: &Segment) -> io::Result<Arc<dyn DiskFile>> {
        open_segment(&*self.disk, segment.number(), Access::Read)
    }

    /// Compares a segment with its parity, and repairs the segment. `None` if new parity has to be
    /// written, because there is none or it is damaged.
    fn check_parity(&self, segment: &Arc<Segment>) -> io::Result<Option<Found>> {
        if !segment.has_parity() {
            return Ok(None);
        }
        let Some(parity) = if_whole(segment.parity(&*self.disk))? else { return Ok(None) };
        let file = self.open_for_scrub(segment)?;
        let paced = self.paced(segment, parity.protected(&*file));
        let layout = parity.layout;
        let mut damaged = 0;
        let mut piece = Aligned::zeroed(PIECE_BYTES);
        for slab in 0..layout.slabs() {
            let mut is_whole = true;
            for (offset, bytes) in pieces_of(layout, slab) {
                let read = paced.read(&mut piece, offset);
                is_whole &= read.is_ok() && parity.matches_at(offset, &piece[..bytes]);
                if !paced.should_continue() {
                    return Ok(Some(Found::Interrupted));
                }
            }
            if is_whole {
                continue;
            }
            match parity.rebuilt_slab(&*file, slab) {
                Ok((_, units)) => damaged += to_u64(units),
                // Parity does not suffice. The batches show what is left.
                Err(_) => {
                    return Ok(match self.read_once(segment, &file, None)? {
                        // The parity belongs to other bytes, and is useless.
                        Ok(digest) if digest == parity.header.digest => None,
                        // The records are valid, but not those that were sealed. Only the parity
                        // shows that, so it stays.
                        Ok(_) => Some(not_sealed(segment)),
                        Err(found) => Some(found),
                    });
                }
            }
        }
        if parity.is_inside() && (damaged > 0 || !parity.is_whole()) {
            return self.mend_packed(segment, rebuilt(file, parity), damaged).map(Some);
        }
        if damaged > 0 {
            if !self.still_has(segment)? {
                return Ok(Some(Found::Interrupted));
            }
            self.counters.lock().units_damaged += damaged;
            self.replace_damaged(segment, &file, &parity)?;
            self.counters.lock().units_mended += damaged;
        }
        if !parity.is_whole() {
            return Ok(None);
        }
        self.segments.handle_protected(segment, parity.header.digest, true);
        Ok(Some(Found::Whole))
    }

    /// Whether the log still has the segment, so that the bytes were read from it. Takes the lock,
    /// because a truncation writes to files before it changes the table of segments.
    fn still_has(&self, segment: &Arc<Segment>) -> io::Result<bool> {
        let _maintenance = self.lock_maintenance_in_time().map_err(io::Error::other)?;
        Ok(self.segments.has(segment))
    }

    fn note_scrub(&self) {
        self.scrub.answered_ms.store(self.disk.running_ms(), Ordering::Relaxed);
    }

    fn paced<'a>(&'a self, segment: &'a Arc<Segment>, file: &'a dyn DiskFile) -> PacedFile<'a> {
        let batches = Cell::new(self.counters.lock().batches);
        PacedFile { shared: self, segment, file, due: Cell::new(Instant::now()), batches }
    }

    /// Reads a segment once: verifies its batches, computes its digest, and writes its parity.
    fn protect(&self, segment: &Arc<Segment>) -> io::Result<Found> {
        // Otherwise a checkpoint needs the room: without one, nothing frees space.
        let has_room = !self.lacks_space.load(Ordering::Acquire);
        let file = self.open_for_scrub(segment)?;
        let number = segment.number();
        let bytes = segment.header.segment_bytes;
        let is_packed = segment.packed_bytes().is_some();
        let name = parity::file_name(number);
        let beside = match self.config.parity && !is_packed && has_room {
            true => Some(NewFile::create(&*self.disk, &name, Layout::of(bytes).file_bytes())?),
            false => None,
        };
        let has_parity = beside.is_some();
        let mut writer = beside.as_ref().map(|file| ParityWriter::new(Arc::clone(file), 0, bytes));
        let read = self.read_once(segment, &file, writer.as_mut());
        let digest = match read {
            Ok(Ok(digest)) => digest,
            other => return other.map(|found| found.expect_err("a digest was handled above")),
        };
        if segment.digest().is_some_and(|known| known != digest) {
            return Ok(not_sealed(segment));
        }
        if !has_room && (is_packed || !self.config.pack) {
            return Ok(Found::Interrupted);
        }
        if is_packed {
            return self.mend_packed(segment, file, 0);
        }
        if let (Some(writer), Some(file)) = (writer, beside) {
            writer.finish(&segment.header, segment.extent().end_lsn, digest)?;
            let _maintenance = self.lock_maintenance_in_time().map_err(io::Error::other)?;
            if !self.segments.has(segment) {
                // The segment was dropped or truncated meanwhile.
                return Ok(Found::Interrupted);
            }
            file.rename()?;
            self.sync_directory()?;
        }
        self.segments.handle_protected(segment, digest, has_parity);
        self.counters.lock().segments_protected += 1;
        Ok(Found::Whole)
    }

    /// The digest of a whole segment, or what was found instead.
    fn read_once(
        &self,
        segment: &Arc<Segment>,
        file: &Arc<dyn DiskFile>,
        mut writer: Option<&mut ParityWriter>,
    ) -> io::Result<Result<Digest, Found>> {
        let mut assembler = Assembler::new(segment);
        let layout = Layout::of(segment.header.segment_bytes);
        let paced = self.paced(segment, &**file);
        let mut piece = Aligned::zeroed(PIECE_BYTES);
        for (offset, bytes) in (0..layout.slabs()).flat_map(|slab| pieces_of(layout, slab)) {
            if paced.read(&mut piece, offset).is_err() {
                // The path to the disk may have changed.
                self.disk.pause(LOOK_INTERVAL);
                if paced.read(&mut piece, offset).is_err() {
                    return Ok(Err(Found::Damaged(assembler.chain.damage(Fault::Unreadable))));
                }
            }
            assembler.add(&piece[..bytes]);
            if let Some(writer) = &mut writer {
                writer.add(&piece[..bytes])?;
            }
            if !paced.should_continue() {
                return Ok(Err(Found::Interrupted));
            }
        }
        let index = std::mem::take(&mut assembler.index);
        let digest = assembler.finish();
        if digest.is_err() || !self.config.is_replica {
            return Ok(digest.map_err(Found::Damaged));
        }
        // Other replicas have copies of header and footer, so damage there can be repaired.
        let ends = match segment.header_is_derived {
            true => Some((0, Fault::Checksum)),
            false => check_ends(&**file, &segment.header, &segment.extent(), Some(&index))?,
        };
        Ok(match ends {
            None => digest.map_err(Found::Damaged),
            Some((offset, fault)) => Err(Found::Damaged(segment.damage(offset, fault))),
        })
    }

    /// Replaces a damaged segment by a file that was rebuilt from parity.
    fn replace_damaged(
        &self,
        segment: &Arc<Segment>,
        damaged: &Arc<dyn DiskFile>,
        parity: &Parity,
    ) -> io::Result<()> {
        let name = file_name(segment.number());
        let bytes = segment.header.segment_bytes;
        let file = NewFile::create_with_suffix(&*self.disk, &name, MEND_SUFFIX, bytes)?;
        parity.restore(&**damaged, &**file, &|| self.note_scrub())?;
        let _maintenance = self.lock_maintenance_in_time().map_err(io::Error::other)?;
        if !self.segments.has(segment) {
            return Ok(());
        }
        file.rename()?;
        self.sync_directory()?;
        segment.handle_replaced();
        Ok(())
    }
}

impl Log {
    /// Reads every sealed segment, repairs damage that parity covers, and returns when it is done.
    /// It reads at most [`Config::scrub_bytes_per_second`](crate::Config::scrub_bytes_per_second),
    /// and less while records are appended; with 0 there, it does not pause. [`Log::stats`] and
    /// [`Log::damage`] have the result.
    ///
    /// # Errors
    /// [`ChangeError::Poisoned`].
    pub fn scrub(&self) -> Result<(), ChangeError> {
        self.shared.check_health().map_err(ChangeError::Poisoned)?;
        self.shared.scrub_all();
        // Otherwise the scrub thread packs.
        while !self.shared.has_threads && self.shared.pack_next() {}
        Ok(())
    }
}

/// Offset and length of each piece of a slab. Pieces are whole units.
fn pieces_of(layout: Layout, slab: usize) -> impl Iterator<Item = (u64, usize)> {
    let start = to_u64(slab * SLAB_BYTES);
    pieces(start..start + to_u64(layout.data_units(slab) * UNIT_BYTES), PIECE_BYTES)
}

/// The records are valid, but not those that were sealed.
fn not_sealed(segment: &Segment) -> Found {
    Found::Damaged(segment.damage(0, Fault::Digest))
}

/// The result of reading one segment.
enum Found {
    /// The segment is whole, possibly after a repair.
    Whole,
    /// Damage that parity cannot repair.
    Damaged(Corruption),
    /// The log stops or has failed, or it dropped the segment.
    Interrupted,
}
