//! `append --producer NAME`: makes a rerun with the same input idempotent.
//!
//! The name identifies an idempotent producer, whose sequence numbers are the line numbers. This
//! file skips the lines that the log already holds, and finds their LSNs.
//!
//! Invariants
//!  NAMEDINPUT-1. An input with fewer lines than the log holds under its name is refused.
//!                Test: `a_named_input_is_stored_once` in tests/commands/directory.rs.
//!  NAMEDINPUT-2. An input is refused if the last line that it would skip differs from the stored
//!                one. Test: `another_input_under_a_used_name_is_refused` in
//!                tests/commands/buffer.rs.

use std::collections::VecDeque;
use std::sync::Arc;

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::{Log, Lsn, LsnRange};

use super::lsn_printer::Publisher;
use crate::exit::Failure;
use crate::output::print_message;

/// The number of records in the first window of the backward search in [`last_record_of`].
const FIRST_WINDOW_RECORDS: u64 = 1024;

/// Fetches the last record that the producer has stored. The argument is the corresponding line of
/// the current input. Returns `None` if the record cannot be read, for example because it was
/// trimmed.
pub(super) type FetchLast = Box<dyn FnOnce(&[u8]) -> Option<Vec<u8>> + Send>;

/// What to do with the lines that the log already holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StoredLines {
    Skip,
    /// Submit them again, to get their LSNs from the servers. Each line is an append of its own,
    /// because the servers recognize a duplicate by its sequence number.
    Resubmit,
}

/// Consecutive lines with consecutive LSNs.
struct StoredRun {
    first_line: u64,
    lsns: LsnRange,
}

/// Tracks which lines of the input the producer has already stored. Lines are counted from 0.
pub(super) struct Producer {
    id: u128,
    policy: StoredLines,
    next_line: u64,
    /// The number of lines that the log already holds.
    stored_lines: u64,
    /// Called at most once, and `None` afterwards.
    fetch_last: Option<FetchLast>,
    /// Set by [`Producer::look_up_lsns`].
    publisher: Option<Arc<Publisher>>,
    /// The LSNs of the stored lines that are not published yet. Trimmed lines are missing.
    unpublished: VecDeque<StoredRun>,
}

impl Producer {
    pub(super) fn new(
        id: u128,
        stored_lines: u64,
        policy: StoredLines,
        fetch_last: FetchLast,
    ) -> Producer {
        // Tell the user that lines are skipped. Only the last skipped line is compared, so reusing
        // the name for a different input could otherwise go unnoticed.
        match stored_lines {
            0 => {}
            1 => print_message(
                "the log already has 1 line from this --producer: skipping the first line of the \
                 input",
            ),
            lines => print_message(format_args!(
                "the log already has {lines} lines from this --producer: skipping the first \
                 {lines} lines of the input"
            )),
        }
        Producer {
            id,
            policy,
            next_line: 0,
            stored_lines,
            fetch_last: Some(fetch_last),
            publisher: None,
            unpublished: VecDeque::new(),
        }
    }

    pub(super) fn policy(&self) -> StoredLines {
        self.policy
    }

    /// Finds the LSNs of the stored lines, to publish them when the lines are skipped. Reads the
    /// whole log.
    pub(super) fn look_up_lsns(
        &mut self,
        log: &Log,
        publisher: &Arc<Publisher>,
    ) -> Result<(), Failure> {
        if self.stored_lines == 0 {
            return Ok(());
        }
        let mut stored_runs = VecDeque::new();
        let mut records = log.iter(..)?;
        loop {
            let (batch, runs) = match records.next_runs() {
                Ok(Some(found)) => found,
                Ok(None) => break,
                // A repair marked these records as lost.
                Err(ReadError::Lost { range }) => {
                    records = log.iter(range.end..)?;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            for run in runs.iter().filter(|run| run.producer_id == self.id) {
                let first = batch.start.plus(u64::from(run.first_record));
                let end = first.plus(u64::from(run.record_count));
                stored_runs
                    .push_back(StoredRun { first_line: run.first_sequence, lsns: first..end });
            }
        }

        let found: u64 = stored_runs.iter().map(|run| run.lsns.end.since(run.lsns.start)).sum();
        let trimmed = self.stored_lines.saturating_sub(found);
        if trimmed > 0 {
            print_message(format_args!(
                "{trimmed} of the skipped lines were already deleted from the log, so their LSNs \
                 are not printed"
            ));
        }
        self.publisher = Some(Arc::clone(publisher));
        self.unpublished = stored_runs;
        Ok(())
    }

    /// Advances past `lines`, and returns how many of the leading lines are already stored.
    /// Publishes the LSNs of those lines.
    pub(super) fn skip(&mut self, lines: &[&[u8]]) -> Result<usize, Failure> {
        let left_to_skip = self.stored_lines.saturating_sub(self.next_line);
        let skipped = usize::try_from(left_to_skip).unwrap_or(usize::MAX).min(lines.len());
        // If this batch contains the last stored line, check that it matches the log.
        if skipped > 0 && skipped as u64 == left_to_skip {
            self.check_last_stored(lines[skipped - 1])?;
        }
        self.publish_lsns_before(self.next_line + skipped as u64);
        self.next_line += lines.len() as u64;
        Ok(skipped)
    }

    /// Fails if the last stored record differs from `line` (NAMEDINPUT-2).
    fn check_last_stored(&mut self, line: &[u8]) -> Result<(), Failure> {
        let Some(fetch_last) = self.fetch_last.take() else { return Ok(()) };
        if fetch_last(line).is_none_or(|record| record == line) {
            return Ok(());
        }
        let number = self.stored_lines;
        let text = format!(
            "line {number} of the input differs from line {number} that this --producer stored \
             earlier: no new lines were stored; use a new --producer ID for a different input, \
             or --verbatim if the stored lines have kept a carriage return or byte order mark"
        );
        Err(text.into())
    }

    /// Publishes the LSNs of the stored lines before `end_line`.
    fn publish_lsns_before(&mut self, end_line: u64) {
        let Some(publisher) = &self.publisher else { return };
        while let Some(run) = self.unpublished.front_mut()
            && run.first_line < end_line
        {
            let end_lsn = run.lsns.start.plus(end_line - run.first_line).min(run.lsns.end);
            publisher.publish(&(run.lsns.start..end_lsn));

            run.first_line += end_lsn.since(run.lsns.start);
            run.lsns.start = end_lsn;
            if run.lsns.is_empty() {
                self.unpublished.pop_front();
            }
        }
    }

    /// Fails if the input had fewer lines than the log holds under its name (NAMEDINPUT-1). Call it
    /// at the end of the input.
    pub(super) fn check_input_length(&self) -> Result<(), Failure> {
        let lines = self.next_line;
        let stored = self.stored_lines;
        if lines >= stored {
            return Ok(());
        }
        let text = format!(
            "the log already has {stored} lines from this --producer, but the input has only \
             {lines}: no new lines were stored; use a new --producer ID for a different input"
        );
        Err(text.into())
    }
}

/// Returns the newest record of producer `id`, or `None` if it is missing or unreadable.
pub(super) fn last_record_of(log: &Log, id: u128) -> Option<Vec<u8>> {
    let mut end = log.durable_lsn();
    // Search backward in windows of doubling size, so that a recent record is found quickly.
    let mut window_records = FIRST_WINDOW_RECORDS;
    while end > log.first_lsn() {
        let start = Lsn::new(end.get().saturating_sub(window_records)).max(log.first_lsn());
        let mut records = log.iter(start..).ok()?;
        let mut last = None;
        while records.next_lsn() < end
            && let Some((batch, runs)) = records.next_runs().ok()?
        {
            if let Some(run) = runs.iter().rfind(|run| run.producer_id == id) {
                let run_end = u64::from(run.first_record) + u64::from(run.record_count);
                last = Some(batch.start.plus(run_end.saturating_sub(1)));
            }
        }
        if let Some(lsn) = last {
            return log.read(lsn).ok().map(|record| record.bytes().to_vec());
        }
        end = start;
        window_records = window_records.saturating_mul(2);
    }
    None
}
