//! `stream list` on servers: the streams of all logs, merged by name.
//!
//! A log that is down does not hide the streams of the others. The command lists those, reports
//! the log with its reason, and fails.
//!
//! Bounds: [`PAGE_STREAMS`] streams of each log.

use cairnlog_replication::{Client, StreamInfo};
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::args::Cluster;
use crate::commands::connecting::{self, REQUEST_TIMEOUT};
use crate::commands::streams::PAGE_STREAMS;
use crate::exit::Failure;
use crate::health::{name_logs, replicas_of};
use crate::output::print_message;

/// Passes all streams whose names begin with `prefix` to `print`, in pages, ordered by name.
pub(super) async fn list(
    cluster: &Cluster,
    prefix: &str,
    print: impl Fn(&[StreamInfo]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut client = connecting::connect(cluster).await?;
    let mut logs = match cluster.log {
        Some(log) => vec![log],
        None => find_logs(&client, prefix).await?,
    };
    let has_several = logs.len() > 1;
    if has_several {
        // Use a short deadline, so that one unavailable log does not delay the others for 30 s.
        let mut config = connecting::config(cluster);
        config.deadline = connecting::deadline_for(&config, REQUEST_TIMEOUT);
        client = connecting::connect_with(config).await?;
    }
    let mut failed = Vec::new();
    let mut last: Option<String> = None;
    loop {
        let after = last.as_deref();
        let requests =
            logs.iter().map(|log| client.list_streams_in_log(*log, prefix, after, PAGE_STREAMS));
        let responses = join_all(requests).await;
        let mut page = Vec::new();
        for (log, response) in logs.iter().zip(responses) {
            match response {
                Ok(streams) => page.extend(streams),
                Err(error) if has_several => {
                    print_message(format_args!("log {log}: {error}"));
                    failed.push(*log);
                }
                Err(error) => return Err(error.into()),
            }
        }
        logs.retain(|log| !failed.contains(log));
        // If two logs have a stream with the same name, keep the one in the higher-numbered log.
        page.sort_by(|a, b| a.name.cmp(&b.name).then(b.log.cmp(&a.log)));
        page.dedup_by(|next, first| next.name == first.name);
        page.truncate(PAGE_STREAMS);
        print(&page)?;
        match page.pop() {
            Some(stream) => last = Some(stream.name),
            None if failed.is_empty() => return Ok(()),
            None => {
                let logs = name_logs(&failed);
                let text = format!("the list lacks streams of {logs}: see `cairnlog status`");
                return Err(text.into());
            }
        }
    }
}

/// The logs that can have streams below `prefix`.
async fn find_logs(client: &Client, prefix: &str) -> Result<Vec<u32>, Failure> {
    if let Ok(logs) = timeout(REQUEST_TIMEOUT, client.logs_for_prefix(prefix)).await {
        return Ok(logs?);
    }

    // The list of logs is in log 1, which has no leader. The status of any node is used instead.
    let status = connecting::parse_json(&client.status().await?)?;
    let logs: Vec<u32> = replicas_of(&status).iter().map(|replica| replica.log).collect();
    if logs.len() == 1 {
        // This server knows only log 1 and may be out of date, so wait for the leader after all.
        return Ok(client.logs_for_prefix(prefix).await?);
    }
    print_message("log 1 has no leader: logs that this server does not know are left out");
    Ok(logs)
}
