//! How a server gets its log: it opens an existing one, creates one as a single node, or creates
//! one together with the other nodes.
//!
//! Owns the way from an empty directory to a replica. `protocol::bootstrap` decides which node
//! chooses the id of the log.
//!
//! Crash: an empty directory, or a log without batches of a cluster that is not formed yet. The
//! next start continues from there.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::disk::CONTROL_DIRECTORY;
use cairnlog_engine::{Config, LeaderId, OpenError, RecoveryReport, Replica, Verdict};
use parking_lot::Mutex;
use rustix::fs::statvfs;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

use super::config::{Coordination, ServerConfig};
use super::operator::backup;
use super::peers::{PeerEvent, PeerHandler};
use super::peers::{clocks, dial};
use super::{LocalNode, Log, ServerError, tables, work};
use crate::coordination::ConfigStore;
use crate::coordination::quorum::{Exchange, Keeper, QuorumStore};
use crate::driver::event_loop::start;
use crate::driver::handle::Setup;
use crate::driver::lineage_file;
use crate::driver::storage::{Storage, StorageError};
use crate::events::queue::EventSink;
use crate::events::{Event, EventKind};
use crate::lineage::{Adoption, Choice, others_of, random, set_aside};
use crate::protocol::alone::OtherReplica;
use crate::protocol::bootstrap::{Bootstrap, Step};
use crate::protocol::lineages::Lineages;
use crate::protocol::message::Message;
use crate::protocol::node::Settings;
use crate::protocol::node_id::NodeId;
use crate::protocol::rollback_detection::ClusterState;

/// Ack level `all` does not wait for a replica without progress for this time.
const OUT_OF_SERVICE_MS: u64 = 10_000;
/// Other logs than log 1 start after this time if no node says that it has continued them.
const ADOPT_MAX: Duration = Duration::from_secs(30);
/// A candidate without progress for this time gives up.
const CANDIDATE_MS_MAX: u64 = 5000;
/// Pause between two looks for room on a disk.
const ROOM_PAUSE: Duration = Duration::from_secs(5);
/// Length of a lease, in heartbeats.
pub(super) const LEASE_HEARTBEATS: u64 = 5;
/// One of two replicas continues alone after this time without the other, in heartbeats.
pub(super) const ALONE_HEARTBEATS: u64 = 15;

/// The task that runs the node; taken by the first caller that waits for its end.
pub(crate) type NodeTask = Arc<Mutex<Option<JoinHandle<Result<(), StorageError>>>>>;

/// Starts the node when its log is open.
pub(crate) struct Opening {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) failing: FailureReporter,
    pub(crate) task: NodeTask,
    /// Whether the nodes may create the log together. Otherwise one of them must have it.
    pub(crate) may_begin: bool,
}

/// Reports that the node has failed.
#[derive(Clone)]
pub(crate) struct FailureReporter {
    pub(crate) sender: mpsc::Sender<ServerError>,
    /// `None`: the receiver emits the event.
    pub(crate) event_sink: Option<Arc<EventSink>>,
}

impl FailureReporter {
    async fn report(&self, error: ServerError) {
        if let Some(event_sink) = &self.event_sink {
            event_sink.emit(Event::new(EventKind::Failed).text("reason", error.to_string()));
        }
        // There is no receiver if the server was dropped.
        let _ = self.sender.send(error).await;
    }
}

/// The free bytes on the disk of a directory, which may not exist yet.
pub(crate) fn free_bytes(directory: &Path) -> u64 {
    let disk = directory.ancestors().find_map(|path| statvfs(path).ok());
    disk.map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Opens the log. If there is none, creates it for a single node that `may_begin` it. Returns
/// `None` for others.
pub(crate) async fn open_if_there(
    config: &ServerConfig,
    event_sink: &EventSink,
    may_begin: bool,
) -> Result<Option<Storage>, ServerError> {
    let mut engine = engine_config(config);
    engine.create = may_begin && config.replicas().count() <= 1;
    match open(config, engine, event_sink).await {
        Err(ServerError::Open(OpenError::NotFound(_))) => Ok(None),
        opened => opened.map(Some),
    }
}

fn engine_config(config: &ServerConfig) -> Config {
    let mut engine = config.engine.clone();
    // Trimmed records must be in a checkpoint of the table of producers.
    engine.trim_needs_checkpoint = true;
    // It is not known yet what followers and the backup need.
    engine.awaits_retain_from = true;
    if config.replicas().count() > 1 {
        // Batches in the window of a follower are read from memory.
        engine.feed_bytes_max = usize::try_from(config.window_bytes).unwrap_or(usize::MAX);
        // A former leader must be able to follow again, however many records it has to remove.
        engine.fork_bytes_max = u64::MAX;
    }
    engine
}

/// Opens the log in a thread that may wait for the disk.
async fn open(
    config: &ServerConfig,
    mut engine: Config,
    event_sink: &EventSink,
) -> Result<Storage, ServerError> {
    let directory = config.directory.clone();
    let has_peers = config.replicas().count() > 1;
    let opened = tokio::task::spawn_blocking(move || {
        // Damaged records are fetched from the other members, if there are any. New nodes do not
        // have them.
        engine.gives_up_damage = has_peers && others_of(&directory) > 0;
        engine.is_only_copy = !engine.gives_up_damage;
        let (replica, report) = Replica::open(directory, engine)?;
        Ok::<_, OpenError>((Storage::new(replica), report))
    });
    let (storage, report) = opened.await.map_err(std::io::Error::other)??;
    event_sink.emit(event_of(&report));
    Ok(storage)
}

fn event_of(report: &RecoveryReport) -> Event {
    let kind = match report.verdict {
        Verdict::Clean => EventKind::Opened,
        Verdict::TornTail { .. } => EventKind::OpenedTorn,
        _ => EventKind::OpenedDamaged,
    };
    let event = match kind {
        EventKind::Opened => Event::new(kind),
        _ => Event::new(kind).text("verdict", report.verdict.to_string()),
    };
    let event = event.number("end_lsn", report.end_lsn.get()).number("segments", report.segments);
    event.text("backend", report.backend)
}

impl Opening {
    /// Starts the node with the log that was found, or one whose log must be created first.
    pub(crate) fn begin(self, found: Option<Storage>) -> Result<(), ServerError> {
        let node = Arc::clone(&self.node);
        let config = &self.node.site.config;
        match found {
            Some(storage) if !(config.adopts && config.replicas().count() > 1) => {
                self.start_node(storage)?;
            }
            None if config.is_witness() => self.witness()?,
            found => _ = tokio::spawn(self.open_and_start(found)),
        }
        dial::spawn(&node.site);
        clocks::spawn(&node);
        Ok(())
    }

    /// Starts the node when the other ones have told which log it gets.
    async fn open_and_start(self, found: Option<Storage>) {
        let opened = match found {
            Some(storage) => self.adopt(storage).await,
            None => self.bootstrap().await,
        };
        if let Err(error) = opened.and_then(|storage| self.start_node(storage)) {
            self.failing.report(error).await;
        }
    }

    /// Creates the log together with the other nodes, or with the id of their log.
    async fn bootstrap(&self) -> Result<Storage, ServerError> {
        let site = &self.node.site;
        let configured: BTreeSet<NodeId> = site.config.replicas().collect();
        let mut bootstrap = Bootstrap::new(site.config.node, configured);
        self.set_waiting_reason("the other nodes, to form the cluster".to_owned());
        let (sender, mut events) = mpsc::unbounded_channel();
        site.peers.set_handler(PeerHandler::Bootstrap(sender), None);
        let (log_id, lineage_id) = loop {
            let Some(event) = events.recv().await else { std::future::pending().await };
            match event {
                PeerEvent::Connected(connection) => connection.send(bootstrap.greeting()),
                PeerEvent::Disconnected(peer) => bootstrap.handle_disconnected(peer),
                PeerEvent::Message(peer, message) => {
                    match bootstrap.handle_message(peer, &message) {
                        Some(Step::Found) if !self.may_begin => {
                            self.set_waiting_reason("a node that has this log".to_owned());
                        }
                        Some(Step::Found) => {
                            let log_id = site.config.engine.log_id.map_or_else(random, Ok)?;
                            let lineage_id = random()?;
                            site.peers.broadcast(&Message::Found { log_id, lineage_id });
                            break (log_id, lineage_id);
                        }
                        Some(Step::Join { log_id, lineage_id }) => break (log_id, lineage_id),
                        Some(Step::Disagrees(peer)) => {
                            self.set_waiting_reason(format!(
                                "node {peer}, which is configured with other nodes"
                            ));
                        }
                        None => {}
                    }
                }
            }
        };
        if !self.may_begin {
            self.wait_for_room().await;
        }
        self.create(log_id, lineage_id).await
    }

    /// Waits until the disk has room for a copy of the log. If a disk is not mounted, the directory
    /// is on that of log 1.
    async fn wait_for_room(&self) {
        let site = &self.node.site;
        let mut ending = self.node.site.ending.subscribe();
        let others = || site.config.replicas().filter(|node| *node != site.config.node);
        loop {
            let mut needed = None;
            for address in others().filter_map(|node| site.address_of(node)) {
                // Another node may have a copy. 1 stands for one of unknown length.
                let copied = self.node.copied_bytes(&address).await.unwrap_or_default();
                needed = needed.max(copied.filter(|bytes| *bytes > 1));
            }
            let free = free_bytes(&site.config.directory);
            if needed.is_some_and(|needed| needed <= free) {
                return;
            }
            self.set_waiting_reason(format!(
                "room for {} MB in {}, which has {} MB: mount its disk, or make room",
                needed.unwrap_or(0) / 1_000_000,
                site.config.directory.display(),
                free / 1_000_000
            ));
            if timeout(ROOM_PAUSE, ending.wait_for(|ending| *ending)).await.is_ok() {
                std::future::pending::<()>().await;
            }
        }
    }

    async fn create(&self, log_id: u128, lineage_id: u128) -> Result<Storage, ServerError> {
        let site = &self.node.site;
        let mut engine = engine_config(&site.config);
        engine.create = true;
        engine.log_id = Some(log_id);
        engine.lineage_id = Some(lineage_id);
        open(&site.config, engine, &site.event_sink).await
    }

    fn set_waiting_reason(&self, text: String) {
        self.node.set_waiting_for(&text);
    }

    /// Asks all other nodes whether one has continued this log in a later lineage. If so, replaces
    /// this directory by an empty one of that lineage.
    async fn adopt(&self, storage: Storage) -> Result<Storage, ServerError> {
        let site = &self.node.site;
        let mine = storage.summary();
        self.set_waiting_reason(
            "all other nodes, to learn whether they have continued without this one".to_owned(),
        );
        let (sender, mut events) = mpsc::unbounded_channel();
        site.peers
            .set_handler(PeerHandler::Bootstrap(sender), Some((mine.log_id, mine.incarnation)));
        let until = Instant::now() + ADOPT_MAX;
        let mut adoption = Adoption::new(&mine, &lineage_file::load(&site.config.directory));
        let others = || site.config.replicas().filter(|node| *node != site.config.node);
        let lineage_id = loop {
            let event = match site.log_number() {
                1 => events.recv().await,
                _ => match timeout_at(until, events.recv()).await {
                    Ok(event) => event,
                    // No node has continued it, and it may need this one for its majority.
                    Err(_) => return Ok(storage),
                },
            };
            let Some(event) = event else { std::future::pending().await };
            let peer = match event {
                PeerEvent::Connected(connection) => {
                    connection.send(Message::Hello { summary: mine.clone(), asks: false });
                    continue;
                }
                PeerEvent::Disconnected(peer) => {
                    adoption.handle_disconnected(peer);
                    continue;
                }
                PeerEvent::Message(peer, message) => {
                    let (lineage_id, lineages) = match *message {
                        Message::Hello { summary, .. } => {
                            (summary.lineage_id, Lineages::of(&summary))
                        }
                        Message::Lineages { lineage_id, lineages } => (lineage_id, lineages),
                        _ => continue,
                    };
                    adoption.handle_lineages(peer, lineage_id, &lineages);
                    peer
                }
            };
            match adoption.choose(others()) {
                Choice::Join(lineage_id) => break lineage_id,
                Choice::Stay => return Ok(storage),
                Choice::GiveWay(lineages) => {
                    let lineage_id = mine.lineage_id;
                    site.peers.send(peer, Message::Lineages { lineage_id, lineages });
                }
                Choice::Wait if adoption.is_foreign(peer) => {
                    site.event_sink.emit(Event::new(EventKind::PeerIsStrange).node(peer));
                }
                Choice::Wait => {}
            }
        };
        let identity = storage.identity();
        storage.close().map_err(StorageError::from)?;
        let kept = set_aside(&site.config.directory, &identity)?;
        let event = Event::new(EventKind::SetAside).text("directory", kept.display().to_string());
        site.event_sink.emit(event);
        let storage = self.create(mine.log_id, lineage_id).await?;
        lineage_file::save(&site.config.directory, &adoption.lineages)?;
        Ok(storage)
    }

    /// Starts the node with its log.
    fn start_node(&self, storage: Storage) -> Result<(), ServerError> {
        let config = &self.node.site.config;
        let storage = Arc::new(storage);
        let notes = cluster_state_of(&storage, config.node)?;
        let identity = storage.identity();
        let leader = LeaderId {
            node: config.node.get(),
            incarnation: identity.incarnation,
            nonce: identity.nonce,
        };
        let heartbeat_interval_ms = in_ms(config.heartbeat_interval).max(1);
        let settings = Settings {
            node: config.node,
            leader,
            members: notes.members,
            shown: notes.shown,
            window_bytes: config.window_bytes,
            heartbeat_interval_ms,
            lease_ms: heartbeat_interval_ms.saturating_mul(LEASE_HEARTBEATS),
            partner: config.other_replica().map(|node| OtherReplica {
                node,
                alone_after_ms: heartbeat_interval_ms.saturating_mul(ALONE_HEARTBEATS),
            }),
            standing_ms_max: CANDIDATE_MS_MAX.max(in_ms(5 * config.round_trip)),
        };
        let mut configured: BTreeSet<NodeId> = config.replicas().collect();
        configured.insert(config.node);
        let control = self.control(leader.incarnation);
        let store = match &config.coordination {
            Coordination::Manual => None,
            Coordination::Quorum => control.clone().map(|control| control as Arc<dyn ConfigStore>),
            Coordination::Register(store) => Some(Arc::clone(store)),
        };
        let setup = Setup {
            settings,
            storage: Arc::clone(&storage),
            directory: config.directory.clone(),
            configured,
            segment_bytes: config.engine.segment_bytes,
            retain_for_followers_bytes: config.retain_for_followers_bytes,
            out_of_service_ms: OUT_OF_SERVICE_MS,
            degrade_after_ms: config.degrade_after.map(in_ms),
            round_trip_ms: in_ms(config.round_trip),
            store,
            teller: Arc::clone(&self.node.site.event_sink),
        };
        self.set_up(&storage);
        let (handle, task) = start(setup)?;
        *self.task.lock() = Some(task);
        self.watch(&handle);
        let handler = PeerHandler::Node(handle.clone(), control.clone());
        let ids = (identity.log_id, identity.incarnation);
        self.node.site.peers.set_handler(handler, Some(ids));
        let (log, answering) = Log::start(&self.node.site, storage, handle);
        tokio::spawn(tables::run(Arc::clone(&log)));
        backup::spawn(&log)?;
        self.node.set_log(log);
        tokio::spawn(work::passing::follow_leaders(Arc::downgrade(&self.node)));
        let failing = self.failing.clone();
        tokio::spawn(async move {
            // After a panic, no append would be answered.
            if answering.await.is_err() {
                failing.report(ServerError::task_ended()).await;
            }
        });
        Ok(())
    }

    /// Dates records by the clock that the nodes agree on, and keeps them for the backup.
    fn set_up(&self, storage: &Storage) {
        if self.node.site.config.backup.is_some() {
            // Until the backup is read, it may need every segment.
            storage.set_backup_segment(1);
        }
        let log = storage.replica().log();
        let clocks = Arc::clone(&self.node.site.peers.clocks);
        clocks.note_log(log.newest_time_ms());
        log.set_wall_clock(move || clocks.now_ms());
    }

    /// Starts a witness.
    ///
    /// # Errors
    /// When its directory cannot be created.
    fn witness(&self) -> Result<(), ServerError> {
        std::fs::create_dir_all(&self.node.site.config.directory)?;
        if let Some(control) = self.control(random()?) {
            self.node.site.peers.set_handler(PeerHandler::Control(control), None);
        }
        Ok(())
    }

    /// This node's part of the register, with [`Coordination::Quorum`].
    fn control(&self, incarnation: u128) -> Option<Arc<QuorumStore>> {
        let config = &self.node.site.config;
        if !matches!(config.coordination, Coordination::Quorum) {
            return None;
        }
        // A weak reference: both would otherwise keep each other alive.
        let peers = Arc::downgrade(&self.node.site.peers);
        let exchange = Exchange::new(move |node, message| {
            peers.upgrade().is_some_and(|peers| peers.send(node, message))
        });
        let keeper = Keeper {
            node: config.node,
            incarnation,
            nodes: config.peers.keys().copied().collect(),
            witness: config.witness,
            round_trip: config.round_trip,
            folder: config.directory.join(CONTROL_DIRECTORY),
        };
        let control = Arc::new(QuorumStore::start(keeper, exchange));
        self.node.site.set_quorum_store(Arc::clone(&control));
        Some(control)
    }

    /// Reports the end of the event loop, unless the server shuts down.
    fn watch(&self, handle: &crate::driver::handle::Handle) {
        let mut progress = handle.ack_progress();
        let failing = self.failing.clone();
        let node = Arc::clone(&self.task);
        let ending = self.node.site.ending.subscribe();
        tokio::spawn(async move {
            while progress.changed().await.is_ok() {}
            if *ending.borrow() {
                return;
            }
            let task = node.lock().take();
            let Some(task) = task else { return };
            let ended = match task.await {
                Ok(Err(error)) => ServerError::Storage(error),
                _ => ServerError::task_ended(),
            };
            failing.report(ended).await;
        });
    }
}

/// The cluster state that this node has stored beside its log.
fn cluster_state_of(storage: &Storage, own: NodeId) -> Result<ClusterState, ServerError> {
    let notes = storage.notes().ok_or_else(|| {
        let text =
            "the log belongs to another program, for example `cairnlog bench`: use an empty directory";
        ServerError::Config(text.to_owned())
    })?;
    match notes.members.node_of(storage.identity().incarnation) {
        Some(other) if other != own => Err(ServerError::Config(format!(
            "this is the directory of node {other}, or a copy of it. Start it as that node (--node-id {other}). If it was \
             restored, do that again with --node-id {own}. If other nodes have the log, node {own} fills an empty directory \
             from them"
        ))),
        _ => Ok(notes),
    }
}

pub(super) fn in_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
