//! Remembers how much of a checkpoint this replica has received, so that an interrupted download
//! resumes in the next flow (transfer of the log). `snapshot_install` fetches the chunks.
//!
//! A sender that cannot resume ends the flow. If it is a leader, it then offers a checkpoint again.
//! If it is a voter from which a candidate fetches, it does so in the next campaign.
//!
//! Invariants
//!
//! - RESUME-1. A transfer resumes only if the same peer offers the same LSN and size, and no other
//!   transfer has begun since. The sender ensures that the file is the same (SENDER-1). Test:
//!   `only_the_same_checkpoint_is_resumed`.
//! - RESUME-2. A transfer starts over if the sender does not resume it. Test:
//!   `a_transfer_starts_over_if_the_sender_does_not_resume`.
//! - RESUME-3. After a restart, the sender is known only as the leader of the epoch in which the
//!   transfer began. So the transfer resumes only in that epoch. Test:
//!   `a_stored_checkpoint_is_resumed_only_in_its_epoch`.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;

use super::action::{Action, Operation};
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::snapshot_install::CHUNK_BYTES_MAX;

/// Both sides give up a transfer that makes no progress for this long.
pub const RESUME_WITHIN_MS: u64 = 300_000;

/// A transfer starts over after this many unanswered requests to resume it on one connection. One
/// is not proof enough: the leader may have ignored it because it had just sent a newer offer.
const RESUME_REQUESTS_MAX: u32 = 2;

/// A checkpoint of a peer, as far as an offer identifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OfferedCheckpoint {
    pub(super) sender: NodeId,
    pub(super) state_lsn: Lsn,
    pub(super) state_bytes: u64,
}

/// The part of a checkpoint that this replica has received before its restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredCheckpoint {
    /// The epoch that this replica had promised when the transfer began.
    pub epoch: Epoch,
    /// The LSN of the checkpoint.
    pub state_lsn: Lsn,
    /// How many of its bytes are on the disk.
    pub received_bytes: u64,
}

impl StoredCheckpoint {
    /// Whether this is a part of the checkpoint that the leader of `epoch` offers (RESUME-3).
    fn is_part_of(self, offered: OfferedCheckpoint, epoch: Epoch) -> bool {
        // The sender may have served the first chunk of another file just before the restart, and
        // would continue that. And only the arrival of the last chunk completes a file.
        let resumable = CHUNK_BYTES_MAX as u64 + 1..offered.state_bytes;
        self.epoch == epoch
            && self.state_lsn == offered.state_lsn
            && resumable.contains(&self.received_bytes)
    }
}

/// What is known of the checkpoint to which the received chunks belong.
#[derive(Clone, Copy, Debug)]
enum Origin {
    Offered(OfferedCheckpoint),
    Stored(StoredCheckpoint),
}

/// A checkpoint that is not installed yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartialCheckpoint {
    origin: Origin,
    /// The offset after the last chunk that was given to the disk.
    offset: u64,
    /// When [`Node::discard_abandoned_checkpoint`] first ran after that chunk. The timeout counts
    /// from then.
    idle_since_ms: Option<u64>,
}

impl Node {
    /// Call this at the start, if the disk has a part of a checkpoint.
    pub fn handle_stored_checkpoint(&mut self, stored: StoredCheckpoint) {
        self.partial_checkpoint = Some(PartialCheckpoint {
            origin: Origin::Stored(stored),
            offset: stored.received_bytes,
            idle_since_ms: None,
        });
    }

    /// Decides at which offset the transfer of an offered checkpoint begins.
    pub(super) fn resume_or_start_over(&mut self, offered: OfferedCheckpoint) -> u64 {
        // A candidate tries to resume only once, because each failed attempt costs it a campaign.
        let is_candidate = matches!(self.role, Role::Candidate(_));
        let requests_max = if is_candidate { 1 } else { RESUME_REQUESTS_MAX };
        let epoch = self.promised().epoch;
        let is_same = |origin| match origin {
            Origin::Offered(earlier) => earlier == offered,
            Origin::Stored(stored) => !is_candidate && stored.is_part_of(offered, epoch),
        };
        if let Some(partial) = self.partial_checkpoint
            && is_same(partial.origin)
            && let Some(peer) = self.peers.get_mut(&offered.sender)
            && peer.resume_requests < requests_max
        {
            peer.resume_requests += 1;
            return partial.offset;
        }
        // The old chunks are given up before a new one is requested (RESUME-1).
        self.record_received(offered, 0);
        0
    }

    /// Records that the disk was given the bytes of a checkpoint before `offset`.
    pub(super) fn record_received(&mut self, offered: OfferedCheckpoint, offset: u64) {
        let origin = Origin::Offered(offered);
        self.partial_checkpoint = Some(PartialCheckpoint { origin, offset, idle_since_ms: None });
        if let Some(peer) = self.peers.get_mut(&offered.sender) {
            peer.resume_requests = 0;
        }
    }

    /// Removes a partial checkpoint that has not grown for [`RESUME_WITHIN_MS`]. Call it
    /// periodically.
    pub fn discard_abandoned_checkpoint(&mut self, now_ms: u64) {
        let is_abandoned = |partial: &mut PartialCheckpoint| {
            now_ms.saturating_sub(*partial.idle_since_ms.get_or_insert(now_ms)) >= RESUME_WITHIN_MS
        };
        if self.partial_checkpoint.take_if(is_abandoned).is_some() {
            self.act(Action::Run(Operation::DiscardCheckpoint));
        }
    }
}
