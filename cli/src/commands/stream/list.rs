//! `stream list`: the streams of all logs, merged by name.
//!
//! A log that is down does not hide the streams of the others. The command lists the available
//! streams, and reports the error of that log. With servers, it then fails.
//!
//! Bounds: memory holds one page of [`PAGE_STREAMS`] streams per log, and for a directory the
//! table of each log.

use std::path::Path;

use cairnlog_backup::directories;
use cairnlog_health::{format_log_numbers, replicas_of};
use cairnlog_replication::{Client, StreamInfo};
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::args::Cluster;
use crate::commands::connecting::{self, REQUEST_TIMEOUT};
use crate::commands::open;
use crate::commands::streams::{PAGE_STREAMS, for_each_page};
use crate::completeness::Completeness;
use crate::exit::Failure;
use crate::output::print_message;

/// Passes all streams whose names begin with `prefix` to `print`, in pages, ordered by name.
pub(super) async fn list(
    cluster: &Cluster,
    prefix: &str,
    mut print: impl FnMut(&[StreamInfo]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut client = connecting::connect(cluster).await?;
    let mut logs = match cluster.log {
        Some(log) => vec![log],
        None => find_logs(&client, prefix).await?,
    };
    let has_several_logs = logs.len() > 1;
    if has_several_logs {
        // Use a short deadline, so that one unavailable log does not delay the others for 30 s.
        let mut config = connecting::config(cluster);
        config.deadline = connecting::deadline_for(&config, REQUEST_TIMEOUT);
        client = connecting::connect_with(config).await?;
    }
    let mut failed_logs = Vec::new();
    let mut last_name: Option<String> = None;
    loop {
        let after = last_name.as_deref();
        let requests =
            logs.iter().map(|log| client.list_streams_in_log(*log, prefix, after, PAGE_STREAMS));
        let responses = join_all(requests).await;
        let mut page = Vec::new();
        for (log, response) in logs.iter().zip(responses) {
            match response {
                Ok(streams) => page.extend(streams),
                Err(error) if has_several_logs => {
                    print_message(format_args!("log {log}: {error}"));
                    failed_logs.push(*log);
                }
                Err(error) => return Err(error.into()),
            }
        }
        logs.retain(|log| !failed_logs.contains(log));
        merge(&mut page);
        print(&page)?;
        match page.pop() {
            Some(stream) => last_name = Some(stream.name),
            None if failed_logs.is_empty() => return Ok(()),
            None => {
                let logs = format_log_numbers(&failed_logs);
                let text = format!(
                    "the list is incomplete, because the streams of {logs} could not be listed: \
                     see `cairnlog status`"
                );
                return Err(text.into());
            }
        }
    }
}

/// Like [`list`], for the logs in a directory.
pub(super) fn list_directory(
    directory: &Path,
    prefix: &str,
    completeness: &Completeness,
    print: impl FnMut(&[StreamInfo]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut readers = vec![(1, open::stream_reader(directory)?)];
    // The first entry is log 1.
    for (log, path) in directories(directory).into_iter().skip(1) {
        match open::stream_reader(&path) {
            Ok(reader) => readers.push((log, reader)),
            Err(failure) => {
                let reason = failure.message.unwrap_or_default();
                completeness.incomplete(format_args!("log {log} is skipped: {reason}"));
            }
        }
    }
    let fetch_page = |after: Option<&str>| -> Result<Vec<StreamInfo>, Failure> {
        let mut page = Vec::new();
        for (log, reader) in &readers {
            for mut stream in reader.list(prefix, after, PAGE_STREAMS)? {
                stream.log = *log;
                page.push(stream);
            }
        }
        merge(&mut page);
        Ok(page)
    };
    for_each_page(fetch_page, print)
}

/// Turns the concatenated pages of several logs into one page.
fn merge(page: &mut Vec<StreamInfo>) {
    // If two logs have a stream with the same name, keep the one in the higher-numbered log.
    page.sort_by(|a, b| a.name.cmp(&b.name).then(b.log.cmp(&a.log)));
    page.dedup_by(|next, first| next.name == first.name);
    // The streams that are cut off here are fetched again for the next page.
    page.truncate(PAGE_STREAMS);
}

/// The logs that can have streams below `prefix`.
async fn find_logs(client: &Client, prefix: &str) -> Result<Vec<u32>, Failure> {
    if let Ok(logs) = timeout(REQUEST_TIMEOUT, client.logs_for_prefix(prefix)).await {
        return Ok(logs?);
    }

    // The request timed out: log 1, which stores the list of logs, probably has no leader. Fall
    // back to the logs in the status of any node.
    let status = connecting::parse_status(&client.status().await?)?;
    let logs: Vec<u32> = replicas_of(&status).iter().map(|replica| replica.log).collect();
    if logs.len() == 1 {
        // This server knows only log 1 and may be out of date, so wait for the leader after all.
        return Ok(client.logs_for_prefix(prefix).await?);
    }
    print_message(
        "log 1 has no leader, so the list may be incomplete: it includes only the streams of the \
         logs that this server knows about",
    );
    Ok(logs)
}
