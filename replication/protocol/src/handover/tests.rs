//! Tests of when a leader hands over, and to which replica.

use super::*;
use crate::common_tests::{
    LEADERS, end, new_leader_of, new_leader_of_three, node_id, promise, takes_all,
};
use crate::divergence::Summary;
use crate::message::Message;

/// Node 1 leads three nodes. All have every record below `lsn`.
fn leader_with_all(lsn: u64) -> Node {
    let mut node = new_leader_of_three();
    let end = LogPosition { segment: 1, offset: 4096, ..end(1, lsn) };
    let mine = Summary { promised: promise(1), end, ..Summary::empty(LEADERS) };
    node.handle_durable(end, &mine);
    for (peer, directory) in [(2, 12), (3, 13)] {
        let summary = Summary { promised: promise(1), ..Summary::empty(directory) };
        let hello = Message::Hello { summary, wants_summary: false };
        node.handle_message(1000, node_id(peer), hello, &mine);
        takes_all(&mut node, peer, end, &mine);
    }
    assert_eq!((node.durable.lsn, node.commit_lsn()), (Lsn::new(lsn), Lsn::new(lsn)));
    node
}

#[test]
fn a_full_leader_asks_a_complete_replica() {
    let mut node = leader_with_all(7);
    let mut handover = Handover::default();
    assert_eq!(handover.successor(2000, &node), None);
    handover.record_refusal(2000, &node);
    handover.record_refusal(2999, &node);
    assert_eq!(handover.successor(2999, &node), None, "the disk may have space soon");
    handover.record_refusal(3000, &node);
    assert_eq!(handover.successor(3000, &node), Some(node_id(2)));
    handover.record_refusal(5999, &node);
    assert_eq!(handover.successor(5999, &node), None, "it gets time to lead");
    assert_eq!(handover.successor(6000, &node), Some(node_id(3)), "node 2 does not lead");
    assert_eq!(
        handover.successor(5999 + REFUSAL_EXPIRY_MS, &node),
        None,
        "there were no refusals since"
    );
    // There is still space for small records.
    let more = LogPosition { segment: 1, offset: 4608, ..end(1, 8) };
    let mine = Summary { promised: promise(1), end: more, ..Summary::empty(LEADERS) };
    handover.record_refusal(9000, &node);
    node.handle_durable(more, &mine);
    assert_eq!(handover.successor(9000, &node), None);
    handover.record_refusal(9000, &node);
    handover.record_refusal(10_000, &node);
    assert_eq!(
        handover.successor(10_000, &node),
        None,
        "HANDOVER-1: no other replica has the last record"
    );
}

#[test]
fn a_full_leader_stays_if_no_quorum_has_capacity() {
    let node = leader_with_all(7);
    let mut handover = Handover { are_followers_full: true, ..Handover::default() };
    handover.record_refusal(2000, &node);
    handover.record_refusal(3000, &node);
    assert_eq!(handover.successor(3000, &node), None);
    handover.are_followers_full = false;
    assert_eq!(handover.successor(3000, &node), Some(node_id(2)));
}

/// HANDOVER-6.
#[test]
fn an_impaired_node_hands_over_and_declines() {
    let node = leader_with_all(7);
    let without_tables = Handover { lacks_tables: true, ..Handover::default() };
    let stalled = Handover { is_disk_stalled: true, ..Handover::default() };
    for mut handover in [without_tables, stalled] {
        assert!(!handover.accepts(2000));
        assert_eq!(handover.successor(2000, &node), Some(node_id(2)));
    }
}

#[test]
fn a_full_replica_declines() {
    let node = leader_with_all(7);
    let mut handover = Handover::default();
    assert!(handover.accepts(0));
    handover.record_refusal(500, &node);
    assert!(!handover.accepts(499 + DECLINES_MS));
    assert!(handover.accepts(500 + DECLINES_MS));
    handover.record_refusal(40_000, &node);
    handover.record_refusal(41_000, &node);
    assert!(handover.successor(42_000, &node).is_some());
    assert!(!handover.accepts(41_999 + DECLINES_MS), "the old leader declines at first");
}

#[test]
fn a_stopping_leader_waits_only_for_a_successor() {
    let mut node = leader_with_all(7);
    let mut handover = Handover::default();
    assert!(!handover.awaits_successor(2000, &node), "it does not stop");
    handover.prepare_stop(2000, 400, &node);
    assert!(!handover.accepts(u64::MAX - 1));
    assert_eq!(handover.successor(2000, &node), Some(node_id(2)));
    assert_eq!(handover.successor(2399, &node), None, "it gets time to lead");
    assert_eq!(handover.successor(2400, &node), Some(node_id(3)), "node 2 does not lead");
    assert!(handover.awaits_successor(1999 + STOP_REQUESTS * 400, &node));
    assert!(!handover.awaits_successor(2000 + STOP_REQUESTS * 400, &node));
    // Without this node, one other replica cannot commit anything.
    let mine = Summary { promised: promise(1), ..Summary::empty(LEADERS) };
    node.handle_disconnected(node_id(2), &mine);
    assert!(!handover.awaits_successor(2500, &node));
    let mut single = new_leader_of(&[(1, LEADERS)]);
    handover.prepare_stop(2000, 400, &single);
    assert!(!handover.awaits_successor(2000, &single));
    // A follower does not wait.
    single.stop_leading();
    handover.prepare_stop(2000, 400, &single);
    assert!(!handover.awaits_successor(2000, &single));
}

/// HANDOVER-7.
#[test]
fn a_stopping_leader_asks_the_preferred_replica_first() {
    let node = leader_with_all(7);
    let priorities = Priorities::from_iter([(node_id(2), 1), (node_id(3), 4)]);
    let mut handover = Handover { priorities, requests: 1, ..Handover::default() };
    handover.prepare_stop(2000, 400, &node);
    assert_eq!(handover.successor(2000, &node), Some(node_id(3)));
    assert_eq!(handover.successor(2400, &node), Some(node_id(2)), "node 3 does not lead");
}

/// Followers do not miss a leader whose disk hangs, but nothing is committed without that disk.
#[test]
fn a_stuck_disk_of_two_replicas_is_detected() {
    let mut node = new_leader_of(&[(1, LEADERS), (2, 12)]);
    let mine = Summary { promised: promise(1), ..Summary::empty(LEADERS) };
    let all = LogPosition { segment: 1, offset: 4096, ..end(1, 7) };
    let summary = Summary { promised: promise(1), ..Summary::empty(12) };
    node.handle_message(1000, node_id(2), Message::Hello { summary, wants_summary: false }, &mine);
    takes_all(&mut node, 2, all, &mine);
    assert_eq!((node.durable.lsn, node.commit_lsn()), (Lsn::FIRST, Lsn::NONE));
    let mut handover = Handover::default();
    let asked = (2000..9000).step_by(50).find(|at| handover.successor(*at, &node).is_some());
    assert_eq!(asked, Some(2000 + SLOW_DISK_MS_MAX));
    // With two replicas, a slow disk delays every commit, whichever node leads.
    let mut lag = DiskLag::default();
    for at in (2000..9000).step_by(50) {
        let since_ms = lag.measure_stuck_disk(at, Lsn::new(at / 1000), Lsn::new(99));
        assert!(since_ms.is_some_and(|since_ms| at < since_ms + 1000), "{at}");
    }
}

/// Measures from 1000 ms on, every 50 ms. The leader's disk is `late_ms` behind the others while
/// `is_late`. Returns when it counts as slow.
fn slow_after(late_ms: u64, is_late: impl Fn(u64) -> bool) -> Option<u64> {
    let mut lag = DiskLag::default();
    let mut durable_lsn = 0;
    (20..400).map(|look| look * 50).find(|now_ms| {
        // One record every 50 ms.
        let committed = now_ms / 50;
        let late = if is_late(*now_ms) { late_ms / 50 } else { 0 };
        durable_lsn = (committed - late).max(durable_lsn);
        let since_ms = lag.measure(*now_ms, Lsn::new(durable_lsn), Lsn::new(committed));
        since_ms.is_some_and(|since_ms| *now_ms >= since_ms + SLOW_DISK_MS_MAX)
    })
}

/// Fault D18.
#[test]
fn a_slow_disk_of_a_leader_is_detected() {
    assert_eq!(slow_after(0, |_| true), None);
    assert_eq!(slow_after(LAG_MS - 50, |_| true), None, "this lag is allowed");
    assert_eq!(slow_after(LAG_MS, |_| true), Some(1000 + SLOW_DISK_MS_MAX));
    assert_eq!(slow_after(900, |_| true), Some(1000 + SLOW_DISK_MS_MAX));
    // The disk is fast half of the time.
    assert_eq!(slow_after(900, |now_ms| now_ms % 4000 < 2000), None);
    // The disk is slow once, then there are no appends.
    let mut lag = DiskLag::default();
    assert_eq!(lag.measure(1000, Lsn::new(5), Lsn::new(6)), None);
    assert_eq!(lag.measure(1300, Lsn::new(6), Lsn::new(6)), Some(1000));
    assert!((1350..9000).step_by(50).all(|at| lag.measure(at, Lsn::new(6), Lsn::new(6)).is_none()));
    // It is slow once more, much later.
    assert_eq!(lag.measure(9000, Lsn::new(6), Lsn::new(7)), None);
    assert_eq!(lag.measure(9300, Lsn::new(7), Lsn::new(7)), Some(9000));
    // There was no measurement for a while.
    assert_eq!(lag.measure(9400, Lsn::new(7), Lsn::new(8)), None);
    assert_eq!(lag.measure(14_000, Lsn::new(8), Lsn::new(8)), None);
    // The disk hangs.
    let mut lag = DiskLag::default();
    let looks = (1000..).step_by(50).take(100);
    let since: Vec<Option<u64>> =
        looks.map(|now_ms| lag.measure(now_ms, Lsn::new(5), Lsn::new(6))).collect();
    assert_eq!((since[3], since[4], since[99]), (None, Some(1000), Some(1000)));
}

/// Fault D18: a slow disk takes seconds to create a segment, and no node commits anything
/// meanwhile.
#[test]
fn a_slow_disk_stays_slow_while_it_creates_a_segment() {
    let slow_until_1500 = || {
        let mut lag = DiskLag::default();
        assert_eq!(lag.measure(1000, Lsn::new(5), Lsn::new(6)), None);
        assert_eq!(lag.measure(1500, Lsn::new(6), Lsn::new(6)), Some(1000));
        lag
    };
    let looks = || (1550..9000).step_by(50);
    let durable = Lsn::new(6);
    let committed = Lsn::new(6);
    let mut lag = slow_until_1500();
    lag.are_appends_blocked = true;
    let slow = looks().filter(|at| lag.measure(*at, durable, committed) == Some(1000));
    assert_eq!(slow.count(), looks().count());
    // Appenders also wait when all disks are busy, even if each needs 300 ms.
    for step_ms in [50, 300] {
        let mut lag = slow_until_1500();
        lag.are_appends_blocked = true;
        let durable = |at: u64| Lsn::new(at / step_ms * step_ms);
        assert!(looks().all(|at| lag.measure(at, durable(at), durable(at)).is_none()), "{step_ms}");
    }
    // All disks may be equally slow.
    let mut lag = DiskLag { are_appends_blocked: true, ..DiskLag::default() };
    assert!(looks().all(|at| lag.measure(at, durable, committed).is_none()));
}
