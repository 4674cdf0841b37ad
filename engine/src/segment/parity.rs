//! Parity of sealed segments: writes it, and rebuilds damaged segments from it. Opens the files of
//! segments.
//!
//! Owns the parity (`format::parity`), which is in a file beside a plain segment and at the end of
//! a packed one, and [`rebuilt`], which rebuilds damaged units of a segment during reads. Does not
//! decide when parity is written, and does not replace damaged segments (`scrub`).
//!
//! Invariants
//!  Z1. A rebuilt unit matches the checksum that was taken when the segment was whole.
//!      checked in `rebuild`
//!  Z2. A parity file gets its name after it was synced. `finish` before `publish`
//!
//! Bounds: a `SlabEncoder` while parity is written; one slab (4 MiB), its parity, and 8 MiB for the
//! decoder while units are rebuilt.
//! Crash: perhaps a temporary file; the segment is then protected again.

mod encoder;
mod rebuilt_file;
mod writer;

use std::io;
use std::sync::Arc;

use reed_solomon_simd::engine::Naive;
use reed_solomon_simd::rate::{DefaultRateDecoder, RateDecoder as _};

pub(super) use self::rebuilt_file::RebuiltFile;
pub(crate) use self::rebuilt_file::rebuilt;
pub(crate) use self::writer::ParityWriter;
pub(crate) use super::open::open_segment;
use super::open::parity_in;
use crate::directory::files::read_blocks;
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::format::parity::{
    HEADER_BYTES, Layout, ParityHeader, SLAB_UNITS, UNIT_BYTES, UnitChecksums, file_name,
};
use crate::format::segment;
use crate::format::{SegmentHeader, to_u64, to_usize};
use crate::segment::packed::PackedFile;
use crate::{Fault, Lsn};

/// Bytes of a full slab.
pub(crate) const SLAB_BYTES: usize = SLAB_UNITS * UNIT_BYTES;

/// The parity of a segment.
#[derive(Debug)]
pub(crate) struct Parity {
    file: Arc<dyn DiskFile>,
    /// Where it starts in its file. 0 if that is a file of its own.
    start: u64,
    pub(crate) layout: Layout,
    checksums: UnitChecksums,
    pub(crate) header: ParityHeader,
    /// Whether a copy of header or table is damaged, or one of those of a packed segment.
    is_damaged: bool,
}

impl Parity {
    /// Opens the parity of a segment. The error is `NotFound` if there is none. The fault is that
    /// no copy of header and table is valid, or that they belong to another segment.
    pub(crate) fn open(
        disk: &dyn Disk,
        log_id: u128,
        segment: u64,
        segment_bytes: u64,
    ) -> io::Result<Parity> {
        let parity = match disk.open(&file_name(segment), Access::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let raw = disk.open(&segment::file_name(segment), Access::Read)?;
                let start = parity_in(&*raw)?.ok_or(error)?;
                let has_tail = PackedFile::open(Arc::clone(&raw)).is_some_and(|p| p.has_tail());
                let parity = Parity::load(raw, start, start)?;
                Parity { is_damaged: parity.is_damaged || !has_tail, ..parity }
            }
            beside => Parity::load(beside?, 0, segment_bytes)?,
        };
        match &parity.header {
            header if header.log_id != log_id => Err(Fault::ForeignLog.into()),
            header if header.segment != segment => Err(Fault::Misplaced.into()),
            _ => Ok(parity),
        }
    }

    /// The parity of `bytes` bytes that starts at this offset of a file.
    pub(super) fn load(file: Arc<dyn DiskFile>, start: u64, bytes: u64) -> Result<Parity, Fault> {
        let layout = Layout::of(bytes);
        let mut found = Err(Fault::Short);
        let mut is_damaged = false;
        let read =
            |at, bytes| read_blocks(&*file, start + at, bytes).map_err(|_| Fault::Unreadable);
        let read_copy = |(header_at, table_at)| {
            let header = ParityHeader::decode(&read(header_at, HEADER_BYTES)?)?;
            if Layout::of(header.segment_bytes) != layout {
                return Err(Fault::Misplaced);
            }
            let checksums = UnitChecksums::decode(&header, &read(table_at, layout.table_bytes())?)?;
            Ok((header, checksums))
        };
        for places in layout.copies() {
            match read_copy(places) {
                Ok(copy) if found.is_err() => found = Ok(copy),
                Ok(_) => {}
                Err(fault) => {
                    is_damaged = true;
                    found = found.map_err(|_| fault);
                }
            }
        }
        let (header, checksums) = found?;
        if header.segment_bytes != bytes {
            return Err(Fault::Misplaced);
        }
        Ok(Parity { file, start, layout, checksums, header, is_damaged })
    }

    /// As [`Parity::open`]. It is also a fault if the segment had other records when the parity was
    /// written.
    pub(crate) fn with(
        disk: &dyn Disk,
        header: &SegmentHeader,
        end_lsn: Lsn,
    ) -> io::Result<Parity> {
        let parity = Parity::open(disk, header.log_id, header.segment, header.segment_bytes)?;
        let lsns = header.base_lsn..end_lsn;
        let its_lsns = parity.header.base_lsn..parity.header.end_lsn;
        if its_lsns == lsns { Ok(parity) } else { Err(Fault::Chain.into()) }
    }

    /// Whether it is in the packed segment that it protects.
    pub(crate) fn is_inside(&self) -> bool {
        self.start > 0
    }

    /// The bytes that it protects: those of the packed file, or those of the segment.
    pub(crate) fn protected<'f>(&self, segment: &'f dyn DiskFile) -> &'f dyn DiskFile {
        match PackedFile::of(segment) {
            Some(packed) if self.is_inside() => &*packed.raw,
            _ => segment,
        }
    }

    /// Whether no byte of the parity file is damaged.
    pub(crate) fn is_whole(&self) -> bool {
        let all_whole = |slab| self.whole_parity(slab).iter().all(Option::is_some);
        !self.is_damaged && (0..self.layout.slabs()).all(all_whole)
    }

    /// The parity units of a slab; `None` for damaged ones.
    fn whole_parity(&self, slab: usize) -> Vec<Option<Vec<u8>>> {
        let mut unit_bytes = Aligned::zeroed(UNIT_BYTES);
        let mut read = |unit| {
            let offset = self.start + self.layout.parity_offset(slab, unit);
            let filled = self.file.read_direct_at(&mut unit_bytes, offset).ok()?;
            let is_whole =
                filled == UNIT_BYTES && self.checksums.parity_is_whole(slab, unit, &unit_bytes);
            is_whole.then(|| unit_bytes.to_vec())
        };
        (0..self.layout.parity_units(slab)).map(&mut read).collect()
    }

    /// Reads a slab of the segment, and returns which of its units are damaged or unreadable.
    fn read_slab(&self, segment: &dyn DiskFile, slab: usize) -> (Aligned, Vec<usize>) {
        let segment = self.protected(segment);
        let units = self.layout.data_units(slab);
        let start = to_u64(slab * SLAB_BYTES);
        let mut bytes = Aligned::zeroed(units * UNIT_BYTES);
        if segment.read_direct_at(&mut bytes, start).is_err() {
            // Reads each unit alone, to get those that are readable.
            let mut unit_bytes = Aligned::zeroed(UNIT_BYTES);
            for (unit, place) in bytes.chunks_exact_mut(UNIT_BYTES).enumerate() {
                unit_bytes.fill(0);
                let offset = start + to_u64(unit * UNIT_BYTES);
                // The checksum also finds an unreadable unit.
                let _ = segment.read_direct_at(&mut unit_bytes, offset);
                place.copy_from_slice(&unit_bytes);
            }
        }
        let is_damaged = |(unit, bytes): (usize, &[u8])| {
            (!self.checksums.data_is_whole(slab, unit, bytes)).then_some(unit)
        };
        let damaged = bytes.chunks_exact(UNIT_BYTES).enumerate().filter_map(is_damaged).collect();
        (bytes, damaged)
    }

    /// Whether whole units, read at an offset of the segment, are undamaged.
    pub(crate) fn matches_at(&self, offset: u64, bytes: &[u8]) -> bool {
        let first = to_usize(offset) / UNIT_BYTES;
        bytes.chunks_exact(UNIT_BYTES).zip(first..).all(|(bytes, unit)| {
            self.checksums.data_is_whole(unit / SLAB_UNITS, unit % SLAB_UNITS, bytes)
        })
    }

    /// Whether the whole segment is undamaged. Calls `progress` before each slab.
    pub(crate) fn matches(&self, segment: &dyn DiskFile, progress: &dyn Fn()) -> bool {
        (0..self.layout.slabs()).all(|slab| {
            progress();
            self.read_slab(segment, slab).1.is_empty()
        })
    }

    /// Writes the segment to a new file as it was, syncs the file, and reads it back.
    pub(crate) fn restore(
        &self,
        damaged: &dyn DiskFile,
        file: &dyn DiskFile,
        progress: &dyn Fn(),
    ) -> io::Result<()> {
        let changed = || io::Error::other("the damage grew during the repair");
        for slab in 0..self.layout.slabs() {
            progress();
            let (content, _) = self.rebuilt_slab(damaged, slab).map_err(|_| changed())?;
            let start = to_u64(slab * SLAB_BYTES);
            let end = self.header.segment_bytes.min(start + to_u64(content.len()));
            file.write_at(&content[..to_usize(end - start)], start)?;
        }
        file.sync()?;
        if self.matches(file, progress) { Ok(()) } else { Err(changed()) }
    }

    /// Whether each part of the segment is undamaged or can be rebuilt.
    pub(crate) fn can_rebuild(&self, segment: &dyn DiskFile) -> bool {
        (0..self.layout.slabs()).all(|slab| self.rebuilt_slab(segment, slab).is_ok())
    }

    /// Reads a slab and rebuilds its damaged units. Returns the slab and the number of rebuilt
    /// units, or a fault if too many are damaged or a rebuilt one does not match its checksum.
    pub(crate) fn rebuilt_slab(
        &self,
        segment: &dyn DiskFile,
        slab: usize,
    ) -> Result<(Aligned, usize), Fault> {
        let (mut bytes, damaged) = self.read_slab(segment, slab);
        if !damaged.is_empty() {
            self.rebuild(slab, &mut bytes, &damaged)?;
        }
        Ok((bytes, damaged.len()))
    }

    fn rebuild(&self, slab: usize, bytes: &mut Aligned, damaged: &[usize]) -> Result<(), Fault> {
        let parity = self.whole_parity(slab);
        if parity.iter().flatten().count() < damaged.len() {
            return Err(Fault::Body);
        }
        // It would refuse other numbers and lengths of units.
        let refused = |_| Fault::Body;
        let data = self.layout.data_units(slab);
        let mut decoder =
            DefaultRateDecoder::new(data, parity.len(), UNIT_BYTES, Naive::new(), None)
                .map_err(refused)?;
        for (unit, bytes) in bytes.chunks_exact(UNIT_BYTES).enumerate() {
            if !damaged.contains(&unit) {
                decoder.add_original_shard(unit, bytes).map_err(refused)?;
            }
        }
        for (unit, bytes) in parity.iter().enumerate() {
            if let Some(bytes) = bytes {
                decoder.add_recovery_shard(unit, bytes).map_err(refused)?;
            }
        }
        for (unit, rebuilt) in decoder.decode().map_err(refused)?.restored_original_iter() {
            if !self.checksums.data_is_whole(slab, unit, rebuilt) {
                return Err(Fault::Checksum);
            }
            bytes[unit * UNIT_BYTES..][..UNIT_BYTES].copy_from_slice(rebuilt);
        }
        Ok(())
    }
}
