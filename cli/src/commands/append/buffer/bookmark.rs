//! Keeps the [`Bookmark`] of a buffer: the idempotent producer that sends the lines, and how many
//! lines the servers have stored.
//!
//! The servers deduplicate by number, not by content. In a plain log that number is the producer's
//! sequence; in a stream it is the producer's epoch, used as a line counter. A buffer may have been
//! cloned, for example with a machine image, and a clone cannot be told from the original. So each
//! run of the command gives its new lines numbers that no other run uses:
//!
//! | found at startup | new lines get |
//! | --- | --- |
//! | unsent lines | a new producer. The unsent lines keep theirs, which all copies share |
//! | none, for a log | a new producer |
//! | none, for a stream | the same producer, from a random higher epoch on |
//!
//! A stream accepts only 1,000 producers per week, which a command that starts every minute would
//! exhaust. If two copies continue with the same producer, the stream fences the lower epoch, and
//! that copy switches to a new producer.
//!
//! Invariants
//!  BOOKMARK-1. A line counts as stored only if the servers got that line.
//!          Test: `a_copy_of_a_buffer_loses_no_line` in tests/commands/buffer.rs.

use std::hash::{BuildHasher, RandomState};

use serde::{Deserialize, Serialize};

/// The largest random jump of the epoch at a restart.
const EPOCH_JUMP_MAX: u64 = 1 << 48;
/// A new producer is used once the epoch exceeds this limit, which takes about 32,000 restarts.
const FIRST_EPOCH_MAX: u64 = 1 << 62;
/// If the servers are at most this many lines past the end of a bookmark, assume that the buffer
/// from which this one was copied kept sending. A random epoch jump lands in this range with a
/// probability of 1 in 16 million.
const CONTINUED_LINES_MAX: u64 = 1 << 24;

/// The sending position of a buffer. Lines are numbered from 0, from the buffer's first line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::commands::append) struct Bookmark {
    /// The id of the producer that sends the lines starting at `base`.
    id: u128,
    /// The number of the first line that this producer sends.
    base: u64,
    /// The servers have all lines before this one.
    sent: u64,
    /// Overrides `id` when sending to a stream. Older versions of the command ignore this field and
    /// use `id`. The stream has never seen `id`, so they cannot mistake an earlier epoch for a line
    /// count.
    #[serde(default)]
    continued: Option<Continued>,
    /// The first line that was added by a later run, and so needs another producer.
    #[serde(default)]
    end: Option<u64>,
}

/// A producer that is reused from an earlier run, and that the stream already knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Continued {
    id: u128,
    /// The epoch at the line `base`.
    epoch: u64,
}

/// A random number. Each `RandomState` has different keys, so even the hash of `()` varies.
fn random() -> u64 {
    RandomState::new().hash_one(())
}

impl Bookmark {
    /// A new producer, for the lines from `sent` on.
    pub(super) fn new(sent: u64) -> Bookmark {
        Bookmark { id: random().into(), base: sent, sent, continued: None, end: None }
    }

    /// The producer id to use when appending to a plain log.
    pub(in crate::commands::append) fn id(&self) -> u128 {
        self.id
    }

    /// The first line that the servers are not known to have.
    pub(in crate::commands::append) fn sent(&self) -> u64 {
        self.sent
    }

    pub(super) fn set_sent(&mut self, next_line: u64) {
        self.sent = next_line;
    }

    /// The first line that needs another producer. `None` if this producer sends all lines.
    pub(super) fn end(&self) -> Option<u64> {
        self.end
    }

    /// The producer name to use when appending to a stream.
    pub(in crate::commands::append) fn producer(&self) -> String {
        format!("append-{:x}", self.id_in_stream())
    }

    fn id_in_stream(&self) -> u128 {
        self.continued.map_or(self.id, |continued| continued.id)
    }

    /// The producer's epoch at line `base` in a stream. Always 0 in a plain log.
    fn first_number(&self) -> u64 {
        self.continued.map_or(0, |continued| continued.epoch)
    }

    /// The number that the servers report once they have stored all lines before `line`: the next
    /// sequence in a log, or the producer's epoch in a stream.
    pub(in crate::commands::append) fn number_at(&self, line: u64) -> u64 {
        self.first_number().saturating_add(line.saturating_sub(self.base))
    }

    /// Returns the bookmark to use after a restart. `buffer_end` is the number of the line after
    /// the last buffered one, and `stream` is the destination of new lines.
    pub(super) fn restarted(self, buffer_end: u64, stream: Option<&str>) -> Bookmark {
        // Unsent lines keep their producer, but it must not send lines that are added later.
        if self.sent < buffer_end {
            return Bookmark { end: Some(self.end.unwrap_or(buffer_end).min(buffer_end)), ..self };
        }
        // All lines were sent. Jump ahead at random, so that clones choose different epochs.
        let epoch = self.number_at(self.sent).saturating_add(1 + random() % EPOCH_JUMP_MAX);
        if stream.is_none() || self.end.is_some() || epoch > FIRST_EPOCH_MAX {
            return Bookmark::new(buffer_end);
        }
        Bookmark {
            continued: Some(Continued { id: self.id_in_stream(), epoch }),
            ..Bookmark::new(buffer_end)
        }
    }

    /// Returns the bookmark reconciled with `number`, which the servers have reported for its
    /// producer. `buffer_end` is the number of the line after the last buffered one.
    pub(super) fn confirmed(self, number: u64, buffer_end: u64) -> Bookmark {
        let stored = self.base.saturating_add(number.saturating_sub(self.first_number()));
        if (self.sent..=self.end.unwrap_or(buffer_end)).contains(&stored) {
            return Bookmark { sent: stored, ..self };
        }
        match self.end {
            // This buffer is a clone, and the original has already sent all lines that they share.
            Some(producer_end)
                if stored > producer_end && stored - producer_end <= CONTINUED_LINES_MAX =>
            {
                Bookmark::new(producer_end)
            }
            // The servers have forgotten the producer, their log was rolled back, or a clone of
            // this buffer has taken over the producer.
            _ => Bookmark::new(self.sent),
        }
    }

    /// Whether all lines of this producer were sent, so that later lines need a new producer.
    pub(super) fn is_finished(&self) -> bool {
        self.end.is_some_and(|end| self.sent >= end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: Option<&str> = Some("events");

    /// Has sent `sent` lines under one producer.
    fn after(sent: u64) -> Bookmark {
        Bookmark { sent, ..Bookmark::new(0) }
    }

    #[test]
    fn a_stream_keeps_its_producer_through_many_starts() {
        let first = after(3);
        let mut bookmark = first;
        for end in 3..10_000 {
            let number = bookmark.number_at(end);
            bookmark = bookmark.restarted(end, STREAM);
            assert!(bookmark.producer() == first.producer() && bookmark.number_at(end) > number);
            // The stream does not know the new epochs yet.
            assert_eq!(bookmark.confirmed(number, end + 1), bookmark);
            bookmark.sent += 1;
        }
        let worn = Bookmark {
            continued: Some(Continued { id: first.id, epoch: FIRST_EPOCH_MAX }),
            ..first
        };
        assert_ne!(worn.restarted(3, STREAM).producer(), first.producer());
        assert_ne!(first.restarted(3, None).producer(), first.producer());
    }

    #[test]
    fn the_lines_of_another_copy_confirm_nothing() {
        let image = after(7);
        let starts = [image.restarted(7, STREAM), image.restarted(7, STREAM)];
        for (own, other) in [(starts[0], starts[1]), (starts[1], starts[0])] {
            assert_eq!(own.confirmed(other.number_at(30), 50).sent, 7);
            let again = own.restarted(50, STREAM);
            assert_eq!(again.confirmed(other.number_at(30), 90).sent, 7);
            assert_eq!(again.confirmed(other.number_at(80), 90).sent, 7);
        }
    }

    #[test]
    fn the_original_confirms_only_the_lines_that_were_copied() {
        let copy = after(7).restarted(20, STREAM).restarted(60, STREAM);
        assert_eq!(copy.confirmed(12, 90), Bookmark { sent: 12, ..copy });
        assert!(copy.confirmed(20, 90).is_finished());
        let passed = copy.confirmed(45, 90);
        assert!(passed.sent == 20 && passed.id != copy.id);
    }

    #[test]
    fn a_bookmark_without_epoch_and_end_is_read() {
        let bookmark: Bookmark = serde_json::from_str(r#"{"id":255,"base":4,"sent":9}"#).unwrap();
        assert_eq!(bookmark.producer(), "append-ff");
        assert_eq!(bookmark.restarted(30, STREAM).confirmed(11, 40).sent, 15);
    }
}
