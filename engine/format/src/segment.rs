//! Segment files: the header block, and the footer of a sealed segment.
//!
//! A segment is sealed when it gets no more batches. Its footer is an index of some of its batches,
//! and a trailer: one block with a summary. Layout: FORMAT.md, "Segments".
//!
//! Invariants
//!  SEGMENTFORMAT-1. The end of the batches (`data_end`) depends only on the segment's length and
//!      block size. So every replica starts the next segment at the same position.
//!      Test: `batches_index_and_trailer_do_not_overlap`.
//!  SEGMENTFORMAT-2. A footer contains the number of its segment. A footer left in a recycled file
//!      is therefore refused. Test: `every_flipped_bit_is_detected`.

use super::bytes::{
    block_is_valid, checksum, parse_number, put_block, round_up, seal_block, to_u64, to_usize,
};
use super::layout::{Decoder, Layout, put};
use super::limits::{COUNT_MAX, all_below_count_max};
use super::version::{Fault, MAGIC_SEGMENT, MAGIC_TRAILER, VERSION, VERSION_MIN};
use crate::{Epoch, Lsn, layout};

const CHECKSUM_AT: usize = 252;
/// Offset in the trailer of the greatest horizon among the compacted batches of the segment.
const HORIZON_AT: usize = 100;
/// Minimum block length for the header and the trailer.
const STRUCTURE_BYTES: usize = CHECKSUM_AT + 4;
/// The index has at most one entry per this many bytes of the segment.
pub const INDEX_INTERVAL_BYTES: u64 = 64 << 10;
const INDEX_ENTRY_BYTES: usize = IndexEntry::BYTES_MIN;

/// The file name of a segment.
#[must_use]
pub fn file_name(segment: u64) -> String {
    format!("{segment:020}.seg")
}

/// Parses the file name of a segment; `None` for any other name.
#[must_use]
pub fn parse_file_name(name: &str) -> Option<u64> {
    parse_number(name, ".seg")
}

/// The end of the space for batches. The footer starts there.
#[must_use]
pub fn data_end(segment_bytes: u64, block_bytes: u32) -> u64 {
    // `+ 1` allows for a partial interval at the end.
    let entries_max = to_usize(segment_bytes / INDEX_INTERVAL_BYTES) + 1;
    let block_bytes = to_usize(u64::from(block_bytes));
    let index_bytes = round_up(entries_max * INDEX_ENTRY_BYTES, block_bytes);
    // The footer consists of the index and one block for the trailer.
    segment_bytes - to_u64(index_bytes + block_bytes)
}

layout! {
    /// The first block of a segment, written together with its first batch.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SegmentHeader {
        /// The log that it belongs to.
        pub log_id: u128 as After<2>,
        /// The segment number. Numbers are consecutive, start at 1, and are never reused.
        pub segment: u64,
        /// LSN of its first record.
        pub base_lsn: Lsn,
        /// The epoch in which it was started.
        pub epoch: Epoch,
        /// Wall clock when it was started.
        pub time_ms: u64,
        /// Length of the file.
        pub segment_bytes: u64,
        /// Block size.
        pub block_bytes: u32,
        /// The `prev_checksum` of the segment's first batch, which chains it to the previous
        /// segment; 0 in the first segment.
        pub prev_checksum: u32,
        /// End of the batches in the previous segment; 0 in the first segment.
        pub prev_end_offset: u64,
    }
}

impl SegmentHeader {
    /// Encodes the header as one block.
    pub fn encode(&self, block: &mut [u8]) {
        assert!(block.len() >= STRUCTURE_BYTES);
        put_block(MAGIC_SEGMENT, VERSION, self, block, CHECKSUM_AT);
    }

    /// Decodes the header from the first block of a file. `block` may be longer than one block; the
    /// header contains the block size.
    ///
    /// # Errors
    /// The [`Fault`] that makes the header invalid.
    pub fn decode(block: &[u8]) -> Result<SegmentHeader, Fault> {
        let (version, header): (u16, SegmentHeader) = decode_unverified(block, MAGIC_SEGMENT)?;
        let block_bytes = to_usize(u64::from(header.block_bytes));
        // The checksum covers the whole block, so the block size is used before it is verified.
        if !super::block_bytes_are_possible(header.block_bytes) {
            return Err(Fault::Field);
        }
        let Some(block) = block.get(..block_bytes) else { return Err(Fault::Short) };
        if !block_is_valid(block, CHECKSUM_AT) {
            return Err(Fault::Checksum);
        }
        check_version(version)?;
        if header.is_valid() { Ok(header) } else { Err(Fault::Field) }
    }

    /// Whether all fields are within their valid ranges.
    pub fn is_valid(&self) -> bool {
        (1..COUNT_MAX).contains(&self.segment)
            && (1..COUNT_MAX).contains(&self.base_lsn.get())
            && self.prev_end_offset < COUNT_MAX
            && self.epoch.get() < COUNT_MAX
            && super::block_bytes_are_possible(self.block_bytes)
            && super::segment_bytes_are_possible(self.segment_bytes, self.block_bytes)
    }

    /// The end of the space for batches.
    #[must_use]
    pub fn data_end(&self) -> u64 {
        data_end(self.segment_bytes, self.block_bytes)
    }
}

layout! {
    /// The last block of a sealed segment: a summary of its content.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Trailer {
        /// The log that it belongs to.
        pub log_id: u128 as After<2>,
        /// The segment.
        pub segment: u64,
        /// LSN of its first record.
        pub base_lsn: Lsn,
        /// The first LSN after the segment.
        pub end_lsn: Lsn,
        /// The end of its last batch.
        pub end_offset: u64,
        /// The timestamp of its first batch.
        pub first_time_ms: u64,
        /// The timestamp of its last batch.
        pub last_time_ms: u64,
        /// Epoch of its last batch.
        pub last_epoch: Epoch,
        /// Number of batches.
        pub batch_count: u64,
        /// The `prev_checksum` of the batch that follows its last one.
        pub last_checksum: u32,
        /// Number of index entries. They start at `data_end`.
        pub index_count: u32,
        /// Checksum over the index entries.
        pub index_checksum: u32,
    }
}

impl Trailer {
    /// Encodes the trailer as one block.
    pub fn encode(&self, block: &mut [u8]) {
        assert!(block.len() >= STRUCTURE_BYTES);
        put_block(MAGIC_TRAILER, VERSION, self, block, CHECKSUM_AT);
    }

    /// Like [`Trailer::encode`], for a compacted segment. Also stores its horizon: the LSN of the
    /// newest checkpoint by which compaction has removed records from it.
    pub fn encode_with_horizon(&self, horizon_lsn: Lsn, block: &mut [u8]) {
        self.encode(block);
        put(&horizon_lsn, &mut &mut block[HORIZON_AT..]);
        seal_block(block, CHECKSUM_AT);
    }

    /// The horizon in a valid trailer; 0 unless its segment is compacted.
    pub fn horizon_in(block: &[u8]) -> Result<Lsn, Fault> {
        Ok(Decoder::new(block.get(HORIZON_AT..).ok_or(Fault::Short)?).take()?)
    }

    /// Decodes the trailer from the last block of a file.
    ///
    /// # Errors
    /// The [`Fault`] that makes the trailer invalid. The segment then counts as not sealed, and can
    /// be scanned.
    pub fn decode(block: &[u8]) -> Result<Trailer, Fault> {
        let (version, trailer): (u16, Trailer) = decode_unverified(block, MAGIC_TRAILER)?;
        if !block_is_valid(block, CHECKSUM_AT) {
            return Err(Fault::Checksum);
        }
        check_version(version)?;
        if trailer.is_valid() { Ok(trailer) } else { Err(Fault::Field) }
    }

    /// Whether all fields are within their valid ranges.
    pub fn is_valid(&self) -> bool {
        self.base_lsn >= Lsn::FIRST
            && self.base_lsn <= self.end_lsn
            && all_below_count_max([
                self.end_lsn.get(),
                self.end_offset,
                self.segment,
                self.last_epoch.get(),
            ])
    }
}

/// Rejects an unsupported version. Called after the checksum was verified, so that damage is not
/// reported as a newer version.
fn check_version(version: u16) -> Result<(), Fault> {
    if (VERSION_MIN..=VERSION).contains(&version) { Ok(()) } else { Err(Fault::Version(version)) }
}

/// Checks the length and the magic number, and returns the version and the fields. The caller
/// verifies the checksum.
fn decode_unverified<T: Layout>(block: &[u8], magic: u32) -> Result<(u16, T), Fault> {
    if block.len() < STRUCTURE_BYTES {
        return Err(Fault::Short);
    }
    let mut decoder = Decoder::new(block);
    if decoder.take::<u32>()? == magic { Ok(decoder.take()?) } else { Err(Fault::Magic) }
}

layout! {
    /// The position of a batch in a segment.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct IndexEntry {
        /// LSN of the batch's first record.
        pub lsn: Lsn,
        /// Offset of the batch.
        pub offset: u64,
        /// The timestamp of the batch.
        pub time_ms: u64,
    }
}

/// Encodes consecutive entries.
pub fn encode_index(entries: &[IndexEntry], bytes: &mut [u8]) {
    let mut out = bytes;
    for entry in entries {
        put(entry, &mut out);
    }
}

/// The size of an index with `count` entries.
pub fn index_bytes(count: u32) -> usize {
    to_usize(u64::from(count)) * INDEX_ENTRY_BYTES
}

/// Decodes the index that `trailer` describes. `bytes` must have exactly its length.
///
/// # Errors
/// [`Fault::Short`] or [`Fault::Checksum`]. A damaged index can be rebuilt from the batches.
pub fn decode_index(trailer: &Trailer, bytes: &[u8]) -> Result<Vec<IndexEntry>, Fault> {
    if bytes.len() != index_bytes(trailer.index_count) {
        return Err(Fault::Short);
    }
    if checksum(bytes) != trailer.index_checksum {
        return Err(Fault::Checksum);
    }
    let mut decoder = Decoder::new(bytes);
    Ok((0..trailer.index_count).map(|_| decoder.take()).collect::<Result<_, _>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SegmentHeader {
        SegmentHeader {
            log_id: 7,
            segment: 2,
            base_lsn: Lsn::new(100),
            epoch: Epoch::new(3),
            time_ms: 9,
            segment_bytes: 1 << 20,
            block_bytes: 4096,
            prev_checksum: 5,
            prev_end_offset: 8192,
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let mut block = vec![0; 4096];
        header().encode(&mut block);
        assert_eq!(SegmentHeader::decode(&block), Ok(header()));
        for bit in 0..block.len() * 8 {
            let mut damaged = block.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentHeader::decode(&damaged).is_err(), "bit {bit} was not detected");
        }
        assert_eq!(SegmentHeader::decode(&[0; 4096]), Err(Fault::Magic));
    }

    #[test]
    fn trailer_and_index_round_trip() {
        let entries = [
            IndexEntry { lsn: Lsn::new(1), offset: 4096, time_ms: 10 },
            IndexEntry { lsn: Lsn::new(9), offset: 70_000, time_ms: 11 },
        ];
        let mut bytes = vec![0; index_bytes(2)];
        encode_index(&entries, &mut bytes);
        let trailer = Trailer {
            log_id: 7,
            segment: 2,
            base_lsn: Lsn::new(1),
            end_lsn: Lsn::new(20),
            end_offset: 90_112,
            first_time_ms: 10,
            last_time_ms: 12,
            last_epoch: Epoch::new(4),
            batch_count: 3,
            last_checksum: 1,
            index_count: 2,
            index_checksum: checksum(&bytes),
        };
        let mut block = vec![0; 4096];
        trailer.encode(&mut block);
        assert_eq!(Trailer::decode(&block), Ok(trailer.clone()));
        assert_eq!(decode_index(&trailer, &bytes), Ok(entries.to_vec()));
        bytes[3] ^= 1;
        assert_eq!(decode_index(&trailer, &bytes), Err(Fault::Checksum));
    }

    #[test]
    fn batches_index_and_trailer_do_not_overlap() {
        for (segment_bytes, block_bytes) in [(64 << 10, 512), (1 << 20, 4096), (64 << 20, 65536)] {
            let end = data_end(segment_bytes, block_bytes);
            let entries = end / INDEX_INTERVAL_BYTES + 1;
            let index = entries * to_u64(INDEX_ENTRY_BYTES);
            assert!(end + index + u64::from(block_bytes) <= segment_bytes);
            assert_eq!(end % u64::from(block_bytes), 0);
        }
    }

    #[test]
    fn names() {
        assert_eq!(parse_file_name(&file_name(42)), Some(42));
        for name in ["42.seg", "00000000000000000000.seg", "00000000000000000042.se", "x", ""] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }
}
