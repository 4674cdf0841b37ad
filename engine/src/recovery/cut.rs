//! Removes everything after the end of the log, so that no later recovery finds it valid.
//!
//! This module performs steps 2 and 3 of a truncation (DURABILITY.md, "Truncate"): record the cut,
//! remove files, zero blocks, sync. `log::open` records that the cut is finished with its next
//! change of the superblock. `recovery` decides whether a tail is torn, and `segment::fork` saves
//! the discarded records.
//!
//! A cut is the position at which the log is ended. It is pending while the superblock records it.
//! Older data after a pending cut is void: recovery ignores it, even if its checksums are valid.
//!
//! Invariants
//!  CUT-1. The superblock records a cut before a torn tail is zeroed, before a file is removed or
//!      renamed, and while the watermark is lowered. Asserted in `finish_cut` and
//!      `lower_watermark`.
//!  CUT-2. Zeros are written only at or after the end of the log. Asserted in `zero_after_cut` and
//!      `zero_leftovers`.
//!
//! Crash: before the cut is recorded, the next recovery finds the same torn tail. Afterwards
//! everything after the cut is void, and the next recovery finishes the cut.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::examine::read_trailer;
use super::renew::{OldFile, renew_last};
use super::{BlockAddress, Examined, verdict_of};
use crate::directory::file_names::{Name, classify};
use crate::directory::files::{is_all_zeros, read_blocks, remove_if_exists};
use crate::directory::originals::rename_aside;
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::WatermarkStore;
use crate::disk::{Access, Aligned, Disk, DiskFile, Entry};
use crate::error::if_readable;
use crate::format::checkpoint::Kind;
use crate::format::{Cut, CutKind, Superblock, Watermark, chunks, file_name, to_u64, to_usize};
use crate::segment::batches::Window;
use crate::segment::packed::PackedFile;
use crate::wal::scan::Chain;

use crate::Verdict;
use crate::directory::watermark;
use crate::format::SegmentHeader;
use crate::segment::open_segment;
use crate::{IoFailure, Lsn};

/// Zeros are written and compared in chunks of this size.
const CHUNK_BYTES: usize = 1 << 20;

/// How much of the last segment is zeroed after a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Zeroing {
    /// Only the discarded batches and the footer.
    Discarded,
    /// Everything after the cut. After an interrupted attempt, blocks that read as zeros may come
    /// from a write that failed, and so need not be on the medium.
    Everything,
}

/// Removes everything after the end of the log.
///
/// If a cut is unfinished, all batches after it are removed or zeroed. Otherwise only the blocks
/// that start like a batch or header of this log are zeroed. If the last segment has unreadable
/// blocks after the end, that segment is rewritten.
pub(crate) fn finish_cut(
    disk: &dyn Disk,
    superblock: &mut SuperblockStore,
    verdict: &Verdict,
    examined: &mut Examined,
    entries: &[Entry],
    zeroing: Zeroing,
) -> Result<(), IoFailure> {
    assert!(
        !verdict.is_loss() && !verdict_of(examined).is_loss(),
        "RECOVERY-3: a damaged log is not cut"
    );

    let was_pending = superblock.current().cut.is_pending();
    if let Verdict::TornTail { segment, offset, lsn, .. } = *verdict {
        // No batch has an epoch above the promised one, so the cut voids the whole tail.
        let epoch = superblock.current().promised_epoch;
        // If a cut is already pending, the new cut replaces it and must inherit its kind.
        let kind = superblock.current().cut.kind;
        let cut = Cut { lsn, segment, offset, epoch, kind };
        superblock.change(|s| s.cut = cut)?;
    }
    let has_cut = was_pending || matches!(verdict, Verdict::TornTail { .. });
    assert!(
        !has_cut || superblock.current().cut.is_pending(),
        "CUT-1: a cut is recorded before it is carried out"
    );

    if was_pending {
        if superblock.current().cut.kind == CutKind::Damage {
            set_aside_files_after_cut(disk, superblock.current(), examined, entries)?;
        }
        remove_files_after_cut(disk, superblock.current(), examined, entries)?;
        return zero_after_cut(disk, examined, zeroing);
    }

    let last = examined.segments.last().map(|segment| segment.number());
    if last.is_some_and(|last| examined.has_unreadable_blocks(last)) {
        // An unreadable block may not accept writes either.
        renew_last(disk, examined, OldFile::Discard)?;
        examined.leftovers.retain(|block| Some(block.segment) != last);
    }
    zero_leftovers(disk, examined)
}

/// Renames the files after the cut instead of deleting them, because even a damaged file may hold
/// the only copy of some records.
fn set_aside_files_after_cut(
    disk: &dyn Disk,
    superblock: &Superblock,
    examined: &Examined,
    entries: &[Entry],
) -> Result<(), IoFailure> {
    let last_segment = examined.end.segment;
    for entry in entries {
        let name = &entry.name;
        let result = match classify(name) {
            // The renamed files and the fresh segment need this disk space.
            Name::Spare(_) | Name::Reserve => remove_if_exists(disk, name),
            Name::Segment(number) if number > last_segment && is_zeroed_file(disk, name) => {
                remove_if_exists(disk, name)
            }
            Name::Segment(number) if number > last_segment => rename_aside(disk, name).map(drop),
            // The checkpoint of an installed snapshot keeps its name: it covers records that this
            // log does not have yet.
            Name::Checkpoint(Kind::State, lsn) | Name::Horizon(lsn)
                if lsn > superblock.cut.lsn && lsn != superblock.beginning.state_lsn =>
            {
                rename_aside(disk, name).map(drop)
            }
            _ => Ok(()),
        };
        result.map_err(|error| IoFailure::new("rename or remove", name, error))?;
    }
    Ok(())
}

/// Whether a file contains only zeros, like a preallocated segment that was never written to.
fn is_zeroed_file(disk: &dyn Disk, name: &str) -> bool {
    let Ok(file) = disk.open(name, Access::Read) else { return false };
    let mut offset = 0;
    loop {
        match read_blocks(&*file, offset, CHUNK_BYTES) {
            Ok(bytes) if bytes.is_empty() => return true,
            Ok(bytes) if is_all_zeros(&bytes) => offset += to_u64(bytes.len()),
            _ => return false,
        }
    }
}

/// Removes the files that contain only discarded data.
fn remove_files_after_cut(
    disk: &dyn Disk,
    superblock: &Superblock,
    examined: &Examined,
    entries: &[Entry],
) -> Result<(), IoFailure> {
    let last_segment = examined.end.segment;
    let last_is_sealed = examined.segments.last().is_some_and(|segment| segment.is_sealed());
    // Records below `restore.end_lsn` are appended again, so checkpoints that contain them stay
    // valid.
    let kept_lsn = superblock.cut.lsn.max(superblock.restore.end_lsn);
    let installs_snapshot = superblock.cut.installs_snapshot();
    for entry in entries {
        let is_void = match classify(&entry.name) {
            Name::Segment(number) => number > last_segment,
            Name::Parity(number) => {
                number > last_segment || (number == last_segment && !last_is_sealed)
            }
            // A checkpoint of the segment list at or after the cut may describe segments whose
            // numbers will be reused.
            Name::Checkpoint(Kind::Segments, lsn) => lsn >= superblock.cut.lsn || installs_snapshot,
            // This checkpoint came with an installed snapshot.
            Name::Checkpoint(Kind::State, lsn) | Name::Horizon(lsn)
                if lsn == superblock.beginning.state_lsn =>
            {
                false
            }
            Name::Checkpoint(Kind::State, lsn) | Name::Horizon(lsn) => {
                lsn > kept_lsn || installs_snapshot
            }
            _ => false,
        };
        if is_void {
            remove_if_exists(disk, &entry.name)
                .map_err(|error| IoFailure::new("remove", &entry.name, error))?;
        }
    }
    disk.sync_directory().map_err(|error| IoFailure::new("sync", &disk.describe(), error))
}

/// Whether a reader has the file open. Readers hold a shared lock, so this tries the exclusive
/// lock. The lock is released immediately: new readers only read data before the cut, and must not
/// be blocked.
fn has_readers(file: &dyn DiskFile) -> io::Result<bool> {
    if !file.try_lock_exclusive()? {
        return Ok(true);
    }
    file.unlock()?;
    Ok(false)
}

/// Whether the file may have been sealed before the cut, and a reader has it open. Such a reader
/// expects the batches that the footer describes.
fn is_sealed_and_being_read(file: &dyn DiskFile, header: &SegmentHeader) -> io::Result<bool> {
    let trailer = read_trailer(file, header.segment_bytes, header.block_bytes);
    let was_sealed = match if_readable(trailer)? {
        Some(trailer) => trailer.is_some(),
        // An unreadable trailer may have been a valid one.
        None => true,
    };
    Ok(was_sealed && has_readers(file)?)
}

/// Zeroes the active segment after the end of the log, and its footer. Rewrites the segment to a
/// fresh file instead if the old file must be preserved, is compressed, has an unreadable block, or
/// was sealed and is still open in a reader.
fn zero_after_cut(
    disk: &dyn Disk,
    examined: &mut Examined,
    zeroing: Zeroing,
) -> Result<(), IoFailure> {
    let Some(last) = examined.segments.last() else { return Ok(()) };
    let Some(file) = last.writer() else { return Ok(()) };
    let number = last.number();
    let failed = |error| IoFailure::new("cut", &file_name(number), error);

    if examined.end.cut.kind == CutKind::Damage {
        return renew_last(disk, examined, OldFile::Keep);
    }
    // Without space for a fresh file, zero the old one even if a reader has it open. That reader
    // may get an error, but a failed rewrite would stop the whole log.
    let has_space = disk.space().is_none_or(|space| space.free_bytes >= last.header.segment_bytes);
    if PackedFile::of(&*file).is_some()
        || examined.has_unreadable_blocks(number)
        || (has_space && is_sealed_and_being_read(&*file, &last.header).map_err(failed)?)
    {
        return renew_last(disk, examined, OldFile::Discard);
    }

    assert!(examined.end.offset == last.extent().end_offset, "CUT-2: zeros follow the last batch");
    let file_bytes = last.header.segment_bytes;
    let start = examined.end.offset;
    let data_end = last.header.data_end();
    let end = match zeroing {
        Zeroing::Discarded => discarded_end(&file, &last.header, start).map_err(failed)?,
        Zeroing::Everything => data_end,
    };
    let zeros = Aligned::zeroed(to_usize(file_bytes).min(CHUNK_BYTES));
    let footer = chunks(data_end..file_bytes, CHUNK_BYTES);
    for (offset, length) in chunks(start..end, CHUNK_BYTES).chain(footer) {
        file.write_at(&zeros[..length], offset).map_err(failed)?;
    }
    file.sync().map_err(failed)
}

/// Where the batches of a segment end that follow a cut at `start`; at least one block after it.
///
/// Every block is searched, because the discarded batches may have damage or gaps between them.
/// The rest of the file has zeros, or stale bytes that no recovery takes for a batch of this
/// segment. An unreadable block may hide anything, so the result is then the end of the space for
/// batches.
fn discarded_end(file: &Arc<dyn DiskFile>, header: &SegmentHeader, start: u64) -> io::Result<u64> {
    let chain = Chain::at_segment(header, Cut::default());
    let block_bytes = u64::from(header.block_bytes);
    let data_end = header.data_end();
    let mut window = Window::direct(Arc::clone(file));
    let mut end = start + block_bytes;
    for (offset, length) in chunks(start..data_end, to_usize(block_bytes)) {
        let block = if_readable(window.get(offset, length))?;
        let Some(block) = block.filter(|block| block.len() == length) else { return Ok(data_end) };
        if let Some(batch) = chain.recognize(block, offset) {
            end = end.max(batch.end_offset());
        }
    }
    Ok(end.min(data_end).next_multiple_of(block_bytes))
}

/// Lowers the watermark to the end of the log while a cut is pending. Both of its blocks are
/// overwritten, because a stale block would be trusted again once the cut is finished. `end_lsn`
/// may be below the cut, if a power failure removed a torn tail.
pub(crate) fn lower_watermark(
    disk: &dyn Disk,
    superblock: &Superblock,
    end_lsn: Lsn,
    commit_lsn: Lsn,
) -> Result<(), IoFailure> {
    assert!(superblock.cut.is_pending(), "CUT-1: the watermark is lowered only during a cut");
    let failed = |error| IoFailure::new("lower", watermark::FILE_NAME, error);
    let mut store = WatermarkStore::open(disk).map_err(failed)?;
    for _ in 0..watermark::BLOCK_COUNT {
        let lowered = Watermark {
            // The store assigns the sequence number.
            sequence: 0,
            log_id: superblock.log_id,
            epoch: superblock.promised_epoch,
            durable_lsn: end_lsn,
            commit_lsn: commit_lsn.min(end_lsn),
            checksum: 0,
        };
        store.write_durably(lowered).map_err(failed)?;
    }
    Ok(())
}

/// Zeroes the blocks in `examined.leftovers`, and syncs their files.
fn zero_leftovers(disk: &dyn Disk, examined: &Examined) -> Result<(), IoFailure> {
    let mut files: BTreeMap<u64, Arc<dyn DiskFile>> = BTreeMap::new();
    let zeros = Aligned::zeroed(to_usize(u64::from(examined.end.block_bytes)));
    for block in &examined.leftovers {
        assert!(*block >= examined.end_address(), "CUT-2: no block of the log is zeroed");
        let BlockAddress { segment, offset } = block;
        let name = file_name(*segment);
        let failed = |error: io::Error| IoFailure::new("cut", &name, error);
        let file = match files.get(segment) {
            Some(file) => Arc::clone(file),
            None => {
                let file = open_segment(disk, *segment, Access::Write).map_err(failed)?;
                files.insert(*segment, Arc::clone(&file));
                file
            }
        };
        file.write_at(&zeros, *offset).map_err(failed)?;
    }

    for (segment, file) in files {
        file.sync().map_err(|error| IoFailure::new("sync", &file_name(segment), error))?;
    }
    Ok(())
}

/// Checks that the previously unreadable blocks now read back as zeros. If they do not, it is
/// unsafe to append there. Blocks of unused segments are not checked.
pub(crate) fn read_back(disk: &dyn Disk, examined: &Examined) -> Result<(), IoFailure> {
    let length = to_usize(u64::from(examined.end.block_bytes));
    for BlockAddress { segment, offset } in &examined.unreadable {
        if examined.unused.contains(segment) {
            continue;
        }
        let name = file_name(*segment);
        let block = disk
            .open(&name, Access::Read)
            .and_then(|file| read_blocks(&*file, *offset, length))
            .map_err(|error| IoFailure::new("read", &name, error))?;
        if block.len() < length || !is_all_zeros(&block) {
            let error = io::Error::other(
                "a block that was overwritten with zeros does not read back as zeros: the disk may \
                 be failing",
            );
            return Err(IoFailure::new("read", &name, error));
        }
    }
    Ok(())
}

/// Syncs all unsealed segments. The last writes of an earlier process may not be durable, and must
/// be persisted before any later record is acknowledged.
pub(crate) fn sync_tail(examined: &Examined) -> Result<(), IoFailure> {
    for segment in &examined.segments {
        if let Some(file) = segment.writer() {
            let name = file_name(segment.number());
            file.sync().map_err(|error| IoFailure::new("sync", &name, error))?;
        }
    }
    Ok(())
}
