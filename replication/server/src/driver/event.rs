//! The events that the event loop receives, and the link through which it sends messages to a peer.
//!
//! A flow is one transfer of the log to one peer. Flows, lookups and connections are numbered, so
//! that the loop recognizes a late event of an earlier one. The register is the store that grants
//! epochs.

use cairnlog_client::wire::compressed::Part;
use cairnlog_datadir::storage_error::StorageError;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;
use cairnlog_protocol::action::ReadRequest;
use cairnlog_protocol::anti_entropy::repair::RepairStep;
use cairnlog_protocol::grant::{ActivationResult, EpochGrant};
use cairnlog_protocol::lineages::{Conflict, Lineages};
use cairnlog_protocol::members::MembershipChange;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::priorities::Priorities;
use cairnlog_protocol::snapshot_install::Offer;
use tokio::sync::oneshot;

use super::storage::{Done, Slice};

/// The sending half of a connection to a peer.
pub(crate) trait Link: Send {
    /// Queues a message. Never blocks.
    fn send(&self, message: Message);
    /// Queues one [`Message::Batches`]. `head` is that message with its field `bytes` left empty,
    /// and `parts` are sent as the content of that field.
    fn send_batches(&self, head: Message, parts: Vec<Part>);
    /// Ends the connection.
    fn close(&self);
}

/// An input of the event loop.
pub(crate) enum Event {
    /// A connection to a peer was established.
    Connected {
        /// The peer.
        peer: NodeId,
        /// Number of the connection, starting at 1.
        number: u64,
        /// Sends to the peer.
        link: Box<dyn Link>,
    },
    /// A connection ended.
    Disconnected {
        /// The peer.
        peer: NodeId,
        /// Number of the connection.
        number: u64,
    },
    /// A message arrived.
    Message {
        /// The sender.
        peer: NodeId,
        /// Number of the connection.
        number: u64,
        /// The message.
        message: Message,
    },
    /// The log has grown, has become durable, or has failed.
    LogChanged,
    /// An operation on the log has ended, or the cluster state was stored.
    OperationEnded(Result<Done, StorageError>),
    /// Result of `Lookup::Position`.
    PositionFound {
        /// The replica that needs the log from there.
        peer: NodeId,
        /// Number of the lookup.
        number: u64,
        /// `None` if no batch ends at the requested offset.
        position: Option<LogPosition>,
    },
    /// Result of `Lookup::Position` if the offset lies in a gap that compaction has left.
    GapFound { peer: NodeId, number: u64 },
    /// Result of `Lookup::PositionForSender`: this log's position at the offset that the sender of
    /// a flow has asked about, because compaction has removed it from the sender's log.
    OwnPositionFound { peer: NodeId, number: u64, position: Option<LogPosition> },
    /// Result of `Lookup::HorizonCheckpoint`: the LSN and the size of the checkpoint that a peer
    /// needs before it can receive compacted batches.
    HorizonCheckpointFound { peer: NodeId, flow: u64, lsn: Lsn, bytes: u64 },
    /// Result of `Lookup::Checkpoint`, or of `Lookup::Position` if a short snapshot is quicker.
    CheckpointFound {
        /// The replica that needs the checkpoint.
        peer: NodeId,
        /// Number of the lookup.
        number: u64,
        /// `None` if there is no checkpoint to install.
        offer: Option<Offer>,
    },
    /// Result of `Lookup::Chunk`.
    ChunkRead {
        /// The receiver.
        peer: NodeId,
        /// Number of the flow.
        flow: u64,
        /// Offset of the chunk in the checkpoint.
        offset: u64,
        /// The content.
        bytes: Vec<u8>,
    },
    /// Result of `Lookup::Read`.
    SliceRead {
        /// The request.
        request: ReadRequest,
        /// `None` at the end of the log.
        slice: Option<Slice>,
        /// The lowest rate, in bytes per second, to which the flow may be slowed in favor of
        /// appends. `None` if there are no appends to slow it for.
        gives_way_to: Option<u64>,
    },
    /// A read or lookup for a peer has failed.
    ReadFailed {
        /// The replica for which the log was read.
        peer: NodeId,
        /// Number of the flow or the lookup.
        number: u64,
    },
    /// A job of the repair thread has ended.
    RepairAdvanced(RepairStep),
    /// The repair thread has written a part of a peer's checkpoint, or has failed to.
    CheckpointPartWritten { has_succeeded: bool },
    /// A part of a range or of a checkpoint was read for a peer that repairs its log.
    RangeRead {
        /// The receiver.
        peer: NodeId,
        /// The [`Message::Range`] or [`Message::Checkpoint`] to send.
        response: Message,
    },
    /// The register has responded to a request for an epoch, or has not responded in time.
    EpochResponse {
        /// Number of the request.
        number: u64,
        /// The response.
        grant: EpochGrant,
    },
    /// The register has responded to a request to mark an epoch as active, or a check of the
    /// register has failed.
    Activated {
        /// The epoch of this leader.
        epoch: Epoch,
        /// The response.
        result: ActivationResult,
    },
    /// An operator wants this node to lead.
    Promote {
        /// The nodes of an older release. If one of them leads, it does not pause its appends to
        /// let this node catch up first.
        older_nodes: Vec<NodeId>,
        /// Receives the epoch, or the reason why the node did not become leader.
        response: oneshot::Sender<Result<Epoch, String>>,
    },
    /// This leader should hand over to that follower.
    OfferLeadership(NodeId),
    /// A client reports the lineages that it knows. The response lists those that this node knows.
    Lineages(Lineages, oneshot::Sender<Lineages>),
    /// On another log: the conflict of lineages that stops log 1 of this server, if there is one.
    FirstLogConflict(Option<Conflict>),
    /// The leader of an epoch has committed everything below this LSN. A client-facing component of
    /// this node learned the LSN from one of the leader's responses.
    LeaderCommitted { leader: NodeId, epoch: Epoch, commit_lsn: Lsn },
    /// A request waits until a quorum has confirmed this leader, whose lease has expired.
    ConfirmationWanted,
    /// A client waits for a follower that the quorum may not need.
    FollowersAwaited,
    /// An operator wants to change the members.
    ChangeMembers(MembershipChange),
    /// This node is about to stop. If it leads, it hands over to another node. The loop drops the
    /// sender when another node leads, or when waiting for a successor has become pointless.
    HandOver(oneshot::Sender<()>),
    /// Whether the tables of streams and producers cannot be loaded or updated.
    TablesFailed(bool),
    /// The leader priorities, when a peer has reported its own.
    Priorities(Priorities),
    /// Ends the loop.
    Stop,
}

impl Event {
    /// False for the response to a heartbeat, which renews the lease, and for the agreement on a
    /// pause. Neither is part of the status.
    pub(super) fn may_change_status(&self) -> bool {
        use Message::{Heard, Pause, Paused};
        !matches!(self, Event::Message { message: Heard { .. } | Pause { .. } | Paused { .. }, .. })
    }

    /// Whether the event shows that the log is in use. False for what an idle log does by itself.
    pub(super) fn is_activity(&self) -> bool {
        match self {
            // Other logs change the free space too.
            Event::Message { message: Message::RoomReport(_), .. } => false,
            Event::Message { message, .. } => {
                !message.is_datagram() && !message.is_for_anti_entropy()
            }
            Event::FollowersAwaited
            | Event::RepairAdvanced(_)
            | Event::CheckpointPartWritten { .. }
            | Event::RangeRead { .. } => false,
            _ => true,
        }
    }

    /// Whether the event only reports that records were appended, written or acknowledged, or that
    /// a node is alive. Such events are frequent, so they do not cause an immediate update of the
    /// status.
    pub(super) fn is_progress(&self) -> bool {
        match self {
            Event::LogChanged
            | Event::OperationEnded(Ok(Done::Durable(_)))
            | Event::SliceRead { .. }
            | Event::LeaderCommitted { .. } => true,
            Event::Message { message, .. } => {
                matches!(message, Message::Batches { .. } | Message::Ack { .. })
                    || message.is_datagram()
            }
            _ => false,
        }
    }
}
