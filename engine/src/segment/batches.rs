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

mod assembler;
mod cursor;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Fault;
use crate::disk::{ALIGNMENT, Aligned, DiskFile};
use crate::error::is_of_the_file;
use crate::format::batch::HEADER_BYTES;
use crate::format::{BatchHeader, to_u64, to_usize};
use crate::record::BatchBytes;
use crate::wal::scan::Chain;

pub(crate) use assembler::Assembler;
pub(crate) use cursor::{Cursor, ReadMode, read_batch, read_failed};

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
