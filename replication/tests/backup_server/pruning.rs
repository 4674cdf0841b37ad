//! Servers that prune their own backup.

use std::path::Path;
use std::time::Duration;

use cairnlog_backup::{
    BackupUrl, RestoreOptions, directory_of, open_store, read_manifest, restore,
};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Config;
use cairnlog_engine::streams::StreamReader;
use cairnlog_replication::{Ack, NewLogs, Server, ServerConfig, StreamAppend, StreamSettings};

use super::{alone, backup_end, client_of, url_of};
use crate::common::clocked::clocked_tests;
use crate::common::{start_again, until};

clocked_tests!(
    #[ignore = "long"]
    a_backup_levels_off_without_an_operator,
    a_failed_prune_is_reported,
);

const SEGMENT_BYTES: u64 = 64 << 10;
/// Each log, and the prefix of its streams.
const LOGS: [(u32, &str); 2] = [(1, "main/"), (2, "debug/")];

/// Deleted records are compacted within seconds: segments fill quickly, and undo ends early.
fn pruning(folder: &Path, period: Duration) -> ServerConfig {
    let mut config = alone(folder).with_backup_keep_for(period);
    config.engine = Config::with_segment_bytes(SEGMENT_BYTES);
    config.engine.compact = Some(true);
    config.engine.undo_seconds = Some(1);
    config
}

/// The only record of a stream. It cannot be compressed.
fn record_of(stream: &str) -> Vec<u8> {
    let mut record = vec![0; 7000];
    blake3::Hasher::new().update(stream.as_bytes()).finalize_xof().fill(&mut record);
    record
}

/// Creates 100 streams, which fill 14 segments, and deletes all but `{prefix}0`.
async fn churn(server: &Server, prefix: &str) {
    for number in 0..100 {
        let (name, previous) = (format!("{prefix}{number}"), format!("{prefix}{}", number - 1));
        let record = record_of(&name);
        let create = StreamAppend::to(&name).creating_new(StreamSettings::default());
        let mut appends = vec![create.record(&record)];
        appends.extend((number > 1).then(|| StreamAppend::to(&previous).deleting()));
        server.streams().append(&appends, Ack::Quorum).await.unwrap();
    }
    let last = format!("{prefix}99");
    server.streams().append(&[StreamAppend::to(&last).deleting()], Ack::Quorum).await.unwrap();
}

fn end_of_log(server: &Server, log: u32) -> u64 {
    let status = server.status();
    if log == 1 { status.end_lsn } else { status.logs[0].end_lsn }
}

/// The time of the checkpoint at `lsn`, once a prune by that checkpoint has finished.
fn time_of_last_round(backup: &Path, lsn: u64) -> Option<u64> {
    let json = std::fs::read(backup.join("compacted.json")).ok()?;
    let round: serde_json::Value = serde_json::from_slice(&json).unwrap();
    round["time_ms"].as_u64().filter(|_| round["lsn"] == lsn)
}

/// The size of all files in the backup of one log, whether its manifest lists them or not.
fn stored_bytes(backup: &Path) -> u64 {
    let folders = ["", "segments", "checkpoints"].map(|folder| backup.join(folder));
    let entries = folders.iter().flat_map(|folder| std::fs::read_dir(folder).unwrap());
    // A temporary file of the manifest may be gone by now.
    let files = entries.filter_map(|entry| entry.unwrap().metadata().ok());
    files.filter(std::fs::Metadata::is_file).map(|file| file.len()).sum()
}

async fn a_backup_levels_off_without_an_operator() {
    const PERIOD_MS: u64 = 3000;
    const DAYS: usize = 3;
    let folder = tempfile::tempdir().unwrap();
    let server = start_again(&pruning(folder.path(), Duration::from_millis(PERIOD_MS))).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    let wish =
        NewLogs { folder: "debug/".to_owned(), count: 1, confirm: Some(2), ..NewLogs::default() };
    assert!(client.add_logs(&wish).await.unwrap().is_done);

    for day in 0..DAYS {
        for (_, prefix) in LOGS {
            churn(&server, &format!("{prefix}{day}/")).await;
        }
        for (log, _) in LOGS {
            let backup = directory_of(&folder.path().join("backup"), log);
            let pruned_ms = || time_of_last_round(&backup, end_of_log(&server, log));
            until("the backup is pruned up to its end", || pruned_ms().is_some()).await;
            assert!(pruned_ms().unwrap() + PERIOD_MS <= now_ms(), "it has kept the period");
            // The last segment is not compacted, and its merged objects stay for some minutes.
            let bytes = stored_bytes(&backup);
            assert!(bytes < 7 * SEGMENT_BYTES, "log {log} has {bytes} bytes on day {day}");
        }
    }
    client.close().await;
    server.shutdown().await.unwrap();

    let restored = folder.path().join("restored");
    let store = open_store(&url_of(folder.path()), Duration::ZERO).unwrap();
    restore(&*store, &restored, RestoreOptions::default(), &mut |_| ()).unwrap();
    for (log, prefix) in LOGS {
        let reader = StreamReader::open(directory_of(&restored, log)).unwrap();
        assert_eq!(reader.list(prefix, None, 1000).unwrap().len(), DAYS);
        for name in (0..DAYS).map(|day| format!("{prefix}{day}/0")) {
            let read = reader.read(&name, 0).unwrap().next().unwrap().unwrap();
            assert!(read.record.bytes() == record_of(&name), "{name}");
        }
    }
}

async fn a_failed_prune_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup");
    // Only a prune reads this object.
    std::fs::create_dir_all(backup.join("compacted.json")).unwrap();
    let server = start_again(&pruning(folder.path(), Duration::from_secs(1))).await;
    let error = || server.status().backup.unwrap().error;
    churn(&server, "first/").await;
    until("the prune fails", || error().is_some_and(|error| error.contains("compacted.json")))
        .await;

    churn(&server, "second/").await;
    until("the copying goes on", || backup_end(&server) == end_of_log(&server, 1)).await;
    assert!(error().unwrap().contains("pruning has failed"));

    std::fs::remove_dir(backup.join("compacted.json")).unwrap();
    until("the next prune works", || error().is_none()).await;
    let store = open_store(&BackupUrl::Directory(backup), Duration::ZERO).unwrap();
    let has_gaps = || read_manifest(&*store).unwrap().spans[0].horizon_lsn().get() > 0;
    until("the backup is compacted", has_gaps).await;
    server.shutdown().await.unwrap();
}
