//! Prints the records of a log in a directory. The log may be damaged, and another process may
//! append to, trim or repair it during the read.
//!
//! `--salvage` skips damaged records instead of stopping at them.

use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::path::Path;

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::offline::{RepairError, Salvaged, salvage};
use cairnlog_engine::streams::StreamReader;
use cairnlog_engine::{LogReader, Lsn, LsnRange, Records, Verdict};
use cairnlog_format::stream_runs::RecordOrigin;

use super::check_order;
use super::format::OutputRecord;
use super::printer::Printer;
use super::uncommitted::reads_committed;
use crate::args::{ReadArgs, RecordFormat};
use crate::commands::new_history::FollowedDirectory;
use crate::commands::streams::ReadEvent;
use crate::commands::{open, tiered};
use crate::completeness::Completeness;
use crate::exit::{Exit, Failure};
use crate::output::print_message;
use crate::progress::Progress;

/// The progress bar is updated once per this many records.
const PROGRESS_RECORDS: u64 = 4096;
const SALVAGE_HINT: &str = "later records may be intact: use --salvage to print them";

pub(super) fn print(
    args: &ReadArgs,
    directory: &Path,
    printer: &mut Printer<'_>,
) -> Result<(), Failure> {
    let followed = FollowedDirectory::at(directory);
    let reader = open::log_reader_for(directory, reads_committed(args))?;
    let range = reader.range();
    let mut from = args.from.unwrap_or(range.start);
    let to = args.to.unwrap_or(Lsn::MAX);
    check_order(from, to)?;

    if printer.since_ms() > 0 {
        match reader.lsn_at_time(printer.since_ms()) {
            Ok(lsn) => from = from.max(lsn),
            // Corruption prevents the search by time, so let the printer filter all records.
            Err(_) if args.salvage => {}
            Err(error) => return Err(error.into()),
        }
    }
    // The engine would silently start at LSN 1. Report instead that LSN 0 does not exist.
    if from == Lsn::NONE {
        return Err(ReadError::OutOfRange { lsn: from, range }.into());
    }
    if from <= range.start
        && args.from != Some(range.start)
        && let Some(cold_lsns) = tiered::cold_lsns(directory)?
    {
        let text = tiered::explain_unread(&cold_lsns);
        if from < range.start {
            return Err(text.into());
        }
        printer.completeness.incomplete(text);
    }
    // If the readable log ends at corruption, `from` may refer to an intact record beyond it. Such
    // records are found by starting at the corruption.
    let start = if from > range.end && is_damage(reader.verdict()) { range.end } else { from };
    let records = reader.iter(start..to)?.skipping_removed();

    let names = StreamNames::default();
    let mut read = DirectoryRead {
        args,
        directory,
        followed,
        reader,
        records,
        names,
        printer,
        from,
        to,
        skipped: None,
        counted_removed: 0,
    };
    let result = read.run();
    if let Some(skipped) = &read.skipped {
        let flushed = read.printer.flush();
        report_skipped(skipped, read.printer.completeness);
        flushed?;
    }
    result
}

fn report_skipped(lsns: &LsnRange, completeness: &Completeness) {
    completeness.incomplete(format_args!(
        "records {}..{} were skipped, because they are corrupt or lost",
        lsns.start, lsns.end
    ));
}

struct DirectoryRead<'a, 's> {
    args: &'a ReadArgs,
    directory: &'a Path,
    followed: FollowedDirectory<'a>,
    reader: LogReader,
    records: Records,
    names: StreamNames,
    printer: &'a mut Printer<'s>,
    from: Lsn,
    to: Lsn,
    /// The latest range of skipped records. It is reported once it can no longer grow.
    skipped: Option<LsnRange>,
    /// How many of the removed records that `records` has skipped the printer has counted.
    counted_removed: u64,
}

impl DirectoryRead<'_, '_> {
    fn run(&mut self) -> Result<(), Failure> {
        let follows = self.printer.follows();
        let shows_progress = !follows && !io::stdout().is_terminal();
        let mut progress = if shows_progress { Progress::of_records() } else { Progress::hidden() };
        loop {
            let result = self.print_known_records(&mut progress);
            progress.clear();
            self.count_removed();
            result?;
            if self.printer.is_done() || self.records.next_lsn() >= self.to {
                return Ok(());
            }

            if is_damage(self.reader.verdict()) {
                // The writer may have repaired the damage since the log was opened.
                if self.reader.refresh().is_err() || is_damage(self.reader.verdict()) {
                    return self.handle_damaged_tail();
                }
                self.continue_at(self.records.next_lsn().max(self.from))?;
                continue;
            }

            // At the end of the log: with `--follow`, poll until more records or damage appear.
            let mut has_more = false;
            while !has_more && !is_damage(self.reader.verdict()) {
                if !follows || self.printer.handle(ReadEvent::Idle)?.is_break() {
                    return Ok(());
                }
                self.followed.check_not_replaced()?;
                let result = self.reader.follow(&mut self.records);
                has_more = result.map_err(|error| Failure::open(self.directory, &error))?;
            }
        }
    }

    /// Prints records up to the end of the log as of the reader's last refresh.
    fn print_known_records(&mut self, progress: &mut Progress) -> Result<(), Failure> {
        let end = self.reader.range().end.min(self.to);
        let total = end.since(self.records.next_lsn()).min(self.printer.remaining_records());
        while !self.printer.is_done() {
            match self.records.next_with_origin() {
                Ok(None) => break,
                Ok(Some((record, origin))) => {
                    let name = match origin {
                        // Only JSON shows the name.
                        RecordOrigin::Stream(id) if self.args.format == RecordFormat::Json => {
                            Some(self.names.get(self.directory, id, self.reader.range().end)?)
                        }
                        _ => None,
                    };
                    let is_plain = origin == RecordOrigin::Plain;
                    let stream = name.as_deref();
                    self.printer.print(&OutputRecord { stream, is_plain, ..record.into() })?;
                    if self.printer.printed_records().is_multiple_of(PROGRESS_RECORDS) {
                        progress.show(self.printer.printed_records(), total);
                    }
                }
                Err(error) => {
                    let is_at_end = self.records.next_lsn() >= end;
                    if is_at_end && is_damage(self.reader.verdict()) {
                        // The caller handles the damage at the end.
                        break;
                    } else if self.args.salvage {
                        self.skip_damage(error)?;
                    } else {
                        self.resume_after_change(error)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn count_removed(&mut self) {
        let skipped_records = self.records.skipped_records();
        self.printer.add_removed(skipped_records - self.counted_removed);
        self.counted_removed = skipped_records;
    }

    fn continue_at(&mut self, lsn: Lsn) -> Result<(), Failure> {
        self.count_removed();
        self.records = self.reader.iter(lsn..self.to)?.skipping_removed();
        self.counted_removed = 0;
        Ok(())
    }

    /// Continues after unreadable records.
    fn skip_damage(&mut self, error: ReadError) -> Result<(), Failure> {
        let next = self.records.next_lsn();
        let end = self.reader.range().end;
        let resume_lsn = match &error {
            ReadError::Lost { range } => range.end,
            ReadError::Corrupt(_) => self.records.damaged_to().unwrap_or(next.next()),
            // The end of the damage is unknown: try record by record.
            ReadError::Missing { .. } | ReadError::Io(_) if next < end => next.next(),
            _ => return self.resume_after_change(error),
        };
        self.record_skipped(next..resume_lsn, &error);
        self.continue_at(resume_lsn.min(end))
    }

    /// Adds records to the skipped range. If they start a new range, reports the previous range,
    /// and the reason for the new one.
    fn record_skipped(&mut self, lsns: LsnRange, reason: &dyn Display) {
        if let Some(skipped) = &mut self.skipped
            && skipped.end == lsns.start
        {
            skipped.end = lsns.end;
            return;
        }
        if let Some(previous) = self.skipped.replace(lsns) {
            report_skipped(&previous, self.printer.completeness);
        }
        print_message(reason);
    }

    /// Resumes the read if the error was caused by a concurrent writer and no record was missed.
    /// Otherwise returns the error with advice.
    fn resume_after_change(&mut self, error: ReadError) -> Result<(), Failure> {
        let next = self.records.next_lsn();
        // While a writer is opening the log, reading the newest records can fail, because they are
        // not yet known to be durable. With `--follow`, retry.
        let waits_for_writer = matches!(error, ReadError::Io(_))
            && next >= self.reader.range().end
            && self.reader.writer_lives()
            && self.printer.follows();

        if self.reader.refresh().is_ok() {
            let first = self.reader.range().start;
            let is_removed = first > next || matches!(error, ReadError::Truncated { .. });
            let may_start_over = self.printer.printed_records() == 0 && self.args.from.is_none();
            // Nothing has been printed and no start was given, so restarting skips nothing that the
            // user asked for.
            if is_removed && may_start_over {
                let start = self.reader.lsn_at_time(self.printer.since_ms()).unwrap_or(first);
                return self.continue_at(start);
            }
            if waits_for_writer {
                return self.continue_at(next);
            }
            if first > next {
                let text = format!(
                    "records {next}..{first} were deleted by retention before they were read; \
                     continue with --from {first}"
                );
                return Err(text.into());
            }
        }
        let is_truncated = matches!(error, ReadError::Truncated { .. });
        let failure = Failure::from(error);
        let is_damaged = failure.exit == Exit::No && !is_truncated;
        Err(if is_damaged { failure.with_note(SALVAGE_HINT) } else { failure })
    }

    /// Reports the damage at which recovery would end the log. With `--salvage`, prints the intact
    /// records after it, unless another process writes to the log.
    fn handle_damaged_tail(&mut self) -> Result<(), Failure> {
        let verdict = self.reader.verdict().to_string();
        if !self.args.salvage || self.reader.writer_lives() {
            return Err(Failure::no(verdict).with_note(SALVAGE_HINT));
        }
        let next = self.records.next_lsn().max(self.from);
        let mut items = salvage(self.directory, next).map_err(|error| match error {
            RepairError::Open(error) => Failure::open(self.directory, &error),
            error => Failure::no(format!("{verdict}; cannot salvage the later records: {error}")),
        })?;
        while !self.printer.is_done() {
            match items.next().transpose()? {
                Some(Salvaged::Record(record)) if record.lsn < self.to => {
                    self.printer.print(&record.borrowed().into())?;
                }
                Some(Salvaged::Lost(lsns)) if lsns.start < self.to => {
                    self.record_skipped(lsns.start..lsns.end.min(self.to), &verdict);
                }
                _ => break,
            }
        }
        // Skipped records are reported by the caller.
        if self.skipped.is_none() {
            self.printer.completeness.incomplete(verdict);
        }
        Ok(())
    }
}

/// Looks up the names of streams by their ids. The id of a stream is the LSN of its creation.
#[derive(Default)]
struct StreamNames {
    reader: Option<StreamReader>,
    /// The end of the log when `reader` was opened. Streams created later require reopening it.
    known_end: Lsn,
}

impl StreamNames {
    /// Returns an empty name if the stream was deleted. `log_end` is the current end of the log.
    fn get(&mut self, directory: &Path, id: Lsn, log_end: Lsn) -> Result<String, Failure> {
        if self.reader.is_none() || id >= self.known_end {
            self.reader = open::unless_damaged(directory, StreamReader::open(directory))?;
            self.known_end = log_end;
        }
        Ok(self.reader.as_ref().and_then(|reader| reader.name_of(id)).unwrap_or_default())
    }
}

/// Whether the log ends at corruption. A torn write at the end does not count.
fn is_damage(verdict: &Verdict) -> bool {
    matches!(verdict, Verdict::Damaged(_) | Verdict::LostDurable { .. })
}
