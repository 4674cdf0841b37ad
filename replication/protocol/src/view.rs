//! Read-only queries on a node: its role, its leader, its peers, and which of them can vote.
//!
//! A set is one version of the membership. A peer counts if its votes and acknowledgements are
//! valid for quorums: the set names its data directory, and it has lost no data. A summary is a
//! replica's description of its ids, its promise and its log.

use std::collections::BTreeSet;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;
use serde::{Deserialize, Serialize};

use super::divergence::Summary;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::quorum::{commit_quorum, vote_quorum};

/// The role of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoleKind {
    /// It leads.
    Leader,
    /// It follows a leader, or waits for one.
    #[default]
    Follower,
    /// It copies the log of the leader, but does not count towards a quorum: it is not a member, or
    /// has lost records.
    Learner,
    /// It campaigns to lead.
    Candidate,
    /// It takes part in choosing the leader, but stores no log.
    Witness,
}

impl RoleKind {
    /// Its name in JSON and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RoleKind::Leader => "leader",
            RoleKind::Follower => "follower",
            RoleKind::Learner => "learner",
            RoleKind::Candidate => "candidate",
            RoleKind::Witness => "witness",
        }
    }
}

/// A connected peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerView {
    /// The peer's node id.
    pub node: NodeId,
    /// The position up to which the peer has acknowledged this leader's log; `None` before its flow
    /// has started.
    pub acked: Option<LogPosition>,
    /// Whether its acknowledgements count; `None` before it has sent its summary.
    pub counts: Option<bool>,
    /// Whether it has another log, or belongs to another lineage.
    pub is_foreign: bool,
}

impl PeerView {
    /// Whether the peer is known to count for quorums.
    pub(crate) fn is_voter(&self) -> bool {
        self.counts == Some(true)
    }
}

/// The members that count for quorums at the moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    /// The number of members, connected or not.
    pub(crate) set_size: usize,
    /// The connected members that count, this node included if it counts.
    pub connected: BTreeSet<NodeId>,
}

impl Node {
    /// The current role.
    #[must_use]
    pub fn role(&self) -> RoleKind {
        match &self.role {
            Role::Leader(_) => RoleKind::Leader,
            Role::Candidate(_) => RoleKind::Candidate,
            Role::Follower { .. } if self.is_member() && self.data_loss.is_none() => {
                RoleKind::Follower
            }
            Role::Follower { .. } => RoleKind::Learner,
        }
    }

    /// Whether [`Node::handle_durable`] needs an up-to-date summary of this log. Otherwise the
    /// caller may pass an older one.
    pub fn needs_summary(&self) -> bool {
        matches!(self.role, Role::Candidate(_))
            || self.peers.values().any(|peer| peer.is_flow_delayed)
    }

    /// Whether this node leads.
    #[must_use]
    pub fn leads(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// The first LSN of the leader's log, as the leader reported it last. A follower uses it to
    /// retain the same records as its leader. [`Lsn::NONE`] if that LSN is unknown, and
    /// [`Lsn::MAX`] on a leader.
    pub fn first_lsn_of_leader(&self) -> Lsn {
        if self.leads() {
            return Lsn::MAX;
        }
        let summary = self.leader().and_then(|leader| self.summary_of(leader));
        summary.map_or(Lsn::NONE, |summary| summary.first_lsn)
    }

    /// The first LSN that any other member still has, by the answers to
    /// [`Node::ask_for_first_lsns`]. [`Lsn::NONE`] if an answer is missing, or there is no other.
    pub fn first_lsn_of_others(&self) -> Lsn {
        let others = self.set().directories.keys().filter(|node| **node != self.settings.node);
        let first_lsns = others.map(|&node| match self.peers.get(&node) {
            Some(peer) if self.counts(node) => peer.answered_first_lsn,
            _ => Lsn::NONE,
        });
        first_lsns.min().unwrap_or(Lsn::NONE)
    }

    /// The leader that this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Leader(_) => Some(self.settings.node),
            Role::Candidate(_) => None,
            Role::Follower { leader } => *leader,
        }
    }

    /// The current leader and its epoch. `None` if no leader is known, or this node has promised a
    /// later epoch to another node.
    pub fn epoch_and_leader(&self) -> Option<(Epoch, NodeId)> {
        let promised = self.promised();
        let leader = self.leader()?;
        (leader.get() == promised.leader.node).then_some((promised.epoch, leader))
    }

    /// The epoch in which this node leads.
    pub fn led_epoch(&self) -> Option<Epoch> {
        match &self.role {
            Role::Leader(leader) => Some(leader.promise.epoch),
            _ => None,
        }
    }

    /// Records below this LSN are committed, as far as this node knows.
    #[must_use]
    pub fn commit_lsn(&self) -> Lsn {
        self.commit_lsn
    }

    /// Whether the members of the cluster are known.
    pub fn is_formed(&self) -> bool {
        !self.settings.members.is_empty()
    }

    /// The nodes of the newest set.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.settings.members.directories.keys().copied()
    }

    /// The newest summary that a peer sent on this connection.
    #[must_use]
    pub fn summary_of(&self, peer: NodeId) -> Option<&Summary> {
        self.peers.get(&peer)?.summary.as_ref()
    }

    /// Whether this many members are a vote quorum.
    pub(crate) fn is_vote_quorum(&self, count: usize) -> bool {
        self.is_formed() && count >= vote_quorum(self.settings.members.len())
    }

    /// Whether `count` votes elect a leader, and enough members are connected for that leader to
    /// commit records. Connected members with data loss or a new directory are included, because a
    /// leader restores them. In a cluster of two the second condition does not apply, because one
    /// replica may continue alone.
    pub(crate) fn can_elect_and_commit(&self, count: usize) -> bool {
        let members = &self.settings.members;
        let connected = self.peers.keys().filter(|node| members.directories.contains_key(node));
        // The 1 is this node.
        let may_commit = 1 + connected.count() >= commit_quorum(members.len());
        self.is_vote_quorum(count) && (members.len() == 2 || may_commit)
    }

    /// Whether a peer has the same log and lineage.
    pub fn has_same_log(&self, peer: NodeId, own_summary: &Summary) -> bool {
        let Some(summary) = self.summary_of(peer) else { return false };
        summary.log_id == own_summary.log_id && summary.lineage_id == own_summary.lineage_id
    }

    /// The members that count for quorums at the moment.
    pub fn voters(&self) -> Voters {
        let mut connected: BTreeSet<NodeId> =
            self.peers.keys().copied().filter(|peer| self.counts(*peer)).collect();
        if self.is_member() && self.data_loss.is_none() {
            connected.insert(self.settings.node);
        }
        Voters { set_size: self.set().len(), connected }
    }

    /// The number of connected peers that count for quorums. This node is not included.
    pub(super) fn connected_voters(&self) -> usize {
        self.peers.keys().filter(|peer| self.counts(**peer)).count()
    }

    /// The connected peers.
    pub fn peers(&self) -> Vec<PeerView> {
        let mut views = Vec::with_capacity(self.peers.len());
        for (&node, peer) in &self.peers {
            let counts = peer.summary.is_some().then(|| self.counts(node));
            views.push(PeerView { node, acked: peer.acked(), counts, is_foreign: peer.is_foreign });
        }
        views
    }
}
