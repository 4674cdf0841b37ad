//! Seeded clients that crash, retry and leave, while coordinators come and go.
//! `CAIRNLOG_SEED` replays one seed.

use std::collections::BTreeMap;

use super::tests::{bytes, request, settings};
use super::*;

const CLIENTS: usize = 5;
const STEP_MS: u64 = 250;
const MEMORY_BYTES_MAX: usize = 12_000;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Phase {
    #[default]
    Joining,
    Syncing,
    Working,
}

#[derive(Clone, Default)]
struct Client {
    id: String,
    instance: Option<String>,
    generation: i32,
    phase: Phase,
    waiting: Option<Ticket>,
    asleep_until_ms: u64,
    /// The members to assign to, if it leads.
    followers: Vec<String>,
}

impl Client {
    fn sender(&self) -> MemberRef<'_> {
        let instance_id = self.instance.as_deref();
        MemberRef { group: "g", member_id: &self.id, instance_id, generation: self.generation }
    }

    fn restart(&mut self) {
        *self = Client { instance: self.instance.take(), generation: -1, ..Client::default() };
    }

    fn handle_error(&mut self, error: GroupError) {
        match error {
            GroupError::UnknownMemberId | GroupError::FencedInstanceId => self.restart(),
            _ => self.phase = Phase::Joining,
        }
    }
}

struct Generation {
    leader: String,
    protocol: String,
}

struct World {
    random: u64,
    now_ms: u64,
    coordinator: Coordinator,
    clients: Vec<Client>,
    /// Earlier selves of clients, whose commits arrive late.
    ghosts: Vec<Client>,
    tickets: Ticket,
    open: BTreeMap<Ticket, Client>,
    /// Static members go by their instance id, since a successor takes their place.
    names: BTreeMap<String, String>,
    generations: BTreeMap<i32, Generation>,
    adoption_end_ms: u64,
    /// The highest generation that this coordinator accepted in a commit.
    committed: i32,
    /// The snapshot after the last reported change.
    snapshot: Option<Vec<u8>>,
}

impl World {
    fn new(seed: u64) -> World {
        let client = |index| Client {
            instance: (index < 2).then(|| format!("static-{index}")),
            generation: -1,
            ..Client::default()
        };
        let mut world = World {
            random: seed,
            now_ms: 0,
            coordinator: Coordinator::new(settings(0, 0), 0),
            clients: (0..CLIENTS).map(client).collect(),
            ghosts: Vec::new(),
            tickets: 0,
            open: BTreeMap::new(),
            names: BTreeMap::new(),
            generations: BTreeMap::new(),
            adoption_end_ms: 0,
            committed: -1,
            snapshot: None,
        };
        world.change_coordinator();
        world
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        scramble(self.random) % limit
    }

    fn index_below(&mut self, limit: usize) -> usize {
        usize::try_from(self.below(u64::try_from(limit).unwrap())).unwrap()
    }

    fn change_coordinator(&mut self) {
        let members = match self.coordinator.groups.get("g").map(|entry| &entry.group) {
            Some(AnyGroup::Classic(group)) => group.members.values().collect(),
            _ => Vec::new(),
        };
        let members = members.into_iter();
        let mut held: Vec<_> =
            members.flat_map(|m| [m.waiting_join, m.waiting_sync]).flatten().collect();
        held.sort_unstable();
        assert!(held.iter().eq(self.open.keys()), "a ticket was lost");
        let adoption_ms = self.below(4).min(1) * 6_000;
        let settings = Settings {
            id_seed: self.below(u64::MAX),
            memory_bytes_max: MEMORY_BYTES_MAX,
            ..settings(adoption_ms, self.below(2) * 3_000)
        };
        self.coordinator = Coordinator::new(settings, self.now_ms);
        self.open.clear();
        if self.below(3) == 0 {
            self.snapshot = None;
        }
        if let Some(snapshot) = &self.snapshot {
            assert!(self.coordinator.restore(snapshot, self.now_ms).is_some());
        } else {
            self.adoption_end_ms = self.now_ms + adoption_ms;
            self.committed = -1;
            self.generations.clear();
        }
        for client in &mut self.clients {
            client.waiting = None;
        }
    }

    fn name(&self, id: &str) -> String {
        self.names.get(id).map_or(id, String::as_str).to_owned()
    }

    fn open_ticket(&mut self, index: usize) -> Ticket {
        self.tickets += 1;
        self.clients[index].waiting = Some(self.tickets);
        self.open.insert(self.tickets, self.clients[index].clone());
        self.tickets
    }

    fn commit(&mut self, client: &Client) -> Result<(), GroupError> {
        self.coordinator.handle_commit(client.sender(), &[], self.now_ms)?;
        if let Some((newest, _)) = self.generations.last_key_value() {
            assert!(client.generation >= *newest, "a commit of an old generation");
        }
        self.committed = self.committed.max(client.generation);
        Ok(())
    }

    fn act(&mut self, index: usize) {
        let client = self.clients[index].clone();
        if client.waiting.is_some() || client.asleep_until_ms > self.now_ms {
            return;
        }
        match client.phase {
            Phase::Joining => {
                let protocols = [&["a", "b"][..], &["b", "a"], &["c", "b"]][self.index_below(3)];
                let join = request(&client.id, client.instance.as_deref(), protocols);
                let join = Join { requires_member_id: index != 2, ..join };
                let ticket = self.open_ticket(index);
                self.coordinator.handle_join(ticket, join, self.now_ms);
            }
            Phase::Syncing => {
                let share = |id| bytes(&format!("{} {}", client.generation, self.name(id)));
                let sync = SyncRequest {
                    member: client.sender(),
                    protocol_type: Some("consumer"),
                    protocol_name: None,
                    assignments: client
                        .followers
                        .iter()
                        .map(|id| (id.clone(), share(id)))
                        .collect(),
                };
                let ticket = self.open_ticket(index);
                self.coordinator.handle_sync(ticket, sync, self.now_ms);
            }
            Phase::Working => {
                let result = match self.below(4) {
                    0 => self.commit(&client),
                    1 => self.coordinator.handle_heartbeat(client.sender(), self.now_ms),
                    _ => Ok(()),
                };
                if let Err(error) = result {
                    self.clients[index].handle_error(error);
                }
            }
        }
    }

    fn fault(&mut self) {
        let index = self.index_below(CLIENTS);
        let client = self.clients[index].clone();
        if client.generation > 0 {
            self.ghosts.push(client.clone());
        }
        match self.below(12) {
            0 => self.change_coordinator(),
            1 | 2 => self.clients[index].restart(),
            3 => self.clients[index].asleep_until_ms = self.now_ms + self.below(20_000),
            4 | 5 => self.clients[index].waiting = None,
            6 => self.clients[index].phase = Phase::Joining,
            7 => {
                let _ = self.coordinator.handle_leave(client.sender(), self.now_ms);
                self.clients[index].restart();
            }
            _ if self.ghosts.is_empty() => {}
            _ => {
                let age = self.index_below(self.ghosts.len().min(8));
                let ghost = self.ghosts[self.ghosts.len() - 1 - age].clone();
                let _ = self.commit(&ghost);
            }
        }
    }

    fn check_joined(&mut self, number: i32, leader: &str, protocol: &str) {
        assert!(self.now_ms >= self.adoption_end_ms, "a generation during adoption");
        let (leader, protocol) = (self.name(leader), protocol.to_owned());
        if let Some(known) = self.generations.get(&number) {
            assert_eq!((&known.leader, &known.protocol), (&leader, &protocol));
        } else {
            assert!(number > self.committed && self.generations.keys().all(|old| *old < number));
            self.generations.insert(number, Generation { leader, protocol });
        }
    }

    fn deliver(&mut self) {
        let responses: Vec<_> = std::iter::from_fn(|| self.coordinator.poll_response()).collect();
        for (ticket, response) in &responses {
            if let GroupResponse::Joined { member_id, .. } = response {
                let instance = self.open[ticket].instance.clone();
                self.names.extend(instance.map(|instance| (member_id.clone(), instance)));
            }
        }
        for (ticket, response) in responses {
            let mut client = self.open.remove(&ticket).expect("a second response");
            match response {
                GroupResponse::Joined {
                    generation,
                    protocol_name,
                    leader,
                    member_id,
                    members,
                    ..
                } => {
                    self.check_joined(generation, &leader, &protocol_name);
                    assert_eq!(leader == member_id, !members.is_empty());
                    client.followers.clear();
                    for member in members {
                        assert_eq!(member.metadata, protocol_name);
                        let id = member.member_id;
                        self.names.extend(member.instance_id.map(|name| (id.clone(), name)));
                        client.followers.push(id);
                    }
                    (client.id, client.generation) = (member_id, generation);
                    client.phase = Phase::Syncing;
                }
                GroupResponse::MemberIdRequired { member_id } => client.id = member_id,
                GroupResponse::Synced { assignment, protocol_name, .. } => {
                    assert_eq!(protocol_name, self.generations[&client.generation].protocol);
                    let name = self.name(&client.id);
                    assert_eq!(assignment, format!("{} {name}", client.generation));
                    client.phase = Phase::Working;
                }
                GroupResponse::Refused(error) => client.handle_error(error),
            }
            if let Some(current) = self.clients.iter_mut().find(|c| c.waiting == Some(ticket)) {
                let asleep_until_ms = current.asleep_until_ms;
                *current = Client { waiting: None, asleep_until_ms, ..client };
            }
        }
        assert!(self.coordinator.bytes <= MEMORY_BYTES_MAX);
        if self.coordinator.take_changed().contains("g") {
            self.snapshot = self.coordinator.snapshot("g");
        }
        assert_eq!(self.snapshot, self.coordinator.snapshot("g"), "COORDINATOR-6");
        // A forgotten group counts its generations anew.
        if self.coordinator.groups.is_empty() {
            self.generations.clear();
            self.committed = -1;
        }
    }

    fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        self.coordinator.handle_time(self.now_ms);
        self.deliver();
    }

    fn step(&mut self) {
        self.pass(STEP_MS);
        for _ in 0..CLIENTS {
            let index = self.index_below(CLIENTS);
            self.act(index);
            self.deliver();
        }
    }
}

fn simulate(seed: u64) {
    let mut world = World::new(seed);
    let calm = 2 + world.below(10);
    for _ in 0..600 {
        world.step();
        if world.below(calm) == 0 {
            world.fault();
            world.deliver();
        }
    }
    for _ in 0..480 {
        world.step();
    }
    let group = world.coordinator.describe("g").unwrap();
    assert_eq!((group.state, group.members.len()), ("Stable", CLIENTS));
    assert!(world.clients.iter().all(|client| client.phase == Phase::Working));
    assert!(world.open.is_empty(), "a ticket has no answer");
    world.pass(10_000);
    assert_eq!((world.coordinator.bytes, world.coordinator.list().len()), (0, 0));
}

#[test]
fn groups_survive_faults() {
    let seeds = match std::env::var("CAIRNLOG_SEED") {
        Ok(seed) => vec![seed.parse().expect("CAIRNLOG_SEED is a number")],
        Err(_) => (0..40).collect(),
    };
    for seed in seeds {
        let result = std::panic::catch_unwind(|| simulate(seed));
        assert!(result.is_ok(), "replay with CAIRNLOG_SEED={seed}");
    }
}
