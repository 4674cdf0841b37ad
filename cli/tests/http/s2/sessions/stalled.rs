//! Append sessions over HTTP/2 whose client does not read its acknowledgements.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use futures_util::stream;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{AppendAck, TERMINAL, frames, input, record, serve_tea};
use crate::common::Scratch;
use crate::common::serving::{Node, TIMEOUT};
use crate::http::s2::get;

/// Less than one acknowledgement, so the server soon has to wait for a client that does not read.
const RESPONSE_WINDOW_BYTES: u32 = 16;
const RECORD_BYTES: usize = 500_000;
/// A session that accepts no frame for this long is taken to be stalled.
const STALL_TIME: Duration = Duration::from_secs(1);

async fn connect(node: &Node) -> SendRequest<Body> {
    let socket = TcpStream::connect(&node.http).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let mut settings = Builder::new(TokioExecutor::new());
    settings.initial_stream_window_size(RESPONSE_WINDOW_BYTES);
    let (requests, connection) = settings.handshake(TokioIo::new(socket)).await.unwrap();
    tokio::spawn(connection);
    requests
}

struct Session {
    request: mpsc::Sender<Vec<u8>>,
    response: Incoming,
    sent_frames: usize,
}

/// What the server has sent in a session.
struct Outcome {
    acknowledgements: Vec<AppendAck>,
    /// The status of the terminal frame.
    error_status: Option<u16>,
}

impl Session {
    async fn open(connection: &mut SendRequest<Body>) -> Session {
        let (request, mut receiver) = mpsc::channel(1);
        let body = stream::poll_fn(move |context| {
            receiver.poll_recv(context).map(|frame| frame.map(Ok::<_, Infallible>))
        });
        let head = Request::post("http://localhost/v1/streams/tea/records")
            .header("content-type", "s2s/proto");
        let response = connection.send_request(head.body(Body::from_stream(body)).unwrap());
        let response = response.await.unwrap();
        assert_eq!(response.status(), 200);
        Session { request, response: response.into_body(), sent_frames: 0 }
    }

    /// Sends one record. Returns false if flow control prevents that for `time_max`.
    async fn send(&mut self, time_max: Duration) -> bool {
        let frame = frames(&[input([record(vec![7; RECORD_BYTES])])]);
        let Ok(sent) = timeout(time_max, self.request.send(frame)).await else { return false };
        sent.unwrap();
        self.sent_frames += 1;
        true
    }

    async fn send_until_stalled(&mut self) {
        while self.send(STALL_TIME).await {
            assert!(self.sent_frames < 100, "the server reads frames without a bound");
        }
    }

    /// Ends the request, and reads the whole response.
    async fn finish(self) -> Outcome {
        drop(self.request);
        let response = timeout(TIMEOUT, self.response.collect()).await.unwrap().unwrap().to_bytes();
        let mut outcome = Outcome { acknowledgements: Vec::new(), error_status: None };
        let mut rest = &response[..];
        while let [high, middle, low, flags, later @ ..] = rest {
            assert_eq!(outcome.error_status, None, "a frame follows the terminal frame");
            let length = u32::from_be_bytes([0, *high, *middle, *low]) as usize;
            let (payload, later) = later.split_at(length - 1);
            if *flags == TERMINAL {
                outcome.error_status = Some(u16::from_be_bytes([payload[0], payload[1]]));
            } else {
                outcome.acknowledgements.push(AppendAck::decode(payload).unwrap());
            }
            rest = later;
        }
        outcome
    }
}

#[tokio::test]
async fn a_stalled_session_does_not_block_its_connection() {
    let scratch = Scratch::new();
    let node = serve_tea(&scratch);
    let mut connection = connect(&node).await;
    let mut stalled = Session::open(&mut connection).await;
    stalled.send_until_stalled().await;

    let mut other = Session::open(&mut connection).await;
    assert!(other.send(TIMEOUT).await);
    assert_eq!(other.finish().await.acknowledgements.len(), 1);

    // If the other session had to wait for the end of this one, this one would report 408.
    let sent_frames = stalled.sent_frames;
    let outcome = stalled.finish().await;
    assert_eq!((outcome.acknowledgements.len(), outcome.error_status), (sent_frames, None));
}

/// S2APPENDS-1 and S2APPENDS-2.
#[tokio::test]
#[ignore = "slow"]
async fn a_client_that_reads_late_learns_what_was_stored() {
    let scratch = Scratch::new();
    let node = serve_tea(&scratch);
    let mut connection = connect(&node).await;
    let mut session = Session::open(&mut connection).await;
    // The server reads at most about 4 MiB for each response that it cannot send. It discards the
    // other frames once it has ended the session.
    for _ in 0..60 {
        assert!(session.send(TIMEOUT).await, "the session has not ended");
    }

    let outcome = session.finish().await;
    assert_eq!(outcome.error_status, Some(408));
    let acknowledged = outcome.acknowledgements.iter().map(|ack| ack.start.seq_num);
    let stored = get(&node, "streams/tea/records/tail").1["tail"]["seq_num"].as_u64().unwrap();
    assert_eq!(acknowledged.collect::<Vec<_>>(), (0..stored).collect::<Vec<_>>());
}
