//! Parity files: the data to find and rebuild damaged blocks of a sealed segment.
//!
//! Layout: FORMAT.md, "Digest and parity". `segment::parity` computes the parity.
//!
//! A segment is divided into units of 4 KiB, and up to 1024 units form a slab, which has its own
//! Reed-Solomon parity units. A table with a checksum for each unit locates the damage. A packed
//! segment contains its parity instead of having a separate file.
//!
//! Invariants
//!  PARITYFILE-1. Header and checksums are stored at both ends of the file, so that damage in one
//!      place does not make the parity units useless.
//!      Test: `the_parts_of_a_parity_file_do_not_overlap`.

use super::bytes::{checksum, open_block, parse_number, put_block, to_u32, to_u64, to_usize};
use super::limits::COUNT_MAX;
use super::table::Digest;
use super::version::{Fault, MAGIC_PARITY, VERSION};
use crate::{Lsn, layout};

/// The size of a unit. Damage is detected and rebuilt in whole units.
pub const UNIT_BYTES: usize = 4096;
/// The number of data units per slab. The last slab can have fewer.
pub const SLAB_UNITS: usize = 1024;
/// The number of data units per parity unit.
pub(crate) const UNITS_PER_PARITY: usize = 32;
/// Minimum number of parity units of a slab.
const PARITY_UNITS_MIN: usize = 2;
/// The size of the header, which is stored at both ends of the file.
pub const HEADER_BYTES: usize = 4096;
const CHECKSUM_AT: usize = HEADER_BYTES - 4;
const CHECKSUM_BYTES: usize = 4;
/// The most bytes that one file protects. A packed segment is longer than a plain one if its
/// records do not compress, hence the factor of 2.
pub const DATA_BYTES_MAX: u64 = 2 * *super::limits::SEGMENT_BYTES.end();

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

    /// The number of data units in `slab`.
    #[must_use]
    pub fn data_units(self, slab: usize) -> usize {
        (self.units - slab * SLAB_UNITS).min(SLAB_UNITS)
    }

    /// The number of parity units of `slab`, which is also how many damaged units it can tolerate.
    #[must_use]
    pub fn parity_units(self, slab: usize) -> usize {
        self.data_units(slab).div_ceil(UNITS_PER_PARITY).max(PARITY_UNITS_MIN)
    }

    /// The index, among all parity units, of the first one that belongs to `slab`.
    fn first_parity_unit(self, slab: usize) -> usize {
        (0..slab).map(|before| self.parity_units(before)).sum()
    }

    /// Number of parity units of all slabs.
    pub(crate) fn all_parity_units(self) -> usize {
        self.first_parity_unit(self.slabs())
    }

    /// The size of the checksum table, including padding.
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

    /// The `(header offset, table offset)` of each of the two copies. The first copy starts with
    /// the header, the second ends with it.
    #[must_use]
    pub fn copies(self) -> [(u64, u64); 2] {
        // The second table starts right after the parity units of the last slab.
        let second_table = self.parity_offset(self.slabs(), 0);
        let second_header = second_table + to_u64(self.table_bytes());
        [(0, to_u64(HEADER_BYTES)), (second_header, second_table)]
    }

    /// The length of the parity file.
    #[must_use]
    pub fn file_bytes(self) -> u64 {
        let [_, (second_header, _)] = self.copies();
        second_header + to_u64(HEADER_BYTES)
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
        /// Length of the segment file. For a packed segment, the length up to its embedded parity.
        pub segment_bytes: u64,
        /// The digest of its records.
        pub digest: Digest,
        /// Checksum over the table of unit checksums.
        pub table_checksum: u32,
    }
}

/// The unit size, slab size and parity ratio of this version. They are stored after the header's
/// fields, and a file with other values is rejected.
fn geometry() -> [u32; 3] {
    [UNIT_BYTES, SLAB_UNITS, UNITS_PER_PARITY].map(to_u32)
}

impl ParityHeader {
    /// Encodes the header block.
    pub fn encode(&self, block: &mut [u8]) {
        assert!(block.len() == HEADER_BYTES);
        let [unit_bytes, slab_units, units_per_parity] = geometry();
        let fields = (self.clone(), unit_bytes, slab_units, units_per_parity);
        put_block(MAGIC_PARITY, VERSION, &fields, block, CHECKSUM_AT);
    }

    /// Decodes the header block.
    ///
    /// # Errors
    /// The [`Fault`] that makes the header invalid.
    pub fn decode(block: &[u8]) -> Result<ParityHeader, Fault> {
        let (header, unit_bytes, slab_units, units_per_parity): (ParityHeader, u32, u32, u32) =
            open_block(block, HEADER_BYTES, MAGIC_PARITY)?;
        let is_valid = (1..COUNT_MAX).contains(&header.segment)
            && (1..=DATA_BYTES_MAX).contains(&header.segment_bytes)
            && [unit_bytes, slab_units, units_per_parity] == geometry();
        if is_valid { Ok(header) } else { Err(Fault::Field) }
    }
}

/// The checksum of a unit: 4 bytes of its BLAKE3 hash. A CRC would not do: blocks that end with
/// their own CRC all have the same CRC, so replacing one such block by another would go unnoticed.
/// Rebuilding from the wrong block would then corrupt other units.
fn unit_checksum(bytes: &[u8]) -> u32 {
    let [a, b, c, d, ..] = *blake3::hash(bytes).as_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// The checksums of all units, data first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnitChecksums {
    layout: Layout,
    checksums: Vec<u32>,
}

impl UnitChecksums {
    /// A table of zeros for this layout.
    pub fn new(layout: Layout) -> UnitChecksums {
        let checksums = vec![0; layout.units + layout.all_parity_units()];
        UnitChecksums { layout, checksums }
    }

    fn data_index(slab: usize, unit: usize) -> usize {
        slab * SLAB_UNITS + unit
    }

    fn parity_index(&self, slab: usize, unit: usize) -> usize {
        self.layout.units + self.layout.first_parity_unit(slab) + unit
    }

    /// Stores the checksum of a unit of data.
    pub fn set_data(&mut self, slab: usize, unit: usize, bytes: &[u8]) {
        self.checksums[UnitChecksums::data_index(slab, unit)] = unit_checksum(bytes);
    }

    /// Stores the checksum of a unit of parity.
    pub fn set_parity(&mut self, slab: usize, unit: usize, bytes: &[u8]) {
        let at = self.parity_index(slab, unit);
        self.checksums[at] = unit_checksum(bytes);
    }

    /// Whether a unit of data matches its checksum.
    pub fn data_is_intact(&self, slab: usize, unit: usize, bytes: &[u8]) -> bool {
        self.checksums[UnitChecksums::data_index(slab, unit)] == unit_checksum(bytes)
    }

    /// Whether a unit of parity matches its checksum.
    pub fn parity_is_intact(&self, slab: usize, unit: usize, bytes: &[u8]) -> bool {
        self.checksums[self.parity_index(slab, unit)] == unit_checksum(bytes)
    }

    /// Encodes the table and returns its checksum for the header.
    pub fn encode(&self, table: &mut [u8]) -> u32 {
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
    pub fn decode(header: &ParityHeader, table: &[u8]) -> Result<UnitChecksums, Fault> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_parity_file_do_not_overlap() {
        for segment_bytes in [64 << 10, (64 << 10) + 512, 4 << 20, (4 << 20) + 4096, 64 << 20] {
            let layout = Layout::of(segment_bytes);
            let [(header, table), (second_header, second_table)] = layout.copies();
            let mut next = to_u64(HEADER_BYTES);
            assert_eq!((header, table), (0, next));
            next += to_u64(layout.table_bytes());
            for slab in 0..layout.slabs() {
                for unit in 0..layout.parity_units(slab) {
                    assert_eq!(layout.parity_offset(slab, unit), next);
                    next += to_u64(UNIT_BYTES);
                }
            }
            assert_eq!(second_table, next);
            assert_eq!(second_header, next + to_u64(layout.table_bytes()));
            assert_eq!(layout.file_bytes(), second_header + to_u64(HEADER_BYTES));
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
        assert!(read.data_is_intact(1, 7, b"data") && !read.data_is_intact(1, 7, b"date"));
        assert!(read.parity_is_intact(1, 1, b"parity") && !read.parity_is_intact(1, 0, b"parity"));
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
