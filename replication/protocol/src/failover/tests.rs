//! Tests of when a replica campaigns.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LogPosition, Missing, Promise};

use super::*;
use crate::common_tests::{
    LEADERS, SET, actions, end, new_leader_of_three, new_node, node_id, promise, takes_all,
};
use crate::divergence::Summary;
use crate::grant::ActivationResult;
use crate::members::Members;
use crate::priorities::Priorities;

const INTERVAL_MS: u64 = 50;
const LEASE_MS: u64 = 250;
const PATIENCE_MS: u64 = 2 * LEASE_MS + INTERVAL_MS;

/// Node 2 of three, connected to nodes 1 and 3.
fn second(promised: Promise) -> (Node, Failover, Summary) {
    let mine = Summary { promised, ..Summary::empty(12) };
    let mut node = new_node(2, &mine, &SET);
    for (peer, directory) in [(1, LEADERS), (3, 13)] {
        node.handle_connected(node_id(peer), &mine);
        let summary = Summary { promised, ..Summary::empty(directory) };
        let hello = Message::Hello { summary, wants_summary: false };
        node.handle_message(0, node_id(peer), hello, &mine);
    }
    actions(&mut node);
    (node, Failover::new(INTERVAL_MS, LEASE_MS, 0), mine)
}

fn members() -> Members {
    SET.into_iter().map(|(number, directory)| (node_id(number), directory)).collect()
}

fn yours(epoch: u64) -> EpochGrant {
    EpochGrant::Granted(Epoch::new(epoch), Sets::of(members()))
}

fn tasks(failover: &mut Failover) -> Vec<ElectionTask> {
    std::iter::from_fn(|| failover.poll_task()).collect()
}

/// The number of the PreVote request.
fn prevote_number(tasks: &[ElectionTask]) -> u64 {
    let [
        ElectionTask::Send(first, Message::PreVote { number }),
        ElectionTask::Send(third, Message::PreVote { .. }),
    ] = tasks
    else {
        panic!("{tasks:?}");
    };
    assert_eq!((*first, *third), (node_id(1), node_id(3)));
    *number
}

fn consent(number: u64, misses: bool) -> Message {
    Message::PreVoteAnswer { number, misses, end: LogPosition::START }
}

#[test]
fn an_isolated_node_does_not_campaign() {
    // It may have heard a leader before it restarted.
    let (node, mut failover, _) = second(promise(4));
    failover.check_node(0, || 0, &node);
    let missed_ms = failover.poll_timeout(&node);
    assert_eq!(missed_ms, PATIENCE_MS, "the promise is new");
    failover.check_node(missed_ms - 1, || 0, &node);
    assert_eq!(tasks(&mut failover), []);
    failover.check_node(missed_ms, || 0, &node);
    let number = prevote_number(&tasks(&mut failover));
    for (from, response) in [(1, number), (3, number), (3, number + 1)] {
        failover.handle_message(missed_ms, node_id(from), &consent(response, from == 9), &node);
    }
    failover.handle_message(missed_ms, node_id(3), &consent(number - 1, true), &node);
    failover.handle_message(missed_ms, node_id(9), &consent(number, true), &node);
    assert_eq!(tasks(&mut failover), [], "too few members miss the leader");
    let until_ms = failover.poll_timeout(&node);
    assert_eq!(until_ms, missed_ms + 2 * INTERVAL_MS);
    failover.check_node(until_ms, || 1, &node);
    failover.handle_message(until_ms, node_id(3), &consent(number, true), &node);
    assert_eq!(tasks(&mut failover), [], "the response is too late");
    let again_ms = failover.poll_timeout(&node);
    assert_eq!(again_ms, until_ms + 2 * INTERVAL_MS, "the next attempt");
    failover.check_node(again_ms, || 1, &node);
    assert_eq!(prevote_number(&tasks(&mut failover)), number + 1);
}

/// FAILOVER-6.
#[test]
fn an_impaired_node_campaigns_last() {
    let (node, mut failover, _) = second(promise(4));
    failover.handover.lacks_tables = true;
    failover.check_node(0, || 0, &node);
    failover.check_node(PATIENCE_MS, || 0, &node);
    let number = prevote_number(&tasks(&mut failover));
    failover.handle_message(PATIENCE_MS, node_id(3), &consent(number, true), &node);
    assert_eq!(tasks(&mut failover), []);

    failover.handle_message(PATIENCE_MS, node_id(3), &Message::PreVote { number: 8 }, &node);
    assert_eq!(tasks(&mut failover), [ElectionTask::Send(node_id(3), consent(8, true))]);

    let due_ms = failover.poll_timeout(&node);
    assert!(due_ms > 2 * PATIENCE_MS + (INTERVAL_MS << PAUSE_DOUBLINGS_MAX));
    failover.check_node(due_ms, || 0, &node);
    assert!(matches!(tasks(&mut failover)[..], [ElectionTask::AcquireEpoch { .. }]));
}

/// How long node 2 waits with its request for an epoch after node 3 has agreed. Node 1 has led,
/// and the log of node 3 is empty.
fn wait_after_consent(priorities: [u8; 3], own_end: LogPosition) -> u64 {
    let (mut node, mut failover, _) = second(promise(4));
    node.durable = own_end;
    failover.handover.priorities = (1..).map(node_id).zip(priorities).collect();
    failover.check_node(0, || 0, &node);
    failover.check_node(PATIENCE_MS, || 0, &node);
    let number = prevote_number(&tasks(&mut failover));
    failover.handle_message(PATIENCE_MS, node_id(3), &consent(number, true), &node);
    let due_ms =
        if failover.is_acquiring_epoch() { PATIENCE_MS } else { failover.poll_timeout(&node) };
    failover.check_node(due_ms, || 0, &node);
    assert!(matches!(tasks(&mut failover)[..], [ElectionTask::AcquireEpoch { .. }]));
    due_ms - PATIENCE_MS
}

/// FAILOVER-7.
#[test]
fn a_preferred_voter_goes_first() {
    let empty = LogPosition::START;
    assert_eq!(wait_after_consent([0, 1, 2], empty), 2 * INTERVAL_MS);
    assert_eq!(wait_after_consent([0, 2, 2], empty), 0);
    assert_eq!(wait_after_consent([9, 1, 0], empty), 0, "the preferred node has failed");
    assert_eq!(wait_after_consent([0, 1, 2], end(4, 900)), 0, "the preferred node lags");
}

#[test]
fn a_preferred_host_of_the_register_does_not_yield() {
    let (node, mut failover, _) = second(promise(4));
    failover.yields = true;
    failover.check_node(0, || 0, &node);
    assert_eq!(failover.poll_timeout(&node), PATIENCE_MS + INTERVAL_MS);
    failover.handover.priorities = Priorities::from_iter([(node_id(2), 1), (node_id(3), 0)]);
    assert_eq!(failover.poll_timeout(&node), PATIENCE_MS);
}

#[test]
fn only_a_granted_epoch_is_used() {
    let (mut node, mut failover, mine) = second(promise(4));
    failover.check_node(0, || 0, &node);
    let now_ms = PATIENCE_MS;
    let takes = |failover: &mut Failover, node: &Node, now_ms| {
        failover.check_node(now_ms, || 0, node);
        let number = prevote_number(&tasks(failover));
        failover.handle_message(now_ms, node_id(3), &consent(number, true), node);
        let tasks = tasks(failover);
        let [ElectionTask::AcquireEpoch { number, request: claim }] = &tasks[..] else {
            panic!("{tasks:?}")
        };
        assert_eq!((claim.above, claim.insists), (Epoch::new(4), false));
        assert_eq!((&claim.members, &claim.wanted), (&members(), &None));
        *number
    };
    let number = takes(&mut failover, &node, now_ms);
    failover.handle_epoch_response(now_ms, 0, number - 1, yours(5), &node);
    assert_eq!(tasks(&mut failover), [], "response to another request");
    failover.handle_epoch_response(now_ms, 0, number, EpochGrant::NoResponse, &node);
    failover.handle_epoch_response(now_ms, 0, number, yours(5), &node);
    assert_eq!(tasks(&mut failover), [], "the request had already failed");
    let now_ms = failover.poll_timeout(&node);
    let number = takes(&mut failover, &node, now_ms);
    failover.handle_epoch_response(now_ms, 0, number, yours(7), &node);
    let sets = Sets::of(members());
    assert_eq!(tasks(&mut failover), [ElectionTask::Campaign(Epoch::new(7), sets.clone())]);
    node.campaign_for(now_ms, Epoch::new(4), sets.clone());
    assert_eq!(node.role(), RoleKind::Follower, "the later epoch is promised");
    node.campaign_for(now_ms, Epoch::new(7), sets);
    let promised = node.promised();
    assert_eq!((promised.epoch, promised.leader.node), (Epoch::new(7), 2));
    failover.check_node(now_ms, || 0, &node);
    assert_eq!(tasks(&mut failover), [], "it is a candidate");
    // Another node gets a later promise.
    node.handle_message(now_ms, node_id(1), Message::RequestVote(promise(8)), &mine);
    failover.check_node(now_ms, || 0, &node);
    assert_eq!(failover.poll_timeout(&node), now_ms + 2 * PATIENCE_MS);
}

#[test]
fn another_grantee_gets_time_to_lead() {
    let (node, mut failover, _) = second(promise(4));
    failover.check_node(0, || 0, &node);
    let now_ms = PATIENCE_MS;
    failover.check_node(now_ms, || 0, &node);
    let number = prevote_number(&tasks(&mut failover));
    failover.handle_message(now_ms, node_id(3), &consent(number, true), &node);
    assert!(matches!(tasks(&mut failover)[..], [ElectionTask::AcquireEpoch { .. }]));
    failover.handle_epoch_response(now_ms, 0, number + 1, EpochGrant::Denied(Epoch::new(9)), &node);
    let due_ms = failover.poll_timeout(&node);
    assert_eq!(due_ms, now_ms + PATIENCE_MS);
    // No node became leader.
    failover.check_node(due_ms, || 0, &node);
    let number = prevote_number(&tasks(&mut failover));
    failover.handle_message(due_ms, node_id(3), &consent(number, true), &node);
    let tasks = tasks(&mut failover);
    assert!(
        matches!(&tasks[..], [ElectionTask::AcquireEpoch { request: claim, .. }] if claim.above == Epoch::new(9))
    );
}

/// Regression test for simulator seed 17390. Three nodes paused in turn, and each told the others
/// that it did not miss the leader.
#[test]
fn a_pausing_node_agrees_to_others() {
    let (node, mut failover, _) = second(promise(4));
    failover.check_node(0, || 0, &node);
    failover.check_node(PATIENCE_MS, || 0, &node);
    prevote_number(&tasks(&mut failover));
    let until_ms = failover.poll_timeout(&node);
    failover.check_node(until_ms, || 3, &node);
    tasks(&mut failover);
    assert!(failover.poll_timeout(&node) > until_ms, "no node answered");
    failover.handle_message(until_ms, node_id(3), &Message::PreVote { number: 1 }, &node);
    let response = tasks(&mut failover);
    assert!(
        matches!(
            response[..],
            [ElectionTask::Send(_, Message::PreVoteAnswer { number: 1, misses: true, .. })]
        ),
        "{response:?}"
    );
}

#[test]
fn a_candidate_gets_time_to_lead() {
    let (mut node, mut failover, mine) = second(Promise::default());
    failover.check_node(10, || 0, &node);
    prevote_number(&tasks(&mut failover));
    node.handle_message(20, node_id(1), Message::RequestVote(promise(1)), &mine);
    failover.check_node(20, || 0, &node);
    let asks = |failover: &mut Failover, now_ms| {
        failover.handle_message(now_ms, node_id(3), &Message::PreVote { number: 6 }, &node);
        match &tasks(failover)[..] {
            [ElectionTask::Send(_, Message::PreVoteAnswer { number: 6, misses, .. })] => *misses,
            other => panic!("{other:?}"),
        }
    };
    let due_ms = 20 + PATIENCE_MS - INTERVAL_MS;
    assert!(!asks(&mut failover, 20) && !asks(&mut failover, due_ms - 1));
    assert!(asks(&mut failover, due_ms), "the time to lead is over");
}

/// The third candidate gets enough time for disks that were too slow for the first one.
#[test]
fn the_next_candidate_gets_more_time() {
    let (mut node, mut failover, mine) = second(promise(1));
    failover.check_node(0, || 0, &node);
    let mut now_ms = 0;
    for (epoch, times) in [(2, 1), (3, 2), (4, 4), (5, 8), (6, 16), (7, 16)] {
        node.handle_message(now_ms, node_id(1), Message::RequestVote(promise(epoch)), &mine);
        failover.check_node(now_ms, || 0, &node);
        assert_eq!(failover.poll_timeout(&node), now_ms + times * PATIENCE_MS, "epoch {epoch}");
        now_ms += times * PATIENCE_MS;
    }
}

/// Two of four are a vote quorum, but cannot commit. Each new leader would be replaced by the next.
#[test]
fn half_of_four_do_not_campaign() {
    let four = [(1, LEADERS), (2, 12), (3, 13), (4, 14)];
    let mine = Summary { promised: promise(4), ..Summary::empty(12) };
    let mut node = new_node(2, &mine, &four);
    let connect = |node: &mut Node, peer, summary| {
        node.handle_connected(node_id(peer), &mine);
        let hello = Message::Hello { summary, wants_summary: false };
        node.handle_message(0, node_id(peer), hello, &mine);
    };
    connect(&mut node, 3, Summary { promised: promise(4), ..Summary::empty(13) });
    let mut failover = Failover::new(INTERVAL_MS, LEASE_MS, 0);
    failover.check_node(0, || 0, &node);
    failover.check_node(PATIENCE_MS, || 0, &node);
    let asked = tasks(&mut failover);
    let [ElectionTask::Send(_, Message::PreVote { number })] = asked[..] else {
        panic!("{asked:?}")
    };
    failover.handle_message(PATIENCE_MS, node_id(3), &consent(number, true), &node);
    assert_eq!(tasks(&mut failover), []);
    // Node 1 has lost records, and can restore them only from a leader.
    let missing = Some(Missing { end_lsn: Lsn::new(9), epoch: Epoch::new(4) });
    connect(&mut node, 1, Summary { missing, ..Summary::empty(LEADERS) });
    failover.handle_message(PATIENCE_MS, node_id(3), &consent(number, true), &node);
    assert!(matches!(tasks(&mut failover)[..], [ElectionTask::AcquireEpoch { .. }]));
}

/// A new candidate gets time to lead. When it leads, it is missed like any other leader.
#[test]
fn a_silent_new_leader_is_missed() {
    let (mut node, mut failover, mine) = second(promise(4));
    failover.check_node(0, || 0, &node);
    assert_eq!(failover.poll_timeout(&node), PATIENCE_MS);
    let heartbeat = |epoch| {
        let promised = promise(epoch);
        let acked = Vec::new();
        Message::Heartbeat { promised, commit_lsn: Lsn::NONE, sequence: 1, acked }
    };
    // What the node heard before its promise does not count.
    node.handle_message(5, node_id(1), heartbeat(5), &mine);
    node.handle_promised(promise(5), &mine);
    assert_eq!(node.leader(), Some(node_id(1)));
    failover.check_node(5, || 0, &node);
    assert_eq!(failover.poll_timeout(&node), 5 + PATIENCE_MS);
    node.handle_message(10, node_id(1), heartbeat(5), &mine);
    failover.check_node(10, || 0, &node);
    let missed_ms = node.leader_lease.unwrap().lease_ms;
    assert!(missed_ms < PATIENCE_MS);
    assert_eq!(failover.poll_timeout(&node), missed_ms);
    // The register has granted an epoch to another node, which now gets its time.
    failover.campaign(20, &node);
    let Some(ElectionTask::AcquireEpoch { number, .. }) = failover.poll_task() else {
        panic!("it requests no epoch")
    };
    failover.handle_epoch_response(20, 0, number, EpochGrant::Denied(Epoch::new(6)), &node);
    failover.check_node(30, || 0, &node);
    assert_eq!(failover.poll_timeout(&node), 20 + PATIENCE_MS);
}

#[test]
fn the_most_complete_log_campaigns_first() {
    for is_heard in [false, true] {
        let (mut node, mut failover, mine) = second(promise(4));
        failover.check_node(0, || 0, &node);
        failover.check_node(PATIENCE_MS, || 0, &node);
        let number = prevote_number(&tasks(&mut failover));
        let more = Message::PreVoteAnswer { number, misses: true, end: end(3, 9) };
        failover.handle_message(PATIENCE_MS, node_id(3), &more, &node);
        assert_eq!(tasks(&mut failover), []);
        let due_ms = failover.poll_timeout(&node);
        assert_eq!(due_ms, PATIENCE_MS + 3 * INTERVAL_MS);
        if is_heard {
            let promised = promise(4);
            let acked = Vec::new();
            let heartbeat =
                Message::Heartbeat { promised, commit_lsn: Lsn::NONE, sequence: 1, acked };
            node.handle_message(due_ms - 1, node_id(1), heartbeat, &mine);
        }
        failover.check_node(due_ms, || 0, &node);
        assert_eq!(tasks(&mut failover).is_empty(), is_heard);
    }
}

fn first_leads() -> (Node, Failover) {
    (new_leader_of_three(), Failover::new(INTERVAL_MS, LEASE_MS, 0))
}

#[test]
fn a_leader_without_a_quorum_steps_down() {
    let (mut node, mut failover) = first_leads();
    let mine = Summary { promised: promise(1), ..Summary::empty(LEADERS) };
    failover.check_node(1000, || 0, &node);
    assert_eq!(failover.poll_timeout(&node), 1000 + 4 * LEASE_MS);
    node.handle_timeout(1200);
    let response = Message::Heard { epoch: Epoch::new(1), sequence: 1 };
    node.handle_message(1210, node_id(3), response, &mine);
    let until_ms = 1200 + 4 * LEASE_MS;
    failover.check_node(until_ms - 1, || 0, &node);
    assert_eq!(
        tasks(&mut failover),
        [],
        "one of two other replicas answered the heartbeat of 1200 ms"
    );
    failover.check_node(until_ms, || 0, &node);
    assert_eq!(tasks(&mut failover), [ElectionTask::StepDown]);
    node.stop_leading();
    assert_eq!((node.role(), node.leader()), (RoleKind::Follower, None));
    failover.check_node(until_ms, || 0, &node);
    assert_eq!(
        failover.poll_timeout(&node),
        until_ms + PATIENCE_MS,
        "other nodes may campaign first"
    );
}

#[test]
fn activation_is_retried() {
    let (mut node, mut failover) = first_leads();
    let mine = Summary { promised: promise(1), ..Summary::empty(LEADERS) };
    failover.check_node(1000, || 0, &node);
    assert_eq!(tasks(&mut failover), [], "no batch of the epoch is committed");
    node.set_members([(node_id(1), LEADERS)].into());
    node.handle_durable(end(1, 1), &mine);
    failover.check_node(1001, || 0, &node);
    assert_eq!(tasks(&mut failover), [ElectionTask::Activate(Epoch::new(1))]);
    failover.check_node(1002, || 0, &node);
    assert_eq!(tasks(&mut failover), []);
    failover.handle_activated(1003, Epoch::new(1), ActivationResult::Unknown, &node);
    failover.check_node(1003 + ACTIVATION_RETRY_MS - 1, || 0, &node);
    assert_eq!(tasks(&mut failover), []);
    failover.check_node(1003 + ACTIVATION_RETRY_MS, || 0, &node);
    assert_eq!(tasks(&mut failover), [ElectionTask::Activate(Epoch::new(1))]);
    failover.handle_activated(3000, Epoch::new(1), ActivationResult::Active, &node);
    failover.check_node(9000, || 0, &node);
    assert_eq!(tasks(&mut failover), []);
}

/// The register has named a new set, but its response to the leader was lost.
#[test]
fn a_lost_grant_is_discovered() {
    let (mut node, mut failover) = first_leads();
    let mine = Summary { promised: promise(1), ..Summary::empty(LEADERS) };
    node.set_members([(node_id(1), LEADERS)].into());
    node.handle_durable(end(1, 1), &mine);
    let active = [ElectionTask::Activate(Epoch::new(1))];
    failover.check_node(1001, || 0, &node);
    assert_eq!(tasks(&mut failover), active);
    failover.handle_activated(1002, Epoch::new(1), ActivationResult::Active, &node);
    failover.acquire_epoch(2000, &node, CampaignMode::Forced, Some(node.own_directory()));
    let [ElectionTask::AcquireEpoch { number, .. }] = tasks(&mut failover)[..] else {
        panic!("it asks the register")
    };
    failover.handle_epoch_response(2100, 0, number, EpochGrant::NoResponse, &node);
    failover.check_node(2101, || 0, &node);
    assert_eq!(tasks(&mut failover), active);
}

/// Fault K5: a disk was wiped, and its node has every record again.
#[test]
fn a_replaced_directory_becomes_a_member() {
    let (mut node, mut failover) = first_leads();
    let begun = LogPosition { segment: 1, offset: 1024, ..end(1, 1) };
    let mine = Summary { promised: promise(1), end: begun, ..Summary::empty(LEADERS) };
    let at = |node: &mut Node, failover: &mut Failover, now_ms| {
        node.handle_timeout(now_ms);
        for sequence in 0..20 {
            let response = Message::Heard { epoch: Epoch::new(1), sequence };
            node.handle_message(now_ms, node_id(2), response, &mine);
        }
        failover.check_node(now_ms, || 0, node);
        tasks(failover)
    };
    node.handle_durable(begun, &mine);
    // Node 3 returns with another directory, and receives the leader's log.
    node.handle_disconnected(node_id(3), &mine);
    node.handle_connected(node_id(3), &mine);
    let hello = |directory| {
        let summary = Summary { promised: promise(1), ..Summary::empty(directory) };
        Message::Hello { summary, wants_summary: false }
    };
    node.handle_message(1000, node_id(3), hello(23), &mine);
    node.handle_message(1000, node_id(2), hello(12), &mine);
    takes_all(&mut node, 3, begun, &mine);
    assert_eq!(at(&mut node, &mut failover, 1010), [], "without commits the epoch is not active");
    node.handle_message(1011, node_id(2), hello(12), &mine);
    takes_all(&mut node, 2, begun, &mine);
    assert_eq!(at(&mut node, &mut failover, 1020), [ElectionTask::Activate(Epoch::new(1))]);
    assert_eq!(at(&mut node, &mut failover, 1030), [], "FAILOVER-5");
    failover.handle_activated(1040, Epoch::new(1), ActivationResult::Active, &node);
    assert_eq!(at(&mut node, &mut failover, 1050), [], "not immediately");
    let asked = at(&mut node, &mut failover, 1040 + MEMBER_CHANGE_PAUSE_MS);
    let [ElectionTask::AcquireEpoch { number, request: claim }] = &asked[..] else {
        panic!("{asked:?}")
    };
    let wanted = [(node_id(1), LEADERS), (node_id(2), 12), (node_id(3), 23)].into();
    assert_eq!((claim.insists, claim.wanted.as_ref()), (true, Some(&wanted)));
    let members = Members { since: Epoch::new(2), directories: wanted, ..Members::default() };
    let sets = Sets { members: members.clone(), earlier: vec![self::members()] };
    let given = EpochGrant::Granted(Epoch::new(2), sets.clone());
    failover.handle_epoch_response(2100, 0, *number, given, &node);
    assert_eq!(tasks(&mut failover), [ElectionTask::Campaign(Epoch::new(2), sets.clone())]);
    node.campaign_for(2100, Epoch::new(2), sets);
    assert_eq!((node.role(), &node.settings.members), (RoleKind::Candidate, &members));
}

#[test]
fn a_replaced_directory_takes_the_place_of_a_full_one() {
    let (mut node, mut failover) = first_leads();
    let begun = LogPosition { segment: 1, offset: 1024, ..end(1, 1) };
    let mine = Summary { promised: promise(1), end: begun, ..Summary::empty(LEADERS) };
    node.handle_durable(begun, &mine);
    failover.is_ahead_of_capacity = true;
    node.handle_disconnected(node_id(3), &mine);
    node.handle_connected(node_id(3), &mine);
    let summary = Summary { promised: promise(1), ..Summary::empty(23) };
    node.handle_message(1000, node_id(3), Message::Hello { summary, wants_summary: false }, &mine);
    failover.check_node(1000, || 0, &node);
    assert_eq!(tasks(&mut failover), [], "the directory lacks the log");

    takes_all(&mut node, 3, begun, &mine);
    assert!(!node.has_committed());
    failover.check_node(1010, || 0, &node);
    let asked = tasks(&mut failover);
    let [ElectionTask::AcquireEpoch { request, .. }] = &asked[..] else { panic!("{asked:?}") };
    let wanted = [(node_id(1), LEADERS), (node_id(2), 12), (node_id(3), 23)].into();
    assert_eq!(request.wanted, Some(wanted));
}

/// Passes a message to both state machines, as the event loop does.
fn receive(failover: &mut Failover, node: &mut Node, now_ms: u64, from: u64, message: Message) {
    failover.measure_lateness(now_ms, &message);
    if message.is_for_failover() {
        failover.handle_message(now_ms, node_id(from), &message, node);
    } else {
        let mine = Summary { promised: node.promised(), ..Summary::empty(12) };
        node.handle_message(now_ms, node_id(from), message, &mine);
    }
    failover.check_node(now_ms, || 0, node);
}

fn heartbeat_of_epoch_4(sequence: u64) -> Message {
    Message::Heartbeat { promised: promise(4), commit_lsn: Lsn::NONE, sequence, acked: Vec::new() }
}

#[test]
fn late_prevote_responses_extend_the_wait() {
    const DELAY_MS: u64 = 700;
    let (mut node, mut failover, _) = second(promise(4));
    let mut responses = VecDeque::new();
    for now_ms in (0..10_000).step_by(10) {
        failover.check_node(now_ms, || 0, &node);
        if responses.front().is_some_and(|(due_ms, _)| *due_ms <= now_ms) {
            let (_, number) = responses.pop_front().unwrap();
            receive(&mut failover, &mut node, now_ms, 3, consent(number, true));
        }
        match &tasks(&mut failover)[..] {
            [] => {}
            [ElectionTask::AcquireEpoch { .. }] => {
                assert!(failover.register_ms_max() > 10 * DELAY_MS);
                return;
            }
            sent => responses.push_back((now_ms + DELAY_MS, prevote_number(sent))),
        }
    }
    panic!("the node never accepts a response");
}

#[test]
fn followers_wait_longer_for_a_leader_that_stalls() {
    let (mut node, mut failover, _) = second(promise(4));
    for sequence in 1..=3 {
        receive(&mut failover, &mut node, 600 * sequence, 1, heartbeat_of_epoch_4(sequence));
    }
    let lease_ends_ms = node.leader_lease.unwrap().lease_ms;
    assert_eq!(failover.poll_timeout(&node), lease_ends_ms + 900);
    // The stalls end.
    for sequence in 4..700 {
        let now_ms = 1800 + (sequence - 3) * INTERVAL_MS;
        receive(&mut failover, &mut node, now_ms, 1, heartbeat_of_epoch_4(sequence));
    }
    assert_eq!(failover.poll_timeout(&node), node.leader_lease.unwrap().lease_ms);
}

#[test]
fn lost_heartbeats_cause_no_backoff() {
    let (mut node, mut failover, _) = second(promise(4));
    for round in 1..=5 {
        receive(&mut failover, &mut node, 600 * round, 1, heartbeat_of_epoch_4(12 * round));
    }
    assert_eq!(failover.poll_timeout(&node), node.leader_lease.unwrap().lease_ms);
}

#[test]
fn a_leader_waits_longer_for_slow_followers() {
    let (mut node, mut failover) = first_leads();
    let mine = Summary { promised: promise(1), ..Summary::empty(LEADERS) };
    // Each heartbeat gets a response 18 intervals later, just within four leases.
    for sequence in 1..=61 {
        let now_ms = 1000 + (sequence - 1) * INTERVAL_MS;
        node.handle_timeout(now_ms);
        if sequence > 18 {
            let response = Message::Heard { epoch: Epoch::new(1), sequence: sequence - 18 };
            failover.measure_lateness(now_ms, &response);
            node.handle_message(now_ms, node_id(3), response, &mine);
        }
        failover.check_node(now_ms, || 0, &node);
    }
    failover.check_node(4000 + 2 * LEASE_MS, || 0, &node);
    assert_eq!(tasks(&mut failover), [], "the last answered heartbeat is older than four leases");
    failover.check_node(9000, || 0, &node);
    assert_eq!(tasks(&mut failover), [ElectionTask::StepDown]);
}

#[test]
fn the_wait_for_a_slow_register_doubles() {
    let (mut node, mut failover, _) = second(promise(4));
    let mut now_ms = 0;
    for wait_ms in [2000, 4000, 8000, 16_000, 16_000] {
        failover.campaign(now_ms, &node);
        assert!(matches!(tasks(&mut failover)[..], [ElectionTask::AcquireEpoch { .. }]));
        assert_eq!(failover.poll_timeout(&node), now_ms + wait_ms);
        now_ms += wait_ms;
        failover.check_node(now_ms, || 0, &node);
    }
    receive(&mut failover, &mut node, now_ms, 1, heartbeat_of_epoch_4(1));
    assert_eq!(failover.register_ms_max(), 2000, "a leader is known");
}
