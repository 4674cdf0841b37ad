//! Defines the exit codes and [`Failure`], and maps each library error to an exit code.
//!
//! The engine's error messages already say what is wrong and what to do next, so they are mostly
//! passed through unchanged.

use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;

use cairnlog_backup::has_unfinished_restore;
use cairnlog_engine::Verdict;
use cairnlog_engine::errors::{AppendError, ChangeError, Fault, OpenError, ReadError};
use cairnlog_replication::{ClientError, ErrorKind, Outcome, ServerError, StreamError};

/// The result of a command, as its exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The command succeeded.
    Done = 0,
    /// The command ran, but its result is negative: for example, damage was found, or the server is
    /// not the leader.
    No = 1,
    /// The command failed: wrong usage, or an I/O error.
    Failed = 2,
    /// The storage failed, and the log is poisoned: it accepts no records until it is opened again.
    Poisoned = 3,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// Why a command ended early.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// One line for standard error; `None` to print nothing.
    pub(crate) message: Option<String>,
    /// Whether a retry of the same request to the servers may succeed.
    pub(crate) is_temporary: bool,
    /// Set if a read hit a gap after which it can resume: the LSNs or sequence numbers in the gap.
    pub(crate) missing_records: Option<Range<u64>>,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure { message: Some(message.into()), ..exit.into() }
    }

    /// A negative result ([`Exit::No`], exit code 1), as opposed to an error.
    pub(crate) fn no(message: impl Into<String>) -> Failure {
        Failure::new(Exit::No, message)
    }

    /// Converts an error in writing to standard output. A closed pipe ends the command with exit
    /// code 0.
    pub(crate) fn output(error: io::Error) -> Failure {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Exit::Done.into();
        }
        format!("cannot write to standard output: {error}").into()
    }

    /// The failure for a log that cannot be opened.
    pub(crate) fn open(directory: &Path, error: &OpenError) -> Failure {
        let failure = Failure::from(error.to_string());
        match error {
            // An empty directory would start a new log in the place of the restored one.
            OpenError::NotFound(_) | OpenError::NotALog { .. }
                if has_unfinished_restore(directory) =>
            {
                Failure::from(format!(
                    "{}: no log found, because a restore into this directory is unfinished: if it \
                     has stopped, run it again",
                    directory.display()
                ))
            }
            // These errors do not mention the directory, so add it to the message.
            OpenError::Io(_) | OpenError::Full(_) | OpenError::NotAFile(_) => {
                format!("{}: {error}", directory.display()).into()
            }
            OpenError::Damaged { report, .. } if may_be_copy(&report.verdict) => {
                failure.with_repair_hint(directory).with_note(
                    "if this directory was copied while the log was in use, add --copy to the \
                     repair command",
                )
            }
            OpenError::Superblock { fault: Fault::Unreadable, .. } => {
                failure.with_note("first check the disk, and try again").with_repair_hint(directory)
            }
            OpenError::Damaged { .. } | OpenError::Superblock { .. } => {
                failure.with_repair_hint(directory)
            }
            _ => failure,
        }
    }

    /// Appends a hint to run `cairnlog repair` on `directory`.
    pub(crate) fn with_repair_hint(self, directory: &Path) -> Failure {
        let repair = format!("cairnlog repair --dir {}", directory.display());
        self.with_note(&format!("`{repair}` shows what can be repaired"))
    }

    /// Adds a sentence to the message.
    pub(crate) fn with_note(mut self, note: &str) -> Failure {
        self.message = self.message.map(|message| format!("{message}; {note}"));
        self
    }
}

/// A failure without a message, for a command that has already printed the details.
impl From<Exit> for Failure {
    fn from(exit: Exit) -> Failure {
        Failure { exit, message: None, is_temporary: false, missing_records: None }
    }
}

/// A plain string becomes the message of a failure with [`Exit::Failed`].
impl From<String> for Failure {
    fn from(message: String) -> Failure {
        Failure::new(Exit::Failed, message)
    }
}

impl From<&str> for Failure {
    fn from(message: &str) -> Failure {
        Failure::new(Exit::Failed, message)
    }
}

/// Converts errors that have no exit code of their own.
pub(crate) trait Context<T> {
    /// Fails with [`Exit::Failed`] and the message `subject: error`.
    fn context(self, subject: impl Display) -> Result<T, Failure>;
}

impl<T, E: Display> Context<T> for Result<T, E> {
    fn context(self, subject: impl Display) -> Result<T, Failure> {
        self.map_err(|error| format!("{subject}: {error}").into())
    }
}

/// Whether the damage could result from copying the files of a log that was in use. Such a copy
/// lacks the newest records, but not an entire file.
pub(crate) fn may_be_copy(verdict: &Verdict) -> bool {
    match verdict {
        Verdict::Damaged(damage) => damage.fault != Fault::Missing,
        verdict => matches!(verdict, Verdict::LostDurable { .. }),
    }
}

/// A storage failure on the server gets exit code 2 here: only the server itself exits with 3.
impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        if let ClientError::Stream(error) = error {
            return Failure::from(error);
        }
        let exit = match error.kind() {
            ErrorKind::NotLeader(_)
            | ErrorKind::UnexpectedLsn(_)
            | ErrorKind::UnknownProducer
            | ErrorKind::SequenceGap(_)
            | ErrorKind::HistoryChanged { .. }
            | ErrorKind::Stream => Exit::No,
            _ => Exit::Failed,
        };
        // A producer error is temporary, because the caller can retry as a new producer.
        let is_temporary = error.outcome() != Outcome::Final
            || matches!(
                error.kind(),
                ErrorKind::Busy | ErrorKind::UnknownProducer | ErrorKind::SequenceGap(_)
            );
        // If the outcome is unknown, the error message already says so.
        Failure { is_temporary, ..Failure::new(exit, error.to_string()) }
    }
}

impl From<StreamError> for Failure {
    fn from(error: StreamError) -> Failure {
        match error {
            StreamError::Append(error) => Failure::from(error),
            StreamError::Change(error) => Failure::from(error),
            // A read error reports LSNs, but the caller expects sequence numbers of the stream.
            StreamError::Read(error) => Failure { missing_records: None, ..Failure::from(error) },
            StreamError::OutOfRange { sequence, ref range, .. } if sequence < range.start => {
                Failure {
                    missing_records: Some(sequence..range.start),
                    ..Failure::no(error.to_string())
                }
            }
            error if error.is_refusal() => Failure::no(error.to_string()),
            error => error.to_string().into(),
        }
    }
}

impl From<ServerError> for Failure {
    fn from(error: ServerError) -> Failure {
        let exit = if error.is_storage() { Exit::Poisoned } else { Exit::Failed };
        Failure::new(exit, error.to_string())
    }
}

impl From<AppendError> for Failure {
    fn from(error: AppendError) -> Failure {
        let advice = "free some disk space, or use smaller segments (--segment-bytes)";
        match error {
            AppendError::Poisoned(_) => Failure::new(Exit::Poisoned, error.to_string()),
            AppendError::Full(_) => Failure::from(error.to_string()).with_note(advice),
            _ => error.to_string().into(),
        }
    }
}

impl From<ChangeError> for Failure {
    fn from(error: ChangeError) -> Failure {
        match error {
            ChangeError::Poisoned(_) => Failure::new(Exit::Poisoned, error.to_string()),
            _ => error.to_string().into(),
        }
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        match &error {
            ReadError::Lost { range } => {
                let missing_records = Some(range.start.get()..range.end.get());
                Failure { missing_records, ..Failure::no(error.to_string()) }
            }
            ReadError::Corrupt(_) | ReadError::Missing { .. } | ReadError::Truncated { .. } => {
                Failure::no(error.to_string())
            }
            _ => error.to_string().into(),
        }
    }
}
