//! Parses the raw bytes of a log as a sequence of *elements*, each a batch or a segment header. A
//! position's `link` is the checksum that chains an element to its predecessor. Pure: no I/O.
//!
//! Invariants
//!  ELEMENTS-1. An element is returned only if it continues the position before it.

use std::ops::Range;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::EpochEntry;
use cairnlog_engine::errors::Fault;
use cairnlog_engine::replica::LogPosition;
use cairnlog_format::batch::{BatchHeader, EpochStart, level_of, may_be_compacted};
use cairnlog_format::entries::bundle_bytes;
use cairnlog_format::segment::SegmentHeader;
use cairnlog_format::version::LEVEL_9;

/// A cursor over elements, which checks that each element continues the previous one.
#[derive(Debug)]
pub(super) struct ElementCursor<'a> {
    bytes: &'a [u8],
    /// The offset of the next element in `bytes`.
    offset: usize,
    /// The position in the log that `offset` corresponds to.
    at: LogPosition,
}

/// A complete batch, or a segment header.
#[derive(Debug)]
pub(super) struct Element {
    /// The element's byte range in the cursor's input.
    pub(super) range: Range<usize>,
    /// The log position after the element.
    pub(super) end: LogPosition,
    /// The header of the batch; `None` for the header of a segment.
    pub(super) batch: Option<BatchHeader>,
    /// The epoch that starts here.
    pub(super) epoch_start: Option<EpochEntry>,
}

impl Element {
    /// Whether the element contains records, or marks records as lost. If its last record is
    /// committed, all earlier elements are committed too.
    pub(super) fn has_records(&self) -> bool {
        self.batch.as_ref().is_some_and(|batch| batch.end_lsn() > batch.base_lsn)
    }
}

impl<'a> ElementCursor<'a> {
    /// Creates a cursor over `bytes`, which must continue the log at position `at`.
    pub(super) fn new(bytes: &'a [u8], at: LogPosition) -> ElementCursor<'a> {
        ElementCursor { bytes, offset: 0, at }
    }

    /// Parses the next element. Returns `None` at the end of the input.
    pub(super) fn next(&mut self) -> Result<Option<Element>, Fault> {
        let rest = &self.bytes[self.offset..];
        if rest.is_empty() {
            return Ok(None);
        }
        let element = match SegmentHeader::decode(rest) {
            Ok(header) => self.parse_segment_header(&header)?,
            // Without the magic number of a segment header, the element must be a batch.
            Err(Fault::Magic) => self.parse_batch(rest)?,
            Err(fault) => return Err(fault),
        };
        self.offset = element.range.end;
        self.at = element.end;
        Ok(Some(element))
    }

    fn parse_segment_header(&self, header: &SegmentHeader) -> Result<Element, Fault> {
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
        Ok(Element { range: self.next_bytes(length)?, end, batch: None, epoch_start: None })
    }

    fn parse_batch(&self, bytes: &[u8]) -> Result<Element, Fault> {
        let header = BatchHeader::decode(bytes)?;
        let continues = header.segment == self.at.segment
            && header.offset == self.at.offset
            && header.base_lsn == self.at.lsn
            && header.prev_checksum == self.at.link;
        if !continues {
            return Err(Fault::Misplaced);
        }

        let epoch_start = EpochStart::decode(&header, bytes).map(|start| {
            EpochEntry::new(header.epoch, header.base_lsn, (header.segment, header.offset), start)
        });
        let end = LogPosition {
            segment: self.at.segment,
            offset: header.end_offset(),
            lsn: header.end_lsn(),
            // A batch that stands in for lost records is written by a repair, so it does not change
            // the epoch.
            epoch: if header.is_lost_range() { self.at.epoch } else { header.epoch },
            link: header.link(),
        };
        let range = self.next_bytes(u64::from(header.length))?;
        Ok(Element { range, end, batch: Some(header), epoch_start })
    }

    /// Returns the range of the next `length` bytes. Fails if the input is too short.
    fn next_bytes(&self, length: u64) -> Result<Range<usize>, Fault> {
        match usize::try_from(length) {
            Ok(length) if length <= self.bytes.len() - self.offset => {
                Ok(self.offset..self.offset + length)
            }
            _ => Err(Fault::Short),
        }
    }
}

/// The committed prefix of some elements.
#[derive(Debug)]
pub(super) struct CommittedPrefix {
    /// The length of the prefix.
    pub(super) bytes: usize,
    /// The length of its bundles, whose records are compressed already.
    pub(super) bundle_bytes: usize,
    /// The log position after the prefix.
    pub(super) end: LogPosition,
    /// The timestamp of the last batch in the prefix.
    pub(super) last_ms: u64,
    /// The epochs that start in the prefix.
    pub(super) epochs: Vec<EpochEntry>,
    /// Whether a repair has marked records in the prefix as lost.
    pub(super) has_lost: bool,
    /// Whether the log of these batches may be compacted.
    pub(super) may_be_compacted: bool,
    /// Whether one of its batches has format level 10.
    pub(super) has_level_10: bool,
    /// The greatest horizon of its batches; 0 if none is compacted.
    pub(super) horizon_lsn: Lsn,
}

/// Returns the longest prefix of the elements that a leader change cannot truncate, given that the
/// records below `end_lsn` are committed. `None` if that prefix is empty. A batch without records
/// is safe only once a later record is committed.
pub(super) fn committed_prefix(
    bytes: &[u8],
    at: LogPosition,
    end_lsn: Lsn,
) -> Result<Option<CommittedPrefix>, Fault> {
    let mut cursor = ElementCursor::new(bytes, at);
    let mut prefix: Option<CommittedPrefix> = None;
    while let Some(element) = cursor.next()? {
        let is_committed =
            element.end.lsn < end_lsn || (element.end.lsn == end_lsn && element.has_records());
        if !is_committed {
            break;
        }
        let prefix = prefix.get_or_insert(CommittedPrefix {
            bytes: 0,
            bundle_bytes: 0,
            end: at,
            last_ms: 0,
            epochs: Vec::new(),
            has_lost: false,
            may_be_compacted: false,
            has_level_10: false,
            horizon_lsn: Lsn::NONE,
        });
        prefix.bytes = element.range.end;
        prefix.end = element.end;
        if let Some(batch) = &element.batch {
            prefix.bundle_bytes += bundle_bytes(batch, &bytes[element.range.clone()]);
            prefix.has_lost |= batch.is_lost_range();
            prefix.may_be_compacted |= may_be_compacted(&bytes[element.range.clone()]);
            prefix.has_level_10 |= level_of(&bytes[element.range.clone()]) > LEVEL_9;
            prefix.horizon_lsn = prefix.horizon_lsn.max(batch.horizon_lsn());
            prefix.last_ms = batch.last_time_ms();
        }
        prefix.epochs.extend(element.epoch_start);
    }
    Ok(prefix)
}

/// Returns the total length of the leading intact batches in `bytes`, and the log position after
/// those batches.
pub(super) fn intact_batches(bytes: &[u8], at: LogPosition) -> (usize, LogPosition) {
    let mut cursor = ElementCursor::new(bytes, at);
    let mut length = 0;
    let mut end = at;
    while let Ok(Some(element)) = cursor.next() {
        let Some(batch) = &element.batch else { break };
        // In a segment file, a gap follows a lost range or a compacted batch, so parsing ends.
        if batch.lost.is_some() || !batch.body_is_whole(&bytes[element.range.clone()]) {
            break;
        }
        length = element.range.end;
        end = element.end;
    }
    (length, end)
}

/// A key that orders positions as they are on the disk: by segment, and then by offset.
pub(super) fn disk_order(position: LogPosition) -> (u64, u64) {
    (position.segment, position.offset)
}

/// Whether two positions are the same one of the same history.
pub(super) fn is_same_place(one: LogPosition, other: LogPosition) -> bool {
    disk_order(one) == disk_order(other) && one.lsn == other.lsn && one.link == other.link
}

/// Returns the log position after the elements in `bytes`, which start at `at`.
pub(super) fn end_position(bytes: &[u8], at: LogPosition) -> Result<LogPosition, Fault> {
    let mut cursor = ElementCursor::new(bytes, at);
    while cursor.next()?.is_some() {}
    Ok(cursor.at)
}
