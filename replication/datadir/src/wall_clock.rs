//! The system's clock, which dates records, events and backups, and its times as text.

#[cfg(feature = "sim")]
use std::cell::Cell;
use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Datelike};

#[cfg(feature = "sim")]
thread_local! {
    static SIMULATED_MS: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Makes [`now_ms`] return `time_ms` on this thread, until the next call.
#[cfg(feature = "sim")]
pub fn simulate_time(time_ms: u64) {
    SIMULATED_MS.set(Some(time_ms));
}

/// Milliseconds since 1970, by the system's clock.
#[must_use]
pub fn now_ms() -> u64 {
    #[cfg(feature = "sim")]
    if let Some(time_ms) = SIMULATED_MS.get() {
        return time_ms;
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Formats milliseconds since 1970 as RFC 3339 does, in UTC.
#[must_use]
pub fn utc(time_ms: u64) -> String {
    // chrono ends in the year 262,142, long before `u64::MAX`. The calendar repeats after 400
    // years, so chrono gets only the time within such a cycle.
    const CYCLE_MS: u64 = 146_097 * 86_400_000;
    let time = DateTime::from_timestamp_millis((time_ms % CYCLE_MS).cast_signed())
        .expect("the time is before the year 2370");
    let year = u64::from(time.year().cast_unsigned()) + time_ms / CYCLE_MS * 400;
    format!("{year}-{}", time.format("%m-%dT%H:%M:%S%.3fZ"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_those_of_the_calendar() {
        for (time_ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (951_868_800_001, "2000-03-01T00:00:00.001Z"),
            (1_709_164_800_000, "2024-02-29T00:00:00.000Z"),
            (1_735_689_599_000, "2024-12-31T23:59:59.000Z"),
            (1_735_689_600_000, "2025-01-01T00:00:00.000Z"),
            (4_107_542_399_000, "2100-02-28T23:59:59.000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (253_402_300_800_000, "10000-01-01T00:00:00.000Z"),
            (u64::MAX, "584556019-04-03T14:25:51.615Z"),
        ] {
            assert_eq!(utc(time_ms), text);
        }
    }
}
