//! Parses points in time as users type them, such as `14:03`, `yesterday 14:03`,
//! `2026-12-22T14:03:00Z` and `2h30m ago`.
//!
//! [`parse_moment_at`] is pure: it receives the current time, including the local time zone.
//!
//! Invariants
//!  MOMENT-1. A time of day without a date is never in the future.
//!            Test: `a_time_of_day_is_the_latest_one`.
//!  MOMENT-2. A local time that a daylight saving change skips moves forward by the length of the
//!            gap. If a local time occurs twice, the first occurrence is used.
//!            Test: `changes_of_summer_time_are_defined`.

use std::fmt;

use chrono::{
    DateTime, Days, FixedOffset, Local, MappedLocalTime, NaiveDate, NaiveDateTime, NaiveTime,
    SecondsFormat, SubsecRound, TimeDelta, TimeZone,
};

use super::units::parse_duration_ms;

/// A moment, to the millisecond, with the time zone that it was given in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(DateTime<FixedOffset>);

impl Moment {
    /// Converts a record's timestamp to local time. `None` if it is out of range.
    pub(crate) fn of_record(time_ms: u64) -> Option<Moment> {
        let time = DateTime::from_timestamp_millis(i64::try_from(time_ms).ok()?)?;
        Some(Moment(time.with_timezone(&Local).fixed_offset()))
    }

    /// Milliseconds since 1970; 0 for earlier moments.
    pub(crate) fn ms(self) -> u64 {
        u64::try_from(self.0.timestamp_millis()).unwrap_or(0)
    }
}

/// Follows the time in the message of a command that ignores the timestamps of producers.
pub(crate) const BY_ARRIVAL: &str = ", by their arrival and not by their producers' timestamps";

impl fmt::Display for Moment {
    /// RFC 3339 with the zone, for example `2026-12-22T14:03:00+01:00`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.to_rfc3339_opts(SecondsFormat::AutoSi, true))
    }
}

/// Parses a moment. Without a zone in the text, it is local time.
pub(super) fn parse_moment(text: &str) -> Result<Moment, String> {
    parse_moment_at(text, &Local::now())
}

/// Parses a moment relative to the current time `now`. The zone of `now` is the local one.
fn parse_moment_at<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Result<Moment, String> {
    let text = text.trim();
    let found = match split_zone(text) {
        Some((text, zone)) => parse_absolute(text, &now.with_timezone(&zone)),
        None => parse_relative(text, now).or_else(|| parse_absolute(text, now)),
    };
    found.map(|time| Moment(time.trunc_subsecs(3))).ok_or_else(|| {
        "expected a time such as 14:03, 14:03:20, yesterday 14:03, 2026-12-22, 2026-12-22 14:03, \
         2026-12-22T14:03:00Z, 2026-12-22T14:03:00+01:00, 2h30m ago or now"
            .to_owned()
    })
}

/// Splits off a zone at the end of a time of day: `Z`, or an offset such as `+01:00`.
fn split_zone(text: &str) -> Option<(&str, FixedOffset)> {
    let (rest, zone) = match text.strip_suffix('Z') {
        Some(rest) => (rest, "+00:00"),
        None => text.split_at_checked(text.len().checked_sub("+01:00".len())?)?,
    };
    // Require a time of day, or the end of a date could be mistaken for an offset. Require the
    // colon, because chrono also accepts `+0100` and ignores what follows.
    let is_well_formed = rest.contains(':') && zone.as_bytes()[3] == b':';
    let zone: FixedOffset = zone.parse().ok()?;
    is_well_formed.then_some((rest, zone))
}

/// `now`, or a time ago such as `2h30m ago`.
fn parse_relative<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Option<DateTime<FixedOffset>> {
    let ago_ms = match text.strip_suffix(" ago") {
        Some(ago) => i64::try_from(parse_duration_ms(ago.trim_end())?).ok()?,
        None if text == "now" => 0,
        None => return None,
    };
    let moment = now.clone().checked_sub_signed(TimeDelta::try_milliseconds(ago_ms)?)?;
    Some(moment.fixed_offset())
}

/// Parses a date, a time of day, or both, in the zone of `now`. A date alone means midnight.
fn parse_absolute<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Option<DateTime<FixedOffset>> {
    let zone = now.timezone();
    let today = now.date_naive();
    let yesterday = || today.checked_sub_days(Days::new(1));
    if let Some(time) = parse_time_of_day(text) {
        let moment = resolve_local_time(today.and_time(time), &zone)?;
        // If that time is still to come today, it refers to yesterday (MOMENT-1).
        let is_past = moment <= *now;
        return if is_past {
            Some(moment)
        } else {
            resolve_local_time(yesterday()?.and_time(time), &zone)
        };
    }
    let (date, time) = match text.split_once(' ').or_else(|| text.split_once('T')) {
        Some((date, time)) => (date, parse_time_of_day(time.trim_start())?),
        None => (text, NaiveTime::MIN),
    };
    let date = match date {
        "today" => today,
        "yesterday" => yesterday()?,
        date => parse_date(date)?,
    };

    resolve_local_time(date.and_time(time), &zone)
}

/// A date such as `2026-12-22`.
fn parse_date(text: &str) -> Option<NaiveDate> {
    // Check the shape first, because chrono also accepts shorter numbers, such as `2026-2-3`.
    let shape = text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    if !shape.eq(*b"0000-00-00") {
        return None;
    }
    NaiveDate::parse_from_str(text, "%Y-%m-%d").ok()
}

/// A time of day such as `14:03`, `14:03:20` or `14:03:20.5`.
fn parse_time_of_day(text: &str) -> Option<NaiveTime> {
    // Check the characters first, because chrono also accepts spaces and signs.
    let is_well_formed = text.bytes().all(|b| b.is_ascii_digit() || matches!(b, b':' | b'.'));
    if !is_well_formed {
        return None;
    }
    let format = if text.matches(':').count() == 1 { "%H:%M" } else { "%H:%M:%S%.f" };
    NaiveTime::parse_from_str(text, format).ok()
}

/// Resolves a local time in `zone`, handling daylight saving changes (MOMENT-2).
fn resolve_local_time<Z: TimeZone>(
    local: NaiveDateTime,
    zone: &Z,
) -> Option<DateTime<FixedOffset>> {
    let shows_local_time = |moment: &DateTime<Z>| {
        let shown = zone.from_utc_datetime(&moment.naive_utc());
        shown.naive_local() == local
    };
    match zone.from_local_datetime(&local) {
        MappedLocalTime::Single(moment) => Some(moment.fixed_offset()),
        // At the very end of a repeated hour, one of chrono's two candidates does not convert back
        // to `local`. Drop that candidate, and take the earliest of the rest.
        MappedLocalTime::Ambiguous(one, other) => {
            let shown = [one, other].into_iter().filter(shows_local_time);
            shown.min().map(|moment| moment.fixed_offset())
        }
        MappedLocalTime::None => {
            // The time was skipped. Use the UTC offset of a day earlier, which is before the gap.
            let before = local.checked_sub_days(Days::new(1))?;
            let before = zone.from_local_datetime(&before).earliest()?.fixed_offset();
            let moment = before.timezone().from_local_datetime(&local).single()?;
            Some(moment.with_timezone(zone).fixed_offset())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Central Europe in 2026: summer time from 29 March, 01:00 UTC, to 25 October, 01:00 UTC.
    #[derive(Clone, Copy, Debug)]
    struct Changing;

    impl Changing {
        const SUMMER: FixedOffset = FixedOffset::east_opt(7200).unwrap();
        const WINTER: FixedOffset = FixedOffset::east_opt(3600).unwrap();
    }

    impl TimeZone for Changing {
        type Offset = FixedOffset;

        fn from_offset(_: &FixedOffset) -> Changing {
            Changing
        }

        fn offset_from_local_date(&self, date: &NaiveDate) -> MappedLocalTime<FixedOffset> {
            self.offset_from_local_datetime(&date.and_time(NaiveTime::MIN))
        }

        fn offset_from_local_datetime(
            &self,
            local: &NaiveDateTime,
        ) -> MappedLocalTime<FixedOffset> {
            let offsets = [Changing::SUMMER, Changing::WINTER];
            let fits =
                offsets.map(|offset| self.offset_from_utc_datetime(&(*local - offset)) == offset);
            match fits {
                [true, true] => MappedLocalTime::Ambiguous(offsets[0], offsets[1]),
                [true, false] => MappedLocalTime::Single(offsets[0]),
                [false, true] => MappedLocalTime::Single(offsets[1]),
                [false, false] => MappedLocalTime::None,
            }
        }

        fn offset_from_utc_date(&self, date: &NaiveDate) -> FixedOffset {
            self.offset_from_utc_datetime(&date.and_time(NaiveTime::MIN))
        }

        fn offset_from_utc_datetime(&self, utc: &NaiveDateTime) -> FixedOffset {
            let change = |month, day| {
                let date = NaiveDate::from_ymd_opt(2026, month, day).unwrap();
                date.and_hms_opt(1, 0, 0).unwrap()
            };
            let is_summer = (change(3, 29)..change(10, 25)).contains(utc);
            if is_summer { Changing::SUMMER } else { Changing::WINTER }
        }
    }

    /// Parses `text` at the moment `now`, in central Europe.
    fn parsed(text: &str, now: &str) -> String {
        let now = DateTime::parse_from_rfc3339(now).unwrap().with_timezone(&Changing);
        parse_moment_at(text, &now).map_or_else(|error| error, |moment| moment.to_string())
    }

    #[test]
    fn people_type_moments_in_many_ways() {
        let now = "2026-12-22T15:30:10.123456+01:00";
        for (text, expected) in [
            ("14:03", "2026-12-22T14:03:00+01:00"),
            ("14:03:20", "2026-12-22T14:03:20+01:00"),
            (" 9:15 ", "2026-12-22T09:15:00+01:00"),
            ("today 14:03", "2026-12-22T14:03:00+01:00"),
            ("today 23:03", "2026-12-22T23:03:00+01:00"),
            ("today", "2026-12-22T00:00:00+01:00"),
            ("yesterday 14:03:20.5", "2026-12-21T14:03:20.500+01:00"),
            ("yesterday", "2026-12-21T00:00:00+01:00"),
            ("2026-12-20", "2026-12-20T00:00:00+01:00"),
            ("2026-07-20", "2026-07-20T00:00:00+02:00"),
            ("2026-12-20 14:03", "2026-12-20T14:03:00+01:00"),
            ("2026-12-20T14:03", "2026-12-20T14:03:00+01:00"),
            ("2027-01-01T14:03:20.0625", "2027-01-01T14:03:20.062+01:00"),
            ("2026-12-20T14:03:00Z", "2026-12-20T14:03:00Z"),
            ("2026-12-20T14:03:00.123Z", "2026-12-20T14:03:00.123Z"),
            ("2026-12-20T14:03:00-05:30", "2026-12-20T14:03:00-05:30"),
            ("2026-12-20 14:03+01:00", "2026-12-20T14:03:00+01:00"),
            ("14:03Z", "2026-12-22T14:03:00Z"),
            ("now", "2026-12-22T15:30:10.123+01:00"),
            ("2h30m ago", "2026-12-22T13:00:10.123+01:00"),
            ("90s ago", "2026-12-22T15:28:40.123+01:00"),
            ("200 d ago", "2026-06-05T16:30:10.123+02:00"),
        ] {
            assert_eq!(parsed(text, now), expected, "{text}");
        }
    }

    /// MOMENT-1.
    #[test]
    fn a_time_of_day_is_the_latest_one() {
        let now = "2026-12-22T14:03:00+01:00";
        assert_eq!(parsed("14:03", now), "2026-12-22T14:03:00+01:00");
        assert_eq!(parsed("14:04", now), "2026-12-21T14:04:00+01:00");
        assert_eq!(parsed("13:04Z", now), "2026-12-21T13:04:00Z");
        // It is already tomorrow there.
        assert_eq!(parsed("00:30+12:00", now), "2026-12-23T00:30:00+12:00");
    }

    /// MOMENT-2.
    #[test]
    fn changes_of_summer_time_are_defined() {
        let now = "2026-12-22T14:03:00+01:00";
        for (text, expected) in [
            ("2026-03-29 01:59", "2026-03-29T01:59:00+01:00"),
            ("2026-03-29 02:30", "2026-03-29T03:30:00+02:00"),
            ("2026-03-29 03:00", "2026-03-29T03:00:00+02:00"),
            ("2026-10-25 02:30", "2026-10-25T02:30:00+02:00"),
            ("2026-10-25 02:30+01:00", "2026-10-25T02:30:00+01:00"),
            ("2026-10-25 03:00", "2026-10-25T03:00:00+01:00"),
        ] {
            assert_eq!(parsed(text, now), expected, "{text}");
        }
    }

    #[test]
    fn other_texts_are_refused_with_examples() {
        for text in [
            "",
            " ",
            "14",
            "1403",
            "25:00",
            "14:60",
            "14:03:",
            "+14:03",
            "14:-3",
            "2 pm",
            "noon",
            "tomorrow",
            "today yesterday",
            "yesterday 25:00",
            "2026-13-01",
            "2026-02-30",
            "2026-2-3",
            "26-12-22",
            "22.12.2026",
            "12/22/2026",
            "2026-12-22T",
            "2026-12-22Z",
            "2026-12-22-05:00",
            "2026-12-22T14:03+1",
            "2026-12-22T14:03+25:00",
            "2026-12-22T14:03 CET",
            "1797948180",
            "2h30m",
            "ago",
            " ago",
            "5x ago",
            "in 5m",
            "-5m ago",
            "99999999999999999d ago",
            "9999999999999999999999d ago",
            "nowZ",
            "T14:03",
            "é14:03",
            "14:0\u{661}",
            "14:03é+1:00",
        ] {
            let response = parsed(text, "2026-12-22T14:03:00+01:00");
            assert!(response.contains("2h30m ago or now"), "{text}: {response}");
        }
    }

    #[test]
    fn moments_count_from_1970() {
        let now = DateTime::parse_from_rfc3339("1970-01-02T00:00:00Z").unwrap();
        assert_eq!(parse_moment_at("00:00:01.5Z", &now).unwrap().ms(), 1500);
        assert_eq!(parse_moment_at("10d ago", &now).unwrap().ms(), 0);
    }
}
