//! Tests of the rules that simulated clusters rarely or never reach, because all their nodes are
//! correct.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise};

use super::{Node, Settings};
use crate::action::{Action, Lookup, Notice, Operation, Outcome, SentPiece};
use crate::common_tests::{actions, node_id as node};
use crate::divergence::Summary;
use crate::message::Message;
use crate::node_id::NodeId;

/// A directory that is not a member.
const STRANGE: u128 = 99;

fn promise(epoch: u64, number: u64) -> Promise {
    let leader = LeaderId { node: number, incarnation: number.into(), nonce: 1 };
    Promise { epoch: Epoch::new(epoch), leader }
}

fn place(offset: u64, epoch: u64) -> LogPosition {
    LogPosition { segment: 1, offset, lsn: Lsn::new(offset), epoch: Epoch::new(epoch), link: 5 }
}

fn summary(incarnation: u128, promised: Promise, end: LogPosition) -> Summary {
    Summary { promised, end, ..Summary::empty(incarnation) }
}

/// Node 1 of three with this log. The others have sent their summaries.
fn first(mine: &Summary) -> Node {
    let leader = LeaderId { node: 1, incarnation: mine.incarnation, nonce: 1 };
    let settings = Settings {
        node: node(1),
        leader,
        members: (1..=3).map(|number| (node(number), number.into())).collect(),
        histories: BTreeMap::new(),
        window_bytes: 4096,
        heartbeat_interval_ms: 50,
        lease_ms: 250,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: 1000,
    };
    let mut first = Node::new(settings, mine, 0);
    for peer in [2, 3] {
        first.handle_connected(node(peer), mine);
        let theirs = summary(peer.into(), Promise::default(), LogPosition::START);
        let hello = Message::Hello { summary: theirs, wants_summary: false };
        first.handle_message(0, node(peer), hello, mine);
    }
    actions(&mut first);
    first
}

/// The votes: receiver and promise.
fn votes_sent(actions: &[Action]) -> Vec<(u64, Promise)> {
    let sealed = |action: &Action| match action {
        Action::Send { to, message: Message::Vote { promised, .. } } => Some((to.get(), *promised)),
        _ => None,
    };
    actions.iter().filter_map(sealed).collect()
}

fn begins(actions: &[Action]) -> bool {
    actions.iter().any(|action| matches!(action, Action::Run(Operation::Begin(_))))
}

/// Invariant NODE-1.
#[test]
fn a_vote_follows_a_durable_promise() {
    let mine = summary(1, Promise::default(), LogPosition::START);
    let mut first = first(&mine);
    let asked = promise(4, 2);
    for _ in 0..2 {
        first.handle_message(0, node(2), Message::RequestVote(asked), &mine);
    }
    assert_eq!(
        actions(&mut first),
        [Action::Run(Operation::Promise(asked))],
        "the vote is not sent yet"
    );
    let mine = Summary { promised: asked, ..mine };
    first.handle_promised(asked, &mine);
    assert_eq!(votes_sent(&actions(&mut first)), [(2, asked)]);
    first.handle_message(0, node(2), Message::RequestVote(asked), &mine);
    assert_eq!(votes_sent(&actions(&mut first)), [(2, asked)], "the same request again");
}

#[test]
fn an_epoch_is_promised_once() {
    let given = promise(4, 2);
    let other = promise(4, 3);
    let mine = summary(1, given, LogPosition::START);
    let mut first = first(&mine);
    first.handle_message(0, node(3), Message::RequestVote(other), &mine);
    let said = actions(&mut first);
    assert_eq!((votes_sent(&said), said.len()), (vec![(3, given)], 1));
}

#[test]
fn a_restarted_node_uses_a_later_epoch() {
    let mut before = promise(4, 1);
    before.leader.nonce = 7;
    let mine = summary(1, before, place(512, 4));
    let mut first = first(&mine);
    first.campaign(0);
    assert_eq!(actions(&mut first), [Action::Run(Operation::Promise(promise(5, 1)))]);
}

/// A candidate that has promised itself epoch 4.
fn candidate() -> (Node, Summary) {
    let mine = summary(1, Promise::default(), LogPosition::START);
    let mut first = first(&mine);
    first.raise_max_known_epoch(Epoch::new(3));
    first.campaign(0);
    let mine = Summary { promised: promise(4, 1), ..mine };
    first.handle_promised(promise(4, 1), &mine);
    assert!(!begins(&actions(&mut first)), "one vote of three");
    (first, mine)
}

/// Fault K5.
#[test]
fn only_votes_of_members_count() {
    let (mut first, mine) = candidate();
    let promised = promise(4, 1);
    let theirs = |incarnation| summary(incarnation, promised, LogPosition::START);
    let seals =
        |incarnation| Message::Vote { promised, summary: theirs(incarnation), leader_lease: None };
    first.handle_message(0, node(2), seals(STRANGE), &mine);
    assert!(!begins(&actions(&mut first)), "its directory may have forgotten promises");
    first.handle_message(0, node(3), seals(3), &mine);
    assert!(begins(&actions(&mut first)));
}

#[test]
fn a_leader_stops_for_a_later_epoch() {
    let (mut first, mine) = candidate();
    let promised = promise(4, 1);
    let theirs = summary(3, promised, LogPosition::START);
    let sealed = Message::Vote { promised, summary: theirs, leader_lease: None };
    first.handle_message(0, node(3), sealed, &mine);
    first.handle_began(0, promised, &mine);
    assert!(first.leads());
    first.handle_message(0, node(3), Message::Fenced(promise(5, 3)), &mine);
    assert!(!first.leads());
}

/// Fault K5.
#[test]
fn an_unknown_directory_does_not_vote() {
    let mine = summary(STRANGE, Promise::default(), LogPosition::START);
    let mut first = first(&mine);
    first.handle_message(0, node(2), Message::RequestVote(promise(4, 2)), &mine);
    first.campaign(0);
    assert_eq!(actions(&mut first), []);
}

/// Offers a flow from the start of the log to an empty peer. Returns the actions before the
/// offer, and the number of the flow.
fn offer_flow(first: &mut Node, peer: NodeId) -> (Vec<Action>, u64) {
    let mut done = actions(first);
    let number = done.iter().rev().find_map(|action| match action {
        Action::LookUp(Lookup::Position { peer: asks, number, .. }) if *asks == peer => {
            Some(*number)
        }
        _ => None,
    });
    first.handle_position(
        peer,
        number.expect("the position is looked up"),
        Some(LogPosition::START),
    );
    let offered = actions(first);
    let flow = offered.iter().find_map(|action| match action {
        Action::Send { message: Message::StartFlow { flow, .. }, .. } => Some(*flow),
        _ => None,
    });
    done.extend(offered);
    (done, flow.expect("the flow is offered"))
}

/// What the leader commits while node 2, with this directory, acknowledges its whole flow.
fn committed_with(incarnation: u128) -> Vec<Lsn> {
    let (mut first, mine) = candidate();
    let promised = promise(4, 1);
    let theirs = |incarnation| summary(incarnation, promised, LogPosition::START);
    first.handle_message(
        0,
        node(3),
        Message::Vote { promised, summary: theirs(3), leader_lease: None },
        &mine,
    );
    let end = place(1024, 4);
    let mine = Summary { end, ..mine };
    first.handle_began(0, promised, &mine);
    first.handle_durable(end, &mine);
    let hello = Message::Hello { summary: theirs(incarnation), wants_summary: false };
    first.handle_message(0, node(2), hello, &mine);
    let (_, flow) = offer_flow(&mut first, node(2));
    first.handle_message(0, node(2), Message::Ready { flow }, &mine);
    first.handle_sent(node(2), flow, Some(SentPiece { end, bytes: 1024 }));
    first.handle_message(0, node(2), Message::Ack { flow, durable: end }, &mine);
    let commit = |action: &Action| match action {
        Action::Commit(lsn) => Some(*lsn),
        _ => None,
    };
    actions(&mut first).iter().filter_map(commit).collect()
}

#[test]
fn only_acks_of_members_count() {
    assert_eq!(committed_with(2), [Lsn::new(1024)]);
    assert_eq!(committed_with(STRANGE), []);
}

/// The number of the requested truncation.
fn cut_number(node: &mut Node) -> u64 {
    let number = |action: &Action| match action {
        Action::Run(Operation::Truncate { number, .. }) => Some(*number),
        _ => None,
    };
    actions(node).iter().find_map(number).expect("the log is truncated")
}

#[test]
fn a_stream_starts_after_the_truncation() {
    let promised = promise(4, 2);
    let mine = summary(1, promised, place(4096, 3));
    let mut first = first(&mine);
    let at = place(512, 2);
    first.handle_message(0, node(2), Message::StartFlow { flow: 6, promised, at }, &mine);
    let number = cut_number(&mut first);
    first.handle_truncated(number, Outcome::Completed);
    let message = Message::Ready { flow: 6 };
    assert_eq!(actions(&mut first), [Action::Send { to: node(2), message }]);
}

/// Streams of two leaders may have the same number, and a disk may be slow.
#[test]
fn truncations_for_older_streams_are_ignored() {
    let old = promise(4, 2);
    let new = promise(5, 3);
    let mine = summary(1, old, place(4096, 3));
    let mut first = first(&mine);
    let old_at = place(2048, 2);
    let new_at = place(512, 2);
    let flow = Message::StartFlow { flow: 1, promised: old, at: old_at };
    first.handle_message(0, node(2), flow, &mine);
    let earlier = cut_number(&mut first);
    let mine = Summary { promised: new, ..mine };
    let flow = Message::StartFlow { flow: 1, promised: new, at: new_at };
    first.handle_message(0, node(3), flow.clone(), &mine);
    first.handle_promised(new, &mine);
    first.handle_message(0, node(3), flow, &mine);
    let later = cut_number(&mut first);
    first.handle_truncated(earlier, Outcome::Completed);
    assert_eq!(actions(&mut first), [], "the log is not truncated yet");
    first.handle_truncated(later, Outcome::Completed);
    let message = Message::Ready { flow: 1 };
    assert_eq!(actions(&mut first), [Action::Send { to: node(3), message }]);
}

/// For example because the records are committed.
#[test]
fn a_truncation_may_be_refused() {
    let promised = promise(4, 2);
    let mine = summary(1, promised, place(4096, 3));
    let mut first = first(&mine);
    let at = place(512, 2);
    first.handle_message(0, node(2), Message::StartFlow { flow: 6, promised, at }, &mine);
    let number = cut_number(&mut first);
    first.handle_truncated(number, Outcome::Refused);
    let message = Message::Unready { flow: 6 };
    assert_eq!(actions(&mut first), [Action::Send { to: node(2), message }]);
}

/// A node follows node 2 in epoch 4, promises epoch 5 to node 3, and then gets `message` from node
/// 2.
fn receives_from_old_leader(message: Message, is_durable: bool) -> Vec<Action> {
    let old = promise(4, 2);
    let at = place(512, 4);
    let mine = summary(1, old, at);
    let mut first = first(&mine);
    first.handle_message(0, node(2), Message::StartFlow { flow: 6, promised: old, at }, &mine);
    let number = cut_number(&mut first);
    first.handle_truncated(number, Outcome::Completed);
    let later = promise(5, 3);
    first.handle_message(0, node(3), Message::RequestVote(later), &mine);
    if is_durable {
        first.handle_promised(later, &Summary { promised: later, ..mine.clone() });
    }
    actions(&mut first);
    first.handle_message(0, node(2), message, &mine);
    actions(&mut first)
}

/// Invariants NODE-1 and NODE-2.
#[test]
fn nothing_of_an_earlier_epoch_is_accepted() {
    let promised = promise(4, 2);
    let at = place(512, 4);
    let end = place(1024, 4);
    let commit_lsn = end.lsn;
    let batches =
        Message::Batches { flow: 6, after: (1, 512).into(), end, commit_lsn, bytes: vec![1] };
    for is_durable in [false, true] {
        assert_eq!(receives_from_old_leader(batches.clone(), is_durable), []);
    }
    let fenced = Action::Send { to: node(2), message: Message::Fenced(promise(5, 3)) };
    let flow = Message::StartFlow { flow: 7, promised, at };
    let heartbeat = Message::Heartbeat { promised, commit_lsn, sequence: 1, acked: Vec::new() };
    for message in [flow, heartbeat] {
        let said = receives_from_old_leader(message.clone(), true);
        assert_eq!(said, std::slice::from_ref(&fenced));
        let said = receives_from_old_leader(message, false);
        assert_eq!(said, [], "a crash may still erase that promise");
    }
}

/// Invariant NODE-4. An operator configured the address of another cluster's node, or the other
/// nodes continued without this one.
#[test]
fn nodes_of_other_logs_are_ignored() {
    let mine = summary(1, promise(4, 2), place(4096, 4));
    let strange = summary(2, promise(9, 2), place(512, 9));
    let log_id = strange.log_id;
    let lineage_id = strange.lineage_id;
    for summary in [
        Summary { log_id: log_id + 1, ..strange.clone() },
        Summary { lineage_id: lineage_id + 1, ..strange.clone() },
    ] {
        let mut first = first(&mine);
        first.handle_disconnected(node(2), &mine);
        first.handle_connected(node(2), &mine);
        actions(&mut first);
        let promised = summary.promised;
        let commit_lsn = Lsn::new(9);
        let acked = Vec::new();
        let heartbeat = Message::Heartbeat { promised, commit_lsn, sequence: 1, acked };
        first.handle_message(1, node(2), heartbeat.clone(), &mine);
        assert_eq!(actions(&mut first), [], "it has not sent its summary");
        first.handle_message(1, node(2), Message::Hello { summary, wants_summary: false }, &mine);
        assert_eq!(actions(&mut first), [Action::Notice(Notice::ForeignLog(node(2)))]);
        let flow = 1;
        let at = LogPosition::START;
        for message in
            [heartbeat, Message::RequestVote(promised), Message::StartFlow { flow, promised, at }]
        {
            first.handle_message(2, node(2), message, &mine);
        }
        assert_eq!((actions(&mut first), first.promised()), (Vec::new(), mine.promised));
    }
}
