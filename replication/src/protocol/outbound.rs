//! The sending end of a replication flow: the pieces in flight to one replica, and what that
//! replica has acknowledged.
//!
//! Invariants
//!
//! - OUTBOUND-1. At most `window_bytes` are in flight, plus one piece. `handle_sent` asserts it.
//! - OUTBOUND-2. An acknowledgement counts only if it names the end of a sent piece, with the right
//!   checksum. This proves that the other log is equal up to there. Test:
//!   `only_sent_positions_are_acked`.

use std::collections::VecDeque;

use cairnlog_engine::replica::LogPosition;

/// A replica that refused its last stream gets only this fraction of the window until it has stored
/// some of it. A full disk refuses about ten streams each second, and a whole window would be
/// wasted each time.
const REFUSED_DIVISOR: u64 = 256;

#[derive(Clone, Debug)]
pub(super) struct Outbound {
    /// Number of the stream on this connection.
    pub(super) stream: u64,
    /// Whether the receiver has truncated its log at the start of the stream.
    is_ready: bool,
    window_bytes: u64,
    /// Whether the receiver refused its last stream, and has stored nothing since.
    has_refused: bool,
    /// The end of the sent pieces.
    sent: LogPosition,
    /// The end of the acknowledged pieces.
    acked: LogPosition,
    /// Ends and lengths of the pieces in flight.
    on_the_way: VecDeque<(LogPosition, u64)>,
    bytes: u64,
    /// Whether a read is in progress.
    reads: bool,
    /// Whether the log has grown since that read was requested.
    again: bool,
    /// Whether the last read found no more data.
    is_at_end: bool,
    /// The end of a stream to a candidate. Streams of a leader have none.
    until: Option<LogPosition>,
}

impl Outbound {
    /// A stream that starts at `at`, and ends at `until` if that is set.
    pub(super) fn new(
        stream: u64,
        at: LogPosition,
        until: Option<LogPosition>,
        window_bytes: u64,
    ) -> Outbound {
        Outbound {
            stream,
            is_ready: false,
            window_bytes,
            has_refused: false,
            sent: at,
            acked: at,
            on_the_way: VecDeque::new(),
            bytes: 0,
            reads: false,
            again: false,
            is_at_end: false,
            until,
        }
    }

    /// Reduces the window until the receiver has stored something.
    pub(super) fn shrink_window(&mut self) {
        self.has_refused = true;
    }

    /// What the receiver has on disk, identical to this log; `None` before the stream has started.
    pub(super) fn acked(&self) -> Option<LogPosition> {
        self.is_ready.then_some(self.acked)
    }

    pub(super) fn handle_ready(&mut self) {
        self.is_ready = true;
    }

    /// The next read: position, and maximum number of bytes. `None` if the stream has not started,
    /// the window is full, or there is nothing more to send. Also `None` until
    /// [`Outbound::handle_sent`] reports the result of the previous read.
    pub(super) fn poll_read(&mut self) -> Option<(LogPosition, u64)> {
        let divisor = if self.has_refused { REFUSED_DIVISOR } else { 1 };
        let room = (self.window_bytes / divisor).saturating_sub(self.bytes);
        let is_over = self.until.is_some_and(|until| self.sent == until);
        let may_read = self.is_ready && !self.reads && !self.is_at_end;
        if !may_read || room == 0 || is_over {
            return None;
        }
        self.reads = true;
        self.again = false;
        Some((self.sent, room))
    }

    /// The read ended: the end and the length of what was sent, or `None` if the log had no more.
    pub(super) fn handle_sent(&mut self, sent: Option<(LogPosition, u64)>) {
        assert!(self.reads, "a read is in progress");
        self.reads = false;
        let Some((end, bytes)) = sent else {
            // The read may have missed what was appended since it was requested.
            self.is_at_end = !self.again;
            return;
        };
        self.on_the_way.push_back((end, bytes));
        self.bytes += bytes;
        self.sent = end;
        assert!(self.bytes - bytes <= self.window_bytes, "O1: {} bytes", self.bytes);
    }

    /// The log has grown.
    pub(super) fn handle_more(&mut self) {
        self.is_at_end = false;
        self.again = true;
    }

    /// Handles an acknowledgement. Returns false if it names neither the last acknowledged position
    /// nor the end of a piece in flight.
    pub(super) fn handle_ack(&mut self, durable: LogPosition) -> bool {
        if durable == self.acked {
            return true;
        }
        let Some(found) = self.on_the_way.iter().position(|(end, _)| *end == durable) else {
            return false;
        };
        for (_, bytes) in self.on_the_way.drain(..=found) {
            self.bytes -= bytes;
        }
        self.acked = durable;
        self.has_refused = false;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairnlog_engine::{Epoch, Lsn};

    fn place(offset: u64) -> LogPosition {
        LogPosition { segment: 1, offset, lsn: Lsn::new(offset), epoch: Epoch::new(1), link: 5 }
    }

    #[test]
    fn the_window_is_small_after_a_refusal() {
        let window_bytes = 16 << 20;
        let mut stream = Outbound::new(1, place(512), None, window_bytes);
        stream.shrink_window();
        stream.handle_ready();
        assert_eq!(stream.poll_read(), Some((place(512), 64 << 10)));
        stream.handle_sent(Some((place(1024), 64 << 10)));
        assert_eq!(stream.poll_read(), None);
        assert!(stream.handle_ack(place(512)), "the start of the stream");
        assert_eq!(stream.poll_read(), None);
        assert!(stream.handle_ack(place(1024)));
        assert_eq!(stream.poll_read(), Some((place(1024), window_bytes)));
    }

    #[test]
    fn only_sent_positions_are_acked() {
        let mut stream = Outbound::new(1, place(512), Some(place(4096)), 1000);
        assert_eq!(
            (stream.poll_read(), stream.acked()),
            (None, None),
            "the stream has not started"
        );
        stream.handle_ready();
        assert_eq!(stream.poll_read(), Some((place(512), 1000)));
        assert_eq!(stream.poll_read(), None, "one read at a time");
        stream.handle_sent(Some((place(1024), 512)));
        assert_eq!(stream.poll_read(), Some((place(1024), 488)));
        stream.handle_sent(None);
        assert_eq!(stream.poll_read(), None, "the log has no more");
        stream.handle_more();
        assert_eq!(stream.poll_read(), Some((place(1024), 488)));
        stream.handle_sent(Some((place(1500), 476)));
        for unknown in [place(1100), place(2048), LogPosition { link: 6, ..place(1500) }] {
            assert!(!stream.handle_ack(unknown));
        }
        assert_eq!(stream.acked(), Some(place(512)));
        assert!(stream.handle_ack(place(1500)), "this covers earlier pieces");
        assert!(stream.handle_ack(place(1500)));
        assert!(!stream.handle_ack(place(1024)), "acknowledgements do not go back");
        assert_eq!((stream.acked(), stream.bytes), (Some(place(1500)), 0));
        assert_eq!(stream.poll_read(), Some((place(1500), 1000)));
        // The next read gets data that was appended during the previous one.
        stream.handle_more();
        stream.handle_sent(None);
        assert_eq!(stream.poll_read(), Some((place(1500), 1000)));
        // A piece may exceed the window.
        stream.handle_sent(Some((place(4096), 2596)));
        assert!(stream.handle_ack(place(4096)));
        assert_eq!(stream.poll_read(), None, "the stream has ended");
    }
}
