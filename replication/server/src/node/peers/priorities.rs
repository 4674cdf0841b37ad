//! Collects the leader priorities from the facts of the peers, and passes them to those who choose
//! leaders: the event loop, and `server::spreading`.

use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::priorities::Priorities;
use tokio::sync::watch;

use super::Peers;
use super::facts::{Facts, LEADER_PRIORITY, value_of};
use super::handler::PeerHandler;
use crate::driver::event::Event;

impl Peers {
    /// Subscribes to the priorities of this node and of the peers, including those that are down.
    pub(crate) fn priorities(&self) -> watch::Receiver<Priorities> {
        self.priorities.subscribe()
    }

    /// Remembers the priority of a peer that connects.
    pub(super) fn remember_priority(&self, handler: &PeerHandler, peer: NodeId, facts: &Facts) {
        let priority = value_of(facts, LEADER_PRIORITY).and_then(|text| text.parse().ok());
        self.priorities.send_modify(|priorities| priorities.set(peer, priority.unwrap_or(0)));
        if let PeerHandler::Replica { handle, .. } = handler {
            handle.send(Event::Priorities(self.priorities.borrow().clone()));
        }
    }
}
