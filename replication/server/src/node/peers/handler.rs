//! [`PeerHandler`]: routes the messages from other nodes to their receiver, which changes as a node
//! goes through its startup.

use std::sync::Arc;

use cairnlog_client::transport::PeerConnection;
use cairnlog_client::wire::compressed::Part;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use tokio::sync::mpsc::UnboundedSender;

use crate::coordination::quorum::QuorumStore;
use crate::driver::event::{Event, Link};
use crate::driver::handle::Handle;

/// What a node receives from its peers before its event loop runs.
pub(in crate::node) enum PeerEvent {
    Connected(PeerConnection),
    Disconnected(NodeId),
    Message { peer: NodeId, message: Box<Message> },
}

/// The receiver of the messages of a peer.
#[derive(Clone, Default)]
pub(in crate::node) enum PeerHandler {
    /// There is no receiver, so connections are refused.
    #[default]
    None,
    /// The task that finds out which log this node must have. It may have ended already, and then
    /// its events are dropped.
    Joining(UnboundedSender<PeerEvent>),
    Replica {
        /// The event loop.
        handle: Handle,
        /// This node's voter for the register. `None` if there is no register, or if it is
        /// external.
        quorum_store: Option<Arc<QuorumStore>>,
    },
    /// Only messages for the register are handled, because this node or the peer is the witness.
    RegisterOnly(Arc<QuorumStore>),
}

impl PeerHandler {
    /// The incarnation of the data directory under which `peer` is registered as a member. `None`
    /// if this node does not know it.
    pub(super) fn member_directory(&self, peer: NodeId) -> Option<u128> {
        match self {
            PeerHandler::Replica { handle, .. } => handle.status().directories.get(&peer).copied(),
            PeerHandler::RegisterOnly(store) => {
                let members = store.heard()?.sets.members;
                let directory = *members.directories.get(&peer)?;
                members.counts(peer, directory).then_some(directory)
            }
            PeerHandler::Joining(_) | PeerHandler::None => None,
        }
    }

    /// Reports a new connection. Newer connections have a higher `number`.
    pub(super) fn handle_connected(&self, connection: &PeerConnection, number: u64) {
        match self {
            PeerHandler::Replica { handle, .. } => {
                let peer = connection.peer();
                let link = Box::new(connection.clone());
                handle.send(Event::Connected { peer, number, link });
            }
            PeerHandler::Joining(events) => {
                let _ = events.send(PeerEvent::Connected(connection.clone()));
            }
            PeerHandler::RegisterOnly(_) | PeerHandler::None => {}
        }
    }

    pub(super) fn handle_message(&self, peer: NodeId, number: u64, message: Message) {
        match self {
            PeerHandler::Replica { quorum_store: Some(store), .. }
            | PeerHandler::RegisterOnly(store)
                if message.is_for_register() =>
            {
                store.handle_message(peer, message);
            }
            PeerHandler::Replica { handle, .. } => {
                handle.send(Event::Message { peer, number, message });
            }
            PeerHandler::Joining(events) => {
                let _ = events.send(PeerEvent::Message { peer, message: Box::new(message) });
            }
            PeerHandler::RegisterOnly(_) | PeerHandler::None => {}
        }
    }

    pub(super) fn handle_disconnected(&self, peer: NodeId, number: u64) {
        match self {
            PeerHandler::Replica { handle, .. } => {
                handle.send(Event::Disconnected { peer, number });
            }
            PeerHandler::Joining(events) => {
                let _ = events.send(PeerEvent::Disconnected(peer));
            }
            PeerHandler::RegisterOnly(_) | PeerHandler::None => {}
        }
    }
}

impl Link for PeerConnection {
    fn send(&self, message: Message) {
        PeerConnection::send(self, message);
    }

    fn send_batches(&self, head: Message, parts: Vec<Part>) {
        PeerConnection::send_batches(self, head, parts);
    }

    fn close(&self) {
        PeerConnection::close(self);
    }
}
