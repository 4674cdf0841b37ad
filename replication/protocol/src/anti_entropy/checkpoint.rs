//! Fetches a checkpoint from a peer, in parts, if this node cannot rebuild it from its own log. The
//! log says which checkpoints it can use.
//!
//! Any node may ask any peer: the node that lacks the checkpoint may be the leader. No segment is
//! repaired meanwhile, because it is usually a repair that waits for the checkpoint.
//!
//! A follower whose disk is full fetches a checkpoint that is ahead of its log in the same way. It
//! shows which records have been deleted since, so that their space can be freed.
//!
//! Invariants
//!
//! - FETCH-3. All parts come from one peer, in order, and have the same LSN and total size. Test:
//!   `a_checkpoint_comes_from_one_peer`.
//! - FETCH-4. A request that is repeated has a new number. A part does not name its offset, so a
//!   second response would pass for the next part. Test: `an_interrupted_fetch_resumes`.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::WantedCheckpoint;

use super::repair::{RESPONSE_TIMEOUT_MS, RETRY_MS};
use super::{AntiEntropy, Job, RepairTask};
use crate::layout::{CheckedRest, layout};
use crate::message::Message;
use crate::node_id::NodeId;
use crate::partial_checkpoint::RESUME_WITHIN_MS;

/// A transfer that has begun moves to the next peer after this many timeouts at which another peer
/// was connected.
const TIMEOUTS_BESIDE_OTHERS_MAX: u64 = 3;
/// The limit for a checkpoint that frees a full disk, because that one is kept in memory.
const IN_MEMORY_BYTES_MAX: u64 = 4 << 30;

layout! {
    /// Requests a part of a checkpoint.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct CheckpointRequest {
        /// Number of the transfer. It changes when a request is repeated.
        pub number: u64,
        /// The checkpoints that the sender can use.
        pub wanted: WantedCheckpoint,
        /// The number of bytes that the sender has received.
        pub offset: u64,
    }
}

layout! {
    /// The response to a [`CheckpointRequest`].
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct CheckpointPart {
        /// Number of the transfer.
        pub number: u64,
        /// LSN of the checkpoint.
        pub lsn: Lsn,
        /// Size of the checkpoint.
        pub total: u64,
        /// The bytes from the requested offset on. Empty if the sender has no such checkpoint, or
        /// cannot read it.
        pub bytes: Vec<u8> as CheckedRest,
    }
}

/// The transfer in progress, and when the next one may start.
#[derive(Debug, Default)]
pub(super) struct CheckpointFetch {
    current: Option<Transfer>,
    last_number: u64,
    retry_ms: u64,
    /// Whether the checkpoint is fetched to free a full disk, rather than for a repair.
    is_to_free_space: bool,
}

#[derive(Debug)]
struct Transfer {
    peer: NodeId,
    /// The peers to ask if this one fails.
    untried: Vec<NodeId>,
    /// The request for the next part.
    request: CheckpointRequest,
    /// The LSN and the size of the checkpoint; `None` before the first part.
    checkpoint: Option<(Lsn, u64)>,
    /// When the request times out; `None` while the log writes a part.
    deadline_ms: Option<u64>,
    silence: Silence,
}

/// The timeouts since the last part.
#[derive(Debug, Default)]
struct Silence {
    timeouts: u64,
    /// Those at which another peer was connected. At the others, this node may have been cut off.
    timeouts_beside_others: u64,
}

impl CheckpointFetch {
    /// When the request in flight times out, or [`u64::MAX`] while the log writes a part. `None`
    /// without a transfer.
    pub(super) fn due_ms(&self) -> Option<u64> {
        Some(self.current.as_ref()?.deadline_ms.unwrap_or(u64::MAX))
    }

    pub(super) fn is_running(&self) -> bool {
        self.current.is_some()
    }
}

impl AntiEntropy {
    /// A result of [`RepairTask::FindDamage`]: the log needs the checkpoint of a peer.
    pub fn handle_wanted_checkpoint(&mut self, now_ms: u64, wanted: WantedCheckpoint) {
        let is_busy = self.fetch.is_running() || self.segment_in_repair().is_some();
        if !is_busy && now_ms >= self.fetch.retry_ms {
            self.fetch.is_to_free_space = false;
            let peers = self.peers.keys().copied().collect();
            self.start_transfer(now_ms, wanted, peers);
        }
    }

    /// The log is full, and wants a checkpoint that is ahead of it. The log paces these requests.
    pub fn handle_wanted_later_checkpoint(&mut self, now_ms: u64, wanted: WantedCheckpoint) {
        if !self.fetch.is_running() && self.segment_in_repair().is_none() {
            self.fetch.is_to_free_space = true;
            let peers = self.peers.keys().copied().collect();
            self.start_transfer(now_ms, wanted, peers);
        }
    }

    /// Asks the last of `untried` for the first part. Without one, the fetch has failed for now.
    fn start_transfer(&mut self, now_ms: u64, wanted: WantedCheckpoint, mut untried: Vec<NodeId>) {
        untried.retain(|peer| self.peers.contains_key(peer));
        let Some(peer) = untried.pop() else { return self.abandon_fetch(now_ms) };
        self.fetch.last_number += 1;
        let request = CheckpointRequest { number: self.fetch.last_number, wanted, offset: 0 };
        let silence = Silence::default();
        let transfer =
            Transfer { peer, untried, request, checkpoint: None, deadline_ms: None, silence };
        self.request_checkpoint_part(now_ms, transfer);
    }

    fn request_checkpoint_part(&mut self, now_ms: u64, mut transfer: Transfer) {
        transfer.deadline_ms = Some(now_ms + RESPONSE_TIMEOUT_MS);
        let message = Message::AskCheckpoint(transfer.request);
        self.tasks.push_back(RepairTask::Send(transfer.peer, message));
        self.fetch.current = Some(transfer);
    }

    fn abandon_fetch(&mut self, now_ms: u64) {
        self.fetch.retry_ms = now_ms + RETRY_MS;
        self.tasks.push_back(RepairTask::RunJob(Job::DiscardCheckpoint));
    }

    /// If the request in flight has timed out, repeats it so that the received parts are not lost,
    /// or starts over with the next peer.
    pub(super) fn continue_fetch(&mut self, now_ms: u64) {
        let is_late = |transfer: &mut Transfer| transfer.deadline_ms.is_some_and(|ms| ms <= now_ms);
        let Some(mut transfer) = self.fetch.current.take_if(is_late) else { return };
        let has_other_peer = self.peers.keys().any(|peer| *peer != transfer.peer);
        let silence = &mut transfer.silence;
        silence.timeouts += 1;
        silence.timeouts_beside_others += u64::from(has_other_peer);

        let may_resume = transfer.request.offset > 0
            && silence.timeouts_beside_others < TIMEOUTS_BESIDE_OTHERS_MAX
            && silence.timeouts * RESPONSE_TIMEOUT_MS < RESUME_WITHIN_MS;
        if may_resume {
            // FETCH-4.
            self.fetch.last_number += 1;
            transfer.request.number = self.fetch.last_number;
            self.request_checkpoint_part(now_ms, transfer);
        } else {
            self.start_transfer(now_ms, transfer.request.wanted, transfer.untried);
        }
    }

    /// Passes a part to the log. If it is empty or does not fit, starts again with the next peer.
    pub(super) fn handle_checkpoint_part(
        &mut self,
        now_ms: u64,
        from: NodeId,
        part: CheckpointPart,
    ) {
        let awaits_part = |transfer: &mut Transfer| {
            transfer.peer == from
                && transfer.request.number == part.number
                && transfer.deadline_ms.is_some()
        };
        let Some(mut transfer) = self.fetch.current.take_if(awaits_part) else { return };
        let CheckpointRequest { wanted, offset, .. } = transfer.request;
        let end = offset + part.bytes.len() as u64;
        let checkpoint = (part.lsn, part.total);
        let bytes_max = if self.fetch.is_to_free_space { IN_MEMORY_BYTES_MAX } else { u64::MAX };
        let fits = *transfer.checkpoint.get_or_insert(checkpoint) == checkpoint
            && (wanted.lsn_min..=wanted.lsn_max).contains(&part.lsn)
            && (end..=bytes_max).contains(&part.total);
        if part.bytes.is_empty() || !fits {
            return self.start_transfer(now_ms, wanted, transfer.untried);
        }
        transfer.request.offset = end;
        transfer.deadline_ms = None;
        transfer.silence = Silence::default();
        self.fetch.current = Some(transfer);
        let job = if self.fetch.is_to_free_space {
            Job::CollectLaterCheckpoint { offset, part }
        } else {
            Job::WriteCheckpoint { offset, part }
        };
        self.tasks.push_back(RepairTask::RunJob(job));
    }

    /// Result of [`Job::WriteCheckpoint`] and [`Job::CollectLaterCheckpoint`].
    pub fn handle_checkpoint_written(&mut self, now_ms: u64, has_succeeded: bool) {
        let Some(transfer) = self.fetch.current.take() else { return };
        if !has_succeeded {
            self.abandon_fetch(now_ms);
        } else if transfer.checkpoint.is_some_and(|(_, total)| transfer.request.offset < total) {
            self.request_checkpoint_part(now_ms, transfer);
        } else {
            // If the log still wants a checkpoint, the repairs get their turn first.
            self.fetch.retry_ms = now_ms + RETRY_MS;
            self.repair.retry_at_once(now_ms);
        }
    }
}
