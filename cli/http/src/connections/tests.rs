//! Tests of the connections, with a stand-in for the HTTP server.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{Request, Response, StatusCode};
use cairnlog_server::frontend::{Caller, HandshakeFailure};
use futures_util::{StreamExt, stream};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_rustls::rustls::ServerConfig;

use super::{Connections, Handler, Limits};
use crate::common::response::{EVENT_STREAM, Resumable};
use crate::metering::Meter;

const HEAD: &[u8] = b"GET /x HTTP/1.1\r\nHost: x\r\n";
const SHORT: Duration = Duration::from_secs(2);
const LIMITS: Limits = Limits {
    connections: 128,
    handshake: SHORT,
    first_head: SHORT,
    idle_sweeps: 5,
    stalled_write: SHORT,
};
/// More than the kernels keep for both sides.
const LONG_BYTES: usize = 48 << 20;

/// Responds after a delay. `/long` has a long response, and `/events` one without an end.
struct Slow(Duration);

impl Handler for Slow {
    fn meter(&self, peer: IpAddr) -> Meter {
        Meter::new(peer, None)
    }

    async fn respond(
        self: Arc<Self>,
        _: Caller,
        _: Arc<Meter>,
        request: Request<Body>,
    ) -> Response<Body> {
        sleep(self.0).await;
        match request.uri().path() {
            "/long" => Response::new(vec![b'x'; LONG_BYTES].into()),
            "/thread" => Response::new(format!("{:?}", std::thread::current().id()).into()),
            "/events" => {
                let first = stream::iter([Ok::<_, Infallible>("first")]);
                let body = Body::from_stream(first.chain(stream::pending()));
                let mut response = Response::new(body);
                response.extensions_mut().insert(Resumable);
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

    fn record_host(&self, _: Option<&str>, _: IpAddr) {}

    fn report_failed_handshake(&self, _: IpAddr, _: &HandshakeFailure) {}
}

/// Serves on two threads of its own, as in the server. Each response takes `delay`, and the
/// server shuts down after `lifetime`.
fn serve(delay: Duration, lifetime: Duration) -> SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let first = runtime();
    let second = runtime();
    let more = vec![second.handle().clone()];
    std::thread::spawn(move || second.block_on(std::future::pending::<()>()));
    std::thread::spawn(move || {
        first.block_on(async {
            let connections = Arc::new(Connections::new(LIMITS));
            let listener = TcpListener::from_std(listener).unwrap();
            tokio::spawn(Arc::clone(&connections).serve(listener, Arc::new(Slow(delay)), more));
            sleep(lifetime).await;
            connections.shut_down(Duration::from_secs(5)).await;
        });
    });
    address
}

const LATER: Duration = Duration::from_secs(3600);

fn begin_request(address: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(LIMITS.first_head * 4)).unwrap();
    stream.write_all(HEAD).unwrap();
    stream
}

fn finish_request(mut stream: TcpStream) -> String {
    stream.write_all(b"Connection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

/// HTTPCONN-1, I8.
#[test]
fn the_newest_gets_a_response() {
    let address = serve(Duration::ZERO, LATER);
    let mut slow: Vec<_> = (0..2 * LIMITS.connections).map(|_| begin_request(address)).collect();
    let started = Instant::now();
    assert!(finish_request(begin_request(address)).ends_with("yes"));
    assert!(started.elapsed() < LIMITS.first_head, "no head has timed out yet");
    // The oldest connections are closed, the newest continue.
    let newest = slow.pop().unwrap();
    assert!(finish_request(newest).ends_with("yes"));
    let mut oldest = slow.swap_remove(0);
    assert!(matches!(oldest.read(&mut [0; 10]), Ok(0) | Err(_)));
}

/// HTTPCONN-1.
#[test]
fn events_make_room() {
    let address = serve(Duration::ZERO, LATER);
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

/// HTTPCONN-6.
#[test]
fn threads_share_the_connections() {
    let address = serve(Duration::ZERO, LATER);
    let mut open = Vec::new();
    let mut threads = std::collections::BTreeMap::new();
    for _ in 0..8 {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(SHORT * 10)).unwrap();
        let mut request = || {
            stream.write_all(b"GET /thread HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
            let mut text = String::new();
            let mut byte = [0];
            while !text.ends_with(')') {
                stream.read_exact(&mut byte).unwrap();
                text.push(char::from(byte[0]));
            }
            text.split("\r\n\r\n").nth(1).unwrap().to_owned()
        };
        let thread = request();
        assert_eq!(request(), thread);
        *threads.entry(thread).or_insert(0) += 1;
        open.push(stream);
    }
    assert_eq!(threads.into_values().collect::<Vec<_>>(), [4, 4]);
}

/// HTTPCONN-5. An `EventSource` wants 200, and clients of S2 an error.
#[test]
fn readers_of_events_come_back() {
    let address = serve(Duration::ZERO, LATER);
    let request = |path: &str, accept: &str| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(SHORT * 10)).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nAccept: {accept}\r\n").unwrap();
        finish_request(stream)
    };
    let events = request("/v1/streams/tea/records", EVENT_STREAM);
    let error = r#"{"code":"server_draining","message":"no leader"}"#;
    assert!(events.starts_with("HTTP/1.1 200 "), "{events}");
    assert!(events.ends_with(&format!("\r\n\r\nevent: error\ndata: {error}\n\n")), "{events}");
    assert!(request("/v1/stream/tea", EVENT_STREAM).ends_with("\r\n\r\n:\n\n"));
    assert!(request("/v1/streams/tea/records", "*/*").starts_with("HTTP/1.1 503 "));
}

/// HTTPCONN-3.
#[test]
fn a_response_is_finished() {
    let address = serve(Duration::from_millis(600), Duration::from_millis(300));
    let mut client = begin_request(address);
    client.write_all(b"\r\n").unwrap();
    let mut text = String::new();
    client.read_to_string(&mut text).unwrap();
    assert!(text.ends_with("yes"), "{text:?}");
}

/// HTTPCONN-4, I6.
#[test]
fn a_slow_client_gets_everything() {
    let address = serve(Duration::ZERO, LATER);
    let request = || {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(LIMITS.stalled_write * 4)).unwrap();
        stream.write_all(b"GET /long HTTP/1.0\r\n\r\n").unwrap();
        stream
    };
    let mut slow = request();
    let mut stalled = request();
    let started = Instant::now();
    let mut received = 0;
    let mut part = vec![0; 4 << 20];
    // Each pause is shorter than the limit, and all are longer.
    while started.elapsed() < LIMITS.stalled_write * 2 {
        std::thread::sleep(LIMITS.stalled_write / 8);
        received += slow.read(&mut part).unwrap();
    }
    received += slow.read_to_end(&mut Vec::new()).unwrap();
    assert!(received > LONG_BYTES, "{received} bytes");
    let mut part = Vec::new();
    assert!(matches!(stalled.read_to_end(&mut part), Ok(_) | Err(_)));
    assert!(part.len() < LONG_BYTES, "{} bytes", part.len());
}

/// HTTPCONN-2, I8.
#[test]
fn a_slow_head_is_not_waited_for() {
    let address = serve(Duration::ZERO, LATER);
    let mut slow = begin_request(address);
    let mut idle = begin_request(address);
    let mut silent = TcpStream::connect(address).unwrap();
    idle.write_all(b"\r\n").unwrap();
    let started = Instant::now();
    // Sending a line from time to time does not extend the limit.
    for _ in 0..3 {
        std::thread::sleep(Duration::from_millis(500));
        slow.write_all(b"A: b\r\n").unwrap();
    }
    let mut response = Vec::new();
    assert!(matches!(slow.read_to_end(&mut response), Ok(_) | Err(_)));
    assert!(!response.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&response));
    let mut response = String::new();
    idle.read_to_string(&mut response).unwrap();
    assert!(response.ends_with("yes"), "{response}");
    assert_eq!(silent.read(&mut [0; 10]).unwrap(), 0);
    assert!(started.elapsed() < LIMITS.first_head * 2, "{:?}", started.elapsed());
}
