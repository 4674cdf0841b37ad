//! Tests of planned changes of leader: the leader's drain, and the promotion of a follower.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;

use super::*;
use crate::action::SentPiece;
use crate::common_tests::{
    LEADERS, SET, actions, end, new_leader_of_three, new_node, node_id, promise, takes_all,
};
use crate::divergence::Summary;
use crate::manual_election::ManualElection;

/// With a heartbeat each 50 ms and a lease of 250 ms.
const HANDOVER_MS: u64 = 550;
const REGISTER_MS: u64 = 2000;

fn position(lsn: u64) -> LogPosition {
    LogPosition { segment: 1, offset: 512 * lsn, ..end(1, lsn) }
}

fn summary(lsn: u64) -> Summary {
    Summary { promised: promise(1), end: position(lsn), ..Summary::empty(LEADERS) }
}

/// Node 1 leads three nodes, with manual coordination, so that only the drain has timers.
struct Leading {
    node: Node,
    failover: Failover,
    log: LogEnd,
}

impl Leading {
    /// The followers have the records before LSN 7. The leader has acknowledged those before
    /// `weak_lsn` at `buffered`, and has written those before `durable_lsn`.
    fn new(durable_lsn: u64, weak_lsn: u64) -> Leading {
        let mut node = new_leader_of_three();
        let own = summary(durable_lsn);
        node.handle_durable(own.end, &own);
        for (peer, directory) in [(2, 12), (3, 13)] {
            let summary = Summary { promised: promise(1), ..Summary::empty(directory) };
            let hello = Message::Hello { summary, wants_summary: false };
            node.handle_message(1000, node_id(peer), hello, &own);
            takes_all(&mut node, peer, position(7), &own);
        }
        let mut failover = Failover::new(50, 250, 0);
        failover.manual = Some(ManualElection::default());
        let end_lsn = Lsn::new(weak_lsn);
        Leading { node, failover, log: LogEnd { end_lsn, weak_ack_end_lsn: Some(end_lsn) } }
    }

    fn receive_request(&mut self, now_ms: u64, from: u64) {
        self.failover.handle_message(now_ms, node_id(from), &Message::HandOver, &self.node);
    }

    fn receive_ack(&mut self, from: u64, lsn: u64) {
        let peer = node_id(from);
        let flow = self.node.peers[&peer].outbound.as_ref().unwrap().flow();
        let durable = position(lsn);
        self.node.handle_sent(peer, flow, Some(SentPiece { end: durable, bytes: 512 }));
        self.node.handle_message(2000, peer, Message::Ack { flow, durable }, &summary(lsn));
    }

    /// Does what the driver does, and returns the tasks.
    fn run(&mut self, now_ms: u64) -> Vec<ElectionTask> {
        self.failover.check_node(now_ms, || 0, &self.node);
        if self.intake(now_ms) != Intake::Open {
            self.failover.handle_log_end(now_ms, self.log, &self.node);
        }
        tasks(&mut self.failover)
    }

    fn intake(&self, now_ms: u64) -> Intake {
        self.failover.intake(now_ms, &self.node)
    }
}

fn tasks(failover: &mut Failover) -> Vec<ElectionTask> {
    std::iter::from_fn(|| failover.poll_task()).collect()
}

fn handover_to(number: u64) -> [ElectionTask; 1] {
    [ElectionTask::Send(node_id(number), Message::HandOver)]
}

#[test]
fn a_successor_is_asked_when_it_has_the_whole_log() {
    let mut leading = Leading::new(9, 10);
    assert_eq!(leading.intake(2000), Intake::Open);
    leading.receive_request(2000, 2);
    assert_eq!((leading.run(2000), leading.intake(2000)), (vec![], Intake::Paused));

    leading.receive_request(2010, 3);
    leading.receive_ack(3, 10);
    leading.receive_ack(2, 9);
    assert_eq!(leading.run(2010), [], "node 2 lacks a buffered record");
    // An operation of the node itself, such as an expiry, does not prolong the drain.
    leading.log.end_lsn = Lsn::new(11);
    leading.receive_ack(2, 10);
    assert_eq!(leading.run(2020), handover_to(2));
    assert_eq!((leading.run(2030), leading.intake(2030)), (vec![], Intake::Paused));

    leading.node.stop_leading();
    leading.run(2040);
    assert_eq!(leading.intake(2040), Intake::Open);
}

#[test]
fn a_declined_request_ends_the_pause() {
    let mut leading = Leading::new(7, 7);
    leading.receive_request(2000, 2);
    assert_eq!(leading.run(2000), handover_to(2));
    for (after_ms, intake) in [
        (HANDOVER_MS - 1, Intake::Paused),
        (HANDOVER_MS, Intake::QuorumOnly),
        (HANDOVER_MS + REGISTER_MS - 1, Intake::QuorumOnly),
        (HANDOVER_MS + REGISTER_MS, Intake::Open),
    ] {
        let now_ms = 2000 + after_ms;
        assert_eq!((leading.run(now_ms), leading.intake(now_ms)), (vec![], intake), "{after_ms}");
    }
}

#[test]
fn a_leader_continues_if_its_successor_does_not_catch_up() {
    let mut leading = Leading::new(9, 9);
    leading.receive_request(2000, 2);
    assert_eq!(leading.run(1999 + DRAIN_MS_MAX), []);
    assert_eq!(leading.intake(1999 + DRAIN_MS_MAX), Intake::Paused);
    assert_eq!(leading.run(2000 + DRAIN_MS_MAX), []);
    assert_eq!(leading.intake(2000 + DRAIN_MS_MAX), Intake::Open);
    leading.receive_ack(2, 9);
    assert_eq!(leading.run(2100 + DRAIN_MS_MAX), [], "appends have continued");
    assert!(leading.node.leads());
}

#[test]
fn only_a_disk_that_writes_nothing_is_left_with_buffered_records() {
    let mut hanging = Leading::new(7, 10);
    hanging.receive_request(2000, 2);
    assert_eq!(hanging.run(2000), []);
    assert_eq!(hanging.run(2000 + DRAIN_MS_MAX), handover_to(2));

    let mut writing = Leading::new(7, 10);
    writing.receive_request(2000, 2);
    writing.node.handle_durable(position(8), &summary(8));
    writing.receive_ack(2, 8);
    assert_eq!(writing.run(2000 + DRAIN_MS_MAX), []);
}

#[test]
fn a_fault_pauses_only_the_appends_below_quorum() {
    let mut leading = Leading::new(7, 9);
    leading.log.end_lsn = Lsn::new(20);
    leading.failover.handover.lacks_tables = true;
    leading.failover.check_handover(2000, &leading.node);
    assert_eq!((leading.run(2000), leading.intake(2000)), (vec![], Intake::QuorumOnly));
    leading.receive_ack(2, 9);
    assert_eq!(leading.run(2010), handover_to(2));
}

#[test]
fn a_stopping_leader_waits_while_its_followers_make_progress() {
    let stopping = || {
        let mut leading = Leading::new(99, 99);
        leading.failover.prepare_stop(2000, &leading.node);
        leading.run(2000);
        leading
    };
    let stalled = stopping();
    assert_eq!(stalled.intake(1999 + DRAIN_MS_MAX), Intake::Paused);
    assert_eq!(stalled.intake(2000 + DRAIN_MS_MAX), Intake::Closed);

    let mut slow = stopping();
    for second in 1..20 {
        slow.receive_ack(2, 7 + second);
        slow.run(2000 + 1000 * second);
        assert!(slow.failover.delays_stop(2000 + 1000 * second, &slow.node), "{second}");
    }
    assert!(!slow.failover.delays_stop(22_000, &slow.node));

    let mut halved = stopping();
    halved.node.handle_disconnected(node_id(3), &summary(99));
    halved.run(2500);
    halved.receive_ack(2, 8);
    halved.run(4000);
    assert!(halved.failover.delays_stop(6000, &halved.node));

    let mut quick = stopping();
    quick.receive_ack(3, 99);
    assert_eq!((quick.run(2010), quick.intake(2010)), (vec![], Intake::Closed));
}

#[test]
fn attempts_leave_time_for_appends() {
    let mut leading = Leading::new(7, 7);
    leading.failover.drain.start(2000, node_id(2), Cause::Fault, &leading.node);
    let end_ms = 2000 + HANDOVER_MS + REGISTER_MS;
    for now_ms in [2000, end_ms - 1, end_ms] {
        leading.run(now_ms);
        assert!(!leading.failover.drain.has_rested(now_ms), "{now_ms}");
    }
    assert_eq!(leading.intake(end_ms), Intake::Open);
    assert!(leading.failover.drain.has_rested(end_ms + 400));
}

/// Node 2 has received a heartbeat of node 1 at this time.
fn follower(heard_ms: u64) -> Node {
    let own = Summary { promised: promise(1), ..Summary::empty(12) };
    let mut node = new_node(2, &own, &SET);
    node.handle_connected(node_id(1), &own);
    let hello = Message::Hello { summary: summary(7), wants_summary: false };
    node.handle_message(0, node_id(1), hello, &own);
    let heartbeat = Message::Heartbeat {
        promised: promise(1),
        commit_lsn: Lsn::NONE,
        sequence: 1,
        acked: Vec::new(),
    };
    node.handle_message(heard_ms, node_id(1), heartbeat, &own);
    actions(&mut node);
    assert_eq!(node.leader(), Some(node_id(1)));
    node
}

fn promoted(older_nodes: &[NodeId]) -> Failover {
    let mut failover = Failover::new(50, 250, 0);
    failover.promote(2000, older_nodes, &follower(2000));
    failover
}

fn campaigns(failover: &mut Failover) -> bool {
    matches!(tasks(failover)[..], [ElectionTask::AcquireEpoch { .. }])
}

#[test]
fn a_promoted_follower_waits_for_its_leader() {
    let mut failover = promoted(&[]);
    assert_eq!(tasks(&mut failover), handover_to(1));
    failover.handle_message(2050, node_id(3), &Message::HandOver, &follower(2050));
    assert_eq!(tasks(&mut failover), [], "node 3 is not the leader");
    failover.handle_message(2050, node_id(1), &Message::HandOver, &follower(2050));
    assert!(campaigns(&mut failover));

    assert!(campaigns(&mut promoted(&[node_id(1)])), "an older leader would ignore the request");

    let mut failover = promoted(&[]);
    tasks(&mut failover);
    failover.advance_promotion(2300, &follower(2000));
    assert!(campaigns(&mut failover), "the leader is lost");
}

#[test]
fn a_promotion_fails_if_the_leader_continues() {
    let mut failover = promoted(&[]);
    failover.manual = Some(ManualElection::default());
    tasks(&mut failover);
    let mut run = |now_ms| {
        failover.check_node(now_ms, || 0, &follower(now_ms));
        tasks(&mut failover)
    };
    assert_eq!(run(2000 + REQUEST_INTERVAL_MS), handover_to(1));
    assert_eq!(run(2000 + REQUESTS_MS), []);
    assert_eq!(run(2000 + PROMOTION_MS_MAX), [ElectionTask::AbandonPromotion]);
    failover.handle_message(9000, node_id(1), &Message::HandOver, &follower(9000));
    assert_eq!(tasks(&mut failover), [], "MANUAL-2");
}
