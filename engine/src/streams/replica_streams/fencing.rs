//! Fences all transactional producers of a log that may have lost its newest records. Their epochs,
//! or records of their transactions, may be among the lost ones.
//!
//! Each node that knows of such a loss stores a request in its directory. While that node leads,
//! all transactional ids in its table count as fenced, also those in uncommitted records. With its
//! first operation on any such id, it appends the *fence*: an operation that fences these ids for
//! later leaders too.
//!
//! Invariant FENCING-1. A request stays until the committed log shows that a running leader has
//! stored the fence, or needs none. Tests: tests/streams/transactions/fencing.rs.

use super::ReplicaStreams;
use crate::Epoch;
use crate::directory::fence;
use crate::error::IoFailure;
use crate::replica::Replica;
use crate::streams::error::StreamError;

impl ReplicaStreams {
    /// Durably requests the fence. Call it before the replica leads.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn request_fence(replica: &Replica) -> Result<(), IoFailure> {
        fence::request(&*replica.log().shared().disk)
    }

    /// Withdraws the request if it is fulfilled (FENCING-1), and returns whether none is left. The
    /// leader of `epoch` must have been running since this replica was opened.
    ///
    /// # Errors
    /// The directory cannot be read or written.
    pub fn settle_fence(&self, epoch: Epoch) -> Result<bool, StreamError> {
        let shared = self.shared();
        if !fence::is_requested(&*shared.disk)? {
            return Ok(true);
        }
        let start_lsn = shared.epochs.lock().find(epoch).map(|entry| entry.lsn);
        let is_fulfilled =
            start_lsn.is_some_and(|lsn| self.streams.with_table(|table| table.is_past_fence(lsn)));
        if is_fulfilled {
            fence::withdraw(&*shared.disk)?;
        }
        Ok(is_fulfilled)
    }

    /// Whether the directory has a request for the fence. Always false for a standalone log: a
    /// truncation changes its timeline (the id of its history), which already fences its producers.
    pub(super) fn is_fence_requested(&self) -> Result<bool, IoFailure> {
        let shared = self.shared();
        let may_have_ids = shared.config.is_replica && shared.superblock.has_streams();
        Ok(may_have_ids && fence::is_requested(&*shared.disk)?)
    }
}
