//! The decisions of `recover`, for each state of the directory, the backup and the peers.

use std::collections::BTreeSet;

use super::*;
use crate::commands::recover::facts::{PeerState, Present};

/// Node 1 of three has the records below LSN 100, and the backup those below `backup_end_lsn`.
fn facts(relation: Relation, backup_end_lsn: u64) -> Facts {
    let directory = InDirectory {
        first_lsn: 1,
        commit_lsn: 90,
        end_lsn: 100,
        fault: None,
        lost_lsn: None,
        last_ms: Some(500),
        relation: Some(relation),
        shared_lsn: backup_end_lsn.min(100),
        is_given_up: false,
        is_alone: false,
        is_owner: true,
        cold: Cold::Nothing,
    };
    let backup = InBackup {
        first_lsn: 1,
        end_lsn: backup_end_lsn,
        is_cut: false,
        complete_ms: 900,
        cold_end_lsn: None,
    };
    let present = Present { end_lsn: backup_end_lsn, shared_lsn: backup_end_lsn };
    Facts {
        node_id: 1,
        peers: (1..=3).map(|node_id| Peer { node_id, state: PeerState::Silent }).collect(),
        members: [2, 3].into(),
        witness: None,
        lost: BTreeSet::new(),
        logs: [(
            1,
            LogFacts {
                directory: Some(directory),
                backup: Some(backup),
                present: Some(present),
                is_listed: true,
            },
        )]
        .into(),
        to_time_ms: None,
        is_lineage_chosen: false,
        is_directory_chosen: false,
        is_interrupted: false,
        is_level_held: false,
        writers: Writers::Silent,
        is_etcd_key_taken: false,
    }
}

fn first_log(facts: &mut Facts) -> &mut LogFacts {
    facts.logs.get_mut(&1).unwrap()
}

fn own(facts: &mut Facts) -> &mut InDirectory {
    first_log(facts).directory.as_mut().unwrap()
}

fn source(facts: &Facts) -> Source {
    decide(facts).unwrap().logs[&1].source
}

#[track_caller]
fn assert_refused(facts: &Facts, expected: &str) {
    let reason = decide(facts).unwrap_err();
    assert!(reason.contains(expected), "{reason}");
}

/// RECOVERPLAN-2
#[test]
fn the_history_decides_and_not_the_length() {
    assert_eq!(source(&facts(Relation::Contained, 80)), Source::Directory);
    assert_eq!(source(&facts(Relation::Ahead, 120)), Source::Backup);
    assert_eq!(source(&facts(Relation::Ahead, 95)), Source::Backup, "a newer epoch");
    assert_eq!(source(&facts(Relation::NewerLineage, 100)), Source::Backup);
    assert_refused(&facts(Relation::NewerLineage, 50), "the directory goes on to LSN 100");
    assert_eq!(source(&facts(Relation::OlderLineage, 120)), Source::Directory);
    assert_refused(&facts(Relation::Unrelated, 120), "another history");

    let mut unfinished = facts(Relation::OlderLineage, 120);
    own(&mut unfinished).is_owner = false;
    assert_refused(&unfinished, "the backup goes on to LSN 120");

    let mut given_up = facts(Relation::Contained, 80);
    own(&mut given_up).is_given_up = true;
    assert_refused(&given_up, "another node has continued the log");
}

#[test]
fn the_operator_can_choose_the_directory_of_the_same_log() {
    let chosen = |relation| Facts { is_directory_chosen: true, ..facts(relation, 120) };
    for relation in [Relation::Ahead, Relation::NewerLineage, Relation::Unrelated] {
        assert_eq!(source(&chosen(relation)), Source::Directory);
    }
    let mut facts = chosen(Relation::AnotherLog);
    assert_refused(&facts, "another log");
    first_log(&mut facts).directory = None;
    assert_refused(&facts, "the directory has no log");
}

/// RECOVERPLAN-2
#[test]
fn a_pruned_backup_does_not_replace_older_records() {
    let mut facts = facts(Relation::Ahead, 120);
    let pruned = InBackup {
        first_lsn: 60,
        end_lsn: 120,
        is_cut: true,
        complete_ms: 900,
        cold_end_lsn: None,
    };
    first_log(&mut facts).backup = Some(pruned);
    assert_refused(&facts, "only the directory has those from LSN 1 to 60");
    own(&mut facts).first_lsn = 60;
    assert_eq!(source(&facts), Source::Backup);
}

/// RECOVERPLAN-1
#[test]
fn any_sign_of_the_old_cluster_stops_the_recovery() {
    let leaderless = |end_lsn| PeerState::Leaderless { end_lsns: [(1, end_lsn)].into() };
    let mut facts = facts(Relation::Contained, 80);
    for (state, expected) in [
        (PeerState::KnowsLeader { log: 2, leader: 3 }, "node 3 leads log 2"),
        (PeerState::Unreadable("a certificate".to_owned()), "cannot be asked (a certificate)"),
        (PeerState::Leaderless { end_lsns: BTreeMap::new() }, "a majority"),
        (leaderless(10), "a majority"),
    ] {
        facts.peers[1].state = state;
        assert_refused(&facts, expected);
    }
    first_log(&mut facts).directory = None;
    assert_refused(&facts, "node 2 runs, and may join");
    facts.peers[1].state = leaderless(81);
    assert_refused(&facts, "node 2 has more of log 1, up to LSN 81");
    facts.peers[1].state = PeerState::Empty;
    assert_eq!(source(&facts), Source::Backup);
    facts.writers = Writers::Unknown("SlowDown".to_owned());
    assert_refused(&facts, "cannot be watched (SlowDown)");
    facts.writers = Writers::Active;
    assert_refused(&facts, "still writes the backup");
    facts.peers[0].state = PeerState::Empty;
    assert_refused(&facts, "which is this node");
}

#[test]
fn a_recovery_is_finished_when_each_log_is_alone_and_owns_the_backup() {
    let mut facts = facts(Relation::OlderLineage, 100);
    for to_time_ms in [None, Some(600)] {
        facts.to_time_ms = to_time_ms;
        for (is_alone, is_owner) in [(false, true), (true, false), (true, true)] {
            own(&mut facts).is_alone = is_alone;
            own(&mut facts).is_owner = is_owner;
            assert_eq!(decide(&facts).unwrap().is_finished, is_alone && is_owner);
        }
    }
    assert!(!decide(&Facts { is_interrupted: true, ..facts.clone() }).unwrap().is_finished);
    facts.is_etcd_key_taken = true;
    assert!(!decide(&facts).unwrap().is_finished);
    facts.to_time_ms = Some(400);
    assert_eq!(source(&facts), Source::Backup);
    facts.peers[2].state = PeerState::KnowsLeader { log: 1, leader: 3 };
    assert_refused(&facts, "empty the directory first");
}

/// RECOVERPLAN-1
#[test]
fn a_member_outside_peer_must_be_declared_lost() {
    let mut facts = facts(Relation::Contained, 80);
    facts.members = [2, 4].into();
    assert_refused(&facts, "add --lost 4");
    facts.lost.insert(4);
    assert_eq!(decide(&facts).unwrap().new_voters, [3]);
    facts.witness = Some(3);
    assert!(decide(&facts).unwrap().new_voters.is_empty());
}

#[test]
fn an_unusable_directory_gives_way_only_to_as_many_records() {
    let unusable = |fault: &Fault, backup_end_lsn| {
        let mut facts = facts(Relation::Ahead, backup_end_lsn);
        own(&mut facts).fault = Some(fault.clone());
        facts
    };
    for fault in [Fault::Corrupt("a checksum".to_owned()), Fault::CatchingUp] {
        let planned = decide(&unusable(&fault, 100)).unwrap().logs[&1];
        assert_eq!(planned, LogPlan { source: Source::Backup, end_lsn: 100, fork_lsn: None });
        assert_refused(&unusable(&fault, 99), "its LSNs 1..99; the directory has LSNs 1..100");
        assert_refused(&Facts { is_directory_chosen: true, ..unusable(&fault, 100) }, "unusable");
    }
    assert_refused(&unusable(&Fault::CorruptEnd("a checksum".to_owned()), 120), "repair");
}

#[test]
fn a_repaired_directory_does_not_hide_what_the_backup_has() {
    let mut facts = facts(Relation::Contained, 80);
    own(&mut facts).lost_lsn = Some(79);
    assert_refused(&facts, "from LSN 79 on, which the backup may have");
    own(&mut facts).lost_lsn = Some(80);
    assert_eq!(source(&facts), Source::Directory);
}

#[test]
fn an_abandoned_recovery_becomes_a_fork() {
    let mut facts = facts(Relation::NewerLineage, 120);
    own(&mut facts).shared_lsn = 60;
    own(&mut facts).is_given_up = true;
    facts.peers[1].state = PeerState::Replaced { end_lsns: [(1, 100)].into() };
    assert_refused(&facts, "differ from about LSN 60");
    facts.is_directory_chosen = true;
    let planned = LogPlan { source: Source::Directory, end_lsn: 100, fork_lsn: Some(60) };
    assert_eq!(decide(&facts).unwrap().logs[&1], planned);
    let added = LogFacts { directory: None, is_listed: false, ..facts.logs[&1].clone() };
    facts.logs.insert(2, added);
    let dropped = LogPlan { source: Source::Dropped, end_lsn: 1, fork_lsn: Some(1) };
    assert_eq!(decide(&facts).unwrap().logs[&2], dropped);
    facts.peers[1].state = PeerState::Replaced { end_lsns: [(1, 101)].into() };
    assert_refused(&facts, "node 2 has more of log 1");
}

#[test]
fn nothing_is_recovered_from_nothing() {
    let mut facts = facts(Relation::Contained, 1);
    facts.to_time_ms = Some(5);
    assert_refused(&facts, "before --to-time");
    facts.to_time_ms = None;
    *first_log(&mut facts) =
        LogFacts { directory: None, backup: None, present: None, is_listed: true };
    assert_refused(&facts, "no log, and there is no backup");
}

/// RECOVERPLAN-4.
#[test]
fn a_directory_needs_the_backup_of_its_cold_records() {
    let tiered = |relation, backup_end_lsn, cold| {
        let mut facts = facts(relation, backup_end_lsn);
        own(&mut facts).first_lsn = 40;
        own(&mut facts).cold = cold;
        facts.logs.get_mut(&1).unwrap().backup.as_mut().unwrap().cold_end_lsn = Some(70);
        facts
    };
    let shareable = tiered(Relation::Contained, 80, Cold::Shareable);
    let plan = decide(&shareable).unwrap();
    assert_eq!(cold_end_lsn(&shareable.logs[&1], plan.source_of(1)), Some(40));
    assert!(!plan.restores_suffix(&shareable));

    for (cold, advice) in [(Cold::Unshareable, "move the"), (Cold::WithoutBackup, "`backup_to`")] {
        assert_refused(&tiered(Relation::Contained, 80, cold), advice);
        let behind = tiered(Relation::Ahead, 120, cold);
        let plan = decide(&behind).unwrap();
        assert_eq!(cold_end_lsn(&behind.logs[&1], plan.source_of(1)), Some(70));
        assert!(plan.restores_suffix(&behind));
        assert_refused(&Facts { is_directory_chosen: true, ..behind }, advice);
    }
}
