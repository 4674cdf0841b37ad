//! Parses the raw bytes of a log as a sequence of *pieces*, each a batch or a segment header. A
//! position's `link` is the checksum that chains a piece to its predecessor. Pure: no I/O.
//!
//! Invariants
//!  PIECES-1. A step is returned only if it continues the position before it.

use std::ops::Range;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::EpochEntry;
use cairnlog_engine::format::batch::{BatchHeader, EpochStart};
use cairnlog_engine::format::segment::SegmentHeader;
use cairnlog_engine::format::version::Fault;
use cairnlog_engine::replica::LogPosition;

/// A cursor over pieces, which checks that each piece continues the previous one.
#[derive(Debug)]
pub(super) struct Walk<'a> {
    bytes: &'a [u8],
    /// Offset in the bytes.
    offset: usize,
    /// The position in the log that `offset` corresponds to.
    at: LogPosition,
}

/// A whole batch or the header of a segment.
#[derive(Debug)]
pub(super) struct Step {
    /// Where it begins and ends in the bytes.
    pub(super) range: Range<usize>,
    /// The position after it.
    pub(super) end: LogPosition,
    /// The header of the batch; `None` for the header of a segment.
    pub(super) batch: Option<BatchHeader>,
    /// The epoch that starts here.
    pub(super) started: Option<EpochEntry>,
}

impl Step {
    /// Whether the piece contains records, or marks records as lost. If its last record is
    /// committed, all earlier pieces are committed too.
    pub(super) fn has_records(&self) -> bool {
        self.batch.as_ref().is_some_and(|batch| batch.end_lsn() > batch.base_lsn)
    }
}

impl<'a> Walk<'a> {
    /// A walk through pieces that continue the log at this position.
    pub(super) fn new(bytes: &'a [u8], at: LogPosition) -> Walk<'a> {
        Walk { bytes, offset: 0, at }
    }

    /// The next step; `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Step>, Fault> {
        let rest = &self.bytes[self.offset..];
        if rest.is_empty() {
            return Ok(None);
        }
        let step = match SegmentHeader::decode(rest) {
            Ok(header) => self.segment_step(&header)?,
            Err(Fault::Magic) => self.batch_step(rest)?,
            Err(fault) => return Err(fault),
        };
        self.offset = step.range.end;
        self.at = step.end;
        Ok(Some(step))
    }

    fn segment_step(&self, header: &SegmentHeader) -> Result<Step, Fault> {
        let continues = header.segment == self.at.segment + 1
            && header.base_lsn == self.at.lsn
            && header.prev_checksum == self.at.link
            && header.prev_end_offset == self.at.offset;
        if !continues {
            return Err(Fault::Misplaced);
        }
        // The header of a segment fills one block.
        let length = u64::from(header.block_bytes);
        let end = LogPosition { segment: header.segment, offset: length, ..self.at };
        Ok(Step { range: self.next_bytes(length)?, end, batch: None, started: None })
    }

    fn batch_step(&self, bytes: &[u8]) -> Result<Step, Fault> {
        let header = BatchHeader::decode(bytes)?;
        let continues = header.segment == self.at.segment
            && header.offset == self.at.offset
            && header.base_lsn == self.at.lsn
            && header.prev_checksum == self.at.link;
        if !continues {
            return Err(Fault::Misplaced);
        }

        let started = EpochStart::decode(&header, bytes).map(|start| {
            EpochEntry::new(header.epoch, header.base_lsn, (header.segment, header.offset), start)
        });
        let end = LogPosition {
            segment: self.at.segment,
            offset: header.end_offset(),
            lsn: header.end_lsn(),
            // The mark of lost records does not change the epoch.
            epoch: if header.lost.is_some() { self.at.epoch } else { header.epoch },
            link: header.link(),
        };
        let range = self.next_bytes(u64::from(header.length))?;
        Ok(Step { range, end, batch: Some(header), started })
    }

    /// The range of the next `length` bytes, if there are so many.
    fn next_bytes(&self, length: u64) -> Result<Range<usize>, Fault> {
        match usize::try_from(length) {
            Ok(length) if length <= self.bytes.len() - self.offset => {
                Ok(self.offset..self.offset + length)
            }
            _ => Err(Fault::Short),
        }
    }
}

/// The committed prefix of some pieces.
#[derive(Debug)]
pub(super) struct Committed {
    /// Its length.
    pub(super) bytes: usize,
    /// The position after it.
    pub(super) end: LogPosition,
    /// Time of its last batch.
    pub(super) last_ms: u64,
    /// The epochs that start in it.
    pub(super) epochs: Vec<EpochEntry>,
    /// Whether a repair has marked records in it as lost.
    pub(super) has_lost: bool,
}

/// Returns the longest prefix of the pieces that a leader change cannot truncate, given that the
/// records below `end_lsn` are committed. `None` if that prefix is empty. A batch without records
/// is safe only once a later record is committed.
pub(super) fn committed(
    bytes: &[u8],
    at: LogPosition,
    end_lsn: Lsn,
) -> Result<Option<Committed>, Fault> {
    let mut walk = Walk::new(bytes, at);
    let mut prefix: Option<Committed> = None;
    while let Some(step) = walk.next()? {
        let is_committed =
            step.end.lsn < end_lsn || (step.end.lsn == end_lsn && step.has_records());
        if !is_committed {
            break;
        }
        let prefix = prefix.get_or_insert(Committed {
            bytes: 0,
            end: at,
            last_ms: 0,
            epochs: Vec::new(),
            has_lost: false,
        });
        prefix.bytes = step.range.end;
        prefix.end = step.end;
        if let Some(batch) = &step.batch {
            prefix.has_lost |= batch.lost.is_some();
            prefix.last_ms = batch.time_ms;
        }
        prefix.epochs.extend(step.started);
    }
    Ok(prefix)
}

/// The length of the intact batches at the start of some bytes, and the position after them.
pub(super) fn intact_batches(bytes: &[u8], at: LogPosition) -> (usize, LogPosition) {
    let mut walk = Walk::new(bytes, at);
    let mut length = 0;
    let mut end = at;
    while let Ok(Some(step)) = walk.next() {
        let Some(batch) = &step.batch else { break };
        // In a segment file, a gap follows a marker of lost records, so parsing cannot continue.
        if batch.lost.is_some() || !batch.body_is_whole(&bytes[step.range.clone()]) {
            break;
        }
        length = step.range.end;
        end = step.end;
    }
    (length, end)
}

/// A key that orders positions as they are on the disk: by segment, and then by offset.
pub(super) fn disk_order(position: LogPosition) -> (u64, u64) {
    (position.segment, position.offset)
}

/// The position after some pieces.
pub(super) fn end_of(bytes: &[u8], at: LogPosition) -> Result<LogPosition, Fault> {
    let mut walk = Walk::new(bytes, at);
    while walk.next()?.is_some() {}
    Ok(walk.at)
}
