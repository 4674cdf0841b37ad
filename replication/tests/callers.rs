//! Calls that a server refuses: packets that are not QUIC, other protocols, invalid certificates,
//! early data.
//! Also renewed certificates and limits for clients.

use std::net::UdpSocket;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use cairnlog_client::transport::{
    Accepted, Authority, Endpoint, Limits, Security, TransportError, make_development_certificates,
};
use cairnlog_client::wire::messages::{Request, Response};
use cairnlog_client::wire::request::{Ack, Failure, Reason};
use cairnlog_engine::Config;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_replication::Coordination;
use cairnlog_server::coordination::{ConfigStore, MemoryStore};
use cairnlog_server::events::queue::{EventReceiver, queue};
use cairnlog_server::events::{EventKind, Level};
use quinn::crypto::rustls::QuicClientConfig;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    date_time_ymd,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::time::timeout;

use crate::common::clocked::{assert_in_time, clocked_tests};
use crate::common::{
    append, append_somewhere, ask, ask_over, cluster, connect, during, leader, node, promote,
    settled_leader, some_leader, start_again, start_all, start_cluster, until, until_ready,
};

clocked_tests!(
    #[ignore = "slow"]
    i4_other_protocols_are_refused,
    #[ignore = "alone: compares two latencies"]
    i5_idle_clients_do_not_delay_others,
    #[ignore = "slow"]
    i6_unread_responses_do_not_delay_others,
    i5_endless_requests_leave_capacity_for_others,
    #[ignore = "alone: each append has a connection that ends within 1 s"]
    s3_connections_end_after_their_lifetime,
    #[ignore = "alone: a stall of 500 ms causes an election"]
    s3_a_connection_is_replaced_before_it_ends,
    #[ignore = "slow"]
    s3_a_node_of_another_cluster_is_refused,
    #[ignore = "slow"]
    a_second_server_with_a_number_is_refused,
    #[ignore = "slow"]
    a_copied_server_is_refused,
    differing_settings_are_reported,
);

const ANY: &str = "127.0.0.1:0";
const SOON: Duration = Duration::from_secs(20);

fn bind(folder: &Path) -> Endpoint {
    let security = Security::from_folder(folder).unwrap();
    Endpoint::bind(ANY.parse().unwrap(), &security, &Limits::default()).unwrap()
}

async fn call(folder: &Path, server: &Endpoint) -> Result<(), TransportError> {
    let security = Security::from_folder(folder).unwrap();
    let client = Endpoint::client(&security, &Limits::default()).unwrap();
    client.connect_server(&server.local_addr().to_string()).await.map(|_| ())
}

/// A certificate for node 1 that is valid from `after` to `before`, in years from now, and its
/// authority.
fn write_dated(folder: &Path, after: i32, before: i32) {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let now = 1970 + i32::try_from(since / 31_556_952).unwrap();
    let year = |years| date_time_ymd(now + years, 1, 1);
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let mut params = CertificateParams::new(vec!["node-1.cairnlog".to_owned()]).unwrap();
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = year(after);
    params.not_after = year(before);
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &authority).unwrap();
    std::fs::create_dir_all(folder).unwrap();
    std::fs::write(folder.join("ca.pem"), authority.pem()).unwrap();
    std::fs::write(folder.join("cert.pem"), certificate.pem()).unwrap();
    std::fs::write(folder.join("key.pem"), key.serialize_pem()).unwrap();
}

/// S3.
#[tokio::test(flavor = "multi_thread")]
async fn s3_certificates_are_valid_between_their_dates() {
    let out = tempfile::tempdir().unwrap();
    // A node uses its certificate as a server and as a client.
    for (name, after, before, counts) in
        [("now", -1, 2, true), ("expired", -3, -1, false), ("early", 1, 3, false)]
    {
        let folder = out.path().join(name);
        write_dated(&folder, after, before);
        let server = bind(&folder);
        let called = call(&folder, &server).await;
        assert_eq!(called.is_ok(), counts, "{name}: {called:?}");
    }
}

/// A QUIC client that is not Cairnlog's.
fn stranger(out: &Path, protocol: &[u8]) -> quinn::Endpoint {
    let read = |file: &str| std::fs::read(out.join("client").join(file)).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&read("ca.pem")).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut crypto = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![CertificateDer::from_pem_slice(&read("cert.pem")).unwrap()],
            PrivateKeyDer::from_pem_slice(&read("key.pem")).unwrap(),
        )
        .unwrap();
    crypto.alpn_protocols = vec![protocol.to_vec()];
    crypto.enable_early_data = true;
    let crypto = QuicClientConfig::try_from(crypto).unwrap();
    let mut endpoint = quinn::Endpoint::client(ANY.parse().unwrap()).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(crypto)));
    endpoint
}

/// S7: a client gets no session ticket, so it can send no early data, which an attacker could
/// replay.
#[tokio::test(flavor = "multi_thread")]
async fn s7_sessions_are_not_resumed() {
    let out = tempfile::tempdir().unwrap();
    make_development_certificates(out.path(), 1).unwrap();
    let server = bind(&out.path().join("node-1"));
    let endpoint = stranger(out.path(), b"cairnlog-client/1");
    for _ in 0..3 {
        let connecting = endpoint.connect(server.local_addr(), "node-1.cairnlog").unwrap();
        let connecting = connecting.into_0rtt().map(|_| ()).expect_err("no session ticket");
        let connection = timeout(SOON, connecting).await.unwrap().unwrap();
        // The server has greeted by then, and would have sent a ticket.
        timeout(SOON, connection.accept_uni()).await.unwrap().unwrap();
    }
}

/// I4: another protocol is refused at once. Packets that are not QUIC leave nothing behind.
async fn i4_other_protocols_are_refused() {
    let out = tempfile::tempdir().unwrap();
    make_development_certificates(out.path(), 1).unwrap();
    let server = bind(&out.path().join("node-1"));
    let noise = UdpSocket::bind(ANY).unwrap();
    let mut random = 1_u64;
    for number in 0..20_000_usize {
        let packet: Vec<u8> = (0..number % 1400)
            .map(|_| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                random.to_le_bytes()[7]
            })
            .collect();
        // The system drops packets that do not fit in its buffers.
        let _sent = noise.send_to(&packet, server.local_addr());
    }
    let endpoint = stranger(out.path(), b"h3");
    let asked = Instant::now();
    let refused = endpoint.connect(server.local_addr(), "node-1.cairnlog").unwrap().await;
    assert!(matches!(refused, Err(quinn::ConnectionError::ConnectionClosed(_))), "{refused:?}");
    let elapsed = asked.elapsed();
    call(&out.path().join("client"), &server).await.unwrap();
    assert!(matches!(server.accept().await, Some(Accepted::Client(_))));
    assert_in_time("the refusal", elapsed, Duration::from_secs(2));
}

/// I5: 300 idle clients, and one that appends.
async fn i5_idle_clients_do_not_delay_others() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_again(&cluster(folder.path(), 1)[0]).await;
    until("the node leads", || server.status().is_ready).await;
    let busy = connect(folder.path(), &server).await;
    let time_per_append = async || {
        let began = Instant::now();
        let mut appended = 0_u32;
        while began.elapsed() < Duration::from_secs(2) {
            let responses = ask_over(&busy, append(Ack::Quorum, "x")).await;
            assert!(!matches!(responses[..], [Response::Failed(_)]), "{responses:?}");
            appended += 1;
        }
        began.elapsed() / appended
    };
    let before = time_per_append().await;
    let security = Security::from_folder(&folder.path().join("tls/client")).unwrap();
    let idle = Endpoint::client(&security, &Limits::default()).unwrap();
    let mut connections = Vec::new();
    while connections.len() < 300 {
        connections.push(idle.connect_server(&server.local_addr().to_string()).await.unwrap());
    }
    // All idle clients run on this machine too.
    assert_in_time("an append beside idle clients", time_per_append().await, 5 * before);
}

/// I5: endless requests use up the memory that clients share. Further ones get `Busy`.
async fn i5_endless_requests_leave_capacity_for_others() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = cluster(folder.path(), 1).remove(0);
    config.client_memory_bytes = 190 << 20;
    let server = start_again(&config).await;
    until("the node leads", || server.status().is_ready).await;
    let mut waiting = Vec::new();
    let mut is_full = false;
    while !is_full {
        assert!(waiting.len() < 5000, "the memory has no end");
        let connection = connect(folder.path(), &server).await;
        for _ in 0..250 {
            let (mut sender, receiver) = connection.open().await.unwrap().split();
            sender.send(Request::WatchLeader.encode()).await.unwrap();
            waiting.push((sender, receiver));
        }
        waiting.last_mut().unwrap().1.receive().await.unwrap();
        let last = ask_over(&connection, Request::Status);
        let responses = timeout(SOON, last).await.unwrap();
        let is_busy = |response: &Response| {
            matches!(response, Response::Failed(Failure { reason: Reason::Busy, .. }))
        };
        is_full = responses.iter().any(is_busy);
    }
    assert!(waiting.len() > 500, "the first clients get all lanes");
    // Each connection has two lanes of its own.
    let responses = ask(folder.path(), &server, append(Ack::Quorum, "x")).await;
    assert!(matches!(responses[..], [Response::Appended { .. }]), "{responses:?}");
}

/// M3: a client that reads no responses holds memory that others need.
async fn i6_unread_responses_do_not_delay_others() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = cluster(folder.path(), 1).remove(0);
    config.client_memory_bytes = 190 << 20;
    let server = start_again(&config).await;
    until("the node leads", || server.status().is_ready).await;
    let security = Security::from_folder(&folder.path().join("tls/client")).unwrap();
    let limits = Limits { bandwidth_bytes_per_second: 1, ..Limits::default() };
    let endpoint = Endpoint::client(&security, &limits).unwrap();
    let connection = endpoint.connect_server(&server.local_addr().to_string()).await.unwrap();
    let (mut sender, receiver) = connection.open().await.unwrap().split();
    let sending = tokio::spawn(async move {
        let frames = vec![append(Ack::Local, "x").encode(); 1000];
        // The server disconnects it.
        while sender.send_all(frames.clone()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    let busy = connect(folder.path(), &server).await;
    let long = "x".repeat(512 << 10);
    let mut last_end_lsn = None;
    let mut has_stalled = false;
    while !sending.is_finished() {
        tokio::time::sleep(Duration::from_millis(500)).await;
        // If a long append held memory when the other client stalls, that memory would stay free
        // afterwards, and the server would have no reason to disconnect anybody.
        let text = if has_stalled { long.as_str() } else { "short" };
        let appended = ask_over(&busy, append(Ack::Local, text));
        let responses = timeout(SOON, appended).await.expect("the append gets a response in time");
        let [Response::Appended { lsns, .. }] = &responses[..] else { panic!("{responses:?}") };
        has_stalled = last_end_lsn.replace(lsns.end) == Some(lsns.start);
    }
    drop(receiver);
    server.shutdown().await.unwrap();
}

/// M1: a long append that waits for memory does not fill the window that the running one needs.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn long_appends_of_one_client_do_not_block_each_other() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = cluster(folder.path(), 1).remove(0);
    config.client_memory_bytes = 190 << 20;
    let server = start_again(&config).await;
    until("the node leads", || server.status().is_ready).await;
    let connection = connect(folder.path(), &server).await;
    let long = "x".repeat(15 << 20);
    let append_long = || async {
        loop {
            let (mut sender, mut receiver) = connection.open().await.unwrap().split();
            // The server may refuse the append before all of it was sent.
            let _sent = sender.send(append(Ack::Local, &long).encode()).await;
            match Response::decode(&receiver.receive().await.unwrap().unwrap().into()).unwrap() {
                Response::Appended { .. } => return,
                Response::Failed(Failure { reason: Reason::Busy, .. }) => {}
                other => panic!("{other:?}"),
            }
        }
    };
    tokio::join!(append_long(), append_long(), append_long());
    server.shutdown().await.unwrap();
}

/// E4: a server accepts certificates of a new authority without a restart.
#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed() {
    let out = tempfile::tempdir().unwrap();
    let node = out.path().join("node-1");
    let client = out.path().join("client");
    make_development_certificates(out.path(), 1).unwrap();
    let server = bind(&node);
    assert!(!server.renew(node.clone()).await.unwrap(), "nothing has changed");
    let next = Authority::new().unwrap();
    next.write_client(&client).unwrap();
    call(&client, &server).await.expect_err("its authority is not known yet");
    // Half renewed: the key does not match the certificate.
    let before = std::fs::read(node.join("key.pem")).unwrap();
    next.write_node(&node, NodeId::FIRST).unwrap();
    let after = std::fs::read(node.join("key.pem")).unwrap();
    std::fs::write(node.join("key.pem"), before).unwrap();
    server.renew(node.clone()).await.expect_err("key and certificate do not match");
    std::fs::write(node.join("key.pem"), after).unwrap();
    assert!(server.renew(node.clone()).await.unwrap());
    call(&client, &server).await.unwrap();
    next.write_node(&node, NodeId::new(2).unwrap()).unwrap();
    server.renew(node.clone()).await.expect_err("the certificate is for another node");
    for (after, before) in [(1, 3), (-3, -1)] {
        write_dated(&node, after, before);
        server.renew(node.clone()).await.expect_err("the certificate is not valid today");
    }
    call(&client, &server).await.unwrap();
}

/// S3: connections of clients and nodes end. Appends and the leader are not affected.
async fn s3_connections_end_after_their_lifetime() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 3);
    configs.iter_mut().for_each(|config| config.connection_lifetime = Duration::from_secs(1));
    let servers = start_cluster(&configs).await;
    let led = &servers[some_leader(&servers).await];
    let until_closed = Instant::now();
    let connection = connect(folder.path(), led).await;
    timeout(SOON, connection.closed()).await.expect("the connection is closed");
    assert!(until_closed.elapsed() > Duration::from_millis(600));
    let epoch = led.status().epoch;
    for number in 0..30 {
        let connection = connect(folder.path(), led).await;
        let responses = ask_over(&connection, append(Ack::Quorum, &number.to_string())).await;
        assert!(!matches!(responses[..], [Response::Failed(_)]), "{responses:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(led.status().epoch, epoch, "the leader has not changed");
}

/// S3: node 1 has a wrong address for node 2, so node 2 calls it, and again before the connection
/// ends.
async fn s3_a_connection_is_replaced_before_it_ends() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 2);
    let store = Arc::new(MemoryStore::default()) as Arc<dyn ConfigStore>;
    for config in &mut configs {
        config.connection_lifetime = Duration::from_secs(4);
        // A short stall must cause no election.
        config.heartbeat_interval = Duration::from_millis(100);
        config.coordination = Coordination::Register(Arc::clone(&store));
    }
    // No server listens here.
    configs[0].peers.insert(node(2), vec!["127.0.0.1:9".to_owned()]);
    let servers = start_all(&configs).await;
    let both_count = || {
        let leader = leader(&servers).map(|led| servers[led].status());
        leader.is_some_and(|leader| !leader.degraded && leader.followers.len() == 1)
    };
    until("both replicas count", both_count).await;
    let epoch = servers[settled_leader(&servers).await].status().epoch;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(8) {
        for status in servers.iter().map(|server| server.status()) {
            let is_so = (status.epoch, status.degraded) == (epoch, false);
            assert!(is_so, "after {:?}: {status:?}", began.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    until("both replicas count", both_count).await;
}

/// S3: two clusters use the same authority, and a node of one has an address of the other.
async fn s3_a_node_of_another_cluster_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let configs = cluster(folder.path(), 3);
    let servers = start_cluster(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    promote(folder.path(), &servers, 1).await;
    until("it has heard who leads", || servers[0].status().leader == Some(2)).await;
    let elsewhere = UdpSocket::bind(ANY).unwrap().local_addr().unwrap();
    let mut stranger = configs[1].clone();
    stranger.directory = folder.path().join("elsewhere");
    stranger.listen = elsewhere;
    stranger.peers = [(node(2), vec![elsewhere.to_string()])].into();
    // Its log exists before it connects to the other cluster.
    start_again(&stranger).await.shutdown().await.unwrap();
    stranger.peers.insert(node(1), configs[0].peers[&node(1)].clone());
    let (sender, events) = queue(1024, Level::Warn);
    stranger.events = Some(sender);
    let _stranger = start_again(&stranger).await;
    until("the other cluster is reported", || {
        events.try_recv().is_some_and(|entry| entry.event.kind == EventKind::PeerIsStrange)
    })
    .await;
    for _ in 0..30 {
        let responses = ask(folder.path(), &servers[0], append(Ack::Quorum, "x")).await;
        let [Response::Failed(Failure { reason: Reason::NotLeading(Some(leader)), .. })] =
            &responses[..]
        else {
            panic!("{responses:?}")
        };
        assert_eq!(*leader, (node(2), configs[1].listen.to_string()));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The configuration of node 1 was copied to a new server, with its certificate and number. The
/// leader dies later.
async fn a_second_server_with_a_number_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 3);
    let (sender, events) = queue(1024, Level::Warn);
    for config in &mut configs {
        config.coordination = Coordination::Quorum;
        // A busy machine must cause no election.
        config.heartbeat_interval = Duration::from_millis(300);
    }
    configs[2].events = Some(sender);
    let mut servers = start_cluster(&configs).await;
    let led = some_leader(&servers).await;
    if led != 1 {
        promote(folder.path(), &servers, 1).await;
    }
    let epoch = servers[settled_leader(&servers).await].status().epoch;
    let mut second = configs[0].clone();
    second.directory = folder.path().join("second");
    second.listen = UdpSocket::bind(ANY).unwrap().local_addr().unwrap();
    let (sender, told) = queue(1024, Level::Warn);
    second.events = Some(sender);
    let second = start_again(&second).await;
    let own = second.local_addr().to_string();
    let first = configs[0].listen.to_string();
    let names = |events: &EventReceiver, address: &str| {
        let entry = events.try_recv().filter(|entry| entry.event.kind == EventKind::NodeIdTaken);
        entry.is_some_and(|entry| entry.event.to_string().contains(&format!("address={address}")))
    };
    until("node 3 names the second server", || names(&events, &own)).await;
    until("the second server names the first", || names(&told, &first)).await;
    during(Duration::from_secs(1), "the reason stays while the second server dials again", || {
        second.status().not_ready_because.is_some_and(|because| because.contains(&first))
    })
    .await;
    assert_eq!(servers[1].status().epoch, epoch, "it disturbs no one");
    servers.remove(1).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "without the leader").await;
}

/// Records that one leader accepts would be refused by the next.
async fn differing_settings_are_reported() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 2);
    configs[1].engine = Config::with_segment_bytes(2 << 20);
    let (sender, events) = queue(1024, Level::Warn);
    configs[0].events = Some(sender);
    let _servers = start_all(&configs).await;
    until("the setting, the node and both values are named", || {
        let entry = events.try_recv().map(|entry| entry.event.to_string()).unwrap_or_default();
        entry.contains("node=2 setting=segment_bytes own=67108864 theirs=2097152")
    })
    .await;
}

/// A whole machine was copied, and both run.
async fn a_copied_server_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let configs = cluster(folder.path(), 2);
    let mut servers = start_cluster(&configs).await;
    servers.remove(1).shutdown().await.unwrap();
    let mut copy = configs[1].clone();
    copy.directory = folder.path().join("copy");
    std::fs::create_dir(&copy.directory).unwrap();
    for entry in std::fs::read_dir(&configs[1].directory).unwrap().map(Result::unwrap) {
        std::fs::copy(entry.path(), copy.directory.join(entry.file_name())).unwrap();
    }
    servers.push(start_again(&configs[1]).await);
    until_ready(&servers).await;
    copy.listen = UdpSocket::bind(ANY).unwrap().local_addr().unwrap();
    let copy = start_again(&copy).await;
    let first = configs[1].listen.to_string();
    let refuses = |because: Option<String>| because.is_some_and(|because| because.contains(&first));
    until("the copy names the first one", || refuses(copy.status().not_ready_because)).await;
    assert!(servers.iter().all(|server| server.status().is_ready));
}
