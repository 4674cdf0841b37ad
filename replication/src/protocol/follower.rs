//! What a follower does: it accepts the leader's replication flow and heartbeats. A candidate
//! receives the records that it lacks in the same way. `inbound` has the state of the flow.
//!
//! This file enforces NODE-1 and NODE-2 for flows and heartbeats.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::{Lsn, Promise};

use super::action::{Action, Notice, Operation};
use super::flows::StreamLookup;
use super::inbound::Inbound;
use super::message::Message;
use super::node::{Node, PromiseReason, Role};
use super::node_id::NodeId;
use super::quorum::position;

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
