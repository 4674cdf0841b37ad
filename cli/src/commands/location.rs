//! Lists the logs at a location (a directory or servers), for commands that cover all of them.

use std::ops::Range;

use cairnlog_health::replicas_of;
use cairnlog_replication::Status;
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

/// Picks the status of one log from that of a node. A node that was asked about only one log
/// returns only that status, which is then the result.
pub(super) fn status_of_log(node: &Status, log: u32) -> &Status {
    let own = replicas_of(node).into_iter().find(|replica| replica.log == log);
    own.map_or(node, |replica| replica.status)
}

/// The LSNs of the records that a node stores. A node without an open log reports 0 for both ends,
/// which must not count as a log without records.
pub(super) fn stored_lsns(status: &Status) -> Result<Range<u64>, Failure> {
    if status.log_id.is_none() {
        let node_id = status.node_id;
        return Err(format!(
            "node {node_id} has not opened the log, or is a witness: name another node in --server"
        )
        .into());
    }
    Ok(status.first_lsn..status.end_lsn)
}

async fn log_numbers(cluster: &Cluster) -> Result<Vec<u32>, Failure> {
    let client = connecting::connect(cluster).await?;
    if let Ok(Ok(logs)) = timeout(REQUEST_TIMEOUT, client.logs()).await {
        return Ok(logs);
    }

    // Only the leader has the complete list. Without a leader, the status of any node is used.
    let status = connecting::parse_status(&client.status().await?)?;
    if !status.is_ready {
        print_message(
            "there is no leader, so the list of logs may be incomplete: only the logs on this \
             server are included",
        );
    }
    Ok(replicas_of(&status).iter().map(|replica| replica.log).collect())
}

#[cfg(test)]
mod tests {
    use cairnlog_health::samples;
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_lsns_are_no_empty_log() {
        let lsns_in = |text: String| stored_lsns(&connecting::parse_status(&text)?);
        let whole = samples::status(json!({"first_lsn": 5, "end_lsn": 9})).to_json();
        assert_eq!(lsns_in(whole.to_string()).unwrap(), 5..9);

        for field in ["first_lsn", "end_lsn"] {
            let mut lacking = whole.clone();
            lacking.as_object_mut().unwrap().remove(field);
            let message = lsns_in(lacking.to_string()).unwrap_err().message.unwrap();
            assert!(message.contains(&format!("missing field `{field}`")), "{message}");
        }

        let closed = Status::default().to_json();
        let message = lsns_in(closed.to_string()).unwrap_err().message.unwrap();
        assert!(message.contains("has not opened the log"), "{message}");
    }
}
