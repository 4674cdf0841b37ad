//! The error of a Raft log.

use std::io;

use crate::Lsn;
use crate::error::{AppendError, ChangeError, OpenError, ReadError};

/// An error of a Raft log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RaftLogError {
    /// The log cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The directory has a log that is not a Raft log. It is not changed.
    #[error("the directory contains a log that is not a Raft log: use another directory")]
    Foreign,
    /// A record is not part of a Raft log, or does not continue it: another program wrote to the
    /// log.
    #[error(
        "the record at LSN {lsn} is not a Raft record, or is out of order: another program wrote \
         to this log"
    )]
    Record {
        /// The LSN of the record.
        lsn: Lsn,
    },
    /// Either an append would leave a gap, and nothing was written, or an open found that entries
    /// are missing.
    #[error("Raft entry {index} would leave a gap in the log: the next index is {next}")]
    Hole {
        /// The index of the entry after the gap.
        index: u64,
        /// The index that must come next.
        next: u64,
    },
    /// Either an entry is too large, and nothing was written, or this write or an earlier one
    /// failed. In the second case, reopen the log.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// Records cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The log cannot be trimmed, or a new log cannot be marked as a Raft log.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// A value cannot be encoded or decoded.
    #[error("cannot encode or decode a value: {0}")]
    Codec(#[from] io::Error),
}
