//! Tests of the limit that the reports of followers set.

use super::*;

/// A leader that has no file for its next segment.
const WITHOUT_FILE: Announcement = Announcement { segment: 4, bytes: None };

fn node(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

fn full(last_segment: u64) -> RoomReport {
    Room { allocated_segment: last_segment, last_segment, is_full: true }.into()
}

fn limit(capacities: &PeerCapacities, connected: &[u64]) -> CapacityLimit {
    capacities.limit(
        WITHOUT_FILE,
        &[node(2), node(3)],
        &connected.iter().copied().map(node).collect(),
    )
}

#[test]
fn only_full_followers_cause_a_refusal() {
    let mut capacities = PeerCapacities::default();
    capacities.handle_report(
        node(2),
        Room { allocated_segment: 3, last_segment: 4, is_full: false }.into(),
    );
    capacities.handle_report(
        node(3),
        Room { allocated_segment: 2, last_segment: 7, is_full: false }.into(),
    );
    assert_eq!(
        limit(&capacities, &[2, 3]),
        CapacityLimit { allocated_segment: 3, last_segment: 7, ..CapacityLimit::NONE }
    );

    capacities.handle_report(node(3), full(7));
    let waiting = CapacityLimit {
        allocated_segment: 7,
        last_segment: 7,
        next_bytes_max: u64::MAX,
        full_nodes: Vec::new(),
        needs_leader: true,
    };
    assert_eq!(limit(&capacities, &[2, 3]), waiting, "node 2 may get further");
    assert_eq!(limit(&capacities, &[3]).full_nodes, [node(3)], "node 2 is down");

    capacities.handle_report(node(2), full(5));
    let refusing = CapacityLimit { full_nodes: vec![node(2), node(3)], ..waiting };
    assert_eq!(limit(&capacities, &[2, 3]), refusing);
    let alone = capacities.limit(WITHOUT_FILE, &[], &BTreeSet::new());
    assert_eq!(alone, CapacityLimit::NONE, "learners do not count");
}

#[test]
fn followers_that_are_down_set_no_limit_unless_they_were_full() {
    let mut capacities = PeerCapacities::default();
    for peer in [node(2), node(3)] {
        capacities.handle_report(
            peer,
            Room { allocated_segment: 3, last_segment: 4, is_full: false }.into(),
        );
        capacities.handle_disconnected(peer);
    }
    assert_eq!(limit(&capacities, &[]), CapacityLimit::NONE);
}

#[test]
fn a_follower_without_a_report_makes_up_for_a_full_one() {
    let mut capacities = PeerCapacities::default();
    capacities.handle_report(node(2), full(5));
    assert_eq!(
        limit(&capacities, &[2, 3]),
        CapacityLimit { needs_leader: true, ..CapacityLimit::NONE }
    );
}

#[test]
fn old_reports_do_not_count() {
    let mut capacities = PeerCapacities::default();
    assert_eq!(limit(&capacities, &[2, 3]), CapacityLimit::NONE);
    for peer in [node(2), node(3)] {
        capacities.handle_report(peer, full(5));
        capacities.handle_disconnected(peer);
    }
    assert_eq!(limit(&capacities, &[]).last_segment, 5, "a restart frees no space");
    assert_eq!(limit(&capacities, &[2]), CapacityLimit::NONE, "it has not reported again");
}

/// The limit for a leader whose segment 4 has this length.
fn limit_for(bytes: u64, reports: [RoomReport; 2]) -> CapacityLimit {
    let followers = [node(2), node(3)];
    let mut capacities = PeerCapacities::default();
    for (follower, report) in followers.into_iter().zip(reports) {
        capacities.handle_report(follower, report);
    }
    capacities.limit(Announcement { segment: 4, bytes: Some(bytes) }, &followers, &followers.into())
}

/// A follower whose file of segment 4 has this length.
fn holding(allocated_bytes: Option<u64>) -> RoomReport {
    let room = Room { allocated_segment: 4, last_segment: 4, is_full: false };
    RoomReport { allocated_bytes, ..room.into() }
}

/// A follower that has failed to allocate segment 4.
fn offering(next_bytes_max: u64) -> RoomReport {
    RoomReport { allocated_bytes: Some(0), next_bytes_max, ..full(3) }
}

#[test]
fn a_file_of_another_length_does_not_count() {
    for (lengths, segment) in [
        ([Some(4), Some(4)], 3),
        ([Some(4), Some(16)], 3),
        ([Some(4), Some(8)], 4),
        // A peer without a limit reports no length.
        ([Some(4), None], 4),
    ] {
        let expected = CapacityLimit {
            allocated_segment: segment,
            last_segment: segment,
            ..CapacityLimit::NONE
        };
        assert_eq!(limit_for(8, lengths.map(holding)), expected, "{lengths:?}");
    }
}

#[test]
fn a_segment_is_shortened_to_what_a_quorum_can_hold() {
    let too_long = limit_for(8, [offering(2), offering(4)]);
    assert_eq!((too_long.next_bytes_max, too_long.full_nodes.len()), (4, 2));
    assert_eq!(limit_for(4, [offering(2), offering(4)]).full_nodes, [], "node 3 tries it");

    assert_eq!(limit_for(8, [offering(2), holding(Some(8))]).next_bytes_max, u64::MAX);
    assert_eq!(limit_for(8, [offering(2), full(3)]).next_bytes_max, 2);
    let lagging = RoomReport { next_bytes_max: 4, ..full(2) };
    assert_eq!(limit_for(8, [offering(2), lagging]).next_bytes_max, 2);
}
