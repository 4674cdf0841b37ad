//! The receiving end of a replication flow. It tracks positions; the log itself checks the bytes.
//!
//! A flow is the transfer of one node's log to a peer, in order, from one position on. A slice is
//! the part of it that one message carries (`piece` in names). Compacted slices need a checkpoint
//! that covers their removed records; its LSN is the receiver's horizon (see `gaps`).
//!
//! Invariants
//!
//! - INBOUND-1. A slice is accepted only if it continues the previous one. Test:
//!   `only_continuous_pieces_are_accepted`.
//! - INBOUND-2. An acknowledgement carries the end of a received slice, and everything before that
//!   position is durable. Test: `only_continuous_pieces_are_accepted`.
//!
//! The sender's window limits the bytes that are received and not durable yet.

use std::collections::VecDeque;

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::{LogPosition, Promise};

use super::node_id::NodeId;
use super::segment_offset::SegmentOffset;
use super::snapshot_install::IncomingCheckpoint;

/// The phases of a flow, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReceivePhase {
    /// Receives the checkpoint that replaces the log. Most flows have none, and skip this phase.
    Checkpoint,
    /// Waits until the operation with this number has truncated or replaced the log, so that the
    /// log ends where the flow starts.
    Truncating(u64),
    /// Receives slices of the log.
    Receiving,
}

/// The replication flow that this node receives.
#[derive(Clone, Debug)]
pub(super) struct Inbound {
    sender: NodeId,
    /// The number that the sender has given to the flow.
    flow: u64,
    /// The epoch of the flow, and its leader.
    promised: Promise,
    phase: ReceivePhase,
    start: LogPosition,
    /// The checkpoint that replaces the log, if the flow starts with one.
    checkpoint: Option<IncomingCheckpoint>,
    /// The checkpoint that is being received for the next compacted slices.
    horizon_checkpoint: Option<IncomingCheckpoint>,
    /// The number of the last operation that reports the horizon of compaction.
    horizon_operation: Option<u64>,
    /// The end of the received slices.
    received_end: LogPosition,
    /// The ends of the slices that are not durable yet, oldest first.
    pending_ends: VecDeque<LogPosition>,
    /// The newest `commit_lsn` of the leader.
    commit_lsn: Lsn,
}

impl Inbound {
    /// A flow that starts at `start` once the operation `truncation_number` has truncated the log.
    pub(super) fn new(
        sender: NodeId,
        flow: u64,
        promised: Promise,
        start: LogPosition,
        truncation_number: u64,
    ) -> Inbound {
        Inbound {
            sender,
            flow,
            promised,
            phase: ReceivePhase::Truncating(truncation_number),
            start,
            checkpoint: None,
            horizon_checkpoint: None,
            horizon_operation: None,
            received_end: start,
            pending_ends: VecDeque::new(),
            commit_lsn: Lsn::NONE,
        }
    }

    /// A flow that starts with a checkpoint.
    pub(super) fn with_checkpoint(
        sender: NodeId,
        flow: u64,
        promised: Promise,
        start: LogPosition,
        checkpoint: IncomingCheckpoint,
    ) -> Inbound {
        Inbound {
            sender,
            flow,
            promised,
            phase: ReceivePhase::Checkpoint,
            start,
            checkpoint: Some(checkpoint),
            horizon_checkpoint: None,
            horizon_operation: None,
            received_end: start,
            pending_ends: VecDeque::new(),
            commit_lsn: Lsn::NONE,
        }
    }

    pub(super) fn sender(&self) -> NodeId {
        self.sender
    }

    pub(super) fn flow(&self) -> u64 {
        self.flow
    }

    pub(super) fn promised(&self) -> Promise {
        self.promised
    }

    pub(super) fn start(&self) -> LogPosition {
        self.start
    }

    /// Whether this is the flow with this sender and number.
    pub(super) fn is_flow(&self, sender: NodeId, flow: u64) -> bool {
        self.sender == sender && self.flow == flow
    }

    pub(super) fn starts_with_checkpoint(&self) -> bool {
        self.checkpoint.is_some()
    }

    pub(super) fn awaits_truncation(&self, number: u64) -> bool {
        self.phase == ReceivePhase::Truncating(number)
    }

    pub(super) fn is_receiving(&self) -> bool {
        self.phase == ReceivePhase::Receiving
    }

    /// The checkpoint, while it is being received.
    pub(super) fn incoming_checkpoint(&mut self) -> Option<&mut IncomingCheckpoint> {
        match self.phase {
            ReceivePhase::Checkpoint => self.checkpoint.as_mut(),
            ReceivePhase::Truncating(_) => None,
            ReceivePhase::Receiving => self.horizon_checkpoint.as_mut(),
        }
    }

    /// Starts to receive the checkpoint that the next compacted slices need.
    pub(super) fn receive_horizon(&mut self, checkpoint: IncomingCheckpoint) {
        self.horizon_checkpoint = Some(checkpoint);
    }

    /// Records that the operation `number` will report the horizon. No more chunks are expected.
    pub(super) fn await_horizon(&mut self, number: u64) {
        self.horizon_checkpoint = None;
        self.horizon_operation = Some(number);
    }

    pub(super) fn awaits_horizon(&self, number: u64) -> bool {
        self.horizon_operation == Some(number)
    }

    /// Records that the checkpoint is complete, and that the operation `number` is installing it.
    pub(super) fn start_installing(&mut self, number: u64) {
        assert_eq!(self.phase, ReceivePhase::Checkpoint, "SNAPSHOT-1: one installation per flow");
        self.phase = ReceivePhase::Truncating(number);
    }

    /// Starts to accept slices. Call it once the log ends where the flow starts.
    pub(super) fn start_receiving(&mut self) {
        assert!(
            matches!(self.phase, ReceivePhase::Truncating(_)),
            "SNAPSHOT-2: a flow starts once, after the log was truncated or replaced"
        );
        self.phase = ReceivePhase::Receiving;
    }

    /// Accepts the slice between `after` and `end` if it continues the previous slice. Returns
    /// whether the slice was accepted.
    pub(super) fn accept_piece(&mut self, after: SegmentOffset, end: LogPosition) -> bool {
        let is_next =
            after == SegmentOffset::of(&self.received_end) && SegmentOffset::of(&end) > after;
        if !is_next || !self.is_receiving() {
            return false;
        }
        self.received_end = end;
        self.pending_ends.push_back(end);
        true
    }

    /// Records that the log is durable up to `durable`. Returns the position to acknowledge, which
    /// is the end of the last slice that became durable; `None` if there is no such slice.
    pub(super) fn handle_durable(&mut self, durable: LogPosition) -> Option<LogPosition> {
        let mut last_durable = None;
        while let Some(end) = self.pending_ends.front()
            && SegmentOffset::of(end) <= SegmentOffset::of(&durable)
        {
            last_durable = self.pending_ends.pop_front();
        }

        assert!(
            last_durable
                .is_none_or(|end| SegmentOffset::of(&end) <= SegmentOffset::of(&self.received_end)),
            "INBOUND-2: only received pieces are acknowledged"
        );
        last_durable
    }

    /// Records the leader's `commit_lsn`. Returns the LSN below which the received records are
    /// committed; `None` before the flow has started.
    pub(super) fn commit(&mut self, commit_lsn: Lsn) -> Option<Lsn> {
        if !self.is_receiving() {
            return None;
        }
        self.commit_lsn = self.commit_lsn.max(commit_lsn);
        Some(self.commit_lsn.min(self.received_end.lsn))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairnlog_engine::answers::Epoch;

    fn place(offset: u64) -> LogPosition {
        LogPosition { segment: 1, offset, lsn: Lsn::new(offset), epoch: Epoch::new(1), link: 5 }
    }

    #[test]
    fn only_continuous_pieces_are_accepted() {
        let from = NodeId::new(1).expect("not 0");
        let mut flow = Inbound::new(from, 1, Promise::default(), place(512), 7);
        assert!(flow.awaits_truncation(7) && !flow.awaits_truncation(1));
        assert!(!flow.accept_piece((1, 512).into(), place(1024)), "the log is not truncated yet");
        assert_eq!(flow.commit(Lsn::new(9999)), None);
        flow.start_receiving();
        assert!(!flow.accept_piece((1, 511).into(), place(1024)));
        assert!(!flow.accept_piece((1, 512).into(), place(512)));
        assert!(flow.accept_piece((1, 512).into(), place(1024)));
        assert!(!flow.accept_piece((1, 512).into(), place(1024)), "the piece was accepted before");
        assert!(flow.accept_piece((1, 1024).into(), place(2048)));
        assert_eq!(
            flow.commit(Lsn::new(9999)),
            Some(Lsn::new(2048)),
            "limited to the received records"
        );
        assert_eq!(flow.commit(Lsn::new(600)), Some(Lsn::new(2048)));
        assert_eq!(flow.handle_durable(place(800)), None);
        assert_eq!(flow.handle_durable(place(1500)), Some(place(1024)));
        assert_eq!(flow.handle_durable(place(2048)), Some(place(2048)));
        assert_eq!(flow.handle_durable(place(2048)), None);
    }
}
