//! The settings that Kafka defines for a topic: their names, defaults, types and valid values.

use std::ops::RangeInclusive;

use cairnlog_replication::KeyOptions;

use super::refusal::Refusal;
use super::wire::ErrorCode;

pub(super) const CLEANUP_POLICY: &str = "cleanup.policy";
pub(super) const RETENTION_BYTES: &str = "retention.bytes";
pub(super) const RETENTION_MS: &str = "retention.ms";
pub(super) const TIMESTAMP_TYPE: &str = "message.timestamp.type";
pub(super) const COMPRESSION_TYPE: &str = "compression.type";
pub(super) const KEY_LAG_MS: &str = "min.compaction.lag.ms";
pub(super) const TOMBSTONE_MS: &str = "delete.retention.ms";
pub(super) const MESSAGE_BYTES_MAX: &str = "max.message.bytes";
pub(super) const AFTER_MS_MAX: &str = "message.timestamp.after.max.ms";
pub(super) const BEFORE_MS_MAX: &str = "message.timestamp.before.max.ms";
pub(super) const COPIES_MIN: &str = "min.insync.replicas";
/// Kafka 4 has replaced this limit by [`AFTER_MS_MAX`] and [`BEFORE_MS_MAX`].
const DIFFERENCE_MS_MAX: &str = "message.timestamp.difference.max.ms";
pub(super) const CLIENT_TIME: &str = "CreateTime";
pub(super) const ARRIVAL_TIME: &str = "LogAppendTime";
const NO_LIMIT: &str = "9223372036854775807";

/// The settings with which a topic refuses a batch for its size or its timestamps.
pub(super) const GUARDS: [&str; 3] = [MESSAGE_BYTES_MAX, AFTER_MS_MAX, BEFORE_MS_MAX];
/// The settings that have an effect on every topic.
pub(super) const EFFECTIVE: [&str; 5] =
    [CLEANUP_POLICY, TIMESTAMP_TYPE, RETENTION_BYTES, RETENTION_MS, COMPRESSION_TYPE];
const COMPRESSIONS: [&str; 6] = ["gzip", "snappy", "lz4", "zstd", "producer", "uncompressed"];
/// A name that differs from a known one in at most this many letters is taken for a typo.
const TYPO_LETTERS_MAX: usize = 3;

/// The type of a value, with its number on the wire.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueType {
    Boolean = 1,
    String = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

/// The name, default and type of each setting that a topic always reports. Those without an effect
/// are listed because some clients refuse to change a setting that the topic does not report.
pub(super) const DEFAULTS: [(&str, &str, ValueType); 23] = [
    (CLEANUP_POLICY, "delete", ValueType::List),
    (TIMESTAMP_TYPE, CLIENT_TIME, ValueType::String),
    (RETENTION_BYTES, "-1", ValueType::Long),
    (RETENTION_MS, "-1", ValueType::Long),
    (COMPRESSION_TYPE, "uncompressed", ValueType::String),
    (TOMBSTONE_MS, "86400000", ValueType::Long),
    ("file.delete.delay.ms", "60000", ValueType::Long),
    ("flush.messages", "1", ValueType::Long),
    ("flush.ms", "0", ValueType::Long),
    ("index.interval.bytes", "4096", ValueType::Int),
    ("max.compaction.lag.ms", NO_LIMIT, ValueType::Long),
    (MESSAGE_BYTES_MAX, "16777216", ValueType::Int),
    (AFTER_MS_MAX, NO_LIMIT, ValueType::Long),
    (BEFORE_MS_MAX, NO_LIMIT, ValueType::Long),
    ("min.cleanable.dirty.ratio", "0.5", ValueType::Double),
    (KEY_LAG_MS, "3600000", ValueType::Long),
    (COPIES_MIN, "1", ValueType::Int),
    ("preallocate", "false", ValueType::Boolean),
    ("segment.bytes", "1073741824", ValueType::Int),
    ("segment.index.bytes", "10485760", ValueType::Int),
    ("segment.jitter.ms", "0", ValueType::Long),
    ("segment.ms", "604800000", ValueType::Long),
    ("unclean.leader.election.enable", "false", ValueType::Boolean),
];

/// The other settings of Kafka 3 and 4. They have no effect, and are reported only if they were
/// given.
const WITHOUT_DEFAULT: [(&str, ValueType); 18] = [
    ("compression.gzip.level", ValueType::Int),
    ("compression.lz4.level", ValueType::Int),
    ("compression.zstd.level", ValueType::Int),
    ("errors.deadletterqueue.group.enable", ValueType::Boolean),
    ("follower.replication.throttled.replicas", ValueType::List),
    ("internal.segment.bytes", ValueType::Int),
    ("leader.replication.throttled.replicas", ValueType::List),
    ("local.retention.bytes", ValueType::Long),
    ("local.retention.ms", ValueType::Long),
    ("max.decompressed.message.bytes", ValueType::Int),
    ("message.downconversion.enable", ValueType::Boolean),
    ("message.format.version", ValueType::String),
    (DIFFERENCE_MS_MAX, ValueType::Long),
    ("remote.copy.lag.bytes", ValueType::Long),
    ("remote.copy.lag.ms", ValueType::Long),
    ("remote.log.copy.disable", ValueType::Boolean),
    ("remote.log.delete.on.disable", ValueType::Boolean),
    ("remote.storage.enable", ValueType::Boolean),
];

fn known_settings() -> impl Iterator<Item = (&'static str, ValueType)> {
    DEFAULTS.into_iter().map(|(name, _, value_type)| (name, value_type)).chain(WITHOUT_DEFAULT)
}

pub(super) fn default_of(name: &str) -> Option<&'static str> {
    DEFAULTS.iter().find(|(known, ..)| *known == name).map(|(_, value, _)| *value)
}

pub(super) fn type_of(name: &str) -> ValueType {
    let known = known_settings().find(|(known, _)| *known == name);
    known.map_or(ValueType::String, |(_, value_type)| value_type)
}

/// `None` if the text is negative, or not a number.
pub(super) fn number_in(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// A number of milliseconds, rounded up to seconds.
pub(super) fn seconds_in(text: &str) -> Option<u64> {
    Some(number_in(text)?.div_ceil(1000))
}

/// Refuses a name that Kafka does not know.
pub(super) fn check_name(name: &str) -> Result<(), Refusal> {
    if known_settings().any(|(known, _)| known == name) {
        return Ok(());
    }
    let name = format!("{name:.64}");
    let nearest = known_settings().map(|(known, _)| (strsim::levenshtein(known, &name), known));
    let advice = match nearest.min() {
        Some((..=TYPO_LETTERS_MAX, known)) => format!("did you mean {known}?"),
        _ => "remove it".to_owned(),
    };
    let text = format!("{name:?} is unknown as a setting of a topic: {advice}");
    Err(Refusal::new(ErrorCode::INVALID_CONFIG, text))
}

/// Refuses an unknown name, or an invalid value.
pub(super) fn check_setting(name: &str, value: &str) -> Result<(), Refusal> {
    check_name(name)?;
    let Some(advice) = advice_on_value(name, value.trim()) else { return Ok(()) };
    let text = format!("{name}={value:.64} is invalid: use {advice}");
    Err(Refusal::new(ErrorCode::INVALID_CONFIG, text))
}

/// What to use instead of an invalid value. `None` if it is valid.
fn advice_on_value(name: &str, value: &str) -> Option<String> {
    let unless = |is_valid: bool, advice: &str| (!is_valid).then(|| advice.to_owned());
    match (name, type_of(name)) {
        (CLEANUP_POLICY, _) => {
            let is_known = |part: &str| ["compact", "delete", ""].contains(&part.trim());
            unless(value.split(',').all(is_known), "`delete`, `compact` or both")
        }
        (TIMESTAMP_TYPE, _) => {
            unless([CLIENT_TIME, ARRIVAL_TIME].contains(&value), "`CreateTime` or `LogAppendTime`")
        }
        (COMPRESSION_TYPE, _) => unless(COMPRESSIONS.contains(&value), &COMPRESSIONS.join(", ")),
        // Ignoring this limit would let in the timestamps that it is meant to keep out.
        (DIFFERENCE_MS_MAX, _) => {
            unless(value == NO_LIMIT, &format!("{AFTER_MS_MAX} and {BEFORE_MS_MAX} instead"))
        }
        (_, ValueType::Boolean) => {
            unless(value.to_ascii_lowercase().parse::<bool>().is_ok(), "`true` or `false`")
        }
        (_, ValueType::Double) => {
            let is_ratio = value.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio));
            unless(is_ratio, "a number from 0 to 1")
        }
        (_, ValueType::Int | ValueType::Long) => {
            let range = range_of(name);
            let is_valid = value.parse().is_ok_and(|number: i64| range.contains(&number));
            unless(is_valid, &describe_numbers(name, &range))
        }
        (_, ValueType::String | ValueType::List) => None,
    }
}

/// The valid numbers of a setting, in Kafka 3 or 4.
fn range_of(name: &str) -> RangeInclusive<i64> {
    let greatest = if type_of(name) == ValueType::Int { i32::MAX.into() } else { i64::MAX };
    match name {
        "compression.gzip.level" => -1..=9,
        "compression.lz4.level" => 1..=17,
        "compression.zstd.level" => -131_072..=22,
        RETENTION_BYTES => i64::MIN..=greatest,
        "local.retention.bytes" | "local.retention.ms" => -2..=greatest,
        RETENTION_MS | "remote.copy.lag.bytes" | "remote.copy.lag.ms" => -1..=greatest,
        COPIES_MIN | "flush.messages" | "max.compaction.lag.ms" | "segment.ms" => 1..=greatest,
        "segment.index.bytes" => 4..=greatest,
        "segment.bytes" => 14..=greatest,
        _ => 0..=greatest,
    }
}

fn describe_numbers(name: &str, range: &RangeInclusive<i64>) -> String {
    let unit = match name.rsplit('.').next() {
        Some("ms") => " of milliseconds",
        Some("bytes") => " of bytes",
        _ => "",
    };
    if [RETENTION_BYTES, RETENTION_MS].contains(&name) {
        return format!("a whole number{unit}, or -1 for no limit");
    }
    format!("a whole number{unit} from {} to {}", range.start(), range.end())
}

/// Why a valid setting does not do what its sender expects. `None` if it does.
pub(super) fn remark_on(name: &str, value: &str) -> Option<String> {
    if name == KEY_LAG_MS && seconds_in(value)? < KeyOptions::default().lag_seconds {
        return Some(format!(
            "{name}={value:.64} is raised to 1 hour, for which every record stays: \
             `cairnlog stream set --key-lag` shortens that for a partition"
        ));
    }
    let has_effect = EFFECTIVE.contains(&name)
        || GUARDS.contains(&name)
        || [KEY_LAG_MS, TOMBSTONE_MS].contains(&name);
    let is_ignored = !has_effect && default_of(name) != Some(value);
    is_ignored.then(|| format!("{name} is stored, but ignored"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid() {
        for (name, value, _) in DEFAULTS {
            assert_eq!(check_setting(name, value), Ok(()));
        }
    }
}
