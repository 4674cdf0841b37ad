//! Presents a packed (compressed) segment as if it were the plain file, with the same bytes at the
//! same offsets, so that readers need not know the difference. The file consists of frames, which
//! are compressed separately, so that a read can start anywhere. A sparse frame holds batches of a
//! compacted segment without the zeros between them.
//!
//! `open` decides whether a file is packed, `parity` rebuilds damaged parts, and `rewriter` writes
//! packed files. `format::packed` has their layout.
//!
//! Invariants
//!  PACKEDFILE-1. A damaged frame reads as zeros. Zeros are not a valid batch, so readers detect
//!      the damage, and report it or rebuild the data. Test: `damage_of_a_packed_segment`.
//!
//! Bounds: the table of frames, 32 KiB for 64 MiB of segment, two frames, and the stored bytes of
//! one direct read. `cache` limits the frames that files share, and a reader its [`KeptFrames`].

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::ReadPath;
use super::lru::Lru;
use crate::directory::files::read_blocks;
use crate::disk::{ALIGNMENT, Aligned, DiskFile};
use crate::format::bytes::checksum;
use crate::format::packed::{Frame, FrameKind, HEADER_BYTES, PackedHeader, header_offsets};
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

/// A part of a `Raw` as a packed segment stores it.
#[derive(Clone, Debug)]
pub struct PackedPart {
    /// Where it is in `Raw::bytes`.
    pub range: Range<usize>,
    /// The zstd frame of those bytes.
    pub frame: Vec<u8>,
}

/// The compressed bytes of the zstd frames that one reader has unpacked. A reader that forwards
/// frames keeps them, so that it need not read them again. The default keeps none.
#[derive(Debug, Default)]
pub(crate) struct KeptFrames {
    /// Frames are kept from this offset of the segment on.
    start: Option<u64>,
    /// By their offsets in the segment. Their checksums are verified.
    stored: BTreeMap<u64, Vec<u8>>,
}

impl KeptFrames {
    /// Keeps the frames from `offset` on, and discards earlier ones.
    pub(super) fn start_at(&mut self, offset: u64) {
        self.start = Some(offset);
        self.stored = self.stored.split_off(&offset);
    }

    fn offer(&mut self, frame: &Frame, stored: Vec<u8>) {
        if can_forward(frame) && self.start.is_some_and(|start| frame.offset >= start) {
            self.stored.insert(frame.offset, stored);
        }
    }
}

/// Whether zstd alone turns a frame into the bytes of the segment.
fn can_forward(frame: &Frame) -> bool {
    frame.kind == FrameKind::Zstd && !frame.is_sparse()
}

/// The compressed bytes of adjacent frames, fetched by one direct read. In a virtual machine, a
/// separate read for each frame would take as much CPU time as its decompression.
struct StoredBytes {
    bytes: Aligned,
    /// Their offsets in the packed file.
    places: Range<u64>,
}

impl StoredBytes {
    /// Reads the first of these frames, and the next ones as far as they are adjacent to it.
    fn read(raw: &dyn DiskFile, frames: &[Frame]) -> io::Result<StoredBytes> {
        let start = frames[0].place / to_u64(ALIGNMENT) * to_u64(ALIGNMENT);
        let mut end = frames[0].place;
        for frame in frames {
            if frame.place != end {
                break;
            }
            end += u64::from(frame.bytes);
        }
        let mut bytes = Aligned::uncleared(to_usize(end - start).next_multiple_of(ALIGNMENT));
        let filled = raw.read_direct_at(&mut bytes, start)?;
        bytes[filled..].fill(0);
        Ok(StoredBytes { bytes, places: start..end })
    }

    /// The compressed bytes of `frame`; `None` if this read does not include them.
    fn of(&self, frame: &Frame) -> Option<&[u8]> {
        let from = to_usize(frame.place.checked_sub(self.places.start)?);
        let is_whole = frame.place + u64::from(frame.bytes) <= self.places.end;
        is_whole.then(|| &self.bytes[from..][..to_usize(frame.bytes.into())])
    }
}

impl Content {
    /// Decompresses the `stored` bytes of a frame; `None` if they are damaged.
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

    /// The decompressed content of the first of the `wanted` frames; `None` if it is damaged.
    /// Direct reads use the cache only for sparse frames, and leave the bytes of the next frames in
    /// `stored`.
    fn read_and_decompress_frame(
        &self,
        wanted: Range<usize>,
        path: ReadPath,
        stored: &mut Option<StoredBytes>,
        kept: &mut KeptFrames,
    ) -> io::Result<Option<Arc<Content>>> {
        let index = wanted.start;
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
            ReadPath::Direct => {
                if stored.as_ref().is_none_or(|stored| stored.of(frame).is_none()) {
                    *stored = Some(StoredBytes::read(&*self.raw, &self.frames[wanted])?);
                }
                let bytes = stored.as_ref().and_then(|stored| stored.of(frame));
                bytes.and_then(|bytes| Content::of(frame, bytes)).map(Arc::new)
            }
            ReadPath::PageCache => self.unpack_once(frame, kept)?,
        };
        let Some(content) = content else { return Ok(None) };
        if uses_cache {
            *self.cache.lock() = Some(CachedFrame { index, content: Arc::clone(&content) });
        }
        Ok(Some(content))
    }

    /// Unpacks a frame, unless another reader of the log has done so.
    fn unpack_once(
        &self,
        frame: &Frame,
        kept: &mut KeptFrames,
    ) -> io::Result<Option<Arc<Content>>> {
        let mut slot = Arc::new(SharedFrame { frame: *frame, content: BlockingMutex::new(None) });
        if let Some(shared) = &self.shared {
            slot = shared.find_or_keep(self.header.segment, |other| other.frame == *frame, slot, 1);
        }
        let mut content = slot.content.lock();
        if content.is_none() {
            let mut stored = vec![0; to_usize(frame.bytes.into())];
            self.raw.read_at(&mut stored, frame.place)?;
            *content = Content::of(frame, &stored).map(Arc::new);
            if content.is_some() {
                kept.offer(frame, stored);
            }
        }
        Ok(content.clone())
    }

    /// The intact zstd frames that lie wholly within these offsets of the segment, with ranges that
    /// count from `offsets.start`. Takes them from `kept`, and reads those that another reader has
    /// unpacked. Leaves out what cannot be read.
    pub(super) fn zstd_frames_in(
        &self,
        offsets: Range<u64>,
        kept: &mut KeptFrames,
    ) -> Vec<PackedPart> {
        let first = self.frames.partition_point(|frame| frame.offset < offsets.start);
        let mut found = Vec::new();
        for frame in &self.frames[first..] {
            let Some(end) = frame.end().filter(|end| *end <= offsets.end) else { break };
            if !can_forward(frame) {
                continue;
            }
            let stored = kept.stored.remove(&frame.offset).or_else(|| self.read_intact(frame));
            if let Some(stored) = stored {
                let range = to_usize(frame.offset - offsets.start)..to_usize(end - offsets.start);
                found.push(PackedPart { range, frame: stored });
            }
        }
        found
    }

    /// The compressed bytes of a frame; `None` if they are unreadable or damaged.
    fn read_intact(&self, frame: &Frame) -> Option<Vec<u8>> {
        let mut stored = vec![0; to_usize(frame.bytes.into())];
        self.raw.read_at(&mut stored, frame.place).ok()?;
        (checksum(&stored) == frame.checksum).then_some(stored)
    }

    /// Fills `bytes` from `offset` on, and returns the number of bytes read, which is smaller only
    /// at the end of the segment.
    pub(super) fn read(
        &self,
        bytes: &mut [u8],
        offset: u64,
        path: ReadPath,
        kept: &mut KeptFrames,
    ) -> io::Result<usize> {
        let end = self.header.segment_bytes.min(offset + to_u64(bytes.len()));
        let filled = to_usize(end.saturating_sub(offset));
        // The gaps between frames, and damaged frames, read as zeros.
        bytes[..filled].fill(0);

        let ends_before = |frame: &Frame| frame.end().is_some_and(|end| end <= offset);
        let first = self.frames.partition_point(ends_before);
        let after = self.frames.partition_point(|frame| frame.offset < end);
        let mut stored = None;
        for index in first..after {
            if let Some(content) =
                self.read_and_decompress_frame(index..after, path, &mut stored, kept)?
            {
                content.copy_to(&mut bytes[..filled], offset);
            }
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
        self.read(bytes, offset, ReadPath::PageCache, &mut KeptFrames::default())
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        self.read(bytes, offset, ReadPath::Direct, &mut KeptFrames::default())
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
