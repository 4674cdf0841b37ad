//! Keeps the current connection to each peer.

use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;

use super::NodeLoop;
use crate::driver::catch_up_window::CatchUpWindow;
use crate::driver::event::Link;

/// The current connection to a peer.
pub(super) struct Connection {
    pub(super) number: u64,
    pub(super) link: Box<dyn Link>,
    pub(super) catch_up_window: CatchUpWindow,
}

impl NodeLoop {
    /// Registers a connection, which replaces an earlier one to the same peer.
    pub(super) fn handle_connected(&mut self, peer: NodeId, number: u64, link: Box<dyn Link>) {
        let connection = Connection { number, link, catch_up_window: CatchUpWindow::default() };
        self.update_follower_progress();
        self.summary = self.storage.summary();
        if let Some(replaced) = self.links.insert(peer, connection) {
            replaced.link.close();
            self.capacity.peers.handle_disconnected(peer);
            self.node.handle_disconnected(peer, &self.summary);
            self.anti_entropy.handle_disconnected(self.now_ms, peer);
        }
        self.introduce_capacity(peer);
        self.node.handle_connected(peer, &self.summary);
    }

    pub(super) fn handle_disconnected(&mut self, peer: NodeId) {
        self.update_follower_progress();
        self.links.remove(&peer);
        self.capacity.peers.handle_disconnected(peer);
        self.summary = self.storage.summary();
        self.node.handle_disconnected(peer, &self.summary);
        self.anti_entropy.handle_disconnected(self.now_ms, peer);
    }

    /// Saves the followers' progress for the status, before the node forgets it with a connection.
    fn update_follower_progress(&mut self) {
        self.status_source.update_follower_progress(&self.node, self.durable, self.now_ms);
    }

    pub(super) fn send(&self, to: NodeId, message: Message) {
        if let Some(connection) = self.links.get(&to) {
            connection.link.send(message);
        }
    }

    /// Whether `number` identifies the current connection to `peer` (LOOP-2).
    pub(super) fn is_current_connection(&self, peer: NodeId, number: u64) -> bool {
        self.links.get(&peer).is_some_and(|connection| connection.number == number)
    }
}
