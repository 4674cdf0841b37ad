//! Limits how often a flapping state is logged (WATCHER-1).

/// Maximum number of log lines at once about one state.
pub(super) const BURST: u32 = 4;

/// After a burst, one more line is allowed per interval.
pub(super) const LOG_INTERVAL_MS: u64 = 10_000;

/// A state that is true or false and may change often. Limits how often it is logged.
#[derive(Debug)]
pub(super) struct Flap {
    is_on: bool,
    /// Changes since the last log line.
    changes: u64,
    /// Log lines that are allowed now, and when one more is added.
    lines_left: u32,
    next_line_ms: u64,
}

impl Flap {
    pub(super) fn new(is_on: bool) -> Flap {
        Flap { is_on, changes: 0, lines_left: BURST, next_line_ms: 0 }
    }

    /// Takes the current state. Returns whether it changed and, if it should be logged, the number
    /// of changes to log.
    pub(super) fn update(&mut self, is_on: bool, now_ms: u64) -> (bool, Option<u64>) {
        let changed = is_on != self.is_on;
        self.is_on = is_on;
        self.changes = self.changes + u64::from(changed);
        if self.lines_left == BURST {
            self.next_line_ms = now_ms.saturating_add(LOG_INTERVAL_MS);
        } else if now_ms >= self.next_line_ms {
            self.lines_left += 1;
            self.next_line_ms = now_ms.saturating_add(LOG_INTERVAL_MS);
        }
        if self.changes == 0 || self.lines_left == 0 {
            return (changed, None);
        }
        self.lines_left -= 1;
        (changed, Some(std::mem::take(&mut self.changes)))
    }
}
