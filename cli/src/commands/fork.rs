//! `fork`: list the records that truncations have removed, print them, or append them again.
//!
//! A fork is a file in which a log saves the records that a truncation, such as a rollback, removes
//! from its end. It is identified by its first LSN and its epoch.

use std::ops::Range;
use std::path::Path;

use cairnlog_datadir::lineage::{self, LineageError};
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::OpenError;
use cairnlog_engine::offline::{ForkError, ForkReader};
use cairnlog_engine::{LogReader, Lsn};
use serde_json::json;

use super::ownership::switch_to_owner_of;
use super::read::format::{OutputRecord, RecordWriter};
use super::server_logs::{LeftOut, report_uncovered_logs};
use super::stream::print_paused_expiry;
use crate::args::{ForkArgs, RecordFormat};
use crate::completeness::Completeness;
use crate::exit::{Exit, Failure};
use crate::members;
use crate::output::{self, human, print_message};

pub(crate) fn run(args: &ForkArgs, completeness: &Completeness) -> Result<(), Failure> {
    let directory = &args.directory;
    report_uncovered_logs(directory, LeftOut::UseDirectory);
    let forks = ForkReader::list(directory);
    let has_forks = forks.as_ref().is_ok_and(|forks| !forks.is_empty());
    // A wrong directory must not look like a log without forks.
    if !has_forks && let Err(error @ OpenError::NotFound(_)) = LogReader::open(directory) {
        return Err(Failure::open(directory, &error));
    }
    let forks = forks.map_err(|error| error.to_string())?;
    let Some(lsn) = args.lsn else { return list(directory, &forks, args.format) };

    // Several forks may begin at the same LSN. Collect the epochs of those that match.
    let mut epochs = Vec::new();
    for &(fork_lsn, epoch) in &forks {
        if fork_lsn == lsn && args.epoch.is_none_or(|wanted| epoch.get() == wanted) {
            epochs.push(epoch);
        }
    }
    match &epochs[..] {
        [] => Err(Failure::no(format!(
            "no fork file starts at LSN {lsn}: run `cairnlog fork` without --lsn to list all fork \
             files"
        ))),
        // Printing defaults to the newest fork, but a restore requires an unambiguous choice.
        [.., newest] if !args.restore => print(directory, lsn, *newest, args.format, completeness),
        [epoch] => restore(directory, lsn, *epoch, completeness),
        _ => {
            let epochs: Vec<String> = epochs.iter().map(Epoch::to_string).collect();
            let choices = epochs.join(" or ");
            Err(format!("several fork files start at LSN {lsn}: select one with --epoch {choices}")
                .into())
        }
    }
}

/// Prints one line per fork. An unreadable fork is reported, and fails the command at the end.
fn list(directory: &Path, forks: &[(Lsn, Epoch)], format: RecordFormat) -> Result<(), Failure> {
    let mut result = Ok(());
    for (lsn, epoch) in forks {
        let fork = match ForkReader::open(directory, *lsn, *epoch) {
            Ok(fork) => fork,
            Err(error) => {
                print_message(&error);
                result = Err(exit_code_for(&error).into());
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
            RecordFormat::Raw if output::is_terminal() => format!(
                "LSN {lsn}..{end_lsn}, {records} records, up to epoch {epoch}, removed at {}",
                human::time(time_ms)
            ),
            RecordFormat::Raw => format!(
                "LSN {lsn}..{end_lsn}, {records} records, up to epoch {epoch}, removed at Unix \
                 time {time_ms} ms"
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

/// Prints the intact records of a fork.
fn print(
    directory: &Path,
    lsn: Lsn,
    epoch: Epoch,
    format: RecordFormat,
    completeness: &Completeness,
) -> Result<(), Failure> {
    let mut fork = ForkReader::open(directory, lsn, epoch).map_err(fork_failure)?;
    let mut writer = RecordWriter::new(output::stdout()?, format);
    loop {
        let next = fork.next_record();
        if let Ok(Some(record)) = &next {
            writer.write(&OutputRecord::from(record.borrowed()))?;
            continue;
        }
        // At the end of the fork or at an error, flush the records that were read so far.
        writer.flush()?;
        let Err(error @ ForkError::Damaged { .. }) = next else {
            return next.map(drop).map_err(fork_failure);
        };
        completeness.incomplete(error);
        fork.skip_damage().map_err(fork_failure)?;
    }
}

/// Undoes a rollback by appending the fork's records to the log again.
fn restore(
    directory: &Path,
    lsn: Lsn,
    epoch: Epoch,
    completeness: &Completeness,
) -> Result<(), Failure> {
    switch_to_owner_of(directory);
    let other_members = members::count_others(directory)?;
    let undone = lineage::undo(directory, lsn, epoch).map_err(|error| match error {
        LineageError::Open(error) => Failure::open(directory, &error),
        LineageError::Fork(error) => fork_failure(error),
        LineageError::Target(error) => {
            Failure::from(format!("{}: {error}", directory.display())).with_repair_hint(directory)
        }
        error => format!("{}: {error}", directory.display()).into(),
    });
    let Range { start, end } = undone?;
    print_message(format_args!(
        "restored the records from LSN {start} up to, not including, {end}"
    ));
    if other_members > 0 {
        print_message(
            "next, start this node, and then start every other node once with `serve --adopt`",
        );
    }
    print_paused_expiry(directory, completeness);
    Ok(())
}

fn fork_failure(error: ForkError) -> Failure {
    Failure::new(exit_code_for(&error), error.to_string())
}

/// The exit code is 1 for damage, and 2 for a file that cannot be read.
fn exit_code_for(error: &ForkError) -> Exit {
    if matches!(error, ForkError::Damaged { .. }) { Exit::No } else { Exit::Failed }
}
