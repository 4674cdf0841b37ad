//! A QUIC socket that connects to nodes and accepts connections. `security` and `greeting` decide
//! who is accepted.
//!
//! Invariants
//!  ENDPOINT-1. A slow or failed handshake delays no other: each runs in its own task.
//!  ENDPOINT-2. At most `Limits::connections_max` clients are connected, and nodes can connect
//!      besides them. Test: `too_many_connections_are_refused` in `tests/quic.rs`.
//!  ENDPOINT-3. A throw-away certificate works on loopback addresses only.
//!      Test: `throw_away_certificates_work_only_on_loopback` in `tests/quic.rs`.
//!  ENDPOINT-4. Certificates can be renewed while the endpoint runs.
//!      Test: `certificates_are_renewed` in `tests/quic.rs`.
//!
//! Bounds: `Limits::handshake_max` for a handshake with its greeting, on either side;
//! [`ACCEPTED_MAX`] connections wait to be accepted.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex as SyncMutex;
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
use super::error::{TransportError, connect_error, crypto_error, file_error};
use super::greeting::{self, Acceptor};
use super::limits::{Limits, PACKET_BYTES_MAX};
use super::names::{NameError, Names};
use super::peer::PeerConnection;
use super::security::{
    CERTIFICATE_FILE, CLIENT_PROTOCOL, PEER_PROTOCOL, Security, Verification, protocol_of,
};
use super::udp::{self, QuicSocket};
use super::validity::CertificateStatus;
use crate::protocol::node_id::NodeId;

/// Connections besides those of clients: two for each other node while one replaces the other, and
/// callers that are about to be refused.
const NODE_CONNECTIONS_MAX: usize = 64;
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
    verification: Verification,
    local_addr: SocketAddr,
    warnings: Vec<String>,
    limits: Limits,
    outgoing: SyncMutex<OutgoingSettings>,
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
struct OutgoingSettings {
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
        Endpoint::open(listen, security, limits, Some(incoming_settings(security, limits)?))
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
        let bind_error = |source| TransportError::Bind { address, source };
        Handle::try_current().map_err(|error| bind_error(io::Error::other(error)))?;
        let (socket, warnings) = udp::open(address, limits.udp_buffer_bytes).map_err(bind_error)?;

        let accepts_connections = server.is_some();
        let mut config = EndpointConfig::default();
        if accepts_connections {
            // Lets the other side of a connection from before a restart learn at once that it is
            // over (RFC 9000, 10.3).
            config.reset_key(Arc::new(security.reset_key()));
            config.cid_generator(|| Box::new(RandomIds));
        }
        config
            .max_udp_payload_size(PACKET_BYTES_MAX)
            .expect("it is above the least that QUIC allows");

        let socket = Arc::new(QuicSocket::new(socket).map_err(bind_error)?);
        let runtime = Arc::new(TokioRuntime);
        let quinn = quinn::Endpoint::new_with_abstract_socket(config, server, socket, runtime)
            .map_err(bind_error)?;

        let (sender, receiver) = mpsc::channel(ACCEPTED_MAX);
        let inner = Arc::new(Inner {
            verification: security.verification(),
            local_addr: quinn.local_addr().map_err(bind_error)?,
            warnings,
            limits: limits.clone(),
            outgoing: SyncMutex::new(outgoing_settings(security, limits, 1)?),
            names: Names::default(),
            own: security.node().map_or_else(OnceLock::new, OnceLock::from),
            accepted: Mutex::new(receiver),
            permits: semaphore(limits.connections_max.saturating_add(NODE_CONNECTIONS_MAX)),
            clients: semaphore(limits.connections_max),
            lets_in: AtomicBool::new(true),
            acceptor: OnceLock::new(),
            quinn,
        });
        if accepts_connections {
            let accepting = accept(inner.quinn.clone(), Arc::downgrade(&inner), sender);
            inner.acceptor.get_or_init(|| tokio::spawn(accepting).abort_handle());
        }
        Ok(Endpoint { inner, log: 1 })
    }

    /// A handle to this socket for another log of these nodes. Raises the limit of connections for
    /// those of that log.
    pub(crate) fn for_log(&self, log: u32) -> Endpoint {
        self.inner.permits.add_permits(NODE_CONNECTIONS_MAX);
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
        let security = read.map_err(crypto_error)??;

        let mut outgoing = self.inner.outgoing.lock();
        if outgoing.security.is_same_as(&security) {
            return Ok(false);
        }
        let certificates = security.certificates();
        let invalid = certificates.iter().find(|found| found.is_own() && !found.is_valid());
        if let Some(warning) = invalid.and_then(CertificateStatus::warning) {
            return Err(file_error(&certificate, warning));
        }
        if security.node() != outgoing.security.node() {
            return Err(file_error(&certificate, "it is another one's"));
        }

        let limits = &self.inner.limits;
        *outgoing = outgoing_settings(&security, limits, 1)?;
        if self.inner.acceptor.get().is_some() {
            self.inner.quinn.set_server_config(Some(incoming_settings(&security, limits)?));
        }
        Ok(true)
    }

    /// The settings for connections of this handle's log. Only those of log 1 are stored.
    fn outgoing(&self) -> Result<OutgoingSettings, TransportError> {
        let of_first_log = self.inner.outgoing.lock().clone();
        if self.log == 1 {
            return Ok(of_first_log);
        }
        outgoing_settings(&of_first_log.security, &self.inner.limits, self.log)
    }

    /// When the certificates in use are valid. Empty for a throw-away certificate.
    pub(crate) fn certificates(&self) -> Vec<CertificateStatus> {
        self.inner.outgoing.lock().security.certificates()
    }

    /// Sets whether new connections are accepted, which is the default. Otherwise every caller is
    /// refused at once, and can try another node.
    pub fn let_in(&self, lets_in: bool) {
        self.inner.lets_in.store(lets_in, Ordering::Relaxed);
    }

    /// Sets the node number that is sent with a throw-away certificate, so that a caller notices a
    /// wrong node. Ignored with real certificates, which contain the number, and for a second call.
    pub fn answer_as(&self, own: NodeId) {
        let _ = self.inner.own.set(own);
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
    /// [`TransportError::NotThatNode`] if another node responded and this one did not; otherwise
    /// the error of the last address.
    pub async fn connect_peer(
        &self,
        own: NodeId,
        peer: NodeId,
        addresses: &[String],
    ) -> Result<PeerConnection, TransportError> {
        let mut failure = connect_error(format!("node {peer}"), "it has no address");
        for address in addresses {
            let targets = self.resolve(address).await.unwrap_or_else(|error| vec![Err(error)]);
            for target in targets {
                let result = match target {
                    Ok(target) => self.connect_peer_at(target, own, peer).await,
                    Err(error) => Err(error),
                };
                match result {
                    Ok(connection) => return Ok(connection),
                    // A wrong node explains more than that the other addresses did not respond.
                    Err(_) if matches!(failure, TransportError::NotThatNode { .. }) => {}
                    Err(error) => failure = error,
                }
            }
        }
        Err(failure)
    }

    async fn connect_peer_at(
        &self,
        target: SocketAddr,
        own: NodeId,
        peer: NodeId,
    ) -> Result<PeerConnection, TransportError> {
        within(self.inner.limits.handshake_max(), target, async {
            let connection = self.call(self.outgoing()?.peers, target).await?;
            greeting::call_peer(connection, self.inner.verification, own, peer).await
        })
        .await
    }

    /// Connects to a node as a client, by `host:port`. If the name has several addresses, starts
    /// after the one that responded last.
    ///
    /// # Errors
    /// [`TransportError::Connect`] if no node responds, or if it does not accept this client.
    pub async fn connect_server(&self, address: &str) -> Result<ClientConnection, TransportError> {
        let targets = self.resolve(address).await?;
        // All addresses together get 1.4 times the time of one handshake.
        let count = u32::try_from(targets.len()).unwrap_or(u32::MAX).max(1);
        let handshake_max = self.inner.limits.handshake_max();
        let time_per_target = handshake_max.min(handshake_max * 7 / 5 / count);

        let mut failure = None;
        for target in targets {
            let target = match target {
                Ok(target) => target,
                Err(error) => {
                    // Prefer the error of an address that may be used.
                    failure.get_or_insert(error);
                    continue;
                }
            };
            let handshake = within(time_per_target, target, async {
                let connection = self.call(self.outgoing()?.servers, target).await?;
                greeting::call_server(connection).await
            });
            // The address counts as silent until it responds, because the caller may stop waiting.
            self.inner.names.note_silent(address, target);
            match handshake.await {
                Ok(connection) => {
                    self.inner.names.note_responded(address, target);
                    return Ok(connection);
                }
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| connect_error(address, "it has no address")))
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
            NameError::Failed(reason) => connect_error(address, reason),
        })?;
        targets.dedup();
        Ok(targets.into_iter().map(|target| self.check_target(target)).collect())
    }

    /// ENDPOINT-3.
    fn check_target(&self, target: SocketAddr) -> Result<SocketAddr, TransportError> {
        if self.inner.verification == Verification::None && !is_loopback(target) {
            return Err(TransportError::NotLoopback(target));
        }
        Ok(target)
    }

    async fn call(
        &self,
        config: ClientConfig,
        target: SocketAddr,
    ) -> Result<quinn::Connection, TransportError> {
        let connecting = self.inner.quinn.connect_with(config, target, CALLED_NAME);
        let connecting = connecting.map_err(|error| connect_error(target, error))?;
        connecting.await.map_err(TransportError::of_connection)
    }

    /// Closes all connections and the endpoint, and waits briefly for the other sides to notice.
    pub async fn close(&self) {
        self.inner.quinn.close(CLOSED, b"the endpoint is closed");
        // Those that do not notice run into their idle time-out.
        let _ = timeout(CLOSE_MAX, self.inner.quinn.wait_idle()).await;
    }
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

fn incoming_settings(security: &Security, limits: &Limits) -> Result<ServerConfig, TransportError> {
    let crypto = QuicServerConfig::try_from(security.for_being_called()?).map_err(crypto_error)?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(limits.for_being_called());
    // Handshakes start at once, so this only covers the moment in between.
    config.max_incoming(limits.connections_max.max(1));
    Ok(config)
}

fn outgoing_settings(
    security: &Security,
    limits: &Limits,
    log: u32,
) -> Result<OutgoingSettings, TransportError> {
    let client_config = |protocol, transport| {
        let crypto = security.for_calling(&protocol_of(protocol, log))?;
        let crypto = QuicClientConfig::try_from(crypto).map_err(crypto_error)?;
        let mut config = ClientConfig::new(Arc::new(crypto));
        config.transport_config(transport);
        Ok::<_, TransportError>(config)
    };
    let peers = client_config(PEER_PROTOCOL, limits.for_calling_peers())?;
    let servers = client_config(CLIENT_PROTOCOL, limits.for_calling_servers())?;
    Ok(OutgoingSettings { security: security.clone(), peers, servers })
}

/// Runs a handshake with a time limit. A connection that ends meanwhile counts as not made.
async fn within<T>(
    time_max: Duration,
    target: SocketAddr,
    call: impl Future<Output = Result<T, TransportError>>,
) -> Result<T, TransportError> {
    match timeout(time_max, call).await {
        Ok(Err(TransportError::Closed(reason))) => Err(connect_error(target, reason)),
        Ok(result) => result,
        Err(_) => Err(connect_error(target, "it did not answer in time")),
    }
}

fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)))
}

/// Random connection ids. quinn's default ids identify the process, and packets with unknown ids
/// would get no response.
struct RandomIds;

impl ConnectionIdGenerator for RandomIds {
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
        let permit = match endpoint.permits.clone().try_acquire_owned() {
            Ok(permit) if endpoint.lets_in.load(Ordering::Relaxed) => permit,
            _ => {
                incoming.refuse();
                continue;
            }
        };

        // If many connections are open, callers have to prove their address.
        let limits = &endpoint.limits;
        let is_crowded = endpoint.permits.available_permits() < limits.connections_max / 2;
        if is_crowded && incoming.may_retry() && !incoming.remote_address_validated() {
            // Fails only if a retry is not allowed.
            let _ = incoming.retry();
            continue;
        }

        let acceptor = Acceptor {
            verification: endpoint.verification,
            own: endpoint.own.get().copied(),
            peer_window_bytes: limits.connection_window_bytes(),
            permit,
            clients: endpoint.clients.clone(),
        };
        let handshake_max = limits.handshake_max();
        let accepted = accepted.clone();
        tokio::spawn(async move {
            let handshake = async {
                let connection = incoming.await.map_err(TransportError::of_connection)?;
                greeting::accept(connection, acceptor).await
            };
            // A rejected caller has received the reason.
            if let Ok(Ok(connection)) = timeout(handshake_max, handshake).await {
                // Fails only if the endpoint was dropped.
                let _ = accepted.send(connection).await;
            }
        });
    }
}
