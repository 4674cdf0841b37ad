//! Reads whether the log in a directory is tiered, and keeps the file `ends-tiering`.
//!
//! A tiered log keeps its old records only in its backup. A restore copies all of them, so it
//! leaves that file, and the node ends tiering when it leads.
//!
//! Invariant TIERING-END-1. The file has the LSN of the operation `tier` that it ends. So one that
//! is left over never undoes a later `log tier`. Test: `a_restore_ends_tiering` in
//! cli/tests/backup/tiering.rs.
//!
//! Crash: the file is durable before the restored log. If it is damaged, the log stays tiered.

use std::io;
use std::path::Path;

use cairnlog_engine::streams::{StreamError, StreamReader};
use cairnlog_engine::{LogReader, Lsn, LsnRange};

use crate::checked_file::CheckedFile;

const END_FILE: CheckedFile = CheckedFile { name: "ends-tiering", magic: *b"CLet" };

/// A tiered log in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tiered {
    /// The LSN of the operation `tier`.
    pub lsn: Lsn,
    /// The records that the directory has left to the backup.
    pub cold_lsns: LsnRange,
}

impl Tiered {
    /// `None` if the log is not tiered.
    #[must_use]
    pub fn of(reader: &StreamReader) -> Option<Tiered> {
        let tiering = reader.tiering()?;
        Some(Tiered { lsn: tiering.lsn, cold_lsns: reader.cold_lsns() })
    }

    /// Like [`Tiered::of`]. Loads the table of streams only of a server's log that has streams.
    ///
    /// # Errors
    /// As for [`StreamReader::open`].
    pub fn read(directory: &Path) -> Result<Option<Tiered>, StreamError> {
        let reader = LogReader::open(directory)?;
        if !reader.is_replica() || !reader.has_streams() {
            return Ok(None);
        }
        Ok(Tiered::of(&StreamReader::open(directory)?))
    }
}

/// Durably requests the end of the tiering that has begun at `lsn`.
///
/// # Errors
/// The file system has failed.
pub fn request_end(directory: &Path, lsn: Lsn) -> io::Result<()> {
    END_FILE.save(directory, &lsn.get())
}

/// The LSN of the tiering whose end is requested, if any.
///
/// # Errors
/// The file system has failed.
pub fn requested_end(directory: &Path) -> io::Result<Option<Lsn>> {
    Ok(END_FILE.try_load::<u64>(directory)?.map(Lsn::new))
}

/// Removes the request, if there is one. A removal that a power cut undoes is repeated.
///
/// # Errors
/// The file system has failed.
pub fn withdraw_end(directory: &Path) -> io::Result<()> {
    match std::fs::remove_file(directory.join(END_FILE.name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
