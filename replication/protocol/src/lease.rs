//! Leader leases: periods during which a leader can be sure that no other node is the leader.
//!
//! A lease starts at the send time of a heartbeat that a commit quorum, the leader included,
//! acknowledges. A replica that votes reports how long the last known leader may still hold a
//! lease. The candidate starts its epoch only after that time, or when the old leader has voted
//! too.
//!
//! This works because a commit quorum and a vote quorum share a replica: the old leader, or a
//! replica that received the heartbeat. A restart erases the memory of heartbeats, so a restarted
//! replica assumes that it has just received a heartbeat.
//!
//! Invariant LEASE-1: while a leader holds a lease, no other node starts an epoch. This requires
//! that clock speeds differ by less than one part in [`DRIFT`]. Simulated clusters and the tests of
//! this module check it.
//!
//! Times are milliseconds of a clock that continues while the machine sleeps.

use std::collections::{BTreeMap, VecDeque};

use cairnlog_engine::answers::Epoch;

use super::divergence::Summary;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::quorum::commit_quorum;

/// A leader steps down when no quorum has responded to its heartbeats for this many lease
/// durations. In a cluster of two, a leader that may continue without its partner waits twice as
/// long.
const LEASES_WITHOUT_QUORUM: u64 = 4;
/// To allow for clock drift, the other nodes extend a lease by 1/`DRIFT` of its duration.
pub const DRIFT: u64 = 8;
/// Maximum number of unconfirmed heartbeats that a leader remembers.
const UNCONFIRMED_HEARTBEATS_MAX: usize = 64;

/// The last known leader, and its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderLease {
    /// The leader; `None` if it is unknown after a restart.
    pub leader: Option<NodeId>,
    /// The time at which the lease ends at the latest, on this node's clock. In a message, this is
    /// instead the remaining duration, because the clocks of nodes are unrelated.
    pub lease_ms: u64,
}

/// A heartbeat that a leader has sent.
#[derive(Clone, Copy, Debug)]
struct SentHeartbeat {
    sequence: u64,
    sent_ms: u64,
}

/// The heartbeats of a leader, and their responses.
#[derive(Clone, Debug, Default)]
pub(super) struct HeartbeatRounds {
    /// For each member, the number of the last heartbeat to which it responded.
    responses: BTreeMap<NodeId, u64>,
    /// The number of the last heartbeat that was sent.
    sent: u64,
    /// For each member, the value of `sent` when its last response arrived.
    sent_at_response: BTreeMap<NodeId, u64>,
    /// Heartbeats without a quorum of responses, oldest first.
    unconfirmed: VecDeque<SentHeartbeat>,
    /// The send time of the last heartbeat that a quorum acknowledged.
    confirmed_ms: Option<u64>,
}

impl HeartbeatRounds {
    /// The send time of the last heartbeat that a quorum acknowledged.
    pub(super) fn confirmed_ms(&self) -> Option<u64> {
        self.confirmed_ms
    }

    pub(super) fn record_sent(&mut self, sequence: u64, now_ms: u64) {
        self.sent = sequence;
        // With long round trips the queue is full before the first response arrives. So a full
        // queue keeps its oldest heartbeats, to which the next responses belong.
        if self.unconfirmed.len() < UNCONFIRMED_HEARTBEATS_MAX {
            self.unconfirmed.push_back(SentHeartbeat { sequence, sent_ms: now_ms });
        }
    }

    /// Handles a response. `responses_needed` is the size of a commit quorum without the leader.
    fn record_response(&mut self, node: NodeId, sequence: u64, responses_needed: usize) {
        self.sent_at_response.insert(node, self.sent);
        let last_sequence = self.responses.entry(node).or_default();
        *last_sequence = sequence.max(*last_sequence);
        if responses_needed == 0 || self.responses.len() < responses_needed {
            return;
        }

        let mut sequences: Vec<u64> = self.responses.values().copied().collect();
        sequences.sort_unstable();
        // At least `responses_needed` members have acknowledged this heartbeat or a later one.
        let confirmed_sequence = sequences[sequences.len() - responses_needed];
        while let Some(heartbeat) = self.unconfirmed.front().copied()
            && heartbeat.sequence <= confirmed_sequence
        {
            self.unconfirmed.pop_front();
            self.confirmed_ms = Some(heartbeat.sent_ms);
        }
    }
}

impl Node {
    /// The send time of the last heartbeat that a commit quorum acknowledged. No other node led at
    /// that time. Returns `now_ms` if this node is the only member. `None` if this node does
    /// not lead, no batch of its epoch is committed, or no quorum has responded yet.
    pub fn confirmed_ms(&self, now_ms: u64) -> Option<u64> {
        let Role::Leader(leader) = &self.role else { return None };
        if !leader.has_committed() {
            return None;
        }
        if commit_quorum(leader.members.len()) == 1 {
            return Some(now_ms);
        }
        leader.rounds.confirmed_ms()
    }

    /// When this leader steps down because no quorum responds. [`u64::MAX`] if it does not lead, or
    /// needs no other replica.
    pub(crate) fn step_down_at_ms(&self) -> u64 {
        let Role::Leader(leader) = &self.role else { return u64::MAX };
        if commit_quorum(leader.members.len()) == 1 {
            return u64::MAX;
        }
        // A leader that may continue alone needs time to request an epoch for that.
        let leases = if self.may_continue_alone(leader) {
            2 * LEASES_WITHOUT_QUORUM
        } else {
            LEASES_WITHOUT_QUORUM
        };
        leader.unanswered_since_ms() + leases * self.settings.lease_ms
    }

    /// Whether this node leads, and a batch of its epoch is committed.
    pub fn has_committed(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.has_committed())
    }

    /// Handles the response to a heartbeat.
    pub(super) fn handle_heard(&mut self, from: NodeId, epoch: Epoch, sequence: u64) {
        // The leader itself is one member of the quorum.
        let responses_needed = commit_quorum(self.set().len()).saturating_sub(1);
        let counts = self.counts(from);
        let Role::Leader(leader) = &mut self.role else { return };
        if counts && epoch == leader.promise.epoch {
            leader.rounds.record_response(from, sequence, responses_needed);
        }
    }

    /// For how long a member has not responded to this leader's heartbeats. The pauses of an idle
    /// log, and those of this process, do not count.
    pub fn silent_ms(&self, member: NodeId) -> u64 {
        let Role::Leader(leader) = &self.role else { return 0 };
        let sent_then = leader.rounds.sent_at_response.get(&member).copied().unwrap_or(0);
        leader.rounds.sent.saturating_sub(sent_then) * self.settings.heartbeat_interval_ms
    }

    /// The round trip of a member's last response, rounded down to whole heartbeat intervals.
    pub fn round_trip_ms(&self, member: NodeId) -> u64 {
        let Role::Leader(leader) = &self.role else { return 0 };
        let sent_then = leader.rounds.sent_at_response.get(&member).copied().unwrap_or(0);
        let responded = leader.rounds.responses.get(&member).copied().unwrap_or(0);
        sent_then.saturating_sub(responded) * self.settings.heartbeat_interval_ms
    }

    /// How long the other nodes respect a lease.
    pub fn lease_with_drift_ms(&self) -> u64 {
        self.settings.lease_ms + self.settings.lease_ms.div_ceil(DRIFT)
    }

    /// Extends the leader's lease after a heartbeat. The lease started when the heartbeat was sent,
    /// so measuring from its arrival errs on the safe side.
    pub(super) fn extend_leader_lease(&mut self, leader: NodeId, now_ms: u64) {
        let lease_ms = now_ms + self.lease_with_drift_ms();
        self.leader_lease = Some(LeaderLease { leader: Some(leader), lease_ms });
    }

    /// Assumes that a heartbeat arrived just before this process started. Exceptions: this replica
    /// has promised nothing, or the cluster has only one member. If the promised epoch has started
    /// in this log, only its leader can hold a lease: all earlier leases had ended when the epoch
    /// started.
    pub(super) fn assume_recent_leader(&mut self, own_summary: &Summary, now_ms: u64) {
        if own_summary.promised.epoch == Epoch::NONE || self.settings.members.len() == 1 {
            return;
        }
        let has_begun = own_summary.end.epoch == own_summary.promised.epoch;
        let leader = if has_begun { NodeId::new(own_summary.promised.leader.node) } else { None };
        self.leader_lease =
            Some(LeaderLease { leader, lease_ms: now_ms + self.lease_with_drift_ms() });
    }

    /// The last known leader, and how long it may still hold a lease. `None` if that time is over.
    pub(super) fn remaining_lease(&self, now_ms: u64) -> Option<LeaderLease> {
        let lease = self.leader_lease?;
        let remaining_ms = lease.lease_ms.saturating_sub(now_ms);
        (remaining_ms > 0).then_some(LeaderLease { leader: lease.leader, lease_ms: remaining_ms })
    }
}

#[cfg(test)]
mod tests;
