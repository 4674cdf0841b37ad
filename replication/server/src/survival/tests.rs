//! Tests the calculation for each kind of cluster. Node 1 leads.

use super::VoterState::{Counts, Disconnected, Full, Learner, OutOfService, Silent, Unmeasured};
use super::*;

const ELECTION_MS: u64 = 300;
const STORE_MS: u64 = 7;
const STORE_ELECTION_MS: u64 = 500;
const ALONE_MS: u64 = 600;
const FAILOVER_MS: u64 = ELECTION_MS + STORE_MS;
const EXTERNAL: EpochStore = EpochStore::External { latency_ms: STORE_MS };
const IN_SYNC: VoterState = Counts { drain_ms: 0 };

fn node(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

/// The followers are the nodes from 2 on, and have been in these states for long.
fn voters(states: &[VoterState]) -> Voters {
    let voter = |state: &VoterState| Voter { state: *state, round_trip_ms: 0, late_ms: LASTING_MS };
    Voters {
        leader: node(1),
        others: (2..).map(node).zip(states.iter().map(voter)).collect(),
        member_count: states.len() + 1,
        election_timeout_ms: ELECTION_MS,
        alone_after_ms: None,
    }
}

fn survival(voters: &Voters, store: EpochStore) -> Survival {
    Cluster { voters, store, witness: None, cuts: &[] }.survival(Records::default())
}

fn pauses(survival: &Survival) -> Vec<Option<u64>> {
    survival.without.values().copied().collect()
}

#[test]
fn a_minority_of_healthy_nodes_may_fail() {
    for (count, spare_nodes) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2), (12, 5)] {
        let found = survival(&voters(&vec![IN_SYNC; count - 1]), EXTERNAL);
        assert_eq!((found.voters, found.spare_nodes), (count, spare_nodes));
        assert_eq!(found.pause_ms, (spare_nodes > 0).then_some(FAILOVER_MS), "{count}");
        assert_eq!(found.warning, None);
    }
}

#[test]
fn the_pause_includes_the_follower_that_the_quorum_would_need() {
    let slow = Counts { drain_ms: 20_000 };
    let three = survival(&voters(&[IN_SYNC, slow]), EXTERNAL);
    assert_eq!(pauses(&three), [Some(FAILOVER_MS + 20_000), Some(20_000), Some(0)]);
    assert_eq!((three.spare_nodes, three.pause_ms), (1, Some(FAILOVER_MS + 20_000)));
    assert!(three.warning.unwrap().contains("node 3 would first need 20 s"));

    let five = survival(&voters(&[IN_SYNC, slow, IN_SYNC, IN_SYNC]), EXTERNAL);
    assert_eq!(pauses(&five)[..2], [Some(FAILOVER_MS), Some(0)]);
    assert_eq!((five.spare_nodes, five.pause_ms), (2, Some(FAILOVER_MS + 20_000)));
}

#[test]
fn a_zone_is_critical_if_the_others_are_no_majority() {
    // Each letter is the zone of a node, and `-` stands for none.
    let critical = |letters: &str, has_witness: bool| {
        let replicas = letters.len() - usize::from(has_witness);
        let voters = voters(&vec![Disconnected; replicas - 1]);
        let witness = has_witness.then(|| Witness { node: node(3), is_connected: true });
        let mut zones: BTreeMap<_, _> =
            (1..).map(node).zip(letters.chars().map(String::from)).collect();
        zones.retain(|_, zone| zone != "-");
        Cluster { voters: &voters, store: EXTERNAL, witness, cuts: &[] }.critical_zones(&zones)
    };
    for letters in ["a", "ab", "aaa", "aa-", "abc", "aabbc"] {
        assert_eq!(critical(letters, false), [""; 0], "{letters}");
    }
    assert_eq!(critical("aab", false), ["a"]);
    assert_eq!(critical("aabb", false), ["a", "b"]);
    assert_eq!(critical("abb", true), ["b"]);
    assert_eq!(critical("abc", true), [""; 0]);
}

#[test]
fn an_election_among_distant_nodes_takes_round_trips() {
    let mut distant = voters(&[IN_SYNC, IN_SYNC]);
    distant.others.get_mut(&node(3)).unwrap().round_trip_ms = 80;
    assert_eq!(pauses(&survival(&distant, EXTERNAL)), [Some(FAILOVER_MS + 320), Some(0), Some(0)]);
}

#[test]
fn one_slow_election_does_not_raise_the_pause_for_good() {
    let found = survival(&voters(&[IN_SYNC, IN_SYNC]), EpochStore::External { latency_ms: 9000 });
    assert_eq!(found.pause_ms, Some(ELECTION_MS + STORE_MS_MAX));
}

#[test]
fn a_follower_that_cannot_store_records_is_no_spare() {
    for state in [Unmeasured, OutOfService, Full, Learner, Silent, Disconnected] {
        let three = survival(&voters(&[state, IN_SYNC]), EXTERNAL);
        assert_eq!((three.spare_nodes, three.pause_ms), (0, None), "{state:?}");
        assert_eq!(pauses(&three), [None, Some(0), None], "{state:?}");
        assert!(three.warning.unwrap().contains("node 2 "), "{state:?}");
        let five = survival(&voters(&[state, IN_SYNC, IN_SYNC, IN_SYNC]), EXTERNAL);
        assert_eq!(five.spare_nodes, 1, "{state:?}");
    }
}

#[test]
fn a_successor_must_reach_a_quorum() {
    let with_cut = |followers: usize, second: u64, is_lasting: bool| {
        let voters = &voters(&vec![IN_SYNC; followers]);
        let cuts = &[Cut { first: node(2), second: node(second), is_lasting }];
        Cluster { voters, store: EXTERNAL, witness: None, cuts }.survival(Records::default())
    };
    let three = with_cut(2, 3, true);
    assert_eq!((three.spare_nodes, pauses(&three)), (0, vec![None, Some(0), Some(0)]));
    assert!(three.warning.unwrap().contains("nodes 2 and 3 are not connected to each other"));
    assert_eq!(with_cut(2, 3, false).warning, None);
    assert_eq!(with_cut(4, 3, true).spare_nodes, 2, "node 4 or 5 reaches both");
    let standby = with_cut(2, 9, true);
    assert_eq!((standby.spare_nodes, standby.warning), (1, None));
}

/// SURVIVAL-2.
#[test]
fn only_a_lasting_lag_is_a_warning() {
    for state in [Unmeasured, Silent, Counts { drain_ms: 60_000 }] {
        let mut late = voters(&[IN_SYNC, state]);
        late.others.get_mut(&node(3)).unwrap().late_ms = LASTING_MS - 1;
        assert_eq!(survival(&late, EXTERNAL).warning, None, "{state:?}");
    }
    assert_eq!(survival(&voters(&[IN_SYNC, Counts { drain_ms: 3000 }]), EXTERNAL).warning, None);
}

#[test]
fn one_of_two_continues_only_with_the_witness() {
    let of_pair = |partner, connected: &[u64]| {
        let voters = Voters { alone_after_ms: Some(ALONE_MS), ..voters(&[partner]) };
        let store = EpochStore::OnNodes {
            latency_ms: STORE_MS,
            voter_count: 3,
            connected: connected.iter().copied().map(node).collect(),
            leader: Some(node(2)),
            election_ms: STORE_ELECTION_MS,
        };
        let witness = Some(Witness { node: node(3), is_connected: connected.contains(&3) });
        Cluster { voters: &voters, store, witness, cuts: &[] }.survival(Records::default())
    };
    let healthy = of_pair(IN_SYNC, &[1, 2, 3]);
    let without_partner_ms = ALONE_MS + STORE_MS + STORE_ELECTION_MS;
    assert_eq!(pauses(&healthy), [Some(FAILOVER_MS + ALONE_MS), Some(without_partner_ms), Some(0)]);
    assert_eq!((healthy.voters, healthy.spare_nodes, healthy.warning), (2, 1, None));

    let without_witness = of_pair(IN_SYNC, &[1, 2]);
    assert_eq!(pauses(&without_witness), [None, None, Some(0)]);
    assert!(without_witness.warning.unwrap().contains("the witness, node 3"));
    assert_eq!(pauses(&of_pair(Silent, &[1, 2, 3])), [None, Some(without_partner_ms), None]);
}

#[test]
fn no_leader_is_replaced_without_an_epoch_store() {
    let three = voters(&[IN_SYNC, IN_SYNC]);
    let manual = survival(&three, EpochStore::Unavailable);
    assert_eq!(pauses(&manual), [None, Some(0), Some(0)]);
    assert_eq!((manual.spare_nodes, manual.warning), (0, None));
    assert!(survival(&three, EpochStore::Failing).warning.unwrap().contains("epoch store"));
    assert_eq!(pauses(&survival(&voters(&[IN_SYNC]), EpochStore::Unavailable)), [None, None]);
}

#[test]
fn a_sole_member_is_judged_against_the_voters_that_it_should_have() {
    let restored = Voters { member_count: 1, ..voters(&[Disconnected, Learner]) };
    let found = survival(&restored, EXTERNAL);
    assert_eq!((found.voters, found.spare_nodes), (3, 0));
    assert_eq!(pauses(&found), [None, Some(0), Some(0)]);
    assert!(found.warning.unwrap().contains("node 3 is not a voter"));
}

#[test]
fn only_acknowledged_records_are_lost() {
    let lost = |states: &[VoterState], records| {
        let cluster =
            Cluster { voters: &voters(states), store: EXTERNAL, witness: None, cuts: &[] };
        let found = cluster.survival(records);
        (found.lost_with_leader, found.lost_with_cluster)
    };
    let records =
        Records { first_lsn: 20, acknowledged_lsn: 90, safe_lsn: 85, backup_lsn: Some(60) };
    assert_eq!(lost(&[IN_SYNC, IN_SYNC], records), (5, Some(30)));
    assert_eq!(lost(&[IN_SYNC, IN_SYNC], Records { safe_lsn: 95, ..records }), (0, Some(30)));
    assert_eq!(lost(&[], Records { backup_lsn: Some(0), ..records }), (70, Some(70)));
    assert_eq!(lost(&[], Records { backup_lsn: None, ..records }), (70, None));
}
