//! What nodes get when they compete with clients: the rate of a catch-up, and connections.

use std::time::Duration;

use cairnlog_client::transport::{Endpoint, Limits, Security};
use cairnlog_client::wire::messages::{Request, Response};
use cairnlog_client::wire::request::Ack;
use cairnlog_replication::{StreamAppend, StreamSettings};
use tokio::task::JoinSet;

use crate::common::clocked::clocked_tests;
use crate::common::{
    append, ask_over, cluster, connect, during, some_leader, start_again, start_cluster, until,
};

clocked_tests!(
    #[ignore = "slow"]
    the_rate_holds_until_commits_wait_for_the_follower,
    #[ignore = "slow"]
    a_follower_forwards_beside_a_crowd_of_clients,
);

/// At this rate, the backlog takes more than two minutes.
async fn the_rate_holds_until_commits_wait_for_the_follower() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 3);
    for config in &mut configs {
        // The backlog must be much larger than the window.
        config.window_bytes = 256 << 10;
        config.catch_up_bytes_per_second = Some(64 << 10);
    }
    let mut servers = start_cluster(&configs).await;
    assert_eq!(some_leader(&servers).await, 0);
    servers.remove(2).shutdown().await.unwrap();
    let connection = connect(folder.path(), &servers[0]).await;
    let record = "x".repeat(100_000);
    for _ in 0..90 {
        let responses = ask_over(&connection, append(Ack::Quorum, &record)).await;
        assert!(matches!(responses[..], [Response::Appended { .. }]), "{responses:?}");
    }

    let end_lsn = servers[0].status().commit_lsn;
    let late = start_again(&configs[2]).await;
    let first_lsn = late.status().durable_lsn;
    until("the catch-up begins", || late.status().durable_lsn > first_lsn).await;
    during(Duration::from_secs(1), "it is slow", || late.status().durable_lsn < end_lsn / 2).await;

    servers.remove(1).shutdown().await.unwrap();
    until("the follower has caught up", || late.status().durable_lsn >= end_lsn).await;
}

/// The clients have all connections of the leader, and all its memory for lanes.
async fn a_follower_forwards_beside_a_crowd_of_clients() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 3);
    for config in &mut configs {
        // So little memory is valid only with short records.
        config.engine.record_bytes_max = 64 << 10;
        config.client_memory_bytes = 11 << 20;
    }
    let servers = start_cluster(&configs).await;
    assert_eq!(some_leader(&servers).await, 0);
    let create = StreamAppend::to("orders").creating_new(StreamSettings::default());
    servers[0].streams().append(&[create], Ack::Quorum.into()).await.unwrap();

    let security = Security::from_folder(&folder.path().join("tls/client")).unwrap();
    let endpoint = Endpoint::client(&security, &Limits::default()).unwrap();
    let address = servers[0].local_addr().to_string();
    let mut lanes = Vec::new();
    while servers[0].status().clients_refused_because.is_none() {
        assert!(lanes.len() < 1000, "there is no limit");
        let Ok(connection) = endpoint.connect_server(&address).await else { continue };
        for _ in 0..10 {
            let (mut sender, receiver) = connection.open().await.unwrap().split();
            sender.send(Request::WatchLeader.encode()).await.unwrap();
            lanes.push((sender, receiver));
        }
    }

    let mut appends = JoinSet::new();
    for number in 0..20 {
        let streams = servers[1 + number % 2].streams();
        appends.spawn(async move {
            streams.append(&[StreamAppend::to("orders").record("x")], Ack::Quorum.into()).await
        });
    }
    for result in appends.join_all().await {
        result.unwrap();
    }
}
