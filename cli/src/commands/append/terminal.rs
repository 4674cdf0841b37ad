//! What `append` tells a person at a terminal: how to end the input, the progress of a file, and a
//! summary. And what it does at signals, also without a terminal. [`Outage`] decides whether to
//! wait for servers that take no lines for a while, and tells it.
//!
//! Invariants
//!  T1. After Ctrl-C no line is submitted, and the summary counts every line that was.
//!                                                     test
//!                                                     `ctrl_c_says_how_many_records_are_stored` in
//!                                                     tests/terminal.rs
//!  T2. If the input is a pipe, a signal leaves its writer time to end: what it still writes is
//!      stored.
//!                                                     test
//!                                                     `what_a_service_says_while_it_stops_is_stored`
//!                                                     in tests/terminal.rs
//!  O1. While the input is open, the command waits for servers. After that, the client's own time
//!      limit holds.
//!                                                            test `a_service_outlives_an_outage`
//!                                                            in tests/terminal.rs
//!
//! Bounds: after Ctrl-C the command ends within [`ANSWERS_MAX`], or at once at a second one.

use std::fmt;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_engine::LsnRange;
use cairnlog_replication::ClientError;
use parking_lot::Mutex;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

use super::answers::Stored;
use super::input::{Input, Source};
use crate::commands::connecting::outage::{OutageReporter, Wording};
use crate::exit::{Context, Failure};
use crate::output::{Progress, print_message};
use crate::signals;

/// Time for the answers to lines in flight after Ctrl-C.
const ANSWERS_MAX: Duration = Duration::from_secs(2);
/// Time between two looks for a second Ctrl-C.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
struct State {
    /// Number of records that are stored.
    records: u64,
    /// From the first one to the last, if they are not in a stream. Between them may be records of
    /// other clients.
    lsns: Option<LsnRange>,
    /// The signal that came.
    signal: Option<i32>,
    /// A signal has stopped the input.
    is_stopped: bool,
}

impl State {
    fn add(&mut self, stored: &Stored) {
        self.records += stored.records;
        if let Some(lsns) = &stored.lsns {
            let start = self.lsns.as_ref().map_or(lsns.start, |all| all.start);
            self.lsns = Some(start..lsns.end);
        }
    }
}

/// The summary.
impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let records = self.records;
        write!(f, "{records} record{} stored", if records == 1 { "" } else { "s" })?;
        let Some(lsns) = self.lsns.as_ref().filter(|_| records > 0) else { return Ok(()) };
        let first = lsns.start;
        let distance = lsns.end.since(lsns.start);
        match distance {
            1 => write!(f, ", LSN {first}"),
            _ if distance == records => write!(f, ", LSN {first} to {}", first.plus(distance - 1)),
            _ => write!(f, " between LSN {first} and {}", first.plus(distance - 1)),
        }
    }
}

/// The terminal of a person, if there is one.
#[derive(Clone)]
pub(super) struct Terminal {
    state: Arc<Mutex<State>>,
    /// Whether standard error is a terminal. Otherwise only signals are told.
    is_there: bool,
    progress: Progress,
}

impl Terminal {
    pub(super) fn new(input: &Input) -> Terminal {
        let is_there = io::stderr().is_terminal();
        Terminal { state: Arc::default(), is_there, progress: input.source.progress.clone() }
    }

    fn print(&self, message: impl fmt::Display) {
        if self.is_there {
            print_message(message);
        }
    }

    /// A mistyped directory is a new log too.
    pub(super) fn tell_new_log(&self, directory: &Path) {
        self.print(format_args!("made a new log in {}", directory.display()));
    }

    /// Counts records that are stored.
    pub(super) fn add(&self, stored: &Stored) {
        self.state.lock().add(stored);
    }

    /// Says how to end the input if a person types it. From now on, Ctrl-C calls `stop`, which ends
    /// the input. The command then ends in its usual way. If the input is a pipe, its writer has
    /// `input_max` to end before that, and SIGTERM does the same.
    pub(super) fn begin(
        &self,
        source: &Source,
        input_max: Duration,
        stop: impl FnOnce() + Send + 'static,
    ) -> Result<(), Failure> {
        if source.is_typed() {
            self.print("each line is a record; Ctrl-D ends");
        }
        let is_pipe = source.is_pipe;
        let mut caught = if is_pipe { vec![SIGINT, SIGTERM] } else { vec![SIGINT] };
        // A background job of a script is not the one to interrupt.
        caught.retain(|signal| !signals::is_ignored(*signal));
        if caught.is_empty() || !(is_pipe || self.is_there) {
            return Ok(());
        }
        let mut signals = Signals::new(caught).context("cannot listen for signals")?;
        let terminal = self.clone();
        let wait = move || {
            let Some(signal) = signals.forever().next() else { return };
            terminal.state.lock().signal = Some(signal);
            let mut comes_again = |most: Duration| {
                let start = Instant::now();
                while start.elapsed() < most {
                    if signals.pending().next().is_some() {
                        return true;
                    }
                    std::thread::sleep(LOOK_INTERVAL);
                }
                false
            };
            if !is_pipe || !comes_again(input_max) {
                terminal.state.lock().is_stopped = true;
                // `stop` may wait for a disk that does not answer.
                std::thread::spawn(stop);
                comes_again(ANSWERS_MAX);
            }
            terminal.end_by(signal, &terminal.state.lock(), "; the last lines have no answer yet");
        };
        let thread = std::thread::Builder::new().name("signals".to_owned());
        thread.spawn(wait).map(drop).context("start a thread")
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().is_stopped
    }

    /// Removes the progress bar, before an error is printed.
    pub(super) fn clear(&self) {
        self.progress.clone().clear();
    }

    /// Prints the summary. After Ctrl-C this ends the process.
    pub(super) fn finish(&self) {
        let state = self.state.lock();
        // After SIGTERM, a command that has stored everything succeeds.
        if let Some(signal) = state.signal.filter(|signal| state.is_stopped || *signal == SIGINT) {
            self.end_by(signal, &state, "");
        }
        self.clear();
        self.print(&*state);
    }

    /// Ends the process by the signal, so that a script in a shell ends as well.
    fn end_by(&self, signal: i32, state: &State, more: &str) {
        self.clear();
        if self.is_there {
            // The terminal has written `^C` on this line.
            eprintln!();
        }
        print_message(format_args!("interrupted: {state}{more}"));
        // Returns only for a signal that has no default.
        let _ = emulate_default_handler(signal);
    }
}

const OUTAGE: Wording =
    Wording { began: "no server has taken lines", ended: "the servers take lines again" };

#[derive(Clone)]
pub(super) struct Outage {
    source: Source,
    reporter: OutageReporter,
}

impl Outage {
    pub(super) fn new(source: Source, timeout: Duration) -> Outage {
        Outage { source, reporter: OutageReporter::new(OUTAGE, timeout) }
    }

    /// An attempt has failed. Returns whether to wait on.
    pub(super) fn note(&self, reason: &str) -> bool {
        let is_open = self.source.is_open();
        if is_open {
            self.reporter.note(reason);
        }
        is_open
    }

    /// The same for an error of the client.
    pub(super) fn note_error(&self, error: &ClientError) -> bool {
        let is_open = self.source.is_open();
        if is_open {
            self.reporter.note_error(error);
        }
        is_open
    }

    /// The servers take lines.
    pub(super) fn end(&self) {
        self.reporter.end();
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Lsn;

    use super::*;

    #[test]
    fn the_summary_names_the_lsns() {
        let told = |ranges: &[(u64, u64)]| {
            let mut stored = State::default();
            for (start, end) in ranges {
                let lsns = Lsn::new(*start)..Lsn::new(*end);
                stored.add(&Stored::in_log(lsns, cairnlog_replication::Ack::Local));
            }
            stored.to_string()
        };
        assert_eq!(told(&[]), "0 records stored");
        assert_eq!(told(&[(7, 8)]), "1 record stored, LSN 7");
        assert_eq!(told(&[(7, 9), (9, 11)]), "4 records stored, LSN 7 to 10");
        assert_eq!(told(&[(7, 9), (20, 21)]), "3 records stored between LSN 7 and 20");
    }
}
