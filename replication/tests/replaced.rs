//! Nodes whose cluster an operator has replaced stop in all their logs.

use std::fs;
use std::path::Path;
use std::time::Duration;

use cairnlog_backup::{BackupUrl, DirectorySource, Heads, NewLog, Swap, SwapOptions, open_store};
use cairnlog_client::Restorability;
use cairnlog_datadir::lineage::{go_on_alone, roll_back};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::replica::DirectoryReader;
use cairnlog_engine::{LogReader, Lsn};
use cairnlog_replication::{
    Client, ClientConfig, NewLogs, Role, Server, ServerConfig, StreamSettings,
};

use crate::common::clocked::clocked_tests;
use crate::common::{
    electing, some_leader, start_again, start_all, start_cluster, stop_all, until, until_committed,
    until_ready,
};

clocked_tests!(
    the_backup_stops_a_replaced_server_in_all_logs,
    a_guest_and_a_server_without_its_store_continue,
    the_leader_of_log_1_prunes_a_dropped_log,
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

fn backed_up_server(folder: &Path) -> ServerConfig {
    // The tests wait for one step after another.
    let config = electing(folder, 1).remove(0).with_backup_interval(Duration::from_millis(50));
    config.with_backup(BackupUrl::Directory(folder.join("backup")))
}

/// Runs a server until both its logs are in the backup.
async fn back_up_two_logs(config: &ServerConfig, folder: &Path) {
    let servers = [start_again(config).await];
    add_log_2(&servers, folder).await;
    until("both logs are in the backup", || {
        let status = servers[0].status();
        status.all_logs().all(|(_, log)| log.backup.as_ref().unwrap().end_lsn == log.end_lsn)
    })
    .await;
    stop_all(servers.into()).await;
}

/// Gives the backup of a stopped server a new owner, which continues log 1 and drops log 2.
fn swap_owner(config: &ServerConfig, lineage_id: u128) {
    let store = open_store(config.backup.as_ref().unwrap(), Duration::ZERO).unwrap();
    let heads = Heads::read(&*store).unwrap();
    let source = Box::new(DirectorySource::open(&config.directory).unwrap());
    let end_lsn = LogReader::open(&config.directory).unwrap().range().end;
    let logs = vec![NewLog { log: 1, lineage_id, end_lsn, has_cold_records: false, source }];
    let options = SwapOptions { now_ms: now_ms(), packs: true };
    let mut swap = Swap::prepare(store, &heads, logs, options, &mut |_| ()).unwrap();
    swap.commit_first_log().unwrap();
    swap.commit_other_logs().unwrap();
}

fn backup_state(server: &Server) -> Option<Restorability> {
    server.status().backup.unwrap().state
}

/// REPLACEMENT-1.
async fn the_backup_stops_a_replaced_server_in_all_logs() {
    let folder = tempfile::tempdir().unwrap();
    let config = backed_up_server(folder.path());
    back_up_two_logs(&config, folder.path()).await;
    swap_owner(&config, 77);

    // The server has stopped before it serves, so it never leads.
    let server = start_again(&config).await;
    until("both logs are stopped", || {
        assert!(server.status().all_logs().all(|(_, log)| !log.is_leader()));
        is_replaced(&server)
    })
    .await;
    until("that is stored", || config.directory.join("lineages").exists()).await;
    server.shutdown().await.unwrap();

    // A server that has started during an outage stops when the store returns.
    fs::remove_file(config.directory.join("lineages")).unwrap();
    fs::rename(folder.path().join("backup"), folder.path().join("away")).unwrap();
    let server = start_again(&config).await;
    until("it leads", || server.status().logs.iter().any(|log| log.is_leader())).await;
    fs::rename(folder.path().join("away"), folder.path().join("backup")).unwrap();
    until("both logs stop", || is_replaced(&server)).await;
    server.shutdown().await.unwrap();
}

/// REPLACEMENT-1.
async fn a_guest_and_a_server_without_its_store_continue() {
    let folder = tempfile::tempdir().unwrap();
    let config = backed_up_server(folder.path());
    back_up_two_logs(&config, folder.path()).await;
    swap_owner(&config, 77);

    let file = folder.path().join("file");
    fs::write(&file, "").unwrap();
    let server = start_again(&config.clone().with_backup(BackupUrl::Directory(file))).await;
    until("an outage", || backup_state(&server) == Some(Restorability::Unreachable)).await;
    until("the server is ready", || server.status().is_ready).await;
    server.shutdown().await.unwrap();

    go_on_alone(&config.directory, None, false).unwrap();
    let guest = start_again(&config).await;
    until("a foreign backup", || backup_state(&guest) == Some(Restorability::Broken)).await;
    until("the guest is ready", || guest.status().is_ready).await;
    assert_eq!(guest.status().replaced_because, None);
    guest.shutdown().await.unwrap();
}

async fn the_leader_of_log_1_prunes_a_dropped_log() {
    let folder = tempfile::tempdir().unwrap();
    let config = backed_up_server(folder.path());
    back_up_two_logs(&config, folder.path()).await;
    fs::remove_dir_all(config.directory.join("logs")).unwrap();
    roll_back(&config.directory, Lsn::FIRST).unwrap();
    swap_owner(&config, DirectoryReader::open(&config.directory).unwrap().identity().lineage_id);
    let segments = folder.path().join("backup/logs/2/segments");
    let has_objects = || fs::read_dir(&segments).unwrap().next().is_some();
    assert!(has_objects());

    let server = start_again(&config.with_backup_keep_for(Duration::from_secs(1))).await;
    until("the fork has expired", || !has_objects()).await;
    server.shutdown().await.unwrap();
}
