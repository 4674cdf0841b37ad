//! Follows pieces of a log from batch to batch. Pure: no I/O.
//!
//! Invariant W1: a step is returned only if it continues the position before it.

use cairnlog_engine::format::batch::{BatchHeader, EpochStart};
use cairnlog_engine::format::segment::SegmentHeader;
use cairnlog_engine::format::version::Fault;
use cairnlog_engine::{EpochEntry, LogPosition, Lsn};

/// A walk through pieces.
#[derive(Debug)]
pub(super) struct Walk<'a> {
    bytes: &'a [u8],
    /// Offset in the bytes.
    offset: usize,
    at: LogPosition,
}

/// A whole batch or the header of a segment.
#[derive(Debug)]
pub(super) struct Step {
    /// Where it begins and ends in the bytes.
    pub(super) range: std::ops::Range<usize>,
    /// The position after it.
    pub(super) end: LogPosition,
    /// The header of the batch; `None` for the header of a segment.
    pub(super) batch: Option<BatchHeader>,
    /// The epoch that starts here.
    pub(super) started: Option<EpochEntry>,
}

impl Step {
    /// Whether it holds records, or the mark of lost ones. If its last record is committed, all
    /// before it is too.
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
        let segment = match SegmentHeader::decode(rest) {
            Err(Fault::Magic) => None,
            header => Some(header?),
        };
        let (length, batch, started) = if let Some(header) = segment {
            let continues = header.segment == self.at.segment + 1
                && header.base_lsn == self.at.lsn
                && header.prev_checksum == self.at.link
                && header.prev_end_offset == self.at.offset;
            if !continues {
                return Err(Fault::Misplaced);
            }
            let length = u64::from(header.block_bytes);
            self.at.segment = header.segment;
            self.at.offset = length;
            (length, None, None)
        } else {
            let header = BatchHeader::decode(rest)?;
            let place = (header.segment, header.offset, header.base_lsn, header.prev_checksum);
            if place != (self.at.segment, self.at.offset, self.at.lsn, self.at.link) {
                return Err(Fault::Misplaced);
            }
            let start = EpochStart::decode(&header, rest);
            let at = (header.segment, header.offset);
            let started =
                start.map(|start| EpochEntry::new(header.epoch, header.base_lsn, at, start));
            self.at.offset = header.end_offset();
            self.at.lsn = header.end_lsn();
            self.at.link = header.link();
            if header.lost.is_none() {
                self.at.epoch = header.epoch;
            }
            (u64::from(header.length), Some(header), started)
        };
        let length = usize::try_from(length).map_err(|_| Fault::Short)?;
        if length > rest.len() {
            return Err(Fault::Short);
        }
        let range = self.offset..self.offset + length;
        self.offset = range.end;
        Ok(Some(Step { range, end: self.at, batch, started }))
    }
}

/// The committed start of some pieces.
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

/// Finds the start of some pieces that no change of leader can remove, if records below `end_lsn`
/// are committed; `None` if there is none. A batch without records is certain only when a record
/// behind it is committed.
pub(super) fn committed(
    bytes: &[u8],
    at: LogPosition,
    end_lsn: Lsn,
) -> Result<Option<Committed>, Fault> {
    let mut walk = Walk::new(bytes, at);
    let mut found: Option<Committed> = None;
    while let Some(step) = walk.next()? {
        let is_committed =
            step.end.lsn < end_lsn || (step.end.lsn == end_lsn && step.has_records());
        if !is_committed {
            break;
        }
        let found = found.get_or_insert(Committed {
            bytes: 0,
            end: at,
            last_ms: 0,
            epochs: Vec::new(),
            has_lost: false,
        });
        found.bytes = step.range.end;
        found.end = step.end;
        found.has_lost |= step.batch.as_ref().is_some_and(|batch| batch.lost.is_some());
        found.last_ms = step.batch.map_or(found.last_ms, |batch| batch.time_ms);
        found.epochs.extend(step.started);
    }
    Ok(found)
}

/// The length of the whole batches at the start of some bytes, and the position after them.
pub(super) fn whole(bytes: &[u8], at: LogPosition) -> (usize, LogPosition) {
    let mut walk = Walk::new(bytes, at);
    let mut end = (0, at);
    while let Ok(Some(step)) = walk.next() {
        let is_whole = |batch: &BatchHeader| batch.body_is_whole(&bytes[step.range.clone()]);
        // A gap follows a lost range.
        if !step.batch.as_ref().is_some_and(|batch| batch.lost.is_none() && is_whole(batch)) {
            break;
        }
        end = (step.range.end, step.end);
    }
    end
}

/// The position after some pieces.
pub(super) fn end_of(bytes: &[u8], at: LogPosition) -> Result<LogPosition, Fault> {
    let mut walk = Walk::new(bytes, at);
    while walk.next()?.is_some() {}
    Ok(walk.at)
}
