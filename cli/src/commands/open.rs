//! Opens the log in a directory, and turns the errors into failures of the command.

use std::path::Path;

use cairnlog_datadir::expiry_pause::{self, Expiry};
use cairnlog_engine::errors::{Fault, OpenError, ReadError};
use cairnlog_engine::streams::{StreamLog, StreamReader};
use cairnlog_engine::{Config, Log, LogReader, RecoveryReport, Verdict};
use cairnlog_replication::StreamError;

use super::ownership::switch_to_owner_of;
use super::trim::segment_bytes;
use crate::args::config_for;
use crate::completeness::Completeness;
use crate::exit::{Context, Failure};
use crate::members;
use crate::output::print_message;

/// Opens the log for writing. Prints a message if recovery changed something, or if io_uring is not
/// available.
pub(super) fn log(directory: &Path, config: Config) -> Result<(Log, RecoveryReport), Failure> {
    switch_to_owner_of(directory);
    let (log, report) =
        Log::open(directory, config).map_err(|error| Failure::open(directory, &error))?;
    if report.verdict != Verdict::Clean {
        print_message(format_args!("recovered: {}", report.verdict));
    }
    for note in &report.notes {
        print_message(format_args!("recovered: {note}"));
    }
    if !report.backend_reason.is_empty() {
        print_message(format_args!(
            "using the {} driver: {}",
            report.backend, report.backend_reason
        ));
    }
    Ok((log, report))
}

/// Opens the log for reading, also while another process writes to it. Fails if an unreadable block
/// hides its end.
pub(super) fn log_reader(directory: &Path) -> Result<LogReader, Failure> {
    let reader = damaged_log_reader(directory)?;
    check_end_is_readable(directory, reader.verdict())?;
    Ok(reader)
}

/// Like [`log_reader`], but also opens a log whose end is unreadable. The caller must check the
/// verdict of the reader.
pub(super) fn damaged_log_reader(directory: &Path) -> Result<LogReader, Failure> {
    LogReader::open(directory).map_err(|error| Failure::open(directory, &error))
}

fn check_end_is_readable(directory: &Path, verdict: &Verdict) -> Result<(), Failure> {
    if verdict.unreadable_segment().is_none() {
        return Ok(());
    }
    let text = format!(
        "{}: {verdict}. The end of the log is unknown: check the disk, and try again. If it has \
         lost sectors, `cairnlog read --salvage` prints the other records",
        directory.display()
    );
    Err(Failure::no(text).with_repair_hint(directory))
}

/// Opens the streams in a directory for writing. Compaction is paused meanwhile, because the
/// command does not know the undo window: how long the program that owns the log keeps deleted
/// records.
pub(super) fn stream_log(directory: &Path, mut config: Config) -> Result<StreamLog, Failure> {
    config.compact = Some(false);
    switch_to_owner_of(directory);
    StreamLog::open(directory, config).map_err(|error| to_failure(directory, error))
}

/// Opens the streams in a directory in order to compact them, with this undo window. `None` if the
/// directory belongs to a server.
pub(super) fn stream_log_to_compact(
    directory: &Path,
    undo_seconds: u64,
) -> Result<Option<StreamLog>, Failure> {
    switch_to_owner_of(directory);
    match StreamLog::open(directory, config_to_compact(directory, undo_seconds)) {
        Ok(log) => Ok(Some(log)),
        Err(StreamError::Open(error)) if matches!(*error, OpenError::Replica(_)) => Ok(None),
        Err(error) => Err(to_failure(directory, error)),
    }
}

/// The configuration with which a command compacts an existing log.
pub(super) fn config_to_compact(directory: &Path, undo_seconds: u64) -> Config {
    let mut config = config_for(segment_bytes(directory));
    config.create = false;
    config.undo_seconds = Some(undo_seconds);
    // The user wants the records gone, and the space back.
    config.spare_segments_max = 0;
    config
}

/// Opens the streams in a directory for reading, also while another process writes to them. Fails
/// if an unreadable block hides the end of the log.
pub(super) fn stream_reader(directory: &Path) -> Result<StreamReader, Failure> {
    let reader = StreamReader::open(directory).map_err(|error| to_failure(directory, error))?;
    check_end_is_readable(directory, reader.verdict())?;
    Ok(reader)
}

/// Like [`damaged_log_reader`]. With `is_committed`, the reader of a cluster's log gets only what a
/// majority is known to have.
pub(super) fn log_reader_for(directory: &Path, is_committed: bool) -> Result<LogReader, Failure> {
    if !is_committed || !has_other_voters(directory)? {
        return damaged_log_reader(directory);
    }
    LogReader::open_committed(directory).map_err(|error| Failure::open(directory, &error))
}

/// Like [`log_reader_for`], for a [`stream_reader`].
pub(super) fn stream_reader_for(
    directory: &Path,
    is_committed: bool,
) -> Result<StreamReader, Failure> {
    if !is_committed || !has_other_voters(directory)? {
        return stream_reader(directory);
    }
    let reader =
        StreamReader::open_committed(directory).map_err(|error| to_failure(directory, error))?;
    check_end_is_readable(directory, reader.verdict())?;
    Ok(reader)
}

/// Whether a restore has paused the `retain_seconds` of the server of this log.
pub(super) fn has_paused_age_limit(directory: &Path) -> Result<bool, Failure> {
    Ok(expiry_pause::load(directory).context(directory.display())? == Some(Expiry::Paused))
}

/// Whether expiry is paused in the log that `reader` has opened, with or without streams.
pub(super) fn is_expiry_paused(directory: &Path, reader: &StreamReader) -> Result<bool, Failure> {
    if !reader.expires() {
        return Ok(true);
    }
    Ok(has_paused_age_limit(directory)? && !damaged_log_reader(directory)?.has_streams())
}

pub(super) fn has_other_voters(directory: &Path) -> Result<bool, Failure> {
    Ok(members::count_others(directory)? > 0)
}

/// Turns the error of an optional lookup into `None`, for example if the streams are damaged or
/// missing. An I/O error still fails the command, because the data may be intact.
pub(super) fn unless_damaged<T>(
    directory: &Path,
    result: Result<T, StreamError>,
) -> Result<Option<T>, Failure> {
    let is_failed_read = match &result {
        Err(StreamError::Open(error)) => is_failed_read(error),
        Err(StreamError::Read(ReadError::Io(_))) => true,
        _ => false,
    };
    match result {
        Err(error) if is_failed_read => Err(to_failure(directory, error)),
        result => Ok(result.ok()),
    }
}

fn is_failed_read(error: &OpenError) -> bool {
    matches!(error, OpenError::Io(_) | OpenError::Superblock { fault: Fault::Unreadable, .. })
}

/// For a command that reads the streams in a directory: reports corruption that hides the end of
/// the log. [`stream_reader`] reports a log that is missing, or whose end is unreadable.
pub(super) fn report_damaged_end(directory: &Path, completeness: &Completeness) {
    let reader = match LogReader::open(directory) {
        Ok(reader) => reader,
        Err(error) if is_failed_read(&error) => {
            let directory = directory.display();
            return completeness
                .incomplete(format_args!("{directory}: cannot check the end of the log: {error}"));
        }
        Err(_) => return,
    };
    let verdict = reader.verdict();
    let is_damaged = matches!(verdict, Verdict::Damaged(_) | Verdict::LostDurable { .. });
    if is_damaged && verdict.unreadable_segment().is_none() {
        let directory = directory.display();
        completeness.incomplete(format_args!(
            "{verdict}. The result lacks all later records and changes: `cairnlog read --dir \
             {directory} --stream NAME --salvage` prints the intact records, and `cairnlog repair \
             --dir {directory}` shows what can be repaired"
        ));
    }
}

fn to_failure(directory: &Path, error: StreamError) -> Failure {
    match error {
        StreamError::Open(error) => Failure::open(directory, &error),
        error => Failure::from(error),
    }
}
