//! Seeded sequences of copies, prunes, erasures and recoveries, each of which may be killed.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnlog_engine::Lsn;

use super::store::{Connection, copy_of, objects_with};
use super::world::{Node, START_MS, assert_intact, heads_of, history_of, manifest_of, swap};
use crate::BackupError;
use crate::store::{MemoryStore, Store};

const STREAMS: [&str; 3] = ["customer-a", "customer-b", "customer-c"];

/// A copy, a prune, an erasure or a recovery, through the given connection to the backup.
type Job<'a> = dyn Fn(&World, Arc<dyn Store>) -> Result<(), BackupError> + 'a;

/// How many requests of a job fail.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kills {
    Sometimes,
    /// Also each request in turn, on a copy of the backup.
    AtEachRequest,
}

struct World {
    random: blake3::OutputReader,
    kills: Kills,
    store: Arc<MemoryStore>,
    /// The node of each owner, by its id.
    nodes: BTreeMap<u128, Node>,
    /// Old copies of their disks.
    replicas: Vec<Node>,
    now_ms: u64,
    /// Each of these owners must have its history, up to this LSN at least.
    promised: BTreeMap<u128, Lsn>,
}

impl World {
    fn below(&mut self, end: usize) -> usize {
        let mut bytes = [0; 2];
        self.random.fill(&mut bytes);
        usize::from(u16::from_le_bytes(bytes)) % end
    }

    fn owner_id(&self) -> u128 {
        heads_of(&self.store).owners().last().unwrap().id
    }

    fn any_id(&mut self) -> u128 {
        let index = self.below(self.nodes.len());
        *self.nodes.keys().nth(index).unwrap()
    }

    fn node(&mut self, id: u128) -> &mut Node {
        self.now_ms += 1000;
        let node = self.nodes.get_mut(&id).unwrap();
        node.set_time(self.now_ms);
        node
    }

    /// Runs a job, and returns whether it has finished.
    fn run(&mut self, job: &Job<'_>) -> bool {
        for request in (0..).take_while(|_| self.kills == Kills::AtEachRequest) {
            let copy = copy_of(&self.store);
            let connection = Connection::killed_at(&copy, request);
            let _ = job(self, connection.clone());
            assert_intact(&copy);
            if !connection.has_met_event() {
                break;
            }
        }
        let request = if self.below(4) == 0 { self.below(30) } else { usize::MAX };
        let connection = Connection::killed_at(&self.store, request);
        let result = job(self, connection.clone());
        assert!(result.is_ok() || connection.has_met_event(), "{result:?}");
        result.is_ok()
    }

    fn append(&mut self, id: u128) {
        let stream = STREAMS[self.below(STREAMS.len())];
        let count = 1 + self.below(9);
        let choice = self.below(8);
        let node = self.node(id);
        node.fill(stream, count);
        match choice {
            0 | 1 => node.delete(stream),
            3 | 5 => node.trim_to(stream),
            2 => {
                let replica = node.replica();
                self.replicas.push(replica);
            }
            _ => {}
        }
        if choice.is_multiple_of(2) {
            self.node(id).checkpoint();
        }
    }

    fn copy(&mut self) -> bool {
        let id = self.owner_id();
        let is_done = self.run(&|world, store| world.nodes[&id].copy(store).map(drop));
        if is_done {
            self.promised.insert(id, self.nodes[&id].end_lsn());
        }
        is_done
    }

    fn prune(&mut self) {
        let id = self.owner_id();
        let since_ms = self.now_ms - 1000 * self.below(12) as u64;
        for fork in &heads_of(&self.store).logs[&1].forks {
            if fork.replaced_ms <= since_ms {
                self.promised.remove(&fork.owner_id);
            }
        }
        self.run(&|world, store| world.nodes[&id].prune(&*store, since_ms));
    }

    fn erase(&mut self) {
        let id = self.owner_id();
        let stream = STREAMS[self.below(STREAMS.len())];
        let node = self.node(id);
        node.delete(stream);
        let end_lsn = node.erase_on_disk();
        self.promised.retain(|owner_id, _| *owner_id == id);
        if self.copy() && self.run(&|world, store| world.nodes[&id].erase(&*store, end_lsn)) {
            assert_eq!(objects_with(&self.store, stream), [""; 0]);
        }
    }

    /// A survivor: the disk of any owner, an old copy of one, or any point of any history.
    fn survivor(&mut self) -> Node {
        let id = self.any_id();
        match self.below(4) {
            0 if !self.replicas.is_empty() => {
                let index = self.below(self.replicas.len());
                self.replicas.swap_remove(index)
            }
            1 | 2 if heads_of(&self.store).has_history(id) => {
                let manifest = manifest_of(&self.store, id);
                let mut points = Vec::new();
                for span in &manifest.spans {
                    points.extend(span.objects.iter().map(|object| object.end.lsn));
                    points.extend(span.checkpoints.iter().map(|one| Lsn::new(one.lsn)));
                }
                points.retain(|lsn| *lsn > Lsn::FIRST && manifest.plan(*lsn).is_some());
                if points.is_empty() {
                    return self.nodes[&id].replica();
                }
                let end_lsn = points[self.below(points.len())];
                self.nodes[&id].restored(&*history_of(&self.store, id), end_lsn)
            }
            _ => self.nodes[&id].replica(),
        }
    }

    fn recover(&mut self) {
        let mut node = self.survivor();
        self.now_ms += 1000;
        node.set_time(self.now_ms);
        let id = self.nodes.len() as u128 + 1;
        self.run(&|_, store| swap(store, &[&node], id));
        if self.owner_id() == id {
            node.lineage_id = id;
            self.promised.insert(id, node.end_lsn());
            self.nodes.insert(id, node);
        }
    }

    fn check(&self) {
        let heads = heads_of(&self.store);
        for (id, node) in &self.nodes {
            let promised_lsn = self.promised.get(id).copied();
            if promised_lsn.is_some() || heads.has_history(*id) {
                let end_lsn = node.assert_restored(&self.store, *id);
                assert!(Some(end_lsn) >= promised_lsn, "owner {id} ends at LSN {end_lsn}");
            }
        }
    }
}

fn run_seed(seed: u64, kills: Kills) {
    println!("seed {seed}");
    let store = Arc::new(MemoryStore::default());
    let mut first = Node::new(1, 1);
    first.grow(&store, "kept", 3);
    let mut world = World {
        random: blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof(),
        kills,
        store,
        nodes: BTreeMap::from([(1, first)]),
        replicas: Vec::new(),
        now_ms: START_MS + 60_000,
        promised: BTreeMap::new(),
    };
    for _ in 0..40 {
        match world.below(20) {
            0..10 => {
                world.append(world.owner_id());
                world.copy();
                continue;
            }
            // A replaced cluster goes on, and may be recovered later. The owner may leave a gap.
            10 | 11 => {
                let id = world.any_id();
                world.append(id);
                continue;
            }
            12..15 => world.prune(),
            15 => world.erase(),
            _ => world.recover(),
        }
        world.check();
    }
    world.check();
}

/// BACKUPFORK-1, BACKUPFORK-4.
#[test]
fn every_history_restores_its_own_records() {
    run_seed(0, Kills::Sometimes);
}

#[test]
#[ignore = "long"]
fn every_history_restores_its_own_records_with_more_seeds() {
    let count = std::env::var("CAIRNLOG_CASES").map_or(12, |count| count.parse().unwrap());
    (1..=count).for_each(|seed| run_seed(seed, Kills::Sometimes));
}

#[test]
#[ignore = "long"]
fn every_history_survives_a_kill_at_each_request() {
    (1000..1002).for_each(|seed| run_seed(seed, Kills::AtEachRequest));
}
