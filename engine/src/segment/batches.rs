//! Reads the batches of a segment in order, through a buffer that slides over the file. Can read
//! past the page cache, because recovery and verify must see the disk. Readers of records have a
//! [`Cursor`], which reads sealed segments of an open log through the page cache, and whose records
//! share what was read.
//!
//! An [`Assembler`] gets the batches from pieces of any length, which its caller reads for another
//! purpose too. It checks that a segment is whole, and computes its digest.
//!
//! Invariants
//!  K1. A failed read is an error and no signal.
//!      test `a_failing_disk_kills_no_reader` in tests/regression.rs
//!
//! Bounds: [`SCAN_BYTES`] of memory, or one batch if that is larger; at most [`PREFETCH_BYTES`] are
//! requested ahead of a reader. A length is trusted only after its header was accepted. An
//! [`Assembler`] has one batch, or one piece if that is longer.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::disk::{ALIGNMENT, Access, Aligned, Disk, DiskFile};
use crate::error::is_of_the_file;
use crate::format::batch::HEADER_BYTES;
use crate::format::segment::IndexEntry;
use crate::format::{BatchHeader, Cut, Digest, DigestWriter, file_name, to_u64, to_usize};
use crate::record::BatchBytes;
use crate::segment::parity::{Parity, open_segment, rebuilt};
use crate::segment::{Extent, Index, Segment};
use crate::wal::scan::Chain;
use crate::{Corruption, Fault, IoFailure, Lsn, ReadError};

/// Bytes read at once past the page cache.
const SCAN_BYTES: u64 = 1 << 20;
/// Bytes read at once through the page cache. A piece of this size stays in the processor's cache
/// until its batches are verified.
const PIECE_BYTES: u64 = 128 << 10;
/// If a read took longer, the data was not in memory.
const WARM_MAX: Duration = Duration::from_micros(200);
/// Bytes requested ahead, to keep the disk busy.
const PREFETCH_BYTES: u64 = 16 << 20;
/// Bytes of each such request.
const PREFETCH_STEP: u64 = 2 << 20;

/// A sliding view of a file.
#[derive(Debug)]
pub(crate) struct Window {
    file: Arc<dyn DiskFile>,
    direct: bool,
    /// Bytes read at once. A larger batch is read with one call.
    piece_bytes: usize,
    /// Records may still use it.
    buffer: Arc<Aligned>,
    start: u64,
    filled: usize,
    /// No read-ahead before this offset: a block before it is unreadable.
    no_readahead_before: u64,
    /// What was requested ahead ends here.
    prefetched: u64,
    /// Nothing is requested ahead from here on.
    prefetch_end: u64,
    /// Some read so far had to wait for the disk. Only then is requesting ahead worth its cost.
    waited: bool,
}

/// Why a scan stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanEnd {
    /// The segment has no room for another batch.
    Full,
    /// The bytes there do not continue the log.
    Fault(Fault),
}

impl Window {
    /// A view of `file`. With `direct`, reads bypass the page cache.
    pub(crate) fn new(file: Arc<dyn DiskFile>, direct: bool) -> Window {
        let most = if direct { SCAN_BYTES } else { PIECE_BYTES };
        // A small file needs no large buffer. If the length is unknown, the read reports the error.
        let piece_bytes = file.len().map_or(most, |bytes| bytes.clamp(1, most));
        Window {
            file,
            direct,
            piece_bytes: to_usize(piece_bytes).next_multiple_of(ALIGNMENT),
            buffer: Arc::new(Aligned::zeroed(1)),
            start: 0,
            filled: 0,
            no_readahead_before: 0,
            prefetched: 0,
            prefetch_end: 0,
            waited: false,
        }
    }

    /// The bytes from `offset`, which is a block boundary. Fewer only at the end of the file.
    pub(crate) fn get(&mut self, offset: u64, bytes: usize) -> io::Result<&[u8]> {
        let end = offset + to_u64(bytes);
        if offset < self.start || end > self.start + to_u64(self.filled) {
            self.fill(offset, bytes)?;
        }
        let from = to_usize(offset - self.start);
        Ok(&self.buffer[from..self.filled.min(from + bytes)])
    }

    /// Reads the requested bytes, and ahead. An unreadable block after the requested bytes is no
    /// error.
    fn fill(&mut self, offset: u64, bytes: usize) -> io::Result<()> {
        if offset >= self.no_readahead_before {
            self.prefetch(offset);
            let begun = Instant::now();
            let ahead = bytes.next_multiple_of(self.piece_bytes);
            // Large batches come in a row.
            let ahead = if self.direct { ahead.max(self.buffer.len()) } else { ahead };
            match self.read(offset, ahead) {
                Err(error) if is_of_the_file(&error) => {
                    self.no_readahead_before = offset + to_u64(ahead);
                }
                read => {
                    self.waited |= begun.elapsed() > WARM_MAX;
                    return read;
                }
            }
        }
        self.read(offset, bytes.next_multiple_of(self.file.direct_block_bytes()))
    }

    fn read(&mut self, offset: u64, bytes: usize) -> io::Result<()> {
        if self.buffer.len() != bytes || Arc::get_mut(&mut self.buffer).is_none() {
            self.buffer = Arc::new(Aligned::zeroed(bytes));
        }
        let buffer = Arc::get_mut(&mut self.buffer).expect("not shared");
        self.start = offset;
        self.filled = 0;
        self.filled = match self.direct {
            true => self.file.read_direct_at(buffer, offset)?,
            false => self.file.read_at(buffer, offset)?,
        };
        Ok(())
    }

    fn prefetch(&mut self, offset: u64) {
        let ahead = (offset + PREFETCH_BYTES).min(self.prefetch_end);
        // Whole steps, so that every start is at a page boundary.
        self.prefetched = self.prefetched.max(offset / PREFETCH_STEP * PREFETCH_STEP);
        while self.waited && self.prefetched < ahead {
            self.file.prefetch(self.prefetched, PREFETCH_STEP);
            self.prefetched += PREFETCH_STEP;
        }
    }

    /// The batch that starts at `offset`, if `accept` takes its header. Its body is not checked.
    /// Reads at least one block of the log or, if its length is unknown, [`ALIGNMENT`]: some disks
    /// read no less past the page cache.
    pub(crate) fn batch_at(
        &mut self,
        offset: u64,
        block_bytes: usize,
        accept: impl FnOnce(&BatchHeader) -> Result<(), Fault>,
    ) -> io::Result<Result<(BatchHeader, &[u8]), Fault>> {
        let header = BatchHeader::decode(self.get(offset, block_bytes)?);
        let header = match header.and_then(|header| accept(&header).map(|()| header)) {
            Ok(header) => header,
            Err(fault) => return Ok(Err(fault)),
        };
        let bytes = self.get(offset, to_usize(u64::from(header.length)))?;
        Ok(Ok((header, bytes)))
    }

    /// Like [`Window::batch_at`], with a whole body.
    pub(crate) fn whole_at(
        &mut self,
        offset: u64,
        accept: impl FnOnce(&BatchHeader) -> Result<(), Fault>,
    ) -> io::Result<Result<(BatchHeader, BatchBytes), Fault>> {
        let batch = self.batch_at(offset, ALIGNMENT, accept)?;
        Ok(batch.and_then(|(header, bytes)| match header.body_is_whole(bytes) {
            true => Ok((header, BatchBytes::Read(bytes.into()))),
            false => Err(Fault::Body),
        }))
    }

    /// The next batch of the chain, whole and accepted.
    pub(crate) fn next_batch(
        &mut self,
        chain: &Chain,
    ) -> io::Result<Result<(BatchHeader, &[u8]), ScanEnd>> {
        if chain.offset + u64::from(chain.block_bytes) > chain.data_end {
            return Ok(Err(ScanEnd::Full));
        }
        let block_bytes = to_usize(u64::from(chain.block_bytes));
        Ok(match self.batch_at(chain.offset, block_bytes, |header| chain.accept(header))? {
            Ok((header, bytes)) if header.body_is_whole(bytes) => Ok((header, bytes)),
            Ok(_) => Err(ScanEnd::Fault(Fault::Body)),
            Err(fault) => Err(ScanEnd::Fault(fault)),
        })
    }

    /// Like [`Window::next_batch`], for records, which keep the bytes. Pieces of the page cache are
    /// not copied.
    fn next_kept(
        &mut self,
        chain: &Chain,
    ) -> io::Result<Result<(BatchHeader, BatchBytes), ScanEnd>> {
        let direct = self.direct;
        let header = match self.next_batch(chain)? {
            Ok((header, bytes)) if direct => {
                return Ok(Ok((header, BatchBytes::Read(bytes.into()))));
            }
            Ok((header, _)) => header,
            Err(end) => return Ok(Err(end)),
        };
        let from = to_usize(header.offset - self.start);
        let place = from..from + to_usize(u64::from(header.length));
        Ok(Ok((header, BatchBytes::Piece(Arc::clone(&self.buffer), place))))
    }

    /// Like [`Window::next_kept`], from the disk: this window and the page cache may be older than
    /// the batch.
    fn next_on_disk(
        &mut self,
        chain: &Chain,
    ) -> io::Result<Result<(BatchHeader, BatchBytes), ScanEnd>> {
        let direct = std::mem::replace(&mut self.direct, true);
        self.filled = 0;
        let next = self.next_kept(chain);
        if !direct {
            self.direct = false;
            self.filled = 0;
        }
        next
    }

    /// Follows the chain to its end, and calls `see` for every batch.
    pub(crate) fn scan(
        &mut self,
        chain: &mut Chain,
        mut see: impl FnMut(&BatchHeader, &[u8]),
    ) -> io::Result<ScanEnd> {
        loop {
            match self.next_batch(chain)? {
                Ok((header, bytes)) => {
                    see(&header, bytes);
                    chain.advance(&header);
                }
                Err(end) => return Ok(end),
            }
        }
    }

    /// The first header between two offsets that proves that a batch of this segment was written
    /// there.
    pub(crate) fn recognize(
        &mut self,
        chain: &Chain,
        mut offset: u64,
        end_offset: u64,
    ) -> io::Result<Option<BatchHeader>> {
        while offset < end_offset {
            let header = chain.recognize(self.get(offset, HEADER_BYTES)?, offset);
            if header.is_some() {
                return Ok(header);
            }
            offset += u64::from(chain.block_bytes);
        }
        Ok(None)
    }

    /// The next whole batch of this segment after a damaged place.
    pub(crate) fn next_whole(&mut self, chain: &Chain) -> io::Result<Option<BatchHeader>> {
        let step = u64::from(chain.block_bytes);
        let mut offset = chain.offset + step;
        while let Some(header) = self.recognize(chain, offset, chain.data_end)? {
            let fits = header.base_lsn >= chain.lsn
                && header.epoch >= chain.epoch
                && header.lost.is_none()
                && header.bytes_end() <= chain.data_end;
            if fits {
                let batch = self.get(header.offset, to_usize(u64::from(header.length)))?;
                if header.body_is_whole(batch) {
                    return Ok(Some(header));
                }
            }
            offset = header.offset + step;
        }
        Ok(None)
    }

    /// Like [`Window::scan`], but continues after damage before `end_offset`. Calls `miss` for each
    /// damaged place.
    pub(crate) fn scan_over(
        &mut self,
        chain: &mut Chain,
        end_offset: u64,
        mut see: impl FnMut(&BatchHeader, &[u8]),
        mut miss: impl FnMut(&Chain, Fault),
    ) -> io::Result<()> {
        loop {
            let fault = match self.scan(chain, &mut see)? {
                _ if chain.offset >= end_offset => return Ok(()),
                ScanEnd::Fault(fault) => fault,
                ScanEnd::Full => Fault::Short,
            };
            miss(chain, fault);
            match self.next_whole(chain)?.filter(|header| header.offset < end_offset) {
                Some(header) => chain.continue_at(&header),
                None => return Ok(()),
            }
        }
    }
}

/// Reads the verified batches of one segment in order.
#[derive(Debug)]
pub(crate) struct Cursor {
    /// The place of the next batch.
    pub(crate) chain: Chain,
    window: Window,
    segment_bytes: u64,
    /// The segment is damaged, and read with the help of its parity.
    pub(crate) is_mending: bool,
}

/// How a segment is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// Past the page cache until it is sealed.
    InProcess,
    /// Through the page cache.
    OtherProcess,
}

impl Cursor {
    /// A cursor at the first batch of a segment.
    pub(crate) fn at_start(
        disk: &dyn Disk,
        segment: &Segment,
        way: ReadMode,
    ) -> Result<Cursor, ReadError> {
        Cursor::at(disk, segment, way, Chain::at_segment(&segment.header, Cut::default()))
    }

    /// A cursor at a batch at or before `lsn`, as near as the index leads.
    pub(crate) fn near(
        disk: &dyn Disk,
        segment: &Segment,
        way: ReadMode,
        index: Option<&Index>,
        lsn: Lsn,
    ) -> Result<Cursor, ReadError> {
        let mut chain = Chain::at_segment(&segment.header, Cut::default());
        let extent = segment.extent();
        let leads_to_a_batch = |entry: &IndexEntry| {
            (chain.lsn..extent.end_lsn).contains(&entry.lsn)
                && (chain.offset..extent.end_offset).contains(&entry.offset)
                && entry.offset.is_multiple_of(u64::from(chain.block_bytes))
        };
        let entry = index.and_then(|index| index.find(lsn)).filter(leads_to_a_batch);
        if let Some(entry) = entry {
            chain.lsn = entry.lsn;
            chain.offset = entry.offset;
            chain.checksum = None;
        }
        Cursor::at(disk, segment, way, chain)
    }

    fn at(
        disk: &dyn Disk,
        segment: &Segment,
        way: ReadMode,
        chain: Chain,
    ) -> Result<Cursor, ReadError> {
        let file = segment.file(disk).map_err(|error| read_failed(segment, error))?;
        let is_sealed = segment.is_sealed();
        let mut window = Window::new(file, way == ReadMode::InProcess && !is_sealed);
        if is_sealed {
            window.prefetch_end = segment.extent().end_offset;
        }
        let segment_bytes = segment.header.segment_bytes;
        Ok(Cursor { chain, window, segment_bytes, is_mending: false })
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
        match self.next_as_it_is() {
            Err(error) if !self.is_mending && self.mend(disk) => {
                self.next_as_it_is().map_err(|_| error)
            }
            other => other,
        }
    }

    /// Continues with the help of parity. Returns false if there is none.
    fn mend(&mut self, disk: &dyn Disk) -> bool {
        let number = self.chain.segment;
        let parity = Parity::open(disk, self.chain.log_id, number, self.segment_bytes);
        let (Ok(parity), Ok(file)) = (parity, open_segment(disk, number, Access::Read)) else {
            return false;
        };
        self.window = Window::new(rebuilt(file, parity), true);
        self.is_mending = true;
        true
    }

    fn next_as_it_is(&mut self) -> Result<(BatchHeader, BatchBytes), ReadError> {
        let mut read = self.window.next_kept(&self.chain);
        if let Ok(Err(_)) = read {
            read = self.window.next_on_disk(&self.chain);
        }
        match read.map_err(|error| IoFailure::new("read", &file_name(self.chain.segment), error)) {
            Ok(Ok((header, bytes))) => {
                self.chain.advance(&header);
                Ok((header, bytes))
            }
            Ok(Err(end)) => {
                let fault = if let ScanEnd::Fault(fault) = end { fault } else { Fault::Short };
                Err(self.chain.damage(fault).into())
            }
            Err(failure) => Err(ReadError::Io(failure)),
        }
    }
}

/// The batch that starts with the record `lsn`, at this offset of its segment. Reads nothing around
/// it.
pub(crate) fn read_batch(
    disk: &dyn Disk,
    segment: &Segment,
    mode: ReadMode,
    index: impl FnOnce() -> Option<Arc<Index>>,
    (lsn, offset): (Lsn, u64),
) -> Result<(BatchHeader, BatchBytes), ReadError> {
    let mut chain = Chain::at_segment(&segment.header, Cut::default());
    chain.lsn = lsn;
    chain.offset = offset;
    chain.checksum = None;
    let mut cursor = Cursor::at(disk, segment, ReadMode::OtherProcess, chain)?;
    cursor.window.piece_bytes = ALIGNMENT;
    cursor.window.prefetch_end = 0;
    if let Ok(found) = cursor.next_as_it_is() {
        return Ok(found);
    }
    // The place may be wrong, or the segment damaged.
    let mut cursor = Cursor::near(disk, segment, mode, index().as_deref(), lsn)?;
    loop {
        let found = cursor.next(disk)?;
        if found.0.end_lsn() > lsn {
            return Ok(found);
        }
    }
}

pub(crate) fn read_failed(segment: &Segment, error: io::Error) -> ReadError {
    if error.kind() == io::ErrorKind::NotFound {
        return ReadError::Missing { segment: segment.number(), lsn: segment.header.base_lsn };
    }
    ReadError::Io(IoFailure::new("open", &file_name(segment.number()), error))
}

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
