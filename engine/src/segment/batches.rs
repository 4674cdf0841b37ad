//! Reads the batches of a segment in order, through a buffer that slides over the file.
//!
//! A [`Window`] can bypass the page cache, because recovery and verification must see what is
//! really on disk. `cursor` builds on the window for readers of records. `assembler` verifies bytes
//! that its caller has read.
//!
//! A `Chain` is a position in the log, with what the next batch must match there, such as its LSN
//! and the checksum of its predecessor.
//!
//! Functions that return `io::Result<Result<_, _>>` use the outer error for a failed read, and the
//! inner error for bytes that were read but are invalid.
//!
//! Invariants
//!  BATCHES-1. A failed read returns an error, and never raises a signal: no file is mapped into
//!      memory. Test: `a_failing_disk_kills_no_reader`.
//!
//! Bounds: [`SCAN_BYTES`] of memory, or one batch if that is larger; at most [`PREFETCH_BYTES`] are
//! requested ahead of a reader. A length is trusted only after its header was accepted.

mod assembler;
mod cursor;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::packed::{KeptFrames, PackedFile};
use crate::Fault;
use crate::disk::{ALIGNMENT, Aligned, DiskFile};
use crate::error::is_file_content_error;
use crate::format::batch::HEADER_BYTES;
use crate::format::{BatchHeader, to_u64, to_usize};
use crate::record::BatchBytes;
use crate::wal::scan::Chain;

pub(crate) use assembler::Assembler;
pub(crate) use cursor::{Cursor, ReadMode, read_batch, segment_open_error};

/// The read size when the page cache is bypassed.
const SCAN_BYTES: u64 = 1 << 20;
/// The read size through the page cache. This much data stays in the CPU cache until its batches
/// are verified.
const CHUNK_BYTES: u64 = 128 << 10;
/// A read is assumed to have missed the page cache if it takes longer than this, and is also slower
/// than [`CACHED_BYTES_PER_US_MIN`].
const CACHED_READ_TIME_MAX: Duration = Duration::from_micros(200);
/// The lowest rate of a copy from the page cache: 2.5 GB/s.
const CACHED_BYTES_PER_US_MIN: u64 = 2500;
/// How far to prefetch ahead of a reader, to keep the disk busy.
pub(crate) const PREFETCH_BYTES: u64 = 16 << 20;
/// The size of each prefetch request.
pub(crate) const PREFETCH_STEP_BYTES: u64 = 2 << 20;

/// Whether a read goes through the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPath {
    /// The read bypasses the page cache, and returns what is on the disk.
    Direct,
    PageCache,
}

/// The lengths for one read of a [`Window`].
#[derive(Clone, Copy, Debug)]
struct ReadSize {
    buffer_bytes: usize,
    /// How much of the buffer is read. A direct read always covers the whole buffer.
    read_bytes: usize,
}

impl ReadSize {
    fn whole_buffer(bytes: usize) -> ReadSize {
        ReadSize { buffer_bytes: bytes, read_bytes: bytes }
    }
}

/// Whether a read of `bytes` that took `time` has probably waited for the disk.
fn is_cache_miss(bytes: usize, time: Duration) -> bool {
    let copy_time_max = Duration::from_micros(to_u64(bytes) / CACHED_BYTES_PER_US_MIN);
    time > CACHED_READ_TIME_MAX && time > copy_time_max
}

/// A sliding view of a file.
#[derive(Debug)]
pub(crate) struct Window {
    file: Arc<dyn DiskFile>,
    path: ReadPath,
    /// The usual read size. A batch that is larger is still read with a single call.
    chunk_bytes: usize,
    /// The bytes that were read last. Records that were returned may still share the buffer.
    buffer: Arc<Aligned>,
    /// The offset of `buffer` in the file.
    start: u64,
    /// Number of valid bytes in `buffer`.
    filled: usize,
    /// Read-ahead is disabled below this offset, because a large read that ended here has failed.
    no_readahead_before: u64,
    /// The offset up to which prefetching has been requested so far.
    prefetched_until: u64,
    /// Nothing is prefetched from this offset on.
    prefetch_limit: u64,
    /// Whether a read had to wait for the disk. Only then is prefetching worth its cost.
    has_missed_cache: bool,
    /// Empty unless the file is packed, and [`Cursor::keep_frames_from`] was called.
    kept_frames: KeptFrames,
}

/// Why a scan stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanEnd {
    /// The segment has no space for another batch.
    Full,
    /// The next bytes do not continue the log.
    Fault(Fault),
}

impl ScanEnd {
    /// The fault to report if another batch was expected.
    pub(crate) fn into_fault(self) -> Fault {
        match self {
            ScanEnd::Full => Fault::Short,
            ScanEnd::Fault(fault) => fault,
        }
    }
}

impl Window {
    /// A view of `file` that bypasses the page cache.
    pub(crate) fn direct(file: Arc<dyn DiskFile>) -> Window {
        Window::with_path(file, ReadPath::Direct)
    }

    pub(crate) fn with_path(file: Arc<dyn DiskFile>, path: ReadPath) -> Window {
        let bytes_max = match path {
            ReadPath::Direct => SCAN_BYTES,
            ReadPath::PageCache => CHUNK_BYTES,
        };
        // A small file needs no large buffer. An error of `len` can be ignored here: the first read
        // will report the problem.
        let chunk_bytes = file.len().map_or(bytes_max, |bytes| bytes.clamp(1, bytes_max));
        Window {
            file,
            path,
            chunk_bytes: to_usize(chunk_bytes).next_multiple_of(ALIGNMENT),
            buffer: Arc::new(Aligned::zeroed(1)),
            start: 0,
            filled: 0,
            no_readahead_before: 0,
            prefetched_until: 0,
            prefetch_limit: 0,
            has_missed_cache: false,
            kept_frames: KeptFrames::default(),
        }
    }

    /// Returns `bytes` bytes starting at `offset`, which must be a block boundary. The result is
    /// shorter only at the end of the file.
    pub(crate) fn get(&mut self, offset: u64, bytes: usize) -> io::Result<&[u8]> {
        let end = offset + to_u64(bytes);
        if offset < self.start || end > self.start + to_u64(self.filled) {
            self.fill(offset, bytes)?;
        }
        let from = to_usize(offset - self.start);
        Ok(&self.buffer[from..self.filled.min(from + bytes)])
    }

    /// Reads the requested bytes, and reads ahead. An unreadable block after the requested bytes is
    /// not an error.
    fn fill(&mut self, offset: u64, bytes: usize) -> io::Result<()> {
        if offset >= self.no_readahead_before {
            self.prefetch(offset);
            let started = Instant::now();
            let size = self.size_with_readahead(bytes);
            match self.read(offset, size) {
                Err(error) if is_file_content_error(&error) => {
                    // The bad block may lie in the read-ahead only. Retry below with just the
                    // requested bytes.
                    self.no_readahead_before = offset + to_u64(size.read_bytes);
                }
                result => {
                    self.has_missed_cache |= is_cache_miss(size.read_bytes, started.elapsed());
                    return result;
                }
            }
        }
        let block_bytes = self.file.direct_block_bytes();
        self.read(offset, ReadSize::whole_buffer(bytes.next_multiple_of(block_bytes)))
    }

    /// How much to read if `bytes` bytes are requested.
    fn size_with_readahead(&self, bytes: usize) -> ReadSize {
        let chunk_bytes = self.chunk_bytes;
        if self.path == ReadPath::Direct {
            // A large batch is usually followed by more of them, so keep a large buffer.
            return ReadSize::whole_buffer(
                bytes.next_multiple_of(chunk_bytes).max(self.buffer.len()),
            );
        }
        let reads_ahead = chunk_bytes > ALIGNMENT;
        if !reads_ahead || bytes <= chunk_bytes / 2 {
            return ReadSize::whole_buffer(bytes.next_multiple_of(chunk_bytes));
        }

        // The next batch is probably large too. It would not fit into the rest of the buffer, and
        // would be read again from its start, so only its header is read ahead.
        let buffer_bytes = (bytes + 1).next_multiple_of(chunk_bytes);
        ReadSize { buffer_bytes, read_bytes: buffer_bytes.min(bytes + ALIGNMENT) }
    }

    fn read(&mut self, offset: u64, size: ReadSize) -> io::Result<()> {
        // Reuse the buffer, unless its size is wrong or returned records still refer to it.
        if self.buffer.len() != size.buffer_bytes || Arc::get_mut(&mut self.buffer).is_none() {
            self.buffer = Arc::new(Aligned::uncleared(size.buffer_bytes));
        }
        let buffer = Arc::get_mut(&mut self.buffer).expect("a shared buffer was replaced above");
        self.start = offset;
        // If the read fails, the buffer holds nothing valid.
        self.filled = 0;
        self.filled = match self.path {
            ReadPath::Direct => self.file.read_direct_at(buffer, offset)?,
            ReadPath::PageCache => {
                let bytes = &mut buffer[..size.read_bytes];
                match PackedFile::of(&*self.file) {
                    Some(packed) => packed.read(bytes, offset, self.path, &mut self.kept_frames)?,
                    None => self.file.read_at(bytes, offset)?,
                }
            }
        };
        Ok(())
    }

    /// Asks the kernel to load the data after `offset`, once a read has missed the page cache.
    fn prefetch(&mut self, offset: u64) {
        let end = (offset + PREFETCH_BYTES).min(self.prefetch_limit);
        // Round down to a multiple of the step, so that each request starts at a page boundary.
        self.prefetched_until =
            self.prefetched_until.max(offset / PREFETCH_STEP_BYTES * PREFETCH_STEP_BYTES);
        while self.has_missed_cache && self.prefetched_until < end {
            self.file.prefetch(self.prefetched_until, PREFETCH_STEP_BYTES);
            self.prefetched_until += PREFETCH_STEP_BYTES;
        }
    }

    /// The batch that starts at `offset`, if `accept` accepts its header. The body is not checked.
    ///
    /// `block_bytes` is the block size of the log, or [`ALIGNMENT`] if that is unknown. The header
    /// is read as a complete block, because some disks reject smaller direct reads.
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

    /// Like [`Window::batch_at`], but verifies the body and returns a copy of the bytes.
    pub(crate) fn intact_batch_at(
        &mut self,
        offset: u64,
        accept: impl FnOnce(&BatchHeader) -> Result<(), Fault>,
    ) -> io::Result<Result<(BatchHeader, BatchBytes), Fault>> {
        Ok(match self.batch_at(offset, ALIGNMENT, accept)? {
            Ok((header, bytes)) if header.body_is_whole(bytes) => {
                Ok((header, BatchBytes::Read(bytes.into())))
            }
            Ok(_) => Err(Fault::Body),
            Err(fault) => Err(fault),
        })
    }

    /// The next batch of the chain, if it is intact and continues the chain.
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

    /// Like [`Window::next_batch`], but returns bytes that can outlive the next read. Bytes from
    /// the page cache share the window's buffer, and are not copied.
    fn next_shared_batch(
        &mut self,
        chain: &Chain,
    ) -> io::Result<Result<(BatchHeader, BatchBytes), ScanEnd>> {
        let is_direct = self.path == ReadPath::Direct;
        let header = match self.next_batch(chain)? {
            Ok((header, bytes)) if is_direct => {
                return Ok(Ok((header, BatchBytes::Read(bytes.into()))));
            }
            Ok((header, _)) => header,
            Err(end) => return Ok(Err(end)),
        };
        let from = to_usize(header.offset - self.start);
        let range = from..from + to_usize(u64::from(header.length));
        Ok(Ok((header, BatchBytes::Chunk(Arc::clone(&self.buffer), range))))
    }

    /// Like [`Window::next_shared_batch`], but bypasses the buffer and the page cache, which may
    /// have been filled before the batch was written.
    fn reread_from_disk(
        &mut self,
        chain: &Chain,
    ) -> io::Result<Result<(BatchHeader, BatchBytes), ScanEnd>> {
        // Setting `filled` to 0 discards the buffered bytes, which forces a new read.
        let usual_path = std::mem::replace(&mut self.path, ReadPath::Direct);
        self.filled = 0;
        let next = self.next_shared_batch(chain);
        if usual_path == ReadPath::PageCache {
            self.path = ReadPath::PageCache;
            self.filled = 0;
        }
        next
    }

    /// Follows the chain to its end, and calls `on_batch` for every batch.
    pub(crate) fn scan(
        &mut self,
        chain: &mut Chain,
        mut on_batch: impl FnMut(&BatchHeader, &[u8]),
    ) -> io::Result<ScanEnd> {
        loop {
            match self.next_batch(chain)? {
                Ok((header, bytes)) => {
                    on_batch(&header, bytes);
                    chain.advance(&header);
                }
                Err(end) => return Ok(end),
            }
        }
    }

    /// Searches the blocks from `offset` up to `end_offset` for a valid batch header that belongs
    /// to this segment and to that very offset. The body and the link to the previous batch are not
    /// checked.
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

    /// The next intact batch of this segment after the damage at the chain's position.
    pub(crate) fn next_intact(&mut self, chain: &Chain) -> io::Result<Option<BatchHeader>> {
        let block_bytes = u64::from(chain.block_bytes);
        let mut offset = chain.offset + block_bytes;
        while let Some(header) = self.recognize(chain, offset, chain.data_end)? {
            let may_follow = header.base_lsn >= chain.lsn
                && header.epoch >= chain.epoch
                && !header.is_lost_range()
                && header.bytes_end() <= chain.data_end;
            if may_follow {
                let batch = self.get(header.offset, to_usize(u64::from(header.length)))?;
                if header.body_is_whole(batch) {
                    return Ok(Some(header));
                }
            }
            offset = header.offset + block_bytes;
        }
        Ok(None)
    }

    /// Like [`Window::scan`], but continues after damage that starts before `end_offset`. Calls
    /// `on_damage` for each damaged range.
    pub(crate) fn scan_past_damage(
        &mut self,
        chain: &mut Chain,
        end_offset: u64,
        mut on_batch: impl FnMut(&BatchHeader, &[u8]),
        mut on_damage: impl FnMut(&Chain, Fault),
    ) -> io::Result<()> {
        loop {
            let scan_end = self.scan(chain, &mut on_batch)?;
            if chain.offset >= end_offset {
                return Ok(());
            }
            on_damage(chain, scan_end.into_fault());
            match self.next_intact(chain)?.filter(|header| header.offset < end_offset) {
                Some(header) => chain.continue_at(&header),
                None => return Ok(()),
            }
        }
    }
}

#[cfg(test)]
mod tests;
