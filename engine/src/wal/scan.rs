//! Validates that a batch is the correct successor of the previous one ([`Chain`]), and defines the
//! positions between batches by which replicas compare their logs ([`LogPosition`]).
//!
//! The rules are specified in FORMAT.md. Recovery, readers and the `verify` and `inspect` commands
//! all use them. This module does no I/O.
//!
//! Invariants
//!  CHAIN-1. A batch accepted by [`Chain::accept`] carries its own address (log, segment, offset,
//!      LSN), continues the checksum chain, has no older epoch than its predecessor, and is not
//!      voided by a cut. Tests: `wrong_addresses_are_refused`, `the_chain_holds`.

use crate::format::batch::Kind;
use crate::format::superblock::StoredLogStart;
use crate::format::{BatchHeader, Cut, SegmentHeader, Superblock};
use crate::{Corruption, Epoch, Fault, Lsn, layout};

layout! {
    /// The end of a batch, or the start of the log. Two logs that both contain a position hold the
    /// same bytes before it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct LogPosition {
        /// The segment in which this position lies; 0 at the start of the log.
        pub segment: u64,
        /// The offset at which the preceding batch ends. In a segment without batches, the end of
        /// its header block.
        pub offset: u64,
        /// The LSN of the next record.
        pub lsn: Lsn,
        /// The epoch of the preceding batch.
        pub epoch: Epoch,
        /// The checksum of the preceding batch.
        pub link: u32,
    }
}

impl LogPosition {
    /// The start of every log.
    pub const START: LogPosition =
        LogPosition { segment: 0, offset: 0, lsn: Lsn::FIRST, epoch: Epoch::NONE, link: 0 };

    /// The end of a batch.
    pub(crate) fn after(batch: &BatchHeader) -> LogPosition {
        LogPosition {
            segment: batch.segment,
            offset: batch.end_offset(),
            lsn: batch.end_lsn(),
            epoch: batch.epoch,
            link: batch.link(),
        }
    }

    /// Moves past the next batch. The epoch is unchanged if the batch marks a lost range, because
    /// the epoch of the lost records is unknown.
    pub(crate) fn pass(&mut self, batch: &BatchHeader) {
        let epoch = if batch.is_lost_range() { self.epoch } else { batch.epoch };
        *self = LogPosition { epoch, ..LogPosition::after(batch) };
    }

    /// The position just before the oldest retained segment. Its epoch is 0 at the start of a log,
    /// and where the preceding batch is unknown.
    pub(crate) fn before_first_segment(superblock: &Superblock) -> LogPosition {
        let StoredLogStart { offset, epoch, link, .. } = superblock.beginning;
        LogPosition {
            segment: superblock.first_segment - 1,
            offset,
            lsn: superblock.first_lsn,
            epoch,
            link,
        }
    }
}

impl Default for LogPosition {
    fn default() -> LogPosition {
        LogPosition::START
    }
}

/// The properties that the next batch must have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chain {
    pub(crate) log_id: u128,
    /// A pending truncation. Batches that it voids are not accepted.
    pub(crate) cut: Cut,
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    /// The batch must end at or before this offset.
    pub(crate) data_end: u64,
    pub(crate) block_bytes: u32,
    pub(crate) lsn: Lsn,
    /// Checksum of the preceding batch; `None` if the scan starts in the middle of a segment.
    pub(crate) checksum: Option<u32>,
    /// The oldest epoch that the batch may have.
    pub(crate) epoch: Epoch,
    /// The earliest time that the batch may have.
    pub(crate) time_ms: u64,
}

impl Chain {
    /// The chain at the first batch of a segment.
    pub(crate) fn at_segment(header: &SegmentHeader, cut: Cut) -> Chain {
        Chain {
            log_id: header.log_id,
            cut,
            segment: header.segment,
            offset: u64::from(header.block_bytes),
            data_end: header.data_end(),
            block_bytes: header.block_bytes,
            lsn: header.base_lsn,
            checksum: Some(header.prev_checksum),
            epoch: Epoch::NONE,
            time_ms: 0,
        }
    }

    /// The chain at the start of a log, before its first segment.
    pub(crate) fn before_first_segment(superblock: &Superblock) -> Chain {
        let Superblock { log_id, block_bytes, cut, beginning, .. } = *superblock;
        let front = LogPosition::before_first_segment(superblock);
        Chain { cut, ..Chain::after(front, beginning.time_ms, log_id, block_bytes) }
    }

    /// The chain after the batch that ends at `end`, whose timestamp is `time_ms`. The caller sets
    /// `data_end`.
    pub(crate) fn after(end: LogPosition, time_ms: u64, log_id: u128, block_bytes: u32) -> Chain {
        Chain {
            log_id,
            segment: end.segment,
            offset: end.offset,
            block_bytes,
            lsn: end.lsn,
            checksum: Some(end.link),
            epoch: end.epoch,
            time_ms,
            ..Chain::default()
        }
    }

    /// Decodes a batch header and checks that it continues the log. Does not check the body.
    pub(crate) fn accept_header(&self, bytes: &[u8]) -> Result<BatchHeader, Fault> {
        let header = BatchHeader::decode(bytes)?;
        self.accept(&header)?;
        Ok(header)
    }

    /// Like [`Chain::accept_header`], for a decoded header.
    pub(crate) fn accept(&self, header: &BatchHeader) -> Result<(), Fault> {
        if header.log_id != self.log_id {
            return Err(Fault::ForeignLog);
        }
        if header.segment != self.segment || header.offset != self.offset {
            return Err(Fault::Misplaced);
        }
        if self.cut.voids(header.segment, header.offset, header.epoch) {
            return Err(Fault::Void);
        }

        if header.base_lsn != self.lsn
            || self.checksum.is_some_and(|checksum| header.prev_checksum != checksum)
            || header.epoch < self.epoch
            || header.time_ms < self.time_ms
        {
            return Err(Fault::Chain);
        }

        let block_bytes = u64::from(self.block_bytes);
        let is_block_aligned = u64::from(header.length).is_multiple_of(block_bytes)
            && header.end_offset().is_multiple_of(block_bytes);
        if !is_block_aligned || header.end_offset() > self.data_end {
            return Err(Fault::Field);
        }
        Ok(())
    }

    /// Advances past an accepted batch whose body is intact.
    pub(crate) fn advance(&mut self, header: &BatchHeader) {
        self.offset = header.end_offset();
        self.lsn = header.end_lsn();
        self.checksum = Some(header.link());
        // A lost-range batch was written long after the batches that follow it, so its epoch and
        // timestamp are ignored.
        if !header.is_lost_range() {
            self.epoch = header.epoch;
            self.time_ms = header.last_time_ms();
        }
    }

    /// Skips damaged data, and continues at a batch that [`Chain::recognize`] has found.
    pub(crate) fn continue_at(&mut self, header: &BatchHeader) {
        self.offset = header.offset;
        self.lsn = header.base_lsn;
        self.checksum = Some(header.prev_checksum);
    }

    /// The position at which the next batch starts.
    pub(crate) fn position(&self) -> LogPosition {
        let Chain { segment, offset, lsn, epoch, .. } = *self;
        LogPosition { segment, offset, lsn, epoch, link: self.checksum.unwrap_or_default() }
    }

    /// The header of a batch without records that continues this chain. Lengths and checksums are
    /// added when the batch is complete.
    pub(crate) fn batch_header(&self, kind: Kind) -> BatchHeader {
        BatchHeader {
            kind,
            log_id: self.log_id,
            segment: self.segment,
            offset: self.offset,
            base_lsn: self.lsn,
            record_count: 0,
            length: 0,
            payload_bytes: 0,
            producer_run_count: 0,
            epoch: self.epoch,
            durable_lsn: self.lsn,
            commit_lsn: self.lsn,
            time_ms: self.time_ms,
            prev_checksum: self.checksum.unwrap_or_default(),
            body_checksum: 0,
            checksum: 0,
            lost: None,
            has_bundles: false,
        }
    }

    /// The header of a new segment that continues this chain.
    pub(crate) fn segment_header(&self, segment_bytes: u64) -> SegmentHeader {
        SegmentHeader {
            log_id: self.log_id,
            segment: self.segment + 1,
            base_lsn: self.lsn,
            epoch: self.epoch,
            time_ms: self.time_ms,
            segment_bytes,
            block_bytes: self.block_bytes,
            prev_checksum: self.checksum.unwrap_or_default(),
            prev_end_offset: self.offset,
        }
    }

    /// Describes a corruption at the position of the next batch.
    pub(crate) fn damage(&self, fault: Fault) -> Corruption {
        Corruption { segment: self.segment, offset: self.offset, lsn: self.lsn, fault }
    }

    /// Whether the next segment continues this chain: its header records where the previous segment
    /// ends, and that must be the position that this scan has reached.
    pub(crate) fn continues_in(&self, next: &SegmentHeader) -> bool {
        next.log_id == self.log_id
            && next.segment == self.segment + 1
            && next.base_lsn == self.lsn
            && next.prev_end_offset == self.offset
            && self.checksum == Some(next.prev_checksum)
            && !self.cut.voids(next.segment, 0, next.epoch)
    }

    /// Recognizes a batch that carries its own address in this segment, at any `offset`. The
    /// address proves that the batch was written there, even if data before it is damaged.
    pub(crate) fn recognize(&self, bytes: &[u8], offset: u64) -> Option<BatchHeader> {
        let header = BatchHeader::decode(bytes).ok()?;
        let has_own_address = header.log_id == self.log_id
            && header.segment == self.segment
            && header.offset == offset
            && !self.cut.voids(header.segment, header.offset, header.epoch);
        has_own_address.then_some(header)
    }
}

#[cfg(test)]
mod tests;
