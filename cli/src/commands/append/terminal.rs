//! What `append` shows to a person at a terminal: how to end the input, the progress of a file, and
//! a summary. Also handles signals, with or without a terminal.
//!
//! Invariants
//!  TERMINAL-1. No line is submitted after Ctrl-C, and the summary counts all earlier lines.
//!              Test: `ctrl_c_says_how_many_records_are_stored` in tests/commands/terminal.rs.
//!  TERMINAL-2. If the input is a pipe, its writer gets a grace period after a signal. What it
//!              still writes is stored.
//!              Test: `what_a_service_says_while_it_stops_is_stored` in tests/commands/terminal.rs.
//!
//! Bounds: after Ctrl-C the command ends within [`RESPONSES_TIMEOUT`], or immediately after a
//! second Ctrl-C.

use std::fmt;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_engine::LsnRange;
use parking_lot::Mutex;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

use super::source::Source;
use super::tally::Stored;
use crate::exit::{Context, Failure};
use crate::output::print_message;
use crate::progress::Progress;
use crate::signals;

/// How long to wait for the appends in flight after Ctrl-C.
const RESPONSES_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two checks for a second Ctrl-C.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
struct State {
    /// Number of records that are stored.
    records: u64,
    /// The LSNs from the first stored record to the last, which may include records of other
    /// clients. `None` for a stream.
    lsns: Option<LsnRange>,
    /// The first signal that was received.
    signal: Option<i32>,
    /// Whether a signal has stopped the input.
    is_stopped: bool,
}

impl State {
    fn add(&mut self, stored: &Stored) {
        self.records += stored.records;
        if let Some(lsns) = &stored.lsns {
            let start =
                self.lsns.as_ref().map_or(lsns.start, |earlier| earlier.start.min(lsns.start));
            self.lsns = Some(start..lsns.end);
        }
    }
}

/// Formats the summary, for example `3 records stored, LSN 7 to 9`.
impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let records = self.records;
        write!(f, "{records} record{} stored", if records == 1 { "" } else { "s" })?;
        let Some(lsns) = &self.lsns else { return Ok(()) };
        if records == 0 {
            return Ok(());
        }
        let first = lsns.start;
        let span = lsns.end.since(lsns.start);
        match span {
            1 => write!(f, ", LSN {first}"),
            _ if span == records => write!(f, ", LSN {first} to {}", first.plus(span - 1)),
            _ => write!(f, " between LSN {first} and {}", first.plus(span - 1)),
        }
    }
}

/// Prints interactive messages and handles signals. Clones share their state.
#[derive(Clone)]
pub(super) struct Terminal {
    state: Arc<Mutex<State>>,
    /// Whether standard error is a terminal. Otherwise only signals are reported.
    is_terminal: bool,
    progress: Progress,
}

impl Terminal {
    pub(super) fn new(source: &Source) -> Terminal {
        let is_terminal = io::stderr().is_terminal();
        Terminal { state: Arc::default(), is_terminal, progress: source.progress().clone() }
    }

    fn print_if_terminal(&self, message: impl fmt::Display) {
        if self.is_terminal {
            print_message(message);
        }
    }

    /// Reports that the log was created, so that the user notices a mistyped directory.
    pub(super) fn report_new_log(&self, directory: &Path) {
        self.print_if_terminal(format_args!("created a new log in {}", directory.display()));
    }

    /// Adds stored records to the summary.
    pub(super) fn add(&self, stored: &Stored) {
        self.state.lock().add(stored);
    }

    /// Removes records from the summary that the servers have lost.
    pub(super) fn remove(&self, records: u64) {
        let mut state = self.state.lock();
        state.records = state.records.saturating_sub(records);
    }

    /// Shows how to end the input if a person types it, and starts to handle signals.
    ///
    /// From now on, Ctrl-C calls `stop_input`, after which the command ends in its usual way. If
    /// the input is a pipe, SIGTERM does the same, and the writer first gets twice `timeout` to end
    /// by itself.
    pub(super) fn handle_signals(
        &self,
        source: &Source,
        timeout: Duration,
        stop_input: impl FnOnce() + Send + 'static,
    ) -> Result<(), Failure> {
        if source.is_interactive() {
            self.print_if_terminal("type one record per line, and press Ctrl-D to finish");
        }
        let is_pipe = source.is_pipe();
        let mut handled_signals = if is_pipe { vec![SIGINT, SIGTERM] } else { vec![SIGINT] };
        // A background job of a script ignores SIGINT, and must keep doing so.
        handled_signals.retain(|signal| !signals::is_ignored(*signal));
        if handled_signals.is_empty() || !(is_pipe || self.is_terminal) {
            return Ok(());
        }

        let signals = Signals::new(handled_signals).context("cannot listen for signals")?;
        let grace_period = is_pipe.then_some(2 * timeout);
        let terminal = self.clone();
        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || terminal.run_signal_thread(signals, grace_period, stop_input))
            .context("cannot start a thread")?;
        Ok(())
    }

    /// The body of the signal thread. If the command finishes in time, the process exits while this
    /// function is still waiting. `grace_period` is how long the writer of a pipe may keep writing.
    fn run_signal_thread(
        &self,
        mut signals: Signals,
        grace_period: Option<Duration>,
        stop_input: impl FnOnce() + Send + 'static,
    ) {
        let Some(signal) = signals.forever().next() else { return };
        self.state.lock().signal = Some(signal);

        let has_second_signal = match grace_period {
            Some(period) => wait_for_signal(&mut signals, period),
            None => false,
        };
        if !has_second_signal {
            self.state.lock().is_stopped = true;
            stop_input();
            // The timeout and a second signal both lead to the exit below.
            wait_for_signal(&mut signals, RESPONSES_TIMEOUT);
        }
        self.exit_with_signal(
            signal,
            &self.state.lock(),
            "; the last lines were not acknowledged, and may or may not be stored",
        );
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().is_stopped
    }

    /// Removes the progress bar, before an error is printed.
    pub(super) fn clear_progress(&self) {
        self.progress.clear();
    }

    /// Prints the summary. After Ctrl-C this ends the process.
    pub(super) fn finish(&self) {
        let state = self.state.lock();
        // After SIGTERM, exit normally if the input ended within the grace period.
        if let Some(signal) = state.signal
            && (state.is_stopped || signal == SIGINT)
        {
            self.exit_with_signal(signal, &state, "");
        }
        self.clear_progress();
        self.print_if_terminal(&*state);
    }

    /// Prints the summary and terminates the process with `signal`, so that a calling shell script
    /// is interrupted too.
    fn exit_with_signal(&self, signal: i32, state: &State, suffix: &str) {
        self.clear_progress();
        if self.is_terminal {
            // The terminal has written `^C` on this line.
            eprintln!();
        }
        print_message(format_args!("interrupted: {state}{suffix}"));
        // For SIGINT and SIGTERM, this terminates the process and does not return.
        let _ = emulate_default_handler(signal);
    }
}

/// Waits for a signal. Returns `false` if none arrives within `timeout`.
fn wait_for_signal(signals: &mut Signals, timeout: Duration) -> bool {
    let start = Instant::now();
    while start.elapsed() < timeout {
        if signals.pending().next().is_some() {
            return true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    false
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Lsn;

    use super::*;

    #[test]
    fn the_summary_names_the_lsns() {
        let summary = |ranges: &[(u64, u64)]| {
            let mut stored = State::default();
            for (start, end) in ranges {
                let lsns = Lsn::new(*start)..Lsn::new(*end);
                stored.add(&Stored::in_log(lsns, cairnlog_replication::Ack::Local));
            }
            stored.to_string()
        };
        assert_eq!(summary(&[]), "0 records stored");
        assert_eq!(summary(&[(7, 8)]), "1 record stored, LSN 7");
        assert_eq!(summary(&[(7, 9), (9, 11)]), "4 records stored, LSN 7 to 10");
        assert_eq!(summary(&[(7, 9), (20, 21)]), "3 records stored between LSN 7 and 20");
    }
}
