//! Reads the lines of a buffer for one pass, and finds out which lines damage has destroyed.
//!
//! A pass sends lines under one producer. It ends before a line that needs another one.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_engine::{Log, Lsn, ReadError, Tail};

use super::LOOK_INTERVAL;
use crate::commands::append::input::Pause;

/// The lines of a buffer as text, until no more are added.
pub(super) struct Kept {
    pub(super) tail: Tail,
    /// The first line of this pass.
    pub(super) start: Lsn,
    /// The first line that is not for this pass.
    pub(super) end: Lsn,
    pub(super) text: VecDeque<u8>,
    /// Lives until the last line is in the log.
    pub(super) filling: Weak<()>,
    /// Set when the last line of the input was read.
    pub(super) is_drained: Arc<AtomicBool>,
}

impl Read for Kept {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut wait = LOOK_INTERVAL;
        while self.text.len() < buffer.len() && self.tail.next_lsn() < self.end {
            // Looked at first, so that no line is missed.
            let is_over = self.filling.strong_count() == 0;
            match self.tail.next_timeout(wait) {
                Ok(Some(line)) => {
                    self.text.extend(line.bytes());
                    self.text.push_back(b'\n');
                    wait = Duration::ZERO;
                }
                Ok(None) if !self.text.is_empty() => break,
                Ok(None) if is_over => {
                    self.is_drained.store(true, Ordering::Relaxed);
                    return Ok(0);
                }
                Ok(None) => {}
                // The next pass reports it, after the lines before it are sent.
                Err(_) if self.tail.next_lsn() > self.start => self.end = self.tail.next_lsn(),
                Err(error) => return Err(io::Error::other(format!("its buffer: {error}"))),
            }
        }
        if self.text.is_empty() {
            return Err(io::Error::other(Pause));
        }
        self.text.read(buffer)
    }
}

/// What a read of one line finds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    /// The line, or the end of the buffer.
    NoDamage,
    DamageUpTo(Lsn),
    /// Nothing can be read in the rest of the segment with this number.
    DamagedRest(u64),
}

fn look_at(log: &Log, line: Lsn) -> Result<Found, ReadError> {
    let mut records = log.iter(line..)?;
    match records.next() {
        None | Some(Ok(_)) => Ok(Found::NoDamage),
        Some(Err(ReadError::Lost { range })) => Ok(Found::DamageUpTo(range.end)),
        Some(Err(ReadError::Corrupt(damage))) => {
            Ok(records.damaged_to().map_or(Found::DamagedRest(damage.segment), Found::DamageUpTo))
        }
        Some(Err(ReadError::Missing { segment, .. })) => Ok(Found::DamagedRest(segment)),
        // A disk that fails to read may recover, so its lines are not discarded.
        Some(Err(error)) => Err(error),
    }
}

/// If this line is destroyed: the first one after its damaged place.
pub(super) fn end_of_damage(log: &Log, line: Lsn) -> Result<Option<Lsn>, ReadError> {
    let found = look_at(log, line)?;
    match found {
        Found::NoDamage => return Ok(None),
        Found::DamageUpTo(end) => return Ok(Some(end)),
        Found::DamagedRest(_) => {}
    }
    // A binary search for the end of the segment: each look may read all of it.
    let mut damaged = line;
    let mut end = log.durable_lsn();
    while end.since(damaged) > 1 {
        let middle = damaged.plus(end.since(damaged) / 2);
        if look_at(log, middle)? == found {
            damaged = middle;
        } else {
            end = middle;
        }
    }
    Ok(Some(end))
}
