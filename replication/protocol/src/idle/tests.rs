//! Pauses of the heartbeats. Node 1 leads an epoch that began at 1000 ms.

use cairnlog_engine::Lsn;

use super::*;
use crate::common_tests::{
    LEADERS, SET, actions, end, new_leader_of_three, new_node, node_id, promise, sent, takes_all,
};
use crate::divergence::Summary;
use crate::failover::Failover;

const HEARTBEAT_MS: u64 = 50;
const IDLE_HEARTBEAT_MS: u64 = 450;
/// The first heartbeat after which the leader offers a pause. It begins an idle interval.
const IDLE_MS: u64 = 1000 + IDLE_AFTER_HEARTBEATS * HEARTBEAT_MS;
const EPOCH: Epoch = Epoch::new(1);

fn summary() -> Summary {
    Summary { promised: promise(1), end: end(1, 1), ..Summary::empty(LEADERS) }
}

/// A leader of three whose records are committed.
fn new_leader() -> Node {
    let mut node = new_leader_of_three();
    node.settings.idle_heartbeat_interval_ms = IDLE_HEARTBEAT_MS;
    let hello = Summary { promised: promise(1), ..Summary::empty(12) };
    let hello = Message::Hello { summary: hello, wants_summary: false };
    node.handle_message(1000, node_id(2), hello, &summary());
    node.handle_durable(end(1, 1), &summary());
    takes_all(&mut node, 2, end(1, 1), &summary());
    assert!(node.has_committed());
    node
}

/// Lets the leader send a heartbeat. Returns its number if the leader also offers a pause.
fn beat(node: &mut Node, now_ms: u64) -> Option<u64> {
    node.handle_timeout(now_ms);
    let messages = sent(&actions(node));
    assert!(messages.iter().any(|message| matches!(message, Message::Heartbeat { .. })));
    messages.into_iter().find_map(|message| match message {
        Message::Pause { sequence, .. } => Some(sequence),
        _ => None,
    })
}

fn acknowledge(node: &mut Node, peer: u64, sequence: u64) {
    node.handle_heard(node_id(peer), EPOCH, sequence);
}

fn accept(node: &mut Node, peer: u64, sequence: u64) {
    node.handle_paused(node_id(peer), EPOCH, sequence);
}

fn next_heartbeat_ms(node: &Node) -> u64 {
    let Role::Leader(leader) = &node.role else { panic!("the node leads") };
    leader.due_ms()
}

fn new_paused_leader() -> Node {
    let mut node = new_leader();
    let sequence = beat(&mut node, IDLE_MS).expect("the log is idle");
    for peer in [2, 3] {
        acknowledge(&mut node, peer, sequence);
        accept(&mut node, peer, sequence);
    }
    node
}

#[test]
fn only_an_idle_log_offers_a_pause() {
    let mut node = new_leader();
    assert_eq!(beat(&mut node, IDLE_MS - HEARTBEAT_MS), None);
    assert!(beat(&mut node, IDLE_MS).is_some());

    node.handle_activity(IDLE_MS + 1);
    assert_eq!(beat(&mut node, IDLE_MS + HEARTBEAT_MS), None);

    node.handle_durable(end(1, 2), &summary());
    assert_eq!(beat(&mut node, 3 * IDLE_MS), None, "a record waits for its commit");
}

/// IDLE-1.
#[test]
fn a_pause_needs_every_connected_peer() {
    let mut node = new_leader();
    let sequence = beat(&mut node, IDLE_MS).unwrap();
    acknowledge(&mut node, 2, sequence);
    accept(&mut node, 2, sequence);
    accept(&mut node, 3, sequence - 1);
    assert_eq!(next_heartbeat_ms(&node), IDLE_MS + HEARTBEAT_MS, "node 3 would time out");
    accept(&mut node, 3, sequence);
    assert_eq!(next_heartbeat_ms(&node), IDLE_MS + IDLE_HEARTBEAT_MS);

    let resumed_ms = IDLE_MS + IDLE_HEARTBEAT_MS;
    let sequence = beat(&mut node, resumed_ms).unwrap();
    accept(&mut node, 2, sequence);
    accept(&mut node, 3, sequence);
    assert_eq!(next_heartbeat_ms(&node), resumed_ms + HEARTBEAT_MS, "no quorum has confirmed it");
}

#[test]
fn activity_ends_a_pause_and_an_offer() {
    let mut node = new_paused_leader();
    node.handle_activity(IDLE_MS + 200);
    assert!(next_heartbeat_ms(&node) <= IDLE_MS + 200);

    let mut node = new_leader();
    let sequence = beat(&mut node, IDLE_MS).unwrap();
    node.handle_activity(IDLE_MS + 1);
    for peer in [2, 3] {
        acknowledge(&mut node, peer, sequence);
        accept(&mut node, peer, sequence);
    }
    assert_eq!(next_heartbeat_ms(&node), IDLE_MS + HEARTBEAT_MS);
}

#[test]
fn a_pause_delays_the_step_down_but_extends_no_lease() {
    let mut node = new_paused_leader();
    let patience_ms = 4 * node.settings.lease_ms;
    assert_eq!(node.step_down_at_ms(), IDLE_MS + IDLE_HEARTBEAT_MS + patience_ms);
    assert_eq!(node.confirmed_ms(IDLE_MS + 400), Some(IDLE_MS));

    node.handle_activity(IDLE_MS + 200);
    assert_eq!(node.step_down_at_ms(), IDLE_MS + 200 + patience_ms);
    node.handle_activity(IDLE_MS + 300);
    assert_eq!(node.step_down_at_ms(), IDLE_MS + 200 + patience_ms, "only a pause delays it");
}

fn follower_summary() -> Summary {
    Summary { promised: promise(1), ..Summary::empty(12) }
}

/// Node 2, which is connected to both other nodes.
fn new_follower() -> Node {
    let own = follower_summary();
    let mut node = new_node(2, &own, &SET);
    node.settings.idle_heartbeat_interval_ms = IDLE_HEARTBEAT_MS;
    for peer in [1, 3] {
        node.handle_connected(node_id(peer), &own);
    }
    let hello = Message::Hello { summary: summary(), wants_summary: false };
    node.handle_message(0, node_id(1), hello, &own);
    node
}

fn heartbeat(sequence: u64) -> Message {
    Message::Heartbeat { promised: promise(1), commit_lsn: Lsn::NONE, sequence, acked: Vec::new() }
}

fn pause(sequence: u64) -> Message {
    Message::Pause { epoch: EPOCH, sequence }
}

/// IDLE-2.
#[test]
fn the_next_heartbeat_ends_the_pause_of_a_follower() {
    let mut node = new_follower();
    let failover = Failover::new(HEARTBEAT_MS, node.settings.lease_ms, 0);
    let mut timeout_after = |from: u64, message: Message| {
        node.handle_message(1000, node_id(from), message, &follower_summary());
        failover.poll_timeout(&node)
    };

    let usual_ms = timeout_after(1, heartbeat(5));
    let paused_ms = usual_ms + IDLE_HEARTBEAT_MS - HEARTBEAT_MS;
    assert_eq!(timeout_after(3, pause(5)), usual_ms, "node 3 does not lead");
    assert_eq!(timeout_after(1, pause(6)), usual_ms, "its heartbeat has not arrived");
    assert_eq!(timeout_after(1, pause(5)), paused_ms);
    assert_eq!(timeout_after(1, pause(4)), paused_ms);
    assert_eq!(timeout_after(1, heartbeat(5)), paused_ms, "the heartbeat is repeated");
    assert_eq!(timeout_after(1, heartbeat(6)), usual_ms);
}

/// TIMEOUTS-1.
#[test]
fn only_the_time_beyond_a_pause_counts_as_a_stall() {
    let backoff_after_gaps_of = |gap_ms: u64| {
        let mut node = new_follower();
        let mut failover = Failover::new(HEARTBEAT_MS, node.settings.lease_ms, 0);
        for sequence in 1..=4 {
            let now_ms = sequence * gap_ms;
            for message in [heartbeat(sequence), pause(sequence)] {
                failover.measure_lateness(now_ms, &message);
                node.handle_message(now_ms, node_id(1), message, &follower_summary());
                failover.check_node(now_ms, || 0, &node);
            }
        }
        failover.backoff_ms()
    };
    assert_eq!(backoff_after_gaps_of(IDLE_HEARTBEAT_MS), 0);
    assert!(backoff_after_gaps_of(IDLE_HEARTBEAT_MS + 400) > 0);
}

#[test]
fn a_failed_offer_is_not_repeated_at_once() {
    let mut node = new_leader();
    assert!(beat(&mut node, IDLE_MS).is_some());
    let failed_ms = IDLE_MS + HEARTBEAT_MS;
    assert_eq!(beat(&mut node, failed_ms), None);
    assert!(beat(&mut node, failed_ms + IDLE_AFTER_HEARTBEATS * HEARTBEAT_MS).is_some());
}
