//! Limits the bytes in flight to a replica that catches up while clients append. The time is passed
//! in.
//!
//! A flow is one transfer of the log to one peer. It is sent in slices, and its window is the
//! number of bytes that may be unacknowledged.
//!
//! A flow with a large window fills every queue on its way: in the network thread, the network and
//! the replica's disk. Appends that share one of these queues wait behind it. So the window follows
//! what the path holds without queues, which is the rate times the shortest time from the sending
//! of a slice to its acknowledgement. A distant replica, or one with a slow flush, gets a larger
//! window that way.
//!
//! Invariants
//!  YIELD-1. The flow keeps the rate of its path, and the queues stay short. Test:
//!      `the_window_fills_the_path_and_not_its_queue`.
//!  YIELD-2. A read is held back only while an acknowledgement is due, which releases it. Test:
//!      `a_held_read_is_released`.

use std::collections::VecDeque;

use cairnlog_protocol::action::{ReadRequest, SentPiece};
use cairnlog_protocol::segment_offset::SegmentOffset;

/// The smallest window. It is large enough for the leader to read and send while the replica writes
/// and flushes.
const WINDOW_BYTES_MIN: u64 = 512 << 10;
/// The window grows until an acknowledgement takes this multiple of the shortest time.
const LATENCY_FACTOR: u64 = 2;

/// A slice that is not acknowledged.
#[derive(Debug)]
struct SentSlice {
    end: SegmentOffset,
    bytes: u64,
    sent_ms: u64,
    /// The unacknowledged bytes when the slice was sent, including its own.
    in_flight_bytes: u64,
    /// The lowest rate to which the flow may be slowed in favor of appends.
    bytes_per_second_min: u64,
}

/// The window of the flow to one peer.
#[derive(Debug, Default)]
pub(super) struct CatchUpWindow {
    flow: u64,
    /// Oldest first.
    in_flight: VecDeque<SentSlice>,
    in_flight_bytes: u64,
    shortest_latency_ms: Option<u64>,
    /// The window that the last acknowledgement suggests.
    measured_bytes: u64,
    held_read: Option<ReadRequest>,
}

impl CatchUpWindow {
    /// Records a slice that was read from disk and sent. `gives_way_to` is the lowest rate for the
    /// flow, or `None` if the flow does not give way to appends.
    pub(super) fn handle_sent(
        &mut self,
        now_ms: u64,
        flow: u64,
        piece: SentPiece,
        gives_way_to: Option<u64>,
    ) {
        if flow < self.flow {
            return;
        }
        if flow > self.flow || gives_way_to.is_none() {
            *self = CatchUpWindow { flow, ..CatchUpWindow::default() };
        }
        let Some(bytes_per_second_min) = gives_way_to else { return };
        self.in_flight_bytes += piece.bytes;
        self.in_flight.push_back(SentSlice {
            end: SegmentOffset::of(&piece.end),
            bytes: piece.bytes,
            sent_ms: now_ms,
            in_flight_bytes: self.in_flight_bytes,
            bytes_per_second_min,
        });
    }

    /// Returns the read if it may begin, or else holds it back.
    pub(super) fn admit(&mut self, read: ReadRequest) -> Option<ReadRequest> {
        let window_bytes = self.measured_bytes.max(WINDOW_BYTES_MIN);
        if read.flow == self.flow && self.in_flight_bytes >= window_bytes {
            self.held_read = Some(read);
            return None;
        }
        Some(read)
    }

    /// Handles an acknowledgement. Returns a read that was held back, and may begin.
    pub(super) fn handle_ack(
        &mut self,
        now_ms: u64,
        flow: u64,
        durable: SegmentOffset,
    ) -> Option<ReadRequest> {
        if flow != self.flow {
            return None;
        }
        let acknowledged = self.in_flight.iter().take_while(|slice| slice.end <= durable).count();
        let mut newest = None;
        for slice in self.in_flight.drain(..acknowledged) {
            self.in_flight_bytes -= slice.bytes;
            newest = Some(slice);
        }
        self.measure(now_ms, &newest?);
        let read = self.held_read.take()?;
        self.admit(read)
    }

    /// Computes the window from a slice that was just acknowledged: enough bytes to keep the path
    /// busy, and at least enough for the flow's lowest rate.
    fn measure(&mut self, now_ms: u64, slice: &SentSlice) {
        let latency_ms = now_ms.saturating_sub(slice.sent_ms);
        let shortest_ms = self.shortest_latency_ms.map_or(latency_ms, |ms| ms.min(latency_ms));
        self.shortest_latency_ms = Some(shortest_ms);
        // The clock counts whole milliseconds, so the latency may be one longer.
        let bytes_per_ms = slice.in_flight_bytes / (latency_ms + 1);
        let for_the_path = bytes_per_ms * shortest_ms * LATENCY_FACTOR;
        let for_the_lowest_rate = slice.bytes_per_second_min / 1000 * latency_ms;
        self.measured_bytes = for_the_path.max(for_the_lowest_rate);
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Lsn;
    use cairnlog_engine::replica::LogPosition;
    use cairnlog_protocol::node_id::NodeId;

    use super::*;

    const SLICE_BYTES: u64 = 128 << 10;
    const LOWEST_RATE: Option<u64> = Some(32 << 20);

    fn read(flow: u64) -> ReadRequest {
        let peer = NodeId::new(2).unwrap();
        let from = LogPosition::START;
        ReadRequest { peer, flow, from, bytes_max: SLICE_BYTES, commit_lsn: Lsn::FIRST }
    }

    /// The slice with this number.
    fn piece(number: u64) -> SentPiece {
        let end = LogPosition { offset: number * SLICE_BYTES, ..LogPosition::START };
        SentPiece { end, bytes: SLICE_BYTES }
    }

    fn end(number: u64) -> SegmentOffset {
        SegmentOffset::of(&piece(number).end)
    }

    /// Sends for 10 s to a path that passes a slice in `slice_us`, and acknowledges it
    /// `round_trip_us` later. Returns the part of the time in which the path was busy, in percent,
    /// and the longest wait in its queue, in microseconds.
    fn send(slice_us: u64, round_trip_us: u64) -> (u64, u64) {
        let mut window = CatchUpWindow::default();
        let mut acks = VecDeque::new();
        let (mut now_us, mut free_at_us, mut sent, mut longest_wait_us) = (0, 0, 0, 0);
        while now_us < 10_000_000 {
            while window.admit(read(1)).is_some() {
                sent += 1;
                window.handle_sent(now_us / 1000, 1, piece(sent), LOWEST_RATE);
                free_at_us = free_at_us.max(now_us);
                longest_wait_us = longest_wait_us.max(free_at_us - now_us);
                free_at_us += slice_us;
                acks.push_back((free_at_us + round_trip_us, end(sent)));
            }
            let (ack_us, durable) = acks.pop_front().unwrap();
            now_us = ack_us;
            window.handle_ack(now_us / 1000, 1, durable);
        }
        (100 * sent * slice_us / free_at_us, longest_wait_us)
    }

    #[test]
    fn the_window_fills_the_path_and_not_its_queue() {
        for slice_us in [120, 1000, 2500] {
            for round_trip_us in [200, 2000, 9000, 80_000] {
                let (busy_percent, wait_us) = send(slice_us, round_trip_us);
                let case = format!("{slice_us} and {round_trip_us}: {busy_percent} %, {wait_us}");
                assert!(busy_percent >= 90, "{case}");
                assert!(wait_us <= 4 * (slice_us + round_trip_us), "{case}");
            }
        }
    }

    #[test]
    fn a_held_read_is_released() {
        let full_window = || {
            let mut window = CatchUpWindow::default();
            for number in 1..=5 {
                window.handle_sent(0, 7, piece(number), LOWEST_RATE);
            }
            assert_eq!(window.admit(read(7)), None);
            window
        };

        let mut window = full_window();
        assert_eq!(window.handle_ack(0, 6, end(5)), None, "an earlier flow");
        window.handle_sent(0, 6, piece(9), None);
        assert_eq!(window.handle_ack(0, 7, end(1)), None, "the window is still full");
        assert_eq!(window.handle_ack(0, 7, end(2)), Some(read(7)));
        assert_eq!(window.handle_ack(0, 7, end(5)), None, "it is released once");

        assert_eq!(full_window().admit(read(8)), Some(read(8)), "the next flow");
        let mut window = full_window();
        window.handle_sent(0, 7, piece(6), None);
        assert_eq!(window.admit(read(7)), Some(read(7)), "the appends have ended");
    }

    #[test]
    fn a_path_that_has_become_longer_keeps_the_lowest_rate() {
        let mut window = CatchUpWindow::default();
        for (number, sent_ms, acked_ms) in [(1, 0, 1), (2, 1, 501)] {
            window.handle_sent(sent_ms, 1, piece(number), Some(8_000_000));
            window.handle_ack(acked_ms, 1, end(number));
        }
        assert_eq!(window.measured_bytes, 4_000_000);
    }
}
