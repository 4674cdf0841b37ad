//! Tests when one of three nodes campaigns by itself.

use std::collections::BTreeMap;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, Promise};

use super::*;
use crate::action::{Action, Operation, Reason};
use crate::divergence::Summary;
use crate::message::Message;
use crate::node::Settings;
use crate::node_id::NodeId;

fn id(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

fn promise(epoch: u64, number: u64) -> Promise {
    let leader = LeaderId { node: number, incarnation: number.into(), nonce: 7 };
    Promise { epoch: Epoch::new(epoch), leader }
}

/// A node with this promise.
fn member(number: u64, promised: Promise) -> (Node, Summary) {
    let mine = Summary { promised, ..Summary::empty(number.into()) };
    (Node::new(settings(number), &mine, 0), mine)
}

fn settings(number: u64) -> Settings {
    Settings {
        node: id(number),
        leader: promise(1, number).leader,
        members: (1..=3).map(|number| (id(number), number.into())).collect(),
        histories: BTreeMap::new(),
        window_bytes: 4096,
        heartbeat_interval_ms: 50,
        lease_ms: 250,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: 1000,
    }
}

/// Connects the node to others with these promises.
fn connect(node: &mut Node, mine: &Summary, others: &[(u64, Promise)]) {
    for (number, promised) in others {
        let summary = Summary { promised: *promised, ..Summary::empty((*number).into()) };
        node.handle_connected(id(*number), mine);
        let hello = Message::Hello { summary, wants_summary: false };
        node.handle_message(0, id(*number), hello, mine);
    }
}

fn campaigns(number: u64, promised: Promise, others: &[(u64, Promise)]) -> bool {
    let (mut node, mine) = member(number, promised);
    connect(&mut node, &mine, others);
    ManualElection::default().poll_campaign(&node, 0)
}

#[test]
fn the_last_chosen_node_campaigns() {
    let first = promise(4, 1);
    let second = promise(5, 2);
    assert!(campaigns(1, first, &[(2, first)]));
    assert!(!campaigns(1, first, &[]), "no vote quorum is connected");
    assert!(!campaigns(1, first, &[(2, second)]), "the other node was promoted later");
    assert!(!campaigns(1, second, &[(2, second)]), "the other node was promoted");
    assert!(!campaigns(2, first, &[(1, first)]));
    let none = Promise::default();
    assert!(campaigns(1, none, &[(2, none), (3, none)]), "first node of a new cluster");
    assert!(!campaigns(2, none, &[(1, none), (3, none)]));
    assert!(!campaigns(1, none, &[(2, none)]), "the third node may have been promoted");
}

/// The other node does not count, and has no records that this one lacks.
#[test]
fn one_of_two_campaigns_if_the_other_disk_was_replaced() {
    let own = promise(4, 1);
    let mine = Summary { promised: own, ..Summary::empty(1) };
    let mut settings = settings(1);
    settings.members = [(id(1), 1), (id(2), 2)].into();
    let mut node = Node::new(settings, &mine, 0);
    assert!(!ManualElection::default().poll_campaign(&node, 0), "the other node is not connected");
    let summary = Summary::empty(22);
    node.handle_connected(id(2), &mine);
    node.handle_message(0, id(2), Message::Hello { summary, wants_summary: false }, &mine);
    assert!(ManualElection::default().poll_campaign(&node, 0));
}

#[test]
fn a_refused_promotion_does_not_happen_later() {
    let own = promise(4, 3);
    let (mut node, mine) = member(3, own);
    connect(&mut node, &mine, &[(1, promise(3, 1)), (2, promise(3, 1))]);
    let mut manual_election = ManualElection::default();
    let refused = Notice::DidNotLead(own.epoch, Reason::TooFewPromises);
    manual_election.handle_notice(refused, 0);
    assert!(manual_election.poll_campaign(&node, 10), "no operator waited for it");
    manual_election.handle_notice(refused, 0);
    manual_election.handle_failed_promotion();
    assert!(!manual_election.poll_campaign(&node, 1_000_000));
    manual_election.handle_notice(Notice::Leads(own.epoch), 0);
    assert!(manual_election.poll_campaign(&node, 1_000_000), "a later promotion succeeded");
}

/// The deposed leader's followers promised an epoch to a node that does not become leader.
#[test]
fn a_deposed_leader_campaigns_if_no_other_leads() {
    let own = promise(4, 1);
    let (mut node, mine) = member(1, own);
    connect(&mut node, &mine, &[(2, own), (3, promise(5, 3))]);
    let mut manual_election = ManualElection::default();
    assert!(!manual_election.poll_campaign(&node, 10_000), "it has not led");
    manual_election.handle_notice(Notice::StoppedLeading(own.epoch), 10_000);
    assert!(!manual_election.poll_campaign(&node, 10_000 + DEPOSED_WAIT_MS - 1));
    assert!(manual_election.poll_campaign(&node, 10_000 + DEPOSED_WAIT_MS));
    assert!(
        !manual_election.poll_campaign(&node, 10_000 + DEPOSED_WAIT_MS),
        "pause between attempts"
    );
    manual_election.handle_notice(Notice::Follows(id(3), Epoch::new(5)), 20_000);
    assert!(!manual_election.poll_campaign(&node, 90_000), "another node leads");
    // If it has promised the epoch itself, it waits longer.
    let seal = Message::RequestVote(promise(5, 3));
    manual_election.handle_notice(Notice::StoppedLeading(own.epoch), 90_000);
    node.handle_message(90_000, id(3), seal, &mine);
    assert!(
        std::iter::from_fn(|| node.poll_action())
            .any(|a| matches!(a, Action::Run(Operation::Promise(_))))
    );
    assert!(!manual_election.poll_campaign(&node, 100_000));
    assert!(!manual_election.poll_campaign(&node, 90_000 + DEPOSED_VOTER_WAIT_MS - 1));
    assert!(manual_election.poll_campaign(&node, 90_000 + DEPOSED_VOTER_WAIT_MS));
    // An isolated node does not know whether another one leads.
    node.handle_disconnected(id(2), &mine);
    node.handle_disconnected(id(3), &mine);
    assert!(
        !manual_election.poll_campaign(&node, 200_000)
            && !manual_election.poll_campaign(&node, 300_000)
    );
}

/// Node 2 was promoted during a partition, and node 1 hears of that from node 3 first.
#[test]
fn a_deposed_leader_waits_for_the_connection_to_its_successor() {
    for does_connect in [true, false] {
        let own = promise(4, 1);
        let (mut node, mine) = member(1, own);
        connect(&mut node, &mine, &[(3, promise(5, 2))]);
        let mut manual_election = ManualElection::default();
        manual_election.handle_notice(Notice::StoppedLeading(own.epoch), 0);
        assert!(!manual_election.poll_campaign(&node, 0));
        assert!(!manual_election.poll_campaign(&node, 5000));

        let mut due_ms = DEPOSED_VOTER_WAIT_MS;
        if does_connect {
            connect(&mut node, &mine, &[(2, promise(5, 2))]);
            due_ms = 6000 + DEPOSED_WAIT_MS;
        }
        assert!(!manual_election.poll_campaign(&node, 6000));
        assert!(!manual_election.poll_campaign(&node, due_ms - 1));
        assert!(manual_election.poll_campaign(&node, due_ms), "node 2 does not lead");
    }
}
