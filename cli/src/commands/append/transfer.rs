//! The loop that moves lines from the input to a log or a stream, and its input thread.
//!
//! With `--buffer`, the input is a local log that spools the user's lines, and the loop runs once
//! per pass: an attempt to send them, with one connection and one producer.
//!
//! Threads: the input thread calls the submit function, and the main thread receives the responses.

use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use super::buffer::{Bookmark, Buffer};
use super::commits::{CommitCheck, Commits, Missing};
use super::input::{Input, Submitted};
use super::lines::Lines;
use super::lsn_printer::Publisher;
use super::outage::Outage;
use super::tally::{Response, Tally};
use super::terminal::Terminal;
use crate::args::AppendArgs;
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// A function that submits a batch of lines. Its second argument is the number of the line after
/// the batch, counted from 0.
pub(super) trait Submit:
    FnMut(&[&[u8]], u64) -> Result<Submitted, Failure> + Send + 'static
{
}

impl<F: FnMut(&[&[u8]], u64) -> Result<Submitted, Failure> + Send + 'static> Submit for F {}

/// The state that the append loop needs, whatever the destination.
pub(super) struct Transfer<'a> {
    pub(super) args: &'a AppendArgs,
    pub(super) input: Input,
    pub(super) terminal: &'a Terminal,
    pub(super) outage: Outage,
    /// Receives the LSNs of acknowledged records, with `--print-lsn`.
    pub(super) publisher: Option<Arc<Publisher>>,
    /// The buffer that `input` reads. `None` if `input` reads the user's file or pipe.
    pub(super) buffer: Option<Buffer>,
    /// `None` for a directory, where an acknowledged record is final.
    pub(super) commit_check: Option<CommitCheck<'a>>,
}

impl Transfer<'_> {
    /// Where to report the acknowledgements of servers.
    pub(super) fn commits(&self) -> Option<Commits> {
        self.commit_check.as_ref().map(CommitCheck::commits)
    }

    /// With a buffer, points the input at the first line that the servers lack, and returns the
    /// sending position. `fetch_number` asks the servers for the committed sequence or epoch of
    /// that position's producer, which shows how many lines they have.
    pub(super) fn resume_buffer(
        &mut self,
        fetch_number: impl FnOnce(&Bookmark) -> Result<u64, Failure>,
    ) -> Result<Option<Bookmark>, Failure> {
        let (Some(buffer), Some(check)) = (&self.buffer, &self.commit_check) else {
            return Ok(None);
        };
        let bookmark = buffer.resume(&mut self.input, fetch_number)?;
        check.commits().skip_to(bookmark.sent());
        Ok(Some(bookmark))
    }

    /// Stores all lines. `responses` yields the outcome of each batch that `submit` has accepted.
    /// It ends when `submit` has been dropped and no append is in flight. `close` is called if no
    /// append has failed.
    pub(super) fn run(
        self,
        lines: Lines,
        submit: impl Submit,
        responses: impl Iterator<Item = Response>,
        close: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let gate = Gate::new(self.with_skipped_lines(submit));
        let Transfer { args, input, terminal, publisher, buffer, mut commit_check, .. } = self;
        // With a buffer, signals stop the thread that fills the buffer instead of this one.
        if buffer.is_none() {
            terminal.handle_signals(&input.source, args.timeout(), gate.closer())?;
        }
        if let Some(check) = &mut commit_check {
            check.start(gate.closer());
        }
        let input_thread = InputThread::start(input, lines, gate.clone())?;

        let mut tally = Tally::new(args.ack.unwrap_or_default(), publisher);
        for response in responses {
            match response {
                Ok(stored) => {
                    tally.add_stored(&stored);
                    terminal.add(&stored);
                }
                Err(failed) => {
                    tally.add_failed(failed);
                    gate.close();
                }
            }
        }

        // Do not join the input thread after a failure: it may be blocked on the input.
        let other_result = if tally.has_failed() {
            Ok(())
        } else if commit_check.as_ref().is_some_and(CommitCheck::has_stopped_input) {
            Err(Failure { is_temporary: true, ..Failure::no("the rest of the input is not sent") })
        } else {
            let input_result = input_thread.join(terminal);
            // If both fail, the error of the log is reported: the log may be poisoned.
            close().and(input_result)
        };
        match (commit_check.and_then(CommitCheck::finish), buffer) {
            (None, _) => tally.result(other_result),
            (Some(missing @ Missing::Lost { .. }), Some(buffer)) => {
                print_message(&missing);
                terminal.remove(missing.records());
                buffer.require_another_pass();
                Ok(())
            }
            (Some(missing), _) => Err(tally.result_without(missing, other_result)),
        }
    }

    /// Extends `submit` to empty batches, which say that the lines before `next_line` were skipped.
    fn with_skipped_lines<S: Submit>(&self, mut submit: S) -> impl Submit + use<S> {
        let buffer = self.buffer.clone();
        let commits = self.commits();
        let is_stream = self.args.stream.is_some();
        move |lines: &[&[u8]], next_line: u64| {
            if !lines.is_empty() {
                return submit(lines, next_line);
            }
            let (Some(buffer), Some(commits)) = (&buffer, &commits) else {
                return Ok(Submitted::Accepted);
            };
            if is_stream {
                // A stream allows gaps, so the skipped lines simply count as sent.
                commits.skip_to(next_line);
                return Ok(Submitted::Accepted);
            }
            // In a plain log, a producer's sequence numbers must have no gaps. So this pass ends,
            // and the next one uses a new producer.
            buffer.record_skipped(next_line);
            Ok(Submitted::Stopped)
        }
    }
}

/// Holds the submit function, so that any thread can stop the input by dropping that function.
/// Clones share the function.
pub(super) struct Gate<S>(Arc<Mutex<GateState<S>>>);

struct GateState<S> {
    /// `None` during a submit, and after the gate was closed.
    submit: Option<S>,
    is_closed: bool,
}

impl<S: Submit> Gate<S> {
    pub(super) fn new(submit: S) -> Gate<S> {
        Gate(Arc::new(Mutex::new(GateState { submit: Some(submit), is_closed: false })))
    }

    /// Returns a function that closes the gate.
    pub(super) fn closer(&self) -> impl FnOnce() + Send + use<S> {
        let gate = self.clone();
        move || gate.close()
    }

    /// Drops the submit function, now or at the end of the submit in progress. The iterator of
    /// responses then ends as soon as no append is in flight. Does not wait for that submit, which
    /// may need the caller to receive responses.
    fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.submit = None;
    }

    /// Only the input thread calls this.
    fn submit(&self, lines: &[&[u8]], next_line: u64) -> Result<Submitted, Failure> {
        let Some(mut submit) = self.0.lock().submit.take() else { return Ok(Submitted::Stopped) };
        let result = submit(lines, next_line);
        let mut state = self.0.lock();
        if !state.is_closed {
            state.submit = Some(submit);
        }
        result
    }
}

impl<S> Clone for Gate<S> {
    fn clone(&self) -> Gate<S> {
        Gate(Arc::clone(&self.0))
    }
}

/// The thread that reads the input and submits its lines.
pub(super) struct InputThread(JoinHandle<Result<(), Failure>>);

impl InputThread {
    /// Starts the thread. It closes the gate when the input ends.
    pub(super) fn start(
        input: Input,
        lines: Lines,
        gate: Gate<impl Submit>,
    ) -> Result<InputThread, Failure> {
        let thread = thread::Builder::new().name("input".to_owned()).spawn(move || {
            let result = input.feed(lines, |lines, next_line| gate.submit(lines, next_line));
            gate.close();
            result
        });
        thread.map(InputThread).context("cannot start a thread")
    }

    /// Returns the result of the thread. After Ctrl-C the thread may be blocked on the input, so
    /// it is not joined then, and ends with the process.
    pub(super) fn join(self, terminal: &Terminal) -> Result<(), Failure> {
        if terminal.is_stopped() {
            return Ok(());
        }
        self.0.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{TryRecvError, channel};

    use super::*;

    #[test]
    fn a_gate_closes_without_waiting_for_a_submit() {
        let (began, responses) = channel();
        let (release, released) = channel();
        let gate = Gate::new(move |_: &[&[u8]], _: u64| {
            began.send(()).unwrap();
            released.recv().unwrap();
            Ok(Submitted::Accepted)
        });
        thread::scope(|scope| {
            scope.spawn(|| assert!(matches!(gate.submit(&[], 0), Ok(Submitted::Accepted))));
            responses.recv().unwrap();
            gate.close();
            release.send(()).unwrap();
        });
        assert_eq!(responses.try_recv(), Err(TryRecvError::Disconnected));
        assert!(matches!(gate.submit(&[], 0), Ok(Submitted::Stopped)));
    }
}
