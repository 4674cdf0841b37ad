//! Seeded clients of both protocols, each with the habits of a library, share a group while
//! messages are lost and delayed, and coordinators crash. `CAIRNLOG_SEED` replays one seed.
//!
//! The properties are checked on what the clients read, not on what the coordinator believes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::tests::{
    ID, TOPIC, assignment_of, classic_join, heartbeat, indices, indices_in, member, partition, work,
};
use super::{Heartbeat, HeartbeatOutcome, JOIN_EPOCH, TopicShape};
use crate::coordinator::tests::settings;
use crate::coordinator::{
    Coordinator, GroupError, GroupResponse, JoinedMember, Settings, SyncRequest, Ticket, scramble,
};
use crate::wire::ClassicSubscription;

const CLIENTS: usize = 4;
const PARTITIONS: i32 = 6;
const STEP_MS: u64 = 100;
const MEMORY_BYTES_MAX: usize = 60_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Library {
    /// Like librdkafka, it lists a partition after its callback, and keeps its id.
    Java,
    /// It lists a partition on receipt, and takes a new id when it is unknown.
    FranzGo,
    Eager,
    Cooperative,
}

/// What a classic client sends next.
#[derive(Clone, Debug, PartialEq)]
enum Phase {
    Joining,
    Syncing(Vec<(String, Bytes)>),
    Working,
}

#[derive(Clone, Debug)]
struct Client {
    library: Library,
    id: String,
    epoch: i32,
    reading: BTreeSet<i32>,
    listed: Vec<i32>,
    /// The assignment that its callback is applying, and when that ends.
    callback: Option<(Vec<i32>, u64)>,
    /// The newest assignment.
    assigned: Vec<i32>,
    must_list: bool,
    phase: Phase,
    /// Its request without a response.
    ticket: Option<Ticket>,
    next_ms: u64,
    /// The coordinator has lost it, and it does not know yet.
    is_forgotten: bool,
}

impl Client {
    fn new(library: Library, number: u64) -> Client {
        let is_classic = matches!(library, Library::Eager | Library::Cooperative);
        Client {
            library,
            id: if is_classic { String::new() } else { format!("member{number}") },
            epoch: JOIN_EPOCH,
            reading: BTreeSet::new(),
            listed: Vec::new(),
            callback: None,
            assigned: Vec::new(),
            must_list: true,
            phase: Phase::Joining,
            ticket: None,
            next_ms: 0,
            is_forgotten: false,
        }
    }

    fn is_classic(&self) -> bool {
        matches!(self.library, Library::Eager | Library::Cooperative)
    }
}

/// A commit that a client could have sent while it read a partition.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Commit {
    index: i32,
    id: String,
    epoch: i32,
}

enum Response {
    New(Result<HeartbeatOutcome, GroupError>),
    Classic(GroupResponse),
}

struct World {
    random: u64,
    now_ms: u64,
    libraries: &'static [Library],
    /// Whether clients hang, and snapshots get lost. Otherwise nobody may be expelled.
    is_harsh: bool,
    coordinator: Coordinator,
    stored: Option<Vec<u8>>,
    stored_changes: u64,
    clients: Vec<Client>,
    tickets: Ticket,
    /// Each with the change that must be stored first.
    responses: Vec<(Ticket, Response, u64)>,
    /// Requests on abandoned connections.
    delayed: Vec<Heartbeat>,
    commits: BTreeSet<Commit>,
    /// Those whose partition another client has read since.
    outdated: Vec<Commit>,
}

impl World {
    fn new(seed: u64) -> World {
        use Library::{Cooperative, Eager, FranzGo, Java};
        let libraries: &[Library] = match seed % 3 {
            0 => &[Java, FranzGo],
            1 => &[Java, Cooperative, Cooperative],
            _ => &[Java, FranzGo, Eager, Eager, Cooperative],
        };
        let mut world = World {
            random: scramble(seed),
            now_ms: 0,
            libraries,
            is_harsh: seed % 2 == 1,
            coordinator: Coordinator::new(settings(0, 0), 0),
            stored: None,
            stored_changes: 0,
            clients: Vec::new(),
            tickets: 0,
            responses: Vec::new(),
            delayed: Vec::new(),
            commits: BTreeSet::new(),
            outdated: Vec::new(),
        };
        world.crash();
        world.clients = (0..CLIENTS).map(|_| world.new_client()).collect();
        world
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        scramble(self.random) % limit
    }

    fn index_below(&mut self, limit: usize) -> usize {
        usize::try_from(self.below(u64::try_from(limit).unwrap())).unwrap()
    }

    fn new_client(&mut self) -> Client {
        let library = self.libraries[self.index_below(self.libraries.len())];
        Client::new(library, self.below(u64::MAX))
    }

    fn crash(&mut self) {
        let settings = Settings {
            id_seed: self.below(u64::MAX),
            memory_bytes_max: MEMORY_BYTES_MAX,
            ..settings(6_000, 500)
        };
        self.coordinator = Coordinator::new(settings, self.now_ms);
        if let Some(snapshot) = &self.stored {
            self.coordinator.restore(snapshot, self.now_ms).unwrap();
        }
        self.stored_changes = 0;
        self.responses.clear();
        self.delayed.clear();
        for index in 0..self.clients.len() {
            self.reconnect(index);
        }
    }

    fn reconnect(&mut self, index: usize) {
        let client = &mut self.clients[index];
        if client.ticket.take().is_some() {
            client.must_list = true;
            if client.phase != Phase::Working {
                client.phase = Phase::Joining;
            }
        }
    }

    fn store(&mut self) {
        if self.coordinator.take_changed().contains("g") {
            self.stored = self.coordinator.snapshot("g");
        }
        self.stored_changes = self.coordinator.changes();
        assert_eq!(self.stored, self.coordinator.snapshot("g"), "COORDINATOR-6");
    }

    /// CONSUMERS-1.
    fn read(&mut self, index: usize, partitions: &[i32]) {
        self.clients[index].reading = partitions.iter().copied().collect();
        let client = &self.clients[index];
        if client.is_forgotten {
            return;
        }
        for (other_index, other) in self.clients.iter().enumerate() {
            let is_rival = other_index != index && !other.is_forgotten;
            assert!(
                !is_rival || other.reading.is_disjoint(&client.reading),
                "{client:?} {other:?}"
            );
        }
        let is_outdated = |one: &Commit| one.id != client.id && partitions.contains(&one.index);
        let (outdated, valid) =
            std::mem::take(&mut self.commits).into_iter().partition(is_outdated);
        self.commits = valid;
        self.outdated.extend::<BTreeSet<Commit>>(outdated);
    }

    fn run_callback(&mut self, index: usize) {
        let now_ms = self.now_ms;
        if let Some((partitions, _)) =
            self.clients[index].callback.take_if(|(_, end)| *end <= now_ms)
        {
            self.read(index, &partitions);
            let client = &mut self.clients[index];
            client.listed = partitions;
            // A classic group may have adopted it.
            client.is_forgotten &= !client.is_classic();
            client.must_list = true;
        }
        let client = self.clients[index].clone();
        if client.callback.is_none() && !client.is_classic() && client.assigned != client.listed {
            // It starts on new partitions at once, and stops on the others at the end.
            let mut both = client.assigned.clone();
            both.extend(&client.reading);
            self.read(index, &both);
            let end_ms = now_ms + self.below(4) * self.below(1_500);
            let client = &mut self.clients[index];
            client.callback = Some((client.assigned.clone(), end_ms));
            if client.library == Library::FranzGo {
                client.listed = both;
                client.must_list = true;
            }
        }
    }

    fn send(&mut self, index: usize) {
        let client = self.clients[index].clone();
        if client.ticket.is_some() || client.next_ms > self.now_ms {
            return;
        }
        self.tickets += 1;
        let ticket = self.tickets;
        self.clients[index].ticket = Some(ticket);
        let sender = member(&client.id, client.epoch);
        match client.phase {
            _ if !client.is_classic() => {
                let listed = client.must_list.then_some(&client.listed[..]);
                self.clients[index].must_list = false;
                let request = heartbeat(&client.id, client.epoch, listed);
                if self.below(20) == 0 {
                    self.delayed.push(request.clone());
                }
                let outcome = self.coordinator.handle_consumer_heartbeat(&request, self.now_ms);
                let change = outcome.as_ref().map_or(0, |outcome| outcome.change);
                self.responses.push((ticket, Response::New(outcome), change));
            }
            Phase::Joining => {
                if client.library == Library::Eager {
                    self.read(index, &[]);
                }
                let owned = Vec::from_iter(self.clients[index].reading.clone());
                let generation = Some(client.epoch).filter(|epoch| *epoch > 0);
                let join = classic_join(&client.id, generation, &owned);
                self.coordinator.handle_join(ticket, join, self.now_ms);
            }
            Phase::Syncing(assignments) => {
                let sync = SyncRequest {
                    member: sender,
                    protocol_type: None,
                    protocol_name: None,
                    assignments,
                };
                self.coordinator.handle_sync(ticket, sync, self.now_ms);
            }
            Phase::Working => {
                self.clients[index].ticket = None;
                self.clients[index].next_ms = self.now_ms + 1_000;
                if let Err(error) = self.coordinator.handle_heartbeat(sender, self.now_ms) {
                    self.handle_error(index, error);
                }
            }
        }
    }

    fn handle_error(&mut self, index: usize, error: GroupError) {
        use GroupError::{FencedMemberEpoch, IllegalGeneration, UnknownMemberId};
        let old = self.clients[index].clone();
        self.clients[index].phase = Phase::Joining;
        self.clients[index].must_list = true;
        if matches!(error, UnknownMemberId | FencedMemberEpoch | IllegalGeneration) {
            let new = Client::new(old.library, self.below(u64::MAX));
            let keeps_id = old.library == Library::Java || error != UnknownMemberId;
            self.clients[index] = if keeps_id { Client { id: old.id, ..new } } else { new };
        }
    }

    fn receive(&mut self, index: usize, response: Response) {
        let now_ms = self.now_ms;
        let client = &mut self.clients[index];
        client.ticket = None;
        match response {
            Response::New(Ok(outcome)) => {
                client.epoch = outcome.epoch;
                client.next_ms = now_ms + u64::try_from(outcome.interval_ms).unwrap();
                client.assigned = indices(&outcome).unwrap_or(client.assigned.clone());
            }
            Response::Classic(GroupResponse::Joined { member_id, generation, members, .. }) => {
                client.id = member_id;
                client.epoch = generation;
                client.phase = Phase::Syncing(assign(&members));
            }
            Response::Classic(GroupResponse::Synced { assignment, .. }) => {
                let partitions = indices_in(&assignment);
                let has_revoked = client.reading.iter().any(|one| !partitions.contains(one));
                client.phase = if has_revoked { Phase::Joining } else { Phase::Working };
                client.next_ms = now_ms + 1_000;
                // The revocation takes until its next request.
                client.callback = Some((partitions.clone(), client.next_ms));
                let both = Vec::from_iter(partitions.into_iter().chain(client.reading.clone()));
                self.read(index, &both);
            }
            Response::Classic(GroupResponse::MemberIdRequired { .. }) => panic!("it was not asked"),
            Response::New(Err(error)) | Response::Classic(GroupResponse::Refused(error)) => {
                self.handle_error(index, error);
            }
        }
    }

    fn deliver(&mut self) {
        while let Some((ticket, response)) = self.coordinator.poll_response() {
            self.responses.push((ticket, Response::Classic(response), self.coordinator.changes()));
        }
        let (ready, waiting) = std::mem::take(&mut self.responses)
            .into_iter()
            .partition(|(_, _, change)| *change <= self.stored_changes);
        self.responses = waiting;
        let ready: Vec<_> = ready;
        for (ticket, response, _) in ready {
            if let Some(index) = self.clients.iter().position(|one| one.ticket == Some(ticket)) {
                self.receive(index, response);
            }
        }
    }

    fn check(&mut self) {
        assert!(self.coordinator.bytes <= MEMORY_BYTES_MAX, "COORDINATOR-5");
        let group = self.coordinator.describe("g");
        let known: BTreeSet<_> =
            group.iter().flat_map(|g| &g.members).map(|m| &m.member_id).collect();
        for client in self.clients.iter_mut().filter(|client| client.epoch != JOIN_EPOCH) {
            client.is_forgotten |= !known.contains(&client.id);
            assert!(self.is_harsh || client.is_classic() || !client.is_forgotten, "{client:?}");
            for &index in client.reading.iter().filter(|_| !client.is_forgotten) {
                self.commits.insert(Commit { index, id: client.id.clone(), epoch: client.epoch });
            }
        }
        // CONSUMERS-2. A classic group would adopt the sender, and may then repeat a generation.
        for old in self.outdated.iter().rev().take(30) {
            let group = self.coordinator.consumer_group("g");
            if group.is_some_and(|group| !group.may_be_expelled(&old.id)) {
                let sender = member(&old.id, old.epoch);
                let result =
                    self.coordinator.handle_commit(sender, &[partition(old.index)], self.now_ms);
                assert!(result.is_err(), "{} commits in epoch {}", old.id, old.epoch);
            }
        }
    }

    fn fault(&mut self) {
        let index = self.index_below(CLIENTS);
        match self.below(10) {
            0 | 1 => self.crash(),
            2..=4 => self.reconnect(index),
            5 | 6 if !self.delayed.is_empty() => {
                let age = self.index_below(self.delayed.len());
                let request = self.delayed.remove(age);
                let _ = self.coordinator.handle_consumer_heartbeat(&request, self.now_ms);
            }
            7 => {
                let new = self.new_client();
                let old = std::mem::replace(&mut self.clients[index], new);
                let _ = self.coordinator.handle_leave(member(&old.id, -1), self.now_ms);
                self.store();
            }
            8 if self.is_harsh => self.clients[index].next_ms = self.now_ms + self.below(70_000),
            9 if self.is_harsh && self.below(4) == 0 => {
                self.stored = None;
                self.crash();
            }
            _ => {}
        }
    }

    fn step(&mut self, calm: Option<u64>) {
        self.now_ms += STEP_MS;
        let topics = [(TOPIC, TopicShape { id: ID, partitions: PARTITIONS })];
        work(&mut self.coordinator, &topics, self.now_ms);
        self.check();
        for index in 0..CLIENTS {
            self.run_callback(index);
            self.check();
            self.send(index);
            // The fault can come before or after the append, and before the responses.
            if self.below(2) == 0 {
                self.store();
            }
            if calm.is_some_and(|calm| self.below(calm) == 0) {
                self.fault();
            }
            self.check();
            self.deliver();
        }
    }
}

/// A classic leader's round robin. As a cooperative assignor, it withholds what another one owns.
fn assign(members: &[JoinedMember]) -> Vec<(String, Bytes)> {
    let mut owners = BTreeMap::new();
    for (position, member) in members.iter().enumerate() {
        let owned = ClassicSubscription::decode(&member.metadata).unwrap().owned;
        owners.extend(owned.into_iter().flat_map(|one| one.partitions).map(|n| (n, position)));
    }
    let mut shares = vec![Vec::new(); members.len()];
    for (index, position) in (0..PARTITIONS).zip((0..members.len()).cycle()) {
        if owners.get(&index).is_none_or(|owner| *owner == position) {
            shares[position].push(index);
        }
    }
    members
        .iter()
        .zip(shares)
        .map(|(one, share)| (one.member_id.clone(), assignment_of(&share)))
        .collect()
}

fn simulate(seed: u64) {
    let mut world = World::new(seed);
    let calm = 10 + world.below(60);
    for _ in 0..1_000 {
        world.step(Some(calm));
    }
    let is_settled = |world: &World| {
        let group = world.coordinator.describe("g");
        let read =
            world.clients.iter().filter(|one| !one.is_forgotten).map(|one| one.reading.len());
        group.is_some_and(|group| group.state == "Stable" && group.members.len() == CLIENTS)
            && read.sum::<usize>() == usize::try_from(PARTITIONS).unwrap()
    };
    let calm_from_ms = world.now_ms;
    while !is_settled(&world) {
        assert!(world.now_ms < calm_from_ms + 150_000, "{:#?}", world.clients);
        world.step(None);
    }
    for _ in 0..3 {
        world.now_ms += 100_000;
        world.coordinator.handle_time(world.now_ms);
    }
    assert_eq!((world.coordinator.bytes, world.coordinator.list().len()), (0, 0));
}

#[test]
fn partitions_have_one_owner() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
    let seeds =
        number("CAIRNLOG_SEED").map_or(0..number("CAIRNLOG_SEEDS").unwrap_or(36), |n| n..n + 1);
    for seed in seeds {
        let result = std::panic::catch_unwind(|| simulate(seed));
        assert!(result.is_ok(), "replay with CAIRNLOG_SEED={seed}");
    }
}
