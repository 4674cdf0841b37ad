//! Measures and resizes the reserve, the file that holds space for the jobs that free a full disk.
//! The caller holds the lock of the reserve (RESERVE-4).

use std::io;

use crate::directory::file_names::RESERVE_FILE_NAME;
use crate::directory::files::remove_if_exists;
use crate::disk::{Access, Disk};

/// The length of the file; 0 if it does not exist.
pub(super) fn length(disk: &dyn Disk) -> io::Result<u64> {
    match disk.open(RESERVE_FILE_NAME, Access::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        opened => opened?.len(),
    }
}

/// Whether blocks of the file are not allocated, so that it holds less space than its length. A
/// copy of the directory, as by `cp`, can keep the length of the file and drop its blocks.
pub(super) fn has_holes(disk: &dyn Disk) -> io::Result<bool> {
    Ok(!disk.open(RESERVE_FILE_NAME, Access::Write)?.is_preallocated())
}

/// Gives the file a length of `bytes`, and creates it if necessary. After a failure, it tries to
/// return to `present_bytes`.
pub(super) fn resize(disk: &dyn Disk, present_bytes: u64, bytes: u64) -> io::Result<()> {
    let file = match disk.open(RESERVE_FILE_NAME, Access::Write) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return create(disk, bytes),
        opened => opened?,
    };
    match file.resize(bytes) {
        Ok(()) => {
            if bytes < present_bytes {
                // Some file systems hand out freed blocks only after a sync.
                let _ = file.sync();
            }
            Ok(())
        }
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            // An open file keeps its space.
            drop(file);
            replace(disk, present_bytes, bytes)
        }
        Err(error) => {
            // The file must not keep a part of what did not fit.
            let _ = file.resize(present_bytes);
            Err(error)
        }
    }
}

/// Like [`resize`], on a disk that cannot resize files.
fn replace(disk: &dyn Disk, present_bytes: u64, bytes: u64) -> io::Result<()> {
    disk.remove(RESERVE_FILE_NAME)?;
    let result = create(disk, bytes);
    if result.is_err() {
        let _ = create(disk, present_bytes);
    }
    result
}

fn create(disk: &dyn Disk, bytes: u64) -> io::Result<()> {
    if let Err(error) = disk.create(RESERVE_FILE_NAME, bytes) {
        // A full disk may leave a partial file.
        let _ = remove_if_exists(disk, RESERVE_FILE_NAME);
        return Err(error);
    }
    Ok(())
}
