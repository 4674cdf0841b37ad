//! Values of flags that several commands share: named ones, sizes and times, and the limits of a log.
//!
//! Sizes and times have units, such as `64MiB`, `8GB`, `90s`, `2h30m` and `7d`. A plain number counts in the unit that the
//! name of the flag states.
//!
//! Invariants
//!  K1. With `--dir` a level never claims more than one node.          test `a_directory_has_no_quorum`

use std::ops::RangeInclusive;

use cairnlog_engine::disk::BackendChoice;
use cairnlog_engine::{Config, Lsn};
use cairnlog_replication::Ack::{self, All, Buffered, Local, Quorum};
use cairnlog_replication::events::Level;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args as ClapArgs, ValueEnum};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Switch {
    // A configuration file has `true` and `false`.
    #[value(alias = "true")]
    On,
    #[value(alias = "false")]
    Off,
}

impl Switch {
    pub(crate) fn is_on(self) -> bool {
        self == Switch::On
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RecordFormat {
    /// The record, then a newline
    Raw,
    /// One object per line: `lsn`, `epoch`, `time_ms` (milliseconds since 1970), and the record as `data`
    /// (a string) if it is UTF-8, otherwise as `data_base64`
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Text for people
    Text,
    /// JSON for programs
    Json,
}

/// Names of values, each with its help.
pub(super) type Named<T> = [(&'static str, &'static str, T)];

/// A parser of these names.
pub(super) fn one_of<T: Copy + Send + Sync>(
    all: &'static Named<T>,
) -> impl TypedValueParser<Value = T> {
    let names = all.iter().map(|(name, help, _)| PossibleValue::new(*name).help(*help));
    PossibleValuesParser::new(names).map(|given| {
        let found = all.iter().find(|(name, ..)| *name == given);
        found.expect("clap refuses other names").2
    })
}

pub(super) const ACKS: &Named<Ack> = &[
    ("buffered", "In memory: a crash before the write to disk loses the record", Buffered),
    ("local", "Durable on this machine, or on the leader: the record survives a power cut", Local),
    (
        "quorum",
        "Durable on a majority of the nodes: the record survives the loss of any minority. Only with --server",
        Quorum,
    ),
    (
        "all",
        "Durable on every node in service, and on at least a majority. Only with --server",
        All,
    ),
];

/// The level with `--dir`. `place` refuses the flags `--ack quorum` and `--ack all`; from the environment they mean `local`
/// here, because `CAIRNLOG_ACK` may be set for servers.
pub(crate) fn ack_of_directory(requested: Option<Ack>) -> Ack {
    requested.filter(|ack| *ack <= Local).unwrap_or(Local)
}

const BACKENDS: &Named<BackendChoice> = &[
    (
        "auto",
        "io_uring if the kernel allows it, otherwise blocking, with a message that says why",
        BackendChoice::Auto,
    ),
    ("uring", "io_uring only: fail if the kernel refuses it", BackendChoice::Uring),
    ("blocking", "Blocking system calls", BackendChoice::Blocking),
];

pub(super) const LEVELS: &Named<Level> = &[
    ("error", "Events that need an operator", Level::Error),
    ("warn", "Also conditions that should not last", Level::Warn),
    ("info", "Also changes of state", Level::Info),
    ("debug", "Also each client that connects or disconnects", Level::Debug),
];

#[derive(Debug, ClapArgs)]
pub(crate) struct BackendArgs {
    /// Driver for disk writes.
    #[arg(long, value_parser = one_of(BACKENDS), default_value = "auto", env = "CAIRNLOG_BACKEND")]
    pub(crate) backend: BackendChoice,
}

/// Limits of an open log.
#[derive(Debug, ClapArgs)]
pub(crate) struct Limits {
    /// Size of new segment files, 64 KiB to 4 GiB. A record must fit into one. [default: 64 MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, env = "CAIRNLOG_SEGMENT_BYTES")]
    segment_bytes: Option<u64>,
    /// Log size above which the oldest segments are deleted, for example 8GB. The newest segment stays.
    /// [default: keep everything]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, env = "CAIRNLOG_RETAIN_BYTES")]
    retain_bytes: Option<u64>,
    /// Age of its last record above which a segment is deleted, for example 7d. The newest segment stays.
    /// [default: keep everything]
    #[arg(long, value_name = "SECONDS", value_parser = seconds(0..=u64::MAX),
          env = "CAIRNLOG_RETAIN_SECONDS")]
    retain_seconds: Option<u64>,
    /// Write a parity file beside each sealed segment, to rebuild damaged blocks. Takes 3.3 % more disk space.
    #[arg(long, value_enum, default_value_t = Switch::On, env = "CAIRNLOG_PARITY")]
    parity: Switch,
    #[command(flatten)]
    pub(crate) driver: BackendArgs,
}

impl Limits {
    pub(crate) fn config(&self) -> Config {
        let mut config = config_for(self.segment_bytes);
        config.retain_bytes = self.retain_bytes;
        config.retain_seconds = self.retain_seconds;
        config.parity = self.parity.is_on();
        config.backend = self.driver.backend;
        config
    }
}

/// The default configuration, with limits that fit this segment size.
pub(crate) fn config_for(segment_bytes: Option<u64>) -> Config {
    segment_bytes.map_or_else(Config::default, Config::with_segment_bytes)
}

pub(super) fn parse_lsn(text: &str) -> Result<Lsn, String> {
    let ordinal: u64 =
        text.parse().map_err(|_| "expected a whole number, 1 or greater".to_owned())?;
    Ok(Lsn::new(ordinal))
}

const SIZES: [(&str, u64); 10] = [
    ("B", 1),
    ("kB", 1000),
    ("KB", 1000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
];
const TIMES_MS: [(&str, u64); 5] =
    [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Parses a size.
pub(super) fn parse_bytes(text: &str) -> Result<u64, String> {
    let form = || {
        "expected a number of bytes, or one with kB, MB, GB, TB, KiB, MiB, GiB or TiB, for example 64MiB"
            .to_owned()
    };
    if let Ok(bytes) = text.parse() {
        return Ok(bytes);
    }
    let (number, unit, rest) = first_part(text).ok_or_else(form)?;
    let factor = factor_of(&SIZES, unit).filter(|_| rest.is_empty()).ok_or_else(form)?;
    number.checked_mul(factor).ok_or_else(|| "too large: the limit is 2^64 - 1 bytes".to_owned())
}

/// A parser of whole seconds.
pub(super) fn seconds(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync {
    move |text| parse_time(text, "seconds", 1000, &range)
}

/// A parser of whole milliseconds.
pub(super) fn milliseconds(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync {
    move |text| parse_time(text, "milliseconds", 1, &range)
}

/// Parses the duration of a measurement, in seconds.
pub(super) fn parse_duration(text: &str) -> Result<f64, String> {
    let in_seconds = |ms: u64| std::time::Duration::from_millis(ms).as_secs_f64();
    let seconds = match text.parse() {
        Ok(seconds) => seconds,
        Err(_) => in_seconds(sum_ms(text).ok_or_else(|| form_of_times("seconds"))?),
    };
    let seconds = Some(seconds).filter(|seconds| (0.01..=86400.0).contains(seconds));
    seconds.ok_or_else(|| "expected 0.01 to 86400 seconds".to_owned())
}

fn parse_time(
    text: &str,
    unit: &str,
    unit_ms: u64,
    range: &RangeInclusive<u64>,
) -> Result<u64, String> {
    let parsed = text.parse().ok();
    let in_unit = || sum_ms(text).filter(|ms| ms.is_multiple_of(unit_ms)).map(|ms| ms / unit_ms);
    let time = parsed.or_else(in_unit).ok_or_else(|| form_of_times(unit))?;
    let time = Some(time).filter(|time| range.contains(time));
    time.ok_or_else(|| format!("expected {} to {} {unit}", range.start(), range.end()))
}

fn form_of_times(unit: &str) -> String {
    format!(
        "expected a number of {unit}, or a time with ms, s, m, h or d, for example 90s, 2h30m or 7d"
    )
}

/// The sum of the parts of a time such as `2h30m`, in milliseconds.
pub(super) fn sum_ms(text: &str) -> Option<u64> {
    let mut sum_ms = 0_u64;
    let mut rest = text;
    loop {
        let (number, unit, behind) = first_part(rest)?;
        sum_ms = sum_ms.checked_add(number.checked_mul(factor_of(&TIMES_MS, unit)?)?)?;
        rest = behind;
        if rest.is_empty() {
            return Some(sum_ms);
        }
    }
}

/// Splits a text into its first number, the unit of that number, and the rest.
fn first_part(text: &str) -> Option<(u64, &str, &str)> {
    let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let rest = rest.trim_start();
    let end = rest.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(rest.len());
    let (unit, rest) = rest.split_at(end);
    Some((number.parse().ok()?, unit, rest.trim_start()))
}

fn factor_of(units: &[(&str, u64)], unit: &str) -> Option<u64> {
    units.iter().find(|(name, _)| *name == unit).map(|(_, factor)| *factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_no_quorum() {
        assert_eq!(ack_of_directory(None), Local);
        assert_eq!(ack_of_directory(Some(Buffered)), Buffered);
        for ack in [Quorum, All] {
            assert_eq!(ack_of_directory(Some(ack)), Local);
        }
        assert_eq!(Ack::default(), Quorum, "the level with --server");
    }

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
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in ["", "KiB", "-1", "1.5MiB", "64M", "1Mb", "1MiB1KiB", "1MiB 1", "1s"] {
            assert!(parse_bytes(text).unwrap_err().contains("MiB, GiB or TiB"), "{text}");
        }
        assert!(parse_bytes("17179869184GiB").unwrap_err().contains("too large"));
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
            ("5 sec", None, None),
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
        assert!(seconds(all)("5w").unwrap_err().contains("ms, s, m, h or d"));
        assert_eq!(seconds(1..=60)("2m"), Err("expected 1 to 60 seconds".to_owned()));
        assert_eq!(parse_duration("0.5"), Ok(0.5));
        assert_eq!(parse_duration("1m500ms"), Ok(60.5));
        assert!(parse_duration("5w").is_err() && parse_duration("2d").is_err());
    }
}
