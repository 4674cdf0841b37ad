//! One scenario for each rule of the coordinator.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::GroupError::*;
use super::*;

pub(super) fn settings(adoption_ms: u64, initial_delay_ms: u64) -> Settings {
    Settings {
        id_prefix: "ab".to_owned(),
        earlier_id_prefixes: Vec::new(),
        id_seed: 7,
        adoption_ms,
        initial_delay_ms,
        session_ms: 45_000,
        memory_bytes_max: 1 << 24,
    }
}

pub(super) fn request(id: &str, instance: Option<&str>, protocols: &[&str]) -> Join {
    Join {
        group: "g".to_owned(),
        member_id: id.to_owned(),
        instance_id: instance.map(str::to_owned),
        client_id: "client".to_owned(),
        client_host: "/host".to_owned(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 30_000,
        protocol_type: "consumer".to_owned(),
        protocols: protocols.iter().map(|name| (name.to_string(), bytes(name))).collect(),
        requires_member_id: false,
        can_skip_assignment: false,
    }
}

fn plain(id: &str) -> Join {
    request(id, None, &["range"])
}

fn fixed(id: &str, instance: &str) -> Join {
    request(id, Some(instance), &["range"])
}

pub(super) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn sender(member_id: &str, generation: i32) -> MemberRef<'_> {
    MemberRef { group: "g", member_id, instance_id: None, generation }
}

struct Joined {
    id: String,
    generation: i32,
    leader: String,
    protocol: String,
    members: Vec<JoinedMember>,
}

struct Bench {
    coordinator: Coordinator,
    now_ms: u64,
    tickets: Ticket,
    responses: BTreeMap<Ticket, GroupResponse>,
}

impl Bench {
    fn new(settings: Settings) -> Bench {
        let coordinator = Coordinator::new(settings, 0);
        Bench { coordinator, now_ms: 0, tickets: 0, responses: BTreeMap::new() }
    }

    /// A group that waits for the syncs of generation 1, with its leader and its follower.
    fn joined_pair(first: Join, second: Join) -> (Bench, String, String) {
        let mut bench = Bench::new(settings(0, 100));
        let tickets = [bench.join(first), bench.join(second)];
        bench.pass(100);
        let [leader, follower] = tickets.map(|ticket| bench.joined(ticket).id);
        (bench, leader, follower)
    }

    fn stable_pair(first: Join, second: Join) -> (Bench, String, String) {
        let (mut bench, leader, follower) = Bench::joined_pair(first, second);
        bench.sync(&leader, 1, &[(&leader, "l"), (&follower, "f")]);
        bench.sync(&follower, 1, &[]);
        assert_eq!(bench.state(), "Stable");
        (bench, leader, follower)
    }

    fn join(&mut self, join: Join) -> Ticket {
        self.tickets += 1;
        self.coordinator.handle_join(self.tickets, join, self.now_ms);
        self.tickets
    }

    fn sync(&mut self, id: &str, generation: i32, shares: &[(&str, &str)]) -> Ticket {
        let assignments = shares.iter().map(|(id, text)| (id.to_string(), bytes(text))).collect();
        let member = sender(id, generation);
        self.send(SyncRequest { member, protocol_type: None, protocol_name: None, assignments })
    }

    fn send(&mut self, sync: SyncRequest<'_>) -> Ticket {
        self.tickets += 1;
        self.coordinator.handle_sync(self.tickets, sync, self.now_ms);
        self.tickets
    }

    fn beat(&mut self, id: &str, generation: i32) -> Result<(), GroupError> {
        self.coordinator.handle_heartbeat(sender(id, generation), self.now_ms)
    }

    fn commit(&mut self, id: &str, generation: i32) -> Result<(), GroupError> {
        self.coordinator.handle_commit(sender(id, generation), &[], self.now_ms)
    }

    fn stage(&mut self, id: &str, generation: i32) -> Result<(), GroupError> {
        self.coordinator.handle_transactional_commit(sender(id, generation), &[], self.now_ms)
    }

    fn leave(&mut self, id: &str, instance_id: Option<&str>) -> Result<(), GroupError> {
        self.coordinator.handle_leave(MemberRef { instance_id, ..sender(id, -1) }, self.now_ms)
    }

    fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        self.coordinator.handle_time(self.now_ms);
    }

    fn response(&mut self, ticket: Ticket) -> Option<GroupResponse> {
        while let Some((ticket, response)) = self.coordinator.poll_response() {
            assert!(self.responses.insert(ticket, response).is_none());
        }
        self.responses.get(&ticket).cloned()
    }

    #[track_caller]
    fn joined(&mut self, ticket: Ticket) -> Joined {
        match self.response(ticket) {
            Some(GroupResponse::Joined {
                generation,
                protocol_name,
                leader,
                member_id,
                members,
                ..
            }) => Joined { id: member_id, generation, leader, protocol: protocol_name, members },
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn join_at_once(&mut self, join: Join) -> Joined {
        let ticket = self.join(join);
        self.joined(ticket)
    }

    #[track_caller]
    fn assignment(&mut self, ticket: Ticket) -> Bytes {
        match self.response(ticket) {
            Some(GroupResponse::Synced { assignment, .. }) => assignment,
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn ask_for_id(&mut self) -> String {
        let ticket = self.join(Join { requires_member_id: true, ..plain("") });
        match self.response(ticket) {
            Some(GroupResponse::MemberIdRequired { member_id }) => member_id,
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn refused(&mut self, ticket: Ticket, error: GroupError) {
        assert_eq!(self.response(ticket), Some(GroupResponse::Refused(error)));
    }

    #[track_caller]
    fn join_refused(&mut self, join: Join, error: GroupError) {
        let ticket = self.join(join);
        self.refused(ticket, error);
    }

    fn state(&self) -> &'static str {
        self.coordinator.describe("g").map_or("forgotten", |group| group.state)
    }
}

#[test]
fn a_group_forms_is_described_and_is_forgotten() {
    let (mut bench, leader, follower) = Bench::joined_pair(plain(""), plain(""));
    let waiting = bench.sync(&follower, 1, &[(&follower, "ignored")]);
    assert_eq!(bench.response(waiting), None);
    let leading = bench.sync(&leader, 1, &[(&follower, "f"), ("stranger", "s")]);
    assert_eq!(bench.assignment(waiting), "f");
    assert_eq!(bench.assignment(leading), "");
    let group = bench.coordinator.describe("g").unwrap();
    assert_eq!((group.state, group.protocol_name.as_str()), ("Stable", "range"));
    let member = group.members.iter().find(|member| member.member_id == follower).unwrap();
    assert_eq!((&member.metadata, &member.assignment), (&bytes("range"), &bytes("f")));
    assert_eq!(bench.coordinator.list()[0].protocol_type, "consumer");
    assert_eq!(bench.coordinator.check_empty("g", 100), Err(NonEmptyGroup));
    assert_eq!(bench.leave(&leader, None), Ok(()));
    assert_eq!(bench.leave(&leader, None), Err(UnknownMemberId));
    assert_eq!(bench.beat(&follower, 1), Err(RebalanceInProgress));
    assert_eq!(bench.leave(&follower, None), Ok(()));
    assert_eq!((bench.state(), bench.coordinator.bytes), ("forgotten", 0));
}

#[test]
fn bad_requests_change_nothing() {
    let (mut bench, leader, _) = Bench::stable_pair(plain(""), plain(""));
    bench.join_refused(Join { group: String::new(), ..plain("") }, InvalidGroupId);
    for session_timeout_ms in [i32::MIN, 999, 1_800_001] {
        bench.join_refused(Join { session_timeout_ms, ..plain("") }, InvalidSessionTimeout);
    }
    for protocols in [&[][..], &["other"], &["range"; 65]] {
        bench.join_refused(request("", None, protocols), InconsistentProtocol);
    }
    bench.join_refused(Join { protocol_type: "connect".into(), ..plain("") }, InconsistentProtocol);
    bench.join_refused(plain("ab-1"), UnknownMemberId);
    let (member, protocol_name) = (sender(&leader, 1), Some("other"));
    let sync = SyncRequest { member, protocol_type: None, protocol_name, assignments: Vec::new() };
    let ticket = bench.send(sync);
    bench.refused(ticket, InconsistentProtocol);
    assert_eq!(bench.beat(&leader, 1), Ok(()));
}

#[test]
fn the_majority_chooses_among_common_protocols() {
    let mut bench = Bench::new(settings(0, 100));
    let first = bench.join(request("", None, &["a", "b"]));
    let second = bench.join(request("", None, &["c", "b", "a"]));
    bench.join(request("", None, &["c", "b", "a"]));
    bench.pass(100);
    let (first, second) = (bench.joined(first), bench.joined(second));
    assert_eq!((first.protocol.as_str(), &second.leader), ("b", &first.id));
    assert_eq!((first.members.len(), second.members.len()), (3, 0));
    assert!(first.members.iter().all(|member| member.metadata == "b"));
}

#[test]
fn the_initial_delay_grows_up_to_the_rebalance_timeout() {
    let mut bench = Bench::new(settings(0, 3_000));
    let first = bench.join(Join { rebalance_timeout_ms: -1, ..plain("") });
    for _ in 0..4 {
        bench.pass(2_000);
        bench.join(Join { rebalance_timeout_ms: -1, ..plain("") });
    }
    bench.pass(1_999);
    assert_eq!(bench.response(first), None);
    bench.pass(1);
    assert_eq!(bench.joined(first).members.len(), 5);
}

#[test]
fn a_pending_id_holds_the_rebalance_until_it_expires() {
    let mut bench = Bench::new(settings(0, 0));
    let (used, unused) = (bench.ask_for_id(), bench.ask_for_id());
    assert!(used.starts_with("ab-") && used != unused);
    assert_eq!(bench.state(), "Empty");
    let ticket = bench.join(plain(&used));
    bench.pass(9_999);
    assert_eq!(bench.response(ticket), None);
    bench.pass(1);
    assert_eq!(bench.joined(ticket).id, used);
    bench.join_refused(plain(&unused), UnknownMemberId);
}

#[test]
fn a_session_ends_without_heartbeats_or_commits() {
    let (mut bench, leader, follower) = Bench::stable_pair(plain(""), plain(""));
    bench.pass(9_999);
    assert_eq!(bench.commit(&follower, 1), Ok(()));
    bench.pass(1);
    assert_eq!(bench.beat(&leader, 1), Err(UnknownMemberId));
    assert_eq!(bench.join_at_once(plain(&follower)).leader, follower);
}

#[test]
fn a_rebalance_drops_who_does_not_join_but_not_who_waits() {
    let (mut bench, leader, follower) = Bench::stable_pair(plain(""), plain(""));
    let ticket = bench.join(plain(&leader));
    for _ in 0..6 {
        assert_eq!(bench.beat(&follower, 1), Err(RebalanceInProgress));
        bench.pass(5_000);
    }
    assert_eq!(bench.joined(ticket).members.len(), 1);
    assert_eq!(bench.beat(&follower, 1), Err(UnknownMemberId));
}

#[test]
fn a_member_that_never_syncs_is_removed() {
    let (mut bench, leader, follower) = Bench::joined_pair(plain(""), plain(""));
    let ticket = bench.sync(&follower, 1, &[]);
    for _ in 0..6 {
        assert_eq!(bench.beat(&leader, 1), Ok(()));
        bench.pass(5_000);
    }
    bench.refused(ticket, RebalanceInProgress);
    assert_eq!(bench.beat(&leader, 1), Err(UnknownMemberId));
    assert_eq!(bench.join_at_once(plain(&follower)).generation, 2);
}

#[test]
fn a_follower_causes_a_rebalance_only_with_new_metadata() {
    let (mut bench, _, follower) = Bench::stable_pair(plain(""), plain(""));
    assert_eq!(bench.join_at_once(plain(&follower)).generation, 1);
    let ticket = bench.sync(&follower, 1, &[]);
    assert_eq!(bench.assignment(ticket), "f");
    bench.join(Join { protocols: vec![("range".into(), bytes("new"))], ..plain(&follower) });
    assert_eq!(bench.state(), "PreparingRebalance");
}

#[test]
fn repeated_and_abandoned_requests_get_responses() {
    let (mut bench, _, follower) = Bench::joined_pair(plain(""), plain(""));
    let syncs = [bench.sync(&follower, 1, &[]), bench.sync(&follower, 1, &[])];
    bench.refused(syncs[0], RebalanceInProgress);
    bench.join(plain(""));
    bench.refused(syncs[1], RebalanceInProgress);
    let joins = [bench.join(plain(&follower)), bench.join(plain(&follower))];
    bench.refused(joins[0], RebalanceInProgress);
    assert_eq!(bench.leave(&follower, None), Ok(()));
    bench.refused(joins[1], UnknownMemberId);
}

#[test]
fn commits_follow_the_generation() {
    let (mut bench, leader, follower) = Bench::stable_pair(plain(""), plain(""));
    assert_eq!(bench.commit("", -1), Err(UnknownMemberId));
    bench.join(plain(&leader));
    assert_eq!(bench.commit(&follower, 1), Ok(()));
    bench.join(plain(&follower));
    assert_eq!(bench.commit(&follower, 1), Err(IllegalGeneration));
    assert_eq!(bench.commit(&follower, 2), Err(RebalanceInProgress));
    bench.sync(&leader, 2, &[]);
    assert_eq!(bench.commit(&follower, 2), Ok(()));
    bench.pass(10_000);
    assert_eq!(bench.commit("", -1), Ok(()));
}

#[test]
fn a_consumer_without_a_generation_commits_in_an_empty_group_whatever_its_ids() {
    let (mut bench, ..) = Bench::stable_pair(plain(""), plain(""));
    assert_eq!(bench.commit("own", -1), Err(UnknownMemberId));
    assert_eq!(bench.stage("own", -1), Err(UnknownMemberId));
    bench.pass(60_000);
    for id in ["", "own"] {
        for instance_id in [None, Some("x")] {
            let sender = MemberRef { instance_id, ..sender(id, -1) };
            let (coordinator, now_ms) = (&mut bench.coordinator, bench.now_ms);
            assert_eq!(coordinator.handle_commit(sender, &[], now_ms), Ok(()));
            assert_eq!(coordinator.handle_transactional_commit(sender, &[], now_ms), Ok(()));
        }
    }
    assert_eq!(bench.commit("own", 1), Err(UnknownMemberId));
}

#[test]
fn a_static_member_is_replaced_without_a_rebalance() {
    let (mut bench, old, _) = Bench::stable_pair(fixed("", "x"), fixed("", "y"));
    let new = bench.join_at_once(Join { requires_member_id: true, ..fixed("", "x") });
    assert_eq!((new.generation, &new.leader, new.members.len()), (1, &old, 0));
    let ticket = bench.sync(&new.id, 1, &[]);
    assert_eq!(bench.assignment(ticket), "l");
    let zombie = MemberRef { instance_id: Some("x"), ..sender(&old, 1) };
    assert_eq!(bench.coordinator.handle_commit(zombie, &[], 100), Err(FencedInstanceId));
    assert_eq!(bench.leave(&old, Some("x")), Err(FencedInstanceId));
    bench.join_refused(fixed(&old, "x"), FencedInstanceId);
    assert_eq!(bench.leave("", Some("z")), Err(UnknownMemberId));
    assert_eq!(bench.leave("", Some("x")), Ok(()));
    assert_eq!(bench.beat(&new.id, 1), Err(UnknownMemberId));
}

#[test]
fn the_successor_of_a_static_leader_leads_without_assigning() {
    let (mut bench, _, _) = Bench::stable_pair(fixed("", "x"), fixed("", "y"));
    let ticket = bench.join(Join { can_skip_assignment: true, ..fixed("", "x") });
    let Some(GroupResponse::Joined { leader, member_id, members, skip_assignment, .. }) =
        bench.response(ticket)
    else {
        panic!("the successor has joined");
    };
    assert!(leader == member_id && members.len() == 2 && skip_assignment);
    let ticket = bench.sync(&leader, 1, &[]);
    assert_eq!(bench.assignment(ticket), "l");

    // It has seen a new partition.
    bench.join(fixed(&leader, "x"));
    assert_eq!(bench.state(), "PreparingRebalance");
}

#[test]
fn a_replacement_before_the_assignment_causes_a_rebalance() {
    let (mut bench, _, follower) = Bench::joined_pair(fixed("", "x"), fixed("", "y"));
    let ticket = bench.sync(&follower, 1, &[]);
    bench.join(fixed("", "y"));
    bench.refused(ticket, FencedInstanceId);
    assert_eq!(bench.state(), "PreparingRebalance");
}

#[test]
fn a_static_member_outlasts_the_rebalance_timeout_but_does_not_lead() {
    let slow = Join { session_timeout_ms: 60_000, ..fixed("", "x") };
    let (mut bench, _, follower) = Bench::stable_pair(slow, plain(""));
    let ticket = bench.join(request(&follower, None, &["range", "other"]));
    bench.pass(30_000);
    let joined = bench.joined(ticket);
    assert_eq!((joined.leader, joined.members.len()), (follower, 2));
}

#[test]
fn adopted_members_commit_and_join_again() {
    let mut bench = Bench::new(settings(6_000, 0));
    assert_eq!(bench.commit("", -1), Err(LoadInProgress));
    assert_eq!(bench.coordinator.check_empty("g", 0), Err(LoadInProgress));
    assert_eq!(bench.beat("abc-1", 7), Err(UnknownMemberId));
    assert_eq!(bench.leave("ab-0", None), Ok(()));
    assert_eq!(bench.beat("ab-1", 7), Err(RebalanceInProgress));
    assert_eq!(bench.commit("ab-2", 8), Ok(()));
    let sync = bench.sync("ab-3", 6, &[]);
    bench.refused(sync, RebalanceInProgress);
    let tickets = ["ab-1", "ab-2", "ab-3", "ab-4"].map(|id| bench.join(plain(id)));
    bench.pass(5_999);
    assert_eq!(bench.commit("ab-1", 7), Ok(()));
    assert_eq!(bench.commit("ab-4", 7), Ok(()));
    assert_eq!(bench.response(tickets[0]), None);
    bench.pass(1);
    let joined = bench.joined(tickets[0]);
    assert_eq!((joined.id.as_str(), joined.generation, joined.members.len()), ("ab-1", 9, 4));
    assert_eq!(bench.commit("ab-1", 7), Err(IllegalGeneration));
    assert_eq!(bench.beat("ab-5", 7), Err(UnknownMemberId));
}

#[test]
fn an_adopted_member_holds_the_rebalance_while_it_is_heard() {
    let mut bench = Bench::new(settings(6_000, 0));
    assert_eq!(bench.commit("ab-1", i32::MAX), Ok(()));
    let ticket = bench.join(plain(""));
    bench.pass(44_000);
    assert_eq!(bench.commit("ab-1", i32::MAX), Ok(()));
    bench.pass(44_999);
    assert_eq!(bench.response(ticket), None);
    bench.pass(1);
    assert_eq!(bench.joined(ticket).generation, 1);
}

#[test]
fn an_adopted_member_keeps_its_session_timeout() {
    let join = Join { session_timeout_ms: 7_000, ..plain("") };
    let id = Bench::new(settings(0, 0)).join_at_once(join).id;
    let mut bench = Bench::new(Settings { id_seed: 99, ..settings(6_000, 0) });
    assert_eq!(bench.commit(&id, 1), Ok(()));
    let ticket = bench.join(plain(""));
    bench.pass(6_999);
    assert_eq!(bench.response(ticket), None);
    bench.pass(1);
    assert_eq!(bench.joined(ticket).members.len(), 1);
}

#[test]
fn a_group_has_at_most_a_thousand_members() {
    let mut bench = Bench::new(settings(6_000, 0));
    for number in 0..1_000 {
        assert_eq!(bench.commit(&format!("ab-{number}"), 1), Ok(()));
    }
    assert_eq!(bench.commit("ab-1000", 1), Err(GroupMaxSizeReached));
    bench.join_refused(plain(""), GroupMaxSizeReached);
    let ticket = bench.join(plain("ab-0"));
    assert_eq!(bench.response(ticket), None);
}

#[test]
fn memory_is_bounded() {
    let mut bench = Bench::new(Settings { memory_bytes_max: 8_000, ..settings(0, 0) });
    let large = "x".repeat(4_000);
    let id = bench.join_at_once(plain("")).id;
    bench.join_refused(
        Join { protocols: vec![("a".into(), bytes(&large))], ..plain(&id) },
        NoMemory,
    );
    bench.join_refused(Join { group: "h".into(), requires_member_id: true, ..plain("") }, NoMemory);
    let ticket = bench.sync(&id, 1, &[(&id, &large)]);
    bench.refused(ticket, NoMemory);
    assert_eq!(bench.state(), "PreparingRebalance");
    bench.pass(10_000);
    assert_eq!(bench.coordinator.bytes, 0);
}

#[test]
fn frames_are_not_kept() {
    let mut bench = Bench::new(settings(0, 0));
    let frame = Bytes::from(vec![1; 100]);
    let protocols = vec![("range".to_owned(), frame.slice(..4))];
    let id = bench.join_at_once(Join { protocols, ..plain("") }).id;
    let (member, assignments) = (sender(&id, 1), vec![(id.clone(), frame.slice(4..8))]);
    bench.send(SyncRequest { member, protocol_type: None, protocol_name: None, assignments });
    assert_eq!(bench.state(), "Stable");
    assert!(frame.is_unique());
}

/// The next coordinator, which has restored the group.
fn successor(bench: &Bench) -> Bench {
    let snapshot = bench.coordinator.snapshot("g").expect("the group is stable");
    let mut next = Bench::new(Settings { id_seed: 99, ..settings(6_000, 0) });
    for length in 0..snapshot.len() {
        assert_eq!(next.coordinator.restore(&snapshot[..length], 0), None);
    }
    assert_eq!(next.coordinator.restore(&snapshot, 0).as_deref(), Some("g"));
    next
}

#[test]
fn a_restored_group_goes_on_and_adopts_nobody() {
    let (first, leader, follower) = Bench::stable_pair(plain(""), fixed("", "y"));
    let mut bench = successor(&first);
    assert_eq!(bench.coordinator.describe("g"), first.coordinator.describe("g"));
    assert_eq!(bench.coordinator.bytes, first.coordinator.bytes);
    assert_eq!(bench.commit("ab-1", 1), Err(UnknownMemberId));
    bench.join_refused(plain("ab-1"), UnknownMemberId);
    assert_eq!(bench.commit(&follower, 0), Err(IllegalGeneration));
    assert_eq!(bench.beat(&leader, 1), Ok(()));

    let new = bench.join_at_once(fixed("", "y")).id;
    let ticket = bench.sync(&new, 1, &[]);
    assert_eq!(bench.assignment(ticket), "f");
    assert_eq!(bench.leave(&new, None), Ok(()));
    assert_eq!(bench.join_at_once(plain(&leader)).generation, 2);
}

#[test]
fn restored_members_that_stay_away_expire() {
    let mut bench = successor(&Bench::stable_pair(plain(""), plain("")).0);
    bench.pass(9_999);
    assert_eq!(bench.state(), "Stable");
    bench.pass(1);
    assert_eq!((bench.state(), bench.coordinator.take_changed().len()), ("forgotten", 1));
}

#[test]
fn a_join_needs_a_name_that_can_commit() {
    let mut bench = Bench::new(settings(0, 0));
    for group in ["g\r".to_owned(), "g".repeat(1025)] {
        bench.join_refused(Join { group, ..plain("") }, InvalidGroupId);
    }
    bench.join_at_once(Join { group: "g".repeat(1024), ..plain("") });
}

#[test]
fn a_transactional_commit_checks_its_member_but_ignores_a_rebalance() {
    let (mut bench, leader, follower) = Bench::joined_pair(plain(""), fixed("", "y"));
    assert_eq!(bench.stage(&leader, 1), Ok(()));
    assert_eq!(bench.stage(&leader, 0), Err(IllegalGeneration));
    assert_eq!(bench.stage("ab-1", 1), Err(UnknownMemberId));
    assert_eq!(bench.stage("", -1), Ok(()));
    bench.join(fixed("", "y"));
    assert_eq!(bench.stage(&leader, 1), Ok(()));
    let replaced = MemberRef { instance_id: Some("y"), ..sender(&follower, 1) };
    let result = bench.coordinator.handle_transactional_commit(replaced, &[], bench.now_ms);
    assert_eq!(result, Err(FencedInstanceId));
}

#[test]
fn an_adopted_member_never_commits_in_a_transaction() {
    let mut first = Bench::new(settings(6_000, 0));
    assert_eq!(first.stage("ab-0", 7), Err(UnknownMemberId));
    assert_eq!(first.state(), "forgotten");
    // A heartbeat adopts one member, and a join another.
    assert_eq!(first.beat("ab-1", 7), Err(RebalanceInProgress));
    let tickets = ["ab-1", "ab-2", ""].map(|id| first.join(plain(id)));
    first.pass(6_000);
    let ids = tickets.map(|ticket| first.joined(ticket).id);
    for id in &ids {
        first.sync(id, 8, &[]);
    }

    // The snapshot ends with the ids of the adopted members.
    let snapshot = first.coordinator.snapshot("g").expect("the group is stable");
    let cut = snapshot.strip_suffix(b"2").expect("the last id is ab-2");
    let mut second = Bench::new(settings(6_000, 0));
    assert_eq!(second.coordinator.restore(cut, 0), None);
    assert_eq!(second.coordinator.restore(&[cut, b"3"].concat(), 0), None);
    assert_eq!(second.coordinator.restore(&snapshot, 0).as_deref(), Some("g"));
    for mut bench in [first, second] {
        for adopted in &ids[..2] {
            assert_eq!(bench.commit(adopted, 8), Ok(()));
            assert_eq!(bench.stage(adopted, 8), Err(UnknownMemberId));
            assert_eq!(bench.beat(adopted, 8), Err(UnknownMemberId));
        }
        assert_eq!(bench.stage(&ids[2], 8), Ok(()));
    }
}
