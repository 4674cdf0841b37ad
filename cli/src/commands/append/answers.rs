//! What became of the lines: [`Tally`] counts them, and has the result of the command. [`Acks`]
//! prints their LSNs. A [`Producer`] skips the lines of a named input that the log already holds,
//! and finds their LSNs.
//!
//! A thread of its own prints LSNs, so a slow reader of standard output delays neither the input
//! nor the log. Waiting LSNs are kept as ranges: one range with `--dir`, and with `--server` a new
//! one wherever another client's records are between.
//!
//! Invariants
//!  A1. Only published LSNs are printed, each once, in order.
//!      test `ranges_are_printed_once_in_order`
//!  N1. An input with fewer lines than the log holds under its name is refused.
//!                                                   test `a_named_input_is_stored_once` in
//!                                                   tests/cli.rs
//!  N2. An input is refused if the last line that it would skip differs from the stored one.
//!                                    test `another_input_under_a_used_name_is_refused` in
//!                                    tests/buffer.rs
//!
//! Crash: printed LSNs are on standard output at once, not in a buffer.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;
use std::thread::JoinHandle;

use cairnlog_engine::{Log, Lsn, LsnRange, ReadError};
use cairnlog_replication::Ack;
use parking_lot::{Condvar, Mutex};

use crate::exit::{Context, Failure};
use crate::output::{self, print_message};

/// What became of one append. After a failure: whether the records may be stored.
pub(super) type Answer = Result<Stored, (Failure, bool)>;

/// Records that were stored.
#[derive(Debug)]
pub(super) struct Stored {
    pub(super) records: u64,
    /// `None` for those of a stream.
    pub(super) lsns: Option<LsnRange>,
    pub(super) ack: Ack,
}

impl Stored {
    pub(super) fn in_log(lsns: LsnRange, ack: Ack) -> Stored {
        Stored { records: lsns.end.since(lsns.start), lsns: Some(lsns), ack }
    }
}

/// The outcome of all lines.
#[derive(Default)]
pub(super) struct Tally {
    /// The level that was asked for.
    pub(super) ack: Ack,
    pub(super) publisher: Option<Arc<Publisher>>,
    /// Records that reached the level, before any failure.
    acknowledged: u64,
    /// Records that were stored, but only at a lower level, because the servers are degraded.
    lower: u64,
    /// Records that were stored after one that failed.
    after_failure: u64,
    pub(super) failure: Option<Failure>,
    /// Whether the outcome of some records is unknown.
    is_unknown: bool,
}

impl Tally {
    pub(super) fn note(&mut self, stored: &Stored) {
        let Stored { records, lsns, ack } = stored;
        if self.failure.is_some() {
            self.after_failure += records;
        } else if *ack < self.ack {
            if self.lower == 0 {
                print_message(format_args!(
                    "the servers are degraded: they acknowledge records only at level {ack}"
                ));
            }
            self.lower += records;
        } else {
            self.acknowledged += records;
            if let (Some(publisher), Some(lsns)) = (&self.publisher, lsns) {
                publisher.publish(lsns);
            }
        }
    }

    pub(super) fn fail(&mut self, (failure, is_unknown): (Failure, bool)) {
        self.is_unknown |= is_unknown;
        self.failure.get_or_insert(failure);
    }

    /// The result of the command. `ended`: that of everything but the appends.
    pub(super) fn result(self, ended: Result<(), Failure>) -> Result<(), Failure> {
        let acknowledged = self.acknowledged;
        let lower = self.lower;
        let Some(mut failure) = self.failure.or(ended.err()) else {
            if lower == 0 {
                return Ok(());
            }
            let name = self.ack;
            return Err(Failure::no(format!(
                "{lower} lines are stored, but did not reach the level {name}"
            )));
        };
        failure = failure.and(&format!("lines stored: {acknowledged}"));
        if lower > 0 {
            failure = failure.and(&format!("lines stored at a lower level: {lower}"));
        }
        if self.after_failure > 0 {
            failure = failure.and(&format!("lines stored after the error: {}", self.after_failure));
        }
        if self.is_unknown {
            failure = failure.and("it is unknown whether more lines were stored");
        }
        Err(failure)
    }
}

/// Maximum number of LSNs in one write.
const LINES_MAX: u64 = 4096;
/// Records in the first part of a search for a producer.
const SEARCHED_RECORDS_MIN: u64 = 1024;

#[derive(Debug, Default)]
struct State {
    /// Acknowledged LSNs that are not printed yet: half-open ranges, in order, merged where they
    /// meet.
    ranges: VecDeque<(u64, u64)>,
    /// The LSN after the last one published; 0 at first.
    end: u64,
    finished: bool,
}

/// Publishes LSNs to be printed.
#[derive(Debug, Default)]
pub(super) struct Publisher {
    state: Mutex<State>,
    changed: Condvar,
}

impl Publisher {
    /// Waits for LSNs to print. Returns `None` at the end.
    fn take(&self) -> Option<(u64, u64)> {
        let mut state = self.state.lock();
        while state.ranges.is_empty() && !state.finished {
            self.changed.wait(&mut state);
        }
        let (start, end) = state.ranges.pop_front()?;
        let stop = end.min(start + LINES_MAX);
        if stop < end {
            state.ranges.push_front((stop, end));
        }
        Some((start, stop))
    }

    /// Marks these LSNs as acknowledged.
    pub(super) fn publish(&self, lsns: &LsnRange) {
        let mut state = self.state.lock();
        let start = lsns.start.get();
        let end = lsns.end.get();
        // With `--ack buffered`, a full disk may refuse published records, and their LSNs are
        // assigned again. The command is about to fail then. Do not print these LSNs twice.
        if start < state.end || start == end {
            return;
        }
        match state.ranges.back_mut() {
            Some((_, last)) if *last == start => *last = end,
            _ => state.ranges.push_back((start, end)),
        }
        state.end = end;
        drop(state);
        self.changed.notify_one();
    }
}

#[derive(Debug)]
pub(super) struct Acks {
    pub(super) publisher: Arc<Publisher>,
    printer: JoinHandle<io::Result<()>>,
}

impl Acks {
    /// Starts the thread that prints.
    pub(super) fn start() -> Result<Acks, Failure> {
        let stdout = output::raw_stdout()?;
        let publisher = Arc::new(Publisher::default());
        let printed = Arc::clone(&publisher);
        let thread = std::thread::Builder::new().name("acks".to_owned());
        let printer = thread.spawn(move || print(&printed, stdout)).context("start a thread")?;
        Ok(Acks { publisher, printer })
    }

    /// Prints the remaining LSNs and stops the thread. A closed pipe is not an error.
    pub(super) fn finish(self) -> Result<(), Failure> {
        self.publisher.state.lock().finished = true;
        self.publisher.changed.notify_one();
        match self.printer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::output(error)),
            _ => Ok(()),
        }
    }
}

fn print(published: &Publisher, mut stdout: File) -> io::Result<()> {
    let mut text = Vec::new();
    while let Some((start, end)) = published.take() {
        text.clear();
        for lsn in start..end {
            writeln!(text, "{lsn}")?;
        }
        stdout.write_all(&text)?;
    }
    Ok(())
}

/// Given the last line that an input skips, returns the record that the log holds in its place.
/// `None` if that record cannot be read, for example because it was trimmed.
pub(super) type LastStored = Box<dyn FnOnce(&[u8]) -> Option<Vec<u8>> + Send>;

/// The newest record of a producer, if the log has it.
pub(super) fn last_record_of(log: &Log, id: u128) -> Option<Vec<u8>> {
    let mut end = log.durable_lsn();
    // Searches backward in parts that double, so that a recent record is found quickly.
    let mut span = SEARCHED_RECORDS_MIN;
    while end > log.first_lsn() {
        let start = Lsn::new(end.get().saturating_sub(span)).max(log.first_lsn());
        let mut records = log.iter(start..).ok()?;
        let mut last = None;
        while records.next_lsn() < end
            && let Some((batch, runs)) = records.next_runs().ok()?
        {
            if let Some(run) = runs.iter().rfind(|run| run.producer_id == id) {
                let after = u64::from(run.first_record) + u64::from(run.record_count);
                last = Some(batch.start.plus(after.saturating_sub(1)));
            }
        }
        if let Some(lsn) = last {
            return log.read(lsn).ok().map(|record| record.bytes().to_vec());
        }
        end = start;
        span = span.saturating_mul(2);
    }
    None
}

pub(super) struct Producer {
    id: u128,
    /// Stored lines are submitted again, to get their LSNs: one line for each append, because the
    /// servers recognize each line by its own number.
    pub(super) sends_again: bool,
    /// The number of the next line, from 0.
    next_line: u64,
    /// Number of lines that the log already holds.
    stored_lines: u64,
    /// `None` after it was used.
    last_stored: Option<LastStored>,
    /// With `--print-lsn`.
    publisher: Option<Arc<Publisher>>,
    /// The LSNs of the stored lines for the publisher. Each range comes with the number of its
    /// first line. Trimmed lines are missing.
    stored_lsns: VecDeque<(u64, LsnRange)>,
}

impl Producer {
    /// A producer with this number of lines in the log.
    pub(super) fn new(
        id: u128,
        stored_lines: u64,
        sends_again: bool,
        last_stored: LastStored,
    ) -> Producer {
        // Only the last line is compared, so tell the user: the name may belong to another input.
        match stored_lines {
            0 => {}
            1 => print_message(
                "1 line is in the log under this name: skipping the first line of this input",
            ),
            lines => print_message(format_args!(
                "{lines} lines are in the log under this name: skipping the first {lines} lines of this input"
            )),
        }
        Producer {
            id,
            sends_again,
            next_line: 0,
            stored_lines,
            last_stored: Some(last_stored),
            publisher: None,
            stored_lsns: VecDeque::new(),
        }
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
        let mut lsns = VecDeque::new();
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
                let last = first.plus(u64::from(run.record_count));
                lsns.push_back((run.first_sequence, first..last));
            }
        }
        let found: u64 = lsns.iter().map(|(_, lsns)| lsns.end.since(lsns.start)).sum();
        let trimmed = self.stored_lines.saturating_sub(found);
        if trimmed > 0 {
            print_message(format_args!(
                "{trimmed} of these lines were trimmed from the log: their LSNs are not printed"
            ));
        }
        self.publisher = Some(Arc::clone(publisher));
        self.stored_lsns = lsns;
        Ok(())
    }

    /// Counts the next lines, and returns how many of them are stored already.
    pub(super) fn skip(&mut self, lines: &[&[u8]]) -> Result<usize, Failure> {
        let stored = self.stored_lines.saturating_sub(self.next_line);
        let skipped = usize::try_from(stored).unwrap_or(usize::MAX).min(lines.len());
        if skipped > 0 && skipped as u64 == stored {
            self.check_last_stored(lines[skipped - 1])?;
        }
        self.publish(self.next_line + skipped as u64);
        self.next_line += lines.len() as u64;
        Ok(skipped)
    }

    /// Fails if the log holds another record in the place of this line (N2).
    fn check_last_stored(&mut self, line: &[u8]) -> Result<(), Failure> {
        let stored = self.last_stored.take().and_then(|last_stored| last_stored(line));
        if stored.is_none_or(|stored| stored == line) {
            return Ok(());
        }
        let number = self.stored_lines;
        Err(format!(
            "line {number} of this input differs from line {number} that the log holds under this \
             name: nothing was stored; use another --producer name for another input"
        )
        .into())
    }

    /// Publishes the LSNs of stored lines below the number `to`.
    fn publish(&mut self, to: u64) {
        let (Some(publisher), lsns) = (&self.publisher, &mut self.stored_lsns) else { return };
        while let Some((line, run)) = lsns.front_mut().filter(|(line, _)| *line < to) {
            let end = Lsn::min(run.start.plus(to - *line), run.end);
            publisher.publish(&(run.start..end));
            *line += end.since(run.start);
            run.start = end;
            if run.is_empty() {
                lsns.pop_front();
            }
        }
    }

    /// Fails if the input had fewer lines than the log holds under its name (N1). Call it at the
    /// end of the input.
    pub(super) fn check_end(&self) -> Result<(), Failure> {
        let lines = self.next_line;
        let stored = self.stored_lines;
        if lines >= stored {
            return Ok(());
        }
        let text = format!(
            "the log holds {stored} lines under this name, and this input has only {lines}: nothing was stored; use \
             another --producer name for another input"
        );
        Err(text.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    fn stored(start: u64, end: u64, ack: Ack) -> Stored {
        Stored::in_log(Lsn::new(start)..Lsn::new(end), ack)
    }

    #[test]
    fn a_failure_says_what_is_known() {
        let mut tally = Tally { ack: Ack::Quorum, ..Tally::default() };
        tally.note(&stored(1, 4, Ack::Quorum));
        tally.fail((Failure::new(Exit::No, "not the leader"), false));
        tally.note(&stored(4, 6, Ack::Quorum));
        let failure = tally.result(Ok(())).unwrap_err();
        let text = failure.message.unwrap();
        assert_eq!(failure.exit, Exit::No);
        assert!(text.contains("not the leader; lines stored: 3"), "{text}");
        assert!(text.contains("stored after the error: 2"), "{text}");
        assert!(!text.contains("unknown"), "{text}");

        let mut tally = Tally { ack: Ack::Quorum, ..Tally::default() };
        tally.fail((Failure::new(Exit::Failed, "the answer did not come"), false));
        tally.fail((Failure::new(Exit::No, "another"), true));
        let text = tally.result(Ok(())).unwrap_err().message.unwrap();
        assert!(text.contains("did not come") && text.contains("unknown"), "{text}");
    }

    #[test]
    fn a_lower_level_is_no_success() {
        let mut tally = Tally { ack: Ack::Quorum, ..Tally::default() };
        tally.note(&stored(1, 4, Ack::Local));
        tally.note(&stored(4, 6, Ack::All));
        assert_eq!((tally.acknowledged, tally.lower), (2, 3));
        assert_eq!(tally.result(Ok(())).unwrap_err().exit, Exit::No);
    }

    #[test]
    fn ranges_are_printed_once_in_order() {
        let publisher = Publisher::default();
        for (start, end) in [(5, 7), (7, 9), (7, 8), (20, 20), (20, 20 + LINES_MAX + 1)] {
            publisher.publish(&(Lsn::new(start)..Lsn::new(end)));
        }
        publisher.state.lock().finished = true;
        let taken: Vec<_> = std::iter::from_fn(|| publisher.take()).collect();
        assert_eq!(taken, [(5, 9), (20, 20 + LINES_MAX), (20 + LINES_MAX, 21 + LINES_MAX)]);
    }
}
