//! Reads the lines that `append --buffer` has spooled in its local log, for one pass.
//!
//! A pass is an attempt to send lines, with one connection and one idempotent producer. It ends at
//! the first line that needs a different producer.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::{Log, LsnRange, Tail};

use super::POLL_INTERVAL;
use crate::commands::append::input::Pause;

/// Yields the lines of a pass as text. Reports end of file when the user's input has ended and all
/// lines have been read. If the pass ends earlier, `read` fails with [`Pause`].
pub(super) struct PassReader {
    tail: Tail,
    /// The lines of this pass. A line that cannot be read ends the pass early.
    lsns: LsnRange,
    /// Bytes that were read from the log, and not returned yet.
    text: VecDeque<u8>,
    /// Dangles once the input thread has written its last line to the log.
    writer_token: Weak<()>,
    /// Set by this reader once it has returned the last line of the input.
    is_drained: Arc<AtomicBool>,
}

impl PassReader {
    pub(super) fn new(
        log: &Log,
        lsns: LsnRange,
        writer_token: Weak<()>,
        is_drained: Arc<AtomicBool>,
    ) -> Result<PassReader, ReadError> {
        let tail = log.tail(lsns.start)?;
        Ok(PassReader { tail, lsns, text: VecDeque::new(), writer_token, is_drained })
    }
}

impl Read for PassReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut wait = POLL_INTERVAL;
        while self.text.len() < buffer.len() && self.tail.next_lsn() < self.lsns.end {
            // Check before reading. In the opposite order, the writer could add a last line and
            // exit in between, and that line would be missed.
            let has_writer_ended = self.writer_token.strong_count() == 0;
            match self.tail.next_timeout(wait) {
                Ok(Some(line)) => {
                    self.text.extend(line.bytes());
                    self.text.push_back(b'\n');
                    // There is text to return now, so take only the lines that are already
                    // available.
                    wait = Duration::ZERO;
                }
                Ok(None) if !self.text.is_empty() => break,
                Ok(None) if has_writer_ended => {
                    self.is_drained.store(true, Ordering::Relaxed);
                    return Ok(0);
                }
                Ok(None) => {}
                // End this pass here, so that the earlier lines get sent. The next pass starts at
                // the unreadable line and handles it.
                Err(_) if self.tail.next_lsn() > self.lsns.start => {
                    self.lsns.end = self.tail.next_lsn()
                }
                Err(error) => {
                    return Err(io::Error::other(format!("cannot read the buffer: {error}")));
                }
            }
        }
        if self.text.is_empty() {
            return Err(io::Error::other(Pause));
        }
        self.text.read(buffer)
    }
}
