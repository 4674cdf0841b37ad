//! Detects member directories that were restored from an older copy. Such a directory may have
//! forgotten promises and acknowledged records, so it no longer counts: its node becomes a learner.
//! When it has all records again, a new set readmits it, like a new directory.
//!
//! Every node remembers what each member's directory had, and the nodes tell each other in their
//! summaries. If a summary shows less, it may have been overtaken by newer reports of other nodes.
//! So the node asks the member to repeat it, ignores its acknowledgements and votes meanwhile, and
//! decides by the answer.
//!
//! A replica may have fewer records than it acknowledged if it has promised a later epoch since:
//! the leader of that epoch may have truncated its log.
//!
//! A rollback that no remaining node can recognize is one of the failures that a quorum survives. A
//! second failure at the same time is too much for three replicas.
//!
//! Too few members may be left that count, for example after all were restored. These continue
//! together with the older copies. All directories must be connected and vote, so that the most
//! complete log wins.
//!
//! Invariants
//!
//! - K1. A directory stops counting as soon as a node learns that it has forgotten a start or a
//!   promise. The same holds for records that it acknowledged in its last promised epoch. Tests:
//!   `k6_*`.
//! - K2. A directory that lost nothing keeps counting, even if leaders truncated its log. Tests:
//!   `truncation_by_a_later_leader_is_no_rollback`, and `no_promise_is_broken` in
//!   `tests/cluster.rs`.
//! - K3. Older copies vote only if all directories do, and if no member is known to have
//!   acknowledged more than one of them has. Test: `k3_restored_members_continue_together`.
//!
//! A crash forgets what the node learned in the last [`NOTE_INTERVAL_MS`], except starts of
//! members.

use std::collections::BTreeMap;

use cairnlog_engine::answers::Epoch;

use super::action::{Action, Lookup, Notice, Reason};
use super::divergence::Summary;
use super::lineages::Lineages;
use super::members::Members;
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::quorum::{commit_quorum, position};
use crate::layout::layout;

/// Minimum time between two writes of the members' history.
pub const NOTE_INTERVAL_MS: u64 = 1000;

layout! {
    /// What is known of a member's directory.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct MemberHistory {
        /// How often it was opened.
        pub start_counter: u64,
        /// Identity of the process that opened it last.
        pub nonce: u128,
        /// The greatest epoch that it promised.
        pub promised: Epoch,
        /// The last epoch in which it acknowledged records.
        pub acked_epoch: Epoch,
        /// Segment and offset up to which it acknowledged them.
        pub acked: (u64, u64),
    }
}

/// What a node stores about its cluster, beside the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The newest set of members.
    pub members: Members,
    /// What is known of their directories.
    pub shown: BTreeMap<NodeId, MemberHistory>,
}

impl MemberHistory {
    /// Whether a directory with this summary has forgotten something.
    fn exceeds(&self, summary: &Summary) -> bool {
        let promised = summary.promised.epoch;
        let is_same_start = summary.start_counter == self.start_counter;
        summary.start_counter < self.start_counter
            // Two processes started from the same counter, so one of them used an older copy.
            || is_same_start && self.nonce != 0 && summary.nonce != self.nonce
            || promised < self.promised
            // A directory that reports its loss itself recovers as a follower.
            || summary.missing.is_none()
                && promised == self.acked_epoch
                && position(&summary.end) < self.acked
    }

    fn update(&mut self, summary: &Summary) {
        self.start_counter = summary.start_counter;
        self.nonce = summary.nonce;
        self.promised = summary.promised.epoch;
    }

    /// Adds what another node knows of the same directory.
    fn merge(&mut self, theirs: &MemberHistory) {
        if theirs.start_counter > self.start_counter {
            self.start_counter = theirs.start_counter;
            self.nonce = theirs.nonce;
        }
        self.promised = self.promised.max(theirs.promised);
        self.note_acked(theirs.acked_epoch, theirs.acked);
    }

    fn note_acked(&mut self, epoch: Epoch, to: (u64, u64)) {
        self.promised = self.promised.max(epoch);
        (self.acked_epoch, self.acked) = (self.acked_epoch, self.acked).max((epoch, to));
    }
}

/// When to write the members' history, and when to send it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StoreSchedule {
    /// Whether there are changes to write.
    changed: bool,
    /// Whether to write them at once.
    is_urgent: bool,
    /// When it was last written.
    last_ms: u64,
    /// Whether to send a summary to all peers after the next write.
    broadcast_due: bool,
    /// Number of the next [`Message::Question`].
    next_question: u64,
}

/// A peer that must repeat its summary.
#[derive(Clone, Copy, Debug)]
pub(super) struct SuspectedRollback {
    /// Number of the question.
    number: u64,
    /// What was known of its directory when it was asked. A later report cannot have overtaken the
    /// answer.
    shown: MemberHistory,
}

impl Node {
    /// Whether to ignore a message, because the peer has another log or lineage (N4). Heartbeats
    /// before the peer's first summary are ignored too. Takes what any peer says of lineages.
    pub(super) fn is_foreign(&mut self, from: NodeId, message: &Message, mine: &Summary) -> bool {
        if let Message::Lineages { lineage_id, lineages } = message {
            self.handle_lineages_of(from, *lineage_id, lineages);
            return true;
        }
        let Some(peer) = self.peers.get_mut(&from) else { return true };
        let Message::Hello { summary, .. } = message else {
            let is_early = peer.summary.is_none() && matches!(message, Message::Heartbeat { .. });
            return peer.is_foreign || is_early;
        };
        let is_foreign = (summary.log_id, summary.lineage_id) != (mine.log_id, mine.lineage_id);
        let is_news = is_foreign && !std::mem::replace(&mut peer.is_foreign, is_foreign);
        if is_news {
            self.act(Action::Notice(Notice::IsStrange(from)));
        }
        if is_foreign {
            self.handle_lineages(&Lineages::of(summary));
        }
        is_foreign
    }

    /// Compares a peer's summary with what is known of its directory.
    pub(super) fn check_summary(&mut self, from: NodeId, summary: &Summary, mine: &Summary) {
        if summary.log_id != mine.log_id {
            return;
        }
        self.merge_members(&summary.members);
        if !self.is_member_with(from, summary) {
            return;
        }
        self.merge_history(summary);
        let shown = *self.shown.entry(from).or_default();
        if shown.exceeds(summary) {
            self.ask(from, shown);
        } else if !self.is_suspected(from) {
            self.note_summary(from, summary);
        }
    }

    fn note_summary(&mut self, node: NodeId, summary: &Summary) {
        let shown = self.shown.entry(node).or_default();
        let before = *shown;
        shown.update(summary);
        self.handle_learned(node, before);
    }

    /// Schedules storing the history of a member if it has changed. A start is stored at once.
    /// Otherwise a copy of this directory might take an older copy of the member's directory for
    /// the newest.
    fn handle_learned(&mut self, node: NodeId, before: MemberHistory) {
        let shown = self.shown.get(&node).copied().unwrap_or_default();
        self.store_schedule.changed |= before != shown;
        self.store_schedule.is_urgent |= before.start_counter != shown.start_counter;
    }

    fn ask(&mut self, from: NodeId, shown: MemberHistory) {
        let number = self.store_schedule.next_question;
        let Some(peer) = self.peers.get_mut(&from) else { return };
        if peer.suspicion.is_none() {
            self.store_schedule.next_question += 1;
            peer.suspicion = Some(SuspectedRollback { number, shown });
            self.send(from, Message::Question { number });
        }
    }

    pub(super) fn is_suspected(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.suspicion.is_some())
    }

    pub(super) fn handle_answer(&mut self, from: NodeId, number: u64, summary: &Summary) {
        let asked = |suspicion: &mut SuspectedRollback| suspicion.number == number;
        let known = self.peers.get_mut(&from);
        let Some(suspicion) = known.and_then(|peer| peer.suspicion.take_if(asked)) else { return };
        if !self.is_member_with(from, summary) {
            return;
        }
        if suspicion.shown.exceeds(summary) {
            self.act(Action::Notice(Notice::CameWithLess(from)));
            self.exclude(from);
            return;
        }
        self.note_summary(from, summary);
        match &self.role {
            Role::Candidate(candidate) if candidate.asks() => {
                let promise = candidate.promise;
                self.send(from, Message::RequestVote(promise));
            }
            _ => self.advance_commit(),
        }
    }

    /// A member has acknowledged records of an epoch's leader.
    pub(super) fn note_acked(&mut self, node: NodeId, epoch: Epoch, to: (u64, u64)) {
        // Leaders of epochs before this set spoke of other directories.
        if !self.has_history(node) || epoch < self.settings.members.since {
            return;
        }
        let shown = self.shown.entry(node).or_default();
        let before = *shown;
        shown.note_acked(epoch, to);
        self.store_schedule.changed |= before != *shown;
    }

    /// Whether to remember the history of a node: it must be a member whose directory has lost
    /// nothing.
    fn has_history(&self, node: NodeId) -> bool {
        let members = &self.settings.members;
        members.directories.contains_key(&node) && !members.lost.contains(&node)
    }

    /// Adopts a newer set of members from a peer.
    fn merge_members(&mut self, theirs: &Members) {
        let before = self.settings.members.clone();
        if self.settings.members.merge(theirs) {
            self.note_epoch(theirs.since);
            self.handle_new_members(&before);
        }
    }

    /// Reacts to a new set of members.
    pub(super) fn handle_new_members(&mut self, before: &Members) {
        let now = self.settings.members.clone();
        // The history of a directory says nothing about its successor.
        self.shown.retain(|node, _| now.directories.get(node) == before.directories.get(node));
        match &mut self.role {
            Role::Leader(leader) => leader.members.lose(&now),
            Role::Candidate(candidate) => candidate.sets.lose(&now),
            Role::Follower { .. } => {}
        }
        if !self.is_member() {
            self.stop_leading();
            self.abort_campaign(Reason::NoMember);
        }
        self.announce();
    }

    /// Sends a summary to all peers, after the members are stored.
    pub(super) fn announce(&mut self) {
        self.store_schedule.broadcast_due = true;
        self.note();
    }

    /// Adopts what a peer knows of the other members.
    fn merge_history(&mut self, summary: &Summary) {
        let own = self.settings.node;
        for (node, theirs) in summary.shown.iter().filter(|(node, _)| **node != own) {
            // The peer may know another directory of that node.
            let directory = summary.members.directories.get(node);
            let is_same = self.settings.members.directories.get(node) == directory;
            if is_same && self.has_history(*node) {
                let shown = self.shown.entry(*node).or_default();
                let before = *shown;
                shown.merge(theirs);
                self.handle_learned(*node, before);
            }
        }
    }

    /// If too few members count, and the older copies may vote (K3): the directories of the next
    /// set, in which all of them count again.
    pub(super) fn restored_directories(&self) -> Option<BTreeMap<NodeId, u128>> {
        let members = &self.settings.members;
        let is_enough = members.counting().count() >= commit_quorum(members.len());
        // One of two replicas needs no other vote.
        if is_enough || members.len() == 2 || !self.is_member() {
            return None;
        }
        let mut best = (self.durable.epoch, position(&self.durable));
        let mut directories = members.directories.clone();
        directories.remove(&self.settings.node);
        for (node, named) in &mut directories {
            let peer = self.peers.get(node).filter(|peer| !peer.is_foreign)?;
            let summary = peer.summary.as_ref().filter(|summary| summary.missing.is_none())?;
            if !members.has(*node, summary.incarnation) || peer.suspicion.is_some() {
                return None;
            }
            best = best.max((summary.end.epoch, position(&summary.end)));
            *named = members.admitted(*node, summary.incarnation).unwrap_or(*named);
        }
        directories.extend(self.own_directory());
        let has_all = self.shown.values().all(|shown| (shown.acked_epoch, shown.acked) <= best);
        has_all.then_some(directories)
    }

    fn exclude(&mut self, node: NodeId) {
        let before = self.settings.members.clone();
        self.settings.members.lost.insert(node);
        self.handle_new_members(&before);
    }

    pub(super) fn note(&mut self) {
        self.store_schedule.changed = false;
        self.store_schedule.is_urgent = false;
        let members = self.settings.members.clone();
        let shown = self.shown.clone();
        self.act(Action::LookUp(Lookup::SaveState(ClusterState { members, shown })));
    }

    /// Result of [`Lookup::SaveState`]. `mine` contains the stored members.
    pub fn handle_noted(&mut self, mine: &Summary) {
        if self.store_schedule.broadcast_due && mine.members == self.settings.members {
            self.store_schedule.broadcast_due = false;
            self.broadcast_summary(mine, false);
        }
    }

    /// Sends a summary to every peer.
    pub(crate) fn broadcast_summary(&mut self, mine: &Summary, asks: bool) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for peer in peers {
            self.send(peer, Message::Hello { summary: mine.clone(), asks });
        }
    }

    pub(super) fn store_when_due(&mut self, now_ms: u64) {
        if self.store_due_ms().is_some_and(|due_ms| due_ms <= now_ms) {
            self.store_schedule.last_ms = now_ms;
            self.note();
        }
    }

    pub(super) fn store_due_ms(&self) -> Option<u64> {
        let StoreSchedule { changed, is_urgent, last_ms, .. } = self.store_schedule;
        changed.then_some(if is_urgent { last_ms } else { last_ms + NOTE_INTERVAL_MS })
    }
}

#[cfg(test)]
mod tests;
