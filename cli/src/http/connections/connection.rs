//! Serves one socket. Its first bytes show whether it carries TLS, HTTP/1.1 or HTTP/2.
//!
//! Bounds: [`HEAD_BYTES_MAX`] for the head of a request, and the `HTTP2_` constants.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_replication::frontend::Caller;
use futures_util::FutureExt;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_io_timeout::TimeoutStream;
use tokio_rustls::TlsAcceptor;

use super::activity::Activity;
use super::exchange::exchange;
use super::{Handler, Limits};

const HEAD_BYTES_MAX: u16 = 16 << 10;
/// The kernel accepts only this many unsent bytes, so that this process sees a slow client make
/// progress.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// The first byte of a connection with TLS.
const TLS_HANDSHAKE: u8 = 0x16;
/// The first bytes of HTTP/2 without TLS.
const HTTP2_PREFACE: &[u8] = b"PRI";
/// The pause before peeking again at a socket that has only a part of [`HTTP2_PREFACE`].
const PEEK_PAUSE: Duration = Duration::from_millis(1);
const HTTP2_REQUESTS_MAX: u32 = 256;
/// The bytes that a client may send ahead, on the connection and in each request.
const HTTP2_WINDOW_BYTES: u32 = 1 << 20;
const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(75);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HttpVersion {
    Http1,
    Http2,
}

/// What the first bytes on a socket are the beginning of.
enum Opening {
    Tls,
    Plain(HttpVersion),
}

/// A connection that was just accepted.
pub(super) struct Connection<H> {
    pub(super) handler: Arc<H>,
    pub(super) peer: IpAddr,
    pub(super) activity: Arc<Activity>,
    pub(super) limits: Limits,
    /// Held until the connection ends, so that it counts as load of its thread.
    pub(super) thread: Arc<Handle>,
}

impl<H: Handler> Connection<H> {
    /// Serves requests until one side ends the connection. Errors just end it too.
    pub(super) async fn serve(self, socket: std::net::TcpStream) {
        // This registers the socket with the runtime of the current thread.
        let Ok(socket) = TcpStream::from_std(socket) else { return };
        let Ok(own) = socket.local_addr() else { return };
        // If these options cannot be set, the connection is only slower.
        let _ = socket.set_nodelay(true);
        let _ = SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);

        let Ok(Ok(opening)) = timeout(self.limits.handshake, peek_opening(&socket)).await else {
            return;
        };
        match opening {
            Opening::Plain(version) => {
                let caller = Caller::plain(self.peer, own.ip());
                self.serve_http(socket, caller, version).await;
            }
            // Boxed, so that a plain connection holds no memory for TLS.
            Opening::Tls => Box::pin(self.serve_tls(socket, own.ip())).await,
        }
    }

    async fn serve_tls(self, socket: TcpStream, own: IpAddr) {
        let Some(tls) = self.handler.tls() else { return };
        let handshake = TlsAcceptor::from(tls).accept(socket);
        let Ok(Ok(socket)) = timeout(self.limits.handshake, handshake).await else { return };

        let (_, session) = socket.get_ref();
        let version = match session.alpn_protocol() {
            Some(b"h2") => HttpVersion::Http2,
            _ => HttpVersion::Http1,
        };
        let caller = Caller::encrypted(self.peer, own);
        self.serve_http(socket, caller, version).await;
    }

    async fn serve_http(
        self,
        socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        caller: Caller,
        version: HttpVersion,
    ) {
        let Connection { handler, activity, limits, thread: _thread, .. } = self;
        let closing = activity.closing();
        let service = service_fn(move |request| {
            exchange(Arc::clone(&handler), Arc::clone(&activity), caller, request)
                .map(Ok::<_, Infallible>)
        });
        let mut socket = TimeoutStream::new(socket);
        socket.set_write_timeout(Some(limits.stalled_write));
        let socket = TokioIo::new(Box::pin(socket));

        // The two kinds of connection have no trait for a graceful shutdown in common.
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

/// Waits for the first bytes on a socket, and leaves them there.
async fn peek_opening(socket: &TcpStream) -> io::Result<Opening> {
    let mut buffer = [0; HTTP2_PREFACE.len()];
    loop {
        let length = socket.peek(&mut buffer).await?;
        match &buffer[..length] {
            [] => return Err(io::ErrorKind::UnexpectedEof.into()),
            [TLS_HANDSHAKE, ..] => return Ok(Opening::Tls),
            HTTP2_PREFACE => return Ok(Opening::Plain(HttpVersion::Http2)),
            partial if HTTP2_PREFACE.starts_with(partial) => sleep(PEEK_PAUSE).await,
            _ => return Ok(Opening::Plain(HttpVersion::Http1)),
        }
    }
}

fn http1_settings() -> http1::Builder {
    let mut builder = http1::Builder::new();
    // The sweep for idle connections limits the time for a head. A timer for each request would
    // cost more.
    builder.header_read_timeout(None).max_buf_size(HEAD_BYTES_MAX.into());
    builder
}

fn http2_settings() -> http2::Builder<TokioExecutor> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(HTTP2_REQUESTS_MAX)
        .initial_connection_window_size(HTTP2_WINDOW_BYTES)
        .initial_stream_window_size(HTTP2_WINDOW_BYTES)
        .keep_alive_interval(HTTP2_PING_INTERVAL)
        .max_header_list_size(HEAD_BYTES_MAX.into());
    builder
}
