//! Shared helpers for the tests of one node. Node 1 leads unless a test says otherwise.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise};
use cairnlog_format::batch::EpochStart;

use super::action::{Action, Lookup};
use super::divergence::Summary;
use super::members::Sets;
use super::message::Message;
use super::node::{Node, Settings};
use super::node_id::NodeId;
use crate::action::SentPiece;

/// The leader's directory.
pub(super) const LEADERS: u128 = 11;
/// Three nodes and their directories.
pub(super) const SET: [(u64, u128); 3] = [(1, LEADERS), (2, 12), (3, 13)];

pub(super) fn node_id(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

pub(super) fn leader() -> LeaderId {
    LeaderId { node: 1, incarnation: LEADERS, nonce: 7 }
}

pub(super) fn promise(epoch: u64) -> Promise {
    Promise { epoch: Epoch::new(epoch), leader: leader() }
}

/// The epoch start of a leader with this process id.
pub(super) fn start(nonce: u128) -> EpochStart {
    EpochStart { lineage_id: 2, incarnation: LEADERS, nonce }
}

/// A node with this summary and these members (numbers and directories).
pub(super) fn new_node(number: u64, mine: &Summary, members: &[(u64, u128)]) -> Node {
    let leader = LeaderId { node: number, incarnation: mine.incarnation, nonce: 7 };
    let settings = Settings {
        node: node_id(number),
        leader,
        members: members.iter().map(|(number, directory)| (node_id(*number), *directory)).collect(),
        histories: BTreeMap::new(),
        window_bytes: 4096,
        heartbeat_interval_ms: 50,
        lease_ms: 250,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: 1000,
    };
    Node::new(settings, mine, 0)
}

/// Node 1 leads alone in the epoch that `own_summary` promises. Node 2 is connected.
pub(super) fn new_leader(before: &Summary, mine: &Summary) -> Node {
    let promised = mine.promised;
    let mut node = new_node(1, before, &[(1, LEADERS)]);
    node.raise_max_known_epoch(Epoch::new(promised.epoch.get() - 1));
    node.campaign(0);
    node.handle_promised(promised, &Summary { promised, ..before.clone() });
    node.handle_began(0, promised, mine);
    node.handle_connected(node_id(2), mine);
    assert!(node.leads());
    actions(&mut node);
    node
}

pub(super) fn new_leader_of_three() -> Node {
    new_leader_of(&SET)
}

/// The first of these nodes leads an epoch that began at 1000 ms. The others are connected.
pub(super) fn new_leader_of(set: &[(u64, u128)]) -> Node {
    let before = Summary::empty(LEADERS);
    let mut node = new_node(1, &before, set);
    let mine = Summary { promised: promise(1), ..before.clone() };
    for (peer, directory) in &set[1..] {
        node.handle_connected(node_id(*peer), &before);
        let hello = Message::Hello { summary: Summary::empty(*directory), wants_summary: false };
        node.handle_message(0, node_id(*peer), hello, &before);
    }
    let members = set.iter().map(|(number, directory)| (node_id(*number), *directory));
    node.campaign_for(0, Epoch::new(1), Sets::of(members.collect()));
    node.handle_promised(promise(1), &mine);
    let summary = Summary { promised: promise(1), ..Summary::empty(12) };
    let sealed = Message::Vote { promised: promise(1), summary, leader_lease: None };
    node.handle_message(0, node_id(2), sealed, &mine);
    node.handle_began(1000, promise(1), &Summary { end: end(1, 1), ..mine });
    assert_eq!(node.led_epoch(), Some(Epoch::new(1)));
    actions(&mut node);
    node
}

/// The end of a log, without segment and offset.
pub(super) fn end(epoch: u64, lsn: u64) -> LogPosition {
    LogPosition { epoch: Epoch::new(epoch), lsn: Lsn::new(lsn), ..LogPosition::START }
}

pub(super) fn actions(node: &mut Node) -> Vec<Action> {
    std::iter::from_fn(|| node.poll_action()).collect()
}

/// A connected peer acknowledges the leader's log up to `end`.
pub(super) fn takes_all(node: &mut Node, peer: u64, end: LogPosition, mine: &Summary) {
    let peer = node_id(peer);
    let asked = actions(node).into_iter().find_map(|action| match action {
        Action::LookUp(Lookup::Position { peer: of, number, .. }) if of == peer => Some(number),
        _ => None,
    });
    node.handle_position(peer, asked.expect("the flow is looked up"), Some(LogPosition::START));
    let flow = sent(&actions(node)).into_iter().find_map(|message| match message {
        Message::StartFlow { flow, .. } => Some(flow),
        _ => None,
    });
    let flow = flow.expect("the flow starts");
    node.handle_message(1001, peer, Message::Ready { flow }, mine);
    node.handle_sent(peer, flow, Some(SentPiece { end, bytes: 512 }));
    node.handle_message(1002, peer, Message::Ack { flow, durable: end }, mine);
    actions(node);
}

pub(super) fn sent(actions: &[Action]) -> Vec<Message> {
    let sent = |action: &Action| match action {
        Action::Send { message, .. } => Some(message.clone()),
        _ => None,
    };
    actions.iter().filter_map(sent).collect()
}
