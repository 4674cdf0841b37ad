//! The loop that moves lines from the input to a log or a stream, and its input thread.
//!
//! With `--buffer`, the input is a local log that spools the user's lines, and the loop runs once
//! per pass.
//!
//! Threads: the input thread calls the submit function, and the main thread receives the responses.

use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use super::buffer::Buffer;
use super::input::{Input, Submitted};
use super::lines::Lines;
use super::lsn_printer::Publisher;
use super::outage::Outage;
use super::tally::{Response, Tally};
use super::terminal::Terminal;
use crate::args::AppendArgs;
use crate::exit::{Context, Failure};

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
}

impl Transfer<'_> {
    /// Stores all lines. `responses` yields the outcome of each batch that `submit` has accepted.
    /// It ends when `submit` has been dropped and no append is in flight. `close` is called if no
    /// append has failed.
    pub(super) fn run(
        self,
        lines: Lines,
        mut submit: impl Submit,
        responses: impl Iterator<Item = Response>,
        close: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let Transfer { args, input, terminal, publisher, buffer, .. } = self;
        let reads_buffer = buffer.is_some();
        let is_stream = args.stream.is_some();
        let gate = Gate::new(move |lines: &[&[u8]], next_line: u64| {
            if !lines.is_empty() {
                return submit(lines, next_line);
            }
            // An empty batch means that the lines before `next_line` were skipped.
            match &buffer {
                None => Ok(Submitted::Accepted),
                // A stream allows gaps, so the skipped lines simply count as sent.
                Some(buffer) if is_stream => {
                    buffer.record_sent(next_line);
                    Ok(Submitted::Accepted)
                }
                // In a plain log, a producer's sequence numbers must have no gaps. So this pass
                // ends, and the next one uses a new producer.
                Some(buffer) => {
                    buffer.record_skipped(next_line);
                    Ok(Submitted::Stopped)
                }
            }
        });
        // With a buffer, signals stop the thread that fills the buffer instead of this one.
        if !reads_buffer {
            terminal.handle_signals(&input.source, args.timeout(), gate.closer())?;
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
                    // Close on another thread: closing waits for a submit in progress, which may in
                    // turn wait for this thread to receive responses.
                    thread::spawn(gate.closer());
                }
            }
        }
        // Do not join the input thread after a failure: it may be blocked on the input.
        if tally.has_failed() {
            return tally.result(Ok(()));
        }

        let input_result = input_thread.join(terminal);
        // If both fail, the error of the log is reported: the log may be poisoned.
        tally.result(close().and(input_result))
    }
}

/// Holds the submit function, so that any thread can stop the input by dropping that function.
/// Clones share the function.
pub(super) struct Gate<S> {
    /// `None` after the gate was closed.
    submit: Arc<Mutex<Option<S>>>,
}

impl<S: Submit> Gate<S> {
    pub(super) fn new(submit: S) -> Gate<S> {
        Gate { submit: Arc::new(Mutex::new(Some(submit))) }
    }

    /// Returns a function that closes the gate.
    pub(super) fn closer(&self) -> impl FnOnce() + Send + use<S> {
        let gate = self.clone();
        move || gate.close()
    }

    /// Waits for a submit in progress, and drops the submit function. The iterator of responses
    /// then ends as soon as no append is in flight.
    fn close(&self) {
        drop(self.submit.lock().take());
    }

    fn submit(&self, lines: &[&[u8]], next_line: u64) -> Result<Submitted, Failure> {
        match &mut *self.submit.lock() {
            Some(submit) => submit(lines, next_line),
            None => Ok(Submitted::Stopped),
        }
    }
}

impl<S> Clone for Gate<S> {
    fn clone(&self) -> Gate<S> {
        Gate { submit: Arc::clone(&self.submit) }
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
