//! Tests of candidates that lose connections or wait for their voters.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{EpochBoundary, LeaderId, Promise};
use cairnlog_format::batch::EpochStart;

use super::*;
use crate::action::Lookup;
use crate::common_tests::{actions, node_id as node};
use crate::members::Members;

const STANDING_MS_MAX: u64 = 1000;

fn own_promise() -> Promise {
    let leader = LeaderId { node: 1, incarnation: 1, nonce: 7 };
    Promise { epoch: Epoch::new(4), leader }
}

fn place(offset: u64) -> LogPosition {
    let lsn = Lsn::new(offset);
    LogPosition { segment: 1, offset, lsn, epoch: Epoch::new(3), link: 5 }
}

/// A replica that has voted, with a log of epoch 3 up to `end`.
fn with_log(number: u64, end: u64) -> Summary {
    let start = EpochStart { lineage_id: 2, incarnation: 9, nonce: 9 };
    let begun = EpochBoundary { epoch: Epoch::new(3), start, after: (0, 0) };
    let promised = own_promise();
    let epochs = vec![begun];
    Summary { promised, epochs, end: place(end), ..Summary::empty(number.into()) }
}

fn members(numbers: &[u64]) -> Members {
    numbers.iter().map(|number| (node(*number), (*number).into())).collect()
}

/// Node 1 of five. It has promised itself epoch 4 and requests votes.
fn candidate() -> (Node, Summary) {
    candidate_with(Sets::of(members(&[1, 2, 3, 4, 5])))
}

fn candidate_with(sets: Sets) -> (Node, Summary) {
    let mine = Summary { promised: Promise::default(), ..with_log(1, 1024) };
    let settings = Settings {
        node: node(1),
        leader: own_promise().leader,
        members: members(&[1, 2, 3, 4, 5]),
        histories: BTreeMap::new(),
        window_bytes: 4096,
        heartbeat_interval_ms: 50,
        lease_ms: 250,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: STANDING_MS_MAX,
    };
    let mut first = Node::new(settings, &mine, 0);
    for peer in 2..=5 {
        first.handle_connected(node(peer), &mine);
    }
    first.campaign_for(0, Epoch::new(4), sets);
    let mine = with_log(1, 1024);
    first.handle_promised(own_promise(), &mine);
    actions(&mut first);
    (first, mine)
}

fn receive_vote(first: &mut Node, peer: u64, end: u64, mine: &Summary) -> Vec<Action> {
    receive_vote_with(first, peer, end, None, mine)
}

fn receive_vote_with(
    first: &mut Node,
    peer: u64,
    end: u64,
    leader_lease: Option<LeaderLease>,
    mine: &Summary,
) -> Vec<Action> {
    let summary = with_log(peer, end);
    let sealed = Message::Vote { promised: own_promise(), summary, leader_lease };
    first.handle_message(1, node(peer), sealed, mine);
    actions(first)
}

fn fetches(from: u64) -> [Action; 1] {
    let message = Message::Fetch { promised: own_promise(), from: (1, 1024).into() };
    [Action::Send { to: node(from), message }]
}

#[test]
fn fetching_continues_with_another_voter() {
    let (mut first, mine) = candidate();
    assert_eq!(receive_vote(&mut first, 2, 4096, &mine), []);
    assert_eq!(receive_vote(&mut first, 3, 4096 + 512, &mine), fetches(3));
    first.handle_disconnected(node(3), &mine);
    assert_eq!(actions(&mut first), [], "two of five are no vote quorum");
    assert_eq!(receive_vote(&mut first, 4, 2048, &mine), fetches(2));
    first.handle_disconnected(node(5), &mine);
    assert_eq!(actions(&mut first), [], "it does not fetch from that node");
    first.handle_disconnected(node(2), &mine);
    assert_eq!(actions(&mut first), []);
    first.handle_connected(node(5), &mine);
    actions(&mut first);
    assert_eq!(receive_vote(&mut first, 5, 1024, &mine), fetches(4));
}

fn actions_but_notes(node: &mut Node) -> Vec<Action> {
    actions(node)
        .into_iter()
        .filter(|action| !matches!(action, Action::LookUp(Lookup::SaveState(_))))
        .collect()
}

/// A leader that hands over has acknowledged records at `local` that no other replica has.
#[test]
fn the_last_records_of_the_old_leader_are_kept() {
    let leader_lease = Some(LeaderLease { leader: Some(node(5)), lease_ms: 200 });
    let waiting = || {
        let (mut first, mine) = candidate();
        assert_eq!(receive_vote_with(&mut first, 2, 1024, leader_lease, &mine), []);
        assert_eq!(
            receive_vote_with(&mut first, 3, 1024, leader_lease, &mine),
            [],
            "the lease goes on"
        );
        (first, mine)
    };
    let (mut first, mine) = waiting();
    assert_eq!(receive_vote(&mut first, 5, 4096, &mine), fetches(5));
    let (mut first, mine) = waiting();
    assert_eq!(
        receive_vote(&mut first, 5, 1024, &mine),
        [Action::Run(Operation::Begin(own_promise()))]
    );
    // Fetching many records would leave the cluster without a leader for long.
    let (mut first, mine) = waiting();
    assert_eq!(receive_vote(&mut first, 5, 1 << 30, &mine), []);
    first.handle_timeout(2);
    assert_eq!(actions_but_notes(&mut first), [Action::Run(Operation::Begin(own_promise()))]);
}

/// An old leader that does not drain votes after the others, because it first syncs its log.
#[test]
fn a_vote_during_a_fetch_is_not_ignored() {
    let (mut first, mine) = candidate();
    receive_vote(&mut first, 2, 1024, &mine);
    assert_eq!(receive_vote(&mut first, 3, 2048, &mine), fetches(3));
    assert_eq!(receive_vote(&mut first, 5, 4096, &mine), []);
    first.handle_fetch_progress(place(2048), place(2048));
    let message = Message::Fetch { promised: own_promise(), from: (1, 2048).into() };
    assert_eq!(actions(&mut first), [Action::Send { to: node(5), message }]);
    first.handle_fetch_progress(place(4096), place(4096));
    assert_eq!(actions(&mut first), [Action::Run(Operation::Begin(own_promise()))]);
}

/// Only a vote quorum of an earlier set knows what that set has committed.
#[test]
fn every_set_must_vote() {
    let newest = Members { since: Epoch::new(4), ..members(&[1, 4, 5]) };
    let sets = Sets { members: newest.clone(), earlier: vec![members(&[1, 2, 3, 4, 5])] };
    let (mut first, mine) = candidate_with(sets);
    assert_eq!(&first.settings.members, &newest);
    assert_eq!(receive_vote(&mut first, 4, 1024, &mine), [], "each set needs three votes");
    assert_eq!(
        receive_vote(&mut first, 2, 1024, &mine),
        [Action::Run(Operation::Begin(own_promise()))]
    );
    let (mut first, mine) = candidate_with(Sets { members: newest, earlier: Vec::new() });
    assert_eq!(receive_vote(&mut first, 2, 1024, &mine), [], "it is in neither set");
    assert_eq!(
        receive_vote(&mut first, 4, 1024, &mine),
        [Action::Run(Operation::Begin(own_promise()))]
    );
}

/// One of two continued alone and then failed. The other one, which has followed it, can lead.
#[test]
fn replaced_sets_need_not_vote() {
    let newest = Members { since: Epoch::new(3), ..members(&[1, 4, 5]) };
    for (since, begins) in [(3, true), (4, false)] {
        let newest = Members { since: Epoch::new(since), ..newest.clone() };
        let (mut first, mine) =
            candidate_with(Sets { members: newest, earlier: vec![members(&[2])] });
        let begun = [Action::Run(Operation::Begin(own_promise()))];
        assert_eq!(
            receive_vote(&mut first, 4, 1024, &mine) == begun,
            begins,
            "epoch 3 has started"
        );
    }
}

#[test]
fn a_leader_counts_by_its_own_set() {
    let (mut first, mine) = candidate();
    let hello = |from: u64, members: Members| {
        let summary = Summary { members, ..with_log(from, 1024) };
        Message::Hello { summary, wants_summary: false }
    };
    first.handle_message(0, node(2), hello(2, Members::default()), &mine);
    receive_vote(&mut first, 2, 1024, &mine);
    receive_vote(&mut first, 3, 1024, &mine);
    first.handle_began(5, own_promise(), &mine);
    let mut later = Members { since: Epoch::new(5), ..members(&[1, 2, 3, 4, 5]) };
    later.directories.insert(node(2), 22);
    first.handle_message(6, node(3), hello(3, later.clone()), &mine);
    assert_eq!(&first.settings.members, &later);
    assert!(first.leads() && first.counts(node(2)), "it leads epoch 4");
}

#[test]
fn vote_requests_are_repeated() {
    let (mut first, mine) = candidate();
    receive_vote(&mut first, 2, 1024, &mine);
    // It stores what it learned of node 2.
    first.handle_timeout(0);
    assert_eq!(actions_but_notes(&mut first), []);
    let due_ms = first.poll_timeout().expect("it repeats its requests");
    assert!(due_ms < STANDING_MS_MAX);
    first.handle_timeout(due_ms);
    let asks =
        |number| Action::Send { to: node(number), message: Message::RequestVote(own_promise()) };
    assert_eq!(actions(&mut first), [asks(3), asks(4), asks(5)]);
}

#[test]
fn progress_extends_a_campaign() {
    let gave_up = |actions: &[Action]| {
        let notice = |action: &Action| matches!(action, Action::Notice(Notice::DidNotLead(..)));
        actions.iter().any(notice)
    };
    let (mut first, mine) = candidate();
    receive_vote(&mut first, 2, 4096, &mine);
    first.handle_timeout(STANDING_MS_MAX);
    assert!(!gave_up(&actions(&mut first)), "there was a response");
    first.handle_timeout(2 * STANDING_MS_MAX - 1);
    assert!(!gave_up(&actions(&mut first)));
    first.handle_timeout(2 * STANDING_MS_MAX);
    assert!(gave_up(&actions(&mut first)));
}
