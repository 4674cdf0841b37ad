//! Presents a packed segment as if it were the plain file, with the same bytes at the same offsets,
//! so that readers need not know the difference.
//!
//! `open` decides whether a file is packed, `parity` rebuilds damaged parts, and `rewriter` writes
//! packed files. `format::packed` has their layout.
//!
//! Invariants
//!  PACKEDFILE-1. A damaged frame reads as zeros. Zeros are not a valid batch, so readers detect
//!      the damage, and report it or rebuild the data. Test: `damage_of_a_packed_segment`.
//!
//! Bounds: the table of frames, 32 KiB for 64 MiB of segment, and two frames. `cache` limits the
//! frames that files share.

use std::any::Any;
use std::io;
use std::sync::Arc;

use super::ReadPath;
use super::lru::Lru;
use crate::directory::files::read_blocks;
use crate::disk::{ALIGNMENT, Aligned, DiskFile};
use crate::format::packed::{Frame, HEADER_BYTES, PackedHeader, header_offsets};
use crate::format::sparse_frame::{Part, batches_in};
use crate::format::{to_u64, to_usize};
use crate::sync::Mutex as BlockingMutex;
use crate::sync::plain::Mutex;

/// A read-only view of a packed file that returns the bytes of the plain segment.
#[derive(Debug)]
pub(crate) struct PackedFile {
    raw: Arc<dyn DiskFile>,
    header: PackedHeader,
    frames: Arc<[Frame]>,
    /// The decompressed frame from the last non-direct read. Most batches are shorter than a frame,
    /// so the next read often needs it again.
    cache: Mutex<Option<CachedFrame>>,
    /// The frames that all readers of the log share. Direct reads do not use them.
    shared: Option<Arc<FrameCache>>,
}

/// The unpacked frames of a log. Each has the cost 1.
pub(super) type FrameCache = Lru<Arc<SharedFrame>>;

/// A frame that its first reader unpacks.
pub(super) struct SharedFrame {
    /// Its checksum distinguishes it from the frames of another file of the same segment.
    frame: Frame,
    /// Locked while the frame is read, which delays only readers of the same bytes.
    content: BlockingMutex<Option<Arc<Content>>>,
}

#[derive(Debug)]
struct CachedFrame {
    /// The index in `PackedFile::frames`.
    index: usize,
    content: Arc<Content>,
}

/// A decompressed frame.
#[derive(Debug)]
struct Content {
    bytes: Vec<u8>,
    /// Where the bytes belong in the segment, in ascending order. Only a sparse frame has several
    /// parts.
    parts: Vec<Part>,
}

impl Content {
    /// `None` if the stored bytes are damaged.
    fn of(frame: &Frame, stored: &[u8]) -> Option<Content> {
        let bytes = frame.unpack(stored).ok()?;
        let parts = if frame.is_sparse() {
            batches_in(&bytes, frame.offset..frame.end()?).ok()?
        } else {
            vec![Part { offset: frame.offset, content: 0..bytes.len() }]
        };
        Some(Content { bytes, parts })
    }

    /// Copies what belongs into `out`, which stands for the segment from `offset` on.
    fn copy_to(&self, out: &mut [u8], offset: u64) {
        let end = offset + to_u64(out.len());
        let first = self.parts.partition_point(|part| part.end() <= offset);
        for part in self.parts[first..].iter().take_while(|part| part.offset < end) {
            let from = part.offset.max(offset);
            let to = part.end().min(end);
            let bytes = &self.bytes[part.content.clone()];
            out[to_usize(from - offset)..to_usize(to - offset)]
                .copy_from_slice(&bytes[to_usize(from - part.offset)..to_usize(to - part.offset)]);
        }
    }
}

impl PackedFile {
    /// A view of `raw`, which has this header and these frames.
    pub(super) fn new(
        raw: Arc<dyn DiskFile>,
        header: PackedHeader,
        frames: Arc<[Frame]>,
        shared: Option<Arc<FrameCache>>,
    ) -> PackedFile {
        PackedFile { raw, header, frames, cache: Mutex::new(None), shared }
    }

    /// Opens a packed file; `None` if every copy of its header or table is damaged.
    pub(crate) fn open(raw: Arc<dyn DiskFile>) -> Option<PackedFile> {
        let offsets = header_offsets(raw.len().ok()?);
        offsets.into_iter().find_map(|offset| PackedFile::open_at(&raw, offset))
    }

    /// Opens the file with the copy of the header at this offset, and the matching copy of the
    /// table.
    fn open_at(raw: &Arc<dyn DiskFile>, header_offset: u64) -> Option<PackedFile> {
        let block = read_blocks(&**raw, header_offset, HEADER_BYTES).ok()?;
        let header = PackedHeader::decode(&block).ok()?;
        if header.parity_at > raw.len().ok()? {
            return None;
        }

        // The header at the start of the file goes with the first copy of the table, and the
        // headers in the tail go with the second copy.
        let table_offset = if header_offset == 0 { header.table_at } else { header.tail_at() };
        // Reads must be aligned, but the first copy of the table may start in the middle of a
        // block.
        let aligned_offset = table_offset / to_u64(HEADER_BYTES) * to_u64(HEADER_BYTES);
        let skipped_bytes = to_usize(table_offset - aligned_offset);
        let aligned_bytes = (skipped_bytes + header.table_bytes()).next_multiple_of(HEADER_BYTES);
        let blocks = read_blocks(&**raw, aligned_offset, aligned_bytes).ok()?;
        let frames = header.decode_table(blocks.get(skipped_bytes..)?).ok()?.into();
        Some(PackedFile::new(Arc::clone(raw), header, frames, None))
    }

    /// The underlying compressed file.
    pub(super) fn raw(&self) -> &Arc<dyn DiskFile> {
        &self.raw
    }

    /// Whether the spare copies of the header and the frame table are intact.
    pub(crate) fn is_tail_intact(&self) -> bool {
        let tail = self.header.tail(&self.frames);
        let read = read_blocks(&*self.raw, self.header.tail_at(), tail.len());
        read.is_ok_and(|read| read[..] == tail[..])
    }

    /// A view of this segment that reads the packed bytes from another file.
    pub(crate) fn with_raw_file(&self, raw: Arc<dyn DiskFile>) -> PackedFile {
        PackedFile::new(raw, self.header.clone(), Arc::clone(&self.frames), None)
    }

    /// Downcasts a handle from `open_segment`; `None` if the segment is a plain one.
    pub(crate) fn of(file: &dyn DiskFile) -> Option<&PackedFile> {
        file.as_any().downcast_ref()
    }

    /// The decompressed content of a frame; `None` if it is damaged. Direct reads use the cache
    /// only for sparse frames.
    fn read_and_decompress_frame(
        &self,
        index: usize,
        path: ReadPath,
    ) -> io::Result<Option<Arc<Content>>> {
        let frame = &self.frames[index];
        // A sparse frame may span most of the segment, and so serves many reads in a row.
        let uses_cache = path == ReadPath::PageCache || frame.is_sparse();
        if let Some(cached) = &*self.cache.lock()
            && cached.index == index
            && uses_cache
        {
            return Ok(Some(Arc::clone(&cached.content)));
        }

        let content = match path {
            ReadPath::Direct => self.unpack_from_medium(frame)?,
            ReadPath::PageCache => self.unpack_once(frame)?,
        };
        let Some(content) = content else { return Ok(None) };
        if uses_cache {
            *self.cache.lock() = Some(CachedFrame { index, content: Arc::clone(&content) });
        }
        Ok(Some(content))
    }

    /// Unpacks a frame, unless another reader of the log has done so.
    fn unpack_once(&self, frame: &Frame) -> io::Result<Option<Arc<Content>>> {
        let mut slot = Arc::new(SharedFrame { frame: *frame, content: BlockingMutex::new(None) });
        if let Some(shared) = &self.shared {
            slot = shared.find_or_keep(self.header.segment, |kept| kept.frame == *frame, slot, 1);
        }
        let mut content = slot.content.lock();
        if content.is_none() {
            let mut stored = vec![0; to_usize(frame.bytes.into())];
            self.raw.read_at(&mut stored, frame.place)?;
            *content = Content::of(frame, &stored).map(Arc::new);
        }
        Ok(content.clone())
    }

    fn unpack_from_medium(&self, frame: &Frame) -> io::Result<Option<Arc<Content>>> {
        let aligned_offset = frame.place / to_u64(ALIGNMENT) * to_u64(ALIGNMENT);
        let from = to_usize(frame.place - aligned_offset);
        let to = from + to_usize(frame.bytes.into());
        let mut buffer = Aligned::zeroed(to.next_multiple_of(ALIGNMENT));
        ReadPath::Direct.read(&*self.raw, &mut buffer, aligned_offset)?;
        Ok(Content::of(frame, &buffer[from..to]).map(Arc::new))
    }

    /// Fills `bytes` from `offset` on, and returns the number of bytes read, which is smaller only
    /// at the end of the segment.
    fn read(&self, bytes: &mut [u8], offset: u64, path: ReadPath) -> io::Result<usize> {
        let end = self.header.segment_bytes.min(offset + to_u64(bytes.len()));
        let filled = to_usize(end.saturating_sub(offset));
        // The gaps between frames, and damaged frames, read as zeros.
        bytes[..filled].fill(0);

        let ends_before = |frame: &Frame| frame.end().is_some_and(|end| end <= offset);
        let mut index = self.frames.partition_point(ends_before);
        while self.frames.get(index).is_some_and(|frame| frame.offset < end) {
            if let Some(content) = self.read_and_decompress_frame(index, path)? {
                content.copy_to(&mut bytes[..filled], offset);
            }
            index += 1;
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
        self.read(bytes, offset, ReadPath::PageCache)
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        self.read(bytes, offset, ReadPath::Direct)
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
