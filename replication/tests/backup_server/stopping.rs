//! The last copy of servers that stop. No other copy is due in these tests.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use cairnlog_backup::{logs_in, open_store, read_manifest};
use cairnlog_replication::events::EventKind;
use cairnlog_replication::{
    Ack, AppendOptions, NewLogs, Server, ServerConfig, StreamAppend, StreamSettings,
};
use tokio::task::JoinSet;

use super::{alone, append, backup_end, client_of, is_verified, listen_to, take_reasons, url_of};
use crate::common::clocked::clocked_tests;
use crate::common::{cluster, electing, some_leader, start_again, start_cluster, until};

clocked_tests!(
    a_single_server_copies_the_last_records_of_all_logs,
    #[ignore = "slow"]
    a_cluster_copies_its_last_records_in_any_order_of_stops,
    #[ignore = "slow"]
    a_hanging_store_is_reported_and_does_not_hang_the_stop,
    #[ignore = "slow"]
    records_without_a_majority_are_reported,
);

const INTERVAL: Duration = Duration::from_secs(3600);

/// Where the backup of each log ends.
fn stored_ends(folder: &Path) -> Vec<u64> {
    let store = open_store(&url_of(folder), Duration::ZERO).unwrap();
    let mut ends = Vec::new();
    for (_, store) in logs_in(&*store).unwrap() {
        ends.push(read_manifest(&store).unwrap().end_place().unwrap().lsn.get());
    }
    ends
}

/// LASTCOPY-1.
async fn a_single_server_copies_the_last_records_of_all_logs() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_again(&alone(folder.path()).with_backup_interval(INTERVAL)).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    let wish =
        NewLogs { folder: "audit/".to_owned(), count: 1, confirm: Some(2), ..NewLogs::default() };
    assert!(client.add_logs(&wish).await.unwrap().is_done);
    let create = StreamAppend::to("audit/a").creating_new(StreamSettings::default()).record("a");
    assert_eq!(server.streams().append(&[create], Ack::Quorum).await.unwrap().log, 2);
    let buffered = AppendOptions::default().with_ack(Ack::Buffered);
    client.append(&vec![vec![7; 100]; 30], buffered).await.unwrap();

    let status = server.status();
    server.shutdown().await.unwrap();
    let ends = stored_ends(folder.path());
    assert!(ends[0] >= status.end_lsn && ends[1] >= status.logs[0].end_lsn, "{ends:?}");
}

#[derive(Clone, Copy, Debug)]
enum Order {
    Together,
    LeaderFirst,
    LeaderLast,
}

async fn stop_all(mut servers: Vec<Server>, order: Order) {
    let leader = some_leader(&servers).await;
    servers.swap(0, leader);
    if matches!(order, Order::LeaderLast) {
        servers.reverse();
    }
    let mut stops = JoinSet::new();
    for server in servers {
        stops.spawn(async move { server.shutdown().await.unwrap() });
        if !matches!(order, Order::Together) {
            stops.join_next().await.unwrap().unwrap();
        }
    }
    stops.join_all().await;
}

/// LASTCOPY-1.
async fn a_cluster_copies_its_last_records_in_any_order_of_stops() {
    for order in [Order::Together, Order::LeaderFirst, Order::LeaderLast] {
        let folder = tempfile::tempdir().unwrap();
        let with_backup = |config: ServerConfig| {
            config.with_backup(url_of(folder.path())).with_backup_interval(INTERVAL)
        };
        let configs: Vec<_> = electing(folder.path(), 3).into_iter().map(with_backup).collect();
        let servers = start_cluster(&configs).await;
        let client = client_of(&servers, folder.path()).await;
        append(&client, 140, 300).await;
        client.close().await;
        stop_all(servers, order).await;
        assert_eq!(stored_ends(folder.path()), [141], "{order:?}");
    }
}

/// LASTCOPY-1.
async fn records_without_a_majority_are_reported() {
    let folder = tempfile::tempdir().unwrap();
    let with_backup = |config: ServerConfig| {
        config.with_backup(url_of(folder.path())).with_backup_interval(INTERVAL)
    };
    let mut configs: Vec<_> = cluster(folder.path(), 2).into_iter().map(with_backup).collect();
    let events = listen_to(&mut configs[0]);
    let mut servers = start_cluster(&configs).await;
    until("the first copy has ended", || is_verified(&servers[0].status())).await;
    servers.pop().unwrap().shutdown().await.unwrap();
    let client = client_of(&servers, folder.path()).await;
    client.append(&["a", "b"], AppendOptions::default().with_ack(Ack::Local)).await.unwrap();
    client.close().await;

    servers.pop().unwrap().shutdown().await.unwrap();
    let reasons = take_reasons(&events, EventKind::BackupFails);
    let [reason] = &reasons[..] else { panic!("{reasons:?}") };
    assert!(reason.contains("lacks 2 records"), "{reason}");
}

/// LASTCOPY-2.
async fn a_hanging_store_is_reported_and_does_not_hang_the_stop() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = alone(folder.path()).with_backup_interval(INTERVAL);
    let events = listen_to(&mut config);
    let server = start_again(&config).await;
    until("the first copy has ended", || is_verified(&server.status())).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    append(&client, 60, 10).await;
    client.close().await;
    assert!(backup_end(&server) <= 1);

    // Each save of the manifest waits for this lock for longer than the stop may.
    let lock = File::create(folder.path().join("backup/lock")).unwrap();
    lock.lock().unwrap();
    server.shutdown().await.unwrap();
    let reasons = take_reasons(&events, EventKind::BackupFails);
    let [reason] = &reasons[..] else { panic!("{reasons:?}") };
    assert!(reason.contains("lacks up to 60 records") && reason.contains("within 8 s"), "{reason}");
}
