//! Finds how far a quorum can store the log, from the room that each replica reports to its peers.
//!
//! A deletion takes effect only after all records before it. So a leader must not accept records
//! that no quorum can store. Safety does not depend on the reports.
//!
//! Invariants
//!
//! - ROOM-1. Records are refused only because of full disks. For a follower that lags, they wait.
//!   Test: `only_full_followers_cause_a_refusal`.
//! - ROOM-2. A node that has not reported sets no limit. Test: `old_reports_do_not_count`.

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
        /// The last segment that it expects to have room for.
        pub last_segment: u64,
        /// Whether it has failed to allocate the segment after that one.
        pub is_full: bool,
    }
}

impl Default for Room {
    /// No known limit.
    fn default() -> Room {
        Room { allocated_segment: u64::MAX, last_segment: u64::MAX, is_full: false }
    }
}

/// What the room of its followers means for a leader.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RoomLimit {
    /// The last segment that enough followers have allocated.
    pub(crate) allocated_segment: u64,
    /// The last segment for which enough followers have room.
    pub(crate) last_segment: u64,
    /// The nodes whose full disks keep the limit from rising. Empty if it rises by itself.
    pub(crate) full_nodes: Vec<NodeId>,
    /// Whether so many followers are full that the others are no quorum without the leader.
    pub(crate) needs_leader: bool,
}

impl RoomLimit {
    pub(crate) const NONE: RoomLimit = RoomLimit {
        allocated_segment: u64::MAX,
        last_segment: u64::MAX,
        full_nodes: Vec::new(),
        needs_leader: false,
    };
}

/// The newest reports of the peers.
#[derive(Debug, Default)]
pub(crate) struct Rooms {
    /// The reports on the current connections.
    current: BTreeMap<NodeId, Room>,
    /// The nodes that were full when their connection ended.
    earlier: BTreeMap<NodeId, Room>,
}

impl Rooms {
    pub(crate) fn handle_report(&mut self, peer: NodeId, room: Room) {
        self.current.insert(peer, room);
    }

    pub(crate) fn handle_disconnected(&mut self, peer: NodeId) {
        self.earlier.remove(&peer);
        if let Some(room) = self.current.remove(&peer).filter(|room| room.is_full) {
            self.earlier.insert(peer, room);
        }
    }

    /// Whether a connected peer has reported that its disk is full.
    pub(crate) fn is_full(&self, peer: NodeId) -> bool {
        self.current.get(&peer).is_some_and(|room| room.is_full)
    }

    /// The limit for a leader whose other members are `followers`. Those that are not among the
    /// `connected` voters count only if there is no quorum without them.
    pub(crate) fn limit(&self, followers: &[NodeId], connected: &BTreeSet<NodeId>) -> RoomLimit {
        let needed = commit_quorum(followers.len() + 1) - 1;
        if needed == 0 {
            return RoomLimit::NONE;
        }
        let has_quorum = followers.iter().filter(|node| connected.contains(node)).count() >= needed;
        let mut rooms = Vec::new();
        for node in followers {
            let report = self.current.get(node);
            if connected.contains(node) {
                rooms.push((*node, report.copied().unwrap_or_default()));
            } else if !has_quorum {
                rooms.push((*node, report.or(self.earlier.get(node)).copied().unwrap_or_default()));
            }
        }
        rooms.sort_by_key(|(_, room)| Reverse(room.allocated_segment));
        let allocated_segment = rooms[needed - 1].1.allocated_segment;
        rooms.sort_by_key(|(_, room)| Reverse(room.last_segment));
        let last_segment = rooms[needed - 1].1.last_segment;

        let full = rooms.iter().filter(|(_, room)| room.is_full);
        let full_count = full.clone().count();
        let at_limit = full.filter(|(_, room)| room.last_segment <= last_segment);
        let mut full_nodes: Vec<NodeId> = at_limit.map(|(node, _)| *node).collect();
        if rooms.len() - full_nodes.len() >= needed {
            full_nodes.clear();
        }
        full_nodes.sort_unstable();
        let needs_leader = full_count > 0 && rooms.len() - full_count <= needed;
        RoomLimit { allocated_segment, last_segment, full_nodes, needs_leader }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).expect("not 0")
    }

    fn full(last_segment: u64) -> Room {
        Room { allocated_segment: last_segment, last_segment, is_full: true }
    }

    fn limit(rooms: &Rooms, connected: &[u64]) -> RoomLimit {
        rooms.limit(&[node(2), node(3)], &connected.iter().copied().map(node).collect())
    }

    #[test]
    fn only_full_followers_cause_a_refusal() {
        let mut rooms = Rooms::default();
        rooms
            .handle_report(node(2), Room { allocated_segment: 3, last_segment: 4, is_full: false });
        rooms
            .handle_report(node(3), Room { allocated_segment: 2, last_segment: 7, is_full: false });
        assert_eq!(
            limit(&rooms, &[2, 3]),
            RoomLimit { allocated_segment: 3, last_segment: 7, ..RoomLimit::NONE }
        );

        rooms.handle_report(node(3), full(7));
        let waiting = RoomLimit {
            allocated_segment: 7,
            last_segment: 7,
            full_nodes: Vec::new(),
            needs_leader: true,
        };
        assert_eq!(limit(&rooms, &[2, 3]), waiting, "node 2 may get further");
        assert_eq!(limit(&rooms, &[3]).full_nodes, [node(3)], "node 2 is down");

        rooms.handle_report(node(2), full(5));
        let refusing = RoomLimit { full_nodes: vec![node(2), node(3)], ..waiting };
        assert_eq!(limit(&rooms, &[2, 3]), refusing);
        assert_eq!(rooms.limit(&[], &BTreeSet::new()), RoomLimit::NONE, "learners do not count");
    }

    #[test]
    fn followers_that_are_down_set_no_limit_unless_they_were_full() {
        let mut rooms = Rooms::default();
        for peer in [node(2), node(3)] {
            rooms.handle_report(
                peer,
                Room { allocated_segment: 3, last_segment: 4, is_full: false },
            );
            rooms.handle_disconnected(peer);
        }
        assert_eq!(limit(&rooms, &[]), RoomLimit::NONE);
    }

    #[test]
    fn a_follower_without_a_report_makes_up_for_a_full_one() {
        let mut rooms = Rooms::default();
        rooms.handle_report(node(2), full(5));
        assert_eq!(limit(&rooms, &[2, 3]), RoomLimit { needs_leader: true, ..RoomLimit::NONE });
    }

    #[test]
    fn old_reports_do_not_count() {
        let mut rooms = Rooms::default();
        assert_eq!(limit(&rooms, &[2, 3]), RoomLimit::NONE);
        for peer in [node(2), node(3)] {
            rooms.handle_report(peer, full(5));
            rooms.handle_disconnected(peer);
        }
        assert_eq!(limit(&rooms, &[]).last_segment, 5, "a restart frees no space");
        assert_eq!(limit(&rooms, &[2]), RoomLimit::NONE, "it runs an older version now");
    }
}
