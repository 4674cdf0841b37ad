//! The events that the event loop receives, and the link by which it sends to a peer.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;
use tokio::sync::oneshot;

use super::storage::{Done, Piece, StorageError};
use crate::protocol::action::ReadAsked;
use crate::protocol::anti_entropy::repair::RepairStep;
use crate::protocol::failover::{ActivationResult, EpochGrant};
use crate::protocol::lineages::Lineages;
use crate::protocol::members::MembershipChange;
use crate::protocol::message::Message;
use crate::protocol::node_id::NodeId;
use crate::protocol::snapshot_install::Offer;

/// The sending half of a connection to a peer.
pub(crate) trait Link: Send {
    /// Queues a message. Never blocks.
    fn send(&self, message: Message);
    /// Ends the connection.
    fn close(&self);
}

/// An input of the event loop.
pub(crate) enum Event {
    /// A connection to a peer was established.
    Connected {
        /// The peer.
        peer: NodeId,
        /// Number of the connection, from 1 on.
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
    /// The log has grown, became durable, or failed.
    Moved,
    /// An operation on the log ended.
    Ended(Result<Done, StorageError>),
    /// Result of looking up a log position: peer, number of the lookup, and the position if a batch
    /// ends there.
    Placed(NodeId, u64, Option<LogPosition>),
    /// Result of looking up a checkpoint to install: peer, number of the lookup, and the checkpoint
    /// if there is one.
    SnapshotFound(NodeId, u64, Option<Offer>),
    /// A chunk of a checkpoint was read for a peer: peer, number of the stream, offset, and
    /// content.
    StateRead(NodeId, u64, u64, Vec<u8>),
    /// A part of the log was read for a peer. `None` at the end of the log.
    Read(ReadAsked, Option<Piece>),
    /// A read or lookup for a peer failed: peer, and number of the stream or lookup.
    Unread(NodeId, u64),
    /// A job of the repair thread ended.
    Mended(RepairStep),
    /// A part of a range was read for a peer that repairs a segment.
    Told(NodeId, Message),
    /// The register answered the request with this number, or did not answer in time.
    Taken(u64, EpochGrant),
    /// Result of asking the register to mark an epoch as active, or of a failed check of the
    /// register.
    Activated(Epoch, ActivationResult),
    /// An operator wants this node to lead. The response is the epoch, or the reason why it does
    /// not lead.
    Stand(oneshot::Sender<Result<Epoch, String>>),
    /// A client tells what it knows of the log's lineages, and gets what this node knows.
    Lineages(Lineages, oneshot::Sender<Lineages>),
    /// The leader of an epoch has committed everything below this LSN. It said so to a program that
    /// waits for records.
    Committed(NodeId, Epoch, Lsn),
    /// An operator wants to change the members.
    Wish(MembershipChange),
    /// This node is about to stop. If it leads, it asks other nodes to take over. The response
    /// comes when another node leads, or none can.
    HandOver(oneshot::Sender<()>),
    /// Ends the loop.
    Stop,
}

impl Event {
    /// Whether the event only says that records were appended, written or acknowledged, or that a
    /// node is alive.
    pub(super) fn is_progress(&self) -> bool {
        match self {
            Event::Moved
            | Event::Ended(Ok(Done::Durable(_)))
            | Event::Read(..)
            | Event::Committed(..) => true,
            Event::Message { message, .. } => matches!(
                message,
                Message::Batches { .. }
                    | Message::Ack { .. }
                    | Message::Heartbeat { .. }
                    | Message::Heard { .. }
            ),
            _ => false,
        }
    }
}
