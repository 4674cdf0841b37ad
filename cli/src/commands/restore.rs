//! `restore`: restore a log from a backup.
//!
//! All logs of a server are restored, unless `--log` selects one. `--salvage` restores what is
//! intact in a damaged backup.
//!
//! `--stream` and `--topic` build no log: `copying` copies streams from the backup to servers.

mod backlog;
mod confirming;
mod copying;
mod exact;
mod generations;
mod losses;
mod records;
mod restored_log;
mod scratch;
mod search;
mod selection;
mod space;
mod space_watch;
mod spool;
mod streams;

use std::iter::once;
use std::ops::Range;
use std::path::Path;

use cairnlog_backup::{
    BackupError, BackupPlace, BackupUrl, LogStore, RestoreError, RestoreOptions, Restored, Store,
    Target, directory_of, first_record_ms, logs_in, read_outline, restore,
};
use cairnlog_engine::LogReader;
use cairnlog_engine::disk::LOGS_DIRECTORY;
use cairnlog_engine::errors::OpenError;
use indicatif::BinaryBytes;
use serde_json::{Value, json};

use super::backup::{
    LogReport, backup_failure, combine_reports, known_time, local_time, note_refused_listing,
};
use super::lacking::{self, warn_of_lacking_records};
use super::new_history::advise_client_restart;
use super::ownership::{keep_as_private_as, switch_to_owner_of};
use super::server_logs::{self, ServerLog};
use super::stream::{EXPIRY_IS_PAUSED, warn_of_lacking_keys};
use super::{facts, points};
use crate::args::{BY_ARRIVAL, Format, RestoreArgs};
use crate::completeness::Completeness;
use crate::exit::Failure;
use crate::output::print_message;
use crate::progress::Progress;

pub(crate) fn run(args: &RestoreArgs, completeness: &Completeness) -> Result<(), Failure> {
    if let Some(directory) = &args.directory.path {
        switch_to_owner_of(directory);
    }
    if let BackupUrl::Directory(backup) = &args.backup.url {
        keep_as_private_as(backup);
    }
    match &args.cluster {
        Some(cluster) if args.stream.is_some() || args.topic.is_some() => {
            copying::run(args, cluster, completeness)
        }
        _ => restore_logs(args, completeness),
    }
}

fn restore_logs(args: &RestoreArgs, completeness: &Completeness) -> Result<(), Failure> {
    let url = &args.backup.url;
    let points = points::read(url)?;
    let time_ms = args.to_time.map(|moment| moment.ms());
    let history = points::select(&points, points::choice_of(args.lineage, time_ms))?;
    let backup = &*history.store;
    let log = args.log.unwrap_or(1);
    let store = LogStore::new(backup, log);
    let directory = &directory_of(args.log_directory(), log);
    if log > 1 {
        check_single_log_restore(args, log, &store)?;
    }
    let options = RestoreOptions::default().with_target(choose_target(args, &store)?);
    let logs = logs_in(&store).map_err(|error| backup_failure(url, &error.into()))?;

    let options = options.with_node(args.node_id).with_salvage(args.salvage);
    let mut progress = Progress::of_restore("restored");
    let result =
        restore(&store, directory, options, &mut |p| progress.show(p.done_bytes, p.total_bytes));
    progress.clear();
    let restored = result.map_err(|error| match error {
        RestoreError::Unavailable(_) | RestoreError::TooEarly { .. } => {
            points::with_other_histories(restore_failure(url, error), &points, &history)
        }
        error => restore_failure(&history.url, error),
    })?;
    // The restore is done and cannot be repeated, so this failure must not hide its report.
    if let Err(error) = BackupPlace::restored_from(url).note_in(directory) {
        print_message(format_args!("`restore --stream` cannot reuse this directory: {error}"));
    }
    note_refused_listing(restored.refused_listing.as_deref());
    let backed_up: Vec<u32> = logs.iter().map(|(number, _)| *number).collect();
    report_restored(args, backup, &backed_up, &restored, options.target, completeness)
}

/// Reports what the restored logs have and lack, and the next step. `backed_up` has the numbers of
/// the logs in the restored part of `backup`.
fn report_restored(
    args: &RestoreArgs,
    backup: &dyn Store,
    backed_up: &[u32],
    restored: &Restored,
    target: Target,
    completeness: &Completeness,
) -> Result<(), Failure> {
    let log = args.log.unwrap_or(1);
    let directory = &directory_of(args.log_directory(), log);
    let uses_old_manifest = restored.has_salvaged_manifest;
    if uses_old_manifest {
        completeness.incomplete(
            "the manifest (the index of the backup) is corrupt: it was rebuilt, or an older copy \
             of it was used, so the newest records may be missing",
        );
    }
    let mut reports = Vec::new();
    for (index, one) in all_logs(restored).enumerate() {
        let has_backup = index == 0 || backed_up.contains(&one.log);
        report_completeness(one, completeness);
        report_early_end(one, has_backup, target, completeness);
        print_notes(one);
        let mut fields = describe(one);
        if has_backup && !uses_old_manifest && !one.has_outdated_manifest && !one.lacks_checkpoint {
            // The first log is at the top of the restored part, whatever its number is.
            let place = if index == 0 { log } else { one.log };
            let end_lsn = Some(one.unlisted.as_ref().map_or(one.end_lsn, |lsns| lsns.start));
            let streams = warn_of_lacking_records(backup, place, end_lsn, &|_| true, completeness);
            if !streams.is_empty() {
                fields["lacking_streams"] = lacking::to_json(&streams);
            }
        }
        if one.may_lack_keys && fields.get("lacking_streams").is_none() {
            let place = if index == 0 { 1 } else { one.log };
            warn_of_lacking_keys(&directory_of(directory, place), completeness);
        }
        reports.push(LogReport { log: one.log, fields });
    }
    print_report(reports, directory, args.directory.format)?;
    if all_logs(restored).any(|one| one.some_expire) {
        print_message(EXPIRY_IS_PAUSED);
    }
    if restored.is_server && args.directory.format == Format::Text {
        print_next_step(args, restored.log);
    }
    if restored.is_server {
        advise_client_restart();
    }
    Ok(())
}

/// The first restored log, followed by the additional logs that were restored with it.
pub(super) fn all_logs(restored: &Restored) -> impl Iterator<Item = &Restored> {
    once(restored).chain(restored.logs.iter().map(|(_, other)| other))
}

fn print_report(reports: Vec<LogReport>, directory: &Path, format: Format) -> Result<(), Failure> {
    let first_log = reports[0].log;
    let mut report = combine_reports(reports);
    report["directory"] = directory.display().to_string().into();
    if first_log > 1 {
        report["log"] = first_log.into();
    }
    facts::print(&report, format)
}

/// Reports what a log lacks because of damage.
pub(super) fn report_completeness(restored: &Restored, completeness: &Completeness) {
    let log = restored.log;
    for Range { start, end } in &restored.lost {
        completeness.incomplete(format_args!(
            "log {log}: the records from LSN {start} to {end} are lost, because the backup has no \
             intact copy of them. The other records were restored"
        ));
    }
    if restored.lacks_checkpoint {
        completeness.incomplete(format_args!(
            "log {log}: the backup has no intact checkpoint for this point, so the streams and \
             other state are lost. `cairnlog read --dir` prints the records"
        ));
    }
    if restored.has_outdated_manifest {
        completeness.incomplete(format_args!(
            "log {log}: the manifest (the index of the backup) is outdated. All intact objects \
             that continue it were restored, but records from LSN {} on may be missing",
            restored.end_lsn
        ));
    }
}

/// Reports a log whose backup ends before the restored point, or is missing.
pub(super) fn report_early_end(
    restored: &Restored,
    has_backup: bool,
    target: Target,
    completeness: &Completeness,
) {
    let Some(complete_ms) = restored.complete_ms else { return };
    let log = restored.log;
    let Some(time) = local_time(complete_ms) else {
        let text = format!(
            "log {log} was restored as an empty log, because the backup has no records for it"
        );
        if has_backup {
            print_message(text);
        } else {
            completeness.incomplete(format_args!(
                "{text}: it lacks `{LOGS_DIRECTORY}/{log}`. Any records of that log are lost"
            ));
        }
        return;
    };
    let text = format!(
        "log {log}: the backup is complete only up to {time}, so later records may be missing"
    );
    // Without a target, the user has asked only for what the backup has, so nothing is missing.
    if target == Target::End {
        print_message(text);
    } else {
        completeness.incomplete(text);
    }
}

/// Tells how a log was restored, if that differs from the usual way.
pub(super) fn print_notes(restored: &Restored) {
    let note = |text: &str| print_message(format_args!("log {}: {text}", restored.log));
    if let Some(Range { start, end }) = &restored.unlisted {
        note(&format!(
            "the records from LSN {start} to {end} were restored from intact objects that the \
             manifest omits"
        ));
    }
    if let Some(name) = restored.damaged_checkpoints.first()
        && !restored.lacks_checkpoint
    {
        note(&format!("{name} is corrupt or missing, so its state is rebuilt from the records"));
    }
    if restored.is_packed {
        note("the segments were compressed to save disk space");
    }
    if let Some(lsn) = restored.thinned_lsn {
        note(&format!(
            "deleted, expired and trimmed records were left out to save disk space, so a rollback \
             cannot go before LSN {lsn}. The backup still has them"
        ));
    }
}

/// Returns the point to restore to. Rejects a time before the first record, which is probably a
/// mistake in the date or the time zone.
fn choose_target(args: &RestoreArgs, store: &dyn Store) -> Result<Target, Failure> {
    let Some(moment) = args.to_time else {
        return Ok(args.to_lsn.map_or(Target::End, Target::Lsn));
    };
    if let Some(first_ms) = known_time(first_record_ms(store))?
        && moment.ms() <= first_ms
        && let Some(first) = local_time(first_ms)
    {
        return Err(Failure::no(format!(
            "nothing was restored: the backup has no records before --to-time {moment}. Its first \
             record was appended at {first}: specify a later time"
        )));
    }
    print_message(format_args!("restoring the records before {moment}{BY_ARRIVAL}"));
    Ok(Target::Time(moment.ms()))
}

/// For `--log`: checks that the directory belongs to a stopped node that has lost this log, and
/// that the backup is of the same log.
fn check_single_log_restore(
    args: &RestoreArgs,
    log: u32,
    store: &dyn Store,
) -> Result<(), Failure> {
    let url = &args.backup.url;
    let node = args.log_directory().display();
    let logs = server_logs::all_in(args.log_directory());
    let listed = logs.iter().find(|listed| listed.number == log);
    let Some(lost @ &ServerLog { listed_id: Some(log_id), .. }) = listed else {
        return Err(format!(
            "cannot restore log {log}: {node} is not the data directory of a node that hosts log \
             {log}. To restore the log elsewhere, omit --log, and use --from \
             {url}/{LOGS_DIRECTORY}/{log}"
        )
        .into());
    };
    if reader_if_usable(args.log_directory())?.is_some_and(|reader| reader.writer_lives()) {
        return Err(format!(
            "cannot restore into {node} while a server is running there: stop it first"
        )
        .into());
    }
    if lost.exists() {
        let directory = lost.directory.display();
        return Err(format!(
            "{directory} already contains a log: to replace it, move its files away first"
        )
        .into());
    }
    match read_outline(store) {
        Ok(outline) if outline.sparse().log_id != log_id => Err(Failure::no(format!(
            "the backup of log {log} in {url} belongs to a different cluster than {node}: use \
             another --from"
        ))),
        Err(BackupError::Missing) => {
            Err(format!("there is no backup of log {log} at {url}").into())
        }
        Err(error @ BackupError::Store(_)) => Err(backup_failure(url, &error)),
        // The restore reports a damaged manifest, or salvages it.
        _ => Ok(()),
    }
}

/// `None` if the directory has no log, or one with a damaged superblock. A failed read is an error.
fn reader_if_usable(directory: &Path) -> Result<Option<LogReader>, Failure> {
    match LogReader::open(directory) {
        Err(error @ OpenError::Io(_)) => Err(Failure::open(directory, &error)),
        opened => Ok(opened.ok()),
    }
}

pub(super) fn restore_failure(url: &BackupUrl, error: RestoreError) -> Failure {
    match error {
        RestoreError::Backup(error) => backup_failure(url, &error),
        RestoreError::Damaged { .. } => {
            Failure::no(error.to_string()).with_note("use --salvage to restore the intact records")
        }
        RestoreError::Outdated { .. } => Failure::no(error.to_string()).with_note(
            "put the newest manifest back, or use --salvage to restore all intact records",
        ),
        RestoreError::NoSpace { directory, needed_bytes, free_bytes } => format!(
            "not enough disk space in {}: the restore needs about {} ({needed_bytes} bytes), and \
             {} ({free_bytes} bytes) are free. Nothing was written: free some space, or use \
             another disk",
            directory.display(),
            BinaryBytes(needed_bytes),
            BinaryBytes(free_bytes),
        )
        .into(),
        RestoreError::Full(_) => format!(
            "{error}. Free some space or enlarge the disk, and run the command again: it \
             continues where it stopped. To use another disk, first empty the directory"
        )
        .into(),
        RestoreError::Unavailable(_) => {
            let advice = format!("see `cairnlog backup list --from {url}`");
            Failure::no(error.to_string()).with_note(&advice)
        }
        RestoreError::TooEarly { complete_ms } => Failure::no(match local_time(complete_ms) {
            Some(time) => format!(
                "cannot restore to that time: the backup is complete only up to {time}; try again \
                 later, or choose an earlier time"
            ),
            None => "cannot restore to that time: the backup has no records yet".to_owned(),
        }),
        error => error.to_string().into(),
    }
}

/// Prints how to serve the restored log, which has the number `log`.
fn print_next_step(args: &RestoreArgs, log: u32) {
    let node = args.node_id;
    if log == 1 {
        print_message(format_args!(
            "next, start the restored node with `cairnlog serve --dir {} --node-id {node}`. In a \
             cluster, start each other node with an empty data directory",
            args.log_directory().display(),
        ));
    } else {
        print_message(format_args!(
            "only log {log} was restored. If another node still has log {log}, keep that replica \
             and delete the restored one, which may lack the newest records. Otherwise: (1) \
             put the restored log at `{LOGS_DIRECTORY}/{log}` in the data directory of node \
             {node}; (2) create an empty `{LOGS_DIRECTORY}/{log}` on every other node; (3) start \
             the nodes. To resume backups of log \
             {log}, set `backup_to` to a new URL"
        ));
    }
}

fn describe(restored: &Restored) -> Value {
    let lost = restored.lost.iter();
    let lost = lost.map(|range| json!({"from_lsn": range.start.get(), "to_lsn": range.end.get()}));
    json!({
        "first_lsn": restored.first_lsn.get(),
        "end_lsn": restored.end_lsn.get(),
        "last_record": local_time(restored.last_ms),
        "last_record_ms": (restored.last_ms > 0).then_some(restored.last_ms),
        "lost": lost.collect::<Vec<_>>(),
    })
}
