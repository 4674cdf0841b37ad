//! Checks and locks a directory before its log is opened, and creates a new log. One process at a
//! time writes to it.
//!
//! Crash: the kernel releases the lock of a process that dies. Its last writes may still be in
//! flight, so [`take_lock`] waits for them.

use std::any::Any;
use std::io;
use std::time::Duration;

use crate::directory::file_names::{Name, classify, leaves_directory_empty};
use crate::directory::superblock::{FILE_NAME, SuperblockStore};
use crate::disk::{Access, Disk, Entry, EntryKind};
use crate::format::{Superblock, file_name, parse_file_name};
use crate::sync::thread;
use crate::{Config, Fault, IoFailure, Lsn, OpenError};

/// Number of attempts. A reader that checks whether the log is locked holds the lock for a moment,
/// and a killed process until the kernel has ended it.
const LOCK_TRIES: u32 = 200;
const LOCK_PAUSE: Duration = Duration::from_millis(5);
/// Writes may be in flight to this many of the newest segments: one that is prepared, one that is
/// written, one that was just finished.
const WRITTEN_MAX: usize = 3;

/// Whether the directory holds a log. If it holds none, returns an error unless `create` is set and
/// there are no other files.
pub(super) fn check_directory(disk: &dyn Disk, create: bool) -> Result<bool, OpenError> {
    if disk.open(FILE_NAME, Access::Read).is_ok() {
        return Ok(true);
    }
    let mut foreign = None;
    let mut ours = false;
    for entry in list(disk)? {
        match classify(&entry.name) {
            Name::Superblock if matches!(entry.kind, EntryKind::File(_)) => return Ok(true),
            Name::Temporary if entry.kind != EntryKind::Other => {}
            Name::Foreign if leaves_directory_empty(&entry.name) => {}
            Name::Foreign => foreign = Some(entry.name),
            _ if entry.kind == EntryKind::Other => return Err(OpenError::NotAFile(entry.name)),
            _ => ours = true,
        }
    }
    let directory = disk.describe();
    match foreign {
        _ if ours => {
            let file = format!("{directory}/{FILE_NAME}");
            Err(OpenError::Superblock { file, fault: Fault::Missing })
        }
        Some(found) => Err(OpenError::NotALog { directory, found }),
        None if !create => Err(OpenError::NotFound(directory)),
        None => Ok(false),
    }
}

pub(super) fn list(disk: &dyn Disk) -> Result<Vec<Entry>, OpenError> {
    Ok(disk.list().map_err(|error| IoFailure::new("list", &disk.describe(), error))?)
}

pub(super) fn names(disk: &dyn Disk) -> Result<Vec<String>, OpenError> {
    Ok(disk.names().map_err(|error| IoFailure::new("list", &disk.describe(), error))?)
}

/// Checks that this is the expected log, and that it may be opened with this configuration.
pub(super) fn check_identity(
    disk: &dyn Disk,
    config: &Config,
    superblock: &Superblock,
) -> Result<(), OpenError> {
    let found = superblock.log_id;
    let directory = disk.describe();
    match config.log_id {
        Some(expected) if expected != found => {
            Err(OpenError::AnotherLog { directory, found, expected })
        }
        _ if superblock.promised_to.node != 0 && !config.is_replica => {
            Err(OpenError::Replica(directory))
        }
        _ => Ok(()),
    }
}

pub(super) fn create(disk: &dyn Disk, config: &Config) -> Result<SuperblockStore, OpenError> {
    // Another process may have created the directory without syncing its name.
    disk.sync_own_name().map_err(|error| IoFailure::new("sync", &disk.describe(), error))?;
    SuperblockStore::create(disk, first_superblock(disk, config)?)
}

/// The superblock of a new log.
pub(crate) fn first_superblock(disk: &dyn Disk, config: &Config) -> Result<Superblock, IoFailure> {
    let random = || disk.random_id().map_err(|e| IoFailure::new("make", "an identity", e));
    Ok(Superblock {
        sequence: 1,
        log_id: config.log_id.map_or_else(random, Ok)?,
        lineage_id: config.lineage_id.map_or_else(random, Ok)?,
        incarnation: random()?,
        block_bytes: config.block_bytes,
        inflight_bytes_max: config.inflight_bytes_max as u64,
        first_lsn: Lsn::FIRST,
        first_segment: 1,
        ..Superblock::default()
    })
}

/// Takes the lock, and waits for writes that an earlier process left in flight.
pub(crate) fn take_lock(disk: &dyn Disk) -> Result<Box<dyn Any + Send + Sync>, OpenError> {
    let mut tries = 1;
    loop {
        match disk.lock() {
            Ok(lock) => {
                wait_for_writes(disk)?;
                return Ok(lock);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if tries == LOCK_TRIES {
                    return Err(OpenError::Locked(disk.describe()));
                }
                tries += 1;
                thread::sleep(LOCK_PAUSE);
            }
            Err(error) => return Err(IoFailure::new("lock", &disk.describe(), error).into()),
        }
    }
}

/// Waits for writes of a killed process, which could otherwise land on new data.
fn wait_for_writes(disk: &dyn Disk) -> Result<(), OpenError> {
    let names = names(disk)?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| parse_file_name(name)).collect();
    numbers.sort_unstable();
    for number in numbers.iter().rev().take(WRITTEN_MAX) {
        disk.wait_for_writes(&file_name(*number));
    }
    Ok(())
}
