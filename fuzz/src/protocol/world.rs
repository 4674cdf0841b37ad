//! The node under test, between its peers and its disk, with the checks of its actions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairnlog_client::wire::frame::{LENGTH_BYTES, decode, encode};
use cairnlog_engine::Lsn;
use cairnlog_engine::replica::{LeaderId, LogPosition, LogStart, Promise};
use cairnlog_protocol::action::{
    Action, Lookup, Operation, Outcome, ReadRequest, SentPiece, SnapshotChunk,
};
use cairnlog_protocol::divergence::{Rank, Summary};
use cairnlog_protocol::members::{Members, commit_quorum, vote_quorum};
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node::{Node, Settings};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::snapshot_install::Offer;
use cairnlog_protocol::view::RoleKind;

use super::Input;
use super::disk::{Disk, position};
use super::messages::{Context, DATA_LOSS, MessageInput, has_data_loss, incarnation_of, offer_at};

const NODES: u64 = 5;
const OWN: NodeId = NodeId::FIRST;
const WINDOW_BYTES: u64 = 2048;

/// What a peer and the node exchanged on the current connection.
#[derive(Default)]
struct Connection {
    /// Streams that the peer offered, with the promise of each.
    offered: BTreeMap<u64, Promise>,
    /// The newest of these flows, and the end of the writes received on it.
    inbound: (u64, Option<LogPosition>),
    /// The newest flow to the peer: its number, its start, and the end of each write sent.
    outbound: Option<(u64, Vec<LogPosition>)>,
    is_ready: bool,
}

/// A write received on a flow.
struct ReceivedWrite {
    after: (u64, u64),
    end: LogPosition,
}

/// See the module.
pub(super) struct World {
    node: Node,
    disk: Disk,
    now_ms: u64,
    operations: VecDeque<Operation>,
    lookups: VecDeque<Lookup>,
    connections: BTreeMap<NodeId, Connection>,
    /// Received writes by number.
    writes: BTreeMap<u64, ReceivedWrite>,
    /// Ends of the writes that the disk accepted, and positions of truncations.
    accepted: Vec<LogPosition>,
    /// The flow offered last, with its sender. The node may truncate its log for it.
    offered: (NodeId, u64),
    /// Unfinished truncations by number, with the flow that each is for.
    pending_cuts: BTreeMap<u64, (NodeId, u64)>,
    /// Streams for which the log was truncated since they were offered.
    finished_cuts: BTreeSet<(NodeId, u64)>,
    /// The durable LSN that each peer acknowledged on a flow from this node.
    acknowledged: BTreeMap<NodeId, Lsn>,
    /// The logs of the members that promised the current epoch.
    votes: BTreeMap<NodeId, Rank>,
    /// The node's promise after the last input.
    promised: Promise,
    commit_lsn: Lsn,
}

pub(super) fn node_of(number: u8) -> NodeId {
    NodeId::new(2 + u64::from(number) % (NODES - 1)).expect("not 0")
}

fn members_of(count: u8) -> Members {
    let nodes = (1..=u64::from(count) % (NODES + 1)).filter_map(NodeId::new);
    nodes.map(|node| (node, incarnation_of(node))).collect()
}

impl World {
    pub(super) fn new(members: u8, is_member: bool) -> World {
        let has_data_loss = has_data_loss(members);
        let members = members_of(members);
        let incarnation = if is_member { incarnation_of(OWN) } else { 1 };
        let mut disk = Disk::new(incarnation, members.clone());
        disk.missing = has_data_loss.then_some(DATA_LOSS);
        let settings = Settings {
            node: OWN,
            leader: LeaderId { node: OWN.get(), incarnation, nonce: 1 },
            members,
            histories: BTreeMap::new(),
            window_bytes: WINDOW_BYTES,
            heartbeat_interval_ms: 50,
            lease_ms: 250,
            partner: None,
            idle_heartbeat_interval_ms: 0,
            campaign_ms_max: 1000,
        };
        World {
            node: Node::new(settings, &disk.summary(), 0),
            disk,
            now_ms: 0,
            operations: VecDeque::new(),
            lookups: VecDeque::new(),
            connections: BTreeMap::new(),
            writes: BTreeMap::new(),
            accepted: Vec::new(),
            offered: (OWN, 0),
            pending_cuts: BTreeMap::new(),
            finished_cuts: BTreeSet::new(),
            acknowledged: BTreeMap::new(),
            votes: BTreeMap::new(),
            promised: Promise::default(),
            commit_lsn: Lsn::NONE,
        }
    }

    pub(super) fn apply(&mut self, input: &Input) {
        match input {
            Input::Connect { peer } => self.connect(node_of(*peer)),
            Input::Disconnect { peer } => self.disconnect(node_of(*peer)),
            Input::Message { from, message } => self.message(node_of(*from), message),
            Input::FinishOperation { refused } => self.finish_operation(*refused),
            Input::CompleteLookup { fails } => self.complete_lookup(*fails),
            Input::Append { records } => {
                if self.disk.leads && self.node.leads() {
                    self.disk.grow(u64::from(*records));
                    self.node.handle_log_growth();
                }
            }
            Input::Sync => {
                self.disk.sync();
                self.node.handle_durable(self.disk.durable(), &self.disk.summary());
            }
            Input::Campaign => self.node.campaign(self.now_ms),
            Input::PassTime { ms } => {
                self.now_ms += u64::from(*ms);
                if self.node.poll_timeout().is_some_and(|due_ms| due_ms <= self.now_ms) {
                    self.node.handle_timeout(self.now_ms);
                }
            }
            Input::SetMembers { members } => {
                if self.disk.members.is_empty() {
                    self.disk.members = members_of(*members);
                    self.node.set_members(self.disk.members.clone());
                }
            }
        }
        self.run_actions();
    }

    fn connect(&mut self, peer: NodeId) {
        self.disconnect(peer);
        self.connections.insert(peer, Connection::default());
        self.node.handle_connected(peer, &self.disk.summary());
    }

    fn disconnect(&mut self, peer: NodeId) {
        if self.connections.remove(&peer).is_some() {
            self.node.handle_disconnected(peer, &self.disk.summary());
        }
    }

    fn message(&mut self, from: NodeId, message: &MessageInput) {
        let write = self.writes.len() as u64;
        let Some(connection) = self.connections.get(&from) else { return };
        let sent = connection.outbound.as_ref();
        let is_outbound = matches!(
            message,
            MessageInput::Ack { .. }
                | MessageInput::Ready(_)
                | MessageInput::Unready(_)
                | MessageInput::RequestChunk { .. }
        );
        let (flow, last) = match sent {
            Some((flow, ends)) if is_outbound => (*flow, ends.last().copied()),
            _ => connection.inbound,
        };
        let context = Context {
            from,
            promised: self.node.promised(),
            durable: self.disk.durable(),
            last: last.unwrap_or(self.disk.durable()),
            flow,
            members: self.disk.members.clone(),
            write,
        };
        // Other nodes can send only what a frame can carry.
        let Ok(message) = decode(&encode(&message.message(&context))[LENGTH_BYTES..]) else {
            return;
        };
        self.remember(from, &message, write);
        self.node.handle_message(self.now_ms, from, message, &self.disk.summary());
    }

    /// Records what the checks need from a message.
    fn remember(&mut self, from: NodeId, message: &Message, write: u64) {
        let is_member = |summary: &Summary| self.disk.members.counts(from, summary.incarnation);
        let connection = self.connections.get_mut(&from).expect("the peer is connected");
        match message {
            Message::StartFlow { flow, promised, at }
            | Message::InstallSnapshot {
                flow,
                promised,
                offer: Offer { beginning: LogStart { at, .. }, .. },
            } => {
                connection.offered.insert(*flow, *promised);
                self.offered = (from, *flow);
                self.finished_cuts.remove(&self.offered);
                connection.inbound = (*flow, Some(*at));
            }
            Message::Batches { after, end, .. } => {
                connection.inbound.1 = Some(*end);
                self.writes.insert(write, ReceivedWrite { after: (*after).into(), end: *end });
            }
            // If a member responds twice, the lesser log counts.
            Message::Vote { promised, summary, .. }
                if is_member(summary)
                    && summary.missing.is_none()
                    && *promised == self.node.promised() =>
            {
                let rank = self.votes.entry(from).or_insert(summary.rank());
                *rank = summary.rank().min(*rank);
            }
            Message::Ready { flow } => {
                if let Some((number, ends)) = &connection.outbound
                    && number == flow
                {
                    connection.is_ready = true;
                    note_acknowledged(&mut self.acknowledged, from, ends[0].lsn);
                }
            }
            Message::Ack { flow, durable } => {
                if let Some((number, ends)) = &connection.outbound
                    && number == flow
                    && connection.is_ready
                    && ends.contains(durable)
                {
                    note_acknowledged(&mut self.acknowledged, from, durable.lsn);
                }
            }
            _ => {}
        }
    }

    /// Finishes the oldest disk operation.
    fn finish_operation(&mut self, refused: bool) {
        match self.operations.pop_front() {
            Some(Operation::Promise(promise)) => {
                self.disk.promise(promise);
                if promise.leader == self.own_leader() {
                    self.votes = BTreeMap::from([(OWN, self.disk.summary().rank())]);
                }
                self.node.handle_promised(promise, &self.disk.summary());
            }
            Some(Operation::Truncate { number, at }) => {
                let done = !refused && self.disk.cut(at);
                if done {
                    self.finished_cuts.insert(self.pending_cuts[&number]);
                    self.accepted.push(at);
                }
                self.node.handle_truncated(
                    number,
                    if done { Outcome::Completed } else { Outcome::Refused },
                );
            }
            Some(Operation::WriteChunk(SnapshotChunk { number, .. })) => {
                self.node.handle_chunk_written(
                    number,
                    if refused { Outcome::Refused } else { Outcome::Completed },
                );
            }
            Some(Operation::InstallSnapshot { number, beginning, .. }) => {
                let done = !refused && self.disk.install_snapshot(beginning.at);
                if done {
                    self.finished_cuts.insert(self.pending_cuts[&number]);
                    self.accepted.push(beginning.at);
                }
                self.node.handle_truncated(
                    number,
                    if done { Outcome::Completed } else { Outcome::Refused },
                );
            }
            Some(Operation::Append(bytes)) => {
                let number = bytes.first_chunk().map(|number| u64::from_le_bytes(*number));
                let write = &self.writes[&number.expect("a write starts with its number")];
                if refused || !self.disk.append(write.after, write.end) {
                    self.node.handle_append_failed();
                } else {
                    self.accepted.push(write.end);
                    self.node.handle_durable(self.disk.durable(), &self.disk.summary());
                }
            }
            Some(Operation::Refilled) => {
                self.disk.missing = None;
                self.node.handle_refilled(&self.disk.summary());
            }
            Some(Operation::Begin(promise)) if !refused && self.disk.begin(promise) => {
                let mine = self.disk.summary();
                self.node.handle_began(self.now_ms, promise, &mine);
                self.node.handle_durable(self.disk.durable(), &mine);
                self.node.handle_log_growth();
            }
            Some(Operation::Begin(_)) => self.node.handle_not_begun(),
            _ => {}
        }
    }

    /// Responds to the oldest lookup from the current log.
    fn complete_lookup(&mut self, fails: bool) {
        match self.lookups.pop_front() {
            Some(Lookup::Position { peer, number, at }) if !fails => {
                self.node.handle_position(peer, number, self.disk.place_at(at.into()));
            }
            Some(Lookup::Read(ReadRequest { peer, flow, from, .. })) if !fails => {
                match self.disk.next(from) {
                    Some(end) => self.read(peer, flow, from, end),
                    None => self.node.handle_read_failed(peer, flow, &self.disk.summary()),
                }
            }
            Some(Lookup::Checkpoint { peer, number }) => {
                // As if everything before the end had been trimmed.
                let offer = (!fails).then(|| offer_at(self.disk.durable(), 100));
                self.node.handle_checkpoint_found(peer, number, offer, &self.disk.summary());
            }
            Some(Lookup::Chunk { peer, flow, offset }) if !fails => {
                self.node.handle_chunk_read(peer, flow, offset, vec![1; 50]);
            }
            Some(Lookup::SaveState(notes)) => {
                self.disk.members = notes.members;
                self.node.handle_state_saved(&self.disk.summary());
            }
            Some(
                Lookup::Position { peer, number, .. }
                | Lookup::Read(ReadRequest { peer, flow: number, .. })
                | Lookup::Chunk { peer, flow: number, .. },
            ) => {
                self.node.handle_read_failed(peer, number, &self.disk.summary());
            }
            _ => {}
        }
    }

    fn read(&mut self, peer: NodeId, flow: u64, from: LogPosition, end: Option<LogPosition>) {
        if let Some(end) = end
            && let Some((number, ends)) =
                self.connections.get_mut(&peer).and_then(|t| t.outbound.as_mut())
            && *number == flow
        {
            ends.push(end);
        }
        let bytes =
            |end: LogPosition| end.offset.saturating_sub(from.offset).clamp(1, WINDOW_BYTES);
        self.node.handle_sent(peer, flow, end.map(|end| SentPiece { end, bytes: bytes(end) }));
    }

    fn own_leader(&self) -> LeaderId {
        let incarnation = self.disk.summary().incarnation;
        LeaderId { node: OWN.get(), incarnation, nonce: 1 }
    }

    /// Takes the node's actions, and checks them.
    fn run_actions(&mut self) {
        while let Some(action) = self.node.poll_action() {
            match action {
                Action::Send { to, message } => self.check_sent(to, message),
                Action::Run(operation) => {
                    self.check_operation(&operation);
                    self.operations.push_back(operation);
                }
                Action::LookUp(Lookup::SaveLineages(_)) | Action::Notice(_) => {}
                Action::LookUp(lookup) => self.lookups.push_back(lookup),
                Action::StopLeading => self.disk.leads = false,
                Action::Commit(lsn) => self.check_commit(lsn),
            }
        }
        let promised = self.node.promised();
        let goes_on = promised.epoch > self.promised.epoch || promised == self.promised;
        assert!(goes_on, "R2: {promised:?} after {:?}", self.promised);
        self.promised = promised;
    }

    fn check_operation(&mut self, operation: &Operation) {
        match operation {
            Operation::Append(_) => self.check_accepted(),
            Operation::Begin(promise) => self.check_begin(*promise),
            Operation::Truncate { number, .. } | Operation::InstallSnapshot { number, .. } => {
                self.pending_cuts.insert(*number, self.offered);
            }
            Operation::Refilled => {
                let durable = self.disk.durable();
                assert!(durable.epoch == self.disk.promised.epoch, "R7: at {durable:?}");
            }
            Operation::Promise(_)
            | Operation::WriteChunk(_)
            | Operation::DiscardCheckpoint
            | Operation::Horizon { .. } => {}
        }
    }

    fn check_sent(&mut self, to: NodeId, message: Message) {
        match message {
            Message::Vote { promised, .. } | Message::Fenced(promised) => {
                // A replica with data loss is a learner, but promises epochs.
                let is_no_member =
                    self.node.role() == RoleKind::Learner && self.node.missing().is_none();
                let is_sealed = matches!(message, Message::Vote { .. });
                assert!(!is_sealed || promised == self.disk.promised, "R2: {message:?}");
                assert!(!is_sealed || !is_no_member, "R2: {message:?} of a node that is no member");
            }
            Message::Ready { flow } => {
                assert!(self.finished_cuts.contains(&(to, flow)), "R5: {message:?}");
            }
            Message::Ack { durable, .. } => {
                assert!(self.accepted.contains(&durable), "R5: {message:?}");
                assert!(position(&durable) <= position(&self.disk.durable()), "R5: {message:?}");
            }
            Message::StartFlow { flow, at, .. }
            | Message::InstallSnapshot {
                flow,
                offer: Offer { beginning: LogStart { at, .. }, .. },
                ..
            } => {
                if let Some(connection) = self.connections.get_mut(&to) {
                    connection.outbound = Some((flow, vec![at]));
                    connection.is_ready = false;
                }
            }
            _ => {}
        }
    }

    /// Checks that accepted batches are from a flow for the current promise: from its leader, or
    /// to a candidate.
    fn check_accepted(&self) {
        let promised = self.node.promised();
        let offers = |connection: &Connection| {
            connection.offered.values().any(|offered| *offered == promised)
        };
        let mut from = self
            .connections
            .iter()
            .filter(|(_, connection)| offers(connection))
            .map(|(node, _)| *node);
        let is_leader = |node: NodeId| promised.leader.node == node.get();
        let is_candidate = self.node.role() == RoleKind::Candidate;
        assert!(from.any(|node| is_candidate || is_leader(node)), "R3: for {promised:?}");
    }

    fn check_begin(&self, promise: Promise) {
        assert!(
            promise == self.disk.promised && promise == self.node.promised(),
            "R6: {promise:?}"
        );
        assert!(self.disk.missing.is_none(), "R7: the replica has data loss");
        let needed = vote_quorum(self.disk.members.len());
        let mine = self.disk.summary().rank();
        let held = self.votes.values().filter(|rank| **rank <= mine).count();
        assert!(held >= needed, "R6: the log contains {held} of {needed} logs: {:?}", self.votes);
    }

    fn check_commit(&mut self, lsn: Lsn) {
        assert!(lsn > self.commit_lsn, "R4: {lsn} after {}", self.commit_lsn);
        self.commit_lsn = lsn;
        self.disk.commit_lsn = lsn;
        if self.node.leads() {
            let acknowledged = |node: &NodeId| match *node {
                OWN => self.disk.durable().lsn,
                _ => self.acknowledged.get(node).copied().unwrap_or(Lsn::NONE),
            };
            let has_data_loss = |node: &NodeId| {
                self.node.summary_of(*node).is_some_and(|theirs| theirs.missing.is_some())
            };
            let count = self
                .disk
                .members
                .directories
                .keys()
                .filter(|node| acknowledged(node) >= lsn && !has_data_loss(node))
                .count();
            assert!(
                count >= commit_quorum(self.disk.members.len()),
                "R4: only {count} replicas have LSN {lsn}"
            );
        }
    }
}

fn note_acknowledged(acknowledged: &mut BTreeMap<NodeId, Lsn>, node: NodeId, lsn: Lsn) {
    let known = acknowledged.entry(node).or_insert(Lsn::NONE);
    *known = lsn.max(*known);
}
