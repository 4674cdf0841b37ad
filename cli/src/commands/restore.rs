//! `restore`: restore a log from a backup.
//!
//! All logs of a server are restored, unless `--log` selects one. `--salvage` restores what is
//! intact in a damaged backup.
//!
//! `--stream` and `--topic` restore into a `scratch` directory, and copy a `selection` of its
//! streams to servers: `exact` with their offsets, and `streams` without.

mod backlog;
mod confirming;
mod exact;
mod records;
mod scratch;
mod selection;
mod strays;
mod streams;

use std::iter::once;
use std::path::Path;

use cairnlog_engine::LogReader;
use cairnlog_engine::disk::LOGS_DIRECTORY;
use cairnlog_replication::backup::{
    BackupError, BackupPlace, BackupUrl, LogStore, RestoreError, RestoreOptions, Restored, Store,
    Target, directory_of, first_record_ms, logs_in, read_manifest, restore,
};
use serde_json::{Value, json};

use self::scratch::Scratch;
use self::selection::Wanted;
use super::backup::{LogReport, backup_failure, combine_reports, local_time, open};
use super::facts;
use super::ownership::switch_to_owner_of;
use super::server_logs::{self, ServerLog};
use super::stream::print_paused_expiry;
use crate::args::{Cluster, Format, RestoreArgs};
use crate::exit::{Exit, Failure};
use crate::output::print_message;
use crate::progress::Progress;
use crate::shortfall::Shortfalls;

pub(crate) fn run(args: &RestoreArgs, shortfalls: &Shortfalls) -> Result<(), Failure> {
    switch_to_owner_of(&args.directory.path);
    let completeness = match &args.cluster {
        Some(cluster) if args.stream.is_some() || args.topic.is_some() => {
            restore_streams(args, cluster)?
        }
        _ => restore_log(args)?,
    };
    match completeness {
        Completeness::Complete => Ok(()),
        Completeness::RecordsMayBeLost => Err(Exit::No.into()),
    }
}

#[derive(Clone, Copy)]
enum Completeness {
    Complete,
    /// `--salvage` has restored the log from a damaged backup.
    RecordsMayBeLost,
}

/// `--stream` and `--topic`: restores the log, unless an earlier run has done so, and copies
/// streams from it.
fn restore_streams(args: &RestoreArgs, cluster: &Cluster) -> Result<Completeness, Failure> {
    let mut wanted = Wanted::of(args)?;
    if args.keeps_offsets() && !args.has_target() {
        backlog::wait(args, cluster)?;
    }
    let mut scratch = Scratch::open(args, &[])?;
    if args.keeps_offsets() {
        wanted.go_before_deletion(args, &mut scratch)?;
        exact::copy(&scratch, &wanted, args, cluster)?;
    } else {
        streams::copy(&scratch, &wanted, args, cluster)?;
    }
    if let Some(time) = &scratch.outdated_end {
        print_message(format_args!(
            "--dir already contained a restored log, so the streams were copied from that log, \
             which ends at {time}. For newer records, use an empty --dir"
        ));
    }
    Ok(scratch.completeness)
}

fn restore_log(args: &RestoreArgs) -> Result<Completeness, Failure> {
    let backup = open(&args.backup.url)?;
    let log = args.log.unwrap_or(1);
    let store = LogStore::new(&*backup, log);
    if log > 1 {
        check_single_log_restore(args, log, &store)?;
    }
    let options = RestoreOptions::default().with_target(choose_target(args, &store)?);
    restore_into(args, &store, &directory_of(&args.directory.path, log), options)
}

fn restore_into(
    args: &RestoreArgs,
    store: &dyn Store,
    directory: &Path,
    options: RestoreOptions,
) -> Result<Completeness, Failure> {
    let url = &args.backup.url;
    // With `--salvage`, the restore replaces a damaged manifest with an older copy.
    let logs = logs_in(store).map_err(|error| backup_failure(url, &error.into()))?;
    let uses_old_manifest =
        args.salvage && logs.iter().any(|(_, store)| read_manifest(store).is_err());

    let options = options.with_node(args.node_id).with_salvage(args.salvage);
    let mut progress = Progress::of_job("restored");
    let result =
        restore(store, directory, options, &mut |p| progress.show(p.done_bytes, p.total_bytes));
    progress.clear();
    let restored = result.map_err(|error| restore_failure(url, error))?;
    // Record where the log came from, so that a later `--stream` run can reuse it.
    BackupPlace::restored_from(url)
        .note_in(directory)
        .map_err(|error| backup_failure(url, &error.into()))?;

    if !args.keeps_offsets() {
        print_report(&restored, directory, args.directory.format)?;
    }
    if uses_old_manifest {
        print_message(
            "the manifest (the index of the backup) is corrupt: it was rebuilt, or an older copy \
             of it was used, so the newest records may be missing",
        );
    }
    print_incomplete_logs(&restored);
    if args.stream.is_none() && args.topic.is_none() {
        print_paused_expiry(directory);
        if restored.is_server && args.directory.format == Format::Text {
            print_next_step(args, restored.log);
        }
    }

    if uses_old_manifest || all_logs(&restored).any(|log| !log.lost.is_empty()) {
        return Ok(Completeness::RecordsMayBeLost);
    }
    Ok(Completeness::Complete)
}

/// The first restored log, followed by the additional logs that were restored with it.
fn all_logs(restored: &Restored) -> impl Iterator<Item = &Restored> {
    once(restored).chain(restored.logs.iter().map(|(_, other)| other))
}

fn print_report(restored: &Restored, directory: &Path, format: Format) -> Result<(), Failure> {
    let reports = all_logs(restored).map(|log| LogReport { log: log.log, fields: describe(log) });
    let mut report = combine_reports(reports.collect());
    report["directory"] = directory.display().to_string().into();
    if restored.log > 1 {
        report["log"] = restored.log.into();
    }
    facts::print(&report, format)
}

/// Reports the logs whose backup ends before the moment that was restored.
fn print_incomplete_logs(restored: &Restored) {
    for Restored { log, complete_ms, .. } in all_logs(restored) {
        let Some(complete_ms) = *complete_ms else { continue };
        print_message(match local_time(complete_ms) {
            Some(time) => format!(
                "log {log}: the backup is complete only up to {time}, so later records may be \
                 missing"
            ),
            None => format!(
                "log {log} was restored as an empty log, because the backup has no records for it"
            ),
        });
    }
}

/// Returns the point to restore to. Rejects a time before the first record, which is probably a
/// mistake in the date or the time zone.
fn choose_target(args: &RestoreArgs, store: &dyn Store) -> Result<Target, Failure> {
    let Some(moment) = args.to_time else {
        return Ok(args.to_lsn.map_or(Target::End, Target::Lsn));
    };
    // Ignore errors here: if the backup is unreadable, the restore itself reports that.
    let first_ms = first_record_ms(store).unwrap_or_default();
    if let Some(first_ms) = first_ms
        && moment.ms() <= first_ms
        && let Some(first) = local_time(first_ms)
    {
        return Err(Failure::no(format!(
            "nothing was restored: the backup has no records before --to-time {moment}. Its first \
             record was appended at {first}: specify a later time"
        )));
    }
    print_message(format_args!("restoring the records before {moment}"));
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
    let node = args.directory.path.display();
    let logs = server_logs::all_in(&args.directory.path);
    let listed = logs.iter().find(|listed| listed.number == log);
    let Some(lost @ &ServerLog { listed_id: Some(log_id), .. }) = listed else {
        return Err(format!(
            "cannot restore log {log}: {node} is not the data directory of a node that hosts log \
             {log}. To restore the log elsewhere, omit --log, and use --from \
             {url}/{LOGS_DIRECTORY}/{log}"
        )
        .into());
    };
    if LogReader::open(&args.directory.path).is_ok_and(|reader| reader.writer_lives()) {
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
    match read_manifest(store) {
        Ok(manifest) if manifest.log_id != log_id => Err(Failure::no(format!(
            "the backup of log {log} in {url} belongs to a different cluster than {node}: use \
             another --from"
        ))),
        Err(BackupError::Missing) => {
            Err(format!("there is no backup of log {log} at {url}").into())
        }
        // The restore reports a damaged manifest, or salvages it.
        _ => Ok(()),
    }
}

fn restore_failure(url: &BackupUrl, error: RestoreError) -> Failure {
    match error {
        RestoreError::Backup(error) => backup_failure(url, &error),
        RestoreError::Damaged { .. } => {
            Failure::no(error.to_string()).with_note("use --salvage to restore the intact records")
        }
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
            args.directory.path.display(),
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
