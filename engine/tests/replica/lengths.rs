//! A leader and its followers agree on the length of the next segment.

use cairnlog_engine::replica::LeaderPlan;
use cairnlog_engine::sim::SimDisk;

use crate::common::replicas::{LOG, Node};
use crate::common::{Random, config_of};

const KIB: u64 = 1 << 10;
const RESERVE_BYTES: u64 = 256 * KIB;

/// A replica whose segments double from 64 KiB to 1 MiB.
fn node(number: u64) -> Node {
    let mut config = config_of(1024 * KIB);
    config.starts_small = Some(true);
    config.record_bytes_max = 400 << 10;
    config.inflight_bytes_max = 1 << 20;
    config.fork_reserve_bytes = RESERVE_BYTES;
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    let disk = SimDisk::new(number);
    disk.report_space();
    Node::open_with(number, disk, config)
}

/// A leader and a follower in this segment, with files of the planned length for the next one.
fn pair_in_segment(number: u64) -> [Node; 2] {
    let [leader, follower] = [1, 2].map(node);
    leader.lead(1);
    follower.promise_to(&leader);
    begin_segment(&leader, number);
    follower.catch_up(&leader, &mut Random(1));
    assert!(leader.replica.has_room() && follower.replica.has_room());
    [leader, follower]
}

fn begin_segment(leader: &Node, number: u64) {
    while leader.place().segment < number {
        leader.append(10_000);
    }
}

/// Whether the leader admits a record as a server does, which never blocks.
fn admits(leader: &Node, bytes: usize) -> bool {
    let ticket = leader.log().in_order().try_submit_batch(&[vec![7; bytes]]).expect("it leads");
    leader.log().sync().expect("nothing fails");
    ticket.is_some()
}

fn announce(follower: &Node, segment: u64, bytes: u64) {
    let plan = LeaderPlan { segment, bytes: Some(bytes), needs_this_replica: false };
    follower.replica.follow_next_segment(plan);
}

fn file_kib(node: &Node) -> Option<u64> {
    node.replica.next_segment().file_bytes.map(|bytes| bytes / KIB)
}

/// Whether the follower stores the rest of the leader's log.
fn stores_the_rest(follower: &Node, leader: &Node) -> bool {
    let reader = leader.replica.read_raw(follower.replica.end_place()).expect("readable");
    let mut reader = reader.expect("the logs agree");
    while let Some(raw) = reader.next(1).expect("readable") {
        if follower.replica.append_raw(&raw.bytes).is_err() {
            return false;
        }
    }
    true
}

#[test]
fn a_file_of_another_length_makes_space_for_that_of_the_leader() {
    let [leader, follower] = pair_in_segment(3);
    announce(&follower, 4, 256 * KIB);
    assert_eq!(file_kib(&follower), Some(256));
    follower.disk.set_free_bytes(Some(330 * KIB));
    begin_segment(&leader, 4);
    assert!(stores_the_rest(&follower, &leader));
}

#[test]
fn a_follower_that_the_leader_needs_uses_half_of_its_reserve() {
    for (free_kib, fits) in [(100, false), (200, true)] {
        let [leader, follower] = pair_in_segment(3);
        announce(&follower, 4, 256 * KIB);
        follower.disk.set_free_bytes(Some(free_kib * KIB));
        begin_segment(&leader, 4);
        assert!(!stores_the_rest(&follower, &leader), "the other followers may be a quorum");

        let plan = LeaderPlan { segment: 5, bytes: None, needs_this_replica: true };
        follower.replica.follow_next_segment(plan);
        assert_eq!(stores_the_rest(&follower, &leader), fits, "{free_kib} KiB");
        let reserve_bytes = follower.disk.read_file("fork.reserve").len() as u64;
        assert!(reserve_bytes >= RESERVE_BYTES / 2, "{reserve_bytes}");
    }
}

#[test]
fn a_follower_offers_a_shorter_file_and_waits_for_the_announcement() {
    let [_, follower] = pair_in_segment(3);
    follower.replica.set_commit_lsn(follower.log().durable_lsn());
    follower.log().trim(follower.log().durable_lsn()).expect("nothing fails");
    announce(&follower, 4, 64 * KIB);
    follower.disk.set_free_bytes(Some(100 * KIB));

    announce(&follower, 4, 512 * KIB);
    assert!(follower.replica.is_in_last_segment());
    assert_eq!(follower.replica.next_segment().offered_bytes, 128 * KIB);
    announce(&follower, 4, 128 * KIB);
    assert_eq!(file_kib(&follower), Some(128));
}

/// QUORUM-CAPACITY-3.
#[test]
fn a_segment_begins_with_the_length_of_the_quorum() {
    let [leader, _] = pair_in_segment(3);
    leader.replica.set_quorum_room(4, 4, 128 * KIB);
    while admits(&leader, 10_000) {}
    assert!(leader.replica.is_quorum_room_used_up());
    assert_eq!(leader.place().segment, 3);

    leader.disk.set_free_bytes(Some(0));
    leader.replica.shorten_next_segment(4, 200 * KIB);
    assert_eq!(file_kib(&leader), Some(128));
    while leader.place().segment < 4 {
        assert!(admits(&leader, 10_000));
    }
}

/// QUORUM-CAPACITY-3.
#[test]
fn a_large_batch_waits_for_a_longer_segment_of_the_quorum() {
    // The first one would fit into the planned segment, but not leave its reserved end free.
    for (bytes, needed_kib) in [(120_000, 256), (300_000, 512)] {
        let [leader, _] = pair_in_segment(1);
        leader.replica.set_quorum_room(2, 2, 128 * KIB);
        assert!(!admits(&leader, bytes));
        leader.log().wait_for_room().expect("the disk has space");
        assert_eq!(leader.replica.next_segment().chosen_bytes, Some(needed_kib * KIB));
        assert!(!admits(&leader, bytes), "the quorum has the short file");

        leader.replica.set_quorum_room(2, 2, needed_kib * KIB);
        assert!(admits(&leader, bytes));
        assert_eq!(leader.place().segment, 2);
    }
}

#[test]
fn a_large_batch_that_no_quorum_can_hold_leaves_capacity_for_small_ones() {
    let [leader, _] = pair_in_segment(1);
    leader.replica.set_quorum_room(2, 2, 128 * KIB);
    assert!(!admits(&leader, 300_000));
    leader.log().wait_for_room().expect("the disk has space");
    for kib in [512, 128] {
        leader.replica.shorten_next_segment(2, 128 * KIB);
        assert_eq!(file_kib(&leader), Some(kib), "the refusal comes first");
    }
    while leader.place().segment < 2 {
        assert!(admits(&leader, 10_000));
    }
}

#[test]
fn a_batch_of_many_records_leaves_the_end_of_the_last_segment_free() {
    let mut config = config_of(1024 * KIB);
    config.batch_bytes_max = 990 << 10;
    config.inflight_bytes_max = 4 << 20;
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    let leader = Node::open_with(1, SimDisk::new(1), config);
    leader.lead(1);
    for _ in 0..20 {
        leader.append(10_000);
    }
    assert!(leader.replica.has_room());
    leader.replica.set_quorum_room(2, 2, 1024 * KIB);

    let appender = leader.log().in_order();
    let submit = || appender.try_submit_batch(&[[7; 10_000]]).expect("it leads");
    let tickets: Vec<_> = std::iter::from_fn(submit).take(200).collect();
    assert!((85..=91).contains(&tickets.len()), "{}", tickets.len());
}
