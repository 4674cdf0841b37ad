//! Reads the durable log from the disk, as verified writes for another replica. The leader uses it
//! for followers that lag. The newest writes are sent from the in-memory replication buffer
//! instead.
//!
//! A gap is the place of batches that compaction has removed. The compacted batch before it
//! covers it. A follower's log may end inside a gap, so a reader can start there.
//!
//! Invariants
//!  RAW-READER-1. A reader starts only at a position that this log contains.
//!     Test: `a_position_of_another_log_is_refused`.
//!  RAW-READER-2. A reader returns only bytes that other replicas have too. It never returns a
//!     segment header that recovery reconstructed in place of a damaged one.
//!     Test: `a_damaged_header_is_fetched_from_another_replica` in tests/segment_repair/headers.rs.
//!  RAW-READER-3. A reader is reused only in a sealed segment that is still part of the log, so
//!     that it never returns data that was truncated or trimmed.
//!     Test: `a_stream_notices_a_truncation` in the replication crate.
//!
//! Bounds: memory for one cursor, the requested bytes, one more batch, and the compressed frames of
//! these.

use super::Replica;
use crate::Epoch;
use crate::disk::Disk;
use crate::error::ReadError;
use crate::format::batch::{BatchHeader, Kind};
use crate::format::compacted::{OwnedBatch, rest_of_gap};
use crate::format::version::Fault;
use crate::format::{to_u64, to_usize};
use crate::log::shared::LogShared;
use crate::read::View;
use crate::segment::Segment;
use crate::segment::batches::Cursor;
use crate::segment::packed::PackedPart;
use crate::sync::Arc;
use crate::wal::scan::{Chain, LogPosition};

/// The size that most batches stay below. Used only to reserve buffer capacity.
const TYPICAL_BATCH_BYTES_MAX: usize = 2 << 20;

/// Segment headers and batches, for [`Replica::append_raw`](crate::replica::Replica::append_raw) on
/// another node.
#[derive(Clone, Debug)]
pub struct Raw {
    /// The position after the bytes.
    pub end: LogPosition,
    /// Segment headers and whole batches, as on disk.
    pub bytes: Vec<u8>,
}

/// Reads the durable log after a position.
#[derive(Debug)]
pub struct RawReader {
    view: View,
    /// The position after the last write that was returned.
    position: LogPosition,
    /// `None` at the start of the log, before its first segment.
    current: Option<OpenSegment>,
    /// The first write, if the reader starts inside a gap: a batch that covers the rest of it.
    rest_of_gap: Option<OwnedBatch>,
}

/// The segment that is being read, and the read cursor in it.
#[derive(Debug)]
struct OpenSegment {
    segment: Arc<Segment>,
    /// The segment was sealed when the cursor was made, so the cursor sees all of it.
    is_sealed: bool,
    cursor: Cursor,
}

impl OpenSegment {
    fn new(
        segment: Arc<Segment>,
        make_cursor: impl FnOnce(&Segment) -> Result<Cursor, ReadError>,
    ) -> Result<OpenSegment, ReadError> {
        // Checked first, because the segment may be sealed while the cursor is made.
        let is_sealed = segment.is_sealed();
        let cursor = make_cursor(&segment)?;
        Ok(OpenSegment { segment, is_sealed, cursor })
    }

    fn is_at_end(&self) -> bool {
        self.cursor.chain.offset >= self.segment.extent().end_offset
    }

    /// Reads batches up to `offset`, and advances `position` past them.
    fn seek(
        mut self,
        disk: &dyn Disk,
        mut position: LogPosition,
        offset: u64,
    ) -> Result<Found, ReadError> {
        // The cursor reads ahead, past `offset`.
        self.cursor.keep_frames_from(offset);
        while self.cursor.chain.offset < offset {
            let (header, _) = self.cursor.next(disk)?;
            if header.is_compacted() && header.end_offset() > offset {
                return Ok(Found::Gap(self, header));
            }
            position.pass(&header);
        }
        Ok(if self.cursor.chain.offset == offset {
            Found::End(self, position)
        } else {
            Found::Nothing
        })
    }
}

/// What a segment has at an offset.
enum Found {
    /// A batch or the segment's header ends there.
    End(OpenSegment, LogPosition),
    /// This compacted batch covers the offset. The cursor is after its gap.
    Gap(OpenSegment, BatchHeader),
    Nothing,
}

/// Whether a batch that `gap` covers can have ended at a position. Its checksum is no longer known.
/// But a gap lies within one epoch, and logs with the same epoch have the same batches in it.
fn is_in_gap(position: LogPosition, gap: &BatchHeader) -> bool {
    let lsns = gap.base_lsn.plus(gap.record_count.into())..gap.end_lsn();
    position.epoch == gap.epoch
        && position.offset >= gap.bytes_end()
        && lsns.contains(&position.lsn)
}

impl RawReader {
    /// A reader at a position; `None` if the log does not contain it.
    pub(crate) fn over(view: View, position: LogPosition) -> Result<Option<RawReader>, ReadError> {
        if position.segment == 0 {
            // Segment 0 stands for the start of the log, which exists only until the first trim.
            let is_untrimmed = view.segments().first().is_none_or(|first| first.number() == 1);
            let is_start = position == LogPosition::START && is_untrimmed;
            return Ok(is_start.then_some(RawReader {
                view,
                position,
                current: None,
                rest_of_gap: None,
            }));
        }

        let Some(segment) = view.segments().get(position.segment) else {
            // The only valid position in a trimmed segment is the *front*: the end of the last
            // segment that was trimmed.
            let front = match &view {
                View::Live(shared) => shared.superblock.front(),
                View::Snapshot(snapshot) => LogPosition::before_first_segment(&snapshot.superblock),
            };
            let is_front = position.epoch > Epoch::NONE && position == front;
            return Ok(is_front.then_some(RawReader {
                view,
                position,
                current: None,
                rest_of_gap: None,
            }));
        };

        let (current, rest_of_gap) = match open_at(&view, segment, position.offset)? {
            Found::End(current, local)
                if local.lsn == position.lsn && local.link == position.link =>
            {
                (current, None)
            }
            Found::Gap(current, gap) if is_in_gap(position, &gap) => {
                let block_bytes = current.segment.header.block_bytes;
                let chain = Chain::after(position, 0, gap.log_id, block_bytes);
                (current, Some(rest_of_gap(chain.batch_header(Kind::Compacted), &gap, block_bytes)))
            }
            _ => return Ok(None),
        };
        Ok(Some(RawReader { view, position, current: Some(current), rest_of_gap }))
    }

    /// The current position.
    #[must_use]
    pub fn place(&self) -> LogPosition {
        self.position
    }

    /// Whether the reader can be reused: it is in a sealed segment that has not changed. Check this
    /// before each use, and make a new reader if it returns false.
    #[must_use]
    pub fn is_current(&self) -> bool {
        let Some(current) = &self.current else {
            return false;
        };
        let live_segment = self.view.segments().get(current.segment.number());
        current.is_sealed
            && live_segment.is_some_and(|live_segment| Arc::ptr_eq(&live_segment, &current.segment))
    }

    /// The number of the current segment and the offset at which its batches end. `None` unless the
    /// reader [can be reused](RawReader::is_current) and the segment is not packed.
    #[must_use]
    pub fn sealed_end(&self) -> Option<(u64, u64)> {
        let segment = &self.current.as_ref()?.segment;
        // The file of a packed segment does not have the bytes that this reader returns.
        if !self.is_current() || segment.packed_bytes().is_some() {
            return None;
        }
        Some((segment.number(), segment.extent().end_offset))
    }

    /// The next bytes, all of one segment. Stops after the batch that reaches `bytes_max` bytes,
    /// so the result may be longer. `None` if nothing more is durable.
    ///
    /// # Errors
    /// The segment cannot be read. [`ReadError::Missing`] if it was trimmed meanwhile.
    pub fn next(&mut self, bytes_max: usize) -> Result<Option<Raw>, ReadError> {
        let result = self.read_next(bytes_max);
        if let Err(error) = &result
            && let View::Live(shared) = &self.view
        {
            shared.scrubber.record_read_error(self.position.lsn, error);
        }
        result
    }

    /// The parts of `raw` that are stored as zstd frames, in order. `None` unless its segment is
    /// packed. `raw` is the last result of [`RawReader::next`], and `from` the position before it.
    #[must_use]
    pub fn packed_parts(&mut self, from: LogPosition, raw: &Raw) -> Option<Vec<PackedPart>> {
        let cursor = &mut self.current.as_mut()?.cursor;
        let start = if from.segment == raw.end.segment { from.offset } else { 0 };
        // If the bytes leave out a gap of the segment, the offsets of the frames do not apply.
        let has_gap = start + to_u64(raw.bytes.len()) != raw.end.offset;
        let end = if has_gap { start } else { raw.end.offset };
        cursor.take_zstd_frames(start..end)
    }

    fn read_next(&mut self, bytes_max: usize) -> Result<Option<Raw>, ReadError> {
        if let Some(OwnedBatch { header, bytes }) = self.rest_of_gap.take() {
            self.position.pass(&header);
            return Ok(Some(Raw { end: self.position, bytes }));
        }
        let mut bytes = Vec::new();
        if self.current.as_ref().is_none_or(OpenSegment::is_at_end) {
            let Some(header) = self.open_next_segment()? else { return Ok(None) };
            bytes = header;
        }

        let open = self.current.as_mut().expect("a segment is open");
        // A new segment begins with its header.
        open.cursor.keep_frames_from(self.position.offset - to_u64(bytes.len()));
        let remaining =
            to_usize(open.segment.extent().end_offset.saturating_sub(self.position.offset));
        // Also reserve space for the batch that crosses the limit.
        bytes.reserve(remaining.min(bytes_max + TYPICAL_BATCH_BYTES_MAX));
        while !open.is_at_end() {
            let (header, batch) = open.cursor.next(self.view.disk())?;
            // The cursor has already moved, so include the first batch over the limit.
            bytes.extend_from_slice(&batch);
            self.position.pass(&header);
            if bytes.len() >= bytes_max {
                break;
            }
        }
        Ok((!bytes.is_empty()).then_some(Raw { end: self.position, bytes }))
    }

    /// Opens the next segment, if there is one, and returns its header block.
    fn open_next_segment(&mut self) -> Result<Option<Vec<u8>>, ReadError> {
        let number = self.position.segment + 1;
        let Some(segment) = self.view.segments().get(number) else {
            if self.view.segments().first().is_some_and(|first| first.number() > number) {
                return Err(ReadError::Missing { segment: number, lsn: self.position.lsn });
            }
            return Ok(None);
        };
        // The previous segment may have grown since it was opened.
        if self.current.as_ref().is_some_and(|open| !open.is_at_end()) {
            return Ok(None);
        }
        if segment.header_is_derived {
            return Err(segment.damage(0, Fault::Checksum).into());
        }

        let block = header_block(&segment);
        self.position.segment = number;
        self.position.offset = u64::from(segment.header.block_bytes);
        let disk = self.view.disk();
        let mode = self.view.read_mode();
        self.current =
            Some(OpenSegment::new(segment, |segment| Cursor::at_start(disk, segment, mode))?);
        Ok(Some(block))
    }
}

impl LogShared {
    /// Whether the durable part of the log contains a position.
    pub(crate) fn holds(self: &Arc<LogShared>, position: LogPosition) -> Result<bool, ReadError> {
        Ok(RawReader::over(View::Live(Arc::clone(self)), position)?.is_some())
    }
}

impl Replica {
    /// Reads the durable data after a position from disk; `None` if this log does not contain the
    /// position.
    ///
    /// # Errors
    /// The segment cannot be read.
    pub fn read_raw(&self, from: LogPosition) -> Result<Option<RawReader>, ReadError> {
        RawReader::over(View::Live(Arc::clone(self.shared())), from)
    }

    /// If this replica leads and `number` is its active segment, lets the next batch begin a new
    /// one. Another replica can repair that segment only after it is sealed. Does not wait for the
    /// disk.
    pub fn end_segment(&self, number: u64) {
        self.shared().state.lock().writer.end_segment(number);
    }

    /// Reads a sealed segment from a position up to the offset `to`, for
    /// [`SegmentRepair::supply`](crate::replica::SegmentRepair::supply) on another replica. Returns
    /// whole batches, up to the one that reaches `bytes_max` bytes. For offset 0, returns the
    /// header. `None` if the segment is not sealed here or does not contain the position.
    ///
    /// # Errors
    /// The segment cannot be read, for example because it is damaged here too.
    pub fn read_range(
        &self,
        from: LogPosition,
        to: u64,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let segment = match self.shared().reads.segments().get(from.segment) {
            Some(segment) if segment.is_sealed() => segment,
            _ => return Ok(None),
        };
        if from.offset == 0 {
            let header = &segment.header;
            let is_same = header.base_lsn == from.lsn && header.prev_checksum == from.link;
            return Ok((is_same && !segment.header_is_derived).then(|| header_block(&segment)));
        }

        let remaining = to.min(segment.extent().end_offset).saturating_sub(from.offset);
        if remaining == 0 {
            return Ok(None);
        }
        let Some(mut reader) = self.read_raw(from)? else {
            return Ok(None);
        };
        let raw = reader.next(to_usize(remaining).min(bytes_max))?;
        Ok(raw.map(|raw| raw.bytes))
    }

    /// Expands a segment number and an offset to a full position. `None` unless a durable batch or
    /// a segment header ends there.
    ///
    /// # Errors
    /// As for [`Replica::read_raw`].
    pub fn place_at(
        &self,
        segment_and_offset: (u64, u64),
    ) -> Result<Option<LogPosition>, ReadError> {
        let (number, offset) = segment_and_offset;
        let shared = self.shared();
        if number == 0 {
            let start = LogPosition { offset, ..LogPosition::START };
            return Ok(shared.holds(start)?.then_some(start));
        }
        let Some(segment) = shared.reads.segments().get(number) else {
            let front = shared.superblock.front();
            let is_front =
                front.epoch > Epoch::NONE && front.segment == number && front.offset == offset;
            return Ok(is_front.then_some(front));
        };

        let first_offset = u64::from(segment.header.block_bytes);
        let Found::End(_, mut position) =
            open_at(&View::Live(Arc::clone(shared)), segment, offset)?
        else {
            return Ok(None);
        };
        // The segment itself did not reveal the epoch, so look it up in the epoch history.
        if position.epoch == Epoch::NONE {
            position.epoch = shared.epochs.lock().epoch_before(number, first_offset);
        }
        Ok(Some(position))
    }

    /// Whether a segment number and an offset lie inside a gap. Only a replica that has not
    /// compacted that part knows the full position there, and [`Replica::holds`] can confirm it.
    ///
    /// # Errors
    /// As for [`Replica::read_raw`].
    pub fn has_gap_at(&self, (number, offset): (u64, u64)) -> Result<bool, ReadError> {
        let Some(segment) = self.shared().reads.segments().get(number) else { return Ok(false) };
        let found = open_at(&View::Live(Arc::clone(self.shared())), segment, offset)?;
        Ok(matches!(found, Found::Gap(..)))
    }

    /// Moves a position that directly follows a segment header back to the end of the preceding
    /// batch. Returns any other position unchanged, and also one whose preceding batch cannot be
    /// read. May read from the disk.
    ///
    /// The checksum in a position covers the batches before it, but not a header after them. So two
    /// logs can both contain the position after a header, although different leaders wrote their
    /// headers. A replica that continues from the returned position receives the header again.
    #[must_use]
    pub fn before_segment_header(&self, mut position: LogPosition) -> LogPosition {
        // A segment may have no batch, so several headers can follow each other.
        while let Some(segment) = self.shared().reads.segments().get(position.segment)
            && position.offset == u64::from(segment.header.block_bytes)
            && let Ok(Some(previous_end)) =
                self.place_at((position.segment - 1, segment.header.prev_end_offset))
        {
            position = previous_end;
        }
        position
    }
}

/// Opens a segment at an offset. The epoch of the position there is 0 if only the preceding segment
/// could provide it, and that segment was trimmed.
fn open_at(view: &View, segment: Arc<Segment>, offset: u64) -> Result<Found, ReadError> {
    let segments = view.segments();
    let disk = view.disk();
    let mode = view.read_mode();
    let header = &segment.header;
    let first_offset = u64::from(header.block_bytes);
    if !(first_offset..=segment.extent().end_offset).contains(&offset) {
        return Ok(Found::Nothing);
    }
    let start = LogPosition {
        segment: segment.number(),
        offset: first_offset,
        lsn: header.base_lsn,
        epoch: Epoch::NONE,
        link: header.prev_checksum,
    };

    // Use the segment's index to start near the offset instead of scanning from the beginning.
    let index = segments.index(&segment, disk).ok().flatten();
    let entry = index.as_deref().and_then(|index| index.find_before_offset(offset));
    if let Some(entry) = entry {
        let near = OpenSegment::new(Arc::clone(&segment), |segment| {
            Cursor::near(disk, segment, mode, index.as_deref(), entry.lsn)
        });
        match near.and_then(|near| near.seek(disk, start, offset)) {
            // Read from the start instead. The index is only a hint, and its entry may be followed
            // by markers of lost records, which have no epoch.
            Ok(Found::End(_, position)) if position.epoch == Epoch::NONE => {}
            Err(_) => {}
            found => return found,
        }
    }
    let previous = segments.get(start.segment - 1);
    let epoch = previous.map_or(Epoch::NONE, |previous| previous.extent().last_epoch);
    let open = OpenSegment::new(segment, |segment| Cursor::at_start(disk, segment, mode))?;
    open.seek(disk, LogPosition { epoch, ..start }, offset)
}

/// Encodes the header of a segment as the first block of its file.
fn header_block(segment: &Segment) -> Vec<u8> {
    let mut block = vec![0; to_usize(u64::from(segment.header.block_bytes))];
    segment.header.encode(&mut block);
    block
}
