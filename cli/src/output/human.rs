//! Sizes, durations and times for people. Flags accept the durations and times as they are printed.

use indicatif::BinaryBytes;

use crate::args::Moment;

const UNITS_MS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// A size such as `7.00 MiB`.
pub(crate) fn size(bytes: u64) -> String {
    BinaryBytes(bytes).to_string()
}

/// An exact duration such as `90d` or `2h30m`.
pub(crate) fn duration(ms: u64) -> String {
    let mut parts = Vec::new();
    let mut rest_ms = ms;
    for (unit, unit_ms) in UNITS_MS {
        if rest_ms >= unit_ms {
            parts.push(format!("{}{unit}", rest_ms / unit_ms));
            rest_ms %= unit_ms;
        }
    }
    if parts.is_empty() { "0s".to_owned() } else { parts.concat() }
}

/// Milliseconds since 1970 as local time, to the second: `2026-12-22 14:03:00+01:00`. A number
/// beyond the calendar is printed as it is.
pub(crate) fn time(time_ms: u64) -> String {
    match Moment::of_record(time_ms - time_ms % 1000) {
        Some(moment) => moment.to_string().replace('T', " "),
        None => time_ms.to_string(),
    }
}

/// The value, or `-` if there is none.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_times_are_readable() {
        assert_eq!(
            [0, 1500, 9_000_000, 7_776_000_000].map(duration),
            ["0s", "1s500ms", "2h30m", "90d"]
        );
        let text = time(1_718_452_807_123);
        assert!(text.starts_with("2024-06-1") && !text.contains(['.', 'T']), "{text}");
        assert_eq!(time(u64::MAX), u64::MAX.to_string());
    }
}
