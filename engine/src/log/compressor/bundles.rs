//! Recognizes a segment that consists of bundles, whose records are compressed already. Packing it
//! would save little but the padding of its batches.
//!
//! Bounds: reads the index, [`SAMPLES`] headers, and those of their batches that have bundles.

use std::io;

use crate::directory::files::read_blocks;
use crate::disk::{ALIGNMENT, DiskFile};
use crate::format::entries::bundle_bytes;
use crate::format::{BatchHeader, to_u64, to_usize};
use crate::segment::Index;
use crate::segment::rewriter::is_mostly_bundles;

const SAMPLES: u64 = 8;
/// Each sample stands for an equal part of the segment. So it counts as if its batch, with header
/// and padding, had this length.
const SAMPLE_BYTES: u64 = 1024;

/// Estimates the length that the batches of a segment, which end at `end_offset`, have when they
/// are packed. `None` unless they consist of bundles.
pub(super) fn packed_bytes_of_bundles(
    file: &dyn DiskFile,
    index: &Index,
    end_offset: u64,
) -> io::Result<Option<u64>> {
    let mut payload_share = 0;
    let mut bundle_share = 0;
    for sample in 1..=SAMPLES {
        let Some(entry) = index.find_before_offset(end_offset / SAMPLES * sample) else {
            return Ok(None);
        };
        // Packing reports a damaged batch.
        let Ok(header) = BatchHeader::decode(&read_range(file, entry.offset, ALIGNMENT)?) else {
            return Ok(None);
        };
        let share_of = |bytes: u64| bytes * SAMPLE_BYTES / u64::from(header.length);
        payload_share += share_of(header.payload_bytes.into());
        if header.has_bundles {
            let batch = read_range(file, entry.offset, header.length as usize)?;
            bundle_share += share_of(to_u64(bundle_bytes(&header, &batch)));
        }
    }
    if !is_mostly_bundles(to_usize(bundle_share), to_usize(payload_share)) {
        return Ok(None);
    }
    Ok(Some(end_offset * payload_share / (SAMPLES * SAMPLE_BYTES)))
}

/// Reads at least `bytes` from `offset` on, unless the file ends before.
fn read_range(file: &dyn DiskFile, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let skipped = to_usize(offset % to_u64(ALIGNMENT));
    let aligned_bytes = (skipped + bytes).next_multiple_of(ALIGNMENT);
    let mut blocks = read_blocks(file, offset - to_u64(skipped), aligned_bytes)?;
    blocks.drain(..skipped.min(blocks.len()));
    Ok(blocks)
}
