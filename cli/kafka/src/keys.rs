//! Translates between Kafka's setting `cleanup.policy=compact` and the stream option `keys`, with
//! which each partition of a topic keeps only the last record of each key.
//!
//! Invariants, tested in tests/kafka/keys.rs
//!  KAFKAKEYS-1. The policy and the option of all partitions change in one append, and only at a
//!      request. So an upgrade removes nothing.
//!  KAFKAKEYS-2. A topic that does not report `compact` has no partition with the option. This does
//!      not depend on `--kafka-compact`, which only allows a node to turn the option on.
//!  KAFKAKEYS-3. An append has the field `keys` only if it changes the option, so that it cannot
//!      undo a concurrent change.

use cairnlog_replication::KeyOptions;

use super::config_names::{CLEANUP_POLICY, KEY_LAG_MS, TOMBSTONE_MS, seconds_in};
use super::configs::{Configs, ConfigsChange, Retention};

/// The remark on a compacted topic at a node that may not turn the option on.
pub(super) const LACKS_FLAG: &str =
    "cleanup.policy=compact removes no records by key, because --kafka-compact is off";
/// The remark on a compacted topic whose last values the log would delete.
pub(super) const LACKS_RETENTION: &str = "cleanup.policy=compact removes no records by key, \
    because the log has retention and the topic has none: set retention.ms";

/// The option `keys` for these settings: how long superseded records and tombstones are kept.
pub(super) fn options_of(configs: &Configs) -> KeyOptions {
    let defaults = KeyOptions::default();
    let seconds = |name: &str| configs.0.get(name).and_then(|text| seconds_in(text));
    // Kafka's default is 0, but its readers can rely on the active segment, which is not cleaned.
    let lag_seconds = seconds(KEY_LAG_MS).unwrap_or(0).max(defaults.lag_seconds);
    let tombstone_seconds = seconds(TOMBSTONE_MS).unwrap_or(defaults.tombstone_seconds);
    defaults.lag_seconds(lag_seconds).tombstone_seconds(tombstone_seconds)
}

pub(super) fn shortest(one: KeyOptions, other: KeyOptions) -> KeyOptions {
    one.lag_seconds(one.lag_seconds.min(other.lag_seconds))
        .tombstone_seconds(one.tombstone_seconds.min(other.tombstone_seconds))
}

/// Makes `configs` report an option that a partition has (KAFKAKEYS-2).
pub(super) fn report(configs: &mut Configs, keys: KeyOptions, retention: Retention) {
    if !configs.is_compacted() {
        let deletes = retention.has_limit() && !configs.keeps_everything();
        let policy = if deletes { "compact,delete" } else { "compact" };
        configs.0.insert(CLEANUP_POLICY.to_owned(), policy.to_owned());
    }
    let stored = options_of(configs);
    if stored.lag_seconds != keys.lag_seconds {
        configs.set_limit(KEY_LAG_MS, Some(keys.lag_seconds.saturating_mul(1000)));
    }
    if stored.tombstone_seconds != keys.tombstone_seconds {
        configs.set_limit(TOMBSTONE_MS, Some(keys.tombstone_seconds.saturating_mul(1000)));
    }
}

/// A partition's option `keys` after a change of the settings. Only the times that the change
/// touches are replaced (CONFIGS-2). `None` if the topic is no longer compacted.
pub(super) fn changed(change: &ConfigsChange<'_>, mut keys: KeyOptions) -> Option<KeyOptions> {
    let wanted = options_of(change.after);
    if change.changes(KEY_LAG_MS) {
        keys.lag_seconds = wanted.lag_seconds;
    }
    if change.changes(TOMBSTONE_MS) {
        keys.tombstone_seconds = wanted.tombstone_seconds;
    }
    change.after.is_compacted().then_some(keys)
}

/// The command that gives all partitions of a compacted topic the option.
pub(super) fn command_for(topic: &str, configs: &Configs) -> String {
    let policy = if configs.keeps_everything() { "compact" } else { "compact,delete" };
    format!("`cairnlog topic set {topic} --set {CLEANUP_POLICY}={policy} --force`")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(text: &str) -> [u64; 2] {
        let given = [KEY_LAG_MS, TOMBSTONE_MS].map(|name| (name.to_owned(), text.to_owned()));
        let keys = options_of(&Configs(given.into()));
        [keys.lag_seconds, keys.tombstone_seconds]
    }

    #[test]
    fn the_lag_can_only_rise_and_unusable_times_mean_the_defaults() {
        assert_eq!(times("0"), [3600, 0]);
        assert_eq!(times(" 7200001"), [7201, 7201]);
        for unusable in ["", "-1", "1d"] {
            assert_eq!(times(unusable), [3600, 86_400], "{unusable}");
        }
        let for_ever = times(&i64::MAX.to_string());
        assert!(for_ever.iter().all(|seconds| *seconds > 50 * 365 * 86_400));
    }
}
