//! Scrubs one sealed segment: checks it against its parity and repairs it, or gives it a digest and
//! parity if it has none.
//!
//! The caller holds the scrub's turn. The invariants are listed in `scrub`.

use std::io;

use super::{Found, LOOK_INTERVAL, PIECE_BYTES};
use crate::Fault;
use crate::directory::file_names::MEND_SUFFIX;
use crate::directory::files::NewFile;
use crate::disk::{Aligned, DiskFile};
use crate::error::if_whole;
use crate::format::parity::{self, Layout, UNIT_BYTES};
use crate::format::{Digest, file_name, pieces, to_u64};
use crate::log::shared::LogShared;
use crate::segment::batches::Assembler;
use crate::segment::parity::{Parity, ParityWriter, SLAB_BYTES, rebuilt};
use crate::segment::{Segment, check_ends};
use crate::sync::Arc;
use crate::sync::atomic::Ordering;

impl LogShared {
    /// Compares a segment with its parity, and repairs the segment. `None` if new parity has to be
    /// written, because there is none or it is damaged.
    pub(super) fn check_parity(&self, segment: &Arc<Segment>) -> io::Result<Option<Found>> {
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

    /// Reads a segment once: verifies its batches, computes its digest, and writes its parity.
    pub(super) fn protect(&self, segment: &Arc<Segment>) -> io::Result<Found> {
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
/// Offset and length of each piece of a slab. Pieces are whole units.
fn pieces_of(layout: Layout, slab: usize) -> impl Iterator<Item = (u64, usize)> {
    let start = to_u64(slab * SLAB_BYTES);
    pieces(start..start + to_u64(layout.data_units(slab) * UNIT_BYTES), PIECE_BYTES)
}

/// The records are valid, but not those that were sealed.
fn not_sealed(segment: &Segment) -> Found {
    Found::Damaged(segment.damage(0, Fault::Digest))
}
