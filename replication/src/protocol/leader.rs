//! What a leader does: it sends heartbeats, commits what a quorum has on disk, and keeps the
//! segments that replicas still need. `flows` sends its log, and `reconfiguration` changes the
//! members.

use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::{Lsn, Promise};

use super::action::{Action, Notice};
use super::divergence::Summary;
use super::lease::Rounds;
use super::members::{Members, MembershipChange};
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::quorum::{commit_place, position};

#[derive(Clone, Debug)]
pub(super) struct Leader {
    pub(super) promise: Promise,
    /// The replicas that count in this epoch.
    pub(super) members: Members,
    /// Whether a batch of this epoch is committed.
    pub(super) has_committed: bool,
    pub(super) rounds: Rounds,
    pub(super) began_ms: u64,
    /// The `commit_lsn` at the last two heartbeats, older first.
    pub(super) committed: [Lsn; 2],
    /// Since when records wait and none are committed. Updated with each heartbeat.
    pub(super) waits_ms: Option<u64>,
    /// The change of members that an operator requested, until it is done.
    pub(super) wish: Option<MembershipChange>,
    /// Number of the next heartbeat, and when it is due.
    sequence: u64,
    heartbeat_ms: u64,
    /// When to campaign for a later epoch, because a replica has promised this one to another node.
    again_ms: Option<u64>,
}

impl Leader {
    pub(super) fn new(promise: Promise, members: Members, now_ms: u64, commit_lsn: Lsn) -> Leader {
        Leader {
            promise,
            members,
            has_committed: false,
            rounds: Rounds::default(),
            began_ms: now_ms,
            committed: [commit_lsn; 2],
            waits_ms: None,
            wish: None,
            sequence: 1,
            heartbeat_ms: now_ms,
            again_ms: None,
        }
    }

    /// When the last heartbeat was sent that a quorum answered, or else the start of the epoch.
    pub(super) fn heard_ms(&self) -> u64 {
        self.rounds.confirmed_ms.unwrap_or(self.began_ms)
    }

    fn check_commits(&mut self, now_ms: u64, commit_lsn: Lsn, durable_lsn: Lsn) {
        let goes_on = commit_lsn > self.committed[1] || commit_lsn >= durable_lsn;
        self.waits_ms = if goes_on { None } else { self.waits_ms.or(Some(now_ms)) };
        self.committed = [self.committed[1], commit_lsn];
    }

    pub(super) fn due_ms(&self) -> u64 {
        self.again_ms.map_or(self.heartbeat_ms, |again_ms| again_ms.min(self.heartbeat_ms))
    }

    pub(super) fn campaign_again_at(&mut self, at_ms: u64) {
        self.again_ms.get_or_insert(at_ms);
    }

    pub(super) fn is_campaign_due(&self, now_ms: u64) -> bool {
        self.again_ms.is_some_and(|again_ms| again_ms <= now_ms)
    }
}

impl Node {
    /// What each member has acknowledged in this epoch. Heartbeats contain it.
    pub(super) fn acked_by_members(&self) -> Vec<(NodeId, (u64, u64))> {
        let members = self.set().directories.keys();
        let acked = members.filter_map(|node| Some((*node, position(&self.acked_by(*node)?))));
        acked.collect()
    }

    /// How much of this leader's log a member has. `None` if the member does not count, or its
    /// stream has not started.
    pub(super) fn acked_by(&self, node: NodeId) -> Option<LogPosition> {
        if node == self.settings.node {
            return Some(self.durable);
        }
        let peer = self.peers.get(&node).filter(|_| self.counts(node))?;
        peer.outbound.as_ref()?.acked()
    }

    /// Segment and offset from which a replica still needs this leader's log. They follow from its
    /// acknowledgements in this epoch, also on an earlier connection. `None` if it has acknowledged
    /// nothing, or this node does not lead.
    pub(crate) fn needed_by(&self, node: NodeId) -> Option<(u64, u64)> {
        let Role::Leader(leader) = &self.role else { return None };
        let outbound = self.peers.get(&node).and_then(|peer| peer.outbound.as_ref());
        let acked = outbound.and_then(|outbound| outbound.acked());
        // An older copy lacks records that it had acknowledged.
        let shown = self.shown.get(&node).filter(|_| !self.set().lost.contains(&node));
        let before = shown.filter(|shown| shown.acked_epoch == leader.promise.epoch);
        acked.map(|place| position(&place)).or_else(|| before.map(|shown| shown.acked))
    }

    /// The first segment that a member or another connected replica still needs. 0 if one of them
    /// has acknowledged nothing in this epoch. [`u64::MAX`] if this node does not lead, or there is
    /// no other replica.
    pub(crate) fn needed_segment(&self) -> u64 {
        if !self.leads() {
            return u64::MAX;
        }
        let peers = self.peers.iter().filter(|(_, peer)| !peer.is_foreign).map(|(node, _)| node);
        let all = self.set().directories.keys().chain(peers);
        let others = all.filter(|node| **node != self.settings.node);
        others.map(|node| self.needed_by(*node).unwrap_or((0, 0)).0).min().unwrap_or(u64::MAX)
    }

    /// Commits what a commit quorum has on disk.
    pub(super) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let epoch = leader.promise.epoch;
        let durable = |node: &NodeId| self.acked_by(*node).unwrap_or(LogPosition::START);
        let places: Vec<LogPosition> = leader.members.directories.keys().map(durable).collect();
        if let Some(place) = commit_place(&places, epoch) {
            if let Role::Leader(leader) = &mut self.role {
                leader.has_committed = true;
            }
            self.commit(place.lsn.max(self.commit_lsn));
        }
    }

    /// Result of [`Operation::Begin`](super::action::Operation::Begin): the first batch of the
    /// epoch is being written.
    pub fn handle_began(&mut self, now_ms: u64, promise: Promise, mine: &Summary) {
        let members = match &self.role {
            Role::Candidate(candidate)
                if candidate.promise == promise && self.promised() == promise =>
            {
                candidate.sets.members.clone()
            }
            _ => {
                // The node has made a later promise in the meantime.
                self.act(Action::StopLeading);
                return;
            }
        };
        self.inbound = None;
        let before = self.settings.members.clone();
        let is_new = self.settings.members.merge(&members);
        self.role = Role::Leader(Leader::new(promise, members, now_ms, self.commit_lsn));
        if is_new {
            self.handle_new_members(&before);
        }
        self.act(Action::Notice(Notice::Leads(promise.epoch)));
        self.broadcast_summary(mine, true);
        self.advance_commit();
    }

    pub(super) fn send_heartbeats(&mut self, now_ms: u64) {
        let interval_ms = self.settings.heartbeat_interval_ms;
        let commit_lsn = self.commit_lsn;
        let acked = self.acked_by_members();
        let durable_lsn = self.durable.lsn;
        let Role::Leader(leader) = &mut self.role else { return };
        leader.check_commits(now_ms, commit_lsn, durable_lsn);
        let promised = leader.promise;
        let sequence = leader.sequence;
        leader.sequence += 1;
        leader.rounds.send(sequence, now_ms);
        leader.heartbeat_ms = now_ms + interval_ms;
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for peer in peers {
            let acked = acked.clone();
            self.send(peer, Message::Heartbeat { promised, commit_lsn, sequence, acked });
        }
    }
}
