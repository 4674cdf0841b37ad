//! Decides when to take the next checkpoint, of an application's state or of an internal table such
//! as the list of streams. Frequent checkpoints shorten recovery, but take time themselves.
//!
//! The schedule does no I/O and reads no clock: the caller reports the length of its log and the
//! time, and takes the checkpoints. Times are in milliseconds, and only their differences matter.

/// The pause after a failed checkpoint. It doubles with each further failure, because on a full
/// disk each attempt writes a lot of data only to fail again.
const RETRY_MS_MIN: u64 = 1000;
/// The longest pause after a failed checkpoint.
const RETRY_MS_MAX: u64 = 600_000;
/// The longest pause after an attempt, which a stall of the disk or the machine may have prolonged.
const PAUSE_MS_MAX: u64 = 600_000;
/// The longest pause between the steps that free a full disk: a checkpoint, and a pass over the
/// dead records. A file system that fills up can stall either of them for seconds.
pub(crate) const FULL_DISK_PAUSE_MS_MAX: u64 = 2000;
/// The longest pause after a failed checkpoint that would free a full disk.
const FULL_DISK_RETRY_MS_MAX: u64 = 60_000;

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
    log_bytes_at_last_checkpoint: u64,
    /// When the newest checkpoint was taken.
    last_checkpoint_at_ms: u64,
    /// No checkpoint is taken before this time.
    paused_until_ms: u64,
    /// The current retry backoff; 0 unless the last attempt failed.
    retry_ms: u64,
}

impl CheckpointSchedule {
    /// A schedule with a checkpoint for every `every_bytes` that the log grows. After each
    /// checkpoint it pauses for `pause_factor` times as long as that checkpoint took, which limits
    /// the share of time spent on checkpoints.
    #[must_use]
    pub fn by_bytes(every_bytes: u64, pause_factor: u64) -> CheckpointSchedule {
        CheckpointSchedule {
            every_bytes: Some(every_bytes),
            pause_factor,
            ..CheckpointSchedule::default()
        }
    }

    /// A schedule by length and time. The newest checkpoint was taken at `last_checkpoint_at_ms`.
    pub(crate) fn new(
        every_bytes: Option<u64>,
        every_ms: Option<u64>,
        last_checkpoint_at_ms: u64,
    ) -> CheckpointSchedule {
        CheckpointSchedule {
            every_bytes,
            every_ms,
            last_checkpoint_at_ms,
            ..CheckpointSchedule::default()
        }
    }

    /// From now on, a checkpoint is also due after this time, if the log has grown.
    pub fn set_interval(&mut self, every_ms: Option<u64>) {
        self.every_ms = every_ms;
    }

    /// From now on, a checkpoint is due when the log has grown by this many bytes. With `None`, no
    /// growth makes one due.
    pub fn set_bytes(&mut self, every_bytes: Option<u64>) {
        self.every_bytes = every_bytes;
    }

    /// The time until the next checkpoint is due, given the log's current length in `bytes`.
    /// Returns `None` if the log has not grown enough.
    #[must_use]
    pub fn due_in_ms(&self, bytes: u64, now_ms: u64) -> Option<u64> {
        // `abs_diff`, because a log that has shrunk since the last checkpoint has changed too.
        let changed_bytes = bytes.abs_diff(self.log_bytes_at_last_checkpoint);
        if self.every_bytes.is_some_and(|every_bytes| changed_bytes >= every_bytes) {
            return Some(self.pause_ms(0, now_ms));
        }
        if changed_bytes == 0 {
            return None;
        }
        Some(self.pause_ms(self.every_ms?, now_ms))
    }

    /// The remaining wait before a checkpoint may be taken, regardless of the log's growth: until
    /// the current pause is over, and `min_interval_ms` have passed since the last checkpoint.
    #[must_use]
    pub fn pause_ms(&self, min_interval_ms: u64, now_ms: u64) -> u64 {
        // After a restart, the last checkpoint may predate the zero of the caller's clock. Its time
        // has then wrapped around, and the wrapping subtraction still yields its age.
        let age_ms = now_ms.wrapping_sub(self.last_checkpoint_at_ms);
        let remaining_pause_ms = self.paused_until_ms.saturating_sub(now_ms);
        let remaining_interval_ms = min_interval_ms.saturating_sub(age_ms);
        remaining_pause_ms.max(remaining_interval_ms)
    }

    /// Ends the current pause within 2 s, or within a minute after repeated failures. Call it on a
    /// full disk, unless the next checkpoint is large and frees nothing.
    pub fn shorten_pause(&mut self, now_ms: u64) {
        let pause_ms_max = self.retry_ms.clamp(FULL_DISK_PAUSE_MS_MAX, FULL_DISK_RETRY_MS_MAX);
        self.paused_until_ms = self.paused_until_ms.min(now_ms.saturating_add(pause_ms_max));
    }

    /// Records an attempt that began at `started_ms`, when the log was `bytes` long. A failed
    /// attempt starts or doubles the pause before a retry.
    pub fn note(&mut self, bytes: u64, started_ms: u64, now_ms: u64, succeeded: bool) {
        if succeeded {
            self.log_bytes_at_last_checkpoint = bytes;
            self.last_checkpoint_at_ms = now_ms;
            self.retry_ms = 0;
        } else {
            self.retry_ms = (2 * self.retry_ms).clamp(RETRY_MS_MIN, RETRY_MS_MAX);
        }
        let pause_ms = self.pause_factor * now_ms.saturating_sub(started_ms);
        self.paused_until_ms = now_ms + pause_ms.min(PAUSE_MS_MAX).max(self.retry_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_on_a_full_disk_slow_down_to_one_in_a_minute() {
        let mut schedule = CheckpointSchedule::by_bytes(10, 20);
        for seconds in [2, 2, 4, 8, 16, 32, 60, 60] {
            schedule.note(0, 0, 5000, false);
            schedule.shorten_pause(5000);
            assert_eq!(schedule.due_in_ms(100, 5000), Some(seconds * 1000));
        }
    }

    #[test]
    fn a_stalled_checkpoint_delays_the_next_one_by_ten_minutes() {
        for (ended_ms, pause_ms) in [(100, 2000), (3_600_000, 600_000)] {
            let mut schedule = CheckpointSchedule::by_bytes(10, 20);
            schedule.note(0, 0, ended_ms, true);
            assert_eq!(schedule.due_in_ms(100, ended_ms), Some(pause_ms));
        }
    }
}
