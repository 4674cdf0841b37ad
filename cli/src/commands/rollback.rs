//! `rollback`: remove the newest records of a stopped log. `fork` lists them, prints them, and
//! appends them again.
//!
//! This file finds the first record to remove, and reports the result with the steps that follow.
//! `cairnlog_replication::lineage` changes the log.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;

use cairnlog_engine::{
    ChangeError, Epoch, ForkError, ForkReader, LogReader, Lsn, OpenError, Verdict,
};
use cairnlog_replication::lineage::{self, LineageError, RolledBack, others_of};
use indicatif::BinaryBytes;
use serde_json::json;

use super::doctor::free_bytes;
use super::facts;
use super::ownership::create_for_owner_of;
use super::read::format::{Shown, Sink};
use super::server_logs::{LeftOut, note_left_out};
use super::stream::print_paused_expiry;
use crate::args::{ForkArgs, Moment, RecordFormat, RollbackArgs, RollbackTarget};
use crate::exit::{Exit, Failure};
use crate::output::{self, print_message};

pub(crate) fn run(args: &RollbackArgs) -> Result<(), Failure> {
    let directory = &*args.directory.path;
    create_for_owner_of(directory);
    note_left_out(directory, LeftOut::UseDirectory);
    let reader = LogReader::open(directory).map_err(|error| Failure::open(directory, &error))?;
    // An append to streams stays or goes as a whole.
    let (lsn, fork_bytes) = reader.truncated_at(first_removed(&reader, args.target)?)?;
    let mut answer = json!({
        "done": !args.dry_run,
        "end_lsn": lsn.get(),
        "removed_since": time_of(&reader, lsn).map(|time| time.to_string()),
    });
    let removed = if args.dry_run {
        check_end(directory, &reader, lsn)?;
        answer["fork_bytes"] = fork_bytes.into();
        answer["free_bytes"] = free_bytes(directory).ok().into();
        lsn..reader.range().end
    } else {
        let rolled_back = lineage::roll_back(directory, lsn)
            .map_err(|error| failure_of(directory, error, fork_bytes))?;
        answer["node_id"] = rolled_back.node.map(|node| node.get()).into();
        answer["next"] = next_steps(directory, &rolled_back).into();
        answer["fork"] = rolled_back.fork.into();
        rolled_back.removed
    };
    answer["removed_records"] = removed.end.since(removed.start).into();
    if removed.is_empty() {
        print_message("the log already ends there: no record is removed");
    } else if !args.dry_run {
        print_paused_expiry(directory);
    }
    facts::print(&answer, args.directory.format)
}

/// The first record to remove; the end of the log if all records stay.
fn first_removed(reader: &LogReader, target: RollbackTarget) -> Result<Lsn, Failure> {
    let range = reader.range();
    let RollbackTarget { to_lsn, to_time, to_checkpoint } = target;
    if let Some(time) = to_time {
        print_message(format_args!("records before {time} stay"));
        let lsn = reader.lsn_at_time(time.ms())?;
        // It is unknown whether the trimmed records before the first one are older than the time.
        if lsn == range.start && lsn > Lsn::FIRST {
            let oldest = time_of(reader, lsn).map(|time| format!(", of {time}"));
            return Err(format!(
                "the log cannot go back to {time}: older records were trimmed, and it begins with LSN {lsn}{}",
                oldest.unwrap_or_default()
            )
            .into());
        }
        return Ok(lsn);
    }
    if let Some(lsn) = to_checkpoint {
        let checkpoints = reader.checkpoints()?;
        if !checkpoints.contains(&lsn) {
            let known = checkpoints.iter().map(ToString::to_string);
            let known = known.reduce(|all, lsn| format!("{all}, {lsn}"));
            let known = known.as_deref().unwrap_or("none");
            return Err(format!("the log has no checkpoint at LSN {lsn}. It has: {known}").into());
        }
    }
    let lsn = to_lsn.or(to_checkpoint).unwrap_or(range.end);
    if lsn < range.start {
        let first = range.start;
        let why = if first > Lsn::FIRST { ", because older records were trimmed" } else { "" };
        let text = format!("the log cannot go back to LSN {lsn}: it begins with LSN {first}{why}");
        return Err(text.into());
    }
    // An interrupted rollback may have left a log that ends earlier until it is opened. So that
    // checks the end.
    Ok(lsn)
}

/// The time of a record. `None` if it does not exist or cannot be read.
fn time_of(reader: &LogReader, lsn: Lsn) -> Option<Moment> {
    let mut records = reader.iter(lsn..lsn.next()).ok()?;
    let record = records.next_record().ok()??;
    Moment::of_record(record.time_ms)
}

/// Refuses a damaged log, and an LSN behind its end, as the rollback itself would.
fn check_end(directory: &Path, reader: &LogReader, lsn: Lsn) -> Result<(), Failure> {
    match reader.verdict() {
        verdict @ (Verdict::Damaged(_) | Verdict::LostDurable { .. }) => {
            Err(Failure::from(verdict.to_string()).and_repair(directory))
        }
        _ if lsn > reader.range().end => Err(behind_end(lsn, reader.range().end)),
        _ => Ok(()),
    }
}

fn behind_end(lsn: Lsn, end_lsn: Lsn) -> Failure {
    format!("LSN {lsn} is behind the end of the log, LSN {end_lsn}").into()
}

/// What the operator does next.
fn next_steps(directory: &Path, rolled_back: &RolledBack) -> Vec<String> {
    let RolledBack { node, others, removed, .. } = rolled_back;
    if removed.is_empty() {
        return Vec::new();
    }
    // An earlier rollback may have gone to the same record.
    let forks = ForkReader::list(directory).unwrap_or_default().into_iter();
    let epoch = forks.filter(|(lsn, _)| *lsn == removed.start).map(|(_, epoch)| epoch).max();
    let epoch = epoch.map(|epoch| format!(" --epoch {epoch}")).unwrap_or_default();
    let mut steps = vec![format!(
        "to undo it, before anything is appended: `cairnlog fork --dir {} --lsn {}{epoch} --restore`",
        directory.display(),
        removed.start
    )];
    if node.is_some() {
        steps.push(
            "start this node as before, but with a new --etcd-key if it uses etcd".to_owned(),
        );
    }
    let others: Vec<String> = match others {
        Some(others) => others.iter().map(ToString::to_string).collect(),
        None => vec!["N".to_owned()],
    };
    if !others.is_empty() {
        steps.push("start every other node once with `serve --adopt`".to_owned());
        let add = |other| format!("cairnlog member add {other} --server ADDR");
        steps.extend(others.iter().map(add));
    }
    steps
}

fn failure_of(directory: &Path, error: LineageError, fork_bytes: u64) -> Failure {
    let in_directory = |text: String| Failure::from(format!("{}: {text}", directory.display()));
    match error {
        LineageError::Open(error) => Failure::open(directory, &error),
        LineageError::Change(
            ChangeError::NotTruncated(failure) | ChangeError::NotTaken(failure),
        ) if matches!(failure.source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            let free = free_bytes(directory).map_or("unknown".to_owned(), |free| BinaryBytes(free).to_string());
            in_directory(format!(
                "the disk has no room for the removed records: {} are needed, and {free} are free. \
                 Nothing was removed: make room, and run the command again",
                BinaryBytes(fork_bytes)
            ))
        }
        LineageError::Change(ChangeError::OutOfRange { lsn, durable_lsn }) => {
            behind_end(lsn, durable_lsn)
        }
        LineageError::Change(error @ ChangeError::BeforeCheckpoints { oldest_lsn, .. }) => {
            in_directory(error.to_string()).and(&format!(
                "the program that owns the log could not restore its state: go back to LSN {oldest_lsn} or later"
            ))
        }
        LineageError::Change(error) => Failure::from(error),
        error @ LineageError::Nameless => {
            in_directory(error.to_string()).and("roll back the directory of a member")
        }
        error => in_directory(error.to_string()),
    }
}

/// `fork`.
pub(crate) fn show(args: &ForkArgs) -> Result<(), Failure> {
    let directory = &args.directory;
    note_left_out(directory, LeftOut::UseDirectory);
    let forks = ForkReader::list(directory);
    if forks.as_ref().map_or(true, Vec::is_empty)
        && let Err(error @ OpenError::NotFound(_)) = LogReader::open(directory)
    {
        return Err(Failure::open(directory, &error));
    }
    let forks = forks.map_err(|error| error.to_string())?;
    let Some(lsn) = args.lsn else { return list(directory, &forks, args.format) };
    let is_wanted = |epoch: &Epoch| args.epoch.is_none_or(|wanted| epoch.get() == wanted);
    let epochs = forks.iter().filter(|(at, _)| *at == lsn).map(|(_, epoch)| *epoch);
    let epochs: Vec<Epoch> = epochs.filter(is_wanted).collect();
    match &epochs[..] {
        [] => Err(Failure::no(format!(
            "no fork begins at LSN {lsn}: list all forks with `cairnlog fork` without --lsn"
        ))),
        [.., epoch] if !args.restore => print(directory, lsn, *epoch, args.format),
        [epoch] => restore(directory, lsn, *epoch),
        [first, others @ ..] => {
            let all = others.iter().fold(first.to_string(), |all, one| format!("{all} or {one}"));
            Err(format!("several forks begin at LSN {lsn}: name one with --epoch, {all}").into())
        }
    }
}

fn list(directory: &Path, forks: &[(Lsn, Epoch)], format: RecordFormat) -> Result<(), Failure> {
    let mut result = Ok(());
    for (lsn, epoch) in forks {
        let fork = match ForkReader::open(directory, *lsn, *epoch) {
            Ok(fork) => fork,
            Err(error) => {
                print_message(&error);
                result = Err(exit_of(&error).into());
                continue;
            }
        };
        let header = fork.header();
        let lsn = lsn.get();
        let end_lsn = header.end_lsn.get();
        let epoch = epoch.get();
        let records = end_lsn.saturating_sub(lsn);
        let time_ms = header.time_ms;
        let text = match format {
            RecordFormat::Raw => format!(
                "LSN {lsn}..{end_lsn}, {records} records, up to epoch {epoch}, removed at {time_ms} ms since 1970"
            ),
            RecordFormat::Json => json!({
                "lsn": lsn,
                "end_lsn": end_lsn,
                "records": records,
                "epoch": epoch,
                "time_ms": time_ms,
                "bytes": header.content_bytes,
            })
            .to_string(),
        };
        output::print(&(text + "\n"))?;
    }
    result
}

/// Prints the records of a fork.
fn print(directory: &Path, lsn: Lsn, epoch: Epoch, format: RecordFormat) -> Result<(), Failure> {
    let mut fork = ForkReader::open(directory, lsn, epoch).map_err(unreadable)?;
    let mut sink = Sink::new(output::stdout()?, format);
    loop {
        let next = fork.next_record();
        if let Ok(Some(record)) = &next {
            sink.write(&Shown::from(record.borrowed()))?;
            continue;
        }
        // Print the records before the error.
        sink.flush()?;
        return next.map(drop).map_err(unreadable);
    }
}

/// Undoes a rollback.
fn restore(directory: &Path, lsn: Lsn, epoch: Epoch) -> Result<(), Failure> {
    create_for_owner_of(directory);
    let others = others_of(directory);
    let undone = lineage::undo(directory, lsn, epoch).map_err(|error| match error {
        LineageError::Open(error) => Failure::open(directory, &error),
        LineageError::Fork(error) => unreadable(error),
        error => format!("{}: {error}", directory.display()).into(),
    });
    let Range { start, end } = undone?;
    print_message(format_args!("the log has its records from LSN {start} to {end} again"));
    if others > 0 {
        print_message("start this node first, and every other node once with `serve --adopt`");
    }
    print_paused_expiry(directory);
    Ok(())
}

fn unreadable(error: ForkError) -> Failure {
    Failure::new(exit_of(&error), error.to_string())
}

/// Damage is the answer no. An unreadable file is a failure.
fn exit_of(error: &ForkError) -> Exit {
    if matches!(error, ForkError::Damaged { .. }) { Exit::No } else { Exit::Failed }
}
