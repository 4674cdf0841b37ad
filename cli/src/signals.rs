//! Async handling of the signals that stop a command, and detection of signals that this process
//! inherited as ignored.

use std::time::{Duration, Instant};

use signal_hook::consts::SIGHUP;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::{Context, Failure};

/// Signals that arrive within this window count as a single signal.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(500);

/// Whether this process inherited the signal as ignored, as it does under `nohup` or as a
/// background job of a script. Always `false` on systems other than Linux.
pub(crate) fn is_ignored(number: i32) -> bool {
    // Signal 1 is the lowest bit.
    ignored_mask().is_some_and(|mask| (mask >> (number - 1)) & 1 == 1)
}

fn ignored_mask() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

/// Listens for SIGTERM, SIGINT and SIGHUP. SIGHUP arrives when the terminal is closed.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// `None` if the process was started with SIGHUP ignored, as `nohup` does.
    hangup: Option<Signal>,
}

impl Signals {
    pub(crate) fn new() -> Result<Signals, Failure> {
        let hangup = if is_ignored(SIGHUP) { None } else { Some(listen(SignalKind::hangup())?) };
        let terminate = listen(SignalKind::terminate())?;
        let interrupt = listen(SignalKind::interrupt())?;
        Ok(Signals { terminate, interrupt, hangup })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = hangup => {}
        }
    }

    /// Waits for a signal that is not a duplicate of the one that has just arrived. Duplicates are
    /// common, because `timeout` and terminals signal both the process and its group.
    pub(crate) async fn next_distinct(&mut self) {
        let window_end = Instant::now() + DUPLICATE_WINDOW;
        loop {
            self.next().await;
            if Instant::now() > window_end {
                break;
            }
        }
    }
}

fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).context("cannot listen for signals")
}
