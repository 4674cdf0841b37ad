//! Verifies a sealed segment that arrives in chunks of any length, computes its digest, and
//! surveys it.
//!
//! This module does no I/O: the scrub reads the chunks, and computes the parity from the same
//! bytes.
//!
//! Bounds: one batch, or one chunk if that is longer.

use crate::format::batch::HEADER_BYTES;
use crate::format::surveyor::Surveyor;
use crate::format::{Cut, Digest, DigestWriter, to_usize};
use crate::segment::{Extent, Index, Segment};
use crate::wal::scan::Chain;
use crate::{Corruption, Fault};

/// Assembles the batches of a sealed segment from its bytes, and verifies them.
pub(crate) struct Assembler {
    /// The position of the next batch.
    chain: Chain,
    /// Where the batches must end, according to the segment's footer.
    expected: Extent,
    digest: DigestWriter,
    surveyor: Surveyor,
    /// The index of the batches so far.
    index: Index,
    extent: Extent,
    /// The buffered start of the next batch, which is not complete yet.
    pending: Vec<u8>,
    /// Bytes to skip before the next batch: the segment header, or a gap. A gap is space that the
    /// batch before it covers, where compaction or a repair has removed batches.
    skip_bytes: usize,
    /// The first fault. No batch is accepted after it.
    fault: Option<Fault>,
}

/// The values computed from the batches of an intact segment.
pub(crate) struct Assembled {
    pub(crate) digest: Digest,
    pub(crate) surveyor: Surveyor,
    pub(crate) index: Index,
    pub(crate) extent: Extent,
}

impl Assembler {
    /// Starts at the first byte of a sealed segment.
    pub(crate) fn new(segment: &Segment) -> Assembler {
        Assembler {
            chain: Chain::at_segment(&segment.header, Cut::default()),
            expected: segment.extent(),
            digest: DigestWriter::new(),
            surveyor: Surveyor::default(),
            index: Index::default(),
            extent: Extent::empty(&segment.header),
            pending: Vec::new(),
            skip_bytes: to_usize(u64::from(segment.header.block_bytes)),
            fault: None,
        }
    }

    fn is_done(&self) -> bool {
        self.fault.is_some() || self.chain.offset >= self.expected.end_offset
    }

    /// Adds the next bytes of the segment.
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        let skipped = self.skip_bytes.min(bytes.len());
        self.skip_bytes -= skipped;
        if self.is_done() {
            return;
        }
        self.pending.extend_from_slice(&bytes[skipped..]);

        let mut consumed = 0;
        while !self.is_done() {
            let unparsed = &self.pending[consumed..];
            if unparsed.len() < HEADER_BYTES {
                break;
            }
            let header = match self.chain.accept_header(unparsed) {
                Ok(header) => header,
                Err(fault) => {
                    self.fault = Some(fault);
                    break;
                }
            };

            let length = to_usize(u64::from(header.length));
            let Some(batch) = unparsed.get(..length) else { break };
            let added = if header.body_is_whole(batch) {
                self.digest.add(&header, batch).and_then(|()| self.surveyor.add(&header, batch))
            } else {
                Err(Fault::Body)
            };
            if let Err(fault) = added {
                self.fault = Some(fault);
                break;
            }

            self.index.add(&header);
            self.extent.extend(&header);
            self.chain.advance(&header);
            // Skip the part of a gap that is buffered now, and leave the rest to the next call.
            let gap = to_usize(header.end_offset() - header.bytes_end());
            let buffered_gap = gap.min(unparsed.len() - length);
            self.skip_bytes = gap - buffered_gap;
            consumed += length + buffered_gap;
        }
        self.pending.drain(..consumed);
    }

    /// Describes a fault at the position of the next batch.
    pub(crate) fn damage(&self, fault: Fault) -> Corruption {
        self.chain.damage(fault)
    }

    /// Succeeds if all batches were intact, and end as the footer states.
    pub(crate) fn finish(self) -> Result<Assembled, Corruption> {
        if let Some(fault) = self.fault {
            return Err(self.damage(fault));
        }
        let expected = &self.expected;
        let ends_as_expected = self.chain.offset == expected.end_offset
            && self.chain.lsn == expected.end_lsn
            && (expected.batch_count == 0 || self.chain.checksum == Some(expected.checksum));
        if !ends_as_expected {
            // Without leftover bytes the file ended early. Otherwise its batches do not end where
            // the footer says.
            let fault = if self.pending.is_empty() { Fault::Short } else { Fault::Chain };
            return Err(self.damage(fault));
        }
        Ok(Assembled {
            digest: self.digest.finish(),
            surveyor: self.surveyor,
            index: self.index,
            extent: self.extent,
        })
    }
}
