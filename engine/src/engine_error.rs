//! [`EngineError`], which holds the errors of all main types, and the conversion of errors to
//! [`io::Error`].

use std::io::{self, ErrorKind};

use crate::ConsumerError;
use crate::errors::{
    AppendError, ChangeError, ConfigError, IoFailure, OpenError, ReadError, StateError,
};
use crate::offline::{ForkError, RepairError};
#[cfg(feature = "streams")]
use crate::streams::StreamError;

/// Any error of a log that has no replicas, for programs that handle them all alike. `?` converts
/// each of them to this type, and also to [`io::Error`].
///
/// The message and the source are those of the inner error. An `io::Error` has the
/// [kind](EngineError::kind) of the error, and holds this type.
///
/// ```
/// use cairnlog_engine::{EngineError, Log};
///
/// fn copy_last(log: &Log) -> Result<(), EngineError> {
///     if let Some(record) = log.last_record()? {
///         log.append(record.bytes())?;
///     }
///     Ok(())
/// }
///
/// fn note(log: &Log, text: &str) -> std::io::Result<()> {
///     log.append(text.as_bytes())?;
///     Ok(())
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A log could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// An append, a sync or a close failed.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// Records could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A trim, a truncation or a checkpoint failed.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// A call of a [`Consumer`](crate::Consumer) failed.
    #[error(transparent)]
    Consumer(#[from] ConsumerError),
    /// A call of a [`StreamLog`](crate::streams::StreamLog) failed.
    #[cfg(feature = "streams")]
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// A call of a [`StateLog`](crate::StateLog) failed.
    #[error(transparent)]
    State(#[from] StateError),
    /// A repair failed.
    #[error(transparent)]
    Repair(#[from] RepairError),
    /// A file with truncated records could not be read.
    #[error(transparent)]
    Fork(#[from] ForkError),
    /// An error of the program's own I/O.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl EngineError {
    /// The kind of [`io::Error`] that describes this error best.
    ///
    /// If a system call failed, this is the kind of its error. But a poisoned log, and an append
    /// whose outcome is unknown, have [`ErrorKind::Other`]: a retry must not seem safe. So have the
    /// errors of offline tools.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            EngineError::Config(_) => ErrorKind::InvalidInput,
            EngineError::Open(error) => kind_of_open(error),
            EngineError::Append(error) => kind_of_append(error),
            EngineError::Read(error) => kind_of_read(error),
            EngineError::Change(error) => kind_of_change(error),
            EngineError::Consumer(error) => kind_of_consumer(error),
            #[cfg(feature = "streams")]
            EngineError::Stream(error) => kind_of_stream(error),
            EngineError::State(error) => kind_of_state(error),
            EngineError::Io(error) => error.kind(),
            EngineError::Repair(_) | EngineError::Fork(_) => ErrorKind::Other,
        }
    }
}

impl From<EngineError> for io::Error {
    fn from(error: EngineError) -> io::Error {
        match error {
            EngineError::Io(error) => error,
            error => io::Error::new(error.kind(), error),
        }
    }
}

macro_rules! convert_to_io_error {
    ($($error:ty),*) => {$(
        impl From<$error> for io::Error {
            fn from(error: $error) -> io::Error {
                EngineError::from(error).into()
            }
        }
    )*};
}

convert_to_io_error!(ConfigError, OpenError, AppendError, ReadError, ChangeError);
convert_to_io_error!(ConsumerError, StateError, RepairError, ForkError);
#[cfg(feature = "streams")]
convert_to_io_error!(StreamError);

fn kind_of_failure(failure: &IoFailure) -> ErrorKind {
    failure.source.kind()
}

fn kind_of_open(error: &OpenError) -> ErrorKind {
    match error {
        OpenError::NotFound(_) => ErrorKind::NotFound,
        OpenError::Locked(_) => ErrorKind::ResourceBusy,
        OpenError::Version { .. } | OpenError::NeedsStreams(_) => ErrorKind::Unsupported,
        OpenError::Superblock { .. } | OpenError::Damaged { .. } => ErrorKind::InvalidData,
        OpenError::Config(_)
        | OpenError::NotALog { .. }
        | OpenError::NotAFile(_)
        | OpenError::AnotherLog { .. }
        | OpenError::Replica(_) => ErrorKind::InvalidInput,
        OpenError::Full(failure) | OpenError::Io(failure) => kind_of_failure(failure),
    }
}

fn kind_of_append(error: &AppendError) -> ErrorKind {
    match error {
        AppendError::RecordTooLarge { .. }
        | AppendError::BatchTooLarge { .. }
        | AppendError::Empty
        | AppendError::ReservedProducer { .. } => ErrorKind::InvalidInput,
        AppendError::Full(failure) | AppendError::NoSegment(failure) => kind_of_failure(failure),
        AppendError::Closed => ErrorKind::BrokenPipe,
        AppendError::InDoubt(_) | AppendError::Poisoned(_) | AppendError::NotLeading => {
            ErrorKind::Other
        }
    }
}

fn kind_of_read(error: &ReadError) -> ErrorKind {
    match error {
        ReadError::OutOfRange { .. } | ReadError::Truncated { .. } | ReadError::Removed { .. } => {
            ErrorKind::NotFound
        }
        ReadError::Corrupt(_) | ReadError::Lost { .. } | ReadError::Missing { .. } => {
            ErrorKind::InvalidData
        }
        ReadError::Io(failure) => kind_of_failure(failure),
        ReadError::Poisoned(_) | ReadError::Cold(_) => ErrorKind::Other,
    }
}

fn kind_of_change(error: &ChangeError) -> ErrorKind {
    match error {
        ChangeError::OutOfRange { .. }
        | ChangeError::CellTooLarge { .. }
        | ChangeError::Outdated { .. }
        | ChangeError::Trimmed { .. }
        | ChangeError::Compacted { .. }
        | ChangeError::BeforeCheckpoints { .. }
        | ChangeError::CatchingUp { .. }
        | ChangeError::NoWayBack { .. }
        | ChangeError::ForkTooLarge { .. }
        | ChangeError::Committed { .. }
        | ChangeError::Managed { .. }
        | ChangeError::NoSuchPlace { .. } => ErrorKind::InvalidInput,
        ChangeError::NotTaken(failure)
        | ChangeError::NotTruncated(failure)
        | ChangeError::Full(failure) => kind_of_failure(failure),
        ChangeError::Unreadable(error) => kind_of_read(error),
        ChangeError::Closed => ErrorKind::BrokenPipe,
        ChangeError::Poisoned(_) => ErrorKind::Other,
    }
}

fn kind_of_consumer(error: &ConsumerError) -> ErrorKind {
    match error {
        ConsumerError::Name(_)
        | ConsumerError::OutOfRange { .. }
        | ConsumerError::Truncated { .. } => ErrorKind::InvalidInput,
        ConsumerError::InUse(_) => ErrorKind::ResourceBusy,
        ConsumerError::Damaged { .. } => ErrorKind::InvalidData,
        ConsumerError::Io(failure) => kind_of_failure(failure),
    }
}

#[cfg(feature = "streams")]
fn kind_of_stream(error: &StreamError) -> ErrorKind {
    match error {
        StreamError::Open(error) => kind_of_open(error),
        StreamError::Append(error) => kind_of_append(error),
        StreamError::Read(error) => kind_of_read(error),
        StreamError::Change(error) => kind_of_change(error),
        StreamError::Unknown(_)
        | StreamError::Deleted(_)
        | StreamError::Expired(_)
        | StreamError::OutOfRange { .. } => ErrorKind::NotFound,
        StreamError::Exists(_) => ErrorKind::AlreadyExists,
        StreamError::Newer { .. } => ErrorKind::Unsupported,
        StreamError::Lost(_) | StreamError::AnotherState | StreamError::NoTable { .. } => {
            ErrorKind::InvalidData
        }
        StreamError::OldList => ErrorKind::Other,
        // The stream refuses the call, for example because a condition does not hold.
        _ => ErrorKind::InvalidInput,
    }
}

fn kind_of_state(error: &StateError) -> ErrorKind {
    match error {
        StateError::Open(error) => kind_of_open(error),
        StateError::Append(error) => kind_of_append(error),
        StateError::Read(error) => kind_of_read(error),
        StateError::Change(error) => kind_of_change(error),
        StateError::Invalid { .. } => ErrorKind::InvalidInput,
        StateError::NoCheckpoint { .. } => ErrorKind::InvalidData,
        StateError::Apply { .. } | StateError::Restore { .. } => ErrorKind::Other,
    }
}
