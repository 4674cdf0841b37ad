//! Tests of the register when nodes request epochs in turn.

use super::*;
use crate::common_tests::node_id as node;

fn members(third: u128) -> Members {
    [(node(1), 11), (node(2), 12), (node(3), third)].into()
}

fn leader(node: u64) -> LeaderId {
    LeaderId { node, incarnation: 10 + u128::from(node), nonce: 6 }
}

fn claim(members: &Members, third: Option<u128>) -> EpochRequest {
    let wanted = third.map(|third| self::members(third).directories);
    EpochRequest { above: Epoch::NONE, insists: true, members: members.clone(), wanted }
}

/// Fault K8.
#[test]
fn every_set_since_the_last_active_epoch_must_vote() {
    let known = members(13);
    let first = Register::default().taken(7, leader(1), &claim(&known, None));
    assert_eq!(first.sets, Sets::of(known.clone()), "the first request sets the members");
    let active = first.activated();
    let changing = active.taken(7, leader(1), &claim(&known, Some(23)));
    assert_eq!(changing.sets.earlier, std::slice::from_ref(&known));
    assert_eq!((changing.sets.members.since, changing.epoch), (Epoch::new(2), Epoch::new(2)));
    assert!(changing.sets.members.counts(node(3), 23));
    // That node did not become leader.
    let next = changing.taken(7, leader(2), &claim(&known, None));
    assert_eq!((&next.sets, next.epoch), (&changing.sets, Epoch::new(3)));
    let third = next.taken(7, leader(2), &claim(&known, Some(33)));
    assert_eq!(third.sets.earlier, [known, next.sets.members]);
    let done = third.activated();
    assert!(done.is_active && done.sets.earlier.is_empty());
    assert!(done.sets.members.counts(node(3), 33));
}

#[test]
fn unfinished_changes_of_members_are_limited() {
    let mut register = Register::default().taken(7, leader(1), &claim(&members(13), None));
    for third in 0..20 {
        register = register.taken(7, leader(1), &claim(&members(13), Some(100 + third)));
    }
    assert_eq!(register.sets.earlier.len(), EARLIER_SETS_MAX);
    assert_eq!(register.epoch, Epoch::new(21));
}

#[test]
fn a_repeated_change_counts_once() {
    let known = members(13);
    let mut register = Register::default().taken(7, leader(1), &claim(&known, None));
    for _ in 0..20 {
        register = register.taken(7, leader(1), &claim(&known, Some(23)));
    }
    assert_eq!(register.sets.earlier, std::slice::from_ref(&known));
    let next = register.taken(7, leader(1), &claim(&known, Some(33)));
    assert!(next.sets.members.counts(node(3), 33));
}

#[test]
fn a_request_reports_lost_directories() {
    let known = Members { lost: [node(2)].into(), ..members(13) };
    let register = Register::default().taken(7, leader(1), &claim(&members(13), None)).activated();
    let taken = register.taken(7, leader(1), &claim(&known, Some(23)));
    assert!(taken.sets.iter().all(|set| set.lost == known.lost), "{taken:?}");
}

#[test]
fn a_newer_set_replaces_that_of_the_register() {
    let old = members(13);
    let held = Register::default().taken(7, leader(1), &claim(&old, None)).activated();
    let known = Members { since: Epoch::new(9), ..members(23) };
    let taken = held.taken(7, leader(2), &claim(&known, None));
    assert_eq!(taken.sets, Sets { members: known, earlier: vec![old] });
}

/// Two nodes are disconnected from each other, but both reach the register.
#[test]
fn a_removed_member_changes_nothing() {
    let both: Members = [(node(1), 11), (node(2), 12)].into();
    let alone = |number| Some([(node(number), 10 + u128::from(number))].into());
    let claim = |above, wanted| {
        let above = Epoch::new(above);
        EpochRequest { above, wanted, ..claim(&both, None) }
    };
    let first = Register::default().claimed(7, leader(1), &claim(0, None)).unwrap().activated();
    let second = first.claimed(7, leader(2), &claim(1, None)).unwrap();
    let one = second.claimed(7, leader(1), &claim(2, alone(1))).unwrap();
    let earlier = std::slice::from_ref(&both);
    assert_eq!(one.sets.earlier, earlier, "both sets must vote");
    for register in [&one, &one.activated()] {
        for wanted in [None, alone(2)] {
            let refused = register.claimed(7, leader(2), &claim(3, wanted));
            assert_eq!(refused, Err(EpochGrant::Denied(Epoch::new(3))));
        }
    }
    let again = one.activated().claimed(7, leader(1), &claim(3, Some(both.directories.clone())));
    let again = again.unwrap();
    assert_eq!(again.sets.members.directories, both.directories);
    let back = again.claimed(7, leader(2), &claim(4, None)).unwrap();
    assert_eq!(back.sets.earlier.len(), 1, "the single replica may have committed more");
}

/// Node 1 led two replicas, lost node 2, and requested an epoch alone. The request arrives when
/// node 2 leads and has just restored node 1 as a member.
#[test]
fn a_late_request_changes_no_members() {
    let both: Members = [(node(1), 11), (node(2), 12)].into();
    let claim = |above, wanted| {
        let above = Epoch::new(above);
        EpochRequest { above, wanted, ..claim(&both, None) }
    };
    let first = Register::default().claimed(7, leader(2), &claim(0, None)).unwrap().activated();
    let second = first.claimed(7, leader(1), &claim(1, None)).unwrap();
    let alone = Some([(node(2), 12)].into());
    let late = second.claimed(7, leader(2), &claim(1, alone.clone()));
    assert_eq!(late, Err(EpochGrant::Denied(Epoch::new(2))));
    assert!(
        second.claimed(7, leader(2), &claim(2, alone)).is_ok(),
        "it knows the epoch and insists"
    );
    assert!(second.claimed(7, leader(2), &claim(1, None)).is_ok(), "operators may insist");
}
