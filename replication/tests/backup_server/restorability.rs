//! What the status says that a backup can restore.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{Copier, DirectorySource, Kept, open_store, prune, read_manifest, verify};
use cairnlog_client::{BackupStatus, Restorability};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Config;
use cairnlog_replication::Server;
use serde_json::{Value, json};

use super::{alone, append, client_of, is_verified, url_of};
use crate::common::clocked::clocked_tests;
use crate::common::{electing, some_leader, start_again, start_cluster, until};

clocked_tests!(
    emptied_folders_are_repaired_or_count_as_lost,
    a_restart_during_an_outage_changes_no_figure,
    corruption_outlasts_a_restart,
    a_lost_list_of_folders_is_reported,
    a_server_in_an_older_folder_reports_that_and_continues,
    pruned_records_that_the_log_still_has_count_as_lost,
    a_complete_backup_is_not_behind_without_a_quorum,
);

fn backup_of(server: &Server) -> BackupStatus {
    server.status().backup.unwrap()
}

fn lost(server: &Server) -> Value {
    server.status().to_json()["survival"]["lost_with_cluster"].take()
}

async fn until_state(server: &Server, state: Restorability) {
    until(&format!("the backup is {state:?}"), || backup_of(server).state == Some(state)).await;
}

async fn until_restorable_to(server: &Server, end_lsn: u64) {
    until("the backup is complete", || {
        let backup = backup_of(server);
        backup.restorable.is_some_and(|period| period.end_lsn == end_lsn)
            && backup.end_lsn == end_lsn
            && is_verified(&server.status())
    })
    .await;
}

async fn emptied_folders_are_repaired_or_count_as_lost() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_again(&alone(folder.path())).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    append(&client, 100, 10).await;
    until_restorable_to(&server, 101).await;
    assert_eq!(lost(&server), 0);

    let backup = folder.path().join("backup");
    let store = open_store(&url_of(folder.path()), Duration::ZERO).unwrap();
    fs::rename(backup.join("segments"), folder.path().join("segments")).unwrap();
    let is_whole = || verify(&*store, true, &mut |_| ()).unwrap().damaged.is_empty();
    until("the objects are back", is_whole).await;
    until_state(&server, Restorability::Restorable).await;

    fs::rename(&backup, folder.path().join("aside")).unwrap();
    until_state(&server, Restorability::Broken).await;
    assert_eq!((lost(&server), backup_of(&server).restorable), (100.into(), None));
    client.close().await;
    server.shutdown().await.unwrap();
}

async fn a_restart_during_an_outage_changes_no_figure() {
    let folder = tempfile::tempdir().unwrap();
    let config = alone(folder.path());
    // A link changes in one step, so the backup is never just missing.
    let point_to = |target: &str| {
        std::os::unix::fs::symlink(target, folder.path().join("link")).unwrap();
        fs::rename(folder.path().join("link"), folder.path().join("backup")).unwrap();
    };
    fs::create_dir(folder.path().join("disk")).unwrap();
    fs::write(folder.path().join("file"), "").unwrap();
    point_to("disk");
    let server = start_again(&config).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    append(&client, 100, 10).await;
    until_restorable_to(&server, 101).await;
    point_to("file");
    append(&client, 20, 10).await;
    until("a copy fails", || backup_of(&server).error.is_some()).await;
    let failed_ms = now_ms();
    client.close().await;
    server.shutdown().await.unwrap();

    let server = start_again(&config).await;
    until_state(&server, Restorability::Unreachable).await;
    until("only the new records count", || lost(&server) == 20).await;
    let age_min_ms = now_ms() - failed_ms;
    assert!(backup_of(&server).age_ms >= age_min_ms);
    server.shutdown().await.unwrap();

    // Older versions note only the address.
    let path = config.directory.join("backups.json");
    let mut known: Vec<String> = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    known.retain(|entry| entry.contains(' '));
    fs::write(&path, serde_json::to_vec(&known).unwrap()).unwrap();
    let server = start_again(&config).await;
    until_state(&server, Restorability::Unreachable).await;
    until("it leads", || server.status().to_json()["survival"].is_object()).await;
    assert_eq!(lost(&server), Value::Null);

    // The store can be read again, but takes no objects.
    let lock = folder.path().join("disk/lock");
    fs::remove_file(&lock).unwrap();
    fs::create_dir(&lock).unwrap();
    point_to("disk");
    until_restorable_to(&server, 101).await;
    until("the error is that of the write", || {
        backup_of(&server).error.is_some_and(|error| error.starts_with("cannot write"))
    })
    .await;
    assert_eq!(backup_of(&server).state, Some(Restorability::Restorable));
    assert_eq!(lost(&server), 20);
    server.shutdown().await.unwrap();
}

async fn corruption_outlasts_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let config = alone(folder.path());
    let server = start_again(&config).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    append(&client, 20, 10).await;
    until_restorable_to(&server, 21).await;
    client.close().await;
    server.shutdown().await.unwrap();

    // A folder in the place of an object is found by a listing, and cannot be repaired.
    for entry in fs::read_dir(folder.path().join("backup/segments")).unwrap() {
        let path = entry.unwrap().path();
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
    }
    let server = start_again(&config).await;
    until_state(&server, Restorability::Broken).await;
    server.shutdown().await.unwrap();

    let restarted_ms = now_ms();
    let server = start_again(&config).await;
    until("the next listing has ended", || {
        let backup = backup_of(&server);
        assert_ne!(backup.state, Some(Restorability::Restorable));
        backup.listed_ms > Some(restarted_ms)
    })
    .await;
    assert!(backup_of(&server).state_because.unwrap().starts_with("segments/"));
    until("all records count", || lost(&server) == 20).await;
    server.shutdown().await.unwrap();
}

async fn pruned_records_that_the_log_still_has_count_as_lost() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = alone(folder.path());
    // A prune removes whole segments.
    config.engine = Config::with_segment_bytes(64 << 10);
    let store = open_store(&url_of(folder.path()), Duration::ZERO).unwrap();
    for end_lsn in [101, 201] {
        let server = start_again(&config).await;
        let client = client_of(std::slice::from_ref(&server), folder.path()).await;
        append(&client, 100, 1700).await;
        until_restorable_to(&server, end_lsn).await;
        client.close().await;
        // The server takes a checkpoint when it stops.
        server.shutdown().await.unwrap();
        let mut source = DirectorySource::open(&config.directory).unwrap();
        Copier::new(Arc::clone(&store)).copy(&mut source, true, &mut |_| ()).unwrap();
    }
    // Version 0.1.5 pruned all segments before the checkpoint.
    let mut manifest = read_manifest(&*store).unwrap();
    let newest = manifest.spans[0].checkpoints.last_mut().unwrap();
    newest.first_lsn = newest.lsn;
    store.put("manifest.json", manifest.encode()).unwrap();
    let pruned = prune(&*store, Kept { checkpoints: 1, time: None }, true, &mut |_| ()).unwrap();
    let dropped = pruned.manifest.unwrap().spans[0].start_place().lsn.get() - 1;
    assert!(dropped > 0);

    let server = start_again(&config).await;
    until_restorable_to(&server, 201).await;
    until("the pruned records count", || lost(&server) == dropped).await;
    server.shutdown().await.unwrap();
}

/// Lists the folder of a recovery into this lineage, as version 0.1.5 does.
fn add_folder(backup: &Path, lineage_id: u128) {
    let start = json!({"lineage_id": format!("{lineage_id:032x}"), "end_lsn": 1});
    let index = json!({"folders": [{"logs": {"1": start}, "undone_ms": null}]});
    fs::create_dir_all(backup.join("recovered")).unwrap();
    fs::write(backup.join("new"), index.to_string()).unwrap();
    fs::rename(backup.join("new"), backup.join("recovered/index.json")).unwrap();
}

async fn a_lost_list_of_folders_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = alone(folder.path());
    // The lineage of a recovered cluster.
    config.engine.lineage_id = Some(7);
    let url = config.backup.take();
    start_again(&config).await.shutdown().await.unwrap();
    config.backup = url;
    add_folder(&folder.path().join("backup"), 7);
    let server = start_again(&config).await;
    until_state(&server, Restorability::Restorable).await;

    let index = folder.path().join("backup/recovered/index.json");
    let aside = folder.path().join("aside");
    fs::rename(&index, &aside).unwrap();
    until_state(&server, Restorability::Unreachable).await;
    assert!(backup_of(&server).state_because.unwrap().contains("index.json"));
    fs::rename(&aside, &index).unwrap();
    until_state(&server, Restorability::Restorable).await;
    server.shutdown().await.unwrap();
}

async fn a_server_in_an_older_folder_reports_that_and_continues() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_again(&alone(folder.path())).await;
    until_state(&server, Restorability::Restorable).await;
    add_folder(&folder.path().join("backup"), 7);
    until_state(&server, Restorability::Broken).await;
    assert!(backup_of(&server).state_because.unwrap().contains("recovered/1"));

    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    append(&client, 20, 10).await;
    until("the copy continues", || backup_of(&server).end_lsn == 21).await;
    assert_eq!(backup_of(&server).state, Some(Restorability::Broken));
    fs::remove_dir_all(folder.path().join("backup/recovered")).unwrap();
    until_state(&server, Restorability::Restorable).await;
    client.close().await;
    server.shutdown().await.unwrap();
}

async fn a_complete_backup_is_not_behind_without_a_quorum() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 3);
    for config in &mut configs {
        config.backup = Some(url_of(folder.path()));
        config.backup_interval = Duration::from_millis(50);
    }
    let mut servers = start_cluster(&configs).await;
    let client = client_of(&servers, folder.path()).await;
    append(&client, 20, 10).await;
    client.close().await;
    let survivor = servers.remove((some_leader(&servers).await + 1) % 3);
    until_restorable_to(&survivor, 21).await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
    let stopped_ms = now_ms();
    until("the age is 0 after the last copy", || {
        now_ms() > stopped_ms && backup_of(&survivor).age_ms == 0
    })
    .await;
    survivor.shutdown().await.unwrap();
}
