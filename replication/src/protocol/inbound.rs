//! The receiving end of a replication flow. It tracks positions; the log itself checks the bytes.
//!
//! Invariants
//!
//! - INBOUND-1. A piece is accepted only if it continues the previous one. Test:
//!   `only_continuous_pieces_are_accepted`.
//! - INBOUND-2. An acknowledgement names the end of a received piece, and everything before that
//!   position is durable. Test: `only_continuous_pieces_are_accepted`.
//!
//! The sender's window limits the bytes that are received and not durable yet.

use std::collections::VecDeque;

use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::{Lsn, Promise};

use super::node_id::NodeId;
use super::snapshot_install::IncomingCheckpoint;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReceivePhase {
    /// Receives the checkpoint that replaces the log.
    Checkpoint,
    /// Waits for the truncation with this number.
    Cutting(u64),
    Receiving,
}

#[derive(Clone, Debug)]
pub(super) struct Inbound {
    pub(super) from: NodeId,
    pub(super) stream: u64,
    /// The epoch of the stream, and its leader.
    pub(super) promised: Promise,
    state: ReceivePhase,
    at: LogPosition,
    /// The checkpoint that replaces the log.
    anew: Option<IncomingCheckpoint>,
    /// The end of the received pieces.
    taken: LogPosition,
    /// Ends of the pieces that are not durable yet.
    ends: VecDeque<LogPosition>,
    /// The newest `commit_lsn` of the leader.
    commit_lsn: Lsn,
}

impl Inbound {
    /// `cut` is the number of the truncation before the stream.
    pub(super) fn new(
        (from, stream): (NodeId, u64),
        promised: Promise,
        at: LogPosition,
        cut: u64,
    ) -> Inbound {
        Inbound {
            from,
            stream,
            promised,
            state: ReceivePhase::Cutting(cut),
            at,
            anew: None,
            taken: at,
            ends: VecDeque::new(),
            commit_lsn: Lsn::NONE,
        }
    }

    /// A stream that starts with a checkpoint.
    pub(super) fn with_checkpoint(
        of: (NodeId, u64),
        promised: Promise,
        anew: IncomingCheckpoint,
    ) -> Inbound {
        let inbound = Inbound::new(of, promised, anew.at(), 0);
        Inbound { state: ReceivePhase::Checkpoint, anew: Some(anew), ..inbound }
    }

    /// The checkpoint, while it is being received.
    pub(super) fn incoming_checkpoint(&mut self) -> Option<&mut IncomingCheckpoint> {
        self.anew.as_mut().filter(|_| self.state == ReceivePhase::Checkpoint)
    }

    /// The checkpoint is complete. The truncation with this number replaces the log with it.
    pub(super) fn begin(&mut self, number: u64) {
        assert_eq!(self.state, ReceivePhase::Checkpoint, "the log starts anew once");
        self.state = ReceivePhase::Cutting(number);
    }

    /// Whether the stream starts with a checkpoint.
    pub(super) fn starts_anew(&self) -> bool {
        self.anew.is_some()
    }

    /// The log now ends where the stream starts.
    pub(super) fn handle_cut(&mut self) {
        assert!(!self.is_receiving(), "a stream starts once");
        self.state = ReceivePhase::Receiving;
    }

    pub(super) fn awaits_cut(&self, cut: u64) -> bool {
        self.state == ReceivePhase::Cutting(cut)
    }

    pub(super) fn is_receiving(&self) -> bool {
        self.state == ReceivePhase::Receiving
    }

    /// Where the stream starts.
    pub(super) fn at(&self) -> LogPosition {
        self.at
    }

    /// Accepts a piece if it continues the previous one.
    pub(super) fn take(&mut self, after: (u64, u64), end: LogPosition) -> bool {
        let goes_on = (end.segment, end.offset) > after;
        let is_next = after == (self.taken.segment, self.taken.offset) && goes_on;
        if is_next && self.is_receiving() {
            self.taken = end;
            self.ends.push_back(end);
            return true;
        }
        false
    }

    /// The log is durable up to this position. Returns the end of the last piece that became
    /// durable, which is to be acknowledged; `None` if there is none.
    pub(super) fn handle_durable(&mut self, durable: LogPosition) -> Option<LogPosition> {
        let reached =
            |end: &LogPosition| (end.segment, end.offset) <= (durable.segment, durable.offset);
        let count = self.ends.iter().take_while(|end| reached(end)).count();
        self.ends.drain(..count).next_back()
    }

    /// Notes the leader's `commit_lsn`. Returns up to where the received records are committed;
    /// `None` before the stream has started.
    pub(super) fn commit(&mut self, commit_lsn: Lsn) -> Option<Lsn> {
        if !self.is_receiving() {
            return None;
        }
        self.commit_lsn = self.commit_lsn.max(commit_lsn);
        Some(self.commit_lsn.min(self.taken.lsn))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairnlog_engine::Epoch;

    fn place(offset: u64) -> LogPosition {
        LogPosition { segment: 1, offset, lsn: Lsn::new(offset), epoch: Epoch::new(1), link: 5 }
    }

    #[test]
    fn only_continuous_pieces_are_accepted() {
        let from = NodeId::new(1).expect("not 0");
        let mut stream = Inbound::new((from, 1), Promise::default(), place(512), 7);
        assert!(stream.awaits_cut(7) && !stream.awaits_cut(1));
        assert!(!stream.take((1, 512), place(1024)), "the log is not truncated yet");
        assert_eq!(stream.commit(Lsn::new(9999)), None);
        stream.handle_cut();
        assert!(!stream.take((1, 511), place(1024)));
        assert!(!stream.take((1, 512), place(512)));
        assert!(stream.take((1, 512), place(1024)));
        assert!(!stream.take((1, 512), place(1024)), "the piece was accepted before");
        assert!(stream.take((1, 1024), place(2048)));
        assert_eq!(
            stream.commit(Lsn::new(9999)),
            Some(Lsn::new(2048)),
            "limited to the received records"
        );
        assert_eq!(stream.commit(Lsn::new(600)), Some(Lsn::new(2048)));
        assert_eq!(stream.handle_durable(place(800)), None);
        assert_eq!(stream.handle_durable(place(1500)), Some(place(1024)));
        assert_eq!(stream.handle_durable(place(2048)), Some(place(2048)));
        assert_eq!(stream.handle_durable(place(2048)), None);
    }
}
