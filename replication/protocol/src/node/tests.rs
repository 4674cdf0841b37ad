//! Tests of cases that simulated clusters do not reach.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{EpochBoundary, LogPosition, Promise};

use super::*;
use crate::action::{Lookup, ReadRequest, SentPiece};
use crate::common_tests::{
    LEADERS, actions, new_leader, new_node, node_id, promise, sent, start, takes_all,
};
use crate::members::{MembershipChange, Sets};
use crate::segment_offset::SegmentOffset;

fn place(offset: u64) -> LogPosition {
    let lsn = Lsn::new(1 + offset / 512);
    LogPosition { segment: 1, offset, lsn, epoch: Epoch::new(1), link: 9 }
}

fn summary(incarnation: u128, end: LogPosition) -> Summary {
    let begun = EpochBoundary { epoch: Epoch::new(1), start: start(7), after: (0, 0) };
    Summary {
        promised: promise(1),
        epochs: if end == LogPosition::START { Vec::new() } else { vec![begun] },
        end,
        ..Summary::empty(incarnation)
    }
}

/// Node 1 leads alone, with a durable log up to `end`. Node 2 is connected.
fn leading_node(end: LogPosition) -> Node {
    let new = Summary { promised: Promise::default(), ..summary(LEADERS, LogPosition::START) };
    new_leader(&new, &summary(LEADERS, end))
}

fn hello(node: &mut Node, end: LogPosition, mine: &Summary) -> Vec<Action> {
    let message = Message::Hello { summary: summary(22, end), wants_summary: false };
    node.handle_message(0, node_id(2), message, mine);
    actions(node)
}

fn finds(actions: &[Action]) -> Vec<SegmentOffset> {
    let at = |action: &Action| match action {
        Action::LookUp(Lookup::Position { at, .. }) => Some(*at),
        _ => None,
    };
    actions.iter().filter_map(at).collect()
}

/// The number of the lookup.
fn lookup_number(actions: &[Action]) -> u64 {
    match actions {
        [Action::LookUp(Lookup::Position { number, .. })] => *number,
        _ => panic!("{actions:?}"),
    }
}

#[test]
fn results_of_older_lookups_are_ignored() {
    let mine = summary(LEADERS, place(4096));
    let mut node = leading_node(place(4096));
    let first = lookup_number(&hello(&mut node, place(1024), &mine));
    let second = hello(&mut node, place(2048), &mine);
    assert_eq!(finds(&second), [(1, 2048).into()]);
    node.handle_position(node_id(2), first, Some(place(1024)));
    assert_eq!(actions(&mut node), []);
    // The same lookup again. The log may have been truncated and have grown differently.
    let third = lookup_number(&hello(&mut node, place(2048), &mine));
    node.handle_position(node_id(2), lookup_number(&second), Some(place(2048)));
    assert_eq!(actions(&mut node), []);
    node.handle_position(node_id(2), third, Some(place(2048)));
    let flows = actions(&mut node);
    assert!(
        matches!(flows[..], [Action::Send { message: Message::StartFlow { at, .. }, .. }] if at == place(2048)),
        "{flows:?}"
    );
}

#[test]
fn a_follower_ahead_of_its_leader_keeps_its_records() {
    let mut node = leading_node(place(1024));
    assert_eq!(hello(&mut node, place(2048), &summary(LEADERS, place(1024))), []);
    node.handle_durable(place(1536), &summary(LEADERS, place(1536)));
    assert_eq!(finds(&actions(&mut node)), []);
    node.handle_durable(place(2048), &summary(LEADERS, place(2048)));
    assert_eq!(finds(&actions(&mut node)), [(1, 2048).into()]);
    node.handle_durable(place(2560), &summary(LEADERS, place(2560)));
    assert_eq!(finds(&actions(&mut node)), [], "the flow has started");
}

/// The follower's disk may be full.
#[test]
fn a_refusing_follower_gets_a_small_window() {
    let mut node = leading_node(place(4096));
    let mine = summary(LEADERS, place(4096));
    let mut first_read = |is_refused: bool| {
        let number = lookup_number(&hello(&mut node, place(1024), &mine));
        node.handle_position(node_id(2), number, Some(place(1024)));
        let begun = sent(&actions(&mut node));
        let [Message::StartFlow { flow, .. }] = begun[..] else { panic!("{begun:?}") };
        node.handle_message(0, node_id(2), Message::Ready { flow }, &mine);
        let reads = actions(&mut node);
        let [Action::LookUp(Lookup::Read(ReadRequest { bytes_max, .. }))] = reads[..] else {
            panic!("{reads:?}")
        };
        if is_refused {
            node.handle_message(0, node_id(2), Message::Unready { flow }, &mine);
        } else {
            node.handle_disconnected(node_id(2), &mine);
            node.handle_connected(node_id(2), &mine);
        }
        actions(&mut node);
        bytes_max
    };
    let window_bytes = first_read(true);
    assert!(first_read(false) < window_bytes);
    assert_eq!(first_read(false), window_bytes, "the peer has reconnected");
}

/// This also holds after a disconnect.
#[test]
fn the_leader_knows_what_a_follower_needs() {
    let mut node = leading_node(place(4096));
    node.set_members([(node_id(1), LEADERS), (node_id(2), 22)].into());
    assert_eq!((node.needed_by(node_id(2)), node.needed_segment()), (None, 0));
    let mine = summary(LEADERS, place(4096));
    let number = lookup_number(&hello(&mut node, place(1024), &mine));
    node.handle_position(node_id(2), number, Some(place(1024)));
    let flow = match &actions(&mut node)[..] {
        [Action::Send { message: Message::StartFlow { flow, .. }, .. }] => *flow,
        other => panic!("{other:?}"),
    };
    assert_eq!(node.needed_by(node_id(2)), None, "the peer may truncate more");
    node.handle_message(0, node_id(2), Message::Ready { flow }, &mine);
    assert_eq!(node.needed_segment(), 1);
    let end = LogPosition { segment: 3, ..place(4096) };
    node.handle_sent(node_id(2), flow, Some(SentPiece { end, bytes: 100 }));
    node.handle_message(0, node_id(2), Message::Ack { flow, durable: end }, &mine);
    assert_eq!((node.needed_segment(), node.first_segment_in_flow()), (3, Some(3)));
    node.handle_disconnected(node_id(2), &mine);
    assert_eq!(node.needed_segment(), 3);
    assert_eq!(node.first_segment_in_flow(), None, "compaction waits for no absent member");
    node.stop_leading();
    assert_eq!(node.needed_segment(), u64::MAX);
}

#[test]
fn compaction_waits_for_a_candidate_only_until_it_leads() {
    let mine = summary(22, place(2048));
    let mut node = new_node(2, &mine, &[(1, LEADERS), (2, 22)]);
    node.handle_connected(node_id(1), &mine);
    let hello = Message::Hello { summary: summary(LEADERS, place(1024)), wants_summary: false };
    node.handle_message(0, node_id(1), hello, &mine);
    actions(&mut node);
    let promised = promise(1);
    node.handle_message(0, node_id(1), Message::Fetch { promised, from: (1, 1024).into() }, &mine);
    let number = lookup_number(&actions(&mut node));
    node.handle_position(node_id(1), number, Some(place(1024)));
    assert_eq!(node.first_segment_in_flow(), Some(1));

    let heartbeat =
        Message::Heartbeat { promised, commit_lsn: Lsn::FIRST, sequence: 1, acked: Vec::new() };
    node.handle_message(0, node_id(1), heartbeat, &mine);
    assert_eq!(node.first_segment_in_flow(), None);
}

#[test]
fn acknowledged_records_stay_within_their_epoch() {
    let mine = summary(22, place(2048));
    let mut node = new_node(2, &mine, &[(1, LEADERS)]);
    node.handle_connected(node_id(1), &mine);
    actions(&mut node);
    for (offset, begins) in [(1024, false), (2048, true)] {
        let at = place(offset);
        let flow = Message::StartFlow { flow: 5, promised: promise(1), at };
        node.handle_message(0, node_id(1), flow, &mine);
        let asked = actions(&mut node);
        assert_eq!(
            asked.iter().any(|action| matches!(action, Action::Run(Operation::Truncate { .. }))),
            begins,
            "{asked:?}"
        );
    }
}

/// A lost directory cannot vote, and is readmitted first. If one of the other three members failed
/// too, the remaining two could not elect a leader.
#[test]
fn a_member_with_a_lost_directory_is_not_removed() {
    let set = [(1, LEADERS), (2, 12), (3, 13), (4, 14), (5, 15)];
    let before = Summary::empty(LEADERS);
    for lost in [None, Some(node_id(5))] {
        let members = set.map(|(number, directory)| (node_id(number), directory));
        let members = Members { lost: lost.into_iter().collect(), ..members.into_iter().collect() };
        let mut node = new_node(1, &before, &set);
        node.campaign_for(0, Epoch::new(1), Sets::of(members));
        node.handle_promised(promise(1), &Summary { promised: promise(1), ..before.clone() });
        let mine = Summary { promised: promise(1), end: place(1024), ..before.clone() };
        node.handle_began(1000, promise(1), &mine);
        node.handle_durable(mine.end, &mine);
        for (peer, directory) in &set[2..] {
            node.handle_connected(node_id(*peer), &mine);
            let summary = Summary { promised: promise(1), ..Summary::empty(*directory) };
            let hello = Message::Hello { summary, wants_summary: false };
            node.handle_message(1000, node_id(*peer), hello, &mine);
            takes_all(&mut node, *peer, mine.end, &mine);
        }
        node.request_change(MembershipChange { node: node_id(4), counts: false });
        let wanted = node.wanted_directories().expect("node 4 is removed, or node 5 readmitted");
        assert_eq!(wanted.contains_key(&node_id(4)), lost.is_some());
    }
}

/// A former leader's last writes end together with its promise.
#[test]
fn an_offer_during_a_promise_gets_a_new_summary() {
    let before = summary(22, place(1024));
    let after = Summary { promised: promise(2), ..summary(22, place(2048)) };
    let offer = |flow, at| Message::StartFlow { flow, promised: promise(2), at };
    for first in [Message::RequestVote(promise(2)), offer(1, place(1024))] {
        let mut node = new_node(2, &before, &[(1, LEADERS), (2, 22)]);
        node.handle_connected(node_id(1), &before);
        let hello = Message::Hello { summary: summary(LEADERS, place(2048)), wants_summary: false };
        node.handle_message(0, node_id(1), hello, &before);
        node.handle_message(0, node_id(1), first, &before);
        assert!(actions(&mut node).contains(&Action::Run(Operation::Promise(promise(2)))));

        node.handle_message(0, node_id(1), offer(2, place(1024)), &before);
        assert_eq!(actions(&mut node), []);
        node.handle_promised(promise(2), &after);
        let messages = sent(&actions(&mut node));
        assert!(
            matches!(&messages[..], [Message::Hello { summary, .. }] if summary.end == after.end),
            "{messages:?}"
        );
        node.handle_message(0, node_id(1), offer(3, place(2048)), &after);
        assert!(matches!(actions(&mut node)[..], [Action::Run(Operation::Truncate { .. })]));
    }
}
