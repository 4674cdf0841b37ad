//! The event loop of a node, without its I/O: passes events to the state machines, and their
//! actions to the log, the peers and the threads of the node.
//!
//! The server (`event_loop`) and the simulated cluster (`sim`) run this same code, so the simulator
//! tests the order in which events are handled, the log is summarized, and appends are
//! acknowledged. It needs no runtime, thread or socket: time and random numbers are passed in,
//! requests leave through [`Outputs`] and links, and their results come back as events.
//!
//! Invariants
//!
//! - LOOP-1. Operations reach the disk in the order in which the node requested them: they use one
//!   queue and one thread. Exception: the catch-up thread stores the cluster state.
//! - LOOP-2. Events of a replaced connection are ignored. They are recognized by the connection's
//!   number.
//!
//! Limits: the node's send window bounds the data in flight to a peer, and the peer's window bounds
//! the data from that peer. Times are milliseconds since the node started.

mod capacity;
mod connections;
mod election;
mod outputs;
mod publish;
mod refusal_pause;
mod refuse;
mod repair;
mod sending;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairnlog_datadir::storage_error::StorageError;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::AppendError;
use cairnlog_engine::replica::LogPosition;
use cairnlog_protocol::action::{Action, Lookup, Operation};
use cairnlog_protocol::anti_entropy::AntiEntropy;
use cairnlog_protocol::bootstrap;
use cairnlog_protocol::divergence::Summary;
use cairnlog_protocol::drain::Intake;
use cairnlog_protocol::failover::Failover;
use cairnlog_protocol::lineages::{Conflict, Lineages};
use cairnlog_protocol::manual_election::ManualElection;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node::Node;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::ClusterState;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use self::capacity::CapacityReports;
use self::connections::Connection;
use self::refusal_pause::RefusalPause;
use super::ack_progress::AckProgress;
use super::clock::Clock;
use super::event::Event;
use super::handle::Handle;
use super::large_writes::LargeWrites;
use super::log_wakeup::LogWakeup;
use super::node_status::NodeStatus;
use super::setup::Setup;
use super::status_source::StatusSource;
use super::storage::{Done, Storage};
use super::watcher::Watcher;
use crate::events::queue::EventSink;

pub(crate) use self::outputs::Outputs;

/// Maximum time between two checks of the node and its log. The pause of an idle log adds to it.
const LOG_CHECK_INTERVAL_MS: u64 = 100;

/// The event loop of one node.
///
/// Call [`NodeLoop::begin`] first. Then pass each event to [`NodeLoop::handle`]. Call
/// [`NodeLoop::advance`] when no more events are waiting, and when [`NodeLoop::poll_timeout`] is
/// due.
pub(crate) struct NodeLoop {
    now_ms: u64,
    pub(crate) node: Node,

    pub(crate) storage: Arc<Storage>,
    /// The cached summary of this replica: its ids, its promise, and its log's epochs and end. It
    /// is refreshed before the handlers that depend on it.
    summary: Summary,
    links: BTreeMap<NodeId, Connection>,
    large_writes: LargeWrites,
    outputs: Outputs,
    anti_entropy: AntiEntropy,
    pub(crate) log_wakeup: LogWakeup,
    /// Incremented whenever appends may have become durable or failed; see
    /// [`Handle::append_checks`].
    append_checks: watch::Sender<u64>,
    /// Records may have been appended whose write has not started.
    may_have_unwritten_records: bool,
    /// When to check the log for such records, even if no event reports them.
    next_log_check_ms: u64,
    /// The end of the durable log, as the node last learned it.
    durable: LogPosition,
    pub(crate) ack_progress: watch::Sender<AckProgress>,
    /// Publishes the current leader and its epoch.
    leaders: watch::Sender<Option<(Epoch, NodeId)>>,
    conflicts: watch::Sender<Option<Conflict>>,
    pub(crate) status: Arc<Mutex<NodeStatus>>,
    status_source: StatusSource,
    /// When the status is published next; 0 for at once.
    status_due_ms: u64,
    /// Whether the published status may be stale, and must be published at `status_due_ms`.
    is_status_stale: bool,
    watcher: Watcher,
    refusal_pause: RefusalPause,
    capacity: CapacityReports,
    event_sink: Arc<EventSink>,
    /// The nodes in the operator's configuration, including this one.
    configured: BTreeSet<NodeId>,
    retain_for_followers_bytes: u64,
    /// The first LSN of the log as it was last sent to the followers.
    announced_first_lsn: Lsn,
    /// Responds to an operator who waits for the outcome of this node's promotion.
    promotion_response: Option<oneshot::Sender<Result<Epoch, String>>>,
    /// Dropped to tell a waiting shutdown that leadership was transferred, or will not be.
    shutdown_waiter: Option<oneshot::Sender<()>>,
    failover: Failover,
    /// Whether this process has begun to store the initial members of the cluster.
    is_bootstrapping: bool,
}

impl NodeLoop {
    pub(crate) fn new(setup: Setup, outputs: Outputs, now_ms: u64) -> NodeLoop {
        let Setup { settings, storage, round_trip_ms, .. } = setup;
        let status_source = StatusSource::new(
            setup.segment_lengths,
            setup.out_of_service_ms,
            setup.degrade_after_ms,
        );
        let log_wakeup = LogWakeup::new(outputs.events.clone());
        log_wakeup.listen(&storage);
        let summary = storage.summary();
        let own = settings.node;
        let mut failover = Failover::new(settings.heartbeat_interval_ms, settings.lease_ms, now_ms);
        failover.set_round_trip_ms(round_trip_ms);
        failover.manual = outputs.register.is_none().then(ManualElection::default);
        let watcher = Watcher::new(&settings, summary.end, now_ms);
        let node = Node::new(settings, &summary, now_ms);
        // Compute the status now: until the loop runs, a default status would report that the node
        // belongs to no cluster.
        let status = status_source.status(&node, now_ms, summary.end);
        NodeLoop {
            now_ms,
            node,
            storage,
            durable: summary.end,
            summary,
            links: BTreeMap::new(),
            large_writes: LargeWrites::default(),
            outputs,
            anti_entropy: AntiEntropy::new(own, now_ms),
            log_wakeup,
            append_checks: watch::Sender::new(0),
            may_have_unwritten_records: false,
            next_log_check_ms: now_ms + LOG_CHECK_INTERVAL_MS,
            ack_progress: watch::Sender::new(AckProgress::default()),
            leaders: watch::Sender::new(None),
            conflicts: watch::Sender::new(None),
            status: Arc::new(Mutex::new(status)),
            status_source,
            status_due_ms: 0,
            is_status_stale: false,
            watcher,
            refusal_pause: RefusalPause::default(),
            capacity: CapacityReports::new(setup.degrade_after_ms),
            event_sink: setup.event_sink,
            configured: setup.configured,
            retain_for_followers_bytes: setup.retain_for_followers_bytes,
            announced_first_lsn: Lsn::FIRST,
            promotion_response: None,
            shutdown_waiter: None,
            failover,
            is_bootstrapping: false,
        }
    }

    /// Creates a handle through which other tasks send events to this loop and read its state.
    pub(super) fn create_handle(&self, clock: Clock, lease_ms: u64) -> Handle {
        Handle {
            events: self.outputs.events.clone(),
            log_wakeup: self.log_wakeup.clone(),
            append_checks: self.append_checks.subscribe(),
            ack_progress: self.ack_progress.subscribe(),
            leaders: self.leaders.subscribe(),
            conflicts: self.conflicts.subscribe(),
            status: Arc::clone(&self.status),
            next_awaited_ms: Arc::default(),
            clock,
            lease_ms,
        }
    }

    /// Starts the node. `stored` is the content of its lineage file.
    pub(crate) fn begin(&mut self, stored: &Lineages) -> Result<(), StorageError> {
        // The loop starts each write itself, after it has sent the records to the followers.
        self.storage.replica().defer_writes(true);
        self.node.set_configured(&self.configured);
        if let Some(checkpoint) = self.storage.stored_checkpoint() {
            self.node.handle_stored_checkpoint(checkpoint);
        }
        self.node.handle_lineages(stored);
        if self.node.lineages.has_given_up() && self.node.lineages != *stored {
            // The node inferred abandoned lineages from old epochs of its log. Persist these
            // lineages now, because retention may delete those epochs.
            self.submit_lookup(Lookup::SaveLineages(self.node.lineages.clone()))?;
        }
        self.try_bootstrap()?;
        // The only node of a cluster needs no other votes, so it can campaign at once.
        self.run_election();
        self.run_actions()
    }

    /// When to call [`NodeLoop::advance`] if no event arrives before.
    pub(crate) fn poll_timeout(&self) -> u64 {
        let upkeep_ms = self.next_log_check_ms.min(self.anti_entropy.poll_timeout());
        // In an idle log, upkeep can wait for the next heartbeat, and so needs no wake-up.
        let upkeep_ms = upkeep_ms + self.node.heartbeat_pause_ms();
        let mut due_ms = upkeep_ms.min(self.failover.poll_timeout(&self.node));
        if let Some(node_due_ms) = self.node.poll_timeout() {
            due_ms = due_ms.min(node_due_ms);
        }
        if self.is_status_stale {
            due_ms = due_ms.min(self.status_due_ms);
        }
        due_ms
    }

    /// Fires the timers that have expired, and publishes the state that resulted from recent
    /// events.
    pub(crate) fn advance(&mut self, now_ms: u64) -> Result<(), StorageError> {
        self.now_ms = now_ms;
        if self.node.poll_timeout().is_some_and(|due_ms| due_ms <= now_ms) {
            self.node.handle_timeout(now_ms);
            self.status_due_ms = 0;
        }
        if self.anti_entropy.poll_timeout() <= now_ms {
            self.anti_entropy.handle_timeout(now_ms);
        }
        // Check early, so that a loop that heartbeats wake needs no timer for the check.
        if self.next_log_check_ms <= now_ms + LOG_CHECK_INTERVAL_MS / 2 {
            self.next_log_check_ms = now_ms + LOG_CHECK_INTERVAL_MS;
            self.may_have_unwritten_records = true;
            self.node.discard_abandoned_checkpoint(now_ms);
            self.large_writes.sweep();
        }

        self.run_election();
        self.run_actions()?;
        self.publish(now_ms);
        if !self.failover.delays_stop(now_ms, &self.node) {
            // Dropping the sender lets a waiting shutdown proceed.
            self.shutdown_waiter = None;
        }
        Ok(())
    }

    /// Whether records may have been appended since the last call. The caller must then start their
    /// write.
    pub(crate) fn take_appended(&mut self) -> bool {
        std::mem::take(&mut self.may_have_unwritten_records)
    }

    /// Whether a peer is connected.
    pub(super) fn has_peers(&self) -> bool {
        !self.links.is_empty()
    }

    /// Handles an event, and carries out the actions that follow from it.
    pub(crate) fn handle(&mut self, now_ms: u64, event: Event) -> Result<(), StorageError> {
        self.now_ms = now_ms;
        if event.is_activity() {
            self.handle_activity();
        }
        self.is_status_stale |= event.may_change_status();
        if !event.is_progress() {
            self.status_due_ms = 0;
        }
        self.handle_event(event)?;
        self.run_actions()
    }

    /// Tells the node that the log is in use, which ends the pause of an idle log's heartbeats.
    fn handle_activity(&mut self) {
        if self.node.leads() && self.node.heartbeat_pause_ms() > 0 {
            // The followers have been up to date until now. Record that before the log grows, so
            // that the pause does not count as time in which they lagged.
            self.publish(self.now_ms);
        }
        self.node.handle_activity(self.now_ms);
    }

    fn handle_event(&mut self, event: Event) -> Result<(), StorageError> {
        match event {
            Event::Connected { peer, number, link } => self.handle_connected(peer, number, link),
            Event::Disconnected { peer, number } => {
                if self.is_current_connection(peer, number) {
                    self.handle_disconnected(peer);
                }
            }
            Event::Message { peer, number, message } => {
                if self.is_current_connection(peer, number) {
                    self.handle_message(peer, message)?;
                }
            }

            Event::LogChanged => self.handle_log_change()?,
            Event::OperationEnded(result) => self.handle_operation_ended(result?),
            Event::PositionFound { peer, number, position } => {
                self.node.handle_position(peer, number, position);
            }
            Event::GapFound { peer, number } => self.node.handle_gap_found(peer, number),
            Event::OwnPositionFound { peer, number, position } => {
                self.node.handle_own_position(peer, number, position);
            }
            Event::HorizonCheckpointFound { peer, flow, lsn, bytes } => {
                self.node.handle_horizon_checkpoint(peer, flow, lsn, bytes);
            }
            Event::CheckpointFound { peer, number, offer } => {
                let summary = self.storage.summary_with_all_epochs();
                self.node.handle_checkpoint_found(peer, number, offer, &summary);
            }
            Event::ChunkRead { peer, flow, offset, bytes } => {
                self.node.handle_chunk_read(peer, flow, offset, bytes);
            }
            Event::SliceRead { request, slice, gives_way_to } => {
                self.send_slice(request, slice, gives_way_to);
            }
            Event::ReadFailed { peer, number } => {
                self.node.handle_read_failed(peer, number, &self.summary);
            }

            Event::Promote { older_nodes, response } => self.promote(&older_nodes, response),
            Event::OfferLeadership(to) => {
                self.failover.offer_leadership(self.now_ms, to, &self.node)
            }
            Event::Lineages(reported, response) => self.exchange_lineages(&reported, response),
            Event::FirstLogConflict(conflict) => self.node.handle_first_log_conflict(conflict),
            Event::LeaderCommitted { leader, epoch, commit_lsn } => {
                self.node.handle_committed(leader, epoch, commit_lsn);
            }
            Event::TablesFailed(has_failed) => self.failover.handover.lacks_tables = has_failed,
            Event::Priorities(priorities) => self.failover.handover.priorities = priorities,
            Event::ChangeMembers(change) => self.node.request_change(change),
            Event::HandOver(response) => {
                self.shutdown_waiter = Some(response);
                self.failover.prepare_stop(self.now_ms, &self.node);
            }

            Event::EpochResponse { number, grant } => self.handle_epoch_response(number, grant),
            Event::Activated { epoch, result } => {
                self.failover.handle_activated(self.now_ms, epoch, result, &self.node);
            }

            Event::RepairAdvanced(step) => self.handle_repair_step(step),
            Event::CheckpointPartWritten { has_succeeded } => {
                self.anti_entropy.handle_checkpoint_written(self.now_ms, has_succeeded);
            }
            Event::RangeRead { peer, response } => {
                self.send(peer, response);
                self.anti_entropy.handle_range_read(peer);
            }
            // Nothing is left to do: `handle_activity` has already resumed the heartbeats.
            Event::ConfirmationWanted => {}
            Event::FollowersAwaited => self.node.suspend_pacing(self.now_ms),
            // The caller ends the loop.
            Event::Stop => {}
        }
        Ok(())
    }

    /// Passes a message to the state machine that handles it.
    fn handle_message(&mut self, peer: NodeId, message: Message) -> Result<(), StorageError> {
        let now_ms = self.now_ms;
        if let Message::RoomReport(report) = message {
            self.capacity.peers.handle_report(peer, report);
            return Ok(());
        }
        if message.is_for_anti_entropy() {
            self.anti_entropy.handle_message(now_ms, peer, message);
            return Ok(());
        }
        let is_offer =
            message == Message::HandOver && !self.node.leads() && !self.failover.awaits_handover();
        if is_offer && !self.storage.replica().has_room() {
            // Ignore the request to take over leadership: a node without free space cannot lead.
            return Ok(());
        }
        if matches!(message, Message::RequestVote(_)) && self.failover.resignation.abstains(now_ms)
        {
            return Ok(());
        }
        self.failover.measure_lateness(now_ms, &message);
        if message.is_for_failover() {
            self.failover.handle_message(now_ms, peer, &message, &self.node);
            return Ok(());
        }
        match &message {
            // These messages are frequent, and their handlers need no up-to-date summary.
            Message::Batches { .. }
            | Message::Ack { .. }
            | Message::RequestChunk { .. }
            | Message::Chunk { .. } => {}
            _ if message.is_datagram() => {}
            _ => self.summary = self.storage.summary(),
        }
        if let Message::Ack { flow, durable } = &message {
            self.release_read(peer, *flow, durable)?;
        }
        let is_hello = matches!(message, Message::Hello { .. });
        let renews_timeout = matches!(message, Message::Heartbeat { .. } | Message::Pause { .. });
        self.node.handle_message(now_ms, peer, message, &self.summary);
        if renews_timeout && self.node.leader() == Some(peer) {
            self.status_source.silent_from_ms = Some(now_ms + self.node.heartbeat_pause_ms());
        }
        if is_hello {
            if self.node.has_same_log(peer, &self.summary) {
                self.anti_entropy.add_peer(now_ms, peer);
            } else {
                self.anti_entropy.handle_disconnected(now_ms, peer);
            }
            self.anti_entropy.set_voters(self.node.voters());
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
        let mut peers = BTreeMap::new();
        for &peer in self.links.keys() {
            if let Some(summary) = self.node.summary_of(peer) {
                peers.insert(peer, summary.clone());
            }
        }
        let members = bootstrap::members(self.node.own(), &self.summary, &self.configured, &peers);
        if let Some(members) = members {
            self.is_bootstrapping = true;
            self.submit_lookup(Lookup::SaveState(ClusterState {
                members,
                ..ClusterState::default()
            }))?;
        }
        Ok(())
    }

    /// Passes the result of a disk operation to the node.
    fn handle_operation_ended(&mut self, done: Done) {
        if !matches!(done, Done::Durable(_)) {
            self.summary = self.storage.summary();
        }
        match done {
            Done::Promised(promise) => {
                self.durable = self.summary.end;
                self.node.handle_promised(promise, &self.summary);
            }
            Done::Truncated { number, outcome } => {
                self.durable = self.summary.end;
                self.node.handle_truncated(number, outcome);
            }
            Done::ChunkWritten { number, outcome } => {
                self.node.handle_chunk_written(number, outcome)
            }
            Done::CheckpointDiscarded => {}
            Done::Horizon { number, lsn } => self.node.handle_own_horizon(number, lsn),
            // Read the durable end afresh: the position in the result may be older than the
            // position that the node already knows.
            Done::Durable(_) => self.report_durable_end(),
            Done::Refused => self.node.handle_append_failed(),
            Done::Began(promise, durable) => {
                self.durable = durable;
                self.node.handle_began(self.now_ms, promise, &self.summary);
                self.node.handle_durable(durable, &self.summary);
                self.node.handle_log_growth();
            }
            Done::NotBegun => self.node.handle_not_begun(),
            Done::StateSaved => {
                if !self.node.is_formed() && !self.summary.members.is_empty() {
                    self.node.set_members(self.summary.members.clone());
                    self.node.broadcast_summary(&self.summary);
                }
                self.node.handle_state_saved(&self.summary);
            }
            Done::Refilled => self.node.handle_refilled(&self.summary),
        }
    }

    /// Runs the pending actions of the node, and the pending anti-entropy tasks.
    fn run_actions(&mut self) -> Result<(), StorageError> {
        while let Some(action) = self.node.poll_action() {
            match action {
                Action::Send { to, message: Message::Unready { flow } } => {
                    self.reject_flow(to, flow);
                }
                Action::Send { to, message } => self.send(to, message),
                Action::Run(operation) => self.submit_operation(operation)?,
                Action::LookUp(Lookup::Read(request)) => self.read_and_send(request)?,
                Action::LookUp(lookup) => self.submit_lookup(lookup)?,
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

    /// Passes an operation to the disk thread, and decides whether changes of the log must wake the
    /// loop from now on.
    fn submit_operation(&self, operation: Operation) -> Result<(), StorageError> {
        match operation {
            // On a follower, the result of each append already wakes the loop. So stop listening to
            // the log, unless records that this node appended as leader are still being written.
            Operation::Append(_) if self.log_wakeup.is_listening() => {
                let log = self.storage.replica().log();
                self.log_wakeup.set_listening(log.durable_lsn() != log.end_lsn());
            }
            // On a leader, clients append to the log directly, bypassing the disk thread.
            Operation::Begin(_) => self.log_wakeup.set_listening(true),
            _ => {}
        }
        self.outputs.operations.send(operation).map_err(|_| thread_ended())
    }

    fn submit_lookup(&self, lookup: Lookup) -> Result<(), StorageError> {
        self.outputs.lookups.send(lookup).map_err(|_| thread_ended())
    }

    /// Handles a log that has grown, has become durable, or has failed.
    fn handle_log_change(&mut self) -> Result<(), StorageError> {
        // Rearm first, so that later changes send another event.
        self.log_wakeup.rearm();
        self.storage.check()?;

        // Send new records to the peers before this node writes them.
        self.storage.replica().place_if_idle();
        self.node.handle_appended(self.now_ms, self.storage.replica().end_place());
        self.report_durable_end();

        let log = self.storage.replica().log();
        self.may_have_unwritten_records = log.durable_lsn() != log.end_lsn();
        self.append_checks.send_modify(|checks| *checks += 1);
        Ok(())
    }

    /// Passes the end of the durable log to the node, if that end has moved.
    fn report_durable_end(&mut self) {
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
    /// Makes the log independent of the loop: it starts its writes itself again, and appends that
    /// wait for a handover fail, because nothing would resume them.
    fn drop(&mut self) {
        if *self.storage.intake.borrow() != Intake::Open {
            self.storage.intake.send_replace(Intake::Closed);
        }
        self.storage.replica().defer_writes(false);
    }
}

/// The error if a thread of the loop has ended. That thread has panicked, or has already reported
/// its own error.
pub(super) fn thread_ended() -> StorageError {
    StorageError::Append(AppendError::Closed)
}
