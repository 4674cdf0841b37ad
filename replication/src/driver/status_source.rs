//! Tracks the progress of a leader's followers, and derives from the state of the node what the
//! event loop publishes: [`AckProgress`] and [`NodeStatus`].
//!
//! Times are milliseconds of the event loop's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;

use super::ack_progress::AckProgress;
use super::degradation::Degradation;
use super::node_status::{FollowerStatus, NodeStatus};
use crate::protocol::node::Node;
use crate::protocol::node_id::NodeId;
use crate::protocol::view::RoleKind;

/// The loop updates the status at least ten times a second. After a longer gap than this, the
/// process was suspended.
const GAP_MS_MAX: u64 = 1000;

/// Derives [`AckProgress`] and [`NodeStatus`] from the state of the node.
#[derive(Debug, Default)]
pub(super) struct StatusSource {
    /// Size of a segment, to calculate distances.
    segment_bytes: u64,
    out_of_service_ms: u64,
    /// Time of the last update.
    updated_ms: u64,
    /// Time of the leader's last heartbeat.
    pub(super) heard_ms: Option<u64>,
    /// The epoch that this node leads, if it does.
    led: Option<Epoch>,
    /// The other members' progress in that epoch.
    progress: BTreeMap<NodeId, Progress>,
    degradation: Degradation,
    /// The configured nodes that do not count, if this leader is the only member.
    pub(super) awaited: BTreeSet<NodeId>,
    /// The `commit_lsn` of the first leader that this process had.
    first_commit_lsn: Option<Lsn>,
    /// The same, until all records below it are durable here.
    lacks_lsn: Option<Lsn>,
}

/// What a member has acknowledged.
#[derive(Clone, Copy, Debug)]
struct Progress {
    acked: LogPosition,
    /// The member has all records below it. `None` if the member does not count, or has not
    /// reported its log.
    held_lsn: Option<Lsn>,
    /// Time of the last progress, or when there was nothing left to acknowledge.
    progress_ms: u64,
    /// When the member last had the whole log.
    complete_ms: u64,
    /// Whether the leader still has the records that the member needs next.
    retained: bool,
}

impl Progress {
    fn is_in_service(&self, now_ms: u64, out_of_service_ms: u64) -> bool {
        now_ms.saturating_sub(self.progress_ms) < out_of_service_ms
    }
}

impl StatusSource {
    pub(super) fn new(
        segment_bytes: u64,
        out_of_service_ms: u64,
        degrade_after_ms: Option<u64>,
    ) -> StatusSource {
        StatusSource {
            segment_bytes,
            out_of_service_ms,
            degradation: Degradation { after_ms: degrade_after_ms, ..Degradation::default() },
            ..StatusSource::default()
        }
    }

    /// Updates the progress of the followers. Must be called before the node forgets a peer,
    /// because the peer keeps the records that it acknowledged.
    pub(super) fn note_acked(
        &mut self,
        node: &Node,
        (own, durable): (NodeId, LogPosition),
        now_ms: u64,
    ) {
        if node.led_epoch() != self.led {
            self.progress.clear();
            self.led = node.led_epoch();
        }
        if self.led.is_none() {
            return;
        }
        self.skip_suspension(now_ms);
        // A member that never connected has the same time limit as one that stopped.
        for member in node.members().filter(|member| *member != own) {
            let new = Progress {
                acked: LogPosition::START,
                held_lsn: None,
                progress_ms: now_ms,
                complete_ms: now_ms,
                retained: true,
            };
            self.progress.entry(member).or_insert(new);
        }
        for peer in node.peers() {
            let Some(progress) = self.progress.get_mut(&peer.node) else { continue };
            match peer.counts {
                Some(true) => {}
                // The peer has not reported its log on this connection. It may still have what it
                // acknowledged before.
                None => continue,
                Some(false) => {
                    progress.held_lsn = None;
                    continue;
                }
            }
            let Some(acked) = peer.acked else { continue };
            let is_complete = (acked.segment, acked.offset) >= (durable.segment, durable.offset);
            if is_complete {
                progress.complete_ms = now_ms;
            }
            if is_complete || progress.acked != acked {
                progress.progress_ms = now_ms;
            }
            progress.acked = acked;
            progress.held_lsn = Some(acked.lsn);
        }
    }

    /// While this process was suspended, no follower could make progress: that time does not count.
    fn skip_suspension(&mut self, now_ms: u64) {
        let gap_ms = now_ms.saturating_sub(std::mem::replace(&mut self.updated_ms, now_ms));
        if gap_ms > GAP_MS_MAX {
            self.degradation.progress_ms += gap_ms;
            self.progress.values_mut().for_each(|progress| progress.progress_ms += gap_ms);
        }
    }

    /// How far the log is durable and committed.
    pub(super) fn ack_progress(
        &mut self,
        node: &Node,
        (own, durable): (NodeId, LogPosition),
        commit_lsn: Lsn,
        now_ms: u64,
    ) -> AckProgress {
        self.note_acked(node, (own, durable), now_ms);
        self.first_commit_lsn = self.first_commit_lsn.or(node.told_lsn);
        self.lacks_lsn = self.first_commit_lsn.filter(|lsn| *lsn > durable.lsn);
        let Some(led) = self.led else {
            self.degradation.stop(now_ms);
            let durable_lsn = durable.lsn;
            let told_lsn = node.told_lsn;
            return AckProgress { durable_lsn, commit_lsn, told_lsn, ..AckProgress::default() };
        };
        let held = self.progress.iter();
        let held = held.filter_map(|(peer, progress)| Some((*peer, progress.held_lsn?)));
        let replicas: Vec<_> = std::iter::once((own, durable.lsn)).chain(held).collect();
        // Commits of earlier leaders don't show that a quorum follows this one.
        let committed = if node.has_committed() { commit_lsn } else { Lsn::NONE };
        self.degradation.note((committed, durable.lsn), now_ms);
        let in_service = self.progress.values();
        let in_service = in_service.filter(|p| p.is_in_service(now_ms, self.out_of_service_ms));
        let all_lsn = in_service.map(|progress| progress.acked.lsn).fold(commit_lsn, Lsn::min);
        AckProgress {
            led: Some(led),
            degraded: self.degradation.until.is_some() || !self.awaited.is_empty(),
            awaits_members: !self.awaited.is_empty(),
            confirmed_ms: node.confirmed_ms(now_ms),
            durable_lsn: durable.lsn,
            commit_lsn,
            told_lsn: None,
            all_lsn: all_lsn.min(durable.lsn),
            replicas: replicas.into(),
            has_committed: node.has_committed(),
        }
    }

    /// Updates which followers can still get the records that they need. `first_segment` is the
    /// first segment of the log, and `front` the position where the log starts.
    pub(super) fn note_retained(&mut self, node: &Node, first_segment: u64, front: (u64, u64)) {
        for (peer, progress) in &mut self.progress {
            let needed = node.needed_by(*peer);
            let is_kept = |at: (u64, u64)| at.0.max(1) >= first_segment || at == front;
            progress.retained = needed.is_none_or(is_kept);
        }
    }

    pub(super) fn status(&self, node: &Node, now_ms: u64, end: LogPosition) -> NodeStatus {
        let peers = node.peers();
        let connected: Vec<NodeId> = peers.iter().map(|peer| peer.node).collect();
        let foreign = peers.iter().filter(|peer| peer.is_foreign).map(|peer| peer.node).collect();
        let lacks = |member: &NodeId| match peers.iter().find(|peer| peer.node == *member) {
            Some(peer) => peer.counts == Some(false) && !peer.is_foreign,
            None => *member == node.settings.node && node.role() == RoleKind::Learner,
        };
        let follower = |peer: &NodeId, progress: &Progress| FollowerStatus {
            node_id: peer.get(),
            // The event loop knows none.
            address: String::new(),
            durable_lsn: progress.acked.lsn.get(),
            behind_bytes: self.distance(&progress.acked, &end),
            behind_ms: now_ms.saturating_sub(progress.complete_ms),
            in_service: progress.is_in_service(now_ms, self.out_of_service_ms),
            connected: connected.contains(peer),
            retained: progress.retained,
        };
        NodeStatus {
            at: Some(Instant::now()),
            role: node.role(),
            leader: node.leader(),
            epoch: node.promised().epoch,
            promised_to: node.promised().leader.node,
            heard_ms: self.heard_ms.map(|at_ms| now_ms.saturating_sub(at_ms)),
            followers: self.progress.iter().map(|(peer, of)| (*peer, follower(peer, of))).collect(),
            degraded: self.degradation.until.is_some()
                || node.is_alone()
                || !self.awaited.is_empty(),
            has_committed: node.has_committed(),
            is_alone: node.is_alone(),
            awaited: self.awaited.iter().copied().collect(),
            connected,
            foreign,
            is_made: node.is_made(),
            members: node.members().collect(),
            lacking: node.members().filter(lacks).collect(),
            directories: node.settings.members.counting().collect(),
            missing_lsn: node.missing().map(|missing| missing.end_lsn),
            lacks_lsn: self.lacks_lsn,
            conflict: node.lineage_conflict(),
            ..NodeStatus::default()
        }
    }

    /// Bytes between two positions, if all segments in between have the configured size.
    fn distance(&self, from: &LogPosition, to: &LogPosition) -> u64 {
        let segments = to.segment.saturating_sub(from.segment);
        (segments * self.segment_bytes + to.offset).saturating_sub(from.offset)
    }
}

#[cfg(test)]
mod tests;
