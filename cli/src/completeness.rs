//! Collects reports that records are missing from the result of a command, and turns them into
//! messages and an exit code.
//!
//! A read, a restore, a prune or an erasure that meets a gap reports it here, and goes on with the
//! records that it can reach.
//!
//! Invariants
//!  COMPLETENESS-1. After a loss or a doubt, the command does not exit with 0.
//!  COMPLETENESS-2. A removal that somebody asked for changes no exit code.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::exit::{Exit, Failure};
use crate::output::print_message;

/// Collects the reports of missing records; `main` creates one for the command. Each report is
/// printed at once, because a command can run for days. It names the records, by a range or a time,
/// and the next step if there is one.
#[derive(Default)]
pub(crate) struct Completeness {
    is_incomplete: AtomicBool,
}

impl Completeness {
    /// Reports that the result lacks, or may lack, records that nobody asked to remove. For an
    /// erasure, it reports that records remain, or may remain. The command will not exit with 0.
    pub(crate) fn incomplete(&self, what: impl Display) {
        self.is_incomplete.store(true, Ordering::Relaxed);
        print_message(what);
    }

    /// Warns that the result lacks records whose removal was asked for, now or earlier: by a prune,
    /// a trim, a retention or compaction by key. The exit code does not change.
    pub(crate) fn removed(&self, what: impl Display) {
        print_message(format_args!("warning: {what}"));
    }

    /// The final result of the command: exit code 1 instead of 0 if it has called `incomplete`. A
    /// failure keeps its exit code.
    pub(crate) fn conclude(self, result: Result<(), Failure>) -> Result<(), Failure> {
        match result {
            Err(failure) if failure.exit != Exit::Done => Err(failure),
            _ if self.is_incomplete.into_inner() => Err(Exit::No.into()),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exit_of(completeness: Completeness, result: Result<(), Failure>) -> Exit {
        completeness.conclude(result).err().map_or(Exit::Done, |failure| failure.exit)
    }

    fn after_a_loss() -> Completeness {
        let completeness = Completeness::default();
        completeness.incomplete("the records 3..5 are lost");
        completeness
    }

    #[test]
    fn a_loss_is_no_success() {
        assert_eq!(exit_of(after_a_loss(), Ok(())), Exit::No, "COMPLETENESS-1");
        let closed_pipe = Err(Exit::Done.into());
        assert_eq!(exit_of(after_a_loss(), closed_pipe), Exit::No, "COMPLETENESS-1");
        assert_eq!(exit_of(after_a_loss(), Err("no space".into())), Exit::Failed);
    }

    #[test]
    fn a_removal_only_warns() {
        let completeness = Completeness::default();
        completeness.removed("the prune drops 7 live records");
        assert_eq!(exit_of(completeness, Ok(())), Exit::Done, "COMPLETENESS-2");
    }
}
