//! Writes a packed file: the compressed frames of a segment, their table, and the parity.
//!
//! An ordinary frame holds up to 64 KiB of the segment. A sparse frame holds batches of a
//! compacted segment without the zeros between them, so it spans more.
//!
//! Bounds: one chunk of [`CHUNK_BYTES`], the table of frames, and a `ParityWriter`.

use std::io;
use std::ops::Range;

use zstd::bulk::Compressor;

use crate::Fault;
use crate::directory::files::is_all_zeros;
use crate::disk::{Aligned, DiskFile};
use crate::format::BatchHeader;
use crate::format::bytes::to_u32;
use crate::format::packed::{FRAME_BYTES, Frame, HEADER_BYTES, LEVEL, PackedHeader, put_table};
use crate::format::sparse_frame::batches_in;
use crate::format::{Digest, DigestWriter, SegmentHeader, chunks, to_u64, to_usize};
use crate::segment::Extent;
use crate::segment::packed::PackedFile;
use crate::segment::parity::ParityWriter;
use crate::sync::Arc;

/// The I/O size for writing frames, and for reading them back to compute the parity.
const CHUNK_BYTES: usize = 1 << 20;
/// At this level, zstd removes the padding of batches, and copies compressed bytes as they are.
const BUNDLES_LEVEL: i32 = -20;

/// Compresses the bytes of a segment into the frames of a packed file.
pub(super) struct Packer {
    compressor: Compressor<'static>,
    frames: Vec<Frame>,
    /// Bytes that are not written yet. They belong at the offset `pending_offset` of the file.
    pending: Vec<u8>,
    pending_offset: u64,
    /// The digest of the records so far.
    digest: DigestWriter,
    /// The digest that the records must have, if it is known.
    expected_digest: Option<Digest>,
    /// The batches for the next sparse frame, without their padding.
    sparse: Vec<u8>,
    /// The part of the segment that these batches span.
    sparse_offsets: Range<u64>,
}

impl std::fmt::Debug for Packer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Packer({} frames)", self.frames.len())
    }
}

impl Packer {
    pub(super) fn new(expected_digest: Option<Digest>) -> io::Result<Packer> {
        Ok(Packer {
            compressor: Compressor::new(LEVEL)?,
            frames: Vec::new(),
            pending: Vec::new(),
            pending_offset: to_u64(HEADER_BYTES),
            digest: DigestWriter::new(),
            expected_digest,
            sparse: Vec::new(),
            sparse_offsets: 0..0,
        })
    }

    /// Adds the records of a batch to the digest, which the parity header stores.
    pub(super) fn add_to_digest(&mut self, header: &BatchHeader, batch: &[u8]) -> io::Result<()> {
        self.digest.add(header, batch).map_err(io::Error::other)
    }

    /// Compresses `bytes`, which belong at `offset` of the segment. Chunks that are all zeros are
    /// skipped, because gaps between frames read as zeros.
    pub(super) fn add(&mut self, file: &dyn DiskFile, bytes: &[u8], offset: u64) -> io::Result<()> {
        for (plain, offset) in bytes.chunks(FRAME_BYTES).zip((offset..).step_by(FRAME_BYTES)) {
            if !is_all_zeros(plain) {
                let frame = Frame::pack(
                    &mut self.compressor,
                    plain,
                    offset,
                    &mut self.pending,
                    self.pending_offset,
                )?;
                self.frames.push(frame);
            }
        }
        if self.pending.len() >= CHUNK_BYTES { self.write_pending(file) } else { Ok(()) }
    }

    /// Like [`Packer::add`], for batches whose records are compressed already.
    pub(super) fn add_bundles(
        &mut self,
        file: &dyn DiskFile,
        bytes: &[u8],
        offset: u64,
    ) -> io::Result<()> {
        self.compressor.set_compression_level(BUNDLES_LEVEL)?;
        self.add(file, bytes, offset)?;
        self.compressor.set_compression_level(LEVEL)
    }

    /// Adds a batch of a compacted segment, without its padding.
    pub(super) fn add_sparse(
        &mut self,
        file: &dyn DiskFile,
        header: &BatchHeader,
        unpadded: &[u8],
    ) -> io::Result<()> {
        if self.sparse.len() + unpadded.len() > FRAME_BYTES {
            self.end_sparse_frame(file)?;
        }
        if self.sparse.is_empty() {
            self.sparse_offsets.start = header.offset;
        }
        self.sparse_offsets.end = header.bytes_end();
        self.sparse.extend_from_slice(unpadded);
        Ok(())
    }

    /// Compresses the batches that [`Packer::add_sparse`] has collected.
    pub(super) fn end_sparse_frame(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        let content = std::mem::take(&mut self.sparse);
        if content.is_empty() {
            return Ok(());
        }
        let offsets = self.sparse_offsets.clone();
        let spanned_bytes = to_usize(offsets.end - offsets.start);
        if spanned_bytes <= FRAME_BYTES {
            // A frame of this length is an ordinary one, with all its zeros.
            let mut plain = vec![0; spanned_bytes];
            for part in batches_in(&content, offsets.clone())? {
                let start = to_usize(part.offset - offsets.start);
                plain[start..start + part.content.len()].copy_from_slice(&content[part.content]);
            }
            return self.add(file, &plain, offsets.start);
        }
        let Packer { compressor, pending, pending_offset, .. } = self;
        let frame = Frame::pack(compressor, &content, offsets.start, pending, *pending_offset)?;
        self.frames.push(Frame { plain_bytes: to_u32(spanned_bytes), ..frame });
        if self.pending.len() >= CHUNK_BYTES { self.write_pending(file) } else { Ok(()) }
    }

    /// Writes the complete blocks in `pending`, and leaves the remainder there. Writes must be
    /// aligned to blocks of `HEADER_BYTES`.
    fn write_pending(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        let mut chunk = Aligned::zeroed(self.pending.len() / HEADER_BYTES * HEADER_BYTES);
        let rest = self.pending.split_off(chunk.len());
        chunk.copy_from_slice(&self.pending);
        file.write_at(&chunk, self.pending_offset)?;
        self.pending_offset += to_u64(chunk.len());
        self.pending = rest;
        Ok(())
    }

    /// Writes the frame table, header, tail and parity. Returns a view that reads the new file as
    /// the uncompressed segment. Calls `progress` with the length of each chunk that it reads back.
    pub(super) fn finish(
        mut self,
        file: &Arc<dyn DiskFile>,
        segment: &SegmentHeader,
        extent: &Extent,
        progress: &dyn Fn(u64),
    ) -> io::Result<Arc<dyn DiskFile>> {
        self.end_sparse_frame(&**file)?;
        let digest = std::mem::replace(&mut self.digest, DigestWriter::new()).finish();
        if self.expected_digest.is_some_and(|expected_digest| expected_digest != digest) {
            return Err(Fault::Digest.into());
        }

        // The segment's header is added after its batches, so the frames are not yet in order.
        self.frames.sort_unstable_by_key(|frame| frame.offset);
        let table_at = self.pending_offset + to_u64(self.pending.len());
        put_table(&self.frames, &mut self.pending);
        let data_end = self.pending_offset + to_u64(self.pending.len());
        let parity_at = data_end.next_multiple_of(to_u64(HEADER_BYTES));
        self.pending.resize(to_usize(parity_at - self.pending_offset), 0);
        self.write_pending(&**file)?;

        let header = PackedHeader {
            log_id: segment.log_id,
            segment: segment.segment,
            segment_bytes: segment.segment_bytes,
            table_at,
            parity_at,
            frame_count: to_u32(self.frames.len()),
            // Reserved by the format; must be zero.
            removed: [0; 40],
        };
        let mut block = Aligned::zeroed(HEADER_BYTES);
        header.encode(&mut block);
        file.write_at(&block, 0)?;
        // The tail, which follows the parity, holds spare copies of the table and the header.
        self.pending = header.tail(&self.frames);
        self.pending_offset = header.tail_at();
        self.write_pending(&**file)?;
        file.sync()?;

        // The parity starts at `parity_at`, and protects all `parity_at` bytes before it.
        let mut parity = ParityWriter::new(Arc::clone(file), parity_at, parity_at);
        for (offset, length) in chunks(0..parity_at, CHUNK_BYTES) {
            let mut chunk = Aligned::zeroed(length);
            file.read_direct_at(&mut chunk, offset)?;
            parity.add(&chunk)?;
            progress(to_u64(length));
        }
        parity.finish(segment, extent.end_lsn, digest)?;

        match PackedFile::open(Arc::clone(file)) {
            Some(packed) if packed.is_tail_intact() => Ok(Arc::new(packed)),
            _ => Err(io::Error::other("the compressed file does not read back as it was written")),
        }
    }
}
