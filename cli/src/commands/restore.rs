//! `restore`: restore a log from a backup.

mod streams;

use std::iter::once;

use cairnlog_engine::disk::LOGS_DIRECTORY;
use cairnlog_engine::{LogReader, Lsn};
use cairnlog_replication::backup::{
    BackupError, BackupPlace, BackupUrl, LogStore, Progress as Copying, RestoreError,
    RestoreOptions, Restored, Store, Target, directory_of, first_record_ms, logs_in, read_manifest,
    restore,
};
use serde_json::{Value, json};

use super::backup::{failed, open, text_of, with_logs};
use super::ownership::create_for_owner_of;
use super::stream::print_paused_expiry;
use super::{facts, server_logs};
use crate::args::{Format, RestoreArgs};
use crate::exit::{Exit, Failure};
use crate::output::{Progress, print_message};

pub(crate) fn run(args: &RestoreArgs) -> Result<(), Failure> {
    create_for_owner_of(&args.directory.path);
    let (Some(prefix), Some(new_prefix), Some(cluster)) =
        (&args.stream, &args.new_prefix, &args.cluster)
    else {
        return Exit::No.unless(restore_log(args)?);
    };
    let directory = &args.directory.path;
    let refused = |reason: String| Err(format!("{}: {reason}", directory.display()).into());
    let mut earlier = None;
    let is_whole = if let Ok(reader) = LogReader::open(directory) {
        let url = &args.backup.url;
        let is_known = BackupPlace::restored_from(url).is_known_in(directory);
        if !is_known.map_err(|error| failed(url, &error.into()))? {
            return refused(format!("this log was not restored from {url}: use another --dir"));
        }
        if reader.writer_lives() {
            return refused("another process writes to this log: use another --dir".to_owned());
        }
        if args.to_lsn.is_some() || args.to_time.is_some() {
            return refused(
                "an earlier run restored this log: leave --to-lsn and --to-time out to copy more of its streams, or use \
                 another --dir"
                    .to_owned(),
            );
        }
        let last = Lsn::new(reader.range().end.get() - 1);
        let last = reader
            .iter(last..)
            .and_then(|mut records| Ok(records.next_record()?.map(|r| r.time_ms)));
        earlier = last.ok().flatten().and_then(text_of);
        true
    } else {
        restore_log(args)?
    };
    streams::copy(directory, (prefix, new_prefix), cluster, args.directory.format)?;
    if let Some(time) = earlier {
        print_message(format_args!(
            "the streams come from the log that an earlier run restored, with records up to {time}: for newer ones, use another --dir"
        ));
    }
    Exit::No.unless(is_whole)
}

/// Returns whether the log has everything.
fn restore_log(args: &RestoreArgs) -> Result<bool, Failure> {
    let url = &args.backup.url;
    let whole_backup = open(url)?;
    let log = args.log.unwrap_or(1);
    let store = LogStore::new(&*whole_backup, log);
    let directory = &directory_of(&args.directory.path, log);
    if log > 1 {
        check_lost_log(args, log, &store)?;
    }
    let target = target_of(args, &store)?;
    // The restore then uses an older copy of it.
    let mut logs = logs_in(&store).map_err(|error| failed(url, &error.into()))?.into_iter();
    let is_outdated = args.salvage && logs.any(|(_, store)| read_manifest(&store).is_err());
    let mut progress = Progress::of_job("restored");
    let mut show = |p: Copying| progress.show(p.done_bytes, p.total_bytes);
    let options = RestoreOptions::default().with_target(target).with_node(args.node_id);
    let options = options.with_salvage(args.salvage);
    let restored = restore(&store, directory, options, &mut show);
    progress.clear();
    let restored = restored.map_err(|error| failure_of(url, error))?;
    let noted = BackupPlace::restored_from(url).note_in(directory);
    noted.map_err(|error| failed(url, &error.into()))?;
    let all = once(&restored).chain(restored.logs.iter().map(|(_, other)| other));
    let is_whole = all.clone().all(|one| one.lost.is_empty());
    let mut answer = with_logs(all.clone().map(|one| (one.log, describe(one))).collect());
    answer["directory"] = directory.display().to_string().into();
    if restored.log > 1 {
        answer["log"] = restored.log.into();
    }
    facts::print(&answer, args.directory.format)?;
    if is_outdated {
        print_message(
            "the manifest is damaged: its copy was used, in which the newest records may be missing",
        );
    }
    for Restored { log, complete_ms, .. } in all {
        let Some(complete_ms) = *complete_ms else { continue };
        print_message(match text_of(complete_ms) {
            Some(time) => format!("log {log}: the backup has all its records only up to {time}"),
            None => format!("log {log} is empty: the backup has no records of it"),
        });
    }
    if args.stream.is_none() {
        print_paused_expiry(directory);
    }
    if restored.is_server && args.directory.format == Format::Text && args.stream.is_none() {
        print_next_step(args, restored.log);
    }
    Ok(is_whole && !is_outdated)
}

/// The moment to restore. Refuses a time at which the log was still empty: it is a mistake in the
/// date or the time zone.
fn target_of(args: &RestoreArgs, store: &dyn Store) -> Result<Target, Failure> {
    let Some(moment) = args.to_time else {
        return Ok(args.to_lsn.map_or(Target::End, Target::Lsn));
    };
    // The restore itself reports a backup that cannot be read.
    let first_ms = first_record_ms(store).unwrap_or_default();
    if let Some(first) = first_ms.filter(|first_ms| moment.ms() <= *first_ms).and_then(text_of) {
        return Err(Failure::no(format!(
            "the log has no record before {moment}: its first one is of {first}. Nothing was \
             restored: give a later --to-time"
        )));
    }
    print_message(format_args!("restoring the records before {moment}"));
    Ok(Target::Time(moment.ms()))
}

/// Checks for `--log` that the directory is that of a node which lacks exactly this log.
fn check_lost_log(args: &RestoreArgs, log: u32, store: &dyn Store) -> Result<(), Failure> {
    let url = &args.backup.url;
    let node = args.directory.path.display();
    let logs = server_logs::all_in(&args.directory.path);
    let listed = logs.iter().find(|listed| listed.number == log);
    let Some((lost, log_id)) = listed.and_then(|lost| Some((lost, lost.listed_id?))) else {
        return Err(format!(
            "{node} is not the directory of a server that has a log {log}. To restore this log \
             elsewhere, leave --log out, and use --from {url}/{LOGS_DIRECTORY}/{log}"
        )
        .into());
    };
    if LogReader::open(&args.directory.path).is_ok_and(|reader| reader.writer_lives()) {
        return Err(format!("a server runs in {node}: stop it first").into());
    }
    if lost.is_there() {
        let directory = lost.directory.display();
        return Err(format!("{directory} has a log: move its files away to replace it").into());
    }
    match read_manifest(store) {
        Ok(manifest) if manifest.log_id != log_id => Err(Failure::no(format!(
            "log {log} in {url} belongs to another server than {node}: use another --from"
        ))),
        Err(BackupError::Missing) => {
            Err(format!("there is no backup of log {log} at {url}").into())
        }
        // The restore reports a damaged manifest, or salvages it.
        _ => Ok(()),
    }
}

fn failure_of(url: &BackupUrl, error: RestoreError) -> Failure {
    match error {
        RestoreError::Backup(error) => failed(url, &error),
        RestoreError::Damaged { .. } => {
            Failure::no(error.to_string()).and("--salvage restores everything else")
        }
        RestoreError::Unavailable(_) => {
            let advice = format!("see `cairnlog backup list --from {url}`");
            Failure::no(error.to_string()).and(&advice)
        }
        RestoreError::TooEarly { complete_ms } => Failure::no(match text_of(complete_ms) {
            Some(time) => format!(
                "the backup has all records only up to {time}: try again later, or restore to an earlier time"
            ),
            None => "the backup has no records yet".to_owned(),
        }),
        error => error.to_string().into(),
    }
}

/// Says how to serve the restored log, which has the number `log`.
fn print_next_step(args: &RestoreArgs, log: u32) {
    let node = args.node_id;
    if log == 1 {
        print_message(format_args!(
            "start it with `serve --dir {} --node-id {node}`, and other nodes with empty directories",
            args.directory.path.display(),
        ));
    } else {
        print_message(format_args!(
            "this is log {log} alone, for `{LOGS_DIRECTORY}/{log}` in the directory of node {node}. \
             Start that node, and other nodes with an empty `{LOGS_DIRECTORY}/{log}`. If a node \
             still has a copy, delete this one instead: it lacks the newest records. The backup of \
             log {log} continues only at a new `backup_to`"
        ));
    }
}

fn describe(restored: &Restored) -> Value {
    let lost = restored.lost.iter();
    let lost = lost.map(|range| json!({"from_lsn": range.start.get(), "to_lsn": range.end.get()}));
    json!({
        "first_lsn": restored.first_lsn.get(),
        "end_lsn": restored.end_lsn.get(),
        "last_record": text_of(restored.last_ms),
        "last_record_ms": Some(restored.last_ms).filter(|ms| *ms > 0),
        "lost": lost.collect::<Vec<_>>(),
    })
}
