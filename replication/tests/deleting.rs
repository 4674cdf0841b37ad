//! Deleting finishes on every node, also in a quiet log, and operators learn what holds it back.

use std::path::Path;

use cairnlog_engine::Config;
use cairnlog_replication::{
    AppendOptions, Client, ClientConfig, Server, ServerConfig, StreamAppend, StreamSettings,
};

use crate::common::clocked::clocked_tests;
use crate::common::{electing, start_all, start_cluster, until, until_committed};

clocked_tests!(
    #[ignore = "slow"]
    retention_finishes_in_a_quiet_cluster,
    retention_finishes_in_a_quiet_log_without_streams,
    #[ignore = "slow"]
    the_stream_that_keeps_removed_records_is_named,
);

/// Small, because a log drops only whole segments.
const SEGMENT_BYTES: u64 = 256 << 10;
const RECORD_BYTES: usize = 30_000;

fn configs(folder: &Path, nodes: u64) -> Vec<ServerConfig> {
    let mut configs = electing(folder, nodes);
    for config in &mut configs {
        config.engine = Config::with_segment_bytes(SEGMENT_BYTES);
    }
    configs
}

async fn client(folder: &Path, configs: &[ServerConfig]) -> Client {
    let servers = configs.iter().map(|config| config.listen);
    let config = ClientConfig::new(servers).with_tls_folder(folder.join("tls/client"));
    Client::connect(config).await.unwrap()
}

async fn fill(client: &Client, stream: &str, records: u64) {
    client.create_stream(stream, StreamSettings::default()).await.unwrap();
    for _ in 0..records {
        client.append_to_stream(stream, &["x".repeat(RECORD_BYTES)]).await.unwrap();
    }
}

async fn change(client: &Client, change: StreamAppend<'_>) {
    client.append_to_streams(&[change], AppendOptions::default()).await.unwrap();
}

async fn stop_all(servers: Vec<Server>) {
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

fn has_one_segment(server: &Server) -> bool {
    server.status().log_bytes == SEGMENT_BYTES
}

async fn retention_finishes_in_a_quiet_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = configs(folder.path(), 3);
    for config in &mut configs {
        config.engine.retain_seconds = Some(2);
    }
    let servers = start_cluster(&configs).await;
    let client = client(folder.path(), &configs).await;
    fill(&client, "events", 40).await;
    until_committed(&servers).await;
    until("every node has one segment", || servers.iter().all(has_one_segment)).await;
    let sequences = client.stream_info("events").await.unwrap().sequences;
    assert!(sequences.start > 30 && sequences.end == 40, "{sequences:?}");
    stop_all(servers).await;

    // The checkpoint at the start of the segment is enough to start a node.
    for config in &configs {
        let files = std::fs::read_dir(&config.directory).unwrap().map(|file| file.unwrap().path());
        let states = files.filter(|path| path.extension().is_some_and(|end| end == "checkpoint"));
        std::fs::remove_file(states.max().unwrap()).unwrap();
    }
    let servers = start_all(&configs).await;
    assert_eq!(client.stream_info("events").await.unwrap().sequences, sequences);
    assert_eq!(client.append_to_stream("events", &["next"]).await.unwrap(), 40..41);
    client.close().await;
    stop_all(servers).await;
}

async fn retention_finishes_in_a_quiet_log_without_streams() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = configs(folder.path(), 1);
    configs[0].engine.retain_seconds = Some(1);
    let servers = start_all(&configs).await;
    let client = client(folder.path(), &configs).await;
    for _ in 0..20 {
        client.append_record("x".repeat(RECORD_BYTES)).await.unwrap();
        // The tables reach the end of each segment before the next one begins.
        tokio::time::sleep(std::time::Duration::from_millis(30)).await;
    }
    until("the node has one segment", || has_one_segment(&servers[0])).await;
    client.close().await;
    stop_all(servers).await;
}

async fn the_stream_that_keeps_removed_records_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = configs(folder.path(), 1);
    configs[0].engine.undo_seconds = Some(1);
    // With compaction, no stream keeps the records of others.
    configs[0].compact_new = false;
    let servers = start_all(&configs).await;
    let client = client(folder.path(), &configs).await;
    let summary = || servers[0].status().streams.unwrap_or_default();
    fill(&client, "contracts", 1).await;
    fill(&client, "debug", 40).await;
    change(&client, StreamAppend::to("debug").deleting()).await;
    until("the status names the stream", || summary().held_back_because.is_some()).await;
    assert!(summary().held_back_because.unwrap().starts_with("stream contracts still needs"));
    until("the removed records are counted", || summary().dead_bytes == 40 * RECORD_BYTES as u64)
        .await;

    change(&client, StreamAppend::to("contracts").trimming(1)).await;
    until("the node has one segment", || has_one_segment(&servers[0])).await;
    until("the figure follows", || summary().dead_bytes < SEGMENT_BYTES).await;
    assert!(summary().dead_bytes.is_multiple_of(RECORD_BYTES as u64), "{:?}", summary());
    until("no stream is named", || summary().held_back_because.is_none()).await;
    client.close().await;
    stop_all(servers).await;
}
