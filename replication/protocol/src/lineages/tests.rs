//! Tests a node whose log was continued in another lineage. Its own one is 2, that of
//! `Summary::empty`.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::EpochBoundary;
use cairnlog_format::batch::EpochStart;

use super::*;
use crate::common_tests::{
    LEADERS, actions, new_leader_of_three, node_id as node, promise, sent, start,
};
use crate::view::RoleKind;

fn lineages(known: &[(u128, bool)]) -> Lineages {
    Lineages { log_id: 1, known: known.iter().copied().collect() }
}

fn tell(to: &mut Node, known: &[(u128, bool)]) -> Vec<Action> {
    let message = Message::Lineages { lineage_id: 9, lineages: lineages(known) };
    to.handle_message(2000, node(2), message, &Summary::empty(LEADERS));
    actions(to)
}

/// LINEAGE-1.
#[test]
fn a_leader_stops_when_its_lineage_was_given_up() {
    let mut leader = new_leader_of_three();
    let done = tell(&mut leader, &[(2, true), (9, false)]);
    assert!(done.contains(&Action::StopLeading), "{done:?}");
    assert!(done.contains(&Action::Notice(Notice::Lineage(Some(Conflict::GivenUp)))), "{done:?}");
    assert!(
        done.contains(&Action::LookUp(Lookup::SaveLineages(lineages(&[(2, true), (9, false)])))),
        "{done:?}"
    );
    assert_eq!(sent(&done).len(), 2, "it tells both peers: {done:?}");
    assert_eq!(leader.role(), RoleKind::Learner);
    let mine = Summary::empty(LEADERS);
    leader.campaign(3000);
    leader.handle_message(3000, node(2), Message::RequestVote(promise(9)), &mine);
    leader.handle_disconnected(node(2), &mine);
    leader.handle_connected(node(2), &mine);
    let said = sent(&actions(&mut leader));
    assert!(matches!(said[..], [Message::Lineages { .. }]), "it says nothing else: {said:?}");
}

/// Nodes of older versions send no lineages, but their log has the epochs.
#[test]
fn the_log_of_a_peer_shows_its_lineages() {
    let mut leader = new_leader_of_three();
    let begun = |epoch, lineage_id| {
        let start = EpochStart { lineage_id, ..start(7) };
        EpochBoundary { epoch: Epoch::new(epoch), start, after: (0, 0) }
    };
    let mine = Summary::empty(LEADERS);
    let theirs = Summary::empty(13);
    let summary = Summary { lineage_id: 9, epochs: vec![begun(1, 2), begun(2, 9)], ..theirs };
    leader.handle_message(2000, node(3), Message::Hello { summary, wants_summary: false }, &mine);
    assert_eq!(leader.lineage_conflict(), Some(Conflict::GivenUp));
}

/// LINEAGE-3.
#[test]
fn a_new_superblock_gives_up_no_lineage() {
    let start = EpochStart { lineage_id: 2, ..start(7) };
    let begun = EpochBoundary { epoch: Epoch::new(1), start, after: (0, 0) };
    let repaired = Summary { lineage_id: 9, epochs: vec![begun], ..Summary::empty(13) };
    assert_eq!(Lineages::of(&repaired).known, [(9, false)].into());
    let mut leader = new_leader_of_three();
    let mine = Summary::empty(LEADERS);
    let hello = Message::Hello { summary: repaired, wants_summary: false };
    leader.handle_message(2000, node(3), hello, &mine);
    assert!(leader.leads() && leader.lineage_conflict().is_none());
}

/// LINEAGE-2.
#[test]
fn a_claim_without_a_common_history_is_ignored() {
    let mut leader = new_leader_of_three();
    for known in [&[(9, false)][..], &[(8, true), (9, false)]] {
        let done = tell(&mut leader, known);
        assert!(
            done.iter().all(|done| matches!(done, Action::Notice(Notice::ForeignLog(_)))),
            "{done:?}"
        );
    }
    leader.handle_lineages(&Lineages { log_id: 5, ..lineages(&[(2, true), (9, false)]) });
    assert_eq!(actions(&mut leader), []);
    assert!(leader.leads());
}

#[test]
fn a_disputed_lineage_continues_when_the_other_one_gives_way() {
    let mut leader = new_leader_of_three();
    tell(&mut leader, &[(1, true), (2, false)]);
    assert!(leader.leads(), "its own lineage is the newer one");
    tell(&mut leader, &[(1, true), (3, false)]);
    assert_eq!((leader.lineage_conflict(), leader.leads()), (Some(Conflict::Disputed), false));
    let done = tell(&mut leader, &[(1, true), (2, false), (3, true)]);
    assert!(done.contains(&Action::Notice(Notice::Lineage(None))), "{done:?}");
    assert_eq!(leader.role(), RoleKind::Follower);
    leader.campaign(3000);
    assert_eq!(leader.role(), RoleKind::Candidate);
}

/// LINEAGE-4.
#[test]
fn knowledge_merges_in_any_order() {
    let all = [
        lineages(&[(1, false), (2, false)]),
        lineages(&[(1, true), (3, false)]),
        lineages(&[(1, true), (2, true), (4, false)]),
    ];
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let mut known = lineages(&[(1, false)]);
        order.into_iter().for_each(|nth| _ = known.merge(1, &all[nth]));
        assert_eq!(known, lineages(&[(1, true), (2, true), (3, false), (4, false)]), "{order:?}");
        assert!(all.iter().all(|theirs| !known.merge(1, theirs)));
    }
}

/// LINEAGE-5.
#[test]
fn a_conflict_of_log_1_stops_another_log() {
    let mut leader = new_leader_of_three();
    leader.handle_first_log_conflict(Some(Conflict::Disputed));
    let done = actions(&mut leader);
    assert!(done.contains(&Action::StopLeading), "{done:?}");
    leader.campaign(3000);
    let mine = Summary::empty(LEADERS);
    leader.handle_message(3000, node(2), Message::RequestVote(promise(9)), &mine);
    assert_eq!(leader.role(), RoleKind::Learner);
    assert_eq!(sent(&actions(&mut leader)).len(), 0);

    leader.handle_first_log_conflict(None);
    assert_eq!(leader.role(), RoleKind::Follower);
    assert!(!leader.lineages.has_given_up());
}
