//! Keeps a program from breaking a `StateLog` or a `StreamLog` through the `Log` that these lend to
//! it. Such a handle names its *manager*, and refuses to write checkpoints. Under a `StreamLog`, it
//! also refuses truncations and their undo.

use super::Log;
use crate::ChangeError;

/// A type that keeps its state in the checkpoints of a log, and lends that log to the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Manager {
    /// Notices a truncation itself.
    StateLog,
    /// Cannot follow a truncation.
    StreamLog,
}

impl Manager {
    fn refuse(self, operation: &'static str) -> ChangeError {
        let manager = match self {
            Manager::StateLog => "StateLog",
            Manager::StreamLog => "StreamLog",
        };
        ChangeError::Managed { operation, manager }
    }
}

impl Log {
    /// The handle that `manager` lends to the program. Its clones refuse the same calls.
    pub(crate) fn managed_by(&self, manager: Manager) -> Log {
        Log { manager: Some(manager), ..self.clone() }
    }

    pub(super) fn check_may_checkpoint(&self) -> Result<(), ChangeError> {
        match self.manager {
            Some(manager) => Err(manager.refuse("write a checkpoint")),
            None => Ok(()),
        }
    }

    pub(super) fn check_may_truncate(&self) -> Result<(), ChangeError> {
        self.refuse_under_streams("truncate the log")
    }

    /// The records of a fork have offsets in their streams, which a `StreamLog` would assign again.
    pub(crate) fn check_may_append_fork(&self) -> Result<(), ChangeError> {
        self.refuse_under_streams("undo a truncation")
    }

    fn refuse_under_streams(&self, operation: &'static str) -> Result<(), ChangeError> {
        match self.manager {
            Some(Manager::StreamLog) => Err(Manager::StreamLog.refuse(operation)),
            Some(Manager::StateLog) | None => Ok(()),
        }
    }
}
