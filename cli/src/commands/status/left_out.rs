//! Reports the logs that a command leaves out, if servers have several and the user has chosen
//! none.
//!
//! `server_logs` does the same for directories.

use cairnlog_replication::Client;
use serde_json::Value;
use tokio::time::timeout;

use super::{OTHERS_TIMEOUT, connecting};
use crate::args::Cluster;
use crate::commands::server_logs::print_left_out;
use crate::health::ClusterHealth;

/// Reports the logs besides log 1 in the statuses of these nodes.
pub(in crate::commands) fn note_in(nodes: &[Value]) {
    let mut logs = ClusterHealth::of(nodes).logs();
    logs.retain(|log| *log > 1);
    if let Some(first) = logs.first() {
        print_left_out(&logs, &format!("--log {first}"));
    }
}

/// Requests the logs of a server, and reports those besides log 1. This note is not worth a longer
/// wait than [`OTHERS_TIMEOUT`].
pub(in crate::commands) async fn note_with(cluster: &Cluster, client: &Client) {
    if cluster.log.is_none()
        && let Ok(Ok(status)) = timeout(OTHERS_TIMEOUT, client.status()).await
    {
        note_in(&[connecting::parse_json(&status).unwrap_or_default()]);
    }
}

/// Connects again to call [`note_with`], for a command that has closed its connection.
pub(in crate::commands) fn note(cluster: &Cluster) {
    if cluster.log.is_some() {
        return;
    }
    // The command itself has succeeded, so an error here is not its result.
    let _ = connecting::run(async {
        let mut config = connecting::config(cluster).on_slow_connect(|_| ());
        config.deadline = OTHERS_TIMEOUT;
        note_with(cluster, &connecting::connect_with(config).await?).await;
        Ok(())
    });
}
