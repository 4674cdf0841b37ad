//! One segment of an open log: its metadata, and the handles to its file.
//!
//! `wal::writer` writes segments, and `log::maintenance` creates and drops them.
//!
//! A *retired* segment has been removed from the log, and its file may be recycled for a new
//! segment.
//!
//! Invariants
//!  SEGMENT-1. A retired segment hands out no new file handles, and its file is reused only after
//!      the last reader in this process has finished. Test: `retiring_waits_for_readers`.
//!  SEGMENT-2. Metadata is returned without waiting for the disk, even while another thread opens
//!      the file, because some callers also send heartbeats, and must not block. Test:
//!      `a_slow_open_hides_nothing`.
//!
//! Bounds: a sealed segment holds no file descriptor unless it is read, or `cache` keeps its file.
//! Threads: any. The lock `handles` is taken before the lock `metadata`. Neither is held while a
//! file is opened or read.

use std::io;

use super::cache::ReadCache;
use super::footer::{Index, Summary, read_cached_index, read_index, read_summary};
use super::lru::Release;
use crate::directory::files::{is_all_zeros, read_blocks};
use crate::disk::{Access, Disk, DiskFile, is_process_error};
use crate::error::{if_readable, none_if_missing_or_damaged};
use crate::format::surveyor::Survey;
use crate::format::watched::WatchedRecords;
use crate::format::{BatchHeader, Digest, SegmentHeader, TableEntry, Trailer, file_name, to_usize};
use crate::segment::open_segment;
use crate::segment::parity::Parity;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Arc, Mutex, Weak};
use crate::{Corruption, Epoch, Fault, Lsn};

/// A summary of the batches in a segment: where they end, and their times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) end_lsn: Lsn,
    pub(crate) end_offset: u64,
    pub(crate) first_time_ms: u64,
    pub(crate) last_time_ms: u64,
    pub(crate) last_epoch: Epoch,
    pub(crate) batch_count: u64,
    /// Checksum of the last batch.
    pub(crate) checksum: u32,
    /// The LSN of the newest checkpoint by which a batch was compacted; 0 if there is none. After
    /// an open, it is valid only once the segment has its digest.
    pub(crate) horizon_lsn: Lsn,
}

impl Extent {
    /// The extent of an empty segment.
    pub(crate) fn empty(header: &SegmentHeader) -> Extent {
        Extent {
            end_lsn: header.base_lsn,
            end_offset: u64::from(header.block_bytes),
            first_time_ms: header.time_ms,
            last_time_ms: header.time_ms,
            last_epoch: header.epoch,
            batch_count: 0,
            checksum: header.prev_checksum,
            horizon_lsn: Lsn::NONE,
        }
    }

    /// Adds a batch.
    pub(crate) fn extend(&mut self, batch: &BatchHeader) {
        if self.batch_count == 0 {
            self.first_time_ms = batch.time_ms;
        }
        self.end_lsn = batch.end_lsn();
        self.end_offset = batch.end_offset();
        // A marker for lost records carries the time and epoch of the repair, not of the log.
        if !batch.is_lost_range() {
            self.last_time_ms = batch.last_time_ms();
            self.last_epoch = batch.epoch;
        }
        self.batch_count += 1;
        self.horizon_lsn = self.horizon_lsn.max(batch.horizon_lsn());
        self.checksum = batch.link();
    }

    /// The extent of a sealed segment, from its trailer.
    pub(crate) fn sealed(trailer: &Trailer) -> Extent {
        Extent {
            end_lsn: trailer.end_lsn,
            end_offset: trailer.end_offset,
            first_time_ms: trailer.first_time_ms,
            last_time_ms: trailer.last_time_ms,
            last_epoch: trailer.last_epoch,
            batch_count: trailer.batch_count,
            checksum: trailer.last_checksum,
            horizon_lsn: Lsn::NONE,
        }
    }

    pub(crate) fn is_compacted(&self) -> bool {
        self.horizon_lsn > Lsn::NONE
    }

    /// Whether both extents are equal except for `batch_count` and `horizon_lsn`, the only fields
    /// that compaction changes.
    pub(crate) fn has_bounds_of(&self, other: &Extent) -> bool {
        let Extent { batch_count, horizon_lsn, .. } = *other;
        Extent { batch_count, horizon_lsn, ..*self } == *other
    }
}

/// One segment of the log.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) header: SegmentHeader,
    /// Whether the header was unreadable and was derived from the footer, so that it may differ
    /// from the header on other replicas.
    pub(crate) header_is_derived: bool,
    /// The digest that the segment table lists, if the segment may have been compacted since that
    /// table was written. It is valid only if the file turns out not to be compacted.
    pub(crate) listed_digest: Option<Digest>,
    /// Set once packing was found to save less than 10% of the segment's length.
    stays_plain: AtomicBool,
    metadata: Mutex<Metadata>,
    handles: Mutex<Handles>,
    /// The cache of the list that has this segment. Without one, each open of the file bypasses the
    /// page cache.
    pub(super) cache: Option<Arc<ReadCache>>,
}

/// The mutable metadata of a segment. No disk I/O happens while its lock is held.
#[derive(Debug, Default)]
struct Metadata {
    extent: Extent,
    trailer: Option<Trailer>,
    /// The index of all batches while the segment is unsealed; `None` once it is sealed.
    index: Option<Arc<Index>>,
    /// The handle for writing, until the segment is sealed.
    writer: Option<Arc<dyn DiskFile>>,
    /// Digest of the records; `None` until all of them were read after sealing.
    digest: Option<Digest>,
    /// Whether a parity file exists. It may be damaged.
    has_parity: bool,
    /// Length of the file if it is packed. A packed file contains its parity.
    packed_bytes: Option<u64>,
    /// What packing or the pass for parity has found. It is not stored, so an open has none.
    survey: Survey,
    is_retired: bool,
}

/// Handles that the readers of this process share.
#[derive(Debug, Default)]
struct Handles {
    /// `None` if no thread of this process has opened the current file yet.
    file: Option<Weak<dyn DiskFile>>,
    /// Whether the handle in `file` holds a shared lock; see `lock_against_reuse`.
    holds_shared_lock: bool,
    /// The index of a sealed segment, while `Segments` keeps it in its cache.
    sealed_index: Weak<Index>,
    /// Grows when the file is replaced or retired, which outdates what other threads are loading.
    generation: u64,
}

impl Segment {
    /// A segment that is being written, with the extent and the index of its batches so far.
    pub(crate) fn unsealed(
        header: SegmentHeader,
        file: Arc<dyn DiskFile>,
        extent: Extent,
        index: Index,
    ) -> Segment {
        let handles = Handles { file: Some(Arc::downgrade(&file)), ..Handles::default() };
        let index = Some(Arc::new(index));
        let writer = Some(file);
        Segment::new(header, Metadata { extent, index, writer, ..Metadata::default() }, handles)
    }

    fn new(header: SegmentHeader, metadata: Metadata, handles: Handles) -> Segment {
        let metadata = Mutex::new(metadata);
        let handles = Mutex::new(handles);
        let stays_plain = AtomicBool::new(false);
        Segment {
            header,
            header_is_derived: false,
            listed_digest: None,
            stays_plain,
            metadata,
            handles,
            cache: None,
        }
    }

    /// A segment with a valid footer. Its file is opened for the first reader.
    pub(crate) fn sealed(entry: TableEntry) -> Segment {
        let TableEntry { header, trailer, digest } = entry;
        let extent = Extent::sealed(&trailer);
        let trailer = Some(trailer);
        let metadata = Metadata { extent, trailer, digest, ..Metadata::default() };
        Segment::new(header, metadata, Handles::default())
    }

    /// Converts this segment into an unsealed one with the same batches, backed by `file`.
    pub(crate) fn with_file(self, file: Arc<dyn DiskFile>) -> Segment {
        let metadata = self.metadata.into_inner();
        let index = metadata.index.map(Arc::unwrap_or_clone).unwrap_or_default();
        Segment::unsealed(self.header, file, metadata.extent, index)
    }

    pub(crate) fn number(&self) -> u64 {
        self.header.segment
    }

    /// Describes damage at an offset of this segment.
    pub(crate) fn damage(&self, offset: u64, fault: Fault) -> Corruption {
        Corruption { segment: self.number(), offset, lsn: self.header.base_lsn, fault }
    }

    pub(crate) fn extent(&self) -> Extent {
        self.metadata.lock().extent
    }

    /// The entry for the engine's checkpoint; `None` if the segment is not sealed.
    pub(crate) fn table_entry(&self) -> Option<TableEntry> {
        let metadata = self.metadata.lock();
        let trailer = metadata.trailer.clone()?;
        Some(TableEntry { header: self.header.clone(), trailer, digest: metadata.digest })
    }

    /// The digest that was computed after sealing, if it is known.
    pub(crate) fn digest(&self) -> Option<Digest> {
        self.metadata.lock().digest
    }

    /// Whether the segment has its digest and, if wanted, its parity.
    pub(crate) fn is_protected(&self, wants_parity: bool) -> bool {
        let metadata = self.metadata.lock();
        let has_parity = metadata.has_parity || metadata.packed_bytes.is_some();
        metadata.digest.is_some() && (!wants_parity || has_parity)
    }

    /// Stores the digest and whether there is a parity file.
    pub(super) fn handle_protected(&self, digest: Digest, has_parity: bool) {
        let mut metadata = self.metadata.lock();
        metadata.digest = Some(digest);
        metadata.has_parity = has_parity;
    }

    /// Stores what a pass has found that has verified all batches.
    pub(crate) fn set_survey(&self, survey: Survey) {
        self.metadata.lock().survey = survey;
    }

    /// Whether it is known that each record belongs to a stream, or is an operation on streams.
    pub(crate) fn has_only_streams(&self) -> bool {
        self.metadata.lock().survey.has_only_streams
    }

    /// Hands [`Survey::watched`] over to compaction.
    pub(crate) fn take_watched(&self) -> Option<WatchedRecords> {
        self.metadata.lock().survey.watched.take()
    }

    pub(crate) fn has_parity(&self) -> bool {
        let metadata = self.metadata.lock();
        metadata.has_parity || metadata.packed_bytes.is_some()
    }

    /// Opens the parity of the segment; see [`Parity::open_sealed`].
    pub(crate) fn parity(&self, disk: &dyn Disk) -> io::Result<Parity> {
        Parity::open_sealed(disk, &self.header, self.extent().end_lsn)
    }

    /// The digest that was taken when the segment was sealed; `None` without valid parity.
    pub(crate) fn digest_in_parity(&self, disk: &dyn Disk) -> io::Result<Option<Digest>> {
        Ok(none_if_missing_or_damaged(self.parity(disk))?.map(|parity| parity.header.digest))
    }

    /// The length of the file if it is packed; `None` if it is plain.
    pub(crate) fn packed_bytes(&self) -> Option<u64> {
        self.metadata.lock().packed_bytes
    }

    /// The length of the file, without a separate parity file.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.packed_bytes().unwrap_or(self.header.segment_bytes)
    }

    /// Records the length of the file. If it differs from the length in the header, the file is
    /// packed.
    pub(crate) fn set_file_bytes(&self, bytes: u64) {
        let is_packed = bytes != self.header.segment_bytes;
        self.metadata.lock().packed_bytes = is_packed.then_some(bytes);
    }

    /// Whether packing was found to save too little.
    pub(crate) fn stays_plain(&self) -> bool {
        self.stays_plain.load(Ordering::Relaxed)
    }

    pub(super) fn set_stays_plain(&self) {
        self.stays_plain.store(true, Ordering::Relaxed);
    }

    /// Stores whether there is a parity file. It may be damaged.
    pub(crate) fn set_has_parity(&self, has_parity: bool) {
        self.metadata.lock().has_parity = has_parity;
    }

    /// Drops the cached handle and index after the segment's file was replaced, so that new readers
    /// open the new file.
    pub(crate) fn handle_replaced(&self) {
        let mut handles = self.handles.lock();
        handles.file = None;
        handles.sealed_index = Weak::new();
        handles.generation += 1;
        drop(handles);
        self.release_cached();
    }

    /// Releases the file and the frames that are kept for the next reader.
    pub(crate) fn release_cached(&self) {
        if let Some(cache) = &self.cache {
            cache.release(Release::Segment(self.number()));
        }
    }

    /// Adopts the footer of the segment's file, which differs from the known one after a
    /// compaction.
    pub(crate) fn set_summary(&self, summary: Summary) {
        let mut metadata = self.metadata.lock();
        metadata.extent = summary.extent;
        metadata.trailer = Some(summary.trailer);
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.metadata.lock().trailer.is_some()
    }

    /// Adds a batch that has become durable to the index and the extent.
    pub(crate) fn note(&self, batch: &BatchHeader) {
        let mut metadata = self.metadata.lock();
        if let Some(index) = &mut metadata.index {
            Arc::make_mut(index).add(batch);
        }
        metadata.extent.extend(batch);
    }

    /// The file that the segment is written through; `None` once the segment is sealed, released or
    /// retired.
    pub(crate) fn writer(&self) -> Option<Arc<dyn DiskFile>> {
        self.metadata.lock().writer.clone()
    }

    /// Marks the segment as sealed. From now on its index is read from the footer.
    pub(super) fn handle_sealed(&self, trailer: Trailer) {
        let mut metadata = self.metadata.lock();
        metadata.trailer = Some(trailer);
        metadata.index = None;
        metadata.writer = None;
    }

    /// A handle for reading. Fails with `NotFound` if the segment was dropped or its file was
    /// reused.
    pub(crate) fn file(&self, disk: &dyn Disk) -> io::Result<Arc<dyn DiskFile>> {
        let Some(cache) = &self.cache else { return self.share_or_open(disk) };
        cache.check_file(disk, self.number());
        match self.share_or_open(disk) {
            // The kept files may have taken the last descriptors.
            Err(error) if is_process_error(&error) => {
                cache.release(Release::All);
                self.share_or_open(disk)
            }
            result => result,
        }
    }

    fn share_or_open(&self, disk: &dyn Disk) -> io::Result<Arc<dyn DiskFile>> {
        loop {
            let mut handles = self.handles.lock();
            if let Some(file) = self.shared_file(&mut handles)? {
                return Ok(file);
            }
            let generation = handles.generation;
            drop(handles);
            if let Some(file) = self.open_and_share(disk, generation)? {
                return Ok(file);
            }
        }
    }

    /// The handle that the readers of this process share; `None` if the file is not open.
    fn shared_file(&self, handles: &mut Handles) -> io::Result<Option<Arc<dyn DiskFile>>> {
        if self.metadata.lock().is_retired {
            return Err(io::ErrorKind::NotFound.into());
        }
        let Some(file) = handles.file.as_ref().and_then(Weak::upgrade) else { return Ok(None) };
        if !handles.holds_shared_lock {
            // This is the writer's handle, which holds no lock yet. A reader may keep it after
            // the log is closed, so it needs the lock too.
            file.lock_shared()?;
            handles.holds_shared_lock = true;
        }
        Ok(Some(file))
    }

    /// Opens the file for all readers of this process; `None` if it was replaced meanwhile.
    fn open_and_share(
        &self,
        disk: &dyn Disk,
        generation: u64,
    ) -> io::Result<Option<Arc<dyn DiskFile>>> {
        let intact = self.open_through_cache(disk)?;
        // Damage may be temporary, so the next reader examines such a file again.
        let cache = self.cache.as_ref().filter(|_| intact.is_some());
        let file = match intact {
            Some(file) => file,
            None => self.open_from_medium(disk)?,
        };
        let mut handles = self.handles.lock();
        if let Some(opened_meanwhile) = self.shared_file(&mut handles)? {
            return Ok(Some(opened_meanwhile));
        }
        if handles.generation != generation {
            return Ok(None);
        }
        handles.holds_shared_lock = true;
        handles.file = Some(Arc::downgrade(&file));
        drop(handles);

        if let Some(cache) = cache {
            // This may close another file, so it runs without the lock, and can miss a release.
            cache.keep_file(self.number(), &file);
            let is_outdated = self.handles.lock().generation != generation;
            if is_outdated {
                self.release_cached();
            }
        }
        Ok(Some(file))
    }

    /// Opens and locks the file with a few short reads. `None` if the segment has no cache, is not
    /// sealed, or if the file does not begin as expected.
    fn open_through_cache(&self, disk: &dyn Disk) -> io::Result<Option<Arc<dyn DiskFile>>> {
        let Some(cache) = self.cache.as_ref().filter(|_| self.is_sealed()) else { return Ok(None) };
        let raw = disk.open(&file_name(self.number()), Access::Read)?;
        lock_for_reading(&*raw)?;
        Ok(if_readable(cache.view(raw, self.number()))?.flatten())
    }

    /// Opens and locks a file that may be damaged or recycled. Reads its header from the disk,
    /// bypassing the page cache.
    fn open_from_medium(&self, disk: &dyn Disk) -> io::Result<Arc<dyn DiskFile>> {
        let file = open_segment(disk, self.number(), Access::Read)?;
        self.lock_against_reuse(disk, &*file)?;
        Ok(file)
    }

    /// Takes a shared lock on the file, which lasts as long as the handle, so that other processes
    /// and later opens do not reuse the file. Returns `NotFound` if the file has already been
    /// recycled.
    fn lock_against_reuse(&self, disk: &dyn Disk, file: &dyn DiskFile) -> io::Result<()> {
        lock_for_reading(file)?;
        let block = read_blocks(file, 0, to_usize(u64::from(self.header.block_bytes)));
        // An unreadable header is treated like a damaged one.
        let Some(block) = if_readable(block)? else { return Ok(()) };
        match SegmentHeader::decode(&block) {
            Ok(header) if header.segment != self.number() => Err(io::ErrorKind::NotFound.into()),
            // A zeroed header means that the file is about to be recycled, or is damaged. If the
            // segment's name still refers to this file, it is damage, and reading can go ahead.
            Err(_) if is_all_zeros(&block) => {
                let name = file_name(self.number());
                // Fails with `NotFound` if the name is gone.
                disk.open(&name, Access::Read)?;
                if disk.has_file(&name, file) {
                    Ok(())
                } else {
                    Err(io::ErrorKind::NotFound.into())
                }
            }
            // The header is damaged. Batches are verified one by one, so the segment can still be
            // read.
            _ => Ok(()),
        }
    }

    /// Locks the file of an unsealed segment against recycling, on behalf of a reader that does not
    /// run in the writer's process.
    pub(crate) fn lock_unsealed_against_reuse(&self, disk: &dyn Disk) -> io::Result<()> {
        let Some(file) = self.writer() else { return Ok(()) };
        self.lock_against_reuse(disk, &*file)
    }

    /// Releases the writer's handle, because the file is about to be removed.
    pub(crate) fn release(&self) {
        self.metadata.lock().writer = None;
    }

    /// The index. For a sealed segment it is read from the footer, unless it is still in memory.
    /// `None` if that index is damaged: the reader then starts at the first batch.
    pub(super) fn index(&self, disk: &dyn Disk) -> io::Result<Option<Arc<Index>>> {
        let trailer = {
            let metadata = self.metadata.lock();
            if metadata.index.is_some() {
                return Ok(metadata.index.clone());
            }
            metadata.trailer.clone().expect("a segment without an index is sealed")
        };
        let handles = self.handles.lock();
        if let Some(index) = handles.sealed_index.upgrade() {
            return Ok(Some(index));
        }
        let generation = handles.generation;
        drop(handles);

        let file = self.file(disk)?;
        let mut index = read_cached_index(&*file, &self.header, &trailer)?;
        if index.is_none() {
            // The page cache may be older than the footer.
            index = read_index(&*file, &self.header, &trailer)?;
        }
        if index.is_none()
            && let Some(own) = read_summary(&*file, &self.header, &Extent::sealed(&trailer))?
        {
            // The segment may have been compacted since its trailer was read.
            index = read_index(&*file, &self.header, &own.trailer)?;
        }
        let index = index.map(Arc::new);
        let mut handles = self.handles.lock();
        if handles.generation == generation {
            handles.sealed_index = index.as_ref().map(Arc::downgrade).unwrap_or_default();
        }
        Ok(index)
    }

    /// Rejects new readers from now on. Returns true if no reader of this process is left.
    pub(crate) fn retire(&self) -> bool {
        // A thread that is opening the file closes it again when it gets this lock.
        let mut handles = self.handles.lock();
        handles.generation += 1;
        {
            let mut metadata = self.metadata.lock();
            metadata.is_retired = true;
            metadata.writer = None;
        }
        let file = handles.file.clone();
        drop(handles);
        self.release_cached();
        file.is_none_or(|file| file.strong_count() == 0)
    }
}

/// Takes the shared lock. Fails with `NotFound` if the writer holds the exclusive lock, because it
/// is then recycling the file.
fn lock_for_reading(file: &dyn DiskFile) -> io::Result<()> {
    file.lock_shared().map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::ErrorKind::NotFound.into(),
        _ => error,
    })
}

#[cfg(test)]
mod tests;
