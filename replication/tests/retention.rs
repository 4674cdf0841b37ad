//! How long a leader keeps records for a stopped follower, and where reads of a trimmed log start.

use std::path::Path;
use std::time::{Duration, Instant};

use cairnlog_client::FollowerStatus;
use cairnlog_client::wire::messages::{LogRead, Request, Response};
use cairnlog_client::wire::request::{Ack, Visibility};
use cairnlog_engine::{Config, Lsn};
use cairnlog_replication::{Server, ServerConfig};

use crate::common::clocked::clocked_tests;
use crate::common::{
    append, ask_over, cluster, connect, leader, start_again, start_all, start_cluster, until,
    until_committed,
};

clocked_tests!(
    a_read_starts_at_the_oldest_record,
    #[ignore = "slow"]
    retention_for_a_stopped_follower_is_bounded,
);

/// Small, because a log drops only whole segments.
const SEGMENT_BYTES: u64 = 64 << 10;
const RECORD_BYTES: usize = 8 << 10;

fn small(folder: &Path, retain_for_followers_bytes: u64) -> Vec<ServerConfig> {
    let mut configs = cluster(folder, 3);
    for config in &mut configs {
        config.engine = Config::with_segment_bytes(SEGMENT_BYTES);
        config.engine.retain_bytes = Some(2 * SEGMENT_BYTES);
        config.retain_for_followers_bytes = retain_for_followers_bytes;
    }
    configs
}

async fn append_segments(folder: &Path, server: &Server, count: u64) {
    let connection = connect(folder, server).await;
    let record = "x".repeat(RECORD_BYTES);
    for _ in 0..count * SEGMENT_BYTES / RECORD_BYTES as u64 {
        let responses = ask_over(&connection, append(Ack::Quorum, &record)).await;
        assert!(matches!(responses[..], [Response::Appended { .. }]), "{responses:?}");
    }
}

fn third(server: &Server) -> FollowerStatus {
    let followers = server.status().followers;
    followers.into_iter().find(|follower| follower.node_id == 3).unwrap()
}

/// A read without a start waits, and then begins with the oldest record that is left.
async fn a_read_starts_at_the_oldest_record() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = small(folder.path(), 0);
    configs[0].peers.clear();
    let server = start_all(&configs[..1]).await.remove(0);
    until("the node leads", || server.status().is_ready).await;
    append_segments(folder.path(), &server, 1).await;
    let min_lsn = Some(Lsn::new(500));
    let wanted = Request::Read(LogRead {
        from: None,
        to: None,
        count: Some(1),
        min_lsn,
        visibility: Visibility::Committed,
        follows: false,
    });
    let connection = connect(folder.path(), &server).await;
    let reading = tokio::spawn(async move { ask_over(&connection, wanted).await });
    let deadline = Instant::now() + Duration::from_secs(60);
    while server.status().first_lsn == 1 {
        assert!(Instant::now() < deadline, "the log is never trimmed");
        append_segments(folder.path(), &server, 1).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(!reading.is_finished());
    append_segments(folder.path(), &server, 500 * RECORD_BYTES as u64 / SEGMENT_BYTES).await;
    let responses = reading.await.unwrap();
    let Some(Response::Records(records)) = responses.first() else { panic!("{responses:?}") };
    assert!(records[0].lsn > Lsn::FIRST);
    server.shutdown().await.unwrap();
}

async fn retention_for_a_stopped_follower_is_bounded() {
    let folder = tempfile::tempdir().unwrap();
    let configs = small(folder.path(), 10 * SEGMENT_BYTES);
    let mut servers = start_cluster(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    append_segments(folder.path(), &servers[0], 1).await;
    until_committed(&servers).await;
    until("the follower has all records", || third(&servers[0]).behind_bytes == 0).await;
    servers.pop().unwrap().shutdown().await.unwrap();
    append_segments(folder.path(), &servers[0], 4).await;
    let needed_lsn = third(&servers[0]).durable_lsn;
    // A replica keeps two checkpoints, takes at most one a second, and trims nothing behind the
    // older one. So it may take some more appends until this replica trims.
    for _ in 0..4 {
        if servers[1].status().first_lsn > needed_lsn {
            break;
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        append_segments(folder.path(), &servers[0], 1).await;
    }
    until("the other follower trims more", || servers[1].status().first_lsn > needed_lsn).await;
    let status = servers[0].status();
    assert!(
        status.first_lsn <= needed_lsn,
        "the leader keeps the records for the stopped follower: {status:?}"
    );
    let stopped = third(&servers[0]);
    assert!(stopped.retained && !stopped.connected, "{stopped:?}");
    // The follower returns before the limit is reached.
    servers.push(start_again(&configs[2]).await);
    until("the follower has all records", || servers[2].status().commit_lsn == status.commit_lsn)
        .await;
    servers.pop().unwrap().shutdown().await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    while third(&servers[0]).retained {
        assert!(Instant::now() < deadline, "the leader never trims");
        append_segments(folder.path(), &servers[0], 4).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    until("one event reports it", || servers[0].status().events.contains(&("follower_let_go", 1)))
        .await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
}
