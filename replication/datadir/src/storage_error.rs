//! How the log of a node fails.

use cairnlog_engine::errors::{AppendError, ChangeError, ReadError};

/// An error of the log. After a failed append or change, the outcome of the operation is unknown,
/// and the log must be reopened.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// An append failed.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// A change of the superblock failed.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// A read failed.
    #[error(transparent)]
    Read(#[from] ReadError),
}

impl StorageError {
    /// Whether the disk was full, and nothing was changed.
    pub fn is_full(&self) -> bool {
        matches!(self, StorageError::Change(ChangeError::Full(_)))
    }
}

/// Whether the error is permanent: the log accepts no more appends until it is reopened.
pub fn is_final(error: &AppendError) -> bool {
    matches!(error, AppendError::Poisoned(_) | AppendError::Closed)
}
