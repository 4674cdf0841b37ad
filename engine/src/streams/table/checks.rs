//! Validates operations and the commits of consumer positions against the table of streams, before
//! they are appended.

use super::consumers::CONSUMERS_MAX;
use super::{Positions, StreamTable};
use crate::Lsn;
use crate::format::consumer::is_name;
use crate::streams::error::StreamError;
use crate::streams::operation::Operation;
use crate::streams::operation::remove::Remove;

/// A consumer position that an append wants to commit, before it is validated.
pub(in crate::streams) struct ProposedCommit<'a> {
    /// `None` for a consumer of the whole log.
    pub(in crate::streams) stream: Option<&'a str>,
    pub(in crate::streams) consumer: &'a str,
    /// `None` removes the consumer.
    pub(in crate::streams) next: Option<u64>,
    pub(in crate::streams) time_ms: u64,
    pub(in crate::streams) metadata: &'a str,
    /// The number of records that the same append adds to the stream.
    pub(in crate::streams) pending_records: u64,
    /// The number of earlier commits for this stream in the same append.
    pub(in crate::streams) pending_commits: usize,
}

impl StreamTable {
    /// Validates an operation against the current state.
    pub(in crate::streams) fn check(&self, operation: &Operation) -> Result<(), StreamError> {
        match operation {
            Operation::Create { stream, .. } => self.check_new(stream)?,
            Operation::Close { stream } => {
                self.find_open(stream)?;
            }
            Operation::Set { stream, .. }
            | Operation::Trim { stream, .. }
            | Operation::Skip { stream, .. }
            | Operation::Remove(Remove { stream, .. })
            | Operation::Delete { stream, .. }
            | Operation::Produce { stream, .. }
            | Operation::ProduceBatch { stream, .. }
            | Operation::Mark { stream, .. }
            | Operation::Fence { stream, .. }
            | Operation::Configure { stream, .. }
            | Operation::Renew { stream } => {
                self.find(stream)?;
            }
            // Skip the check for lost operations below: this operation is what clears the loss.
            Operation::AcceptLoss { .. } => return Ok(()),
            // `check_commit` checks the position of a commit.
            Operation::Commit { .. }
            | Operation::Expire { .. }
            | Operation::ForgetProducers { .. }
            | Operation::Logs(_)
            | Operation::ProduceBatches(_)
            | Operation::Transaction { .. }
            | Operation::Tier { .. }
            | Operation::Erase { .. } => {}
        }
        self.check_no_lost_operations()
    }

    /// Checks that a position is in range, and that there is capacity for its consumer. The stream
    /// need not exist, because the same append may create it.
    pub(in crate::streams) fn check_commit(
        &self,
        commit: &ProposedCommit<'_>,
    ) -> Result<(), StreamError> {
        self.check_no_lost_operations()?;
        if !is_name(commit.consumer) {
            return Err(StreamError::Client(commit.consumer.to_owned()));
        }

        let range = match commit.stream {
            Some(name) => {
                let stored_end = self.find(name).map_or(0, |stream| stream.next_sequence);
                0..stored_end + commit.pending_records
            }
            None => Lsn::FIRST.get()..self.end_lsn.get(),
        };
        if let Some(next) = commit.next
            && !(range.start..=range.end).contains(&next)
        {
            return Err(StreamError::out_of_range(commit.stream.unwrap_or_default(), next, range));
        }

        let no_positions = Positions::default();
        let positions = self.positions(commit.stream).unwrap_or(&no_positions);
        if !positions.has_capacity(commit.consumer, commit.time_ms, commit.pending_commits) {
            return Err(StreamError::TooManyConsumers(CONSUMERS_MAX));
        }
        positions.check_metadata(commit.consumer, commit.metadata, commit.pending_commits)
    }
}
