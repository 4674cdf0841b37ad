//! Decides which change of the members a leader should make next. `failover` requests the epoch
//! for the change from the register, and `election` campaigns for it.

use std::collections::BTreeMap;

use super::members::MembershipChange;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::quorum::{commit_quorum, vote_quorum};

impl Node {
    /// Requests a change of the members. The leader makes it as soon as it can, and forgets it if
    /// its epoch ends first. Does nothing if this node does not lead.
    pub fn wish(&mut self, wish: MembershipChange) {
        if let Role::Leader(leader) = &mut self.role {
            leader.wish = Some(wish);
        }
    }

    /// The directories of the next set, if the members should change. Each call proposes one
    /// change, for one of these reasons:
    ///
    /// - A member returned with a new directory, or with an older copy of its own.
    /// - This leader continued alone, and the other one of two replicas is back.
    /// - An operator adds or removes a node.
    /// - This leader ran alone until its operator configured other nodes.
    ///
    /// A directory is added only when it has all records that were committed two heartbeats ago.
    pub(crate) fn wanted_directories(&self) -> Option<BTreeMap<NodeId, u128>> {
        let Role::Leader(leader) = &self.role else { return None };
        let comes = leader.wish.filter(|wish| wish.counts).map(|wish| wish.node);
        let goes = leader.wish.filter(|wish| !wish.counts).map(|wish| wish.node);
        let back = self.settings.partner.filter(|_| self.is_alone()).map(|partner| partner.node);
        let mut wanted = leader.members.directories.clone();
        let has_another = |node| {
            let directory = self.caught_up_directory(node)?;
            Some((node, leader.members.admitted(node, directory)?))
        };
        let all = wanted.keys().copied().chain(comes).chain(back);
        if let Some((node, directory)) = all.into_iter().find_map(has_another) {
            wanted.insert(node, directory);
            return Some(wanted);
        }
        if let Some(all) = self.grown_directories() {
            return Some(all);
        }
        let goes = goes.filter(|node| leader.members.can_spare(*node))?;
        wanted.remove(&goes);
        // This leader and the remaining members that have caught up must be a commit quorum of the
        // new set.
        let has_all = |node: &&NodeId| {
            let caught_up = self.caught_up_directory(**node);
            caught_up.is_some_and(|directory| leader.members.counts(**node, directory))
        };
        let others = wanted.keys().filter(has_all).count();
        let is_left = wanted.contains_key(&self.settings.node);
        (is_left && 1 + others >= commit_quorum(wanted.len())).then_some(wanted)
    }

    /// A member that returned with another directory, or with an older copy of its own, if that can
    /// count in a new epoch. Conditions:
    ///
    /// - The directory has the start of this epoch, and all records that were committed before it
    ///   connected.
    /// - Enough members for an election are connected. If it needs other votes, a quorum answered a
    ///   recent heartbeat.
    /// - No newer set than that of this epoch is known.
    ///
    /// Records committed since the directory connected are on a commit quorum without the old
    /// directory.
    pub(super) fn replaced_directory(&self, now_ms: u64) -> Option<(NodeId, u128)> {
        let Role::Leader(leader) = &self.role else { return None };
        let set = &leader.members;
        let interval_ms = self.settings.heartbeat_interval_ms;
        let acked = |node| self.peers.get(&node).and_then(|peer| peer.outbound.as_ref()?.acked());
        let is_there = |node: &&NodeId| self.counts(**node) && acked(**node).is_some();
        let others = set.directories.keys().filter(is_there).count();
        let needed = vote_quorum(set.len());
        // Without enough votes, the leader would step down in vain.
        let is_heard = now_ms <= leader.heard_ms().saturating_add(2 * interval_ms);
        let may_campaign = 1 + others >= needed && (is_heard || needed == 1);
        if !may_campaign || self.settings.members.since > set.since {
            return None;
        }
        set.directories.keys().find_map(|node| {
            let peer = self.peers.get(node).filter(|peer| peer.suspicion.is_none())?;
            let summary = peer.summary.as_ref().filter(|summary| summary.missing.is_none())?;
            let acked = acked(*node)?;
            let has_all = acked.epoch == leader.promise.epoch && acked.lsn >= peer.connected_lsn;
            let admitted = set.admitted(*node, summary.incarnation)?;
            has_all.then_some((*node, admitted))
        })
    }

    /// The directory of a peer that has all records which were committed two heartbeats ago.
    /// Requiring the newest ones would exclude every peer while clients append. Older ones are
    /// enough, because the earlier sets vote too.
    pub(super) fn caught_up_directory(&self, node: NodeId) -> Option<u128> {
        let Role::Leader(leader) = &self.role else { return None };
        let peer = self.peers.get(&node).filter(|peer| peer.suspicion.is_none())?;
        let summary = peer.summary.as_ref().filter(|summary| summary.missing.is_none())?;
        let acked = peer.outbound.as_ref()?.acked()?;
        let has_all = leader.has_committed && acked.lsn >= leader.committed[0];
        has_all.then_some(summary.incarnation)
    }
}
