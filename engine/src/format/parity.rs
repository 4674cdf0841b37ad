//! Parity files: the data to find and rebuild damaged blocks of a sealed segment.
//!
//! Layout: FORMAT.md, "Digest and parity". This module also computes the digest over the records of
//! a segment. `crate::segment::parity` computes the parity.
//!
//! Invariant Y1: header and checksums are stored at both ends of the file, so that damage at one
//! place does not make the parity units useless.
//!                                                       test
//!                                                       `the_parts_of_a_parity_file_do_not_overlap`

use super::batch::{BatchHeader, ProducerRun, Records, producer_runs};
use super::bytes::{checksum, open_block, parse_number, put_block, to_u32, to_u64, to_usize};
use super::limits::COUNT_MAX;
use super::stream_runs::{StreamRun, stream_runs};
use super::table::Digest;
use super::version::{Fault, MAGIC_PARITY, VERSION};
use crate::{Lsn, layout};

/// Bytes of a unit. Damage is detected and rebuilt in whole units.
pub const UNIT_BYTES: usize = 4096;
/// Data units of a slab; the last slab can have fewer. The data units of a slab share its parity
/// units.
pub const SLAB_UNITS: usize = 1024;
/// Data units for each parity unit.
pub const UNITS_PER_PARITY: usize = 32;
/// Minimum number of parity units of a slab.
const PARITY_UNITS_MIN: usize = 2;
/// Bytes of the header, which is at both ends of the file.
pub const HEADER_BYTES: usize = 4096;
const CHECKSUM_AT: usize = HEADER_BYTES - 4;
const CHECKSUM_BYTES: usize = 4;
/// The most bytes that one file protects. A packed segment is longer than a plain one if its
/// records do not get shorter.
pub(crate) const DATA_BYTES_MAX: u64 = 2 * *super::limits::SEGMENT_BYTES.end();

/// The file name of the parity file of a segment.
#[must_use]
pub fn file_name(segment: u64) -> String {
    format!("{segment:020}.parity")
}

/// Parses the file name of a parity file and returns its segment; `None` for any other name.
#[must_use]
pub fn parse_file_name(name: &str) -> Option<u64> {
    parse_number(name, ".parity")
}

/// How a segment is divided into slabs and units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    units: usize,
}

impl Layout {
    /// The layout for a segment of this length. A partial last unit counts as padded with zeros.
    #[must_use]
    pub fn of(segment_bytes: u64) -> Layout {
        Layout { units: to_usize(segment_bytes.div_ceil(to_u64(UNIT_BYTES))) }
    }

    /// Number of slabs.
    #[must_use]
    pub fn slabs(self) -> usize {
        self.units.div_ceil(SLAB_UNITS)
    }

    /// Data units of a slab.
    #[must_use]
    pub fn data_units(self, slab: usize) -> usize {
        (self.units - slab * SLAB_UNITS).min(SLAB_UNITS)
    }

    /// Parity units of a slab. Up to this number of damaged units in the slab can be rebuilt.
    #[must_use]
    pub fn parity_units(self, slab: usize) -> usize {
        self.data_units(slab).div_ceil(UNITS_PER_PARITY).max(PARITY_UNITS_MIN)
    }

    /// Number of the first parity unit of a slab.
    fn first_parity_unit(self, slab: usize) -> usize {
        (0..slab).map(|before| self.parity_units(before)).sum()
    }

    /// Number of parity units of all slabs.
    #[must_use]
    pub fn all_parity_units(self) -> usize {
        self.first_parity_unit(self.slabs())
    }

    /// Bytes of the table of checksums.
    #[must_use]
    pub fn table_bytes(self) -> usize {
        ((self.units + self.all_parity_units()) * CHECKSUM_BYTES).next_multiple_of(HEADER_BYTES)
    }

    /// The offset of a parity unit in the file.
    #[must_use]
    pub fn parity_offset(self, slab: usize, unit: usize) -> u64 {
        let number = self.first_parity_unit(slab) + unit;
        to_u64(HEADER_BYTES + self.table_bytes() + number * UNIT_BYTES)
    }

    /// The offsets of header and table in both copies. The first copy starts with the header, the
    /// second ends with it.
    #[must_use]
    pub fn copies(self) -> [(u64, u64); 2] {
        let table_again = self.parity_offset(self.slabs(), 0);
        let header_again = table_again + to_u64(self.table_bytes());
        [(0, to_u64(HEADER_BYTES)), (header_again, table_again)]
    }

    /// Bytes of the file.
    #[must_use]
    pub fn file_bytes(self) -> u64 {
        self.copies()[1].0 + to_u64(HEADER_BYTES)
    }
}

layout! {
    /// The header of a parity file.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ParityHeader {
        /// The log of the segment.
        pub log_id: u128 as After<2>,
        /// The segment.
        pub segment: u64,
        /// LSN of the segment's first record.
        pub base_lsn: Lsn,
        /// The first LSN after the segment.
        pub end_lsn: Lsn,
        /// Length of the segment file. In a packed one, everything before the parity.
        pub segment_bytes: u64,
        /// The digest of its records.
        pub digest: Digest,
        /// Checksum over the table of unit checksums.
        pub table_checksum: u32,
    }
}

/// The sizes by which this version divides segments. They follow the header.
fn division() -> (u32, u32, u32) {
    (to_u32(UNIT_BYTES), to_u32(SLAB_UNITS), to_u32(UNITS_PER_PARITY))
}

impl ParityHeader {
    /// Encodes the header block.
    pub(crate) fn encode(&self, block: &mut [u8]) {
        assert!(block.len() == HEADER_BYTES);
        put_block((MAGIC_PARITY, VERSION), &(self.clone(), division()), block, CHECKSUM_AT);
    }

    /// Decodes the header block.
    ///
    /// # Errors
    /// The [`Fault`] that makes the header invalid.
    pub fn decode(block: &[u8]) -> Result<ParityHeader, Fault> {
        let (header, stored): (ParityHeader, (u32, u32, u32)) =
            open_block(block, HEADER_BYTES, MAGIC_PARITY)?;
        let possible = (1..COUNT_MAX).contains(&header.segment)
            && (1..=DATA_BYTES_MAX).contains(&header.segment_bytes)
            && stored == division();
        if possible { Ok(header) } else { Err(Fault::Field) }
    }
}

/// The checksum of a unit: 4 bytes of its BLAKE3 hash. A CRC would miss the replacement of one
/// structure by another if each contains its own valid CRC. Rebuilding would then damage other
/// units.
fn unit_checksum(bytes: &[u8]) -> u32 {
    let [a, b, c, d, ..] = *blake3::hash(bytes).as_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// The checksums of all units, data first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnitChecksums {
    layout: Layout,
    checksums: Vec<u32>,
}

impl UnitChecksums {
    pub(crate) fn new(layout: Layout) -> UnitChecksums {
        let checksums = vec![0; layout.units + layout.all_parity_units()];
        UnitChecksums { layout, checksums }
    }

    fn data_at(slab: usize, unit: usize) -> usize {
        slab * SLAB_UNITS + unit
    }

    fn parity_at(&self, slab: usize, unit: usize) -> usize {
        self.layout.units + self.layout.first_parity_unit(slab) + unit
    }

    pub(crate) fn set_data(&mut self, slab: usize, unit: usize, bytes: &[u8]) {
        self.checksums[UnitChecksums::data_at(slab, unit)] = unit_checksum(bytes);
    }

    pub(crate) fn set_parity(&mut self, slab: usize, unit: usize, bytes: &[u8]) {
        let at = self.parity_at(slab, unit);
        self.checksums[at] = unit_checksum(bytes);
    }

    pub(crate) fn data_is_whole(&self, slab: usize, unit: usize, bytes: &[u8]) -> bool {
        self.checksums[UnitChecksums::data_at(slab, unit)] == unit_checksum(bytes)
    }

    pub(crate) fn parity_is_whole(&self, slab: usize, unit: usize, bytes: &[u8]) -> bool {
        self.checksums[self.parity_at(slab, unit)] == unit_checksum(bytes)
    }

    /// Encodes the table and returns its checksum for the header.
    pub(crate) fn encode(&self, table: &mut [u8]) -> u32 {
        assert_eq!(table.len(), self.layout.table_bytes());
        table.fill(0);
        for (checksum, bytes) in self.checksums.iter().zip(table.chunks_exact_mut(CHECKSUM_BYTES)) {
            bytes.copy_from_slice(&checksum.to_le_bytes());
        }
        checksum(table)
    }

    /// Decodes the table that belongs to `header`.
    ///
    /// # Errors
    /// [`Fault::Short`] or [`Fault::Checksum`].
    pub(crate) fn decode(header: &ParityHeader, table: &[u8]) -> Result<UnitChecksums, Fault> {
        let layout = Layout::of(header.segment_bytes);
        let Some(table) = table.get(..layout.table_bytes()) else { return Err(Fault::Short) };
        if checksum(table) != header.table_checksum {
            return Err(Fault::Checksum);
        }
        let mut checksums = UnitChecksums::new(layout);
        for (checksum, bytes) in checksums.checksums.iter_mut().zip(table.as_chunks().0) {
            *checksum = u32::from_le_bytes(*bytes);
        }
        Ok(checksums)
    }
}

/// Computes the digest over the records of a segment, added in order.
#[derive(Debug)]
pub(crate) struct DigestWriter {
    hasher: blake3::Hasher,
    /// A buffer: BLAKE3 hashes long inputs several times faster.
    gathered: Vec<u8>,
}

/// The buffer is hashed as soon as it has this many bytes.
const GATHERED_BYTES: usize = 128 << 10;

impl DigestWriter {
    pub(crate) fn new() -> DigestWriter {
        DigestWriter { hasher: blake3::Hasher::new(), gathered: Vec::new() }
    }

    /// Adds a whole batch. Batches without records do not count.
    pub(crate) fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), Fault> {
        if header.record_count == 0 {
            return Ok(());
        }
        let mut producers = RunsByRecord(producer_runs(header, batch));
        let mut streams = RunsByRecord(stream_runs(header, batch));
        streams.0.retain(|run| matches!(StreamRun::of(run), Some(StreamRun::Records { .. })));
        producers.0.reverse();
        streams.0.reverse();
        let mut places = Records::new(header);
        let mut number = 0;
        while let Some(place) = places.next_in(batch)? {
            let (producer_id, sequence) = producers.at(number).unwrap_or((0, 0));
            for part in [
                &header.base_lsn.plus(u64::from(number)).get().to_le_bytes()[..],
                &header.epoch.get().to_le_bytes(),
                &header.time_ms.to_le_bytes(),
                &producer_id.to_le_bytes(),
                &sequence.to_le_bytes(),
                &to_u32(place.len()).to_le_bytes(),
                &batch[place],
            ] {
                self.gathered.extend_from_slice(part);
            }
            if let Some((stream_id, sequence)) = streams.at(number) {
                self.gathered.extend_from_slice(&stream_id.to_le_bytes());
                self.gathered.extend_from_slice(&sequence.to_le_bytes());
            }
            if self.gathered.len() >= GATHERED_BYTES {
                self.hasher.update(&self.gathered);
                self.gathered.clear();
            }
            number += 1;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Digest {
        self.hasher.update(&self.gathered);
        *self.hasher.finalize().as_bytes()
    }
}

/// Runs that do not overlap, the last one first.
struct RunsByRecord(Vec<ProducerRun>);

impl RunsByRecord {
    /// The id of the run with this record, and the record's sequence in it. Later calls ask for
    /// later records.
    fn at(&mut self, number: u32) -> Option<(u128, u64)> {
        while self.0.pop_if(|run| run.first_record + run.record_count <= number).is_some() {}
        let run = self.0.last().filter(|run| run.first_record <= number)?;
        let sequence = u64::from(number - run.first_record);
        Some((run.producer_id, run.first_sequence.wrapping_add(sequence)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_parity_file_do_not_overlap() {
        for segment_bytes in [64 << 10, (64 << 10) + 512, 4 << 20, (4 << 20) + 4096, 64 << 20] {
            let layout = Layout::of(segment_bytes);
            let [(header, table), (header_again, table_again)] = layout.copies();
            let mut next = to_u64(HEADER_BYTES);
            assert_eq!((header, table), (0, next));
            next += to_u64(layout.table_bytes());
            for slab in 0..layout.slabs() {
                for unit in 0..layout.parity_units(slab) {
                    assert_eq!(layout.parity_offset(slab, unit), next);
                    next += to_u64(UNIT_BYTES);
                }
            }
            assert_eq!(table_again, next);
            assert_eq!(header_again, next + to_u64(layout.table_bytes()));
            assert_eq!(layout.file_bytes(), header_again + to_u64(HEADER_BYTES));
        }
        let overhead = Layout::of(64 << 20).file_bytes();
        assert!(overhead < (64 << 20) / 29, "{overhead} bytes for 64 MiB");
    }

    #[test]
    fn header_and_table_round_trip() {
        let mut checksums = UnitChecksums::new(Layout::of(5 << 20));
        checksums.set_data(1, 7, b"data");
        checksums.set_parity(1, 1, b"parity");
        let mut table = vec![1; Layout::of(5 << 20).table_bytes()];
        let header = ParityHeader {
            log_id: 1,
            segment: 2,
            base_lsn: Lsn::new(3),
            end_lsn: Lsn::new(4),
            segment_bytes: 5 << 20,
            digest: [6; 32],
            table_checksum: checksums.encode(&mut table),
        };
        let read = UnitChecksums::decode(&header, &table).unwrap();
        assert_eq!(read, checksums);
        assert!(read.data_is_whole(1, 7, b"data") && !read.data_is_whole(1, 7, b"date"));
        assert!(read.parity_is_whole(1, 1, b"parity") && !read.parity_is_whole(1, 0, b"parity"));
        table[9] ^= 1;
        assert_eq!(UnitChecksums::decode(&header, &table), Err(Fault::Checksum));
        let mut block = vec![0; HEADER_BYTES];
        header.encode(&mut block);
        assert_eq!(ParityHeader::decode(&block), Ok(header));
        for bit in 0..block.len() * 8 {
            block[bit / 8] ^= 1 << (bit % 8);
            assert!(ParityHeader::decode(&block).is_err(), "bit {bit} was not detected");
            block[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn names() {
        assert_eq!(parse_file_name(&file_name(42)), Some(42));
        for name in ["42.parity", "00000000000000000000.parity", "x", ""] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }

    /// A CRC over the unit does not change if a structure with its own CRC is replaced by another.
    #[test]
    fn a_unit_checksum_detects_a_replaced_header() {
        let mut unit = vec![7; UNIT_BYTES];
        let seal = |unit: &mut [u8], field: u8| {
            unit[512] = field;
            let own = checksum(&unit[512..636]);
            unit[636..640].copy_from_slice(&own.to_le_bytes());
            (checksum(unit), unit_checksum(unit))
        };
        let one = seal(&mut unit, 1);
        let other = seal(&mut unit, 2);
        assert_eq!(one.0, other.0, "the CRC does not change");
        assert_ne!(one.1, other.1);
    }
}
