//! Tells the status how safe the log is: measures how far each follower is behind its leader, and
//! finds out which voters could form a quorum now ([`Voters`]).

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;
use cairnlog_protocol::node::Node;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::room::PeerCapacities;
use cairnlog_protocol::view::RoleKind;

use super::StatusSource;
use crate::driver::lag::{Lag, Sample};
use crate::driver::node_status::NodeStatus;
use crate::driver::voters::{SecondCopy, Voter, VoterState, Voters};

/// A follower counts as silent once it has ignored heartbeats for this many times the length of a
/// lease. Its connection is no evidence: one to a killed process stays open much longer.
const SILENT_LEASES: u64 = 2;

/// A part of the log that another voter is known to have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shared {
    end_lsn: Lsn,
    /// The position of `end_lsn`, or one shortly after it.
    position: LogPosition,
    /// When the other voter was last known to be up to date.
    at_ms: u64,
}

impl StatusSource {
    /// On a leader, measures the lag of each peer that is receiving the log. On any node, notes how
    /// much of the log another voter has. This node's log ends at `end`.
    pub(in crate::driver) fn measure_lags(&mut self, node: &Node, end: LogPosition, now_ms: u64) {
        // With several members, another voter has each committed record.
        let knows_commit = node.role() == RoleKind::Follower || node.has_committed();
        if knows_commit && node.members().count() > 1 {
            self.shared = Some(Shared { end_lsn: node.commit_lsn(), position: end, at_ms: now_ms });
        }

        let mut earlier_lags = std::mem::take(&mut self.lags);
        if !node.leads() {
            return;
        }
        let end_bytes = self.end_bytes(&end);
        for peer in node.peers() {
            let Some(acked) = peer.acked else { continue };
            let behind_bytes = self.bytes_between(&acked, &end);
            let sample = Sample { at_ms: now_ms, end_bytes, behind_bytes };
            let mut lag = earlier_lags.remove(&peer.node).unwrap_or_else(|| Lag::new(sample));
            lag.update(sample);
            self.lags.insert(peer.node, lag);

            if let Some(progress) = self.progress.get_mut(&peer.node)
                && let Some(reached_ms) = lag.reached_ms()
            {
                progress.last_caught_up_ms = progress.last_caught_up_ms.max(reached_ms);
            }
            // A leader that is the only member commits alone, so only an acknowledgement shows that
            // another voter has a record.
            if node.members().count() == 1
                && node.intended_voters().contains(&peer.node)
                && self.shared.is_none_or(|shared| shared.end_lsn <= acked.lsn)
            {
                let at_ms = now_ms.saturating_sub(lag.waited_ms());
                self.shared = Some(Shared { end_lsn: acked.lsn, position: acked, at_ms });
            }
        }
    }

    /// The time until a replica is in sync. `None` if its lag does not shrink, or it is not
    /// receiving the log.
    pub(super) fn catch_up_ms(&self, peer: NodeId) -> Option<u64> {
        self.lags.get(&peer)?.catch_up_ms()
    }

    /// The state of every other voter, and the timeouts after which the cluster continues without
    /// one. `None` unless the node leads. `backoff_ms` extends the election timeout.
    pub(in crate::driver) fn voters(
        &self,
        node: &Node,
        status: &NodeStatus,
        capacities: &PeerCapacities,
        backoff_ms: u64,
    ) -> Option<Voters> {
        if !node.leads() {
            return None;
        }
        let mut others = BTreeMap::new();
        for peer in node.intended_voters().into_iter().filter(|peer| *peer != node.own()) {
            let waited_ms = self.lags.get(&peer).map_or(0, Lag::waited_ms);
            let voter = Voter {
                state: self.state_of(peer, node, status, capacities),
                round_trip_ms: node.round_trip_ms(peer),
                late_ms: waited_ms.max(node.silent_ms(peer)),
            };
            others.insert(peer, voter);
        }

        let member_count = node.members().count();
        let partner = node.settings.partner.filter(|_| member_count == 2);
        Some(Voters {
            leader: node.own(),
            others,
            member_count,
            election_timeout_ms: node.heartbeat_pause_ms()
                + node.lease_with_drift_ms()
                + backoff_ms,
            alone_after_ms: partner.map(|partner| partner.alone_after_ms),
        })
    }

    /// Whether a quorum could count on `peer` now, or else the first reason why not.
    fn state_of(
        &self,
        peer: NodeId,
        node: &Node,
        status: &NodeStatus,
        capacities: &PeerCapacities,
    ) -> VoterState {
        if !status.connected.contains(&peer) || status.foreign.contains(&peer) {
            return VoterState::Disconnected;
        }
        let Some(follower) = status.followers.get(&peer) else { return VoterState::Learner };
        if status.lacking.contains(&peer) {
            return VoterState::Learner;
        }
        if node.silent_ms(peer) > SILENT_LEASES * node.settings.lease_ms {
            return VoterState::Silent;
        }
        if !follower.in_service {
            return VoterState::OutOfService;
        }
        if capacities.is_full(peer) {
            return VoterState::Full;
        }
        let others = self.lags.iter().filter(|(other, _)| **other != peer).map(|(_, lag)| lag);
        match self.lags.get(&peer).and_then(|lag| lag.drain_beside_ms(others)) {
            Some(drain_ms) => VoterState::Counts { drain_ms },
            None => VoterState::Unmeasured,
        }
    }

    /// If this leader is the only member, although it should not be: how far the most complete
    /// other replica is behind. This log reaches from `start` to `end`.
    pub(in crate::driver) fn second_copy(
        &self,
        node: &Node,
        start: LogPosition,
        end: LogPosition,
        now_ms: u64,
    ) -> Option<SecondCopy> {
        if !node.leads() || node.members().count() > 1 || node.intended_voters().len() <= 1 {
            return None;
        }
        // What the others had before this process started is not known.
        let nothing = Shared { end_lsn: start.lsn, position: start, at_ms: 0 };
        let shared = self.shared.filter(|shared| shared.end_lsn >= start.lsn).unwrap_or(nothing);
        Some(SecondCopy {
            end_lsn: shared.end_lsn,
            behind_bytes: self.bytes_between(&shared.position, &end),
            behind_ms: now_ms.saturating_sub(shared.at_ms),
        })
    }
}
