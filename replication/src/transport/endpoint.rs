//! A QUIC socket that connects to nodes and accepts connections. `security` and `greeting` decide
//! who is accepted.
//!
//! Invariants
//!  E1. A slow or failed handshake delays no other: each runs in its own task.
//!  E2. At most `Limits::connections_max` clients are connected, and there is room for nodes
//!      besides them.
//!                                                  test `too_many_connections_are_refused` in
//!                                                  tests/quic.rs
//!  E3. A throw-away certificate works on loopback addresses only.
//!                                                  test
//!                                                  `throw_away_certificates_work_only_on_loopback`
//!                                                  in tests/quic.rs
//!  E4. Certificates can be renewed while the endpoint runs.
//!      test `certificates_are_renewed` in tests/quic.rs
//!
//! Bounds: `Limits::handshake_max` for a handshake with its greeting, on either side;
//! [`ACCEPTED_MAX`] connections wait to be accepted.

use parking_lot::Mutex as SyncMutex;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, ConnectionId, ConnectionIdGenerator, EndpointConfig, ServerConfig, TokioRuntime,
    VarInt,
};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::client::ClientConnection;
use super::error::{TransportError, making, unreached, wrong};
use super::greeting;
use super::limits::{Limits, PACKET_BYTES_MAX};
use super::names::{NameError, Names};
use super::peer::PeerConnection;
use super::security::{CERTIFICATE_FILE, CLIENT_PROTOCOL, PEER_PROTOCOL, Security, protocol_of};
use super::udp::{self, QuicSocket};
use super::validity::CertificateStatus;
use crate::protocol::node_id::NodeId;

/// Connections besides those of clients: two for each other node while one replaces the other, and
/// callers that are about to be refused.
const NODES_ROOM: usize = 64;
/// Time for the other sides to notice that this endpoint closes.
const CLOSE_MAX: Duration = Duration::from_secs(1);
const ACCEPTED_MAX: usize = 64;
const CLOSED: VarInt = VarInt::from_u32(0);
/// TLS requires a name. The node's number is compared after the handshake, and the name is not
/// sent.
const CALLED_NAME: &str = "node.cairnlog";

/// An accepted connection.
#[derive(Debug)]
pub enum Accepted {
    /// From a node.
    Peer(PeerConnection),
    /// From a client.
    Client(ClientConnection),
}

/// A QUIC socket. Clones share it. After the last one is dropped, no connection is accepted;
/// existing connections remain until they are dropped.
#[derive(Clone, Debug)]
pub struct Endpoint {
    inner: Arc<Inner>,
    /// The log that outgoing connections are for.
    log: u32,
}

#[derive(Debug)]
struct Inner {
    quinn: quinn::Endpoint,
    is_throw_away: bool,
    local_addr: SocketAddr,
    warnings: Vec<String>,
    limits: Limits,
    calling: SyncMutex<Calling>,
    names: Names,
    /// The number of this node.
    own: OnceLock<NodeId>,
    accepted: Mutex<mpsc::Receiver<Accepted>>,
    /// For handshakes and connections of all kinds.
    permits: Arc<Semaphore>,
    /// For clients, so that some permits remain for nodes.
    clients: Arc<Semaphore>,
    lets_in: AtomicBool,
    /// The task that accepts connections.
    acceptor: OnceLock<AbortHandle>,
}

/// The TLS settings for outgoing connections.
#[derive(Clone, Debug)]
struct Calling {
    security: Security,
    peers: ClientConfig,
    servers: ClientConfig,
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Some(acceptor) = self.acceptor.get() {
            acceptor.abort();
        }
        self.quinn.set_server_config(None);
    }
}

impl Endpoint {
    /// Listens on an address. Requires a tokio runtime.
    ///
    /// # Errors
    /// [`TransportError::Bind`] if the address is not available; [`TransportError::NotLoopback`]
    /// for a throw-away certificate on an address that other machines can reach.
    pub fn bind(
        listen: SocketAddr,
        security: &Security,
        limits: &Limits,
    ) -> Result<Endpoint, TransportError> {
        if security.is_throw_away() && !is_loopback(listen) {
            return Err(TransportError::NotLoopback(listen));
        }
        Endpoint::open(listen, security, limits, Some(being_called(security, limits)?))
    }

    /// An endpoint for outgoing connections only, on a free port. Requires a tokio runtime.
    ///
    /// # Errors
    /// [`TransportError::Bind`] if no socket is available.
    pub fn client(security: &Security, limits: &Limits) -> Result<Endpoint, TransportError> {
        let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0));
        Endpoint::open(any, security, limits, None).or_else(|_| {
            // For machines without IPv6.
            let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
            Endpoint::open(any, security, limits, None)
        })
    }

    fn open(
        address: SocketAddr,
        security: &Security,
        limits: &Limits,
        server: Option<ServerConfig>,
    ) -> Result<Endpoint, TransportError> {
        let bind = |source| TransportError::Bind { address, source };
        Handle::try_current().map_err(|error| bind(io::Error::other(error)))?;
        let is_called = server.is_some();
        let (socket, warnings) = udp::open(address, limits.udp_buffer_bytes).map_err(bind)?;
        let runtime = Arc::new(TokioRuntime);
        let mut config = EndpointConfig::default();
        if is_called {
            // Lets the other side of a connection from before a restart learn at once that it is
            // over (RFC 9000, 10.3).
            config.reset_key(Arc::new(security.reset_key()));
            config.cid_generator(|| Box::new(AnyId));
        }
        let taken = config.max_udp_payload_size(PACKET_BYTES_MAX);
        taken.expect("it is above the least that QUIC allows");
        let socket = Arc::new(QuicSocket::new(socket).map_err(bind)?);
        let quinn = quinn::Endpoint::new_with_abstract_socket(config, server, socket, runtime);
        let quinn = quinn.map_err(bind)?;
        let (sender, receiver) = mpsc::channel(ACCEPTED_MAX);
        let inner = Arc::new(Inner {
            is_throw_away: security.is_throw_away(),
            local_addr: quinn.local_addr().map_err(bind)?,
            warnings,
            limits: limits.clone(),
            calling: SyncMutex::new(calling(security, limits, 1)?),
            names: Names::default(),
            own: security.node().map_or_else(OnceLock::new, OnceLock::from),
            accepted: Mutex::new(receiver),
            permits: semaphore(limits.connections_max.saturating_add(NODES_ROOM)),
            clients: semaphore(limits.connections_max),
            lets_in: AtomicBool::new(true),
            acceptor: OnceLock::new(),
            quinn,
        });
        if is_called {
            let accepting = accept(inner.quinn.clone(), Arc::downgrade(&inner), sender);
            inner.acceptor.get_or_init(|| tokio::spawn(accepting).abort_handle());
        }
        Ok(Endpoint { inner, log: 1 })
    }

    /// The same socket for another log of these nodes, with room for its connections.
    pub(crate) fn for_log(&self, log: u32) -> Endpoint {
        self.inner.permits.add_permits(NODES_ROOM);
        Endpoint { inner: Arc::clone(&self.inner), log }
    }

    /// The log that outgoing connections are for.
    pub(crate) fn log(&self) -> u32 {
        self.log
    }

    /// Reads the certificates again from a folder; see [`Security::from_folder`]. New connections
    /// use them. Returns whether they differ from the current ones.
    ///
    /// # Errors
    /// As for [`Security::from_folder`]; also if the certificate belongs to another node or is not
    /// valid today. The current certificates then stay in use.
    pub async fn renew(&self, folder: PathBuf) -> Result<bool, TransportError> {
        let certificate = folder.join(CERTIFICATE_FILE);
        let read = tokio::task::spawn_blocking(move || Security::from_folder(&folder)).await;
        let security = read.map_err(making)??;
        let mut held = self.inner.calling.lock();
        if held.security.is_same_as(&security) {
            return Ok(false);
        }
        let refused = |reason: String| Err(wrong(&certificate, reason));
        let certificates = security.certificates();
        let invalid = certificates.iter().find(|found| found.is_own() && !found.is_valid());
        if let Some(warning) = invalid.and_then(CertificateStatus::warning) {
            return refused(warning);
        }
        if security.node() != held.security.node() {
            return refused("it is another one's".to_owned());
        }
        let limits = &self.inner.limits;
        *held = calling(&security, limits, 1)?;
        if self.inner.acceptor.get().is_some() {
            self.inner.quinn.set_server_config(Some(being_called(&security, limits)?));
        }
        Ok(true)
    }

    fn calling(&self) -> Result<Calling, TransportError> {
        let held = self.inner.calling.lock().clone();
        if self.log == 1 { Ok(held) } else { calling(&held.security, &self.inner.limits, self.log) }
    }

    /// When the certificates in use are valid. Empty for a throw-away certificate.
    pub(crate) fn certificates(&self) -> Vec<CertificateStatus> {
        self.inner.calling.lock().security.certificates()
    }

    /// Sets whether new connections are accepted, which is the default. Otherwise every caller is
    /// refused at once, and can try another node.
    pub fn let_in(&self, lets_in: bool) {
        self.inner.lets_in.store(lets_in, Ordering::Relaxed);
    }

    /// Sets the node number that is sent with a throw-away certificate, so that a caller notices a
    /// wrong node. Ignored with real certificates, which contain the number, and for a second call.
    pub fn answer_as(&self, own: NodeId) {
        let _known = self.inner.own.set(own);
    }

    /// The local address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr
    }

    /// Problems of the socket that reduce throughput.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.inner.warnings.clone()
    }

    /// The next accepted connection; `None` if the endpoint was closed or is for outgoing
    /// connections only.
    pub async fn accept(&self) -> Option<Accepted> {
        self.inner.accepted.lock().await.recv().await
    }

    /// Connects to a node. Tries its addresses (`host:port`) in order, IPv4 first, each for the
    /// time of a handshake. `own` is the number of this node.
    ///
    /// # Errors
    /// [`TransportError::NotThatNode`] if another node answered and this one did not; otherwise the
    /// error of the last address.
    pub async fn connect_peer(
        &self,
        own: NodeId,
        peer: NodeId,
        addresses: &[String],
    ) -> Result<PeerConnection, TransportError> {
        let mut failure = unreached(format!("node {peer}"), "it has no address");
        for address in addresses {
            let targets = self.resolve(address).await.unwrap_or_else(|error| vec![Err(error)]);
            for target in targets {
                let called = async {
                    let target = target?;
                    within(self.inner.limits.handshake_max(), target, async {
                        let connection = self.call(self.calling()?.peers, target).await?;
                        greeting::call_peer(connection, self.inner.is_throw_away, own, peer).await
                    })
                    .await
                };
                match called.await {
                    Ok(connection) => return Ok(connection),
                    // Tells more than that the other addresses did not answer.
                    Err(_) if matches!(failure, TransportError::NotThatNode { .. }) => {}
                    Err(error) => failure = error,
                }
            }
        }
        Err(failure)
    }

    /// Connects to a node as a client, by `host:port`. If the name has several addresses, starts
    /// after the one that answered last.
    ///
    /// # Errors
    /// [`TransportError::Connect`] if no node answers, or if it does not accept this client.
    pub async fn connect_server(&self, address: &str) -> Result<ClientConnection, TransportError> {
        let mut failure = None;
        let targets = self.resolve(address).await?;
        // All addresses together get 1.4 times the time of one handshake.
        let count = u32::try_from(targets.len()).unwrap_or(u32::MAX).max(1);
        let handshake_max = self.inner.limits.handshake_max();
        let each = handshake_max.min(handshake_max * 7 / 5 / count);
        for target in targets {
            let target = match target {
                Ok(target) => target,
                Err(error) => {
                    // Prefer the error of an address that may be used.
                    failure.get_or_insert(error);
                    continue;
                }
            };
            let called = within(each, target, async {
                let connection = self.call(self.calling()?.servers, target).await?;
                greeting::call_server(connection).await
            });
            // The caller may stop waiting before this returns.
            self.inner.names.note_called(address, target, false);
            match called.await {
                Ok(connection) => {
                    self.inner.names.note_called(address, target, true);
                    return Ok(connection);
                }
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| unreached(address, "it has no address")))
    }

    /// Whether `host:port` had several addresses at the last connection.
    pub(crate) fn has_several(&self, address: &str) -> bool {
        self.inner.names.has_several(address)
    }

    /// The addresses of a name. Those that may not be used from here are errors.
    async fn resolve(
        &self,
        address: &str,
    ) -> Result<Vec<Result<SocketAddr, TransportError>>, TransportError> {
        let found = self.inner.names.find(address, self.inner.limits.handshake_max()).await;
        let mut targets = found.map_err(|failure| match failure {
            NameError::Unknown => TransportError::UnknownName(address.to_owned()),
            NameError::Failed(reason) => unreached(address, reason),
        })?;
        targets.dedup();
        let check = |target| match self.inner.is_throw_away && !is_loopback(target) {
            true => Err(TransportError::NotLoopback(target)),
            false => Ok(target),
        };
        Ok(targets.into_iter().map(check).collect())
    }

    async fn call(
        &self,
        config: ClientConfig,
        target: SocketAddr,
    ) -> Result<quinn::Connection, TransportError> {
        let connecting = self.inner.quinn.connect_with(config, target, CALLED_NAME);
        let connecting = connecting.map_err(|error| unreached(target, error))?;
        connecting.await.map_err(TransportError::of_connection)
    }

    /// Closes all connections and the endpoint, and waits briefly for the other sides to notice.
    pub async fn close(&self) {
        self.inner.quinn.close(CLOSED, b"the endpoint is closed");
        // Those that do not notice run into their idle time-out.
        let _not_all = timeout(CLOSE_MAX, self.inner.quinn.wait_idle()).await;
    }
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

fn being_called(security: &Security, limits: &Limits) -> Result<ServerConfig, TransportError> {
    let crypto = QuicServerConfig::try_from(security.for_being_called()?).map_err(making)?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(limits.for_being_called());
    // Handshakes start at once, so this only covers the moment in between.
    config.max_incoming(limits.connections_max.max(1));
    Ok(config)
}

fn calling(security: &Security, limits: &Limits, log: u32) -> Result<Calling, TransportError> {
    let speaking = |protocol, transport| {
        let crypto = security.for_calling(&protocol_of(protocol, log))?;
        let crypto = QuicClientConfig::try_from(crypto).map_err(making)?;
        let mut config = ClientConfig::new(Arc::new(crypto));
        config.transport_config(transport);
        Ok::<_, TransportError>(config)
    };
    let peers = speaking(PEER_PROTOCOL, limits.for_calling_peers())?;
    let servers = speaking(CLIENT_PROTOCOL, limits.for_calling_servers())?;
    Ok(Calling { security: security.clone(), peers, servers })
}

async fn within<T>(
    time_max: Duration,
    target: SocketAddr,
    call: impl Future<Output = Result<T, TransportError>>,
) -> Result<T, TransportError> {
    match timeout(time_max, call).await {
        Ok(Err(TransportError::Closed(reason))) => Err(unreached(target, reason)),
        Ok(result) => result,
        Err(_) => Err(unreached(target, "it did not answer in time")),
    }
}

fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)))
}

/// Random connection ids. quinn's default ids identify the process, and packets with unknown ids
/// would get no answer.
struct AnyId;

impl ConnectionIdGenerator for AnyId {
    fn generate_cid(&mut self) -> ConnectionId {
        let number = getrandom::u64().expect("the system has random numbers");
        ConnectionId::new(&number.to_le_bytes())
    }

    fn cid_len(&self) -> usize {
        size_of::<u64>()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Accepts connections until the endpoint is dropped.
async fn accept(quinn: quinn::Endpoint, endpoint: Weak<Inner>, accepted: mpsc::Sender<Accepted>) {
    while let Some(incoming) = quinn.accept().await {
        let Some(endpoint) = endpoint.upgrade() else { return };
        let permit = endpoint.permits.clone().try_acquire_owned().ok();
        let Some(permit) = permit.filter(|_| endpoint.lets_in.load(Ordering::Relaxed)) else {
            incoming.refuse();
            continue;
        };
        // If many connections are open, callers have to prove their address.
        let limits = endpoint.limits.clone();
        let is_crowded = endpoint.permits.available_permits() < limits.connections_max / 2;
        if is_crowded && incoming.may_retry() && !incoming.remote_address_validated() {
            // Fails only if a retry is not allowed.
            let _checked = incoming.retry();
            continue;
        }
        let is_throw_away = endpoint.is_throw_away;
        let own = endpoint.own.get().copied();
        let permits = (permit, endpoint.clients.clone());
        let accepted = accepted.clone();
        tokio::spawn(async move {
            let answer = async {
                let connection = incoming.await.map_err(TransportError::of_connection)?;
                let window_bytes = limits.connection_window_bytes();
                greeting::answer(connection, is_throw_away, own, window_bytes, permits).await
            };
            // A rejected caller was told the reason.
            if let Ok(Ok(connection)) = timeout(limits.handshake_max(), answer).await {
                // Fails only if the endpoint was dropped.
                let _nobody = accepted.send(connection).await;
            }
        });
    }
}
