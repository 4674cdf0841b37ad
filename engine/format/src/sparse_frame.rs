//! The content of a *sparse* frame: batches of a compacted segment, without their padding and
//! without the gaps between them. Layout: FORMAT.md, "Packed segments".
//!
//! A frame of its own for each short batch would take several times the space of the records.

use super::batch::{BatchHeader, HEADER_BYTES};
use super::bytes::{to_u64, to_usize};
use super::packed::FRAME_BYTES;
use super::version::Fault;

/// A batch without its padding, if it can be stored in a sparse frame.
pub fn without_padding<'a>(header: &BatchHeader, batch: &'a [u8]) -> Option<&'a [u8]> {
    let (used, padding) = batch.split_at_checked(used_bytes(header))?;
    (used.len() <= FRAME_BYTES && padding.iter().all(|byte| *byte == 0)).then_some(used)
}

fn used_bytes(header: &BatchHeader) -> usize {
    HEADER_BYTES + to_usize(header.payload_bytes.into())
}

/// Maps consecutive bytes of a segment to their place in the content of a frame.
#[derive(Clone, Debug)]
pub struct Part {
    /// Where the bytes begin in their segment.
    pub offset: u64,
    /// Where they are in the content of the frame.
    pub content: std::ops::Range<usize>,
}

impl Part {
    /// Where the bytes end in their segment.
    pub fn end(&self) -> u64 {
        self.offset + to_u64(self.content.len())
    }
}

/// Finds the batches in the content of a sparse frame that spans these offsets of its segment.
pub fn batches_in(content: &[u8], offsets: std::ops::Range<u64>) -> Result<Vec<Part>, Fault> {
    let mut batches = Vec::new();
    let mut start = 0;
    let mut free_offset = offsets.start;
    while start < content.len() {
        let header = BatchHeader::decode(&content[start..])?;
        let end = start + used_bytes(&header);
        if end > content.len() || header.offset < free_offset || header.bytes_end() > offsets.end {
            return Err(Fault::Field);
        }
        batches.push(Part { offset: header.offset, content: start..end });
        free_offset = header.bytes_end();
        start = end;
    }
    Ok(batches)
}
