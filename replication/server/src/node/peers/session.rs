//! One connection to another node: both nodes introduce themselves, this node admits or refuses the
//! peer, and the messages go to the handler until the connection ends.
//!
//! The *incumbent* is the server that is already connected under a node id when a *newcomer*
//! connects with the same id.
//!
//! Invariants
//!  PEERS-1. A node whose log has a different id cannot replace a connection. Test:
//!      `s3_a_node_of_another_cluster_is_refused` in tests/callers.rs.
//!  PEERS-2. Two servers may have the same node id, because a configuration or a whole machine
//!      was copied. While one of them is connected, the other one is refused, unless only the
//!      newcomer has the data directory that is registered for the member. Tests:
//!      `a_second_server_with_a_number_is_refused` and `a_copied_server_is_refused` in
//!      tests/callers.rs.
//!
//! Bounds: at most [`MEMBERS_MAX`] nodes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_client::transport::PeerConnection;
use cairnlog_client::wire::frame::MEMBERS_MAX;
use cairnlog_protocol::members::is_same_directory;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use tokio::time::{sleep, timeout};

use super::clocks::Clocks;
use super::dial::{RETRY_MIN, lifetime};
use super::facts::{Facts, ServerIdentity};
use super::handler::PeerHandler;
use super::{AdmittedPeer, Peers, PeersState, RefusedServer, level};
use crate::events::{Event, EventKind};

/// A connected server acknowledges a packet within this time, plus a round trip.
const SILENCE_MAX: Duration = Duration::from_millis(300);
/// The connection of a dead process times out within this time, or within four round trips if that
/// is longer.
const DEAD_CONNECTION_MAX: Duration = Duration::from_secs(2);
/// A peer must introduce itself within this time, or within three round trips if that is longer.
const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The log id in the introduction of a node that has no log.
const NO_LOG_ID: u128 = 0;

/// What a peer reports about itself first.
struct Introduction {
    facts: Facts,
    log_id: u128,
    /// Its address for clients. Empty if it has no configured one.
    address: String,
}

/// An admitted connection.
struct Session {
    handler: PeerHandler,
    /// Newer connections have higher numbers.
    number: u64,
}

/// Whether the server that is connected under the node id of a new peer still sends packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incumbent {
    Alive,
    SilentOrAbsent,
}

impl Peers {
    /// Forwards the messages of a connection to the handler until the connection ends. Returns
    /// whether the peer was admitted.
    pub(crate) async fn serve(&self, connection: PeerConnection) -> bool {
        let Some(session) = self.admit(&connection).await else {
            self.close(&connection);
            return false;
        };
        // The facts of this node list its connections, which have just changed.
        self.broadcast_facts();
        let age_max = lifetime(self.connection_lifetime);
        let _expired = timeout(age_max, self.receive_messages(&connection, &session)).await;
        self.close(&connection);

        let peer = connection.peer();
        let is_replaced = {
            let mut state = self.state.lock();
            state.connections.retain(|_, admitted| admitted.connection.is_open());
            let PeersState { connections, reach, .. } = &mut *state;
            reach.retain(|node, _| connections.contains_key(node));
            connections.contains_key(&peer)
        };
        if !is_replaced {
            session.handler.handle_disconnected(peer, session.number);
            self.broadcast_facts();
        }
        true
    }

    async fn receive_messages(&self, connection: &PeerConnection, session: &Session) {
        let peer = connection.peer();
        let mut is_first = true;
        let mut is_accepted = false;
        while let Ok(message) = connection.receive().await {
            // The peer's introduction ends with a `Clock` message, which it sends before it decides
            // whether to admit this node. Any later message shows that it has.
            let is_introduction = is_first && matches!(message, Message::Clock { .. });
            is_first = false;
            if !is_introduction && !is_accepted {
                // The peer has accepted this node, so clear any earlier conflict over its node id.
                self.state.lock().number_taken_by = None;
                is_accepted = true;
            }
            match message {
                Message::Clock { time_ms } => self.clocks.set_peer_clock(peer, time_ms),
                Message::About(facts) => {
                    let mut state = self.state.lock();
                    self.remember_facts(&mut state, peer, facts);
                    self.log_setting_differences(&mut state);
                }
                message => session.handler.handle_message(peer, session.number, message),
            }
        }
    }

    /// Closes a connection. Reports once if the peer has refused this node, because another server
    /// with this node's id is connected to that peer.
    fn close(&self, connection: &PeerConnection) {
        if let Some(address) = connection.number_taken_by() {
            let mut state = self.state.lock();
            if state.number_taken_by.as_ref() != Some(&address) {
                state.number_taken_by = Some(address.clone());
                let event = Event::new(EventKind::NodeIdTaken).text("address", address);
                self.event_sink.emit(event.text("refused_by", connection.peer().to_string()));
            }
        }
        connection.close();
    }

    /// Exchanges introductions with the peer, and decides whether to accept it. `None` if the peer
    /// is refused.
    async fn admit(&self, connection: &PeerConnection) -> Option<Session> {
        let peer = connection.peer();
        let introduced_facts = self.introduce(connection);
        let time_limit = INTRODUCTION_TIMEOUT.max(3 * self.round_trip);
        // Refuse the peer if it times out, or disconnects before it has introduced itself.
        let introduction = timeout(time_limit, receive_introduction(connection)).await.ok()??;
        let identity = ServerIdentity::of(&introduction.facts)?;
        let incumbent = self.wait_for_dead_incumbent(peer, identity).await;

        let mut state = self.state.lock();
        if !self.check_log_id(&mut state, peer, introduction.log_id) {
            return None;
        }
        let handler = self.handler_for(peer, &state);
        if matches!(handler, PeerHandler::None) {
            return None;
        }
        if let Some(holder) = state.winning_incumbent(peer, identity, &handler, incumbent) {
            let holder_address = holder.address();
            self.refuse_duplicate_node_id(&mut state, connection, identity, holder_address);
            return None;
        }

        state.versions.insert(peer, connection.version());
        self.remember_priority(&handler, peer, &introduction.facts);
        let highest_level = level::highest_stated_in(&introduction.facts);
        self.remember_facts(&mut state, peer, introduction.facts);
        if !introduction.address.is_empty() {
            state.addresses.insert(peer, introduction.address);
        }

        let own_facts = self.own_facts(&state);
        if own_facts != introduced_facts {
            // No broadcast has reached this connection since the introduction.
            connection.send(Message::About(own_facts));
        }

        // Both nodes may have dialed at once. The handler is called under the lock, so that it sees
        // the connections in the order of their numbers.
        state.connection_number += 1;
        let number = state.connection_number;
        handler.handle_connected(connection, number);
        let admitted = AdmittedPeer { connection: connection.clone(), identity, highest_level };
        if let Some(replaced) = state.connections.insert(peer, admitted) {
            // The old connection closes only now, so that the peer never seems to be disconnected.
            replaced.connection.close();
        }
        self.log_setting_differences(&mut state);
        Some(Session { handler, number })
    }

    /// Sends this node's facts, log id, address and clock to a new peer. Returns these facts.
    fn introduce(&self, connection: &PeerConnection) -> Facts {
        let (log_id, facts) = {
            let state = self.state.lock();
            (state.log_id.unwrap_or(NO_LOG_ID), self.own_facts(&state))
        };
        connection.send(Message::About(facts.clone()));
        let address = self.address.clone().unwrap_or_default();
        connection.send(Message::Here { log_id, address });
        connection.send(Clocks::message());
        facts
    }

    /// Returns false if the log of the peer has a different id. Emits an event the first time.
    fn check_log_id(&self, state: &mut PeersState, peer: NodeId, log_id: u128) -> bool {
        let is_foreign = log_id != NO_LOG_ID && state.log_id.is_some_and(|own| own != log_id);
        if !is_foreign {
            state.foreign.remove(&peer);
            return true;
        }
        if state.foreign.insert(peer) {
            self.event_sink.emit(Event::new(EventKind::PeerIsStrange).node(peer));
        }
        false
    }

    /// The receiver for the messages of this peer.
    fn handler_for(&self, peer: NodeId, state: &PeersState) -> PeerHandler {
        if self.witness == Some(peer) {
            return match &state.handler {
                PeerHandler::Replica { quorum_store: Some(store), .. } => {
                    PeerHandler::RegisterOnly(Arc::clone(store))
                }
                _ => PeerHandler::None,
            };
        }
        if self.configured.contains(&peer) || self.accepts_unconfigured(peer, state) {
            return state.handler.clone();
        }
        PeerHandler::None
    }

    /// Whether a node that is not configured here may connect. Only a replica of a cluster accepts
    /// such nodes, also before it has a log: that node may have the only one.
    fn accepts_unconfigured(&self, peer: NodeId, state: &PeersState) -> bool {
        let is_replica =
            matches!(state.handler, PeerHandler::Replica { .. } | PeerHandler::Joining(_));
        if !is_replica || self.configured.is_empty() {
            return false;
        }
        let mut nodes = self.configured.clone();
        nodes.extend(state.open_connections().map(PeerConnection::peer));
        nodes.insert(peer);
        nodes.len() <= MEMBERS_MAX
    }

    /// Checks whether the incumbent for a new peer's node id is alive. Then waits for the incumbent
    /// to give up the id, at most until the connection of a dead process would have timed out.
    async fn wait_for_dead_incumbent(&self, peer: NodeId, identity: ServerIdentity) -> Incumbent {
        // Assume that the incumbent is alive. If it loses even then, there is no need to check.
        let Some(connection) =
            self.lock_and_find_winning_incumbent(peer, identity, Incumbent::Alive)
        else {
            return Incumbent::SilentOrAbsent;
        };
        // Packets of a process that has just died may still be in flight. Let them arrive before
        // counting.
        sleep(SILENCE_MAX / 3).await;
        let packets = connection.packets_received();
        // The connection of an idle log is silent for longer, unless it has a packet to
        // acknowledge.
        connection.send(Clocks::message());
        sleep(SILENCE_MAX + self.round_trip).await;
        let is_alive = connection.is_open() && connection.packets_received() > packets;
        let incumbent = if is_alive { Incumbent::Alive } else { Incumbent::SilentOrAbsent };

        let deadline = Instant::now() + DEAD_CONNECTION_MAX.max(4 * self.round_trip);
        while Instant::now() < deadline
            && self.lock_and_find_winning_incumbent(peer, identity, incumbent).is_some()
        {
            sleep(RETRY_MIN).await;
        }
        incumbent
    }

    /// Locks the state, and calls [`PeersState::winning_incumbent`].
    fn lock_and_find_winning_incumbent(
        &self,
        peer: NodeId,
        identity: ServerIdentity,
        incumbent: Incumbent,
    ) -> Option<PeerConnection> {
        let state = self.state.lock();
        let handler = self.handler_for(peer, &state);
        state.winning_incumbent(peer, identity, &handler, incumbent).cloned()
    }

    /// Refuses a second server with the id of a connected node. Reports each such server once.
    fn refuse_duplicate_node_id(
        &self,
        state: &mut PeersState,
        connection: &PeerConnection,
        identity: ServerIdentity,
        holder_address: SocketAddr,
    ) {
        let peer = connection.peer();
        let refused = RefusedServer { identity, address: connection.address() };
        connection.refuse_number(holder_address);
        if state.refused.insert(peer, refused) != Some(refused) {
            let event = Event::new(EventKind::NodeIdTaken)
                .node(peer)
                .text("address", refused.address.to_string())
                .text("connected", holder_address.to_string());
            self.event_sink.emit(event);
        }
    }
}

impl PeersState {
    /// The connection of the incumbent, if the incumbent keeps the node id `peer` and the
    /// `newcomer` must be refused.
    ///
    /// If only one of the two servers has the data directory that is registered for the member,
    /// that server wins. Otherwise the connected server keeps the id as long as it is alive.
    fn winning_incumbent(
        &self,
        peer: NodeId,
        newcomer: ServerIdentity,
        handler: &PeerHandler,
        incumbent: Incumbent,
    ) -> Option<&PeerConnection> {
        let admitted = self.connections.get(&peer)?;
        if !admitted.connection.is_open() {
            return None;
        }
        let holder = admitted.identity;
        let member_directory = handler.member_directory(peer);
        let is_member = |server: ServerIdentity| {
            member_directory.is_some_and(|member| is_same_directory(member, server.directory))
        };

        let keeps_node_id = if is_member(holder) == is_member(newcomer) {
            incumbent == Incumbent::Alive && holder.process != newcomer.process
        } else {
            is_member(holder)
        };
        keeps_node_id.then_some(&admitted.connection)
    }
}

/// `None` if the connection ends first.
async fn receive_introduction(connection: &PeerConnection) -> Option<Introduction> {
    let mut facts = Facts::new();
    loop {
        match connection.receive().await.ok()? {
            Message::About(reported) => facts = reported,
            Message::Here { log_id, address } => {
                return Some(Introduction { facts, log_id, address });
            }
            // Only datagrams can arrive before `Here`, and dropping them is safe, because they are
            // unreliable anyway.
            _ => {}
        }
    }
}
