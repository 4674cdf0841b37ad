//! Writes buffered records within [`Config::flush_interval_ms`](crate::Config::flush_interval_ms).
//!
//! The first buffered record of a batch raises a signal. The watching thread then lets the interval
//! pass, and wakes the commit thread. A log without buffered records needs no timer.
//!
//! Threads: the watching thread.

use std::time::Duration;

use super::shared::LogShared;
use crate::sync::Instant;

/// When the buffered records must be written.
#[derive(Default)]
pub(super) struct FlushTimer {
    due_at: Option<Instant>,
}

impl LogShared {
    /// How long a buffered record may wait for its write; `None` if there is no limit.
    pub(super) fn flush_interval(&self) -> Option<Duration> {
        self.config.flush_interval_ms.map(|interval_ms| Duration::from_millis(interval_ms.into()))
    }

    /// Waits at most `timeout`, and starts the write of buffered records if it is due.
    pub(super) fn wait_and_flush(&self, timer: &mut FlushTimer, timeout: Duration) {
        let Some(interval) = self.flush_interval() else {
            return self.threads.stopping.wait_timeout(timeout);
        };
        let Some(due_at) = timer.due_at else {
            self.threads.buffered.wait_timeout(timeout);
            if self.threads.buffered.take() {
                timer.due_at = Some(Instant::now() + interval);
            }
            return;
        };

        let now = Instant::now();
        if now < due_at {
            let remaining = due_at.saturating_duration_since(now);
            return self.threads.stopping.wait_timeout(timeout.min(remaining));
        }
        timer.due_at = None;
        // The write covers all records so far. A later one raises the signal again.
        self.threads.buffered.take();
        self.commit_waker.wake_if_sleeping();
    }
}
