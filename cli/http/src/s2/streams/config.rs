//! Converts between the configuration of a stream in the S2 API, and its `StreamSettings` and
//! [`StreamOptions`]. A basin's defaults for new streams have the same JSON form.

use cairnlog_replication::{KeyOptions, OptionsChange, StreamInfo, StreamOptions, TimestampMode};
use cairnlog_server::frontend::{BasinInfo, StreamConfig};
use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::s2::json_object::Object;

/// A stream has notes, which are free-form pairs of a key and a text. This key holds its storage
/// class, unless that is `standard`.
const STORAGE_CLASS_NOTE: &str = "storage_class";
const EXPRESS: &str = "express";

/// A field of a request that changes a configuration.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::s2) enum Field<T> {
    /// Keeps the current value.
    #[default]
    Omitted,
    /// Resets the value to its default.
    Null,
    Set(T),
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Field<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Field<T>, D::Error> {
        Ok(Option::deserialize(deserializer)?.map_or(Field::Null, Field::Set))
    }
}

impl<T> Field<T> {
    /// The value after the request.
    pub(in crate::s2) fn resolve(self, current: T, default: T) -> T {
        match self {
            Field::Omitted => current,
            Field::Null => default,
            Field::Set(value) => value,
        }
    }

    fn map<U>(self, convert: impl FnOnce(T) -> U) -> Field<U> {
        self.and_then(|value| Field::Set(convert(value)))
    }

    /// Selects a field of an object. If the object is omitted or null, so is each of its fields.
    fn and_then<U>(self, select: impl FnOnce(T) -> Field<U>) -> Field<U> {
        match self {
            Field::Omitted => Field::Omitted,
            Field::Null => Field::Null,
            Field::Set(value) => select(value),
        }
    }
}

/// The configuration of a stream in a request.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(in crate::s2) struct ConfigChange {
    retention_policy: Field<Retention>,
    timestamping: Field<Object<Timestamping>>,
    delete_on_empty: Field<Object<DeleteOnEmpty>>,
    /// Stored, but without effect.
    storage_class: Field<StorageClass>,
    /// An extension of S2's configuration.
    keep_last_per_key: Field<Object<KeepLastPerKey>>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct KeepLastPerKey {
    lag_secs: Field<u64>,
    tombstone_secs: Field<u64>,
}

impl KeepLastPerKey {
    fn apply(self, current: Option<KeyOptions>, defaults: Option<KeyOptions>) -> KeyOptions {
        let defaults = defaults.unwrap_or_default();
        let mut keys = current.unwrap_or(defaults);
        keys.lag_seconds = self.lag_secs.resolve(keys.lag_seconds, defaults.lag_seconds);
        keys.tombstone_seconds =
            self.tombstone_secs.resolve(keys.tombstone_seconds, defaults.tombstone_seconds);
        keys
    }
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Retention {
    /// In seconds.
    Age(#[serde(deserialize_with = "positive_age")] u64),
    Infinite(IgnoredAny),
}

fn positive_age<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    match u64::deserialize(deserializer)? {
        0 => {
            Err(Error::custom("retention_policy.age is 0, which is below the minimum of 1 second"))
        }
        seconds => Ok(seconds),
    }
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Timestamping {
    mode: Field<TimestampMode>,
    uncapped: Field<bool>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeleteOnEmpty {
    /// 0 means never.
    min_age_secs: Field<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StorageClass {
    Standard,
    Express,
}

impl ConfigChange {
    /// The `current` configuration after this change.
    pub(in crate::s2) fn apply(
        self,
        current: StreamConfig,
        defaults: StreamConfig,
    ) -> StreamConfig {
        let retain_seconds = self.retention_policy.map(|retention| match retention {
            Retention::Age(seconds) => Some(seconds),
            Retention::Infinite(_) => None,
        });
        let timestamps = self.timestamping.and_then(|Object(object)| object.mode);
        let uncapped = self.timestamping.and_then(|Object(object)| object.uncapped);
        let min_age = self.delete_on_empty.and_then(|Object(object)| object.min_age_secs);
        let delete_empty_seconds = min_age.map(|seconds| (seconds > 0).then_some(seconds));
        let is_express = self.storage_class.map(|class| class == StorageClass::Express);

        let mut config = current;
        config.retain_seconds =
            retain_seconds.resolve(current.retain_seconds, defaults.retain_seconds);
        config.timestamps = timestamps.resolve(current.timestamps, defaults.timestamps);
        config.uncapped = uncapped.resolve(current.uncapped, defaults.uncapped);
        config.delete_empty_seconds = delete_empty_seconds
            .resolve(current.delete_empty_seconds, defaults.delete_empty_seconds);
        config.is_express = is_express.resolve(current.is_express, defaults.is_express);
        let keys = self
            .keep_last_per_key
            .map(|Object(object)| Some(object.apply(current.keys, defaults.keys)));
        // Null turns the option off, even if the basin has it, because no other value does.
        config.keys = keys.resolve(current.keys, None);
        config
    }

    /// Like [`ConfigChange::over`], for an existing stream. S2's clients cannot send
    /// `keep_last_per_key`, so it stays as it is unless the request has it.
    pub(super) fn replace(self, current: StreamConfig, defaults: StreamConfig) -> StreamConfig {
        let mut config = self.over(defaults);
        if matches!(self.keep_last_per_key, Field::Omitted) {
            config.keys = current.keys;
        }
        config
    }

    /// The configuration that has the fields of this request, and otherwise the `defaults`.
    pub(super) fn over(self, defaults: StreamConfig) -> StreamConfig {
        self.apply(defaults, defaults)
    }
}

/// The defaults for the streams of `basin`, which is `None` if it was not created.
pub(super) fn defaults_in(basin: Option<&BasinInfo>) -> StreamConfig {
    basin.map(|basin| basin.config.stream_defaults).unwrap_or_default()
}

pub(super) fn of_stream(info: &StreamInfo) -> StreamConfig {
    let mut config = of_options(&info.options);
    config.retain_seconds = info.settings.retain_seconds;
    config
}

/// The configuration of a stream with these options, and without a retention.
fn of_options(options: &StreamOptions) -> StreamConfig {
    let mut config = StreamConfig::default();
    config.timestamps = options.timestamps;
    config.uncapped = options.uncapped;
    config.delete_empty_seconds = options.delete_empty_seconds;
    config.keys = options.keys;
    // Other programs can write any text into the note, but S2's clients know only two classes.
    config.is_express = options.notes.get(STORAGE_CLASS_NOTE).is_some_and(|class| class == EXPRESS);
    config
}

/// The change from the `current` options of a stream to those of `wanted`. `None` if it has no
/// effect.
pub(super) fn options_change(
    current: &StreamOptions,
    wanted: StreamConfig,
) -> Option<OptionsChange> {
    let change = difference(of_options(current), wanted);
    (change != OptionsChange::default()).then_some(change)
}

/// Sets only the options that differ, so that a concurrent change of another option is kept.
fn difference(current: StreamConfig, wanted: StreamConfig) -> OptionsChange {
    let mut change = OptionsChange::default();
    if wanted.timestamps != current.timestamps {
        change = change.timestamps(wanted.timestamps);
    }
    if wanted.uncapped != current.uncapped {
        change = change.uncapped(wanted.uncapped);
    }
    if wanted.delete_empty_seconds != current.delete_empty_seconds {
        change = change.delete_empty_seconds(wanted.delete_empty_seconds);
    }
    if wanted.keys != current.keys {
        change = change.keys(wanted.keys);
    }
    match (current.is_express, wanted.is_express) {
        (false, true) => change.note(STORAGE_CLASS_NOTE, EXPRESS),
        (true, false) => change.remove_note(STORAGE_CLASS_NOTE),
        _ => change,
    }
}

/// S2's configuration object, for a response.
pub(in crate::s2) fn to_json(config: StreamConfig) -> Value {
    let retention = match config.retain_seconds {
        Some(age) => json!({"age": age}),
        None => json!({"infinite": {}}),
    };
    let mut json = json!({
        "storage_class": if config.is_express { EXPRESS } else { "standard" },
        "retention_policy": retention,
        "timestamping": {"mode": config.timestamps, "uncapped": config.uncapped},
    });
    if let Some(seconds) = config.delete_empty_seconds {
        json["delete_on_empty"] = json!({"min_age_secs": seconds});
    }
    if let Some(keys) = config.keys {
        json["keep_last_per_key"] =
            json!({"lag_secs": keys.lag_seconds, "tombstone_secs": keys.tombstone_seconds});
    }
    json
}
