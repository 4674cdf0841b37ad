//! Writes and reads forks: copies of the records that a truncation discards.
//!
//! Owns the files (`format::fork`) and the reserve, a file that keeps disk space for a fork. Does
//! not decide what is discarded (`log::truncate`).
//!
//! Invariants
//!  F1. A fork gets its name after it was synced, and nothing is discarded before that.
//!                      test `a_power_cut_at_every_operation_of_a_truncation`
//!  F2. A fork never replaces another one, which may be the only copy of its records.
//!                      test `two_forks_of_one_position_are_both_kept` in
//!                      tests/replica/divergence.rs
//!  F3. Records are read in order and from whole batches. Damage is an error, never skipped.
//!                      test `a_fork_contains_the_discarded_records` in tests/fork
//!
//! Bounds: one piece of memory, or a window and one batch; a fork is at most
//! `Config::fork_bytes_max` long.
//! Crash: a temporary file, which the next open removes.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::directory::file_names::{Name, RESERVE_FILE_NAME, classify};
use crate::directory::files::{
    DirectoryInDoubt, LenientFile, NewFile, read_blocks, remove_if_there,
};
use crate::disk::{Access, Aligned, BackendChoice, Disk, DiskFile, OsDisk};
use crate::error::{fault_of, is_full};
use crate::format::fork::{ForkHeader, HEADER_BYTES, file_name};
use crate::format::{BatchHeader, Restore, pieces, to_u64, to_usize};
use crate::record::{BatchBytes, BatchRecords};
use crate::segment::batches::Window;
use crate::{Epoch, Fault, IoFailure, Lsn, Record};

const PIECE_BYTES: usize = 1 << 20;

/// The discarded part of one segment file.
pub(crate) struct Part {
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) offsets: Range<u64>,
}

/// Writes a fork of these parts, makes it durable, and returns its name. Fills in length and
/// checksum of the header. Calls `progress` after each piece.
///
/// # Errors
/// At most a temporary file is left. After a failed sync of the directory, marked by
/// [`DirectoryInDoubt`], the fork may exist or not.
pub(crate) fn write(
    disk: &dyn Disk,
    mut header: ForkHeader,
    parts: &[Part],
    progress: &dyn Fn(),
) -> io::Result<String> {
    let name = file_name(header.lsn, header.epoch);
    header.content_bytes = parts.iter().map(|part| part.offsets.end - part.offsets.start).sum();
    let bytes = to_u64(HEADER_BYTES) + header.content_bytes;
    let file = create(disk, &name, bytes)?;
    write_to(&**file, &mut header, parts, progress)?;
    file.rename()?;
    disk.sync_directory().map_err(|error| io::Error::other(DirectoryInDoubt(error)))?;
    Ok(name)
}

/// Creates the file. If the disk is full, uses the reserve instead, if that is long enough.
fn create<'a>(disk: &'a dyn Disk, name: &str, bytes: u64) -> io::Result<NewFile<'a>> {
    match NewFile::create(disk, name, bytes) {
        Err(full) if is_full(&full) => match disk.open(RESERVE_FILE_NAME, Access::Write) {
            Ok(reserve) if reserve.len()? >= bytes => {
                NewFile::reuse(disk, RESERVE_FILE_NAME, reserve, name)
            }
            _ => Err(full),
        },
        other => other,
    }
}

fn write_to(
    file: &dyn DiskFile,
    header: &mut ForkHeader,
    parts: &[Part],
    progress: &dyn Fn(),
) -> io::Result<()> {
    let mut checksum = crc32fast::Hasher::new();
    let mut piece = Aligned::zeroed(PIECE_BYTES);
    let mut to = to_u64(HEADER_BYTES);
    for part in parts {
        // Zeros replace unreadable blocks.
        let block_bytes = to_usize(u64::from(header.block_bytes));
        let source = LenientFile::new(Arc::clone(&part.file), block_bytes);
        for (from, length) in pieces(part.offsets.clone(), PIECE_BYTES) {
            if length != piece.len() {
                piece = Aligned::zeroed(length);
            }
            if source.read_direct_at(&mut piece, from)? < length {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            checksum.update(&piece);
            file.write_at(&piece, to)?;
            progress();
            to += to_u64(length);
        }
    }
    header.content_checksum = checksum.finalize();
    let mut block = Aligned::zeroed(HEADER_BYTES);
    header.encode(&mut block);
    file.write_at(&block, 0)?;
    file.sync()
}

type Opened = (ForkHeader, Arc<dyn DiskFile>);

/// Opens the fork of this LSN and epoch.
fn open(disk: &dyn Disk, lsn: Lsn, epoch: Epoch) -> io::Result<Opened> {
    let file = disk.open(&file_name(lsn, epoch), Access::Read)?;
    match ForkHeader::decode(&read_blocks(&*file, 0, HEADER_BYTES)?)? {
        fork if (fork.lsn, fork.epoch) == (lsn, epoch) => Ok((fork, file)),
        _ => Err(Fault::Misplaced.into()),
    }
}

/// The first batch of a fork. Some of its records were kept, and have to be appended again.
///
/// # Errors
/// If the fork is missing or damaged. These records are then lost, unless the fork is restored.
pub(crate) fn first_batch(
    disk: &dyn Disk,
    log_id: u128,
    Restore { end_lsn, epoch }: Restore,
) -> Result<(BatchHeader, BatchBytes), IoFailure> {
    let first = ForkReader::open_on(disk, end_lsn, epoch).and_then(|mut fork| fork.next_batch());
    let is_split = |header: &BatchHeader| (header.base_lsn..header.end_lsn()).contains(&end_lsn);
    let reason = match first {
        Ok(Some((header, batch))) if header.log_id == log_id && is_split(&header) => {
            return Ok((header, batch));
        }
        Err(ForkError::Io(failure)) => return Err(failure),
        Err(damaged) => damaged.to_string(),
        Ok(_) => "another batch".to_owned(),
    };
    let error = io::Error::new(io::ErrorKind::InvalidData, reason);
    Err(IoFailure::new("restore from", &file_name(end_lsn, epoch), error))
}

/// Checks that a fork is as it was written.
pub(crate) fn check(disk: &dyn Disk, log_id: u128, lsn: Lsn, epoch: Epoch) -> io::Result<()> {
    let (fork, file) = open(disk, lsn, epoch)?;
    if fork.log_id != log_id {
        return Err(Fault::ForeignLog.into());
    }
    let mut checksum = crc32fast::Hasher::new();
    let mut piece = Aligned::zeroed(PIECE_BYTES);
    for (done, length) in pieces(0..fork.content_bytes, PIECE_BYTES) {
        let filled = file.read_direct_at(&mut piece, to_u64(HEADER_BYTES) + done)?;
        checksum.update(piece[..filled].get(..length).ok_or(Fault::Short)?);
    }
    if checksum.finalize() == fork.content_checksum { Ok(()) } else { Err(Fault::Body.into()) }
}

/// Creates the reserve if it is missing. It takes its disk space at once.
pub(crate) fn make_reserve(disk: &dyn Disk, bytes: u64) -> io::Result<()> {
    match disk.create(RESERVE_FILE_NAME, bytes) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => {
            // A partial reserve is useless.
            remove_if_there(disk, RESERVE_FILE_NAME)?;
            Err(error)
        }
        Ok(_) => Ok(()),
    }
}

/// The longest batch that is accepted.
const BATCH_BYTES_MAX: u64 = 1 << 30;

/// Why a fork cannot be read.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ForkError {
    /// A system call failed, or there is no such fork.
    #[error(transparent)]
    Io(#[from] IoFailure),
    /// The file is damaged. Records returned before are whole.
    #[error("{name} is damaged at offset {offset}: {fault}")]
    Damaged {
        /// The file.
        name: String,
        /// Offset of the damage in bytes.
        offset: u64,
        /// The kind of damage.
        fault: Fault,
    },
}

/// The records of a fork.
#[derive(Debug)]
pub struct ForkReader {
    name: String,
    window: Window,
    header: ForkHeader,
    offset: u64,
    batch: Option<BatchRecords>,
}

impl ForkReader {
    /// Lists the forks in a directory by first LSN and epoch, oldest LSN first.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn list(directory: impl AsRef<Path>) -> Result<Vec<(Lsn, Epoch)>, IoFailure> {
        ForkReader::list_on(&open_disk(directory.as_ref())?)
    }

    /// Like [`ForkReader::list`], on any disk.
    ///
    /// # Errors
    /// As for [`ForkReader::list`].
    pub fn list_on(disk: &dyn Disk) -> Result<Vec<(Lsn, Epoch)>, IoFailure> {
        let failed = |error| IoFailure::new("list", &disk.describe(), error);
        let entries = disk.list().map_err(failed)?;
        let mut forks: Vec<(Lsn, Epoch)> = entries
            .iter()
            .filter_map(|entry| match classify(&entry.name) {
                Name::Fork(lsn, epoch) => Some((lsn, epoch)),
                _ => None,
            })
            .collect();
        forks.sort_unstable();
        Ok(forks)
    }

    /// Opens the fork with this LSN and epoch.
    ///
    /// # Errors
    /// See [`ForkError`].
    pub fn open(
        directory: impl AsRef<Path>,
        lsn: Lsn,
        epoch: Epoch,
    ) -> Result<ForkReader, ForkError> {
        ForkReader::open_on(&open_disk(directory.as_ref())?, lsn, epoch)
    }

    /// Like [`ForkReader::open`], on any disk.
    ///
    /// # Errors
    /// See [`ForkError`].
    pub fn open_on(disk: &dyn Disk, lsn: Lsn, epoch: Epoch) -> Result<ForkReader, ForkError> {
        let name = file_name(lsn, epoch);
        let (header, file) = open(disk, lsn, epoch).map_err(|error| match fault_of(&error) {
            Some(fault) => damaged(&name, 0, fault),
            None => IoFailure::new("open", &name, error).into(),
        })?;
        let window = Window::new(file, true);
        Ok(ForkReader { name, window, header, offset: to_u64(HEADER_BYTES), batch: None })
    }

    /// The header of the fork.
    #[must_use]
    pub fn header(&self) -> &ForkHeader {
        &self.header
    }

    /// The next record, or `None` after the last one.
    ///
    /// # Errors
    /// See [`ForkError`]. No record follows after an error.
    pub fn next_record(&mut self) -> Result<Option<Record>, ForkError> {
        loop {
            if let Some(batch) = &mut self.batch {
                // The log has kept the first records of the first batch.
                match batch.next_from(self.header.lsn) {
                    Ok(None) => self.batch = None,
                    Err(corruption) => {
                        let length = batch.header.length;
                        let error = self.refuse(length, corruption.fault);
                        (self.batch, self.offset) = (None, self.end());
                        return Err(error);
                    }
                    Ok(record) => return Ok(record),
                }
            }
            let Some((header, bytes)) = self.next_batch()? else { return Ok(None) };
            self.batch = (header.record_count > 0).then(|| BatchRecords::new(header, bytes));
        }
    }

    /// The error for the last batch, which is this long.
    pub(crate) fn refuse(&self, length: u32, fault: Fault) -> ForkError {
        damaged(&self.name, self.offset - u64::from(length), fault)
    }

    /// Where the batches end.
    fn end(&self) -> u64 {
        to_u64(HEADER_BYTES) + self.header.content_bytes
    }

    /// The next whole batch; `None` at the end.
    pub(crate) fn next_batch(&mut self) -> Result<Option<(BatchHeader, BatchBytes)>, ForkError> {
        let at = self.offset;
        let end = self.end();
        // Stop after a fault.
        self.offset = end;
        if at >= end {
            return Ok(None);
        }
        let log_id = self.header.log_id;
        let accept = |header: &BatchHeader| match () {
            () if header.log_id != log_id => Err(Fault::ForeignLog),
            () if u64::from(header.length) > (end - at).min(BATCH_BYTES_MAX) => Err(Fault::Short),
            () => Ok(()),
        };
        let batch = self.window.whole_at(at, accept);
        let batch = batch.map_err(|error| IoFailure::new("read", &self.name, error))?;
        let batch = batch.map_err(|fault| damaged(&self.name, at, fault))?;
        // Bytes that were lost in the log are there, too.
        let BatchHeader { offset, .. } = batch.0;
        self.offset = at.saturating_add(batch.0.end_offset().saturating_sub(offset).max(1));
        Ok(Some(batch))
    }
}

fn damaged(name: &str, offset: u64, fault: Fault) -> ForkError {
    ForkError::Damaged { name: name.to_owned(), offset, fault }
}

fn open_disk(directory: &Path) -> Result<OsDisk, IoFailure> {
    let failed = |error| IoFailure::new("open", &directory.display().to_string(), error);
    OsDisk::open(directory, false, BackendChoice::Blocking).map_err(failed)
}
