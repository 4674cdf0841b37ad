//! The newest pieces of the log, for sending them to followers while they are written.
//!
//! Holds segment headers and batches in log order, durable or not. A reader that falls behind the
//! bound reads segments instead.
//!
//! Invariants
//!  F1. Pieces follow each other without a gap.                                  asserted in `push`
//!  F2. Never notify while holding the committer's lock: the woken thread takes that lock first.
//!                                                        test `readers_of_the_buffer_are_notified`
//!                                                        in tests/replica
//!
//! Bounds: `bytes_max` bytes of pieces, besides dropped pieces that readers still hold. Threads:
//! the writer pushes, any read.

use std::collections::VecDeque;
use std::sync::OnceLock;

use super::scan::LogPosition;
use crate::disk::Shared;
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, Ordering};

/// A segment's header block, or whole batches.
#[derive(Clone, Debug)]
pub struct BufferedPiece {
    /// The position that this piece continues.
    pub(crate) after: LogPosition,
    /// The position after this piece.
    pub end: LogPosition,
    /// The bytes as on disk.
    pub bytes: Shared,
}

/// What the buffer holds after a position.
#[derive(Debug)]
pub enum BufferRead {
    /// The next pieces.
    Pieces(Vec<BufferedPiece>),
    /// Nothing yet: the position is the end of the log.
    AtEnd,
    /// No piece in memory starts at the position: read the segments.
    Gone,
}

/// An event for code that sends the log to other nodes; see [`Replica::notify`].
///
/// [`Replica::notify`]: crate::Replica::notify
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogEvent {
    /// New pieces are in the buffer.
    Placed,
    /// More records are durable, or records were refused because no segment was available. Their
    /// tickets say which.
    Settled,
    /// The log has failed.
    Failed,
}

/// A callback for [`LogEvent`].
pub(crate) type Notify = Box<dyn Fn(LogEvent) + Send + Sync>;

/// See the module documentation.
#[derive(Default)]
pub(crate) struct ReplicationBuffer {
    bytes_max: usize,
    state: Mutex<State>,
    /// Pieces were pushed that readers were not notified of.
    is_unannounced: AtomicBool,
    notify: OnceLock<Notify>,
}

#[derive(Default)]
struct State {
    pieces: VecDeque<BufferedPiece>,
    bytes: usize,
    end: LogPosition,
    /// The greatest end (segment, offset) of a piece that was read since the last restart.
    read_end: (u64, u64),
}

impl ReplicationBuffer {
    /// Creates an empty buffer at `end`. With `bytes_max` 0 it keeps nothing.
    pub(crate) fn new(bytes_max: usize, end: LogPosition) -> ReplicationBuffer {
        let state = State { end, ..State::default() };
        ReplicationBuffer { bytes_max, state: Mutex::new(state), ..ReplicationBuffer::default() }
    }

    /// Sets the callback. Returns false if there already is one, which then stays. Appending
    /// threads call it, so it must be quick.
    pub(crate) fn set_notify(&self, notify: Notify) -> bool {
        self.notify.set(notify).is_ok()
    }

    /// Adds a piece. Readers are notified by [`ReplicationBuffer::announce`].
    pub(crate) fn push(&self, end: LogPosition, bytes: &Shared) {
        if self.bytes_max == 0 {
            return;
        }
        let mut state = self.state.lock();
        let after = std::mem::replace(&mut state.end, end);
        let is_next = (end.segment, end.offset) > (after.segment, after.offset);
        assert!(is_next, "F1: {end:?} behind {after:?}");
        state.bytes += bytes.len();
        state.pieces.push_back(BufferedPiece { after, end, bytes: bytes.clone() });
        while state.bytes > self.bytes_max {
            let Some(dropped) = state.pieces.pop_front() else { break };
            state.bytes -= dropped.bytes.len();
        }
        drop(state);
        self.is_unannounced.store(true, Ordering::SeqCst);
    }

    /// Notifies readers of the pieces pushed since the last call.
    pub(crate) fn announce(&self) {
        if self.take_unannounced() {
            self.tell(LogEvent::Placed);
        }
    }

    /// Returns whether pieces were pushed since the last call of this or
    /// [`ReplicationBuffer::announce`]. The caller then notifies the readers.
    pub(crate) fn take_unannounced(&self) -> bool {
        // Read first: appenders then share the cache line.
        self.is_unannounced.load(Ordering::SeqCst)
            && self.is_unannounced.swap(false, Ordering::SeqCst)
    }

    pub(crate) fn tell(&self, news: LogEvent) {
        if let Some(notify) = self.notify.get() {
            notify(news);
        }
    }

    /// Drops all pieces. The log ends at `end` from now on.
    pub(crate) fn restart(&self, end: LogPosition) {
        let mut state = self.state.lock();
        *state = State { end, ..State::default() };
    }

    /// Restarts at `end`, unless a piece after it was read. Returns whether it did.
    pub(crate) fn take_back(&self, end: LogPosition) -> bool {
        let mut state = self.state.lock();
        let is_unread = state.read_end <= (end.segment, end.offset);
        if is_unread {
            *state = State { end, ..State::default() };
        }
        is_unread
    }

    /// The pieces after a position: at least one, and at most `bytes_max` bytes if there are
    /// several.
    pub(crate) fn read(&self, from: (u64, u64), bytes_max: usize) -> BufferRead {
        let mut state = self.state.lock();
        if from == (state.end.segment, state.end.offset) {
            return BufferRead::AtEnd;
        }
        let place = |piece: &BufferedPiece| (piece.after.segment, piece.after.offset);
        let Ok(first) = state.pieces.binary_search_by_key(&from, place) else {
            return BufferRead::Gone;
        };
        let mut pieces = Vec::new();
        let mut bytes = 0;
        for piece in state.pieces.range(first..) {
            bytes += piece.bytes.len();
            if !pieces.is_empty() && bytes > bytes_max {
                break;
            }
            pieces.push(piece.clone());
        }
        let read_end = pieces.last().map(|piece| (piece.end.segment, piece.end.offset));
        state.read_end = state.read_end.max(read_end.unwrap_or_default());
        BufferRead::Pieces(pieces)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Appendable;
    use crate::{Epoch, Lsn};

    fn place(segment: u64, offset: u64) -> LogPosition {
        LogPosition { segment, offset, lsn: Lsn::new(offset / 512), epoch: Epoch::new(1), link: 7 }
    }

    #[test]
    fn the_newest_pieces_follow_each_other() {
        let feed = ReplicationBuffer::new(3 * 512, LogPosition::default());
        let mut buffer = Appendable::alone(5 * 512);
        let places = [(1, 512), (1, 1024), (1, 1536), (2, 512), (2, 1024)];
        for (segment, offset) in places {
            buffer.pad_to(512);
            feed.push(place(segment, offset), &buffer.freeze());
        }
        assert!(matches!(feed.read((0, 0), 9000), BufferRead::Gone));
        assert!(matches!(feed.read((1, 700), 9000), BufferRead::Gone));
        assert!(matches!(feed.read((2, 1024), 9000), BufferRead::AtEnd));
        let BufferRead::Pieces(pieces) = feed.read((1, 1024), 1024) else {
            panic!("they are there")
        };
        assert_eq!(pieces.iter().map(|p| p.end.offset).collect::<Vec<_>>(), [1536, 512]);
        assert_eq!(pieces[1].after, place(1, 1536));
        feed.restart(place(1, 512));
        assert!(matches!(feed.read((1, 512), 1), BufferRead::AtEnd));
        assert!(matches!(feed.read((2, 512), 1), BufferRead::Gone));
    }
}
