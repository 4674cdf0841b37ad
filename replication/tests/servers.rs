//! Servers in one process, connected by QUIC on loopback, each with its own directory.

use std::time::{Duration, Instant};

use cairnlog_client::wire::messages::{Request, Response};
use cairnlog_client::wire::request::{Ack, Reason, Visibility};
use cairnlog_engine::errors::OpenError;
use cairnlog_engine::{Config, Lsn};
use cairnlog_replication::{AppendOptions, Client, ClientConfig, Role, ServerError};
use tokio::time::timeout;

use crate::common::clocked::{assert_in_time, clocked_tests};
use crate::common::{
    append, ask, ask_over, cluster, connect, leader, node, promote, read, read_all, read_at_least,
    start_again, start_all, start_cluster, try_again, until,
};

clocked_tests!(
    a_single_node_serves,
    a_single_node_leads_at_once,
    an_abandoned_append_ends_only_its_lane,
    three_nodes_replicate_and_change_the_leader,
    linearizable_reads_need_a_lease,
    #[ignore = "slow"]
    a_leader_without_a_quorum_degrades_if_configured,
    a_node_with_a_new_disk_counts_again,
    #[ignore = "alone: a client that stalls for 200 ms is cut off"]
    two_appenders_with_long_records_share_a_connection,
);

async fn a_single_node_serves() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 1);
    configs[0].peers.clear();
    let servers = start_all(&configs).await;
    until("the node leads", || leader(&servers).is_some()).await;
    for ack in [Ack::Buffered, Ack::Local, Ack::Quorum, Ack::All] {
        let responses = ask(folder.path(), &servers[0], append(ack, "one")).await;
        assert!(
            matches!(&responses[..], [Response::Appended { ack: a, .. }] if *a == ack),
            "{responses:?}"
        );
    }
    assert_eq!(read_all(folder.path(), &servers[0]).await, ["one"; 4]);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// D7, P4: a single node has a damaged log and now gets peers. They have no copy of it, so the
/// intact records behind the damage must stay.
#[tokio::test(flavor = "multi_thread")]
async fn d7_the_only_copy_is_not_truncated() {
    let folder = tempfile::tempdir().unwrap();
    let configs = cluster(folder.path(), 3);
    let mut alone = configs[0].clone();
    alone.peers.clear();
    let server = start_again(&alone).await;
    until("the node leads", || server.status().is_ready).await;
    for _ in 0..20 {
        ask(folder.path(), &server, append(Ack::Local, &"x".repeat(5000))).await;
    }
    server.shutdown().await.unwrap();
    let path = alone.directory.join("00000000000000000001.seg");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[4096 * 10 + 2000] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    for config in [&alone, &configs[0]] {
        let refused = try_again(config).await.map(drop);
        let is_halt = matches!(refused, Err(ServerError::Open(OpenError::Damaged { .. })));
        assert!(is_halt, "{refused:?}");
        assert!(std::fs::read(&path).unwrap() == bytes, "no byte was changed");
    }
}

/// D13: a single node cannot fetch a missing segment from others.
#[tokio::test(flavor = "multi_thread")]
async fn d13_the_only_copy_needs_every_segment() {
    let folder = tempfile::tempdir().unwrap();
    let mut alone = cluster(folder.path(), 1).remove(0);
    alone.peers.clear();
    // Each record fills a segment.
    alone.engine = Config::with_segment_bytes(64 << 10);
    let server = start_again(&alone).await;
    until("the node leads", || server.status().is_ready).await;
    for _ in 0..12 {
        ask(folder.path(), &server, append(Ack::Local, &"x".repeat(40_000))).await;
    }
    server.shutdown().await.unwrap();
    std::fs::remove_file(alone.directory.join("00000000000000000002.seg")).unwrap();
    let refused = try_again(&alone).await.map(drop);
    let is_halt = matches!(&refused, Err(ServerError::Open(OpenError::Damaged { .. })));
    assert!(is_halt && refused.unwrap_err().to_string().contains("segment 2"));
}

/// After a restart the node leads in less than the 100 ms interval of its event loop.
async fn a_single_node_leads_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 1);
    configs[0].peers.clear();
    let mut fastest = Duration::MAX;
    for life in 0..10 {
        let servers = start_all(&configs).await;
        let start = Instant::now();
        while leader(&servers).is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if life > 0 {
            fastest = fastest.min(start.elapsed());
        }
        for server in servers {
            server.shutdown().await.unwrap();
        }
    }
    assert_in_time("the fastest election", fastest, Duration::from_millis(80));
}

/// A client that abandons a long append can still use the connection.
async fn an_abandoned_append_ends_only_its_lane() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 1);
    configs[0].peers.clear();
    let servers = start_all(&configs).await;
    until("the node leads", || leader(&servers).is_some()).await;
    let connection = connect(folder.path(), &servers[0]).await;
    let (mut sender, receiver) = connection.open().await.unwrap().split();
    let long = append(Ack::Local, &"x".repeat(16 << 20)).encode();
    let sent = timeout(Duration::ZERO, sender.send(long)).await;
    assert!(sent.is_err(), "the append is too long to be sent at once");
    drop((sender, receiver));
    let closed = timeout(Duration::from_millis(300), connection.closed()).await;
    assert!(closed.is_err(), "the connection stays open");
    let responses = ask_over(&connection, append(Ack::Local, "short")).await;
    assert!(matches!(&responses[..], [Response::Appended { .. }]), "{responses:?}");
    assert_eq!(read_all(folder.path(), &servers[0]).await, ["short"]);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

async fn three_nodes_replicate_and_change_the_leader() {
    let folder = tempfile::tempdir().unwrap();
    let configs = cluster(folder.path(), 3);
    let mut servers = start_all(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    let mut all = Vec::new();
    let connection = connect(folder.path(), &servers[0]).await;
    for number in 0..200 {
        let text = format!("record {number}");
        let responses = ask_over(&connection, append(Ack::Quorum, &text)).await;
        let [Response::Appended { lsns, replicas, .. }] = &responses[..] else {
            panic!("{responses:?}")
        };
        assert_eq!(lsns.start, Lsn::new(number + 1));
        assert!(replicas.len() >= 2, "{replicas:?}");
        all.push(text);
    }
    until("all nodes know that the records are committed", || {
        servers.iter().all(|s| s.status().commit_lsn == 201)
    })
    .await;
    for server in &servers {
        assert_eq!(read_all(folder.path(), server).await, all);
    }
    // An operator names another leader.
    let responses = ask(folder.path(), &servers[1], Request::Promote { dry_run: true }).await;
    assert!(
        matches!(&responses[..], [Response::Json(text)] if text.contains("\"would_lead\":true"))
    );
    promote(folder.path(), &servers, 1).await;
    let responses = ask(folder.path(), &servers[0], append(Ack::Quorum, "no")).await;
    assert!(matches!(&responses[..], [Response::Failed(_)]), "{responses:?}");
    // The first node stops, misses a record, and returns as a follower.
    servers.remove(0).shutdown().await.unwrap();
    let responses = ask(folder.path(), &servers[0], append(Ack::Quorum, "later")).await;
    assert!(matches!(&responses[..], [Response::Appended { .. }]), "{responses:?}");
    all.push("later".to_owned());
    servers.insert(0, start_again(&configs[0]).await);
    until("the node has all records", || servers[0].status().commit_lsn == 202).await;
    assert_eq!(servers[0].status().role, Role::Follower);
    assert_eq!(read_all(folder.path(), &servers[0]).await, all);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// N10: a leader that may have been replaced serves no linearizable reads.
async fn linearizable_reads_need_a_lease() {
    let folder = tempfile::tempdir().unwrap();
    let configs = cluster(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    let latest = || read(Visibility::Linearizable);
    let count = |responses: &[Response]| -> Option<usize> {
        let [records @ .., Response::End(_)] = responses else { return None };
        let records = records.iter().map(|response| match response {
            Response::Records(records) => records.len(),
            _ => 0,
        });
        Some(records.sum())
    };
    for number in 1..=20 {
        ask(folder.path(), &servers[0], append(Ack::Quorum, "one")).await;
        let responses = ask(folder.path(), &servers[0], latest()).await;
        assert_eq!(count(&responses), Some(number), "{responses:?}");
    }
    until("the follower knows the leader", || servers[1].status().leader == Some(1)).await;
    let responses = ask(folder.path(), &servers[1], latest()).await;
    let Some(Response::Failed(failure)) = responses.first() else { panic!("{responses:?}") };
    assert!(matches!(failure.reason, Reason::NotLeading(Some((first, _))) if first == node(1)));
    for _ in 0..2 {
        servers.pop().unwrap().shutdown().await.unwrap();
    }
    // The last heartbeat that a follower confirmed was sent before now. A slow machine only delays
    // the reads, so it cannot make this test fail.
    let lease_end = Instant::now() + 5 * configs[0].heartbeat_interval;
    let connection = connect(folder.path(), &servers[0]).await;
    let responses = loop {
        let asked = Instant::now();
        let responses = ask_over(&connection, latest()).await;
        if count(&responses).is_none() {
            break responses;
        }
        assert!(asked < lease_end, "a read succeeded {:?} after the lease", asked - lease_end);
    };
    assert!(matches!(responses[..], [Response::Failed(_)]), "{responses:?}");
    assert_eq!(
        read_at_least(folder.path(), &servers[0], 20).await.len(),
        20,
        "committed records can still be read"
    );
    servers.pop().unwrap().shutdown().await.unwrap();
}

async fn a_leader_without_a_quorum_degrades_if_configured() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 3);
    for config in &mut configs {
        // Long, because a busy disk may be slow.
        config.degrade_after = Some(Duration::from_secs(8));
    }
    let mut servers = start_cluster(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    let level = |responses: &[Response]| match responses {
        [Response::Appended { ack, replicas, .. }] => (*ack, replicas.len()),
        _ => panic!("{responses:?}"),
    };
    let responses = ask(folder.path(), &servers[0], append(Ack::Quorum, "one")).await;
    assert_eq!(level(&responses).0, Ack::Quorum);
    for _ in 0..2 {
        servers.pop().unwrap().shutdown().await.unwrap();
    }
    for ack in [Ack::Quorum, Ack::All, Ack::Local] {
        let responses = ask(folder.path(), &servers[0], append(ack, "alone")).await;
        assert_eq!(level(&responses), (Ack::Local, 1));
    }
    let status = servers[0].status();
    assert!(status.degraded && status.degraded_because.is_some(), "{status:?}");
    assert_eq!(status.commit_lsn, 2, "degraded appends are not committed");
    for config in &configs[1..] {
        servers.push(start_again(config).await);
    }
    until("the leader is not degraded any more", || !servers[0].status().degraded).await;
    assert!(servers[0].status().commit_lsn >= 5, "the backlog is committed first");
    let responses = ask(folder.path(), &servers[0], append(Ack::Quorum, "more")).await;
    assert_eq!(level(&responses).0, Ack::Quorum);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// K5, with `manual` coordination: a node returns with a new disk, without an operator's help.
async fn a_node_with_a_new_disk_counts_again() {
    let folder = tempfile::tempdir().unwrap();
    let configs = cluster(folder.path(), 2);
    let mut servers = start_cluster(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    for round in 0..2 {
        let responses =
            ask(folder.path(), &servers[0], append(Ack::Quorum, &round.to_string())).await;
        assert!(matches!(&responses[..], [Response::Appended { .. }]), "{responses:?}");
        servers.remove(1).shutdown().await.unwrap();
        std::fs::remove_dir_all(&configs[1].directory).unwrap();
        servers.push(start_again(&configs[1]).await);
        until("both replicas count", || servers.iter().all(|server| server.status().is_ready))
            .await;
    }
    let responses = ask(folder.path(), &servers[0], append(Ack::All, "2")).await;
    let [Response::Appended { replicas, .. }] = &responses[..] else { panic!("{responses:?}") };
    assert_eq!(replicas.len(), 2);
    // The new disk has all records, so this node can lead while the other one gets a new disk too.
    servers.remove(0).shutdown().await.unwrap();
    std::fs::remove_dir_all(&configs[0].directory).unwrap();
    ask(folder.path(), &servers[0], Request::Promote { dry_run: false }).await;
    until("the other one leads", || servers[0].status().role == Role::Leader).await;
    servers.insert(0, start_again(&configs[0]).await);
    until("both replicas count", || servers.iter().all(|server| server.status().is_ready)).await;
    let responses = ask(folder.path(), &servers[1], append(Ack::Quorum, "3")).await;
    assert!(matches!(&responses[..], [Response::Appended { .. }]), "{responses:?}");
    promote(folder.path(), &servers, 0).await;
    assert_eq!(read_all(folder.path(), &servers[0]).await, ["0", "1", "2", "3"]);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// The server has memory for one record at a time. The bytes of the other appender fill the window
/// of the connection.
async fn two_appenders_with_long_records_share_a_connection() {
    const RECORD_BYTES: usize = 3 << 19;
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 1);
    configs[0].peers.clear();
    configs[0].engine.record_bytes_max = RECORD_BYTES;
    configs[0].client_memory_bytes = 27 << 20;
    let servers = start_all(&configs).await;
    until("the node leads", || leader(&servers).is_some()).await;
    let config = ClientConfig::new([servers[0].local_addr()]);
    let config = config.with_tls_folder(folder.path().join("tls/client"));
    let client = Client::connect(config).await.unwrap();
    let append = async || {
        let mut appender = client.appender(AppendOptions::default()).await.unwrap();
        for _ in 0..2 {
            appender.submit(&[vec![7; RECORD_BYTES]]).await.unwrap();
        }
        while let Some(response) = appender.next().await {
            response.unwrap();
        }
    };
    tokio::join!(append(), append());
    let status = servers[0].status();
    let cut_off = status.events.iter().find(|(name, _)| *name == "client_cut_off");
    assert_eq!(cut_off, Some(&("client_cut_off", 0)), "{}", status.end_lsn);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}
