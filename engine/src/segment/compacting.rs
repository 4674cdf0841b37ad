//! Writes a sealed segment to a new, packed file without its dead records, and predicts how long
//! that file would be. `format::compacted` decides what stays.
//!
//! A record is dead once its stream no longer has it, as after a deletion or an expiry. All others
//! are live.
//!
//! Invariants
//!  SEGMENT-COMPACTING-1. The old file has its known digest, and the live records that are read
//!      back from the new file equal those of the old one. Otherwise a flipped bit would get a
//!      fresh checksum, which no other replica could contradict.
//!
//! Bounds: those of `rewriter`, `format::compacted` and `format::watched`.

use std::io;

use super::Segment;
use super::batches::Window;
use super::rewriter::{Rewritten, Storage, begin_rewrite, finish_rewrite};
use crate::Fault;
use crate::directory::files::Target;
use crate::disk::DiskFile;
use crate::format::batch::HEADER_BYTES;
use crate::format::compacted::{BatchCompactor, LivingDigest, OwnedBatch, sample_live};
use crate::format::living::{LiveRange, LivingRecords};
use crate::format::watched::{RecordSampler, WatchedRecords};
use crate::format::{BatchHeader, Cut, Digest, DigestWriter, to_u64};
use crate::sync::Arc;
use crate::wal::scan::Chain;

/// The length of a packed file without records: its headers, tables and parity.
pub(crate) const EMPTY_FILE_BYTES: u64 = 44 << 10;

/// Called with the length of each batch that is read or written. An error ends the work.
pub(crate) type Progress<'a> = &'a dyn Fn(u64) -> io::Result<()>;

/// What compacting a segment would achieve.
#[derive(Debug)]
pub(crate) struct Estimate {
    /// Only a lower bound if the segment was not read.
    pub(crate) dead_records: u64,
    /// The length of the file now.
    pub(crate) file_bytes: u64,
    /// The expected length of the new file.
    pub(crate) new_file_bytes: u64,
    /// A sample of the live records. The estimate is outdated once one of them is dead. `None` if
    /// the segment was not read.
    pub(crate) watched: Option<WatchedRecords>,
    /// The digest of the records that were read, if the segment had none.
    pub(crate) digest: Option<Digest>,
    /// See [`Compacted::unremoved`]. Their dead records are not in `dead_records`.
    pub(crate) unremoved: Vec<LiveRange>,
}

/// The new file of a segment.
pub(crate) struct Compacted<'a> {
    pub(crate) file: Rewritten<'a>,
    pub(crate) digest: Digest,
    /// The bundles that still have dead records, because they would be too long without them.
    pub(crate) unremoved: Vec<LiveRange>,
}

impl Estimate {
    /// The estimate for a segment in which all records seem to be dead.
    pub(crate) fn of_dead(segment: &Segment) -> Estimate {
        Estimate {
            dead_records: 1,
            file_bytes: segment.file_bytes(),
            new_file_bytes: EMPTY_FILE_BYTES,
            watched: None,
            digest: None,
            unremoved: Vec::new(),
        }
    }
}

/// Reads a segment, and predicts the result of [`write_compacted`].
pub(crate) fn estimate(
    segment: &Segment,
    source: Arc<dyn DiskFile>,
    live: &LivingRecords,
    progress: Progress<'_>,
) -> io::Result<Estimate> {
    let mut compactor = BatchCompactor::new(live, segment.header.block_bytes);
    let mut sampler = RecordSampler::default();
    let mut digest = segment.digest().is_none().then(DigestWriter::new);
    let mut old_bytes = 0;
    let mut new_bytes = 0;
    let length_of = |batch: Option<OwnedBatch>| batch.map_or(0, |batch| used_bytes(&batch.header));
    for_each_batch(segment, source, progress, |header, batch| {
        if let Some(digest) = &mut digest {
            digest.add(header, batch)?;
        }
        old_bytes += used_bytes(header);
        new_bytes += length_of(compactor.add(header, batch)?);
        sample_live(header, batch, live, &mut sampler)?;
        Ok(())
    })?;
    new_bytes += length_of(compactor.finish());

    if let Some(packed_bytes) = segment.packed_bytes() {
        // The live records will compress about as well as all records did.
        let frame_bytes = u128::from(packed_bytes.saturating_sub(EMPTY_FILE_BYTES));
        let share = frame_bytes * u128::from(new_bytes) / u128::from(old_bytes.max(1));
        new_bytes = u64::try_from(share).unwrap_or(new_bytes);
    }
    Ok(Estimate {
        dead_records: compactor.removed_records(),
        file_bytes: segment.file_bytes(),
        new_file_bytes: EMPTY_FILE_BYTES + new_bytes,
        watched: Some(sampler.finish()),
        digest: digest.map(DigestWriter::finish),
        unremoved: compactor.unremoved().to_vec(),
    })
}

/// The length of a batch without its padding.
fn used_bytes(header: &BatchHeader) -> u64 {
    to_u64(HEADER_BYTES) + u64::from(header.payload_bytes)
}

/// Copies the live records of a segment to a new file.
///
/// # Errors
/// [`Fault::Digest`] if the records in `source` do not have `known_digest`.
pub(crate) fn write_compacted<'a>(
    target: Target<'a>,
    segment: &Segment,
    source: Arc<dyn DiskFile>,
    known_digest: Digest,
    live: &LivingRecords,
    progress: Progress<'_>,
) -> io::Result<Compacted<'a>> {
    let (file, mut rewriter) = begin_rewrite(target, &segment.header, Storage::Packed, None)?;
    let mut compactor = BatchCompactor::new(live, segment.header.block_bytes);
    let mut put = |batch: Option<OwnedBatch>| match batch {
        Some(batch) => rewriter.put(&batch.header, &batch.bytes),
        None => Ok(()),
    };
    let mut old = Digests::new(live);
    for_each_batch(segment, source, progress, |header, batch| {
        old.add(header, batch)?;
        put(compactor.add(header, batch)?)
    })?;
    put(compactor.finish())?;
    if old.all.finish() != known_digest {
        return Err(Fault::Digest.into());
    }

    let mut new = Digests::new(live);
    let mut read_back = |header: &BatchHeader, batch: &[u8]| new.add(header, batch);
    let rewritten = finish_rewrite(file, rewriter, segment, progress, &mut read_back)?;
    if new.live.finish() != old.live.finish() {
        return Err(io::Error::other("the compacted file does not have the live records"));
    }
    let unremoved = compactor.unremoved().to_vec();
    Ok(Compacted { file: rewritten, digest: new.all.finish(), unremoved })
}

/// The digests over all records of a file, and over its live ones.
struct Digests<'a> {
    all: DigestWriter,
    live: LivingDigest<'a>,
}

impl<'a> Digests<'a> {
    fn new(live: &'a LivingRecords) -> Digests<'a> {
        Digests { all: DigestWriter::new(), live: LivingDigest::new(live) }
    }

    fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> io::Result<()> {
        self.all.add(header, batch)?;
        Ok(self.live.add(header, batch)?)
    }
}

/// Reads the batches of a sealed segment from `file`, bypassing the page cache.
fn for_each_batch(
    segment: &Segment,
    file: Arc<dyn DiskFile>,
    progress: Progress<'_>,
    mut visit: impl FnMut(&BatchHeader, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let end_offset = segment.extent().end_offset;
    let mut window = Window::direct(file);
    let mut chain = Chain::at_segment(&segment.header, Cut::default());
    while chain.offset < end_offset {
        let (header, batch) = window.next_batch(&chain)?.map_err(|end| end.into_fault())?;
        visit(&header, batch)?;
        chain.advance(&header);
        progress(header.length.into())?;
    }
    Ok(())
}
