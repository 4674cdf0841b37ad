//! The target directory of a restore: the folder in which the logs are built, its free space, and
//! the move into place.

use std::io;
use std::path::Path;

use cairnlog_datadir::lineage::recovering;
use cairnlog_engine::disk::{disk_space, sync_directory};
use cairnlog_engine::offline::leaves_directory_empty;

use super::RestoreError;

/// The folder in which a log is built.
pub(super) const UNFINISHED: &str = "restoring";
/// [`UNFINISHED`] is renamed to this name once all logs in it are built.
pub(super) const FINISHED: &str = "restored";
/// [`UNFINISHED`] is renamed to this name before it is deleted, so that no rest of it is continued.
const DISCARDED: &str = "discarded";
const SUPERBLOCK: &str = "superblock";

/// Whether a restore into this directory is running, or was interrupted while it built the logs.
#[must_use]
pub fn has_unfinished_restore(directory: &Path) -> bool {
    directory.join(UNFINISHED).is_dir()
}

/// Fails if the directory contains anything other than an unfinished restore or recovery.
pub(super) fn check_empty(directory: &Path) -> Result<(), RestoreError> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        if name != UNFINISHED
            && name != DISCARDED
            && !recovering::is_own_name(&name.to_string_lossy())
            && !leaves_directory_empty(&name.to_string_lossy())
        {
            return Err(RestoreError::NotEmpty(directory.to_owned()));
        }
    }
    Ok(())
}

/// Moves the files of a finished log into its directory. The superblock moves last, after an fsync
/// of the directory, because its presence makes the directory a log.
pub(super) fn move_into_place(finished: &Path, directory: &Path) -> io::Result<()> {
    let mut names: Vec<_> = std::fs::read_dir(finished)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<io::Result<_>>()?;
    // `true` sorts last.
    names.sort_by_key(|name| name == SUPERBLOCK);
    for name in names {
        if name == SUPERBLOCK {
            sync_directory(directory)?;
        }
        std::fs::rename(finished.join(&name), directory.join(&name))?;
    }
    sync_directory(directory)
}

/// Removes the empty folder [`FINISHED`]. From then on a second try is refused, so this is the last
/// step that can fail.
pub(super) fn remove_finished(directory: &Path) -> io::Result<()> {
    std::fs::remove_dir(directory.join(FINISHED))?;
    // The logs are durable. At worst, a power cut brings the empty folder back.
    let _ = sync_directory(directory);
    Ok(())
}

/// Deletes the unfinished logs, so that the restore begins anew.
pub(super) fn discard_unfinished(directory: &Path) -> io::Result<()> {
    remove_discarded(directory)?;
    std::fs::rename(directory.join(UNFINISHED), directory.join(DISCARDED))?;
    sync_directory(directory)?;
    remove_discarded(directory)
}

/// Finishes a [`discard_unfinished`] that was interrupted.
pub(super) fn remove_discarded(directory: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(directory.join(DISCARDED)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// The free space, including that which the unfinished logs take. `None` if it is unknown.
pub(super) fn usable_bytes(directory: &Path) -> Option<u64> {
    let directory = std::path::absolute(directory).ok()?;
    let space = directory.ancestors().find_map(|path| disk_space(path).ok())?;
    let unfinished_bytes = file_bytes(&directory.join(UNFINISHED)).unwrap_or(0);
    // Some FUSE file systems report only zeros.
    (space.total_bytes > 0).then_some(space.free_bytes.saturating_add(unfinished_bytes))
}

/// The total length of the files in and below a folder.
fn file_bytes(folder: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() { file_bytes(&entry.path())? } else { metadata.len() };
    }
    Ok(bytes)
}
