//! `stream resume-expiry`: resumes expiry, which a restore or a rollback has paused. First counts
//! the records that are due: past their time limit, and so deleted as soon as expiry resumes.
//!
//! Bounds: one search by time for each distinct limit, and one read for each stream whose limit
//! falls between its records.

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;

use cairnlog_client::wire::json::JsonRequest;
use cairnlog_datadir::expiry_pause::{self, Expiry};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::streams::StreamReader;
use cairnlog_engine::{Config, Lsn};
use cairnlog_health::format_log_numbers;
use cairnlog_replication::{Client, StreamAppend, StreamInfo};
use tokio::runtime::Runtime;

use crate::args::{Format, Location, Target};
use crate::commands::location::{LogLocation, of_all_logs, status_of_log, stored_lsns};
use crate::commands::removal::{Losses, Removal, Report, Stored, first_appended_since};
use crate::commands::serve::new_limits::Limits;
use crate::commands::streams::{Access, PAGE_STREAMS, Streams, for_each_page};
use crate::commands::{connecting, open, server_logs};
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// What the user has asked for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    DryRun,
    /// No flag: resume only if that deletes no record now.
    UnlessDue,
    Confirmed,
}

/// Counts, and resumes expiry as `mode` allows. A restore pauses expiry in every log, so this
/// covers all logs unless `--log` is given. A failure in one log does not stop the others.
pub(super) fn run(target: &Target, mode: Mode) -> Result<(), Failure> {
    let logs = if target.log.is_given() {
        vec![LogLocation { number: 1, location: target.location.clone() }]
    } else {
        of_all_logs(&target.location)?
    };
    let mut due = Due::default();
    let mut failures = Vec::new();
    let mut resumable = Vec::new();
    for log in &logs {
        match (due.add_log(&log.location), mode) {
            (Ok(()), _) => resumable.push(log),
            (Err(failure), Mode::Confirmed) => {
                let reason = failure.message.unwrap_or_default();
                print_message(format_args!("cannot count the records that are due: {reason}"));
                due.is_incomplete = true;
                resumable.push(log);
            }
            (Err(failure), _) => failures.push((log.number, failure)),
        }
    }

    if mode == Mode::DryRun {
        conclude(failures, logs.len())?;
        return due.print_preview(target.format);
    }
    if mode == Mode::UnlessDue && !due.total().is_empty() {
        due.print_details();
        return Err(Failure::no(format!(
            "expiry stays paused, because it would delete {} now. To keep records, first raise \
             their limits, for example with `cairnlog stream set`. To delete them, add --confirm",
            due.total().describe(due.subject())
        )));
    }
    for log in resumable {
        let resumed = Streams::with(&log.location, Access::Append, resume);
        failures.extend(resumed.err().map(|failure| (log.number, failure)));
    }
    if due.is_paused && failures.len() < logs.len() {
        due.print_details();
        let logs = if due.is_incomplete { "the logs that were counted" } else { due.subject() };
        let records = due.total().describe(logs);
        print_message(format_args!("expiry is resumed, and deletes {records} now"));
    }
    conclude(failures, logs.len())
}

/// Ends the pause of one log. A log without streams gets no operation, because its readers would
/// receive that as a record.
fn resume(log: &Streams<'_>) -> Result<(), Failure> {
    let has_streams = match log {
        Streams::Directory(path) => resume_age_limit_in(path)?,
        Streams::Servers { runtime, client } => {
            match runtime.block_on(client.request_about_streams(&JsonRequest::ResumeAgeLimit)) {
                // In 0.1.5, the operation ends every pause.
                Err(error) if error.needs_upgrade() => true,
                response => response?,
            }
        }
    };
    if has_streams { log.append(StreamAppend::to_log().resuming_expiry()) } else { Ok(()) }
}

/// Ends the pause of the age limit in a directory. Returns whether the log has streams.
fn resume_age_limit_in(path: &Path) -> Result<bool, Failure> {
    let reader = open::log_reader(path)?;
    if open::has_paused_age_limit(path)? {
        if reader.writer_lives() {
            let directory = path.display();
            return Err(format!("{directory} is open in another process: use --server").into());
        }
        expiry_pause::store(path, Expiry::Resumed).context(path.display())?;
    }
    Ok(reader.has_streams())
}

/// Turns the failures of single logs into the result of the command.
fn conclude(failures: Vec<(u32, Failure)>, log_count: usize) -> Result<(), Failure> {
    let mut failed = Vec::new();
    for (log, failure) in failures {
        if log_count == 1 {
            return Err(failure);
        }
        print_message(format_args!("log {log}: {}", failure.message.unwrap_or_default()));
        failed.push(log);
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(format!("the command failed for {}: run it again later", format_log_numbers(&failed))
        .into())
}

/// What the paused limits delete.
#[derive(Default)]
struct Due {
    is_paused: bool,
    is_incomplete: bool,
    streams: Losses,
    /// What the `retain_seconds` of logs deletes. It counts operations too.
    logs: Vec<Removal>,
    has_keys: bool,
}

impl Due {
    fn add_log(&mut self, location: &Location) -> Result<(), Failure> {
        let number = match location {
            Location::Servers(cluster) => cluster.log.unwrap_or(1),
            Location::Directory(_) => 1,
        };
        Streams::with(location, Access::Read, |streams| {
            let Some(mut log) = PausedLog::find(streams, number)? else { return Ok(()) };
            self.is_paused = true;
            let mut log_seconds = None;
            if let Some(AgeLimit { seconds, lsns }) = log.age_limit()? {
                log_seconds = Some(seconds);
                self.logs.push(Removal::of_log(lsns, log.end_of_older(seconds)?.get()));
            }
            let source = log.source.clone();
            for_each_page(
                |after| source.list(number, after),
                |page| {
                    for info in page {
                        self.has_keys |= info.options.keys.is_some();
                        self.streams.add(&info.name, log.due_in(info, log_seconds)?);
                    }
                    Ok(())
                },
            )
        })
    }

    /// The records of streams, or else those that belong to no stream.
    fn total(&self) -> Removal {
        if self.is_outside_streams() { self.logs.iter().copied().sum() } else { self.streams.total }
    }

    fn subject(&self) -> &'static str {
        if self.is_outside_streams() { "the log" } else { "the streams" }
    }

    fn is_outside_streams(&self) -> bool {
        self.streams.total.is_empty() && self.logs.iter().any(|log| !log.is_empty())
    }

    fn print_details(&self) {
        for stream in self.streams.describe_greatest() {
            print_message(format_args!("due: {stream}"));
        }
        for log in self.logs.iter().filter(|log| !log.is_empty()) {
            print_message(format_args!("due: {}", log.describe("a log with `retain_seconds`")));
        }
        if self.has_keys {
            print_message("the superseded records that compaction by key deletes are not counted");
        }
    }

    fn print_preview(&self, format: Format) -> Result<(), Failure> {
        if !self.is_paused {
            print_message("expiry is not paused");
        }
        self.print_details();
        self.total().print_preview(self.subject(), format)
    }
}

/// The `retain_seconds` of a log, and the LSNs of its records.
struct AgeLimit {
    seconds: u64,
    lsns: Range<u64>,
}

impl AgeLimit {
    /// `None` without such a limit, or if it deletes no segment now.
    fn in_directory(path: &Path, reader: &StreamReader) -> Result<Option<AgeLimit>, Failure> {
        let mut config = Config::default();
        if let Some(entry) = server_logs::entry_of(path)? {
            config.retain_seconds = entry.retain_seconds;
        } else if let Ok(Some(limits)) = Limits::load(path) {
            config.retain_seconds = limits.retain_seconds;
        } else if reader.is_replicated() {
            print_message(
                "the `retain_seconds` of the server is unknown here, and is not counted. To count \
                 it, start the server, and use --server",
            );
        }
        let Some(seconds) = config.retain_seconds else { return Ok(None) };
        let lsns = open::log_reader(path)?.range();
        let is_due = reader.first_lsn_within(&config)? > lsns.start;
        Ok(is_due.then(|| AgeLimit { seconds, lsns: lsns.start.get()..lsns.end.get() }))
    }
}

/// Where a paused log is. A directory is opened only once.
#[derive(Clone)]
enum Source<'a> {
    Directory { path: &'a Path, reader: StreamReader },
    Servers { runtime: &'a Runtime, client: &'a Client },
}

impl Source<'_> {
    fn list(&self, log: u32, after: Option<&str>) -> Result<Vec<StreamInfo>, Failure> {
        Ok(match self {
            Source::Directory { reader, .. } => reader.list("", after, PAGE_STREAMS)?,
            Source::Servers { runtime, client } => {
                runtime.block_on(client.list_streams_in_log(log, "", after, PAGE_STREAMS))?
            }
        })
    }
}

struct PausedLog<'a> {
    streams: &'a Streams<'a>,
    source: Source<'a>,
    number: u32,
    now_ms: u64,
    /// The results of [`PausedLog::end_of_older`].
    ends: HashMap<u64, Lsn>,
}

impl<'a> PausedLog<'a> {
    /// `None` if expiry is not paused.
    fn find(streams: &'a Streams<'a>, number: u32) -> Result<Option<PausedLog<'a>>, Failure> {
        let source = match streams {
            Streams::Directory(path) => {
                Source::Directory { path, reader: open::stream_reader(path)? }
            }
            Streams::Servers { runtime, client } => Source::Servers { runtime, client },
        };
        let expires = match &source {
            Source::Directory { path, reader } => !open::is_expiry_paused(path, reader)?,
            Source::Servers { runtime, client } => runtime.block_on(client.streams_expire())?,
        };
        let log = PausedLog { streams, source, number, now_ms: now_ms(), ends: HashMap::new() };
        Ok((!expires).then_some(log))
    }

    /// `None` without such a limit, or if the log has only the segment that always stays.
    fn age_limit(&self) -> Result<Option<AgeLimit>, Failure> {
        let (runtime, client) = match &self.source {
            Source::Directory { path, reader } => return AgeLimit::in_directory(path, reader),
            Source::Servers { runtime, client } => (runtime, client),
        };
        let node = runtime.block_on(connecting::status_of_replica(client))?;
        let status = status_of_log(&node, self.number);
        let lsns = stored_lsns(status)?;
        let seconds = if self.number == 1 {
            status.streams.as_ref().and_then(|streams| streams.log_retain_seconds)
        } else {
            let list = runtime.block_on(client.fetch_log_list())?;
            let entry = list.logs.iter().find(|entry| entry.number == self.number);
            entry.and_then(|entry| entry.retain_seconds)
        };
        let segments = status.archive.as_ref().map(|archive| archive.segments);
        Ok(seconds.filter(|_| segments != Some(1)).map(|seconds| AgeLimit { seconds, lsns }))
    }

    fn time_before(&self, seconds: u64) -> u64 {
        self.now_ms.saturating_sub(seconds.saturating_mul(1000))
    }

    /// The LSN after the records that are more than `seconds` old.
    fn end_of_older(&mut self, seconds: u64) -> Result<Lsn, Failure> {
        if let Some(lsn) = self.ends.get(&seconds) {
            return Ok(*lsn);
        }
        let time_ms = self.time_before(seconds);
        let lsn = match &self.source {
            Source::Directory { path, .. } => open::log_reader(path)?.lsn_at_time(time_ms)?,
            Source::Servers { runtime, client } => runtime.block_on(client.lsn_at_time(time_ms))?,
        };
        self.ends.insert(seconds, lsn);
        Ok(lsn)
    }

    /// The records of the stream that are more than `seconds` old.
    fn older_than(&mut self, info: &StreamInfo, seconds: u64) -> Result<Removal, Failure> {
        let stored = Stored::from(info);
        let end = self.end_of_older(seconds)?;
        // The id of a stream is the LSN of its creation. Only a branch has older records, which it
        // shares with its source.
        let is_own = info.branch.is_none();
        if stored.all().is_empty() || (is_own && info.id >= end) {
            return Ok(stored.before(0));
        }
        if is_own && info.last_lsn < end {
            return Ok(stored.all());
        }
        let time_ms = self.time_before(seconds);
        Ok(stored.before(match &self.source {
            Source::Directory { reader, .. } => reader.sequence_at_time(&info.name, time_ms)?,
            Source::Servers { .. } => first_appended_since(self.streams, info, time_ms)?,
        }))
    }

    /// What is due in a stream, by its own limits or by the `retain_seconds` of the log.
    fn due_in(&mut self, info: &StreamInfo, log_seconds: Option<u64>) -> Result<Removal, Failure> {
        let stored = Stored::from(info);
        let settings = &info.settings;
        if settings.expire_at_ms.is_some_and(|time_ms| time_ms <= self.now_ms) {
            return Ok(stored.all());
        }
        if let Some(seconds) = settings.expire_idle_seconds
            && info.last_lsn.max(info.id) < self.end_of_older(seconds)?
        {
            // Only the leader knows whether a read has renewed the stream.
            return Ok(stored.all().estimated());
        }
        match (settings.retain_seconds, log_seconds) {
            (Some(own), log) if log.is_none_or(|log| own <= log) => self.older_than(info, own),
            // The log deletes only whole segments.
            (_, Some(log)) => Ok(self.older_than(info, log)?.estimated()),
            (_, None) => Ok(stored.before(0)),
        }
    }
}
