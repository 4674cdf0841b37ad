//! Servers in one process, connected by QUIC on loopback, each with its own directory.
#![allow(dead_code, reason = "each test binary uses its part")]

pub(crate) mod clocked;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
pub(crate) mod relay;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairnlog_client::transport::{
    ClientConnection, Endpoint, Limits, Security, TransportError, make_development_certificates,
};
use cairnlog_client::wire::messages::{LogRead, Request, Response};
use cairnlog_client::wire::request::{Ack, Sequence, Visibility};
use cairnlog_engine::errors::OpenError;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_replication::{Coordination, Role, Server, ServerConfig, ServerError};

/// Port of the next cluster of this process, below the range that the system assigns to clients.
static NEXT_PORT: AtomicU16 = AtomicU16::new(7400);

/// Producer ids far above those that tests use.
static NEXT_PRODUCER: AtomicU64 = AtomicU64::new(1 << 40);

/// Enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn node(number: u64) -> NodeId {
    NodeId::new(number).unwrap()
}

/// The configuration of each node of a new cluster below `folder`.
pub(crate) fn cluster(folder: &Path, nodes: u64) -> Vec<ServerConfig> {
    let tls = folder.join("tls");
    make_development_certificates(&tls, nodes).unwrap();
    // These addresses are unique to this process and test, so no client gets one while a node is
    // stopped.
    let process = std::process::id();
    let high = (process >> 8) % 250 + 1;
    let low = process % 256;
    let port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
    let address = |node| format!("127.{high}.{low}.{node}:{port}").parse().unwrap();
    let addresses: Vec<SocketAddr> = (1..=nodes).map(address).collect();
    let peers: BTreeMap<NodeId, Vec<String>> =
        (1..=nodes).zip(&addresses).map(|(n, a)| (node(n), vec![a.to_string()])).collect();
    let config = |(n, address): (u64, &SocketAddr)| {
        let mut config = ServerConfig::new(folder.join(format!("data-{n}")));
        config.node = node(n);
        config.listen = *address;
        config.peers = peers.clone();
        config.tls_folder = Some(tls.join(format!("node-{n}")));
        config
    };
    (1..=nodes).zip(&addresses).map(config).collect()
}

/// The configurations of a cluster whose nodes elect their leader.
pub(crate) fn electing(folder: &Path, nodes: u64) -> Vec<ServerConfig> {
    let mut configs = cluster(folder, nodes);
    for config in &mut configs {
        // Tests share the cores. With the default, their stalls would cause elections.
        config.heartbeat_interval = Duration::from_millis(100);
        config.coordination = Coordination::Quorum;
    }
    configs
}

/// Starts a server again. Its port and its log may still be in use for a moment.
pub(crate) async fn start_again(config: &ServerConfig) -> Server {
    try_again(config).await.unwrap()
}

/// Starts a server as soon as the previous one has released port and directory.
pub(crate) async fn try_again(config: &ServerConfig) -> Result<Server, ServerError> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match Server::start(config.clone()).await {
            Err(
                ServerError::Transport(TransportError::Bind { .. })
                | ServerError::Open(OpenError::Locked(_)),
            ) if Instant::now() < deadline => {}
            started => return started,
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub(crate) async fn start_all(configs: &[ServerConfig]) -> Vec<Server> {
    let mut servers = Vec::new();
    for config in configs {
        servers.push(start_again(config).await);
    }
    servers
}

/// Starts all nodes of a cluster, and waits until each is ready. A leader alone is not enough for
/// most tests: the first stream needs all nodes, and a node that is still joining replaces no
/// other.
pub(crate) async fn start_cluster(configs: &[ServerConfig]) -> Vec<Server> {
    let servers = start_all(configs).await;
    until_ready(&servers).await;
    servers
}

pub(crate) async fn stop_all(servers: Vec<Server>) {
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

pub(crate) async fn until(what: &str, mut ready: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !ready() {
        assert!(Instant::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Checks again and again that a condition holds, for at least this time.
pub(crate) async fn during(time: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    // Many short pauses, so that a stall of the machine does not count as time.
    for _ in 0..time.as_millis() / 20 {
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(holds(), "{what}");
    }
}

pub(crate) async fn until_ready(servers: &[Server]) {
    until("all nodes are ready", || servers.iter().all(|server| server.status().is_ready)).await;
}

/// Waits until each node has all records of all logs, and knows that they are committed.
pub(crate) async fn until_committed(servers: &[Server]) {
    let logs_of = |server: &Server| {
        let mut first = server.status();
        let others = std::mem::take(&mut first.logs);
        std::iter::once(first).chain(others)
    };
    until("all nodes know that the records are committed", || {
        let ends: Vec<u64> = logs_of(&servers[0]).map(|log| log.end_lsn).collect();
        servers.iter().all(|server| {
            let visible = logs_of(server).map(|log| log.commit_lsn.min(log.durable_lsn));
            visible.eq(ends.iter().copied())
                && logs_of(server).map(|log| log.end_lsn).eq(ends.iter().copied())
        })
    })
    .await;
}

/// The ready leader of the latest epoch. An earlier one may not know yet that it was replaced.
pub(crate) fn leader(servers: &[Server]) -> Option<usize> {
    let statuses = servers.iter().map(Server::status).enumerate();
    let leaders = statuses.filter(|(_, status)| status.role == Role::Leader && status.is_ready);
    leaders.max_by_key(|(_, status)| status.epoch).map(|(index, _)| index)
}

/// Waits for a leader.
pub(crate) async fn some_leader(servers: &[Server]) -> usize {
    let mut found = None;
    until("a node leads", || {
        found = leader(servers);
        found.is_some()
    })
    .await;
    found.unwrap()
}

/// Waits for an elected leader that keeps its epoch. Before the register has marked the epoch as
/// active, a leader may have to take a later one.
pub(crate) async fn settled_leader(servers: &[Server]) -> usize {
    until_ready(servers).await;
    until("the register knows the epoch", || {
        leader(servers).is_some_and(|led| servers[led].status().failover_ms.is_some())
    })
    .await;
    some_leader(servers).await
}

pub(crate) async fn connect(folder: &Path, server: &Server) -> ClientConnection {
    connect_at(folder, server.local_addr()).await
}

pub(crate) async fn connect_at(folder: &Path, address: SocketAddr) -> ClientConnection {
    let security = Security::from_folder(&folder.join("tls/client")).unwrap();
    let endpoint = Endpoint::client(&security, &Limits::default()).unwrap();
    endpoint.connect_server(&address.to_string()).await.unwrap()
}

/// Sends a request and collects all responses.
pub(crate) async fn ask(folder: &Path, server: &Server, request: Request) -> Vec<Response> {
    ask_over(&connect(folder, server).await, request).await
}

pub(crate) async fn ask_over(connection: &ClientConnection, request: Request) -> Vec<Response> {
    let (mut sender, mut receiver) = connection.open().await.unwrap().split();
    sender.send(request.encode()).await.unwrap();
    sender.finish().await.unwrap();
    let mut responses = Vec::new();
    while let Some(frame) = receiver.receive().await.unwrap() {
        responses.push(Response::decode(&frame.into()).unwrap());
    }
    responses
}

pub(crate) fn append(ack: Ack, text: &str) -> Request {
    let records = vec![text.as_bytes().to_vec()];
    Request::Append { ack, expected_lsn: None, sequence: None, records }
}

pub(crate) fn read(visibility: Visibility) -> Request {
    let from = None;
    let to = None;
    let count = None;
    let min_lsn = None;
    Request::Read(LogRead { from, to, count, min_lsn, visibility, follows: false })
}

/// The records that a node shows, once it knows the end of the log.
pub(crate) async fn read_all(folder: &Path, server: &Server) -> Vec<String> {
    read_at_least(folder, server, usize::MAX).await
}

/// The records that a node shows, once it shows `count` of them or knows the end of the log.
pub(crate) async fn read_at_least(folder: &Path, server: &Server, count: usize) -> Vec<String> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let mut texts = Vec::new();
        let mut end = None;
        for response in ask(folder, server, read(Visibility::Committed)).await {
            match response {
                Response::Records(records) => {
                    let read = records.into_iter().map(|record| record.data.into());
                    texts.extend(read.map(|bytes| String::from_utf8(bytes).unwrap()));
                }
                other => end = Some(other),
            }
        }
        if matches!(end, Some(Response::End(_))) || texts.len() >= count {
            return texts;
        }
        assert!(Instant::now() < deadline, "{} records, then {end:?}", texts.len());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Appends a record at `quorum` and retries until it is acknowledged. The record is stored once,
/// also if the leader changes.
pub(crate) async fn append_somewhere(folder: &Path, servers: &[Server], text: &str) {
    let deadline = Instant::now() + PATIENCE;
    let producer_id = u128::from(NEXT_PRODUCER.fetch_add(1, Ordering::Relaxed));
    let sequence = Some(Sequence { producer_id, first: 0 });
    let records = vec![text.as_bytes().to_vec()];
    let request = Request::Append { ack: Ack::Quorum, expected_lsn: None, sequence, records };
    loop {
        if let Some(leader) = leader(servers) {
            let responses = ask(folder, &servers[leader], request.clone()).await;
            if matches!(&responses[..], [Response::Appended { ack: Ack::Quorum, .. }]) {
                return;
            }
        }
        assert!(Instant::now() < deadline, "no leader acknowledged {text}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Promotes a node and waits until it leads. Retries, because another node may start to lead at
/// that moment.
pub(crate) async fn promote(folder: &Path, servers: &[Server], index: usize) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let responses = ask(folder, &servers[index], Request::Promote { dry_run: false }).await;
        if matches!(&responses[..], [Response::Json(text)] if text.contains("\"leads\":true")) {
            break;
        }
        assert!(Instant::now() < deadline, "{responses:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    until("the node leads", || leader(servers) == Some(index)).await;
}
