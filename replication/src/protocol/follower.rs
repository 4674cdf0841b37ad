//! What a follower does: it receives the leader's log. A candidate receives the records that it
//! lacks in the same way.
//!
//! # The stream
//!
//! A stream of log data from another node. The log itself checks the bytes.
//!
//! Invariants
//!
//! - I1. A piece is accepted only if it continues the previous one. Test:
//!   `only_continuous_pieces_are_accepted`.
//! - I2. An acknowledgement names the end of a received piece, and everything before it is durable.
//!   Same test.
//!
//! The sender's window limits the bytes that are not durable yet.
//!
//! # Data loss
//!
//! Recovers a replica that has lost durable records, for example by disk damage.
//!
//! Until it has them again, the replica makes promises, so that older leaders stay fenced. But it
//! does not campaign, and its votes and acknowledgements do not count. Its summary tells the other
//! nodes.
//!
//! A leader has every record that was committed before its epoch. If this replica acknowledged
//! records in the leader's own epoch, the leader remembers how many. So this replica has recovered
//! when its log reaches two positions: the end that the leader's log had when it connected, and the
//! last acknowledgement that the leader remembers. Records beyond these were never committed.
//!
//! Invariants
//!
//! - F1. A replica with data loss does not count. Tests: `data_loss_*`.
//! - F2. It counts again only when it has, on disk, all committed records that it acknowledged.
//!   Tests: `data_loss_ends_with_all_acknowledged_records`, and `no_promise_is_broken` in
//!   `tests/cluster.rs`.

use std::collections::VecDeque;

use cairnlog_engine::{Epoch, LogPosition, Lsn, Missing, Promise};

use super::{
    Action, IncomingCheckpoint, Message, Node, NodeId, Notice, Operation, PromiseReason, Role,
    StreamLookup, Summary, position,
};

impl Node {
    /// A peer offers a stream. The node accepts it from the leader that it promised to, or from the
    /// replica that it fetches from as a candidate. A leader of a later epoch gets a promise first.
    pub(super) fn handle_stream(
        &mut self,
        from: NodeId,
        stream: u64,
        promised: Promise,
        at: LogPosition,
    ) {
        if !self.accepts_stream(from, promised) {
            return;
        }
        if self.durable.epoch == promised.epoch && position(&at) < position(&self.durable) {
            // This leader may count the acknowledged records behind the position, so they must
            // stay.
            self.send(from, Message::Unready { stream });
            return;
        }
        let number = self.next_number();
        self.inbound = Some(Inbound::new((from, stream), promised, at, number));
        self.act(Action::Run(Operation::Cut { number, at }));
    }

    /// Whether the node accepts a stream from this peer. If an earlier promise forbids it, the node
    /// tells the peer. If the peer leads a later epoch, the node promises that epoch first, and
    /// returns false.
    pub(super) fn accepts_stream(&mut self, from: NodeId, promised: Promise) -> bool {
        let newest = self.promised();
        if promised.epoch < newest.epoch || (promised.epoch == newest.epoch && promised != newest) {
            self.fence(from);
            return false;
        }
        if promised.epoch > newest.epoch {
            // The leader offers the stream again when it gets the new summary.
            self.start_promise(promised, PromiseReason::Follow(from));
            return false;
        }
        let is_leader = promised.leader.node == from.get();
        match &self.role {
            // A former candidate no longer needs the stream that it requested.
            Role::Candidate(candidate) => candidate.fetches_from(from),
            Role::Follower { .. } => is_leader,
            Role::Leader(_) => false,
        }
    }

    /// Result of [`Operation::Cut`] or [`Operation::InstallSnapshot`]: whether the log now ends
    /// where the stream starts.
    ///
    /// `number` is this node's own. Stream numbers of two senders may be equal, so a late result
    /// could match the wrong stream.
    pub fn handle_cut(&mut self, number: u64, done: bool) {
        let Some(inbound) = &mut self.inbound else { return };
        if !inbound.awaits_cut(number) {
            return;
        }
        let from = inbound.from;
        let stream = inbound.stream;
        if done {
            inbound.handle_cut();
            let at = inbound.at();
            let starts_anew = inbound.starts_anew();
            self.durable = at;
            if starts_anew {
                // Replicas trim only committed records.
                self.commit(at.lsn.max(self.commit_lsn));
            }
            self.send(from, Message::Ready { stream });
            // The stream may be empty.
            self.handle_fetched(at, at);
        } else {
            self.refuse_stream(from, stream);
        }
    }

    pub(super) fn handle_batches(
        &mut self,
        from: NodeId,
        stream: u64,
        after: (u64, u64),
        end: LogPosition,
        bytes: Vec<u8>,
    ) {
        let promised = self.promised();
        let Some(inbound) = &mut self.inbound else { return };
        if (inbound.from, inbound.stream, inbound.promised) != (from, stream, promised) {
            return;
        }
        if inbound.take(after, end) {
            self.act(Action::Run(Operation::Append(bytes)));
        } else {
            self.refuse_stream(from, stream);
            self.act(Action::Notice(Notice::Misbehaves(from)));
        }
    }

    /// The log refused the last batches, so the stream must start again.
    pub fn handle_append_failed(&mut self) {
        if let Some(Inbound { from, stream, .. }) = self.inbound {
            self.refuse_stream(from, stream);
        }
    }

    /// Handles a heartbeat. Returns whether it came from the leader that this node follows.
    ///
    /// The node answers only when its promise to that leader is durable. Otherwise, after a
    /// restart, it would not know whose lease it must respect.
    pub(super) fn handle_heartbeat(
        &mut self,
        from: NodeId,
        promised: Promise,
        sequence: u64,
    ) -> bool {
        let newest = self.promised();
        let is_leader = promised.leader.node == from.get();
        if promised.epoch < newest.epoch || (promised.epoch == newest.epoch && promised != newest) {
            self.fence(from);
        } else if !is_leader {
            self.act(Action::Notice(Notice::Misbehaves(from)));
        } else if promised.epoch > newest.epoch {
            self.start_promise(promised, PromiseReason::Follow(from));
        } else if !self.leads() {
            self.follow(from);
            if self.promising.is_none() {
                self.send(from, Message::Heard { epoch: promised.epoch, sequence });
            }
            return true;
        }
        false
    }

    pub(super) fn follow(&mut self, leader: NodeId) {
        let before = match &self.role {
            Role::Follower { leader, .. } => *leader,
            _ => None,
        };
        self.role = Role::Follower { leader: Some(leader) };
        if before != Some(leader) {
            let epoch = self.promised().epoch;
            self.act(Action::Notice(Notice::Follows(leader, epoch)));
        }
    }

    /// The leader of an epoch has committed everything below this LSN. Its next heartbeat would say
    /// the same.
    pub(crate) fn handle_committed(&mut self, leader: NodeId, epoch: Epoch, commit_lsn: Lsn) {
        if self.promised().epoch == epoch {
            self.adopt_commit_lsn(leader, commit_lsn);
        }
    }

    /// Adopts the leader's `commit_lsn` for the records that came from this leader.
    pub(super) fn adopt_commit_lsn(&mut self, from: NodeId, commit_lsn: Lsn) {
        let promised = self.promised();
        if promised.leader.node != from.get() {
            return;
        }
        self.told_lsn = self.told_lsn.max(Some(commit_lsn));
        let Some(inbound) = &mut self.inbound else { return };
        if (inbound.from, inbound.promised) == (from, promised)
            && let Some(lsn) = inbound.commit(commit_lsn)
        {
            self.commit(lsn.max(self.commit_lsn));
        }
    }

    /// A candidate that this replica voted for requests records.
    pub(super) fn handle_fetch(&mut self, from: NodeId, promised: Promise, at: (u64, u64)) {
        let newest = self.promised();
        if promised == newest && promised.leader.node == from.get() {
            let until = Some(self.durable);
            self.find_place(from, StreamLookup { at, promised, until });
        } else {
            self.fence(from);
        }
    }

    /// Tells a peer which promise prevents its request. The node sends nothing while that promise
    /// is being written, and the peer asks again.
    fn fence(&mut self, from: NodeId) {
        if self.promising.is_none() {
            self.send(from, Message::Fenced(self.promised()));
        }
    }
}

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

/// The records that a replica has lost.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataLoss {
    missing: Missing,
    /// Whether the end of the data loss is being written to disk.
    is_ending: bool,
}

impl DataLoss {
    pub(super) fn of(mine: &Summary) -> Option<DataLoss> {
        mine.missing.map(|missing| DataLoss { missing, is_ending: false })
    }
}

impl Node {
    /// What this replica has lost, until it has recovered.
    #[must_use]
    pub fn missing(&self) -> Option<Missing> {
        self.data_loss.map(|data_loss| data_loss.missing)
    }

    /// Ends the data loss if the replica has recovered.
    pub(super) fn check_resync(&mut self) {
        let Some(DataLoss { missing, is_ending: false }) = self.data_loss else { return };
        if self.has_recovered() {
            self.data_loss = Some(DataLoss { missing, is_ending: true });
            self.act(Action::Run(Operation::Refilled));
        }
    }

    fn has_recovered(&self) -> bool {
        let promised = self.promised();
        let Role::Follower { leader: Some(leader) } = self.role else { return false };
        let Some(theirs) = self.summary_of(leader).filter(|_| self.promising.is_none()) else {
            return false;
        };
        let leads = theirs.promised == promised && theirs.end.epoch == promised.epoch;
        let is_of_leader = self.durable.epoch == promised.epoch;
        let follows = promised.leader.node == leader.get() && is_of_leader;
        let own = theirs.shown.get(&self.settings.node);
        let acked = own.filter(|shown| shown.acked_epoch == promised.epoch);
        let acked = acked.map_or((0, 0), |shown| shown.acked);
        let has_all = position(&self.durable) >= position(&theirs.end).max(acked);
        leads && follows && has_all
    }

    /// Result of [`Operation::Refilled`]. `mine` reports no data loss any more.
    pub fn handle_refilled(&mut self, mine: &Summary) {
        self.data_loss = None;
        self.broadcast_summary(mine, false);
    }
}

#[cfg(test)]
mod resync_tests;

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
