//! The settings of a topic, and their effect on its streams.
//!
//! Every setting is accepted and reported, because frameworks send many, and stop at a refusal.
//! Those with an effect are read from the stream, which other front ends can change too. The others
//! are kept in the note [`NOTE`] of partition 0.

use std::collections::BTreeMap;

use cairnlog_replication::{OptionsChange, StreamInfo, StreamSettings, TimestampMode};

use super::refusal::Refusal;
use super::wire::ErrorCode;

const NOTE: &str = "kafka.configs";
const CLEANUP_POLICY: &str = "cleanup.policy";
const RETENTION_BYTES: &str = "retention.bytes";
const RETENTION_MS: &str = "retention.ms";
const TIMESTAMP_TYPE: &str = "message.timestamp.type";
const ARRIVAL_TIME: &str = "LogAppendTime";
const CLIENT_TIME: &str = "CreateTime";

/// The values of the settings that were not given. Only the first four have an effect. The others
/// are listed because some clients refuse to change a setting that the topic does not report.
pub(super) const DEFAULTS: [(&str, &str); 21] = [
    (CLEANUP_POLICY, "delete"),
    (TIMESTAMP_TYPE, CLIENT_TIME),
    (RETENTION_BYTES, "-1"),
    (RETENTION_MS, "-1"),
    ("compression.type", "uncompressed"),
    ("delete.retention.ms", "86400000"),
    ("file.delete.delay.ms", "60000"),
    ("flush.messages", "1"),
    ("flush.ms", "0"),
    ("index.interval.bytes", "4096"),
    ("max.compaction.lag.ms", "9223372036854775807"),
    ("max.message.bytes", "16777216"),
    ("min.cleanable.dirty.ratio", "0.5"),
    ("min.compaction.lag.ms", "0"),
    ("min.insync.replicas", "1"),
    ("preallocate", "false"),
    ("segment.bytes", "1073741824"),
    ("segment.index.bytes", "10485760"),
    ("segment.jitter.ms", "0"),
    ("segment.ms", "604800000"),
    ("unclean.leader.election.enable", "false"),
];

/// The settings that were given for a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Configs(pub(super) BTreeMap<String, String>);

impl Configs {
    /// The settings of the topic whose partition 0 is this stream.
    pub(super) fn of(info: &StreamInfo) -> Configs {
        let note = info.options.notes.get(NOTE);
        let stored = note.and_then(|text| serde_json::from_str(text).ok());
        let mut configs = Configs(stored.unwrap_or_default());

        let StreamSettings { retain_seconds, retain_bytes, .. } = info.settings;
        if configs.retain_seconds(None) != Ok(retain_seconds) {
            configs.set_limit(RETENTION_MS, retain_seconds.map(|limit| limit.saturating_mul(1000)));
        }
        if configs.retain_bytes() != Ok(retain_bytes) {
            configs.set_limit(RETENTION_BYTES, retain_bytes);
        }
        let is_arrival = info.options.timestamps == TimestampMode::Arrival;
        if configs.has_arrival_time() != Ok(is_arrival) {
            let name = if is_arrival { ARRIVAL_TIME } else { CLIENT_TIME };
            configs.0.insert(TIMESTAMP_TYPE.to_owned(), name.to_owned());
        }
        configs
    }

    /// Whether the topic has a policy without `delete`, so that no retention applies to it.
    pub(super) fn keeps_everything(&self) -> bool {
        let policy = self.0.get(CLEANUP_POLICY).map_or("delete", String::as_str);
        !policy.split(',').any(|part| part.trim() == "delete")
    }

    pub(super) fn has_age_limit(&self) -> bool {
        matches!(self.retain_seconds(None), Ok(Some(_)))
    }

    /// `base` with the retention of this topic. `default_seconds` applies without `retention.ms`.
    pub(super) fn settings(
        &self,
        base: &StreamSettings,
        default_seconds: Option<u64>,
    ) -> Result<StreamSettings, Refusal> {
        let is_known = |part: &str| ["compact", "delete", ""].contains(&part.trim());
        if self.0.get(CLEANUP_POLICY).is_some_and(|policy| !policy.split(',').all(is_known)) {
            return Err(invalid(CLEANUP_POLICY, "`delete`, `compact` or both"));
        }
        let settings = base.clone().retain_seconds(self.retain_seconds(default_seconds)?);
        Ok(settings.retain_bytes(self.retain_bytes()?))
    }

    /// The options for a partition whose timestamp mode is `mode` at present.
    pub(super) fn options(&self, mode: TimestampMode) -> Result<OptionsChange, Refusal> {
        let mode = match mode {
            _ if self.has_arrival_time()? => TimestampMode::Arrival,
            TimestampMode::Arrival => TimestampMode::ClientPrefer,
            mode => mode,
        };
        Ok(OptionsChange::default().timestamps(mode))
    }

    /// Adds the note of partition 0 to `options`.
    pub(super) fn with_note(&self, options: OptionsChange) -> OptionsChange {
        if self.0.is_empty() {
            return options.remove_note(NOTE);
        }
        options.note(NOTE, serde_json::json!(self.0).to_string())
    }

    fn retain_seconds(&self, default_seconds: Option<u64>) -> Result<Option<u64>, Refusal> {
        if !self.0.contains_key(RETENTION_MS) && !self.keeps_everything() {
            return Ok(default_seconds);
        }
        Ok(self.limit(RETENTION_MS)?.map(|ms| ms.div_ceil(1000)))
    }

    fn retain_bytes(&self) -> Result<Option<u64>, Refusal> {
        self.limit(RETENTION_BYTES)
    }

    /// A limit of at least 1. `None` if it is negative or missing, or if no retention applies.
    fn limit(&self, name: &str) -> Result<Option<u64>, Refusal> {
        let Some(text) = self.0.get(name) else { return Ok(None) };
        let number: i64 = text.trim().parse().map_err(|_| invalid(name, "a whole number"))?;
        let limit = u64::try_from(number).ok().filter(|_| !self.keeps_everything());
        Ok(limit.map(|limit| limit.max(1)))
    }

    fn set_limit(&mut self, name: &str, limit: Option<u64>) {
        let text = limit.map_or_else(|| "-1".to_owned(), |limit| limit.to_string());
        self.0.insert(name.to_owned(), text);
    }

    fn has_arrival_time(&self) -> Result<bool, Refusal> {
        match self.0.get(TIMESTAMP_TYPE).map(|text| text.trim()) {
            None | Some(CLIENT_TIME) => Ok(false),
            Some(ARRIVAL_TIME) => Ok(true),
            Some(_) => Err(invalid(TIMESTAMP_TYPE, "`CreateTime` or `LogAppendTime`")),
        }
    }
}

fn invalid(name: &str, expected: &str) -> Refusal {
    Refusal::new(ErrorCode::INVALID_CONFIG, format!("the value of {name} must be {expected}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(pairs: &[(&str, &str)]) -> Result<(Option<u64>, Option<u64>), Refusal> {
        let pairs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let settings = Configs(pairs.collect()).settings(&StreamSettings::default(), Some(60))?;
        Ok((settings.retain_seconds, settings.retain_bytes))
    }

    #[test]
    fn retention_follows_the_settings() {
        assert_eq!(limits(&[("segment.ms", "x")]), Ok((Some(60), None)));
        assert_eq!(limits(&[(RETENTION_MS, "-1"), (RETENTION_BYTES, "0")]), Ok((None, Some(1))));
        assert_eq!(limits(&[(RETENTION_MS, "1001")]), Ok((Some(2), None)));
        limits(&[(RETENTION_MS, "1d")]).unwrap_err();
    }

    #[test]
    fn a_compacted_topic_keeps_everything() {
        assert_eq!(limits(&[(CLEANUP_POLICY, "compact")]), Ok((None, None)));
        let limited =
            |policy| [(CLEANUP_POLICY, policy), (RETENTION_MS, "5"), (RETENTION_BYTES, "5")];
        assert_eq!(limits(&limited("compact")), Ok((None, None)));
        assert_eq!(limits(&limited("compact, delete")), Ok((Some(1), Some(5))));
        limits(&limited("compacted")).unwrap_err();
    }
}
