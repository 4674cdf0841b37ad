//! A cursor over the batches of one segment, on which the record readers are built.
//!
//! A [`Cursor`] reads sealed segments through the page cache, and its records share the buffer that
//! was read. If a batch is damaged, the cursor rebuilds it from parity in memory.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::{ReadPath, Window};
use crate::disk::{ALIGNMENT, Access, Disk};
use crate::format::segment::IndexEntry;
use crate::format::{BatchHeader, Cut, file_name};
use crate::record::BatchBytes;
use crate::segment::packed::{PackedFile, PackedPart};
use crate::segment::parity::{Parity, rebuilt};
use crate::segment::{Index, Segment, open_segment};
use crate::wal::scan::Chain;
use crate::{IoFailure, Lsn, ReadError};

/// Reads the verified batches of one segment in order.
#[derive(Debug)]
pub(crate) struct Cursor {
    /// The position of the next batch.
    pub(crate) chain: Chain,
    window: Window,
    segment_bytes: u64,
    /// Whether the segment is damaged, and is read with the help of its parity.
    pub(crate) is_using_parity: bool,
    /// The position of the first batch of the segment.
    start: Chain,
}

/// Which process reads a segment, which determines whether reads use the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// A reader in the writer's process. It bypasses the page cache until the segment is sealed:
    /// cached pages would slow the direct writes, and could be older than the disk.
    InProcess,
    /// A reader in another process. It always uses the page cache.
    OtherProcess,
}

impl Cursor {
    /// A cursor at the first batch of a segment.
    pub(crate) fn at_start(
        disk: &dyn Disk,
        segment: &Segment,
        mode: ReadMode,
    ) -> Result<Cursor, ReadError> {
        Cursor::at(disk, segment, mode, Chain::at_segment(&segment.header, Cut::default()))
    }

    /// A cursor at a batch at or before `lsn`, as close to `lsn` as the sparse index allows.
    pub(crate) fn near(
        disk: &dyn Disk,
        segment: &Segment,
        mode: ReadMode,
        index: Option<&Index>,
        lsn: Lsn,
    ) -> Result<Cursor, ReadError> {
        let mut chain = Chain::at_segment(&segment.header, Cut::default());
        let extent = segment.extent();

        let is_plausible = |entry: &IndexEntry| {
            (chain.lsn..extent.end_lsn).contains(&entry.lsn)
                && (chain.offset..extent.end_offset).contains(&entry.offset)
                && entry.offset.is_multiple_of(u64::from(chain.block_bytes))
        };
        let entry = index.and_then(|index| index.find(lsn)).filter(is_plausible);
        if let Some(entry) = entry {
            chain.lsn = entry.lsn;
            chain.offset = entry.offset;
            // The previous batch is not read, so the link to it cannot be checked.
            chain.checksum = None;
        }
        Cursor::at(disk, segment, mode, chain)
    }

    fn at(
        disk: &dyn Disk,
        segment: &Segment,
        mode: ReadMode,
        chain: Chain,
    ) -> Result<Cursor, ReadError> {
        let file = segment.file(disk).map_err(|error| segment_open_error(segment, error))?;
        let is_sealed = segment.is_sealed();
        let path = if mode == ReadMode::InProcess && !is_sealed {
            ReadPath::Direct
        } else {
            ReadPath::PageCache
        };
        let mut window = Window::with_path(file, path);
        if is_sealed {
            window.prefetch_limit = segment.extent().end_offset;
        }
        let segment_bytes = segment.header.segment_bytes;
        let start = Chain::at_segment(&segment.header, Cut::default());
        Ok(Cursor { chain, window, segment_bytes, is_using_parity: false, start })
    }

    /// Keeps the compressed frames from `offset` on for [`Cursor::take_zstd_frames`], and discards
    /// earlier ones. Each call thus limits their memory to what is read until the next one.
    pub(crate) fn keep_frames_from(&mut self, offset: u64) {
        self.window.kept_frames.start_at(offset);
    }

    /// The intact zstd frames that lie wholly within these offsets. `None` unless the file is
    /// packed and needs no parity.
    pub(crate) fn take_zstd_frames(&mut self, offsets: Range<u64>) -> Option<Vec<PackedPart>> {
        let file = PackedFile::of(&*self.window.file).filter(|_| !self.is_using_parity)?;
        Some(file.zstd_frames_in(offsets, &mut self.window.kept_frames))
    }

    /// Skips damage: moves to the next batch before `end_offset` that has a valid header. Returns
    /// the first LSN of that batch. Returns `None` if there is no such batch, or if a header on the
    /// way cannot be read.
    pub(crate) fn skip_damage(&mut self, end_offset: u64) -> Option<Lsn> {
        let start = self.chain.offset + u64::from(self.chain.block_bytes);
        let header = self.window.recognize(&self.chain, start, end_offset).ok()??;
        self.chain.continue_at(&header);
        Some(header.base_lsn)
    }

    /// Reads the next batch. Damage that parity covers is repaired in memory; the file stays as it
    /// is.
    pub(crate) fn next(&mut self, disk: &dyn Disk) -> Result<(BatchHeader, BatchBytes), ReadError> {
        let error = match self.next_without_repair() {
            Ok(batch) => return Ok(batch),
            Err(error) => error,
        };
        if let Some(batch) = self.batch_before_gap() {
            return Ok(batch);
        }
        if self.is_using_parity || !self.switch_to_parity(disk) {
            return Err(error);
        }
        // If parity does not help, the first error describes the damage.
        self.next_without_repair().map_err(|_| error)
    }

    /// Handles a cursor that an outdated index has led into a gap: the place of batches that
    /// compaction has removed since the index was read. Returns the compacted batch that covers the
    /// gap, and moves past it. `None` if the cursor is not in a gap.
    fn batch_before_gap(&mut self) -> Option<(BatchHeader, BatchBytes)> {
        if self.chain.checksum.is_some() {
            // The cursor came here from the previous batch, not from an index.
            return None;
        }
        let mut chain = self.start.clone();
        while chain.offset < self.chain.offset {
            let (header, bytes) = self.window.next_shared_batch(&chain).ok()?.ok()?;
            chain.advance(&header);
            if header.is_compacted() && chain.offset > self.chain.offset {
                self.chain = chain;
                return Some((header, bytes));
            }
        }
        None
    }

    /// Switches to a view of the segment that rebuilds damage from parity. Returns false if the
    /// parity or the segment cannot be opened.
    fn switch_to_parity(&mut self, disk: &dyn Disk) -> bool {
        let number = self.chain.segment;
        let parity = Parity::open(disk, self.chain.log_id, number, self.segment_bytes);
        let file = open_segment(disk, number, Access::Read);
        let Ok(parity) = parity else { return false };
        let Ok(file) = file else { return false };
        self.window = Window::direct(rebuilt(file, parity));
        self.is_using_parity = true;
        true
    }

    fn next_without_repair(&mut self) -> Result<(BatchHeader, BatchBytes), ReadError> {
        let mut read = self.window.next_shared_batch(&self.chain);
        if let Ok(Err(_)) = read {
            // The buffer or the page cache may predate the batch, so reread from the disk before
            // reporting damage.
            read = self.window.reread_from_disk(&self.chain);
        }
        match read {
            Ok(Ok((header, bytes))) => {
                self.chain.advance(&header);
                Ok((header, bytes))
            }
            Ok(Err(end)) => Err(self.chain.damage(end.into_fault()).into()),
            Err(error) => {
                Err(ReadError::Io(IoFailure::new("read", &file_name(self.chain.segment), error)))
            }
        }
    }
}

/// Reads the batch that starts with the record `lsn`, and is expected at `offset` of its segment.
/// Reads only that batch. If it is not at `offset`, falls back to a search that starts from the
/// index.
pub(crate) fn read_batch(
    disk: &dyn Disk,
    segment: &Segment,
    mode: ReadMode,
    index: impl FnOnce() -> Option<Arc<Index>>,
    lsn: Lsn,
    offset: u64,
) -> Result<(BatchHeader, BatchBytes), ReadError> {
    let mut chain = Chain::at_segment(&segment.header, Cut::default());
    chain.lsn = lsn;
    chain.offset = offset;
    chain.checksum = None;
    // Pass `OtherProcess` instead of `mode`, to force a read through the page cache. The next two
    // lines turn off read-ahead and prefetching.
    let mut cursor = Cursor::at(disk, segment, ReadMode::OtherProcess, chain)?;
    cursor.window.chunk_bytes = ALIGNMENT;
    cursor.window.prefetch_limit = 0;
    if let Ok(batch) = cursor.next_without_repair() {
        return Ok(batch);
    }

    // The offset may be wrong, or the segment may be damaged.
    let mut cursor = Cursor::near(disk, segment, mode, index().as_deref(), lsn)?;
    loop {
        let (header, bytes) = cursor.next(disk)?;
        if header.end_lsn() > lsn {
            return Ok((header, bytes));
        }
    }
}

/// Converts a failure to open a segment file into a [`ReadError`].
pub(crate) fn segment_open_error(segment: &Segment, error: io::Error) -> ReadError {
    if error.kind() == io::ErrorKind::NotFound {
        return ReadError::Missing { segment: segment.number(), lsn: segment.header.base_lsn };
    }
    ReadError::Io(IoFailure::new("open", &file_name(segment.number()), error))
}
