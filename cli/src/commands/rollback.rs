//! `rollback`: remove the newest records of a stopped log. They are saved in a fork, from which
//! `cairnlog fork --restore` can append them again.
//!
//! This file reports the result, with the steps that follow. `cairnlog_datadir::lineage` finds
//! the first record to remove, and truncates the log.

use std::collections::BTreeSet;
use std::fs::metadata;
use std::io::ErrorKind;
use std::path::Path;

use cairnlog_backup::BackupPlace;
use cairnlog_datadir::lineage::{
    self, LineageError, RollbackTarget, RolledBack, StoppedLog, TargetError,
};
use cairnlog_engine::disk::free_bytes;
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::offline::ForkReader;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::{LackingSearch, LackingStream};
use cairnlog_engine::{LogReader, Lsn, LsnRange};
use indicatif::BinaryBytes;
use serde_json::{Value, json};

use super::erase::quoted;
use super::ownership::switch_to_owner_of;
use super::server_logs::{LeftOut, report_uncovered_logs};
use super::stream::print_paused_expiry;
use super::{facts, lacking, new_history, open, tiered};
use crate::args::{self, BY_ARRIVAL, Moment, RollbackArgs};
use crate::completeness::Completeness;
use crate::exit::Failure;
use crate::output::print_message;

/// The settings of a node that runs the Debian package.
const PACKAGED_SETTINGS: &str = "/etc/cairnlog/serve.toml";

pub(crate) fn run(args: &RollbackArgs, completeness: &Completeness) -> Result<(), Failure> {
    let directory = &*args.directory.path;
    switch_to_owner_of(directory);
    report_uncovered_logs(directory, LeftOut::UseDirectory);
    let reader = open::log_reader(directory)?;
    let target = target_of(args.target);
    let first_removed = find_first_removed(args, target, &reader)?;
    // A stream append is atomic, so the truncation point may move back to the start of that append.
    let (lsn, fork_bytes) = reader.truncated_at(first_removed)?;
    let mut report = json!({
        "done": !args.dry_run,
        "end_lsn": lsn.get(),
        "removed_since": record_time(&reader, lsn).map(|time| time.to_string()),
    });
    let stays_tiered = tiered::find(directory)?.is_some_and(|tiered| tiered.lsn < lsn);
    // Search now, because the rollback deletes the checkpoints that the search needs. A tiered log
    // has the records of its dropped segments in its backup.
    let lacking = if stays_tiered { Ok(Vec::new()) } else { lacking_at(&reader, lsn) };
    let removed = if args.dry_run {
        check_rollback_is_possible(args, &reader, lsn, fork_bytes)?;
        report["fork_bytes"] = fork_bytes.into();
        report["free_bytes"] = free_bytes(directory).ok().into();
        lsn..reader.range().end
    } else {
        let log = StoppedLog::at(directory).map_err(|error| Failure::open(directory, &error))?;
        let rolled_back =
            log.roll_back(target).map_err(|error| rollback_failure(args, error, fork_bytes))?;
        for LsnRange { start, end } in &rolled_back.unsaved {
            completeness.removed(format_args!(
                "the removed records {start}..{end} were corrupt, so an undo stops before them. \
                 `cairnlog fork` prints the intact ones"
            ));
        }
        report["end_lsn"] = rolled_back.removed.start.get().into();
        report["node_id"] = rolled_back.node.map(|node| node.get()).into();
        report["next"] = next_steps(directory, &rolled_back).into();
        report["fork"] = rolled_back.fork.into();
        rolled_back.removed
    };
    report["removed_records"] = removed.end.since(removed.start).into();
    if removed.is_empty() {
        print_message("nothing to roll back: the log has no records after that point");
    } else {
        report_lacking(args, lacking, &mut report, completeness);
        if stays_tiered {
            print_message(tiered::BECOMES_GUEST);
            completeness.removed("old records that the backup has pruned since do not come back");
        }
        if !args.dry_run {
            print_paused_expiry(directory, completeness);
            new_history::advise_client_restart();
        }
    }
    facts::print(&report, args.directory.format)
}

/// Converts the flags to a target. Prints how a time was understood.
fn target_of(flags: args::RollbackTarget) -> RollbackTarget {
    match flags {
        args::RollbackTarget { to_time: Some(time), .. } => {
            print_message(format_args!("keeping the records before {time}{BY_ARRIVAL}"));
            RollbackTarget::TimeMs(time.ms())
        }
        args::RollbackTarget { to_checkpoint: Some(lsn), .. } => RollbackTarget::Checkpoint(lsn),
        args::RollbackTarget { to_lsn, .. } => {
            RollbackTarget::Lsn(to_lsn.expect("the parser requires one of the three flags"))
        }
    }
}

fn find_first_removed(
    args: &RollbackArgs,
    target: RollbackTarget,
    reader: &LogReader,
) -> Result<Lsn, Failure> {
    let found = target.find_in(&args.directory.path, reader);
    found.map_err(|error| match (error, args.target.to_time) {
        (LineageError::Target(error @ TargetError::TimeIsTrimmed { first_lsn }), Some(time)) => {
            let oldest = record_time(reader, first_lsn).map(|time| format!(", appended at {time}"));
            let text = format!("cannot roll back to {time}: {error}{}", oldest.unwrap_or_default());
            with_backup_advice(args, text.into())
        }
        (error, _) => rollback_failure(args, error, 0),
    })
}

/// The commands that reach the target through the backup. `None` if no server has backed up this
/// directory.
fn backup_advice(args: &RollbackArgs) -> Option<String> {
    let urls = BackupPlace::all_urls_in(&args.directory.path).ok()?;
    let first_url = urls.first()?;
    let url = if urls.len() == 1 { quoted(first_url) } else { "URL".to_owned() };
    let Some(time) = args.target.to_time else {
        let lsn = args.target.to_lsn.or(args.target.to_checkpoint)?;
        return Some(format!(
            "to go back there with the backup, run `cairnlog restore --from {url} --dir NEW_DIR \
             --to-lsn {lsn}`"
        ));
    };
    let settings = if Path::new(PACKAGED_SETTINGS).exists() { PACKAGED_SETTINGS } else { "FILE" };
    Some(format!(
        "to return all logs to that moment with the backup, run `cairnlog recover --config \
         {settings} --to-time {time}`. To bring back only a deleted topic, start the nodes, and \
         run `cairnlog restore --from {url} --topic NAME`"
    ))
}

fn with_backup_advice(args: &RollbackArgs, failure: Failure) -> Failure {
    match backup_advice(args) {
        Some(advice) => failure.with_note(&advice),
        None => failure,
    }
}

/// Whether the target of a refused rollback is older than what the directory has kept.
fn is_too_far_back(error: &LineageError) -> bool {
    matches!(
        error,
        LineageError::Target(
            TargetError::TimeIsTrimmed { .. }
                | TargetError::BeforeFirst { .. }
                | TargetError::BeforeTiering { .. }
        ) | LineageError::Change(
            ChangeError::Trimmed { .. }
                | ChangeError::Compacted { .. }
                | ChangeError::BeforeCheckpoints { .. }
        )
    )
}

/// The time of a record. `None` if it does not exist or cannot be read.
fn record_time(reader: &LogReader, lsn: Lsn) -> Option<Moment> {
    let mut records = reader.iter(lsn..lsn.next()).ok()?;
    let record = records.next_record().ok()??;
    Moment::of_record(record.time_ms)
}

/// The streams that a rollback to `lsn` cannot bring back completely, because the log has since
/// dropped records that they had then.
fn lacking_at(reader: &LogReader, lsn: Lsn) -> Result<Vec<LackingStream>, StreamError> {
    let end_lsn = reader.range().end;
    if lsn >= end_lsn {
        return Ok(Vec::new());
    }
    let mut lacking = LackingSearch::in_log(reader, lsn)?;
    if lacking.iter().any(|stream| !stream.has_keys) {
        // Leave out a stream that lacks records even without a rollback, because of the log's
        // retention. One that keeps the last record of each key is always reported.
        let present = LackingSearch::in_log(reader, end_lsn)?;
        let ids: BTreeSet<Lsn> = present.iter().map(|stream| stream.id).collect();
        lacking.retain(|stream| stream.has_keys || !ids.contains(&stream.id));
    }
    Ok(lacking)
}

fn report_lacking(
    args: &RollbackArgs,
    lacking: Result<Vec<LackingStream>, StreamError>,
    report: &mut Value,
    completeness: &Completeness,
) {
    match lacking {
        Ok(streams) if streams.is_empty() => {}
        Ok(streams) => {
            report["lacking_records"] = lacking::count_records(&streams).into();
            let advice = backup_advice(args).map(|advice| format!(": {advice}"));
            completeness.removed(format_args!(
                "the log has deleted segments with records of that moment, so a rollback lacks \
                 {}. A later moment may have them all, or a backup{}",
                lacking::describe(&streams),
                advice.unwrap_or_default()
            ));
        }
        Err(error) => completeness.incomplete(format_args!(
            "cannot tell whether the log still has all records and keys of that moment: {error}"
        )),
    }
}

/// For `--dry-run`: fails as the rollback would, once the server is stopped.
fn check_rollback_is_possible(
    args: &RollbackArgs,
    reader: &LogReader,
    lsn: Lsn,
    fork_bytes: u64,
) -> Result<(), Failure> {
    let directory = &*args.directory.path;
    lineage::check_roll_back(directory, reader, lsn)
        .map_err(|error| rollback_failure(args, error, fork_bytes))?;
    // On a full disk, the fork uses the space that this file has reserved for it.
    let reserve_bytes = metadata(directory.join("fork.reserve")).map_or(0, |file| file.len());
    if free_bytes(directory).is_ok_and(|free| free.max(reserve_bytes) < fork_bytes) {
        return Err(no_space_failure(directory, fork_bytes));
    }
    Ok(())
}

fn no_space_failure(directory: &Path, fork_bytes: u64) -> Failure {
    let free = match free_bytes(directory) {
        Ok(bytes) => BinaryBytes(bytes).to_string(),
        Err(_) => "unknown".to_owned(),
    };
    Failure::from(format!(
        "{}: not enough disk space to save a copy of the records that the rollback would remove: \
         {} are needed, and {free} are free. Nothing was removed: free some space, and run the \
         command again",
        directory.display(),
        BinaryBytes(fork_bytes)
    ))
}

fn past_end_failure(lsn: Lsn, end_lsn: Lsn) -> Failure {
    format!("cannot roll back to LSN {lsn}: the log ends at LSN {end_lsn}").into()
}

/// The instructions for the operator after a rollback.
fn next_steps(directory: &Path, rolled_back: &RolledBack) -> Vec<String> {
    let RolledBack { node, others, removed, .. } = rolled_back;
    if removed.is_empty() {
        return Vec::new();
    }
    // An earlier rollback may have left a fork at the same LSN, so pick the newest epoch. Without
    // an epoch, `fork` asks for one if it needs it.
    let forks = ForkReader::list(directory).unwrap_or_default().into_iter();
    let epoch = forks.filter(|(lsn, _)| *lsn == removed.start).map(|(_, epoch)| epoch).max();
    let epoch = epoch.map(|epoch| format!(" --epoch {epoch}")).unwrap_or_default();
    let mut steps = vec![format!(
        "to undo the rollback (possible only until the next append): `cairnlog fork --dir {} --lsn \
         {}{epoch} --restore`",
        directory.display(),
        removed.start
    )];
    if node.is_some() {
        steps.push(
            "start this node as before, but with a new --etcd-key if it uses etcd".to_owned(),
        );
    }
    // If the members are unknown, there may be others.
    if others.as_ref().is_none_or(|others| !others.is_empty()) {
        let step = "start every other node once with `serve --adopt`. It becomes a voter by \
                    itself, except with manual coordination";
        steps.push(step.to_owned());
    }
    steps
}

fn rollback_failure(args: &RollbackArgs, error: LineageError, fork_bytes: u64) -> Failure {
    let needs_backup = is_too_far_back(&error);
    let failure = describe_failure(&args.directory.path, error, fork_bytes);
    if needs_backup { with_backup_advice(args, failure) } else { failure }
}

fn describe_failure(directory: &Path, error: LineageError, fork_bytes: u64) -> Failure {
    let in_directory = |text: String| Failure::from(format!("{}: {text}", directory.display()));
    match error {
        LineageError::Open(error) => Failure::open(directory, &error),
        LineageError::Change(
            ChangeError::NotTruncated(failure) | ChangeError::NotTaken(failure),
        ) if matches!(failure.source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            no_space_failure(directory, fork_bytes)
        }
        LineageError::Change(ChangeError::OutOfRange { lsn, durable_lsn }) => {
            past_end_failure(lsn, durable_lsn)
        }
        LineageError::Change(error @ ChangeError::BeforeCheckpoints { oldest_lsn, .. }) => {
            in_directory(error.to_string()).with_note(&format!(
                "without an earlier checkpoint, the application could not rebuild its state: roll \
                 back to LSN {oldest_lsn} or later"
            ))
        }
        LineageError::Change(error) => Failure::from(error),
        LineageError::Read(error) => Failure::from(error),
        LineageError::Target(error @ TargetError::Damaged(_)) => {
            in_directory(error.to_string()).with_repair_hint(directory)
        }
        LineageError::Target(error) => error.to_string().into(),
        // The directory does not record which node it belongs to.
        error @ LineageError::Nameless => in_directory(error.to_string())
            .with_note("run the rollback on the directory of a voting member"),
        error => in_directory(error.to_string()),
    }
}
