//! The input loop of `append`: reads lines as they arrive, validates them, and submits them in
//! batches.
//!
//! The loop waits for more input only after it has submitted all complete lines.
//!
//! Invariants
//!  INPUT-1. Only the lines that cannot be stored are skipped. With `--producer`, which
//!           counts lines, such a line is an error.
//!           Test: `a_bad_line_costs_no_other_one` in tests/commands/streams.rs.

use std::error::Error;
use std::fmt;
use std::io::{self, Read};
use std::ops::ControlFlow;

use cairnlog_client::text_file::{decode_stream, decode_utf8};
use serde::de::IgnoredAny;

use super::encoding;
use super::lines::{LineEnd, Lines, TooLong};
use super::producer::{Producer, StoredLines};
use super::source::Source;
use crate::args::{AppendArgs, InputFormat};
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// The outcome of submitting a batch of lines.
pub(super) enum Submitted {
    Accepted,
    /// The whole batch was refused: the stream accepts only JSON, and a line is not valid JSON.
    NotJson(Failure),
    /// The destination accepts no more lines.
    Stopped,
}

/// The error that a reader returns to stop the loop although the user's input has not ended.
#[derive(Debug)]
pub(super) struct Pause;

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("reading the input is paused")
    }
}

impl Error for Pause {}

fn is_pause(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|error| error.is::<Pause>())
}

pub(super) struct Input {
    pub(super) source: Source,
    /// Set with `--producer`. An incomplete last line is then rejected: a rerun skips stored lines
    /// by count, so it would skip the completed line.
    pub(super) producer: Option<Producer>,
    /// Set if the destination may reject lines after it has accepted their batch. Blocks until all
    /// submitted batches have their responses.
    pub(super) wait_for_responses: Option<Box<dyn Fn() + Send>>,
    /// Whether the lines are checked for unusual bytes. That ends with the first warning.
    pub(super) checks_encoding: bool,
    /// `Lf` with `--verbatim`, and when reading from `--buffer`: a carriage return that is still
    /// there belongs to its line.
    line_end: LineEnd,
    /// Reads `source` directly or, with `--buffer`, the local log in which its lines are spooled.
    reader: Box<dyn Read + Send>,
    /// The number of the next line, counted from 0.
    next_line: u64,
    /// Set once the stream has rejected a line as invalid JSON. Later lines are validated locally.
    requires_json: bool,
}

impl Input {
    /// Opens the file given by `--input`, or standard input.
    pub(super) fn open(args: &AppendArgs) -> Result<Input, Failure> {
        let source = Source::open(args)?;
        let reader = source.reader();
        if args.verbatim {
            return Ok(Input::new(source, reader));
        }
        Ok(Input {
            checks_encoding: args.input_format == InputFormat::Raw,
            line_end: LineEnd::LfOrCrlf,
            ..Input::new(source, Box::new(decode_stream(reader)))
        })
    }

    /// An input that keeps each byte of a line.
    pub(super) fn new(source: Source, reader: Box<dyn Read + Send>) -> Input {
        Input {
            source,
            producer: None,
            wait_for_responses: None,
            checks_encoding: false,
            line_end: LineEnd::Lf,
            reader,
            next_line: 0,
            requires_json: false,
        }
    }

    /// Replaces the reader with one whose first line has the number `next_line`.
    pub(super) fn continue_with(&mut self, reader: Box<dyn Read + Send>, next_line: u64) {
        self.reader = reader;
        self.next_line = next_line;
    }

    /// Passes batches of lines to `submit` as they arrive, until the input ends or `submit` accepts
    /// no more. `submit` also gets the number of the line after the batch. The batch is empty if
    /// all its lines were skipped.
    pub(super) fn feed(
        mut self,
        lines: Lines,
        mut submit: impl FnMut(&[&[u8]], u64) -> Result<Submitted, Failure>,
    ) -> Result<(), Failure> {
        let mut lines = lines.with_line_end(self.line_end);
        loop {
            match lines.fill(&mut self.reader) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) if is_pause(&error) => return Ok(()),
                Err(error) => {
                    self.source.mark_ended();
                    return Err(error).context(self.source.name());
                }
            }
            if self.submit_complete_lines(&mut lines, &mut submit)?.is_break() {
                return Ok(());
            }
            self.source.show_progress();
        }
        self.source.mark_ended();

        if let Some(rest) = lines.rest() {
            if self.producer.is_some() {
                let text = "the last line was not stored, because it has no newline, which \
                            --producer requires; add the newline, and run the command again";
                return Err(format!("{}: {text}", self.source.name()).into());
            }
            // This is the last line, so it does not matter whether more would be accepted.
            let _ = self.submit_batch(vec![rest], &mut submit)?;
        }
        if let Some(producer) = &self.producer {
            producer.check_input_length()?;
        }
        self.wait_for_earlier_lines();
        self.source.rejected().result()
    }

    /// Submits all lines that have been read. Returns `Break` if the destination has stopped
    /// accepting lines.
    fn submit_complete_lines(
        &mut self,
        lines: &mut Lines,
        submit: &mut impl FnMut(&[&[u8]], u64) -> Result<Submitted, Failure>,
    ) -> Result<ControlFlow<()>, Failure> {
        loop {
            let batch = match lines.next_batch() {
                Ok(batch) if batch.is_empty() => return Ok(ControlFlow::Continue(())),
                Ok(batch) => batch,
                Err(TooLong) => {
                    self.reject_long_line(lines)?;
                    // Submitting an empty batch tells the destination that a line was skipped.
                    Vec::new()
                }
            };
            if self.submit_batch(batch, submit)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
    }

    /// Submits those lines of a batch that can be stored. Returns `Break` if the destination has
    /// stopped accepting lines.
    fn submit_batch(
        &mut self,
        mut batch: Vec<&[u8]>,
        submit: &mut impl FnMut(&[&[u8]], u64) -> Result<Submitted, Failure>,
    ) -> Result<ControlFlow<()>, Failure> {
        let first_line = self.next_line;
        self.next_line += batch.len() as u64;
        if self.checks_encoding
            && let Some(warning) = encoding::warning(first_line, &batch)
        {
            print_message(format_args!("warning: {warning}"));
            self.checks_encoding = false;
        }
        // Remove the lines that an earlier run has stored. If their LSNs are needed, they are
        // resubmitted one by one, and the servers recognize them as duplicates.
        if let Some(producer) = &mut self.producer {
            let stored_lines = producer.skip(&batch)?;
            for (next_line, line) in (first_line + 1..).zip(batch.drain(..stored_lines)) {
                if producer.policy() == StoredLines::Resubmit {
                    submit(&[line], next_line)?;
                }
            }
        }

        // The loop runs a second time only when the stream turns out to require JSON.
        loop {
            if self.requires_json {
                reject_invalid_json(&self.source, first_line, &mut batch);
            }
            if batch.is_empty() && self.producer.is_some() {
                return Ok(ControlFlow::Continue(()));
            }
            match submit(&batch, self.next_line)? {
                Submitted::Accepted => return Ok(ControlFlow::Continue(())),
                Submitted::Stopped => return Ok(ControlFlow::Break(())),
                Submitted::NotJson(failure) if self.requires_json => return Err(failure),
                Submitted::NotJson(_) => self.requires_json = true,
            }
        }
    }

    /// Waits until no earlier line can be rejected any more.
    fn wait_for_earlier_lines(&self) {
        if let Some(wait) = &self.wait_for_responses {
            wait();
        }
    }

    /// Skips the next line, which is too long, and consumes the input up to the end of that line.
    fn reject_long_line(&mut self, lines: &mut Lines) -> Result<(), Failure> {
        self.next_line += 1;
        let number = self.next_line;
        let reason = format!("its length exceeds the limit of {} bytes", lines.line_bytes_max());
        if self.producer.is_some() {
            return Err(
                format!("{}: cannot store line {number}: {reason}", self.source.name()).into()
            );
        }

        // Rejected lines are reported and saved in the order of the input.
        self.wait_for_earlier_lines();
        let mut part = lines.skip_line();
        let mut rejected = self.source.rejected();
        rejected.report(number, part.bytes, reason.into());
        loop {
            rejected.save(part.bytes);
            if part.is_last || !lines.fill(&mut self.reader).context(self.source.name())? {
                break;
            }
            part = lines.skip_line();
        }
        rejected.save(b"\n");
        Ok(())
    }
}

/// Removes the lines that are not valid JSON from a batch that begins with `first_line`.
pub(super) fn reject_invalid_json(source: &Source, first_line: u64, batch: &mut Vec<&[u8]>) {
    let mut number = first_line;
    let mut rejected = source.rejected();
    batch.retain_mut(|line| {
        number += 1;
        // Concatenated files can each begin with a byte order mark.
        *line = decode_utf8(line).map_or(*line, str::as_bytes);
        let Err(error) = serde_json::from_slice::<IgnoredAny>(line) else { return true };

        let reason = format!("it is not valid JSON ({})", describe_json_error(&error));
        rejected.report(number, line, Failure::no(reason));
        rejected.save(&[*line, b"\n"].concat());
        false
    });
}

/// The error without its position: that always says line 1, which would mislead.
pub(super) fn describe_json_error(error: &serde_json::Error) -> String {
    let error = error.to_string();
    error.split(" at line ").next().unwrap_or_default().to_owned()
}
