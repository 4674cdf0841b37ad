//! Keeps the newest writes in memory, so that a leader can send them to followers in parallel with
//! its own disk write.
//!
//! Holds segment headers and batches in log order, durable or not. A reader that needs older writes
//! reads the segments instead.
//!
//! Invariants
//!  REPLICATION-BUFFER-1. Writes follow each other without a gap. Asserted in `push`.
//!  REPLICATION-BUFFER-2. No event is sent under the lock `LogShared::state`, because the woken
//!                        thread would immediately block on that lock. Test:
//!                        `readers_of_the_buffer_are_notified`.
//!
//! Bounds: `bytes_max` bytes of writes, not counting evicted writes that readers still hold.
//!
//! Threads: the writer pushes; any number of threads read.

use std::collections::VecDeque;
use std::sync::OnceLock;

use super::scan::LogPosition;
use crate::disk::Shared;
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, Ordering};

/// A segment's header block, or whole batches.
#[derive(Clone, Debug)]
pub struct BufferedPiece {
    /// The position at which this write starts, which is the end of the previous write.
    pub(crate) after: LogPosition,
    /// The position after this write.
    pub end: LogPosition,
    /// The bytes as on disk.
    pub bytes: Shared,
}

/// What the buffer holds after a position.
#[derive(Debug)]
pub enum BufferRead {
    /// The next writes.
    Writes(Vec<BufferedPiece>),
    /// Nothing yet: the position is the end of the log.
    AtEnd,
    /// No write in memory starts at the position: read the segments.
    Gone,
}

/// An event for code that sends the log to other nodes; see [`Replica::notify`].
///
/// [`Replica::notify`]: crate::replica::Replica::notify
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogEvent {
    /// New writes are in the buffer.
    Placed,
    /// More records are durable, or records were refused because no segment was available. The
    /// ticket of each record has its result.
    Settled,
    /// The log has failed.
    Failed,
}

/// A callback for [`LogEvent`].
pub(crate) type Notify = Box<dyn Fn(LogEvent) + Send + Sync>;

/// The newest writes of the log, from which a leader sends to its followers.
#[derive(Default)]
pub(crate) struct ReplicationBuffer {
    bytes_max: usize,
    state: Mutex<State>,
    /// Set when a write is pushed, and cleared when the readers are notified.
    is_unannounced: AtomicBool,
    notify: OnceLock<Notify>,
}

#[derive(Default)]
struct State {
    writes: VecDeque<BufferedPiece>,
    bytes: usize,
    end: LogPosition,
    /// How far any reader has read since the last restart. Followers may have the data up to here.
    read_end: Address,
}

/// The sort key of a [`LogPosition`].
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Address {
    segment: u64,
    offset: u64,
}

impl Address {
    fn of(position: LogPosition) -> Address {
        Address { segment: position.segment, offset: position.offset }
    }
}

impl ReplicationBuffer {
    /// Creates an empty buffer at `end`. With `bytes_max` 0 it keeps nothing.
    pub(crate) fn new(bytes_max: usize, end: LogPosition) -> ReplicationBuffer {
        let state = State { end, ..State::default() };
        ReplicationBuffer { bytes_max, state: Mutex::new(state), ..ReplicationBuffer::default() }
    }

    /// Sets the callback. Returns false, and changes nothing, if a callback is already set.
    /// Appending threads run the callback, so it must be quick.
    pub(crate) fn set_notify(&self, notify: Notify) -> bool {
        self.notify.set(notify).is_ok()
    }

    /// Adds a write. Readers are notified by [`ReplicationBuffer::announce`].
    pub(crate) fn push(&self, end: LogPosition, bytes: &Shared) {
        if self.bytes_max == 0 {
            return;
        }

        let mut state = self.state.lock();
        let after = std::mem::replace(&mut state.end, end);
        assert!(
            Address::of(end) > Address::of(after),
            "REPLICATION-BUFFER-1: {end:?} must follow {after:?}"
        );
        state.bytes += bytes.len();
        state.writes.push_back(BufferedPiece { after, end, bytes: bytes.clone() });

        while state.bytes > self.bytes_max {
            let Some(dropped) = state.writes.pop_front() else { break };
            state.bytes -= dropped.bytes.len();
        }
        drop(state);

        self.is_unannounced.store(true, Ordering::SeqCst);
    }

    /// Notifies the readers if writes were pushed since the last call.
    pub(crate) fn announce(&self) {
        if self.take_unannounced() {
            self.send_event(LogEvent::Placed);
        }
    }

    /// Returns whether writes were pushed since the last call of this method or of
    /// [`ReplicationBuffer::announce`]. The caller then notifies the readers.
    pub(crate) fn take_unannounced(&self) -> bool {
        // Check with a plain load first: an unconditional swap would make appending threads contend
        // for the cache line.
        self.is_unannounced.load(Ordering::SeqCst)
            && self.is_unannounced.swap(false, Ordering::SeqCst)
    }

    pub(crate) fn send_event(&self, event: LogEvent) {
        if let Some(notify) = self.notify.get() {
            notify(event);
        }
    }

    /// Removes all writes, which must be durable: readers then get them from the segments.
    pub(crate) fn take_writes(&self) -> VecDeque<BufferedPiece> {
        let mut state = self.state.lock();
        state.bytes = 0;
        std::mem::take(&mut state.writes)
    }

    /// Drops the writes of a sealed segment, and of the earlier ones.
    pub(crate) fn evict_through(&self, segment: u64) {
        let mut state = self.state.lock();
        let count = state.writes.partition_point(|write| write.end.segment <= segment);
        let dropped_bytes: usize = state.writes.drain(..count).map(|write| write.bytes.len()).sum();
        state.bytes -= dropped_bytes;
    }

    /// Drops all writes. The log ends at `end` from now on.
    pub(crate) fn restart(&self, end: LogPosition) {
        let mut state = self.state.lock();
        *state = State { end, ..State::default() };
    }

    /// Like `restart`, but does nothing if a reader has already read past `end`. Returns whether it
    /// restarted.
    pub(crate) fn restart_if_unread(&self, end: LogPosition) -> bool {
        let mut state = self.state.lock();
        let is_unread = state.read_end <= Address::of(end);
        if is_unread {
            *state = State { end, ..State::default() };
        }
        is_unread
    }

    /// The writes after the position `from`, which is a segment and an offset: at least one write,
    /// and at most `bytes_max` bytes if there are several.
    pub(crate) fn read(&self, from: (u64, u64), bytes_max: usize) -> BufferRead {
        let (segment, offset) = from;
        let from = Address { segment, offset };

        let mut state = self.state.lock();
        if from == Address::of(state.end) {
            return BufferRead::AtEnd;
        }
        let first = state.writes.binary_search_by_key(&from, |write| Address::of(write.after));
        let Ok(first) = first else { return BufferRead::Gone };

        let mut writes = Vec::new();
        let mut bytes = 0;
        for write in state.writes.range(first..) {
            bytes += write.bytes.len();
            if !writes.is_empty() && bytes > bytes_max {
                break;
            }
            writes.push(write.clone());
        }

        if let Some(last) = writes.last() {
            state.read_end = state.read_end.max(Address::of(last.end));
        }
        BufferRead::Writes(writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Appendable;
    use crate::{Epoch, Lsn};

    fn position(segment: u64, offset: u64) -> LogPosition {
        LogPosition { segment, offset, lsn: Lsn::new(offset / 512), epoch: Epoch::new(1), link: 7 }
    }

    #[test]
    fn the_newest_writes_follow_each_other() {
        let newest = ReplicationBuffer::new(3 * 512, LogPosition::default());
        let mut buffer = Appendable::alone(5 * 512);
        let positions = [(1, 512), (1, 1024), (1, 1536), (2, 512), (2, 1024)];
        for (segment, offset) in positions {
            buffer.pad_to(512);
            newest.push(position(segment, offset), &buffer.freeze());
        }
        assert!(matches!(newest.read((0, 0), 9000), BufferRead::Gone));
        assert!(matches!(newest.read((1, 700), 9000), BufferRead::Gone));
        assert!(matches!(newest.read((2, 1024), 9000), BufferRead::AtEnd));
        let BufferRead::Writes(writes) = newest.read((1, 1024), 1024) else {
            panic!("they are there")
        };
        assert_eq!(writes.iter().map(|write| write.end.offset).collect::<Vec<_>>(), [1536, 512]);
        assert_eq!(writes[1].after, position(1, 1536));
        newest.restart(position(1, 512));
        assert!(matches!(newest.read((1, 512), 1), BufferRead::AtEnd));
        assert!(matches!(newest.read((2, 512), 1), BufferRead::Gone));
    }
}
