//! Finds how far a quorum can store the log, from the capacity that each replica reports to its
//! peers.
//!
//! A leader must not accept records that no quorum can store. They could not commit, and would
//! block every later record, including a deletion that would free the disks. Safety does not depend
//! on the reports.
//!
//! Replicas allocate the file of a segment before they write to it. A leader announces the number
//! and the length of its next segment, because each follower needs a file of that same length.
//!
//! Invariants
//!
//! - CAPACITY-1. Records are refused only because of full disks. For a follower that lags, they
//!   wait. Test: `only_full_followers_cause_a_refusal`.
//! - CAPACITY-2. A node that has not reported sets no limit. Test: `old_reports_do_not_count`.
//! - CAPACITY-3. A follower has allocated the leader's next segment only if both files have the
//!   same length. Test: `a_file_of_another_length_does_not_count`.
//! - CAPACITY-4. That segment is shortened only if no quorum can hold it. Test:
//!   `a_segment_is_shortened_to_what_a_quorum_can_hold`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::node_id::NodeId;
use super::quorum::commit_quorum;
use crate::layout::layout;

layout! {
    /// How far a replica can store the log.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Room {
        /// The last segment whose space no other program can take.
        pub allocated_segment: u64,
        /// The last segment that it expects to have capacity for.
        pub last_segment: u64,
        /// Whether it has failed to allocate the segment after that one.
        pub is_full: bool,
    }
}

layout! {
    /// The capacity of a replica, with the lengths of the files.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct RoomReport {
        /// The segments that the replica can store.
        pub room: Room,
        /// The length of the file of `room.allocated_segment`; 0 if that segment is already being
        /// written. `None` if the replica reports no limit.
        pub allocated_bytes: Option<u64>,
        /// If the disk is full: the greatest length that may still fit for the segment after
        /// `room.allocated_segment`.
        pub next_bytes_max: u64,
        /// The sender's next segment, if it leads and a peer reports a limit.
        pub announcement: Option<Announcement>,
    }
}

layout! {
    /// The next segment of a leader.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Announcement {
        /// The number of the segment.
        pub segment: u64,
        /// The length of its file. `None` while the leader has none.
        pub bytes: Option<u64>,
    }
}

impl From<Room> for RoomReport {
    fn from(room: Room) -> RoomReport {
        RoomReport { room, ..RoomReport::default() }
    }
}

impl RoomReport {
    /// The capacity that this replica has for a leader with this next segment. A file that it has
    /// allocated with another length does not count (CAPACITY-3).
    fn room_for(&self, next: Announcement) -> Room {
        let room = self.room;
        let Some(bytes) = next.bytes else { return room };
        let has_other_length = self.allocated_bytes.is_some_and(|held_bytes| held_bytes != bytes);
        if room.allocated_segment == next.segment && has_other_length {
            let allocated_segment = next.segment.saturating_sub(1);
            let last_segment = room.last_segment.saturating_sub(1);
            return Room { allocated_segment, last_segment, is_full: false };
        }
        // A full replica may have failed only with a longer file. It does not count as full if the
        // leader's length may still fit.
        let may_hold = self.is_before(next) && bytes <= self.next_bytes_max;
        Room { is_full: room.is_full && !may_hold, ..room }
    }

    /// The greatest length of the leader's next segment that may fit on this replica's disk.
    fn bytes_max_for(&self, next: Announcement) -> u64 {
        if !self.room.is_full || self.room.allocated_segment >= next.segment {
            return u64::MAX;
        }
        if self.is_before(next) { self.next_bytes_max } else { 0 }
    }

    /// Whether the leader's next segment is the first one that this replica lacks.
    fn is_before(&self, next: Announcement) -> bool {
        self.room.allocated_segment.checked_add(1) == Some(next.segment)
    }
}

impl Default for Room {
    /// No known limit.
    fn default() -> Room {
        Room { allocated_segment: u64::MAX, last_segment: u64::MAX, is_full: false }
    }
}

/// What the capacity of its followers means for a leader.
#[derive(Debug, PartialEq, Eq)]
pub struct CapacityLimit {
    /// The last segment that enough followers have allocated.
    pub allocated_segment: u64,
    /// The last segment for which enough followers have capacity.
    pub last_segment: u64,
    /// The greatest length of the next segment that may fit on enough followers (CAPACITY-4).
    pub next_bytes_max: u64,
    /// The nodes whose full disks keep the limit from rising. Empty if enough other followers can
    /// still allocate more segments.
    pub full_nodes: Vec<NodeId>,
    /// Whether so many followers are full that the others are no quorum without the leader.
    pub needs_leader: bool,
}

impl CapacityLimit {
    /// No limit.
    pub const NONE: CapacityLimit = CapacityLimit {
        allocated_segment: u64::MAX,
        last_segment: u64::MAX,
        next_bytes_max: u64::MAX,
        full_nodes: Vec::new(),
        needs_leader: false,
    };
}

/// The newest reports of the peers.
#[derive(Debug, Default)]
pub struct PeerCapacities {
    /// The reports on the current connections.
    current: BTreeMap<NodeId, RoomReport>,
    /// The nodes that were full when their connection ended.
    earlier: BTreeMap<NodeId, RoomReport>,
}

impl PeerCapacities {
    /// Notes what a peer reports about its disk.
    pub fn handle_report(&mut self, peer: NodeId, report: RoomReport) {
        self.current.insert(peer, report);
    }

    /// Notes that the connection to a peer has ended.
    pub fn handle_disconnected(&mut self, peer: NodeId) {
        self.earlier.remove(&peer);
        if let Some(report) = self.current.remove(&peer).filter(|report| report.room.is_full) {
            self.earlier.insert(peer, report);
        }
    }

    /// Whether a connected peer has reported that its disk is full.
    pub fn is_full(&self, peer: NodeId) -> bool {
        self.current.get(&peer).is_some_and(|report| report.room.is_full)
    }

    /// Whether a connected peer has reported a limit.
    pub fn has_limit(&self) -> bool {
        self.current.values().any(|report| report.room != Room::default())
    }

    /// What a connected leader has announced.
    pub fn announcement_of(&self, leader: NodeId) -> Option<Announcement> {
        self.current.get(&leader)?.announcement
    }

    /// How far a quorum can store the log of a leader with this `next` segment, whose other members
    /// are `followers`. Those that are not among the `connected` voters count only if there is no
    /// quorum without them.
    pub fn limit(
        &self,
        next: Announcement,
        followers: &[NodeId],
        connected: &BTreeSet<NodeId>,
    ) -> CapacityLimit {
        // The followers that a commit needs besides the leader. Each limit below is that of the
        // `needed`-th best follower.
        let needed = commit_quorum(followers.len() + 1) - 1;
        if needed == 0 {
            return CapacityLimit::NONE;
        }
        let has_quorum = followers.iter().filter(|node| connected.contains(node)).count() >= needed;
        let mut reports = Vec::new();
        for node in followers {
            let report = self.current.get(node);
            if connected.contains(node) {
                reports.push((*node, report.copied().unwrap_or_default()));
            } else if !has_quorum {
                let report = report.or(self.earlier.get(node));
                reports.push((*node, report.copied().unwrap_or_default()));
            }
        }
        reports.sort_by_key(|(_, report)| Reverse(report.bytes_max_for(next)));
        let next_bytes_max = reports[needed - 1].1.bytes_max_for(next);

        let mut capacities: Vec<(NodeId, Room)> =
            reports.iter().map(|(node, report)| (*node, report.room_for(next))).collect();
        capacities.sort_by_key(|(_, room)| Reverse(room.allocated_segment));
        let allocated_segment = capacities[needed - 1].1.allocated_segment;
        capacities.sort_by_key(|(_, room)| Reverse(room.last_segment));
        let last_segment = capacities[needed - 1].1.last_segment;

        let full = capacities.iter().filter(|(_, room)| room.is_full);
        let full_count = full.clone().count();
        let at_limit = full.filter(|(_, room)| room.last_segment <= last_segment);
        let mut full_nodes: Vec<NodeId> = at_limit.map(|(node, _)| *node).collect();
        if capacities.len() - full_nodes.len() >= needed {
            full_nodes.clear();
        }
        full_nodes.sort_unstable();
        let needs_leader = full_count > 0 && capacities.len() - full_count <= needed;
        CapacityLimit { allocated_segment, last_segment, next_bytes_max, full_nodes, needs_leader }
    }
}

#[cfg(test)]
mod tests;
