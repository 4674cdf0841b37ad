//! The files with the positions of consumers.
//!
//! Owns `*.consumer`. Readers in any process write them, and the writer of the log reads them
//! before it trims. What a position means is in `consumer`. Layout: FORMAT.md, "Consumers".
//!
//! Crash: the block that was being written may be torn; the other one has the position before it.
//! A file whose first write did not finish is no consumer yet: it is not listed, holds no trim
//! back, and the next open completes it.

use std::io;
use std::sync::Arc;

use crate::directory::file_names::{Name, classify, consumer_name};
use crate::directory::files::{DirectoryInDoubt, are_blank, read_blocks, remove_if_there};
use crate::directory::superblock::read_both;
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::format::Truncations;
use crate::format::consumer::{BLOCK_BYTES, is_torn_first_write};
use crate::{ConsumerPosition, Fault, Lsn};

const FILE_BYTES: u64 = 2 * BLOCK_BYTES as u64;

/// The open file of one consumer.
#[derive(Debug)]
pub(crate) struct PositionFile {
    file: Arc<dyn DiskFile>,
    pub(crate) position: ConsumerPosition,
}

/// The result of opening the file of a consumer.
#[derive(Debug)]
pub(crate) enum Opened {
    File(PositionFile),
    /// Another reader has it open.
    InUse,
    Damaged(Fault),
}

/// The content of the file of a consumer.
#[derive(Debug)]
pub(crate) enum Stored {
    Position(ConsumerPosition),
    /// The file is being created, or a crash has interrupted that.
    Unfinished,
    Damaged(Fault),
}

/// The file of the consumer with this name: names may have characters that file systems do not
/// take.
pub(crate) fn file_name(name: &str) -> String {
    let digest = blake3::hash(name.as_bytes()).to_hex();
    consumer_name(u128::from_str_radix(&digest[..32], 16).expect("32 hexadecimal digits"))
}

impl PositionFile {
    /// Opens the file, and creates it with the position `first` if there is none of this log.
    pub(crate) fn open(disk: &dyn Disk, mut first: ConsumerPosition) -> io::Result<Opened> {
        let name = file_name(&first.name);
        let file = match disk.create(&name, FILE_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                disk.open(&name, Access::Write)?
            }
            created => created?,
        };
        // Another process may have removed it before it was locked.
        if !file.try_lock()? || !disk.has_file(&name, &*file) {
            return Ok(Opened::InUse);
        }
        match read(&*file)? {
            Stored::Position(position) if position.log_id == first.log_id => {
                return Ok(Opened::File(PositionFile { file, position }));
            }
            // A new log has replaced the old one in this directory.
            Stored::Position(old) => first.sequence = old.sequence,
            Stored::Unfinished => {
                // Sectors of an earlier attempt, mixed with those of this one, would look like
                // damage. The zeros also make the length durable.
                file.write_durable_at(&Aligned::zeroed(2 * BLOCK_BYTES), 0)?;
                // Before the first position, so that a file with a position has a durable name.
                sync_directory(disk)?;
            }
            Stored::Damaged(fault) => return Ok(Opened::Damaged(fault)),
        }
        let mut created = PositionFile { file, position: first.clone() };
        created.write(first)?;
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

/// Marks a failure, because it concerns the names of the log's segments too.
fn sync_directory(disk: &dyn Disk) -> io::Result<()> {
    disk.sync_directory().map_err(|error| io::Error::other(DirectoryInDoubt(error)))
}

/// The newest valid block, or why there is none.
fn read(file: &dyn DiskFile) -> io::Result<Stored> {
    // Nothing was written to a blank block.
    let decode = |block: &[u8]| match block.len() == BLOCK_BYTES && are_blank(block) {
        true => Ok(None),
        false => ConsumerPosition::decode(block).map(Some),
    };
    let blocks = read_both(file, BLOCK_BYTES, decode)?;
    let is_readable = !blocks.contains(&Err(Fault::Unreadable));
    let fault = blocks.iter().filter_map(|block| block.as_ref().err()).next_back().copied();
    let valid = blocks.into_iter().flatten().flatten();
    if let Some(newest) = valid.max_by_key(|position| position.sequence) {
        return Ok(Stored::Position(newest));
    }
    match fault {
        Some(fault) if !is_readable || !is_unfinished(file)? => Ok(Stored::Damaged(fault)),
        _ => Ok(Stored::Unfinished),
    }
}

/// Whether a file without a valid block is what a crash leaves of its creation. The first position
/// goes to the second block, and the first commit to the first one.
fn is_unfinished(file: &dyn DiskFile) -> io::Result<bool> {
    let bytes = read_blocks(file, 0, 2 * BLOCK_BYTES)?;
    let (first_block, second_block) = bytes.split_at(bytes.len().min(BLOCK_BYTES));
    Ok(are_blank(first_block) && is_torn_first_write(second_block))
}

/// The content of a file of the directory.
pub(crate) fn read_file(disk: &dyn Disk, name: &str) -> io::Result<Stored> {
    read(&*disk.open(name, Access::Read)?)
}

/// Every position in the directory, with the name of its file.
pub(crate) fn read_all(
    disk: &dyn Disk,
) -> io::Result<Vec<(String, Result<ConsumerPosition, Fault>)>> {
    let mut found = Vec::new();
    for name in disk.names()? {
        if !matches!(classify(&name), Name::Consumer(_)) {
            continue;
        }
        match read_file(disk, &name) {
            // It was removed meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
            Ok(Stored::Position(position)) => found.push((name, Ok(position))),
            Ok(Stored::Unfinished) => {}
            Ok(Stored::Damaged(fault)) => found.push((name, Err(fault))),
        }
    }
    Ok(found)
}

/// Where a consumer continues. After a truncation that it does not know, at the cut: the records
/// after that are other ones now. After several, at the oldest record.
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
    let all = read_all(disk)?.into_iter();
    let needed = all.filter_map(|(_, position)| match position {
        Ok(position) => (position.log_id == log_id).then(|| resume_lsn(&position, truncations)),
        Err(_) => Some(Lsn::FIRST),
    });
    Ok(needed.min().unwrap_or(Lsn::MAX))
}

/// Moves the consumers that no reader uses back to the cut of the newest truncation.
pub(crate) fn note_truncation(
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
        if let Stored::Position(position) = read(&*file)? {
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
    remove_if_there(disk, &name)?;
    sync_directory(disk)?;
    Ok(true)
}
