//! The connected nodes. `calling` opens and accepts the connections.
//!
//! Owns the numbers of connections, and the address that each node reports. Messages go to the
//! current receiver: the event loop, or before there is a log, the bootstrap. A node with another
//! log cannot replace a connection (test `s3_a_node_of_another_cluster_is_refused` in
//! tests/callers.rs).
//!
//! Two servers may have the same number, because a configuration or a whole machine was copied.
//! While one of them is connected, the other one is refused, unless only that one has the directory
//! that counts (tests `a_second_server_with_a_number_is_refused` and `a_copied_server_is_refused`
//! in tests/callers.rs).
//!
//! Bounds: one connection for each peer, which a newer one replaces; [`MEMBERS_MAX`] nodes.

pub(super) mod clocks;
pub(crate) mod dial;
pub(super) mod facts;

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedSender;

use super::config::ServerConfig;
use crate::coordination::quorum::QuorumStore;
use crate::driver::handle::{self, Handle, Link};
use crate::events::queue::EventSink;
use crate::events::{Event, EventKind};
use crate::protocol::members::is_same_directory;
use crate::protocol::message::Message;
use crate::protocol::node_id::NodeId;
use crate::transport::{CertificateStatus, PeerConnection};
use crate::wire::frame::MEMBERS_MAX;
use clocks::Clocks;
use dial::{RETRY_MIN, lifetime};
use facts::{BACKUP, BACKUPS_MAX, Difference, Facts, Identity};

/// A connected server sends at least once in this time.
const SILENT_MAX: Duration = Duration::from_millis(300);
/// The connection of a dead process has ended after this time.
const DEAD_MAX: Duration = Duration::from_secs(2);
/// A connected peer must send `Here` within this time, or three round trips.
const HERE_MAX: Duration = Duration::from_secs(2);

/// Events of peers before there is a log.
pub(super) enum PeerEvent {
    Connected(PeerConnection),
    Disconnected(NodeId),
    Message(NodeId, Box<Message>),
}

/// The receiver of messages.
#[derive(Clone, Default)]
pub(super) enum PeerHandler {
    /// None yet: connections are refused.
    #[default]
    None,
    Bootstrap(UnboundedSender<PeerEvent>),
    /// The event loop, and this node's part of the register with
    /// [`Coordination::Quorum`](super::config::Coordination::Quorum).
    Node(Handle, Option<Arc<QuorumStore>>),
    /// Only the register, because one of both nodes is the witness.
    Control(Arc<QuorumStore>),
}

/// See the module.
pub(crate) struct Peers {
    /// All configured nodes, this one included; empty for a single node.
    configured: BTreeSet<NodeId>,
    /// The witness.
    witness: Option<NodeId>,
    /// The configured address of this node for clients.
    address: Option<String>,
    /// Maximum age of a connection.
    lifetime: Duration,
    /// The settings that other nodes should have too.
    settings: Facts,
    round_trip: Duration,
    /// The clocks of the nodes.
    pub(crate) clocks: Arc<Clocks>,
    event_sink: Arc<EventSink>,
    state: Mutex<PeersState>,
}

#[derive(Default)]
struct PeersState {
    handler: PeerHandler,
    /// The id of this node's log; `None` before there is one.
    log_id: Option<u128>,
    identity: Identity,
    /// Peers that had another log when they connected last.
    foreign: BTreeSet<NodeId>,
    connections: BTreeMap<NodeId, Connected>,
    /// The last refused server with the number of each connected node.
    refused: BTreeMap<NodeId, (Identity, SocketAddr)>,
    /// The address of another server with this node's number, if a peer refused this one.
    taken_by: Option<String>,
    /// The settings that differed when each peer connected last.
    differences: BTreeMap<NodeId, Vec<Difference>>,
    /// See [`facts::BACKUP`]: what any node knows.
    backups: BTreeSet<String>,
    /// The protocol version of each node.
    versions: BTreeMap<NodeId, u8>,
    /// Older versions cannot open the log, and are refused.
    version_min: u8,
    /// Those that were refused.
    too_old: BTreeSet<NodeId>,
    /// The number of the newest connection.
    number: u64,
    /// The address that each node reports for its clients.
    addresses: BTreeMap<NodeId, String>,
}

struct Connected {
    connection: PeerConnection,
    /// `None` if its version is older.
    identity: Option<Identity>,
}

impl Link for PeerConnection {
    fn send(&self, message: Message) {
        PeerConnection::send(self, message);
    }

    fn close(&self) {
        PeerConnection::close(self);
    }
}

impl Peers {
    pub(super) fn new(config: &ServerConfig, event_sink: &Arc<EventSink>) -> Arc<Peers> {
        let identity = Identity { directory: 0, process: RandomState::new().hash_one(0).into() };
        Arc::new(Peers {
            configured: config.peers.keys().copied().collect(),
            witness: config.witness,
            address: config.peers.get(&config.node).and_then(|own| own.first().cloned()),
            lifetime: config.connection_lifetime,
            settings: facts::settings_of(config),
            round_trip: config.round_trip,
            clocks: Clocks::new(),
            event_sink: Arc::clone(event_sink),
            state: Mutex::new(PeersState { identity, ..PeersState::default() }),
        })
    }

    /// Changes the receiver, and the ids of the log and its directory. All connections close and
    /// open again.
    pub(super) fn set_handler(&self, handler: PeerHandler, ids: Option<(u128, u128)>) {
        let mut state = self.state.lock();
        state.handler = handler;
        state.log_id = ids.map(|(log_id, _)| log_id);
        state.identity.directory = ids.map_or(0, |(_, directory)| directory);
        for connected in std::mem::take(&mut state.connections).into_values() {
            // Messages that are still in flight are lost.
            connected.connection.close();
        }
    }

    /// Closes all connections, and refuses new ones.
    pub(super) fn refuse_all(&self) {
        self.set_handler(PeerHandler::None, None);
    }

    /// Sends a message to a peer; `false` without a connection.
    pub(crate) fn send(&self, to: NodeId, message: Message) -> bool {
        let connection = self.state.lock().connections.get(&to).map(|to| to.connection.clone());
        connection.is_some_and(|connection| {
            connection.send(message);
            connection.is_open()
        })
    }

    pub(super) fn broadcast(&self, message: &Message) {
        for connected in self.state.lock().connections.values() {
            connected.connection.send(message.clone());
        }
    }

    /// The address that a node reports for its clients.
    pub(super) fn address_of(&self, node: NodeId) -> Option<String> {
        self.state.lock().addresses.get(&node).cloned()
    }

    /// When the certificates of the connected nodes are valid, as they were at the time of the
    /// connection.
    pub(super) fn certificates(&self) -> Vec<CertificateStatus> {
        let state = self.state.lock();
        let open = state.connections.values().map(|connected| &connected.connection);
        open.filter(|one| one.is_open()).filter_map(PeerConnection::certificate).collect()
    }

    pub(super) fn is_connected(&self, peer: NodeId) -> bool {
        self.state.lock().connections.get(&peer).is_some_and(Connected::is_open)
    }

    /// Peers that had another log when they connected last.
    pub(super) fn foreign(&self) -> Vec<NodeId> {
        self.state.lock().foreign.iter().copied().collect()
    }

    /// Whether any node has said that there is or was this backup.
    pub(super) fn know_backup(&self, mark: &str) -> bool {
        self.state.lock().backups.contains(mark)
    }

    /// Tells all nodes of a backup, once. Each of them may have to continue it.
    pub(super) fn tell_backup(&self, mark: &str) {
        let mut state = self.state.lock();
        if state.backups.insert(mark.to_owned()) {
            let facts = self.facts(&state);
            drop(state);
            self.broadcast(&Message::About(facts));
        }
    }

    /// Those of the nodes that have not said yet that they have this version.
    pub(super) fn lacking_version(
        &self,
        version: u8,
        nodes: impl IntoIterator<Item = NodeId>,
    ) -> Vec<NodeId> {
        let state = self.state.lock();
        nodes
            .into_iter()
            .filter(|node| state.versions.get(node).is_none_or(|own| *own < version))
            .collect()
    }

    /// A connected node with an older version than this. The version of a witness does not matter:
    /// it has no log.
    pub(super) fn older_than(&self, version: u8) -> Option<NodeId> {
        let state = self.state.lock();
        let is_older = |(node, one): &(&NodeId, &Connected)| {
            one.is_open() && one.connection.version() < version && self.witness != Some(**node)
        };
        state.connections.iter().find(is_older).map(|(node, _)| *node)
    }

    /// The log needs this version: closes the connections to older nodes, and refuses them from now
    /// on.
    pub(super) fn require(&self, version: u8) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.version_min, version) < version {
            let connections = state.connections.values().map(|connected| &connected.connection);
            connections.filter(|one| one.version() < version).for_each(PeerConnection::close);
        }
    }

    /// The address of another server with this node's number, if the peers refuse this one.
    pub(super) fn number_taken_by(&self) -> Option<String> {
        self.state.lock().taken_by.clone()
    }

    /// The receiver for messages of this peer. A witness takes part in the register only. Nodes
    /// that are not configured here are refused before the cluster is formed.
    fn handler_for(&self, peer: NodeId, state: &PeersState) -> PeerHandler {
        match &state.handler {
            PeerHandler::Node(_, Some(control)) if self.witness == Some(peer) => {
                PeerHandler::Control(Arc::clone(control))
            }
            _ if self.witness == Some(peer) => PeerHandler::None,
            handler if self.configured.contains(&peer) => handler.clone(),
            PeerHandler::Node(..) if !self.configured.is_empty() => {
                let mut nodes = self.configured.clone();
                nodes.extend(state.connections.iter().filter(|(_, c)| c.is_open()).map(|(n, _)| n));
                nodes.insert(peer);
                if nodes.len() > MEMBERS_MAX { PeerHandler::None } else { state.handler.clone() }
            }
            _ => PeerHandler::None,
        }
    }

    /// Exchanges `Here` with the peer. Returns the receiver of its messages and the number of the
    /// connection; `None` if the peer is refused.
    async fn admit(&self, connection: &PeerConnection) -> Option<(PeerHandler, u64)> {
        let peer = connection.peer();
        self.introduce(connection);
        let heard = tokio::time::timeout(
            HERE_MAX.max(3 * self.round_trip),
            receive_introduction(connection),
        )
        .await;
        let (facts, log_id, address) = heard.ok()??;
        let identity = Identity::of(&facts);
        let is_rival = self.wait_for_dead(peer, identity).await;
        let mut state = self.state.lock();
        if log_id != 0 && state.log_id.is_some_and(|own| own != log_id) {
            if state.foreign.insert(peer) {
                self.event_sink.emit(Event::new(EventKind::PeerIsStrange).node(peer));
            }
            return None;
        }
        state.foreign.remove(&peer);
        let handler = self.handler_for(peer, &state);
        if matches!(handler, PeerHandler::None) {
            return None;
        }
        state.versions.insert(peer, connection.version());
        if connection.version() >= state.version_min {
            state.too_old.remove(&peer);
        } else if self.witness != Some(peer) {
            if state.too_old.insert(peer) {
                self.event_sink.emit(Event::new(EventKind::PeerTooOld).node(peer));
            }
            return None;
        }
        if let Some(identity) = identity
            && let Some(holder) = state.holder_of(peer, identity, &handler, is_rival)
        {
            let taken_by = holder.address();
            self.refuse_number(&mut state, connection, identity, taken_by);
            return None;
        }
        self.compare_settings(&mut state, peer, &facts);
        state.note_backups(facts);
        if !address.is_empty() {
            state.addresses.insert(peer, address);
        }
        // Both nodes may have called at once. The receiver must see the connections in the order of
        // their numbers.
        state.number += 1;
        handler.connected(connection, state.number);
        let connected = Connected { connection: connection.clone(), identity };
        if let Some(replaced) = state.connections.insert(peer, connected) {
            // Closed only now, so that the peer never seems to be disconnected.
            replaced.connection.close();
        }
        Some((handler, state.number))
    }

    /// What this node tells about itself.
    fn facts(&self, state: &PeersState) -> Facts {
        let mut facts = self.settings.clone();
        facts.extend(state.identity.facts());
        facts.extend(
            state.backups.iter().take(BACKUPS_MAX).map(|mark| (BACKUP.to_owned(), mark.clone())),
        );
        facts
    }

    fn introduce(&self, connection: &PeerConnection) {
        let (log_id, facts) = {
            let state = self.state.lock();
            (state.log_id.unwrap_or(0), self.facts(&state))
        };
        connection.send(Message::About(facts));
        let address = self.address.clone().unwrap_or_default();
        connection.send(Message::Here { log_id, address });
        connection.send(Clocks::message());
    }

    /// Waits while another server holds the peer's number, but no longer than the connection of a
    /// dead process lasts. Returns whether that server still sends.
    async fn wait_for_dead(&self, peer: NodeId, identity: Option<Identity>) -> bool {
        let Some(identity) = identity else { return false };
        let holder = |is_rival| {
            let state = self.state.lock();
            state.holder_of(peer, identity, &self.handler_for(peer, &state), is_rival).cloned()
        };
        let Some(rival) = holder(true) else { return false };
        // Packets may still be on their way.
        tokio::time::sleep(SILENT_MAX / 3).await;
        let packets = rival.packets_received();
        tokio::time::sleep(SILENT_MAX).await;
        let is_rival = rival.is_open() && rival.packets_received() > packets;
        let deadline = Instant::now() + DEAD_MAX.max(4 * self.round_trip);
        while Instant::now() < deadline && holder(is_rival).is_some() {
            tokio::time::sleep(RETRY_MIN).await;
        }
        is_rival
    }

    /// Refuses a second server with the number of a connected node. Reports each one once.
    fn refuse_number(
        &self,
        state: &mut PeersState,
        connection: &PeerConnection,
        identity: Identity,
        taken_by: SocketAddr,
    ) {
        let peer = connection.peer();
        let address = connection.address();
        connection.refuse_number(taken_by);
        if state.refused.insert(peer, (identity, address)) != Some((identity, address)) {
            let event = Event::new(EventKind::NodeIdTaken).node(peer);
            let event = event.text("address", address.to_string());
            self.event_sink.emit(event.text("connected", taken_by.to_string()));
        }
    }

    /// Reports settings that should be the same, once until they change.
    fn compare_settings(&self, state: &mut PeersState, peer: NodeId, theirs: &Facts) {
        let found = facts::differences(&self.settings, theirs);
        let before = state.differences.insert(peer, found.clone()).unwrap_or_default();
        for Difference { setting, own, theirs } in found.into_iter().filter(|d| !before.contains(d))
        {
            let event = Event::new(EventKind::SettingsDiffer).node(peer).text("setting", setting);
            self.event_sink.emit(event.text("own", own).text("theirs", theirs));
        }
    }

    /// Notes whether a peer refused this node, because another server with its number is connected.
    fn note_end(&self, connection: &PeerConnection) {
        let Some(address) = connection.number_taken_by() else { return };
        let mut state = self.state.lock();
        if state.taken_by.as_ref() != Some(&address) {
            state.taken_by = Some(address.clone());
            let event = Event::new(EventKind::NodeIdTaken).text("address", address);
            self.event_sink.emit(event.text("refused_by", connection.peer().to_string()));
        }
    }

    /// Passes on the messages of a connection until it ends. Returns whether the peer was accepted.
    pub(crate) async fn serve(&self, connection: PeerConnection) -> bool {
        let Some((handler, number)) = self.admit(&connection).await else {
            self.note_end(&connection);
            connection.close();
            return false;
        };
        let peer = connection.peer();
        let hear = async {
            let mut is_accepted = false;
            while let Ok(message) = connection.receive().await {
                if !std::mem::replace(&mut is_accepted, true) {
                    self.state.lock().taken_by = None;
                }
                match message {
                    Message::Clock { time_ms } => self.clocks.note(peer, time_ms),
                    Message::About(facts) => self.state.lock().note_backups(facts),
                    message => handler.handle_message(peer, number, message),
                }
            }
        };
        // The peer has closed it, or it has reached its maximum age.
        let _over = tokio::time::timeout(lifetime(self.lifetime), hear).await;
        self.note_end(&connection);
        connection.close();
        let is_replaced = {
            let mut state = self.state.lock();
            state.connections.retain(|_, connected| connected.is_open());
            state.connections.contains_key(&peer)
        };
        if !is_replaced {
            handler.disconnected(peer, number);
        }
        true
    }
}

impl Connected {
    fn is_open(&self) -> bool {
        self.connection.is_open()
    }
}

impl PeersState {
    fn note_backups(&mut self, facts: Facts) {
        let marks = facts.into_iter().filter(|(name, _)| name == BACKUP).map(|(_, mark)| mark);
        self.backups.extend(marks.take(BACKUPS_MAX.saturating_sub(self.backups.len())));
    }

    /// The connection that another server with this number keeps. Only one of both may have the
    /// directory that counts. Otherwise the connected one keeps it if it still sends (`is_rival`).
    fn holder_of(
        &self,
        peer: NodeId,
        identity: Identity,
        handler: &PeerHandler,
        is_rival: bool,
    ) -> Option<&PeerConnection> {
        let connected = self.connections.get(&peer).filter(|connected| connected.is_open())?;
        let holder = connected.identity?;
        let counting = handler.counting_directory(peer);
        let counts =
            |of: Identity| counting.is_some_and(|named| is_same_directory(named, of.directory));
        let keeps = match (counts(holder), counts(identity)) {
            (true, false) => true,
            (false, true) => false,
            _ => is_rival && holder.process != identity.process,
        };
        keeps.then_some(&connected.connection)
    }
}

/// Receives what a peer says about itself.
async fn receive_introduction(connection: &PeerConnection) -> Option<(Facts, u128, String)> {
    let mut facts = Facts::new();
    loop {
        match connection.receive().await.ok()? {
            Message::About(theirs) => facts = theirs,
            Message::Here { log_id, address } => return Some((facts, log_id, address)),
            // Only datagrams can arrive before `Here`, and they may be lost anyway.
            _ => {}
        }
    }
}

impl PeerHandler {
    /// The directory of a node that counts, as far as this node knows.
    fn counting_directory(&self, peer: NodeId) -> Option<u128> {
        match self {
            PeerHandler::Node(handle, _) => handle.status().directories.get(&peer).copied(),
            PeerHandler::Control(store) => {
                let members = store.heard()?.sets.members;
                members.directories.get(&peer).copied().filter(|of| members.counts(peer, *of))
            }
            PeerHandler::Bootstrap(_) | PeerHandler::None => None,
        }
    }

    fn connected(&self, connection: &PeerConnection, number: u64) {
        match self {
            PeerHandler::Node(handle, _) => {
                let peer = connection.peer();
                let link = Box::new(connection.clone());
                handle.tell(handle::Event::Connected { peer, number, link });
            }
            // The bootstrap may have ended meanwhile. The same holds below.
            PeerHandler::Bootstrap(events) => {
                _ = events.send(PeerEvent::Connected(connection.clone()))
            }
            PeerHandler::Control(_) | PeerHandler::None => {}
        }
    }

    fn handle_message(&self, peer: NodeId, number: u64, message: Message) {
        match self {
            PeerHandler::Node(_, Some(control)) | PeerHandler::Control(control)
                if message.is_of_control() =>
            {
                control.handle_message(peer, message);
            }
            PeerHandler::Node(handle, _) => {
                handle.tell(handle::Event::Message { peer, number, message })
            }
            PeerHandler::Bootstrap(events) => {
                _ = events.send(PeerEvent::Message(peer, Box::new(message)));
            }
            PeerHandler::Control(_) | PeerHandler::None => {}
        }
    }

    fn disconnected(&self, peer: NodeId, number: u64) {
        match self {
            PeerHandler::Node(handle, _) => {
                handle.tell(handle::Event::Disconnected { peer, number })
            }
            PeerHandler::Bootstrap(events) => _ = events.send(PeerEvent::Disconnected(peer)),
            PeerHandler::Control(_) | PeerHandler::None => {}
        }
    }
}
