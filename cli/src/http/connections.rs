//! Accepts HTTP connections, plain and encrypted, with HTTP/1.1 and HTTP/2, and limits their
//! number. Neither slow clients nor many clients keep a probe from its answer (row I5 of the fault
//! matrix).
//!
//! Invariants
//!  C1. A new connection is served at once. If there are too many already, the oldest idle one
//!      ends, or else the oldest one without an append: after its answer, and events at once.
//!      Beyond an eighth more, it is cut off.
//!                                        tests `the_newest_is_answered`, `events_make_room`
//!  C2. A connection is closed if it has no request for some time, also if it sends a head slowly.
//!                                                             test `a_slow_head_is_not_waited_for`
//!  C3. When the server stops, answers that are on their way are finished.
//!      test `an_answer_is_finished`
//!  C4. A slow client gets a long answer. One that reads nothing is disconnected.
//!      test `a_slow_client_gets_everything`
//!  C5. A reader of events connects again after a 503.
//!      test `readers_of_events_come_back`
//!  C6. A connection stays on one thread, which keeps the order of its requests. A new one goes to
//!      the thread with the fewest.
//!                                                             test `threads_share_the_connections`
//!
//! All limits are for all threads together.
//!
//! Bounds: [`Limits`], and [`HEAD_BYTES_MAX`] for a request head.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::iter::{from_fn, once};
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode};
use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tokio_io_timeout::TimeoutStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

use super::access::{Caller, needs_length};
use super::common::{CanEnd, EVENTS};
use super::request_body;
use super::s2;

const HEAD_BYTES_MAX: usize = 16 << 10;
/// The kernel takes only so many bytes ahead of the client, so that this process sees a slow one
/// read.
const UNSENT_BYTES: u32 = 128 << 10;
/// Pause after an error of `accept`, such as too many open files.
const PAUSE: Duration = Duration::from_millis(200);
/// The first request has to come before so many looks at the connection.
const HEAD_LOOKS: u32 = 5;
/// Time between two signs that a client of HTTP/2 is there.
const PING: Duration = Duration::from_secs(75);
/// Fewer open files limit the connections so much that `serve` warns.
const FILES_MIN: u64 = 4096;
/// Longer answers are sent in parts of this length.
const SENT_BYTES: usize = 256 << 10;
/// The first byte of a connection with TLS.
const TLS_HANDSHAKE: u8 = 0x16;
/// HTTP/2 without TLS begins with this.
const HTTP2_START: &[u8] = b"PRI";
/// HTTP/2: requests at once on a connection, and bytes that it may send ahead.
const REQUESTS_MAX: u32 = 256;
const WINDOW_BYTES: u32 = 1 << 20;

/// Limits for connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Open connections.
    pub(super) connections: usize,
    /// Time for the first bytes, and for the handshake of TLS.
    pub(super) first: Duration,
    /// Time for the head of the first request.
    pub(super) head: Duration,
    /// Looks that find no request, five in the time for a head. Load balancers close idle
    /// connections after up to 600 s, and lose a request if the server does so before.
    pub(super) idle_looks: u32,
    /// Time without a byte that the client takes. One that reads 100 kB/s may take several MB at
    /// once, and then nothing for 50 s. `TCP_USER_TIMEOUT` counts such a client as gone.
    pub(super) stalled: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        // The log needs files too.
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2;
        let connections = usize::try_from(files).unwrap_or(usize::MAX).clamp(128, 16 << 10);
        let [first, head, stalled] = [5, 75, 120].map(Duration::from_secs);
        Limits { connections, first, head, idle_looks: 42, stalled }
    }
}

/// Lets this process open as many files as it may. Returns a warning if that is not enough for many
/// connections.
pub(crate) fn raise_open_files() -> Option<String> {
    let files = getrlimit(Resource::Nofile);
    // Some systems refuse "unlimited". The limit then stays as it was.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    let files = getrlimit(Resource::Nofile).current.filter(|files| *files < FILES_MIN)?;
    Some(format!(
        "this process may open {files} files, which limits connections over HTTP to {}: raise the hard limit of open files",
        Limits::default().connections
    ))
}

/// Answers requests.
pub(super) trait Answering: Send + Sync + 'static {
    fn answer(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> impl Future<Output = Response<Body>> + Send;

    /// The certificate, if the server has one.
    fn tls(&self) -> Option<Arc<ServerConfig>>;
}

/// The open connections.
#[derive(Debug)]
pub(super) struct Connections {
    limits: Limits,
    open: Mutex<VecDeque<(AbortHandle, Arc<Activity>)>>,
    is_ending: AtomicBool,
}

/// What a connection is doing.
#[derive(Debug, Default)]
struct Activity {
    /// Requests without an answer, and answers on their way.
    exchanges: AtomicUsize,
    /// Those that change something.
    appends: AtomicUsize,
    has_asked: AtomicBool,
    /// Looks by `close_idle` that found no exchange.
    idle_looks: AtomicU32,
    is_ending: watch::Sender<bool>,
}

impl Activity {
    /// Returns when the connection has to end.
    fn ending(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_ending = self.is_ending.subscribe();
        async move { drop(is_ending.wait_for(|is_ending| *is_ending).await) }
    }
}

impl Connections {
    pub(super) fn new(limits: Limits) -> Connections {
        Connections { limits, open: Mutex::default(), is_ending: AtomicBool::new(false) }
    }

    /// Finishes all answers, and closes the connections. New ones are still accepted.
    pub(super) async fn end(&self, most: Duration) {
        self.is_ending.store(true, Ordering::SeqCst);
        for (_, activity) in &*self.open.lock() {
            activity.is_ending.send_replace(true);
        }
        let all_ended = async {
            while self.open.lock().iter().any(|(connection, _)| !connection.is_finished()) {
                sleep(Duration::from_millis(5)).await;
            }
        };
        drop(timeout(most, all_ended).await);
    }

    /// Closes connections that had no request for too long.
    async fn close_idle(self: Arc<Self>) {
        loop {
            sleep(self.limits.head / HEAD_LOOKS).await;
            self.open.lock().retain(|(connection, activity)| {
                let has_asked = activity.has_asked.load(Ordering::Relaxed);
                let most = if has_asked { self.limits.idle_looks } else { HEAD_LOOKS };
                if activity.exchanges.load(Ordering::Relaxed) > 0 {
                    activity.idle_looks.store(0, Ordering::Relaxed);
                } else if activity.idle_looks.fetch_add(1, Ordering::Relaxed) >= most {
                    connection.abort();
                }
                !connection.is_finished()
            });
        }
    }

    /// Serves until the process ends, also on these threads. Each connection stays on one.
    pub(super) async fn serve<A: Answering>(
        self: Arc<Self>,
        listener: TcpListener,
        site: Arc<A>,
        threads: Vec<Handle>,
    ) {
        let threads: Vec<_> = once(Handle::current()).chain(threads).map(Arc::new).collect();
        tokio::spawn(Arc::clone(&self).close_idle());
        loop {
            let accepted = listener.accept().await;
            let accepted = accepted.and_then(|(stream, peer)| Ok((stream.into_std()?, peer)));
            let Ok((stream, peer)) = accepted else {
                sleep(PAUSE).await;
                continue;
            };
            // Each connection has a clone of the handle, so this is the thread with the fewest.
            let thread = threads.iter().min_by_key(|thread| Arc::strong_count(thread));
            let thread = Arc::clone(thread.expect("there is one"));
            let activity = Arc::new(Activity::default());
            let connection = Connection {
                site: Arc::clone(&site),
                peer: peer.ip(),
                activity: Arc::clone(&activity),
                limits: self.limits,
                _thread: Arc::clone(&thread),
            };
            self.make_room();
            let task = thread.spawn(connection.serve(stream)).abort_handle();
            self.open.lock().push_back((task, Arc::clone(&activity)));
            if self.is_ending.load(Ordering::SeqCst) {
                activity.is_ending.send_replace(true);
            }
        }
    }

    fn make_room(&self) {
        let most = self.limits.connections;
        let mut open = self.open.lock();
        if open.len() < most {
            return;
        }
        open.retain(|(connection, _)| !connection.is_finished());
        let oldest = |is_spare: &dyn Fn(&Activity) -> bool| {
            open.iter().position(|(_, activity)| is_spare(activity))
        };
        let appends = |activity: &Activity| activity.appends.load(Ordering::Relaxed) > 0;
        if open.len() >= most * 9 / 8 {
            let oldest = oldest(&|activity| !appends(activity)).unwrap_or(0);
            if let Some((connection, _)) = open.remove(oldest) {
                connection.abort();
            }
        } else if open.len() >= most {
            let is_idle = |activity: &Activity| activity.idle_looks.load(Ordering::Relaxed) > 0;
            let stays = |activity: &Activity| !*activity.is_ending.borrow();
            let oldest = oldest(&|activity| stays(activity) && is_idle(activity))
                .or_else(|| oldest(&|activity| stays(activity) && !appends(activity)));
            if let Some(oldest) = oldest {
                open[oldest].1.is_ending.send_replace(true);
            }
        }
    }
}

struct Connection<A> {
    site: Arc<A>,
    peer: IpAddr,
    activity: Arc<Activity>,
    limits: Limits,
    _thread: Arc<Handle>,
}

impl<A: Answering> Connection<A> {
    async fn serve(self, stream: std::net::TcpStream) {
        // From now on, the runtime of this thread watches it.
        let Ok(stream) = TcpStream::from_std(stream) else { return };
        let Ok(own) = stream.local_addr() else { return };
        // Errors cost speed only.
        let _ = stream.set_nodelay(true);
        let _ = SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES);
        let mut first = [0; HTTP2_START.len()];
        let begun = timeout(self.limits.first, async {
            loop {
                match stream.peek(&mut first).await? {
                    // The rest of the word is on its way.
                    length @ 1..3 if HTTP2_START.starts_with(&first[..length]) => {
                        sleep(Duration::from_millis(1)).await;
                    }
                    length => return Ok::<_, std::io::Error>(length),
                }
            }
        });
        let Ok(Ok(1..)) = begun.await else { return };
        if first[0] != TLS_HANDSHAKE {
            let caller = Caller::new(self.peer, own.ip(), false);
            return self.exchange(stream, caller, first == HTTP2_START).await;
        }
        // Boxed, so that a plain connection has no memory for what it does not use.
        Box::pin(self.serve_encrypted(stream, own.ip())).await;
    }

    async fn serve_encrypted(self, stream: TcpStream, own: IpAddr) {
        let Some(tls) = self.site.tls() else { return };
        let accepted = timeout(self.limits.first, TlsAcceptor::from(tls).accept(stream)).await;
        if let Ok(Ok(stream)) = accepted {
            let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
            let caller = Caller::new(self.peer, own, true);
            self.exchange(stream, caller, is_http2).await;
        }
    }

    /// Exchanges requests and answers until one side ends the connection. Its result is of no
    /// interest.
    async fn exchange(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        caller: Caller,
        is_http2: bool,
    ) {
        let Connection { site, activity, limits, .. } = self;
        let mut is_ending = pin!(activity.ending());
        let service = service_fn(move |mut request: Request<Incoming>| {
            let site = Arc::clone(&site);
            let activity = Arc::clone(&activity);
            async move {
                let exchange = Exchange::new(activity, !request.method().is_safe());
                let is_event_source = request.method() == Method::GET
                    && request.headers().get(ACCEPT).is_some_and(|kind| kind == EVENTS);
                let is_of_s2 = is_event_source && s2::owns(request.uri().path());
                if needs_length(request.version(), request.headers()) {
                    // A compressed answer has none.
                    request.headers_mut().remove(ACCEPT_ENCODING);
                }
                let mut response = site.answer(caller, request.map(request_body::read_on)).await;
                if matches!(response.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) {
                    response.headers_mut().remove(CONTENT_LENGTH);
                }
                if is_event_source && response.status() == StatusCode::SERVICE_UNAVAILABLE {
                    response = Box::pin(as_events(response, is_of_s2)).await;
                }
                if response.extensions().get::<CanEnd>().is_some() {
                    let ending = Box::pin(exchange.activity.ending());
                    response = response
                        .map(|body| Body::from_stream(body.into_data_stream().take_until(ending)));
                }
                let length = response.body().size_hint();
                if length.upper().is_none_or(|most| most > SENT_BYTES as u64) {
                    if let Some(length) = length.exact() {
                        response.headers_mut().insert(CONTENT_LENGTH, length.into());
                    }
                    response = response.map(|body| in_parts(body, exchange));
                }
                Ok::<_, Infallible>(response)
            }
        });
        let mut stream = TimeoutStream::new(stream);
        stream.set_write_timeout(Some(limits.stalled));
        let stream = TokioIo::new(Box::pin(stream));
        if is_http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.timer(TokioTimer::new()).max_concurrent_streams(REQUESTS_MAX);
            builder
                .initial_connection_window_size(WINDOW_BYTES)
                .initial_stream_window_size(WINDOW_BYTES);
            builder.keep_alive_interval(PING).max_header_list_size(16 << 10);
            let mut connection = Box::pin(builder.serve_connection(stream, service));
            tokio::select! {
                _ = connection.as_mut() => return,
                () = &mut is_ending => connection.as_mut().graceful_shutdown(),
            }
            drop(connection.await);
        } else {
            let mut builder = http1::Builder::new();
            // `close_idle` limits the time for a head: a timer for each request would cost more.
            builder.header_read_timeout(None).max_buf_size(HEAD_BYTES_MAX);
            let mut connection = pin!(builder.serve_connection(stream, service));
            tokio::select! {
                _ = connection.as_mut() => return,
                () = &mut is_ending => connection.as_mut().graceful_shutdown(),
            }
            drop(connection.await);
        }
    }
}

/// An `EventSource` gives up after a 503. It connects again after events, also if there was none.
async fn as_events(refusal: Response<Body>, is_of_s2: bool) -> Response<Body> {
    let (mut head, body) = refusal.into_parts();
    head.status = StatusCode::OK;
    head.headers.insert(CONTENT_TYPE, HeaderValue::from_static(EVENTS));
    head.headers.remove(CONTENT_LENGTH);
    let events = if is_of_s2 { s2::refusal_event(body).await } else { Body::from(":\n\n") };
    Response::from_parts(head, events)
}

/// Counts a request until its answer is sent.
#[derive(Debug)]
struct Exchange {
    activity: Arc<Activity>,
    is_append: bool,
}

impl Exchange {
    fn new(activity: Arc<Activity>, is_append: bool) -> Exchange {
        activity.exchanges.fetch_add(1, Ordering::Relaxed);
        activity.appends.fetch_add(usize::from(is_append), Ordering::Relaxed);
        activity.idle_looks.store(0, Ordering::Relaxed);
        activity.has_asked.store(true, Ordering::Relaxed);
        Exchange { activity, is_append }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.activity.exchanges.fetch_sub(1, Ordering::Relaxed);
        self.activity.appends.fetch_sub(usize::from(self.is_append), Ordering::Relaxed);
    }
}

/// A long answer in small parts, so that the exchange lasts until the client has almost everything.
fn in_parts(body: Body, exchange: Exchange) -> Body {
    let parts = body.into_data_stream().map_ok(move |mut data| {
        let _lasts = &exchange;
        let next = move || {
            let length = data.len().min(SENT_BYTES);
            (length > 0).then(|| Ok::<_, axum::Error>(data.split_to(length)))
        };
        stream::iter(from_fn(next))
    });
    Body::from_stream(parts.try_flatten())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream;
    use std::io::{Read, Write};
    use std::net::{SocketAddr, TcpStream};
    use std::time::Instant;

    const HEAD: &[u8] = b"GET /x HTTP/1.1\r\nHost: x\r\n";
    const SHORT: Duration = Duration::from_secs(2);
    const LIMITS: Limits =
        Limits { connections: 128, first: SHORT, head: SHORT, idle_looks: 5, stalled: SHORT };
    /// More than the kernels keep for both sides.
    const LONG_BYTES: usize = 48 << 20;

    /// Answers after a moment. `/long` has a long answer, and `/events` one without an end.
    struct Slow(Duration);

    impl Answering for Slow {
        async fn answer(self: Arc<Self>, _: Caller, request: Request<Body>) -> Response<Body> {
            sleep(self.0).await;
            match request.uri().path() {
                "/long" => Response::new(vec![b'x'; LONG_BYTES].into()),
                "/thread" => Response::new(format!("{:?}", std::thread::current().id()).into()),
                "/events" => {
                    let first = stream::iter([Ok::<_, Infallible>("first")]);
                    let body = Body::from_stream(first.chain(stream::pending()));
                    let mut response = Response::new(body);
                    response.extensions_mut().insert(CanEnd);
                    response
                }
                path if path.starts_with("/v1/") => {
                    let text = r#"{"code":"unavailable","message":"no leader"}"#;
                    let mut response = Response::new(text.into());
                    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
                    response
                }
                _ => Response::new("yes".into()),
            }
        }

        fn tls(&self) -> Option<Arc<ServerConfig>> {
            None
        }
    }

    /// Serves on two threads of its own, as in the server. Ends the connections after some time.
    fn serving(slow: Duration, ends: Duration) -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let runtime =
            || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let first = runtime();
        let second = runtime();
        let more = vec![second.handle().clone()];
        std::thread::spawn(move || second.block_on(std::future::pending::<()>()));
        std::thread::spawn(move || {
            first.block_on(async {
                let connections = Arc::new(Connections::new(LIMITS));
                let listener = TcpListener::from_std(listener).unwrap();
                tokio::spawn(Arc::clone(&connections).serve(listener, Arc::new(Slow(slow)), more));
                sleep(ends).await;
                connections.end(Duration::from_secs(5)).await;
            });
        });
        address
    }

    const LATER: Duration = Duration::from_secs(3600);

    fn begun(address: SocketAddr) -> TcpStream {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(LIMITS.head * 4)).unwrap();
        stream.write_all(HEAD).unwrap();
        stream
    }

    fn finished(mut stream: TcpStream) -> String {
        stream.write_all(b"Connection: close\r\n\r\n").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        text
    }

    /// C1, I8.
    #[test]
    fn the_newest_is_answered() {
        let address = serving(Duration::ZERO, LATER);
        let mut slow: Vec<_> = (0..2 * LIMITS.connections).map(|_| begun(address)).collect();
        let since = Instant::now();
        assert!(finished(begun(address)).ends_with("yes"));
        assert!(since.elapsed() < LIMITS.head, "no head has timed out yet");
        // The oldest connections are closed, the newest continue.
        let newest = slow.pop().unwrap();
        assert!(finished(newest).ends_with("yes"));
        let mut oldest = slow.swap_remove(0);
        assert!(matches!(oldest.read(&mut [0; 10]), Ok(0) | Err(_)));
    }

    /// C1.
    #[test]
    fn events_make_room() {
        let address = serving(Duration::ZERO, LATER);
        let mut readers: VecDeque<_> = (0..LIMITS.connections + 9)
            .map(|_| {
                let mut stream = TcpStream::connect(address).unwrap();
                stream.set_read_timeout(Some(SHORT * 10)).unwrap();
                stream.write_all(b"GET /events HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
                let mut text = Vec::new();
                let mut part = [0; 500];
                while !text.ends_with(b"first\r\n") {
                    let length = stream.read(&mut part).unwrap();
                    assert_ne!(length, 0);
                    text.extend_from_slice(&part[..length]);
                }
                stream
            })
            .collect();
        let mut end = String::new();
        readers.pop_front().unwrap().read_to_string(&mut end).unwrap();
        assert_eq!(end, "0\r\n\r\n", "a whole answer");
        let newest = readers.pop_back().unwrap();
        newest.set_nonblocking(true).unwrap();
        assert!((&newest).read(&mut [0; 9]).is_err(), "it goes on");
    }

    /// C6.
    #[test]
    fn threads_share_the_connections() {
        let address = serving(Duration::ZERO, LATER);
        let mut open = Vec::new();
        let mut threads = std::collections::BTreeMap::new();
        for _ in 0..8 {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.set_read_timeout(Some(SHORT * 10)).unwrap();
            let mut ask = || {
                stream.write_all(b"GET /thread HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
                let mut text = String::new();
                let mut byte = [0];
                while !text.ends_with(')') {
                    stream.read_exact(&mut byte).unwrap();
                    text.push(char::from(byte[0]));
                }
                text.split("\r\n\r\n").nth(1).unwrap().to_owned()
            };
            let thread = ask();
            assert_eq!(ask(), thread);
            *threads.entry(thread).or_insert(0) += 1;
            open.push(stream);
        }
        assert_eq!(threads.into_values().collect::<Vec<_>>(), [4, 4]);
    }

    /// C5. An `EventSource` wants 200, and clients of S2 an error.
    #[test]
    fn readers_of_events_come_back() {
        let address = serving(Duration::ZERO, LATER);
        let ask = |path: &str, accept: &str| {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.set_read_timeout(Some(SHORT * 10)).unwrap();
            write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nAccept: {accept}\r\n").unwrap();
            finished(stream)
        };
        let events = ask("/v1/streams/tea/records", EVENTS);
        let error = r#"{"code":"server_draining","message":"no leader"}"#;
        assert!(events.starts_with("HTTP/1.1 200 "), "{events}");
        assert!(events.ends_with(&format!("\r\n\r\nevent: error\ndata: {error}\n\n")), "{events}");
        assert!(ask("/v1/stream/tea", EVENTS).ends_with("\r\n\r\n:\n\n"));
        assert!(ask("/v1/streams/tea/records", "*/*").starts_with("HTTP/1.1 503 "));
    }

    /// C3.
    #[test]
    fn an_answer_is_finished() {
        let address = serving(Duration::from_millis(600), Duration::from_millis(300));
        let mut client = begun(address);
        client.write_all(b"\r\n").unwrap();
        let mut text = String::new();
        client.read_to_string(&mut text).unwrap();
        assert!(text.ends_with("yes"), "{text:?}");
    }

    /// C4, I6.
    #[test]
    fn a_slow_client_gets_everything() {
        let address = serving(Duration::ZERO, LATER);
        let ask = || {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.set_read_timeout(Some(LIMITS.stalled * 4)).unwrap();
            stream.write_all(b"GET /long HTTP/1.0\r\n\r\n").unwrap();
            stream
        };
        let mut slow = ask();
        let mut stalled = ask();
        let since = Instant::now();
        let mut taken = 0;
        let mut part = vec![0; 4 << 20];
        // Each pause is shorter than the limit, and all are longer.
        while since.elapsed() < LIMITS.stalled * 2 {
            std::thread::sleep(LIMITS.stalled / 8);
            taken += slow.read(&mut part).unwrap();
        }
        taken += slow.read_to_end(&mut Vec::new()).unwrap();
        assert!(taken > LONG_BYTES, "{taken} bytes");
        let mut part = Vec::new();
        assert!(matches!(stalled.read_to_end(&mut part), Ok(_) | Err(_)));
        assert!(part.len() < LONG_BYTES, "{} bytes", part.len());
    }

    /// C2, I8.
    #[test]
    fn a_slow_head_is_not_waited_for() {
        let address = serving(Duration::ZERO, LATER);
        let mut slow = begun(address);
        let mut idle = begun(address);
        let mut silent = TcpStream::connect(address).unwrap();
        idle.write_all(b"\r\n").unwrap();
        let since = Instant::now();
        // Sending a line from time to time does not extend the limit.
        for _ in 0..3 {
            std::thread::sleep(Duration::from_millis(500));
            slow.write_all(b"A: b\r\n").unwrap();
        }
        let mut answer = Vec::new();
        assert!(matches!(slow.read_to_end(&mut answer), Ok(_) | Err(_)));
        assert!(!answer.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&answer));
        let mut answer = String::new();
        idle.read_to_string(&mut answer).unwrap();
        assert!(answer.ends_with("yes"), "{answer}");
        assert_eq!(silent.read(&mut [0; 10]).unwrap(), 0);
        assert!(since.elapsed() < LIMITS.head * 2, "{:?}", since.elapsed());
    }
}
