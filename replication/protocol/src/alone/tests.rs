//! Tests of two replicas.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;

use super::{OtherReplica, STALL_FACTOR};
use crate::common_tests::{LEADERS, actions, new_node, node_id, promise, takes_all};
use crate::divergence::Summary;
use crate::failover::{ElectionTask, Failover};
use crate::members::{Members, Sets};
use crate::message::Message;
use crate::node::Node;

const AFTER_MS: u64 = 600;
const BEGAN_MS: u64 = 1000;

/// Node 1 leads two replicas, or alone, in an epoch with one batch.
fn leader_of(members: &[(u64, u128)], partner: Option<u64>) -> (Node, Summary) {
    let before = Summary::empty(LEADERS);
    let mut node = new_node(1, &before, members);
    node.settings.partner =
        partner.map(|other| OtherReplica { node: node_id(other), alone_after_ms: AFTER_MS });
    node.handle_connected(node_id(2), &before);
    let members: Members = members.iter().map(|(node, of)| (node_id(*node), *of)).collect();
    node.campaign_for(0, Epoch::new(1), Sets::of(members));
    let end =
        LogPosition { segment: 1, offset: 1024, epoch: Epoch::new(1), lsn: Lsn::new(1), link: 0 };
    node.handle_promised(promise(1), &Summary { promised: promise(1), ..before.clone() });
    let mine = Summary { promised: promise(1), end, ..before };
    node.handle_began(BEGAN_MS, promise(1), &mine);
    node.handle_durable(end, &mine);
    assert!(node.leads());
    (node, mine)
}

fn hello(directory: u128) -> Message {
    let summary = Summary { promised: promise(1), ..Summary::empty(directory) };
    Message::Hello { summary, wants_summary: false }
}

fn next(failover: &mut Failover, now_ms: u64, node: &Node) -> Option<ElectionTask> {
    failover.check_node(now_ms, || 0, node);
    failover.poll_task()
}

#[test]
fn one_of_two_continues_alone() {
    let both = [(1, LEADERS), (2, 12)];
    let (mut node, mine) = leader_of(&both, Some(2));
    assert_eq!((node.continue_alone_at_ms(), node.is_alone()), (BEGAN_MS + AFTER_MS, false));
    node.handle_message(BEGAN_MS, node_id(2), hello(12), &mine);
    node.handle_timeout(1200);
    let response = Message::Heard { epoch: Epoch::new(1), sequence: 1 };
    node.handle_message(1210, node_id(2), response, &mine);
    let alone_ms = 1200 + AFTER_MS;
    let mut failover = Failover::new(50, 250, 0);
    assert_eq!(next(&mut failover, 1210, &node), None);
    assert_eq!(failover.poll_timeout(&node), alone_ms);
    assert_eq!(next(&mut failover, alone_ms - 1, &node), None);
    let task = next(&mut failover, alone_ms, &node);
    let Some(ElectionTask::AcquireEpoch { request: claim, .. }) = task else { panic!("{task:?}") };
    assert_eq!((claim.insists, claim.wanted), (true, Some([(node_id(1), LEADERS)].into())));
    assert!(node.step_down_at_ms() > alone_ms + AFTER_MS, "there is time for a slow register");
    // Without a register, or with another configured partner, the leader does not continue alone:
    // the missing replica would not return automatically.
    for partner in [None, Some(3)] {
        assert_eq!(leader_of(&both, partner).0.continue_alone_at_ms(), u64::MAX);
    }
}

/// Its disk is full or hangs, but it responds to heartbeats.
#[test]
fn a_replica_that_stores_nothing_is_left_out() {
    let (mut node, mine) = leader_of(&[(1, LEADERS), (2, 12)], Some(2));
    node.handle_message(BEGAN_MS, node_id(2), hello(12), &mine);
    let mut continue_alone_at_ms = Vec::new();
    for (sequence, now_ms) in (1..).zip((BEGAN_MS..BEGAN_MS + 3000).step_by(50)) {
        node.handle_timeout(now_ms);
        let response = Message::Heard { epoch: Epoch::new(1), sequence };
        node.handle_message(now_ms, node_id(2), response, &mine);
        continue_alone_at_ms.push(node.continue_alone_at_ms());
    }
    assert_eq!(continue_alone_at_ms.first(), Some(&(BEGAN_MS + AFTER_MS)));
    assert_eq!(continue_alone_at_ms.last(), Some(&(BEGAN_MS + STALL_FACTOR * AFTER_MS)));
}

/// A leader that is alone commits faster than the other replica can acknowledge.
#[test]
fn rejoining_does_not_need_the_newest_commits() {
    let (mut node, mine) = leader_of(&[(1, LEADERS)], Some(2));
    node.handle_message(BEGAN_MS, node_id(2), hello(12), &mine);
    takes_all(&mut node, 2, mine.end, &mine);
    let mut end = mine.end;
    let both = [(node_id(1), LEADERS), (node_id(2), 12)].into();
    let mut goes_on = |node: &mut Node, now_ms| {
        end.lsn = end.lsn.next();
        end.offset += 512;
        node.handle_durable(end, &mine);
        node.handle_timeout(now_ms);
        actions(node);
    };
    goes_on(&mut node, BEGAN_MS + 50);
    assert_eq!(node.wanted_directories(), Some(both), "it had all records a moment ago");
    goes_on(&mut node, BEGAN_MS + 100);
    goes_on(&mut node, BEGAN_MS + 150);
    assert_eq!(node.wanted_directories(), None, "it is too far behind");
}

#[test]
fn both_replicas_count_again() {
    // A third replica, started as a learner, does not replace the missing one.
    for (partner, is_alone, counts) in
        [(Some(2), true, true), (Some(3), true, false), (None, false, false)]
    {
        let (mut node, mine) = leader_of(&[(1, LEADERS)], partner);
        assert_eq!((node.is_alone(), node.commit_lsn()), (is_alone, Lsn::new(1)));
        node.handle_message(BEGAN_MS, node_id(2), hello(12), &mine);
        assert_eq!(node.wanted_directories(), None, "it has no records yet");
        takes_all(&mut node, 2, mine.end, &mine);
        let both = [(node_id(1), LEADERS), (node_id(2), 12)].into();
        assert_eq!(node.wanted_directories(), counts.then_some(both));
        actions(&mut node);
    }
}

#[test]
fn a_leader_with_extended_timeouts_continues_alone_before_it_steps_down() {
    // The previous leader has stalled twice, and then died.
    let mut failover = Failover::new(50, 250, 0);
    for (sequence, now_ms) in [(1, 0), (2, 900), (3, 1800)] {
        let heartbeat = Message::Heartbeat {
            promised: promise(1),
            commit_lsn: Lsn::NONE,
            sequence,
            acked: Vec::new(),
        };
        failover.measure_lateness(now_ms, &heartbeat);
    }
    let (node, _) = leader_of(&[(1, LEADERS), (2, 12)], Some(2));
    assert_eq!(next(&mut failover, 1800, &node), None);
    assert!(failover.backoff_ms() > 1000);

    let due_ms = failover.poll_timeout(&node);
    let task = next(&mut failover, due_ms, &node);
    assert!(matches!(task, Some(ElectionTask::AcquireEpoch { .. })), "{task:?}");
}
