//! The state machine of a node: its role, its promises (stored votes), and the dispatch of inputs.
//! `election`, `leader` and `follower` implement the roles. A flow is one transfer of the log to a
//! peer. Inputs arrive through `handle_*`, actions leave through [`Node::poll_action`].
//!
//! Invariants. Handlers assert them before the node writes or sends (see `invariants`). Simulated
//! clusters check them (`no_promise_is_broken` in `tests/cluster.rs`), and so do the named tests.
//!
//! - NODE-1. The node sends a promise only after it is durable. From the moment when the promise is
//!   requested, the node accepts nothing from an earlier epoch. Tests:
//!   `a_vote_follows_a_durable_promise`, `nothing_of_an_earlier_epoch_is_accepted`.
//! - NODE-2. Records come only from the leader of the newest promise, or from a candidate's voter.
//! - NODE-3. `commit_lsn` never decreases. `commit` asserts it.
//! - NODE-4. Nodes with another log or lineage have no influence. Test:
//!   `nodes_of_other_logs_are_ignored`.
//!
//! Times are milliseconds of a monotonic clock. Each peer has at most one flow in each direction.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise};

use super::action::{Action, Notice, Operation, Reason};
use super::alone::OtherReplica;
use super::data_loss::DataLoss;
use super::divergence::Summary;
use super::election::{Candidate, Vote};
use super::idle::NewestHeartbeat;
use super::inbound::Inbound;
use super::leader::Leader;
use super::lease::LeaderLease;
use super::lineages::{Conflict, Lineages};
use super::members::Members;
use super::message::Message;
use super::node_id::NodeId;
use super::partial_checkpoint::PartialCheckpoint;
use super::peer::Peer;
use super::rollback_detection::{MemberHistory, StoreSchedule};

/// The parameters of a node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This node.
    pub node: NodeId,
    /// The identity under which this node campaigns and leads. It changes with each restart of the
    /// process, so a promise is valid for one process only.
    pub leader: LeaderId,
    /// The voters. All other replicas are learners, including a member that returns with another
    /// directory.
    pub members: Members,
    /// What is known of the members' directories, as last stored.
    pub histories: BTreeMap<NodeId, MemberHistory>,
    /// Maximum number of unacknowledged bytes in flight to one peer.
    pub window_bytes: u64,
    /// Time between two heartbeats.
    pub heartbeat_interval_ms: u64,
    /// Time between two heartbeats while the log is idle. It counts only if it is the longer one.
    pub idle_heartbeat_interval_ms: u64,
    /// The duration of a leader's lease, measured from the send time of a heartbeat that a majority
    /// acknowledged.
    pub lease_ms: u64,
    /// In a cluster of two: the other replica, if either may continue without the other.
    pub partner: Option<OtherReplica>,
    /// A candidate aborts its campaign after this long without progress.
    pub campaign_ms_max: u64,
}

/// The role of a node, with the state that belongs to that role.
#[derive(Clone, Debug)]
pub(super) enum Role {
    Follower { leader: Option<NodeId> },
    Candidate(Candidate),
    Leader(Leader),
}

/// Why a promise is being written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PromiseReason {
    /// Another node requested a vote. The vote reports the lease of the last known leader.
    Vote { candidate: NodeId, leader_lease: Option<LeaderLease> },
    /// Another node leads in this epoch.
    Follow(NodeId),
    /// This node campaigns.
    Campaign,
}

/// A promise that is being written.
#[derive(Clone, Copy, Debug)]
struct PendingPromise {
    promise: Promise,
    reason: PromiseReason,
}

/// One replica of a log, as a state machine without I/O.
///
/// `own_summary` is this replica's ids, promise, epochs and log end, as the driver last read them.
#[derive(Debug)]
pub struct Node {
    /// The settings with which the node was created.
    pub settings: Settings,
    /// The nodes of the operator's configuration.
    pub(super) configured: BTreeSet<NodeId>,
    pub(super) role: Role,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    /// The flow that this node receives.
    pub(super) inbound: Option<Inbound>,
    /// The checkpoint that is being received. It outlives its flow.
    pub(super) partial_checkpoint: Option<PartialCheckpoint>,
    /// The newest durable promise.
    promised: Promise,
    pending_promise: Option<PendingPromise>,
    /// The greatest epoch that any node has mentioned.
    pub(super) max_known_epoch: Epoch,
    /// The end of the durable log.
    pub(super) durable: LogPosition,
    pub(super) commit_lsn: Lsn,
    /// The greatest `commit_lsn` that a leader has sent since the process started.
    pub leader_commit_lsn: Option<Lsn>,
    /// What each other member is known to have promised and acknowledged. Used to detect a
    /// directory that was restored from an older copy.
    pub(super) histories: BTreeMap<NodeId, MemberHistory>,
    /// When `histories` must next be written to disk.
    pub(super) store_schedule: StoreSchedule,
    /// Set while this replica is missing records that were once durable on its disk.
    pub(super) data_loss: Option<DataLoss>,
    /// The last known leader, and when its lease ends at the latest.
    pub(super) leader_lease: Option<LeaderLease>,
    pub(super) newest_heartbeat: NewestHeartbeat,
    /// The last result of [`Node::next_number`].
    last_number: u64,
    pub(super) lineage_id: u128,
    /// What is known of all lineages of this log.
    pub lineages: Lineages,
    pub(super) first_log_conflict: Option<Conflict>,
    actions: VecDeque<Action>,
}

impl Node {
    /// Creates a follower with the log and the promise of `own_summary`. It knows no leader yet,
    /// but assumes that some leader still holds a lease, unless the node has promised nothing or is
    /// the only member.
    #[must_use]
    pub fn new(mut settings: Settings, own_summary: &Summary, now_ms: u64) -> Node {
        let mut node = Node {
            leader_lease: None,
            newest_heartbeat: NewestHeartbeat::default(),
            data_loss: DataLoss::of(own_summary),
            histories: std::mem::take(&mut settings.histories),
            store_schedule: StoreSchedule::default(),
            settings,
            configured: BTreeSet::new(),
            role: Role::Follower { leader: None },
            peers: BTreeMap::new(),
            inbound: None,
            partial_checkpoint: None,
            promised: own_summary.promised,
            pending_promise: None,
            max_known_epoch: own_summary.promised.epoch,
            durable: own_summary.end,
            commit_lsn: own_summary.commit_lsn,
            leader_commit_lsn: None,
            last_number: 0,
            lineage_id: own_summary.lineage_id,
            lineages: Lineages::of(own_summary),
            first_log_conflict: None,
            actions: VecDeque::new(),
        };
        node.assume_recent_leader(own_summary, now_ms);
        node
    }

    /// The next action for the driver.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Whether this replica's directory is a voter in the newest membership. Ignores data loss.
    pub(super) fn is_member(&self) -> bool {
        let settings = &self.settings;
        settings.members.counts(settings.node, settings.leader.incarnation)
            && self.lineage_conflict().is_none()
    }

    /// The membership whose acknowledgements count. A leader uses that of its own epoch, even if a
    /// later one is known.
    pub(super) fn set(&self) -> &Members {
        match &self.role {
            Role::Leader(leader) => &leader.members,
            _ => &self.settings.members,
        }
    }

    /// Whether a peer's acknowledgements count, judged by its summary on this connection.
    pub(super) fn counts(&self, node: NodeId) -> bool {
        self.counts_in(self.set(), node)
    }

    fn counts_in(&self, set: &Members, node: NodeId) -> bool {
        let summary = self.peers.get(&node).and_then(Peer::intact_summary);
        summary.is_some_and(|summary| set.counts(node, summary.incarnation))
    }

    /// Whether the peer's directory is a voter in the newest membership.
    pub(super) fn is_voting_directory(&self, node: NodeId, summary: &Summary) -> bool {
        self.settings.members.counts(node, summary.incarnation)
    }

    /// Sets the members of a new cluster.
    pub fn set_members(&mut self, members: Members) {
        if let Role::Leader(leader) = &mut self.role {
            leader.members = members.clone();
        }
        self.settings.members = members;
        self.advance_commit();
    }

    /// The number of this node.
    pub fn own(&self) -> NodeId {
        self.settings.node
    }

    /// The highest promise, whether durable or still being written. The node rejects everything
    /// from an earlier epoch.
    #[must_use]
    pub fn promised(&self) -> Promise {
        self.pending_promise.map_or(self.promised, |pending| pending.promise)
    }

    /// The newest promise that is on disk.
    pub(super) fn durable_promise(&self) -> Promise {
        self.promised
    }

    /// The greatest promise if it is durable; `None` while a promise is being written.
    pub(super) fn settled_promise(&self) -> Option<Promise> {
        self.pending_promise.is_none().then_some(self.promised)
    }

    /// The connected peers.
    pub(super) fn peer_ids(&self) -> Vec<NodeId> {
        self.peers.keys().copied().collect()
    }

    /// A peer has connected.
    pub fn handle_connected(&mut self, peer: NodeId, own_summary: &Summary) {
        self.peers.insert(peer, Peer { connected_lsn: self.commit_lsn, ..Peer::default() });
        self.send_lineages(peer);
        self.send_summary(peer, own_summary);
    }

    /// A peer has disconnected.
    pub fn handle_disconnected(&mut self, peer: NodeId, own_summary: &Summary) {
        self.peers.remove(&peer);
        if self.inbound.as_ref().is_some_and(|inbound| inbound.sender() == peer) {
            self.inbound = None;
        }
        self.forget_voter(peer, own_summary);
    }

    /// Handles a message from a connected peer.
    pub fn handle_message(
        &mut self,
        now_ms: u64,
        from: NodeId,
        message: Message,
        own_summary: &Summary,
    ) {
        if !self.admit_message(from, &message, own_summary) {
            return;
        }
        if let Some(promise) = message.promise_of_sender() {
            self.raise_max_known_epoch(promise.epoch);
        }
        self.dispatch_message(now_ms, from, message, own_summary);
    }

    fn dispatch_message(
        &mut self,
        now_ms: u64,
        from: NodeId,
        message: Message,
        own_summary: &Summary,
    ) {
        match message {
            Message::Hello { summary, wants_summary } => {
                if wants_summary {
                    self.send_summary(from, own_summary);
                }
                self.handle_summary(now_ms, from, summary, own_summary);
            }
            Message::Empty { .. } => self.send_summary(from, own_summary),
            Message::RequestVote(promise) => {
                self.handle_vote_request(now_ms, from, promise, own_summary)
            }
            Message::Vote { promised, summary, leader_lease } => {
                let vote = Vote { promised, summary, leader_lease };
                self.handle_vote(now_ms, from, vote, own_summary);
            }
            Message::Fetch { promised, from: at } => self.handle_fetch(from, promised, at),
            Message::StartFlow { flow, promised, at } => {
                self.handle_flow_offer(from, flow, promised, at);
            }
            Message::InstallSnapshot { flow, promised, offer } => {
                self.handle_snapshot_offer(from, flow, promised, offer, own_summary);
            }
            Message::RequestChunk { flow, offset } => self.handle_chunk_request(from, flow, offset),
            Message::Chunk { flow, offset, bytes } => self.handle_chunk(from, flow, offset, bytes),
            Message::Gap(message) => self.handle_gap_message(from, message),
            Message::Ready { flow } => self.handle_ready(from, flow),
            Message::Unready { flow } => self.handle_unready(from, flow, own_summary),
            Message::Batches { flow, after, end, commit_lsn, bytes } => {
                self.handle_batches(from, flow, after, end, bytes);
                self.adopt_commit_lsn(from, commit_lsn);
            }
            Message::Ack { flow, durable } => self.handle_ack(from, flow, durable),
            Message::Heartbeat { promised, commit_lsn, sequence, acked } => {
                if self.handle_heartbeat(from, promised, sequence) {
                    self.extend_leader_lease(from, now_ms);
                    self.record_heartbeat(promised.epoch, sequence);
                    self.record_acks_of_members(promised.epoch, &acked);
                }
                self.adopt_commit_lsn(from, commit_lsn);
            }
            Message::Heard { epoch, sequence } => self.handle_heard(from, epoch, sequence),
            Message::Pause { epoch, sequence } => self.handle_pause(from, epoch, sequence),
            Message::Paused { epoch, sequence } => self.handle_paused(from, epoch, sequence),
            Message::Question { number } => self.send_response(from, number, own_summary),
            Message::Answer { number, summary } => self.handle_answer(from, number, &summary),
            Message::Fenced(promised) => self.handle_fenced(now_ms, promised),
            // Ignored: this node already has a log, or another component handles the message.
            Message::Here { .. }
            | Message::About(_)
            | Message::Clock { .. }
            | Message::Found { .. }
            | Message::PreVote { .. }
            | Message::PreVoteAnswer { .. }
            | Message::HandOver
            | Message::RoomReport(_)
            | Message::Lineages { .. }
            | Message::ControlRequest { .. }
            | Message::ControlResponse { .. }
            | Message::AskDigests { .. }
            | Message::Digests { .. }
            | Message::AskRange { .. }
            | Message::Range { .. }
            | Message::AskCheckpoint(_)
            | Message::Checkpoint(_) => {}
        }
    }

    fn handle_summary(
        &mut self,
        now_ms: u64,
        from: NodeId,
        summary: Summary,
        own_summary: &Summary,
    ) {
        self.check_summary(from, &summary, own_summary);
        let promised = summary.promised;
        self.peers.entry(from).or_default().summary = Some(summary);

        match &self.role {
            Role::Leader(leader) if promised.epoch > leader.promise.epoch => {
                self.handle_fenced(now_ms, promised);
            }
            Role::Leader(_) => self.start_flow(from, own_summary),
            Role::Candidate(candidate) => {
                if candidate.is_collecting_votes() {
                    self.send(from, Message::RequestVote(candidate.promise));
                }
            }
            Role::Follower { .. } => self.check_recovery(),
        }
    }

    fn handle_vote_request(
        &mut self,
        now_ms: u64,
        from: NodeId,
        promise: Promise,
        own_summary: &Summary,
    ) {
        if !self.is_member() {
            // A node that is not a voter must not vote. If its directory is new or restored, it may
            // have forgotten earlier promises.
            return;
        }
        let has_same_log =
            self.summary_of(from).is_some_and(|peer| peer.log_id == own_summary.log_id);
        if !has_same_log || !self.counts_in(&self.settings.members, from) {
            // Only a member with the same log can become leader.
            return;
        }

        if promise == self.promised {
            // The candidate has retried its request.
            self.send_vote(from, own_summary, self.remaining_lease(now_ms));
        } else if promise.epoch > self.promised().epoch {
            // From here on the node responds to no heartbeat of an earlier epoch.
            let leader_lease = self.remaining_lease(now_ms);
            self.start_promise(promise, PromiseReason::Vote { candidate: from, leader_lease });
        } else if self.pending_promise.is_none() {
            // Reject the request: the response carries the promise that conflicts with the
            // requested one.
            self.send_vote(from, own_summary, None);
        }
        // Otherwise a promise of this epoch or a later one is still being written. The candidate
        // will retry.
    }

    fn send_vote(&mut self, to: NodeId, own_summary: &Summary, leader_lease: Option<LeaderLease>) {
        let promised = self.promised;
        self.send(to, Message::Vote { promised, summary: own_summary.clone(), leader_lease });
    }

    /// Starts to write a promise. From here on the node accepts, sends and acknowledges nothing of
    /// an earlier epoch.
    pub(super) fn start_promise(&mut self, promise: Promise, reason: PromiseReason) {
        assert!(promise.epoch > self.promised().epoch, "NODE-1: promises increase");
        if matches!(self.role, Role::Candidate(_)) {
            self.abort_campaign(Reason::Fenced(promise));
        }
        self.stop_leading();
        self.inbound = None;
        self.pending_promise = Some(PendingPromise { promise, reason });
        self.act(Action::Run(Operation::Promise(promise)));
    }

    /// If a promise is being written, returns true, and follows `leader` once it is durable.
    pub(super) fn follow_after_promise(&mut self, leader: NodeId) -> bool {
        let Some(pending) = &mut self.pending_promise else { return false };
        pending.reason = PromiseReason::Follow(leader);
        true
    }

    /// A promise is durable. `own_summary` is the summary after it was written.
    pub fn handle_promised(&mut self, promise: Promise, own_summary: &Summary) {
        self.promised = promise;
        self.durable = own_summary.end;
        let Some(pending) = self.pending_promise.take_if(|pending| pending.promise == promise)
        else {
            // A higher promise is already being written, so no response is sent for `promise`. A
            // candidate that is waiting for the vote will retry.
            return;
        };
        match pending.reason {
            PromiseReason::Vote { candidate, leader_lease } => {
                self.role = Role::Follower { leader: None };
                self.send_vote(candidate, own_summary, leader_lease);
            }
            PromiseReason::Follow(leader) => {
                self.follow(leader);
                self.send_summary(leader, own_summary);
            }
            PromiseReason::Campaign => self.handle_own_promise(own_summary),
        }
    }

    /// The durable end of the log has moved.
    pub fn handle_durable(&mut self, durable: LogPosition, own_summary: &Summary) {
        self.durable = durable;
        if let Some(inbound) = &mut self.inbound
            && let Some(acked) = inbound.handle_durable(durable)
        {
            let sender = inbound.sender();
            let flow = inbound.flow();
            self.send(sender, Message::Ack { flow, durable: acked });
            self.handle_fetch_progress(acked, own_summary.end);
        }
        self.check_recovery();
        self.start_delayed_flows(own_summary);
        self.advance_commit();
    }

    /// Allocates a unique id for a flow or a disk request, by which stale results are recognized.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Stops leading or campaigning if a peer has promised a later epoch. Also handles a tie.
    fn handle_fenced(&mut self, now_ms: u64, promised: Promise) {
        let own = match &self.role {
            Role::Leader(leader) => leader.promise,
            Role::Candidate(candidate) => candidate.promise,
            Role::Follower { .. } => return,
        };
        if promised.epoch > own.epoch {
            self.stop_leading();
            self.abort_campaign(Reason::Fenced(promised));
        } else if promised.epoch == own.epoch && promised != own {
            // The peer has promised this epoch to another node, so it can follow this node only in
            // a later epoch. If the number of members is even, two nodes can lead the same epoch,
            // but neither can commit. Each delays its next campaign by an amount that depends on
            // its node number, so that one of the two goes first.
            let members = &self.settings.members.directories;
            let lower_numbered_members = members.range(..self.settings.node).count() as u64;
            let delay_ms = self.settings.heartbeat_interval_ms * (lower_numbered_members + 1);
            if let Role::Leader(leader) = &mut self.role {
                leader.schedule_campaign(now_ms + delay_ms);
            }
        }
    }

    /// Steps down if this node leads. In any role, ends all flows that the node sends.
    pub fn stop_leading(&mut self) {
        if let Role::Leader(leader) = &self.role {
            let epoch = leader.promise.epoch;
            self.role = Role::Follower { leader: None };
            self.act(Action::StopLeading);
            self.act(Action::Notice(Notice::StoppedLeading(epoch)));
        }
        for peer in self.peers.values_mut() {
            peer.outbound = None;
            peer.lookup = None;
            peer.is_flow_delayed = false;
        }
    }

    pub(super) fn raise_max_known_epoch(&mut self, epoch: Epoch) {
        self.max_known_epoch = self.max_known_epoch.max(epoch);
    }

    /// Advances `commit_lsn` to `lsn`, which must not be lower.
    pub(super) fn commit(&mut self, lsn: Lsn) {
        assert!(lsn >= self.commit_lsn, "NODE-3: `commit_lsn` never decreases");
        if lsn > self.commit_lsn {
            self.commit_lsn = lsn;
            self.act(Action::Commit(lsn));
        }
    }

    /// Sends this replica's summary to every peer.
    pub fn broadcast_summary(&mut self, own_summary: &Summary) {
        for peer in self.peer_ids() {
            self.send_summary(peer, own_summary);
        }
    }

    /// Asks all peers where their logs start. Only a leader announces that by itself. Unlike
    /// `Node::exchange_summaries`, this restarts no flow.
    pub fn ask_for_first_lsns(&mut self) {
        for peer in self.peer_ids() {
            let number = self.store_schedule.take_request_number();
            self.send(peer, Message::Question { number });
        }
    }

    fn handle_answer(&mut self, from: NodeId, number: u64, summary: &Summary) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.answered_first_lsn = summary.first_lsn;
        }
        self.resolve_suspected_rollback(from, number, summary);
    }

    fn send_response(&mut self, peer: NodeId, number: u64, own_summary: &Summary) {
        self.send(peer, Message::Answer { number, summary: own_summary.clone() });
    }

    fn send_summary(&mut self, peer: NodeId, own_summary: &Summary) {
        self.send(peer, Message::Hello { summary: own_summary.clone(), wants_summary: false });
    }

    /// Sends this replica's summary to a peer, and requests the peer's summary in return.
    pub(super) fn exchange_summaries(&mut self, peer: NodeId, own_summary: &Summary) {
        self.send(peer, Message::Hello { summary: own_summary.clone(), wants_summary: true });
    }

    /// Sends a message, if the peer is connected. If the message contains a summary, fills in the
    /// current members and their histories.
    pub(super) fn send(&mut self, to: NodeId, mut message: Message) {
        self.assert_may_send(to, &message);
        if let Message::Hello { summary, .. }
        | Message::Answer { summary, .. }
        | Message::Vote { summary, .. } = &mut message
        {
            summary.histories.clone_from(&self.histories);
            summary.members.clone_from(&self.settings.members);
        }

        // A node whose lineage must not continue sends nothing but the lineages (LINEAGE-1).
        let must_stay_silent =
            self.lineage_conflict().is_some() && !matches!(message, Message::Lineages { .. });
        if self.peers.contains_key(&to) && !must_stay_silent {
            self.act(Action::Send { to, message });
        }
    }

    /// Queues an action for the driver.
    pub(super) fn act(&mut self, action: Action) {
        self.actions.push_back(action);
    }
}

#[cfg(test)]
mod rules;
#[cfg(test)]
mod tests;
