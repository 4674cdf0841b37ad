//! Writes buffered records within [`Config::flush_interval_ms`](crate::Config::flush_interval_ms).
//!
//! The first buffered record of a batch sets an alarm, unless one is set. When the interval has
//! passed, the alarm wakes the commit thread, whose write covers all records so far. A log without
//! buffered records needs no alarm.
//!
//! Threads: any.

use std::time::Duration;

use super::worker::Worker;
use crate::sync::{Arc, OnceLock};

/// The timer for buffered records. It does nothing until it is turned on.
#[derive(Default)]
pub(crate) struct FlushTimer(OnceLock<Setting>);

struct Setting {
    commit: Arc<Worker>,
    interval: Duration,
}

impl FlushTimer {
    pub(super) fn turn_on(&self, commit: &Arc<Worker>, interval: Duration) {
        self.0.get_or_init(|| Setting { commit: Arc::clone(commit), interval });
    }

    /// Starts the timer, unless it runs. Call it when a batch gets its first buffered record.
    pub(crate) fn raise(&self) {
        if let Some(Setting { commit, interval }) = self.0.get() {
            commit.wake_after(*interval);
        }
    }
}
