//! Keeps what the readers of sealed segments need again: open files, the frame tables of packed
//! files, unpacked frames, and expanded bundles. A packed file is a compressed segment, and a frame
//! is a piece of it that is compressed separately. This module also opens files for readers, with
//! short reads through the page cache.
//!
//! The scrub, repair, recovery and verification must see what is really on the disk, and use `open`
//! instead.
//!
//! Invariants
//!  READ-CACHE-1. A kept file is used only while it has the name of its segment. Test:
//!      `a_kept_file_hides_no_removal`.
//!  READ-CACHE-2. A kept table or frame is used only for a file that states its checksum. Test:
//!      `another_process_follows_a_replaced_file`.
//!  READ-CACHE-3. Only the writer's process keeps files: no other one learns when to close them.
//!      Test: `another_process_keeps_frames_and_no_file`.
//!  READ-CACHE-4. A file is released when its segment is dropped, replaced or truncated, and when
//!      the log is idle or closed. Test: `kept_files_are_released`.
//!
//! Bounds: the constants below.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::lru::{Budget, Lru, Release};
use super::packed::{FrameCache, PackedFile};
use crate::disk::{Disk, DiskFile};
use crate::format::bundle::{Bundle, ExpandedRecords};
use crate::format::bytes::CHECKSUM_BYTES;
use crate::format::packed::{FRAME_BYTES, Frame, HEADER_BYTES, HEADER_FIELDS_BYTES, PackedHeader};
use crate::format::version::{Fault, MAGIC_PACKED, MAGIC_SEGMENT};
use crate::format::{file_name, to_u64};
use crate::record::bundles::{BundleKey, Expander};

/// Open files for all logs of a process. Each has up to two descriptors. Windows may refuse to
/// replace a file that is open.
const FILES_MAX: usize = if cfg!(windows) { 0 } else { 16 };
/// Unpacked frames for all logs of a process: 12 MiB.
const SHARED_FRAMES_MAX: usize = 192;
/// Expanded bundles for all logs of a process: 8 MiB. Each counts as the frames that it would fill.
/// They have a budget of their own, because a list cannot evict the values of another one.
const SHARED_BUNDLE_FRAMES_MAX: usize = 128;
/// Frame tables for all logs of a process.
const SHARED_TABLE_BYTES_MAX: usize = 4 << 20;
/// Frames that a log keeps even if other logs hold all shared ones: 1 MiB.
const OWN_FRAMES_MAX: usize = 16;
/// The same for frame tables.
const OWN_TABLE_BYTES_MAX: usize = 1 << 20;
/// A smaller table counts as this large, which limits the number of tables.
const TABLE_BYTES_MIN: usize = 16 << 10;
/// Whatever no reader has used for a whole period of this length is released.
const UNUSED_MS: u64 = 2000;
/// The headers of plain and packed files both begin with their magic number, and both have the
/// number of the segment just before this offset.
const IDENTITY_BYTES: usize = 32;

static FILES: Budget = Budget::new(FILES_MAX);
static FRAMES: Budget = Budget::new(SHARED_FRAMES_MAX);
static BUNDLE_FRAMES: Budget = Budget::new(SHARED_BUNDLE_FRAMES_MAX);
static TABLE_BYTES: Budget = Budget::new(SHARED_TABLE_BYTES_MAX);

/// The cache of one log. The default is for a reader outside the writer's process.
#[derive(Debug)]
pub(crate) struct ReadCache {
    files: Lru<Arc<dyn DiskFile>>,
    tables: Lru<Table>,
    frames: Arc<FrameCache>,
    bundles: Lru<KeptBundle>,
    /// When unused values are released next, on the clock of `Disk::elapsed_ms`.
    next_release_ms: AtomicU64,
}

/// The frame table of a packed file.
#[derive(Clone)]
struct Table {
    header: PackedHeader,
    checksum: [u8; CHECKSUM_BYTES],
    frames: Arc<[Frame]>,
}

#[derive(Clone)]
struct KeptBundle {
    key: BundleKey,
    records: Arc<ExpandedRecords>,
}

impl Default for ReadCache {
    fn default() -> ReadCache {
        ReadCache {
            files: Lru::new(0, None),
            tables: Lru::new(SHARED_TABLE_BYTES_MAX, None),
            frames: Arc::new(Lru::new(OWN_FRAMES_MAX, None)),
            bundles: Lru::new(OWN_FRAMES_MAX, None),
            next_release_ms: AtomicU64::new(0),
        }
    }
}

impl ReadCache {
    /// The cache of a log that this process writes.
    pub(crate) fn of_writer(disk: &dyn Disk) -> ReadCache {
        if disk.backend_name() == "sim" {
            // A simulation must not depend on the other logs of the process.
            return ReadCache {
                files: Lru::new(FILES_MAX, None),
                frames: Arc::new(Lru::new(SHARED_FRAMES_MAX, None)),
                bundles: Lru::new(SHARED_BUNDLE_FRAMES_MAX, None),
                ..ReadCache::default()
            };
        }
        ReadCache {
            files: Lru::new(0, Some(&FILES)),
            tables: Lru::new(OWN_TABLE_BYTES_MAX, Some(&TABLE_BYTES)),
            frames: Arc::new(Lru::new(OWN_FRAMES_MAX, Some(&FRAMES))),
            bundles: Lru::new(0, Some(&BUNDLE_FRAMES)),
            next_release_ms: AtomicU64::new(0),
        }
    }

    pub(crate) fn release(&self, which: Release) {
        self.files.release(which);
        self.tables.release(which);
        self.frames.release(which);
        self.bundles.release(which);
    }

    /// Releases what no reader has used for [`UNUSED_MS`].
    pub(crate) fn release_unused_if_due(&self, elapsed_ms: u64) {
        if elapsed_ms >= self.next_release_ms.load(Ordering::Relaxed) {
            self.next_release_ms.store(elapsed_ms.saturating_add(UNUSED_MS), Ordering::Relaxed);
            self.release(Release::Unused);
        }
    }

    /// Keeps a file open for later readers, within the limit on open files.
    pub(super) fn keep_file(&self, number: u64, file: &Arc<dyn DiskFile>) {
        self.files.find_or_keep(number, |_| true, Arc::clone(file), 1);
    }

    /// Marks the kept file of a segment as used. Releases it instead if it was removed or replaced
    /// in the directory.
    pub(super) fn check_file(&self, disk: &dyn Disk, number: u64) {
        let Some(file) = self.files.find(number, |_| true) else { return };
        let raw = PackedFile::of(&*file).map_or(&file, PackedFile::raw);
        if !disk.has_file(&file_name(number), &**raw) {
            self.release(Release::Segment(number));
        }
    }

    /// Presents `raw` as the plain segment `number`. Returns `None` if the file is damaged or was
    /// recycled: the caller then opens it with `open_segment`, which bypasses the page cache.
    pub(super) fn view(
        &self,
        raw: Arc<dyn DiskFile>,
        number: u64,
    ) -> io::Result<Option<Arc<dyn DiskFile>>> {
        let mut identity = [0; IDENTITY_BYTES];
        raw.read_at(&mut identity, 0)?;
        if !identity.ends_with(&number.to_le_bytes()) {
            return Ok(None);
        }
        // The rest of this header is known, and a reader verifies each batch.
        if identity.starts_with(&MAGIC_SEGMENT.to_le_bytes()) {
            return Ok(Some(raw));
        }
        if !identity.starts_with(&MAGIC_PACKED.to_le_bytes()) {
            return Ok(None);
        }
        let Some(header) = read_packed_header(&*raw)? else { return Ok(None) };
        let Some(frames) = self.table(&*raw, &header)? else { return Ok(None) };
        Ok(Some(Arc::new(PackedFile::new(raw, header, frames, Some(Arc::clone(&self.frames))))))
    }

    /// The frames of a packed file; `None` if the first copy of their table is damaged.
    fn table(&self, raw: &dyn DiskFile, header: &PackedHeader) -> io::Result<Option<Arc<[Frame]>>> {
        let table_bytes = header.table_bytes();
        let mut checksum = [0; CHECKSUM_BYTES];
        let checksum_at = header.table_at + to_u64(table_bytes - CHECKSUM_BYTES);
        // This also limits the allocation below to the length of the file.
        if raw.read_at(&mut checksum, checksum_at)? < CHECKSUM_BYTES {
            return Ok(None);
        }
        let matches = |kept: &Table| kept.header == *header && kept.checksum == checksum;
        if let Some(kept) = self.tables.find(header.segment, matches) {
            return Ok(Some(kept.frames));
        }

        let mut bytes = vec![0; table_bytes];
        raw.read_at(&mut bytes, header.table_at)?;
        let Ok(frames) = header.decode_table(&bytes) else { return Ok(None) };
        let table = Table { header: header.clone(), checksum, frames: frames.into() };
        let cost = table_bytes.max(TABLE_BYTES_MIN);
        Ok(Some(self.tables.find_or_keep(header.segment, matches, table, cost).frames))
    }
}

impl Expander for ReadCache {
    fn expand(&self, key: BundleKey, bundle: &Bundle<'_>) -> Result<Arc<ExpandedRecords>, Fault> {
        let matches = |kept: &KeptBundle| kept.key == key;
        if let Some(kept) = self.bundles.find(key.segment, matches) {
            return Ok(kept.records);
        }
        let records = bundle.expand()?;
        let bytes = records.bytes.capacity() + size_of_val(&records.places[..]);
        let kept = KeptBundle { key, records: Arc::new(records) };
        let cost = bytes.div_ceil(FRAME_BYTES);
        Ok(self.bundles.find_or_keep(key.segment, matches, kept, cost).records)
    }
}

/// Reads the fields and the checksum of the first header, without the zeros between them. `None` if
/// they are damaged.
fn read_packed_header(raw: &dyn DiskFile) -> io::Result<Option<PackedHeader>> {
    let mut block = [0; HEADER_BYTES];
    let checksum_at = HEADER_BYTES - CHECKSUM_BYTES;
    raw.read_at(&mut block[..HEADER_FIELDS_BYTES], 0)?;
    raw.read_at(&mut block[checksum_at..], to_u64(checksum_at))?;
    Ok(PackedHeader::decode(&block).ok())
}

#[cfg(not(shuttle))]
#[cfg(test)]
mod tests;
