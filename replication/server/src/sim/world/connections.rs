//! Connects the event loops of the nodes through the simulated network. Messages travel as the
//! frames of the real protocol.

use std::sync::mpsc::Sender;

use cairnlog_client::wire::compressed::{Part, compress, decompress_log_data};
use cairnlog_client::wire::frame::{LENGTH_BYTES, decode, encode};
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;

use super::{Event, NodeEvent, World};
use crate::driver::event::Link;
use crate::sim::Broken;
use crate::sim::network::{Direction, describe_message};

/// A node closes a connection that delivers nothing after this time, or up to twice as long.
pub(super) const IDLE_TIMEOUT_MS: u64 = 300;
/// After a failed attempt to connect, a node tries again within these bounds.
const RETRY_MS_MIN: u64 = 100;
const RETRY_MS_MAX: u64 = 300;
/// After a connection has ended, a node connects again within this time.
const RECONNECT_MS_MAX: u64 = 100;

/// A message that an event loop has sent.
pub(super) struct SentMessage {
    to: NodeId,
    connection: u64,
    message: Message,
}

/// The sending half of a connection.
struct SimLink {
    peer: NodeId,
    connection: u64,
    messages: Sender<SentMessage>,
}

impl Link for SimLink {
    fn send(&self, message: Message) {
        let sent = SentMessage { to: self.peer, connection: self.connection, message };
        // This fails only if the process has ended.
        let _ = self.messages.send(sent);
    }

    fn send_batches(&self, mut head: Message, parts: Vec<Part>) {
        if let Message::Batches { bytes, .. } = &mut head {
            let blocks = compress(parts).concat();
            *bytes = decompress_log_data(&blocks).expect("COMPRESSED-1");
        }
        self.send(head);
    }

    fn close(&self) {}
}

impl World {
    /// A node tries to connect to a peer, and tries again later if that fails.
    pub(super) fn connect(&mut self, node: NodeId, peer: NodeId) -> Result<(), Broken> {
        if self.process(node).is_none() {
            return Ok(());
        }
        if self.process(peer).is_some()
            && let Some(connection) = self.network.connect(self.now_ms, node, peer)
        {
            self.report_connection(node, peer, connection)?;
            return self.report_connection(peer, node, connection);
        }
        let retry_ms = self.now_ms + RETRY_MS_MIN + self.random.below(RETRY_MS_MAX - RETRY_MS_MIN);
        self.schedule(retry_ms, Event::Connect { node, peer });
        Ok(())
    }

    fn report_connection(
        &mut self,
        node: NodeId,
        peer: NodeId,
        connection: u64,
    ) -> Result<(), Broken> {
        let messages = self.running(node).outputs.message_sender.clone();
        let link = Box::new(SimLink { peer, connection, messages });
        self.send_to_loop(node, NodeEvent::Connected { peer, number: connection, link })
    }

    /// Closes one side of a connection if the other side is gone, and connects again.
    pub(super) fn close_if_stale(&mut self, node: NodeId, peer: NodeId) -> Result<(), Broken> {
        let direction = Direction { from: node, to: peer };
        if !self.network.is_stale(direction) {
            return Ok(());
        }
        if let Some(connection) = self.network.disconnect(direction)
            && self.process(node).is_some()
        {
            self.send_to_loop(node, NodeEvent::Disconnected { peer, number: connection })?;
            let connect_ms = self.now_ms + 1 + self.random.below(RECONNECT_MS_MAX);
            self.schedule(connect_ms, Event::Connect { node, peer });
        }
        Ok(())
    }

    pub(super) fn send_message(&mut self, from: NodeId, sent: &SentMessage) -> Result<(), Broken> {
        let SentMessage { to, connection, ref message } = *sent;
        if matches!(message, Message::Vote { .. }) && !self.was_ever_member(from) {
            return Err(Broken(format!("node {from} votes, although its directory is new")));
        }
        let direction = Direction { from, to };
        if !self.network.is_open(direction, connection) {
            return Ok(());
        }
        self.report.handed_over += u64::from(*message == Message::HandOver);

        let arrivals_ms = self.network.send(self.now_ms, direction, message, &mut self.random);
        if self.network.is_stale(direction) {
            self.schedule_idle_timeouts(from, to);
        }
        for arrival_ms in arrivals_ms {
            let frame = encode(message);
            self.schedule(arrival_ms, Event::Deliver { from, to, connection, frame });
        }
        Ok(())
    }

    pub(super) fn deliver(
        &mut self,
        from: NodeId,
        to: NodeId,
        connection: u64,
        frame: &[u8],
    ) -> Result<(), Broken> {
        let message = decode(&frame[LENGTH_BYTES..])
            .map_err(|fault| Broken(format!("a frame from node {from}: {fault}")))?;
        if !self.network.delivers(Direction { from, to }, &message, connection) {
            self.schedule_idle_timeouts(from, to);
            return Ok(());
        }
        self.trace(to, || format!("gets from {from}: {}", describe_message(&message)));
        self.send_to_loop(to, NodeEvent::Message { peer: from, number: connection, message })
    }

    /// Both sides notice the loss of their connection, each at its own time.
    fn schedule_idle_timeouts(&mut self, first: NodeId, second: NodeId) {
        for (node, peer) in [(first, second), (second, first)] {
            let timeout_ms = self.now_ms + IDLE_TIMEOUT_MS + self.random.below(IDLE_TIMEOUT_MS);
            self.schedule(timeout_ms, Event::CloseIfStale { node, peer });
        }
    }
}
