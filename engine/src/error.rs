//! One error type for each kind of operation. Each variant says what the caller should do next. Bad
//! bytes from disks and users become errors, never panics.

mod cold;
mod recovery_report;

use std::error::Error;
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

pub use self::cold::ColdError;
use crate::config::ConfigError;
use crate::disk::{is_medium_error, is_process_error};
use crate::format::file_name;
use crate::format::version::Fault;
use crate::{Lsn, LsnRange};

pub use self::recovery_report::{RecoveryReport, Verdict};

/// An operation on a file or directory failed.
///
/// Like every error of this crate, it has a self-contained message, which includes the system's
/// error. `source()` returns that error as an [`io::Error`], for programs that need its kind or
/// number.
#[derive(Clone, Debug)]
pub struct IoFailure {
    /// The operation.
    pub operation: &'static str,
    /// The file or directory.
    pub target: String,
    /// The error of the operating system, or of the log's own check.
    pub source: Arc<io::Error>,
}

impl fmt::Display for IoFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} {}: {}", self.operation, self.target, self.source)
    }
}

impl Error for IoFailure {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        // Return the inner error and not the `Arc`, so that callers can downcast to `io::Error`.
        Some(&*self.source)
    }
}

impl IoFailure {
    pub(crate) fn new(operation: &'static str, target: &str, source: io::Error) -> IoFailure {
        IoFailure { operation, target: target.to_owned(), source: Arc::new(source) }
    }

    pub(crate) fn is_full(&self) -> bool {
        is_full(&self.source)
    }

    /// The error alone, for a caller that names the operation and the file itself.
    pub(crate) fn into_source(self) -> io::Error {
        Arc::try_unwrap(self.source).unwrap_or_else(|shared| io::Error::new(shared.kind(), shared))
    }
}

/// The format [`Fault`] inside an I/O error, if the error wraps one.
pub(crate) fn fault_of(error: &io::Error) -> Option<Fault> {
    error.get_ref()?.downcast_ref().copied()
}

/// Turns the error for a missing or damaged file into `None`. Returns other errors unchanged.
pub(crate) fn none_if_missing_or_damaged<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if fault_of(&error).is_some() => Ok(None),
        read => read.map(Some),
    }
}

/// Whether the disk or the quota is full.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether a read error is attributed to the file itself. That is every error except a lack of
/// permissions, file descriptors or memory.
pub(crate) fn is_file_content_error(error: &io::Error) -> bool {
    !is_process_error(error)
}

/// Turns an error that concerns the content of the file into `None`. Returns other errors
/// unchanged.
pub(crate) fn if_readable<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if is_file_content_error(&error) => Ok(None),
        read => read.map(Some),
    }
}

/// Whether the device could not read or write the data: a bad sector, or failed integrity data.
#[must_use]
pub fn is_of_the_medium(error: &io::Error) -> bool {
    is_medium_error(error)
}

/// Why a log could not be opened. Nothing was acknowledged, and no file that is not part of the log
/// was touched.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The configuration contradicts itself. Change the field.
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    /// Another process or handle writes to this directory. Wait for it, or read with
    /// [`LogReader`](crate::LogReader).
    #[error("{0}: another writer holds the lock of this log; stop that writer, or open read-only")]
    Locked(String),
    /// There is no log, and this open does not create one. Check the path, or set `create`.
    #[error("{0}: no log found")]
    NotFound(String),
    /// The directory holds other files. Choose another directory.
    #[error(
        "{directory}: the directory holds no log, but is not empty (it contains {found:?}); use \
         an empty directory"
    )]
    NotALog {
        /// The directory.
        directory: String,
        /// One of the files in the directory.
        found: String,
    },
    /// One of the log's file names refers to something that is not a regular file. Check that entry
    /// and remove it by hand.
    #[error(
        "{0}: not a regular file; move or remove it, because the log needs this path for one of \
         its own files"
    )]
    NotAFile(String),
    /// A newer version wrote the file. Use that version.
    #[error("{file}: format version {version} is too new for this program; upgrade the program")]
    Version {
        /// The file.
        file: String,
        /// Its format version.
        version: u16,
    },
    /// The log has streams, and the engine was built without its feature `streams`. It could
    /// neither keep nor check them. Nothing was changed.
    #[error(
        "{0}: this log has streams, but the program was built without them; turn on the feature \
         `streams` of cairnlog-engine"
    )]
    NeedsStreams(String),
    /// Both copies of the superblock are damaged or missing, so it is unknown which epochs this log
    /// has promised to leaders. Nothing was changed. Repair the directory. Do not restore an older
    /// copy of the file: it would bring back older promises.
    #[error(
        "{file}: the log's metadata file cannot be used ({fault}); nothing was changed. Repair \
         the log; do not restore an older copy of this file"
    )]
    Superblock {
        /// The file.
        file: String,
        /// The damage of the first copy, or an unreadable block of either copy.
        fault: Fault,
    },
    /// Durable records are damaged or missing; see the verdict. Nothing was changed. Read the rest
    /// with [`LogReader`](crate::LogReader), then restore or repair the directory.
    #[error("{directory}: {}; nothing was changed", describe_with_file(.report))]
    Damaged {
        /// The directory.
        directory: String,
        /// The findings of recovery.
        report: Box<RecoveryReport>,
    },
    /// The id of the log in the directory differs from [`Config::log_id`](crate::Config::log_id).
    /// Nothing was changed. Choose another directory.
    #[error(
        "{directory}: the directory contains the wrong log: its log ID is {found:032x}, but \
         {expected:032x} was expected"
    )]
    AnotherLog {
        /// The directory.
        directory: String,
        /// The id of the log there.
        found: u128,
        /// The expected id.
        expected: u128,
    },
    /// The directory belongs to a replica. Records appended here would never reach the other
    /// replicas. Nothing was changed. Start its server, or only read.
    #[error(
        "{0}: this log belongs to a server, so it cannot be written directly; append through the \
         cluster's leader. Reading the directory is allowed"
    )]
    Replica(String),
    /// The disk is full. Free some space and open again.
    #[error("the disk is full: {0}")]
    Full(#[source] IoFailure),
    /// A system call failed; see its error.
    #[error(transparent)]
    Io(IoFailure),
}

/// The verdict, the name of the file in which the damage begins, and the notes on its segment.
fn describe_with_file(report: &RecoveryReport) -> String {
    let verdict = &report.verdict;
    let Some(Corruption { segment, .. }) = verdict.damage() else { return verdict.to_string() };
    let mut text = format!("{verdict}; the file is {}", file_name(segment));
    let prefix = format!("segment {segment}: ");
    for note in report.notes.iter().filter_map(|note| note.strip_prefix(&prefix)) {
        text.push_str("; ");
        text.push_str(note);
    }
    text
}

impl From<IoFailure> for OpenError {
    fn from(failure: IoFailure) -> OpenError {
        if failure.is_full() { OpenError::Full(failure) } else { OpenError::Io(failure) }
    }
}

impl OpenError {
    /// Returns the failed system call. Wraps any other error as a failure of `operation` on
    /// `target`.
    pub(crate) fn into_failure(self, operation: &'static str, target: &str) -> IoFailure {
        match self {
            OpenError::Io(failure) | OpenError::Full(failure) => failure,
            other => IoFailure::new(operation, target, io::Error::other(other)),
        }
    }
}

/// Why an append was refused or failed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum AppendError {
    /// The record is larger than the limit. Nothing was written. Split it.
    RecordTooLarge {
        /// Length of the record.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The records do not fit into one batch. Nothing was written. Use several calls.
    BatchTooLarge {
        /// The total length of the records, including a four-byte length prefix for each.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The batch has no records. Nothing was written.
    Empty,
    /// The log reserves this producer id for itself. Nothing was written. Choose another one, for
    /// example a random one.
    ReservedProducer {
        /// The number.
        producer_id: u128,
    },
    /// The disk is full. The record is not in the log and has no LSN; reads continue. Free some
    /// space and append again, without reopening.
    Full(IoFailure),
    /// No segment could be prepared, though the disk is not full. The record is not in the log and
    /// has no LSN; reads continue. Check the system's error and append again.
    NoSegment(IoFailure),
    /// The disk is full, and this replica no longer leads or is being closed. Another replica may
    /// have the record. Check with the leader before you append it again.
    InDoubt(IoFailure),
    /// A write or sync failed, or the directory was removed, moved or replaced, and nothing more is
    /// acknowledged. The record may or may not be in the log. Close the log, check the disk, and
    /// open it again: recovery decides by what is on the disk.
    Poisoned(IoFailure),
    /// Another replica leads. The record is not in the log; append it on the leader.
    NotLeading,
    /// The log is closed. The record is not in it.
    Closed,
}

impl fmt::Display for AppendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AppendError::RecordTooLarge { bytes, bytes_max } => {
                write!(f, "a record of {bytes} bytes is over the limit of {bytes_max} bytes")
            }
            AppendError::BatchTooLarge { bytes, bytes_max } => {
                write!(f, "a batch of {bytes} bytes is over the limit of {bytes_max} bytes")
            }
            AppendError::Empty => f.write_str("the batch contains no records"),
            AppendError::ReservedProducer { producer_id } => write!(
                f,
                "the producer ID {producer_id:032x} is reserved for the log itself: use another ID"
            ),
            AppendError::Full(failure) => write!(f, "the disk is full: {failure}"),
            AppendError::NoSegment(failure) => {
                write!(f, "cannot add a segment: {failure}")
            }
            AppendError::InDoubt(failure) => write!(
                f,
                "the record may or may not be stored: this node's disk is full ({failure}), but \
                 another replica may have received the record. Before you retry, check whether \
                 the leader has the record"
            ),
            AppendError::Poisoned(failure) => write!(
                f,
                "a storage failure has stopped (poisoned) the log, which must be reopened: \
                 {failure}"
            ),
            AppendError::NotLeading => f.write_str("this replica is not the leader"),
            AppendError::Closed => f.write_str("the log is closed"),
        }
    }
}

impl Error for AppendError {
    /// The system's error. The [`IoFailure`] is left out of the chain, because the message already
    /// includes its text.
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            AppendError::Full(failure)
            | AppendError::NoSegment(failure)
            | AppendError::InDoubt(failure)
            | AppendError::Poisoned(failure) => Error::source(failure),
            _ => None,
        }
    }
}

/// Why records could not be read.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The LSN is not in the log: trimmed, or not durable yet. Read inside the range.
    #[error(
        "LSN {lsn} is out of range: the log has the LSNs from {} up to, not including, {}",
        .range.start, .range.end
    )]
    OutOfRange {
        /// The requested LSN.
        lsn: Lsn,
        /// The LSNs in the log.
        range: LsnRange,
    },
    /// The log was truncated before the position of this reader: records that it has returned, from
    /// `lsn` on, may have been removed. Start again at `lsn`. A [`LogReader`](crate::LogReader) of
    /// another process needs a [`refresh`](crate::LogReader::refresh) first.
    #[error(
        "cannot continue reading at LSN {next}: the log was truncated to LSN {lsn}. Read again \
         from LSN {lsn}"
    )]
    Truncated {
        /// The end of the log after the truncation.
        lsn: Lsn,
        /// The next LSN of the reader.
        next: Lsn,
    },
    /// The records are damaged. Others stay readable: read from a later LSN, and restore or repair.
    #[error(transparent)]
    Corrupt(#[from] Corruption),
    /// A repair discarded these records, and this node no longer has them. Continue at `range.end`.
    /// Restore them from elsewhere if you need them.
    #[error(
        "the records at LSNs {}..{} were lost: a repair could not recover them",
        .range.start, .range.end
    )]
    Lost {
        /// The missing records, starting with the requested one.
        range: LsnRange,
    },
    /// Compaction has removed these records, because they were deleted, expired or trimmed in their
    /// streams, or were operations on streams. Continue at `range.end`, or read with
    /// [`Records::skipping_removed`](crate::Records::skipping_removed).
    #[error(
        "the records at LSNs {}..{} were removed by compaction: continue at LSN {}",
        .range.start, .range.end, .range.end
    )]
    Removed {
        /// The removed records, starting with the requested one. More may follow.
        range: LsnRange,
    },
    /// The log is tiered, and only its backup has these records. Read them again later.
    #[error(transparent)]
    Cold(#[from] ColdError),
    /// A segment file is missing.
    #[error("the file of segment {segment}, with the records from LSN {lsn} on, is missing")]
    Missing {
        /// The segment.
        segment: u64,
        /// Its first LSN.
        lsn: Lsn,
    },
    /// A system call failed. Other ranges may stay readable.
    #[error(transparent)]
    Io(IoFailure),
    /// A tail has returned the last durable record of a log that has failed, and no more will come;
    /// see [`AppendError::Poisoned`]. Open the log again, and continue at the tail's position.
    #[error("a storage failure has stopped (poisoned) the log, which must be reopened: {0}")]
    Poisoned(#[source] IoFailure),
}

/// Why a trim, a truncation, a checkpoint or a change of the durable cell failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// The LSN is past the durable end, or a checkpoint was requested at LSN 0. Use at most
    /// `durable_lsn`.
    #[error("LSN {lsn} {}", outside_of_log(*.lsn, *.durable_lsn))]
    OutOfRange {
        /// The requested LSN.
        lsn: Lsn,
        /// The limit.
        durable_lsn: Lsn,
    },
    /// The cell holds at most 1024 bytes.
    #[error(
        "cannot store {bytes} bytes in the durable cell (the application's metadata in the log): \
         the limit is {bytes_max} bytes"
    )]
    CellTooLarge {
        /// The given length.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// A newer checkpoint exists. Take the checkpoint at a later LSN.
    #[error("cannot write a checkpoint at LSN {lsn}: a newer one exists, at LSN {newest_lsn}")]
    Outdated {
        /// The requested LSN.
        lsn: Lsn,
        /// The LSN of the newest checkpoint.
        newest_lsn: Lsn,
    },
    /// The checkpoint could not be written. Earlier ones are still there. Free some space or check
    /// the system's error, then take it again.
    #[error("the checkpoint could not be written: {0}")]
    NotTaken(#[source] IoFailure),
    /// This LSN is in the trimmed part of the log, so the log cannot end there, and no checkpoint
    /// can be taken there.
    #[error("LSN {lsn} was already trimmed: the log starts at LSN {first_lsn}")]
    Trimmed {
        /// The requested LSN.
        lsn: Lsn,
        /// The limit.
        first_lsn: Lsn,
    },
    /// Compaction may have removed records that were alive at this LSN. Truncate to `horizon_lsn`
    /// or later, or restore a backup.
    #[error(
        "records before LSN {horizon_lsn} were compacted, so the log cannot go back there. Restore \
         a backup"
    )]
    Compacted {
        /// The requested LSN.
        lsn: Lsn,
        /// The limit.
        horizon_lsn: Lsn,
    },
    /// Every intact checkpoint is after this LSN, and the log was trimmed, so no state could be
    /// restored after the truncation. Truncate to `oldest_lsn` or later.
    #[error(
        "cannot truncate to LSN {lsn}: no checkpoint would remain to rebuild the state from. \
         Truncate to LSN {oldest_lsn} or later"
    )]
    BeforeCheckpoints {
        /// The requested LSN.
        lsn: Lsn,
        /// The limit.
        oldest_lsn: Lsn,
    },
    /// The replica was catching up through compacted segments, and cannot rebuild its state at this
    /// LSN. Truncate to `way_back_lsn` or earlier.
    #[error(
        "cannot truncate to LSN {lsn}: this node was catching up through compacted records, and \
         can rebuild its streams only up to LSN {way_back_lsn}. Use that LSN or an earlier one"
    )]
    CatchingUp {
        /// The requested LSN.
        lsn: Lsn,
        /// The limit.
        way_back_lsn: Lsn,
    },
    /// The replica was catching up through compacted segments, and has no earlier state to continue
    /// from. Use another replica, or restore a backup.
    #[error(
        "this node cannot continue alone: its log is compacted and ends at LSN {end_lsn}, but its \
         streams can only be rebuilt from LSN {horizon_lsn} on. Use another node, or restore a \
         backup"
    )]
    NoWayBack {
        /// The end of the log.
        end_lsn: Lsn,
        /// The LSN of the checkpoint that the log has not reached.
        horizon_lsn: Lsn,
    },
    /// The truncation would remove more than
    /// [`Config::fork_bytes_max`](crate::Config::fork_bytes_max), which limits the copy. Raise that
    /// setting, or truncate less.
    #[error(
        "the truncation would discard {bytes} bytes, which exceeds the limit of {bytes_max} bytes: \
         raise `fork_bytes_max`, or truncate less"
    )]
    ForkTooLarge {
        /// Length of the batches to remove.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// Records from this LSN on are committed: a quorum of replicas has them, so they must not be
    /// removed. Check which node leads.
    #[error(
        "cannot truncate to LSN {lsn}: that would remove committed records. The commit LSN is \
         {commit_lsn}"
    )]
    Committed {
        /// The requested LSN.
        lsn: Lsn,
        /// The limit.
        commit_lsn: Lsn,
    },
    /// No batch of this log ends at this position, or this replica leads. Compare the logs again.
    #[error(
        "cannot truncate the log at segment {segment}, byte offset {offset}: either no batch \
         ends there, or this replica has become the leader. Nothing was changed"
    )]
    NoSuchPlace {
        /// The requested segment.
        segment: u64,
        /// The requested offset.
        offset: u64,
    },
    /// The records around the LSN cannot be read, so the log cannot be cut there. Repair it.
    #[error("cannot truncate the log: the records at that point are unreadable: {0}")]
    Unreadable(#[source] ReadError),
    /// The records to remove could not be copied, and nothing was changed. Free some space or check
    /// the system's error, then truncate again.
    #[error(
        "nothing was truncated, because saving a copy of the affected records (a fork file) \
         failed: {0}"
    )]
    NotTruncated(#[source] IoFailure),
    /// The disk is full, and nothing was changed. Free some space, then try again.
    #[error("the disk is full: {0}")]
    Full(#[source] IoFailure),
    /// The log is closed.
    #[error("the log is closed")]
    Closed,
    /// A write or sync failed; see [`AppendError::Poisoned`].
    #[error("a storage failure has stopped (poisoned) the log, which must be reopened: {0}")]
    Poisoned(#[source] IoFailure),
    /// The handle came from the `log` method of a type such as
    /// [`StreamLog`](crate::streams::StreamLog).
    #[error(
        "cannot {operation} under a `{manager}`, which keeps its state in the log. Store your own \
         state in records or with `set_cell`. To truncate, close it and use `Log::open`"
    )]
    Managed {
        /// The refused call.
        operation: &'static str,
        /// The name of that type.
        manager: &'static str,
    },
}

fn outside_of_log(lsn: Lsn, durable_lsn: Lsn) -> String {
    if lsn < Lsn::FIRST {
        format!("is not valid: use an LSN from 1 to {durable_lsn}, the durable end of the log")
    } else {
        format!("is past the durable end of the log, LSN {durable_lsn}")
    }
}

/// The error for a directory that could not be opened, when the caller does not want to create it.
pub(crate) fn not_found(directory: &Path, error: io::Error) -> OpenError {
    let name = directory.display().to_string();
    if error.kind() == io::ErrorKind::NotFound {
        return OpenError::NotFound(name);
    }
    IoFailure::new("open", &name, error).into()
}

/// Damage in the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("segment {segment}, byte offset {offset}: {fault} (first unreadable record: LSN {lsn})")]
pub struct Corruption {
    /// The segment.
    pub segment: u64,
    /// Offset of the first damaged batch.
    pub offset: u64,
    /// The first LSN that cannot be read.
    pub lsn: Lsn,
    /// The kind of damage.
    pub fault: Fault,
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    /// D4. D21.
    #[test]
    fn only_the_medium_speaks_for_the_medium() {
        for errno in [Errno::IO, Errno::NODATA, Errno::ILSEQ] {
            assert!(is_of_the_medium(&io::Error::from(errno)), "{errno:?}");
        }
        for errno in [Errno::MFILE, Errno::ACCESS, Errno::NOMEM, Errno::TIMEDOUT, Errno::INVAL] {
            assert!(!is_of_the_medium(&io::Error::from(errno)), "{errno:?}");
        }
        assert!(!is_of_the_medium(&io::Error::other("no errno")));
    }
}
