//! `--backup`: prints a period of a topic or a stream from a backup, and reports what it may lack.
//!
//! Each log that can have the streams is searched in turn. Their records are then printed.
//!
//! Bounds: a table of streams for each such log, and the objects that are read ahead.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use cairnlog_backup::points::Choice;
use cairnlog_backup::{BackupUrl, Lack, LogBackup, LogPeriod, NamedRecords, RestoreError, Target};
use cairnlog_datadir::wall_clock::utc;
use cairnlog_engine::streams::StreamInfo;
use cairnlog_engine::streams::server::{StreamHistory, Unseen};
use cairnlog_kafka::{
    NamedStream, PARTITIONS_MAX, Topic, partition_of_stream, stream_of_partition, topic_stream,
};

use super::format::OutputRecord;
use super::printer::Printer;
use super::report_single_partition;
use crate::args::ReadArgs;
use crate::commands::backup::{backup_failure, local_time, note_refused_listing};
use crate::commands::lacking::{backup_name, describe_absent_log, reason_for};
use crate::commands::restore::restore_failure;
use crate::commands::{partitions, points};
use crate::completeness::Completeness;
use crate::exit::Failure;
use crate::output::{self, print_message};
use crate::progress::Progress;

/// The streams to read.
#[derive(Clone)]
struct Wanted {
    /// The stream, or partition 0 of the topic.
    name: String,
    is_topic: bool,
    /// How messages call them.
    subject: String,
}

/// The backup of a log that can have the wanted streams.
struct Log<'a> {
    backup: &'a LogBackup<'a>,
    /// Its streams in the newest checkpoint, or later.
    newest: StreamHistory,
}

pub(super) fn print(
    args: &ReadArgs,
    url: &BackupUrl,
    printer: &mut Printer<'_>,
) -> Result<(), Failure> {
    let failure = |error| restore_failure(url, error);
    let mut wanted = Wanted::of(args)?;
    let history = points::select(&points::read(url)?, Choice::Present)?;
    let backups =
        LogBackup::all(&*history.store, false).map_err(|error| backup_failure(url, &error))?;
    note_refused_listing(backups[0].refused_listing.as_deref());
    let mut logs = open_logs(&backups, &wanted, printer.completeness).map_err(failure)?;
    if !wanted.is_topic {
        wanted.resolve_in(&mut logs)?;
    }

    let times_ms = printer.times_ms();
    let mut periods = search(&logs, &wanted, &times_ms).map_err(failure)?;
    if known_streams(&logs, &periods).is_empty() {
        // The name is misspelled, or newer than both the period and the newest checkpoint.
        logs = replay_to_end(logs).map_err(failure)?;
        periods = search(&logs, &wanted, &times_ms).map_err(failure)?;
    }
    for (log, lack) in print_periods(&periods, &wanted, url, printer)? {
        printer.completeness.incomplete(describe(logs[log].backup.log, &lack));
    }
    for log in &logs {
        report_end(log.backup, &times_ms, printer.completeness);
    }
    let streams = known_streams(&logs, &periods);
    if streams.is_empty() {
        let text =
            format!("the backup has no {}, neither in this period nor at its end", wanted.subject);
        return Err(Failure::no(text));
    }
    if periods.iter().any(LogPeriod::precedes_checkpoint) {
        wanted.report_deletions(&streams, &times_ms, printer.completeness);
    }
    Ok(())
}

impl Wanted {
    fn of(args: &ReadArgs) -> Result<Wanted, Failure> {
        if let Some(topic) = &args.topic {
            let subject = format!("topic {topic}");
            return Ok(Wanted { name: topic_stream(topic)?, is_topic: true, subject });
        }
        let name = args.stream.clone().ok_or("--backup needs --topic or --stream")?;
        Ok(Wanted { subject: format!("stream {name:?}"), name, is_topic: false })
    }

    fn filter(&self) -> impl Fn(&str) -> bool + Clone + Send + use<> {
        let Wanted { name, is_topic, .. } = self.clone();
        move |stream: &str| name == if is_topic { partition_of_stream(stream).0 } else { stream }
    }

    /// All names that may turn out to be wanted.
    fn possible_names(&self) -> Vec<String> {
        if self.is_topic {
            return (0..PARTITIONS_MAX)
                .map(|index| stream_of_partition(&self.name, index))
                .collect();
        }
        let first = NamedStream::first_in(&self.name).map(str::to_owned);
        first.into_iter().chain([self.name.clone()]).collect()
    }

    /// Replaces `NAME~0` by `NAME`, and tells the user if the stream is one of several partitions.
    fn resolve_in(&mut self, logs: &mut [Log<'_>]) -> Result<(), Failure> {
        let look_up = |name: &str| {
            logs.iter().rev().find_map(|log| log.newest.find(name)).map(|found| found.info)
        };
        self.name = partitions::resolve(&self.name, |name| Ok(look_up(name)))?.stream;
        report_single_partition(&self.name, look_up);
        for log in logs {
            log.newest.watch(self.filter());
        }
        Ok(())
    }

    /// Reports the deletions before a checkpoint that it may not remember.
    fn report_deletions(
        &self,
        streams: &[StreamInfo],
        times_ms: &Range<u64>,
        completeness: &Completeness,
    ) {
        let names: BTreeSet<&str> = streams.iter().map(|info| info.name.as_str()).collect();
        let firsts = streams.iter().filter(|info| info.name == self.name);
        let mut missing = BTreeSet::new();
        for first in firsts.clone().filter(|info| self.is_topic && info.created_ms < times_ms.end) {
            missing.extend(Topic::of(first).streams());
        }
        missing.retain(|name| !names.contains(name.as_str()));
        for name in missing {
            completeness.incomplete(format_args!(
                "the period may lack the records of the partition {name:?}: it was deleted, and \
                 the backup no longer shows it"
            ));
        }
        let created_ms = firsts.map(|info| info.created_ms).min();
        let Some(created_ms) = created_ms.filter(|time_ms| *time_ms > times_ms.start) else {
            return;
        };
        let text = format!(
            "the {} was created at {}. If its name was used before, a prune or an erasure has \
             removed those records",
            self.subject,
            utc(created_ms)
        );
        // A period without `--since` begins with the creation, unless it ends before that.
        if times_ms.start == 0 && created_ms < times_ms.end {
            completeness.removed(text);
        } else {
            completeness.incomplete(format_args!("the period may lack records: {text}"));
        }
    }
}

/// The logs that can have the wanted streams. Reports those that the backup lacks.
fn open_logs<'a>(
    backups: &'a [LogBackup<'a>],
    wanted: &Wanted,
    completeness: &Completeness,
) -> Result<Vec<Log<'a>>, RestoreError> {
    let open = |backup: &'a LogBackup<'a>| -> Result<Log<'a>, RestoreError> {
        Ok(Log { backup, newest: backup.history_near(Target::End, wanted.filter())? })
    };
    let first = open(&backups[0])?;
    let list = first.newest.log_list().cloned().unwrap_or_default();
    let possible: BTreeSet<u32> =
        wanted.possible_names().iter().flat_map(|name| list.logs_with(name)).collect();
    let present: Vec<u32> = backups.iter().map(|backup| backup.log).collect();
    for entry in backups[0].absent_in(&list, &present) {
        if possible.contains(&entry.number) {
            completeness.incomplete(describe_absent_log(entry.number));
        }
    }

    let mut logs = vec![first];
    for backup in &backups[1..] {
        // A log may have got its prefix after the checkpoint.
        let mut entries = list.logs.iter();
        let is_listed = entries.any(|entry| entry.number == backup.log && entry.folder.is_some());
        if !is_listed || possible.contains(&backup.log) {
            logs.push(open(backup)?);
        }
    }
    Ok(logs)
}

/// The first pass through the period, in each log.
fn search<'a>(
    logs: &[Log<'a>],
    wanted: &Wanted,
    times_ms: &Range<u64>,
) -> Result<Vec<LogPeriod<'a>>, RestoreError> {
    let mut periods = Vec::new();
    for log in logs {
        let mut progress = Progress::of_job("searched");
        let period =
            log.backup.search_period(times_ms, &log.newest, wanted.filter(), &mut |read| {
                progress.show(read.done_bytes, read.total_bytes);
            });
        progress.clear();
        periods.push(period?);
    }
    Ok(periods)
}

fn replay_to_end(logs: Vec<Log<'_>>) -> Result<Vec<Log<'_>>, RestoreError> {
    let mut replayed_logs = Vec::new();
    for Log { backup, newest } in logs {
        let mut progress = Progress::of_job("searched");
        let replayed = backup.replay(newest, Target::End, &mut |read| {
            progress.show(read.done_bytes, read.total_bytes);
        });
        progress.clear();
        replayed_logs.push(Log { backup, newest: replayed?.history });
    }
    Ok(replayed_logs)
}

/// The wanted streams, in the period and later. One may occur several times.
fn known_streams(logs: &[Log<'_>], periods: &[LogPeriod<'_>]) -> Vec<StreamInfo> {
    let newest = logs.iter().flat_map(|log| log.newest.watched()).map(|found| found.info);
    periods.iter().flat_map(|period| period.streams()).cloned().chain(newest).collect()
}

/// The second pass. Returns what the records may lack, each with the index of its period.
fn print_periods(
    periods: &[LogPeriod<'_>],
    wanted: &Wanted,
    url: &BackupUrl,
    printer: &mut Printer<'_>,
) -> Result<Vec<(usize, Lack)>, Failure> {
    // A topic is in one log. Only a later topic of the same name can be in another.
    let mut ordered: Vec<_> = periods.iter().enumerate().collect();
    ordered.sort_by_key(|(_, period)| period.streams().map(|info| info.created_ms).min());

    let mut last_offsets = BTreeMap::new();
    let mut lacks = Vec::new();
    for (index, period) in ordered {
        // A bar would garble printed records.
        let mut progress =
            if output::is_terminal() { Progress::hidden() } else { Progress::of_job("read") };
        let mut printed = Ok(());
        let take = &mut |records| {
            printed = print_records(records, &mut last_offsets, wanted, printer);
            let goes_on = printed.is_ok() && !printer.is_done();
            if goes_on { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let read = period.read(take, &mut |read| progress.show(read.done_bytes, read.total_bytes));
        progress.clear();
        printed?;
        printer.flush()?;
        let found = read.map_err(|error| restore_failure(url, error))?;
        lacks.extend(found.into_iter().map(|lack| (index, lack)));
    }
    Ok(lacks)
}

fn print_records<'a>(
    records: NamedRecords<'a>,
    last_offsets: &mut BTreeMap<&'a str, u64>,
    wanted: &Wanted,
    printer: &mut Printer<'_>,
) -> Result<(), Failure> {
    for (stream, record) in records {
        if printer.is_done() {
            break;
        }
        if last_offsets.insert(stream, record.sequence) >= Some(record.sequence) {
            print_message(format_args!(
                "{stream:?} was deleted and created again, so its offsets repeat from LSN {} on",
                record.record.lsn
            ));
        }
        let mut output = OutputRecord::from(&record);
        if wanted.is_topic {
            output.stream = Some(stream);
            output.partition = Some(partition_of_stream(stream).1);
        }
        printer.print(&output)?;
    }
    Ok(())
}

fn describe(log: u32, lack: &Lack) -> String {
    let backup = backup_name(log);
    match lack {
        Lack::Unseen(Unseen { lsns, cause, since_ms }) => {
            let after = local_time(*since_ms).map(|time| format!(", after {time}"));
            format!(
                "the period may lack records at the LSNs {}..{} of log {log}{}: {}",
                lsns.start,
                lsns.end,
                after.unwrap_or_default(),
                reason_for(*cause)
            )
        }
        Lack::NoCheckpoint(lsns) => format!(
            "the period may lack records at the LSNs {}..{}: {backup} has no usable checkpoint \
             for them",
            lsns.start, lsns.end
        ),
        Lack::Dead { stream, lsns, checkpoint_ms } => format!(
            "the period may lack records of {stream:?} at the LSNs {}..{}: before {}, {backup} \
             shows none that had expired, were superseded or were deleted by then",
            lsns.start,
            lsns.end,
            local_time(*checkpoint_ms).unwrap_or_else(|| "its checkpoint".to_owned())
        ),
        Lack::Open { stream, offset } => format!(
            "the period may lack records of open transactions, such as offset {offset} of \
             {stream:?}: {backup} does not have their end"
        ),
    }
}

/// Reports a period that ends after the backup. One without `--until` ends with the backup.
fn report_end(backup: &LogBackup<'_>, times_ms: &Range<u64>, completeness: &Completeness) {
    let end_ms = backup.end_ms();
    if times_ms.end <= end_ms {
        return;
    }
    let name = backup_name(backup.log);
    let text = match local_time(end_ms) {
        Some(time) => format!("{name} is complete only up to {time}"),
        None => format!("{name} has no records yet"),
    };
    if backup.omitted_lsns.is_some() {
        completeness.incomplete(format_args!("{text}, and its manifest is outdated"));
    } else if times_ms.end < u64::MAX || times_ms.start > end_ms {
        completeness.incomplete(format_args!("the period may lack later records: {text}"));
    } else {
        print_message(text);
    }
}
