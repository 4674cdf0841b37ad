//! Opens the log in a directory, and turns the errors into failures of the command.

use std::path::Path;

use cairnlog_engine::errors::OpenError;
use cairnlog_engine::streams::{StreamLog, StreamReader};
use cairnlog_engine::{Config, Log, LogReader, RecoveryReport, Verdict};
use cairnlog_replication::StreamError;

use super::ownership::switch_to_owner_of;
use super::trim::segment_bytes;
use crate::args::config_for;
use crate::exit::Failure;
use crate::output::print_message;
use crate::shortfall::Shortfalls;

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

/// Opens the log for reading, also while another process writes to it.
pub(super) fn log_reader(directory: &Path) -> Result<LogReader, Failure> {
    LogReader::open(directory).map_err(|error| Failure::open(directory, &error))
}

/// Opens the streams in a directory for writing. Compaction is paused meanwhile, because the
/// command does not know the undo window of the program that owns the log.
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

/// Opens the streams in a directory for reading, also while another process writes to them.
pub(super) fn stream_reader(directory: &Path) -> Result<StreamReader, Failure> {
    StreamReader::open(directory).map_err(|error| to_failure(directory, error))
}

/// For a command that reads the streams in a directory: reports damage that hides the end of the
/// log. The command itself reports a log that cannot be opened.
pub(super) fn report_damaged_end(directory: &Path, shortfalls: &Shortfalls) {
    let Ok(reader) = LogReader::open(directory) else { return };
    let verdict = reader.verdict();
    if matches!(verdict, Verdict::Damaged(_) | Verdict::LostDurable { .. }) {
        let directory = directory.display();
        shortfalls.incomplete(format_args!(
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
