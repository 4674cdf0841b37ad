//! Starts a node whose log is open: its event loop, its voter for the register, and its background
//! tasks.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairnlog_datadir::lineage::random;
use cairnlog_engine::disk::CONTROL_DIRECTORY;
use cairnlog_engine::replica::{LeaderId, SegmentLengths};
use cairnlog_protocol::alone::OtherReplica;
use cairnlog_protocol::node::Settings;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::ClusterState;
use tokio::task::JoinHandle;

use super::Opening;
use crate::coordination::ConfigStore;
use crate::coordination::quorum::{Exchange, QuorumStore, VoterConfig};
use crate::driver::event_loop;
use crate::driver::handle::Handle;
use crate::driver::setup::Setup;
use crate::driver::storage::Storage;
use crate::node::append::backlogs;
use crate::node::config::{Coordination, ServerConfig, in_ms};
use crate::node::operator::{backup, enable_compaction, end_tiering, job_warnings};
use crate::node::peers::handler::PeerHandler;
use crate::node::peers::{LogIdentity, level, roster};
use crate::node::{AgeLimit, Log, ServerError, majority_wait, tables, work};

/// An idle log sends a heartbeat at least this often. It is shorter than the keep-alive interval
/// of its connections, so that these send nothing else.
const IDLE_HEARTBEAT_MS: u64 = 480;

/// Ack level `all` does not wait for a replica that has made no progress for this time.
const OUT_OF_SERVICE_MS: u64 = 10_000;
/// A candidate gives up after this time without progress, or after five round trips if that is
/// longer.
const CANDIDATE_MS_MAX: u64 = 5000;
/// The length of a lease, in heartbeats.
const LEASE_HEARTBEATS: u64 = 5;
/// In a cluster of two replicas, a replica continues alone after this many heartbeat intervals
/// without contact with its peer.
const ALONE_HEARTBEATS: u64 = 15;

impl Opening {
    /// Starts a node that stores the log.
    pub(super) fn start_replica(&self, storage: Storage) -> Result<(), ServerError> {
        let context = &self.node.context;
        let storage = Arc::new(storage);
        let cluster_state = cluster_state_of(&storage, context.config.node)?;
        let identity = storage.identity();
        let leader_id = LeaderId {
            node: context.config.node.get(),
            incarnation: identity.incarnation,
            nonce: identity.nonce,
        };
        let settings =
            protocol_settings(&context.config, context.log_number(), leader_id, cluster_state);
        let quorum_store = self.start_quorum_store(identity.incarnation);
        let setup = self.event_loop_setup(settings, &storage, quorum_store.as_ref());
        self.prepare_storage(&storage);
        majority_wait::load(&context.config, &storage)?;
        let age_limit = AgeLimit::open(context, &storage)?;

        let (handle, task) = event_loop::start(setup, context.catch_up_throttle())?;
        *self.task.lock() = Some(task);
        self.monitor_event_loop(&handle);
        // This comes before any peer or client can reach the loop.
        self.report_conflicts(&handle, identity.lineage_id);
        let handler = PeerHandler::Replica { handle: handle.clone(), quorum_store };
        let own_log = LogIdentity { log_id: identity.log_id, directory: identity.incarnation };
        context.peers.set_handler(handler, Some(own_log));

        let (log, responder_task) = Log::start(context, storage, handle, age_limit);
        tokio::spawn(tables::run(Arc::clone(&log)));
        roster::storing::spawn(&log);
        level::spawn(&log);
        backup::spawn(&log)?;
        enable_compaction::spawn(&log);
        end_tiering::spawn(&log)?;
        job_warnings::spawn(&log);
        tokio::spawn(backlogs::watch(Arc::downgrade(&log)));
        self.node.set_log(log);
        tokio::spawn(work::passing::hand_over_on_leader_change(Arc::downgrade(&self.node)));
        self.monitor_responder(responder_task);
        Ok(())
    }

    /// Tells a new event loop what stops it, apart from its own file of lineages: the backup, or a
    /// conflict of log 1.
    fn report_conflicts(&self, handle: &Handle, lineage_id: u128) {
        // The node may have adopted another lineage since it read the backup.
        if let Some(lineages) = &self.replacement
            && lineages.is_given_up(lineage_id)
        {
            handle.report_lineages(lineages.clone());
        }
        if let Some(first_node) = self.node.context.sibling(1)
            && let Some(first_log) = first_node.log()
        {
            handle.follow_conflicts_of(&first_log.handle);
        }
    }

    /// Starts a witness.
    ///
    /// # Errors
    /// Its directory cannot be created.
    pub(super) fn start_witness(&self) -> Result<(), ServerError> {
        std::fs::create_dir_all(&self.node.context.config.directory)?;
        // A witness has no log from which to take an incarnation, so it uses a random one.
        if let Some(store) = self.start_quorum_store(random()?) {
            self.node.context.peers.set_handler(PeerHandler::RegisterOnly(store), None);
        }
        Ok(())
    }

    fn event_loop_setup(
        &self,
        settings: Settings,
        storage: &Arc<Storage>,
        quorum_store: Option<&Arc<QuorumStore>>,
    ) -> Setup {
        let config = &self.node.context.config;
        let mut configured: BTreeSet<NodeId> = config.replicas().collect();
        configured.insert(config.node);
        let store = match &config.coordination {
            Coordination::Manual => None,
            Coordination::Quorum => {
                quorum_store.cloned().map(|store| store as Arc<dyn ConfigStore>)
            }
            Coordination::Register(store) => Some(Arc::clone(store)),
        };
        Setup {
            settings,
            storage: Arc::clone(storage),
            directory: config.directory.clone(),
            configured,
            segment_lengths: SegmentLengths::of(&config.engine),
            retain_for_followers_bytes: config.retain_for_followers_bytes,
            out_of_service_ms: OUT_OF_SERVICE_MS,
            degrade_after_ms: config.degrade_after.map(in_ms),
            round_trip_ms: in_ms(config.round_trip),
            store,
            event_sink: Arc::clone(&self.node.context.event_sink),
        }
    }

    /// Stops retention from removing records that the backup may need, and makes the log timestamp
    /// new records with the clock on which the nodes agree.
    fn prepare_storage(&self, storage: &Storage) {
        if self.node.context.config.backup.is_some() {
            // Until its manifest is read, the backup may need every segment.
            storage.set_backup_segment(1);
        }
        let log = storage.replica().log();
        let clocks = Arc::clone(&self.node.context.peers.clocks);
        clocks.trust_newest_record_time(log.newest_time_ms());
        log.set_wall_clock(move || clocks.now_ms());
    }

    /// Starts this node's voter for the register. `None` without [`Coordination::Quorum`].
    fn start_quorum_store(&self, incarnation: u128) -> Option<Arc<QuorumStore>> {
        let context = &self.node.context;
        let config = &context.config;
        if !matches!(config.coordination, Coordination::Quorum) {
            return None;
        }
        // The reference is weak, because the peers also refer to the store.
        let peers = Arc::downgrade(&context.peers);
        let exchange = Exchange::new(move |node, message| {
            peers.upgrade().is_some_and(|peers| peers.send(node, message))
        });
        let voter = VoterConfig {
            node: config.node,
            incarnation,
            nodes: config.peers.keys().copied().collect(),
            witness: config.witness,
            round_trip: config.round_trip,
            folder: config.directory.join(CONTROL_DIRECTORY),
        };
        let store = Arc::new(QuorumStore::start(voter, exchange));
        context.set_quorum_store(Arc::clone(&store));
        Some(store)
    }

    /// Reports a failure when the event loop ends, unless the server shuts down.
    fn monitor_event_loop(&self, handle: &Handle) {
        let mut leaders = handle.leaders();
        let failing = self.failing.clone();
        let loop_task = Arc::clone(&self.task);
        let ending = self.node.context.ending.subscribe();
        tokio::spawn(async move {
            // The channel closes with the event loop. Appends do not change its value.
            while leaders.changed().await.is_ok() {}
            if *ending.borrow() {
                return;
            }
            let task = loop_task.lock().take();
            // If another caller has taken the task, that caller receives its result.
            let Some(task) = task else { return };
            let error = match task.await {
                Ok(Err(error)) => ServerError::Storage(error),
                _ => ServerError::task_ended(),
            };
            failing.report(error).await;
        });
    }

    /// Reports a failure if the responder panics, because no append would get a response any more.
    fn monitor_responder(&self, responder_task: JoinHandle<()>) {
        let failing = self.failing.clone();
        tokio::spawn(async move {
            if responder_task.await.is_err() {
                failing.report(ServerError::task_ended()).await;
            }
        });
    }
}

fn protocol_settings(
    config: &ServerConfig,
    log_number: u32,
    leader: LeaderId,
    state: ClusterState,
) -> Settings {
    // An interval below 1 ms would be rounded down to 0.
    let heartbeat_interval_ms = in_ms(config.heartbeat_interval).max(1);
    let alone_after_ms = heartbeat_interval_ms.saturating_mul(ALONE_HEARTBEATS);
    // Log 1 keeps its failover time while it is idle, because the other logs depend on it.
    let idle_heartbeats =
        if log_number == 1 { 1 } else { IDLE_HEARTBEAT_MS / heartbeat_interval_ms };
    Settings {
        node: config.node,
        leader,
        members: state.members,
        histories: state.histories,
        window_bytes: config.window_bytes,
        heartbeat_interval_ms,
        idle_heartbeat_interval_ms: heartbeat_interval_ms * idle_heartbeats.max(1),
        lease_ms: heartbeat_interval_ms.saturating_mul(LEASE_HEARTBEATS),
        partner: config.other_replica().map(|node| OtherReplica { node, alone_after_ms }),
        campaign_ms_max: CANDIDATE_MS_MAX.max(in_ms(5 * config.round_trip)),
    }
}

/// The state of the cluster that is stored beside the log. Fails unless the directory belongs to
/// node `own`.
fn cluster_state_of(storage: &Storage, own: NodeId) -> Result<ClusterState, ServerError> {
    let Some(state) = storage.cluster_state() else {
        let text = "the log in the data directory was not created by a server, but by another \
                    program such as `cairnlog bench`: use an empty directory";
        return Err(ServerError::Config(text.to_owned()));
    };
    match state.members.node_of(storage.identity().incarnation) {
        Some(other) if other != own => Err(ServerError::Config(format!(
            "this is the data directory of node {other}, or a copy of it, but this server is node \
             {own}. To run node {other}, pass --node-id {other}. To run node {own}, restore the \
             backup again with --node-id {own}, or start with an empty directory if other nodes \
             have the log"
        ))),
        _ => Ok(state),
    }
}
