//! Appends the trims, deletions, renewals and aborts that `retention::expiry` has decided on.
//!
//! A renewal is an operation that restarts the idle time after which a stream expires. A proposal
//! is an operation of the cleaner, or of the erasure of a key, which takes the same path.

use super::submit::admit_operation;
use super::{StreamAppend, StreamSubmission, TransactionRequest};
use crate::jobs::Job;
use crate::streams::error::StreamError;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::retention::expiry::{DueOperation, StreamUse};
use crate::streams::shared::LiveTable;
use crate::wal::space_use::SpaceUse;
use crate::{Epoch, Lsn};

impl ReplicaStreams {
    /// Appends an operation from [`ReplicaStreams::due`], unless it has become obsolete. If the log
    /// has no capacity, the next call of `due` returns the operation again.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::submit`].
    pub fn submit_due(&self, epoch: Epoch, due: &DueOperation) -> Result<(), StreamError> {
        if !self.try_submit_due(epoch, due)? {
            self.defer_due(due);
        }
        Ok(())
    }

    /// Makes the next call of [`ReplicaStreams::due`] return an operation again.
    pub fn defer_due(&self, due: &DueOperation) {
        self.retention.expiry.lock().defer(due);
    }

    /// Like [`ReplicaStreams::submit_due`], but returns false if the log has no capacity.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::submit`].
    pub fn try_submit_due(&self, epoch: Epoch, due: &DueOperation) -> Result<bool, StreamError> {
        if let Some((id, first_lsn)) = due.aborted_transaction() {
            // An abort from an earlier leader epoch is dropped: the timeout has begun anew.
            return Ok(!due.was_found_in(epoch) || self.submit_abort(epoch, id, first_lsn)?);
        }
        let mut live = self.lock_as_leader(epoch)?;
        live.roll_back_refused(self.log.shared());
        let (parts, space_use) = due.parts();
        for part in parts {
            // If the log has no capacity, the caller retries all parts. Those that were already
            // appended are then obsolete, so none is appended twice.
            if !self.admit_due(&mut live, part, space_use)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Aborts the transaction that began at `first_lsn`. Returns false if the log has no capacity.
    fn submit_abort(&self, epoch: Epoch, id: &str, first_lsn: Lsn) -> Result<bool, StreamError> {
        let parts = [StreamAppend::to_transactional_id(id, TransactionRequest::Abort(first_lsn))];
        loop {
            match self.submit(epoch, &parts, None) {
                Ok(StreamSubmission::NoRoom) => return Ok(false),
                Ok(StreamSubmission::New(..)) => {
                    self.streams.warn(format!(
                        "aborted the transaction of the id {id:?}: it has exceeded its \
                         transaction.timeout.ms, has lost records to a trim or to retention, or \
                         began before a restore, repair or rollback"
                    ));
                    return Ok(true);
                }
                // The transaction has ended meanwhile.
                Ok(_) => return Ok(true),
                Err(StreamError::Unprepared(prerequisite)) => self.fulfill(prerequisite)?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Checks an operation again, and appends it unless it is obsolete. Returns false if the log
    /// has no capacity.
    fn admit_due(
        &self,
        live: &mut LiveTable,
        due: &DueOperation,
        space_use: SpaceUse,
    ) -> Result<bool, StreamError> {
        let operation = due.confirm(live, &self.retention.expiry.lock());
        let Some(operation) = operation else { return Ok(true) };
        let admitted = admit_operation(live, self.log.shared(), &operation, space_use);
        if let Some(proposal) = due.proposal() {
            if matches!(admitted, Ok(true)) {
                proposal.handle_appended(live);
            }
            return admitted;
        }
        match admitted {
            // A repair has discarded records. Retention waits until an operator accepts that.
            Err(error @ StreamError::Lost(_)) => {
                self.log.shared().jobs.record_error(Job::StreamRetention, error);
                Ok(true)
            }
            // A client has deleted the stream, which stays in the table only for its branches.
            Err(error) if error.is_refusal() => Ok(true),
            result => result,
        }
    }

    /// On a leader, records that a client uses a stream. Deletes the stream if it has expired, and
    /// renews it in the log if that is due. Returns whether an operation was appended.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::submit`].
    pub fn note_use(
        &self,
        epoch: Epoch,
        stream: &str,
        kind: StreamUse,
    ) -> Result<bool, StreamError> {
        let mut live = self.lock_as_leader(epoch)?;
        self.expire_or_renew(&mut live, stream, kind)
    }

    /// Like [`ReplicaStreams::note_use`], for a caller that has locked the table.
    pub(super) fn expire_or_renew(
        &self,
        live: &mut LiveTable,
        name: &str,
        kind: StreamUse,
    ) -> Result<bool, StreamError> {
        let Ok(stream) = live.table.find(name) else {
            return Ok(false);
        };
        if !stream.may_expire() {
            return Ok(false);
        }

        let reading = self.retention.read_clocks();
        let operation = self.retention.expiry.lock().handle_use(&live.table, stream, kind, reading);
        let Some(operation) = operation else { return Ok(false) };
        let first_lsn = live.table.end_lsn();
        // Any reader can cause this operation, so it must not take the last space of a full disk,
        // which is kept for an operator's changes.
        let space_use = operation.space_use().min(SpaceUse::Positions);
        let is_appended = admit_operation(live, self.log.shared(), &operation, space_use)?;
        if is_appended {
            self.retention.restart_idle_timer(live, name, first_lsn);
        }
        Ok(is_appended)
    }
}
