//! Handles a deletion or trim that a full disk has refused: makes space for it, or else tells the
//! client what an operator can do.

use std::sync::Arc;
use std::time::Instant;

use cairnlog_client::wire::request::{Failure, Outcome, Reason};

use crate::admission::{Append, Content};
use crate::node::{Log, failure};

const WAY_OUT: &str = "the disk is full, and the space that is reserved for this change is used \
                       up. Delete or trim one of the largest streams or topics, which `cairnlog \
                       du` lists, and run `cairnlog compact --confirm`. If that is refused too, \
                       restart the leader, or free other space on the disk";

impl Log {
    /// Handles the refusal of an append that has found no space. Returns `Ok` if the append would
    /// free much space, and the log has now made room for it, so that the caller should repeat it.
    pub(super) async fn make_space_or_fail(
        self: &Arc<Self>,
        refusal: Failure,
        append: &Append<'_>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let Content::Streams(parts) = append.content else { return Err(refusal) };
        let frees_space = parts.iter().any(|part| part.frees_space())
            && parts.iter().all(|part| part.record_count() == 0);
        if !frees_space || refusal.reason != Reason::Storage {
            return Err(refusal);
        }
        if Instant::now() < deadline
            && self.run_blocking(|log| log.replica().make_room_for_remedy()).await?
        {
            return Ok(());
        }
        Err(self.with_way_out(refusal))
    }

    /// Replaces the refusal with a final one that has the advice `WAY_OUT`, if retrying is useless:
    /// no other node with free space could lead, the log is down to the space reserved for
    /// deletions, and the leader is not just waiting for full followers to store its newest
    /// records. A client would otherwise retry until its timeout.
    fn with_way_out(&self, refusal: Failure) -> Failure {
        let has_no_successor = !self.handle.has_successor_with_capacity();
        if has_no_successor
            && self.replica().has_only_reserve()
            && !self.handle.is_ahead_of_capacity()
        {
            return failure(Outcome::Final, Reason::Storage, WAY_OUT);
        }
        refusal
    }
}
