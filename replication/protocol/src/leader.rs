//! What a leader does: it sends heartbeats, commits what a quorum has on disk, and keeps the
//! segments that replicas still need. `reconfiguration` changes the members.
//!
//! A flow is the transfer of the log to one peer (see `flows`). A member counts if its
//! acknowledgements are valid for quorums: it has its admitted directory, and has lost no data.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::{LogPosition, Promise};

use super::action::{Action, Notice};
use super::divergence::Summary;
use super::idle::Idleness;
use super::lease::HeartbeatRounds;
use super::members::{Members, MembershipChange};
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::pacing::Pacing;
use super::peer::Peer;
use super::quorum::commit_position;
use super::segment_offset::SegmentOffset;

/// The state of a node while it leads an epoch.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// The epoch that this node leads, and the id under which it leads.
    pub(super) promise: Promise,
    /// The replicas that count in this epoch.
    pub(super) members: Members,
    /// The heartbeats and their responses, from which the lease is derived.
    pub(super) rounds: HeartbeatRounds,
    /// Whether the log is idle, so that heartbeats may pause.
    pub(super) idleness: Idleness,
    /// Briefly holds back records from the followers that commits do not wait for.
    pacing: Box<Pacing>,
    /// The change of members that an operator requested in this epoch.
    pub(super) requested_change: Option<MembershipChange>,
    /// Whether a batch of this epoch is committed.
    has_committed: bool,
    epoch_start_ms: u64,
    /// The `commit_lsn` at the last heartbeat.
    last_commit_lsn: Lsn,
    /// The `commit_lsn` at the heartbeat before the last one.
    earlier_commit_lsn: Lsn,
    /// The time since which `commit_lsn` has not advanced although uncommitted records exist.
    /// `None` while commits make progress. Updated with each heartbeat.
    stalled_since_ms: Option<u64>,
    /// The number of the next heartbeat.
    sequence: u64,
    /// When the next heartbeat is due, unless the log is idle.
    next_heartbeat_ms: u64,
    /// When to campaign for a later epoch, because a replica has promised this one to another node.
    campaign_at_ms: Option<u64>,
}

impl Leader {
    pub(super) fn new(promise: Promise, members: Members, now_ms: u64, commit_lsn: Lsn) -> Leader {
        Leader {
            promise,
            members,
            has_committed: false,
            rounds: HeartbeatRounds::default(),
            idleness: Idleness::new(now_ms),
            pacing: Box::default(),
            epoch_start_ms: now_ms,
            last_commit_lsn: commit_lsn,
            earlier_commit_lsn: commit_lsn,
            stalled_since_ms: None,
            requested_change: None,
            sequence: 1,
            next_heartbeat_ms: now_ms,
            campaign_at_ms: None,
        }
    }

    /// The send time of the last heartbeat that a quorum acknowledged. Before the first such
    /// heartbeat: the start of the epoch.
    pub(super) fn heard_ms(&self) -> u64 {
        self.rounds.confirmed_ms().unwrap_or(self.epoch_start_ms)
    }

    /// Since when a quorum has failed to respond. The pauses of an idle log do not count.
    pub(super) fn unanswered_since_ms(&self) -> u64 {
        self.heard_ms().max(self.idleness.silent_until_ms())
    }

    /// Whether a batch of this epoch is committed.
    pub(super) fn has_committed(&self) -> bool {
        self.has_committed
    }

    /// The `commit_lsn` two heartbeats ago.
    pub(super) fn earlier_commit_lsn(&self) -> Lsn {
        self.earlier_commit_lsn
    }

    /// The time since which commits have been stalled, if they are.
    pub(super) fn stalled_since_ms(&self) -> Option<u64> {
        self.stalled_since_ms
    }

    /// Records whether commits have made progress since the last heartbeat.
    fn sample_commits(&mut self, now_ms: u64, commit_lsn: Lsn, durable_lsn: Lsn) {
        let is_stalled = commit_lsn <= self.last_commit_lsn && commit_lsn < durable_lsn;
        if is_stalled {
            self.stalled_since_ms.get_or_insert(now_ms);
        } else {
            self.stalled_since_ms = None;
        }
        self.earlier_commit_lsn = self.last_commit_lsn;
        self.last_commit_lsn = commit_lsn;
    }

    /// When the next heartbeat or campaign is due.
    pub(super) fn due_ms(&self) -> u64 {
        let heartbeat_ms = self.idleness.paused_until_ms().unwrap_or(self.next_heartbeat_ms);
        self.campaign_at_ms.map_or(heartbeat_ms, |at_ms| at_ms.min(heartbeat_ms))
    }

    /// Like [`Leader::due_ms`], but also considers when `pacing` must send the records it holds.
    pub(super) fn next_timeout_ms(&self) -> u64 {
        self.due_ms().min(self.pacing.due_ms().unwrap_or(u64::MAX))
    }

    /// Schedules a campaign for a later epoch, unless one is scheduled already.
    pub(super) fn schedule_campaign(&mut self, at_ms: u64) {
        self.campaign_at_ms.get_or_insert(at_ms);
    }

    pub(super) fn is_campaign_due(&self, now_ms: u64) -> bool {
        self.campaign_at_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }
}

impl Node {
    /// `None` unless this node leads.
    pub(super) fn pacing(&mut self) -> Option<&mut Pacing> {
        let Role::Leader(leader) = &mut self.role else { return None };
        Some(&mut leader.pacing)
    }

    /// What each member has acknowledged in this epoch. Each heartbeat carries this list.
    fn acked_by_members(&self) -> Vec<(NodeId, SegmentOffset)> {
        let mut acked = Vec::new();
        for &node in self.set().directories.keys() {
            if let Some(end) = self.acked_by(node) {
                acked.push((node, SegmentOffset::of(&end)));
            }
        }
        acked
    }

    /// The position up to which a member has this leader's log on disk. `None` if the member does
    /// not count, or its flow has not started.
    pub(super) fn acked_by(&self, node: NodeId) -> Option<LogPosition> {
        if node == self.settings.node {
            return Some(self.durable);
        }
        if !self.counts(node) {
            return None;
        }
        self.peers.get(&node)?.acked()
    }

    /// The position from which a replica still needs this leader's log. This is the replica's last
    /// acknowledgement in this epoch, even if it arrived on an earlier connection. `None` if the
    /// replica has acknowledged nothing, or this node does not lead.
    pub fn needed_by(&self, node: NodeId) -> Option<SegmentOffset> {
        let Role::Leader(leader) = &self.role else { return None };
        if let Some(acked) = self.peers.get(&node).and_then(Peer::acked) {
            return Some(SegmentOffset::of(&acked));
        }

        // A directory that was restored from an older copy lacks records that it had acknowledged.
        if leader.members.lost.contains(&node) {
            return None;
        }
        let history = self.histories.get(&node)?;
        (history.acked_epoch == leader.promise.epoch).then_some(history.acked)
    }

    /// The first segment that a member or another connected replica still needs. 0 if one of them
    /// has acknowledged nothing in this epoch. [`u64::MAX`] if this node does not lead, or there is
    /// no other replica.
    pub fn needed_segment(&self) -> u64 {
        if !self.leads() {
            return u64::MAX;
        }

        let members = self.set().directories.keys();
        let peers = self.peers.iter().filter(|(_, peer)| !peer.is_foreign).map(|(node, _)| node);
        let mut first_segment = u64::MAX;
        for &node in members.chain(peers) {
            if node != self.settings.node {
                let needed = self.needed_by(node).unwrap_or(SegmentOffset::START);
                first_segment = first_segment.min(needed.segment);
            }
        }
        first_segment
    }

    /// Commits what a commit quorum has on disk.
    pub(super) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let members = leader.members.directories.keys();
        let acked: Vec<LogPosition> =
            members.map(|node| self.acked_by(*node).unwrap_or(LogPosition::START)).collect();
        let Some(committed) = commit_position(&acked, leader.promise.epoch) else { return };

        assert_eq!(leader.promise, self.promised(), "NODE-1: a fenced leader commits nothing");
        let replicas_with_commit =
            acked.iter().filter(|end| SegmentOffset::of(end) >= SegmentOffset::of(&committed));
        assert!(
            2 * replicas_with_commit.count() > acked.len(),
            "QUORUM-1: a majority has each commit"
        );

        if let Role::Leader(leader) = &mut self.role {
            leader.has_committed = true;
            if committed.lsn > self.commit_lsn {
                let members = leader.members.directories.keys().zip(&acked);
                let quorum = members.filter(|(_, end)| end.lsn >= committed.lsn);
                leader.pacing.handle_commit(quorum.map(|(node, _)| *node));
            }
        }
        // A new leader may know a higher `commit_lsn` than its followers have acknowledged so far.
        self.commit(committed.lsn.max(self.commit_lsn));
    }

    /// Result of [`Operation::Begin`](super::action::Operation::Begin): the first batch of the
    /// epoch is being written.
    pub fn handle_began(&mut self, now_ms: u64, promise: Promise, own_summary: &Summary) {
        let members = match &self.role {
            Role::Candidate(candidate)
                if candidate.promise == promise && self.promised() == promise =>
            {
                candidate.sets.members.clone()
            }
            _ => {
                // The campaign has ended in the meantime, for example because of a later promise.
                // The log already accepts appends for this epoch, and must stop doing so.
                self.act(Action::StopLeading);
                return;
            }
        };
        self.assert_may_lead();

        self.inbound = None;
        let previous = self.settings.members.clone();
        let has_new_members = self.settings.members.merge(&members);
        self.role = Role::Leader(Leader::new(promise, members, now_ms, self.commit_lsn));
        if has_new_members {
            self.handle_new_members(&previous);
        }

        self.act(Action::Notice(Notice::Leads(promise.epoch)));

        // The peers' summaries show where their flows must start.
        for peer in self.peer_ids() {
            self.exchange_summaries(peer, own_summary);
        }
        self.advance_commit();
    }

    /// Sends a heartbeat to every peer, and schedules the next one. If the log is idle, also offers
    /// to pause the heartbeats.
    pub(super) fn send_heartbeats(&mut self, now_ms: u64) {
        let commit_lsn = self.commit_lsn;
        let acked = self.acked_by_members();
        let Role::Leader(leader) = &mut self.role else { return };
        leader.sample_commits(now_ms, commit_lsn, self.durable.lsn);
        leader.idleness.resume(now_ms);

        let promised = leader.promise;
        let sequence = leader.sequence;
        leader.sequence += 1;
        leader.rounds.record_sent(sequence, now_ms);
        // Heartbeats are due at multiples of the interval, so that all logs of a node send them
        // after one wake-up. The gap between two heartbeats is still at most one interval.
        let interval_ms = self.settings.heartbeat_interval_ms.max(1);
        leader.next_heartbeat_ms = (now_ms + 1).next_multiple_of(interval_ms);

        for peer in self.peer_ids() {
            let acked = acked.clone();
            self.send(peer, Message::Heartbeat { promised, commit_lsn, sequence, acked });
        }
        self.offer_pause(now_ms, sequence);
    }
}
