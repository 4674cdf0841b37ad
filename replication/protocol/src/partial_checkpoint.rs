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

use cairnlog_engine::Lsn;

use super::action::{Action, Operation};
use super::node::{Node, Role};
use super::node_id::NodeId;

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

/// A checkpoint that is not installed yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartialCheckpoint {
    offered: OfferedCheckpoint,
    /// The offset after the last chunk that was given to the disk.
    offset: u64,
    /// When [`Node::discard_abandoned_checkpoint`] first ran after that chunk. The timeout counts
    /// from then.
    idle_since_ms: Option<u64>,
}

impl Node {
    /// Decides at which offset the transfer of an offered checkpoint begins.
    pub(super) fn resume_or_start_over(&mut self, offered: OfferedCheckpoint) -> u64 {
        // A candidate tries to resume only once, because each failed attempt costs it a campaign.
        let is_candidate = matches!(self.role, Role::Candidate(_));
        let requests_max = if is_candidate { 1 } else { RESUME_REQUESTS_MAX };
        if let Some(partial) = self.partial_checkpoint
            && partial.offered == offered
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
        self.partial_checkpoint = Some(PartialCheckpoint { offered, offset, idle_since_ms: None });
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
