//! The handle of a running event loop: sends events to it, and reads what it publishes.
//!
//! # Events
//!
//! The events that the loop receives, and the connection by which it sends to a peer.
//!
//! # Parameters
//!
//! The parameters of the event loop. The server has validated them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnlog_engine::{Epoch, LogEvent, LogPosition, Lsn};
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{oneshot, watch};

use super::{AckProgress, Clock, Done, NodeStatus, Piece, Storage, StorageError};
use crate::coordination::ConfigStore;
use crate::events::queue::EventSink;
use crate::protocol::{
    ActivationResult, EpochGrant, Lineages, MembershipChange, Message, NodeId, Offer, ReadAsked,
    RepairStep, Settings,
};

/// A handle to a running event loop. Clones control the same loop.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(super) events: UnboundedSender<Event>,
    pub(super) log_wakeup: LogWakeup,
    pub(super) append_checks: watch::Receiver<u64>,
    pub(super) ack_progress: watch::Receiver<AckProgress>,
    pub(super) leaders: watch::Receiver<Option<(Epoch, NodeId)>>,
    pub(super) status: Arc<Mutex<NodeStatus>>,
    pub(super) clock: Clock,
    pub(super) lease_ms: u64,
}

// A panic under the lock leaves the data whole.
impl std::panic::UnwindSafe for Handle {}
impl std::panic::RefUnwindSafe for Handle {}

impl Handle {
    /// Sends an event to the loop. Does nothing if the loop has ended.
    pub(crate) fn tell(&self, event: Event) {
        // Receivers of `Handle::ack_progress` notice the end of the loop.
        let _ = self.events.send(event);
    }

    /// Reports that records were appended, so that the loop sends them to the followers.
    pub(crate) fn tell_appended(&self) {
        self.log_wakeup.wake();
    }

    /// Changes whenever appends may have become durable or failed. The receiver can then check them
    /// without another thread. Closed when the loop has ended.
    pub(crate) fn append_checks(&self) -> watch::Receiver<u64> {
        self.append_checks.clone()
    }

    /// How far the log is durable and committed. Closed when the loop has ended.
    pub(crate) fn ack_progress(&self) -> watch::Receiver<AckProgress> {
        self.ack_progress.clone()
    }

    /// The current leader and its epoch, as far as this node knows. Closed when the loop has ended.
    pub(crate) fn leaders(&self) -> watch::Receiver<Option<(Epoch, NodeId)>> {
        self.leaders.clone()
    }

    /// The epoch that this node leads, if it does.
    pub(crate) fn led(&self) -> Option<Epoch> {
        self.ack_progress.borrow().led
    }

    /// The current time in milliseconds, on the clock of [`AckProgress::confirmed_ms`].
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Whether no other node can have committed anything newer before `asked_ms`. Then the
    /// `commit_lsn` of `progress` is current enough for a linearizable read.
    pub(crate) fn is_confirmed(&self, progress: &AckProgress, asked_ms: u64) -> bool {
        let is_recent = |sent_ms| sent_ms >= asked_ms || self.now_ms() < sent_ms + self.lease_ms;
        progress.confirmed_ms.is_some_and(is_recent)
    }

    /// The status that the loop published last.
    pub(crate) fn status(&self) -> NodeStatus {
        self.status.lock().clone()
    }
}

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

/// Sends [`Event::Moved`] to the loop. Further calls do nothing until the loop calls
/// [`LogWakeup::rearm`].
#[derive(Clone)]
pub(crate) struct LogWakeup {
    is_pending: Arc<AtomicBool>,
    /// Whether changes of the log wake the loop. Off while only operations change the log, because
    /// their results do that already.
    is_listening: Arc<AtomicBool>,
    events: UnboundedSender<Event>,
}

impl LogWakeup {
    pub(super) fn new(events: UnboundedSender<Event>) -> LogWakeup {
        LogWakeup { is_pending: Arc::default(), is_listening: Arc::new(true.into()), events }
    }

    pub(crate) fn wake(&self) {
        if !self.is_pending.swap(true, Ordering::AcqRel) {
            // Receivers of `Handle::ack_progress` notice the end of the loop.
            let _ = self.events.send(Event::Moved);
        }
    }

    /// Lets changes of the log wake the loop, and its failure always.
    pub(super) fn listen(&self, storage: &Storage) {
        let wakeup = self.clone();
        storage.replica().notify(Box::new(move |event| {
            if event == LogEvent::Failed || wakeup.is_listening() {
                wakeup.wake();
            }
        }));
    }

    pub(super) fn is_listening(&self) -> bool {
        self.is_listening.load(Ordering::Acquire)
    }

    pub(super) fn set_listening(&self, is_listening: bool) {
        self.is_listening.store(is_listening, Ordering::Release);
    }

    /// Has the next [`LogWakeup::wake`] send an event again.
    pub(super) fn rearm(&self) {
        self.is_pending.store(false, Ordering::Release);
    }
}

/// The parameters of [`start`](super::event_loop::start).
pub(crate) struct Setup {
    /// The settings of the protocol. Their members are those stored in the superblock.
    pub(crate) settings: Settings,
    /// The log of the node.
    pub(crate) storage: Arc<Storage>,
    /// The directory of the log.
    pub(crate) directory: PathBuf,
    /// The nodes in the operator's configuration, including this one.
    pub(crate) configured: BTreeSet<NodeId>,
    /// Size of new segments.
    pub(crate) segment_bytes: u64,
    /// While this node leads, up to this many bytes of trimmable segments are kept for replicas
    /// that need them.
    pub(crate) retain_for_followers_bytes: u64,
    /// A replica without progress for this time is out of service.
    pub(crate) out_of_service_ms: u64,
    /// If records wait for a quorum for this time, they are acknowledged at `local`. `None`: never.
    pub(crate) degrade_after_ms: Option<u64>,
    /// Round-trip time to the farthest node.
    pub(crate) round_trip_ms: u64,
    /// The register that grants epochs. `None`: an operator chooses the leader.
    pub(crate) store: Option<Arc<dyn ConfigStore>>,
    /// Receives the events of the node.
    pub(crate) teller: Arc<EventSink>,
}
