//! Commands that work on one log say so if there are further logs, and the user has chosen none.

use std::path::Path;

use cairnlog_replication::backup::directories;
use serde_json::Value;

use super::{OTHERS_MAX, connecting};
use crate::args::Cluster;
use crate::health::{ClusterHealth, name_logs};
use crate::output::print_message;

/// Prints nothing without logs.
pub(in crate::commands) fn print_left_out(logs: &[u32]) {
    if !logs.is_empty() {
        let logs = name_logs(logs);
        print_message(format_args!("this covers log 1 only, not {logs}: choose a log with --log"));
    }
}

/// The logs besides log 1 in the statuses of nodes.
pub(in crate::commands) fn further_logs(nodes: &[Value]) -> Vec<u32> {
    ClusterHealth::of(nodes).logs().into_iter().filter(|log| *log > 1).collect()
}

/// The logs below the directory of log 1.
pub(in crate::commands) fn further_logs_in(directory: &Path) -> Vec<u32> {
    directories(directory).into_iter().map(|(log, _)| log).filter(|log| *log > 1).collect()
}

/// The logs of servers besides log 1. None if the user has chosen a log, or if no server responds
/// within [`OTHERS_MAX`]: a note is not worth a longer wait.
pub(in crate::commands) fn further_logs_of(cluster: &Cluster) -> Vec<u32> {
    if cluster.log.is_some() {
        return Vec::new();
    }
    let status = connecting::run(async {
        let mut config = connecting::config(cluster).on_slow_connect(|_| ());
        config.deadline = OTHERS_MAX.max(10 * config.round_trip);
        connecting::parse(&connecting::connect_with(config).await?.status().await?)
    });
    status.map(|status| further_logs(&[status])).unwrap_or_default()
}
