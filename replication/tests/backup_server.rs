//! Backups that servers write all the time.
//!
//! The tests wait for one copy after another, so they shorten the interval between copies.

mod clones;
mod pruning;
#[cfg(unix)]
mod restorability;
mod stopping;
mod verifying;

use std::path::Path;
use std::time::Duration;

use cairnlog_backup::{
    BackupUrl, Copier, RestoreOptions, Target, log_source, open_store, read_manifest, restore,
};
use cairnlog_engine::{Config, LogReader, Lsn};
use cairnlog_replication::frontend::StreamUse;
use cairnlog_replication::{
    Ack, AppendOptions, Client, ClientConfig, NewLogs, ReadOptions, Server, ServerConfig, Status,
    StreamAppend, StreamSettings,
};
use cairnlog_server::events::{EventKind, EventReceiver, Level, queue};

use crate::common::clocked::clocked_tests;
use crate::common::{
    cluster, electing, node, some_leader, start_again, start_all, start_cluster, until,
    until_committed, until_ready,
};

clocked_tests!(
    retention_waits_for_the_backup,
    #[ignore = "slow"]
    a_new_leader_continues_and_a_restore_makes_a_cluster,
    #[ignore = "slow"]
    a_backup_that_is_gone_is_not_begun_again,
    all_logs_are_restored,
    #[ignore = "slow"]
    a_server_pages_its_manifest,
);

fn url_of(folder: &Path) -> BackupUrl {
    BackupUrl::Directory(folder.join("backup"))
}

fn alone(folder: &Path) -> ServerConfig {
    let mut config = cluster(folder, 1).remove(0);
    config.peers.clear();
    config.with_backup(url_of(folder)).with_backup_interval(Duration::from_millis(50))
}

async fn client_of(servers: &[Server], folder: &Path) -> Client {
    let mut config = ClientConfig::new(servers.iter().map(Server::local_addr));
    config.tls_folder = Some(folder.join("tls/client")).filter(|folder| folder.exists());
    Client::connect(config).await.unwrap()
}

async fn append(client: &Client, records: usize, bytes: usize) {
    let all = vec![vec![7; bytes]; 20];
    for _ in 0..records / 20 {
        client.append(&all, AppendOptions::default().with_ack(Ack::Quorum)).await.unwrap();
    }
}

fn backup_end(server: &Server) -> u64 {
    server.status().backup.expect("it has one").end_lsn
}

/// Subscribes to the warnings and errors of a server.
fn listen_to(config: &mut ServerConfig) -> EventReceiver {
    let (sender, receiver) = queue::queue(1000, Level::Warn);
    config.events = Some(sender);
    receiver
}

/// Takes the events so far, and returns the values of those of one kind.
fn take_reasons(events: &EventReceiver, kind: EventKind) -> Vec<String> {
    let entries = std::iter::from_fn(|| events.try_recv()).filter(|entry| entry.event.kind == kind);
    entries.flat_map(|entry| entry.event.fields).map(|(_, value)| value.to_string()).collect()
}

/// Until then, the first verification may still write to the backup, even after a shutdown.
fn is_verified(status: &Status) -> bool {
    status.backup.as_ref().is_some_and(|backup| backup.verified_ms.is_some())
}

async fn a_server_pages_its_manifest() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = alone(folder.path());
    // Only a manifest with many segments gets pages.
    config.engine = Config::with_segment_bytes(64 << 10);
    let server = start_again(&config).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    // Each append fills a segment. The last copy begins when the manifest is already large.
    for appends in [100, 1] {
        append(&client, 20 * appends, 1700).await;
        let end_lsn = server.status().end_lsn;
        until("the backup is complete", || backup_end(&server) >= end_lsn).await;
    }
    assert!(folder.path().join("backup/pages").exists());

    let end_lsn = backup_end(&server);
    server.shutdown().await.unwrap();
    let store = open_store(&url_of(folder.path()), Duration::ZERO).unwrap();
    let directory = folder.path().join("restored");
    let restored = restore(&*store, &directory, RestoreOptions::default(), &mut |_| ());
    assert!(restored.unwrap().end_lsn.get() >= end_lsn);
}

async fn retention_waits_for_the_backup() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = alone(folder.path());
    // Retention drops only whole segments.
    config.engine = Config::with_segment_bytes(1 << 20);
    config.engine.retain_bytes = Some(1 << 20);
    // A file where the folder of the backup should be.
    std::fs::write(folder.path().join("backup"), "").unwrap();
    let server = start_again(&config).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    until("the backup fails", || server.status().backup.unwrap().error.is_some()).await;
    append(&client, 600, 10_000).await;
    // K2, and nothing was deleted.
    assert_eq!(server.status().first_lsn, 1);
    server.shutdown().await.unwrap();
    let server = start_again(&config).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    append(&client, 20, 10).await;
    until("the backup fails again", || server.status().backup.unwrap().error.is_some()).await;
    assert_eq!(server.status().first_lsn, 1);
    let status = server.status().backup.unwrap();
    assert!(status.age_ms > 0 && status.end_lsn == 0, "{status:?}");
    std::fs::remove_file(folder.path().join("backup")).unwrap();
    until("the backup has everything", || backup_end(&server) == 621).await;
    until("the error is gone", || server.status().backup.unwrap().error.is_none()).await;
    append(&client, 20, 10).await;
    until("the oldest records are deleted", || server.status().first_lsn > 1).await;
    client.close().await;
    server.shutdown().await.unwrap();
}

/// A server with two logs comes back as it was.
async fn all_logs_are_restored() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = alone(folder.path());
    let server = start_again(&config).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    let wish =
        NewLogs { folder: "debug/".to_owned(), count: 1, confirm: Some(2), ..NewLogs::default() };
    assert!(client.add_logs(&wish).await.unwrap().is_done);
    let create = async |server: &Server, name: &str| {
        let create = StreamAppend::to(name).creating_new(StreamSettings::default()).record(name);
        server.streams().append(&[create], Ack::Quorum).await.map(|appended| appended.log)
    };
    for (name, log) in [("orders", 1), ("debug/a", 2)] {
        assert_eq!(create(&server, name).await.unwrap(), log);
    }
    until("the backups of both logs are complete", || {
        let status = server.status();
        let is_complete =
            |log: &Status| is_verified(log) && log.backup.as_ref().unwrap().end_lsn == log.end_lsn;
        is_complete(&status) && status.logs.iter().all(is_complete)
    })
    .await;
    client.close().await;
    server.shutdown().await.unwrap();

    config.directory = folder.path().join("restored");
    let store = open_store(&url_of(folder.path()), Duration::ZERO).unwrap();
    let name = read_manifest(&*store).unwrap().spans[0].objects[0].name();
    assert!(store.get_content(&name).unwrap().unwrap().starts_with(b"CLpk"), "it is compressed");
    let restored = restore(&*store, &config.directory, RestoreOptions::default(), &mut |_| ());
    assert_eq!(restored.unwrap().logs[0].0, 2);
    // The old backup is of another lineage of log 1, so log 2 does not begin there either.
    let others = folder.path().join("backup/logs");
    std::fs::remove_dir_all(&others).unwrap();
    let server = start_again(&config).await;
    until("both logs refuse the old backup", || {
        let refuses = |status: &Status| {
            let error = status.backup.as_ref().and_then(|backup| backup.error.as_ref());
            error.is_some_and(|error| error.contains("made before this log was restored"))
        };
        let status = server.status();
        refuses(&status) && status.logs.iter().any(refuses)
    })
    .await;
    assert!(!others.exists());
    // Without its backup, log 2 begins again.
    let mut second = alone(&folder.path().join("second"));
    let options = RestoreOptions::default();
    let restored = restore(&*store, &second.directory, options, &mut |_| ()).unwrap();
    assert_eq!((restored.complete_ms, restored.logs[0].1.complete_ms), (None, Some(0)));
    second.backup = None;
    let emptied = start_again(&second).await;
    until("log 2 takes the streams of its folder", || {
        emptied.status().logs.iter().any(|log| log.is_ready)
    })
    .await;
    assert_eq!(create(&emptied, "debug/a").await.unwrap(), 2);
    assert!(create(&emptied, "orders").await.is_err(), "it exists");
    emptied.shutdown().await.unwrap();
    until("both logs are open", || {
        let status = server.status();
        status.is_ready && status.logs.len() == 1 && status.logs[0].is_ready
    })
    .await;
    for name in ["orders", "debug/a"] {
        let info = server.streams().look(name, StreamUse::Look).await.unwrap();
        assert_eq!(info.sequences, 0..1, "{name}");
        assert!(create(&server, name).await.is_err(), "it exists");
    }
    assert_eq!(create(&server, "debug/b").await.unwrap(), 2);
    server.shutdown().await.unwrap();
}

/// K3.
async fn a_backup_that_is_gone_is_not_begun_again() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 3);
    for config in &mut configs {
        config.backup = Some(url_of(folder.path()));
        config.backup_interval = Duration::from_millis(50);
    }
    let mut servers = start_cluster(&configs).await;
    let client = client_of(&servers, folder.path()).await;
    append(&client, 200, 100).await;
    until("all know the backup", || servers.iter().all(|server| backup_end(server) == 201)).await;
    until("it is verified", || servers.iter().any(|server| is_verified(&server.status()))).await;

    // The disk of the backup is not mounted. A node has never seen the backup.
    let mounted = folder.path().join("backup");
    let disk = folder.path().join("disk");
    std::fs::rename(&mounted, &disk).unwrap();
    std::fs::create_dir(&mounted).unwrap();
    let first = some_leader(&servers).await;
    let stopped = (first + 1) % 3;
    servers.remove(stopped).shutdown().await.unwrap();
    let known = configs[stopped].directory.join("backups.json");
    std::fs::remove_file(&known).unwrap();
    servers.insert(stopped, start_again(&configs[stopped]).await);
    until("the others have told it", || known.exists()).await;
    until_ready(&servers).await;
    let fails = |server: &Server| {
        let error = server.status().backup.unwrap().error;
        error.is_some_and(|error| error.contains("`manifest.json` has disappeared"))
    };
    until("the leader reports it", || servers.iter().any(fails)).await;
    servers.remove(some_leader(&servers).await).shutdown().await.unwrap();
    let next = some_leader(&servers).await;
    append(&client, 200, 100).await;
    until("the next leader reports it", || fails(&servers[next])).await;
    assert_eq!(std::fs::read_dir(&mounted).unwrap().count(), 0);

    std::fs::remove_dir(&mounted).unwrap();
    std::fs::rename(&disk, &mounted).unwrap();
    until("the backup continues", || backup_end(&servers[next]) == 401).await;
    until("the error is gone", || servers[next].status().backup.unwrap().error.is_none()).await;
    let store = open_store(&url_of(folder.path()), Duration::ZERO).unwrap();
    assert_eq!(read_manifest(&*store).unwrap().spans.len(), 1);
    client.close().await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// The fields of a record that a restore must preserve.
#[derive(Debug, PartialEq, Eq)]
struct StoredRecord {
    lsn: Lsn,
    epoch: u64,
    time_ms: u64,
    bytes: Vec<u8>,
}

/// Everything that a client reads from a cluster.
async fn read_all(client: &Client) -> Vec<StoredRecord> {
    let mut reader = client.read(ReadOptions::default()).await.unwrap();
    let mut all = Vec::new();
    while let Some(record) = reader.next().await.unwrap() {
        all.push(StoredRecord {
            lsn: record.lsn,
            epoch: record.epoch.get(),
            time_ms: record.time_ms,
            bytes: record.data.to_vec(),
        });
    }
    all
}

async fn a_new_leader_continues_and_a_restore_makes_a_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 3);
    for config in &mut configs {
        config.backup = Some(url_of(folder.path()));
        config.backup_interval = Duration::from_millis(50);
    }
    let mut servers = start_cluster(&configs).await;
    let client = client_of(&servers, folder.path()).await;
    append(&client, 200, 100).await;
    until("a node backs up", || servers.iter().any(|server| backup_end(server) == 201)).await;
    let first = some_leader(&servers).await;
    servers.remove(first).shutdown().await.unwrap();
    append(&client, 200, 100).await;
    until("another node continues", || servers.iter().any(|server| backup_end(server) == 401))
        .await;
    until_committed(&servers).await;
    let all = read_all(&client).await;
    let store = open_store(&url_of(folder.path()), Duration::ZERO).unwrap();
    assert_eq!(read_manifest(&*store).unwrap().spans.len(), 1);

    // A client copies from any node.
    let other =
        open_store(&BackupUrl::Directory(folder.path().join("other")), Duration::ZERO).unwrap();
    let mut source = log_source(&client);
    let target = other.clone();
    let copied = tokio::task::spawn_blocking(move || {
        Copier::new(target).copy(&mut *source, true, &mut |_| ()).unwrap()
    });
    assert_eq!(copied.await.unwrap().end_lsn, Lsn::new(401));

    let renewed = electing(&folder.path().join("new"), 3);
    let options = RestoreOptions::default().with_target(Target::Lsn(Lsn::new(307)));
    for (store, directory) in [(&store, &renewed[1].directory), (&other, &folder.path().join("r"))]
    {
        let restored = restore(&**store, directory, options.with_node(node(2)), &mut |_| ());
        assert!(restored.unwrap().is_server);
        assert_eq!(LogReader::open(directory).unwrap().range().end, Lsn::new(307));
    }
    // The old nodes continue without the new ones.
    let others = start_all(&renewed).await;
    let new_client = client_of(&others, &folder.path().join("new")).await;
    append(&new_client, 20, 100).await;
    until_committed(&others).await;
    assert_eq!(read_all(&new_client).await[..306], all[..306]);
    until("all nodes have it", || others.iter().all(|server| server.status().is_ready)).await;
    append(&client, 20, 100).await;
    client.close().await;
    new_client.close().await;
    for server in servers.into_iter().chain(others) {
        server.shutdown().await.unwrap();
    }
}
