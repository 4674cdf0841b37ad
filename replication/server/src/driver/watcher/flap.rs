//! Limits how often a flapping state is logged, with a token bucket: a burst of lines is allowed at
//! once, and then one line per interval.

/// The capacity of the token bucket: the maximum number of log lines in a burst.
pub(super) const BURST: u32 = 4;

/// After a burst, one more line is allowed per interval.
pub(super) const LOG_INTERVAL_MS: u64 = 10_000;

/// A state that is on or off, and may change often. Limits how often the state is logged.
#[derive(Debug)]
pub(super) struct Flap {
    is_on: bool,
    /// Changes since the last log line.
    changes: u64,
    /// The tokens in the bucket. Each log line consumes one.
    lines_left: u32,
    /// When the next token is added.
    next_line_ms: u64,
}

/// What to report after an update of a [`Flap`].
#[derive(Clone, Copy, Debug)]
pub(super) struct FlapReport {
    /// Whether the update has changed the state.
    pub(super) has_changed: bool,
    /// If a log line is due: the number of changes since the last line.
    pub(super) changes_to_log: Option<u64>,
}

impl Flap {
    /// A state that starts as off.
    pub(super) fn new() -> Flap {
        Flap { is_on: false, changes: 0, lines_left: BURST, next_line_ms: 0 }
    }

    /// Sets the current state, and returns whether to count and log a change.
    pub(super) fn set(&mut self, is_on: bool, now_ms: u64) -> FlapReport {
        let has_changed = is_on != self.is_on;
        self.is_on = is_on;
        if has_changed {
            self.changes += 1;
        }

        // While the bucket is full, it gains no tokens, so the interval starts over.
        if self.lines_left == BURST {
            self.next_line_ms = now_ms.saturating_add(LOG_INTERVAL_MS);
        } else if now_ms >= self.next_line_ms {
            self.lines_left += 1;
            self.next_line_ms = now_ms.saturating_add(LOG_INTERVAL_MS);
        }

        if self.changes == 0 || self.lines_left == 0 {
            return FlapReport { has_changed, changes_to_log: None };
        }
        self.lines_left -= 1;
        FlapReport { has_changed, changes_to_log: Some(std::mem::take(&mut self.changes)) }
    }
}
