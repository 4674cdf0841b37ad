//! Reads a fork file, so that an operator can recover the records that a truncation removed.
//!
//! Invariants
//!  FORKREADER-1. Records are read in order and from intact batches. Damage is an error, and is
//!      skipped only on request. Test: `a_fork_contains_the_discarded_records`.
//!
//! Bounds: memory for one read buffer and one batch.

use std::path::Path;

use super::{open, stored_bytes};
use crate::directory::file_names::{Name, classify};
use crate::disk::{BackendChoice, Disk, OsDisk};
use crate::error::fault_of;
use crate::format::fork::{ForkHeader, HEADER_BYTES, file_name};
use crate::format::{BatchHeader, to_u64};
use crate::record::{BatchBytes, BatchRecords};
use crate::segment::batches::Window;
use crate::{Epoch, Fault, IoFailure, Lsn, LsnRange, Record};

/// The longest batch that is accepted.
const BATCH_BYTES_MAX: u64 = 1 << 30;

/// Why a fork cannot be read.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ForkError {
    /// A system call failed, or there is no such fork.
    #[error(transparent)]
    Io(#[from] IoFailure),
    /// The file is damaged. The records returned so far are intact.
    #[error("the fork file {name} is corrupt at byte offset {offset}: {fault}")]
    Damaged {
        /// The file.
        name: String,
        /// Offset of the damage in bytes.
        offset: u64,
        /// The kind of damage.
        fault: Fault,
    },
}

/// Reads the records of a fork file in order.
#[derive(Debug)]
pub struct ForkReader {
    name: String,
    window: Window,
    header: ForkHeader,
    file_bytes: u64,
    /// The offset of the next batch in the file.
    offset: u64,
    /// The offset of the damaged batch at which the reader has stopped.
    damage_offset: Option<u64>,
    /// The remaining records of the current batch.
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
        let file_bytes = file.len().map_err(|error| IoFailure::new("open", &name, error))?;
        let window = Window::direct(file);
        let offset = to_u64(HEADER_BYTES);
        Ok(ForkReader {
            name,
            window,
            header,
            file_bytes,
            offset,
            damage_offset: None,
            batch: None,
        })
    }

    /// The header of the fork.
    #[must_use]
    pub fn header(&self) -> &ForkHeader {
        &self.header
    }

    /// The next record, or `None` after the last one.
    ///
    /// # Errors
    /// See [`ForkError`]. After an error, further calls return `None`.
    pub fn next_record(&mut self) -> Result<Option<Record>, ForkError> {
        loop {
            if let Some(batch) = &mut self.batch {
                // If the truncation split the first batch, the records below `header.lsn` stayed in
                // the log. Skip them.
                match batch.next_from(self.header.lsn) {
                    Ok(None) => self.batch = None,
                    Err(corruption) => {
                        let length = batch.header.length;
                        let error = self.last_batch_error(length, corruption.fault);
                        self.batch = None;
                        self.damage_offset = Some(self.offset - u64::from(length));
                        self.offset = self.end_offset();
                        return Err(error);
                    }
                    Ok(record) => return Ok(record),
                }
            }
            let Some((header, bytes)) = self.next_batch()? else { return Ok(None) };
            self.batch = (header.record_count > 0).then(|| BatchRecords::new(header, bytes));
        }
    }

    /// After [`ForkError::Damaged`], continues with the next intact batch, if there is one.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn skip_damage(&mut self) -> Result<(), ForkError> {
        let Some(mut offset) = self.damage_offset else { return Ok(()) };
        let block_bytes = u64::from(self.header.block_bytes).max(1);
        // A forged header must not make the search longer than the file.
        let file_bytes = self.file_bytes;
        loop {
            offset = offset.saturating_add(block_bytes);
            if offset >= file_bytes {
                offset = self.end_offset();
            }
            self.offset = offset;
            match self.next_batch() {
                Err(ForkError::Damaged { .. }) => {}
                Err(error) => return Err(error),
                Ok(_) => break,
            }
        }
        self.offset = offset;
        self.damage_offset = None;
        Ok(())
    }

    /// Reads the rest of the fork, and returns the records that its damage hides. Calls `progress`
    /// before each batch.
    pub(crate) fn find_damage(mut self, progress: &dyn Fn()) -> Result<Vec<LsnRange>, ForkError> {
        let mut hidden = Vec::new();
        let mut next_lsn = self.header.lsn;
        let mut follows_damage = false;
        loop {
            progress();
            let batch = match self.next_batch() {
                Err(ForkError::Damaged { .. }) => {
                    follows_damage = true;
                    self.skip_damage()?;
                    continue;
                }
                batch => batch?.map(|(header, _)| header),
            };
            let base_lsn = batch.as_ref().map_or(self.header.end_lsn, |batch| batch.base_lsn);
            if follows_damage && next_lsn < base_lsn {
                hidden.push(next_lsn..base_lsn);
            }
            let Some(batch) = batch else { return Ok(hidden) };
            next_lsn = next_lsn.max(batch.end_lsn());
            follows_damage = false;
        }
    }

    /// Builds the error for a fault in the most recently read batch, which is `length` bytes long.
    pub(crate) fn last_batch_error(&self, length: u32, fault: Fault) -> ForkError {
        damaged(&self.name, self.offset - u64::from(length), fault)
    }

    /// The file offset after the last batch.
    fn end_offset(&self) -> u64 {
        to_u64(HEADER_BYTES) + self.header.content_bytes
    }

    /// The first LSN of the next compacted batch, unless damage comes first. Keeps the position.
    pub(crate) fn find_compacted_lsn(&mut self) -> Result<Option<Lsn>, ForkError> {
        let offset = self.offset;
        let found = loop {
            match self.next_batch() {
                Ok(Some((header, _))) if header.is_compacted() => break Ok(Some(header.base_lsn)),
                Ok(Some(_)) => {}
                Ok(None) | Err(ForkError::Damaged { .. }) => break Ok(None),
                Err(error) => break Err(error),
            }
        };
        self.offset = offset;
        self.damage_offset = None;
        found
    }

    /// The next batch, verified; `None` at the end.
    pub(crate) fn next_batch(&mut self) -> Result<Option<(BatchHeader, BatchBytes)>, ForkError> {
        let offset = self.offset;
        let end = self.end_offset();
        // Move to the end first, so that after an error the next call returns `None`. On success,
        // the real offset is set below.
        self.offset = end;
        if offset >= end {
            return Ok(None);
        }

        let log_id = self.header.log_id;
        let check_header = |header: &BatchHeader| {
            if header.log_id != log_id {
                return Err(Fault::ForeignLog);
            }
            if u64::from(header.length) > (end - offset).min(BATCH_BYTES_MAX) {
                return Err(Fault::Short);
            }
            Ok(())
        };
        let read = self.window.intact_batch_at(offset, check_header);
        let (header, bytes) = match read {
            Ok(Ok(batch)) => batch,
            Ok(Err(fault)) => {
                self.damage_offset = Some(offset);
                return Err(damaged(&self.name, offset, fault));
            }
            Err(error) => return Err(IoFailure::new("read", &self.name, error).into()),
        };

        // `max(1)` guarantees that the reader advances.
        self.offset = offset.saturating_add(stored_bytes(&header).max(1));
        Ok(Some((header, bytes)))
    }
}

fn damaged(name: &str, offset: u64, fault: Fault) -> ForkError {
    ForkError::Damaged { name: name.to_owned(), offset, fault }
}

fn open_disk(directory: &Path) -> Result<OsDisk, IoFailure> {
    let failed = |error| IoFailure::new("open", &directory.display().to_string(), error);
    OsDisk::open(directory, false, BackendChoice::Blocking).map_err(failed)
}
