//! Tracks the progress of a leader's followers, and computes the two values that the event loop
//! publishes: [`AckProgress`] and [`NodeStatus`].
//!
//! Times are milliseconds of the event loop's clock.

mod voting;

use std::collections::BTreeMap;
use std::time::Instant;

use cairnlog_client::status::report::FollowerStatus;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LogPosition, SegmentLengths};
use cairnlog_protocol::node::Node;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::segment_offset::SegmentOffset;
use cairnlog_protocol::view::{PeerView, RoleKind};

use self::voting::Shared;
use super::ack_progress::AckProgress;
use super::degradation::Degradation;
use super::lag::Lag;
use super::node_status::NodeStatus;

/// The loop updates the status at least every 600 ms, even in an idle log. After a longer gap than
/// this, the process was suspended.
const UPDATE_GAP_MS_MAX: u64 = 1000;

/// Derives [`AckProgress`] and [`NodeStatus`] from the state of the node.
#[derive(Debug, Default)]
pub(super) struct StatusSource {
    /// The sizes of the segments, to calculate distances.
    segment_lengths: SegmentLengths,
    out_of_service_ms: u64,
    /// Time of the last update.
    updated_ms: u64,
    /// When the leader's silence began: at its last heartbeat, or in an idle log at the end of the
    /// planned pause after that heartbeat.
    pub(super) silent_from_ms: Option<u64>,
    /// The epoch that this node leads, if it does.
    led: Option<Epoch>,
    /// When this node last stopped leading.
    led_until_ms: Option<u64>,
    /// The other members' progress in that epoch.
    progress: BTreeMap<NodeId, Progress>,
    degradation: Degradation,
    /// The lag of each replica to which this leader is sending its log.
    lags: BTreeMap<NodeId, Lag>,
    /// How much of the log another voter is known to have.
    shared: Option<Shared>,
    /// See [`AckProgress::awaits_members`].
    pub(super) awaits_members: bool,
    /// See [`AckProgress::lacks_majority`].
    pub(super) lacks_majority: bool,
    /// The first `commit_lsn` that a leader reported to this process.
    first_commit_lsn: Option<Lsn>,
    /// Equal to `first_commit_lsn` while this node is still catching up to that LSN, then `None`.
    lacks_lsn: Option<Lsn>,
}

/// What a member has acknowledged.
#[derive(Clone, Copy, Debug)]
struct Progress {
    acked: LogPosition,
    /// The member has all records below this LSN. `None` if it has not reported its log, or its
    /// directory is new or has lost records.
    held_lsn: Option<Lsn>,
    /// Time of the last progress, or when there was nothing left to acknowledge.
    last_progress_ms: u64,
    /// The member has everything that the leader had at this time.
    last_caught_up_ms: u64,
    /// Whether the leader still has the records that the member needs next.
    retained: bool,
}

impl Progress {
    fn new(now_ms: u64) -> Progress {
        Progress {
            acked: LogPosition::START,
            held_lsn: None,
            last_progress_ms: now_ms,
            last_caught_up_ms: now_ms,
            retained: true,
        }
    }

    /// Records an acknowledgement. `durable` is the end of the leader's durable log.
    fn record_ack(&mut self, acked: LogPosition, durable: LogPosition, now_ms: u64) {
        let is_caught_up = SegmentOffset::of(&acked) >= SegmentOffset::of(&durable);
        if is_caught_up {
            self.last_caught_up_ms = now_ms;
        }
        if is_caught_up || self.acked != acked {
            self.last_progress_ms = now_ms;
        }
        self.acked = acked;
        self.held_lsn = Some(acked.lsn);
    }

    /// Whether the member has made progress, or was up to date, within `out_of_service_ms`. Appends
    /// at level `all` wait only for such members.
    fn is_in_service(&self, now_ms: u64, out_of_service_ms: u64) -> bool {
        now_ms.saturating_sub(self.last_progress_ms) < out_of_service_ms
    }
}

impl StatusSource {
    pub(super) fn new(
        segment_lengths: SegmentLengths,
        out_of_service_ms: u64,
        degrade_after_ms: Option<u64>,
    ) -> StatusSource {
        StatusSource {
            segment_lengths,
            out_of_service_ms,
            degradation: Degradation::new(degrade_after_ms),
            ..StatusSource::default()
        }
    }

    /// Updates the progress of the followers. Must be called before the node forgets a disconnected
    /// peer. Otherwise the peer's last acknowledgement would be lost, although the peer still has
    /// those records. `durable` is the end of this node's durable log.
    pub(super) fn update_follower_progress(
        &mut self,
        node: &Node,
        durable: LogPosition,
        now_ms: u64,
    ) {
        if node.led_epoch() != self.led {
            self.led_until_ms = node.led_epoch().is_none().then_some(now_ms);
            self.progress.clear();
            self.lags.clear();
            self.led = node.led_epoch();
        }
        if self.led.is_none() {
            return;
        }
        self.skip_suspension(now_ms);

        // Track members that have never connected too, so that they go out of service after the
        // same time as members that stop. No append waits for a node that has yet to join.
        for member in node.members().filter(|member| *member != node.own()) {
            if node.settings.members.has_joined(member) {
                self.progress.entry(member).or_insert_with(|| Progress::new(now_ms));
            }
        }

        for peer in node.peers() {
            let Some(progress) = self.progress.get_mut(&peer.node) else { continue };
            // A peer that has not sent its summary on this connection may still have what it
            // acknowledged before.
            let Some(counts) = peer.counts else { continue };
            if !counts {
                // Its directory is new, or has lost records that it acknowledged.
                progress.acked = LogPosition::START;
                progress.held_lsn = None;
            } else if let Some(acked) = peer.acked {
                progress.record_ack(acked, durable, now_ms);
            }
        }
    }

    /// If this process was suspended since the last update, does not count that time towards the
    /// degraded mode or against any follower, because no follower could make progress meanwhile.
    fn skip_suspension(&mut self, now_ms: u64) {
        let gap_ms = now_ms.saturating_sub(self.updated_ms);
        self.updated_ms = now_ms;
        if gap_ms > UPDATE_GAP_MS_MAX {
            self.degradation.skip(gap_ms);
            for progress in self.progress.values_mut() {
                progress.last_progress_ms += gap_ms;
            }
        }
    }

    /// Whether the leader is in degraded mode, in which appends at the levels `quorum` and `all`
    /// are acknowledged as soon as they reach level `local`.
    fn is_degraded(&self) -> bool {
        self.degradation.is_degraded() || self.awaits_members
    }

    /// Updates the followers' progress and the degraded mode. Returns how far the log is durable
    /// and committed.
    pub(super) fn ack_progress(
        &mut self,
        node: &Node,
        durable: LogPosition,
        commit_lsn: Lsn,
        now_ms: u64,
    ) -> AckProgress {
        self.update_follower_progress(node, durable, now_ms);
        let durable_lsn = durable.lsn;
        // Only the first reported value is kept.
        self.first_commit_lsn = self.first_commit_lsn.or(node.leader_commit_lsn);
        self.lacks_lsn = self.first_commit_lsn.filter(|lsn| *lsn > durable_lsn);

        if self.led.is_none() {
            self.degradation.reset(now_ms);
            let leader_commit_lsn = node.leader_commit_lsn;
            return AckProgress {
                durable_lsn,
                commit_lsn,
                leader_commit_lsn,
                ..AckProgress::default()
            };
        }

        // Commits of earlier leaders don't show that a quorum follows this one.
        let own_commit_lsn = if node.has_committed() { commit_lsn } else { Lsn::NONE };
        self.degradation.update(own_commit_lsn, durable_lsn, now_ms);

        let mut replicas = Vec::with_capacity(1 + self.progress.len());
        replicas.push((node.own(), durable_lsn));
        let mut all_lsn = commit_lsn.min(durable_lsn);
        for (&follower, progress) in &self.progress {
            if let Some(held_lsn) = progress.held_lsn {
                replicas.push((follower, held_lsn));
            }
            if progress.is_in_service(now_ms, self.out_of_service_ms) {
                all_lsn = all_lsn.min(progress.acked.lsn);
            }
        }

        AckProgress {
            led: self.led,
            degraded: self.is_degraded(),
            awaits_members: self.awaits_members,
            lacks_majority: self.lacks_majority,
            confirmed_ms: node.confirmed_ms(now_ms),
            durable_lsn,
            commit_lsn,
            leader_commit_lsn: None,
            all_lsn,
            replicas: replicas.into(),
            has_committed: node.has_committed(),
        }
    }

    /// Updates which followers can still get the records that they need. `first_segment` is the
    /// first segment of the log, and `log_start` is the position where the log starts.
    pub(super) fn update_retained(
        &mut self,
        node: &Node,
        first_segment: u64,
        log_start: SegmentOffset,
    ) {
        for (peer, progress) in &mut self.progress {
            progress.retained = match node.needed_by(*peer) {
                // A follower with an empty log is at segment 0, and needs segment 1. A follower at
                // `log_start` needs only the records after that position, which the log still has.
                Some(needed) => needed.segment.max(1) >= first_segment || needed == log_start,
                None => true,
            };
        }
    }

    /// The status of the node, whose log ends at `end`. The caller fills in the fields about the
    /// register, mismatches, elections and refusals.
    pub(super) fn status(&self, node: &Node, now_ms: u64, end: LogPosition) -> NodeStatus {
        let peers = node.peers();
        let connected: Vec<NodeId> = peers.iter().map(|peer| peer.node).collect();
        let foreign = peers.iter().filter(|peer| peer.is_foreign).map(|peer| peer.node).collect();
        let lacking = node.members().filter(|member| cannot_vote(*member, node, &peers)).collect();

        let mut followers = BTreeMap::new();
        for (&peer, progress) in &self.progress {
            let follower = FollowerStatus {
                node_id: peer.get(),
                // The event loop knows no addresses.
                address: String::new(),
                durable_lsn: progress.acked.lsn.get(),
                behind_bytes: self.bytes_between(&progress.acked, &end),
                behind_ms: now_ms.saturating_sub(progress.last_caught_up_ms),
                catch_up_ms: self.catch_up_ms(peer),
                in_service: progress.is_in_service(now_ms, self.out_of_service_ms),
                connected: connected.contains(&peer),
                retained: progress.retained,
            };
            followers.insert(peer, follower);
        }

        let mut learners_behind_bytes = BTreeMap::new();
        let mut learners_catch_up_ms = BTreeMap::new();
        let mut learners_behind_ms = BTreeMap::new();
        for peer in &peers {
            if let Some(acked) = peer.acked
                && self.led.is_some()
                && !self.progress.contains_key(&peer.node)
            {
                learners_behind_bytes.insert(peer.node.get(), self.bytes_between(&acked, &end));
                learners_catch_up_ms.insert(peer.node.get(), self.catch_up_ms(peer.node));
                let behind_ms = self.lags.get(&peer.node).map_or(0, Lag::waited_ms);
                learners_behind_ms.insert(peer.node.get(), behind_ms);
            }
        }

        NodeStatus {
            at: Some(Instant::now()),
            role: node.role(),
            leader: node.leader(),
            epoch: node.promised().epoch,
            promised_to: node.promised().leader.node,
            heard_ms: self.silent_from_ms.map(|at_ms| now_ms.saturating_sub(at_ms)),
            led_ms: self.led_until_ms.map(|at_ms| now_ms.saturating_sub(at_ms)),
            end_bytes: self.end_bytes(&end),
            followers,
            learners_behind_bytes,
            learners_catch_up_ms,
            learners_behind_ms,
            degraded: self.is_degraded() || lacks_voters(node),
            has_committed: node.has_committed(),
            is_alone: node.is_alone(),
            lacks_majority: self.lacks_majority,
            intended_voters: node.intended_voters().into_iter().collect(),
            awaited: node.awaited_members().into_iter().collect(),
            connected,
            foreign,
            is_formed: node.is_formed(),
            members: node.members().collect(),
            lacking,
            directories: node.settings.members.counting().collect(),
            missing_lsn: node.missing().map(|missing| missing.end_lsn),
            lacks_lsn: self.lacks_lsn,
            conflict: node.lineage_conflict(),
            ..NodeStatus::default()
        }
    }

    /// Bytes between two positions, if all segments in between have their planned size.
    fn bytes_between(&self, from: &LogPosition, to: &LogPosition) -> u64 {
        let lengths = self.segment_lengths;
        // A segment may be longer than planned, so `from.offset` can exceed the planned size.
        let from_offset = if from.segment < to.segment {
            from.offset.min(lengths.bytes(from.segment))
        } else {
            from.offset
        };
        let segment_bytes =
            lengths.bytes_before(to.segment).saturating_sub(lengths.bytes_before(from.segment));
        segment_bytes.saturating_add(to.offset).saturating_sub(from_offset)
    }

    /// The length of a log that was never trimmed, and ends at this position.
    fn end_bytes(&self, end: &LogPosition) -> u64 {
        self.segment_lengths.bytes_before(end.segment).saturating_add(end.offset)
    }
}

/// Whether the node leads fewer voters than its cluster should have.
fn lacks_voters(node: &Node) -> bool {
    node.is_alone() || (node.leads() && !node.awaited_members().is_empty())
}

/// Whether a member is this node or is connected, and its directory is new or has lost records.
fn cannot_vote(member: NodeId, node: &Node, peers: &[PeerView]) -> bool {
    match peers.iter().find(|peer| peer.node == member) {
        Some(peer) => peer.counts == Some(false) && !peer.is_foreign,
        None => member == node.own() && node.role() == RoleKind::Learner,
    }
}

#[cfg(test)]
mod tests;
