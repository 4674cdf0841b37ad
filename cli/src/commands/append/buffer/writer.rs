//! Adds input lines to the buffer, the local log in which `append --buffer` spools them. Blocks
//! while the buffer is full.
//!
//! Bounds: [`BYTES_MAX`] on the disk. At that limit the command stops reading, which applies
//! backpressure to the program that writes the input.

use std::sync::Weak;
use std::time::{Duration, Instant};

use cairnlog_engine::errors::AppendError;

use super::{Buffer, POLL_INTERVAL};
use crate::commands::append::input::Submitted;
use crate::commands::append::source::Source;
use crate::exit::Failure;
use crate::output::print_message;

/// The maximum size of the buffer. It is tiny in unit tests, so that one segment fills it.
const BYTES_MAX: u64 = if cfg!(test) { 1 } else { 1 << 30 };
/// A shorter wait is not reported: a small buffer is full whenever the input is faster than the
/// servers.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(1);

pub(super) struct BufferWriter {
    pub(super) buffer: Buffer,
    pub(super) source: Source,
    /// How long to wait for free space after the input has ended.
    pub(super) timeout: Duration,
    /// Dangles once the main thread has stopped sending lines to the servers.
    pub(super) sender_token: Weak<()>,
}

/// What a full buffer waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitFor {
    /// Sending lines will free space.
    Servers,
    /// All lines are sent, so other files fill the disk.
    FreeSpace,
}

struct Wait {
    reason: WaitFor,
    since: Instant,
    is_reported: bool,
}

impl Wait {
    fn new(reason: WaitFor) -> Wait {
        Wait { reason, since: Instant::now(), is_reported: false }
    }
}

impl BufferWriter {
    /// Adds lines to the buffer. If the buffer is full, blocks until there is space or the sender
    /// has stopped.
    pub(super) fn add(&self, lines: &[&[u8]]) -> Result<Submitted, Failure> {
        let mut wait = Wait::new(WaitFor::Servers);
        while let Some(reason) = self.try_add(lines)? {
            if reason != wait.reason {
                wait = Wait::new(reason);
            }
            if self.sender_token.strong_count() == 0 {
                print_message(
                    "the rest of the input is discarded, because the buffer is full and sending \
                     to the servers has stopped",
                );
                return Ok(Submitted::Stopped);
            }
            // While the input is open, there is no time limit.
            let has_timed_out = wait.since.elapsed() > self.timeout && !self.source.is_open();
            if reason == WaitFor::FreeSpace && has_timed_out {
                let text = "the disk is full, and the rest of the input is not stored";
                let advice = "free some space, or use another --buffer";
                return Err(format!("{}: {text}: {advice}", self.buffer.directory.display()).into());
            }
            if !wait.is_reported && wait.since.elapsed() > REPORT_WAIT_AFTER {
                wait.is_reported = true;
                self.report_wait(reason);
            }

            // Saving the sending position also trims the lines that were sent, which frees space.
            // An error is ignored: the next iteration retries.
            let _ = self.buffer.save(&mut self.buffer.sending.lock());
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(Submitted::Accepted)
    }

    /// Returns `None` if the lines were added, and otherwise what to wait for.
    fn try_add(&self, lines: &[&[u8]]) -> Result<Option<WaitFor>, Failure> {
        let log = &self.buffer.log;
        if log.stats().segment_bytes > BYTES_MAX {
            return Ok(Some(WaitFor::Servers));
        }
        match log.append_batch(lines) {
            // The batch is empty if its only line was skipped.
            Ok(_) | Err(AppendError::Empty) => Ok(None),
            Err(AppendError::Full(_)) if self.buffer.unsent_lines() == 0 => {
                Ok(Some(WaitFor::FreeSpace))
            }
            Err(AppendError::Full(_)) => Ok(Some(WaitFor::Servers)),
            Err(error) => Err(error.into()),
        }
    }

    fn report_wait(&self, reason: WaitFor) {
        match reason {
            WaitFor::Servers => {
                print_message(
                    "the buffer is full: reading the input is paused until the servers accept \
                     more lines",
                );
            }
            WaitFor::FreeSpace => print_message(format_args!(
                "{}: the disk is full, although all buffered lines were sent: reading the input \
                 is paused until you free some space",
                self.buffer.directory.display()
            )),
        }
    }
}
