//! *Renews* an unsealed segment: rewrites it to a fresh file with the same batches.
//!
//! A fresh file is needed if readers hold the old file, if the old file must be kept, or if the
//! disk cannot read or write one of its blocks. Without `O_DIRECT`, opening the log rewrites all
//! unsealed segments (DURABILITY.md, the last assumption): after a failed write-back, the page
//! cache may hold bytes that look clean and are not on disk, and a sync does not report that. Only
//! bytes that are written again and synced are known to be durable. If the disk has no space for a
//! fresh file, they are written again in place: a full log must open, so that it can be trimmed.
//!
//! Invariants
//!  RENEW-1. The fresh file replaces the old one only after all batches have been copied, synced
//!      and read back. Checked in `Rewriter::copy` and `Rewriter::finish`. A failure is an error
//!      rather than a panic, because it depends on what the disk returns.
//!
//! Crash: leaves either the old or the new file under the segment's name. A rewrite in place
//! changes no byte of a batch, so it does not matter which of its sectors are stored.

use std::io;
use std::sync::Arc;

use super::{Examined, verdict_of};
use crate::IoFailure;
use crate::directory::files::NewFile;
use crate::directory::originals::keep;
use crate::disk::{Access, Disk, DiskFile};
use crate::error::is_full;
use crate::format::{Cut, file_name};
use crate::segment::ReadPath;
use crate::segment::Segment;
use crate::segment::batches::Window;
use crate::segment::rewriter::Rewriter;
use crate::segment::rewriter::Sealing;

/// What happens to the old file when a segment is renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OldFile {
    Discard,
    /// The file is preserved under a backup name.
    Keep,
}

/// Rewrites each unsealed segment that was read through the page cache, or whose reads may have
/// returned an outdated copy from a mirrored disk.
pub(crate) fn renew_tail(disk: &dyn Disk, examined: &mut Examined) -> Result<(), IoFailure> {
    assert!(!verdict_of(examined).is_loss(), "RECOVERY-3: a damaged log is not rewritten");
    let is_selected =
        |_: &Segment, file: &dyn DiskFile| !file.reads_medium() || file.may_read_old_copies();
    renew_selected(disk, examined, is_selected, |segment, file, name| {
        // The file system mirrors such a file without checksums that show which copy is current.
        // Only a fresh file gets them, so a rewrite in place would not help.
        let needs_fresh_file = file.may_read_old_copies();
        match renew(disk, segment, file, name, OldFile::Discard, &|| ()) {
            Err(error) if is_full(&error) && !needs_fresh_file => {
                let file = disk.open(name, Access::Write)?;
                rewrite(segment, Arc::clone(&file), Arc::clone(&file), &|| ()).map(|()| file)
            }
            renewed => renewed,
        }
    })
}

/// Rewrites the last segment up to the end of the log.
pub(super) fn renew_last(
    disk: &dyn Disk,
    examined: &mut Examined,
    old_file: OldFile,
) -> Result<(), IoFailure> {
    let last = examined.segments.last().map(Segment::number);
    let is_last = |segment: &Segment, _: &dyn DiskFile| Some(segment.number()) == last;
    renew_selected(disk, examined, is_last, |segment, file, name| {
        renew(disk, segment, file, name, old_file, &|| ())
    })
}

/// Rewrites the unsealed segments that `is_selected` chooses. `renew_one` gets each with its file
/// and its name, and returns the file to use from now on.
fn renew_selected(
    disk: &dyn Disk,
    examined: &mut Examined,
    is_selected: impl Fn(&Segment, &dyn DiskFile) -> bool,
    renew_one: impl Fn(&Segment, Arc<dyn DiskFile>, &str) -> io::Result<Arc<dyn DiskFile>>,
) -> Result<(), IoFailure> {
    let mut has_renamed = false;
    for segment in std::mem::take(&mut examined.segments) {
        let Some(file) = segment.writer().filter(|file| is_selected(&segment, &**file)) else {
            examined.segments.push(segment);
            continue;
        };
        // Close the old file before the rename: not every system can replace an open file.
        segment.release();
        let name = file_name(segment.number());
        let fresh = renew_one(&segment, file, &name)
            .map_err(|error| IoFailure::new("renew", &name, error))?;
        examined.segments.push(segment.with_file(fresh));
        has_renamed = true;
    }
    if has_renamed {
        disk.sync_directory().map_err(|error| IoFailure::new("sync", &disk.describe(), error))?;
    }
    Ok(())
}

/// Replaces the file of an unsealed segment with a fresh copy of its batches, followed by zeros.
/// Calls `progress` after each chunk. The caller syncs the directory.
pub(crate) fn renew(
    disk: &dyn Disk,
    segment: &Segment,
    file: Arc<dyn DiskFile>,
    name: &str,
    old_file: OldFile,
    progress: &dyn Fn(),
) -> io::Result<Arc<dyn DiskFile>> {
    let fresh = NewFile::create(disk, name, segment.header.segment_bytes)?;
    rewrite(segment, file, Arc::clone(&fresh), progress)?;
    if old_file == OldFile::Keep {
        keep(disk, name)?;
    }
    fresh.rename()
}

/// Writes the header and the batches of an unsealed segment to `target`, followed by zeros. Syncs
/// them and reads them back. `target` may be the same file as `source`.
fn rewrite(
    segment: &Segment,
    source: Arc<dyn DiskFile>,
    target: Arc<dyn DiskFile>,
    progress: &dyn Fn(),
) -> io::Result<()> {
    let header = &segment.header;
    let mut rewriter = Rewriter::new(target, header, Cut::default());

    // Read the way recovery did: the page cache may differ from the disk.
    let read_path = if source.reads_medium() { ReadPath::Direct } else { ReadPath::PageCache };
    let mut source = Window::with_path(source, read_path);
    rewriter.copy(&mut source, segment.extent().end_offset, &|_| {
        progress();
        Ok(())
    })?;
    rewriter.finish(header, Sealing::Unsealed, &|_| progress())
}
