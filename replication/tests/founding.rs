//! Nodes with empty directories found no new log while the old one may exist.

use std::fs;
use std::time::Duration;

use cairnlog_backup::BackupUrl;
use cairnlog_datadir::lineage::go_on_alone;
use cairnlog_replication::{Client, ClientConfig, MembershipChange, Server, ServerConfig};

use crate::common::clocked::clocked_tests;
use crate::common::{
    append_somewhere, during, electing, node, settled_leader, start_again, start_all,
    start_cluster, stop_all, try_again, until, until_ready,
};

clocked_tests!(
    no_log_is_founded_beside_a_backup,
    #[cfg(unix)]
    a_single_server_waits_for_an_unreadable_store,
    no_server_starts_beside_an_unfinished_recovery,
    #[ignore = "alone: the node has 400 ms to reach the empty nodes"]
    empty_nodes_join_a_node_outside_their_peers,
    #[ignore = "slow"]
    empty_nodes_wait_for_their_peer_beside_an_old_standby,
    #[ignore = "slow"]
    an_empty_node_does_not_join_a_replaced_node_that_rejoins,
    #[ignore = "slow"]
    a_node_with_the_data_of_another_cluster_says_so,
);

fn is_waiting_with(server: &Server, text: &str) -> bool {
    server.status().not_ready_because.is_some_and(|reason| reason.contains(text))
}

async fn refusal(config: &ServerConfig) -> String {
    try_again(config).await.err().expect("the start fails").to_string()
}

/// FOUNDING-1.
async fn no_log_is_founded_beside_a_backup() {
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup");
    let with_backup =
        |config: ServerConfig| config.with_backup(BackupUrl::Directory(backup.clone()));
    let mut single = with_backup(electing(&folder.path().join("single"), 1).remove(0));
    let server = start_again(&single).await;
    until("a backup", || backup.join("manifest.json").exists()).await;
    server.shutdown().await.unwrap();
    single.directory = folder.path().join("new disk");
    let text = refusal(&single).await;
    assert!(text.contains("`cairnlog recover") && text.contains("another `backup_to`"), "{text}");

    let configs: Vec<_> = electing(folder.path(), 3).into_iter().map(with_backup).collect();
    let servers = start_all(&configs).await;
    until("the founder advises", || is_waiting_with(&servers[0], "`cairnlog recover")).await;
    until("all are empty", || servers.iter().all(|server| server.status().is_empty)).await;
    assert!(servers.iter().all(|server| server.status().log_id.is_none()));
    fs::rename(&backup, folder.path().join("old backup")).unwrap();
    until_ready(&servers).await;
    assert!(servers.iter().all(|server| !server.status().is_empty));
    stop_all(servers).await;
}

#[cfg(unix)]
async fn a_single_server_waits_for_an_unreadable_store() {
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup");
    // Nobody can read through a link to itself, not even root.
    std::os::unix::fs::symlink("backup", &backup).unwrap();
    let mut config = ServerConfig::new(folder.path().join("log"));
    config.listen = "127.0.0.1:0".parse().unwrap();
    let server = start_again(&config.with_backup(BackupUrl::Directory(backup.clone()))).await;
    until("the server says why", || is_waiting_with(&server, "Check `backup_to`")).await;
    assert_eq!(server.status().log_id, None);
    fs::remove_file(&backup).unwrap();
    until("the server is ready", || server.status().is_ready).await;
    server.shutdown().await.unwrap();
}

/// FOUNDING-3.
async fn no_server_starts_beside_an_unfinished_recovery() {
    let folder = tempfile::tempdir().unwrap();
    let config = electing(folder.path(), 3).remove(0);
    let scratch = folder.path().join("data-1.recovering");
    fs::create_dir(&scratch).unwrap();
    assert!(refusal(&config).await.contains("data-1.recovering exists"));
    assert!(!config.directory.exists());

    fs::rename(&scratch, &config.directory).unwrap();
    fs::write(config.directory.join("recovering"), "").unwrap();
    assert!(refusal(&config).await.contains("a recovery is unfinished"));
}

/// FOUNDING-2.
async fn empty_nodes_join_a_node_outside_their_peers() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 4);
    let fourth = configs.pop().unwrap();
    for config in &mut configs {
        config.peers.remove(&node(4));
    }
    let servers = start_cluster(&configs).await;
    append_somewhere(folder.path(), &servers, "kept").await;
    let outsider = start_again(&fourth).await;
    until("node 4 has the log", || outsider.status().is_ready).await;
    let mut reach = ClientConfig::new(servers.iter().map(Server::local_addr));
    reach.tls_folder = Some(folder.path().join("tls/client"));
    let client = Client::connect(reach).await.unwrap();
    let leader = servers[settled_leader(&servers).await].local_addr().to_string();
    client.change_member(&leader, MembershipChange { node: node(4), counts: true }).await.unwrap();
    client.close().await;
    until("`peer` is stale", || servers[0].status().missing_from_peer == [4]).await;
    assert!(outsider.status().missing_from_peer.is_empty());

    stop_all(servers).await;
    until("node 4 is alone", || outsider.status().connected.is_empty()).await;
    // By now, a single attempt to connect would repeat its packet only rarely.
    tokio::time::sleep(Duration::from_millis(700)).await;
    for config in &configs {
        fs::remove_dir_all(&config.directory).unwrap();
    }
    let servers = start_all(&configs).await;
    until("one has a log", || servers.iter().any(|server| server.status().log_id.is_some())).await;
    let log_id = outsider.status().log_id;
    // The empty logs must not form a cluster of their own, even if node 4 says no more.
    outsider.shutdown().await.unwrap();
    until("all have members", || servers.iter().all(|server| !server.status().is_forming)).await;
    for server in &servers {
        let status = server.status();
        assert_eq!((status.log_id, status.members), (log_id, vec![1, 2, 3, 4]));
    }
    stop_all(servers).await;
}

/// FOUNDING-4.
async fn empty_nodes_wait_for_their_peer_beside_an_old_standby() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 4);
    let fourth = configs.pop().unwrap();
    for config in &mut configs {
        config.peers.remove(&node(4));
    }
    let servers = start_cluster(&configs).await;
    append_somewhere(folder.path(), &servers, "kept").await;
    let standby = start_again(&fourth).await;
    until("node 4 has the log", || standby.status().is_ready).await;
    stop_all(servers).await;
    until("node 4 is alone", || standby.status().connected.is_empty()).await;

    go_on_alone(&configs[0].directory, None, false).unwrap();
    for config in &configs[1..] {
        fs::remove_dir_all(&config.directory).unwrap();
    }
    let mut servers = start_all(&configs[1..]).await;
    until("node 4 reaches both", || standby.status().connected.len() == 2).await;
    let are_empty = || servers.iter().all(|server| server.status().log_id.is_none());
    during(Duration::from_millis(200), "they join no replaced lineage", are_empty).await;
    servers.push(start_again(&configs[0]).await);
    until_ready(&servers).await;
    servers.push(standby);
    stop_all(servers).await;
}

/// FOUNDING-5.
async fn an_empty_node_does_not_join_a_replaced_node_that_rejoins() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 3);
    let servers = start_cluster(&configs).await;
    append_somewhere(folder.path(), &servers, "kept").await;
    stop_all(servers).await;
    go_on_alone(&configs[0].directory, None, false).unwrap();
    let servers = start_all(&configs[..2]).await;
    until("node 2 is fenced", || servers[1].status().replaced_because.is_some()).await;
    stop_all(servers).await;

    configs[1].adopts = true;
    fs::remove_dir_all(&configs[2].directory).unwrap();
    let mut servers = start_all(&configs[1..]).await;
    let is_empty = || servers[1].status().log_id.is_none();
    during(Duration::from_secs(1), "node 3 joins no replaced lineage", is_empty).await;
    servers.push(start_again(&configs[0]).await);
    until_ready(&servers).await;
    stop_all(servers).await;
}

async fn a_node_with_the_data_of_another_cluster_says_so() {
    let folder = tempfile::tempdir().unwrap();
    let other = electing(&folder.path().join("other"), 3);
    stop_all(start_cluster(&other).await).await;
    let mut configs = electing(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    servers.pop().unwrap().shutdown().await.unwrap();
    configs[2].directory.clone_from(&other[2].directory);
    let foreign = start_again(&configs[2]).await;
    until("it names the cause", || is_waiting_with(&foreign, "than that of nodes 1, 2")).await;
    assert!(foreign.status().foreign_because.is_some() && !is_waiting_with(&foreign, "recover"));
    assert!(servers.iter().all(|server| server.status().foreign_because.is_none()));
    servers.push(foreign);
    stop_all(servers).await;
}
