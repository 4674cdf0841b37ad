//! Parses sizes and times with units, such as `64MiB`, `8GB`, `90s`, `2h30m` and `7d`.
//!
//! A number without a unit is interpreted in the unit that the flag's name states. A flag that
//! deletes records, and has no unit in its name, uses [`retention_period`].

use std::ops::RangeInclusive;
use std::time::Duration;

/// The spellings of each unit, and its size. A single letter is binary, as in `du` and Docker. `Mb`
/// and the like are missing, because they stand for bits.
const SIZE_UNITS: [(&str, u64); 9] = [
    ("B", 1),
    ("kB KB kb", 1000),
    ("MB mb", 1_000_000),
    ("GB gb", 1_000_000_000),
    ("TB tb", 1_000_000_000_000),
    ("KiB kib Ki K k", 1 << 10),
    ("MiB mib Mi M m", 1 << 20),
    ("GiB gib Gi G g", 1 << 30),
    ("TiB tib Ti T t", 1 << 40),
];
/// `M` is missing, because it could stand for months or minutes.
const TIME_UNITS_MS: [(&str, u64); 7] = [
    ("ms", 1),
    ("s sec secs second seconds", 1000),
    ("m min mins minute minutes", 60_000),
    ("h hr hrs hour hours", 3_600_000),
    ("d day days", 86_400_000),
    ("w week weeks", 7 * 86_400_000),
    ("y year years", 365 * 86_400_000),
];

/// A smaller number without a unit could be meant as minutes, hours or days.
const BARE_SECONDS_MIN: u64 = 3600;

/// Whether the text is `none`, or another word for the absence of a limit.
pub(super) fn is_no_limit(text: &str) -> bool {
    let words = ["none", "unlimited", "infinite", "forever", "never", "-1"];
    words.iter().any(|word| word.eq_ignore_ascii_case(text))
}

/// Parses a size.
pub(super) fn parse_bytes(text: &str) -> Result<u64, String> {
    if let Ok(bytes) = text.parse() {
        return Ok(bytes);
    }
    if let Some((quantity, "")) = Quantity::split_off(text)
        && let Some(factor) = factor_of(&SIZE_UNITS, quantity.unit)
    {
        let bytes = quantity.number.checked_mul(factor);
        return bytes
            .ok_or_else(|| "the size is too large: the limit is 2^64 - 1 bytes".to_owned());
    }
    let text = "expected a size in bytes, optionally with the unit kB, MB, GB, TB, KiB, MiB, GiB \
                or TiB, for example 64MiB";
    Err(text.to_owned())
}

/// A parser of whole seconds.
pub(super) fn seconds(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync {
    move |text| parse_time(text, "seconds", 1000, &range)
}

/// Like [`seconds`], for a period after which records are deleted. It refuses a small number
/// without a unit, because the author of `--keep-for 7` probably thought of days.
pub(super) fn retention_period(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync {
    let parse_seconds = seconds(range);
    move |text| match text.parse::<u64>() {
        // 0 is the same in every unit.
        Ok(number @ 1..BARE_SECONDS_MIN) => Err(format!(
            "the number has no unit: write {number}d for days, or {number}s for seconds"
        )),
        _ => parse_seconds(text),
    }
}

/// A parser of whole milliseconds.
pub(super) fn milliseconds(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync {
    move |text| parse_time(text, "milliseconds", 1, &range)
}

/// Parses the duration of a measurement, in seconds.
pub(super) fn parse_duration(text: &str) -> Result<f64, String> {
    let seconds = match text.parse() {
        Ok(seconds) => seconds,
        Err(_) => {
            let ms = parse_duration_ms(text).ok_or_else(|| expected_time_error("seconds"))?;
            Duration::from_millis(ms).as_secs_f64()
        }
    };
    if !(0.01..=86400.0).contains(&seconds) {
        return Err("expected 0.01 to 86400 seconds".to_owned());
    }
    Ok(seconds)
}

/// Parses a duration into a whole number of units. `unit` names the unit in error messages, and
/// `unit_ms` is its length.
fn parse_time(
    text: &str,
    unit: &str,
    unit_ms: u64,
    range: &RangeInclusive<u64>,
) -> Result<u64, String> {
    let time = if let Ok(number) = text.parse() {
        number
    } else {
        let ms = parse_duration_ms(text).ok_or_else(|| expected_time_error(unit))?;
        if !ms.is_multiple_of(unit_ms) {
            let rounded = ms.div_ceil(unit_ms);
            return Err(format!("expected a whole number of {unit}, for example {rounded}"));
        }
        ms / unit_ms
    };
    if !range.contains(&time) {
        return Err(format!("expected {} to {} {unit}", range.start(), range.end()));
    }
    Ok(time)
}

fn expected_time_error(unit: &str) -> String {
    format!(
        "expected a number of {unit}, or a duration with the unit ms, s, m, h, d, w or y, for \
         example 90s, 2h30m or 7d"
    )
}

/// Parses a duration such as `2h30m` into milliseconds. `None` if it is malformed or overflows.
pub(super) fn parse_duration_ms(mut text: &str) -> Option<u64> {
    let mut total_ms = 0_u64;
    loop {
        let (quantity, rest) = Quantity::split_off(text)?;
        let ms = quantity.number.checked_mul(factor_of(&TIME_UNITS_MS, quantity.unit)?)?;
        total_ms = total_ms.checked_add(ms)?;
        if rest.is_empty() {
            return Some(total_ms);
        }
        text = rest;
    }
}

/// A number with its unit, such as `30m`.
struct Quantity<'a> {
    number: u64,
    unit: &'a str,
}

impl Quantity<'_> {
    /// Returns the quantity at the start of `text`, and the text after it.
    fn split_off(text: &str) -> Option<(Quantity<'_>, &str)> {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let rest = rest.trim_start();
        let unit_end = rest.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(rest.len());
        let (unit, rest) = rest.split_at(unit_end);
        Some((Quantity { number: number.parse().ok()?, unit }, rest.trim_start()))
    }
}

fn factor_of(units: &[(&str, u64)], unit: &str) -> Option<u64> {
    let found = units.iter().find(|(names, _)| names.split(' ').any(|name| name == unit));
    found.map(|(_, factor)| *factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        for (text, bytes) in [
            ("0", 0),
            ("65536", 65536),
            ("64KiB", 65536),
            ("2 GiB", 2 << 30),
            ("8TiB", 8 << 40),
            ("8GB", 8_000_000_000),
            ("64kB", 64_000),
            ("10G", 10 << 30),
            ("512Mi", 512 << 20),
            ("10gb", 10_000_000_000),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in ["", "KiB", "-1", "1.5MiB", "64X", "1Mb", "1MiB1KiB", "1MiB 1", "1s"] {
            assert!(parse_bytes(text).unwrap_err().contains("MiB, GiB or TiB"), "{text}");
        }
        assert!(parse_bytes("17179869184GiB").unwrap_err().contains("too large"));
    }

    #[test]
    fn a_short_retention_period_needs_a_unit() {
        let parse = retention_period(0..=u64::MAX);
        for text in ["1", "7", "+7", "007", "3599"] {
            assert!(parse(text).unwrap_err().contains("has no unit"), "{text}");
        }
        for (text, seconds) in [("0", 0), ("7s", 7), ("3600", 3600), ("2592000", 2_592_000)] {
            assert_eq!(parse(text), Ok(seconds));
        }
    }

    #[test]
    fn times_have_units() {
        let all = 0..=u64::MAX;
        for (text, in_seconds, in_ms) in [
            ("7", Some(7), Some(7)),
            ("18446744073709551615", Some(u64::MAX), Some(u64::MAX)),
            ("7d", Some(604_800), Some(604_800_000)),
            ("2h30m", Some(9000), Some(9_000_000)),
            ("2h 30 m", Some(9000), Some(9_000_000)),
            ("1500ms", None, Some(1500)),
            ("1s500ms", None, Some(1500)),
            ("5S", None, None),
            ("5 sec", Some(5), Some(5000)),
            ("2w", Some(1_209_600), Some(1_209_600_000)),
            ("1 year 1day", Some(31_622_400), Some(31_622_400_000)),
            ("1M", None, None),
            ("2h30", None, None),
            ("1.5h", None, None),
            ("-5s", None, None),
            ("", None, None),
            ("h", None, None),
            ("1MiB", None, None),
            ("99999999999999999d", None, None),
        ] {
            assert_eq!(seconds(all.clone())(text).ok(), in_seconds, "{text}");
            assert_eq!(milliseconds(all.clone())(text).ok(), in_ms, "{text}");
        }
        assert!(seconds(all)("5x").unwrap_err().contains("ms, s, m, h, d, w or y"));
        assert_eq!(seconds(1..=60)("2m"), Err("expected 1 to 60 seconds".to_owned()));
        assert_eq!(
            seconds(0..=60)("500ms").unwrap_err(),
            "expected a whole number of seconds, for example 1"
        );
        assert_eq!(parse_duration("0.5"), Ok(0.5));
        assert_eq!(parse_duration("1m500ms"), Ok(60.5));
        assert!(parse_duration("5x").is_err() && parse_duration("2d").is_err());
    }
}
