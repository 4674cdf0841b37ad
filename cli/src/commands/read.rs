//! `read`: print records, also while another process writes to the log.
//!
//! [`Reading`] reads logs in a directory, also damaged ones. `read::format` formats records.
//!
//! Bounds: one batch, the client's buffer, and the output's.

pub(super) mod format;

use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::time::Duration;

use cairnlog_engine::streams::StreamReader;
use cairnlog_engine::{
    LogReader, Lsn, ReadError, Records, RepairError, Salvage, Salvaged, Verdict,
};
use cairnlog_replication::events::now_ms;
use cairnlog_replication::{Client, ReadOptions, Visibility};
use tokio::time::timeout;

use super::connecting;
use super::place::{Part, Streams, failure_of, pass_on};
use super::server_logs::{LeftOut, note_left_out, place_of_stream};
use super::status::left_out;
use super::stream::{note_missing, note_unknown};
use crate::args::{Cluster, Place, ReadArgs, RecordFormat};
use crate::exit::{Exit, Failure};
use crate::output::{self, Progress, print_message};
use format::{Shown, Sink};

const STATUS_MAX: Duration = Duration::from_secs(1);
/// Records between two updates of the progress bar.
const PROGRESS_RECORDS: u64 = 4096;
const HINT: &str = "later records may be intact: --salvage prints them";

pub(crate) fn run(args: &ReadArgs) -> Result<(), Failure> {
    if let Some((since, until)) = args.since.zip(args.until).filter(|(since, until)| since > until)
    {
        return Err(format!("--until {until} is before --since {since}").into());
    }
    let since = args.since.map(|since| format!("since {since}"));
    let period = since.into_iter().chain(args.until.map(|until| format!("until {until}")));
    if let Some(period) = period.reduce(|since, until| format!("{since}, {until}")) {
        print_message(format_args!("records {period}"));
    }
    let mut printer = Printer {
        sink: Sink::new(output::stdout()?, args.format),
        since_ms: args.since.map_or(0, |since| since.ms()),
        until_ms: args.until.map_or(u64::MAX, |until| until.ms()),
        left: args.count.unwrap_or(u64::MAX),
        printed: 0,
    };
    let ended = match (&args.place, &args.stream) {
        (place, Some(name)) => {
            let place = place_of_stream(place, args.log, name);
            Streams::with(&place, false, |streams| print_stream(args, streams, name, &mut printer))
        }
        (Place::Directory(directory), None) => {
            if args.log.0.is_none() {
                note_left_out(directory, LeftOut::UseLogFlag);
            }
            print_directory(args, directory, &mut printer)
        }
        (Place::Servers(cluster), None) => {
            check_order(args.from.unwrap_or(Lsn::FIRST), args.to.unwrap_or(Lsn::MAX))?;
            connecting::run_apart(print_log(args, cluster, &mut printer))
        }
    };
    // Print the records before the error.
    printer.sink.flush()?;
    ended
}

/// Prints the records that were asked for.
struct Printer {
    sink: Sink,
    /// The first time, in milliseconds since 1970, and the first one that is not wanted.
    since_ms: u64,
    until_ms: u64,
    /// Number of records that may still be printed (`--count`).
    left: u64,
    printed: u64,
}

impl Printer {
    /// Returns false if no other record is wanted. `None`: the next one has not come yet.
    fn take(&mut self, record: Option<&Shown<'_>>) -> Result<bool, Failure> {
        let Some(record) = record else {
            self.sink.flush()?;
            return Ok(!output::reader_is_gone());
        };
        if record.time_ms >= self.until_ms {
            self.left = 0;
        } else if record.time_ms >= self.since_ms && self.left > 0 {
            self.sink.write(record)?;
            self.left -= 1;
            self.printed += 1;
        }
        Ok(self.left > 0)
    }

    /// Whether to wait for more records at the end.
    fn follows(&self, args: &ReadArgs) -> bool {
        args.follow && self.left > 0 && self.until_ms > now_ms()
    }
}

fn check_order(from: Lsn, to: Lsn) -> Result<(), Failure> {
    match from <= to {
        true => Ok(()),
        false => Err(format!("--to {to} is before LSN {from}, where reading starts").into()),
    }
}

fn print_stream(
    args: &ReadArgs,
    streams: &Streams<'_>,
    name: &str,
    printer: &mut Printer,
) -> Result<(), Failure> {
    let mut from = args.from.map(Lsn::get);
    if let Some(consumer) = &args.consumer {
        let info = streams.info(name)?;
        note_missing(&info, consumer);
        note_unknown(&info.consumers, consumer, "is new here");
        from = Some(info.next_of(consumer));
    }
    let end = if printer.left == 0 { 0 } else { args.to.map_or(u64::MAX, Lsn::get) };
    let since_ms = printer.since_ms;
    let follows = printer.follows(args);
    let part = Part { from, end: Some(end), since_ms, follows };
    streams.read(name, part, |record| {
        let number = record.and_then(|record| record.sequence);
        let is_wanted = number.is_none_or(|number| number < end);
        Ok(is_wanted && printer.take(record)? && number.is_none_or(|number| number + 1 < end))
    })
}

async fn print_log(
    args: &ReadArgs,
    cluster: &Cluster,
    printer: &mut Printer,
) -> Result<(), Failure> {
    let client = connecting::connect(cluster).await?;
    left_out::note_with(cluster, &client).await;
    let mut options = ReadOptions::default().with_follow(printer.follows(args));
    options.from = args.from;
    options.to = args.to;
    options.count = args.count;
    options.min_lsn = args.min_lsn;
    options.log_id = args.log_id;
    options.visibility = args.visibility.unwrap_or_default();
    let is_committed = options.visibility == Visibility::Committed;
    if printer.since_ms > 0 {
        let lsn = client.lsn_at_time(printer.since_ms).await.map_err(failure_of)?;
        // Another server may lag, and not have that record yet.
        options.from = args.from.max(Some(lsn));
        options.min_lsn = args.min_lsn.max(Some(lsn));
        // A server that lagged may have named a record before the period, which does not count.
        options.count = None;
    }
    let mut reader = client.read(options).await?;
    pass_on(async || reader.next().await, |record| printer.take(record)).await?;
    if printer.printed == 0 && args.count != Some(0) && is_committed && !args.follow {
        // The server answered a moment ago, so a short time limit is enough.
        let _late = timeout(STATUS_MAX, warn_without_leader(&client)).await;
    }
    Ok(())
}

/// Explains an empty result without a leader: a restarted node does not know what is committed
/// until there is one.
async fn warn_without_leader(client: &Client) {
    let status = client.status().await.unwrap_or_default();
    let status: serde_json::Value = serde_json::from_str(&status).unwrap_or_default();
    if status.get("leader").is_some_and(serde_json::Value::is_null) {
        let because = status["not_ready_because"].as_str().unwrap_or("there is no leader");
        print_message(format_args!(
            "{because}. The log may have records that are not known to be committed"
        ));
    }
}

/// Prints the records of a log in a directory, also of a damaged one.
fn print_directory(
    args: &ReadArgs,
    directory: &Path,
    printer: &mut Printer,
) -> Result<(), Failure> {
    let reader = LogReader::open(directory).map_err(|error| Failure::open(directory, &error))?;
    let range = reader.range();
    let from = args.from.unwrap_or(range.start);
    let to = args.to.unwrap_or(Lsn::MAX);
    check_order(from, to)?;
    let from = from.max(match printer.since_ms {
        0 => Lsn::NONE,
        since_ms => match reader.lsn_at_time(since_ms) {
            // Damage hides the first record: look at all of them.
            Err(_) if args.salvage => Lsn::NONE,
            found => found?,
        },
    });
    // The library would start at LSN 1, and hide that no record has the LSN which the user gave.
    if from == Lsn::NONE {
        return Err(ReadError::OutOfRange { lsn: from, range }.into());
    }
    // After damage at the end of the log there may be more records: start at the damage to find
    // out.
    let is_behind = from > range.end && is_damage(reader.verdict());
    let records = reader.iter(if is_behind { range.end } else { from }..to)?;
    let streams = None;
    let skipped = None;
    let mut reading =
        Reading { args, directory, reader, records, streams, printer, from, to, skipped };
    let ended = reading.run();
    if let Some((from, to)) = reading.skipped {
        reading.printer.sink.flush()?;
        report_skipped(from, to);
        return ended.and(Err(Exit::No.into()));
    }
    ended
}

fn report_skipped(from: Lsn, to: Lsn) {
    print_message(format_args!("records {from}..{to} were skipped"));
}

struct Reading<'a> {
    args: &'a ReadArgs,
    directory: &'a Path,
    reader: LogReader,
    records: Records,
    /// To name streams, and the end of the records that it knows.
    streams: Option<(StreamReader, Lsn)>,
    printer: &'a mut Printer,
    from: Lsn,
    to: Lsn,
    /// The last range of skipped records. It is reported when it is complete.
    skipped: Option<(Lsn, Lsn)>,
}

impl Reading<'_> {
    fn run(&mut self) -> Result<(), Failure> {
        let follows = self.printer.follows(self.args);
        let mut progress = Progress::new(false, !follows && !io::stdout().is_terminal());
        loop {
            let copied = self.copy(&mut progress);
            progress.clear();
            copied?;
            if self.printer.left == 0 || self.records.next_lsn() >= self.to {
                return Ok(());
            }
            if is_damage(self.reader.verdict()) {
                // The writer may have repaired it since the log was opened.
                if self.reader.refresh().is_err() || is_damage(self.reader.verdict()) {
                    return self.end_at_damage();
                }
                let next = self.records.next_lsn().max(self.from);
                self.records = self.reader.iter(next..self.to)?;
                continue;
            }
            let mut has_more = false;
            while !has_more && !is_damage(self.reader.verdict()) {
                if !follows || !self.printer.take(None)? {
                    return Ok(());
                }
                let more = self.reader.follow(&mut self.records);
                has_more = more.map_err(|error| Failure::open(self.directory, &error))?;
            }
        }
    }

    /// Prints records up to the end of the log, as it is known now.
    fn copy(&mut self, progress: &mut Progress) -> Result<(), Failure> {
        let end = self.reader.range().end.min(self.to);
        let whole = end.since(self.records.next_lsn()).min(self.printer.left);
        while self.printer.left > 0 {
            match self.records.next_of_any() {
                Ok(None) => break,
                Ok(Some((record, stream))) => {
                    // Only JSON shows the name.
                    let stream = stream.filter(|_| self.args.format == RecordFormat::Json);
                    let known = &mut self.streams;
                    let end = self.reader.range().end;
                    let stream = stream.map(|id| name_of(known, self.directory, id, end));
                    let stream = stream.as_deref();
                    self.printer.take(Some(&Shown { stream, ..record.into() }))?;
                    if self.printer.printed.is_multiple_of(PROGRESS_RECORDS) {
                        progress.show(self.printer.printed, whole);
                    }
                }
                Err(error) if self.args.salvage => self.skip_damage(error)?,
                Err(error) => self.pass_change(error)?,
            }
        }
        Ok(())
    }

    /// Continues after unreadable records.
    fn skip_damage(&mut self, error: ReadError) -> Result<(), Failure> {
        let next = self.records.next_lsn();
        let end = self.reader.range().end;
        let after = match &error {
            ReadError::Lost { range } => range.end,
            ReadError::Corrupt(_) => self.records.damaged_to().unwrap_or(next.next()),
            // The end of the damage is unknown: try record by record.
            ReadError::Missing { .. } | ReadError::Io(_) if next < end => next.next(),
            _ => return self.pass_change(error),
        };
        self.note_skipped(next, after, &error);
        self.records = self.reader.iter(after.min(end)..self.to)?;
        Ok(())
    }

    /// Adds records to the skipped range. If they start a new range, reports the one before, and
    /// the reason for the new one.
    fn note_skipped(&mut self, from: Lsn, after: Lsn, reason: &dyn Display) {
        match &mut self.skipped {
            Some((_, to)) if *to == from => *to = after,
            skipped => {
                if let Some((from, to)) = skipped.replace((from, after)) {
                    report_skipped(from, to);
                }
                print_message(reason);
            }
        }
    }

    /// Continues if the writer has changed the log and no record was missed. Otherwise explains the
    /// error.
    fn pass_change(&mut self, error: ReadError) -> Result<(), Failure> {
        let next = self.records.next_lsn();
        // While a writer opens the log, the newest records are not known to be durable.
        let waits = matches!(error, ReadError::Io(_)) && next >= self.reader.range().end;
        let waits = waits && self.reader.writer_lives() && self.printer.follows(self.args);
        if self.reader.refresh().is_ok() {
            let first = self.reader.range().start;
            let is_gone = first > next || matches!(error, ReadError::Truncated { .. });
            let again = if is_gone && self.printer.printed == 0 && self.args.from.is_none() {
                let since_ms = self.printer.since_ms;
                Some(self.reader.lsn_at_time(since_ms).unwrap_or(first))
            } else {
                waits.then_some(next)
            };
            if let Some(again) = again {
                self.records = self.reader.iter(again..self.to)?;
                return Ok(());
            }
            if first > next {
                return Err(format!(
                    "records {next}..{first} were deleted by retention before they were read; continue with \
                     --from {first}"
                )
                .into());
            }
        }
        let failure = Failure::from(error);
        Err(if failure.exit == Exit::No { failure.and(HINT) } else { failure })
    }

    /// Reports the damage at which recovery would end the log. With `--salvage`, prints the intact
    /// records after it, unless another process writes to the log.
    fn end_at_damage(&mut self) -> Result<(), Failure> {
        let verdict = self.reader.verdict().to_string();
        if !self.args.salvage || self.reader.writer_lives() {
            return Err(Failure::no(verdict).and(HINT));
        }
        let next = self.records.next_lsn().max(self.from);
        let salvage = Salvage::open(self.directory, next);
        let mut salvage = salvage.map_err(|error| match error {
            RepairError::Open(error) => Failure::open(self.directory, &error),
            error => Failure::no(format!("{verdict}; cannot read the records after it: {error}")),
        })?;
        while self.printer.left > 0 {
            match salvage.next_found()? {
                Some(Salvaged::Record(record)) if record.lsn < self.to => {
                    self.printer.take(Some(&record.borrowed().into()))?;
                }
                Some(Salvaged::Lost(lsns)) if lsns.start < self.to => {
                    self.note_skipped(lsns.start, lsns.end.min(self.to), &verdict);
                }
                _ => break,
            }
        }
        Err(Exit::No.into())
    }
}

/// The name of a stream. Empty if it was deleted. `end`: that of the records now.
fn name_of(known: &mut Option<(StreamReader, Lsn)>, directory: &Path, id: Lsn, end: Lsn) -> String {
    if known.as_ref().is_none_or(|(_, end)| id >= *end) {
        *known = StreamReader::open(directory).ok().map(|streams| (streams, end));
    }
    known.as_ref().and_then(|(streams, _)| streams.name_of(id)).unwrap_or_default()
}

fn is_damage(verdict: &Verdict) -> bool {
    matches!(verdict, Verdict::Damaged(_) | Verdict::LostDurable { .. })
}
