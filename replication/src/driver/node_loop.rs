//! The event loop of a node, without its I/O: passes events to the state machines, and their
//! actions to the log, the peers and the threads of the node.
//!
//! The server (`event_loop`) and the simulated cluster (`sim`) run this same code, so the simulator
//! tests the order in which events are handled, the log is summarized, and appends are
//! acknowledged. It needs no runtime, thread or socket: time and random numbers are passed in,
//! requests leave through [`Outputs`] and [`Link`]s, and their results come back as events.
//!
//! - V1. Operations reach the disk in the order in which the node requested them: they use one
//!   queue and one thread. Exception: the catch-up thread stores the cluster state.
//! - V2. Events of a replaced connection are ignored. They are recognized by the connection's
//!   number.
//!
//! Limits: the windows of the node bound the data in flight to a peer, and those of the sender the
//! data from a peer. Times are milliseconds since the node started.

mod election;
mod publish;
mod refusal_pause;
mod refuse;
mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::Sender;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::AppendError;
use cairnlog_engine::replica::LogPosition;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{oneshot, watch};

use self::refusal_pause::RefusalPause;
use super::ack_progress::AckProgress;
use super::clock::Clock;
use super::event::{Event, Link};
use super::handle::Handle;
use super::log_wakeup::LogWakeup;
use super::node_status::NodeStatus;
use super::register_client::RegisterClient;
use super::setup::Setup;
use super::status_source::StatusSource;
use super::storage::{Done, Piece, Storage, StorageError};
use super::watcher::Watcher;
use crate::events::queue::EventSink;
use crate::protocol::action::{Action, Lookup, Notice, Operation, ReadAsked};
use crate::protocol::anti_entropy::repair::RepairStep;
use crate::protocol::anti_entropy::{AntiEntropy, Job};
use crate::protocol::bootstrap;
use crate::protocol::divergence::Summary;
use crate::protocol::failover::Failover;
use crate::protocol::lineages::Lineages;
use crate::protocol::manual_election::ManualElection;
use crate::protocol::message::Message;
use crate::protocol::node::Node;
use crate::protocol::node_id::NodeId;
use crate::protocol::rollback_detection::ClusterState;

/// Maximum time between two checks of the node and its log.
const CHECK_MS: u64 = 100;

/// Maximum size of a message with batches. A single larger batch gets its own message. Longer
/// messages take the leader more memory, and make a follower catch up no faster.
const PIECE_BYTES_MAX: u64 = 1 << 20;

/// Where the loop sends its requests. Their results come back as [`Event`]s.
pub(crate) struct Outputs {
    /// For the log. They must run in this order.
    pub(crate) operations: Sender<Operation>,
    pub(crate) lookups: Sender<Lookup>,
    pub(crate) jobs: Sender<Job>,
    /// Receives [`Event::Moved`] when the log has changed.
    pub(crate) events: UnboundedSender<Event>,
    /// `None`: an operator chooses the leader.
    pub(crate) register: Option<Box<dyn RegisterClient>>,
    /// Returns random numbers.
    pub(crate) random: Box<dyn FnMut() -> u64 + Send>,
    /// Receives what the node reports, for tests.
    pub(crate) notices: Option<Sender<Notice>>,
}

/// See the description of this file. Call [`NodeLoop::begin`] first. Then pass each event to
/// [`NodeLoop::handle`], and call [`NodeLoop::advance`] after the last one that is there, and when
/// [`NodeLoop::poll_timeout`] is due.
pub(crate) struct NodeLoop {
    now_ms: u64,
    pub(crate) node: Node,
    own: NodeId,
    pub(crate) storage: Arc<Storage>,
    /// This replica, as its peers see it.
    summary: Summary,
    links: BTreeMap<NodeId, (u64, Box<dyn Link>)>,
    outputs: Outputs,
    anti_entropy: AntiEntropy,
    pub(crate) log_wakeup: LogWakeup,
    /// Counts the checks of the log; see [`Handle::append_checks`].
    append_checks: watch::Sender<u64>,
    /// Records may have been appended whose write has not started.
    has_appended: bool,
    /// When to check the log for such records, even if no event reports them.
    check_ms: u64,
    durable: LogPosition,
    pub(crate) ack_progress: watch::Sender<AckProgress>,
    leaders: watch::Sender<Option<(Epoch, NodeId)>>,
    pub(crate) status: Arc<Mutex<NodeStatus>>,
    status_source: StatusSource,
    /// When the status is published next; 0 for at once.
    status_due_ms: u64,
    /// Something has changed since the status was published.
    is_status_late: bool,
    watcher: Watcher,
    refusal_pause: RefusalPause,
    event_sink: Arc<EventSink>,
    configured: BTreeSet<NodeId>,
    retain_for_followers_bytes: u64,
    /// The first LSN of the log that the followers were told.
    told_first_lsn: Lsn,
    /// Waits for the outcome of an operator's promotion of this node.
    promotion: Option<oneshot::Sender<Result<Epoch, String>>>,
    /// Waits until another node leads, because this one is about to stop.
    stop: Option<oneshot::Sender<()>>,
    failover: Failover,
    /// The first members of the cluster are being stored.
    is_bootstrapping: bool,
}

impl NodeLoop {
    pub(crate) fn new(setup: Setup, outputs: Outputs, now_ms: u64) -> NodeLoop {
        let Setup { settings, storage, round_trip_ms, .. } = setup;
        let status_source =
            StatusSource::new(setup.segment_bytes, setup.out_of_service_ms, setup.degrade_after_ms);
        let log_wakeup = LogWakeup::new(outputs.events.clone());
        log_wakeup.listen(&storage);
        let summary = storage.summary();
        let own = settings.node;
        let mut failover = Failover::new(settings.heartbeat_interval_ms, settings.lease_ms, now_ms);
        failover.set_round_trip_ms(round_trip_ms);
        failover.manual = outputs.register.is_none().then(ManualElection::default);
        let watcher = Watcher::new(&settings, summary.end, now_ms);
        let node = Node::new(settings, &summary, now_ms);
        // Published before the loop runs: a default would say that the node belongs to no cluster.
        let status = status_source.status(&node, now_ms, summary.end);
        NodeLoop {
            now_ms,
            node,
            own,
            storage,
            durable: summary.end,
            summary,
            links: BTreeMap::new(),
            outputs,
            anti_entropy: AntiEntropy::new(own, now_ms),
            log_wakeup,
            append_checks: watch::Sender::new(0),
            has_appended: false,
            check_ms: now_ms + CHECK_MS,
            ack_progress: watch::Sender::new(AckProgress::default()),
            leaders: watch::Sender::new(None),
            status: Arc::new(Mutex::new(status)),
            status_source,
            status_due_ms: 0,
            is_status_late: false,
            watcher,
            refusal_pause: RefusalPause::default(),
            event_sink: setup.teller,
            configured: setup.configured,
            retain_for_followers_bytes: setup.retain_for_followers_bytes,
            told_first_lsn: Lsn::FIRST,
            promotion: None,
            stop: None,
            failover,
            is_bootstrapping: false,
        }
    }

    /// The handle of this loop.
    pub(super) fn handle_for(&self, clock: Clock, lease_ms: u64) -> Handle {
        Handle {
            events: self.outputs.events.clone(),
            log_wakeup: self.log_wakeup.clone(),
            append_checks: self.append_checks.subscribe(),
            ack_progress: self.ack_progress.subscribe(),
            leaders: self.leaders.subscribe(),
            status: Arc::clone(&self.status),
            clock,
            lease_ms,
        }
    }

    /// Starts the node. `stored` is what it has stored of the log's lineages.
    pub(crate) fn begin(&mut self, stored: &Lineages) -> Result<(), StorageError> {
        self.storage.replica().defer_writes(true);
        self.node.set_configured(&self.configured);
        self.node.handle_lineages(stored);
        if self.node.lineages.has_given_up() && self.node.lineages != *stored {
            // Retention may delete the epochs that show it.
            self.look_up(Lookup::SaveLineages(self.node.lineages.clone()))?;
        }
        self.try_bootstrap()?;
        // A single node needs no votes of others: it campaigns at once.
        self.run_election();
        self.run_actions()
    }

    /// When to call [`NodeLoop::advance`] if no event arrives before.
    pub(crate) fn poll_timeout(&self) -> u64 {
        let node_ms = self.node.poll_timeout().unwrap_or(u64::MAX);
        let status_ms = if self.is_status_late { self.status_due_ms } else { u64::MAX };
        let election_ms = self.failover.poll_timeout(&self.node);
        let due_ms = node_ms.min(self.anti_entropy.poll_timeout()).min(status_ms);
        due_ms.min(election_ms).min(self.check_ms)
    }

    /// Handles what is due, and publishes the state after the last events.
    pub(crate) fn advance(&mut self, now_ms: u64) -> Result<(), StorageError> {
        self.now_ms = now_ms;
        if self.node.poll_timeout().is_some_and(|due_ms| due_ms <= now_ms) {
            self.node.handle_timeout(now_ms);
            self.status_due_ms = 0;
        }
        if self.anti_entropy.poll_timeout() <= now_ms {
            self.anti_entropy.handle_timeout(now_ms);
        }
        if self.check_ms <= now_ms {
            self.check_ms = now_ms + CHECK_MS;
            self.has_appended = true;
        }
        self.run_election();
        self.run_actions()?;
        self.publish(now_ms);
        if !self.failover.handover.awaits_successor(now_ms, &self.node) {
            // Dropping the sender is the response.
            self.stop = None;
        }
        Ok(())
    }

    /// Whether records may have been appended since the last call whose write the caller must start
    /// now.
    pub(crate) fn take_appended(&mut self) -> bool {
        std::mem::take(&mut self.has_appended)
    }

    /// Whether a peer is connected.
    pub(super) fn has_peers(&self) -> bool {
        !self.links.is_empty()
    }

    /// Handles an event, and carries out the actions that follow from it.
    pub(crate) fn handle(&mut self, now_ms: u64, event: Event) -> Result<(), StorageError> {
        self.now_ms = now_ms;
        if !event.is_progress() {
            self.status_due_ms = 0;
        }
        self.handle_event(event)?;
        self.run_actions()
    }

    fn handle_event(&mut self, event: Event) -> Result<(), StorageError> {
        match event {
            Event::Connected { peer, number, link } => {
                self.note_acked();
                self.summary = self.storage.summary();
                if let Some((_, replaced)) = self.links.insert(peer, (number, link)) {
                    replaced.close();
                    self.node.handle_disconnected(peer, &self.summary);
                    self.anti_entropy.handle_disconnected(self.now_ms, peer);
                }
                self.node.handle_connected(peer, &self.summary);
            }
            Event::Disconnected { peer, number } => {
                if self.is_current(peer, number) {
                    self.note_acked();
                    self.links.remove(&peer);
                    self.summary = self.storage.summary();
                    self.node.handle_disconnected(peer, &self.summary);
                    self.anti_entropy.handle_disconnected(self.now_ms, peer);
                }
            }
            Event::Message { peer, number, message } => {
                if self.is_current(peer, number) {
                    self.handle_message(peer, message)?;
                }
            }
            Event::Moved => self.handle_log_event()?,
            Event::Ended(ended) => self.handle_ended(ended?),
            Event::Placed(peer, number, place) => self.node.handle_place(peer, number, place),
            Event::SnapshotFound(peer, number, offer) => {
                let whole = self.storage.whole_summary();
                self.node.handle_beginning(peer, number, offer, &whole);
            }
            Event::StateRead(peer, stream, offset, bytes) => {
                self.node.handle_state_read(peer, stream, offset, bytes);
            }
            Event::Read(asked, piece) => self.handle_read(asked, piece),
            Event::Unread(peer, number) => self.node.handle_unread(peer, number, &self.summary),
            Event::Stand(answer) => self.campaign(answer),
            Event::Lineages(theirs, answer) => self.answer_lineages(&theirs, answer),
            Event::Committed(from, epoch, lsn) => self.node.handle_committed(from, epoch, lsn),
            Event::Wish(wish) => self.node.wish(wish),
            Event::HandOver(answer) => {
                self.stop = Some(answer);
                self.failover.prepare_stop(self.now_ms, &self.node);
            }
            Event::Taken(number, given) => self.handle_taken(number, given),
            Event::Activated(epoch, active) => {
                self.failover.handle_activated(self.now_ms, epoch, active, &self.node);
            }
            Event::Mended(step) => {
                if let Some(segment) =
                    self.anti_entropy.mending().filter(|_| step == RepairStep::Finished)
                {
                    self.watcher.handle_repaired(segment);
                }
                self.anti_entropy.handle_step(self.now_ms, step);
            }
            Event::Told(peer, part) => {
                self.send(peer, part);
                self.anti_entropy.handle_told(peer);
            }
            Event::Stop => {}
        }
        Ok(())
    }

    fn note_acked(&mut self) {
        self.status_source.note_acked(&self.node, (self.own, self.durable), self.now_ms);
    }

    fn send(&self, to: NodeId, message: Message) {
        if let Some((_, link)) = self.links.get(&to) {
            link.send(message);
        }
    }

    fn is_current(&self, peer: NodeId, number: u64) -> bool {
        self.links.get(&peer).is_some_and(|(current, _)| *current == number)
    }

    fn handle_message(&mut self, peer: NodeId, message: Message) -> Result<(), StorageError> {
        let now_ms = self.now_ms;
        if message.is_of_upkeep() {
            self.anti_entropy.handle_message(now_ms, peer, message);
            return Ok(());
        }
        if message == Message::HandOver && !self.storage.replica().has_room() {
            return Ok(());
        }
        self.failover.note_message(now_ms, &message);
        if message.is_of_failover() {
            self.failover.handle_message(now_ms, peer, &message, &self.node);
            return Ok(());
        }
        match &message {
            // An older summary is enough for these messages.
            Message::Batches { .. }
            | Message::Ack { .. }
            | Message::RequestChunk { .. }
            | Message::Chunk { .. }
            | Message::Heartbeat { .. }
            | Message::Heard { .. } => {}
            _ => self.summary = self.storage.summary(),
        }
        let is_hello = matches!(message, Message::Hello { .. });
        let is_heartbeat = matches!(message, Message::Heartbeat { .. });
        self.node.handle_message(now_ms, peer, message, &self.summary);
        if is_heartbeat && self.node.leader() == Some(peer) {
            self.status_source.heard_ms = Some(now_ms);
        }
        if is_hello {
            let has_same_log = self.node.has_same_log(peer, &self.summary);
            self.anti_entropy.handle_hello(now_ms, peer, has_same_log);
            self.anti_entropy.counting = self.node.counting();
            self.try_bootstrap()?;
        }
        Ok(())
    }

    /// Creates the cluster if it has no members yet, and all configured nodes are connected and
    /// agree.
    fn try_bootstrap(&mut self) -> Result<(), StorageError> {
        if self.is_bootstrapping || !self.summary.members.is_empty() {
            return Ok(());
        }
        let summary = |peer: &NodeId| Some((*peer, self.node.summary_of(*peer)?.clone()));
        let peers = self.links.keys().filter_map(summary).collect();
        let members = bootstrap::members(self.own, &self.summary, &self.configured, &peers);
        if let Some(members) = members {
            self.is_bootstrapping = true;
            self.look_up(Lookup::SaveState(ClusterState { members, ..ClusterState::default() }))?;
        }
        Ok(())
    }

    fn handle_ended(&mut self, done: Done) {
        if !matches!(done, Done::Durable(_)) {
            self.summary = self.storage.summary();
        }
        match done {
            Done::Promised(promise) => {
                self.durable = self.summary.end;
                self.node.handle_promised(promise, &self.summary);
            }
            Done::Cut(number, done) => {
                self.durable = self.summary.end;
                self.node.handle_cut(number, done);
            }
            Done::StateTaken(number, done) => self.node.handle_state_taken(number, done),
            // Use the current position. The one in the result may be older than what the node
            // already knows.
            Done::Durable(_) => self.note_durable(),
            Done::Refused => self.node.handle_append_failed(),
            Done::Began(promise, place) => {
                self.durable = place;
                self.node.handle_began(self.now_ms, promise, &self.summary);
                self.node.handle_durable(place, &self.summary);
                self.node.handle_more();
            }
            Done::NotBegun => self.node.handle_not_begun(),
            Done::Noted => {
                if !self.node.is_made() && !self.summary.members.is_empty() {
                    self.node.set_members(self.summary.members.clone());
                    self.node.broadcast_summary(&self.summary, false);
                }
                self.node.handle_noted(&self.summary);
            }
            Done::Refilled => self.node.handle_refilled(&self.summary),
        }
    }

    fn handle_read(&mut self, asked: ReadAsked, piece: Option<Piece>) {
        let ReadAsked { peer, stream, from, commit_lsn, .. } = asked;
        let sent = piece.as_ref().map(|piece| (piece.end, piece.bytes.len() as u64));
        if let (Some(piece), Some((_, link))) = (piece, self.links.get(&peer)) {
            let after = (from.segment, from.offset);
            let Piece { end, bytes } = piece;
            link.send(Message::Batches { stream, after, end, commit_lsn, bytes });
        }
        self.node.handle_sent(peer, stream, sent);
    }

    /// Runs the actions of the node, and the tasks of the anti-entropy.
    fn run_actions(&mut self) -> Result<(), StorageError> {
        while let Some(action) = self.node.poll_action() {
            match action {
                Action::Send { to, message: Message::Unready { stream } } => {
                    self.refuse(to, stream);
                }
                Action::Send { to, message } => self.send(to, message),
                Action::Run(operation) => self.submit(operation)?,
                Action::LookUp(Lookup::Read(asked)) => self.read(asked)?,
                Action::LookUp(lookup) => self.look_up(lookup)?,
                Action::StopLeading => self.storage.replica().follow(),
                Action::Commit(lsn) => self.storage.replica().set_commit_lsn(lsn),
                Action::Notice(notice) => self.handle_notice(notice),
            }
        }
        while let Some(task) = self.anti_entropy.poll_task() {
            self.run_task(task)?;
        }
        Ok(())
    }

    fn submit(&self, operation: Operation) -> Result<(), StorageError> {
        match operation {
            // Records that were appended here may still be written.
            Operation::Append(_) if self.log_wakeup.is_listening() => {
                let log = self.storage.replica().log();
                self.log_wakeup.set_listening(log.durable_lsn() != log.end_lsn());
            }
            Operation::Begin(_) => self.log_wakeup.set_listening(true),
            _ => {}
        }
        self.outputs.operations.send(operation).map_err(|_| thread_ended())
    }

    fn look_up(&self, lookup: Lookup) -> Result<(), StorageError> {
        self.outputs.lookups.send(lookup).map_err(|_| thread_ended())
    }

    /// Sends a part of the log: at once if it is in memory, otherwise after the catch-up thread has
    /// read it.
    fn read(&mut self, asked: ReadAsked) -> Result<(), StorageError> {
        let asked = ReadAsked { bytes_max: asked.bytes_max.min(PIECE_BYTES_MAX), ..asked };
        let bytes_max = usize::try_from(asked.bytes_max).unwrap_or(usize::MAX);
        match self.storage.read_memory(asked.from, bytes_max) {
            Some(piece) => self.handle_read(asked, piece),
            None => self.look_up(Lookup::Read(asked))?,
        }
        Ok(())
    }

    /// The log has grown or became durable.
    fn handle_log_event(&mut self) -> Result<(), StorageError> {
        // Rearm first, so that later changes send another event.
        self.log_wakeup.rearm();
        self.storage.check()?;
        // Send new records to the peers before this node writes them.
        self.storage.replica().place_if_idle();
        self.node.handle_more();
        self.note_durable();
        let log = self.storage.replica().log();
        self.has_appended = log.durable_lsn() != log.end_lsn();
        self.append_checks.send_modify(|checks| *checks += 1);
        Ok(())
    }

    fn note_durable(&mut self) {
        let durable = self.storage.replica().durable_place();
        if durable != self.durable {
            self.durable = durable;
            if self.node.needs_summary() {
                self.summary = self.storage.summary();
            }
            self.node.handle_durable(durable, &self.summary);
        }
    }
}

impl Drop for NodeLoop {
    /// Without the loop, the log starts its writes itself.
    fn drop(&mut self) {
        self.storage.replica().defer_writes(false);
    }
}

/// The error if a thread of the loop has ended. It panicked, or has already reported its own error.
pub(super) fn thread_ended() -> StorageError {
    StorageError::Append(AppendError::Closed)
}
