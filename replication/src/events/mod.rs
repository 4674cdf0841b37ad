//! Events of a server, for its operator.
//!
//! [`kind`] defines names, levels and fields, which are an interface. [`queue`] passes events to
//! the thread that prints them. `driver::watcher` emits most of them.

use std::time::{SystemTime, UNIX_EPOCH};

pub mod kind;
pub mod queue;

pub use kind::{Event, EventKind, Level, Value};
pub use queue::{Entry, EventReceiver, EventSender};

/// Milliseconds since 1970, by the system's clock.
#[must_use]
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Formats milliseconds since 1970 as RFC 3339 does, in UTC.
#[must_use]
pub fn utc(time_ms: u64) -> String {
    let ms = time_ms % 1000;
    let seconds = time_ms / 1000;
    let second_of_day = seconds % SECONDS_PER_DAY;
    let hour = second_of_day / 3600;
    let minute = second_of_day / 60 % 60;
    let second = second_of_day % 60;
    let Date { year, month, day } = Date::from_days_since_1970(seconds / SECONDS_PER_DAY);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z")
}

const SECONDS_PER_DAY: u64 = 86_400;

/// A day of the Gregorian calendar.
struct Date {
    year: u64,
    month: u64,
    day: u64,
}

impl Date {
    /// Howard Hinnant's algorithm `civil_from_days`. It counts years from March, so that a leap day
    /// is the last day of its year, and in eras of 400 years, after which the calendar repeats.
    fn from_days_since_1970(days: u64) -> Date {
        const DAYS_PER_ERA: u64 = 146_097;
        const DAYS_FROM_MARCH_OF_YEAR_0_TO_1970: u64 = 719_468;

        let days = days + DAYS_FROM_MARCH_OF_YEAR_0_TO_1970;
        let era = days / DAYS_PER_ERA;
        let day_of_era = days % DAYS_PER_ERA;

        // Every 4th year has a leap day, except every 100th, except every 400th.
        let leap_days = day_of_era / 1460 - day_of_era / 36_524 + day_of_era / 146_096;
        let year_of_era = (day_of_era - leap_days) / 365;
        let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);

        // From March on, every five months have 153 days.
        let month_from_march = (5 * day_of_year + 2) / 153;
        let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
        let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
        let year = era * 400 + year_of_era + u64::from(month <= 2);
        Date { year, month, day }
    }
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
        ] {
            assert_eq!(utc(time_ms), text);
        }
    }
}
