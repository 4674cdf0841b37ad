//! Reads a packed segment as the plain file that it stands for: the same bytes at the same offsets.
//!
//! `parity` decides whether a file is packed, and rebuilds its damaged units. `rewriter` writes
//! packed files.
//!
//! Invariant P1: a damaged frame reads as zeros, in which readers find no batch, so they report or
//! rebuild it.
//!                                                            test `damage_of_a_packed_segment` in
//!                                                            tests/packing.rs
//!
//! Bounds: the table of frames, 32 KiB for 64 MiB of segment, and two frames.

use std::any::Any;
use std::io;
use std::sync::Arc;

use crate::directory::files::read_blocks;
use crate::disk::{ALIGNMENT, Aligned, DiskFile};
use crate::format::packed::{Frame, HEADER_BYTES, PackedHeader, header_places};
use crate::format::{to_u64, to_usize};
use crate::sync::plain::Mutex;

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct PackedFile {
    /// The packed file.
    pub(crate) raw: Arc<dyn DiskFile>,
    header: PackedHeader,
    frames: Arc<[Frame]>,
    /// The frame that was read last through the page cache: most batches are shorter.
    kept: Mutex<Option<(usize, Arc<[u8]>)>>,
}

impl PackedFile {
    /// Opens a packed file; `None` if each copy of its header or table is damaged.
    pub(crate) fn open(raw: Arc<dyn DiskFile>) -> Option<PackedFile> {
        let places = header_places(raw.len().ok()?);
        places.into_iter().find_map(|at| PackedFile::open_at(&raw, at))
    }

    fn open_at(raw: &Arc<dyn DiskFile>, header_at: u64) -> Option<PackedFile> {
        let read = |at, bytes: usize| {
            read_blocks(&**raw, at, bytes.next_multiple_of(HEADER_BYTES)).unwrap_or_default()
        };
        let header = PackedHeader::decode(&read(header_at, HEADER_BYTES)).ok()?;
        if header.parity_at > raw.len().ok()? {
            return None;
        }
        let table_at = if header_at == 0 { header.table_at } else { header.tail_at() };
        let table_start = table_at / to_u64(HEADER_BYTES) * to_u64(HEADER_BYTES);
        let skipped = to_usize(table_at - table_start);
        let table = read(table_start, skipped + header.table_bytes());
        let frames = header.decode_table(table.get(skipped..)?).ok()?.into();
        Some(PackedFile { raw: Arc::clone(raw), header, frames, kept: Mutex::new(None) })
    }

    /// Whether the copies of header and table behind the parity are undamaged.
    pub(crate) fn has_tail(&self) -> bool {
        let tail = self.header.tail(&self.frames);
        let read = read_blocks(&*self.raw, self.header.tail_at(), tail.len());
        read.is_ok_and(|read| read[..] == tail[..])
    }

    /// The same segment, read through another file with the same bytes.
    pub(crate) fn through(&self, raw: Arc<dyn DiskFile>) -> PackedFile {
        let frames = Arc::clone(&self.frames);
        PackedFile { raw, header: self.header.clone(), frames, kept: Mutex::new(None) }
    }

    /// The packed view behind a handle, if the segment is packed.
    pub(crate) fn of(file: &dyn DiskFile) -> Option<&PackedFile> {
        file.as_any().downcast_ref()
    }

    /// The content of a frame; `None` if it is damaged.
    fn content(&self, nth: usize, is_direct: bool) -> io::Result<Option<Arc<[u8]>>> {
        if let Some((_, content)) = self.kept.lock().as_ref().filter(|kept| kept.0 == nth)
            && !is_direct
        {
            return Ok(Some(Arc::clone(content)));
        }
        let frame = &self.frames[nth];
        let start = frame.place / to_u64(ALIGNMENT) * to_u64(ALIGNMENT);
        let from = to_usize(frame.place - start);
        let to = from + to_usize(frame.bytes.into());
        let mut read = Aligned::zeroed(to.next_multiple_of(ALIGNMENT));
        match is_direct {
            true => self.raw.read_direct_at(&mut read, start)?,
            false => self.raw.read_at(&mut read, start)?,
        };
        let Ok(content) = frame.unpack(&read[from..to]) else { return Ok(None) };
        let content: Arc<[u8]> = content.into();
        if !is_direct {
            *self.kept.lock() = Some((nth, Arc::clone(&content)));
        }
        Ok(Some(content))
    }

    fn read(&self, bytes: &mut [u8], offset: u64, is_direct: bool) -> io::Result<usize> {
        let end = self.header.segment_bytes.min(offset + to_u64(bytes.len()));
        let filled = to_usize(end.saturating_sub(offset));
        bytes[..filled].fill(0);
        let ends_before = |frame: &Frame| frame.end().is_some_and(|end| end <= offset);
        let mut nth = self.frames.partition_point(ends_before);
        while let Some(frame) = self.frames.get(nth).filter(|frame| frame.offset < end) {
            if let Some(content) = self.content(nth, is_direct)? {
                let from = frame.offset.max(offset);
                let to = end.min(frame.offset + to_u64(content.len()));
                let content = &content[to_usize(from - frame.offset)..to_usize(to - frame.offset)];
                bytes[to_usize(from - offset)..to_usize(to - offset)].copy_from_slice(content);
            }
            nth += 1;
        }
        Ok(filled)
    }
}

impl DiskFile for PackedFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.header.segment_bytes)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read(bytes, offset, false)
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        self.read(bytes, offset, true)
    }

    fn reads_medium(&self) -> bool {
        self.raw.reads_medium()
    }

    fn sync(&self) -> io::Result<()> {
        self.raw.sync()
    }

    fn lock_shared(&self) -> io::Result<()> {
        self.raw.lock_shared()
    }

    fn try_lock_exclusive(&self) -> io::Result<bool> {
        self.raw.try_lock_exclusive()
    }

    fn unlock(&self) -> io::Result<()> {
        self.raw.unlock()
    }
}
