//! Decides whether to report a divergence: the backup has records that this log does not have.
//!
//! A leader that was paused or cut off finds the records of its successor in the backup, before it
//! learns that it is deposed. That is no fault of the backup.
//!
//! Invariants
//!  DEPOSED-1. Only a node whose leadership is confirmed reports a divergence.
//!      Test: `a_deposed_leader_does_not_blame_the_backup` in cli/tests/cluster/uncommitted.rs.

use cairnlog_backup::{BackupError, Copied};

use crate::node::Log;

#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Divergence {
    #[default]
    NotFound,
    /// A divergence was found at `found_ms`, on the clock of the event loop. No quorum has
    /// confirmed yet that this node still led then.
    Suspected {
        found_ms: u64,
    },
    Confirmed,
}

impl Divergence {
    /// The state after a step with this result.
    pub(super) fn after(self, log: &Log, result: &Result<Copied, BackupError>) -> Divergence {
        if !matches!(result, Err(BackupError::Diverged(_))) {
            return Divergence::NotFound;
        }
        let found_ms = match self {
            Divergence::NotFound => log.handle.now_ms(),
            Divergence::Suspected { found_ms } => found_ms,
            Divergence::Confirmed => return self,
        };
        if log.try_confirm_leadership(found_ms) {
            Divergence::Confirmed
        } else {
            Divergence::Suspected { found_ms }
        }
    }

    pub(super) fn is_suspected(self) -> bool {
        matches!(self, Divergence::Suspected { .. })
    }
}
