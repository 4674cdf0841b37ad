//! [`PeerHandler`]: where the messages of the other nodes go. That changes while a node starts.

use std::sync::Arc;

use tokio::sync::mpsc::UnboundedSender;

use crate::coordination::quorum::QuorumStore;
use crate::driver::event::{Event, Link};
use crate::driver::handle::Handle;
use crate::protocol::message::Message;
use crate::protocol::node_id::NodeId;
use crate::transport::PeerConnection;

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
        /// This node's part of the register, if the nodes keep that themselves.
        quorum_store: Option<Arc<QuorumStore>>,
    },
    /// Only the register, because this node or the peer is the witness.
    RegisterOnly(Arc<QuorumStore>),
}

impl PeerHandler {
    /// The directory with which a peer is a member, as far as this node knows.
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

    /// `number` is the number of the connection.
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
                if message.is_of_control() =>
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

    fn close(&self) {
        PeerConnection::close(self);
    }
}
