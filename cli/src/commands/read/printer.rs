//! Prints the records that `--since`, `--until`, `--key` and `--count` select.

use std::ops::{ControlFlow, Range};

use cairnlog_datadir::wall_clock::now_ms;

use super::format::{OutputRecord, RecordWriter};
use super::period::Period;
use crate::args::ReadArgs;
use crate::commands::streams::{HandlerResult, ReadEvent};
use crate::completeness::Completeness;
use crate::exit::Failure;
use crate::output::{self, print_message};

pub(super) struct Printer<'a> {
    pub(super) completeness: &'a Completeness,
    writer: RecordWriter,
    period: Period,
    key: Option<String>,
    /// As Kafka's consumers do, a read of a topic hides commands, such as markers, in each format.
    hides_commands: bool,
    has_follow_flag: bool,
    remaining_records: u64,
    printed_records: u64,
    /// The skipped records that compaction has removed, since the last message about them.
    unreported_removed: u64,
}

impl<'a> Printer<'a> {
    pub(super) fn new(
        args: &ReadArgs,
        completeness: &'a Completeness,
    ) -> Result<Printer<'a>, Failure> {
        Ok(Printer {
            completeness,
            period: Period::of(args)?,
            writer: RecordWriter::new(output::stdout()?, args.format),
            key: args.key.clone(),
            hides_commands: args.topic.is_some(),
            has_follow_flag: args.follow,
            remaining_records: args.count.unwrap_or(u64::MAX),
            printed_records: 0,
            unreported_removed: 0,
        })
    }

    /// Prints a record, or flushes when idle. Returns `Break` if no more records are wanted, or if
    /// standard output was closed.
    pub(super) fn handle(&mut self, event: ReadEvent<'_>) -> HandlerResult {
        let should_stop = match event {
            ReadEvent::Record(record) => {
                self.print(record)?;
                self.is_done()
            }
            ReadEvent::Idle => {
                self.flush()?;
                // A read that follows may never reach its end.
                if self.has_follow_flag {
                    self.report_removed();
                }
                output::is_stdout_closed()
            }
            ReadEvent::OpenTransaction { stream, offset } => {
                self.report_open_transaction(stream, offset)?;
                true
            }
        };
        Ok(if should_stop { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    /// Prints the record if it is selected.
    pub(super) fn print(&mut self, record: &OutputRecord<'_>) -> Result<(), Failure> {
        if !self.is_done() {
            self.period.check(record)?;
        }
        if record.time_ms >= self.period.until_ms {
            // The first record at or after `--until` ends the read.
            self.remaining_records = 0;
        } else if !self.is_done() && self.selects(record) {
            self.writer.write(record)?;
            self.remaining_records -= 1;
            self.printed_records += 1;
        }
        Ok(())
    }

    /// Whether the record is wanted, whatever `--count` says.
    pub(super) fn selects(&self, record: &OutputRecord<'_>) -> bool {
        let is_hidden = self.hides_commands && record.envelope.command().is_some();
        self.period.contains(record.time_ms)
            && self.key.as_ref().is_none_or(|key| record.envelope.key() == Some(key.as_bytes()))
            && !is_hidden
            && !self.writer.skips(record)
    }

    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        self.writer.flush()
    }

    /// Counts records that were skipped because compaction has removed them.
    pub(super) fn add_removed(&mut self, records: u64) {
        self.unreported_removed += records;
    }

    /// Prints how many removed records were skipped since the last such message, if any.
    pub(super) fn report_removed(&mut self) {
        match std::mem::take(&mut self.unreported_removed) {
            0 => {}
            1 => self.completeness.removed("skipped 1 record that compaction has removed"),
            count => self
                .completeness
                .removed(format_args!("skipped {count} records that compaction has removed")),
        }
    }

    /// Prints that the read of a stream has ended before `offset`, unless it wants no more records.
    pub(super) fn report_open_transaction(
        &mut self,
        stream: &str,
        offset: u64,
    ) -> Result<(), Failure> {
        if !self.is_done() {
            self.flush()?;
            print_message(format_args!(
                "the read of {stream:?} has stopped before offset {offset}, because a Kafka \
                 transaction is open: use --follow to wait for its end, or --stable=false to print \
                 records that may be aborted"
            ));
        }
        Ok(())
    }

    /// Whether a record from this time precedes `--until`.
    pub(super) fn is_before_end(&self, time_ms: u64) -> bool {
        time_ms < self.period.until_ms
    }

    /// Whether to wait for more records at the end of the log.
    pub(super) fn follows(&self) -> bool {
        self.has_follow_flag && !self.is_done() && self.period.until_ms > now_ms()
    }

    /// Whether `--count` or `--until` has been reached.
    pub(super) fn is_done(&self) -> bool {
        self.remaining_records == 0
    }

    pub(super) fn since_ms(&self) -> u64 {
        self.period.since_ms
    }

    /// From `--since`, or 0, to `--until`, or `u64::MAX`.
    pub(super) fn times_ms(&self) -> Range<u64> {
        self.period.since_ms..self.period.until_ms
    }

    pub(super) fn remaining_records(&self) -> u64 {
        self.remaining_records
    }

    pub(super) fn printed_records(&self) -> u64 {
        self.printed_records
    }
}
