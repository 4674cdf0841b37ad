//! Runs the operations of the node on its log.
//!
//! An operation returns when it is durable. Only the chunks of a checkpoint become durable
//! together, with the last one. The disk thread runs the operations one after the other.
//!
//! Invariant STORAGE-1: operations run in the order in which the node requested them, so everything
//! appended before a promise is durable with the promise. Test: `no_promise_is_broken` in
//! `tests/cluster.rs`.

use std::io::Write;

use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::replica::{LogStart, PromiseError, RawError, TransferWriter};
use cairnlog_engine::{Lsn, Promise};

use super::{Done, Storage, StorageError, is_final};
use crate::protocol::action::{Operation, SnapshotChunk};
use crate::protocol::snapshot_install::STATE_BYTES_MAX;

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
            Operation::Cut { number, at } => match self.replica.truncate_to(at) {
                Ok(truncated) => {
                    self.note_given_up(truncated, None);
                    Ok(Done::Cut(number, true))
                }
                Err(error) => self.note_change_error(error).map(|()| Done::Cut(number, false)),
            },
            Operation::TakeState(chunk) => match self.write_chunk(&chunk) {
                Ok(done) => Ok(Done::StateTaken(chunk.number, done)),
                Err(error) => {
                    self.note_change_error(error).map(|()| Done::StateTaken(chunk.number, false))
                }
            },
            Operation::InstallSnapshot { number, beginning, kept, state_lsn } => {
                match self.install_snapshot(&beginning, kept, state_lsn) {
                    Ok(()) => Ok(Done::Cut(number, true)),
                    Err(error) => self.note_change_error(error).map(|()| Done::Cut(number, false)),
                }
            }
            Operation::Append(bytes) => match self.replica.append_raw(&bytes) {
                Ok(()) => Ok(Done::Durable(self.replica.durable_place())),
                Err(RawError::Append(error)) if is_final(&error) => Err(error.into()),
                Err(error) => {
                    if let RawError::Append(error) = &error {
                        self.note_refused(error);
                    }
                    Ok(Done::Refused)
                }
            },
            Operation::Begin(promise) => self.start_epoch(promise),
            Operation::Refilled => {
                self.replica.clear_data_loss()?;
                self.metadata.lock().missing = None;
                Ok(Done::Refilled)
            }
        }
    }

    /// Makes a promise durable. The first attempt may return an earlier append error, for example
    /// of a full disk. That is no reason to refuse the promise, so there is a second attempt.
    fn promise(&self, promise: Promise) -> Result<(), PromiseError> {
        match self.replica.promise(promise) {
            Err(PromiseError::Append(error)) if !is_final(&error) => {
                self.replica.promise(promise)?
            }
            promised => promised?,
        }
        self.metadata.lock().promised = promise;
        Ok(())
    }

    fn start_epoch(&self, promise: Promise) -> Result<Done, StorageError> {
        if self.replica.promised() != promise {
            return Ok(Done::NotBegun);
        }
        match self.replica.lead() {
            Ok(ticket) => match ticket.wait() {
                Ok(_) => Ok(Done::Began(promise, self.replica.durable_place())),
                Err(error) if is_final(&error) => Err(error.into()),
                Err(_) => Ok(Done::NotBegun),
            },
            Err(PromiseError::Append(error)) if is_final(&error) => Err(error.into()),
            Err(PromiseError::Change(error)) => Err(error.into()),
            Err(error) => {
                if let PromiseError::Append(error) = &error {
                    self.note_refused(error);
                }
                Ok(Done::NotBegun)
            }
        }
    }

    /// Writes a chunk of a checkpoint. False if it does not continue the previous one, makes the
    /// checkpoint too large, or cannot be written.
    fn write_chunk(&self, chunk: &SnapshotChunk) -> Result<bool, ChangeError> {
        let mut received = self.received_checkpoint.lock();
        if chunk.offset == 0 {
            *received = None;
            *received = Some((self.replica.take_transfer(chunk.state_lsn)?, 0));
        }
        let bytes = chunk.bytes.len() as u64;
        let continues = |received: &mut (TransferWriter, u64)| received.1 == chunk.offset;
        let fits = chunk.offset.saturating_add(bytes) <= STATE_BYTES_MAX;
        let Some((mut writer, at)) = received.take_if(continues).filter(|_| fits) else {
            return Ok(false);
        };
        if let Err(error) = writer.write_all(&chunk.bytes) {
            let text = format!("cannot store the leader's checkpoint: {error}");
            *self.refused.lock() = Some(text);
            return Ok(false);
        }
        if chunk.is_last {
            writer.finish()?;
        } else {
            *received = Some((writer, at + bytes));
        }
        Ok(true)
    }

    /// Installs the received checkpoint and starts the log anew. Records that the other log may
    /// lack go to a fork file: those after the position where both logs diverge or, if that is
    /// unknown, those above `commit_lsn`.
    fn install_snapshot(
        &self,
        beginning: &LogStart,
        kept: Option<(u64, u64)>,
        state_lsn: Lsn,
    ) -> Result<(), ChangeError> {
        let kept = kept.map(|at| self.replica.place_at(at)).transpose();
        let kept = kept.map_err(ChangeError::Unreadable)?.flatten();
        let kept_lsn = kept.map_or_else(|| self.replica.commit_lsn(), |place| place.lsn);
        let truncated = self.replica.install_snapshot(beginning, kept_lsn, state_lsn)?;
        self.note_given_up(truncated, Some(state_lsn));
        Ok(())
    }

    /// Returns the error if the log must be reopened. Otherwise keeps it for
    /// [`Storage::take_refused`], because an operator must act. Ignores it if the log only lacks
    /// the requested position.
    fn note_change_error(&self, error: ChangeError) -> Result<(), StorageError> {
        match error {
            ChangeError::Poisoned(_) | ChangeError::Closed => return Err(error.into()),
            // The node compares both logs again.
            ChangeError::NoSuchPlace { .. } | ChangeError::OutOfRange { .. } => {}
            _ => *self.refused.lock() = Some(error.to_string()),
        }
        Ok(())
    }
}
