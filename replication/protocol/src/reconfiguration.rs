//! Decides which membership change a leader should make next. Each change needs a new epoch:
//! `failover` requests it from the register (the epoch store), and `election` campaigns for it.
//!
//! A set is one version of the membership. It names the data directory of each member, so a node
//! that returns with a wiped disk votes only after a new set has admitted it. An incarnation is the
//! random id of a directory. A placeholder stands for the directory of a node that has not joined.

use std::collections::BTreeMap;

use super::leader::Leader;
use super::members::MembershipChange;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::peer::Peer;
use super::quorum::{commit_quorum, vote_quorum};

impl Node {
    /// Requests a membership change. The leader applies the change as soon as it can, or drops it
    /// if the epoch ends first. Does nothing if this node does not lead.
    pub fn request_change(&mut self, change: MembershipChange) {
        if let Role::Leader(leader) = &mut self.role {
            leader.requested_change = Some(change);
        }
    }

    /// The directories of the next set, if the members should change. Each call proposes one
    /// change, for one of these reasons:
    ///
    /// - A member returned with a new directory, or with a directory that was restored from an
    ///   older copy, or takes the place of its placeholder.
    /// - In a cluster of two, this leader continued alone, and its partner is back.
    /// - An operator adds or removes a node.
    /// - This leader ran alone until its operator configured other nodes.
    ///
    /// A directory is added only when it has all records that were committed two heartbeats ago.
    pub(crate) fn wanted_directories(&self) -> Option<BTreeMap<NodeId, u128>> {
        let Role::Leader(leader) = &self.role else { return None };
        // Growth from one node to all configured nodes comes first. If an operator's request added
        // a single node before it, the remaining nodes would not be added.
        self.directories_after_growth()
            .or_else(|| self.with_admitted_directory(leader))
            .or_else(|| self.without_removed_member(leader))
    }

    /// The next set for a leader that has committed nothing yet: it admits a member's new or
    /// restored directory. That directory must have the first batch of this epoch, and so has every
    /// record that any epoch has committed. `None` if there is none, or after the first commit.
    pub(crate) fn directories_for_first_commit(&self) -> Option<BTreeMap<NodeId, u128>> {
        let Role::Leader(leader) = &self.role else { return None };
        if leader.has_committed() {
            return None;
        }
        let (node, name) = self.new_directory_with_epoch_start(leader)?;
        let mut directories = leader.members.directories.clone();
        directories.insert(node, name);
        Some(directories)
    }

    /// The leader's set, extended by one directory that has caught up and should become a voter.
    /// `None` if there is no such directory.
    fn with_admitted_directory(&self, leader: &Leader) -> Option<BTreeMap<NodeId, u128>> {
        let added_node = match leader.requested_change {
            Some(MembershipChange { node, counts: true }) => Some(node),
            _ => None,
        };
        let returning_partner = match self.settings.partner {
            Some(partner) if self.is_alone() => Some(partner.node),
            _ => None,
        };

        let members = leader.members.directories.keys().copied();
        for node in members.chain(added_node).chain(returning_partner) {
            if let Some(incarnation) = self.caught_up_directory(node)
                && let Some(name) = leader.members.admitted(node, incarnation)
            {
                let mut directories = leader.members.directories.clone();
                directories.insert(node, name);
                return Some(directories);
            }
        }
        None
    }

    /// The leader's set without the member that an operator removes. This leader and the remaining
    /// members that have caught up must be a commit quorum of the new set.
    fn without_removed_member(&self, leader: &Leader) -> Option<BTreeMap<NodeId, u128>> {
        let Some(MembershipChange { node: removed, counts: false }) = leader.requested_change
        else {
            return None;
        };
        if !leader.members.can_spare(removed) {
            return None;
        }

        let mut directories = leader.members.directories.clone();
        directories.remove(&removed);
        // A leader cannot remove itself.
        if !directories.contains_key(&self.settings.node) {
            return None;
        }

        let caught_up_peers = directories.keys().filter(|node| {
            self.caught_up_directory(**node)
                .is_some_and(|incarnation| leader.members.counts(**node, incarnation))
        });
        // The 1 is this leader.
        let has_quorum = 1 + caught_up_peers.count() >= commit_quorum(directories.len());
        has_quorum.then_some(directories)
    }

    /// Finds a member that has returned with a new or restored directory and is ready to become a
    /// voter. Returns the member and the *name* of its directory in the next set: the incarnation,
    /// plus a count of readmissions. Conditions:
    ///
    /// - The directory contains the first batch of this epoch, and all records that were committed
    ///   before it connected.
    /// - Enough members for an election are connected. If the leader needs other votes, a quorum
    ///   has responded to a recent heartbeat.
    /// - No set newer than this epoch's set is known.
    ///
    /// The directory need not have the records that were committed after it connected: the old
    /// directory did not help to commit those, so the other members already form their quorum.
    pub(super) fn directory_to_admit(&self, now_ms: u64) -> Option<(NodeId, u128)> {
        let Role::Leader(leader) = &self.role else { return None };
        if !self.may_win_election(leader, now_ms)
            || self.settings.members.since > leader.members.since
        {
            return None;
        }
        self.new_directory_with_epoch_start(leader)
    }

    /// A member whose new or restored directory has the first batch of this epoch, and all records
    /// that were committed before it connected. Also returns the directory's name in the next set.
    fn new_directory_with_epoch_start(&self, leader: &Leader) -> Option<(NodeId, u128)> {
        for &node in leader.members.directories.keys() {
            if let Some(peer) = self.peers.get(&node)
                && let Some(summary) = peer.intact_summary()
                && let Some(acked) = peer.acked()
                && acked.epoch == leader.promise.epoch
                && acked.lsn >= peer.connected_lsn
                && let Some(name) = leader.members.admitted(node, summary.incarnation)
            {
                return Some((node, name));
            }
        }
        None
    }

    /// Whether this leader can expect a vote quorum. A campaign ends the current epoch, so a leader
    /// without that quorum would step down for nothing.
    fn may_win_election(&self, leader: &Leader, now_ms: u64) -> bool {
        let votes_needed = vote_quorum(leader.members.len());
        if votes_needed == 1 {
            return true;
        }

        let following_peers = leader.members.directories.keys().filter(|node| {
            self.counts(**node) && self.peers.get(node).and_then(Peer::acked).is_some()
        });
        let heartbeat_age_ms_max = 2 * self.settings.heartbeat_interval_ms;
        1 + following_peers.count() >= votes_needed
            && now_ms <= leader.heard_ms().saturating_add(heartbeat_age_ms_max)
    }

    /// The incarnation of a peer's directory, if the peer has all records that were committed two
    /// heartbeats ago. Requiring the latest commits would exclude every peer while clients append.
    /// The older commits are enough, because the next election also needs a quorum of the earlier
    /// sets.
    pub(super) fn caught_up_directory(&self, node: NodeId) -> Option<u128> {
        let Role::Leader(leader) = &self.role else { return None };
        let peer = self.peers.get(&node)?;
        let summary = peer.intact_summary()?;
        let acked = peer.acked()?;
        let has_caught_up = leader.has_committed() && acked.lsn >= leader.earlier_commit_lsn();
        has_caught_up.then_some(summary.incarnation)
    }
}
