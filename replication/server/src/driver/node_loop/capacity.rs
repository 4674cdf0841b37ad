//! Keeps a leader from accepting records for which no quorum has disk space.
//!
//! Each replica reports its capacity to its peers: up to which segment its disk can store the log.
//! The loop limits its own log to the capacity of a quorum. A leader's report also announces the
//! number and the file length of its next segment, so that the followers prepare the same length.
//!
//! Followers compute the limit too, so that it applies at once if they become the leader.

use cairnlog_engine::replica::LeaderPlan;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::room::{Announcement, CapacityLimit, PeerCapacities, Room, RoomReport};

use super::NodeLoop;
use crate::driver::node_status::NodeStatus;

/// A full follower is needed for a quorum if the leader commits nothing without it for this long.
const NEEDED_AFTER_MS: u64 = 1000;

/// What this node and its peers have told each other about their capacity.
#[derive(Debug)]
pub(super) struct CapacityReports {
    pub(super) peers: PeerCapacities,
    /// The last report of this node.
    own: RoomReport,
    /// Whether the operator lets a leader acknowledge records that no quorum stores.
    may_degrade: bool,
    /// Since when this follower refuses records while its leader has committed nothing beyond the
    /// end of this follower's log. The next commit may then be waiting for this follower.
    refuses_commit_since_ms: Option<u64>,
}

impl CapacityReports {
    pub(super) fn new(degrade_after_ms: Option<u64>) -> CapacityReports {
        CapacityReports {
            peers: PeerCapacities::default(),
            own: RoomReport::default(),
            may_degrade: degrade_after_ms.is_some(),
            refuses_commit_since_ms: None,
        }
    }
}

impl NodeLoop {
    /// Repeats the last report on a new connection.
    pub(super) fn introduce_capacity(&self, peer: NodeId) {
        if self.capacity.own != RoomReport::default() && self.node.lineage_conflict().is_none() {
            self.send(peer, Message::RoomReport(self.capacity.own));
        }
    }

    /// A follower adopts the length that its leader has announced. A leader shortens its next
    /// segment if no quorum can hold it.
    pub(super) fn agree_on_next_segment(&mut self, now_ms: u64) {
        let announced =
            self.node.leader().and_then(|node| self.capacity.peers.announcement_of(node));
        self.track_refusal_of_commit(now_ms);
        let is_needed = self.is_needed_for_commit(announced, now_ms);
        let replica = self.storage.replica();
        replica.follow_next_segment(LeaderPlan {
            segment: announced.map_or(0, |announced| announced.segment),
            bytes: announced.and_then(|announced| announced.bytes),
            needs_this_replica: is_needed,
        });

        if self.node.leads() && self.capacity.peers.has_limit() {
            let next = self.own_next_segment();
            let bytes_max = self.capacity_limit(next).next_bytes_max;
            if next.bytes.is_some_and(|bytes| bytes > bytes_max) {
                replica.shorten_next_segment(next.segment, bytes_max);
            }
        }
    }

    /// Starts `refuses_commit_since_ms` while this follower refuses records and has all that its
    /// leader has committed. Clears it otherwise.
    fn track_refusal_of_commit(&mut self, now_ms: u64) {
        let refuses_commit = self.refusal_pause.is_waiting()
            && self.node.leader().is_some()
            && self.node.leader_commit_lsn.is_some_and(|lsn| lsn <= self.durable.lsn);
        if refuses_commit {
            self.capacity.refuses_commit_since_ms.get_or_insert(now_ms);
        } else {
            self.capacity.refuses_commit_since_ms = None;
        }
    }

    /// Whether the leader can commit its records only if this full follower stores them, and one
    /// more segment may suffice for that.
    fn is_needed_for_commit(&self, announced: Option<Announcement>, now_ms: u64) -> bool {
        let Some(since_ms) = self.capacity.refuses_commit_since_ms else { return false };
        // The leader writes to the segment before the announced one. If that is two or more after
        // this follower's segment, one more segment does not reach the leader's end.
        let lacks_more = announced.is_some_and(|next| next.segment > self.durable.segment + 2);
        now_ms >= since_ms + NEEDED_AFTER_MS && !lacks_more
    }

    /// The next segment that this replica begins, if it leads.
    fn own_next_segment(&self) -> Announcement {
        let next = self.storage.replica().next_segment();
        Announcement { segment: next.number, bytes: next.chosen_bytes }
    }

    /// Reports the capacity of this replica if it has changed.
    pub(super) fn report_capacity(&mut self) {
        let report = self.measure_capacity();
        if report != self.capacity.own && self.node.lineage_conflict().is_none() {
            self.capacity.own = report;
            for connection in self.links.values() {
                connection.link.send(Message::RoomReport(report));
            }
        }
    }

    fn measure_capacity(&self) -> RoomReport {
        let replica = self.storage.replica();
        let is_full = replica.is_in_last_segment();
        let (allocated_segment, last_segment) = replica.segments_with_room().into_inner();
        let mut report = RoomReport::from(Room { allocated_segment, last_segment, is_full });
        if report.room != Room::default() {
            let next = replica.next_segment();
            let file_bytes = next.file_bytes.filter(|_| next.number == allocated_segment);
            report.allocated_bytes = Some(file_bytes.unwrap_or(0));
            report.next_bytes_max = if is_full { next.offered_bytes } else { 0 };
        }
        if self.node.leads() && self.capacity.peers.has_limit() {
            report.announcement = Some(self.own_next_segment());
        }
        report
    }

    /// Passes the capacity of the quorum to the log, the failover logic and the status.
    pub(super) fn apply_capacity_limit(&mut self, end_segment: u64, status: &mut NodeStatus) {
        let next = self.own_next_segment();
        let limit = self.capacity_limit(next);
        let replica = self.storage.replica();
        let next_bytes = next.bytes.unwrap_or(0);
        replica.set_quorum_room(limit.allocated_segment, limit.last_segment, next_bytes);
        self.failover.handover.are_followers_full = limit.needs_leader;
        status.are_followers_full = limit.needs_leader;
        if self.node.leads() && !limit.full_nodes.is_empty() {
            status.is_ahead_of_capacity = end_segment > limit.last_segment;
            if status.is_ahead_of_capacity || replica.is_quorum_room_used_up() {
                status.full_nodes = limit.full_nodes;
            }
        }
        self.failover.is_ahead_of_capacity = status.is_ahead_of_capacity;
        self.failover.resignation.weak_ack_end_lsn = self.storage.weak_acks.end_lsn();
    }

    fn capacity_limit(&self, next: Announcement) -> CapacityLimit {
        let own = self.node.own();
        let followers: Vec<NodeId> = self.node.members().filter(|node| *node != own).collect();
        let may_continue_alone = self.node.settings.partner.is_some() && followers.len() == 1;
        if self.capacity.may_degrade || may_continue_alone {
            // Such a leader goes on without full followers, once they have failed to store records.
            return CapacityLimit::NONE;
        }
        self.capacity.peers.limit(next, &followers, &self.node.voters().connected)
    }
}
