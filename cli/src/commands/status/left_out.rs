//! Tells the user that a command covered only log 1, if the servers run several logs and `--log`
//! was not given. `server_logs` does the same for directories.

use cairnlog_health::ClusterHealth;
use cairnlog_replication::{Client, Status};
use tokio::time::timeout;

use super::{OTHERS_TIMEOUT, connecting};
use crate::args::Cluster;
use crate::commands::server_logs::print_left_out;

/// Prints the message if these node statuses mention any log other than log 1.
pub(in crate::commands) fn report_from_statuses<'a>(nodes: impl IntoIterator<Item = &'a Status>) {
    let mut logs = ClusterHealth::of(nodes).logs();
    logs.retain(|log| *log > 1);
    if let Some(first) = logs.first() {
        print_left_out(&logs, &format!("--log {first}"));
    }
}

/// Requests a server's status, and reports its logs other than log 1. The message is only a hint,
/// so the request is abandoned after [`OTHERS_TIMEOUT`].
pub(in crate::commands) async fn report_using_client(cluster: &Cluster, client: &Client) {
    if cluster.log.is_none()
        && let Ok(Ok(status)) = timeout(OTHERS_TIMEOUT, client.status()).await
        && let Ok(status) = Status::from_json(&status)
    {
        report_from_statuses([&status]);
    }
}

/// Connects again to call [`report_using_client`], for a command that has closed its connection.
pub(in crate::commands) fn connect_and_report(cluster: &Cluster) {
    if cluster.log.is_some() {
        return;
    }
    // The command itself has succeeded, so errors are ignored.
    let _ = connecting::run(async {
        let mut config = connecting::config(cluster).on_slow_connect(|_| ());
        config.deadline = OTHERS_TIMEOUT;
        report_using_client(cluster, &connecting::connect_with(config).await?).await;
        Ok(())
    });
}
