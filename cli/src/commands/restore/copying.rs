//! `restore --topic` and `--stream`: the steps from the backup to the servers.
//!
//! `search` replays the table of streams up to the target, the point in the backup to restore.
//! `generations` chooses among the streams that have had the name. Their records are read into
//! temporary files, the `spool`, and copied from there: by `exact` with their offsets, and by
//! `streams` without. So the servers change only when all that the copy lacks (`losses`) is known.
//! `space` decides whether the voters can hold the copy, and `space_watch` asks them during it.
//!
//! Tests: cli/tests/backup/single_streams.rs and cli/tests/kafka/restoring.rs.

use std::io;

use cairnlog_backup::points::HistoryKind;
use cairnlog_backup::{LogBackup, RestoreError, Target};
use cairnlog_engine::streams::StreamRecord;

use super::generations::{self, Choice};
use super::losses::{BackupStart, Losses};
use super::scratch::Scratch;
use super::search::{Scope, Search};
use super::selection::{Selected, Wanted};
use super::spool::Spool;
use super::{backlog, choose_target, exact, restore_failure, restored_log, streams};
use crate::args::{Cluster, RestoreArgs};
use crate::commands::backup::{self, backup_failure};
use crate::commands::lacking::describe_absent_log;
use crate::commands::new_history::advise_consumer_restart;
use crate::commands::points;
use crate::completeness::Completeness;
use crate::exit::Failure;
use crate::progress::Progress;

pub(super) fn run(
    args: &RestoreArgs,
    cluster: &Cluster,
    completeness: &Completeness,
) -> Result<(), Failure> {
    let wanted = Wanted::of(args)?;
    let scratch = Scratch::open(args)?;
    let mut losses = Losses::default();
    let has_choice = args.has_target() || args.lineage.is_some();
    let result = if scratch.has_log && !has_choice && !args.keeps_offsets() {
        restored_log::copy(&wanted, &scratch, args, cluster, &mut losses)
    } else {
        copy_from_backup(&wanted, &scratch, args, cluster, &mut losses)
    };
    if result.is_err() {
        // The user must know what a copy would lack before they add `--confirm`.
        losses.report_missing(completeness);
        return result;
    }
    if args.new_prefix.is_none() {
        advise_consumer_restart();
    }
    losses.report(completeness);
    Ok(())
}

/// Runs the steps that the module comment lists.
fn copy_from_backup(
    wanted: &Wanted,
    scratch: &Scratch,
    args: &RestoreArgs,
    cluster: &Cluster,
    losses: &mut Losses,
) -> Result<(), Failure> {
    let url = &args.backup.url;
    let earlier_target = scratch.earlier_target(args);
    let time_ms = match earlier_target {
        Some(Target::Time(time_ms)) => Some(time_ms),
        _ => args.to_time.map(|moment| moment.ms()),
    };
    let points = points::read(url)?;
    let history = points::select(&points, points::choice_of(args.lineage, time_ms))?;
    let store = &*history.store;
    // The servers continue only the present history.
    let is_present = history.kind == HistoryKind::Present;
    if is_present && args.keeps_offsets() && !args.has_target() {
        backlog::wait(store, cluster)?;
    }
    let backups =
        LogBackup::all(store, args.salvage).map_err(|error| backup_failure(url, &error))?;
    backup::note_refused_listing(backups[0].refused_listing.as_deref());
    let target = match earlier_target {
        Some(target) => target,
        None => choose_target(args, store)?,
    };

    let search = search(&backups, wanted, target, args)?;
    scratch.note_source(args, target)?;
    if !scratch.has_point(target) {
        streams::print_source_report(&search, args)?;
    }
    let choice = generations::choose(&search, wanted, losses)?;
    for log in search.absent_logs(&wanted.name, choice.flag.is_none()) {
        losses.missing(describe_absent_log(log));
    }
    let mut selected = Vec::new();
    for found in &choice.streams {
        let generation = &found.generation;
        let stream = wanted.select(selected.len(), generation.info.clone());
        selected.push(Selected { lacks_newest: generation.ends_in_hole, ..stream });
        losses.add_open(generation.open_records, generation.pending_offsets);
    }
    if selected.is_empty() {
        streams::print_empty_report(args)?;
        let has_stream = |name: &str| search.find(name).is_some();
        let failure = wanted.not_found(search.explain_absence(), &has_stream);
        return Err(points::with_other_histories(failure, &points, &history));
    }
    if let Some(warning) = wanted.other_partitions(search.newest_info(wanted.first_partition())) {
        losses.removed(warning);
    }

    losses.add_doubts(&search, wanted, &choice);
    losses.check(args)?;
    if args.keeps_offsets() {
        exact::check(&selected, args, cluster)?;
    }
    if is_present && target == Target::End {
        backlog::add_later_records(search, wanted, &choice.streams, cluster, losses)?;
    } else {
        drop(search);
    }

    let mut spool = Spool::new(scratch, &selected, cluster)?;
    extract(&backups, &choice, &mut selected, &mut spool, args, losses)?;
    losses.check(args)?;
    if args.keeps_offsets() {
        exact::copy(&selected, &mut spool, args, cluster)
    } else {
        streams::copy(&selected, &mut spool, args, cluster)
    }
}

/// Replays as much of the backup as the choice among the generations needs.
fn search<'a>(
    backups: &'a [LogBackup<'a>],
    wanted: &Wanted,
    target: Target,
    args: &RestoreArgs,
) -> Result<Search<'a>, Failure> {
    let url = &args.backup.url;
    // A salvage reports all damage before the target.
    if args.salvage {
        return Search::run(backups, wanted, target, Scope::EveryObject, url);
    }
    if target != Target::End {
        let near = Search::run(backups, wanted, target, Scope::NearTarget, url)?;
        if !generations::needs_deletions(&near, wanted) {
            return Ok(near);
        }
    }
    Search::run(backups, wanted, target, Scope::WholeBackup, url)
}

/// Reads the records of the chosen streams into the spool, and notes those that the backup lacks.
fn extract(
    backups: &[LogBackup<'_>],
    choice: &Choice,
    selected: &mut [Selected],
    spool: &mut Spool,
    args: &RestoreArgs,
    losses: &mut Losses,
) -> Result<(), Failure> {
    for backup in backups {
        let all = 0..choice.streams.len();
        let indices: Vec<usize> =
            all.filter(|index| choice.streams[*index].log == backup.log).collect();
        let generations: Vec<_> =
            indices.iter().map(|index| &choice.streams[*index].generation).collect();

        let mut progress = Progress::of_restore("read");
        let mut spool_failure = None;
        let take = &mut |index: usize, record: &StreamRecord| {
            spool.push(indices[index], record).map_err(|failure| {
                spool_failure = Some(failure);
                RestoreError::System(io::ErrorKind::Other.into())
            })
        };
        let result = backup.extract(&generations, take, &mut |read| {
            progress.show(read.done_bytes, read.total_bytes);
        });
        progress.clear();
        let absent = result.map_err(|error| {
            spool_failure.unwrap_or_else(|| restore_failure(&args.backup.url, error))
        })?;

        let start = match backup.is_cut_at_checkpoint() {
            Ok(true) => BackupStart::Pruned,
            Ok(false) => BackupStart::OfLog,
            Err(error) => return Err(backup_failure(&args.backup.url, &error)),
        };
        for (index, absent) in indices.into_iter().zip(absent) {
            losses.add_absent(&selected[index].info, &absent, start);
            selected[index].leave_out(&absent);
        }
    }
    Ok(())
}
