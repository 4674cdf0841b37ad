//! Checks and locks a directory before its log is opened, and creates a new log. The lock ensures
//! that only one process writes to the directory.
//!
//! Crash: the kernel releases the lock of a process that dies. Its last writes may still be in
//! flight, so [`take_lock`] waits for them.

use std::any::Any;
use std::io;
use std::time::Duration;

use crate::directory::file_names::{Name, classify, leaves_directory_empty};
use crate::directory::superblock::{FILE_NAME, SuperblockStore};
use crate::disk::{Access, Disk, Entry, EntryKind};
use crate::format::compaction_mark::with_compaction_mark;
use crate::format::{Superblock, file_name, parse_file_name};
use crate::sync::thread;
use crate::{Config, Fault, IoFailure, Lsn, OpenError};

/// Number of attempts to take the lock. A reader that checks whether the log is locked holds the
/// lock for a moment, and a killed process holds it until the kernel has ended the process.
const LOCK_ATTEMPTS_MAX: u32 = 200;
const LOCK_PAUSE: Duration = Duration::from_millis(5);
/// Writes may be in flight to this many of the newest segments: the preallocated next segment, the
/// active segment, and its predecessor. In a new log, the queued batches may also span all six
/// short segments.
const WRITTEN_SEGMENTS_MAX: usize = 9;

/// Whether the directory holds a log. If it holds none, returns an error unless `config.create`
/// is set and there are no other files.
pub(super) fn check_directory(disk: &dyn Disk, config: &Config) -> Result<bool, OpenError> {
    if disk.open(FILE_NAME, Access::Read).is_ok() {
        return Ok(true);
    }

    let mut foreign_name = None;
    let mut has_log_files = false;
    for entry in list(disk)? {
        match classify(&entry.name) {
            Name::Superblock if matches!(entry.kind, EntryKind::File(_)) => return Ok(true),
            // Temporary files and harmless foreign names do not prevent creating a log.
            Name::Temporary | Name::ScrubPosition | Name::Surveyed
                if entry.kind != EntryKind::Other => {}
            Name::Foreign if leaves_directory_empty(&entry.name) => {}
            Name::Foreign => foreign_name = Some(entry.name),
            _ if entry.kind == EntryKind::Other => return Err(OpenError::NotAFile(entry.name)),
            _ => has_log_files = true,
        }
    }

    let directory = disk.describe();
    if has_log_files {
        let file = format!("{directory}/{FILE_NAME}");
        return Err(OpenError::Superblock { file, fault: Fault::Missing });
    }
    if let Some(found) = foreign_name {
        return Err(OpenError::NotALog { directory, found });
    }
    if !config.create {
        return Err(OpenError::NotFound(directory));
    }
    Ok(false)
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
    if let Some(expected) = config.log_id
        && expected != found
    {
        return Err(OpenError::AnotherLog { directory, found, expected });
    }

    // Only a replica ever promises to follow a leader (like a vote in Raft). Node 0 means that no
    // promise was made.
    let belongs_to_cluster = superblock.promised_to.node != 0;
    if belongs_to_cluster && !config.is_replica {
        return Err(OpenError::Replica(directory));
    }
    Ok(())
}

/// Creates a log in an empty directory.
pub(super) fn create(disk: &dyn Disk, config: &Config) -> Result<SuperblockStore, OpenError> {
    // Another process may have created the directory without syncing its parent directory.
    disk.sync_own_name().map_err(|error| IoFailure::new("sync", &disk.describe(), error))?;
    let mut superblock = first_superblock(disk, config)?;
    if config.lineage_id.is_none() {
        superblock.lineage_id = with_compaction_mark(superblock.lineage_id);
    }
    SuperblockStore::create(disk, superblock)
}

/// The superblock of a new log.
pub(crate) fn first_superblock(disk: &dyn Disk, config: &Config) -> Result<Superblock, IoFailure> {
    let log_id = match config.log_id {
        Some(log_id) => log_id,
        None => random_id(disk)?,
    };
    let lineage_id = match config.lineage_id {
        Some(lineage_id) => lineage_id,
        None => random_id(disk)?,
    };

    Ok(Superblock {
        sequence: 1,
        log_id,
        lineage_id,
        incarnation: random_id(disk)?,
        block_bytes: config.block_bytes,
        inflight_bytes_max: config.inflight_bytes_max as u64,
        first_lsn: Lsn::FIRST,
        first_segment: 1,
        ..Superblock::default()
    })
}

pub(super) fn random_id(disk: &dyn Disk) -> Result<u128, IoFailure> {
    disk.random_id().map_err(|error| IoFailure::new("generate", "a random ID", error))
}

/// Acquires the directory lock, and waits for writes that an earlier process left in flight.
pub(crate) fn take_lock(disk: &dyn Disk) -> Result<Box<dyn Any + Send + Sync>, OpenError> {
    let mut attempts = 1;
    loop {
        match disk.lock() {
            Ok(lock) => {
                wait_for_writes(disk)?;
                return Ok(lock);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if attempts == LOCK_ATTEMPTS_MAX {
                    return Err(OpenError::Locked(disk.describe()));
                }
                attempts += 1;
                thread::sleep(LOCK_PAUSE);
            }
            Err(error) => return Err(IoFailure::new("lock", &disk.describe(), error).into()),
        }
    }
}

/// Waits for the in-flight writes of a killed process, which could otherwise overwrite new data.
fn wait_for_writes(disk: &dyn Disk) -> Result<(), OpenError> {
    let names = names(disk)?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| parse_file_name(name)).collect();
    numbers.sort_unstable();
    for number in numbers.iter().rev().take(WRITTEN_SEGMENTS_MAX) {
        disk.wait_for_writes(&file_name(*number));
    }
    Ok(())
}
