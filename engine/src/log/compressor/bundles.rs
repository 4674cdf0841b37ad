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

/// The totals of some batches.
#[derive(Debug, Default)]
struct Sampled {
    /// With headers and padding.
    batch_bytes: usize,
    payload_bytes: usize,
    bundle_bytes: usize,
}

/// Estimates the length that the batches of a segment, which end at `end_offset`, have when they
/// are packed. `None` unless they consist of bundles.
pub(super) fn packed_bytes_of_bundles(
    file: &dyn DiskFile,
    index: &Index,
    end_offset: u64,
) -> io::Result<Option<u64>> {
    let mut sampled = Sampled::default();
    let mut last_offset = None;
    for sample in 1..=SAMPLES {
        let Some(entry) = index.find_before_offset(end_offset / SAMPLES * sample) else { continue };
        if last_offset.replace(entry.offset) == Some(entry.offset) {
            continue;
        }
        // Packing reports a damaged batch.
        let Ok(header) = BatchHeader::decode(&read_range(file, entry.offset, ALIGNMENT)?) else {
            return Ok(None);
        };
        sampled.batch_bytes += header.length as usize;
        sampled.payload_bytes += header.payload_bytes as usize;
        if header.has_bundles {
            let batch = read_range(file, entry.offset, header.length as usize)?;
            sampled.bundle_bytes += bundle_bytes(&header, &batch);
        }
    }
    if !is_mostly_bundles(sampled.bundle_bytes, sampled.payload_bytes) {
        return Ok(None);
    }
    Ok(Some(end_offset * to_u64(sampled.payload_bytes) / to_u64(sampled.batch_bytes)))
}

/// Reads at least `bytes` from `offset` on, unless the file ends before.
fn read_range(file: &dyn DiskFile, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let skipped = to_usize(offset % to_u64(ALIGNMENT));
    let aligned_bytes = (skipped + bytes).next_multiple_of(ALIGNMENT);
    let mut blocks = read_blocks(file, offset - to_u64(skipped), aligned_bytes)?;
    blocks.drain(..skipped.min(blocks.len()));
    Ok(blocks)
}
