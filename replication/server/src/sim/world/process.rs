//! The process of a simulated node, and its start. A crash drops the process.
//!
//! It has the event loop of a server. Queues take the place of the server's threads and
//! connections.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::{LeaderId, SegmentLengths};
use cairnlog_protocol::action::{Lookup, Notice, Operation};
use cairnlog_protocol::alone::OtherReplica;
use cairnlog_protocol::anti_entropy::Job;
use cairnlog_protocol::node::{Node, Settings};
use cairnlog_protocol::node_id::NodeId;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::appends::Appends;
use super::connections::SentMessage;
use super::damage::SCRUB_INTERVAL_MS_MAX;
use super::disk_thread::DiskJob;
use super::register::{RegisterRequest, SimRegisterClient};
use super::tables::TableTask;
use super::{Event, HEARTBEAT_MS, IDLE_HEARTBEAT_MS, LEASE_MS, NodeEvent, Work, World};
use crate::driver::ack_progress::AckProgress;
use crate::driver::anti_entropy::RepairWorker;
use crate::driver::node_loop::{NodeLoop, Outputs};
use crate::driver::register_client::RegisterClient;
use crate::driver::setup::Setup;
use crate::driver::snapshot_sender::SnapshotSender;
use crate::driver::storage::Storage;
use crate::events::queue::EventSink;
use crate::sim::Broken;
use crate::sim::random::Random;

/// A node connects to the others within this time after its start.
const CONNECT_DELAY_MS_MAX: u64 = 50;
/// A standby checks at this interval whether its cluster exists.
const STANDBY_DELAY_MS: u64 = 500;

pub(super) struct Process {
    /// Unique in a run, so that events for an earlier process of the node are dropped.
    pub(super) number: u64,
    pub(super) node_loop: NodeLoop,
    pub(super) storage: Arc<Storage>,
    pub(super) outputs: LoopOutputs,
    /// The events that the loop has not handled yet.
    pub(super) inbox: VecDeque<NodeEvent>,
    /// When the loop runs next for a timeout.
    pub(super) timeout_ms: Option<u64>,
    pub(super) paused_until_ms: u64,

    pub(super) disk_queue: VecDeque<DiskJob>,
    /// When the disk can start the next job.
    pub(super) disk_free_ms: u64,
    /// When the event loop receives the result of the last operation.
    pub(super) last_result_ms: u64,
    /// Until this time, every job of the disk may take seconds.
    pub(super) disk_slow_until_ms: u64,
    pub(super) lookups: VecDeque<Lookup>,
    /// The checkpoints that are being sent to other nodes.
    pub(super) snapshots: SnapshotSender,
    pub(super) repairer: RepairWorker,
    pub(super) repair_jobs: VecDeque<Job>,

    pub(super) appends: Appends,
    pub(super) tables: TableTask,
    /// The commit LSN up to which the checker has seen the records.
    pub(super) checked_lsn: Lsn,
    /// When the node last started to lead, and where its log ended then.
    pub(super) leads_since_ms: u64,
    pub(super) epoch_start_lsn: Lsn,
    /// The files were searched for the records that were dead at this LSN.
    pub(super) searched_lsn: Lsn,
    /// The newest compacted segment that the node has received.
    pub(super) last_segment_with_gaps: u64,
}

/// The receiving ends of the [`Outputs`] and links of an event loop.
pub(super) struct LoopOutputs {
    pub(super) operations: Receiver<Operation>,
    pub(super) lookups: Receiver<Lookup>,
    pub(super) repair_jobs: Receiver<Job>,
    /// Receives an event when the log has changed.
    pub(super) log_changes: UnboundedReceiver<NodeEvent>,
    pub(super) register_requests: Receiver<RegisterRequest>,
    pub(super) notices: Receiver<Notice>,
    pub(super) messages: Receiver<SentMessage>,
    /// Each link to a peer gets a clone.
    pub(super) message_sender: Sender<SentMessage>,
}

impl Process {
    pub(super) fn node(&self) -> &Node {
        &self.node_loop.node
    }

    /// What the event loop has published for appends.
    pub(super) fn progress(&self) -> AckProgress {
        self.node_loop.ack_progress.borrow().clone()
    }
}

impl World {
    /// Starts a node unless it runs, and connects it to the others.
    pub(super) fn start(&mut self, id: NodeId) -> Result<(), Broken> {
        let is_absent = self.space.as_ref().is_some_and(|space| space.absent == Some(id));
        if self.process(id).is_some() || self.is_away(id) || is_absent {
            return Ok(());
        }
        // An operator adds a standby to a cluster that exists.
        let is_too_early = self.standby == Some(id)
            && self.processes().all(|(_, process)| process.node().settings.members.is_empty());
        if is_too_early {
            self.schedule(self.now_ms + STANDBY_DELAY_MS, Event::Start { node: id });
            return Ok(());
        }
        let Some(replica) = self.open(id)? else { return Ok(()) };
        self.trace(id, || format!("starts with {:?}", replica.durable_place()));
        self.checker.handle_restart(id);
        self.raise_level_for_bundles(&replica);

        let process = self.new_process(id, Arc::new(Storage::new(replica)))?;
        let machine = self.machine_mut(id);
        let node_loop = &mut machine.process.insert(process).node_loop;
        let begun = node_loop.begin(&machine.lineages);
        begun.map_err(|error| Broken(format!("node {id}: {error}")))?;
        // A server reads this from a file that a new lineage creates.
        node_loop.storage.set_awaits_majority(node_loop.node.lineages.has_given_up());

        // A log on a fixed disk computes parity and packs by itself, and is never damaged.
        if self.space.is_none() {
            let scrub_ms = self.now_ms + self.random.below(SCRUB_INTERVAL_MS_MAX);
            self.schedule_work(id, scrub_ms, Work::Scrub);
        }
        self.schedule_table_update(id);
        self.schedule_upkeep(id);
        self.schedule_retention_scan(id);
        self.schedule_cleaning(id);
        self.update_retention(id);
        for peer in self.node_ids().into_iter().filter(|peer| *peer != id) {
            let connect_ms = self.now_ms + 1 + self.random.below(CONNECT_DELAY_MS_MAX);
            self.schedule(connect_ms, Event::Connect { node: id, peer });
        }
        self.process_outputs(id)
    }

    fn new_process(&mut self, id: NodeId, storage: Arc<Storage>) -> Result<Process, Broken> {
        let settings = self.settings_of(id, &storage)?;
        let (node_loop, outputs) = self.new_loop(settings, &storage);
        self.last_process_number += 1;
        Ok(Process {
            number: self.last_process_number,
            node_loop,
            outputs,
            inbox: VecDeque::new(),
            timeout_ms: None,
            paused_until_ms: 0,
            disk_queue: VecDeque::new(),
            disk_free_ms: 0,
            last_result_ms: 0,
            disk_slow_until_ms: 0,
            lookups: VecDeque::new(),
            snapshots: SnapshotSender::default(),
            repairer: RepairWorker::default(),
            repair_jobs: VecDeque::new(),
            appends: Appends::new(id),
            tables: TableTask::new(self.log_settings),
            checked_lsn: storage.replica().commit_lsn(),
            leads_since_ms: 0,
            epoch_start_lsn: Lsn::NONE,
            searched_lsn: Lsn::NONE,
            last_segment_with_gaps: 0,
            storage,
        })
    }

    fn settings_of(&self, id: NodeId, storage: &Storage) -> Result<Settings, Broken> {
        let Some(cluster_state) = storage.cluster_state() else {
            return Err(Broken(format!("node {id} has an invalid cluster state")));
        };
        let identity = storage.identity();
        Ok(Settings {
            node: id,
            leader: LeaderId {
                node: id.get(),
                incarnation: identity.incarnation,
                nonce: identity.nonce,
            },
            members: cluster_state.members,
            histories: cluster_state.histories,
            window_bytes: self.window_bytes,
            heartbeat_interval_ms: HEARTBEAT_MS,
            idle_heartbeat_interval_ms: if self.has_lulls {
                IDLE_HEARTBEAT_MS
            } else {
                HEARTBEAT_MS
            },
            lease_ms: LEASE_MS,
            partner: self.partner_of(id),
            campaign_ms_max: 1000,
        })
    }

    /// The other node, if there are two nodes and a register. Then each continues alone if the
    /// other fails.
    pub(super) fn partner_of(&self, id: NodeId) -> Option<OtherReplica> {
        if self.register.is_none() || self.machines.len() != 2 {
            return None;
        }
        let node = self.machines.keys().copied().find(|node| *node != id)?;
        Some(OtherReplica { node, alone_after_ms: 3 * LEASE_MS })
    }

    fn new_loop(&mut self, settings: Settings, storage: &Arc<Storage>) -> (NodeLoop, LoopOutputs) {
        let (operation_sender, operations) = channel();
        let (lookup_sender, lookups) = channel();
        let (repair_job_sender, repair_jobs) = channel();
        let (log_change_sender, log_changes) = unbounded_channel();
        let (register_sender, register_requests) = channel();
        let (notice_sender, notices) = channel();
        let (message_sender, messages) = channel();

        let register_client: Box<dyn RegisterClient> =
            Box::new(SimRegisterClient { leader: settings.leader, requests: register_sender });
        let mut random = Random::new(self.random.number());
        let senders = Outputs {
            operations: operation_sender,
            lookups: lookup_sender,
            jobs: repair_job_sender,
            events: log_change_sender,
            register: self.register.is_some().then_some(register_client),
            random: Box::new(move || random.number()),
            notices: Some(notice_sender),
        };
        let mut configured: BTreeSet<NodeId> = self.machines.keys().copied().collect();
        configured.retain(|node| *node == settings.node || self.standby != Some(*node));
        let setup = Setup {
            settings,
            storage: Arc::clone(storage),
            directory: PathBuf::new(),
            configured,
            segment_lengths: SegmentLengths::of(&self.log_settings.config()),
            retain_for_followers_bytes: self.log_settings.retain_for_followers_bytes,
            out_of_service_ms: self.out_of_service_ms,
            degrade_after_ms: self.degrade_after_ms,
            round_trip_ms: 0,
            store: None,
            event_sink: Arc::new(EventSink::new(None)),
        };
        let receivers = LoopOutputs {
            operations,
            lookups,
            repair_jobs,
            log_changes,
            register_requests,
            notices,
            messages,
            message_sender,
        };
        (NodeLoop::new(setup, senders, self.now_ms), receivers)
    }
}
