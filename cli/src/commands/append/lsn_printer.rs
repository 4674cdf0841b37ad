//! Prints the LSNs of acknowledged records, for `--print-lsn`.
//!
//! A separate thread prints, so a slow reader of standard output delays neither the input nor the
//! log. Other threads *publish* LSNs, which queues them for printing. The queue holds LSN ranges,
//! and adjacent ranges are merged. With `--server`, appends by other clients leave gaps between
//! ranges.
//!
//! Invariants
//!  LSNPRINTER-1. Only published LSNs are printed, each once, in order.
//!                Test: `ranges_are_printed_once_in_order`.
//!
//! Crash: the output is not buffered, so an LSN that was printed is not lost with the process.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;
use std::thread::JoinHandle;

use cairnlog_engine::LsnRange;
use parking_lot::{Condvar, Mutex};

use crate::exit::{Context, Failure};
use crate::output;

/// Maximum number of LSNs in one write.
const LINES_MAX: u64 = 4096;

/// The handle of the thread that prints.
#[derive(Debug)]
pub(super) struct LsnPrinter {
    publisher: Arc<Publisher>,
    thread: JoinHandle<io::Result<()>>,
}

impl LsnPrinter {
    pub(super) fn start() -> Result<LsnPrinter, Failure> {
        let stdout = output::raw_stdout()?;
        let publisher = Arc::new(Publisher::default());
        let thread_publisher = Arc::clone(&publisher);
        let thread = std::thread::Builder::new()
            .name("acks".to_owned())
            .spawn(move || print(&thread_publisher, stdout))
            .context("cannot start a thread")?;
        Ok(LsnPrinter { publisher, thread })
    }

    pub(super) fn publisher(&self) -> Arc<Publisher> {
        Arc::clone(&self.publisher)
    }

    /// Prints the remaining LSNs and stops the thread. A closed pipe is not an error.
    pub(super) fn finish(self) -> Result<(), Failure> {
        self.publisher.state.lock().finished = true;
        self.publisher.changed.notify_one();
        match self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::output(error)),
            _ => Ok(()),
        }
    }
}

fn print(publisher: &Publisher, mut stdout: File) -> io::Result<()> {
    let mut text = Vec::new();
    while let Some(lsns) = publisher.next_range() {
        text.clear();
        for lsn in lsns {
            writeln!(text, "{lsn}")?;
        }
        stdout.write_all(&text)?;
    }
    Ok(())
}

/// The queue through which other threads pass LSNs to the printer.
#[derive(Debug, Default)]
pub(super) struct Publisher {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Acknowledged LSNs that are not printed yet, in order. Adjacent ranges are merged.
    ranges: VecDeque<Range<u64>>,
    /// The exclusive end of the published LSNs. 0 until the first range is published.
    published_end: u64,
    finished: bool,
}

impl Publisher {
    /// Queues the LSNs of acknowledged records for printing.
    pub(super) fn publish(&self, lsns: &LsnRange) {
        let mut state = self.state.lock();
        let start = lsns.start.get();
        let end = lsns.end.get();
        // With `--ack buffered`, LSNs are published before they are durable. A full disk can roll
        // these records back, and their LSNs are then reassigned. The command is about to fail in
        // that case; do not print the LSNs twice.
        if start < state.published_end || start == end {
            return;
        }
        match state.ranges.back_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => state.ranges.push_back(start..end),
        }
        state.published_end = end;
        drop(state);
        self.changed.notify_one();
    }

    /// Waits for LSNs to print, and returns up to [`LINES_MAX`] of them. Returns `None` once the
    /// printer is finished and the queue is empty.
    fn next_range(&self) -> Option<Range<u64>> {
        let mut state = self.state.lock();
        while state.ranges.is_empty() && !state.finished {
            self.changed.wait(&mut state);
        }
        let Range { start, end } = state.ranges.pop_front()?;
        let split = end.min(start + LINES_MAX);
        if split < end {
            state.ranges.push_front(split..end);
        }
        Some(start..split)
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Lsn;

    use super::*;

    #[test]
    fn ranges_are_printed_once_in_order() {
        let publisher = Publisher::default();
        for (start, end) in [(5, 7), (7, 9), (7, 8), (20, 20), (20, 20 + LINES_MAX + 1)] {
            publisher.publish(&(Lsn::new(start)..Lsn::new(end)));
        }
        publisher.state.lock().finished = true;
        let taken: Vec<_> = std::iter::from_fn(|| publisher.next_range()).collect();
        assert_eq!(taken, [5..9, 20..20 + LINES_MAX, 20 + LINES_MAX..21 + LINES_MAX]);
    }
}
