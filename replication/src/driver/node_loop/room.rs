//! Reports the room of this replica to its peers, and limits its log to the room of a quorum.
//!
//! Followers keep the limit up to date too, so that it holds from the start of their epoch.

use super::NodeLoop;
use crate::driver::node_status::NodeStatus;
use crate::protocol::message::Message;
use crate::protocol::node_id::NodeId;
use crate::protocol::room::{Room, RoomLimit, Rooms};

/// What this node and its peers have told each other about their room.
#[derive(Debug)]
pub(super) struct RoomReports {
    pub(super) peers: Rooms,
    /// The last report of this node.
    own: Room,
    /// Whether the operator lets a leader acknowledge records that no quorum stores.
    may_degrade: bool,
}

impl RoomReports {
    pub(super) fn new(degrade_after_ms: Option<u64>) -> RoomReports {
        let may_degrade = degrade_after_ms.is_some();
        RoomReports { peers: Rooms::default(), own: Room::default(), may_degrade }
    }
}

impl NodeLoop {
    /// Repeats the last report on a new connection.
    pub(super) fn introduce_room(&self, peer: NodeId) {
        if self.room.own != Room::default() && self.node.lineage_conflict().is_none() {
            self.send(peer, Message::Room(self.room.own));
        }
    }

    /// Reports the room of this replica if it has changed.
    pub(super) fn report_room(&mut self) {
        let replica = self.storage.replica();
        let is_full = replica.is_in_last_segment();
        let (allocated_segment, last_segment) = replica.segments_with_room().into_inner();
        let room = Room { allocated_segment, last_segment, is_full };
        if room != self.room.own && self.node.lineage_conflict().is_none() {
            self.room.own = room;
            for connection in self.links.values() {
                connection.link.send(Message::Room(room));
            }
        }
    }

    /// Passes the room of the quorum to the log, the failover logic and the status.
    pub(super) fn apply_room_limit(&mut self, end_segment: u64, status: &mut NodeStatus) {
        let limit = self.room_limit();
        let replica = self.storage.replica();
        replica.set_quorum_room(limit.allocated_segment, limit.last_segment);
        self.failover.handover.are_followers_full = limit.needs_leader;
        status.are_followers_full = limit.needs_leader;
        if self.node.leads() && !limit.full_nodes.is_empty() {
            status.is_ahead_of_room = end_segment > limit.last_segment;
            if status.is_ahead_of_room || replica.is_quorum_room_used_up() {
                status.full_nodes = limit.full_nodes;
            }
        }
        self.failover.is_ahead_of_room = status.is_ahead_of_room;
    }

    fn room_limit(&self) -> RoomLimit {
        let own = self.node.own();
        let followers: Vec<NodeId> = self.node.members().filter(|node| *node != own).collect();
        let may_continue_alone = self.node.settings.partner.is_some() && followers.len() == 1;
        if self.room.may_degrade || may_continue_alone {
            // Such a leader goes on without full followers, once they have failed to store records.
            return RoomLimit::NONE;
        }
        self.room.peers.limit(&followers, &self.node.voters().connected)
    }
}
