//! Builds and reads the footer of a sealed segment: the sparse index of its batches, and the
//! trailer.
//!
//! The index is derived from the batches. A reader that follows an entry verifies the batch that it
//! finds.
//!
//! Invariants
//!  FOOTER-1. Entries ascend in LSN, offset and time. Asserted in `add_entry`.
//!  FOOTER-2. The first batch with records has an entry, so every record is at or after an entry.
//!
//! Bounds: one entry for every [`INDEX_INTERVAL_BYTES`] of a segment, the footer, and one read
//! buffer.

use std::io;

use super::handle::Extent;
use crate::directory::files::{is_all_zeros, read_blocks};
use crate::disk::{Aligned, DiskFile};
use crate::error::if_readable;
use crate::format::bytes::{checksum, round_up, to_u32};
use crate::format::segment::{
    INDEX_INTERVAL_BYTES, IndexEntry, decode_index, encode_index, index_bytes,
};
use crate::format::{BatchHeader, SegmentHeader, Trailer, chunks, to_u64, to_usize};
use crate::{Fault, Lsn};

/// A sparse index of one segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    entries: Vec<IndexEntry>,
}

impl Index {
    /// Adds a batch if it has records.
    pub(crate) fn add(&mut self, batch: &BatchHeader) {
        if batch.record_count > 0 {
            self.add_entry(batch.base_lsn, batch.offset, batch.time_ms);
        }
    }

    /// Adds an entry for a batch, unless the previous entry lies in the same interval of
    /// [`INDEX_INTERVAL_BYTES`]. This keeps the index sparse.
    fn add_entry(&mut self, lsn: Lsn, offset: u64, time_ms: u64) {
        if let Some(last) = self.entries.last() {
            assert!(last.lsn < lsn && last.offset < offset && last.time_ms <= time_ms);
            if offset / INDEX_INTERVAL_BYTES == last.offset / INDEX_INTERVAL_BYTES {
                return;
            }
        }
        self.entries.push(IndexEntry { lsn, offset, time_ms });
    }

    /// The last entry at or before a record; `None` if the record precedes all entries.
    pub(crate) fn find(&self, lsn: Lsn) -> Option<IndexEntry> {
        let after = self.entries.partition_point(|entry| entry.lsn <= lsn);
        Some(self.entries[after.checked_sub(1)?])
    }

    /// The first entry whose batch begins after `lsn`, if any.
    pub(crate) fn find_after(&self, lsn: Lsn) -> Option<IndexEntry> {
        self.entries.get(self.entries.partition_point(|entry| entry.lsn <= lsn)).copied()
    }

    /// The last entry before an offset, if any.
    pub(crate) fn find_before_offset(&self, offset: u64) -> Option<IndexEntry> {
        let after = self.entries.partition_point(|entry| entry.offset < offset);
        Some(self.entries[after.checked_sub(1)?])
    }

    /// The last entry whose batch was closed before `time_ms`, if any.
    pub(crate) fn find_before_time(&self, time_ms: u64) -> Option<IndexEntry> {
        let after = self.entries.partition_point(|entry| entry.time_ms < time_ms);
        Some(self.entries[after.checked_sub(1)?])
    }
}

/// Builds the footer of a segment in which everything is durable. Returns the encoded index and
/// trailer, and the trailer itself.
pub(crate) fn footer(header: &SegmentHeader, extent: &Extent, index: &Index) -> (Aligned, Trailer) {
    let mut footer_bytes = Aligned::zeroed(to_usize(header.segment_bytes - header.data_end()));
    let index_count = to_u32(index.entries.len());
    let index_end = index_bytes(index_count);
    let trailer_start = footer_bytes.len() - to_usize(u64::from(header.block_bytes));
    assert!(index_end <= trailer_start, "an interval of the segment has one entry");
    encode_index(&index.entries, &mut footer_bytes);

    let trailer = Trailer {
        log_id: header.log_id,
        segment: header.segment,
        base_lsn: header.base_lsn,
        end_lsn: extent.end_lsn,
        end_offset: extent.end_offset,
        first_time_ms: extent.first_time_ms,
        last_time_ms: extent.last_time_ms,
        last_epoch: extent.last_epoch,
        batch_count: extent.batch_count,
        last_checksum: extent.checksum,
        index_count,
        index_checksum: checksum(&footer_bytes[..index_end]),
    };
    trailer.encode_with_horizon(extent.horizon_lsn, &mut footer_bytes[trailer_start..]);
    (footer_bytes, trailer)
}

/// What the last block of a sealed segment says about its batches.
#[derive(Clone, Debug)]
pub(crate) struct Summary {
    pub(crate) trailer: Trailer,
    pub(crate) extent: Extent,
}

/// Reads the summary of a segment that may have been compacted since it had the extent `known`.
/// `None` if the trailer is damaged, or describes other bounds.
pub(crate) fn read_summary(
    file: &dyn DiskFile,
    header: &SegmentHeader,
    known: &Extent,
) -> io::Result<Option<Summary>> {
    let offset = header.segment_bytes - u64::from(header.block_bytes);
    let block = if_readable(read_blocks(file, offset, to_usize(header.block_bytes.into())))?;
    let decode = |block: &[u8]| {
        let trailer = Trailer::decode(block).ok()?;
        let horizon_lsn = Trailer::horizon_in(block).ok()?;
        let extent = Extent { horizon_lsn, ..Extent::sealed(&trailer) };
        let is_own = trailer.log_id == header.log_id && trailer.segment == header.segment;
        (is_own && extent.has_bounds_of(known)).then_some(Summary { trailer, extent })
    };
    Ok(block.and_then(|block| decode(&block)))
}

/// Reads the index from the footer of a sealed segment; `None` if it is damaged.
pub(crate) fn read_index(
    file: &dyn DiskFile,
    header: &SegmentHeader,
    trailer: &Trailer,
) -> io::Result<Option<Index>> {
    let bytes = index_bytes(trailer.index_count);
    let capacity = header.segment_bytes - header.data_end();
    if to_u64(bytes) > capacity {
        return Ok(None);
    }
    let block_bytes = to_usize(u64::from(header.block_bytes));
    // Read at least one block, even if the index is empty.
    let mut blocks = read_blocks(file, header.data_end(), round_up(bytes.max(1), block_bytes))?;
    blocks.truncate(bytes);
    Ok(decode_index(trailer, &blocks).ok().map(|entries| Index { entries }))
}

/// Like [`read_index`], through the page cache. Also `None` if the index is unreadable.
pub(super) fn read_cached_index(
    file: &dyn DiskFile,
    header: &SegmentHeader,
    trailer: &Trailer,
) -> io::Result<Option<Index>> {
    let length = index_bytes(trailer.index_count);
    if to_u64(length) > header.segment_bytes - header.data_end() {
        return Ok(None);
    }
    let mut bytes = vec![0; length];
    let filled = if_readable(file.read_at(&mut bytes, header.data_end()))?;
    if filled != Some(length) {
        return Ok(None);
    }
    Ok(decode_index(trailer, &bytes).ok().map(|entries| Index { entries }))
}

/// The read size of [`check_header_and_footer`].
const CHUNK_BYTES: usize = 1 << 20;

/// Compares the parts of a segment file that surround its batches with what they should contain.
/// Returns the offset and the fault of the first mismatch, or `None` if all match.
///
/// The header block is always checked. For a sealed segment, the caller passes its `index`. Then
/// the zeros after the last batch and the footer are checked too.
pub(crate) fn check_header_and_footer(
    file: &dyn DiskFile,
    header: &SegmentHeader,
    extent: &Extent,
    index: Option<&Index>,
) -> io::Result<Option<(u64, Fault)>> {
    let mut block = Aligned::zeroed(to_usize(header.block_bytes.into()));
    header.encode(&mut block);
    if read_blocks(file, 0, block.len())? != *block {
        return Ok(Some((0, Fault::Checksum)));
    }

    let Some(index) = index else { return Ok(None) };
    for (offset, length) in chunks(extent.end_offset..header.data_end(), CHUNK_BYTES) {
        if !is_all_zeros(&read_blocks(file, offset, length)?) {
            return Ok(Some((offset, Fault::Field)));
        }
    }

    let (footer_bytes, _) = footer(header, extent, index);
    let is_intact = read_blocks(file, header.data_end(), footer_bytes.len())? == *footer_bytes;
    Ok((!is_intact).then_some((header.data_end(), Fault::Checksum)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_entry_before() {
        let mut index = Index::default();
        for batch in 0..64_u64 {
            index.add_entry(Lsn::new(10 + batch * 5), 4096 + batch * 8192, 100 + batch);
        }
        assert_eq!(index.find(Lsn::new(9)), None);
        assert_eq!(index.find(Lsn::new(10)).unwrap().offset, 4096);
        let found = index.find(Lsn::new(200)).unwrap();
        assert!(found.lsn <= Lsn::new(200) && Lsn::new(200).since(found.lsn) <= 8 * 5 + 5);
        assert_eq!(index.find_before_offset(4096), None);
        assert_eq!(index.find_before_offset(4097).unwrap().offset, 4096);
        assert_eq!(index.find_before_time(100), None);
        assert!(index.find_before_time(u64::MAX).unwrap().time_ms > 150);
        assert!(index.entries.len() <= 9, "one entry per interval");
    }
}
