//! Tests of leases.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise};

use super::*;
use crate::action::{Action, Lookup, Operation, SentPiece};
use crate::common_tests::{actions, node_id as node};
use crate::divergence::Summary;
use crate::message::Message;
use crate::node::Settings;

const LEASE_MS: u64 = 240;
const GUARD_MS: u64 = 270;

fn promise(epoch: u64, number: u64) -> Promise {
    let leader = LeaderId { node: number, incarnation: number.into(), nonce: 7 };
    Promise { epoch: Epoch::new(epoch), leader }
}

fn place(offset: u64, epoch: u64) -> LogPosition {
    LogPosition { segment: 1, offset, lsn: Lsn::new(offset), epoch: Epoch::new(epoch), link: 5 }
}

fn summary(number: u64, promised: Promise) -> Summary {
    Summary { promised, ..Summary::empty(number.into()) }
}

/// One of five nodes with this promise, connected to the others.
fn one_of_five(number: u64, promised: Promise, now_ms: u64) -> Node {
    let mine = summary(number, promised);
    let settings = Settings {
        node: node(number),
        leader: promise(1, number).leader,
        members: (1..=5).map(|number| (node(number), number.into())).collect(),
        histories: BTreeMap::new(),
        window_bytes: 4096,
        heartbeat_interval_ms: 50,
        lease_ms: LEASE_MS,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: 1000,
    };
    let mut one = Node::new(settings, &mine, now_ms);
    for peer in (1..=5).filter(|peer| *peer != number) {
        one.handle_connected(node(peer), &mine);
        let summary = summary(peer, promised);
        let hello = Message::Hello { summary, wants_summary: false };
        one.handle_message(now_ms, node(peer), hello, &mine);
    }
    actions(&mut one);
    one
}

fn vote(number: u64, promised: Promise, leader_lease: Option<LeaderLease>) -> Message {
    Message::Vote { promised, summary: summary(number, promised), leader_lease }
}

/// A candidate that has requested the votes of the others.
fn candidate(number: u64, now_ms: u64) -> (Node, Promise, Summary) {
    let mut one = one_of_five(number, Promise::default(), 0);
    one.campaign(now_ms);
    let own = promise(1, number);
    let mine = summary(number, own);
    one.handle_promised(own, &mine);
    actions(&mut one);
    (one, own, mine)
}

#[test]
fn a_lease_starts_when_the_acknowledged_heartbeat_was_sent() {
    let (mut first, own, mine) = candidate(1, 0);
    for peer in [2, 3] {
        first.handle_message(0, node(peer), vote(peer, own, None), &mine);
    }
    let end = place(512, 1);
    let mine = Summary { end, ..mine };
    first.handle_began(100, own, &mine);
    first.handle_durable(end, &mine);
    first.handle_timeout(100);
    let hears = |first: &mut Node, peer, sequence| {
        let response = Message::Heard { epoch: own.epoch, sequence };
        first.handle_message(130, node(peer), response, &mine);
    };
    for peer in [2, 3] {
        hears(&mut first, peer, 1);
    }
    assert_eq!(first.confirmed_ms(130), None, "no batch of its epoch is committed");
    for peer in [2, 3] {
        let hello = Message::Hello { summary: summary(peer, own), wants_summary: false };
        first.handle_message(130, node(peer), hello, &mine);
        let flow = offer_flow(&mut first, node(peer));
        first.handle_message(130, node(peer), Message::Ready { flow }, &mine);
        first.handle_sent(node(peer), flow, Some(SentPiece { end, bytes: 512 }));
        let ack = Message::Ack { flow, durable: end };
        first.handle_message(130, node(peer), ack, &mine);
    }
    assert_eq!(first.confirmed_ms(130), Some(100), "it starts when the heartbeat was sent");
    first.handle_timeout(150);
    hears(&mut first, 2, 2);
    hears(&mut first, 2, 9);
    assert_eq!(first.confirmed_ms(160), Some(100), "two of five are no quorum");
    hears(&mut first, 4, 2);
    assert_eq!(first.confirmed_ms(160), Some(150));
    first.handle_message(170, node(5), Message::Fenced(promise(2, 5)), &mine);
    assert_eq!(first.confirmed_ms(170), None, "this node does not lead");
}

/// Offers a flow from the start of the log to an empty peer. Returns its number.
fn offer_flow(first: &mut Node, peer: NodeId) -> u64 {
    let number = actions(first).into_iter().rev().find_map(|action| match action {
        Action::LookUp(Lookup::Position { peer: asks, number, .. }) if asks == peer => Some(number),
        _ => None,
    });
    first.handle_position(
        peer,
        number.expect("the position is looked up"),
        Some(LogPosition::START),
    );
    let flow = actions(first).into_iter().find_map(|action| match action {
        Action::Send { message: Message::StartFlow { flow, .. }, .. } => Some(flow),
        _ => None,
    });
    flow.expect("the flow is offered")
}

/// Whether the candidate starts its epoch, or else when it will.
fn start_epoch(node: &mut Node, own: Promise) -> Result<(), Option<u64>> {
    if actions(node).contains(&Action::Run(Operation::Begin(own))) {
        Ok(())
    } else {
        Err(node.poll_timeout())
    }
}

/// Invariant LEASE-1.
#[test]
fn no_epoch_starts_during_a_lease() {
    let (mut second, own, mine) = candidate(2, 1000);
    let leader_lease = |lease_ms| Some(LeaderLease { leader: Some(node(1)), lease_ms });
    second.handle_message(1000, node(3), vote(3, own, leader_lease(90)), &mine);
    second.handle_message(1010, node(4), vote(4, own, leader_lease(50)), &mine);
    // Writes the members' history, which is due.
    second.handle_timeout(1010);
    assert_eq!(start_epoch(&mut second, own), Err(Some(1090)));
    second.handle_disconnected(node(3), &mine);
    assert_eq!(
        start_epoch(&mut second, own),
        Err(Some(1090)),
        "the promise does not end the lease"
    );
    second.handle_timeout(1089);
    assert_eq!(start_epoch(&mut second, own), Err(Some(1090)));
    second.handle_timeout(1090);
    assert_eq!(start_epoch(&mut second, own), Ok(()));
}

#[test]
fn a_vote_ends_the_leaders_lease() {
    for first_responses_first in [true, false] {
        let (mut second, own, mine) = candidate(2, 1000);
        let leader_lease = Some(LeaderLease { leader: Some(node(1)), lease_ms: 90 });
        let mut responses = [vote(1, own, None), vote(3, own, leader_lease)];
        if !first_responses_first {
            responses.reverse();
        }
        for message in responses {
            let Message::Vote { summary, .. } = &message else { unreachable!() };
            let from = NodeId::new(u64::try_from(summary.incarnation).expect("small"));
            second.handle_message(1000, from.expect("not 0"), message, &mine);
        }
        assert_eq!(start_epoch(&mut second, own), Ok(()));
    }
}

/// The lease that node 3 reports when node 2 requests its vote. Node 3 started at `started_ms` with
/// the log of `own_summary`.
fn reported_lease(
    started_ms: u64,
    mine: &Summary,
    heard_ms: Option<u64>,
    asked_ms: u64,
) -> Option<LeaderLease> {
    let mut third = one_of_five(3, mine.promised, started_ms);
    third = Node::new(third.settings, mine, started_ms);
    third.handle_connected(node(1), mine);
    third.handle_connected(node(2), mine);
    for peer in [1, 2] {
        let hello = Message::Hello { summary: summary(peer, mine.promised), wants_summary: false };
        third.handle_message(started_ms, node(peer), hello, mine);
    }
    if let Some(heard_ms) = heard_ms {
        let promised = mine.promised;
        let commit_lsn = Lsn::NONE;
        let acked = Vec::new();
        let heartbeat = Message::Heartbeat { promised, commit_lsn, sequence: 1, acked };
        third.handle_message(heard_ms, node(1), heartbeat, mine);
    }
    let asked = promise(9, 2);
    third.handle_message(asked_ms, node(2), Message::RequestVote(asked), mine);
    third.handle_promised(asked, &Summary { promised: asked, ..mine.clone() });
    let said = actions(&mut third).into_iter().find_map(|action| match action {
        Action::Send { message: Message::Vote { leader_lease, .. }, .. } => Some(leader_lease),
        _ => None,
    });
    said.expect("node 3 has voted")
}

#[test]
fn a_vote_reports_the_last_lease() {
    let mine = summary(3, promise(1, 1));
    let first = |lease_ms| Some(LeaderLease { leader: Some(node(1)), lease_ms });
    assert_eq!(reported_lease(0, &mine, Some(1000), 1001), first(GUARD_MS - 1));
    assert_eq!(reported_lease(0, &mine, Some(1000), 1000 + GUARD_MS), None, "the lease has ended");
}

/// A leader's lease relies on the nodes that respond. After a restart they know only durable
/// promises.
#[test]
fn heartbeats_get_responses_after_a_durable_promise() {
    let mine = summary(3, Promise::default());
    let promised = promise(1, 1);
    let mut third = one_of_five(3, Promise::default(), 0);
    let responses = |third: &mut Node, sequence| {
        let commit_lsn = Lsn::NONE;
        let acked = Vec::new();
        let heartbeat = Message::Heartbeat { promised, commit_lsn, sequence, acked };
        third.handle_message(50 * sequence, node(1), heartbeat, &mine);
        let response = Message::Heard { epoch: promised.epoch, sequence };
        actions(third).contains(&Action::Send { to: node(1), message: response })
    };
    assert!(!responses(&mut third, 1), "the promise comes first");
    assert!(!responses(&mut third, 2), "the promise is not durable yet");
    third.handle_promised(promised, &summary(3, promised));
    assert!(responses(&mut third, 3));
}

/// It may have heard a leader just before it stopped.
#[test]
fn a_restarted_node_assumes_a_lease() {
    let led = promise(2, 1);
    let left = |leader| Some(LeaderLease { leader, lease_ms: GUARD_MS - 10 });
    let has_begun = Summary { end: place(512, 2), ..summary(3, led) };
    assert_eq!(
        reported_lease(2000, &has_begun, None, 2010),
        left(Some(node(1))),
        "earlier leases had ended"
    );
    let has_not = Summary { end: place(512, 1), ..summary(3, led) };
    assert_eq!(reported_lease(2000, &has_not, None, 2010), left(None));
    // It was a candidate itself, so the previous leader may still lead.
    let stood = Summary { end: place(512, 1), ..summary(3, promise(2, 3)) };
    assert_eq!(reported_lease(2000, &stood, None, 2010), left(None));
    assert_eq!(
        reported_lease(2000, &summary(3, Promise::default()), None, 2010),
        None,
        "a new node knows no lease"
    );
}

#[test]
fn a_vote_does_not_end_the_lease_of_an_unknown_leader() {
    let (mut second, own, mine) = candidate(2, 1000);
    let leader_lease = Some(LeaderLease { leader: None, lease_ms: 90 });
    for message in [vote(1, own, leader_lease), vote(3, own, None), vote(4, own, None)] {
        let Message::Vote { summary, .. } = &message else { unreachable!() };
        let from = NodeId::new(u64::try_from(summary.incarnation).expect("small"));
        second.handle_message(1000, from.expect("not 0"), message, &mine);
    }
    second.handle_timeout(1089);
    assert!(start_epoch(&mut second, own).is_err());
    second.handle_timeout(1090);
    assert_eq!(start_epoch(&mut second, own), Ok(()));
}

/// A peer reports a lease that never ends.
#[test]
fn an_endless_lease_does_not_block_forever() {
    let (mut second, own, mine) = candidate(2, 1000);
    let leader_lease = Some(LeaderLease { leader: None, lease_ms: u64::MAX });
    for peer in [3, 4] {
        second.handle_message(1000, node(peer), vote(peer, own, leader_lease), &mine);
    }
    actions(&mut second);
    for _ in 0..10 {
        let due_ms = second.poll_timeout().expect("a timeout is set");
        assert!(due_ms <= 1000 + 2 * 1000, "the candidate gives up");
        second.handle_timeout(due_ms);
        if matches!(actions(&mut second)[..], [Action::StopLeading, Action::Notice(_)]) {
            return;
        }
    }
    panic!("the campaign does not end");
}

/// More heartbeats are on their way than the leader remembers.
#[test]
fn the_first_response_counts_after_a_long_round_trip() {
    let mut rounds = HeartbeatRounds::default();
    (1..=200).for_each(|sequence| rounds.record_sent(sequence, 40 * sequence));
    rounds.record_response(node(2), 1, 1);
    assert_eq!(rounds.confirmed_ms, Some(40));
}
