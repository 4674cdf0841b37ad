//! Writes a segment to a new file, plain or packed, batch by batch.
//!
//! Repair, compression and recovery all replace a segment this way. The caller supplies the
//! batches, which come from the old file, from its parity or from another replica. After the
//! [`Rewriter`] has finished, the caller renames the new file over the old one.
//!
//! Invariants
//!  REWRITER-1. A finished file was synced and read back.
//!      Test: `d11_a_lost_write_while_a_segment_is_repaired`.
//!
//! Bounds: memory for one buffer of [`WRITE_BUFFER_BYTES`] and one batch, plus the buffers of
//! `packer` for a packed file.

mod packer;

use std::io;

use self::packer::Packer;
use crate::directory::file_names::SCRUB_SUFFIX;
use crate::directory::files::{NewFile, Target};
use crate::disk::{Aligned, DiskFile};
use crate::format::batch::{Kind, Lost, finish};
use crate::format::entries::bundle_bytes;
use crate::format::packed::{FRAME_BYTES, HEADER_BYTES};
use crate::format::sparse_frame::without_padding;
use crate::format::surveyor::{Survey, Surveyor};
use crate::format::{BatchHeader, Cut, Digest, SegmentHeader, chunks, file_name, to_u64, to_usize};
use crate::segment::batches::{ScanEnd, Window};
use crate::segment::footer;
use crate::segment::{Extent, Index, Segment, Summary, check_header_and_footer};
use crate::sync::Arc;
use crate::wal::scan::Chain;

/// Size of each write.
const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// Gets each batch that is read back from a new file. An error fails the rewrite.
pub(super) type ReadBack<'a> = &'a mut dyn FnMut(&BatchHeader, &[u8]) -> io::Result<()>;

/// Whether bundles are so much of a payload that compressing it again is not worth the time.
pub(crate) fn is_mostly_bundles(bundle_bytes: usize, payload_bytes: usize) -> bool {
    bundle_bytes > 0 && bundle_bytes >= payload_bytes / 10 * 9
}

/// Writes one segment to a new file.
#[derive(Debug)]
pub(crate) struct Rewriter {
    pub(crate) file: Arc<dyn DiskFile>,
    /// The end of the batches so far, which the next batch must continue.
    pub(crate) chain: Chain,
    pub(crate) extent: Extent,
    pub(crate) index: Index,
    /// Batches waiting to be written at `buffer_offset`.
    buffer: Vec<u8>,
    buffer_offset: u64,
    /// Whether each batch in `buffer` consists of bundles. Only a packed file needs this.
    is_buffer_compressed: bool,
    /// Compresses what is written; `None` for a plain file.
    packer: Option<Packer>,
    /// Gets the batches of a packed file.
    surveyor: Surveyor,
}

/// How a segment is stored in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    Plain,
    Packed,
}

/// Whether a rewritten segment gets a footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sealing {
    Sealed,
    Unsealed,
}

/// A complete new file for a sealed segment. It still has a temporary name.
#[derive(Debug)]
pub(crate) struct Rewritten<'a> {
    pub(crate) file: NewFile<'a>,
    pub(crate) summary: Summary,
    /// `None` for a plain file, which the pass for its parity surveys.
    pub(crate) survey: Option<Survey>,
}

/// Copies a sealed segment from `source` to a new file. Calls `progress` with the length of each
/// batch, when it is written and when it is read back.
pub(crate) fn rewrite<'a>(
    target: Target<'a>,
    segment: &Segment,
    source: Arc<dyn DiskFile>,
    storage: Storage,
    progress: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<Rewritten<'a>> {
    let (file, mut rewriter) = begin_rewrite(target, &segment.header, storage, segment.digest())?;
    rewriter.copy(&mut Window::direct(source), segment.extent().end_offset, progress)?;
    finish_rewrite(file, rewriter, segment, progress, &mut |_, _| Ok(()))
}

/// Creates the new file of a sealed segment. A packed one is finished only if its records have
/// `expected_digest`.
pub(crate) fn begin_rewrite<'a>(
    target: Target<'a>,
    header: &SegmentHeader,
    storage: Storage,
    expected_digest: Option<Digest>,
) -> io::Result<(NewFile<'a>, Rewriter)> {
    let initial_bytes = match storage {
        Storage::Plain => header.segment_bytes,
        // A packed file grows while it is written.
        Storage::Packed => to_u64(HEADER_BYTES),
    };
    let name = file_name(header.segment);
    let file = target.create(&name, SCRUB_SUFFIX, initial_bytes)?;
    let mut rewriter = Rewriter::new(Arc::clone(&file), header, Cut::default());
    if storage == Storage::Packed {
        rewriter.packer = Some(Packer::new(expected_digest)?);
    }
    Ok((file, rewriter))
}

/// Completes the new file of a sealed segment, after its last batch.
pub(super) fn finish_rewrite<'a>(
    file: NewFile<'a>,
    mut rewriter: Rewriter,
    segment: &Segment,
    progress: &dyn Fn(u64) -> io::Result<()>,
    read_back: ReadBack<'_>,
) -> io::Result<Rewritten<'a>> {
    if !rewriter.extent.has_bounds_of(&segment.extent()) {
        return Err(io::Error::other(
            "the segment's batches no longer match the size and LSN range that were recorded for \
             it",
        ));
    }
    let is_packed = rewriter.packer.is_some();
    // `progress` may interrupt the copy, but not this last step, so its errors are ignored.
    let progress = |bytes| drop(progress(bytes));
    rewriter.finish_with(&segment.header, Sealing::Sealed, &progress, read_back)?;
    let (_, trailer) = footer(&segment.header, &rewriter.extent, &rewriter.index);
    let survey = is_packed.then(|| rewriter.surveyor.finish_packed());
    Ok(Rewritten { file, summary: Summary { trailer, extent: rewriter.extent }, survey })
}

impl Rewriter {
    pub(crate) fn new(file: Arc<dyn DiskFile>, header: &SegmentHeader, cut: Cut) -> Rewriter {
        Rewriter {
            file,
            chain: Chain::at_segment(header, cut),
            extent: Extent::empty(header),
            index: Index::default(),
            buffer: Vec::new(),
            buffer_offset: 0,
            is_buffer_compressed: false,
            packer: None,
            surveyor: Surveyor::default(),
        }
    }

    /// Copies batches from `source`, from the current position up to `end_offset`. Calls `progress`
    /// with the length of each batch, and stops if that returns an error.
    pub(crate) fn copy(
        &mut self,
        source: &mut Window,
        end_offset: u64,
        progress: &dyn Fn(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        while self.chain.offset < end_offset {
            let (header, bytes) = source.next_batch(&self.chain)?.map_err(ScanEnd::into_fault)?;
            self.put(&header, bytes)?;
            progress(header.length.into())?;
        }
        Ok(())
    }

    /// Adds the next batch, which must continue the segment.
    pub(crate) fn put(&mut self, header: &BatchHeader, bytes: &[u8]) -> io::Result<()> {
        self.index.add(header);
        self.extent.extend(header);
        self.chain.advance(header);
        if self.packer.is_some() {
            self.surveyor.add(header, bytes)?;
        }

        // A compacted segment is mostly padding and gaps, so its batches are packed without those
        // zeros, into sparse frames.
        if self.packer.is_some()
            && self.extent.is_compacted()
            && let Some(unpadded) = without_padding(header, bytes)
        {
            self.flush()?;
            let packer = self.packer.as_mut().expect("checked above");
            packer.add_to_digest(header, bytes)?;
            return packer.add_sparse(&*self.file, header, unpadded);
        }
        let mut flush_threshold = WRITE_BUFFER_BYTES;
        if let Some(packer) = &mut self.packer {
            packer.add_to_digest(header, bytes)?;
            packer.end_sparse_frame(&*self.file)?;
            // Flush at most one compression frame at a time, so that a short batch never spans two
            // frames and a reader has to decompress only one.
            flush_threshold = FRAME_BYTES;
        }
        if self.buffer.len() + bytes.len() > flush_threshold {
            self.flush()?;
        }
        if self.buffer.is_empty() {
            self.buffer_offset = header.offset;
            self.is_buffer_compressed = self.packer.is_some();
        }
        self.is_buffer_compressed = self.is_buffer_compressed
            && is_mostly_bundles(bundle_bytes(header, bytes), header.payload_bytes as usize);
        self.buffer.extend_from_slice(bytes);

        // After a gap, the next batch is not contiguous with the buffer.
        if header.end_offset() > header.bytes_end() { self.flush() } else { Ok(()) }
    }

    /// Makes the batches so far durable in a plain file.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        self.file.sync()
    }

    /// Writes the buffered batches to the file.
    fn flush(&mut self) -> io::Result<()> {
        if !self.buffer.is_empty() {
            let mut bytes = Aligned::zeroed(self.buffer.len());
            bytes.copy_from_slice(&self.buffer);
            self.buffer.clear();
            match &mut self.packer {
                Some(packer) if self.is_buffer_compressed => {
                    packer.add_bundles(&*self.file, &bytes, self.buffer_offset)?;
                }
                _ => self.write(&bytes, self.buffer_offset)?,
            }
        }
        Ok(())
    }

    fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        match &mut self.packer {
            Some(packer) => packer.add(&*self.file, bytes, offset),
            None => self.file.write_at(bytes, offset),
        }
    }

    /// Writes the header, zeros after the last batch and, if the segment is sealed, its footer.
    /// Then syncs the file, and reads it back, because the disk may have lost a write. Calls
    /// `progress` with the length of each chunk.
    pub(crate) fn finish(
        &mut self,
        header: &SegmentHeader,
        sealing: Sealing,
        progress: &dyn Fn(u64),
    ) -> io::Result<()> {
        self.finish_with(header, sealing, progress, &mut |_, _| Ok(()))
    }

    /// Like [`Rewriter::finish`], and passes the batches of the new file to `read_back`.
    fn finish_with(
        &mut self,
        header: &SegmentHeader,
        sealing: Sealing,
        progress: &dyn Fn(u64),
        read_back: ReadBack<'_>,
    ) -> io::Result<()> {
        self.flush()?;
        let mut block = Aligned::zeroed(to_usize(header.block_bytes.into()));
        header.encode(&mut block);
        self.write(&block, 0)?;

        let is_sealed = sealing == Sealing::Sealed;
        let zeros_end = if is_sealed { header.data_end() } else { header.segment_bytes };
        let zeros = Aligned::zeroed(WRITE_BUFFER_BYTES);
        for (offset, length) in chunks(self.extent.end_offset..zeros_end, WRITE_BUFFER_BYTES) {
            self.write(&zeros[..length], offset)?;
            progress(to_u64(length));
        }
        if is_sealed {
            let (footer_bytes, _) = footer(header, &self.extent, &self.index);
            self.write(&footer_bytes, zeros_end)?;
        }

        let file = match self.packer.take() {
            Some(packer) => packer.finish(&self.file, header, &self.extent, progress)?,
            None => Arc::clone(&self.file),
        };
        file.sync()?;

        let mut read_extent = Extent::empty(header);
        let mut chain = Chain::at_segment(header, self.chain.cut);
        let mut window = Window::direct(Arc::clone(&file));
        while let Ok((batch, bytes)) = window.next_batch(&chain)? {
            read_back(&batch, bytes)?;
            read_extent.extend(&batch);
            chain.advance(&batch);
            progress(batch.length.into());
        }
        let index = is_sealed.then_some(&self.index);
        if read_extent == self.extent
            && check_header_and_footer(&*file, header, &read_extent, index)?.is_none()
        {
            return Ok(());
        }
        Err(io::Error::other("the new file does not read back as it was written"))
    }
}

/// Builds a lost range, the batch that marks records as lost, at the position `chain`. Returns its
/// header and its bytes.
pub(crate) fn lost_range(chain: &Chain, lost: Lost) -> (BatchHeader, Vec<u8>) {
    let mut header = BatchHeader { lost: Some(lost), ..chain.batch_header(Kind::LostRange) };
    let mut block = vec![0; to_usize(u64::from(chain.block_bytes))];
    finish(&mut block, 0, &mut header);
    (header, block)
}
