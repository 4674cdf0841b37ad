//! Tests which followers the leader waits for, and how far behind they are.

use std::collections::BTreeMap;

use cairnlog_engine::replica::{EpochBoundary, LeaderId, Promise};
use cairnlog_format::batch::EpochStart;
use cairnlog_protocol::action::{Action, Lookup};
use cairnlog_protocol::divergence::Summary;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node::Settings;

use super::*;

const SEGMENT_BYTES: u64 = 1 << 20;
const OUT_OF_SERVICE_MS: u64 = 1000;

fn node_id(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

fn place(segment: u64, offset: u64, lsn: u64) -> LogPosition {
    LogPosition { segment, offset, lsn: Lsn::new(lsn), epoch: Epoch::new(1), link: 9 }
}

fn summary(incarnation: u128, promise: Promise, end: LogPosition) -> Summary {
    let start = EpochStart { lineage_id: 2, incarnation: 11, nonce: 7 };
    let begun = EpochBoundary { epoch: Epoch::new(1), start, after: (0, 0) };
    Summary {
        promised: promise,
        epochs: if end == LogPosition::START { Vec::new() } else { vec![begun] },
        end,
        ..Summary::empty(incarnation)
    }
}

/// Node 1 leads three nodes. Its log is durable up to `end`, that of node 2 up to `theirs`; node 3
/// never connected.
fn leading(end: LogPosition, theirs: LogPosition) -> Node {
    let leader = LeaderId { node: 1, incarnation: 11, nonce: 7 };
    let promise = Promise { epoch: Epoch::new(1), leader };
    let settings = Settings {
        node: node_id(1),
        leader,
        members: [(node_id(1), 11), (node_id(2), 22), (node_id(3), 33)].into(),
        histories: BTreeMap::new(),
        window_bytes: 4096,
        heartbeat_interval_ms: 50,
        lease_ms: 250,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: 1000,
    };
    let new = summary(11, Promise::default(), LogPosition::START);
    let mut node = Node::new(settings, &new, 0);
    node.handle_connected(node_id(2), &new);
    let say = |node: &mut Node, message, mine: &Summary| {
        node.handle_message(0, node_id(2), message, mine);
    };
    let hello = summary(22, Promise::default(), LogPosition::START);
    say(&mut node, Message::Hello { summary: hello, wants_summary: false }, &new);
    node.campaign(0);
    let mine = summary(11, promise, LogPosition::START);
    node.handle_promised(promise, &mine);
    let sealed = summary(22, promise, LogPosition::START);
    say(&mut node, Message::Vote { promised: promise, summary: sealed, leader_lease: None }, &mine);
    let mine = summary(11, promise, end);
    node.handle_began(0, promise, &mine);
    node.handle_durable(end, &mine);
    let hello = summary(22, promise, theirs);
    say(&mut node, Message::Hello { summary: hello, wants_summary: false }, &mine);
    let asked = std::iter::from_fn(|| node.poll_action()).find_map(|action| match action {
        Action::LookUp(Lookup::Position { number, .. }) => Some(number),
        _ => None,
    });
    node.handle_position(node_id(2), asked.expect("its place is looked for"), Some(theirs));
    let offered = std::iter::from_fn(|| node.poll_action()).find_map(|action| match action {
        Action::Send { message: Message::StartFlow { flow, .. }, .. } => Some(flow),
        _ => None,
    });
    say(&mut node, Message::Ready { flow: offered.expect("it is offered") }, &mine);
    assert!(node.leads());
    node
}

#[test]
fn all_waits_for_a_silent_member_until_it_is_out_of_service() {
    let end = place(1, 8192, 9);
    let node = leading(end, end);
    let mut snapshot =
        StatusSource::new(SegmentLengths::constant(SEGMENT_BYTES), OUT_OF_SERVICE_MS, None);
    let all = |snapshot: &mut StatusSource, now_ms| {
        snapshot.ack_progress(&node, end, end.lsn, now_ms).all_lsn
    };
    assert_eq!(all(&mut snapshot, 0), LogPosition::START.lsn, "node 3 is waited for");
    assert_eq!(all(&mut snapshot, OUT_OF_SERVICE_MS - 1), LogPosition::START.lsn);
    assert_eq!(all(&mut snapshot, OUT_OF_SERVICE_MS), end.lsn, "and not for ever");
    let status = snapshot.status(&node, OUT_OF_SERVICE_MS, end);
    let service = |f: &FollowerStatus| (f.node_id, f.in_service, f.connected);
    assert_eq!(
        status.followers.values().map(service).collect::<Vec<_>>(),
        [(2, true, true), (3, false, false)]
    );
}

/// The process of the leader stopped for a minute.
#[test]
fn a_suspension_puts_no_follower_out_of_service() {
    let end = place(1, 8192, 9);
    let node = leading(end, end);
    let mut snapshot = StatusSource::new(
        SegmentLengths::constant(SEGMENT_BYTES),
        OUT_OF_SERVICE_MS,
        Some(OUT_OF_SERVICE_MS),
    );
    for (now_ms, in_service) in [(0, true), (900, true), (60_900, true), (61_000, false)] {
        let progress = snapshot.ack_progress(&node, end, Lsn::FIRST, now_ms);
        assert_eq!(progress.degraded, !in_service, "at {now_ms}");
        let status = snapshot.status(&node, now_ms, end);
        assert_eq!(status.followers[&node_id(3)].in_service, in_service, "at {now_ms}");
    }
}

#[test]
fn a_follower_with_progress_is_still_behind() {
    let end = place(3, 8192, 90);
    let theirs = place(1, 4096, 5);
    let node = leading(end, theirs);
    let mut snapshot =
        StatusSource::new(SegmentLengths::constant(SEGMENT_BYTES), OUT_OF_SERVICE_MS, None);
    snapshot.ack_progress(&node, end, theirs.lsn, 0);
    let status = snapshot.status(&node, 700, end);
    let follower = &status.followers[&node_id(2)];
    assert_eq!((follower.node_id, follower.durable_lsn), (2, theirs.lsn.get()));
    assert_eq!((follower.behind_ms, follower.in_service), (700, true));
    assert_eq!(follower.behind_bytes, 2 * SEGMENT_BYTES + 4096);
}

/// Acknowledgements name every replica that has the record, even one that disconnected.
#[test]
fn a_disconnected_follower_keeps_its_records() {
    let end = place(1, 8192, 9);
    let mut node = leading(end, end);
    let mut snapshot =
        StatusSource::new(SegmentLengths::constant(SEGMENT_BYTES), OUT_OF_SERVICE_MS, None);
    let having = |snapshot: &mut StatusSource, node: &Node| {
        let progress = snapshot.ack_progress(node, end, end.lsn, 0);
        progress.having(end.lsn).iter().map(|node| node.get()).collect::<Vec<_>>()
    };
    snapshot.update_follower_progress(&node, end, 0);
    let mine = summary(11, node.promised(), end);
    node.handle_disconnected(node_id(2), &mine);
    assert_eq!(having(&mut snapshot, &node), [1, 2]);
    // It reconnects, first with its directory and then with a new one.
    for (incarnation, expected) in [(22, [1, 2].as_slice()), (23, &[1])] {
        node.handle_connected(node_id(2), &mine);
        assert_eq!(having(&mut snapshot, &node), [1, 2], "it has not reported its log");
        let hello = summary(incarnation, node.promised(), LogPosition::START);
        let hello = Message::Hello { summary: hello, wants_summary: false };
        node.handle_message(0, node_id(2), hello, &mine);
        assert_eq!(having(&mut snapshot, &node), expected, "{incarnation}");
        node.handle_disconnected(node_id(2), &mine);
    }
}

#[test]
fn a_new_directory_is_not_credited_with_the_records_of_the_old_one() {
    let end = place(3, 8192, 90);
    let mut node = leading(end, end);
    let mut snapshot =
        StatusSource::new(SegmentLengths::constant(SEGMENT_BYTES), OUT_OF_SERVICE_MS, None);
    snapshot.update_follower_progress(&node, end, 0);
    assert_eq!(snapshot.status(&node, 0, end).followers[&node_id(2)].behind_bytes, 0);

    let mine = summary(11, node.promised(), end);
    node.handle_disconnected(node_id(2), &mine);
    node.handle_connected(node_id(2), &mine);
    let empty = summary(23, node.promised(), LogPosition::START);
    let hello = Message::Hello { summary: empty, wants_summary: false };
    node.handle_message(0, node_id(2), hello, &mine);
    snapshot.update_follower_progress(&node, end, 0);
    let status = snapshot.status(&node, 0, end);
    let follower = &status.followers[&node_id(2)];
    assert_eq!(follower.durable_lsn, LogPosition::START.lsn.get());
    assert!(follower.behind_bytes > 2 * SEGMENT_BYTES, "{follower:?}");
}

#[test]
fn a_follower_that_needs_trimmed_records_is_reported() {
    let end = place(3, 8192, 90);
    let theirs = place(1, 4096, 5);
    let node = leading(end, theirs);
    assert_eq!(
        (node.needed_by(node_id(2)), node.needed_by(node_id(3))),
        (Some((1, 4096).into()), None)
    );
    assert_eq!(node.needed_segment(), 0, "node 3 may need all of it");
    let mut snapshot =
        StatusSource::new(SegmentLengths::constant(SEGMENT_BYTES), OUT_OF_SERVICE_MS, None);
    snapshot.ack_progress(&node, end, theirs.lsn, 0);
    for (first_segment, retained) in [(0, true), (1, true), (2, false), (3, false)] {
        snapshot.update_retained(&node, first_segment, (0, 0).into());
        let status = snapshot.status(&node, 700, end);
        let retained_by_node = |f: &FollowerStatus| (f.node_id, f.retained);
        let retained_by_node: Vec<_> = status.followers.values().map(retained_by_node).collect();
        assert_eq!(retained_by_node, [(2, retained), (3, true)], "{first_segment}");
    }
    snapshot.update_retained(&node, 2, (1, 4096).into());
    let status = snapshot.status(&node, 700, end);
    assert!(status.followers[&node_id(2)].retained, "it ends where the log begins");
}

#[test]
fn acks_degrade_to_local_without_a_quorum() {
    const AFTER_MS: u64 = 500;
    let end = place(1, 8192, 9);
    let theirs = place(1, 4096, 5);
    let node = leading(end, theirs);
    let mut snapshot = StatusSource::new(
        SegmentLengths::constant(SEGMENT_BYTES),
        OUT_OF_SERVICE_MS,
        Some(AFTER_MS),
    );
    let mut degraded = |durable: u64, commit: u64, now_ms| {
        let durable = place(1, 8192, durable);
        snapshot.ack_progress(&node, durable, Lsn::new(commit), now_ms).degraded
    };
    assert!(!degraded(9, 9, 1000), "all is committed");
    assert!(!degraded(20, 9, 2000), "for how long it waits is counted from here");
    assert!(!degraded(20, 12, 2400));
    assert!(!degraded(30, 12, 2400 + AFTER_MS - 1));
    assert!(degraded(30, 12, 2400 + AFTER_MS));
    assert!(degraded(40, 12, 9000), "as long as nothing is committed");
    assert!(degraded(50, 20, 9010), "the backlog comes first");
    assert!(degraded(55, 20, 9012), "and not what is appended between two acknowledgements");
    assert!(degraded(60, 39, 9020));
    assert!(!degraded(70, 40, 9030), "what waited when the quorum came back is committed");
    assert!(!degraded(70, 40, 9030 + AFTER_MS - 1));
    assert!(degraded(70, 40, 9030 + AFTER_MS));
    let because = snapshot.status(&node, 9999, end).degraded_because();
    assert!(
        because.is_some_and(|because| because.contains("only the leader's fsync")),
        "{because:?}"
    );
}
