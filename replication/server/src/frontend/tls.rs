//! The TLS handshake with a client that has connected over TCP.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::transport::HandshakeFailure;
use rustls::ServerConfig;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// Runs the server's side of the handshake. `config` is `None` if the server has no certificate.
///
/// # Errors
/// The server has no certificate, or the handshake fails or exceeds `time_limit`.
pub async fn accept_tls(
    config: Option<Arc<ServerConfig>>,
    socket: TcpStream,
    time_limit: Duration,
) -> Result<TlsStream<TcpStream>, HandshakeFailure> {
    let config = config.ok_or_else(HandshakeFailure::without_server_certificate)?;
    let accepted = timeout(time_limit, TlsAcceptor::from(config).accept(socket)).await;
    let accepted = accepted.unwrap_or_else(|elapsed| Err(elapsed.into()));
    accepted.map_err(|error| HandshakeFailure::of_tcp(&error))
}
