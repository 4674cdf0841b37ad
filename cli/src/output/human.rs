//! Sizes, durations and times for people. Flags accept the durations and times as they are printed.

pub(crate) use cairnlog_engine::streams::server::{
    format_ms as duration, format_seconds as seconds,
};
use indicatif::BinaryBytes;

use crate::args::Moment;

/// A size such as `7.00 MiB`.
pub(crate) fn size(bytes: u64) -> String {
    BinaryBytes(bytes).to_string()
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
    fn times_are_readable() {
        let text = time(1_718_452_807_123);
        assert!(text.starts_with("2024-06-1") && !text.contains(['.', 'T']), "{text}");
        assert_eq!(time(u64::MAX), u64::MAX.to_string());
    }
}
