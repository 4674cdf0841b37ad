//! The sending end of a replication flow: the slices in flight to one replica, and what that
//! replica has acknowledged.
//!
//! A flow is the transfer of one node's log to a peer, in order, from one position on. A slice
//! (`SentPiece`) is the part of it that one message carries.
//!
//! No state can be rebuilt from compacted batches, so the receiver first needs a checkpoint that
//! covers them. The LSN of that checkpoint is its horizon (see `gaps`).
//!
//! Invariants
//!
//! - OUTBOUND-1. At most `window_bytes` are in flight, plus one slice. `handle_sent` asserts it.
//! - OUTBOUND-2. An acknowledgement counts only if it matches the end of a sent slice, including
//!   the checksum. This proves that the other log is equal up to there. Test:
//!   `only_sent_positions_are_acked`.

use std::collections::VecDeque;

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;

use super::action::SentPiece;

/// After a replica has rejected a flow, the window of its next flow is divided by this number until
/// the replica has stored some data. A replica with a full disk rejects about ten flows per second,
/// and each would waste a whole window.
const WINDOW_DIVISOR_AFTER_REFUSAL: u64 = 256;

/// The progress of the reads for a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadState {
    /// No read is in progress, and the log may have more data.
    Idle,
    /// A read is in progress.
    Reading,
    /// A read is in progress, and the log has grown since the read was requested.
    ReadingWhileLogGrew,
    /// The last read found no more data, and the log has not grown since.
    AtEnd,
}

/// A replication flow that this node sends.
#[derive(Clone, Debug)]
pub(super) struct Outbound {
    /// The number of the flow on this connection.
    flow: u64,
    /// Whether the receiver has truncated its log at the start of the flow.
    is_ready: bool,
    /// The send window: the limit of unacknowledged bytes.
    window_bytes: u64,
    /// Whether the window is reduced: the receiver rejected the previous flow, and has stored
    /// nothing since.
    is_window_shrunk: bool,
    /// The end of the sent slices.
    sent: LogPosition,
    /// The end of the acknowledged slices.
    acked: LogPosition,
    /// The slices that are sent and not acknowledged, oldest first.
    in_flight: VecDeque<SentPiece>,
    /// The sum of the lengths in `in_flight`.
    in_flight_bytes: u64,
    read_state: ReadState,
    /// The end of a flow to a candidate. The flows of a leader have no end.
    until: Option<LogPosition>,
    /// The horizon of compaction that the receiver has reported.
    peer_horizon_lsn: Lsn,
    /// The horizon that the next slice needs. The flow pauses while it exceeds `peer_horizon_lsn`.
    needed_horizon_lsn: Lsn,
}

impl Outbound {
    /// A flow that starts at `at`, and ends at `until` if that is set.
    pub(super) fn new(
        flow: u64,
        at: LogPosition,
        until: Option<LogPosition>,
        window_bytes: u64,
    ) -> Outbound {
        Outbound {
            flow,
            is_ready: false,
            window_bytes,
            is_window_shrunk: false,
            sent: at,
            acked: at,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            read_state: ReadState::Idle,
            until,
            peer_horizon_lsn: Lsn::NONE,
            needed_horizon_lsn: Lsn::NONE,
        }
    }

    pub(super) fn flow(&self) -> u64 {
        self.flow
    }

    /// Reduces the window until the receiver has stored something.
    pub(super) fn shrink_window(&mut self) {
        self.is_window_shrunk = true;
    }

    /// The position up to which the receiver's log is durable and identical to this log; `None`
    /// before the flow has started.
    pub(super) fn acked(&self) -> Option<LogPosition> {
        self.is_ready.then_some(self.acked)
    }

    /// The first segment that the receiver does not have completely.
    pub(super) fn first_segment(&self) -> u64 {
        self.acked.segment
    }

    /// Starts the flow, because the receiver's log now ends at the flow's start position.
    pub(super) fn handle_ready(&mut self) {
        self.is_ready = true;
    }

    pub(super) fn peer_horizon_lsn(&self) -> Lsn {
        self.peer_horizon_lsn
    }

    /// Discards the result of a read, and pauses the flow until the receiver has this horizon.
    pub(super) fn await_horizon(&mut self, lsn: Lsn) {
        self.read_state = ReadState::Idle;
        self.needed_horizon_lsn = lsn;
    }

    pub(super) fn awaits_horizon(&self) -> bool {
        self.needed_horizon_lsn > self.peer_horizon_lsn
    }

    /// Records the horizon that the receiver has reported.
    pub(super) fn handle_horizon(&mut self, lsn: Lsn) {
        self.peer_horizon_lsn = self.peer_horizon_lsn.max(lsn);
    }

    /// The next read: position, and maximum number of bytes. `None` if the flow has not started,
    /// the window is full, or there is nothing more to send. Also `None` until
    /// [`Outbound::handle_sent`] reports the result of the previous read.
    pub(super) fn poll_read(&mut self) -> Option<(LogPosition, u64)> {
        let has_ended = self.until == Some(self.sent);
        if !self.is_ready || self.read_state != ReadState::Idle || has_ended {
            return None;
        }

        if self.awaits_horizon() {
            return None;
        }

        let window_bytes = if self.is_window_shrunk {
            self.window_bytes / WINDOW_DIVISOR_AFTER_REFUSAL
        } else {
            self.window_bytes
        };
        let free_bytes = window_bytes.saturating_sub(self.in_flight_bytes);
        if free_bytes == 0 {
            return None;
        }
        self.read_state = ReadState::Reading;
        Some((self.sent, free_bytes))
    }

    /// Records the result of a read. `piece` is what was sent, or `None` if the log had no more
    /// data.
    pub(super) fn handle_sent(&mut self, piece: Option<SentPiece>) {
        self.read_state = match self.read_state {
            ReadState::Reading if piece.is_none() => ReadState::AtEnd,
            // A read that found nothing may have missed what was appended since it was requested.
            ReadState::Reading | ReadState::ReadingWhileLogGrew => ReadState::Idle,
            ReadState::Idle | ReadState::AtEnd => unreachable!("a result follows a read"),
        };
        let Some(piece) = piece else { return };

        assert!(
            self.in_flight_bytes <= self.window_bytes,
            "OUTBOUND-1: {} bytes were in flight before this piece",
            self.in_flight_bytes
        );
        self.in_flight.push_back(piece);
        self.in_flight_bytes += piece.bytes;
        self.sent = piece.end;
    }

    /// Records that the log has grown, so that the flow reads again.
    pub(super) fn handle_log_growth(&mut self) {
        self.read_state = match self.read_state {
            ReadState::Idle | ReadState::AtEnd => ReadState::Idle,
            ReadState::Reading | ReadState::ReadingWhileLogGrew => ReadState::ReadingWhileLogGrew,
        };
    }

    /// Handles an acknowledgement. Returns false if it matches neither the last acknowledged
    /// position nor the end of a slice in flight.
    pub(super) fn handle_ack(&mut self, durable: LogPosition) -> bool {
        if durable == self.acked {
            return true;
        }
        let Some(index) = self.in_flight.iter().position(|piece| piece.end == durable) else {
            return false;
        };

        for piece in self.in_flight.drain(..=index) {
            self.in_flight_bytes -= piece.bytes;
        }
        self.acked = durable;
        self.is_window_shrunk = false;
        assert!(
            !self.in_flight.is_empty() || (self.acked == self.sent && self.in_flight_bytes == 0),
            "OUTBOUND-2: each sent piece is either in flight or acknowledged"
        );
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairnlog_engine::answers::Epoch;

    fn place(offset: u64) -> LogPosition {
        LogPosition { segment: 1, offset, lsn: Lsn::new(offset), epoch: Epoch::new(1), link: 5 }
    }

    #[test]
    fn the_window_is_small_after_a_refusal() {
        let window_bytes = 16 << 20;
        let mut flow = Outbound::new(1, place(512), None, window_bytes);
        flow.shrink_window();
        flow.handle_ready();
        assert_eq!(flow.poll_read(), Some((place(512), 64 << 10)));
        flow.handle_sent(Some(SentPiece { end: place(1024), bytes: 64 << 10 }));
        assert_eq!(flow.poll_read(), None);
        assert!(flow.handle_ack(place(512)), "the start of the flow");
        assert_eq!(flow.poll_read(), None);
        assert!(flow.handle_ack(place(1024)));
        assert_eq!(flow.poll_read(), Some((place(1024), window_bytes)));
    }

    #[test]
    fn only_sent_positions_are_acked() {
        let mut flow = Outbound::new(1, place(512), Some(place(4096)), 1000);
        assert_eq!((flow.poll_read(), flow.acked()), (None, None), "the flow has not started");
        flow.handle_ready();
        assert_eq!(flow.poll_read(), Some((place(512), 1000)));
        assert_eq!(flow.poll_read(), None, "one read at a time");
        flow.handle_sent(Some(SentPiece { end: place(1024), bytes: 512 }));
        assert_eq!(flow.poll_read(), Some((place(1024), 488)));
        flow.handle_sent(None);
        assert_eq!(flow.poll_read(), None, "the log has no more");
        flow.handle_log_growth();
        assert_eq!(flow.poll_read(), Some((place(1024), 488)));
        flow.handle_sent(Some(SentPiece { end: place(1500), bytes: 476 }));
        for unknown in [place(1100), place(2048), LogPosition { link: 6, ..place(1500) }] {
            assert!(!flow.handle_ack(unknown));
        }
        assert_eq!(flow.acked(), Some(place(512)));
        assert!(flow.handle_ack(place(1500)), "this covers earlier pieces");
        assert!(flow.handle_ack(place(1500)));
        assert!(!flow.handle_ack(place(1024)), "acknowledgements do not go back");
        assert_eq!((flow.acked(), flow.in_flight_bytes), (Some(place(1500)), 0));
        assert_eq!(flow.poll_read(), Some((place(1500), 1000)));
        // The next read gets data that was appended during the previous one.
        flow.handle_log_growth();
        flow.handle_sent(None);
        assert_eq!(flow.poll_read(), Some((place(1500), 1000)));
        // A slice may exceed the window.
        flow.handle_sent(Some(SentPiece { end: place(4096), bytes: 2596 }));
        assert!(flow.handle_ack(place(4096)));
        assert_eq!(flow.poll_read(), None, "the flow has ended");
    }
}
