//! Finds the stream to restore in a backup.
//!
//! A name can be deleted and created again, and each of these streams is a generation of that name.
//! The search replays the logs of the backup up to the target, and lists the generations of the
//! wanted stream and of its partitions.
//!
//! Bounds: memory for the table of streams of each log.

use std::collections::BTreeMap;

use cairnlog_backup::{BackupUrl, LogBackup, Replayed, RestoreError, Target};
use cairnlog_engine::streams::RESERVED_PREFIX;
use cairnlog_engine::streams::server::{Fate, Generation, StreamHistory};
use cairnlog_kafka::{RESTORING_TYPE, partition_of_stream};
use cairnlog_replication::StreamInfo;

use super::restore_failure;
use super::selection::{Wanted, perhaps_deleted};
use crate::commands::backup::local_time;
use crate::exit::Failure;
use crate::progress::Progress;

/// Where a replay begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// At the last checkpoint before the target. Earlier deletions stay unknown.
    NearTarget,
    /// At the start of the backup. It skips what the index rules out.
    WholeBackup,
    /// The same without skipping, so that it finds all damage.
    EveryObject,
}

/// The result of the replay.
pub(super) struct Search<'a> {
    pub(super) target: Target,
    /// In the order of their numbers.
    pub(super) logs: Vec<SearchedLog<'a>>,
    /// For each name, the oldest first. A name only ever moves to a log with a higher number.
    generations: BTreeMap<String, Vec<Found>>,
}

/// The backup of one log, and its streams at the target.
pub(super) struct SearchedLog<'a> {
    pub(super) backup: &'a LogBackup<'a>,
    pub(super) replayed: Replayed,
}

/// A generation, with the number of its log.
#[derive(Clone)]
pub(super) struct Found {
    pub(super) log: u32,
    pub(super) generation: Generation,
}

impl Found {
    /// Whether the stream exists at the target.
    pub(super) fn exists(&self) -> bool {
        self.generation.fate == Fate::Exists
    }

    /// Whether both are the same stream.
    pub(super) fn is(&self, other: &Found) -> bool {
        (self.log, self.generation.info.id) == (other.log, other.generation.info.id)
    }

    /// Whether this stream was created before `other` was deleted.
    pub(super) fn begins_before_end_of(&self, other: &Found) -> bool {
        if self.log == other.log {
            other.exists() || self.generation.info.id < other.generation.end_lsn
        } else {
            other.exists() || self.generation.info.created_ms < other.generation.end_ms
        }
    }
}

impl<'a> Search<'a> {
    pub(super) fn run(
        backups: &'a [LogBackup<'a>],
        wanted: &Wanted,
        target: Target,
        scope: Scope,
        url: &BackupUrl,
    ) -> Result<Search<'a>, Failure> {
        let mut progress = Progress::of_restore("searched");
        let logs = check_target(backups, target)
            .and_then(|()| replay_all(backups, wanted, target, scope, &mut progress));
        progress.clear();
        let logs = logs.map_err(|error| restore_failure(url, error))?;

        let first = wanted.first_partition();
        let later_prefix = format!("{first}~");
        let mut generations = BTreeMap::<String, Vec<Found>>::new();
        for SearchedLog { backup, replayed: Replayed { history, .. } } in &logs {
            let existing = history.find(first).into_iter().chain(history.list(&later_prefix));
            for generation in history.ended().iter().cloned().chain(existing) {
                let of_name = generations.entry(generation.info.name.clone()).or_default();
                if generation.fate == Fate::Exists {
                    // If a stream exists in several logs, the one with the highest number counts.
                    of_name.retain(|earlier| !earlier.exists());
                }
                of_name.push(Found { log: backup.log, generation });
            }
        }
        Ok(Search { target, logs, generations })
    }

    /// The generations of the wanted stream or of one of its partitions, the oldest first.
    pub(super) fn generations(&self, name: &str) -> &[Found] {
        self.generations.get(name).map_or(&[], Vec::as_slice)
    }

    pub(super) fn newest_info(&self, name: &str) -> Option<&StreamInfo> {
        self.generations(name).last().map(|found| &found.generation.info)
    }

    /// The stream that has this name at the target. Unlike `generations`, it works for any name.
    pub(super) fn find(&self, name: &str) -> Option<Found> {
        self.logs.iter().rev().find_map(|SearchedLog { backup, replayed }| {
            Some(Found { log: backup.log, generation: replayed.history.find(name)? })
        })
    }

    /// The streams that have this prefix at the target.
    pub(super) fn list(&self, prefix: &str) -> impl Iterator<Item = Found> {
        self.logs.iter().flat_map(move |SearchedLog { backup, replayed }| {
            replayed.history.list(prefix).map(|generation| Found { log: backup.log, generation })
        })
    }

    /// The times at which streams of this name were deleted whose creation the backup lacks.
    pub(super) fn unknown_deletions(&self, name: &str) -> Vec<u64> {
        self.logs.iter().flat_map(|log| log.replayed.history.unknown_deletions(name)).collect()
    }

    /// The newest deleted streams that had records and the prefix of `--stream`, the oldest first.
    pub(super) fn prefix_deletions(&self) -> Vec<&Generation> {
        let all = self.logs.iter().flat_map(|log| log.replayed.history.prefix_deletions());
        let mut deletions: Vec<&Generation> = all.collect();
        deletions.retain(|Generation { info, .. }| {
            !info.name.starts_with(RESERVED_PREFIX) && !info.settings.has_type(RESTORING_TYPE)
        });
        deletions.sort_by_key(|generation| generation.end_ms);
        deletions
    }

    /// The logs in which a stream of this name can have been.
    pub(super) fn logs_with(&self, name: &str) -> Vec<&SearchedLog<'a>> {
        let lists = self.logs.iter().filter_map(|log| log.replayed.history.log_list());
        let numbers = lists.max_by_key(|list| list.version).map(|list| list.logs_with(name));
        let is_possible = |log: &&SearchedLog<'_>| {
            numbers.as_ref().is_none_or(|numbers| numbers.contains(&log.backup.log))
                || self.generations(name).iter().any(|found| found.log == log.backup.log)
        };
        self.logs.iter().filter(is_possible).collect()
    }

    /// The logs that the backup lacks, and that may have a stream of this name or, with
    /// `may_be_prefix`, streams with this prefix.
    pub(super) fn absent_logs(&self, name: &str, may_be_prefix: bool) -> Vec<u32> {
        let lists = self.logs.iter().filter_map(|log| log.replayed.history.log_list());
        let newest = lists.max_by_key(|list| list.version);
        let (Some(list), Some(first)) = (newest, self.logs.first()) else { return Vec::new() };
        let present: Vec<u32> = self.logs.iter().map(|log| log.backup.log).collect();
        let mut absent = first.backup.absent_in(list, &present);
        absent.retain(|entry| {
            let folder = entry.folder.as_deref().unwrap_or_default();
            let overlaps = folder.starts_with(name) || name.starts_with(folder);
            (may_be_prefix && overlaps) || list.logs_with(name).contains(&entry.number)
        });
        absent.iter().map(|entry| entry.number).collect()
    }

    /// Says what may have hidden a stream that the search has not found.
    pub(super) fn explain_absence(&self) -> String {
        let perhaps = perhaps_deleted();
        if let Some(newest) = self.prefix_deletions().last()
            && let Some(time) = local_time(newest.end_ms)
        {
            return format!("{perhaps}; {:?} was deleted at {time}", newest.info.name);
        }
        let mut damaged = self.logs.iter().flat_map(|log| &log.replayed.damaged);
        if let Some((_, damage)) = damaged.next() {
            return format!("{perhaps}; or its creation is lost, because {damage}");
        }
        if self.logs.iter().all(|log| log.replayed.is_whole) {
            return perhaps;
        }
        "Perhaps it was in a part of the log that was pruned, compacted or never copied: \
         `cairnlog backup list` shows the points that can be restored, and earlier ones need an \
         older backup"
            .to_owned()
    }
}

/// Fails if no log of the backup reaches the target, or if its position is unknown.
fn check_target(backups: &[LogBackup<'_>], target: Target) -> Result<(), RestoreError> {
    match target {
        Target::Time(time_ms) if backups.iter().all(|backup| backup.end_ms() < time_ms) => {
            let times = backups.iter().map(|backup| backup.manifest().complete_ms);
            Err(RestoreError::TooEarly { complete_ms: times.max().unwrap_or(0) })
        }
        Target::Lsn(lsn) if backups.iter().all(|backup| backup.end_lsn() < lsn) => {
            Err(RestoreError::Unavailable(format!("the backup ends before LSN {lsn}")))
        }
        Target::Time(time_ms) => backups.iter().try_for_each(|backup| backup.check_time(time_ms)),
        _ => Ok(()),
    }
}

fn replay_all<'a>(
    backups: &'a [LogBackup<'a>],
    wanted: &Wanted,
    target: Target,
    scope: Scope,
    progress: &mut Progress,
) -> Result<Vec<SearchedLog<'a>>, RestoreError> {
    let first = wanted.first_partition().to_owned();
    let is_watched = move |name: &str| partition_of_stream(name).0 == first;
    let mut logs = Vec::new();
    let mut earlier_bytes = 0;
    for (index, backup) in backups.iter().enumerate() {
        let (mut history, later_bytes) = match scope {
            Scope::NearTarget => (backup.history_near(target, is_watched.clone())?, 0),
            Scope::WholeBackup | Scope::EveryObject => {
                let later_bytes: u64 = backups[index + 1..].iter().map(LogBackup::bytes).sum();
                (StreamHistory::new(is_watched.clone()), later_bytes)
            }
        };
        if wanted.topic.is_none() {
            history.watch_prefix(&wanted.name);
        }
        let mut done_bytes = 0;
        let mut show = |read: cairnlog_backup::Progress| {
            done_bytes = read.done_bytes;
            let total_bytes = earlier_bytes + read.total_bytes + later_bytes;
            progress.show(earlier_bytes + done_bytes, total_bytes);
        };
        let replayed = match scope {
            Scope::WholeBackup => backup.search(history, target, &mut show)?,
            Scope::NearTarget | Scope::EveryObject => backup.replay(history, target, &mut show)?,
        };
        earlier_bytes += done_bytes;
        logs.push(SearchedLog { backup, replayed });
    }
    Ok(logs)
}
