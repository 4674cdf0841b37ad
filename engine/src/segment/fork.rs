//! Writes and checks fork files (`format::fork`).
//!
//! A truncation may discard records that no other replica has, so it first saves them in a fork,
//! which `reader` can read later. If the disk is full, the reserve, a file that holds spare space,
//! is turned into the fork. `log::truncate` decides which records are discarded.
//!
//! Invariants
//!  FORK-1. A fork is synced before it is renamed to its final name, and no record is discarded
//!      before that rename.
//!      Test: `a_power_cut_at_every_operation_of_a_truncation`.
//!  FORK-2. A fork never replaces another one, which may be the only copy of its records.
//!      Test: `two_forks_of_one_position_are_both_kept`.
//!  FORK-3. No record is discarded before its fork was read back. The fork lacks only what is
//!      corrupt in the log, or what the disk has lost. Tests: tests/each_call/truncating.rs.
//!
//! Bounds: one buffer of [`CHUNK_BYTES`]; a fork is at most `Config::fork_bytes_max` long.
//! Crash: may leave a temporary file, which the next open removes.

mod reader;

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::directory::file_names::RESERVE_FILE_NAME;
use crate::directory::files::{DirectoryInDoubt, LenientFile, NewFile, read_blocks};
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::error::is_full;
use crate::format::fork::{ForkHeader, HEADER_BYTES, file_name};
use crate::format::{BatchHeader, Restore, chunks, to_u64, to_usize};
use crate::record::BatchBytes;
use crate::segment::batches::Window;
use crate::{Epoch, Fault, IoFailure, Lsn};

pub use reader::{ForkError, ForkReader};

/// The buffer size for copying and checking.
const CHUNK_BYTES: usize = 1 << 20;

/// The discarded part of one segment file.
pub(crate) struct Part {
    file: Arc<dyn DiskFile>,
    offsets: Range<u64>,
    has_gaps: bool,
    /// The length of the part in the fork.
    pub(crate) bytes: u64,
}

impl Part {
    /// `has_gaps` says that the segment may be compacted. It then has gaps: the places of batches
    /// that compaction has removed. A fork leaves them out, because they can be a hundred times as
    /// long as the remaining batches.
    pub(crate) fn new(
        file: Arc<dyn DiskFile>,
        offsets: Range<u64>,
        has_gaps: bool,
        progress: &dyn Fn(),
    ) -> Part {
        let part = Part { file, offsets, has_gaps, bytes: 0 };
        let bytes =
            part.ranges().inspect(|_| progress()).map(|range| range.end - range.start).sum();
        Part { bytes, ..part }
    }

    /// Reads what goes into the fork, so that each lost block is met before the fork is written.
    pub(crate) fn read_through(&self, block_bytes: u32, progress: &dyn Fn()) -> io::Result<()> {
        let source = LenientFile::new(Arc::clone(&self.file), to_usize(block_bytes.into()));
        self.ranges().try_for_each(|range| source.read_through(range, progress))
    }

    /// The ranges of the file that go into the fork. After a damaged batch, that is all the rest.
    fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        let mut window = self.has_gaps.then(|| Window::direct(Arc::clone(&self.file)));
        let Range { start: mut offset, end } = self.offsets;
        std::iter::from_fn(move || {
            let start = Some(offset).filter(|start| *start < end)?;
            let fits = |header: &BatchHeader| {
                let is_inside = header.offset == start && header.end_offset() <= end;
                if is_inside { Ok(()) } else { Err(Fault::Misplaced) }
            };
            let batch = window.as_mut().map(|window| window.intact_batch_at(start, fits));
            let Some(Ok(Ok((header, _)))) = batch else {
                offset = end;
                return Some(start..end);
            };
            offset = header.end_offset();
            Some(start..start + stored_bytes(&header))
        })
    }
}

/// The length of a batch in a fork. A batch that marks lost records is followed by the bytes that
/// it covers, and a compacted batch is not.
fn stored_bytes(header: &BatchHeader) -> u64 {
    if header.is_compacted() {
        return header.length.into();
    }
    header.end_offset().saturating_sub(header.offset)
}

/// Writes `parts` to a fork file, makes it durable, and returns its name. Fills in the content
/// length and the content checksum in the header. Calls `progress` after each chunk.
///
/// # Errors
/// If the disk fails. At most a temporary file is left behind. After a failed sync of the
/// directory, marked by [`DirectoryInDoubt`], the fork may or may not exist.
pub(crate) fn write(
    disk: &dyn Disk,
    mut header: ForkHeader,
    parts: &[Part],
    progress: &dyn Fn(),
) -> io::Result<String> {
    let name = file_name(header.lsn, header.epoch);
    header.content_bytes = parts.iter().map(|part| part.bytes).sum();
    let bytes = to_u64(HEADER_BYTES) + header.content_bytes;
    let file = create_or_use_reserve(disk, &name, bytes)?;
    write_content(&**file, &mut header, parts, progress)?;
    file.rename()?;
    disk.sync_directory().map_err(|error| io::Error::other(DirectoryInDoubt(error)))?;
    Ok(name)
}

/// Creates the file. If the disk is full, resizes the reserve file to `bytes`, and uses that
/// instead.
fn create_or_use_reserve<'a>(
    disk: &'a dyn Disk,
    name: &str,
    bytes: u64,
) -> io::Result<NewFile<'a>> {
    let full = match NewFile::create(disk, name, bytes) {
        Err(full) if is_full(&full) => full,
        other => return other,
    };
    let Ok(reserve) = disk.open(RESERVE_FILE_NAME, Access::Write) else { return Err(full) };
    let reserve_bytes = reserve.len()?;
    // Shrinking frees the rest for the next reserve. If it fails, the fork's file is merely too
    // long. Only a failure to grow is an error.
    if reserve.resize(bytes).is_err() && reserve_bytes < bytes {
        // Give back the space that the failed attempt has allocated.
        let _ = reserve.resize(reserve_bytes);
        return Err(full);
    }
    NewFile::reuse(disk, RESERVE_FILE_NAME, reserve, name)
}

/// Copies the parts to the file, writes the header with their checksum, and syncs the file.
fn write_content(
    file: &dyn DiskFile,
    header: &mut ForkHeader,
    parts: &[Part],
    progress: &dyn Fn(),
) -> io::Result<()> {
    let mut checksum = crc32fast::Hasher::new();
    let mut chunk = Aligned::zeroed(CHUNK_BYTES);
    let mut target_offset = to_u64(HEADER_BYTES);
    for part in parts {
        // Save whatever is readable: `LenientFile` returns zeros for unreadable blocks.
        let block_bytes = to_usize(u64::from(header.block_bytes));
        let source = LenientFile::new(Arc::clone(&part.file), block_bytes);
        for (source_offset, length) in part.ranges().flat_map(|range| chunks(range, CHUNK_BYTES)) {
            if length != chunk.len() {
                chunk = Aligned::zeroed(length);
            }
            if source.read_direct_at(&mut chunk, source_offset)? < length {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            checksum.update(&chunk);
            file.write_at(&chunk, target_offset)?;
            progress();
            target_offset += to_u64(length);
        }
    }

    if target_offset != to_u64(HEADER_BYTES) + header.content_bytes {
        return Err(io::Error::other("a compacted segment read differently the second time"));
    }
    header.content_checksum = checksum.finalize();
    let mut block = Aligned::zeroed(HEADER_BYTES);
    header.encode(&mut block);
    file.write_at(&block, 0)?;
    file.sync()
}

/// Opens the fork of this LSN and epoch, and verifies its header.
fn open(disk: &dyn Disk, lsn: Lsn, epoch: Epoch) -> io::Result<(ForkHeader, Arc<dyn DiskFile>)> {
    let file = disk.open(&file_name(lsn, epoch), Access::Read)?;
    let header = ForkHeader::decode(&read_blocks(&*file, 0, HEADER_BYTES)?)?;
    if header.lsn != lsn || header.epoch != epoch {
        return Err(Fault::Misplaced.into());
    }
    Ok((header, file))
}

/// Reads the first batch of a fork, for a truncation that split this batch. Its records below
/// `restore.end_lsn` belong in the log, so the caller appends them again.
///
/// # Errors
/// If the fork is missing or damaged. These records are then lost, unless the fork is restored.
pub(crate) fn first_batch(
    disk: &dyn Disk,
    log_id: u128,
    restore: Restore,
) -> Result<(BatchHeader, BatchBytes), IoFailure> {
    let Restore { end_lsn, epoch } = restore;
    let first = ForkReader::open_on(disk, end_lsn, epoch).and_then(|mut fork| fork.next_batch());
    let contains_cut =
        |header: &BatchHeader| (header.base_lsn..header.end_lsn()).contains(&end_lsn);
    let reason = match first {
        Ok(Some((header, batch))) if header.log_id == log_id && contains_cut(&header) => {
            return Ok((header, batch));
        }
        Err(ForkError::Io(failure)) => return Err(failure),
        Err(damaged) => damaged.to_string(),
        Ok(_) => "the fork file does not start with the expected batch".to_owned(),
    };
    let error = io::Error::new(io::ErrorKind::InvalidData, reason);
    Err(IoFailure::new("restore from", &file_name(end_lsn, epoch), error))
}

/// Verifies the header of a fork and the checksum of its content. Calls `progress` before each
/// chunk.
pub(crate) fn check(
    disk: &dyn Disk,
    log_id: u128,
    lsn: Lsn,
    epoch: Epoch,
    progress: &dyn Fn(),
) -> io::Result<()> {
    let (header, file) = open(disk, lsn, epoch)?;
    if header.log_id != log_id {
        return Err(Fault::ForeignLog.into());
    }
    let mut checksum = crc32fast::Hasher::new();
    let mut chunk = Aligned::zeroed(CHUNK_BYTES);
    for (offset, length) in chunks(0..header.content_bytes, CHUNK_BYTES) {
        progress();
        let filled = file.read_direct_at(&mut chunk, to_u64(HEADER_BYTES) + offset)?;
        checksum.update(chunk[..filled].get(..length).ok_or(Fault::Short)?);
    }
    if checksum.finalize() == header.content_checksum { Ok(()) } else { Err(Fault::Body.into()) }
}
