//! QUIC on loopback: which connections are accepted, and in what order messages arrive.
//!
//! Every test has its own endpoints, and most their own certificates. Time limits are generous,
//! except where a limit of the transport is tested.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

#[path = "common/relay.rs"]
mod relay;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use cairnlog_client::transport::{
    Accepted, ClientConnection, Endpoint, Limits, PeerConnection, Security, TransportError,
    make_development_certificates,
};
use cairnlog_client::wire::frame::{FRAME_BYTES_MAX, Fault};
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise};
use cairnlog_protocol::divergence::Summary;
use cairnlog_protocol::members::Members;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use tempfile::TempDir;
use tokio::time::timeout;

const ANY: &str = "127.0.0.1:0";
const SOON: Duration = Duration::from_secs(20);

fn node(number: u64) -> NodeId {
    NodeId::new(number).unwrap()
}

fn certificates() -> TempDir {
    let out = tempfile::tempdir().unwrap();
    make_development_certificates(out.path(), 3).unwrap();
    out
}

fn security(out: &Path, folder: &str) -> Security {
    Security::from_folder(&out.join(folder)).unwrap()
}

/// Longer than the default: a busy machine may pause a test for longer than a peer may be silent.
fn patient() -> Limits {
    Limits { idle_ms: 15_000, ..Limits::default() }
}

fn bind(security: &Security) -> Endpoint {
    Endpoint::bind(ANY.parse().unwrap(), security, &patient()).unwrap()
}

fn calling(security: &Security) -> Endpoint {
    Endpoint::client(security, &patient()).unwrap()
}

fn at(endpoint: &Endpoint) -> String {
    endpoint.local_addr().to_string()
}

async fn accept_peer(endpoint: &Endpoint) -> PeerConnection {
    match timeout(SOON, endpoint.accept()).await.unwrap() {
        Some(Accepted::Peer(peer)) => peer,
        other => panic!("{other:?}"),
    }
}

async fn accept_client(endpoint: &Endpoint) -> ClientConnection {
    match timeout(SOON, endpoint.accept()).await.unwrap() {
        Some(Accepted::Client(client)) => client,
        other => panic!("{other:?}"),
    }
}

async fn next(peer: &PeerConnection) -> Message {
    timeout(SOON, peer.receive()).await.unwrap().unwrap()
}

/// A message that has arrived already.
async fn at_once(peer: &PeerConnection) -> Message {
    tokio::select! {
        biased;
        message = peer.receive() => message.unwrap(),
        () = std::future::ready(()) => panic!("nothing had arrived"),
    }
}

/// Nodes 1 and 2, and both ends of a connection that node 1 has opened.
struct Pair {
    one: PeerConnection,
    two: PeerConnection,
    _endpoints: (Endpoint, Endpoint),
    _files: TempDir,
}

async fn pair() -> Pair {
    let files = certificates();
    let first = bind(&security(files.path(), "node-1"));
    let second = bind(&security(files.path(), "node-2"));
    let one = first.connect_peer(node(1), node(2), &[at(&second)]).await.unwrap();
    let two = accept_peer(&second).await;
    Pair { one, two, _endpoints: (first, second), _files: files }
}

fn promise() -> Promise {
    let leader = LeaderId { node: 3, incarnation: u128::MAX - 7, nonce: 9 };
    Promise { epoch: Epoch::new(12), leader }
}

fn place(offset: u64) -> LogPosition {
    LogPosition {
        segment: 7,
        offset,
        lsn: Lsn::new(1 << 40),
        epoch: Epoch::new(11),
        link: 0xdead_beef,
    }
}

fn batches(stream: u64, number: u64, bytes: Vec<u8>) -> Message {
    Message::Batches {
        flow: stream,
        after: (number, 2).into(),
        end: place(3),
        commit_lsn: Lsn::new(9),
        bytes,
    }
}

fn heartbeat(sequence: u64) -> Message {
    Message::Heartbeat {
        promised: promise(),
        commit_lsn: Lsn::new(10),
        sequence,
        acked: Vec::new(),
    }
}

fn every_message() -> Vec<Message> {
    let summary = Summary {
        log_id: 1,
        lineage_id: 2,
        incarnation: 3,
        start_counter: 4,
        nonce: 5,
        promised: promise(),
        epochs: Vec::new(),
        end: place(5),
        first_lsn: Lsn::new(5),
        commit_lsn: Lsn::new(6),
        missing: None,
        members: Members::default(),
        histories: BTreeMap::new(),
    };
    vec![
        Message::Hello { summary: summary.clone(), wants_summary: true },
        Message::RequestVote(promise()),
        Message::Vote { promised: promise(), summary, leader_lease: None },
        Message::Fetch { promised: promise(), from: (8, 9).into() },
        Message::StartFlow { flow: 5, promised: promise(), at: place(6) },
        Message::Ready { flow: 6 },
        Message::Unready { flow: 7 },
        batches(8, 1, vec![1, 2, 3]),
        Message::Ack { flow: 9, durable: place(7) },
        heartbeat(1),
        Message::Heard { epoch: Epoch::new(11), sequence: 2 },
        Message::Fenced(promise()),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn every_message_arrives_both_ways() {
    let pair = pair().await;
    assert_eq!((pair.one.peer(), pair.two.peer()), (node(2), node(1)));
    for message in every_message() {
        pair.one.send(message.clone());
        assert_eq!(next(&pair.two).await, message);
        pair.two.send(message.clone());
        assert_eq!(next(&pair.one).await, message);
    }
    assert!(pair.one.round_trip() < Duration::from_secs(1));
}

/// N4.
#[tokio::test(flavor = "multi_thread")]
async fn messages_keep_their_order() {
    let pair = pair().await;
    for number in 0..2000 {
        pair.one.send(Message::Ready { flow: number });
        let length = usize::try_from(number % 97).unwrap() * 300;
        pair.one.send(batches(1, number, vec![7; length]));
    }
    let mut control = 0;
    let mut data = 0;
    while (control, data) != (2000, 2000) {
        match next(&pair.two).await {
            Message::Ready { flow: stream } => {
                assert_eq!(stream, control);
                control += 1;
            }
            Message::Batches { after, bytes, .. } => {
                assert_eq!(after.segment, data);
                assert_eq!(u64::try_from(bytes.len()).unwrap(), data % 97 * 300);
                data += 1;
            }
            other => panic!("{other:?}"),
        }
    }
}

/// The receiver does not read while the batch is sent, so the batch fills every window. Heartbeats
/// and control messages still arrive first.
#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_overtake_a_large_batch() {
    let pair = pair().await;
    let bytes: Vec<u8> = (0..20_u32 << 20).map(|i| i.to_le_bytes()[1]).collect();
    pair.one.send(batches(1, 0, bytes.clone()));
    tokio::time::sleep(Duration::from_millis(300)).await;
    pair.one.send(heartbeat(1));
    pair.one.send(Message::Ready { flow: 1 });
    // Many short pauses, since a machine that hangs sends nothing either.
    for _ in 0..200 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(at_once(&pair.two).await, heartbeat(1));
    assert_eq!(at_once(&pair.two).await, Message::Ready { flow: 1 });

    // Heartbeats get responses while the rest of the batch arrives.
    let two = pair.two.clone();
    let receiving = tokio::spawn(async move {
        let mut heard = 0_u64;
        loop {
            match next(&two).await {
                Message::Heartbeat { sequence, .. } => {
                    heard += 1;
                    two.send(Message::Heard { epoch: Epoch::new(12), sequence });
                }
                Message::Batches { bytes, .. } => return (heard, bytes),
                other => panic!("{other:?}"),
            }
        }
    });
    let mut sequence = 1;
    while !receiving.is_finished() {
        sequence += 1;
        pair.one.send(heartbeat(sequence));
        // The response, or the end of the other task.
        let _response = timeout(Duration::from_millis(50), pair.one.receive()).await;
    }
    let (heard, got) = receiving.await.unwrap();
    assert!(heard > 0, "heartbeats arrived before the batch was complete");
    assert!(got == bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_stream_ends_the_older_one() {
    let pair = pair().await;
    // Larger than any window, so it is still being sent when the next stream begins.
    pair.one.send(batches(1, 0, vec![1; 30 << 20]));
    tokio::time::sleep(Duration::from_millis(100)).await;
    pair.one.send(batches(2, 0, vec![2; 100]));
    pair.one.send(batches(1, 1, vec![3; 100]));
    for number in 1..20 {
        pair.one.send(batches(2, number, vec![2; 100]));
    }
    for number in 0..20 {
        assert_eq!(next(&pair.two).await, batches(2, number, vec![2; 100]));
    }
    // Many streams in a row: abandoned ones release their share of the window.
    for stream in 3..50 {
        pair.one.send(batches(stream, 0, vec![4; 1 << 20]));
    }
    let last = batches(49, 0, vec![4; 1 << 20]);
    while next(&pair.two).await != last {}
}

/// S2.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_connect_as_a_node() {
    let files = certificates();
    let server = bind(&security(files.path(), "node-1"));
    let client = calling(&security(files.path(), "client"));
    let refused = client.connect_peer(node(2), node(1), &[at(&server)]).await;
    let error = refused.unwrap_err();
    assert!(matches!(&error, TransportError::Untrusted(_)), "{error}");
    assert!(error.to_string().contains("is not that of a node"), "{error}");
    // A client may connect as a client, and so may a node.
    client.connect_server(&at(&server)).await.unwrap();
    let other = bind(&security(files.path(), "node-2"));
    other.connect_server(&at(&server)).await.unwrap();
    accept_client(&server).await;
    accept_client(&server).await;
}

/// S2.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_cannot_impersonate_another() {
    let files = certificates();
    let one = bind(&security(files.path(), "node-1"));
    let two = bind(&security(files.path(), "node-2"));
    let found = one.connect_peer(node(1), node(3), &[at(&two)]).await;
    assert!(
        matches!(found, Err(TransportError::NotThatNode { wanted, found: Some(found) })
            if wanted == node(3) && found == node(2)),
        "{found:?}"
    );
    let claimed = one.connect_peer(node(3), node(2), &[at(&two)]).await;
    assert!(matches!(claimed, Err(TransportError::Connect { .. })), "{claimed:?}");
}

/// S2.
#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_another_authority_are_refused() {
    let files = certificates();
    let others = certificates();
    let server = bind(&security(files.path(), "node-1"));
    let stranger = calling(&security(others.path(), "client"));
    let refused = stranger.connect_server(&at(&server)).await;
    assert!(matches!(refused, Err(TransportError::Untrusted(_))), "{refused:?}");
    // This client trusts the server, but the server does not trust the client.
    let mixed = others.path().join("client");
    std::fs::copy(files.path().join("ca/ca.pem"), mixed.join("ca.pem")).unwrap();
    let stranger = calling(&security(others.path(), "client"));
    let refused = stranger.connect_server(&at(&server)).await;
    assert!(matches!(refused, Err(TransportError::Untrusted(_))), "{refused:?}");
    // The reverse: this server trusts the client, but the client does not trust the server.
    let mixed = others.path().join("node-1");
    std::fs::copy(files.path().join("ca/ca.pem"), mixed.join("ca.pem")).unwrap();
    let impostor = bind(&security(others.path(), "node-1"));
    let client = calling(&security(files.path(), "client"));
    let refused = client.connect_server(&at(&impostor)).await;
    assert!(matches!(refused, Err(TransportError::Untrusted(_))), "{refused:?}");
    // A server cannot use a client's certificate.
    let disguised = bind(&security(files.path(), "client"));
    let refused = client.connect_server(&at(&disguised)).await;
    assert!(matches!(refused, Err(TransportError::Untrusted(_))), "{refused:?}");
}

/// S1.
#[tokio::test(flavor = "multi_thread")]
async fn connections_without_a_certificate_are_refused() {
    let files = certificates();
    let server = bind(&security(files.path(), "node-1"));
    let nobody = calling(&Security::throw_away().unwrap());
    let refused = nobody.connect_server(&at(&server)).await;
    assert!(matches!(refused, Err(TransportError::Untrusted(_))), "{refused:?}");
    let refused = nobody.connect_peer(node(2), node(1), &[at(&server)]).await;
    assert!(matches!(refused, Err(TransportError::Untrusted(_))), "{refused:?}");
    // The reverse: a client refuses a server with a self-signed certificate.
    let server = bind(&Security::throw_away().unwrap());
    let client = calling(&security(files.path(), "client"));
    let refused = client.connect_server(&at(&server)).await;
    assert!(matches!(refused, Err(TransportError::Untrusted(_))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn throw_away_certificates_work_only_on_loopback() {
    let throw_away = Security::throw_away().unwrap();
    assert!(throw_away.is_throw_away());
    let anywhere: SocketAddr = "0.0.0.0:0".parse().unwrap();
    let bound = Endpoint::bind(anywhere, &throw_away, &Limits::default());
    assert!(matches!(bound, Err(TransportError::NotLoopback(_))), "{bound:?}");
    let client = calling(&throw_away);
    let far = client.connect_server("192.0.2.1:7400").await;
    assert!(matches!(far, Err(TransportError::NotLoopback(_))), "{far:?}");
    let far = client.connect_peer(node(1), node(2), &["192.0.2.1:7400".to_owned()]).await;
    assert!(matches!(far, Err(TransportError::NotLoopback(_))), "{far:?}");

    let server = bind(&throw_away);
    let one = client.connect_peer(node(1), node(2), &[at(&server)]).await.unwrap();
    let two = accept_peer(&server).await;
    assert_eq!((one.peer(), two.peer()), (node(2), node(1)));
    server.answer_as(node(3));
    let found = client.connect_peer(node(1), node(2), &[at(&server)]).await;
    assert!(matches!(found, Err(TransportError::NotThatNode { .. })), "{found:?}");
}

/// A runtime for a node that disappears with all its tasks.
fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().unwrap()
}

/// The other node disappears without closing the connection.
#[test]
#[ignore = "alone: measures the idle timeout"]
fn a_silent_peer_is_disconnected() {
    let files = certificates();
    let here = runtime();
    let there = runtime();
    let _entered = here.enter();
    let any = ANY.parse().unwrap();
    let limits = Limits::default();
    let server = Endpoint::bind(any, &security(files.path(), "node-1"), &limits).unwrap();
    let address = at(&server);
    let security = security(files.path(), "node-2");
    let connected = there.block_on(async {
        let endpoint = bind(&security);
        let connection = endpoint.connect_peer(node(2), node(1), &[address]).await.unwrap();
        (endpoint, connection)
    });
    let peer = here.block_on(accept_peer(&server));
    there.shutdown_background();
    let since = Instant::now();
    let ended = here.block_on(async { timeout(SOON, peer.receive()).await.unwrap() });
    let idle = Duration::from_millis(Limits::default().idle_ms);
    assert!(matches!(ended, Err(TransportError::Closed(_))), "{ended:?}");
    assert!(since.elapsed() < 5 * idle, "{:?}", since.elapsed());
    drop(connected);
}

/// A node was killed and restarted. A client notices it without waiting for the idle timeout.
#[test]
fn a_restart_ends_old_connections() {
    let files = certificates();
    let here = runtime();
    let there = runtime();
    let _entered = here.enter();
    let client = calling(&security(files.path(), "client"));
    let server = there.block_on(async { bind(&security(files.path(), "node-1")) });
    let listened = server.local_addr();
    let connection = here.block_on(client.connect_server(&at(&server))).unwrap();
    // In this order, because a server that is dropped while its runtime works closes its
    // connections.
    there.shutdown_timeout(SOON);
    drop(server);
    let again = || Endpoint::bind(listened, &security(files.path(), "node-1"), &patient());
    let deadline = Instant::now() + SOON;
    let _again = loop {
        match again() {
            Ok(server) => break server,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let since = Instant::now();
    here.block_on(async {
        // The restarted server only responds to packets. If the client has sent one already, no
        // lane opens.
        if let Ok(lane) = connection.open().await {
            let _sent = lane.split().0.send(vec![1; 100]).await;
        }
        timeout(SOON, connection.closed()).await.unwrap();
    });
    assert!(since.elapsed() < Duration::from_secs(10), "the idle timeout is not needed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_connection_ends() {
    let pair = pair().await;
    let clone = pair.one.clone();
    drop(pair.one);
    clone.send(heartbeat(1));
    assert_eq!(next(&pair.two).await, heartbeat(1), "a clone keeps the connection open");
    drop(clone);
    let since = Instant::now();
    let ended = timeout(SOON, pair.two.receive()).await.unwrap();
    assert!(matches!(ended, Err(TransportError::Closed(_))), "{ended:?}");
    assert!(since.elapsed() < Duration::from_secs(10), "the idle timeout is not needed");
    pair.two.send(heartbeat(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn lanes_carry_frames() {
    let files = certificates();
    let server = bind(&security(files.path(), "node-1"));
    let client = calling(&security(files.path(), "client"));
    let here = client.connect_server(&at(&server)).await.unwrap();
    let there = accept_client(&server).await;
    assert!(there.remote_addr().ip().is_loopback() && here.remote_addr() == server.local_addr());

    let framed = |body: &[u8]| {
        let length = u32::try_from(body.len()).unwrap().to_le_bytes();
        [&length[..], body].concat()
    };
    let (mut send, mut receive) = here.open().await.unwrap().split();
    let bodies = [vec![1; 10], Vec::new(), vec![2; 1 << 20], vec![3]];
    let all = bodies.clone();
    let sending = tokio::spawn(async move {
        for body in &all {
            send.send(framed(body)).await.unwrap();
        }
        send.finish().await.unwrap();
        assert!(send.finish().await.is_err());
    });
    let (mut response, mut asked) = there.accept().await.unwrap().split();
    for body in &bodies {
        // Gives the frames time to arrive.
        let _early = timeout(Duration::from_micros(50), std::future::pending::<()>()).await;
        assert_eq!(timeout(SOON, asked.receive()).await.unwrap().unwrap().as_ref(), Some(body));
    }
    assert_eq!(asked.receive().await.unwrap(), None);
    sending.await.unwrap();
    response.send(framed(b"yes")).await.unwrap();
    assert_eq!(receive.receive().await.unwrap().as_deref(), Some(&b"yes"[..]));
    response.send(vec![9, 0, 0, 0, 1]).await.unwrap();
    response.finish().await.unwrap();
    let short = receive.receive().await;
    assert!(matches!(short, Err(TransportError::Frame(Fault::Short))), "{short:?}");

    here.close("enough");
    timeout(SOON, there.closed()).await.unwrap();
    let ended = there.accept().await.map(|_| ()).unwrap_err();
    assert!(ended.to_string().contains("enough"), "{ended}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_receive_loses_no_bytes() {
    let throw_away = Security::throw_away().unwrap();
    let server = bind(&throw_away);
    let client = calling(&throw_away);
    let here = client.connect_server(&at(&server)).await.unwrap();
    let there = accept_client(&server).await;
    let (mut send, _) = here.open().await.unwrap().split();
    let frame = [&5000_u32.to_le_bytes()[..], &[6; 5000]].concat();
    send.send(frame[..2].to_vec()).await.unwrap();
    let (_, mut asked) = there.accept().await.unwrap().split();
    for part in [2..3000, 3000..5004] {
        assert!(timeout(Duration::from_millis(30), asked.receive()).await.is_err());
        send.send(frame[part].to_vec()).await.unwrap();
    }
    let received = timeout(SOON, asked.receive()).await.unwrap().unwrap();
    assert_eq!(received.as_deref(), Some(&frame[4..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_length_over_the_limit_is_refused() {
    let throw_away = Security::throw_away().unwrap();
    let server = bind(&throw_away);
    let client = calling(&throw_away);
    let here = client.connect_server(&at(&server)).await.unwrap();
    let there = accept_client(&server).await;
    let (mut send, _) = here.open().await.unwrap().split();
    let length = u32::try_from(FRAME_BYTES_MAX + 1).unwrap();
    send.send(length.to_le_bytes().to_vec()).await.unwrap();
    let (_, mut asked) = there.accept().await.unwrap().split();
    for _ in 0..2 {
        let refused = timeout(SOON, asked.receive()).await.unwrap();
        assert!(matches!(refused, Err(TransportError::Frame(Fault::Field))), "{refused:?}");
    }
    // Other lanes are not affected.
    let (mut send, _) = here.open().await.unwrap().split();
    send.send(vec![1, 0, 0, 0, 9]).await.unwrap();
    let (_, mut asked) = there.accept().await.unwrap().split();
    assert_eq!(asked.receive().await.unwrap(), Some(vec![9]));
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_are_tried_in_turn() {
    let files = certificates();
    let one = bind(&security(files.path(), "node-1"));
    let two = bind(&security(files.path(), "node-2"));
    let three = bind(&security(files.path(), "node-3"));
    let gone = bind(&security(files.path(), "node-3"));
    let silent = at(&gone);
    gone.close().await;
    drop(gone);
    let addresses = ["no host at all".to_owned(), silent, at(&two), at(&three)];
    let connection = one.connect_peer(node(1), node(3), &addresses).await.unwrap();
    assert_eq!(connection.peer(), node(3));
    assert_eq!(accept_peer(&three).await.peer(), node(1));
    let none = one.connect_peer(node(1), node(3), &[]).await;
    assert!(matches!(none, Err(TransportError::Connect { .. })), "{none:?}");
}

/// I5.
#[tokio::test(flavor = "multi_thread")]
async fn too_many_connections_are_refused() {
    let throw_away = Security::throw_away().unwrap();
    let limits = Limits { connections_max: 2, ..Limits::default() };
    let server = Endpoint::bind(ANY.parse().unwrap(), &throw_away, &limits).unwrap();
    let client = calling(&throw_away);
    let _first = client.connect_server(&at(&server)).await.unwrap();
    let second = client.connect_server(&at(&server)).await.unwrap();
    let _held = accept_client(&server).await;
    let other = accept_client(&server).await;
    let third = client.connect_server(&at(&server)).await;
    assert!(matches!(third, Err(TransportError::Connect { .. })), "{third:?}");
    // The limit is for clients; nodes are still accepted.
    server.answer_as(node(2));
    client.connect_peer(node(1), node(2), &[at(&server)]).await.unwrap();
    drop((second, other));
    client.connect_server(&at(&server)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_endpoint_accepts_no_connections() {
    let pair = pair().await;
    let first = &pair._endpoints.0;
    let second = &pair._endpoints.1;
    assert!(first.warnings().iter().all(|warning| warning.contains("UDP buffer")));
    second.close().await;
    assert!(timeout(SOON, second.accept()).await.unwrap().is_none());
    let ended = timeout(SOON, pair.one.receive()).await.unwrap();
    assert!(matches!(ended, Err(TransportError::Closed(_))), "{ended:?}");
}

/// The system takes at most 64 KiB of packets at once.
#[tokio::test(flavor = "multi_thread")]
async fn many_large_packets_are_sent_at_once() {
    let pair = pair().await;
    let two = pair.two.clone();
    let receiving = tokio::spawn(async move {
        for _ in 0..100 {
            next(&two).await;
        }
    });
    for number in 0..100 {
        // More than 64 KiB, and less than the smallest socket buffer.
        pair.one.send(batches(1, number, vec![7; 96 << 10]));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    timeout(SOON, receiving).await.unwrap().unwrap();
    assert!(
        pair.one.packet_bytes() > 6000,
        "loopback takes packets of {} bytes",
        pair.one.packet_bytes()
    );
    assert_eq!(pair.one.black_holes(), 0);
}

/// A handshake takes three round trips.
#[tokio::test]
async fn distant_nodes_and_clients_connect() {
    let out = certificates();
    let limits = Limits { round_trip_ms: 800, ..Limits::default() };
    let any = ANY.parse().unwrap();
    let one = Endpoint::bind(any, &security(out.path(), "node-1"), &limits).unwrap();
    let two = Endpoint::bind(any, &security(out.path(), "node-2"), &limits).unwrap();
    let client = Endpoint::client(&security(out.path(), "client"), &limits).unwrap();
    let weather = relay::Weather { lost_per_mille: 0, delay_ms: 400..401 };
    let to_node = relay::relay(two.local_addr(), weather.clone()).await.to_string();
    let to_client = relay::relay(two.local_addr(), weather).await.to_string();
    let addresses = [to_node];
    let (node, client) = tokio::join!(
        one.connect_peer(node(1), node(2), &addresses),
        client.connect_server(&to_client),
    );
    node.unwrap();
    client.unwrap();
}
