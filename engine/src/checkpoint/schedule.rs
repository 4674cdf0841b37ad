//! When the next checkpoint of a table or a state is due.
//!
//! A state machine without I/O and clock: the caller says how much its log has grown and what time
//! it is, and takes the checkpoints. Times are in milliseconds, and only their differences count.

/// A failed checkpoint is retried after this time, and then after twice as long each time, up to
/// the second constant. On a full disk, each attempt writes everything in vain.
const RETRY_MS: u64 = 1000;
const RETRY_MS_MAX: u64 = 600_000;

/// See the module documentation.
#[derive(Clone, Debug, Default)]
pub struct CheckpointSchedule {
    /// One is due after this many bytes.
    every_bytes: Option<u64>,
    /// One is due after this time, if the log has grown.
    every_ms: Option<u64>,
    /// The pause after a checkpoint is this many times as long as it took.
    share: u64,
    /// Length of the log at the newest one, and when that was taken.
    bytes: u64,
    taken_ms: u64,
    /// No other one is taken before this time.
    next_ms: u64,
    /// The pause after the last attempt, if that failed.
    retry_ms: u64,
}

impl CheckpointSchedule {
    /// A schedule by length, which spends at most one part in `share` of the time on checkpoints.
    #[must_use]
    pub fn by_bytes(every_bytes: u64, share: u64) -> CheckpointSchedule {
        let every_bytes = Some(every_bytes);
        CheckpointSchedule { every_bytes, share, ..CheckpointSchedule::default() }
    }

    /// A schedule by length and time. The newest checkpoint is from this time.
    pub(crate) fn new(
        every_bytes: Option<u64>,
        every_ms: Option<u64>,
        taken_ms: u64,
    ) -> CheckpointSchedule {
        CheckpointSchedule { every_bytes, every_ms, taken_ms, ..CheckpointSchedule::default() }
    }

    /// From now on, one is also due after this time, if the log has grown.
    pub fn set_interval(&mut self, every_ms: Option<u64>) {
        self.every_ms = every_ms;
    }

    /// How long to wait for the next one, if the log has this length. `None` if it has not grown
    /// enough.
    #[must_use]
    pub fn due_in_ms(&self, bytes: u64, now_ms: u64) -> Option<u64> {
        let grown = bytes.abs_diff(self.bytes);
        let since_ms = now_ms.wrapping_sub(self.taken_ms);
        let by_time =
            self.every_ms.filter(|_| grown > 0).map(|every| every.saturating_sub(since_ms));
        let by_bytes = self.every_bytes.filter(|every| grown >= *every).map(|_| 0);
        Some(by_bytes.or(by_time)?.max(self.pause_ms(0, now_ms)))
    }

    /// How long to wait for one that is wanted for another reason, at least `least_ms` after the
    /// newest one.
    #[must_use]
    pub fn pause_ms(&self, least_ms: u64, now_ms: u64) -> u64 {
        let since_ms = now_ms.wrapping_sub(self.taken_ms);
        self.next_ms.saturating_sub(now_ms).max(least_ms.saturating_sub(since_ms))
    }

    /// Notes an attempt that began at a time, when the log had this length.
    pub fn note(&mut self, bytes: u64, begun_ms: u64, now_ms: u64, is_taken: bool) {
        let retry_ms = (2 * self.retry_ms).clamp(RETRY_MS, RETRY_MS_MAX);
        self.retry_ms = if is_taken { 0 } else { retry_ms };
        if is_taken {
            self.bytes = bytes;
            self.taken_ms = now_ms;
        }
        let pause_ms = self.share * now_ms.saturating_sub(begun_ms);
        self.next_ms = now_ms + pause_ms.max(self.retry_ms);
    }
}
