//! Tests of directories that are older copies, and of some that only seem to be.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise};

use super::*;
use crate::common_tests::{actions, node_id as node};
use crate::node::Settings;

fn promise(epoch: u64, number: u64) -> Promise {
    let leader = LeaderId { node: number, incarnation: number.into(), nonce: 7 };
    Promise { epoch: Epoch::new(epoch), leader }
}

/// A position in a log of epoch 1.
fn place(offset: u64) -> LogPosition {
    LogPosition { segment: 1, offset, lsn: Lsn::new(offset), epoch: Epoch::new(1), link: 5 }
}

/// The summary of a node.
fn summary(number: u64, epoch: u64, end: LogPosition) -> Summary {
    Summary {
        promised: promise(epoch, 1),
        end,
        start_counter: 3,
        nonce: 30,
        ..Summary::empty(number.into())
    }
}

fn new_node(number: u64, histories: BTreeMap<NodeId, MemberHistory>) -> Node {
    let mine = summary(number, 1, place(512));
    let settings = Settings {
        node: node(number),
        leader: LeaderId { node: number, incarnation: number.into(), nonce: 7 },
        members: (1..=3).map(|number| (node(number), number.into())).collect(),
        histories,
        window_bytes: 4096,
        heartbeat_interval_ms: 50,
        lease_ms: 250,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: 1000,
    };
    Node::new(settings, &mine, 0)
}

/// Node 3. It has this summary of node 2, and follows node 1.
fn third_with_history(said: &Summary) -> Node {
    let mut third = new_node(3, BTreeMap::new());
    let mine = summary(3, 1, place(512));
    for peer in [1, 2] {
        third.handle_connected(node(peer), &mine);
    }
    third.handle_message(0, node(1), hello(&summary(1, 1, place(512))), &mine);
    third.handle_message(0, node(2), hello(said), &mine);
    let acked = vec![(node(2), (1, 2048).into())];
    let promised = promise(1, 1);
    let commit_lsn = Lsn::NONE;
    let heartbeat = Message::Heartbeat { promised, commit_lsn, sequence: 1, acked };
    third.handle_message(0, node(1), heartbeat, &mine);
    assert!(third.counts(node(2)));
    third
}

fn hello(said: &Summary) -> Message {
    Message::Hello { summary: said.clone(), wants_summary: false }
}

/// Node 2 reconnects with this summary and answers the question. Returns whether it still counts,
/// and the resulting actions.
fn reconnect(third: &mut Node, said: &Summary) -> (bool, Vec<Action>) {
    let mine = summary(3, 1, place(512));
    let asked = reconnect_with_less(third, said);
    let mut done = actions(third);
    if let Some(number) = asked {
        assert!(!third.counts(node(2)), "it does not count before it answers");
        let response = Message::Answer { number, summary: said.clone() };
        third.handle_message(9, node(2), response, &mine);
        done.append(&mut actions(third));
    }
    (third.counts(node(2)), done)
}

/// Node 2 reconnects with this summary. Returns the number of the question to it.
fn reconnect_with_less(third: &mut Node, said: &Summary) -> Option<u64> {
    let mine = summary(3, 1, place(512));
    actions(third);
    third.handle_disconnected(node(2), &mine);
    third.handle_connected(node(2), &mine);
    third.handle_message(9, node(2), hello(said), &mine);
    let number = |action: Action| match action {
        Action::Send { message: Message::Question { number }, .. } => Some(number),
        _ => None,
    };
    actions(third).into_iter().find_map(number)
}

fn forgets(change: impl Fn(&mut Summary)) -> bool {
    let first = summary(2, 1, place(2048));
    let mut third = third_with_history(&first);
    let mut again = Summary { start_counter: 4, nonce: 40, ..first };
    change(&mut again);
    let (counts, actions) = reconnect(&mut third, &again);
    let noticed = actions.contains(&Action::Notice(Notice::RolledBack(node(2))));
    let noted = actions.iter().any(|action| match action {
        Action::LookUp(Lookup::SaveState(notes)) => notes.members.lost.contains(&node(2)),
        _ => false,
    });
    assert_eq!((noticed, noted), (!counts, !counts));
    !counts
}

/// Fault K6.
#[test]
fn k6_an_old_copy_does_not_count() {
    assert!(!forgets(|_| {}), "nothing is missing");
    assert!(forgets(|again| again.end = place(1024)), "it had acknowledged more");
    assert!(forgets(|again| again.promised = promise(0, 1)), "it had promised a later epoch");
    assert!(forgets(|again| again.start_counter = 2), "it had been started more often");
    assert!(forgets(|again| again.start_counter = 3), "another process had used this start");
    assert!(!forgets(|again| (again.start_counter, again.nonce) = (3, 30)), "the same process");
}

/// Records that were not acknowledged in the last promised epoch may be missing.
#[test]
fn truncation_by_a_later_leader_is_no_rollback() {
    assert!(!forgets(|again| (again.promised, again.end) = (promise(2, 1), place(1024))));
    assert!(!forgets(|again| again.end = place(2048)));
}

/// The summary may be older than what other nodes have reported.
#[test]
fn an_overtaken_summary_is_no_rollback() {
    let first = summary(2, 1, place(2048));
    let mut third = third_with_history(&first);
    let mine = summary(3, 1, place(512));
    let again = Summary { start_counter: 4, nonce: 40, ..first.clone() };
    let overtaken = Summary { end: place(1024), ..again.clone() };
    let number =
        reconnect_with_less(&mut third, &overtaken).expect("the node must repeat its summary");
    assert!(!third.counts(node(2)));
    let earlier = Message::Answer { number: number + 1, summary: overtaken };
    third.handle_message(9, node(2), earlier, &mine);
    assert!(!third.counts(node(2)), "this answers another question");
    third.handle_message(9, node(2), Message::Answer { number, summary: again }, &mine);
    assert!(third.counts(node(2)));
    assert!(!actions(&mut third).contains(&Action::Notice(Notice::RolledBack(node(2)))));
}

/// Fault K6: other nodes, and the rolled back node itself, adopt the result.
#[test]
fn k6_all_nodes_learn_of_a_rollback() {
    let said = summary(2, 1, place(2048));
    let mut third = third_with_history(&said);
    let all: Members = [(node(1), 1), (node(2), 2), (node(3), 3)].into();
    let lost = Members { lost: [node(2)].into(), ..all };
    let mine = summary(3, 1, place(512));
    let first = Summary { members: lost.clone(), ..summary(1, 1, place(512)) };
    third.handle_message(9, node(1), hello(&first), &mine);
    assert!(!third.counts(node(2)));
    actions(&mut third);
    third.handle_state_saved(&Summary { members: lost.clone(), ..mine });
    let told = actions(&mut third);
    let tells = |to: u64| {
        let says = |message: &Message| match message {
            Message::Hello { summary, .. } => summary.members == lost,
            _ => false,
        };
        told.iter().any(|action| match action {
            Action::Send { to: peer, message } => *peer == node(to) && says(message),
            _ => false,
        })
    };
    assert!(tells(1) && tells(2), "both peers are told when it is durable: {told:?}");

    let mut second = new_node(2, BTreeMap::new());
    let own = summary(2, 1, place(1024));
    second.handle_connected(node(1), &own);
    second.campaign(0);
    assert!(second.is_member());
    second.handle_message(9, node(1), hello(&first), &own);
    assert!(!second.is_member());
    let said = actions(&mut second);
    let gave_up =
        |action: &Action| matches!(action, Action::Notice(Notice::DidNotLead(_, Reason::NoMember)));
    assert!(said.iter().any(gave_up), "the campaign has ended: {said:?}");
    second.campaign(10);
    assert_eq!(actions(&mut second), Vec::new());
}

/// Fault K6: a candidate ignores the vote of such a directory, and gives it none.
#[test]
fn k6_its_vote_does_not_count() {
    let mut third = third_with_history(&summary(2, 1, place(2048)));
    let again = Summary { start_counter: 4, ..summary(2, 1, place(1024)) };
    let (counts, _) = reconnect(&mut third, &again);
    assert!(!counts);
    let mine = summary(3, 1, place(512));
    third.handle_message(10, node(2), Message::RequestVote(promise(2, 2)), &mine);
    assert_eq!(actions(&mut third), Vec::new(), "it gets no vote");
    third.campaign(10);
    let own = promise(2, 3);
    let mine = Summary { promised: own, ..mine };
    third.handle_promised(own, &mine);
    let theirs = Summary { promised: own, ..again };
    actions(&mut third);
    let sealed = Message::Vote { promised: own, summary: theirs, leader_lease: None };
    third.handle_message(11, node(2), sealed, &mine);
    assert_eq!(
        actions(&mut third),
        Vec::new(),
        "two votes are needed, and its vote does not count"
    );
}

/// The history is stored at intervals, and loaded after a restart.
#[test]
fn k6_the_history_survives_a_restart() {
    let mut third = third_with_history(&summary(2, 1, place(2048)));
    actions(&mut third);
    let due_ms = third.poll_timeout().expect("there is a change to store");
    assert!(due_ms <= STORE_INTERVAL_MS);
    third.handle_timeout(due_ms);
    let noted = actions(&mut third);
    let [Action::LookUp(Lookup::SaveState(notes))] = &noted[..] else { panic!("{noted:?}") };
    assert_eq!(third.poll_timeout(), None);
    let mut restarted = new_node(3, notes.histories.clone());
    let again = Summary { start_counter: 4, ..summary(2, 1, place(1024)) };
    assert!(!reconnect(&mut restarted, &again).0);
}

/// A copy of this directory would otherwise take an older copy of the member's for the newest.
#[test]
fn k6_a_start_is_stored_at_once() {
    let mut third = third_with_history(&summary(2, 1, place(2048)));
    third.handle_timeout(5000);
    actions(&mut third);
    let again = Summary { start_counter: 4, ..summary(2, 1, place(2048)) };
    third.handle_message(5001, node(2), hello(&again), &summary(3, 1, place(512)));
    assert!(third.poll_timeout().is_some_and(|due_ms| due_ms <= 5001));
    third.handle_timeout(5001);
    let noted = actions(&mut third);
    let [Action::LookUp(Lookup::SaveState(notes))] = &noted[..] else { panic!("{noted:?}") };
    assert_eq!(notes.histories[&node(2)].start_counter, 4);
}

/// Fault K6: peers pass the history on.
#[test]
fn k6_peers_share_the_history() {
    let mut third = new_node(3, BTreeMap::new());
    let mine = summary(3, 1, place(512));
    third.handle_connected(node(1), &mine);
    let seen = MemberHistory {
        acked_epoch: Epoch::new(1),
        acked: (1, 2048).into(),
        ..MemberHistory::default()
    };
    let members: Members = (1..=3).map(|number| (node(number), number.into())).collect();
    let first =
        Summary { histories: [(node(2), seen)].into(), members, ..summary(1, 1, place(512)) };
    third.handle_message(0, node(1), hello(&first), &mine);
    let said = actions(&mut third);
    third.handle_connected(node(2), &mine);
    assert!(!reconnect(&mut third, &summary(2, 1, place(1024))).0, "{said:?}");
    // They also pass on what they learned from others.
    third.handle_connected(node(1), &mine);
    let tells = |action: &Action| match action {
        Action::Send { message: Message::Hello { summary, .. }, .. } => summary.histories.len(),
        _ => 0,
    };
    assert!(actions(&mut third).iter().any(|action| tells(action) > 0));
}

/// Nodes of another log know nothing about these members.
#[test]
fn nodes_of_another_log_have_no_history() {
    let mut third = third_with_history(&summary(2, 1, place(2048)));
    let mine = summary(3, 1, place(512));
    let members: Members = [(node(1), 1), (node(2), 2), (node(3), 3)].into();
    let members = Members { lost: [node(2), node(3)].into(), ..members };
    let other = Summary { log_id: 9, members, ..summary(1, 1, place(512)) };
    third.handle_message(9, node(1), hello(&other), &mine);
    assert!(third.counts(node(2)) && third.is_member());
}

/// Fault K6: nodes 1 and 2 are older copies than node 3, because all were restored one after the
/// other.
#[test]
fn k3_restored_members_continue_together() {
    let mine = summary(3, 1, place(2048));
    let all: Members = [(node(1), 1), (node(2), 2), (node(3), 3)].into();
    let members = Members { lost: [node(1), node(2)].into(), ..all };
    let restored = |acked: u64, ends: &[u64]| {
        let seen = MemberHistory {
            acked_epoch: Epoch::new(1),
            acked: (1, acked).into(),
            ..Default::default()
        };
        let mut third = new_node(3, [(node(2), seen)].into());
        third.handle_durable(mine.end, &mine);
        for (peer, end) in (1..).zip(ends) {
            let said = Summary { members: members.clone(), ..summary(peer, 1, place(*end)) };
            third.handle_connected(node(peer), &mine);
            third.handle_message(0, node(peer), hello(&said), &mine);
        }
        third.restored_directories()
    };
    let directories = restored(2048, &[512, 1024]).expect("no record is missing");
    let next = Members { since: Epoch::new(2), directories, ..Members::default() };
    let mut known = members.clone();
    assert!(known.merge(&next));
    assert!((1..=3).all(|number| known.counts(node(number), number.into())), "{known:?}");
    assert_eq!(restored(2048, &[512]), None, "node 2 may have more records");
    assert_eq!(restored(3072, &[512, 1024]), None, "node 2 had acknowledged more");
    assert!(restored(3072, &[512, 3072]).is_some(), "node 2 has these records");
}
