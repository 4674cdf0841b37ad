//! Removes everything after the end of the log, so that no later recovery takes it for valid.
//!
//! Owns steps 2 and 3 of a truncation (RECOVERY.md, "Truncate"): record the cut, remove files, zero
//! blocks, sync. `log::open` records that the cut is finished with its next change of the
//! superblock. Does not decide that a tail is torn, and does not copy discarded records (`fork`).
//!
//! [`renew`] rewrites an unsealed segment to a fresh file with the same batches: if readers hold
//! the old file, if that is kept, or if the disk refuses a block. Without `O_DIRECT`, an open
//! rewrites all unsealed segments (RECOVERY.md, the last assumption). After a failed write-back the
//! page cache may hold bytes that look clean and are not on disk, and a sync does not report that.
//! Only bytes that are written again and synced are known to be durable.
//!
//! Crash: before the cut is recorded, recovery finds the same torn tail. Afterwards everything
//! after the cut is void, and recovery finishes it. A rewritten segment has the old or the new
//! file.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::examine::read_trailer;
use super::{Examined, Verdict};
use crate::directory::file_names::{Name, classify};
use crate::directory::files::{
    NewFile, are_blank, keep_original, read_blocks, remove_if_there, rename_aside,
};
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::WatermarkStore;
use crate::disk::{Access, Aligned, Disk, DiskFile, Entry};
use crate::error::if_readable;
use crate::format::checkpoint::Kind;
use crate::format::{Cut, CutKind, Superblock, Watermark, file_name, pieces, to_u64, to_usize};
use crate::segment::Segment;
use crate::segment::batches::Window;
use crate::segment::packed::PackedFile;
use crate::segment::parity::open_segment;
use crate::segment::rewriter::Rewriter;
use crate::{IoFailure, Lsn};

/// Zeros are written and compared in pieces of this size.
const ZERO_BYTES: usize = 1 << 20;

/// Removes everything after the end of the log. After an unfinished cut it removes or zeroes all of
/// it. Otherwise it zeroes only blocks that start like a batch or header of this log. If the last
/// segment has unreadable blocks there, it rewrites that segment.
pub(crate) fn finish_cut(
    disk: &dyn Disk,
    superblock: &mut SuperblockStore,
    verdict: &Verdict,
    found: &mut Examined,
    entries: &[Entry],
) -> Result<(), IoFailure> {
    let was_pending = superblock.current().cut.is_pending();
    if let Verdict::TornTail { segment, offset, lsn, .. } = *verdict {
        // No batch so far has a greater epoch.
        let epoch = superblock.current().promised_epoch;
        // A torn tail before an unfinished cut keeps the kind of that cut.
        let kind = superblock.current().cut.kind;
        let cut = Cut { lsn, segment, offset, epoch, kind };
        superblock.change(|s| s.cut = cut)?;
    }
    if was_pending {
        if superblock.current().cut.kind == CutKind::Damage {
            rename_after_cut(disk, superblock.current(), found, entries)?;
        }
        remove_after_cut(disk, superblock.current(), found, entries)?;
        return zero_after_cut(disk, found);
    }
    let last = found.segments.last().map(|segment| segment.number());
    if last.is_some_and(|last| found.is_unreadable(last)) {
        // An unreadable block may not accept writes either.
        renew_last(disk, found, false)?;
        found.remains.retain(|(segment, _)| Some(*segment) != last);
    }
    zero_remains(disk, found)
}

/// Renames the files that are about to be removed, because a damaged file may be the only copy.
fn rename_after_cut(
    disk: &dyn Disk,
    superblock: &Superblock,
    found: &Examined,
    entries: &[Entry],
) -> Result<(), IoFailure> {
    let last = found.end.segment;
    for entry in entries {
        let name = &entry.name;
        let put = match classify(name) {
            // The files that are kept, and the fresh segment, need this disk space.
            Name::Spare(_) | Name::Reserve => remove_if_there(disk, name),
            Name::Segment(number) if number > last && is_blank(disk, name) => {
                remove_if_there(disk, name)
            }
            Name::Segment(number) if number > last => rename_aside(disk, name).map(drop),
            // Except the one that came with an installed snapshot: it covers records that this log
            // does not have yet.
            Name::Checkpoint(Kind::State, lsn)
                if lsn > superblock.cut.lsn && lsn != superblock.beginning.state_lsn =>
            {
                rename_aside(disk, name).map(drop)
            }
            _ => Ok(()),
        };
        put.map_err(|error| IoFailure::new("put aside", name, error))?;
    }
    Ok(())
}

/// Whether a file contains only zeros, like a prepared segment that was never started.
fn is_blank(disk: &dyn Disk, name: &str) -> bool {
    let Ok(file) = disk.open(name, Access::Read) else { return false };
    let mut offset = 0;
    loop {
        match read_blocks(&*file, offset, ZERO_BYTES) {
            Ok(read) if read.is_empty() => return true,
            Ok(read) if are_blank(&read) => offset += to_u64(read.len()),
            _ => return false,
        }
    }
}

/// Removes the files that contain only discarded data.
fn remove_after_cut(
    disk: &dyn Disk,
    superblock: &Superblock,
    found: &Examined,
    entries: &[Entry],
) -> Result<(), IoFailure> {
    let last = found.end.segment;
    let is_sealed = found.segments.last().is_some_and(|segment| segment.is_sealed());
    // Records below `restore.end_lsn` are appended again, so checkpoints that contain them stay
    // valid.
    let kept_lsn = superblock.cut.lsn.max(superblock.restore.end_lsn);
    let installs_snapshot = superblock.cut.installs_snapshot();
    for entry in entries {
        let is_void = match classify(&entry.name) {
            Name::Segment(number) => number > last,
            Name::Parity(number) => number > last || (number == last && !is_sealed),
            // A table that reaches the cut may list segments whose numbers are used again.
            Name::Checkpoint(Kind::Segments, lsn) => lsn >= superblock.cut.lsn || installs_snapshot,
            // It came with an installed snapshot.
            Name::Checkpoint(Kind::State, lsn) if lsn == superblock.beginning.state_lsn => false,
            Name::Checkpoint(Kind::State, lsn) => lsn > kept_lsn || installs_snapshot,
            _ => false,
        };
        if is_void {
            remove_if_there(disk, &entry.name)
                .map_err(|error| IoFailure::new("remove", &entry.name, error))?;
        }
    }
    disk.sync_directory().map_err(|error| IoFailure::new("sync", &disk.describe(), error))
}

/// Whether no reader has the file open. Releases the lock at once: new readers only read what is
/// before the cut, and must not wait.
fn is_unread(file: &dyn DiskFile) -> io::Result<bool> {
    let is_unread = file.try_lock_exclusive()?;
    if is_unread {
        file.unlock()?;
    }
    Ok(is_unread)
}

/// Zeroes the active segment from the end of the log on, including the footer. Rewrites the segment
/// to a fresh file instead if a reader has a sealed one open, if the old file is kept, or if a
/// block is unreadable and may stay so.
fn zero_after_cut(disk: &dyn Disk, found: &mut Examined) -> Result<(), IoFailure> {
    let Some(last) = found.segments.last() else { return Ok(()) };
    let Some(file) = last.writer() else { return Ok(()) };
    let is_kept = found.end.cut.kind == CutKind::Damage;
    let is_packed = PackedFile::of(&*file).is_some();
    if is_kept || is_packed || found.is_unreadable(last.number()) {
        return renew_last(disk, found, is_kept);
    }
    let end = last.header.segment_bytes;
    let block_bytes = last.header.block_bytes;
    let trailer = if_readable(read_trailer(&*file, end, block_bytes));
    // An unreadable trailer may have been a valid one.
    let was_sealed = trailer.map(|trailer| trailer.is_none_or(|trailer| trailer.is_some()));
    let is_read = was_sealed.and_then(|was_sealed| Ok(was_sealed && !is_unread(&*file)?));
    if is_read.map_err(|error| IoFailure::new("cut", &file_name(last.number()), error))? {
        return renew_last(disk, found, false);
    }
    let zeros = Aligned::zeroed(to_usize(end).min(ZERO_BYTES));
    let zero = || -> io::Result<()> {
        for (offset, length) in pieces(found.end.offset..end, ZERO_BYTES) {
            file.write_at(&zeros[..length], offset)?;
        }
        file.sync()
    };
    zero().map_err(|error| IoFailure::new("cut", &file_name(last.number()), error))
}

/// Writes the end of the log to both blocks of the watermark, after an unfinished cut. When the cut
/// is finished it no longer voids older blocks, so each of them must be right without it. The end
/// may be before the cut, if a power failure removed a torn tail.
pub(crate) fn lower_watermark(
    disk: &dyn Disk,
    superblock: &Superblock,
    end_lsn: Lsn,
    commit_lsn: Lsn,
) -> Result<(), IoFailure> {
    let failed = |error| IoFailure::new("lower", crate::directory::watermark::FILE_NAME, error);
    let mut store = WatermarkStore::open(disk).map_err(failed)?;
    for _ in 0..2 {
        let lowered = Watermark {
            sequence: 0,
            log_id: superblock.log_id,
            epoch: superblock.promised_epoch,
            durable_lsn: end_lsn,
            commit_lsn: commit_lsn.min(end_lsn),
            checksum: 0,
        };
        store.write(lowered, true).map_err(failed)?;
    }
    Ok(())
}

/// Zeroes the blocks in `found.remains`.
fn zero_remains(disk: &dyn Disk, found: &Examined) -> Result<(), IoFailure> {
    let mut files: BTreeMap<u64, Arc<dyn DiskFile>> = BTreeMap::new();
    let zeros = Aligned::zeroed(to_usize(u64::from(found.end.block_bytes)));
    for (segment, offset) in &found.remains {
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

/// Checks that blocks which were unreadable return the zeros written to them. Otherwise nothing may
/// be appended there. Blocks of unused segments are not checked.
pub(crate) fn read_back(disk: &dyn Disk, found: &Examined) -> Result<(), IoFailure> {
    let length = to_usize(u64::from(found.end.block_bytes));
    for (segment, offset) in &found.unreadable {
        if found.unused.contains(segment) {
            continue;
        }
        let name = file_name(*segment);
        let read = disk
            .open(&name, Access::Read)
            .and_then(|file| read_blocks(&*file, *offset, length))
            .map_err(|error| IoFailure::new("read", &name, error))?;
        if read.len() < length || !are_blank(&read) {
            let error =
                io::Error::other("a block does not return the zeros that were written to it");
            return Err(IoFailure::new("read", &name, error));
        }
    }
    Ok(())
}

/// Syncs all unsealed segments. The last writes of an earlier process may not be durable, and no
/// record after them may be acknowledged before they are.
pub(crate) fn sync_tail(found: &Examined) -> Result<(), IoFailure> {
    for segment in &found.segments {
        if let Some(file) = segment.writer() {
            let name = file_name(segment.number());
            file.sync().map_err(|error| IoFailure::new("sync", &name, error))?;
        }
    }
    Ok(())
}

/// Rewrites each unsealed segment that was read through the page cache, or perhaps from an old
/// copy.
pub(crate) fn renew_tail(disk: &dyn Disk, found: &mut Examined) -> Result<(), IoFailure> {
    renew_some(disk, found, false, |_, file| !file.reads_medium() || file.may_read_old_copies())
}

/// Rewrites the last segment up to the end of the log. With `is_kept`, the old file stays under
/// another name.
fn renew_last(disk: &dyn Disk, found: &mut Examined, is_kept: bool) -> Result<(), IoFailure> {
    let last = found.segments.last().map(Segment::number);
    renew_some(disk, found, is_kept, |segment, _| Some(segment.number()) == last)
}

/// Rewrites the unsealed segments that `is_due` chooses.
fn renew_some(
    disk: &dyn Disk,
    found: &mut Examined,
    is_kept: bool,
    is_due: impl Fn(&Segment, &dyn DiskFile) -> bool,
) -> Result<(), IoFailure> {
    let mut is_renewed = false;
    for segment in std::mem::take(&mut found.segments) {
        let Some(file) = segment.writer().filter(|file| is_due(&segment, &**file)) else {
            found.segments.push(segment);
            continue;
        };
        let name = file_name(segment.number());
        let fresh = renew(disk, &segment, file, &name, is_kept, &|| ());
        let fresh = fresh.map_err(|error| IoFailure::new("renew", &name, error))?;
        found.segments.push(segment.on_file(fresh));
        is_renewed = true;
    }
    if is_renewed {
        disk.sync_directory().map_err(|error| IoFailure::new("sync", &disk.describe(), error))?;
    }
    Ok(())
}

/// Replaces an unsealed segment by a fresh file with the same batches, followed by zeros. With
/// `is_kept`, the old file stays under another name. Calls `progress` after each piece. The caller
/// syncs the directory.
pub(crate) fn renew(
    disk: &dyn Disk,
    segment: &Segment,
    file: Arc<dyn DiskFile>,
    name: &str,
    is_kept: bool,
    progress: &dyn Fn(),
) -> io::Result<Arc<dyn DiskFile>> {
    let header = &segment.header;
    let fresh = NewFile::create(disk, name, header.segment_bytes)?;
    let mut rewriter = Rewriter::new(Arc::clone(&fresh), header, Cut::default());
    // Read the way recovery did: the page cache may hold other bytes.
    let direct = file.reads_medium();
    let answers = |_: u64| {
        progress();
        Ok(())
    };
    rewriter.copy(&mut Window::new(file, direct), segment.extent().end_offset, &answers)?;
    rewriter.finish(header, false, &|_| progress())?;
    if is_kept {
        keep_original(disk, name)?;
    }
    fresh.rename()
}
