//! Serves one socket. Its first bytes show whether it carries TLS, HTTP/1.1 or HTTP/2.
//!
//! Bounds: [`HEAD_BYTES_MAX`] for the head of a request (its request line and headers), and the
//! `HTTP2_` constants.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_server::frontend::{Caller, accept_tls};
use futures_util::FutureExt;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_io_timeout::TimeoutStream;

use super::activity::Activity;
use super::exchange::exchange;
use super::{Handler, Limits};
use crate::metering::Meter;

const HEAD_BYTES_MAX: u16 = 16 << 10;
/// Limits the unsent bytes that the kernel buffers. Writes then complete in small steps, so a slow
/// client is seen to make progress and does not hit the write timeout.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;
/// The first bytes of HTTP/2 without TLS.
const HTTP2_PREFACE: &[u8] = b"PRI";
/// The delay before peeking again at a socket that has received only part of [`HTTP2_PREFACE`].
const PEEK_RETRY_DELAY: Duration = Duration::from_millis(1);
const HTTP2_REQUESTS_MAX: u32 = 256;
const HTTP2_CONNECTION_WINDOW_BYTES: u32 = 1 << 20;
/// A request whose body is not being read, such as a stalled append session, must leave most of the
/// connection's flow-control window to the other requests.
const HTTP2_REQUEST_WINDOW_BYTES: u32 = HTTP2_CONNECTION_WINDOW_BYTES / 4;
const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(75);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HttpVersion {
    Http1,
    Http2,
}

/// The protocol that the first bytes on a socket indicate.
enum Protocol {
    Tls,
    Plain(HttpVersion),
}

/// A connection that was just accepted.
pub(super) struct Connection<H> {
    pub(super) handler: Arc<H>,
    pub(super) peer: IpAddr,
    pub(super) meter: Arc<Meter>,
    pub(super) activity: Arc<Activity>,
    pub(super) limits: Limits,
    /// The runtime that serves this connection. The reference count of the `Arc` measures the load
    /// of the runtime, so this clone is held until the connection ends.
    pub(super) runtime: Arc<Handle>,
}

impl<H: Handler> Connection<H> {
    /// Serves requests until either side closes the connection. Only a failed TLS handshake is
    /// reported.
    pub(super) async fn serve(self, socket: std::net::TcpStream) {
        // This registers the socket with the runtime of the current thread.
        let Ok(socket) = TcpStream::from_std(socket) else { return };
        let Ok(local_address) = socket.local_addr() else { return };
        // Errors are ignored, because these socket options only improve performance.
        let _ = socket.set_nodelay(true);
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);

        let Ok(Ok(protocol)) = timeout(self.limits.handshake, detect_protocol(&socket)).await
        else {
            return;
        };
        match protocol {
            Protocol::Plain(version) => {
                let caller = Caller::plain(self.peer, local_address.ip());
                self.serve_http(socket, caller, version).await;
            }
            // Boxed, so that a plain connection holds no memory for TLS.
            Protocol::Tls => Box::pin(self.serve_tls(socket, local_address.ip())).await,
        }
    }

    async fn serve_tls(self, socket: TcpStream, local_address: IpAddr) {
        let socket = match accept_tls(self.handler.tls(), socket, self.limits.handshake).await {
            Ok(socket) => socket,
            Err(failure) => return self.handler.report_failed_handshake(self.peer, &failure),
        };

        let (_, session) = socket.get_ref();
        self.handler.record_host(session.server_name(), local_address);
        let version = match session.alpn_protocol() {
            Some(b"h2") => HttpVersion::Http2,
            _ => HttpVersion::Http1,
        };
        let caller = Caller::encrypted(self.peer, local_address);
        self.serve_http(socket, caller, version).await;
    }

    async fn serve_http(
        self,
        socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        caller: Caller,
        version: HttpVersion,
    ) {
        // `_runtime` is bound so that this connection counts towards the runtime's load until the
        // function returns.
        let Connection { handler, meter, activity, limits, runtime: _runtime, .. } = self;
        let closing = activity.closing();
        let service = service_fn(move |request| {
            exchange(
                Arc::clone(&handler),
                Arc::clone(&activity),
                caller,
                Arc::clone(&meter),
                request,
            )
            .map(Ok::<_, Infallible>)
        });
        let mut socket = TimeoutStream::new(socket);
        socket.set_write_timeout(Some(limits.stalled_write));
        let socket = TokioIo::new(Box::pin(socket));

        // The arms are alike because hyper's two connection types share no trait for a graceful
        // shutdown. After the shutdown, awaiting the connection finishes the responses in flight.
        match version {
            HttpVersion::Http1 => {
                let mut connection = pin!(http1_settings().serve_connection(socket, service));
                tokio::select! {
                    _ = connection.as_mut() => return,
                    () = closing => connection.as_mut().graceful_shutdown(),
                }
                let _ = connection.await;
            }
            HttpVersion::Http2 => {
                let mut connection = Box::pin(http2_settings().serve_connection(socket, service));
                tokio::select! {
                    _ = connection.as_mut() => return,
                    () = closing => connection.as_mut().graceful_shutdown(),
                }
                let _ = connection.await;
            }
        }
    }
}

/// Waits for the first bytes on a socket and identifies the protocol, without consuming the bytes.
async fn detect_protocol(socket: &TcpStream) -> io::Result<Protocol> {
    let mut buffer = [0; HTTP2_PREFACE.len()];
    loop {
        let length = socket.peek(&mut buffer).await?;
        match &buffer[..length] {
            [] => return Err(io::ErrorKind::UnexpectedEof.into()),
            [TLS_HANDSHAKE, ..] => return Ok(Protocol::Tls),
            HTTP2_PREFACE => return Ok(Protocol::Plain(HttpVersion::Http2)),
            // `peek` would return the same bytes again immediately, so sleep to avoid spinning.
            partial if HTTP2_PREFACE.starts_with(partial) => sleep(PEEK_RETRY_DELAY).await,
            _ => return Ok(Protocol::Plain(HttpVersion::Http1)),
        }
    }
}

fn http1_settings() -> http1::Builder {
    let mut builder = http1::Builder::new();
    // The periodic check for idle connections already limits the time for receiving headers, and is
    // cheaper than a timer for each request.
    builder.header_read_timeout(None).max_buf_size(HEAD_BYTES_MAX.into());
    builder
}

fn http2_settings() -> http2::Builder<TokioExecutor> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(HTTP2_REQUESTS_MAX)
        .initial_connection_window_size(HTTP2_CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(HTTP2_REQUEST_WINDOW_BYTES)
        .keep_alive_interval(HTTP2_PING_INTERVAL)
        .max_header_list_size(HEAD_BYTES_MAX.into());
    builder
}
