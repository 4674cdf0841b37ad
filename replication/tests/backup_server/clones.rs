//! Copies of a server's directory that start with the same backup.

use std::path::Path;

use cairnlog_backup::{open_store, read_manifest};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_replication::events::EventKind;
use cairnlog_replication::{Ack, NewLogs, Server, StreamAppend, StreamSettings};

use super::{alone, append, backup_end, client_of, listen_to, take_reasons, url_of};
use crate::common::clocked::clocked_tests;
use crate::common::{start_again, until};

clocked_tests!(
    a_clone_stays_out_and_a_moved_server_continues,
    a_server_on_an_older_copy_reports_the_divergence,
    a_clone_begins_no_backup_of_a_new_log,
    the_age_counts_from_the_last_copy_while_a_lease_expires,
);

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        // A running server renames temporary files.
        match std::fs::copy(entry.path(), to.join(entry.file_name())) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(_) if entry.path().is_dir() => {}
            copied => _ = copied.unwrap(),
        }
    }
}

async fn append_to(server: &Server, folder: &Path, records: usize) {
    let client = client_of(std::slice::from_ref(server), folder).await;
    append(&client, records, 50).await;
    client.close().await;
}

async fn a_clone_stays_out_and_a_moved_server_continues() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = alone(folder.path());
    let original = start_again(&config).await;
    append_to(&original, folder.path(), 40).await;
    until("the records are copied", || backup_end(&original) == 41).await;

    let clone_folder = folder.path().join("clone");
    let mut clone_config = alone(&clone_folder).with_backup(url_of(folder.path()));
    copy_files(&config.directory, &clone_config.directory);
    let clone_events = listen_to(&mut clone_config);
    let clone = start_again(&clone_config).await;
    append_to(&clone, &clone_folder, 100).await;
    until("the clone waits for the lease", || {
        let warnings = take_reasons(&clone_events, EventKind::Warning);
        warnings.iter().any(|warning| warning.contains("the backup waits"))
    })
    .await;

    append_to(&original, folder.path(), 20).await;
    until("the original continues", || backup_end(&original) == 61).await;
    until("the clone names the cause", || {
        clone.status().backup.unwrap().error.is_some_and(|error| error.contains("is a clone"))
    })
    .await;
    original.shutdown().await.unwrap();
    clone.shutdown().await.unwrap();
    let store = open_store(&url_of(folder.path()), std::time::Duration::ZERO).unwrap();
    assert_eq!(read_manifest(&*store).unwrap().end_place().unwrap().lsn.get(), 61);

    // The original has given up its lease.
    let moved_directory = folder.path().join("moved");
    copy_files(&config.directory, &moved_directory);
    config.directory = moved_directory;
    let events = listen_to(&mut config);
    let moved = start_again(&config).await;
    append_to(&moved, folder.path(), 20).await;
    until("the moved server continues", || backup_end(&moved) == 81).await;
    let warnings = take_reasons(&events, EventKind::Warning);
    assert!(!warnings.iter().any(|warning| warning.contains("backup")), "{warnings:?}");
    moved.shutdown().await.unwrap();
}

async fn a_server_on_an_older_copy_reports_the_divergence() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = alone(folder.path());
    let older_copy = folder.path().join("older");
    start_again(&config).await.shutdown().await.unwrap();
    copy_files(&config.directory, &older_copy);
    let server = start_again(&config).await;
    append_to(&server, folder.path(), 20).await;
    server.shutdown().await.unwrap();

    config.directory = older_copy;
    let server = start_again(&config).await;
    append_to(&server, folder.path(), 40).await;
    until("the server names the cause", || {
        server.status().backup.unwrap().error.is_some_and(|error| error.contains("have diverged"))
    })
    .await;
    server.shutdown().await.unwrap();
}

async fn add_log_with_a_record(server: &Server, folder: &Path) {
    let client = client_of(std::slice::from_ref(server), folder).await;
    let wish =
        NewLogs { folder: "trial/".to_owned(), count: 1, confirm: Some(2), ..NewLogs::default() };
    assert!(client.add_logs(&wish).await.unwrap().is_done);
    client.close().await;
    let create = StreamAppend::to("trial/a").creating_new(StreamSettings::default()).record("a");
    assert_eq!(server.streams().append(&[create], Ack::Quorum).await.unwrap().log, 2);
}

/// AUTOBACKUP-4.
async fn a_clone_begins_no_backup_of_a_new_log() {
    let folder = tempfile::tempdir().unwrap();
    let config = alone(folder.path());
    let original = start_again(&config).await;
    append_to(&original, folder.path(), 20).await;
    until("the records are copied", || backup_end(&original) == 21).await;

    let clone_folder = folder.path().join("clone");
    let clone_config = alone(&clone_folder).with_backup(url_of(folder.path()));
    copy_files(&config.directory, &clone_config.directory);
    let clone = start_again(&clone_config).await;
    add_log_with_a_record(&clone, &clone_folder).await;
    // The stop tries a last copy of each log.
    clone.shutdown().await.unwrap();
    assert!(!folder.path().join("backup/logs").exists());

    add_log_with_a_record(&original, folder.path()).await;
    original.shutdown().await.unwrap();
    assert!(folder.path().join("backup/logs/2/manifest.json").exists());
}

async fn the_age_counts_from_the_last_copy_while_a_lease_expires() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = alone(folder.path());
    let server = start_again(&config).await;
    append_to(&server, folder.path(), 20).await;
    until("the records are copied", || backup_end(&server) == 21).await;
    let store = open_store(&url_of(folder.path()), std::time::Duration::ZERO).unwrap();
    let (leased, _) = store.get("manifest.json").unwrap().unwrap();
    server.shutdown().await.unwrap();

    // As after a crash and a reboot, the lease is not given up, and the server has another id.
    store.put("manifest.json", leased).unwrap();
    let complete_ms = read_manifest(&*store).unwrap().complete_ms;
    let moved_directory = folder.path().join("moved");
    copy_files(&config.directory, &moved_directory);
    config.directory = moved_directory;
    let events = listen_to(&mut config);
    let rebooted = start_again(&config).await;
    until("the server waits for the lease", || {
        let warnings = take_reasons(&events, EventKind::Warning);
        warnings.iter().any(|warning| warning.contains("the backup waits"))
    })
    .await;
    let age_min_ms = now_ms() - complete_ms;
    let age_ms = rebooted.status().backup.unwrap().age_ms;
    assert!(age_ms >= age_min_ms, "{age_ms} < {age_min_ms}");
    rebooted.shutdown().await.unwrap();
}
