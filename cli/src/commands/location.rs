//! Lists the logs at a location (a directory or servers), for commands that cover all of them.

use cairnlog_health::replicas_of;
use cairnlog_replication::internals::ParsedStatus;
use tokio::time::timeout;

use super::connecting::{self, REQUEST_TIMEOUT};
use super::server_logs;
use crate::args::{Cluster, Location};
use crate::exit::Failure;
use crate::output::print_message;

/// A log's number, and a location that addresses only that log.
pub(super) struct LogLocation {
    pub(super) number: u32,
    pub(super) location: Location,
}

/// The locations of all logs, with log 1 first. If the user chose a log with `--log`, only that log
/// is returned. It is then numbered 1, so that callers treat it as a standalone log.
pub(super) fn of_all_logs(location: &Location) -> Result<Vec<LogLocation>, Failure> {
    let mut logs = Vec::new();
    match location {
        Location::Directory(directory) => {
            for log in server_logs::complete_in(directory)? {
                let location = Location::Directory(log.directory);
                logs.push(LogLocation { number: log.number, location });
            }
        }
        Location::Servers(cluster) if cluster.log.is_some() => {
            logs.push(LogLocation { number: 1, location: location.clone() });
        }
        Location::Servers(cluster) => {
            for number in connecting::run(log_numbers(cluster))? {
                let location = Location::Servers(Cluster { log: Some(number), ..cluster.clone() });
                logs.push(LogLocation { number, location });
            }
        }
    }
    Ok(logs)
}

/// One log in the status of a node. That describes all logs, or only the one that was asked for.
pub(super) fn status_of_log(node: &ParsedStatus, log: u32) -> &ParsedStatus {
    let own = replicas_of(node).into_iter().find(|replica| replica.log == log);
    own.map_or(node, |replica| replica.status)
}

async fn log_numbers(cluster: &Cluster) -> Result<Vec<u32>, Failure> {
    let client = connecting::connect(cluster).await?;
    if let Ok(Ok(logs)) = timeout(REQUEST_TIMEOUT, client.logs()).await {
        return Ok(logs);
    }

    // Only the leader has the complete list. Without a leader, the status of any node is used.
    let status = connecting::parse_status(&client.status().await?)?;
    if !status.is_ready() {
        print_message(
            "there is no leader, so the list of logs may be incomplete: only the logs on this \
             server are included",
        );
    }
    Ok(replicas_of(&status).iter().map(|replica| replica.log).collect())
}
