//! Chooses the pause between two updates of the tables.
//!
//! An update wakes up to three threads, however few records it applies. So the pause grows while
//! appends keep arriving. It shrinks if they fill much of the engine's cache of recent writes,
//! because the update would have to read them from the disk. Requests do not wait for the pause:
//! they update the table of streams and the index themselves.

use std::time::Duration;

use cairnlog_protocol::segment_offset::SegmentOffset;
use tokio::time::Instant;

/// The first pause, and the step by which the pause grows.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The cache should be large enough for the records of this many updates.
const UPDATES_PER_CACHE: u64 = 4;

/// Derives each pause from the growth of the log since the previous update.
pub(super) struct Pace {
    update_bytes_max: u64,
    pause: Duration,
    /// The end of the log at the previous update.
    end: SegmentOffset,
    updated: Instant,
}

impl Pace {
    pub(super) fn new(cache_bytes: usize, now: Instant) -> Pace {
        let update_bytes_max = cache_bytes as u64 / UPDATES_PER_CACHE;
        Pace { update_bytes_max, pause: PAUSE_MIN, end: SegmentOffset::START, updated: now }
    }

    /// The pause after an update that has just ended. `end` is the end of the durable log.
    pub(super) fn next_pause(&mut self, end: SegmentOffset, now: Instant) -> Duration {
        let was_quiet = end <= self.end || now.duration_since(self.updated) > 2 * PAUSE_MAX;
        self.pause = if was_quiet {
            PAUSE_MIN
        } else if self.has_grown_much(end) {
            PAUSE_MIN.max(self.pause / 2)
        } else {
            PAUSE_MAX.min(self.pause + PAUSE_MIN)
        };
        self.end = end;
        self.updated = now;
        self.pause
    }

    /// A new segment counts as much growth, because the length of the previous one is not known.
    fn has_grown_much(&self, end: SegmentOffset) -> bool {
        end.segment != self.end.segment || end.offset > self.end.offset + self.update_bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CACHE_BYTES: usize = 8 << 20;

    /// Lets the log grow by `bytes` during the current pause. Returns the next pause.
    fn grow(pace: &mut Pace, bytes: u64) -> Duration {
        let end = SegmentOffset { offset: pace.end.offset + bytes, ..pace.end };
        pace.next_pause(end, pace.updated + pace.pause)
    }

    fn after_single_appends() -> Pace {
        let mut pace = Pace::new(CACHE_BYTES, Instant::now());
        for _ in 0..20 {
            grow(&mut pace, 4096);
        }
        pace
    }

    #[test]
    fn the_pause_is_long_only_while_the_log_grows_slowly() {
        let mut pace = after_single_appends();
        assert_eq!(pace.pause, PAUSE_MAX);
        let pauses_ms = [3 << 20; 5].map(|bytes| grow(&mut pace, bytes).as_millis());
        assert_eq!(pauses_ms, [50, 25, 12, 10, 10]);

        let mut pace = after_single_appends();
        let next_segment = SegmentOffset { segment: 1, offset: 0 };
        assert_eq!(pace.next_pause(next_segment, pace.updated), PAUSE_MAX / 2);
    }

    #[test]
    fn a_quiet_log_has_the_shortest_pause() {
        assert_eq!(grow(&mut after_single_appends(), 0), PAUSE_MIN);

        let mut pace = after_single_appends();
        let end = SegmentOffset { offset: pace.end.offset + 4096, ..pace.end };
        assert_eq!(pace.next_pause(end, pace.updated + Duration::from_secs(1)), PAUSE_MIN);
    }
}
