//! What a follower does: it accepts the leader's replication flow and heartbeats. A candidate
//! receives the records that it lacks in the same way. `inbound` holds the state of the flow.
//!
//! This file ensures that the node accepts nothing from an epoch before its promise (NODE-1), and
//! records only from the promised leader or, as a candidate, from a voter (NODE-2).
//!
//! A flow is the transfer of one node's log to a peer, in order, from one position on. A slice is
//! the part of it that one message carries. A promise is this node's stored vote: the newest epoch
//! that it accepts, and that epoch's leader.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LogPosition, Promise};

use super::action::{Action, Notice, Operation, Outcome, Reason};
use super::flows::FlowLookup;
use super::inbound::Inbound;
use super::message::Message;
use super::node::{Node, PromiseReason, Role};
use super::node_id::NodeId;
use super::segment_offset::SegmentOffset;

impl Node {
    /// Handles a peer's offer of a flow that starts at `at`. If [`Node::accepts_flow`] allows the
    /// flow, truncates the log at that position.
    pub(super) fn handle_flow_offer(
        &mut self,
        from: NodeId,
        flow: u64,
        promised: Promise,
        at: LogPosition,
    ) {
        if !self.accepts_flow(from, promised) {
            return;
        }
        if self.durable.epoch == promised.epoch
            && SegmentOffset::of(&at) < SegmentOffset::of(&self.durable)
        {
            // This node may have acknowledged the records after `at` to this same leader, which may
            // count them towards a commit. They must not be truncated.
            self.send(from, Message::Unready { flow });
            return;
        }

        assert!(!self.leads(), "NODE-2: a leader never truncates its log");
        let number = self.next_number();
        self.inbound = Some(Inbound::new(from, flow, promised, at, number));
        self.act(Action::Run(Operation::Truncate { number, at }));
    }

    /// Whether this node has promised a later epoch than `promised`, or the same epoch to another
    /// leader.
    fn is_fenced_off(&self, promised: Promise) -> bool {
        let newest = self.promised();
        promised.epoch < newest.epoch || (promised.epoch == newest.epoch && promised != newest)
    }

    /// Whether the node accepts a flow from this peer. If the node's promise forbids the flow, the
    /// node sends that promise to the peer. If the peer leads a later epoch, the node promises that
    /// epoch first, and returns false until that promise is durable.
    pub(super) fn accepts_flow(&mut self, from: NodeId, promised: Promise) -> bool {
        if self.is_fenced_off(promised) {
            self.send_fenced(from);
            return false;
        }
        if promised.epoch > self.promised().epoch {
            // The leader offers the flow again when it gets the new summary.
            self.start_promise(promised, PromiseReason::Follow(from));
            return false;
        }
        if promised.leader.node == from.get() && self.follow_after_promise(from) {
            // The offer rests on a summary that may lack records which the promise makes durable.
            return false;
        }

        match &self.role {
            Role::Candidate(candidate) => candidate.fetches_from(from),
            // A former candidate no longer needs the flow that it requested from a voter.
            Role::Follower { .. } => promised.leader.node == from.get(),
            Role::Leader(_) => false,
        }
    }

    /// Result of [`Operation::Truncate`] or [`Operation::InstallSnapshot`]. If the operation is
    /// complete, the log now ends where the flow starts.
    ///
    /// `number` identifies the operation, not the flow. The flows of two senders may have the
    /// same number, so with flow numbers a late result could match the wrong flow.
    pub fn handle_truncated(&mut self, number: u64, outcome: Outcome) {
        let Some(inbound) = &mut self.inbound else { return };
        if !inbound.awaits_truncation(number) {
            return;
        }
        let from = inbound.sender();
        let flow = inbound.flow();
        if outcome == Outcome::Refused {
            self.refuse_flow(from, flow);
            return;
        }

        inbound.start_receiving();
        let start = inbound.start();
        self.durable = start;
        if inbound.starts_with_checkpoint() {
            // A snapshot omits only committed records.
            self.commit(start.lsn.max(self.commit_lsn));
        }
        self.send(from, Message::Ready { flow });
        // A candidate may have nothing more to fetch.
        self.handle_fetch_progress(start, start);
    }

    /// Appends a slice of the flow, which lies between `after` and `end`.
    pub(super) fn handle_batches(
        &mut self,
        from: NodeId,
        flow: u64,
        after: SegmentOffset,
        end: LogPosition,
        bytes: Vec<u8>,
    ) {
        let promised = self.promised();
        let Some(inbound) = &mut self.inbound else { return };
        if !inbound.is_flow(from, flow) || inbound.promised() != promised {
            return;
        }
        if !inbound.accept_piece(after, end) {
            self.refuse_flow(from, flow);
            self.act(Action::Notice(Notice::Misbehaves(from)));
            return;
        }

        assert!(
            promised.leader.node == from.get() || promised.leader == self.settings.leader,
            "NODE-2: records come from the promised leader, or for this node's own campaign"
        );
        assert!(!self.leads(), "NODE-2: a leader appends no records of other nodes");
        self.act(Action::Run(Operation::Append(bytes)));
    }

    /// Rejects the inbound flow after the log has refused its last batches. The sender must start a
    /// new flow.
    pub fn handle_append_failed(&mut self) {
        if let Some(inbound) = &self.inbound {
            self.refuse_flow(inbound.sender(), inbound.flow());
        }
    }

    /// Handles a heartbeat. Returns whether it came from the leader that this node follows.
    ///
    /// The node responds only when its promise to that leader is durable. Otherwise, after a
    /// restart, it would not know whose lease it must respect.
    pub(super) fn handle_heartbeat(
        &mut self,
        from: NodeId,
        promised: Promise,
        sequence: u64,
    ) -> bool {
        if self.is_fenced_off(promised) {
            self.send_fenced(from);
            return false;
        }
        if promised.leader.node != from.get() {
            self.act(Action::Notice(Notice::Misbehaves(from)));
            return false;
        }
        if promised.epoch > self.promised().epoch {
            self.start_promise(promised, PromiseReason::Follow(from));
            return false;
        }
        if self.leads() {
            return false;
        }

        self.follow(from);
        if self.settled_promise().is_some() {
            self.send(from, Message::Heard { epoch: promised.epoch, sequence });
        }
        true
    }

    /// Records the acknowledged position of each member, as reported by the leader of `epoch` in a
    /// heartbeat.
    pub(super) fn record_acks_of_members(
        &mut self,
        epoch: Epoch,
        acked: &[(NodeId, SegmentOffset)],
    ) {
        for &(member, end) in acked {
            self.record_ack(member, epoch, end);
        }
        self.check_recovery();
    }

    /// Becomes a follower of this leader, and reports a change of the leader.
    pub(super) fn follow(&mut self, leader: NodeId) {
        let is_unchanged =
            matches!(self.role, Role::Follower { leader: Some(previous) } if previous == leader);
        self.role = Role::Follower { leader: Some(leader) };
        if !is_unchanged {
            let epoch = self.promised().epoch;
            self.act(Action::Notice(Notice::Follows(leader, epoch)));
        }
    }

    /// Adopts a `commit_lsn` that the leader of `epoch` has reported in its response to a client
    /// request, so that this node need not wait for the next heartbeat.
    pub fn handle_committed(&mut self, leader: NodeId, epoch: Epoch, commit_lsn: Lsn) {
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
        // Keep the highest reported value. `None` orders before any `Some`.
        self.leader_commit_lsn = self.leader_commit_lsn.max(Some(commit_lsn));
        let Some(inbound) = &mut self.inbound else { return };
        if inbound.sender() == from
            && inbound.promised() == promised
            && let Some(lsn) = inbound.commit(commit_lsn)
        {
            self.commit(lsn.max(self.commit_lsn));
        }
    }

    /// Handles a candidate's request for records. Starts a flow if this replica voted for that
    /// candidate.
    pub(super) fn handle_fetch(&mut self, from: NodeId, promised: Promise, at: SegmentOffset) {
        if promised == self.promised() && promised.leader.node == from.get() {
            self.look_up_position(from, FlowLookup { at, promised, until: Some(self.durable) });
        } else {
            self.send_fenced(from);
        }
    }

    /// Rejects a peer's request by sending the newer promise that forbids the request. The node
    /// sends nothing while that promise is being written, and the peer retries.
    fn send_fenced(&mut self, peer: NodeId) {
        if let Some(promised) = self.settled_promise() {
            self.send(peer, Message::Fenced(promised));
        }
    }

    /// Refuses a flow. A candidate that was fetching gives up, because the same flow would be
    /// refused again, and other candidates should get their chance.
    pub(super) fn refuse_flow(&mut self, from: NodeId, flow: u64) {
        self.inbound = None;
        self.send(from, Message::Unready { flow });
        if matches!(&self.role, Role::Candidate(candidate) if candidate.fetches_from(from)) {
            self.abort_campaign(Reason::NotFetched);
        }
    }
}
