//! Nodes whose cluster an operator has replaced stop in all their logs.

use std::fs;
use std::path::Path;

use cairnlog_datadir::lineage::roll_back;
use cairnlog_engine::Lsn;
use cairnlog_replication::{
    Client, ClientConfig, NewLogs, Role, Server, ServerConfig, StreamSettings,
};

use crate::common::clocked::clocked_tests;
use crate::common::{
    electing, some_leader, start_again, start_all, start_cluster, stop_all, until, until_committed,
    until_ready,
};

clocked_tests!(
    #[ignore = "slow"]
    old_nodes_stop_a_dropped_log_and_set_it_aside,
);

async fn connect(servers: &[Server], folder: &Path) -> Client {
    let mut config = ClientConfig::new(servers.iter().map(Server::local_addr));
    config.tls_folder = Some(folder.join("tls/client"));
    Client::connect(config).await.unwrap()
}

async fn add_log_2(servers: &[Server], folder: &Path) {
    let client = connect(servers, folder).await;
    let wish =
        NewLogs { folder: "eu/".to_owned(), count: 1, confirm: Some(2), ..NewLogs::default() };
    assert!(client.add_logs(&wish).await.unwrap().is_done);
    client.close().await;
    let has_log_2 = |server: &Server| server.status().logs.iter().any(|log| log.is_ready);
    until("all nodes have log 2", || servers.iter().all(has_log_2)).await;
}

/// Whether the server has two logs, and has stopped in both.
fn is_replaced(server: &Server) -> bool {
    let status = server.status();
    let stopped = status.all_logs().filter(|(_, log)| {
        log.replaced_because.is_some() && log.role == Role::Learner && !log.is_ready
    });
    stopped.count() == 2
}

fn has_set_log_2_aside(config: &ServerConfig) -> bool {
    let Ok(mut entries) = fs::read_dir(config.directory.join("logs")) else { return false };
    entries.any(|entry| entry.unwrap().file_name().to_string_lossy().starts_with("2.lineage-"))
}

/// LINEAGE-5.
async fn old_nodes_stop_a_dropped_log_and_set_it_aside() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 3);
    let servers = start_cluster(&configs).await;
    let client = connect(&servers, folder.path()).await;
    client.create_stream("orders", StreamSettings::default()).await.unwrap();
    client.close().await;
    let end_lsn = servers[some_leader(&servers).await].status().end_lsn;
    add_log_2(&servers, folder.path()).await;
    until_committed(&servers).await;
    stop_all(servers).await;

    let survivor = configs.pop().unwrap();
    fs::remove_dir_all(survivor.directory.join("logs")).unwrap();
    roll_back(&survivor.directory, Lsn::new(end_lsn)).unwrap();
    let old_nodes = start_all(&configs).await;
    let leads_log_2 = |server: &Server| server.status().logs.iter().any(|log| log.is_leader());
    until("an old node leads log 2", || old_nodes.iter().any(leads_log_2)).await;
    let mut servers = vec![start_again(&survivor).await];
    until("the old nodes stop", || old_nodes.iter().all(is_replaced)).await;
    stop_all(old_nodes).await;

    for config in &mut configs {
        config.adopts = true;
    }
    servers.extend(start_all(&configs).await);
    until("log 2 is set aside", || configs.iter().all(has_set_log_2_aside)).await;
    until("all are voters", || servers[0].status().members.len() == 3).await;
    until_ready(&servers).await;
    add_log_2(&servers, folder.path()).await;
    stop_all(servers).await;
}
