//! The node: role, promises, and the dispatch of messages and results. What each role does is in
//! `election`, `leader` and `follower`. Inputs arrive through `handle_*`, actions leave through
//! [`Node::poll_action`].
//!
//! Invariants. Simulated clusters check them (`no_promise_is_broken` in `tests/cluster.rs`), and so
//! do the named tests.
//!
//! - N1. The node sends a promise only after it is durable. From the moment when the promise is
//!   requested, it accepts nothing of an earlier epoch. Tests:
//!   `a_vote_follows_a_durable_promise`, `nothing_of_an_earlier_epoch_is_accepted`.
//! - N2. The node follows only the leader that its newest promise names.
//! - N3. `commit_lsn` never decreases. `commit` asserts it.
//! - N4. Nodes with another log or lineage have no influence. Test:
//!   `nodes_of_other_logs_are_ignored`.
//!
//! Times are milliseconds of a monotonic clock. Each peer has at most one stream in each direction.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, LogPosition};
use cairnlog_engine::{Lsn, Promise};

use super::action::{Action, Notice, Operation, Reason};
use super::alone::OtherReplica;
use super::data_loss::DataLoss;
use super::divergence::Summary;
use super::election::Candidate;
use super::flows::StreamLookup;
use super::inbound::Inbound;
use super::leader::Leader;
use super::lease::LeaderLease;
use super::lineages::Lineages;
use super::members::Members;
use super::message::Message;
use super::node_id::NodeId;
use super::outbound::Outbound;
use super::rollback_detection::{MemberHistory, StoreSchedule, SuspectedRollback};

/// The parameters of a node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This node.
    pub node: NodeId,
    /// Identity of this start of the process. Promises name it.
    pub leader: LeaderId,
    /// The replicas that count. All others are learners, also a member that returns with another
    /// directory.
    pub members: Members,
    /// What is known of the members' directories, as last stored.
    pub shown: BTreeMap<NodeId, MemberHistory>,
    /// Limit of the bytes that are sent to one peer and not acknowledged.
    pub window_bytes: u64,
    /// Time between two heartbeats.
    pub heartbeat_interval_ms: u64,
    /// How long a leader holds a lease after it sent a heartbeat that a commit quorum answered.
    pub lease_ms: u64,
    /// The other one of two replicas, if one may continue without the other.
    pub partner: Option<OtherReplica>,
    /// A candidate gives up after a period of this length in which it made no progress.
    pub standing_ms_max: u64,
}

#[derive(Clone, Debug)]
pub(super) enum Role {
    Follower { leader: Option<NodeId> },
    Candidate(Candidate),
    Leader(Leader),
}

/// Why a promise is being written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PromiseReason {
    /// Another node requested a vote. The vote contains the lease of the last known leader.
    Asked(NodeId, Option<LeaderLease>),
    /// Another node leads in this epoch.
    Follow(NodeId),
    /// This node campaigns.
    Campaign,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    /// The newest summary on this connection.
    pub(super) summary: Option<Summary>,
    pub(super) outbound: Option<Outbound>,
    /// Whether it refused the previous stream.
    pub(super) has_refused: bool,
    /// Whether the peer has records of this leader's epoch that are not durable here yet, which
    /// delays its stream.
    pub(super) is_delayed: bool,
    /// The stream whose start is being looked up, and the number of the lookup.
    pub(super) lookup: Option<(u64, StreamLookup)>,
    /// Set while the peer must repeat a summary that showed less than before.
    pub(super) suspicion: Option<SuspectedRollback>,
    /// Whether it has another log or lineage.
    pub(super) is_foreign: bool,
    /// The `commit_lsn` of this node when the peer connected.
    pub(super) connected_lsn: Lsn,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Node {
    pub(crate) settings: Settings,
    /// The nodes of the operator's configuration.
    pub(super) configured: BTreeSet<NodeId>,
    pub(super) role: Role,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) inbound: Option<Inbound>,
    /// The newest durable promise, and the one that is being written.
    pub(super) promised: Promise,
    pub(super) promising: Option<(Promise, PromiseReason)>,
    /// The greatest epoch that any node has mentioned.
    pub(super) max_known_epoch: Epoch,
    /// The end of the durable log.
    pub(super) durable: LogPosition,
    pub(super) commit_lsn: Lsn,
    /// The greatest `commit_lsn` that a leader has sent since the process started.
    pub(crate) told_lsn: Option<Lsn>,
    /// What is known of the other members' directories.
    pub(super) shown: BTreeMap<NodeId, MemberHistory>,
    pub(super) store_schedule: StoreSchedule,
    /// Set while this replica lacks records that it had.
    pub(super) data_loss: Option<DataLoss>,
    /// The last known leader, and when its lease ends at the latest.
    pub(super) heard: Option<LeaderLease>,
    pub(super) last_number: u64,
    /// The lineage of this log, and what is known of others.
    pub(super) lineage_id: u128,
    pub(crate) lineages: Lineages,
    actions: VecDeque<Action>,
}

impl Node {
    /// Creates a follower with the log and the promise of `mine`. It knows no leader yet, but
    /// assumes that it heard one just now. Exceptions: it has promised nothing, or the cluster has
    /// only one member.
    #[must_use]
    pub fn new(mut settings: Settings, mine: &Summary, now_ms: u64) -> Node {
        let mut node = Node {
            heard: None,
            data_loss: DataLoss::of(mine),
            shown: std::mem::take(&mut settings.shown),
            store_schedule: StoreSchedule::default(),
            settings,
            configured: BTreeSet::new(),
            role: Role::Follower { leader: None },
            peers: BTreeMap::new(),
            inbound: None,
            promised: mine.promised,
            promising: None,
            max_known_epoch: mine.promised.epoch,
            durable: mine.end,
            commit_lsn: mine.commit_lsn,
            told_lsn: None,
            last_number: 0,
            lineage_id: mine.lineage_id,
            lineages: Lineages::of(mine),
            actions: VecDeque::new(),
        };
        node.restart(mine, now_ms);
        node
    }

    /// The next action for the driver.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Whether this replica's directory counts in the newest set. Data loss is not considered here.
    pub(super) fn is_member(&self) -> bool {
        let own = &self.settings;
        own.members.counts(own.node, own.leader.incarnation) && self.lineage_conflict().is_none()
    }

    /// The set whose acknowledgements count. A leader uses the set of its own epoch, even if a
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
        let peer = self.peers.get(&node).filter(|peer| peer.suspicion.is_none());
        let summary = peer.and_then(|peer| peer.summary.as_ref());
        summary.is_some_and(|summary| {
            set.counts(node, summary.incarnation) && summary.missing.is_none()
        })
    }

    /// Whether the peer's directory counts in the newest set.
    pub(super) fn is_member_with(&self, node: NodeId, summary: &Summary) -> bool {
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

    pub(super) fn own(&self) -> NodeId {
        self.settings.node
    }

    /// The greatest promise, durable or being written. The node accepts nothing of an earlier
    /// epoch.
    #[must_use]
    pub fn promised(&self) -> Promise {
        self.promising.map_or(self.promised, |(promise, _)| promise)
    }

    /// A peer has connected.
    pub fn handle_connected(&mut self, peer: NodeId, mine: &Summary) {
        self.peers.insert(peer, Peer { connected_lsn: self.commit_lsn, ..Peer::default() });
        self.send_lineages(peer);
        self.send(peer, Message::Hello { summary: mine.clone(), asks: false });
    }

    /// A peer has disconnected.
    pub fn handle_disconnected(&mut self, peer: NodeId, mine: &Summary) {
        self.peers.remove(&peer);
        self.inbound.take_if(|inbound| inbound.from == peer);
        self.fetch_elsewhere(peer, mine);
    }

    /// Handles a message from a connected peer. `mine` is the current summary of this replica.
    pub fn handle_message(&mut self, now_ms: u64, from: NodeId, message: Message, mine: &Summary) {
        if !self.peers.contains_key(&from) || self.is_foreign(from, &message, mine) {
            return;
        }
        match message {
            Message::Hello { summary, asks } => {
                self.handle_hello(now_ms, from, summary, asks, mine);
            }
            Message::Empty { .. } => {
                self.send(from, Message::Hello { summary: mine.clone(), asks: false });
            }
            // Ignored: this node already has a log, or another part handles the message.
            Message::Here { .. }
            | Message::About(_)
            | Message::Clock { .. }
            | Message::Found { .. }
            | Message::PreVote { .. }
            | Message::PreVoteAnswer { .. }
            | Message::HandOver
            | Message::Lineages { .. }
            | Message::ControlRequest { .. }
            | Message::ControlResponse { .. }
            | Message::AskDigests { .. }
            | Message::Digests { .. }
            | Message::AskRange { .. }
            | Message::Range { .. } => {}
            Message::RequestVote(promise) => self.handle_vote_request(now_ms, from, promise, mine),
            Message::Vote { promised, summary, heard } => {
                self.note_epoch(promised.epoch);
                self.handle_vote(now_ms, from, promised, (summary, heard), mine);
            }
            Message::Fetch { promised, from: at } => self.handle_fetch(from, promised, at),
            Message::Stream { stream, promised, at } => {
                self.note_epoch(promised.epoch);
                self.handle_stream(from, stream, promised, at);
            }
            Message::InstallSnapshot { stream, promised, offer } => {
                self.note_epoch(promised.epoch);
                self.handle_snapshot(from, stream, promised, offer, mine);
            }
            Message::RequestChunk { stream, offset } => self.send_chunk(from, stream, offset),
            Message::Chunk { stream, offset, bytes } => {
                self.handle_chunk(from, stream, offset, bytes);
            }
            Message::Ready { stream } => self.handle_ready(from, stream),
            Message::Unready { stream } => self.handle_unready(from, stream, mine),
            Message::Batches { stream, after, end, commit_lsn, bytes } => {
                self.handle_batches(from, stream, after, end, bytes);
                self.adopt_commit_lsn(from, commit_lsn);
            }
            Message::Ack { stream, durable } => self.handle_ack(from, stream, durable),
            Message::Heartbeat { promised, commit_lsn, sequence, acked } => {
                self.note_epoch(promised.epoch);
                if self.handle_heartbeat(from, promised, sequence) {
                    self.note_leader(from, now_ms);
                    for (node, to) in acked {
                        self.note_acked(node, promised.epoch, to);
                    }
                    self.check_resync();
                }
                self.adopt_commit_lsn(from, commit_lsn);
            }
            Message::Heard { epoch, sequence } => self.handle_heard(from, epoch, sequence),
            Message::Question { number } => {
                self.send(from, Message::Answer { number, summary: mine.clone() });
            }
            Message::Answer { number, summary } => self.handle_answer(from, number, &summary),
            Message::Fenced(promised) => {
                self.note_epoch(promised.epoch);
                self.handle_fenced(now_ms, promised);
            }
        }
    }

    fn handle_hello(
        &mut self,
        now_ms: u64,
        from: NodeId,
        summary: Summary,
        asks: bool,
        mine: &Summary,
    ) {
        self.note_epoch(summary.promised.epoch);
        if asks {
            self.send(from, Message::Hello { summary: mine.clone(), asks: false });
        }
        self.check_summary(from, &summary, mine);
        let promised = summary.promised;
        self.peers.entry(from).or_default().summary = Some(summary);
        match &self.role {
            Role::Leader(leader) if promised.epoch > leader.promise.epoch => {
                self.handle_fenced(now_ms, promised);
            }
            Role::Leader(_) => self.start_stream(from, mine),
            Role::Candidate(candidate) => {
                let promise = candidate.promise;
                if candidate.asks() {
                    self.send(from, Message::RequestVote(promise));
                }
            }
            Role::Follower { .. } => self.check_resync(),
        }
    }

    fn handle_vote_request(&mut self, now_ms: u64, from: NodeId, promise: Promise, mine: &Summary) {
        self.note_epoch(promise.epoch);
        if !self.is_member() {
            // An unknown directory may have forgotten earlier promises.
            return;
        }
        let theirs = self.peers.get(&from).and_then(|peer| peer.summary.as_ref());
        let counts = self.counts_in(&self.settings.members, from);
        if theirs.is_none_or(|summary| summary.log_id != mine.log_id) || !counts {
            // Only a member with the same log can become leader.
            return;
        }
        let newest = self.promised();
        if promise == self.promised {
            self.send_vote(from, mine, self.lease_left(now_ms));
        } else if promise.epoch > newest.epoch {
            // From here on the node answers no heartbeat of an earlier epoch.
            let heard = self.lease_left(now_ms);
            self.start_promise(promise, PromiseReason::Asked(from, heard));
        } else if self.promising.is_none() {
            self.send_vote(from, mine, None);
        }
        // Otherwise a promise of this epoch or a later one is still being written. The candidate
        // will ask again.
    }

    fn send_vote(&mut self, to: NodeId, mine: &Summary, heard: Option<LeaderLease>) {
        let promised = self.promised;
        self.send(to, Message::Vote { promised, summary: mine.clone(), heard });
    }

    /// From here on the node accepts, sends and acknowledges nothing of an earlier epoch.
    pub(super) fn start_promise(&mut self, promise: Promise, why: PromiseReason) {
        assert!(promise.epoch > self.promised().epoch, "promises increase");
        if matches!(self.role, Role::Candidate(_)) {
            self.abort_campaign(Reason::Fenced(promise));
        }
        self.stop_leading();
        self.inbound = None;
        self.promising = Some((promise, why));
        self.act(Action::Run(Operation::Promise(promise)));
    }

    /// A promise is durable. `mine` is the summary after it was written.
    pub fn handle_promised(&mut self, promise: Promise, mine: &Summary) {
        self.promised = promise;
        self.durable = mine.end;
        let Some((_, why)) = self.promising.take_if(|(promising, _)| *promising == promise) else {
            // A greater promise is being written, so this one gets no answer. A candidate that
            // waits for it will ask again.
            return;
        };
        match why {
            PromiseReason::Asked(peer, heard) => {
                self.role = Role::Follower { leader: None };
                self.send_vote(peer, mine, heard);
            }
            PromiseReason::Follow(leader) => {
                self.follow(leader);
                self.send(leader, Message::Hello { summary: mine.clone(), asks: false });
            }
            PromiseReason::Campaign => self.handle_own_promise(mine),
        }
    }

    /// The durable end of the log has moved.
    pub fn handle_durable(&mut self, place: LogPosition, mine: &Summary) {
        self.durable = place;
        if let Some(inbound) = &mut self.inbound
            && let Some(acked) = inbound.handle_durable(place)
        {
            let to = inbound.from;
            let stream = inbound.stream;
            self.send(to, Message::Ack { stream, durable: acked });
            self.handle_fetched(acked, mine.end);
        }
        self.check_resync();
        self.start_delayed_streams(mine);
        self.advance_commit();
    }

    /// The next number for a stream, a truncation, a lookup, or a chunk that is being written.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// A peer has promised `promised`, which may prevent this node from leading.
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
            // The peer cannot follow in this epoch, but in a later one. If the number of members is
            // even, two nodes can lead the same epoch, but neither can commit. They wait for
            // different times, so that one of them asks first.
            let nodes = &self.settings.members.directories;
            let earlier = nodes.range(..self.settings.node).count() as u64;
            let waits_ms = self.settings.heartbeat_interval_ms * (earlier + 1);
            if let Role::Leader(leader) = &mut self.role {
                leader.campaign_again_at(now_ms + waits_ms);
            }
        }
    }

    pub(crate) fn stop_leading(&mut self) {
        if let Role::Leader(leader) = &self.role {
            let epoch = leader.promise.epoch;
            self.role = Role::Follower { leader: None };
            self.act(Action::StopLeading);
            self.act(Action::Notice(Notice::StoppedLeading(epoch)));
        }
        for peer in self.peers.values_mut() {
            peer.outbound = None;
            peer.lookup = None;
            peer.is_delayed = false;
        }
    }

    pub(super) fn note_epoch(&mut self, epoch: Epoch) {
        self.max_known_epoch = self.max_known_epoch.max(epoch);
    }

    pub(super) fn commit(&mut self, lsn: Lsn) {
        assert!(lsn >= self.commit_lsn, "N3");
        if lsn > self.commit_lsn {
            self.commit_lsn = lsn;
            self.act(Action::Commit(lsn));
        }
    }

    pub(super) fn send(&mut self, to: NodeId, mut message: Message) {
        if let Message::Hello { summary, .. }
        | Message::Answer { summary, .. }
        | Message::Vote { summary, .. } = &mut message
        {
            summary.shown.clone_from(&self.shown);
            summary.members.clone_from(&self.settings.members);
        }
        // A node whose lineage must not continue says only that (G1).
        let is_silent =
            self.lineage_conflict().is_some() && !matches!(message, Message::Lineages { .. });
        if self.peers.contains_key(&to) && !is_silent {
            self.act(Action::Send { to, message });
        }
    }

    pub(super) fn act(&mut self, action: Action) {
        self.actions.push_back(action);
    }
}

#[cfg(test)]
mod rules;
#[cfg(test)]
mod tests;
