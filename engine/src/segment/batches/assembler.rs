//! Verifies a sealed segment that arrives in pieces of any length, and computes its digest.
//!
//! Does no I/O: the scrub reads the pieces, and computes the parity from the same bytes.
//!
//! Bounds: one batch, or one piece if that is longer.

use crate::format::batch::HEADER_BYTES;
use crate::format::{Cut, Digest, DigestWriter, to_u64, to_usize};
use crate::segment::{Extent, Index, Segment};
use crate::wal::scan::Chain;
use crate::{Corruption, Fault};

/// See the module documentation.
pub(crate) struct Assembler {
    pub(crate) chain: Chain,
    /// The expected content.
    expected: Extent,
    digest: DigestWriter,
    /// The index of the batches so far.
    pub(crate) index: Index,
    /// Bytes from the chain's offset on.
    pending: Vec<u8>,
    /// Bytes to skip before the next batch.
    skip: usize,
    fault: Option<Fault>,
}

impl Assembler {
    /// Starts at the first byte of a sealed segment.
    pub(crate) fn new(segment: &Segment) -> Assembler {
        Assembler {
            chain: Chain::at_segment(&segment.header, Cut::default()),
            expected: segment.extent(),
            digest: DigestWriter::new(),
            index: Index::default(),
            pending: Vec::new(),
            skip: to_usize(u64::from(segment.header.block_bytes)),
            fault: None,
        }
    }

    fn is_complete(&self) -> bool {
        self.fault.is_some() || self.chain.offset >= self.expected.end_offset
    }

    /// Adds the next bytes of the segment.
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        let skipped = self.skip.min(bytes.len());
        self.skip -= skipped;
        if self.is_complete() {
            return;
        }
        self.pending.extend_from_slice(&bytes[skipped..]);
        let mut used = 0;
        while !self.is_complete() {
            let rest = &self.pending[used..];
            if rest.len() < HEADER_BYTES {
                break;
            }
            let header = match self.chain.accept_header(rest) {
                Ok(header) => header,
                Err(fault) => {
                    self.fault = Some(fault);
                    break;
                }
            };
            let length = to_usize(u64::from(header.length));
            let Some(batch) = rest.get(..length) else { break };
            let added = match header.body_is_whole(batch) {
                true => self.digest.add(&header, batch),
                false => Err(Fault::Body),
            };
            if let Err(fault) = added {
                self.fault = Some(fault);
                break;
            }
            self.index.add(&header);
            self.chain.advance(&header);
            // A lost range is followed by a gap.
            let gap = to_usize(header.end_offset() - header.bytes_end());
            let passed = gap.min(rest.len() - length);
            self.skip = gap - passed;
            used += length + passed;
        }
        self.pending.drain(..used);
    }

    /// The digest, if all batches are whole and match the expected content.
    pub(crate) fn finish(self) -> Result<Digest, Corruption> {
        let expected = &self.expected;
        let is_all = self.chain.offset == expected.end_offset
            && self.chain.lsn == expected.end_lsn
            && (expected.batch_count == 0 || self.chain.checksum == Some(expected.checksum));
        let fault = match self.fault {
            None if is_all => return Ok(self.digest.finish()),
            None if to_u64(self.pending.len()) == 0 => Fault::Short,
            None => Fault::Chain,
            Some(fault) => fault,
        };
        Err(self.chain.damage(fault))
    }
}
