//! Collects how far the erasure has come on each node and in each backup, for each log, and formats
//! one line for each node and backup.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_client::{ErasureProgress, ErasureState};
use cairnlog_engine::Lsn;
use indicatif::BinaryBytes;
use serde_json::{Value, json};

use super::partitions::Partitions;
use crate::args::EraseArgs;

/// What a line is about. The lines are printed in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// A log whose nodes could not be asked, or had no need to.
    Log(u32),
    /// The directory of a program that embeds the log.
    Directory,
    Node(u64),
    /// The backup with this URL.
    Backup(String),
}

struct Entry {
    progress: ErasureProgress,
    /// Only for a backup that has erased.
    restorable_from_lsn: Option<Lsn>,
}

impl Entry {
    fn is(&self, state: ErasureState) -> bool {
        self.progress.state == state
    }
}

/// The results so far.
pub(super) struct Report {
    /// For each subject, its result in each log.
    entries: BTreeMap<Subject, BTreeMap<u32, Entry>>,
    stream: Option<String>,
    /// For each log, the branches that keep the records of `stream` alive, or else those of any
    /// deleted stream. A branch is a stream that shares the older records of another one.
    branches: BTreeMap<u32, BTreeSet<String>>,
    /// Whether the operator accepts these branches.
    keeps_branches: bool,
    /// The partitions of a topic that keep their records.
    partitions: Option<Partitions>,
    /// Each log with each URL to which it has been copied, according to any node.
    remembered_backups: BTreeSet<(u32, String)>,
    /// For each log, the `end_lsn` of its erasure.
    end_lsns: BTreeMap<u32, Lsn>,
    /// The logs whose erasure an earlier run has started.
    resumed_logs: BTreeSet<u32>,
    /// With `--key`: the number of records that had the key.
    removed_records: Option<u64>,
    /// With `--key`: the streams that were searched.
    key_streams: BTreeSet<String>,
    /// Why files may have the key even after the erasure.
    key_problems: Vec<String>,
}

impl Report {
    pub(super) fn new(args: &EraseArgs) -> Report {
        Report {
            entries: BTreeMap::new(),
            stream: args.stream.clone(),
            branches: BTreeMap::new(),
            keeps_branches: args.keep_branches,
            partitions: None,
            remembered_backups: BTreeSet::new(),
            end_lsns: BTreeMap::new(),
            resumed_logs: BTreeSet::new(),
            removed_records: None,
            key_streams: BTreeSet::new(),
            key_problems: Vec::new(),
        }
    }

    pub(super) fn set_removed_key(&mut self, count: u64, streams: BTreeSet<String>) {
        self.removed_records = Some(count);
        self.key_streams = streams;
    }

    pub(super) fn key_streams(&self) -> BTreeSet<&str> {
        self.key_streams.iter().map(String::as_str).collect()
    }

    pub(super) fn add_key_problem(&mut self, problem: String) {
        self.key_problems.push(problem);
    }

    pub(super) fn has_key_problems(&self) -> bool {
        !self.key_problems.is_empty()
    }

    pub(super) fn add_branches(&mut self, log: u32, branches: Vec<String>) {
        self.branches.entry(log).or_default().extend(branches);
    }

    pub(super) fn set_partitions(&mut self, partitions: Option<Partitions>) {
        self.partitions = partitions;
    }

    /// The value of `--check-partitions` for the next run, if a partition remains.
    pub(super) fn partitions_value(&self) -> Option<String> {
        self.partitions.as_ref().map(|topic| format!("{}={}", topic.first, topic.count))
    }

    fn remaining_partitions(&self) -> &[String] {
        self.partitions.as_ref().map_or(&[], |topic| &topic.remaining)
    }

    pub(super) fn add_remembered_backups(&mut self, log: u32, urls: Vec<String>) {
        self.remembered_backups.extend(urls.into_iter().map(|url| (log, url)));
    }

    pub(super) fn take_remembered_backups(&mut self) -> BTreeSet<(u32, String)> {
        std::mem::take(&mut self.remembered_backups)
    }

    /// The URLs of the backups that have a result in this log.
    pub(super) fn backups_of(&self, log: u32) -> impl Iterator<Item = &str> {
        self.entries.iter().filter_map(move |(subject, logs)| match subject {
            Subject::Backup(url) if logs.contains_key(&log) => Some(url.as_str()),
            _ => None,
        })
    }

    /// Notes that the log has started to erase what was dead at `end_lsn`.
    pub(super) fn set_started(&mut self, log: u32, end_lsn: Lsn) {
        self.end_lsns.insert(log, end_lsn);
    }

    /// Notes that this run waits for the erasure of an earlier run.
    pub(super) fn set_resumed(&mut self, log: u32, end_lsn: Lsn) {
        self.end_lsns.insert(log, end_lsn);
        self.resumed_logs.insert(log);
    }

    /// The value of `--resume` for the next run, if it can resume any log (ERASE-COMMAND-3).
    pub(super) fn resume_value(&self) -> Option<String> {
        let resumable = self.end_lsns.iter().filter(|(log, _)| !self.is_held_by_branch(**log));
        let resumable = resumable.filter(|(log, _)| !self.needs_trims(**log));
        let value = join(resumable.map(|(log, lsn)| format!("{log}={lsn}")), ",");
        (!value.is_empty() && self.partitions.is_none()).then_some(value)
    }

    fn is_held_by_branch(&self, log: u32) -> bool {
        !self.keeps_branches && self.branches.get(&log).is_some_and(|names| !names.is_empty())
    }

    fn needs_trims(&self, log: u32) -> bool {
        let mut entries = self.entries.values().filter_map(|logs| logs.get(&log));
        entries.any(|entry| !entry.progress.trims.is_empty())
    }

    /// The streams that any node or backup needs trimmed, each with the greatest offset.
    pub(super) fn trims(&self) -> BTreeMap<&str, u64> {
        let mut trims = BTreeMap::new();
        for entry in self.entries.values().flat_map(BTreeMap::values) {
            for (stream, offset) in &entry.progress.trims {
                let greatest = trims.entry(stream.as_str()).or_insert(*offset);
                *greatest = u64::max(*greatest, *offset);
            }
        }
        trims
    }

    pub(super) fn set(&mut self, subject: Subject, log: u32, progress: ErasureProgress) {
        let entry = Entry { progress, restorable_from_lsn: None };
        self.entries.entry(subject).or_default().insert(log, entry);
    }

    pub(super) fn set_backup(
        &mut self,
        url: String,
        log: u32,
        progress: ErasureProgress,
        restorable_from_lsn: Option<Lsn>,
    ) {
        let logs = self.entries.entry(Subject::Backup(url)).or_default();
        // The leader retries after each failure. Such an attempt must not hide the reason.
        let has_failed = logs.get(&log).is_some_and(|entry| entry.is(ErasureState::Blocked));
        if !has_failed || progress.state == ErasureState::Erased {
            logs.insert(log, Entry { progress, restorable_from_lsn });
        }
    }

    /// Whether this backup has a result in this log, and has not erased.
    pub(super) fn is_backup_unfinished(&self, url: String, log: u32) -> bool {
        let entry = self.entries.get(&Subject::Backup(url)).and_then(|logs| logs.get(&log));
        entry.is_some_and(|entry| !entry.is(ErasureState::Erased))
    }

    /// Whether the erasure of this log comes from `--resume`, and no node has confirmed it.
    pub(super) fn is_unconfirmed(&self, log: u32) -> bool {
        let nodes = self.entries.iter().filter(|(subject, _)| matches!(subject, Subject::Node(_)));
        let mut entries = nodes.filter_map(|(_, logs)| logs.get(&log));
        self.resumed_logs.contains(&log) && !entries.any(|entry| entry.is(ErasureState::Erased))
    }

    /// Notes that a whole log has no result.
    pub(super) fn set_log_failure(&mut self, log: u32, reason: impl Into<String>) {
        self.set(Subject::Log(log), log, ErasureProgress::because(ErasureState::Blocked, reason));
    }

    /// Notes that a log is younger than `--dead-for`.
    pub(super) fn set_nothing_to_erase(&mut self, log: u32) {
        let progress = ErasureProgress::because(ErasureState::Erased, "no record is old enough");
        self.set(Subject::Log(log), log, progress);
    }

    /// Marks the nodes of a log that have not erased as absent, before the next responses arrive.
    /// So a standby that disconnects stays in the report.
    pub(super) fn forget_progress(&mut self, log: u32) {
        for (subject, logs) in &mut self.entries {
            if let (Subject::Node(_), Some(entry)) = (subject, logs.get_mut(&log))
                && !entry.is(ErasureState::Erased)
            {
                entry.progress = ErasureProgress::because(ErasureState::Waiting, "not connected");
            }
        }
    }

    /// Whether a node or backup of this log may still erase without an operator.
    pub(super) fn is_open(&self, log: u32) -> bool {
        let mut entries = self.entries.values().filter_map(|logs| logs.get(&log));
        entries.any(|entry| entry.is(ErasureState::Working) || entry.is(ErasureState::Waiting))
    }

    /// Whether a node or backup of this log is rewriting files. One step of that may take long.
    pub(super) fn is_working(&self, log: u32) -> bool {
        let mut entries = self.entries.values().filter_map(|logs| logs.get(&log));
        // Without a total, the work has not begun, and may never do so.
        entries.any(|entry| entry.is(ErasureState::Working) && entry.progress.total > 0)
    }

    /// A counter of the progress so far, to compare between two polls. It changes with each step of
    /// a node or backup, and when one has erased.
    pub(super) fn advance(&self) -> u64 {
        let steps = |entry: &Entry| entry.progress.done + u64::from(entry.is(ErasureState::Erased));
        self.entries.values().flat_map(BTreeMap::values).map(steps).sum()
    }

    pub(super) fn is_erased(&self) -> bool {
        let mut entries = self.entries.values().flat_map(BTreeMap::values);
        !self.entries.is_empty()
            && !self.has_key_problems()
            && self.partitions.is_none()
            && !self.branches.keys().any(|log| self.is_held_by_branch(*log))
            && entries.all(|entry| entry.is(ErasureState::Erased))
    }

    /// One line about the subjects that have not erased.
    pub(super) fn summary(&self) -> String {
        let is_erased = |entry: &Entry| entry.is(ErasureState::Erased);
        let open = self.entries.iter().filter(|(_, logs)| !logs.values().all(is_erased));
        let texts: Vec<String> = open
            .map(|(subject, logs)| format!("{}: {}", subject.label(), subject.describe(logs)))
            .collect();
        texts.join("; ")
    }

    /// `next` is the command that continues the erasure, after the commands in `trims`.
    pub(super) fn to_text(&self, trims: &[String], next: Option<&str>) -> String {
        let mut lines = Vec::new();
        if let Some(count) = self.removed_records {
            lines.push(("key".to_owned(), format!("records removed: {count}")));
        }
        let backups = self.entries.keys().filter(|subject| subject.is_backup()).count();
        for (subject, logs) in &self.entries {
            let text = match subject {
                Subject::Backup(url) if backups > 1 => format!("{url}: {}", subject.describe(logs)),
                _ => subject.describe(logs),
            };
            lines.push((subject.label(), text));
        }
        let kept = match &self.stream {
            Some(stream) => format!("{stream}: delete it"),
            None if self.keeps_branches => "a deleted stream".to_owned(),
            None => "a deleted stream: delete it, or add --keep-branches".to_owned(),
        };
        for branch in self.branches.values().flatten() {
            let text = format!("{branch} keeps the name and records of {kept}");
            lines.push(("branch".to_owned(), text));
        }
        for partition in self.remaining_partitions() {
            let text = format!("the partition {partition} keeps its records: delete that stream");
            lines.push(("topic".to_owned(), text));
        }
        for problem in &self.key_problems {
            lines.push(("key".to_owned(), format!("not erased: {problem}")));
        }
        if !self.resumed_logs.is_empty() {
            let end = |log| format!("LSN {} in log {log}", self.end_lsns[log]);
            let ends = join(self.resumed_logs.iter().map(end), ", ");
            let text = format!(
                "covers only what was dead before {ends}. Later deletions need a run without \
                 --resume"
            );
            lines.push(("resumed".to_owned(), text));
        }
        lines.extend(trims.iter().map(|command| ("trim".to_owned(), command.clone())));
        lines.extend(next.map(|command| ("next".to_owned(), command.to_owned())));
        lines.iter().map(|(label, text)| format!("{label:8} {text}\n")).collect()
    }

    pub(super) fn to_json(&self, next: Option<&str>) -> Value {
        let mut results = Vec::new();
        for (subject, logs) in &self.entries {
            for (log, entry) in logs {
                let mut result = json!(entry.progress);
                result["log"] = json!(log);
                result["end_lsn"] = json!(self.end_lsns.get(log));
                match subject {
                    Subject::Node(node_id) => result["node_id"] = json!(node_id),
                    Subject::Backup(url) => {
                        result["backup"] = json!(url);
                        result["restorable_from_lsn"] = json!(entry.restorable_from_lsn);
                    }
                    Subject::Log(_) | Subject::Directory => {}
                }
                results.push(result);
            }
        }
        let mut report = json!({
            "erased": self.is_erased(),
            "results": results,
            "branches": self.branches.values().flatten().collect::<Vec<_>>(),
            "partitions": self.remaining_partitions(),
            "resumed_logs": self.resumed_logs,
            "next": next,
        });
        if let Some(count) = self.removed_records {
            report["key"] = json!({"removed_records": count, "problems": self.key_problems});
        }
        report
    }
}

impl Subject {
    fn is_backup(&self) -> bool {
        matches!(self, Subject::Backup(_))
    }

    fn label(&self) -> String {
        match self {
            Subject::Log(log) => format!("log {log}"),
            Subject::Directory => "dir".to_owned(),
            Subject::Node(node_id) => format!("node {node_id}"),
            Subject::Backup(_) => "backup".to_owned(),
        }
    }

    /// Describes the results in all logs. It names the logs only if their results differ.
    fn describe(&self, logs: &BTreeMap<u32, Entry>) -> String {
        let texts: Vec<(u32, String)> =
            logs.iter().map(|(log, entry)| (*log, self.describe_one(&entry.progress))).collect();
        let mut text = match &texts[..] {
            [(_, first), others @ ..] if others.iter().all(|(_, other)| other == first) => {
                first.clone()
            }
            _ => join(texts.iter().map(|(log, text)| format!("log {log}: {text}")), "; "),
        };
        let starts = logs.iter().filter_map(|(log, entry)| match entry.restorable_from_lsn? {
            lsn if logs.len() == 1 => Some(format!("LSN {lsn}")),
            lsn => Some(format!("LSN {lsn} in log {log}")),
        });
        let starts = join(starts, ", ");
        if !starts.is_empty() {
            text += &format!(
                "; restorable from {starts}. A bucket with versions or locks keeps old objects"
            );
        }
        text
    }

    fn describe_one(&self, progress: &ErasureProgress) -> String {
        let ErasureProgress { state, reason, done, total, copies, .. } = progress;
        let mut parts = Vec::new();
        match (state, reason) {
            (ErasureState::Erased, None) => parts.push("erased".to_owned()),
            (ErasureState::Erased, Some(reason)) => parts.push(reason.clone()),
            (ErasureState::Working, _) if *total == 0 => parts.push("erasing".to_owned()),
            (ErasureState::Working, _) if self.is_backup() => {
                parts.push(format!("erasing: {} of {}", BinaryBytes(*done), BinaryBytes(*total)));
            }
            (ErasureState::Working, _) => {
                parts.push(format!("erasing: {done} of {total} segments"));
            }
            (ErasureState::Blocked, Some(reason)) => parts.push(format!("not erased: {reason}")),
            (_, Some(reason)) => parts.push(format!("waiting: {reason}")),
            (_, None) => {}
        }
        if !copies.is_empty() {
            parts.push(format!("{} may have records: add --delete-copies", copies.join(", ")));
        }
        parts.join("; ")
    }
}

fn join(texts: impl Iterator<Item = String>, separator: &str) -> String {
    texts.collect::<Vec<_>>().join(separator)
}
