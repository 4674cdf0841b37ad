//! Transfers: checkpoints that came from another replica with a snapshot.
//!
//! A received file is stored under a `.transfer` name, so that recovery ignores it. Once the
//! superblock records that the snapshot is installed, the file is renamed to a regular checkpoint.

use std::io;

use super::CheckpointReader;
use crate::directory::file_names::{Name, TEMPORARY_SUFFIX, classify, transfer_name};
use crate::directory::files::remove_if_exists;
use crate::disk::Disk;
use crate::format::checkpoint::{Kind, file_name};
use crate::{IoFailure, Lsn};

/// Removes all transfers, finished or not.
pub(crate) fn remove_transfers(disk: &dyn Disk) -> io::Result<()> {
    for entry in disk.list()? {
        let name = entry.name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(&entry.name);
        if matches!(classify(name), Name::Transfer(_)) {
            remove_if_exists(disk, &entry.name)?;
        }
    }
    Ok(())
}

/// Whether a transfer file exists for this LSN, valid or not.
pub(crate) fn transfer_exists(disk: &dyn Disk, lsn: Lsn) -> io::Result<bool> {
    Ok(disk.list()?.iter().any(|entry| entry.name == transfer_name(lsn)))
}

/// Opens a finished transfer.
pub(crate) fn open_transfer(
    disk: &dyn Disk,
    lsn: Lsn,
    log_id: u128,
) -> io::Result<CheckpointReader> {
    CheckpointReader::open_file(disk, &transfer_name(lsn), Kind::State, lsn, log_id)
}

/// Turns the transfer at `lsn` into a checkpoint by renaming it. The superblock must already refer
/// to the transfer. Calling this again after a crash is safe. [`Lsn::NONE`] means that the snapshot
/// came without a checkpoint.
pub(crate) fn install(disk: &dyn Disk, lsn: Lsn) -> Result<(), IoFailure> {
    if lsn == Lsn::NONE {
        return Ok(());
    }
    let name = transfer_name(lsn);
    let install = || -> io::Result<()> {
        if transfer_exists(disk, lsn)? {
            disk.rename(&name, &file_name(Kind::State, lsn))?;
        }
        // Sync even if nothing was renamed: an earlier process may have crashed between its rename
        // and its sync.
        disk.sync_directory()
    };
    install().map_err(|error| IoFailure::new("install", &name, error))
}
