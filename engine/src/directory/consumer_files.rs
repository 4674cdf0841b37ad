//! Consumer position files.
//!
//! Each consumer has one `*.consumer` file with two blocks, which are written alternately. Readers
//! in any process write these files. The log's writer reads them before it trims old segments, so
//! that it keeps the records that are still needed. The `consumer` module defines what a position
//! means. Layout: FORMAT.md, "Consumers".
//!
//! Crash: the block that was being written may be torn; the other block holds the previous
//! position. A file whose first write did not finish is not a consumer yet: it is not listed, does
//! not delay a trim, and the next open completes it.

use std::io;
use std::sync::Arc;

use crate::directory::file_names::{Name, classify, consumer_name};
use crate::directory::files::{DirectoryInDoubt, is_all_zeros, read_blocks, remove_if_exists};
use crate::directory::lost_blocks::Patience;
use crate::directory::superblock::read_both_reliably;
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::format::Truncations;
use crate::format::consumer::{BLOCK_BYTES, is_torn_first_write};
use crate::{ConsumerPosition, Fault, IoFailure, Lsn};

const FILE_BYTES: u64 = 2 * BLOCK_BYTES as u64;

/// The open file of one consumer.
#[derive(Debug)]
pub(crate) struct PositionFile {
    file: Arc<dyn DiskFile>,
    pub(crate) position: ConsumerPosition,
}

/// The result of opening a consumer file.
#[derive(Debug)]
pub(crate) enum Opened {
    File(PositionFile),
    /// Another reader has the file open.
    InUse,
    Damaged(Fault),
}

/// The content of a consumer file.
#[derive(Debug)]
pub(crate) enum Stored {
    Position(ConsumerPosition),
    /// The file is being created, or a crash interrupted its creation.
    Unfinished,
    Damaged(Fault),
}

/// The file name of the consumer with this name. It is derived from a hash, because a name may have
/// characters that file systems do not accept.
pub(crate) fn file_name(name: &str) -> String {
    let digest = blake3::hash(name.as_bytes()).to_hex();
    consumer_name(u128::from_str_radix(&digest[..32], 16).expect("32 hexadecimal digits"))
}

impl PositionFile {
    /// Opens and locks the file. If it holds no position for this log, stores the position
    /// `initial`.
    pub(crate) fn open(disk: &dyn Disk, mut initial: ConsumerPosition) -> io::Result<Opened> {
        let name = file_name(&initial.name);
        let file = match disk.create(&name, FILE_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                disk.open(&name, Access::Write)?
            }
            created => created?,
        };
        // Another process may have removed the file between the open and the lock.
        if !file.try_lock()? || !disk.has_file(&name, &*file) {
            return Ok(Opened::InUse);
        }

        match read(disk, &name, &*file)? {
            Stored::Position(position) if position.log_id == initial.log_id => {
                return Ok(Opened::File(PositionFile { file, position }));
            }
            // The position belongs to an earlier log in this directory. Continue its sequence
            // numbers, so that the new position counts as the newer block.
            Stored::Position(old) => initial.sequence = old.sequence,
            Stored::Unfinished => {
                // Zero the file first: a mix of sectors from an earlier attempt and from this
                // attempt would look like corruption. The write also persists the file length.
                file.write_durable_at(&Aligned::zeroed(2 * BLOCK_BYTES), 0)?;
                // Sync first, so that a file with a position always has a durable directory entry.
                sync_directory(disk)?;
            }
            Stored::Damaged(fault) => return Ok(Opened::Damaged(fault)),
        }
        let mut created = PositionFile { file, position: initial.clone() };
        created.write(initial)?;
        Ok(Opened::File(created))
    }

    /// Stores a position. It is durable when this returns.
    pub(crate) fn write(&mut self, mut position: ConsumerPosition) -> io::Result<()> {
        position.sequence = self.position.sequence + 1;
        let mut block = Aligned::zeroed(BLOCK_BYTES);
        position.encode(&mut block);
        self.file.write_durable_at(&block, position.sequence % 2 * BLOCK_BYTES as u64)?;
        self.position = position;
        Ok(())
    }
}

/// Syncs the directory. A failure is marked with [`DirectoryInDoubt`], because it also puts the
/// directory entries of the log's segments in doubt.
fn sync_directory(disk: &dyn Disk) -> io::Result<()> {
    disk.sync_directory().map_err(|error| io::Error::other(DirectoryInDoubt(error)))
}

/// The newest valid block, or why there is none.
fn read(disk: &dyn Disk, name: &str, file: &dyn DiskFile) -> io::Result<Stored> {
    let blocks = read_both_reliably(disk, name, file, BLOCK_BYTES, Patience::Brief, decode_block)
        .map_err(IoFailure::into_source)?;
    let both_blocks_readable = !blocks.contains(&Err(Fault::Unreadable));

    let mut positions = Vec::new();
    let mut last_fault = None;
    for block in blocks {
        match block {
            Ok(Some(position)) => positions.push(position),
            // This block was never written.
            Ok(None) => {}
            Err(fault) => last_fault = Some(fault),
        }
    }
    if let Some(newest) = positions.into_iter().max_by_key(|position| position.sequence) {
        return Ok(Stored::Position(newest));
    }
    match last_fault {
        Some(fault) if !both_blocks_readable || !is_unfinished(file)? => Ok(Stored::Damaged(fault)),
        _ => Ok(Stored::Unfinished),
    }
}

/// Decodes a block; `None` if nothing was written to it.
fn decode_block(block: &[u8]) -> Result<Option<ConsumerPosition>, Fault> {
    if block.len() == BLOCK_BYTES && is_all_zeros(block) {
        return Ok(None);
    }
    ConsumerPosition::decode(block).map(Some)
}

/// Whether a file without a valid block was left by a crash during its creation, rather than
/// damaged later. The initial position goes to the second block, and the first commit goes to the
/// first block.
fn is_unfinished(file: &dyn DiskFile) -> io::Result<bool> {
    let bytes = read_blocks(file, 0, 2 * BLOCK_BYTES)?;
    let (first_block, second_block) = bytes.split_at(bytes.len().min(BLOCK_BYTES));
    Ok(is_all_zeros(first_block) && is_torn_first_write(second_block))
}

/// Reads the consumer file with this file name.
pub(crate) fn read_file(disk: &dyn Disk, name: &str) -> io::Result<Stored> {
    read(disk, name, &*disk.open(name, Access::Read)?)
}

/// Every position in the directory, with the name of its file.
pub(crate) fn read_all(
    disk: &dyn Disk,
) -> io::Result<Vec<(String, Result<ConsumerPosition, Fault>)>> {
    let mut positions = Vec::new();
    for name in disk.names()? {
        if !matches!(classify(&name), Name::Consumer(_)) {
            continue;
        }
        match read_file(disk, &name) {
            // The file was removed after the listing.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
            Ok(Stored::Position(position)) => positions.push((name, Ok(position))),
            Ok(Stored::Unfinished) => {}
            Ok(Stored::Damaged(fault)) => positions.push((name, Err(fault))),
        }
    }
    Ok(positions)
}

/// The LSN at which a consumer continues.
///
/// If the log was truncated once since the position was written, the consumer resumes no later than
/// the truncation point, because the records from there on were replaced. Only the latest
/// truncation point is stored, so after several truncations the consumer restarts at the oldest
/// record.
pub(crate) fn resume_lsn(position: &ConsumerPosition, truncations: &Truncations) -> Lsn {
    match truncations.count.saturating_sub(position.truncations) {
        0 => position.next_lsn,
        1 => position.next_lsn.min(truncations.last_lsn),
        _ => Lsn::FIRST,
    }
}

/// The first LSN that a consumer of this log still needs. A damaged position counts as one that
/// needs every record.
pub(crate) fn oldest_lsn(
    disk: &dyn Disk,
    log_id: u128,
    truncations: &Truncations,
) -> io::Result<Lsn> {
    Ok(slowest(disk, log_id, truncations)?.map_or(Lsn::MAX, |(_, lsn)| lsn))
}

/// The name of the consumer that needs the oldest record, and the LSN of that record. A consumer
/// with a damaged position has the name of its file.
pub(crate) fn slowest(
    disk: &dyn Disk,
    log_id: u128,
    truncations: &Truncations,
) -> io::Result<Option<(String, Lsn)>> {
    let needs = read_all(disk)?.into_iter().filter_map(|(file_name, position)| match position {
        Ok(position) if position.log_id != log_id => None,
        Ok(position) => Some((position.name.clone(), resume_lsn(&position, truncations))),
        Err(_) => Some((file_name, Lsn::FIRST)),
    });
    Ok(needs.min_by_key(|(_, lsn)| *lsn))
}

/// Rewinds the stored positions after a truncation; see [`resume_lsn`]. Skips consumers that a
/// reader currently has open.
pub(crate) fn rewind_after_truncation(
    disk: &dyn Disk,
    log_id: u128,
    truncations: &Truncations,
) -> io::Result<()> {
    for (name, position) in read_all(disk)? {
        if !position.is_ok_and(|position| position.log_id == log_id) {
            continue;
        }
        let file = disk.open(&name, Access::Write)?;
        if !file.try_lock()? {
            continue;
        }
        // Read again: a reader may have committed before it released the lock.
        if let Stored::Position(position) = read(disk, &name, &*file)? {
            let next_lsn = resume_lsn(&position, truncations);
            let mut file = PositionFile { file, position: position.clone() };
            file.write(ConsumerPosition { next_lsn, truncations: truncations.count, ..position })?;
        }
    }
    Ok(())
}

/// Removes the position of a consumer. Returns false if it is in use.
pub(crate) fn remove(disk: &dyn Disk, name: &str) -> io::Result<bool> {
    let name = file_name(name);
    let file = match disk.open(&name, Access::Write) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        file => file?,
    };
    if !file.try_lock()? {
        return Ok(false);
    }
    remove_if_exists(disk, &name)?;
    sync_directory(disk)?;
    Ok(true)
}
