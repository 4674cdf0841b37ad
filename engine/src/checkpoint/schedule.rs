//! When the next checkpoint of a table or a state is due.
//!
//! A state machine without I/O and clock: the caller reports the length of its log and the time,
//! and takes the checkpoints. Times are in milliseconds, and only their differences count.

/// The pause after a failed checkpoint. It doubles with each further failure, because on a full
/// disk each attempt writes everything in vain.
const RETRY_MS: u64 = 1000;
/// The longest pause after a failed checkpoint.
const RETRY_MS_MAX: u64 = 600_000;

/// Decides when the next checkpoint is due, from the growth of the log and from the time.
#[derive(Clone, Debug, Default)]
pub struct CheckpointSchedule {
    /// A checkpoint is due when the log has grown by this many bytes.
    every_bytes: Option<u64>,
    /// A checkpoint is due after this time, if the log has grown.
    every_ms: Option<u64>,
    /// The pause after a checkpoint is this many times as long as the checkpoint took.
    pause_factor: u64,
    /// Length of the log at the newest checkpoint.
    taken_bytes: u64,
    /// When the newest checkpoint was taken.
    taken_ms: u64,
    /// No checkpoint is taken before this time.
    paused_until_ms: u64,
    /// The pause after the last attempt if it failed, and otherwise 0.
    retry_ms: u64,
}

impl CheckpointSchedule {
    /// A schedule by length, which spends at most one part in `share` of the time on checkpoints.
    #[must_use]
    pub fn by_bytes(every_bytes: u64, share: u64) -> CheckpointSchedule {
        CheckpointSchedule {
            every_bytes: Some(every_bytes),
            pause_factor: share,
            ..CheckpointSchedule::default()
        }
    }

    /// A schedule by length and time. The newest checkpoint was taken at `taken_ms`.
    pub(crate) fn new(
        every_bytes: Option<u64>,
        every_ms: Option<u64>,
        taken_ms: u64,
    ) -> CheckpointSchedule {
        CheckpointSchedule { every_bytes, every_ms, taken_ms, ..CheckpointSchedule::default() }
    }

    /// From now on, a checkpoint is also due after this time, if the log has grown.
    pub fn set_interval(&mut self, every_ms: Option<u64>) {
        self.every_ms = every_ms;
    }

    /// How long to wait for the next checkpoint, if the log has this length. Returns `None` if the
    /// log has not grown enough.
    #[must_use]
    pub fn due_in_ms(&self, bytes: u64, now_ms: u64) -> Option<u64> {
        let grown_bytes = bytes.abs_diff(self.taken_bytes);
        if self.every_bytes.is_some_and(|every_bytes| grown_bytes >= every_bytes) {
            return Some(self.pause_ms(0, now_ms));
        }
        if grown_bytes == 0 {
            return None;
        }
        Some(self.pause_ms(self.every_ms?, now_ms))
    }

    /// How long to wait for a checkpoint that is wanted for another reason, and that must be at
    /// least `least_ms` after the newest one.
    #[must_use]
    pub fn pause_ms(&self, least_ms: u64, now_ms: u64) -> u64 {
        let age_ms = now_ms.wrapping_sub(self.taken_ms);
        self.paused_until_ms.saturating_sub(now_ms).max(least_ms.saturating_sub(age_ms))
    }

    /// Records an attempt that began at `begun_ms`, when the log had `bytes` bytes. `is_taken` is
    /// whether it succeeded.
    pub fn note(&mut self, bytes: u64, begun_ms: u64, now_ms: u64, is_taken: bool) {
        if is_taken {
            self.taken_bytes = bytes;
            self.taken_ms = now_ms;
            self.retry_ms = 0;
        } else {
            self.retry_ms = (2 * self.retry_ms).clamp(RETRY_MS, RETRY_MS_MAX);
        }
        let pause_ms = self.pause_factor * now_ms.saturating_sub(begun_ms);
        self.paused_until_ms = now_ms + pause_ms.max(self.retry_ms);
    }
}
