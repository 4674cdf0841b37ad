//! Finds the logs in a server's directory, for the commands that accept `--dir`.
//!
//! Log 1 is stored in the directory itself, and each additional log in `logs/N`, possibly on
//! another disk. Every log stores a copy of the list of logs, which names all logs but log 1.
//!
//! Invariants
//!  SERVERLOGS-1. A command with `--dir` covers all logs, or reports which ones it leaves out.
//!                Test: `commands_for_one_log_name_the_others` in tests/backup/several_logs.rs.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use cairnlog_backup::{directories, directory_of};
use cairnlog_engine::offline::{Inspected, inspect};
use cairnlog_engine::streams::{LogEntry, LogList, StreamReader};
use cairnlog_health::format_log_numbers;

use super::open;
use crate::args::{ChosenLog, Location};
use crate::exit::Failure;
use crate::output::print_message;

/// A log that exists in a server's directory, or that the list of logs expects there.
pub(super) struct ServerLog {
    pub(super) number: u32,
    pub(super) directory: PathBuf,
    /// Its id in the list of logs. Log 1 is not in the list.
    pub(super) listed_id: Option<u128>,
}

impl ServerLog {
    /// Treats `directory` as a single log, ignoring any additional logs in its subdirectories.
    pub(super) fn alone(directory: &Path) -> ServerLog {
        ServerLog { number: 1, directory: directory.to_owned(), listed_id: None }
    }

    /// Whether the directory contains a log whose superblock (its metadata) is readable.
    pub(super) fn exists(&self) -> bool {
        read_log_id(&self.directory).is_some()
    }

    /// Whether the directory holds a different log than the list expects, for example because two
    /// symbolic links were swapped.
    pub(super) fn is_another_log(&self) -> bool {
        let Some(listed) = self.listed_id else { return false };
        read_log_id(&self.directory).is_some_and(|found| found != listed)
    }
}

/// Returns all logs of a directory in numeric order, including those whose disk is missing. The
/// first is the log in the directory itself. Fails if the disk does not return the list of logs,
/// because only that list names a log whose disk is missing.
pub(super) fn complete_in(directory: &Path) -> Result<Vec<ServerLog>, Failure> {
    // If log 1 is damaged, the directories below it still reveal the other logs.
    let list = open::unless_damaged(directory, StreamReader::logs_in(directory))?;
    Ok(found_or_listed(directory, &list.unwrap_or_default()))
}

/// Like [`complete_in`], for a caller that reports an unreadable log 1 by itself.
pub(super) fn all_in(directory: &Path) -> Vec<ServerLog> {
    complete_in(directory).unwrap_or_else(|_| found_or_listed(directory, &LogList::default()))
}

/// The logs that exist in the directory, and those that `list` expects there.
fn found_or_listed(directory: &Path, list: &LogList) -> Vec<ServerLog> {
    if is_listed(directory, list) {
        // An additional log has no others below it.
        return vec![ServerLog::alone(directory)];
    }
    let found = directories(directory).into_iter();
    let mut ids: BTreeMap<u32, Option<u128>> = found.map(|(number, _)| (number, None)).collect();
    for entry in &list.logs {
        // `folder`, the prefix of its streams, is set once all members have opened the log. Until
        // then, its directory need not exist.
        if entry.folder.is_some() || ids.contains_key(&entry.number) {
            ids.insert(entry.number, Some(entry.log_id));
        }
    }

    let mut logs = Vec::new();
    for (number, listed_id) in ids {
        logs.push(ServerLog { number, directory: directory_of(directory, number), listed_id });
    }
    logs
}

/// Whether the directory holds an additional log of a server, instead of log 1.
pub(super) fn is_additional_log(directory: &Path) -> Result<bool, Failure> {
    let list = open::unless_damaged(directory, StreamReader::logs_in(directory))?;
    Ok(is_listed(directory, &list.unwrap_or_default()))
}

/// The entry of an additional log in the list of logs. `None` for log 1.
pub(super) fn entry_of(directory: &Path) -> Result<Option<LogEntry>, Failure> {
    let log_id = read_log_id(directory);
    let list = StreamReader::logs_in(directory)?;
    Ok(list.logs.iter().find(|entry| Some(entry.log_id) == log_id).cloned())
}

/// Whether the log in this directory is in the list, and thus an additional log.
fn is_listed(directory: &Path, list: &LogList) -> bool {
    list.logs.iter().any(|entry| Some(entry.log_id) == read_log_id(directory))
}

/// Reads the id of the log in a directory from its superblock, even if the log cannot be opened.
fn read_log_id(directory: &Path) -> Option<u128> {
    let mut log_id = None;
    // Errors leave the id unknown. The superblock copies are visited first: use the first intact
    // copy, and stop at any other item.
    let _ = inspect(directory, &mut |found| match found {
        Inspected::Superblock { content: Ok(superblock), .. } => {
            log_id = Some(superblock.log_id);
            ControlFlow::Break(())
        }
        Inspected::Superblock { .. } => ControlFlow::Continue(()),
        _ => ControlFlow::Break(()),
    });
    log_id
}

/// Narrows a directory to the log that stores `stream`, or would store it. The location is
/// unchanged if `--log` was given, or if it refers to servers, which route requests themselves.
pub(super) fn location_of_stream(
    location: &Location,
    log_flag: ChosenLog,
    stream: &str,
) -> Result<Location, Failure> {
    let Location::Directory(directory) = location else { return Ok(location.clone()) };
    if log_flag.is_given() || directories(directory).len() == 1 {
        return Ok(location.clone());
    }
    // The command reports a damaged log when it opens that log.
    let list = open::unless_damaged(directory, StreamReader::logs_in(directory))?;
    let list = list.unwrap_or_default();
    let candidates = list.logs_with(stream);
    if candidates.len() == 1 {
        return Ok(location.clone());
    }
    for log in candidates {
        let path = directory_of(directory, log);
        let info = StreamReader::open(&path).and_then(|reader| reader.info(stream));
        if open::unless_damaged(&path, info)?.is_some() {
            return Ok(Location::Directory(path));
        }
    }
    Ok(Location::Directory(directory_of(directory, list.log_of(stream))))
}

/// The flag with which the user selects a log that a command has left out.
#[derive(Clone, Copy)]
pub(super) enum LeftOut {
    UseLogFlag,
    UseDirectory,
}

/// Reports that the command covers only log 1, if the directory has other logs. Reads no log.
pub(super) fn report_uncovered_logs(directory: &Path, hint: LeftOut) {
    // The first entry is log 1.
    let others = directories(directory).split_off(1);
    let Some((first, first_directory)) = others.first() else { return };
    let flag = match hint {
        LeftOut::UseLogFlag => format!("--log {first}"),
        LeftOut::UseDirectory => format!("--dir {}", first_directory.display()),
    };
    let numbers: Vec<u32> = others.iter().map(|(number, _)| *number).collect();
    print_left_out(&numbers, &flag);
}

/// Reports that the command does not cover these logs. `flag` selects the first of them.
pub(super) fn print_left_out(logs: &[u32], flag: &str) {
    let Some(first) = logs.first() else { return };
    let logs = format_log_numbers(logs);
    print_message(format_args!(
        "this command covers only log 1, not {logs}. For log {first}, use {flag}"
    ));
}
