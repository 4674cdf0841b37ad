//! Runs the operations of the node on its log.
//!
//! An operation returns once its effect is durable, except for the chunks of a checkpoint, which
//! become durable together with the last chunk. The disk thread runs one operation at a time. An
//! operation is refused if the log cannot carry it out but remains usable. Only failures that
//! require reopening the log are errors.
//!
//! Invariant STORAGE-1: operations run in the order in which the node requested them, so everything
//! appended before a promise is durable with the promise. Test: `no_promise_is_broken` in
//! `tests/cluster.rs`.

use std::io::Write;

use cairnlog_datadir::storage_error::{StorageError, is_final};
use cairnlog_engine::Lsn;
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::replica::{LogPosition, LogStart, Promise, PromiseError, RawError};
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_protocol::action::{Operation, Outcome, SnapshotChunk};
use cairnlog_protocol::segment_offset::SegmentOffset;

use super::{Done, ReceivedCheckpoint, Storage};

impl Storage {
    /// Runs an operation.
    ///
    /// # Errors
    /// The disk failed; see [`StorageError`].
    pub(crate) fn run(&self, operation: Operation) -> Result<Done, StorageError> {
        match operation {
            Operation::Promise(promise) => match self.promise(promise) {
                Ok(()) => Ok(Done::Promised(promise)),
                // The node requests only increasing promises, so the log already has this one or a
                // later one.
                Err(PromiseError::Promised(current)) => Ok(Done::Promised(current)),
                Err(PromiseError::Append(error)) => Err(error.into()),
                Err(PromiseError::Change(error)) => Err(error.into()),
                Err(_) => Ok(Done::NotBegun),
            },
            Operation::Truncate { number, at } => {
                let outcome = self.truncate(at).or_else(|error| self.refuse_unless_fatal(error))?;
                Ok(Done::Truncated { number, outcome })
            }
            Operation::WriteChunk(chunk) => {
                let outcome =
                    self.write_chunk(&chunk).or_else(|error| self.refuse_unless_fatal(error))?;
                Ok(Done::ChunkWritten { number: chunk.number, outcome })
            }
            Operation::DiscardCheckpoint => {
                self.discard_received_checkpoint();
                Ok(Done::CheckpointDiscarded)
            }
            Operation::InstallSnapshot { number, beginning, kept, state_lsn } => {
                let installed = self.install_snapshot(&beginning, kept, state_lsn);
                let outcome = installed.or_else(|error| self.refuse_unless_fatal(error))?;
                Ok(Done::Truncated { number, outcome })
            }
            Operation::Horizon { number, received_lsn } => {
                let installed = received_lsn
                    .map_or(Ok(()), |lsn| ReplicaStreams::install_checkpoint(&self.replica, lsn));
                if let Err(error) = installed {
                    self.refuse_unless_fatal(error)?;
                    return Ok(Done::Horizon { number, lsn: None });
                }
                Ok(Done::Horizon { number, lsn: Some(self.replica.horizon_lsn()) })
            }
            Operation::Append(bytes) => self.append(&bytes),
            Operation::Begin(promise) => self.start_epoch(promise),
            Operation::Refilled => {
                self.replica.clear_data_loss()?;
                self.metadata.lock().missing = None;
                Ok(Done::Refilled)
            }
        }
    }

    fn truncate(&self, at: LogPosition) -> Result<Outcome, ChangeError> {
        let truncated = self.replica.truncate_to(at)?;
        self.record_discarded(truncated, None);
        self.record_flow_start();
        Ok(Outcome::Completed)
    }

    /// Notes that a flow (a transfer of the log to this node) has started under the current
    /// promise. A flow starts with a truncation or with a snapshot.
    fn record_flow_start(&self) {
        let promised = self.metadata.lock().promised;
        *self.flow_promise.lock() = Some(promised);
        // A candidate's flow comes from a voter, and not from a leader.
        if promised.leader.incarnation != self.identity.incarnation {
            *self.witnessed_epoch.lock() = promised.epoch;
        }
    }

    /// Whether a flow has started under the current promise.
    fn has_started_flow(&self) -> bool {
        let promised = self.metadata.lock().promised;
        *self.flow_promise.lock() == Some(promised)
    }

    /// Notes that the log has refused to truncate committed records for a sender. Returns true if
    /// the operator need not be told: this is the first such refusal under a promise to another
    /// node. That leader may have used an outdated summary of this log. It gets a new summary with
    /// the refusal, so only a real conflict happens twice.
    fn note_first_conflict(&self) -> bool {
        let promised = self.metadata.lock().promised;
        let earlier = self.conflict_promise.lock().replace(promised);
        earlier != Some(promised) && promised.leader.incarnation != self.identity.incarnation
    }

    /// Appends a slice of another replica's log.
    fn append(&self, bytes: &[u8]) -> Result<Done, StorageError> {
        match self.replica.append_raw(bytes) {
            Ok(()) => Ok(Done::Durable(self.replica.durable_place())),
            Err(RawError::Append(error)) if is_final(&error) => Err(error.into()),
            Err(RawError::Append(error)) => {
                self.record_refusal(&error);
                Ok(Done::Refused)
            }
            Err(_) => Ok(Done::Refused),
        }
    }

    /// Makes a promise durable. The first attempt may return an earlier append error, for example
    /// from a full disk. Such an error must not fail the promise, so the call is retried once.
    fn promise(&self, promise: Promise) -> Result<(), PromiseError> {
        match self.replica.promise(promise) {
            Err(PromiseError::Append(error)) if !is_final(&error) => {
                self.replica.promise(promise)?;
            }
            result => result?,
        }
        self.metadata.lock().promised = promise;
        Ok(())
    }

    /// Writes the first batch of the promised epoch, and waits until that batch is durable.
    fn start_epoch(&self, promise: Promise) -> Result<Done, StorageError> {
        if self.replica.promised() != promise {
            return Ok(Done::NotBegun);
        }
        let witnessed_epoch = *self.witnessed_epoch.lock();
        match self.replica.lead_after(witnessed_epoch) {
            Ok(ticket) => match ticket.wait() {
                Ok(_) => {
                    *self.witnessed_epoch.lock() = promise.epoch;
                    Ok(Done::Began(promise, self.replica.durable_place()))
                }
                Err(error) if is_final(&error) => Err(error.into()),
                Err(_) => Ok(Done::NotBegun),
            },
            Err(PromiseError::Append(error)) if is_final(&error) => Err(error.into()),
            Err(PromiseError::Change(error)) => Err(error.into()),
            Err(PromiseError::Append(error)) => {
                self.record_refusal(&error);
                Ok(Done::NotBegun)
            }
            Err(_) => Ok(Done::NotBegun),
        }
    }

    /// Writes a chunk of a checkpoint. Refuses a chunk that does not continue the previous one
    /// or cannot be written, and then removes the earlier chunks. After the last chunk, the log
    /// verifies the whole file.
    fn write_chunk(&self, chunk: &SnapshotChunk) -> Result<Outcome, ChangeError> {
        let mut incoming = self.received_checkpoint.lock();
        if chunk.offset == 0 {
            // The unfinished checkpoint is discarded before the new one is created.
            *incoming = None;
            let writer = self.replica.take_transfer(chunk.state_lsn)?;
            *incoming = Some(ReceivedCheckpoint { writer, offset: 0 });
        }

        let Some(mut received) = incoming.take() else { return Ok(Outcome::Refused) };
        let end = chunk.offset.saturating_add(chunk.bytes.len() as u64);
        if received.offset != chunk.offset {
            received.writer.discard();
            return Ok(Outcome::Refused);
        }
        if let Err(error) = received.writer.write_all(&chunk.bytes) {
            let text = format!("cannot store the leader's checkpoint: {error}");
            *self.refused.lock() = Some(text);
            received.writer.discard();
            return Ok(Outcome::Refused);
        }

        if chunk.is_last {
            received.writer.finish()?;
        } else {
            received.offset = end;
            *incoming = Some(received);
        }
        Ok(Outcome::Completed)
    }

    fn discard_received_checkpoint(&self) {
        let received = self.received_checkpoint.lock().take();
        if let Some(received) = received {
            received.writer.discard();
        }
    }

    /// Installs the received checkpoint, and replaces the log with an empty one that starts at
    /// `beginning`. Records that the sender's log may lack go to a fork file: those after `kept`,
    /// the position where both logs diverge, or those above `commit_lsn` if that position is
    /// unknown.
    fn install_snapshot(
        &self,
        beginning: &LogStart,
        kept: Option<SegmentOffset>,
        state_lsn: Lsn,
    ) -> Result<Outcome, ChangeError> {
        let divergence = match kept {
            Some(at) => self.replica.place_at(at.into()).map_err(ChangeError::Unreadable)?,
            None => None,
        };
        let kept_lsn = match divergence {
            Some(divergence) => divergence.lsn,
            None => self.replica.commit_lsn(),
        };

        let truncated =
            ReplicaStreams::install_snapshot(&self.replica, beginning, kept_lsn, state_lsn)?;
        self.record_discarded(truncated, Some(state_lsn));
        self.record_flow_start();
        Ok(Outcome::Completed)
    }

    /// Turns the error of a change into a refusal, unless the log must be reopened. If an operator
    /// must act, keeps the reason for [`Storage::take_refused`].
    fn refuse_unless_fatal(&self, error: ChangeError) -> Result<Outcome, StorageError> {
        match error {
            ChangeError::Poisoned(_) | ChangeError::Closed => return Err(error.into()),
            // The log only lacks the requested position. The node compares both logs again.
            ChangeError::NoSuchPlace { .. } | ChangeError::OutOfRange { .. } => {}
            // No conflict: this log already follows the sender. After a reconnection, the sender
            // only did not know of its own slices that were still queued here.
            ChangeError::Committed { .. } if self.has_started_flow() => {}
            ChangeError::Committed { .. } if self.note_first_conflict() => {}
            _ => *self.refused.lock() = Some(error.to_string()),
        }
        Ok(Outcome::Refused)
    }
}
