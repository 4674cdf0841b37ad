//! Checks `decide` on seeded random situations, against a model that has every single record.

#[path = "../../../../../replication/server/src/sim/random.rs"]
#[allow(dead_code, unreachable_pub, reason = "the simulated cluster uses all of it")]
mod random;

use std::collections::BTreeSet;

use random::Random;

use super::*;
use crate::commands::recover::facts::PeerState;

const SEEDS: u64 = 30_000;

/// A record. Two sources have the same one if both fields are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Record {
    lsn: u64,
    /// `None` before the histories diverge.
    only_in: Option<Side>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Directory,
    Backup,
}

/// One log: what the survey would find, and the truth.
#[derive(Debug)]
struct Log {
    facts: LogFacts,
    /// The directory and the backup have the same records below this LSN.
    shared_lsn: u64,
}

impl Log {
    fn random(random: &mut Random) -> Log {
        let relation = random.pick(&[
            Relation::Contained,
            Relation::Contained,
            Relation::Ahead,
            Relation::Ahead,
            Relation::OlderLineage,
            Relation::NewerLineage,
            Relation::Unrelated,
        ]);
        let shared_lsn = 4 + random.below(3);
        let end_lsn = shared_lsn + random.below(3);
        let backup_end_lsn = match relation {
            Relation::Contained => shared_lsn,
            Relation::Ahead | Relation::Unrelated => shared_lsn + 1 + random.below(3),
            _ => shared_lsn + random.below(3),
        };
        // Within one lineage, committed records never diverge.
        let commit_max = if relation == Relation::Ahead { shared_lsn } else { end_lsn };
        let first_lsn = 1 + random.below(2);
        let backup = InBackup {
            first_lsn: 1 + random.below(3),
            end_lsn: backup_end_lsn,
            is_cut: random.per_mille(300),
            complete_ms: 900,
            cold_end_lsn: None,
        };
        let backup = random.per_mille(900).then_some(backup);
        let directory = InDirectory {
            first_lsn,
            commit_lsn: commit_max - random.below(2),
            end_lsn,
            fault: random.per_mille(150).then(|| random_fault(random)),
            lost_lsn: random.per_mille(100).then(|| first_lsn + random.below(end_lsn - first_lsn)),
            last_ms: Some(500),
            relation: backup.map(|_| relation),
            shared_lsn,
            is_given_up: random.per_mille(100),
            is_alone: random.per_mille(200),
            is_owner: random.per_mille(700),
            cold: Cold::Nothing,
        };
        let directory = random.per_mille(900).then_some(directory);
        Log { facts: LogFacts { directory, backup, present: None, is_listed: true }, shared_lsn }
    }

    fn records(&self, side: Side, lsns: impl Iterator<Item = u64>) -> BTreeSet<Record> {
        lsns.map(|lsn| Record { lsn, only_in: (lsn >= self.shared_lsn).then_some(side) }).collect()
    }

    /// The records of the directory below `end_lsn`.
    fn in_directory(&self, own: &InDirectory, end_lsn: u64) -> BTreeSet<Record> {
        let lsns = (own.first_lsn..end_lsn).filter(|lsn| Some(*lsn) != own.lost_lsn);
        self.records(Side::Directory, lsns)
    }

    /// The committed records that the source which was not chosen has, and the chosen one lacks.
    /// Records that retention has deleted do not count, nor do those of a given-up lineage.
    fn dropped_by(&self, planned: LogPlan) -> BTreeSet<Record> {
        let LogFacts { directory: Some(own), backup: Some(backup), .. } = &self.facts else {
            return BTreeSet::new();
        };
        let (kept, mut other) = match (planned.source, own.relation) {
            (Source::Directory, Some(Relation::OlderLineage)) => return BTreeSet::new(),
            (Source::Directory, _) => (
                self.in_directory(own, planned.end_lsn),
                self.records(Side::Backup, backup.first_lsn.max(own.first_lsn)..backup.end_lsn),
            ),
            _ => (
                self.records(Side::Backup, backup.first_lsn..planned.end_lsn),
                self.in_directory(own, own.commit_lsn),
            ),
        };
        if !backup.is_cut {
            other.retain(|record| record.lsn >= backup.first_lsn);
        }
        &other - &kept
    }
}

fn random_fault(random: &mut Random) -> Fault {
    match random.below(3) {
        0 => Fault::Corrupt("a checksum".to_owned()),
        1 => Fault::CorruptEnd("a checksum".to_owned()),
        _ => Fault::CatchingUp,
    }
}

fn random_peer(random: &mut Random, node_id: u64) -> Peer {
    let state = match random.below(40) {
        0 => PeerState::KnowsLeader { log: 1, leader: 2 },
        1 => PeerState::Leaderless { end_lsns: [(1, 4 + random.below(5))].into() },
        2..=5 => PeerState::Empty,
        _ => PeerState::Silent,
    };
    Peer { node_id, state }
}

/// A situation with one or two logs, and without flags.
fn random_situation(random: &mut Random) -> (Facts, Vec<Log>) {
    let logs: Vec<Log> = (0..=random.below(2)).map(|_| Log::random(random)).collect();
    let facts = Facts {
        node_id: 1,
        peers: (1..=3).map(|node_id| random_peer(random, node_id)).collect(),
        members: [2, if random.per_mille(50) { 4 } else { 3 }].into(),
        witness: None,
        lost: BTreeSet::new(),
        logs: (1..).zip(&logs).map(|(number, log)| (number, log.facts.clone())).collect(),
        to_time_ms: None,
        is_lineage_chosen: false,
        is_directory_chosen: false,
        is_interrupted: false,
        is_level_held: false,
        writers: if random.per_mille(50) { Writers::Active } else { Writers::Silent },
        is_etcd_key_taken: false,
    };
    (facts, logs)
}

fn add_random_flag(facts: &mut Facts, random: &mut Random) {
    match random.below(5) {
        2 => facts.is_lineage_chosen = true,
        0 => facts.is_directory_chosen = true,
        1 => facts.to_time_ms = Some(400 + 200 * random.below(2)),
        _ => {}
    }
}

/// RECOVERPLAN-2
#[test]
fn no_committed_record_is_dropped_without_a_flag() {
    let mut plans = 0;
    for seed in 0..SEEDS {
        let (facts, logs) = random_situation(&mut Random::new(seed));
        let Ok(plan) = decide(&facts) else { continue };
        plans += 1;
        for (planned, log) in plan.logs.values().zip(&logs) {
            let dropped = log.dropped_by(*planned);
            assert!(dropped.is_empty(), "seed {seed}: {planned:?} drops {dropped:?} of {log:?}");
        }
    }
    assert!(plans > SEEDS / 10, "only {plans} plans");
}

/// RECOVERPLAN-1
#[test]
fn no_flag_overrules_a_running_cluster_or_an_unusable_directory() {
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let (mut facts, _) = random_situation(&mut random);
        add_random_flag(&mut facts, &mut random);
        let Ok(plan) = decide(&facts) else { continue };
        let has_no_log = |peer: &Peer| matches!(peer.state, PeerState::Silent | PeerState::Empty);
        assert!(facts.peers.iter().all(has_no_log), "seed {seed}");
        assert!(facts.writers == Writers::Silent && !facts.members.contains(&4), "seed {seed}");
        for (planned, log) in plan.logs.values().zip(facts.logs.values()) {
            let usable = log.directory.as_ref().filter(|own| own.fault.is_none());
            let end_lsn = match planned.source {
                Source::Directory => usable.map(|own| own.end_lsn),
                _ => Some(log.backup.map_or(EMPTY_LSN, |backup| backup.end_lsn)),
            };
            assert_eq!(Some(planned.end_lsn), end_lsn, "seed {seed}");
        }
    }
}

/// RECOVERPLAN-3
#[test]
fn an_error_never_turns_a_refusal_into_a_plan() {
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let (mut facts, _) = random_situation(&mut random);
        add_random_flag(&mut facts, &mut random);
        let Err(reason) = decide(&facts) else { continue };
        let error = "an error".to_owned();
        match random.below(5) {
            0 => facts.writers = Writers::Unknown(error),
            1 => facts.peers[random.pick(&[0, 1, 2])].state = PeerState::Unreadable(error),
            _ => {
                let log = facts.logs.get_mut(&random.pick(&[1, 2]));
                let Some(own) = log.and_then(|log| log.directory.as_mut()) else { continue };
                own.fault.get_or_insert(random_fault(&mut random));
            }
        }
        assert!(decide(&facts).is_err(), "seed {seed}: it was refused because {reason}");
    }
}
