//! Detects member directories that were restored from an older copy. Such a directory may have
//! forgotten promises and acknowledged records, so it no longer counts for quorums: its node
//! becomes a learner. Once the learner has caught up, a new set (version of the membership)
//! readmits it in the same way as a new directory.
//!
//! Every node keeps a *history* of each member's directory: how often it was started, and what it
//! has promised and acknowledged. The nodes exchange these histories in their summaries. A summary
//! that lags behind the history may merely be stale, overtaken by newer reports from other nodes.
//! So the node requests a fresh summary, ignores the member's acknowledgements and votes meanwhile,
//! and decides when the response arrives.
//!
//! A replica may have fewer records than it acknowledged if it has promised a later epoch since:
//! the leader of that epoch may have truncated its log.
//!
//! A rollback that no remaining node can detect is equivalent to the failure of one replica. Three
//! replicas survive that, but not a second failure at the same time.
//!
//! If too few voters remain, for example because all directories were restored, the cluster
//! continues with the restored copies. All directories must then be connected and vote, so that the
//! most complete log wins.
//!
//! Invariants
//!
//! - ROLLBACK-1. A directory stops counting as soon as a node learns that it has forgotten a start
//!   or a promise. The same holds for records that it acknowledged in its last promised epoch.
//!   Tests: `k6_*`.
//! - ROLLBACK-2. A directory that lost nothing keeps counting, even if leaders truncated its log.
//!   Tests: `truncation_by_a_later_leader_is_no_rollback`, and `no_promise_is_broken` in
//!   `tests/cluster.rs`.
//! - ROLLBACK-3. Restored copies vote only if all directories vote, and if at least one directory
//!   contains everything that any member is known to have acknowledged. Test:
//!   `k3_restored_members_continue_together`.
//!
//! A crash forgets what the node learned in the last [`STORE_INTERVAL_MS`], except for restarts of
//! members, which are stored at once.

use std::collections::BTreeMap;

use cairnlog_engine::answers::Epoch;

use super::action::{Action, Lookup, Notice, Reason};
use super::divergence::Summary;
use super::members::Members;
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::quorum::commit_quorum;
use super::segment_offset::SegmentOffset;
use crate::layout::layout;

/// Minimum time between two writes of the members' history.
pub const STORE_INTERVAL_MS: u64 = 1000;

layout! {
    /// What is known of a member's directory.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct MemberHistory {
        /// How many times the directory was opened.
        pub start_counter: u64,
        /// The random id of the process that last opened the directory; 0 if unknown.
        pub nonce: u128,
        /// The greatest epoch that it promised.
        pub promised: Epoch,
        /// The last epoch in which it acknowledged records.
        pub acked_epoch: Epoch,
        /// The position up to which it acknowledged records in `acked_epoch`.
        pub acked: SegmentOffset,
    }
}

/// What a node stores about its cluster, beside the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The newest set of members.
    pub members: Members,
    /// What is known of their directories.
    pub histories: BTreeMap<NodeId, MemberHistory>,
}

impl MemberHistory {
    /// Whether this history contains a start, a promise or acknowledged records that the summary
    /// lacks.
    fn is_ahead_of(&self, summary: &Summary) -> bool {
        let forgot_start = summary.start_counter < self.start_counter;
        // Two processes started from the same counter, so one of them used an older copy.
        let repeated_start = summary.start_counter == self.start_counter
            && self.nonce != 0
            && summary.nonce != self.nonce;
        let forgot_promise = summary.promised.epoch < self.promised;
        // A replica that reports its own data loss was not rolled back: `data_loss` handles that
        // case.
        let forgot_records = summary.missing.is_none()
            && summary.promised.epoch == self.acked_epoch
            && SegmentOffset::of(&summary.end) < self.acked;

        forgot_start || repeated_start || forgot_promise || forgot_records
    }

    fn update(&mut self, summary: &Summary) {
        self.start_counter = summary.start_counter;
        self.nonce = summary.nonce;
        self.promised = summary.promised.epoch;
    }

    /// Adds what another node knows of the same directory.
    fn merge(&mut self, reported: &MemberHistory) {
        if reported.start_counter > self.start_counter {
            self.start_counter = reported.start_counter;
            self.nonce = reported.nonce;
        }
        self.promised = self.promised.max(reported.promised);
        self.record_ack(reported.acked_epoch, reported.acked);
    }

    fn record_ack(&mut self, epoch: Epoch, end: SegmentOffset) {
        self.promised = self.promised.max(epoch);
        if (epoch, end) > (self.acked_epoch, self.acked) {
            self.acked_epoch = epoch;
            self.acked = end;
        }
    }
}

/// When to write the members' history, and when to send it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StoreSchedule {
    /// Whether there are changes to write.
    has_unsaved_changes: bool,
    /// Whether to write the changes at once.
    is_urgent: bool,
    /// When the history was last written.
    last_write_ms: u64,
    /// Whether to send a summary to all peers after the next write.
    broadcast_after_write: bool,
    /// Number of the next [`Message::Question`].
    next_request_number: u64,
}

impl StoreSchedule {
    pub(super) fn take_request_number(&mut self) -> u64 {
        let number = self.next_request_number;
        self.next_request_number += 1;
        number
    }
}

/// A peer that must send its summary again, because its last summary lagged behind its history.
#[derive(Clone, Copy, Debug)]
pub(super) struct SuspectedRollback {
    /// The number of the [`Message::Question`].
    number: u64,
    /// What was known of the peer's directory when the request was sent. The response is newer than
    /// this snapshot, so a response that still lags behind it proves a rollback.
    history: MemberHistory,
}

impl Node {
    /// Merges the members and histories from a peer's summary, and checks the summary for signs of
    /// a rollback.
    pub(super) fn check_summary(&mut self, from: NodeId, summary: &Summary, own_summary: &Summary) {
        if summary.log_id != own_summary.log_id {
            return;
        }
        self.merge_members(&summary.members);
        if !self.is_voting_directory(from, summary) {
            return;
        }
        self.merge_history(summary);
        let history = *self.histories.entry(from).or_default();
        if history.is_ahead_of(summary) {
            self.suspect_rollback(from, history);
        } else if !self.is_suspected(from) {
            self.update_history(from, summary);
        }
    }

    fn update_history(&mut self, node: NodeId, summary: &Summary) {
        let history = self.histories.entry(node).or_default();
        let previous = *history;
        history.update(summary);
        self.schedule_history_write(node, previous);
    }

    /// Schedules storing the history of a member if it has changed. A restart of the member is
    /// stored at once. Otherwise a backup of this directory might lack the restart, and a node
    /// restored from it would not detect a rollback of that member.
    fn schedule_history_write(&mut self, node: NodeId, previous: MemberHistory) {
        let history = self.histories.get(&node).copied().unwrap_or_default();
        self.store_schedule.has_unsaved_changes |= previous != history;
        self.store_schedule.is_urgent |= previous.start_counter != history.start_counter;
    }

    /// Requests a peer's summary again, unless such a request is in flight.
    fn suspect_rollback(&mut self, node: NodeId, history: MemberHistory) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.suspicion.is_some() {
            return;
        }
        let number = self.store_schedule.take_request_number();
        peer.suspicion = Some(SuspectedRollback { number, history });
        self.send(node, Message::Question { number });
    }

    /// Whether the peer still owes the fresh summary that confirms or clears a suspected rollback.
    pub(super) fn is_suspected(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.suspicion.is_some())
    }

    /// Confirms or clears a suspected rollback, using the fresh summary that the peer has sent.
    pub(super) fn resolve_suspected_rollback(
        &mut self,
        from: NodeId,
        number: u64,
        summary: &Summary,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let Some(suspicion) = peer.suspicion.take_if(|suspicion| suspicion.number == number) else {
            return;
        };
        if !self.is_voting_directory(from, summary) {
            return;
        }

        if suspicion.history.is_ahead_of(summary) {
            self.act(Action::Notice(Notice::RolledBack(from)));
            self.mark_lost(from);
            assert!(
                !self.is_voting_directory(from, summary),
                "ROLLBACK-1: an older copy does not count"
            );
            return;
        }

        // The peer counts again, so its vote or its acknowledgements may complete a quorum.
        self.update_history(from, summary);
        match &self.role {
            Role::Candidate(candidate) if candidate.is_collecting_votes() => {
                self.send(from, Message::RequestVote(candidate.promise));
            }
            _ => self.advance_commit(),
        }
    }

    /// Records that `node` has acknowledged the log up to `end` in `epoch`.
    pub(super) fn record_ack(&mut self, node: NodeId, epoch: Epoch, end: SegmentOffset) {
        // Reports from epochs before this set may concern other directories.
        if !self.tracks_history_of(node) || epoch < self.settings.members.since {
            return;
        }
        let history = self.histories.entry(node).or_default();
        let previous = *history;
        history.record_ack(epoch, end);
        self.store_schedule.has_unsaved_changes |= previous != *history;
    }

    /// Whether to remember the history of a node: it must be a member whose directory has lost
    /// nothing.
    fn tracks_history_of(&self, node: NodeId) -> bool {
        let members = &self.settings.members;
        members.directories.contains_key(&node) && !members.lost.contains(&node)
    }

    /// Adopts a newer set of members from a peer.
    fn merge_members(&mut self, reported: &Members) {
        let previous = self.settings.members.clone();
        if self.settings.members.merge(reported) {
            self.raise_max_known_epoch(reported.since);
            self.handle_new_members(&previous);
        }
    }

    /// Applies a change of `settings.members`: drops stale histories, steps down if this node no
    /// longer counts, and stores and broadcasts the new set.
    pub(super) fn handle_new_members(&mut self, previous: &Members) {
        let current = self.settings.members.clone();
        // The history of a directory says nothing about its successor.
        self.histories
            .retain(|node, _| current.directories.get(node) == previous.directories.get(node));
        match &mut self.role {
            Role::Leader(leader) => leader.members.adopt_losses(&current),
            Role::Candidate(candidate) => candidate.sets.adopt_losses(&current),
            Role::Follower { .. } => {}
        }
        if !self.is_member() {
            self.stop_leading();
            self.abort_campaign(Reason::NoMember);
        }
        self.save_and_broadcast_members();
    }

    /// Stores the members, and schedules a summary to all peers for when the write has finished.
    pub(super) fn save_and_broadcast_members(&mut self) {
        self.store_schedule.broadcast_after_write = true;
        self.save_cluster_state();
    }

    /// Adopts what a peer knows of the other members.
    fn merge_history(&mut self, summary: &Summary) {
        for (&node, reported) in &summary.histories {
            // The peer's history may describe a different directory of the same node.
            let is_same_directory = self.settings.members.directories.get(&node)
                == summary.members.directories.get(&node);
            if node == self.settings.node || !is_same_directory || !self.tracks_history_of(node) {
                continue;
            }

            let history = self.histories.entry(node).or_default();
            let previous = *history;
            history.merge(reported);
            self.schedule_history_write(node, previous);
        }
    }

    /// The directories of a new set that readmits all restored members. Returns `Some` only if too
    /// few voters remain for a quorum, and ROLLBACK-3 allows the restored copies to vote.
    pub(super) fn restored_directories(&self) -> Option<BTreeMap<NodeId, u128>> {
        let members = &self.settings.members;
        let has_quorum = members.counting().count() >= commit_quorum(members.len());
        // In a cluster of two, one vote is enough to elect a leader.
        if has_quorum || members.len() == 2 || !self.is_member() {
            return None;
        }

        let mut directories = self.own_directory();
        let mut newest_end = (self.durable.epoch, SegmentOffset::of(&self.durable));
        for (&node, &current_name) in &members.directories {
            if node == self.settings.node {
                continue;
            }
            let peer = self.peers.get(&node)?;
            let summary = peer.intact_summary()?;
            if peer.is_foreign || !members.has(node, summary.incarnation) {
                return None;
            }
            newest_end = newest_end.max((summary.end.epoch, SegmentOffset::of(&summary.end)));
            // A restored directory is readmitted under a new name. A voter keeps its name.
            directories
                .insert(node, members.admitted(node, summary.incarnation).unwrap_or(current_name));
        }

        let covers_all_acked_records = self
            .histories
            .values()
            .all(|history| (history.acked_epoch, history.acked) <= newest_end);
        covers_all_acked_records.then_some(directories)
    }

    /// Marks a member's directory as an older copy, which does not count.
    fn mark_lost(&mut self, node: NodeId) {
        let previous = self.settings.members.clone();
        self.settings.members.lost.insert(node);
        self.handle_new_members(&previous);
    }

    /// Stores the members and their history.
    fn save_cluster_state(&mut self) {
        self.store_schedule.has_unsaved_changes = false;
        self.store_schedule.is_urgent = false;
        let members = self.settings.members.clone();
        let histories = self.histories.clone();
        self.act(Action::LookUp(Lookup::SaveState(ClusterState { members, histories })));
    }

    /// Result of [`Lookup::SaveState`]. `own_summary` contains the stored members.
    pub fn handle_state_saved(&mut self, own_summary: &Summary) {
        if self.store_schedule.broadcast_after_write && own_summary.members == self.settings.members
        {
            self.store_schedule.broadcast_after_write = false;
            self.broadcast_summary(own_summary);
        }
    }

    /// Stores the members and their histories, if the time from `store_due_ms` has come.
    pub(super) fn save_history_if_due(&mut self, now_ms: u64) {
        if self.store_due_ms().is_some_and(|due_ms| due_ms <= now_ms) {
            self.store_schedule.last_write_ms = now_ms;
            self.save_cluster_state();
        }
    }

    /// When the history should be stored; `None` if it has not changed.
    pub(super) fn store_due_ms(&self) -> Option<u64> {
        let StoreSchedule { has_unsaved_changes, is_urgent, last_write_ms, .. } =
            self.store_schedule;
        if !has_unsaved_changes {
            return None;
        }
        // `last_write_ms` is in the past, so an urgent write is due at once.
        Some(if is_urgent { last_write_ms } else { last_write_ms + STORE_INTERVAL_MS })
    }
}

#[cfg(test)]
mod tests;
