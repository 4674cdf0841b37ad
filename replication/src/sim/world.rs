//! Runs a simulated cluster: the nodes, the order of events, and the faults. Everything follows
//! from the seed.
//!
//! - W1. The same seed gives the same run. Test: `the_same_seed_gives_the_same_run`.
//!
//! Times are milliseconds of simulated time.

mod clients;
mod driving;
mod faults;
mod lineages;
mod register;
mod resting;
mod rot;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use cairnlog_engine::disk::sim::SimDisk;
use cairnlog_engine::streams::ReplicaStreams;
use cairnlog_engine::{LeaderId, Lsn};

use self::clients::{Clients, Waiting};
use self::driving::{Kept, Requests};
use self::lineages::Parting;
use self::register::{Asked, Register};
use self::resting::AppState;
use self::rot::SCRUB_MS;
use super::check::{Broken, Checker, Report};
use super::network::{Network, Weather, brief};
use super::random::Random;
use crate::driver::handle::Event as NodeEvent;
use crate::driver::{Mender, NodeLoop, SnapshotSender, Storage};
use crate::protocol::{
    Job, Lineages, Lookup, Members, Message, Node, NodeId, Operation, OtherReplica, Settings,
};
use crate::wire::frame::{LENGTH_BYTES, decode};

/// Faults end at this time, and everything recovers.
const FAULTS_MS: u64 = 20_000;
/// Clients append for this time longer.
const AFTER_MS: u64 = 4000;
/// Then the cluster must recover within this time. A wiped replica has to fetch the whole log with
/// a small window.
const REST_MS: u64 = 30_000;
/// Interval of the checks whether it has recovered.
const REST_LOOK_MS: u64 = 250;
const HEARTBEAT_MS: u64 = 50;
const LEASE_MS: u64 = 250;
/// Number of runs in 1000 in which nodes campaign by themselves. In the others, an operator
/// promotes them.
const AUTOMATIC_PER_MILLE: u64 = 500;
/// Minimum time until a node closes a connection that delivers nothing.
const GIVE_UP_MS: u64 = 300;

enum Event {
    Deliver {
        from: NodeId,
        to: NodeId,
        number: u64,
        frame: Vec<u8>,
    },
    /// Something is due in this process of a node.
    Due {
        node: NodeId,
        life: u64,
        work: Work,
    },
    Start {
        node: NodeId,
    },
    /// A node loses power.
    CutPower {
        node: NodeId,
    },
    Connect {
        one: NodeId,
        other: NodeId,
    },
    GiveUp {
        node: NodeId,
        peer: NodeId,
    },
    /// A full disk gets free space.
    MakeRoom {
        node: NodeId,
    },
    /// A request to the register arrives.
    Register {
        node: NodeId,
        life: u64,
        asked: Asked,
    },
    Append,
    Read,
    Fault,
    Heal,
    /// The cluster may have recovered.
    Rest,
}

/// What a process of a node does.
enum Work {
    /// The loop gets an event.
    Tell(Box<NodeEvent>),
    /// The loop handles its events and timeouts.
    Run,
    /// The disk finishes the first operation in its queue.
    Finish,
    /// A lookup for another node is done.
    LookUp,
    /// A repair job is done.
    Repair,
    /// Verifies the sealed segments.
    Scrub,
}

/// A running process of a node.
struct Live {
    life: u64,
    node_loop: NodeLoop,
    storage: Arc<Storage>,
    /// What the loop requests.
    requests: Requests,
    /// Events that the loop has not handled yet.
    inbox: VecDeque<NodeEvent>,
    /// Operations on the log. `None` writes the appended records.
    queue: VecDeque<Option<Operation>>,
    /// When the disk can start the next operation.
    disk_free_ms: u64,
    /// Until then, every operation of the disk may take seconds.
    slow_ms: u64,
    lookups: VecDeque<Lookup>,
    /// Checkpoints that are being sent to other nodes.
    snapshots: SnapshotSender,
    /// The `commit_lsn` that was checked.
    checked_lsn: Lsn,
    /// The state after the committed records, and the segment at the last checkpoint.
    state: AppState,
    state_segment: u64,
    streams: Option<ReplicaStreams>,
    mender: Mender,
    /// The jobs of the mender.
    jobs: VecDeque<Job>,
    /// Unanswered appends, in the order of their LSNs.
    waiting: VecDeque<Waiting>,
    /// Refused appends whose clients were not told yet.
    refused: Vec<Waiting>,
    /// The process is paused until then.
    paused_ms: u64,
    due_ms: Option<u64>,
}

impl Live {
    fn node(&self) -> &Node {
        &self.node_loop.node
    }
}

struct Machine {
    disk: SimDisk,
    /// Incarnation of the directory on the disk.
    incarnation: u128,
    /// Whether the free space is limited.
    is_full: bool,
    /// What it stored of the log's lineages.
    lineages: Lineages,
    /// Segments before this one may have been trimmed.
    first_segment: u64,
    /// An earlier copy of the disk.
    older: Option<SimDisk>,
    live: Option<Live>,
}

/// A simulated cluster.
pub struct World {
    random: Random,
    now_ms: u64,
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    network: Network,
    machines: BTreeMap<NodeId, Machine>,
    checker: Checker,
    report: Report,
    /// The first members.
    members: Members,
    /// All directories that became members since.
    past_members: BTreeSet<u128>,
    /// Nodes whose directory was wiped or restored from an older copy. So few that the others can
    /// still commit.
    lost: BTreeSet<NodeId>,
    /// The node that an operator removes and adds again. The others must be able to work without
    /// it.
    removable: Option<NodeId>,
    /// Nodes with an older copy of their directory, and the name that it had in the newest set.
    restored: BTreeMap<NodeId, u128>,
    /// Whether directories may be restored from older copies.
    has_older_copies: bool,
    /// Receives a line of text for each event.
    listener: Option<fn(&str)>,
    next_life: u64,
    clients: Clients,
    /// Maximum time between two faults.
    fault_ms_max: u64,
    /// If an operator chooses the leader: number of faults in 1000 that are promotions instead.
    stand_per_mille: u64,
    /// Maximum time between two appends.
    append_ms_max: u64,
    window_bytes: u64,
    kept: Kept,
    /// Damaged segments of nodes that are not known to be repaired.
    rotten: BTreeMap<NodeId, BTreeSet<u64>>,
    /// When a node was last found to be repaired.
    mended_ms: Option<u64>,
    /// The register, if nodes campaign by themselves.
    register: Option<Register>,
    /// Nodes that lost records at the end of their log and don't have them back. The value is
    /// whether they have reported the loss.
    lacking: BTreeMap<NodeId, bool>,
    /// Set when an operator has continued the log in a new lineage.
    parting: Option<Parting>,
    /// Some records are appended to streams.
    has_streams: bool,
}

impl World {
    /// A new cluster with this number of nodes.
    #[must_use]
    pub fn new(seed: u64, nodes: u64) -> World {
        let mut random = Random::new(seed);
        let delay_ms_min = 1 + random.below(3);
        let weather = Weather {
            delay_ms_min,
            delay_ms_max: delay_ms_min + random.below(20),
            loss_per_mille: random.below(200),
        };
        let fault_ms_max = random.pick(&[800, 300, 100]);
        let stand_per_mille = random.pick(&[150, 400]);
        // Frequent appends get a large window, so that followers keep up.
        let (window_bytes, append_ms_max) = random.pick(&[(8 << 10, 30), (128 << 10, 10)]);
        let kept = Kept::pick(&mut random);
        let register = random.per_mille(AUTOMATIC_PER_MILLE).then(Register::default);
        let ids: Vec<NodeId> = (1..=nodes).filter_map(NodeId::new).collect();
        let machines: BTreeMap<NodeId, Machine> =
            ids.iter().map(|id| (*id, Machine::new(seed ^ id.get(), kept))).collect();
        let members = machines.iter().map(|(id, machine)| (*id, machine.incarnation)).collect();
        let mut world = World {
            random,
            now_ms: 0,
            events: BTreeMap::new(),
            next_event: 0,
            network: Network::new(weather),
            machines,
            checker: Checker::default(),
            report: Report::default(),
            members,
            past_members: BTreeSet::new(),
            lost: BTreeSet::new(),
            removable: None,
            restored: BTreeMap::new(),
            has_older_copies: false,
            listener: None,
            next_life: 1,
            clients: Clients::default(),
            fault_ms_max,
            stand_per_mille,
            append_ms_max,
            window_bytes,
            kept,
            rotten: BTreeMap::new(),
            mended_ms: None,
            register,
            lacking: BTreeMap::new(),
            parting: None,
            has_streams: seed.is_multiple_of(2),
        };
        for id in ids {
            world.at(0, Event::Start { node: id });
        }
        world.at(500, Event::Append);
        world.at(500, Event::Read);
        world.at(1000, Event::Fault);
        world.at(FAULTS_MS, Event::Heal);
        world.at(FAULTS_MS + AFTER_MS + REST_LOOK_MS, Event::Rest);
        world
    }

    /// Also restores directories from older copies. A node that does not detect this would lose
    /// acknowledged records.
    #[must_use]
    pub fn with_older_copies(mut self) -> World {
        self.has_older_copies = true;
        self
    }

    /// Passes a line of text for each event to `listener`.
    #[must_use]
    pub fn with_listener(mut self, listener: fn(&str)) -> World {
        self.listener = Some(listener);
        self
    }

    /// Runs the cluster to the end.
    ///
    /// # Errors
    /// The first promise that was violated.
    pub fn run(mut self) -> Result<Report, Broken> {
        while let Some(((time_ms, _), event)) = self.events.pop_first() {
            self.now_ms = time_ms;
            self.report.events += 1;
            if matches!(event, Event::Rest) {
                if time_ms > FAULTS_MS + AFTER_MS + REST_MS || self.is_at_rest().is_ok() {
                    break;
                }
                self.at(time_ms + REST_LOOK_MS, Event::Rest);
            } else {
                self.handle(event)?;
            }
        }
        self.check_end()?;
        self.report.milliseconds = self.now_ms;
        self.report.acknowledged = self.checker.acknowledged() as u64;
        self.report.local = self.checker.local();
        self.report.trace ^= self.random.number();
        Ok(self.report)
    }

    /// Passes a line about a node to the listener.
    fn log_line(&self, id: NodeId, what: impl FnOnce() -> String) {
        if let Some(listener) = self.listener {
            listener(&format!("{:>6} node {id} {}", self.now_ms, what()));
        }
    }

    fn at(&mut self, time_ms: u64, event: Event) {
        self.next_event += 1;
        self.events.insert((time_ms, self.next_event), event);
    }

    /// The other node, if there are two nodes and a register. Then each continues alone if the
    /// other fails.
    fn other_replica(&self, id: NodeId) -> Option<OtherReplica> {
        let is_one_of_two = self.register.is_some() && self.machines.len() == 2;
        let node = self.machines.keys().copied().find(|node| is_one_of_two && *node != id)?;
        Some(OtherReplica { node, alone_after_ms: 3 * LEASE_MS })
    }

    fn ids(&self) -> Vec<NodeId> {
        self.machines.keys().copied().collect()
    }

    fn live(&mut self, node: NodeId) -> Option<&mut Live> {
        self.machines.get_mut(&node)?.live.as_mut()
    }

    /// The running processes, with their nodes.
    fn lives(&self) -> impl Iterator<Item = (NodeId, &Live)> + Clone {
        self.machines.iter().filter_map(|(id, machine)| Some((*id, machine.live.as_ref()?)))
    }

    /// Schedules what the current process of a node does.
    fn plan(&mut self, node: NodeId, time_ms: u64, work: Work) {
        if let Some(life) = self.live(node).map(|live| live.life) {
            self.at(time_ms, Event::Due { node, life, work });
        }
    }

    /// A paused process does its work later.
    fn work(&mut self, id: NodeId, life: u64, mut work: Work) -> Result<(), Broken> {
        let now_ms = self.now_ms;
        let Some(live) = self.live(id).filter(|live| live.life == life) else { return Ok(()) };
        if let Work::Tell(event) = work {
            // They stay in their order.
            live.inbox.push_back(*event);
            work = Work::Run;
        }
        if live.paused_ms > now_ms {
            let later = live.paused_ms;
            self.plan(id, later, work);
            return Ok(());
        }
        match work {
            Work::Tell(_) | Work::Run => self.run_loop(id),
            Work::Finish => self.finish(id),
            Work::LookUp => self.answer_lookup(id),
            Work::Repair => self.repair_next(id),
            Work::Scrub => {
                self.scrub(id);
                Ok(())
            }
        }
    }

    fn is_healed(&self) -> bool {
        self.now_ms >= FAULTS_MS
    }

    fn handle(&mut self, event: Event) -> Result<(), Broken> {
        match event {
            Event::Deliver { from, to, number, frame } => {
                let message = decode(&frame[LENGTH_BYTES..]);
                let message = message.map_err(|fault| Broken(format!("from node {from}: {fault}")));
                self.deliver(from, to, number, message?)?;
            }
            Event::Due { node, life, work } => self.work(node, life, work)?,
            Event::Start { node } => self.start(node)?,
            Event::CutPower { node } => self.cut_power(node),
            Event::Connect { one, other } => self.connect(one, other)?,
            Event::GiveUp { node, peer } => self.give_up(node, peer)?,
            Event::MakeRoom { node } => self.make_room(node),
            Event::Register { node, life, asked } => self.register(node, life, asked),
            Event::Append => self.append()?,
            Event::Read => self.read_as_client()?,
            Event::Fault => self.fault()?,
            Event::Heal => self.heal()?,
            Event::Rest => {}
        }
        Ok(())
    }

    /// Starts a node, and connects it to the others.
    fn start(&mut self, id: NodeId) -> Result<(), Broken> {
        if self.live(id).is_some() {
            return Ok(());
        }
        let Some(replica) = self.open(id)? else { return Ok(()) };
        let storage = Arc::new(Storage::new(replica));
        let cluster_state = storage
            .notes()
            .ok_or_else(|| Broken(format!("node {id} has an invalid cluster state")))?;
        let identity = storage.identity();
        let incarnation = identity.incarnation;
        let nonce = identity.nonce;
        let settings = Settings {
            node: id,
            leader: LeaderId { node: id.get(), incarnation, nonce },
            members: cluster_state.members,
            shown: cluster_state.shown,
            window_bytes: self.window_bytes,
            heartbeat_interval_ms: HEARTBEAT_MS,
            lease_ms: LEASE_MS,
            partner: self.other_replica(id),
            standing_ms_max: 1000,
        };
        let checked_lsn = storage.replica().commit_lsn();
        let state = AppState::restored(storage.replica()).unwrap_or_default();
        let life = self.next_life;
        self.next_life += 1;
        self.checker.handle_restart(id);
        let (node_loop, requests) = self.node_loop(settings, &storage);
        let live = Live {
            life,
            node_loop,
            storage,
            requests,
            inbox: VecDeque::new(),
            queue: VecDeque::new(),
            disk_free_ms: 0,
            slow_ms: 0,
            lookups: VecDeque::new(),
            snapshots: SnapshotSender::default(),
            checked_lsn,
            state,
            state_segment: 0,
            streams: None,
            mender: Mender::default(),
            jobs: VecDeque::new(),
            waiting: VecDeque::new(),
            refused: Vec::new(),
            paused_ms: 0,
            due_ms: None,
        };
        self.log_line(id, || format!("starts with {:?}", live.storage.replica().durable_place()));
        let soon = self.now_ms + self.random.below(SCRUB_MS);
        let machine = self.machines.get_mut(&id).expect("it is one of them");
        let begun = machine.live.insert(live).node_loop.begin(&machine.lineages);
        begun.map_err(|error| Broken(format!("node {id}: {error}")))?;
        self.plan(id, soon, Work::Scrub);
        self.retain(id);
        for other in self.ids() {
            if other != id {
                let soon = self.now_ms + 1 + self.random.below(50);
                self.at(soon, Event::Connect { one: id, other });
            }
        }
        self.act(id)
    }

    fn connect(&mut self, one: NodeId, other: NodeId) -> Result<(), Broken> {
        if self.live(one).is_none() {
            return Ok(());
        }
        let is_there = self.live(other).is_some();
        let number = is_there.then(|| self.network.connect(self.now_ms, one, other)).flatten();
        let Some(number) = number else {
            let later = self.now_ms + 100 + self.random.below(200);
            self.at(later, Event::Connect { one, other });
            return Ok(());
        };
        for (node, peer) in [(one, other), (other, one)] {
            let link = self.live(node).expect("looked at above").requests.link(peer, number);
            self.tell(node, NodeEvent::Connected { peer, number, link })?;
        }
        Ok(())
    }

    /// Closes one side of a connection if the other side is gone.
    fn give_up(&mut self, node: NodeId, peer: NodeId) -> Result<(), Broken> {
        if !self.network.is_stale(node, peer) {
            return Ok(());
        }
        let number = self.network.disconnect(node, peer);
        if let (Some(number), true) = (number, self.live(node).is_some()) {
            self.tell(node, NodeEvent::Disconnected { peer, number })?;
            let soon = self.now_ms + 1 + self.random.below(100);
            self.at(soon, Event::Connect { one: node, other: peer });
        }
        Ok(())
    }

    fn deliver(
        &mut self,
        from: NodeId,
        to: NodeId,
        number: u64,
        message: Message,
    ) -> Result<(), Broken> {
        if !self.network.delivers(from, to, &message, number) {
            self.schedule_disconnect(from, to);
            return Ok(());
        }
        self.log_line(to, || format!("gets from {from}: {}", brief(&message)));
        self.tell(to, NodeEvent::Message { peer: from, number, message })
    }

    /// Both sides notice the loss of a connection, each at its own time.
    fn schedule_disconnect(&mut self, one: NodeId, other: NodeId) {
        for (node, peer) in [(one, other), (other, one)] {
            let later = self.now_ms + GIVE_UP_MS + self.random.below(GIVE_UP_MS);
            self.at(later, Event::GiveUp { node, peer });
        }
    }
}
