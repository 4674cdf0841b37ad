//! Reads the durable log as verified pieces for another replica, from disk. Newer pieces come from
//! the replication buffer. [`DirectoryReader`] does it while another process may have the log open:
//! for copying it.
//!
//! Invariants
//!  D1. A reader starts only at a position that this log contains.
//!      test `a_position_of_another_log_is_refused`
//!  D2. It returns only bytes that other replicas have too. A header that was derived is not
//!      returned.
//!          test `a_damaged_header_is_fetched_from_another_replica` in
//!          tests/segment_repair/headers.rs
//!  D3. A reader that is kept continues only in a sealed segment that is still part of the log, so
//!      that it never returns data that was cut or trimmed.
//!                         test `a_stream_notices_a_truncation` in
//!                         replication/src/driver/storage/tests.rs
//!
//! Bounds: a cursor, the requested bytes, and one batch.

use std::path::Path;

use super::{Identity, LogStart, Replica};
use crate::checkpoint::newest;
use crate::directory::watermark::WatermarkStore;
use crate::disk::Disk;
use crate::format::checkpoint::Kind;
use crate::format::to_usize;
use crate::log::shared::LogShared;
use crate::read::View;
use crate::segment::Segment;
use crate::segment::batches::Cursor;
use crate::sync::Arc;
use crate::{
    CheckpointReader, Epoch, Fault, IoFailure, LogPosition, LogReader, Lsn, OpenError, ReadError,
};

/// Most batches are not longer.
const BATCH_BYTES: usize = 2 << 20;

/// Pieces of the log, for [`Replica::append_raw`](crate::Replica::append_raw) on another node.
#[derive(Clone, Debug)]
pub struct Raw {
    /// The position after them.
    pub end: LogPosition,
    /// Segment headers and whole batches, as on disk.
    pub bytes: Vec<u8>,
}

/// Reads the durable log after a position.
#[derive(Debug)]
pub struct RawReader {
    view: View,
    at: LogPosition,
    /// The current segment; `None` at the start of the log, before its first segment.
    open: Option<Open>,
}

#[derive(Debug)]
struct Open {
    segment: Arc<Segment>,
    /// The segment was sealed when the cursor was made, so the cursor sees all of it.
    is_sealed: bool,
    cursor: Cursor,
}

impl Open {
    fn new(
        segment: Arc<Segment>,
        cursor: impl FnOnce(&Segment) -> Result<Cursor, ReadError>,
    ) -> Result<Open, ReadError> {
        let is_sealed = segment.is_sealed();
        let cursor = cursor(&segment)?;
        Ok(Open { segment, is_sealed, cursor })
    }

    fn is_at_end(&self) -> bool {
        self.cursor.chain.offset >= self.segment.extent().end_offset
    }

    /// Reads from a position up to the batch that ends at an offset, if one does.
    fn follow(
        mut self,
        disk: &dyn Disk,
        mut place: LogPosition,
        offset: u64,
    ) -> Result<Option<(Open, LogPosition)>, ReadError> {
        while self.cursor.chain.offset < offset {
            place.pass(&self.cursor.next(disk)?.0);
        }
        Ok((self.cursor.chain.offset == offset).then_some((self, place)))
    }
}

impl RawReader {
    /// A reader at a position; `None` if the log does not contain it.
    pub(crate) fn over(view: View, at: LogPosition) -> Result<Option<RawReader>, ReadError> {
        if at.segment == 0 {
            let is_whole = view.segments().first().is_none_or(|first| first.number() == 1);
            let is_start = at == LogPosition::START && is_whole;
            return Ok(is_start.then_some(RawReader { view, at, open: None }));
        }
        let Some(segment) = view.segments().get(at.segment) else {
            let front = match &view {
                View::Live(shared) => shared.front(),
                View::Snapshot(snapshot) => LogPosition::in_front_of(&snapshot.superblock),
            };
            let is_front = at.epoch > Epoch::NONE && at == front;
            return Ok(is_front.then_some(RawReader { view, at, open: None }));
        };
        let found = open_at(&view, segment, at.offset)?;
        let found = found.filter(|(_, place)| (place.lsn, place.link) == (at.lsn, at.link));
        Ok(found.map(|(open, _)| RawReader { view, at, open: Some(open) }))
    }

    /// The current position.
    #[must_use]
    pub fn place(&self) -> LogPosition {
        self.at
    }

    /// Whether the reader can be kept: it is in a sealed segment that has not changed. Check this
    /// before each use, and make a new reader if it returns false.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.open.as_ref().is_some_and(|open| {
            let segment = self.view.segments().get(open.segment.number());
            open.is_sealed && segment.is_some_and(|segment| Arc::ptr_eq(&segment, &open.segment))
        })
    }

    /// The current segment and the end of its batches, if the reader [can be
    /// kept](RawReader::is_current).
    #[doc(hidden)]
    #[must_use]
    pub fn sealed_end(&self) -> Option<(u64, u64)> {
        let open = self.open.as_ref().filter(|_| self.is_current())?;
        // The bytes of a packed file are others.
        let open = Some(open).filter(|open| open.segment.packed_bytes().is_none())?;
        Some((open.segment.number(), open.segment.extent().end_offset))
    }

    /// The next pieces, all of one segment. Stops after the batch that reaches `bytes_max` bytes,
    /// so the result may be longer. `None` if nothing more is durable.
    ///
    /// # Errors
    /// The segment cannot be read. [`ReadError::Missing`] if it was trimmed meanwhile.
    pub fn next(&mut self, bytes_max: usize) -> Result<Option<Raw>, ReadError> {
        let next = self.read_next(bytes_max);
        next.inspect_err(|error| {
            if let View::Live(shared) = &self.view {
                shared.note_unread(self.at.lsn, error);
            }
        })
    }

    fn read_next(&mut self, bytes_max: usize) -> Result<Option<Raw>, ReadError> {
        let mut bytes = Vec::new();
        if self.open.as_ref().is_none_or(Open::is_at_end) {
            let Some(header) = self.open_next()? else { return Ok(None) };
            bytes = header;
        }
        let open = self.open.as_mut().expect("opened above");
        let left = to_usize(open.segment.extent().end_offset.saturating_sub(self.at.offset));
        // With room for the batch that reaches the limit, unless that is unusually long.
        bytes.reserve(left.min(bytes_max + BATCH_BYTES));
        while !open.is_at_end() {
            let (header, batch) = open.cursor.next(self.view.disk())?;
            // The cursor has already moved, so include the first batch over the limit.
            bytes.extend_from_slice(&batch);
            self.at.pass(&header);
            if bytes.len() >= bytes_max {
                break;
            }
        }
        Ok((!bytes.is_empty()).then_some(Raw { end: self.at, bytes }))
    }

    /// Opens the next segment, if there is one, and returns its header block.
    fn open_next(&mut self) -> Result<Option<Vec<u8>>, ReadError> {
        let number = self.at.segment + 1;
        let Some(segment) = self.view.segments().get(number) else {
            let first = self.view.segments().first().map_or(number, |first| first.number());
            let missing = ReadError::Missing { segment: number, lsn: self.at.lsn };
            return if first > number { Err(missing) } else { Ok(None) };
        };
        // The previous segment may have grown since it was opened.
        if self.open.as_ref().is_some_and(|open| !open.is_at_end()) {
            return Ok(None);
        }
        let header = &segment.header;
        if segment.header_is_derived {
            return Err(segment.damage(0, Fault::Checksum).into());
        }
        let block_bytes = u64::from(header.block_bytes);
        let mut block = vec![0; to_usize(block_bytes)];
        header.encode(&mut block);
        self.at.segment = number;
        self.at.offset = block_bytes;
        let disk = self.view.disk();
        let mode = self.view.way();
        self.open = Some(Open::new(segment, |s| Cursor::at_start(disk, s, mode))?);
        Ok(Some(block))
    }
}

impl LogShared {
    /// Whether the durable part of the log contains a position.
    pub(crate) fn holds(self: &Arc<LogShared>, place: LogPosition) -> Result<bool, ReadError> {
        Ok(RawReader::over(View::Live(Arc::clone(self)), place)?.is_some())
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

    /// Reads a sealed segment from a position up to the offset `to`, for
    /// [`SegmentRepair::supply`](crate::SegmentRepair::supply) on another replica. Returns whole
    /// batches of at most `bytes_max` bytes and one batch more; from offset 0 on, the header.
    /// `None` if the segment is not sealed here or does not contain the position.
    ///
    /// # Errors
    /// The segment cannot be read, for example because it is damaged here too.
    pub fn read_range(
        &self,
        at: LogPosition,
        to: u64,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let sealed = self.shared().segments.get(at.segment).filter(|segment| segment.is_sealed());
        let Some(segment) = sealed else { return Ok(None) };
        let header = &segment.header;
        let end_offset = segment.extent().end_offset;
        if at.offset == 0 {
            let is_same = (header.base_lsn, header.prev_checksum) == (at.lsn, at.link);
            let mut block = vec![0; to_usize(u64::from(header.block_bytes))];
            header.encode(&mut block);
            return Ok((is_same && !segment.header_is_derived).then_some(block));
        }
        let left = to.min(end_offset).saturating_sub(at.offset);
        if left == 0 {
            return Ok(None);
        }
        let Some(mut reader) = self.read_raw(at)? else { return Ok(None) };
        let raw = reader.next(to_usize(left).min(bytes_max))?;
        Ok(raw.map(|raw| raw.bytes))
    }

    /// The position with this segment and offset, if a durable batch or header ends there;
    /// otherwise `None`.
    ///
    /// # Errors
    /// As for [`Replica::read_raw`].
    pub fn place_at(
        &self,
        (segment, offset): (u64, u64),
    ) -> Result<Option<LogPosition>, ReadError> {
        let shared = self.shared();
        if segment == 0 {
            let start = LogPosition { offset, ..LogPosition::START };
            return Ok(shared.holds(start)?.then_some(start));
        }
        let Some(found) = shared.segments.get(segment) else {
            let front = shared.front();
            let is_there =
                front.epoch > Epoch::NONE && (segment, offset) == (front.segment, front.offset);
            return Ok(is_there.then_some(front));
        };
        let block = u64::from(found.header.block_bytes);
        let found = open_at(&View::Live(Arc::clone(shared)), found, offset)?;
        Ok(found.map(|(_, mut place)| {
            if place.epoch == Epoch::NONE {
                place.epoch = shared.epochs.lock().at_place(segment, block);
            }
            place
        }))
    }
}

/// Opens a segment at an offset; `None` if no batch or header ends there. The epoch of the position
/// is 0 if the preceding segment would have to tell it, and is gone.
fn open_at(
    view: &View,
    segment: Arc<Segment>,
    offset: u64,
) -> Result<Option<(Open, LogPosition)>, ReadError> {
    let segments = view.segments();
    let disk = view.disk();
    let mode = view.way();
    let header = &segment.header;
    let block = u64::from(header.block_bytes);
    if !(block..=segment.extent().end_offset).contains(&offset) {
        return Ok(None);
    }
    let number = segment.number();
    let lsn = header.base_lsn;
    let link = header.prev_checksum;
    let unknown = LogPosition { segment: number, offset: block, lsn, epoch: Epoch::NONE, link };
    let index = segments.index(&segment, disk).ok().flatten();
    let entry = index.as_deref().and_then(|index| index.find_before_offset(offset));
    if let Some(entry) = entry {
        let near = Open::new(Arc::clone(&segment), |segment| {
            Cursor::near(disk, segment, mode, index.as_deref(), entry.lsn)
        });
        match near.and_then(|near| near.follow(disk, unknown, offset)) {
            Ok(None) => return Ok(None),
            Ok(Some(found)) if found.1.epoch > Epoch::NONE => return Ok(Some(found)),
            // The index is no evidence, and the ranges after its entry may be lost, which do not
            // tell their epoch.
            _ => {}
        }
    }
    let before = segments.get(number - 1);
    let epoch = before.map_or(Epoch::NONE, |before| before.extent().last_epoch);
    let open = Open::new(segment, |segment| Cursor::at_start(disk, segment, mode))?;
    open.follow(disk, LogPosition { epoch, ..unknown }, offset)
}

/// The directory of a log, at the moment of the last `open` or `refresh`.
#[derive(Clone, Debug)]
pub struct DirectoryReader {
    reader: LogReader,
    commit_lsn: Lsn,
}

impl DirectoryReader {
    /// Opens the log in a directory.
    ///
    /// # Errors
    /// As for [`LogReader::open`].
    pub fn open(directory: impl AsRef<Path>) -> Result<DirectoryReader, OpenError> {
        let reader = LogReader::open(directory)?;
        let mut reader = DirectoryReader { reader, commit_lsn: Lsn::NONE };
        reader.commit_lsn = reader.stored_commit_lsn()?;
        Ok(reader)
    }

    /// Reads the state of the directory again.
    ///
    /// # Errors
    /// As for [`LogReader::open`].
    pub fn refresh(&mut self) -> Result<(), OpenError> {
        self.commit_lsn = self.stored_commit_lsn()?;
        self.reader.refresh()
    }

    fn stored_commit_lsn(&self) -> Result<Lsn, OpenError> {
        let disk = &*self.reader.snapshot().disk;
        let watermark = WatermarkStore::read(disk);
        let watermark =
            watermark.map_err(|error| IoFailure::new("read", &disk.describe(), error))?;
        Ok(watermark.map_or(Lsn::NONE, |watermark| watermark.commit_lsn))
    }

    /// The records of the log.
    #[must_use]
    pub fn records(&self) -> &LogReader {
        &self.reader
    }

    /// The ids of the log. The nonce is 0.
    #[must_use]
    pub fn identity(&self) -> Identity {
        Identity::of(&self.reader.snapshot().superblock, 0)
    }

    /// The embedder's durable cell; see [`Log::cell`](crate::Log::cell).
    #[must_use]
    pub fn cell(&self) -> &[u8] {
        &self.reader.snapshot().superblock.cell
    }

    /// Records below this LSN are committed, as the last stored value proves.
    #[must_use]
    pub fn commit_lsn(&self) -> Lsn {
        self.commit_lsn.min(self.reader.range().end)
    }

    /// The start of a trimmed log; see [`Replica::beginning`](crate::Replica::beginning).
    #[must_use]
    pub fn beginning(&self) -> Option<LogStart> {
        LogStart::of(&self.reader.snapshot().superblock)
    }

    /// Reads the log after a position; `None` if the log does not contain it. Returns also records
    /// that are not durable yet: compare with the end of [`records`](Self::records).
    ///
    /// # Errors
    /// As for [`Replica::read_raw`](crate::Replica::read_raw).
    pub fn read_raw(&self, from: LogPosition) -> Result<Option<RawReader>, ReadError> {
        RawReader::over(View::Snapshot(Arc::clone(self.reader.snapshot())), from)
    }

    /// The newest undamaged checkpoint of the embedder; `None` if there is none.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn newest_checkpoint(&self) -> Result<Option<CheckpointReader>, ReadError> {
        let snapshot = self.reader.snapshot();
        let disk = &*snapshot.disk;
        let log_id = snapshot.superblock.log_id;
        Ok(newest(disk, Kind::State, &self.reader.checkpoints()?, log_id, &|| ()).0)
    }
}
