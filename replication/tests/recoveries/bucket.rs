//! The store that all jobs share. It executes their writes, and checks who changes a head.
//!
//! The owners are numbered in the order in which their recoveries have replaced the head of log 1.
//! That order comes from the requests alone, and not from what the product writes into a head.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnlog_backup::{MemoryStore, Store, Version};
use cairnlog_format::packed::{unpack_object, unpacked_bytes};
use parking_lot::Mutex;

use crate::history::{Lineage, numbers_in};

const HEAD: &str = "manifest.json";
const SPARE_HEAD: &str = "manifest-copy.json";
const SECOND_LOG: &str = "logs/2/";
/// In the year 2027.
const START_MS: u64 = 1_800_000_000_000;

/// On whose behalf a job runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Actor {
    Server(Lineage),
    /// `recover`, which starts this lineage.
    Recovery(Lineage),
    /// A command such as `backup prune`, which acts for the owner that it finds.
    Operator,
}

/// The job that sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sender {
    pub(crate) job: u64,
    pub(crate) actor: Actor,
}

pub(crate) enum WriteKind {
    Put { bytes: Vec<u8> },
    Replace { bytes: Vec<u8>, version: Option<Version> },
    Delete,
}

pub(crate) struct Write {
    pub(crate) sender: Sender,
    pub(crate) name: String,
    pub(crate) kind: WriteKind,
}

/// The last write of an object.
#[derive(Clone, Copy)]
struct Written {
    job: u64,
    /// The number of jobs that had begun then.
    jobs_begun: u64,
}

/// An object with records, for the search after an erasure.
pub(crate) struct Object {
    pub(crate) name: String,
    pub(crate) numbers: Vec<u64>,
}

struct State {
    now_ms: u64,
    jobs_begun: u64,
    /// Oldest first.
    owners: Vec<Lineage>,
    /// For each head and spare head, the index in `owners` of its last writer.
    head_writers: BTreeMap<String, usize>,
    head_changes: u64,
    written: BTreeMap<String, Written>,
    delayed: Vec<Write>,
}

pub(crate) struct Bucket {
    store: Arc<MemoryStore>,
    state: Mutex<State>,
    is_traced: bool,
}

/// Whether the name belongs to a log that no cluster of the simulation has.
pub(crate) fn is_of_unused_log(name: &str) -> bool {
    name.starts_with("logs/") && !name.starts_with(SECOND_LOG)
}

impl State {
    /// RECOVERIES-2.
    fn handle_head_change(&mut self, sender: Sender, name: &str) {
        self.head_changes += u64::from(name.ends_with(HEAD));
        let lineage = match sender.actor {
            Actor::Server(lineage) | Actor::Recovery(lineage) => lineage,
            Actor::Operator => return,
        };
        let is_swap = sender.actor == Actor::Recovery(lineage) && name == HEAD;
        if is_swap && !self.owners.contains(&lineage) {
            self.owners.push(lineage);
        }
        let Some(index) = self.owners.iter().position(|owner| *owner == lineage) else {
            panic!("RECOVERIES-2: {sender:?} changes {name}, but has never been the owner");
        };
        let previous = self.head_writers.insert(name.to_owned(), index).unwrap_or(0);
        let successor = self.owners[previous];
        assert!(index >= previous, "RECOVERIES-2: {sender:?} changes {name} after {successor:?}");
    }
}

impl Bucket {
    pub(crate) fn new(first_owner: Lineage, is_traced: bool) -> Bucket {
        let state = State {
            now_ms: START_MS,
            jobs_begun: 0,
            owners: vec![first_owner],
            head_writers: BTreeMap::new(),
            head_changes: 0,
            written: BTreeMap::new(),
            delayed: Vec::new(),
        };
        Bucket { store: Arc::default(), state: Mutex::new(state), is_traced }
    }

    /// The store without faults. Only reads may use it.
    pub(crate) fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.store) as Arc<dyn Store>
    }

    /// The simulation's clock, which is never wrong.
    pub(crate) fn now_ms(&self) -> u64 {
        self.state.lock().now_ms
    }

    pub(crate) fn pass_ms(&self, passed_ms: u64) {
        self.state.lock().now_ms += passed_ms;
    }

    pub(crate) fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:>8} {}", self.now_ms() - START_MS, text());
        }
    }

    pub(crate) fn new_sender(&self, actor: Actor) -> Sender {
        let mut state = self.state.lock();
        state.jobs_begun += 1;
        Sender { job: state.jobs_begun, actor }
    }

    /// All lineages that have owned the backup, oldest first.
    pub(crate) fn owners(&self) -> Vec<Lineage> {
        self.state.lock().owners.clone()
    }

    pub(crate) fn owner(&self) -> Lineage {
        *self.state.lock().owners.last().expect("the first cluster is an owner")
    }

    /// How often the head of any log has changed.
    pub(crate) fn head_changes(&self) -> u64 {
        self.state.lock().head_changes
    }

    /// Returns the new version, if this is a compare-and-swap that succeeds.
    pub(crate) fn execute(&self, write: Write) -> Option<Version> {
        let Write { sender, name, kind } = write;
        let verb = if matches!(kind, WriteKind::Delete) { "deletes" } else { "writes" };
        let mut new_version = None;
        match kind {
            WriteKind::Put { bytes } => self.store.put(&name, bytes).unwrap(),
            WriteKind::Delete => self.store.delete(&name).unwrap(),
            WriteKind::Replace { bytes, version } => {
                new_version = Some(self.store.replace(&name, bytes, version.as_ref()).unwrap()?);
            }
        }
        self.trace(|| format!("    job {} {verb} {name}", sender.job));

        let mut state = self.state.lock();
        if name.ends_with(HEAD) || name.ends_with(SPARE_HEAD) {
            state.handle_head_change(sender, &name);
        }
        let written = Written { job: sender.job, jobs_begun: state.jobs_begun };
        state.written.insert(name, written);
        new_version
    }

    pub(crate) fn delay(&self, write: Write) {
        self.state.lock().delayed.push(write);
    }

    /// Executes the oldest write that is still in the network. Returns whether there was one.
    pub(crate) fn deliver_delayed(&self) -> bool {
        let mut state = self.state.lock();
        if state.delayed.is_empty() {
            return false;
        }
        let write = state.delayed.remove(0);
        drop(state);
        self.execute(write);
        true
    }

    /// All objects that a job answers for: those from before it began, and its own. Another job's
    /// upload can arrive at any moment, also after the last request of this one.
    pub(crate) fn objects_known_to(&self, job: u64) -> Vec<Object> {
        let state = self.state.lock();
        let mut objects = Vec::new();
        for (name, stored) in self.store.objects() {
            let written = state.written[&name];
            if written.job != job && written.jobs_begun >= job {
                continue;
            }
            let content = match unpacked_bytes(&stored) {
                Some(bytes) => unpack_object(&stored, bytes).unwrap(),
                None => stored,
            };
            objects.push(Object { name, numbers: numbers_in(&content) });
        }
        objects
    }
}
