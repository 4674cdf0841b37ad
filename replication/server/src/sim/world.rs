//! The core of the deterministic cluster simulation: the event queue and the shared state.
//!
//! | module | simulates |
//! | --- | --- |
//! | `process`, `machine` | the process of a node, and the disk that survives it |
//! | `event_loop`, `disk_thread` | the threads of a node |
//! | `connections`, `register` | the network between the nodes, and the epoch register |
//! | `appends`, `tables` | append admission, and the stream and producer tables |
//! | `clients`, `request`, `bundles` | the clients |
//! | `faults`, `damage`, `lineages` | crashes, partitions, bad disks, and operators |
//! | `compaction`, `backup` | compaction and erasure, on the nodes and in a backup |
//! | `tiering` | a log whose old records are only in that backup |
//! | `retention` | the limits of streams, and the clients of such streams |
//! | `keys`, `replays` | the cleaner, and the writers and readers of the streams that it cleans |
//! | `erased_keys` | an operator who erases a key of these streams |
//! | `transactions`, `transactional_producer`, `stable_reads` | the clients of transactions |
//! | `losses` | writers and readers that learn what a failover has lost |
//! | `space` | disks that never grow again, and an operator who frees them |
//! | `disasters`, `new_cluster` | recovery from a compacted log, and the cluster that follows |
//! | `responses`, `notices`, `streams`, `recovered` | nothing: these modules check guarantees |
//!
//! Invariant WORLD-1. The same seed gives the same run. Test: `the_same_seed_gives_the_same_run`.
//!
//! Times are milliseconds of simulated time.

mod appends;
mod backup;
mod bundles;
mod clients;
mod compaction;
mod connections;
mod damage;
mod disasters;
mod disk_thread;
mod erased_keys;
mod event_loop;
#[cfg(test)]
mod failover_tests;
mod faults;
#[cfg(test)]
mod growth_tests;
mod keys;
mod lineages;
mod losses;
mod machine;
mod new_cluster;
mod notices;
#[cfg(test)]
mod pacing_tests;
mod process;
mod recovered;
mod register;
mod replays;
mod request;
mod responses;
mod retention;
mod space;
mod stable_reads;
mod streams;
#[cfg(test)]
mod survival_tests;
mod tables;
mod tiering;
mod transactional_producer;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::server::DueOperation;

use self::backup::Backup;
use self::clients::Clients;
use self::damage::TailLoss;
use self::keys::KeyedRun;
use self::lineages::Split;
use self::losses::LossRun;
use self::machine::{LogSettings, Machine};
use self::new_cluster::Disaster;
pub use self::new_cluster::Recovery;
use cairnlog_protocol::members::Members;
use cairnlog_protocol::node_id::NodeId;

use self::process::Process;
use self::register::{Register, RegisterRequest};
use self::request::Request;
use self::space::SpaceRun;
use self::transactions::TransactionalRun;
use super::check::{Broken, Checker};
use super::network::{Network, Weather};
use super::random::Random;
use super::report::{AppendReport, CompactionReport, Report};
use crate::driver::event::Event as NodeEvent;

/// The clients and the faults start at these times.
const CLIENTS_START_MS: u64 = 500;
const FAULTS_START_MS: u64 = 1000;
/// The faults end at this time, and all nodes start again.
const FAULTS_END_MS: u64 = 20_000;
/// The clients append until this time.
const APPENDS_END_MS: u64 = 24_000;
/// The cluster must have recovered by this time. A wiped replica has to fetch the whole log through
/// a small flow-control window.
const RECOVERY_END_MS: u64 = 84_000;
/// How often the simulation checks whether the cluster has recovered.
const RECOVERY_CHECK_MS: u64 = 250;

const HEARTBEAT_MS: u64 = 50;
const IDLE_HEARTBEAT_MS: u64 = 450;
const LEASE_MS: u64 = 250;
/// The seeds of the runs that have lulls: this one, and then each at this distance.
const SEED_WITH_LULLS: u64 = 3;
const SEEDS_PER_RUN_WITH_LULLS: u64 = 7;
/// In some runs, a *lull* begins each time this period has passed. It lets the log become idle.
const LULL_PERIOD_MS: u64 = 7000;
/// For how long a lull has no faults, and for how long it has no appends. The cluster first needs
/// up to two seconds to recover from the earlier faults.
const LULL_WITHOUT_FAULTS_MS: u64 = 4500;
const LULL_WITHOUT_APPENDS_MS: u64 = 4700;
/// The share of runs with lulls whose network is calm. Nodes rarely agree on a pause otherwise,
/// because an offer must arrive, and must not overtake its heartbeat.
const CALM_PER_MILLE: u64 = 750;
/// The share of runs with automatic elections. In the other runs, an operator promotes the leader.
const AUTOMATIC_PER_MILLE: u64 = 500;

/// Something that happens at a certain time.
enum Event {
    /// A message arrives over the connection with this number.
    Deliver {
        from: NodeId,
        to: NodeId,
        connection: u64,
        frame: Vec<u8>,
    },
    /// Work is due in a process, unless that process has exited.
    Work {
        node: NodeId,
        process: u64,
        work: Work,
    },
    Start {
        node: NodeId,
    },
    CutPower {
        node: NodeId,
    },
    Connect {
        node: NodeId,
        peer: NodeId,
    },
    /// A node closes its side of a connection if the connection is dead.
    CloseIfStale {
        node: NodeId,
        peer: NodeId,
    },
    /// A full disk gets free space.
    FreeSpace {
        node: NodeId,
    },
    /// The request of a process arrives at the register.
    Register {
        node: NodeId,
        process: u64,
        request: RegisterRequest,
    },
    /// The clients append.
    Append,
    /// A client reads.
    Read,
    /// The clients of the streams with keys take a turn.
    UseKeys,
    /// The clients of transactions take a turn.
    UseTransactions,
    /// The clients that look for lost records take a turn.
    LookForLosses,
    Fault,
    /// All faults end.
    Heal,
    /// The run ends if the cluster has recovered.
    CheckRecovery,
}

/// What a process does. A paused process does it later.
enum Work {
    /// The event loop receives an event.
    Receive(Box<NodeEvent>),
    /// The event loop handles its events and timeouts.
    RunLoop,
    /// A client opens a *lane*: an ordered sequence of append requests.
    OpenLane(Vec<Request>),
    UpdateTables,
    /// The disk finishes the first job in its queue.
    FinishDiskJob,
    /// A lookup for another node is done.
    FinishLookup,
    /// A repair job is done.
    FinishRepair,
    /// The node verifies its sealed segments.
    Scrub,
    /// The node compacts its segments, if that is due.
    Upkeep,
    /// A leader looks for the trims and deletions that the limits of streams require.
    ScanForRetention,
    /// The node appends what it has found as the leader of `epoch`.
    ApplyRetention {
        epoch: Epoch,
        operations: Vec<DueOperation>,
    },
    /// The cleaner takes a few steps.
    Clean,
    /// The node appends what its cleaner has decided.
    SubmitRemoval(Box<DueOperation>),
}

/// Orders the events: by time, and at the same time in the order in which they were scheduled.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EventKey {
    time_ms: u64,
    number: u64,
}

/// A simulated cluster.
pub struct World {
    random: Random,
    now_ms: u64,
    events: BTreeMap<EventKey, Event>,
    last_event_number: u64,
    last_process_number: u64,
    network: Network,
    machines: BTreeMap<NodeId, Machine>,
    /// `None` if this run has no automatic elections.
    register: Option<Register>,
    clients: Clients,
    checker: Checker,
    report: Report,
    append_report: AppendReport,
    compaction_report: CompactionReport,
    /// Receives a line of text for each event.
    listener: Option<fn(&str)>,

    // The parameters of this run.
    fault_interval_ms_max: u64,
    append_interval_ms_max: u64,
    has_lulls: bool,
    /// If an operator chooses the leader: the share of faults that are promotions instead.
    promotions_per_mille: u64,
    window_bytes: u64,
    log_settings: LogSettings,
    degrade_after_ms: Option<u64>,
    out_of_service_ms: u64,
    /// Whether directories may be restored from older copies.
    may_restore_older_copies: bool,
    /// See [`World::harsh`].
    is_harsh: bool,
    /// See [`World::run_with_retention`].
    has_limited_streams: bool,
    /// See [`World::run_with_keys`].
    keyed: KeyedRun,
    /// See [`World::run_with_transactions`].
    transactional: TransactionalRun,
    /// See [`World::run_with_losses`].
    losses: LossRun,
    /// See [`World::with_fixed_disks`].
    space: Option<Box<SpaceRun>>,
    /// See [`World::with_backup`].
    backup: Option<Backup>,
    /// See [`World::with_disaster`]. `None` once it has happened.
    disaster: Option<Disaster>,
    /// See [`World::with_standby`].
    standby: Option<NodeId>,

    // What the faults have done so far.
    first_members: Members,
    /// The incarnations of all directories that became members after `first_members`.
    later_members: BTreeSet<u128>,
    /// The nodes whose directories were wiped or restored from an older copy, and are not voters
    /// again yet. Enough other nodes always remain to form a quorum.
    lost: BTreeSet<NodeId>,
    /// The nodes that have lost durable records at any time.
    ever_lost_data: BTreeSet<NodeId>,
    /// The nodes with an older copy of their directory, each with its incarnation in the
    /// newest membership.
    restored: BTreeMap<NodeId, u128>,
    /// The node that an operator removes and adds again. The others must work without it.
    removable: Option<NodeId>,
    /// For each node, its damaged segments, until a scrub finds all of them repaired.
    damaged_segments: BTreeMap<NodeId, BTreeSet<u64>>,
    /// When a scrub last found a node repaired.
    last_repair_ms: Option<u64>,
    /// The nodes that have lost the end of their log, until they have the records again.
    tail_losses: BTreeMap<NodeId, TailLoss>,
    /// Set when an operator has continued the log in a new *lineage*: a history that diverges from
    /// the old cluster's.
    split: Option<Split>,
}

impl World {
    /// Whether a lull has begun less than `duration_ms` ago.
    fn is_in_lull(&self, duration_ms: u64) -> bool {
        self.has_lulls
            && (LULL_PERIOD_MS..FAULTS_END_MS).contains(&self.now_ms)
            && self.now_ms % LULL_PERIOD_MS < duration_ms
    }

    /// Creates a cluster of `nodes` nodes. `seed` determines all parameters and faults.
    #[must_use]
    pub fn new(seed: u64, nodes: u64) -> World {
        let mut random = Random::new(seed);
        let log_settings = LogSettings::pick(&mut random);
        World::with_settings(seed, nodes, log_settings, random)
    }

    /// Like [`World::new`], for a cluster that compacts its log. Clients often delete streams, and
    /// sometimes have them erased.
    #[must_use]
    pub fn compacting(seed: u64, nodes: u64) -> World {
        let mut random = Random::new(seed);
        let log_settings = LogSettings::pick_with_compaction(&mut random);
        World::with_settings(seed, nodes, log_settings, random)
    }

    fn with_settings(
        seed: u64,
        nodes: u64,
        log_settings: LogSettings,
        mut random: Random,
    ) -> World {
        let machines: BTreeMap<NodeId, Machine> = (1..=nodes)
            .filter_map(NodeId::new)
            .map(|id| (id, Machine::new(seed ^ id.get(), log_settings)))
            .collect();
        // Frequent appends get a large window, so that followers keep up.
        let (window_bytes, append_interval_ms_max) = random.pick(&[(8 << 10, 30), (128 << 10, 10)]);
        let clients = Clients::pick(seed, log_settings.undo_seconds.is_some(), &mut random);
        let has_lulls = seed % SEEDS_PER_RUN_WITH_LULLS == SEED_WITH_LULLS;
        let mut weather = Weather::pick(&mut random);
        if has_lulls && random.per_mille(CALM_PER_MILLE) {
            weather = weather.calmed();
        }

        let mut world = World {
            now_ms: 0,
            events: BTreeMap::new(),
            last_event_number: 0,
            last_process_number: 0,
            network: Network::new(weather),
            register: random.per_mille(AUTOMATIC_PER_MILLE).then(Register::default),
            clients,
            checker: Checker::default(),
            report: Report::default(),
            append_report: AppendReport::default(),
            compaction_report: CompactionReport::default(),
            listener: None,
            fault_interval_ms_max: random.pick(&[800, 300, 100]),
            append_interval_ms_max,
            has_lulls,
            promotions_per_mille: random.pick(&[150, 400]),
            window_bytes,
            log_settings,
            degrade_after_ms: random.pick(&[None, None, Some(200)]),
            out_of_service_ms: random.pick(&[u64::MAX, 1000]),
            may_restore_older_copies: false,
            is_harsh: false,
            has_limited_streams: false,
            keyed: KeyedRun::default(),
            transactional: TransactionalRun::default(),
            losses: LossRun::default(),
            space: None,
            backup: None,
            disaster: None,
            standby: None,
            first_members: machines
                .iter()
                .map(|(id, machine)| (*id, machine.incarnation))
                .collect(),
            later_members: BTreeSet::new(),
            lost: BTreeSet::new(),
            ever_lost_data: BTreeSet::new(),
            restored: BTreeMap::new(),
            removable: None,
            damaged_segments: BTreeMap::new(),
            last_repair_ms: None,
            tail_losses: BTreeMap::new(),
            split: None,
            machines,
            random,
        };
        for node in world.node_ids() {
            world.schedule(0, Event::Start { node });
        }
        world.schedule(CLIENTS_START_MS, Event::Append);
        world.schedule(CLIENTS_START_MS, Event::Read);
        world.schedule(FAULTS_START_MS, Event::Fault);
        world.schedule(FAULTS_END_MS, Event::Heal);
        world.schedule(APPENDS_END_MS + RECOVERY_CHECK_MS, Event::CheckRecovery);
        world
    }

    /// Also restores directories from older copies. A node that does not detect this would lose
    /// acknowledged records.
    #[must_use]
    pub fn with_older_copies(mut self) -> World {
        self.may_restore_older_copies = true;
        self
    }

    /// Lets a leader without a quorum continue in degraded mode. Only an operator promotes nodes.
    #[must_use]
    pub fn with_degraded_mode(mut self) -> World {
        self.degrade_after_ms = Some(200);
        self.register = None;
        self
    }

    /// Adds a *standby*: a node that copies the log, and that no other node has in its
    /// configuration. It never votes. Does nothing in a cluster of fewer than three nodes.
    #[must_use]
    pub fn with_standby(mut self) -> World {
        let nodes = self.machines.len() as u64;
        if let Some(id) = NodeId::new(nodes + 1).filter(|_| nodes >= 3) {
            self.machines.insert(id, Machine::new(self.random.number(), self.log_settings));
            self.standby = Some(id);
            self.removable = Some(id);
            self.schedule(0, Event::Start { node: id });
        }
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
    /// Returns the first guarantee that was violated.
    pub fn run(self) -> Result<Report, Broken> {
        let (report, _) = self.run_with_append_report()?;
        Ok(report)
    }

    /// Runs the cluster to the end, and also returns the statistics of its appends.
    ///
    /// # Errors
    /// Returns the first guarantee that was violated.
    pub fn run_with_append_report(mut self) -> Result<(Report, AppendReport), Broken> {
        self.run_to_end()?;
        Ok((self.report, self.append_report))
    }

    fn run_to_end(&mut self) -> Result<(), Broken> {
        while let Some((key, event)) = self.events.pop_first() {
            self.now_ms = key.time_ms;
            self.report.events += 1;
            if self.has_limited_streams || self.keyed.is_on || self.transactional.is_on {
                self.synchronize_clocks();
            }
            if matches!(event, Event::CheckRecovery)
                && (self.now_ms > RECOVERY_END_MS || self.check_recovered().is_ok())
            {
                break;
            }
            self.handle(event)?;
        }
        self.check_end()?;

        self.report.milliseconds = self.now_ms;
        self.report.acknowledged = self.checker.quorum_count();
        self.report.local = self.checker.local_count();
        // The trace is a fingerprint of the run. A final draw makes it depend on all earlier draws.
        self.report.trace ^= self.random.number();
        Ok(())
    }

    fn handle(&mut self, event: Event) -> Result<(), Broken> {
        match event {
            Event::Deliver { from, to, connection, frame } => {
                self.deliver(from, to, connection, &frame)?;
            }
            Event::Work { node, process, work } => {
                if self.process(node).is_some_and(|running| running.number == process) {
                    self.do_work(node, work)?;
                }
            }
            Event::Start { node } => self.start(node)?,
            Event::CutPower { node } => self.cut_power(node),
            Event::Connect { node, peer } => self.connect(node, peer)?,
            Event::CloseIfStale { node, peer } => self.close_if_stale(node, peer)?,
            Event::FreeSpace { node } => self.free_space(node),
            Event::Register { node, process, request } => {
                self.handle_register_request(node, process, request);
            }
            Event::Append => self.send_appends()?,
            Event::Read => self.read_as_client()?,
            Event::UseKeys => self.use_keys()?,
            Event::UseTransactions => self.use_transactions()?,
            Event::LookForLosses => self.look_for_losses()?,
            Event::Fault => self.inject_fault()?,
            Event::Heal => self.heal()?,
            Event::CheckRecovery => {
                self.schedule(self.now_ms + RECOVERY_CHECK_MS, Event::CheckRecovery);
            }
        }
        Ok(())
    }

    /// Lets the process of a node do some work, now or at the end of its pause.
    fn do_work(&mut self, id: NodeId, mut work: Work) -> Result<(), Broken> {
        let now_ms = self.now_ms;
        let Some(process) = self.process_mut(id) else { return Ok(()) };
        if let Work::Receive(event) = work {
            // The inbox keeps the events in their order, also during a pause.
            process.inbox.push_back(*event);
            work = Work::RunLoop;
        }
        // After a pause, client threads resume 1 ms before the event loop, so that they see a
        // leader that has not yet noticed that it was deposed.
        let head_start_ms = u64::from(matches!(work, Work::OpenLane(_)));
        let resume_ms = process.paused_until_ms.saturating_sub(head_start_ms);
        if resume_ms > now_ms {
            self.schedule_work(id, resume_ms, work);
            return Ok(());
        }
        match work {
            Work::Receive(_) | Work::RunLoop => self.run_loop(id),
            Work::OpenLane(requests) => self.open_lane(id, requests),
            Work::UpdateTables => self.update_tables(id),
            Work::FinishDiskJob => self.finish_disk_job(id),
            Work::FinishLookup => self.finish_lookup(id),
            Work::FinishRepair => self.finish_repair(id),
            Work::Scrub => self.scrub(id),
            Work::Upkeep => self.run_upkeep(id),
            Work::Clean => self.clean(id),
            Work::SubmitRemoval(operation) => self.submit_removal(id, &operation),
            Work::ScanForRetention => self.scan_for_retention(id),
            Work::ApplyRetention { epoch, operations } => {
                self.apply_retention(id, epoch, &operations)
            }
        }
    }

    fn schedule(&mut self, time_ms: u64, event: Event) {
        self.last_event_number += 1;
        self.events.insert(EventKey { time_ms, number: self.last_event_number }, event);
    }

    /// Schedules work for the current process of a node, if it has one.
    fn schedule_work(&mut self, node: NodeId, time_ms: u64, work: Work) {
        if let Some(process) = self.process(node) {
            self.schedule(time_ms, Event::Work { node, process: process.number, work });
        }
    }

    /// Passes a line about a node to the listener.
    fn trace(&self, id: NodeId, text: impl FnOnce() -> String) {
        if let Some(listener) = self.listener {
            listener(&format!("{:>6} node {id} {}", self.now_ms, text()));
        }
    }

    fn is_healed(&self) -> bool {
        self.now_ms >= self.space.as_ref().map_or(FAULTS_END_MS, |space| space.calm_ms)
    }

    fn node_ids(&self) -> Vec<NodeId> {
        self.machines.keys().copied().collect()
    }

    fn machine_mut(&mut self, id: NodeId) -> &mut Machine {
        self.machines.get_mut(&id).expect("every node has a machine")
    }

    /// The process of a node; `None` while the node is down.
    fn process(&self, id: NodeId) -> Option<&Process> {
        self.machines.get(&id)?.process.as_ref()
    }

    fn process_mut(&mut self, id: NodeId) -> Option<&mut Process> {
        self.machines.get_mut(&id)?.process.as_mut()
    }

    /// The process of a node that must be running. Panics if the node is down.
    fn running(&self, id: NodeId) -> &Process {
        self.process(id).expect("the node is running")
    }

    fn running_mut(&mut self, id: NodeId) -> &mut Process {
        self.process_mut(id).expect("the node is running")
    }

    /// The running nodes, with their processes.
    fn processes(&self) -> impl Iterator<Item = (NodeId, &Process)> + Clone {
        self.machines.iter().filter_map(|(id, machine)| Some((*id, machine.process.as_ref()?)))
    }
}
