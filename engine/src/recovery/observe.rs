//! Reads the state of a directory without changing it, even while a writer is active.
//!
//! The invariants of `recovery::examine` hold for the result.
//!
//! Readers in other processes and the offline tools use this instead of a full recovery.
//!
//! Bounds: [`ATTEMPTS_MAX`] examinations, [`REFRESH_INTERVAL`] apart.

use std::path::Path;
use std::time::Duration;

use super::verdict_of;
use super::{Examination, Examined, examine, read_header};
use crate::directory::file_names::{Name, classify};
use crate::directory::lost_blocks::{Patience, read_reliably};
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::WatermarkStore;
use crate::disk::{Access, BackendChoice, Disk, Entry, OsDisk};
use crate::error::not_found;
use crate::format::{Superblock, file_name};
use crate::segment::Segment;
use crate::segment::batches::Window;
use crate::wal::scan::Chain;
use crate::{Fault, IoFailure, OpenError, Verdict};

/// Maximum attempts to read a consistent state while a writer changes the directory.
pub(crate) const ATTEMPTS_MAX: usize = 50;
/// Pause between two attempts.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_millis(10);

/// Opens the directory of a log, for reading or a repair.
pub(crate) fn open_existing(directory: &Path) -> Result<OsDisk, OpenError> {
    OsDisk::open(directory, false, BackendChoice::Blocking)
        .map_err(|error| not_found(directory, error))
}

/// The state of a log's directory, as one examination found it.
#[derive(Debug)]
pub(crate) struct DirectoryState {
    pub(crate) superblock: Superblock,
    pub(crate) entries: Vec<Entry>,
    pub(crate) found: Examined,
    pub(crate) verdict: Verdict,
    /// Whether a process had the log open for writing.
    pub(crate) writer_lives: bool,
}

/// Examines a directory. If that finds a loss, examines it again with checked reads: a failed read
/// counts as damage only if the disk has lost the block, and is an error otherwise.
pub(crate) fn observe(disk: &dyn Disk) -> Result<DirectoryState, OpenError> {
    let state = observe_beside_writer(disk)?;
    if !state.verdict.is_loss() {
        return Ok(state);
    }
    Ok(read_reliably(disk, Patience::Brief, &|| (), observe_beside_writer)?.value)
}

/// Examines a directory that may have a writer. A writer may drop segments and write batches during
/// an examination, which looks like damage. So the examination is retried, and damage is reported
/// only if it persists.
fn observe_beside_writer(disk: &dyn Disk) -> Result<DirectoryState, OpenError> {
    let mut attempts = 1;
    loop {
        let may_retry = attempts < ATTEMPTS_MAX;
        let superblock = read_superblock(disk)?;
        match observe_once(disk, superblock.clone()) {
            Ok(mut state) if state.verdict.is_loss() && state.writer_lives => {
                if log_has_grown(disk, &state.found)? {
                    // The batches that were found after the end were written during the
                    // examination.
                    state.verdict = Verdict::Clean;
                    return Ok(state);
                }
                if !may_retry {
                    return Ok(state);
                }
            }
            Ok(state) => {
                // A truncation during the examination may have mixed two states of the log.
                if !may_retry || !was_truncated_since(disk, &superblock)? {
                    return Ok(state);
                }
            }
            Err(error) => {
                // Retry only if the superblock has changed, because then a writer may have caused
                // the error.
                if !may_retry || read_superblock(disk)? == superblock {
                    return Err(error);
                }
            }
        }
        std::thread::sleep(REFRESH_INTERVAL);
        attempts += 1;
    }
}

/// Whether a truncation has started or finished since `earlier` was read.
fn was_truncated_since(disk: &dyn Disk, earlier: &Superblock) -> Result<bool, OpenError> {
    let current = read_superblock(disk)?;
    Ok(current.truncations != earlier.truncations || current.cut != earlier.cut)
}

/// Reads the superblock. A missing file is damage if the directory has segments. Otherwise the
/// directory holds no log.
pub(crate) fn read_superblock(disk: &dyn Disk) -> Result<Superblock, OpenError> {
    SuperblockStore::read(disk).map_err(|error| match error {
        OpenError::Io(failure) if failure.source.kind() == std::io::ErrorKind::NotFound => {
            let entries = match disk.list() {
                Ok(entries) => entries,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
                Err(error) => return IoFailure::new("list", &disk.describe(), error).into(),
            };
            if entries.iter().any(|entry| matches!(classify(&entry.name), Name::Segment(_))) {
                return OpenError::Superblock { file: failure.target, fault: Fault::Missing };
            }
            OpenError::NotFound(disk.describe())
        }
        other => other,
    })
}

/// Whether a batch or a segment has been appended since the examination found the end of the log.
fn log_has_grown(disk: &dyn Disk, found: &Examined) -> Result<bool, OpenError> {
    let Some(last) = found.segments.last() else { return Ok(false) };
    let was_unreadable = matches!(&found.corruption, Some(c) if c.fault == Fault::Unreadable);
    match continues_after(disk, last, &found.end) {
        Ok(has_grown) => Ok(has_grown),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        // The block is still unreadable, so the verdict stands.
        Err(_) if was_unreadable => Ok(false),
        Err(error) => Err(IoFailure::new("read", &disk.describe(), error).into()),
    }
}

/// Whether the log now continues past `end`, with a batch in the segment `last` or with the header
/// of the next segment.
fn continues_after(disk: &dyn Disk, last: &Segment, end: &Chain) -> std::io::Result<bool> {
    if Window::direct(last.file(disk)?).next_batch(end)?.is_ok() {
        return Ok(true);
    }
    let next_file = disk.open(&file_name(last.number() + 1), Access::Read)?;
    let header = read_header(&*next_file, end.block_bytes)?;
    Ok(header.is_ok_and(|header| end.continues_in(&header)))
}

/// Examines a directory once. The caller has made sure that the log has no writer.
pub(crate) fn observe_idle(disk: &dyn Disk) -> Result<DirectoryState, OpenError> {
    observe_once(disk, read_superblock(disk)?)
}

fn observe_once(disk: &dyn Disk, superblock: Superblock) -> Result<DirectoryState, OpenError> {
    let failed = |error| IoFailure::new("read", &disk.describe(), error);
    let writer_lives = disk.is_locked().map_err(failed)?;
    // Read the watermark first, so that the segments contain every record that it covers.
    let watermark = WatermarkStore::read(disk).map_err(failed)?;
    let entries = disk.list().map_err(failed)?;
    let found = examine(disk, &superblock, watermark.as_ref(), &entries, Examination::READ)?;
    let verdict = verdict_of(&found);
    Ok(DirectoryState { superblock, entries, found, verdict, writer_lives })
}
