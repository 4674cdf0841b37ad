//! Reads the state of a directory without changing it, even while a writer is active.

use std::path::Path;
use std::time::Duration;

use super::{Examination, Examined, decide, examine, read_header};
use crate::directory::file_names::{Name, classify};
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::WatermarkStore;
use crate::disk::{Access, BackendChoice, Disk, Entry, OsDisk};
use crate::error::not_found;
use crate::format::{Cut, Superblock, Truncations, file_name};
use crate::segment::batches::Window;
use crate::{Fault, IoFailure, OpenError, Verdict};

/// Attempts to read a consistent state while a writer changes the directory.
pub(crate) const ATTEMPTS_MAX: usize = 50;
/// Pause between two attempts.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_millis(10);

/// Opens the directory of a log, for reading or a repair.
pub(crate) fn open_existing(directory: &Path) -> Result<OsDisk, OpenError> {
    OsDisk::open(directory, false, BackendChoice::Blocking)
        .map_err(|error| not_found(directory, error))
}

#[derive(Debug)]
pub(crate) struct DirectoryState {
    pub(crate) superblock: Superblock,
    pub(crate) entries: Vec<Entry>,
    pub(crate) found: Examined,
    pub(crate) verdict: Verdict,
    pub(crate) writer_lives: bool,
}

fn truncations_of(superblock: &Superblock) -> (Truncations, Cut) {
    (superblock.truncations, superblock.cut)
}

/// Examines a directory. A writer may drop segments and write batches meanwhile, which looks like
/// damage. So damage is reported only if it persists.
pub(crate) fn observe(disk: &dyn Disk) -> Result<DirectoryState, OpenError> {
    let mut attempts = 1;
    loop {
        let before = superblock_of(disk)?;
        let state = observe_once(disk, before.clone());
        match state {
            Ok(mut state) if state.verdict.is_loss() && state.writer_lives => {
                if continues(disk, &state.found)? {
                    // The writer has continued the chain since, and the batches found after it were
                    // newer.
                    state.verdict = Verdict::Clean;
                    return Ok(state);
                }
                if attempts == ATTEMPTS_MAX {
                    return Ok(state);
                }
            }
            // A truncation meanwhile may have mixed two states.
            Ok(_)
                if attempts < ATTEMPTS_MAX
                    && truncations_of(&superblock_of(disk)?) != truncations_of(&before) => {}
            Err(_) if attempts < ATTEMPTS_MAX && superblock_of(disk)? != before => {}
            other => return other,
        }
        std::thread::sleep(REFRESH_INTERVAL);
        attempts += 1;
    }
}

pub(crate) fn superblock_of(disk: &dyn Disk) -> Result<Superblock, OpenError> {
    SuperblockStore::read(disk).map_err(|error| match error {
        OpenError::Io(failure) if failure.source.kind() == std::io::ErrorKind::NotFound => {
            let entries = disk.list().unwrap_or_default();
            if entries.iter().any(|entry| matches!(classify(&entry.name), Name::Segment(_))) {
                return OpenError::Superblock { file: failure.target, fault: Fault::Missing };
            }
            OpenError::NotFound(disk.describe())
        }
        other => other,
    })
}

/// Whether the chain of batches now continues where it was found to end.
fn continues(disk: &dyn Disk, found: &Examined) -> Result<bool, OpenError> {
    let Some(last) = found.segments.last() else { return Ok(false) };
    let next = || -> std::io::Result<bool> {
        let file = last.file(disk)?;
        if Window::new(file, true).next_batch(&found.end)?.is_ok() {
            return Ok(true);
        }
        let file = disk.open(&file_name(last.number() + 1), Access::Read)?;
        let header = read_header(&*file, found.end.block_bytes)?;
        Ok(header.is_ok_and(|header| found.end.continues_in(&header)))
    };
    let unreadable = matches!(&found.corruption, Some(c) if c.fault == Fault::Unreadable);
    match next() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        // The block is still unreadable, so the verdict stands.
        Err(_) if unreadable => Ok(false),
        other => Ok(other.map_err(|error| IoFailure::new("read", &disk.describe(), error))?),
    }
}

/// Examines a log without a writer. The caller has made sure of that.
pub(crate) fn observe_idle(disk: &dyn Disk) -> Result<DirectoryState, OpenError> {
    observe_once(disk, superblock_of(disk)?)
}

fn observe_once(disk: &dyn Disk, superblock: Superblock) -> Result<DirectoryState, OpenError> {
    let failed = |error| IoFailure::new("read", &disk.describe(), error);
    let writer_lives = disk.is_locked().map_err(failed)?;
    // Read before the segments, so that these contain all records that it proves durable.
    let watermark = WatermarkStore::read(disk).map_err(failed)?;
    let entries = disk.list().map_err(failed)?;
    let found = examine(disk, &superblock, watermark.as_ref(), &entries, Examination::READ)?;
    let verdict = verdict_of(&found);
    Ok(DirectoryState { superblock, entries, found, verdict, writer_lives })
}

pub(crate) fn verdict_of(found: &Examined) -> Verdict {
    match &found.corruption {
        Some(corruption) => Verdict::Damaged(corruption.clone()),
        None => decide(&found.facts),
    }
}
