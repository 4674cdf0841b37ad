//! The settings of a topic, and their effect on its streams.
//!
//! Every valid setting of Kafka is accepted and reported, because frameworks send many, and stop at
//! a refusal. Those with an effect are read from the stream, which other front ends can change too.
//! The others are kept in the note [`NOTE`], a named text in the options of partition 0.
//!
//! Invariants, tested by `a_change_shortens_no_retention_by_the_way` in tests/kafka
//!  CONFIGS-1. A topic reports no longer retention than any of its partitions has.
//!  CONFIGS-2. Unless it is forced, a change touches only what differs from the reported settings.

use std::collections::BTreeMap;

use cairnlog_replication::{OptionsChange, StreamInfo, StreamSettings, TimestampMode};

use super::config_names::{
    ARRIVAL_TIME, CLEANUP_POLICY, CLIENT_TIME, RETENTION_BYTES, RETENTION_MS, TIMESTAMP_TYPE,
    check_name, check_setting, remark_on,
};
use super::names::signed;
use super::refusal::Refusal;
use super::wire::ErrorCode;

/// The note has a JSON object with the names and values of the settings.
const NOTE: &str = "kafka.configs";

/// The limits of a partition or a log. `None` keeps everything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The limit for the age.
    pub seconds: Option<u64>,
    /// The limit for the size.
    pub bytes: Option<u64>,
}

impl Retention {
    pub(super) fn of(settings: &StreamSettings) -> Retention {
        Retention { seconds: settings.retain_seconds, bytes: settings.retain_bytes }
    }

    pub(super) fn has_limit(self) -> bool {
        self.seconds.is_some() || self.bytes.is_some()
    }

    /// The stricter of each two limits.
    pub(super) fn shortest(self, other: Retention) -> Retention {
        Retention {
            seconds: self.seconds.into_iter().chain(other.seconds).min(),
            bytes: self.bytes.into_iter().chain(other.bytes).min(),
        }
    }
}

/// Whether this stream is partition 0 of a topic whose policy is `compact` alone. Such a topic
/// keeps the last value of each key, even if the server removes no records by key.
#[must_use]
pub fn keeps_last_values(info: &StreamInfo) -> bool {
    info.options.notes.contains_key(NOTE) && Configs::of(info).keeps_last_values()
}

/// The settings that were given for a topic: Kafka's names, with their values as text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Configs(pub(super) BTreeMap<String, String>);

impl Configs {
    /// The settings of the topic whose partition 0 is this stream.
    pub(super) fn of(info: &StreamInfo) -> Configs {
        Configs::with_retention(info, Retention::of(&info.settings))
    }

    /// Like [`Configs::of`], but reports these limits instead of the stream's.
    pub(super) fn with_retention(info: &StreamInfo, retention: Retention) -> Configs {
        let note = info.options.notes.get(NOTE);
        let stored = note.and_then(|text| serde_json::from_str(text).ok());
        let mut configs = Configs(stored.unwrap_or_default());
        // Older versions have stored invalid settings, and ignored them.
        configs.0.retain(|name, value| check_setting(name, value).is_ok());

        // Where the stream differs from the note, the stream is right.
        let Retention { seconds: retain_seconds, bytes: retain_bytes } = retention;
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

    /// Refuses an unknown name or an invalid value among the settings that differ from `before`.
    pub(super) fn check_changes(&self, before: &Configs) -> Result<(), Refusal> {
        let mut changed = self.0.iter().filter(|(name, value)| before.0.get(*name) != Some(value));
        changed.try_for_each(|(name, value)| check_setting(name, value))
    }

    /// Whether the topic has a policy without `delete`, so that no retention applies to it.
    pub(super) fn keeps_everything(&self) -> bool {
        !self.has_policy("delete")
    }

    pub(super) fn is_compacted(&self) -> bool {
        self.has_policy("compact")
    }

    /// Whether the policy is `compact` alone, so that a trim would delete what should stay.
    pub(super) fn keeps_last_values(&self) -> bool {
        self.is_compacted() && self.keeps_everything()
    }

    fn has_policy(&self, wanted: &str) -> bool {
        let policy = self.0.get(CLEANUP_POLICY).map_or("delete", String::as_str);
        policy.split(',').any(|part| part.trim() == wanted)
    }

    /// A sentence for each setting that differs from `before`, and is ignored.
    pub(super) fn remarks(&self, before: &Configs) -> Vec<String> {
        let is_new = |name: &str| self.0.get(name) != before.0.get(name);
        let changed = self.0.iter().filter(|(name, _)| is_new(name));
        let mut remarks: Vec<_> =
            changed.filter_map(|(name, value)| remark_on(name, value)).collect();
        if is_new(RETENTION_MS) || is_new(RETENTION_BYTES) {
            remarks.extend(self.remark_on_retention());
        }
        remarks
    }

    /// A sentence if the policy overrules a limit.
    pub(super) fn remark_on_retention(&self) -> Option<String> {
        let mut names = [RETENTION_MS, RETENTION_BYTES].into_iter();
        let name = names.find(|name| self.given_limit(name) != self.limit(name))?;
        Some(format!("{name} is ignored, because {CLEANUP_POLICY} lacks `delete`"))
    }

    /// `base` with the retention of this topic. `default_seconds` applies without `retention.ms`.
    pub(super) fn settings(
        &self,
        base: &StreamSettings,
        default_seconds: Option<u64>,
    ) -> Result<StreamSettings, Refusal> {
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
        Ok(self.given_limit(name)?.filter(|_| !self.keeps_everything()))
    }

    /// Like [`Configs::limit`], whatever the cleanup policy is.
    fn given_limit(&self, name: &str) -> Result<Option<u64>, Refusal> {
        let Some(text) = self.0.get(name) else { return Ok(None) };
        let number: i64 = text.trim().parse().map_err(|_| invalid(name, "a whole number"))?;
        Ok(u64::try_from(number).ok().map(|limit| limit.max(1)))
    }

    /// Gives the setting `name` this limit. Kafka writes "no limit" as -1.
    pub(super) fn set_limit(&mut self, name: &str, limit: Option<u64>) {
        let text = limit.map_or_else(|| "-1".to_owned(), |limit| signed(limit).to_string());
        self.0.insert(name.to_owned(), text);
    }

    /// Whether records get the time of their arrival in place of that of their producer.
    fn has_arrival_time(&self) -> Result<bool, Refusal> {
        match self.0.get(TIMESTAMP_TYPE).map(|text| text.trim()) {
            None | Some(CLIENT_TIME) => Ok(false),
            Some(ARRIVAL_TIME) => Ok(true),
            Some(_) => Err(invalid(TIMESTAMP_TYPE, "`CreateTime` or `LogAppendTime`")),
        }
    }
}

/// How a client has specified the new settings.
#[derive(Clone, Copy)]
pub(super) enum Edit<'a> {
    /// The request has all settings, and the others are reset. The client may have left one out by
    /// mistake.
    Replacing,
    /// The request changes only the settings with these names.
    Incremental(&'a [String]),
    /// Like `Incremental`, but each partition gets these settings even if the topic already reports
    /// the same values. Partitions can differ, because other front ends change single streams.
    Forced(&'a [String]),
}

/// Decides what a change of a topic's settings means for each partition (CONFIGS-2).
pub(super) struct ConfigsChange<'a> {
    /// What the topic reports.
    pub(super) before: &'a Configs,
    pub(super) after: &'a Configs,
    pub(super) edit: Edit<'a>,
    /// The server's age limit for topics without `retention.ms`.
    pub(super) default_seconds: Option<u64>,
}

impl ConfigsChange<'_> {
    /// Refuses invalid values and unknown names, also of the settings that are to be removed.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        if let Edit::Incremental(names) | Edit::Forced(names) = self.edit {
            names.iter().try_for_each(|name| check_name(name))?;
        }
        self.after.check_changes(self.before)
    }

    /// The settings for a partition that has `current` at present.
    pub(super) fn settings(&self, current: &StreamSettings) -> Result<StreamSettings, Refusal> {
        // The server's default must not begin to delete records because another setting changes.
        let limits = current.retain_seconds.zip(self.default_seconds);
        let default_seconds = limits.map(|(own, default)| match self.edit {
            Edit::Replacing => own.max(default),
            Edit::Incremental(_) | Edit::Forced(_) => default,
        });
        let mut settings = self.after.settings(current, default_seconds)?;
        if !self.changes_limit(RETENTION_MS) {
            settings.retain_seconds = current.retain_seconds;
        }
        if !self.changes_limit(RETENTION_BYTES) {
            settings.retain_bytes = current.retain_bytes;
        }
        Ok(settings)
    }

    /// The options for a partition whose timestamp mode is `mode` at present.
    pub(super) fn options(&self, mode: TimestampMode) -> Result<OptionsChange, Refusal> {
        let is_changed = self.before.has_arrival_time() != self.after.has_arrival_time();
        if is_changed || self.forces(TIMESTAMP_TYPE) {
            return self.after.options(mode);
        }
        Ok(OptionsChange::default().timestamps(mode))
    }

    /// Whether this setting gets another text, or is forced.
    pub(super) fn changes(&self, name: &str) -> bool {
        self.before.0.get(name) != self.after.0.get(name) || self.forces(name)
    }

    /// Whether the request gives this setting a value, even the one that it has.
    pub(super) fn sets(&self, name: &str) -> bool {
        let is_named = match self.edit {
            Edit::Replacing => true,
            Edit::Incremental(names) | Edit::Forced(names) => names.iter().any(|one| one == name),
        };
        is_named && self.after.0.contains_key(name)
    }

    /// Whether the partitions get a new value for this retention limit: it is forced or differs, or
    /// the cleanup policy turns retention on or off.
    fn changes_limit(&self, name: &str) -> bool {
        self.before.given_limit(name) != self.after.given_limit(name)
            || self.before.keeps_everything() != self.after.keeps_everything()
            || self.forces(name)
    }

    fn forces(&self, name: &str) -> bool {
        matches!(self.edit, Edit::Forced(names) if names.iter().any(|forced| forced == name))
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
        assert_eq!(limits(&[("segment.ms", "1")]), Ok((Some(60), None)));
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
    }
}
