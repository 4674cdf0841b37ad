//! Messages from other nodes: arbitrary ones, and plausible ones that refer to earlier messages.

use std::collections::BTreeMap;

use arbitrary::Arbitrary;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::{Epoch, EpochEntry};
use cairnlog_engine::replica::{LeaderId, LogPosition, LogStart, Missing, Promise};
use cairnlog_protocol::divergence::Summary;
use cairnlog_protocol::lease::LeaderLease;
use cairnlog_protocol::members::Members;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::snapshot_install::Offer;

use super::disk::{LOG_ID, epochs_of, position, start_of};
use super::world::node_of;

/// A message. [`Context`] fills in promises, positions and flows.
#[derive(Arbitrary, Clone, Debug)]
pub(super) enum MessageInput {
    Hello { log: LogInput, wants_summary: bool },
    Empty,
    Found,
    RequestVote(PromiseInput),
    Vote { promise: PromiseInput, log: LogInput, leader_lease: Option<(u8, u8)> },
    Fetch { promise: PromiseInput, from: PositionInput },
    StartFlow { promise: PromiseInput, flow: FlowInput, at: PositionInput },
    InstallSnapshot { promise: PromiseInput, flow: FlowInput, at: PositionInput, state_bytes: u8 },
    RequestChunk { flow: FlowInput, offset: u8 },
    Chunk { flow: FlowInput, offset: u8, bytes: u8 },
    Ready(FlowInput),
    Unready(FlowInput),
    Batches { flow: FlowInput, after: PositionInput, end: PositionInput, commit_lsn: u8 },
    Ack { flow: FlowInput, durable: PositionInput },
    Heartbeat { promise: PromiseInput, commit_lsn: u8, acked: Option<u8> },
    Question { number: u8 },
    Answer { number: u8, log: LogInput },
    Heard { epoch: u8 },
    Fenced(PromiseInput),
}

/// A promise.
#[derive(Arbitrary, Clone, Debug)]
pub(super) enum PromiseInput {
    /// The node's current promise.
    Current,
    /// The next epoch, with the sender as leader.
    Next,
    Any {
        epoch: u64,
        node: u8,
        incarnation: u8,
    },
}

/// A position in a log.
#[derive(Arbitrary, Clone, Debug)]
pub(super) enum PositionInput {
    Start,
    /// The durable end of the node's log.
    Durable,
    /// The end of the last batches that the peer sent or received.
    Last,
    /// The end of a batch that follows `Last`.
    AfterLast {
        blocks: u8,
        records: u8,
        epoch: u8,
    },
    Any {
        segment: u8,
        offset: u8,
        lsn: u8,
        epoch: u8,
        link: u8,
    },
}

/// The summary of a log.
#[derive(Arbitrary, Clone, Debug)]
pub(super) struct LogInput {
    /// Whether the incarnation is the one in the members list.
    is_member: bool,
    is_other_log: bool,
    start_counter: u8,
    end: PositionInput,
    promised: PromiseInput,
}

#[derive(Arbitrary, Clone, Debug)]
pub(super) enum FlowInput {
    /// The newest flow from or to this peer.
    Last,
    Next,
    Any(u8),
}

/// The sender, and what the node and the sender exchanged before.
pub(super) struct Context {
    pub(super) from: NodeId,
    pub(super) promised: Promise,
    pub(super) durable: LogPosition,
    pub(super) last: LogPosition,
    pub(super) flow: u64,
    pub(super) members: Members,
    /// Number of the next write. It is sent as the bytes of the write, so that the disk can
    /// identify them.
    pub(super) write: u64,
}

impl PromiseInput {
    fn promise(&self, context: &Context) -> Promise {
        let own = |node: u64, incarnation| LeaderId { node, incarnation, nonce: 1 };
        match self {
            PromiseInput::Current => context.promised,
            PromiseInput::Next => {
                let node = context.from.get();
                let epoch = context.promised.epoch.next();
                Promise { epoch, leader: own(node, incarnation_of(context.from)) }
            }
            PromiseInput::Any { epoch, node, incarnation } => {
                let leader = own(u64::from(*node), u128::from(*incarnation));
                Promise { epoch: Epoch::new(*epoch), leader }
            }
        }
    }
}

impl PositionInput {
    fn place(&self, context: &Context) -> LogPosition {
        match *self {
            PositionInput::Start => LogPosition::START,
            PositionInput::Durable => context.durable,
            PositionInput::Last => context.last,
            PositionInput::AfterLast { blocks, records, epoch } => {
                let LogPosition { segment, offset, lsn, epoch: before, link } = context.last;
                LogPosition {
                    segment: segment.max(1),
                    offset: offset.saturating_add(u64::from(blocks) * 512),
                    lsn: Lsn::new(lsn.get().saturating_add(u64::from(records))),
                    epoch: Epoch::new(before.get().saturating_add(u64::from(epoch % 2))),
                    link: link.wrapping_add(1),
                }
            }
            PositionInput::Any { segment, offset, lsn, epoch, link } => LogPosition {
                segment: u64::from(segment),
                offset: u64::from(offset) * 512,
                lsn: Lsn::new(u64::from(lsn)),
                epoch: Epoch::new(u64::from(epoch)),
                link: u32::from(link),
            },
        }
    }
}

impl LogInput {
    fn summary(&self, context: &Context) -> Summary {
        let end = self.end.place(context);
        let incarnation = if self.is_member { incarnation_of(context.from) } else { 1 };
        let log_id = if self.is_other_log { 1 } else { LOG_ID };
        Summary {
            log_id,
            lineage_id: LOG_ID,
            incarnation,
            start_counter: self.start_counter.into(),
            nonce: 1,
            promised: self.promised.promise(context),
            epochs: epochs_of(&[LogPosition::START, end]),
            end,
            first_lsn: Lsn::FIRST,
            commit_lsn: Lsn::NONE,
            missing: has_data_loss(self.start_counter).then_some(DATA_LOSS),
            members: context.members.clone(),
            histories: BTreeMap::new(),
        }
    }
}

impl FlowInput {
    fn number(&self, context: &Context) -> u64 {
        match self {
            FlowInput::Last => context.flow,
            FlowInput::Next => context.flow + 1,
            FlowInput::Any(number) => u64::from(*number),
        }
    }
}

/// The data loss of every replica that has one.
pub(super) const DATA_LOSS: Missing = Missing { end_lsn: Lsn::new(5), epoch: Epoch::new(2) };

/// Whether a replica with this number from the input has data loss.
pub(super) fn has_data_loss(number: u8) -> bool {
    number >= 192
}

/// The incarnation of a node in the members list.
pub(super) fn incarnation_of(node: NodeId) -> u128 {
    100 + u128::from(node.get())
}

fn lease_of(node: u8, lease_ms: u8) -> LeaderLease {
    LeaderLease { leader: Some(node_of(node)), lease_ms: u64::from(lease_ms) }
}

impl MessageInput {
    pub(super) fn message(&self, context: &Context) -> Message {
        let lsn = |number: u8| Lsn::new(u64::from(number));
        match self {
            MessageInput::Hello { log, wants_summary } => {
                Message::Hello { summary: log.summary(context), wants_summary: *wants_summary }
            }
            MessageInput::Empty => {
                Message::Empty { configured: context.members.directories.keys().copied().collect() }
            }
            MessageInput::Found => Message::Found { log_id: LOG_ID, lineage_id: LOG_ID },
            MessageInput::RequestVote(promise) => Message::RequestVote(promise.promise(context)),
            MessageInput::Vote { promise, log, leader_lease } => Message::Vote {
                promised: promise.promise(context),
                summary: log.summary(context),
                leader_lease: leader_lease.map(|(node, lease_ms)| lease_of(node, lease_ms)),
            },
            MessageInput::Fetch { promise, from } => Message::Fetch {
                promised: promise.promise(context),
                from: position(&from.place(context)).into(),
            },
            MessageInput::StartFlow { promise, flow, at } => Message::StartFlow {
                flow: flow.number(context),
                promised: promise.promise(context),
                at: at.place(context),
            },
            MessageInput::InstallSnapshot { promise, flow, at, state_bytes } => {
                Message::InstallSnapshot {
                    flow: flow.number(context),
                    promised: promise.promise(context),
                    offer: offer_at(at.place(context), u64::from(*state_bytes)),
                }
            }
            MessageInput::RequestChunk { flow, offset } => {
                Message::RequestChunk { flow: flow.number(context), offset: u64::from(*offset) }
            }
            MessageInput::Chunk { flow, offset, bytes } => Message::Chunk {
                flow: flow.number(context),
                offset: u64::from(*offset),
                bytes: vec![1; usize::from(*bytes)],
            },
            MessageInput::Ready(flow) => Message::Ready { flow: flow.number(context) },
            MessageInput::Unready(flow) => Message::Unready { flow: flow.number(context) },
            MessageInput::Batches { flow, after, end, commit_lsn } => Message::Batches {
                flow: flow.number(context),
                after: position(&after.place(context)).into(),
                end: end.place(context),
                commit_lsn: lsn(*commit_lsn),
                bytes: context.write.to_le_bytes().to_vec(),
            },
            MessageInput::Ack { flow, durable } => {
                Message::Ack { flow: flow.number(context), durable: durable.place(context) }
            }
            MessageInput::Heartbeat { promise, commit_lsn, acked } => Message::Heartbeat {
                promised: promise.promise(context),
                commit_lsn: lsn(*commit_lsn),
                sequence: 1,
                acked: acked
                    .iter()
                    .map(|node| (node_of(*node), position(&context.last).into()))
                    .collect(),
            },
            MessageInput::Heard { epoch } => {
                Message::Heard { epoch: Epoch::new(u64::from(*epoch)), sequence: 1 }
            }
            MessageInput::Question { number } => Message::Question { number: u64::from(*number) },
            MessageInput::Answer { number, log } => {
                Message::Answer { number: u64::from(*number), summary: log.summary(context) }
            }
            MessageInput::Fenced(promise) => Message::Fenced(promise.promise(context)),
        }
    }
}

/// A snapshot that ends at a position, with a checkpoint of `state_bytes` bytes.
pub(super) fn offer_at(at: LogPosition, state_bytes: u64) -> Offer {
    let started = EpochEntry::new(at.epoch, Lsn::FIRST, (1, 512), start_of(at.epoch));
    let beginning = LogStart { at, time_ms: 0, started };
    Offer { beginning, state_lsn: at.lsn, state_bytes }
}
