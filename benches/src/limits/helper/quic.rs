//! Bare QUIC: a client and a server that only transfer bytes.
//!
//! All settings that affect speed are the defaults of `cairnlog_client::transport`: TLS,
//! packets, windows, buffers and offload. The client has no certificate, which affects only the
//! handshake. Each input line uses a new connection, and connecting does not count.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnlog_benches::Result;
use cairnlog_benches::latency::{Latencies, Recorder};
use cairnlog_benches::load::record_of;
use cairnlog_client::transport::Limits;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, Connection, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    RecvStream, SendStream, ServerConfig, TokioRuntime, TransportConfig, VarInt,
};
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use crate::row::{RECORD_BYTES, WARM_UP};

/// As in `transport::limits`.
const PACKET_BYTES_MAX: u16 = 6540;
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
const SEND_WINDOW_BYTES: u64 = 20 << 20;
const DATAGRAM_BUFFER_BYTES: usize = 64 << 10;
/// The name in the certificate of node 1.
const NAME: &str = "node-1.cairnlog";
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);
const CHUNK_BYTES: usize = 256 << 10;
const SAMPLES_MAX: usize = 1 << 20;
/// The first byte of a stream selects its purpose.
const PING: u8 = b'p';
const BULK: u8 = b'b';

/// Serves clients until the input ends. The first output line is the port.
pub(super) fn run_server(tls: &Path) -> Result<()> {
    let server = server_config(&tls.join("node-1"))?;
    let runtime = runtime()?;
    let endpoint = runtime.block_on(async { endpoint(Some(server)) })?;
    super::print_line(&endpoint.local_addr()?.port().to_string())?;
    thread::spawn(|| {
        // The end of the input stops the server.
        let _ended = io::copy(&mut io::stdin().lock(), &mut io::sink());
        std::process::exit(0);
    });
    runtime.block_on(async {
        while let Some(incoming) = endpoint.accept().await {
            tokio::spawn(async move {
                let Ok(connection) = incoming.await else { return };
                while let Ok((sender, receiver)) = connection.accept_bi().await {
                    // An error means that the client has closed the connection, as after each ping.
                    tokio::spawn(async { serve_stream(sender, receiver).await.is_ok() });
                }
            });
        }
    });
    Ok(())
}

async fn serve_stream(mut sender: SendStream, mut receiver: RecvStream) -> Result<()> {
    let mut kind = [0];
    receiver.read_exact(&mut kind).await?;
    if kind == [PING] {
        let mut message = [0; RECORD_BYTES];
        loop {
            receiver.read_exact(&mut message).await?;
            sender.write_all(&message).await?;
        }
    }
    let mut length = [0; 8];
    receiver.read_exact(&mut length).await?;
    let mut left = usize::try_from(u64::from_le_bytes(length))?;
    let chunk = Bytes::from(record_of(CHUNK_BYTES));
    while left > 0 {
        let length = left.min(CHUNK_BYTES);
        sender.write_chunk(chunk.slice(..length)).await?;
        left -= length;
    }
    sender.finish()?;
    // Dropping the sender earlier would reset the stream.
    sender.stopped().await?;
    Ok(())
}

/// Responds to `ping SECONDS` with the median round trip of `RECORD_BYTES`, and `bulk BYTES` with
/// the transfer time. Both in nanoseconds.
pub(super) fn run_client(tls: &Path, port: u16) -> Result<()> {
    let config = client_config(&tls.join("client"))?;
    let target = SocketAddr::from(([127, 0, 0, 1], port));
    let runtime = runtime()?;
    super::respond_to_lines(|line| {
        runtime.block_on(async {
            let endpoint = endpoint(None)?;
            let connecting = endpoint.connect_with(config.clone(), target, NAME)?;
            let connection = timeout(CONNECT_TIME_MAX, connecting).await??;
            let nanoseconds = match line.split_once(' ') {
                Some(("ping", seconds)) => ping(&connection, seconds.parse()?).await?,
                Some(("bulk", bytes)) => bulk(&connection, bytes.parse()?).await?,
                _ => return Err(format!("unknown request: {line}").into()),
            };
            connection.close(VarInt::from_u32(0), b"");
            endpoint.wait_idle().await;
            Ok(nanoseconds.to_string())
        })
    })
}

async fn ping(connection: &Connection, seconds: f64) -> Result<f64> {
    let (mut sender, mut receiver) = connection.open_bi().await?;
    sender.write_all(&[PING]).await?;
    let mut message = record_of(RECORD_BYTES);
    let mut recorder = Recorder::new(SAMPLES_MAX);
    let began = Instant::now();
    let counted = WARM_UP + Duration::from_secs_f64(seconds);
    while began.elapsed() < counted {
        let started = Instant::now();
        sender.write_all(&message).await?;
        receiver.read_exact(&mut message).await?;
        if began.elapsed() > WARM_UP {
            recorder.record(started.elapsed().as_nanos());
        }
    }
    Ok(Latencies::merge(vec![recorder]).percentile_ns(50).ok_or("no round trip in this time")?)
}

async fn bulk(connection: &Connection, bytes: u64) -> Result<f64> {
    let started = Instant::now();
    let (mut sender, mut receiver) = connection.open_bi().await?;
    sender.write_all(&[BULK]).await?;
    sender.write_all(&bytes.to_le_bytes()).await?;
    let mut received = 0;
    while let Some(chunk) = receiver.read_chunk(usize::MAX, true).await? {
        received += u64::try_from(chunk.bytes.len())?;
    }
    if received != bytes {
        return Err(format!("received {received} of {bytes} bytes").into());
    }
    Ok(started.elapsed().as_secs_f64() * 1e9)
}

fn runtime() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

fn endpoint(server: Option<ServerConfig>) -> Result<Endpoint> {
    let limits = Limits::default();
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
    // The system may grant less, to Cairnlog as well.
    socket.set_recv_buffer_size(limits.udp_buffer_bytes)?;
    socket.set_send_buffer_size(limits.udp_buffer_bytes)?;
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())?;
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(PACKET_BYTES_MAX)?;
    Ok(Endpoint::new(config, server, socket.into(), Arc::new(TokioRuntime))?)
}

fn transport() -> Result<Arc<TransportConfig>> {
    let limits = Limits::default();
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(PACKET_BYTES_MAX);
    let idle = IdleTimeout::try_from(Duration::from_millis(limits.idle_ms))?;
    let mut config = TransportConfig::default();
    config
        .mtu_discovery_config(Some(discovery))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .keep_alive_interval(Some(Duration::from_millis(limits.keep_alive_ms)))
        .max_idle_timeout(Some(idle))
        .initial_rtt(Duration::from_millis(limits.round_trip_ms))
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
        .enable_segmentation_offload(limits.gso);
    Ok(Arc::new(config))
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn server_config(folder: &Path) -> Result<ServerConfig> {
    let chain: std::result::Result<Vec<_>, _> =
        CertificateDer::pem_file_iter(folder.join("cert.pem"))?.collect();
    let key = PrivateKeyDer::from_pem_file(folder.join("key.pem"))?;
    let tls = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain?, key)?;
    let mut config = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));
    config.transport_config(transport()?);
    Ok(config)
}

fn client_config(folder: &Path) -> Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(folder.join("ca.pem"))? {
        roots.add(root?)?;
    }
    let tls = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    config.transport_config(transport()?);
    Ok(config)
}
