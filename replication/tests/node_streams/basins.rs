//! Basins: who may create and delete them, and which streams a deletion reaches.

use std::net::Ipv4Addr;
use std::path::Path;
use std::pin::pin;
use std::task::{Context, Waker};

use cairnlog_replication::{
    Ack, Client, ClientConfig, NewLogs, Server, ServerConfig, StreamAppend, StreamSettings,
};
use cairnlog_server::frontend::{
    AccessPolicy, BasinConfig, BasinError, Caller, NodeStreams, Permissions, ROOT_BASIN, StreamUse,
    Token, Tokens,
};

use super::{append, create, describe, of, texts};
use crate::common::clocked::clocked_tests;
use crate::common::{electing, some_leader, start_again, start_cluster};

clocked_tests!(
    a_basin_needs_its_whole_prefix,
    only_adoption_takes_over_streams,
    #[ignore = "slow"]
    every_node_has_the_newest_defaults,
    concurrent_changes_of_a_basin_are_all_kept,
    only_a_created_basin_is_deleted,
    a_deletion_reaches_all_logs_and_branches,
    an_interrupted_deletion_can_be_retried,
    a_slow_deletion_spares_the_next_basin,
);

const BASIN: &str = "web-shop";

async fn single(folder: &Path) -> Server {
    let config = ServerConfig::new(folder.join("log")).with_listen("127.0.0.1:0".parse().unwrap());
    start_again(&config).await
}

async fn adopt(streams: &NodeStreams) {
    streams.adopt_basin(&Permissions::all(), BASIN, BasinConfig::default()).await.unwrap();
}

/// Creates the streams `PREFIX0`, `PREFIX1` and so on, which must belong to one log.
async fn create_many(streams: &NodeStreams, prefix: &str, count: usize) {
    let names: Vec<String> = (0..count).map(|number| format!("{prefix}{number}")).collect();
    let creation = |name| StreamAppend::to(name).creating_new(StreamSettings::default());
    let creations: Vec<_> = names.iter().map(String::as_str).map(creation).collect();
    streams.append(&creations, Ack::Quorum).await.unwrap();
}

async fn names(streams: &NodeStreams) -> Vec<String> {
    streams.list("", None, 10).await.unwrap().into_iter().map(|info| info.name).collect()
}

async fn add_logs(server: &Server, prefix: &str, count: u32) {
    let client = Client::connect(ClientConfig::new([server.local_addr()])).await.unwrap();
    let mut new_logs = NewLogs { folder: prefix.to_owned(), count, ..NewLogs::default() };
    new_logs.confirm = Some(client.add_logs(&new_logs).await.unwrap().logs[0]);
    assert!(client.add_logs(&new_logs).await.unwrap().is_done);
}

/// The permissions of a token that may read and manage `prefix`. They end with the policy.
fn manager_of(folder: &Path, prefix: &str) -> (AccessPolicy, Permissions) {
    let mut token = Token::named("manager");
    let secret = token.generate_secret().unwrap();
    token.read = vec![prefix.to_owned()];
    token.manage = vec![prefix.to_owned()];
    let mut tokens = Tokens::default();
    tokens.tokens.push(token);
    let file = folder.join("tokens.toml");
    std::fs::write(&file, tokens.to_toml()).unwrap();

    let policy = AccessPolicy::with_token_file(&file).unwrap();
    let caller = Caller::plain(Ipv4Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into());
    let permissions = policy.authorize(caller, Some(&secret)).unwrap();
    (policy, permissions)
}

/// BASINS-1.
async fn a_basin_needs_its_whole_prefix() {
    let folder = tempfile::tempdir().unwrap();
    let server = single(folder.path()).await;
    let streams = server.streams();
    let (_policy, part) = manager_of(folder.path(), "web-shop/eu/");
    let (_policy, whole) = manager_of(folder.path(), "web-shop/");
    let config = BasinConfig::default();

    assert!(matches!(streams.create_basin(&part, BASIN, config).await, Err(BasinError::Denied(_))));
    assert!(matches!(streams.adopt_basin(&part, BASIN, config).await, Err(BasinError::Denied(_))));
    streams.create_basin(&whole, BASIN, config).await.unwrap();
    create(&streams, "web-shop/us/cart", StreamSettings::default()).await;

    let changed = streams.reconfigure_basin(&part, BASIN, |config| config).await;
    assert!(matches!(changed, Err(BasinError::Denied(_))));
    assert!(matches!(streams.basin_config(&part, BASIN).await, Err(BasinError::Denied(_))));
    assert!(matches!(streams.delete_basin(&part, BASIN).await, Err(BasinError::Denied(_))));
    assert!(streams.list_basins(&part, "", None, 10).await.unwrap().is_empty());
    assert_eq!(streams.list_basins(&whole, "", None, 10).await.unwrap()[0].name, BASIN);
    assert_eq!(names(&streams).await, ["web-shop/us/cart"]);
    streams.delete_basin(&whole, BASIN).await.unwrap();
}

/// BASINS-2.
async fn only_adoption_takes_over_streams() {
    let folder = tempfile::tempdir().unwrap();
    let server = single(folder.path()).await;
    let streams = server.streams();
    let all = Permissions::all();
    let config = BasinConfig::default();
    create(&streams, "web-shop/cart", StreamSettings::default()).await;

    let created = streams.create_basin(&all, BASIN, config).await;
    assert!(matches!(created, Err(BasinError::HasStreams(_))), "{created:?}");
    assert_eq!(streams.basin_of_stream("web-shop/cart").await.unwrap(), None);
    adopt(&streams).await;
    assert_eq!(streams.basin_of_stream("web-shop/cart").await.unwrap().unwrap().name, BASIN);

    assert!(matches!(streams.adopt_basin(&all, ROOT_BASIN, config).await, Err(BasinError::Root)));
    assert!(matches!(streams.delete_basin(&all, ROOT_BASIN).await, Err(BasinError::Root)));
    assert_eq!(names(&streams).await, ["web-shop/cart"]);
}

/// BASINS-3.
async fn every_node_has_the_newest_defaults() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    let leader = some_leader(&servers).await;
    let nodes = of(&servers);
    adopt(&nodes[leader]).await;

    for seconds in 1..=30 {
        let retain = |mut config: BasinConfig| {
            config.stream_defaults.retain_seconds = Some(seconds);
            config
        };
        nodes[leader].reconfigure_basin(&Permissions::all(), BASIN, retain).await.unwrap();
        for node in &nodes {
            let basin = node.basin_of_stream("web-shop/cart").await.unwrap().unwrap();
            assert_eq!(basin.config.stream_defaults.retain_seconds, Some(seconds));
        }
    }
}

async fn concurrent_changes_of_a_basin_are_all_kept() {
    let folder = tempfile::tempdir().unwrap();
    let server = single(folder.path()).await;
    let streams = server.streams();
    let all = Permissions::all();
    adopt(&streams).await;

    let add_second = || async {
        let add = |mut config: BasinConfig| {
            *config.stream_defaults.retain_seconds.get_or_insert(0) += 1;
            config
        };
        streams.reconfigure_basin(&all, BASIN, add).await.unwrap();
    };
    tokio::join!(add_second(), add_second(), add_second());
    let config = streams.basin_config(&all, BASIN).await.unwrap();
    assert_eq!(config.stream_defaults.retain_seconds, Some(3));
}

/// BASINDELETE-1.
async fn only_a_created_basin_is_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let server = single(folder.path()).await;
    let streams = server.streams();
    for name in ["web-shop", "web-shop-2/cart", "web-shop/cart"] {
        create(&streams, name, StreamSettings::default()).await;
    }

    let deleted = streams.delete_basin(&Permissions::all(), BASIN).await;
    assert!(matches!(deleted, Err(BasinError::Unknown(_))), "{deleted:?}");
    assert_eq!(names(&streams).await, ["web-shop", "web-shop-2/cart", "web-shop/cart"]);
    adopt(&streams).await;
    streams.delete_basin(&Permissions::all(), BASIN).await.unwrap();
    assert_eq!(names(&streams).await, ["web-shop", "web-shop-2/cart"]);
}

async fn a_deletion_reaches_all_logs_and_branches() {
    let folder = tempfile::tempdir().unwrap();
    let server = single(folder.path()).await;
    let streams = server.streams();
    adopt(&streams).await;
    add_logs(&server, "web-shop/sharded/", 2).await;
    create_many(&streams, "web-shop/many/", 2500).await;
    for key in 0..8 {
        create_many(&streams, &format!("web-shop/sharded/{key}/"), 30).await;
    }
    for source in ["web-shop/b", "web-shop/shared"] {
        create(&streams, source, StreamSettings::default()).await;
        append(&streams, source, "inherited").await;
    }
    // The branches sort before their source, after it, and in another page.
    for (name, source) in [
        ("web-shop/a", "web-shop/b"),
        ("web-shop/c", "web-shop/b"),
        ("web-shop/z", "web-shop/c"),
        ("outside", "web-shop/shared"),
    ] {
        let branch = StreamAppend::to(name).creating_new(StreamSettings::default());
        streams.append(&[branch.branching(source, None)], Ack::Quorum).await.unwrap();
    }

    streams.delete_basin(&Permissions::all(), BASIN).await.unwrap();
    assert_eq!(names(&streams).await, ["outside"]);
    assert_eq!(texts(&streams, &describe(&streams, "outside").await).await, ["inherited"]);
    streams.create_basin(&Permissions::all(), BASIN, BasinConfig::default()).await.unwrap();
    create(&streams, "web-shop/b", StreamSettings::default()).await;
}

/// BASINDELETE-2.
async fn an_interrupted_deletion_can_be_retried() {
    let folder = tempfile::tempdir().unwrap();
    let server = single(folder.path()).await;
    let streams = server.streams();
    let all = Permissions::all();
    adopt(&streams).await;
    create_many(&streams, "web-shop/", 4500).await;

    {
        // The deletion advances only while it is polled, and is dropped after its first page.
        let mut deletion = pin!(streams.delete_basin(&all, BASIN));
        while streams.look("web-shop/0", StreamUse::Look).await.is_ok() {
            assert!(deletion.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            tokio::task::yield_now().await;
        }
    }
    assert!(!names(&streams).await.is_empty());
    streams.delete_basin(&all, BASIN).await.unwrap();
    assert!(names(&streams).await.is_empty());
    assert_eq!(streams.basin_of_stream("web-shop/0").await.unwrap(), None);
}

async fn a_slow_deletion_spares_the_next_basin() {
    let folder = tempfile::tempdir().unwrap();
    let server = single(folder.path()).await;
    let streams = server.streams();
    let all = Permissions::all();
    let mut config = BasinConfig::default();
    config.create_stream_on_append = true;
    streams.create_basin(&all, BASIN, config).await.unwrap();
    create_many(&streams, "web-shop/", 3).await;

    // The deletion advances only while it is polled, and stalls after its first change.
    let mut slow = pin!(streams.delete_basin(&all, BASIN));
    while streams.basin_config(&all, BASIN).await.unwrap() == config {
        assert!(slow.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        tokio::task::yield_now().await;
    }
    streams.delete_basin(&all, BASIN).await.unwrap();
    streams.create_basin(&all, BASIN, config).await.unwrap();
    create_many(&streams, "web-shop/", 2).await;

    slow.await.unwrap();
    assert_eq!(names(&streams).await, ["web-shop/0", "web-shop/1"]);
    assert_eq!(streams.basin_config(&all, BASIN).await.unwrap(), config);
}
