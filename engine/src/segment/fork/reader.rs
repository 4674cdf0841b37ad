//! Reads a fork file, so that an operator can recover the records that a truncation removed.
//!
//! Invariants
//!  FORKREADER-1. Records are read in order and from intact batches. Damage is an error, and is
//!      never skipped. Test: `a_fork_contains_the_discarded_records`.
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
use crate::{Epoch, Fault, IoFailure, Lsn, Record};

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
    /// The offset of the next batch in the file.
    offset: u64,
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
        let window = Window::direct(file);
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

    /// Builds the error for a fault in the most recently read batch, which is `length` bytes long.
    pub(crate) fn last_batch_error(&self, length: u32, fault: Fault) -> ForkError {
        damaged(&self.name, self.offset - u64::from(length), fault)
    }

    /// The file offset after the last batch.
    fn end_offset(&self) -> u64 {
        to_u64(HEADER_BYTES) + self.header.content_bytes
    }

    /// The first LSN of the next compacted batch, unless an error comes first. Keeps the position.
    pub(crate) fn find_compacted_lsn(&mut self) -> Option<Lsn> {
        let offset = self.offset;
        let mut headers = std::iter::from_fn(|| Some(self.next_batch().ok()??.0));
        let compacted = headers.find(BatchHeader::is_compacted);
        self.offset = offset;
        compacted.map(|header| header.base_lsn)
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
        let (header, bytes) = self
            .window
            .intact_batch_at(offset, check_header)
            .map_err(|error| IoFailure::new("read", &self.name, error))?
            .map_err(|fault| damaged(&self.name, offset, fault))?;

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
