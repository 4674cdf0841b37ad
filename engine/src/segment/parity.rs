//! Parity of sealed segments: loads it, checks a segment against it, and rebuilds damaged units.
//!
//! A unit is 4 KiB of a segment. Up to 1024 units form a slab, which has its own Reed-Solomon
//! parity units.
//!
//! A plain segment has a separate parity file (`format::parity`), whereas a packed segment embeds
//! its parity. `writer` computes it, and `rebuilt_file` rebuilds units during reads.
//! `log::scrubber` decides when parity is written, and replaces damaged segments.
//!
//! Invariants
//!  PARITY-1. A rebuilt unit matches the checksum that was computed when the segment was intact.
//!      Checked in `rebuild`.
//!  PARITY-2. A parity file gets its final name only after it has been synced: the scrub renames it
//!      after `ParityWriter::finish`.
//!
//! Bounds: one slab (4 MiB), its parity, and 8 MiB for the decoder while units are rebuilt.
//! Crash: a temporary file may be left. The scrub then writes the parity again.

mod encoder;
mod rebuilt_file;
mod writer;

use std::io;
use std::sync::Arc;

use reed_solomon_simd::engine::Naive;
use reed_solomon_simd::rate::{DefaultRateDecoder, RateDecoder as _};

pub(crate) use self::rebuilt_file::{RebuiltFile, rebuilt};
pub(crate) use self::writer::ParityWriter;
use super::open::packed_parity_offset;
use crate::directory::files::read_blocks;
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::error::fault_of;
use crate::format::parity::{
    HEADER_BYTES, Layout, ParityHeader, SLAB_UNITS, UNIT_BYTES, UnitChecksums, file_name,
};
use crate::format::segment;
use crate::format::{SegmentHeader, to_u64, to_usize};
use crate::segment::packed::PackedFile;
use crate::{Fault, Lsn};

/// The size of a full slab.
pub(crate) const SLAB_BYTES: usize = SLAB_UNITS * UNIT_BYTES;

/// The parity of a segment, opened for checking and rebuilding.
#[derive(Debug)]
pub(crate) struct Parity {
    file: Arc<dyn DiskFile>,
    /// Where the parity starts in `file`: 0 in a parity file, and after the frames in a packed one.
    start: u64,
    pub(crate) layout: Layout,
    checksums: UnitChecksums,
    pub(crate) header: ParityHeader,
    /// Whether any copy of the metadata is damaged: the parity's header or checksum table or, in a
    /// packed file, that file's header or frame table.
    has_damaged_metadata: bool,
}

/// The content of a slab, and the indexes of the units that were damaged or unreadable on disk.
pub(crate) struct Slab {
    bytes: Aligned,
    damaged_units: Vec<usize>,
}

impl Slab {
    pub(crate) fn damaged_count(&self) -> u64 {
        to_u64(self.damaged_units.len())
    }
}

impl Parity {
    /// Opens the parity of a segment.
    ///
    /// # Errors
    /// `NotFound` if the segment has no parity. A [`Fault`] if no copy of header and table is
    /// valid, or if they belong to another segment.
    pub(crate) fn open(
        disk: &dyn Disk,
        log_id: u128,
        segment: u64,
        segment_bytes: u64,
    ) -> io::Result<Parity> {
        let parity = match disk.open(&file_name(segment), Access::Read) {
            // A crash may have left the parity file of a segment that is now packed. After a
            // compaction, that file describes other records.
            Ok(file) => match Parity::open_embedded(disk, segment) {
                Ok(Some(embedded)) => embedded,
                Err(error) if fault_of(&error).is_some() => return Err(error),
                Ok(None) | Err(_) => Parity::load(file, 0, segment_bytes)?,
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Parity::open_embedded(disk, segment)?.ok_or(error)?
            }
            Err(error) => return Err(error),
        };
        if parity.header.log_id != log_id {
            return Err(Fault::ForeignLog.into());
        }
        if parity.header.segment != segment {
            return Err(Fault::Misplaced.into());
        }
        Ok(parity)
    }

    /// Like [`Parity::open`], and also fails if the segment held a different range of LSNs when the
    /// parity was written.
    pub(crate) fn open_sealed(
        disk: &dyn Disk,
        header: &SegmentHeader,
        end_lsn: Lsn,
    ) -> io::Result<Parity> {
        let parity = Parity::open(disk, header.log_id, header.segment, header.segment_bytes)?;
        if parity.header.base_lsn != header.base_lsn || parity.header.end_lsn != end_lsn {
            return Err(Fault::Chain.into());
        }
        Ok(parity)
    }

    /// Opens the parity in a packed segment; `None` if the segment is a plain one.
    fn open_embedded(disk: &dyn Disk, segment: u64) -> io::Result<Option<Parity>> {
        let raw = disk.open(&segment::file_name(segment), Access::Read)?;
        let Some(start) = packed_parity_offset(&*raw)? else { return Ok(None) };
        let packed = PackedFile::open(Arc::clone(&raw));
        let is_tail_intact = packed.is_some_and(|packed| packed.is_tail_intact());

        let mut parity = Parity::load_embedded(raw, start)?;
        parity.has_damaged_metadata |= !is_tail_intact;
        Ok(Some(parity))
    }

    /// Loads the parity at the offset `start` of a file. It protects all bytes before it.
    pub(crate) fn load_embedded(raw: Arc<dyn DiskFile>, start: u64) -> Result<Parity, Fault> {
        // The offset of the parity is also the number of bytes that it protects.
        Parity::load(raw, start, start)
    }

    /// Loads the parity that starts at the offset `start` of a file, and protects `protected_bytes`
    /// bytes. Uses the first valid copy of header and table.
    fn load(file: Arc<dyn DiskFile>, start: u64, protected_bytes: u64) -> Result<Parity, Fault> {
        let layout = Layout::of(protected_bytes);
        let [first, second] = layout.copies().map(|(header_at, table_at)| {
            read_copy(&*file, layout, start + header_at, start + table_at)
        });
        let has_damaged_metadata = first.is_err() || second.is_err();
        let (header, checksums) = first.or(second)?;
        if header.segment_bytes != protected_bytes {
            return Err(Fault::Misplaced);
        }
        Ok(Parity { file, start, layout, checksums, header, has_damaged_metadata })
    }

    /// Whether the parity is inside the packed segment that it protects.
    pub(crate) fn is_embedded(&self) -> bool {
        self.start > 0
    }

    /// The file whose bytes the parity protects: the raw file if the parity is embedded, and
    /// otherwise `segment` itself.
    pub(crate) fn protected_file<'f>(&self, segment: &'f dyn DiskFile) -> &'f dyn DiskFile {
        match PackedFile::of(segment) {
            Some(packed) if self.is_embedded() => &**packed.raw(),
            _ => segment,
        }
    }

    /// Whether no byte of the parity file is damaged.
    pub(crate) fn is_intact(&self) -> bool {
        let is_slab_intact = |slab| self.read_parity_units(slab).iter().all(Option::is_some);
        !self.has_damaged_metadata && (0..self.layout.slabs()).all(is_slab_intact)
    }

    /// The parity units of a slab; `None` for damaged ones.
    fn read_parity_units(&self, slab: usize) -> Vec<Option<Vec<u8>>> {
        let mut unit_bytes = Aligned::zeroed(UNIT_BYTES);
        let mut units = Vec::with_capacity(self.layout.parity_units(slab));
        for unit in 0..self.layout.parity_units(slab) {
            let offset = self.start + self.layout.parity_offset(slab, unit);
            let read = self.file.read_direct_at(&mut unit_bytes, offset);
            let is_intact = read.is_ok_and(|filled| filled == UNIT_BYTES)
                && self.checksums.parity_is_intact(slab, unit, &unit_bytes);
            units.push(is_intact.then(|| unit_bytes.to_vec()));
        }
        units
    }

    /// Reads a slab of the segment as it is on disk.
    fn read_slab(&self, segment: &dyn DiskFile, slab: usize) -> Slab {
        let segment = self.protected_file(segment);
        let units = self.layout.data_units(slab);
        let start = to_u64(slab * SLAB_BYTES);
        let mut bytes = Aligned::zeroed(units * UNIT_BYTES);
        if segment.read_direct_at(&mut bytes, start).is_err() {
            // Retry unit by unit, so that one bad sector does not lose the whole slab.
            let mut unit_bytes = Aligned::zeroed(UNIT_BYTES);
            for (unit, target) in bytes.chunks_exact_mut(UNIT_BYTES).enumerate() {
                unit_bytes.fill(0);
                let offset = start + to_u64(unit * UNIT_BYTES);
                // The error is not needed: an unreadable unit fails its checksum below.
                let _ = segment.read_direct_at(&mut unit_bytes, offset);
                target.copy_from_slice(&unit_bytes);
            }
        }

        let mut damaged_units = Vec::new();
        for (unit, unit_bytes) in bytes.chunks_exact(UNIT_BYTES).enumerate() {
            if !self.checksums.data_is_intact(slab, unit, unit_bytes) {
                damaged_units.push(unit);
            }
        }
        Slab { bytes, damaged_units }
    }

    /// Whether the complete units in `bytes`, read at this offset of the segment, are intact.
    pub(crate) fn matches_at(&self, offset: u64, bytes: &[u8]) -> bool {
        let first = to_usize(offset) / UNIT_BYTES;
        bytes.chunks_exact(UNIT_BYTES).zip(first..).all(|(bytes, unit)| {
            self.checksums.data_is_intact(unit / SLAB_UNITS, unit % SLAB_UNITS, bytes)
        })
    }

    /// Whether every unit of the segment matches its checksum. Calls `progress` before each slab.
    pub(crate) fn matches(&self, segment: &dyn DiskFile, progress: &dyn Fn()) -> bool {
        for slab in 0..self.layout.slabs() {
            progress();
            if !self.read_slab(segment, slab).damaged_units.is_empty() {
                return false;
            }
        }
        true
    }

    /// Writes the original bytes of a damaged segment to a new file, syncs that file, and reads it
    /// back.
    pub(crate) fn restore(
        &self,
        damaged: &dyn DiskFile,
        file: &dyn DiskFile,
        progress: &dyn Fn(),
    ) -> io::Result<()> {
        let new_damage_error = || io::Error::other("more blocks became corrupt during the repair");
        for slab in 0..self.layout.slabs() {
            progress();
            let content = self.rebuilt_slab(damaged, slab).map_err(|_| new_damage_error())?.bytes;
            let start = to_u64(slab * SLAB_BYTES);
            let end = self.header.segment_bytes.min(start + to_u64(content.len()));
            file.write_at(&content[..to_usize(end - start)], start)?;
        }
        file.sync()?;
        if self.matches(file, progress) { Ok(()) } else { Err(new_damage_error()) }
    }

    /// Whether each part of the segment is undamaged or can be rebuilt.
    pub(crate) fn can_rebuild(&self, segment: &dyn DiskFile) -> bool {
        (0..self.layout.slabs()).all(|slab| self.rebuilt_slab(segment, slab).is_ok())
    }

    /// Reads a slab and rebuilds its damaged units. Fails if too many are damaged, or if a rebuilt
    /// one does not match its checksum.
    pub(crate) fn rebuilt_slab(
        &self,
        segment: &dyn DiskFile,
        number: usize,
    ) -> Result<Slab, Fault> {
        let mut slab = self.read_slab(segment, number);
        if !slab.damaged_units.is_empty() {
            self.rebuild(number, &mut slab.bytes, &slab.damaged_units)?;
        }
        Ok(slab)
    }

    /// Replaces the `damaged` units in the bytes of a slab with units rebuilt from parity.
    fn rebuild(&self, slab: usize, bytes: &mut Aligned, damaged: &[usize]) -> Result<(), Fault> {
        let parity = self.read_parity_units(slab);
        if parity.iter().flatten().count() < damaged.len() {
            return Err(Fault::Body);
        }

        // The decoder fails only for a wrong number or length of units.
        let decoder_fault = |_| Fault::Body;
        let data_units = self.layout.data_units(slab);
        let mut decoder =
            DefaultRateDecoder::new(data_units, parity.len(), UNIT_BYTES, Naive::new(), None)
                .map_err(decoder_fault)?;
        for (unit, bytes) in bytes.chunks_exact(UNIT_BYTES).enumerate() {
            if !damaged.contains(&unit) {
                decoder.add_original_shard(unit, bytes).map_err(decoder_fault)?;
            }
        }
        for (unit, bytes) in parity.iter().enumerate() {
            if let Some(bytes) = bytes {
                decoder.add_recovery_shard(unit, bytes).map_err(decoder_fault)?;
            }
        }

        for (unit, rebuilt) in decoder.decode().map_err(decoder_fault)?.restored_original_iter() {
            if !self.checksums.data_is_intact(slab, unit, rebuilt) {
                return Err(Fault::Checksum);
            }
            bytes[unit * UNIT_BYTES..][..UNIT_BYTES].copy_from_slice(rebuilt);
        }
        Ok(())
    }
}

/// Reads one copy of the header and the table of checksums.
fn read_copy(
    file: &dyn DiskFile,
    layout: Layout,
    header_offset: u64,
    table_offset: u64,
) -> Result<(ParityHeader, UnitChecksums), Fault> {
    let block = read_blocks(file, header_offset, HEADER_BYTES).map_err(|_| Fault::Unreadable)?;
    let header = ParityHeader::decode(&block)?;
    if Layout::of(header.segment_bytes) != layout {
        return Err(Fault::Misplaced);
    }
    let table =
        read_blocks(file, table_offset, layout.table_bytes()).map_err(|_| Fault::Unreadable)?;
    let checksums = UnitChecksums::decode(&header, &table)?;
    Ok((header, checksums))
}
