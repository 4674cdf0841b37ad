//! Describes how adding a log or changing its limits would affect users, before an operator
//! confirms it.
//!
//! Bounds: at most [`STREAMS_COUNTED_MAX`] streams of each log are examined.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairnlog_client::wire::request::Failure;
use cairnlog_client::wire::streams::NewLogs;
use cairnlog_engine::disk::LOGS_DIRECTORY;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::streams::{LogEntry, StreamError};

use crate::node::opening::free_bytes;
use crate::node::{LocalNode, Log};
use crate::server::Process;

const STREAMS_COUNTED_MAX: usize = 10_000;
/// Maximum number of consumers that a description lists.
const CONSUMERS_LISTED_MAX: usize = 20;
const MB: u64 = 1_000_000;

/// A subject and a sentence about it, as an entry of `LogChange::effects`.
fn effect(subject: &str, text: impl Into<String>) -> (String, String) {
    (subject.to_owned(), text.into())
}

/// The streams under a prefix and their consumers, in the first [`STREAMS_COUNTED_MAX`] streams of
/// each log.
#[derive(Default)]
struct PrefixUsage {
    streams: usize,
    /// The alphabetically first consumers. One more than [`CONSUMERS_LISTED_MAX`] is kept, to
    /// detect that the list is incomplete.
    consumers: BTreeSet<String>,
}

impl PrefixUsage {
    fn of(streams: &ReplicaStreams, prefix: &str) -> Result<PrefixUsage, StreamError> {
        let mut usage = PrefixUsage::default();
        let mut after = None;
        loop {
            let missing = STREAMS_COUNTED_MAX - usage.streams;
            let (page, _) = streams.list_page(prefix, after.as_deref(), missing)?;
            after = page.continue_after().map(str::to_owned);
            for stream in page.streams {
                let names = stream.consumers.into_iter().map(|consumer| consumer.name);
                usage.add(PrefixUsage { streams: 1, consumers: names.collect() });
            }
            if after.is_none() {
                return Ok(usage);
            }
        }
    }

    fn add(&mut self, other: PrefixUsage) {
        self.streams += other.streams;
        self.consumers.extend(other.consumers);
        while self.consumers.len() > CONSUMERS_LISTED_MAX + 1 {
            self.consumers.pop_last();
        }
    }

    /// Describes how a new log for the prefix affects the workers of these consumers.
    fn effect_on_workers(&self, prefix: &str) -> Option<String> {
        if self.consumers.is_empty() {
            return None;
        }
        let names: Vec<&str> =
            self.consumers.iter().take(CONSUMERS_LISTED_MAX).map(String::as_str).collect();
        let more = if self.consumers.len() > CONSUMERS_LISTED_MAX { ", and others" } else { "" };
        Some(format!(
            "when these consumers process a new stream under {prefix}, they cannot commit results \
             to a stream in another log: {}{more}",
            names.join(", ")
        ))
    }
}

impl Process {
    /// Describes the effects of adding logs. `log` is log 1, and `first` the number of the first
    /// new log.
    pub(super) async fn effects_of_new_logs(
        &self,
        log: &Arc<Log>,
        request: &NewLogs,
        first: u32,
    ) -> Result<Vec<(String, String)>, Failure> {
        let prefix = &request.folder;
        let (usage, readers) = self.find_affected_users(log, prefix).await?;
        // A symbolic link at this path may lead to another disk.
        let directory =
            self.node.context.config.directory.join(LOGS_DIRECTORY).join(first.to_string());
        let free_mb = free_bytes(&directory) / MB;

        let mut effects = Vec::new();
        if let Some(lost) = request.lost {
            effects.push(effect("backup", self.restore_advice(lost)));
        }
        effects
            .push(effect("directory", format!("{} ({free_mb} MB are free)", directory.display())));
        if let Some(lost) = request.lost {
            effects.push(effect("lost", format!("log {lost} and all its streams")));
        }
        if usage.streams > 0 {
            let count = usage.streams;
            let at_least = if count < STREAMS_COUNTED_MAX { "" } else { "at least " };
            let text = format!(
                "{at_least}{count} existing streams under {prefix} stay in their current log"
            );
            effects.push(effect("stay", text));
        }
        let text = format!(
            "an atomic append cannot combine a new stream under {prefix} with a stream outside \
             that prefix"
        );
        effects.push(effect("appends", text));
        if let Some(text) = usage.effect_on_workers(prefix) {
            effects.push(effect("workers", text));
        }
        if !readers.is_empty() {
            let text = format!(
                "these consumers read all of log 1, and will not receive the new streams: {readers}"
            );
            effects.push(effect("readers", text));
        }
        effects.push(effect(
            "programs",
            "clients without support for several logs can reach the new streams only over HTTP",
        ));
        effects.push(effect(
            "going back",
            "afterwards, you cannot downgrade to a version without support for several logs",
        ));
        Ok(effects)
    }

    /// Returns the usage of a prefix in all logs, and the comma-separated names of the consumers
    /// that read all of log 1.
    async fn find_affected_users(
        &self,
        first_log: &Arc<Log>,
        prefix: &str,
    ) -> Result<(PrefixUsage, String), Failure> {
        let owned_prefix = prefix.to_owned();
        let examine = move |streams: &ReplicaStreams| {
            let usage = PrefixUsage::of(streams, &owned_prefix).unwrap_or_default();
            let readers = streams.log_consumers().0.into_iter().map(|reader| reader.name);
            let readers = readers.collect::<Vec<_>>().join(", ");
            let (_, depends_on_lsn) = streams.expires();
            ((usage, readers), depends_on_lsn)
        };
        let (mut usage, readers) = first_log.leader_view(examine).await?.unwrap_or_default();

        for node in self.logs.nodes() {
            let Some(log) = node.log().filter(|log| log.has_streams()) else { continue };
            let prefix = prefix.to_owned();
            let in_log = log.with_streams(move |streams| PrefixUsage::of(streams, &prefix));
            usage.add(in_log.await.unwrap_or_default());
        }
        Ok((usage, readers))
    }

    /// Advice on restoring a lost log from a backup, instead of replacing the log.
    fn restore_advice(&self, log: u32) -> String {
        let config = &self.node.context.config;
        let url = config.backup.as_ref().map_or("URL".to_owned(), ToString::to_string);
        format!(
            "if a backup has log {log}, restore the log instead of replacing it: stop this node, \
             and run `cairnlog restore --from {url} --dir {} --log {log} --node-id {}`",
            config.directory.display(),
            config.node
        )
    }
}

/// Describes what the retention limits in `entry` would delete from the log of this node.
pub(super) async fn effects_of_limits(entry: &LogEntry, node: &LocalNode) -> Vec<(String, String)> {
    let status = node.status();
    let mut removed = Vec::new();
    if let Some(age) = entry.retain_seconds {
        removed.push(format!("records older than {age} s"));
    }
    let log_bytes = status.unpacked_file_bytes();
    if let Some(limit) = entry.retain_bytes
        && let Some(excess) = log_bytes.checked_sub(limit)
    {
        removed.push(format!("the oldest {} of {} MB", excess / MB, log_bytes / MB));
    }
    let removed = if removed.is_empty() { "nothing".to_owned() } else { removed.join(", and ") };
    let mut effects = vec![effect("removes", removed)];

    // The status lacks the pause in the first seconds after a start.
    if entry.retain_seconds.is_some()
        && let Some(log) = node.log().filter(|log| log.has_streams())
        && log.with_streams(|streams| Ok(!streams.expires().0)).await.unwrap_or(false)
    {
        let text = "the age limit deletes nothing until you run `cairnlog stream resume-expiry`";
        effects.push(effect("paused", text));
    }
    effects
}
