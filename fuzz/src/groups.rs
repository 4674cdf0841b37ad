//! Arbitrary requests of Kafka's clients to the group coordinator, with time passing between them.
//!
//! A step has four bytes, such as `j30 `: one of `ACTIONS`, the client, a variant, and a separator.
//!
//! Properties
//!  G1. Each ticket gets exactly one response. After a long silence, all groups are forgotten.
//!  G2. Generations are consecutive, and none begins during adoption. Each has one protocol, which
//!      all of its members have offered. Only the leader learns the members.
//!  G3. A member gets what the leader of its generation has assigned to it.
//!  G4. A commit is accepted only from the current generation, or for a group without members.
//!  G5. An instance id belongs to one member. Stored metadata stays within the limit for memory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairnlog_kafka::coordinator::{
    Coordinator, GroupResponse, Join, MemberDescription, MemberRef, Settings, SyncRequest, Ticket,
};

/// Heartbeat, idle time, join, sync, leave, exit of the client, new coordinator, offset commit. Any
/// byte selects one by its remainder, and each of these letters selects itself.
const ACTIONS: &[u8; 8] = b"hijsleno";
const GROUPS: [&str; 8] = ["a", "a", "a", "a", "a", "a", "b", "b"];
/// Two clients compete for one instance id.
const INSTANCES: [Option<&str>; 8] =
    [None, None, None, Some("x"), Some("x"), Some("y"), None, Some("x")];
const PROTOCOLS: [&[&str]; 4] = [&["range"], &["range", "sticky"], &["sticky", "range"], &["own"]];
/// So low that three members with long metadata exceed it.
const MEMORY_BYTES_MAX: usize = 20_000;
const LONG_METADATA_BYTES: usize = 7_000;
/// Longer than any timeout.
const SILENCE_MS: u64 = 3_600_000;

#[derive(Clone)]
struct Client {
    index: usize,
    member_id: String,
    generation: i32,
    protocols: &'static [&'static str],
}

impl Client {
    fn new(index: usize) -> Client {
        Client { index, member_id: String::new(), generation: -1, protocols: &[] }
    }

    fn sender(&self) -> MemberRef<'_> {
        MemberRef {
            group: GROUPS[self.index],
            member_id: &self.member_id,
            instance_id: INSTANCES[self.index],
            generation: self.generation,
        }
    }

    /// The same client, which for some variants sends a wrong generation.
    fn with_generation(self, variant: u8) -> Client {
        let generation = match variant % 16 {
            7 => self.generation.wrapping_sub(1),
            8 => self.generation.wrapping_add(1),
            9 => i32::MAX,
            _ => self.generation,
        };
        Client { generation, ..self }
    }
}

struct Generation {
    number: i32,
    protocol: String,
}

/// One coordinator, and what it has told its clients.
struct World {
    coordinator: Coordinator,
    now_ms: u64,
    adoption_end_ms: u64,
    clients: Vec<Client>,
    last_ticket: Ticket,
    /// The sender of each request without a response, as it was then.
    waiting: BTreeMap<Ticket, Client>,
    /// The newest generation of each group.
    generations: BTreeMap<&'static str, Generation>,
}

/// Checks G1 to G5.
pub fn check(bytes: &[u8]) {
    let mut world = World::new((0..GROUPS.len()).map(Client::new).collect(), 0, 0);
    for (step, &[action, client, variant, _]) in (1..).zip(bytes.as_chunks().0) {
        let client = world.clients[usize::from(client) % GROUPS.len()].clone();
        match ACTIONS[usize::from(action) % ACTIONS.len()] {
            b'h' => {
                let client = client.with_generation(variant);
                let _ = world.coordinator.handle_heartbeat(client.sender(), world.now_ms);
            }
            b'i' => world.pass(125 << (variant % 8)),
            b'j' => world.join(client, variant),
            b's' => world.sync(&client.with_generation(variant)),
            b'l' => {
                let _ = world.coordinator.handle_leave(client.sender(), world.now_ms);
            }
            b'e' => world.clients[client.index] = Client::new(client.index),
            b'n' => {
                let successor = World::new(world.clients.clone(), step, variant);
                world.end();
                world = successor;
            }
            _ => world.commit(&client.with_generation(variant)),
        }
        world.deliver();
        world.check_members();
    }
    world.end();
}

/// The successor of a static member gets the same assignment.
fn assignment_of(generation: i32, member_id: &str, instance_id: Option<&str>) -> Bytes {
    format!("{generation} {}", instance_id.unwrap_or(member_id)).into()
}

impl World {
    fn new(clients: Vec<Client>, id_seed: u64, variant: u8) -> World {
        let adoption_ms = if variant & 1 == 0 { 0 } else { 4_000 };
        let settings = Settings {
            id_prefix: "fuzz".to_owned(),
            earlier_id_prefixes: Vec::new(),
            id_seed,
            adoption_ms,
            initial_delay_ms: if variant & 2 == 0 { 0 } else { 1_000 },
            session_ms: 10_000,
            memory_bytes_max: MEMORY_BYTES_MAX,
        };
        World {
            coordinator: Coordinator::new(settings, 0),
            now_ms: 0,
            adoption_end_ms: adoption_ms,
            clients,
            last_ticket: 0,
            waiting: BTreeMap::new(),
            generations: BTreeMap::new(),
        }
    }

    fn pass(&mut self, duration_ms: u64) {
        self.now_ms += duration_ms;
        self.coordinator.handle_time(self.now_ms);
    }

    fn ticket_for(&mut self, client: Client) -> Ticket {
        self.last_ticket += 1;
        self.waiting.insert(self.last_ticket, client);
        self.last_ticket
    }

    fn members(&self, group: &str) -> Vec<MemberDescription> {
        self.coordinator.describe(group).map(|group| group.members).unwrap_or_default()
    }

    fn join(&mut self, client: Client, variant: u8) {
        let has_bit = |bit: u8| variant & (1 << bit) != 0;
        let protocols = PROTOCOLS[usize::from(variant) % PROTOCOLS.len()];
        let metadata = Bytes::from(vec![0; if has_bit(3) { LONG_METADATA_BYTES } else { 1 }]);
        let join = Join {
            group: GROUPS[client.index].to_owned(),
            member_id: client.member_id.clone(),
            instance_id: INSTANCES[client.index].map(str::to_owned),
            client_id: String::new(),
            client_host: String::new(),
            session_timeout_ms: if has_bit(4) { 10_000 } else { 1_000 },
            rebalance_timeout_ms: if has_bit(5) { 5_000 } else { -1 },
            protocol_type: if variant < 240 { "consumer" } else { "connect" }.to_owned(),
            protocols: protocols.iter().map(|name| (name.to_string(), metadata.clone())).collect(),
            requires_member_id: has_bit(2),
            can_skip_assignment: has_bit(6),
        };
        let ticket = self.ticket_for(Client { protocols, ..client });
        self.coordinator.handle_join(ticket, join, self.now_ms);
    }

    fn sync(&mut self, client: &Client) {
        let member = client.sender();
        let mut assignments = Vec::new();
        for MemberDescription { member_id, instance_id, .. } in self.members(member.group) {
            let assignment = assignment_of(member.generation, &member_id, instance_id.as_deref());
            assignments.push((member_id, assignment));
        }
        let sync = SyncRequest { member, protocol_type: None, protocol_name: None, assignments };
        let ticket = self.ticket_for(client.clone());
        self.coordinator.handle_sync(ticket, sync, self.now_ms);
    }

    fn commit(&mut self, client: &Client) {
        let sender = client.sender();
        if self.coordinator.handle_commit(sender, &[], self.now_ms).is_err() {
            return;
        }
        let members = self.members(sender.group);
        if sender.generation < 0 {
            assert!(members.is_empty() && self.now_ms >= self.adoption_end_ms, "G4");
        } else {
            assert!(members.iter().any(|member| member.member_id == sender.member_id), "G4");
            let current = self.generations.get(sender.group);
            assert!(current.is_none_or(|current| current.number == sender.generation), "G4");
        }
    }

    fn deliver(&mut self) {
        while let Some((ticket, response)) = self.coordinator.poll_response() {
            let client = self.waiting.remove(&ticket).expect("G1");
            let index = client.index;
            match response {
                GroupResponse::Joined {
                    generation,
                    protocol_name,
                    leader,
                    member_id,
                    members,
                    ..
                } => {
                    assert!(client.protocols.contains(&protocol_name.as_str()), "G2");
                    assert_eq!(leader == member_id, !members.is_empty(), "G2");
                    let joined = Generation { number: generation, protocol: protocol_name };
                    self.check_generation(GROUPS[index], joined);
                    self.clients[index] = Client { member_id, generation, ..client };
                }
                GroupResponse::MemberIdRequired { member_id } => {
                    self.clients[index].member_id = member_id
                }
                GroupResponse::Synced { assignment, protocol_name, .. } => {
                    let Generation { number, protocol } = &self.generations[GROUPS[index]];
                    assert_eq!((client.generation, &protocol_name), (*number, protocol), "G3");
                    let expected = assignment_of(*number, &client.member_id, INSTANCES[index]);
                    assert_eq!(assignment, expected, "G3");
                }
                GroupResponse::Refused(_) => {}
            }
        }
        // A forgotten group counts its generations anew.
        self.generations.retain(|group, _| self.coordinator.describe(group).is_some());
    }

    fn check_generation(&mut self, group: &'static str, joined: Generation) {
        assert!(joined.number > 0 && self.now_ms >= self.adoption_end_ms, "G2");
        match self.generations.get(group) {
            Some(known) if known.number == joined.number => {
                assert_eq!(joined.protocol, known.protocol, "G2");
            }
            Some(known) => assert_eq!(joined.number, known.number % i32::MAX + 1, "G2"),
            None => {}
        }
        self.generations.insert(group, joined);
    }

    fn check_members(&self) {
        let mut stored_bytes = 0;
        for group in self.coordinator.list() {
            let mut instances = BTreeSet::new();
            for member in self.members(&group.name) {
                stored_bytes += member.metadata.len() + member.assignment.len();
                assert!(member.instance_id.is_none_or(|id| instances.insert(id)), "G5");
            }
        }
        assert!(stored_bytes <= MEMORY_BYTES_MAX, "G5");
    }

    fn end(mut self) {
        // The wait for joins, the wait for syncs and the sessions can end one after the other.
        for _ in 0..4 {
            self.pass(SILENCE_MS);
            self.deliver();
        }
        assert!(self.waiting.is_empty() && self.coordinator.list().is_empty(), "G1");
    }
}
