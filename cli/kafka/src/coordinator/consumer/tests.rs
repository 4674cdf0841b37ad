//! One scenario for each rule of a consumer group, and the properties of the assignors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::assignors::Subscriber;
use super::group::EPOCH_MAX;
use super::*;
use crate::coordinator::GroupError::*;
use crate::coordinator::any_group::AnyGroup;
use crate::coordinator::tests::{request, settings};
use crate::coordinator::{
    Coordinator, Found, GroupError, GroupResponse, Join, MemberRef, PatternState, Settings,
    SyncRequest, scramble,
};
use crate::wire::{AssignedTopic, ClassicSubscription, decode_assignment, encode_assignment};

pub(super) const TOPIC: &str = "t";
pub(super) const ID: [u8; 16] = [1; 16];

/// Does the driver's work, for a cluster with these topics.
pub(super) fn work(coordinator: &mut Coordinator, topics: &[(&str, TopicShape)], now_ms: u64) {
    coordinator.handle_time(now_ms);
    if let Some(lookup) = coordinator.begin_lookup(now_ms) {
        let mut found = Found::new();
        for name in &lookup.topics {
            let shape = topics.iter().find(|(other, _)| **other == **name).map(|(_, shape)| *shape);
            found.insert(Arc::clone(name), shape);
        }
        coordinator.end_lookup(&lookup, &found, now_ms);
    }
    for pattern in coordinator.begin_matching(now_ms).unwrap_or_default() {
        let names = topics.iter().map(|(name, _)| TopicName::from(*name));
        coordinator.end_matching([(pattern, names.collect())].into()).unwrap();
    }
    for group in coordinator.due_targets().clone() {
        if let Some(request) = coordinator.begin_targets(&group, now_ms) {
            coordinator.end_targets(&group, request.assign(), now_ms);
        }
    }
}

pub(super) fn heartbeat(id: &str, epoch: i32, listed: Option<&[i32]>) -> Heartbeat {
    Heartbeat {
        group: "g".to_owned(),
        member_id: id.to_owned(),
        epoch,
        rebalance_ms: (epoch == JOIN_EPOCH).then_some(60_000),
        topics: (epoch == JOIN_EPOCH).then(|| [TOPIC.into()].into()),
        listed: listed.map(|indices| indices.iter().map(|index| (ID, *index)).collect()),
        ..Heartbeat::default()
    }
}

pub(super) fn indices(outcome: &HeartbeatOutcome) -> Option<Vec<i32>> {
    Some(outcome.assignment.as_ref()?.iter().flat_map(|topic| topic.indices.clone()).collect())
}

pub(super) fn member(member_id: &str, generation: i32) -> MemberRef<'_> {
    MemberRef { group: "g", member_id, instance_id: None, generation }
}

pub(super) fn partition(index: i32) -> Partition {
    Partition { topic: TOPIC.into(), index }
}

pub(super) fn assignment_of(partitions: &[i32]) -> Bytes {
    encode_assignment(&vec![AssignedTopic { topic: TOPIC.into(), partitions: partitions.into() }])
}

pub(super) fn indices_in(assignment: &Bytes) -> Vec<i32> {
    decode_assignment("consumer", assignment).into_iter().flat_map(|one| one.partitions).collect()
}

pub(super) fn classic_join(id: &str, generation: Option<i32>, owned: &[i32]) -> Join {
    let owned = vec![AssignedTopic { topic: TOPIC.to_owned(), partitions: owned.to_vec() }];
    let metadata = ClassicSubscription { topics: vec![TOPIC.to_owned()], owned, generation };
    Join { protocols: vec![("sticky".to_owned(), metadata.encode())], ..request(id, None, &[]) }
}

struct Bench {
    coordinator: Coordinator,
    now_ms: u64,
    topics: Vec<(&'static str, TopicShape)>,
    /// The last epoch that each member has got.
    epochs: BTreeMap<String, i32>,
    /// The snapshot after the last reported change.
    stored: Option<Vec<u8>>,
}

impl Bench {
    fn new(partitions: i32) -> Bench {
        Bench::with(settings(0, 0), partitions)
    }

    fn with(settings: Settings, partitions: i32) -> Bench {
        Bench {
            coordinator: Coordinator::new(settings, 0),
            now_ms: 0,
            topics: vec![(TOPIC, TopicShape { id: ID, partitions })],
            epochs: BTreeMap::new(),
            stored: None,
        }
    }

    fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        work(&mut self.coordinator, &self.topics, self.now_ms);
        self.store();
    }

    fn store(&mut self) {
        if self.coordinator.take_changed().contains("g") {
            self.stored = self.coordinator.snapshot("g");
        }
    }

    fn fail_over(&mut self) {
        self.coordinator =
            Coordinator::new(Settings { id_seed: self.now_ms, ..settings(6_000, 0) }, self.now_ms);
        if let Some(snapshot) = &self.stored {
            self.coordinator.restore(snapshot, self.now_ms).unwrap();
        }
    }

    fn send(&mut self, request: &Heartbeat) -> Result<HeartbeatOutcome, GroupError> {
        let outcome = self.coordinator.handle_consumer_heartbeat(request, self.now_ms);
        self.store();
        if let Ok(outcome) = &outcome {
            self.epochs.insert(outcome.member_id.clone(), outcome.epoch);
        }
        outcome
    }

    /// Joins, and waits for the targets.
    fn join(&mut self, id: &str) {
        self.send(&heartbeat(id, JOIN_EPOCH, Some(&[]))).unwrap();
        self.pass(500);
    }

    fn beat(&mut self, id: &str, listed: Option<&[i32]>) -> Option<Vec<i32>> {
        indices(&self.send(&heartbeat(id, self.epochs[id], listed)).unwrap())
    }

    /// Takes and acknowledges what the member can get.
    fn settle(&mut self, id: &str) -> Vec<i32> {
        let mut held = self.beat(id, Some(&self.assignment(id))).unwrap();
        for _ in 0..3 {
            held = self.beat(id, Some(&held)).unwrap();
        }
        held
    }

    fn assignment(&self, id: &str) -> Vec<i32> {
        let members = self.coordinator.describe("g").unwrap().members;
        indices_in(&members.iter().find(|member| member.member_id == id).unwrap().assignment)
    }

    fn commit(&mut self, id: &str, epoch: i32, index: i32) -> Result<(), GroupError> {
        self.coordinator.handle_commit(member(id, epoch), &[partition(index)], self.now_ms)
    }

    fn state(&self) -> &'static str {
        self.coordinator.describe("g").unwrap().state
    }

    /// Returns the id and the generation.
    fn join_classic(&mut self, join: Join) -> (String, i32) {
        self.coordinator.handle_join(0, join, self.now_ms);
        match self.coordinator.poll_response() {
            Some((_, GroupResponse::Joined { member_id, generation, .. })) => {
                (member_id, generation)
            }
            other => panic!("{other:?}"),
        }
    }

    /// Sends, and returns, the sender's own assignment.
    fn sync(&mut self, id: &str, generation: i32, assignment: Bytes) -> Vec<i32> {
        let sync = SyncRequest {
            member: member(id, generation),
            protocol_type: None,
            protocol_name: None,
            assignments: vec![(id.to_owned(), assignment)],
        };
        self.coordinator.handle_sync(0, sync, self.now_ms);
        match self.coordinator.poll_response() {
            Some((_, GroupResponse::Synced { assignment, .. })) => indices_in(&assignment),
            other => panic!("{other:?}"),
        }
    }
}

/// `a` owns both partitions, and the target moves partition 1 to `b`.
fn moving() -> Bench {
    let mut bench = Bench::new(2);
    bench.join("a");
    assert_eq!(bench.settle("a"), [0, 1]);
    bench.join("b");
    bench
}

#[test]
fn a_partition_moves_after_its_release() {
    let mut bench = moving();
    let before = bench.epochs["a"];
    assert_eq!(bench.beat("a", None), Some(vec![0]));
    assert_eq!(bench.beat("b", Some(&[])), Some(vec![]));
    assert_eq!(bench.state(), "Reconciling");
    assert_eq!(bench.commit("a", before, 1), Ok(()));

    let revoked = bench.epochs["a"];
    bench.beat("a", Some(&[0]));
    assert_eq!(bench.settle("b"), [1]);
    assert_eq!(bench.state(), "Stable");
    assert_eq!(bench.commit("a", before, 0), Ok(()));
    assert_eq!(bench.commit("a", revoked, 1), Err(StaleMemberEpoch));
    let stale = member("a", revoked);
    let in_transaction = bench.coordinator.handle_transactional_commit(stale, &[partition(1)], 0);
    assert_eq!(in_transaction, Err(IllegalGeneration));
    assert_eq!(bench.send(&heartbeat("a", bench.epochs["a"] + 99, None)), Err(FencedMemberEpoch));
    assert_eq!(bench.send(&heartbeat("c", 5, None)), Err(UnknownMemberId));
}

#[test]
fn a_list_that_lags_frees_nothing() {
    let mut bench = Bench::new(2);
    bench.join("a");
    assert_eq!(bench.beat("a", None), Some(vec![0, 1]));
    bench.join("b");
    // The callback of `a` still runs, and it has reconnected twice.
    bench.beat("a", Some(&[]));
    bench.beat("a", Some(&[]));
    assert_eq!(bench.beat("b", Some(&[])), Some(vec![]));
    assert_eq!(bench.settle("a"), [0]);
    assert_eq!(bench.settle("b"), [1]);
}

#[test]
fn an_acknowledgement_survives_a_failover() {
    let mut bench = Bench::new(2);
    bench.join("a");
    bench.beat("a", None);
    bench.beat("a", Some(&[0, 1]));
    bench.fail_over();
    bench.join("b");
    assert_eq!(bench.beat("a", None), Some(vec![0]));
}

#[test]
fn a_delayed_request_frees_nothing() {
    let mut bench = moving();
    let old_list = heartbeat("a", bench.epochs["a"] - 1, Some(&[]));
    bench.beat("a", None);
    bench.send(&old_list).unwrap();
    assert_eq!(bench.beat("b", Some(&[])), Some(vec![]));

    let working = bench.epochs["a"];
    bench.send(&heartbeat("a", JOIN_EPOCH, Some(&[]))).unwrap();
    assert_eq!(bench.beat("b", Some(&[])), Some(vec![]));
    assert_eq!(bench.send(&heartbeat("a", working, None)), Err(FencedMemberEpoch));
}

#[test]
fn an_epoch_does_not_return() {
    let mut bench = Bench::new(1);
    bench.join("a");
    bench.settle("a");
    let old = bench.epochs["a"];
    bench.pass(45_000);
    assert!(bench.coordinator.list().is_empty());
    bench.join("a");
    bench.settle("a");
    assert_eq!(bench.commit("a", old, 0), Err(StaleMemberEpoch));
}

#[test]
fn an_adopted_generation_brings_back_no_epoch() {
    let mut bench = Bench::new(1);
    bench.fail_over();
    let adopted = member("ab-1.10000", 5_000_000);
    assert_eq!(bench.coordinator.handle_heartbeat(adopted, 0), Err(RebalanceInProgress));
    bench.pass(6_000);
    let (id, generation) = bench.join_classic(classic_join(adopted.member_id, None, &[]));
    bench.sync(&id, generation, Bytes::new());
    bench.join("a");
    assert!(bench.epochs["a"] > generation + 100);
}

#[test]
fn a_conversion_waits_for_a_cooperative_revocation() {
    let mut bench = Bench::new(2);
    let (id, generation) = bench.join_classic(classic_join("", None, &[0, 1]));
    assert_eq!(bench.send(&heartbeat("b", JOIN_EPOCH, None)), Err(LoadInProgress));
    bench.sync(&id, generation, assignment_of(&[0]));
    bench.join("b");
    assert_eq!(bench.beat("b", Some(&[])), Some(vec![]));
    assert_eq!(bench.commit(&id, generation, 1), Ok(()));

    let (_, next) = bench.join_classic(classic_join(&id, Some(generation), &[0]));
    assert_eq!(bench.sync(&id, next, Bytes::new()), [0]);
    assert_eq!(bench.settle("b"), [1]);
    assert_eq!(bench.commit(&id, generation, 1), Err(IllegalGeneration));
}

#[test]
fn a_group_returns_to_the_classic_protocol() {
    let mut bench = Bench::new(2);
    bench.join("a");
    let (id, first) = bench.join_classic(classic_join("", None, &[]));
    bench.send(&heartbeat("a", -1, None)).unwrap();
    bench.pass(500);
    assert_eq!(bench.coordinator.handle_heartbeat(member(&id, first), 0), Err(RebalanceInProgress));
    let (_, common) = bench.join_classic(classic_join(&id, Some(first), &[]));
    assert_eq!(bench.sync(&id, common, Bytes::new()), [0, 1]);
    assert_eq!(bench.state(), "PreparingRebalance");
    assert_eq!(bench.commit(&id, common, 1), Ok(()));
    assert_eq!(bench.join_classic(classic_join(&id, Some(common), &[0, 1])).1, common + 1);
}

#[test]
fn only_plain_consumers_are_converted() {
    let with_user_data = [&assignment_of(&[0])[..17], &[0, 0, 0, 1, 7]].concat();
    for (protocol_type, assignment) in
        [("connect", Bytes::new()), ("consumer", with_user_data.into())]
    {
        let mut bench = Bench::new(1);
        let join = Join { protocol_type: protocol_type.to_owned(), ..classic_join("", None, &[]) };
        let (id, generation) = bench.join_classic(join);
        bench.sync(&id, generation, assignment);
        assert_eq!(bench.send(&heartbeat("b", JOIN_EPOCH, None)), Err(NotConvertible));
        assert_eq!(bench.coordinator.handle_heartbeat(member(&id, generation), 0), Ok(()));
    }
}

#[test]
fn a_static_member_hands_its_partitions_to_its_successor() {
    let fixed =
        |id| Heartbeat { instance_id: Some("x".to_owned()), ..heartbeat(id, JOIN_EPOCH, None) };
    let mut bench = Bench::new(2);
    bench.send(&fixed("a")).unwrap();
    bench.join("b");
    let own = bench.settle("a");
    let others = bench.settle("b");

    assert_eq!(bench.send(&fixed("rival")), Err(LoadInProgress));
    assert_eq!(bench.send(&fixed("rival")), Err(LoadInProgress));
    bench.beat("a", None);
    assert_eq!(bench.send(&fixed("rival")), Err(UnreleasedInstanceId));

    assert_eq!(bench.send(&heartbeat("a", SUSPEND_EPOCH, None)).unwrap().epoch, SUSPEND_EPOCH);
    bench.pass(10_000);
    bench.fail_over();
    assert_eq!(indices(&bench.send(&fixed("successor")).unwrap()), Some(own.clone()));
    bench.pass(500);
    assert_eq!(bench.settle("successor"), own);
    assert_eq!(bench.settle("b"), others);
    assert_eq!(bench.send(&Heartbeat { epoch: 9, ..fixed("a") }), Err(FencedInstanceId));

    let by_instance = MemberRef { instance_id: Some("x"), ..member("", -1) };
    bench.coordinator.handle_leave(by_instance, bench.now_ms).unwrap();
    bench.pass(500);
    assert_eq!(bench.settle("b"), [0, 1]);
}

#[test]
fn a_rival_that_gave_up_does_not_doom_the_next_one() {
    let mut bench = Bench::new(1);
    let join = Heartbeat { instance_id: Some("x".to_owned()), ..heartbeat("a", JOIN_EPOCH, None) };
    bench.send(&join).unwrap();
    let rival = Heartbeat { member_id: "rival".to_owned(), ..join };
    assert_eq!(bench.send(&rival), Err(LoadInProgress));
    bench.beat("a", None);
    bench.pass(10_000);
    assert_eq!(bench.send(&rival), Err(LoadInProgress));
}

#[test]
fn a_member_that_has_missed_a_revoked_offer_joins_again() {
    let mut bench = Bench::new(1);
    bench.join("a");
    let old = bench.epochs["a"];
    assert_eq!(bench.beat("a", None), Some(vec![0]), "this response is lost");
    let retry = Heartbeat { topics: Some(BTreeSet::new()), ..heartbeat("a", old, Some(&[])) };
    bench.send(&retry).unwrap();
    bench.pass(10_000);
    assert_eq!(bench.send(&heartbeat("a", bench.epochs["a"], None)), Err(FencedMemberEpoch));
    bench.send(&Heartbeat { epoch: JOIN_EPOCH, ..retry }).unwrap();
    bench.beat("a", Some(&[]));
    bench.pass(10_000);
    assert_eq!((bench.beat("a", None), bench.state()), (None, "Stable"));
}

#[test]
fn conversions_leave_enough_epochs() {
    let mut bench = Bench::new(1);
    let (id, mut generation) = bench.join_classic(classic_join("", None, &[]));
    for _ in 0..200 {
        bench.sync(&id, generation, Bytes::new());
        bench.send(&heartbeat("a", JOIN_EPOCH, None)).unwrap();
        bench.send(&heartbeat("a", -1, None)).unwrap();
        let (_, common) = bench.join_classic(classic_join(&id, None, &[]));
        bench.sync(&id, common, Bytes::new());
        generation = bench.join_classic(classic_join(&id, None, &[])).1;
    }
    assert!(generation < EPOCH_MAX / 4 * 3, "{generation}");
}

#[test]
fn a_member_that_holds_up_a_move_is_expelled() {
    let mut bench = moving();
    for _ in 0..20 {
        bench.beat("a", None);
        assert_eq!(bench.beat("b", Some(&[])), Some(vec![]));
        bench.pass(3_000);
    }
    assert_eq!(bench.send(&heartbeat("a", bench.epochs["a"], None)), Err(UnknownMemberId));
    assert_eq!(bench.settle("b"), [0, 1]);
}

#[test]
fn a_forgotten_group_waits_for_its_former_members() {
    let mut bench = Bench::new(1);
    bench.fail_over();
    bench.join("a");
    bench.pass(5_000);
    bench.fail_over();
    bench.pass(5_999);
    assert!(bench.settle("a").is_empty());
    bench.pass(1);
    assert_eq!(bench.settle("a"), [0]);
}

#[test]
fn a_group_begins_anew_when_its_epochs_run_out() {
    let mut bench = moving();
    let AnyGroup::Consumer(group) = &mut bench.coordinator.groups.get_mut("g").unwrap().group
    else {
        panic!("it is classic")
    };
    group.epoch = EPOCH_MAX - 1;
    bench.beat("a", None);
    assert_eq!(bench.send(&heartbeat("b", bench.epochs["b"], None)), Err(UnknownMemberId));
    bench.join("b");
    assert!(bench.settle("b").is_empty() && bench.epochs["b"] < EPOCH_MAX / 4 * 3);
    bench.pass(6_000);
    assert_eq!(bench.settle("b"), [0, 1]);
}

#[test]
fn topics_grow_vanish_and_return() {
    let mut bench = Bench::new(1);
    bench.join("a");
    bench.settle("a");
    bench.topics[0].1.partitions = 2;
    bench.pass(5_000);
    assert_eq!(bench.settle("a"), [0, 1]);

    let lookup = bench.coordinator.begin_lookup(bench.now_ms + 5_000).unwrap();
    bench.coordinator.end_lookup(&lookup, &Found::new(), bench.now_ms);
    assert_eq!(bench.beat("a", None), None, "a failed lookup changes nothing");

    let old = bench.epochs["a"];
    bench.topics[0].1 = TopicShape { id: [2; 16], partitions: 1 };
    bench.pass(10_000);
    let outcome = bench.send(&heartbeat("a", old, None)).unwrap();
    assert_eq!(
        (outcome.assignment.as_ref().unwrap()[0].id, indices(&outcome)),
        ([2; 16], Some(vec![0]))
    );
    assert_eq!(bench.commit("a", old, 0), Err(StaleMemberEpoch));
    bench.topics.clear();
    bench.pass(5_000);
    assert_eq!(bench.beat("a", None), Some(vec![]));
    assert_eq!(bench.state(), "Stable");
}

#[test]
fn a_pattern_keeps_its_matches_across_a_failover() {
    let mut bench = Bench::new(1);
    let join = Heartbeat {
        topics: None,
        pattern: Some("t.*".to_owned()),
        ..heartbeat("a", JOIN_EPOCH, None)
    };
    assert!(matches!(bench.coordinator.pattern_state(&join), PatternState::New));
    bench.send(&join).unwrap();
    bench.pass(500);
    let next = heartbeat("a", bench.epochs["a"], None);
    let PatternState::Matched(matches) = bench.coordinator.pattern_state(&next) else { panic!() };
    bench.send(&Heartbeat { matches: Some(matches.iter().cloned().collect()), ..next }).unwrap();
    bench.pass(500);
    assert_eq!(bench.beat("a", None), Some(vec![0]));

    bench.fail_over();
    let next = heartbeat("a", bench.epochs["a"], None);
    assert!(matches!(bench.coordinator.pattern_state(&next), PatternState::Unmatched));
    assert_eq!(bench.beat("a", None), Some(vec![0]));
    // The partition was only offered.
    let outcome = bench.send(&Heartbeat { pattern: Some(String::new()), ..next }).unwrap();
    assert_eq!(indices(&outcome), Some(vec![]));
    bench.pass(5_000);
    assert_eq!(bench.coordinator.patterns.bytes, 0);
}

/// CONSUMERS-3.
#[test]
fn steady_members_write_nothing() {
    let mut bench = Bench::new(1_000);
    let ids: Vec<String> = (0..1_000).map(|number| number.to_string()).collect();
    let send = |bench: &mut Bench, id: &str, epoch: i32, listed: Option<&[i32]>| {
        let request = heartbeat(id, epoch, listed);
        bench.coordinator.handle_consumer_heartbeat(&request, bench.now_ms)
    };
    let joined: Vec<_> = ids.iter().map(|id| send(&mut bench, id, 0, None).unwrap()).collect();
    assert_eq!(send(&mut bench, "further", 0, None), Err(GroupMaxSizeReached));
    bench.pass(500);
    let mut epochs = Vec::new();
    for (id, joined) in ids.iter().zip(joined) {
        let offered = send(&mut bench, id, joined.epoch, None).unwrap();
        epochs
            .push(send(&mut bench, id, offered.epoch, indices(&offered).as_deref()).unwrap().epoch);
    }
    assert_eq!(bench.state(), "Stable");

    let changes = bench.coordinator.changes();
    for _ in 0..20 {
        bench.pass(3_000);
        for (id, epoch) in ids.iter().zip(&epochs) {
            let outcome = send(&mut bench, id, *epoch, None).unwrap();
            assert_eq!((outcome.assignment, outcome.interval_ms), (None, 3_000));
        }
    }
    assert_eq!(bench.coordinator.changes(), changes);
}

#[test]
fn without_memory_partitions_wait_and_members_can_leave() {
    let mut bench = Bench::with(Settings { memory_bytes_max: 20_000, ..settings(0, 0) }, 1_000);
    bench.join("a");
    let held = bench.settle("a").len();
    assert!(held > 0 && bench.coordinator.bytes <= 20_000);
    assert_eq!(bench.coordinator.unassigned_partitions(), 1_000 - held);
    assert_eq!(bench.send(&heartbeat("b", JOIN_EPOCH, None)), Err(NoMemory));
    bench.send(&heartbeat("a", -1, None)).unwrap();
    assert_eq!((bench.coordinator.bytes, bench.stored), (0, None));
}

#[test]
fn a_torn_snapshot_is_refused() {
    let mut bench = moving();
    bench.beat("a", None);
    let snapshot = bench.stored.clone().unwrap();
    for end in 0..snapshot.len() {
        assert!(AnyGroup::decode(&snapshot[..end], 45_000, 0).is_none(), "{end}");
    }
    bench.fail_over();
    assert_eq!(bench.coordinator.snapshot("g"), Some(snapshot));
}

type Shares = BTreeMap<String, BTreeSet<Partition>>;

fn assign(
    assignor: Assignor,
    sizes: &[i32],
    members: &[Arc<Subscription>],
    old: &Shares,
) -> Targets {
    let members = members.iter().enumerate().map(|(number, subscription)| {
        let id = format!("{number:04}");
        let previous = old.get(&id).into_iter().flatten().cloned().collect();
        Subscriber { id, instance_id: None, subscription: Arc::clone(subscription), previous }
    });
    let topics = sizes.iter().enumerate().map(|(number, size)| (number.to_string().into(), *size));
    TargetRequest { assignor, topics: topics.collect(), members: members.collect() }.assign()
}

fn subscription(topics: impl Iterator<Item = usize>) -> Arc<Subscription> {
    let names = topics.map(|number| number.to_string().into()).collect();
    Arc::new(Subscription { names, ..Subscription::default() })
}

#[test]
fn assignors_cover_balance_and_stick() {
    for seed in 0..200_u64 {
        let below = |salt: u64, limit: u64| scramble(seed << 16 | salt) % limit;
        let sizes: Vec<i32> = (0..4).map(|n| 1 + i32::try_from(below(n, 12)).unwrap()).collect();
        let mut shares = Shares::new();
        for round in 1..4 {
            let masks = (0..1 + below(round * 99, 8)).map(|n| below(round * 100 + n, 16));
            let members: Vec<_> =
                masks.map(|mask| subscription((0..4).filter(|bit| mask >> bit & 1 == 1))).collect();
            let subscribed = (0..4).filter(|n| members.iter().any(|one| one.has(&n.to_string())));
            let count: i32 = subscribed.map(|topic| sizes[topic]).sum();

            for assignor in [Assignor::Range, Assignor::Uniform] {
                shares = assign(assignor, &sizes, &members, &shares).by_member;
                let all: Vec<_> = shares.values().flatten().collect();
                assert_eq!(all.len(), usize::try_from(count).unwrap(), "seed {seed}");
                assert_eq!(all.len(), BTreeSet::from_iter(&all).len(), "seed {seed}");
                for (share, member) in shares.values().zip(&members) {
                    assert!(share.iter().all(|one| member.has(&one.topic)), "seed {seed}");
                }
            }
            for share in shares.values() {
                for (other, member) in shares.values().zip(&members) {
                    let could_take = share.iter().any(|one| member.has(&one.topic));
                    assert!(!could_take || share.len() < other.len() + 2, "seed {seed}");
                }
            }
            assert_eq!(assign(Assignor::Uniform, &sizes, &members, &shares).by_member, shares);
        }
    }
}

#[test]
fn a_further_member_moves_only_its_share() {
    let members = vec![subscription(0..2); 21];
    let before = assign(Assignor::Uniform, &[100, 100], &members[..20], &Shares::new()).by_member;
    let after = assign(Assignor::Uniform, &[100, 100], &members, &before).by_member;
    assert!(before.iter().all(|(id, share)| after[id].is_subset(share)));
    assert_eq!(after["0020"].len(), 200 / 21);
}

#[test]
fn ranges_are_co_partitioned() {
    let members = vec![subscription(0..2); 3];
    let shares = assign(Assignor::Range, &[7, 7], &members, &Shares::new()).by_member;
    let indices: Vec<Vec<i32>> =
        shares.values().map(|share| share.iter().map(|one| one.index).collect()).collect();
    assert_eq!(indices, [vec![0, 1, 2, 0, 1, 2], vec![3, 4, 3, 4], vec![5, 6, 5, 6]]);
}

#[test]
fn partitions_beyond_a_limit_stay_unassigned() {
    for (count, unassigned) in [(2, 81_000), (11, 1_000)] {
        let members = vec![subscription(0..101); count];
        let targets = assign(Assignor::Uniform, &[1_000; 101], &members, &Shares::new());
        assert_eq!(targets.unassigned, unassigned);
    }
}
