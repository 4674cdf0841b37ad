//! Converts between the configuration of a stream in the S2 API, and its [`StreamSettings`] and
//! [`StreamOptions`].
//!
//! Invariants
//!  S2CONFIG-1. The storage class and the mode `arrival` alone never raise the format level of a
//!      log, because versions without options accept them too. Below that level they are not
//!      stored. Test: `old_requests_keep_the_format_level` in tests/s2/whole.rs.

use cairnlog_replication::frontend::NodeStreams;
use cairnlog_replication::{
    ClientError, OptionsChange, StreamOptions, StreamSettings, TimestampMode,
};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::http::common::HttpError;
use crate::http::s2::json_object::Object;

/// The note of a stream that holds its storage class, unless that is the default.
const STORAGE_CLASS_NOTE: &str = "storage_class";
const EXPRESS: &str = "express";

/// The configuration in a request. `None` means that the request omits the field, which leaves the
/// setting unchanged. `null` is parsed as the default of the field.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Config {
    #[serde(deserialize_with = "null_as_default")]
    retention_policy: Option<Retention>,
    #[serde(deserialize_with = "null_as_default_object")]
    timestamping: Option<Timestamping>,
    #[serde(deserialize_with = "null_as_default_object")]
    delete_on_empty: Option<DeleteOnEmpty>,
    /// Stored, but without effect.
    #[serde(deserialize_with = "null_as_default")]
    storage_class: Option<StorageClass>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Retention {
    /// In seconds.
    Age(u64),
    Infinite(IgnoredAny),
}

impl Default for Retention {
    fn default() -> Retention {
        Retention::Infinite(IgnoredAny)
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Timestamping {
    #[serde(default, deserialize_with = "null_as_default")]
    mode: Option<TimestampMode>,
    #[serde(default, deserialize_with = "null_as_default")]
    uncapped: Option<bool>,
}

/// Resets both fields, unlike an empty object.
impl Default for Timestamping {
    fn default() -> Timestamping {
        Timestamping { mode: Some(TimestampMode::default()), uncapped: Some(false) }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteOnEmpty {
    /// 0 means never.
    #[serde(default, deserialize_with = "null_as_default")]
    min_age_secs: Option<u64>,
}

/// Resets the field, unlike an empty object.
impl Default for DeleteOnEmpty {
    fn default() -> DeleteOnEmpty {
        DeleteOnEmpty { min_age_secs: Some(0) }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StorageClass {
    #[default]
    Standard,
    Express,
}

fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or_default()))
}

fn null_as_default_object<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Ok(null_as_default(deserializer)?.map(|Object(value)| value))
}

impl Config {
    /// Fills each omitted field with its default, so that the result replaces a configuration.
    pub(super) fn with_defaults(self) -> Config {
        let Timestamping { mode, uncapped } = self.timestamping.unwrap_or_default();
        let DeleteOnEmpty { min_age_secs } = self.delete_on_empty.unwrap_or_default();
        Config {
            retention_policy: Some(self.retention_policy.unwrap_or_default()),
            timestamping: Some(Timestamping {
                mode: Some(mode.unwrap_or_default()),
                uncapped: Some(uncapped.unwrap_or_default()),
            }),
            delete_on_empty: Some(DeleteOnEmpty { min_age_secs: min_age_secs.or(Some(0)) }),
            storage_class: Some(self.storage_class.unwrap_or_default()),
        }
    }

    /// Applies the retention, if the request has one, to `settings`. S2 has no field for the other
    /// settings.
    pub(super) fn apply(&self, settings: StreamSettings) -> Result<StreamSettings, HttpError> {
        match self.retention_policy {
            None => Ok(settings),
            Some(Retention::Age(0)) => Err(HttpError::invalid(
                "retention_policy.age is 0, which is below the minimum of 1 second",
            )),
            Some(Retention::Age(seconds)) => Ok(settings.retain_seconds(seconds)),
            Some(Retention::Infinite(_)) => Ok(settings.retain_seconds(None)),
        }
    }

    /// The change that the request makes to the `current` options of the stream `name`. `None` if
    /// it has no effect, so that nothing is sent that an older leader would refuse, or if it must
    /// not raise the format level (S2CONFIG-1).
    pub(super) async fn options_change(
        &self,
        current: &StreamOptions,
        streams: &NodeStreams,
        name: &str,
    ) -> Result<Option<OptionsChange>, ClientError> {
        let change = self.requested_change();
        let changed = current.with(&change);
        if changed == *current {
            return Ok(None);
        }
        let needs_options = changed.timestamps == TimestampMode::ClientRequire
            || changed.uncapped
            || changed.delete_empty_seconds.is_some();
        let may_store =
            needs_options || !current.is_default() || streams.log_has_envelopes(name).await?;
        Ok(may_store.then_some(change))
    }

    fn requested_change(&self) -> OptionsChange {
        let mut change = OptionsChange::default();
        if let Some(Timestamping { mode: Some(mode), .. }) = self.timestamping {
            change = change.timestamps(mode);
        }
        if let Some(Timestamping { uncapped: Some(uncapped), .. }) = self.timestamping {
            change = change.uncapped(uncapped);
        }
        if let Some(DeleteOnEmpty { min_age_secs: Some(seconds) }) = self.delete_on_empty {
            change = change.delete_empty_seconds((seconds > 0).then_some(seconds));
        }
        match self.storage_class {
            None => change,
            Some(StorageClass::Standard) => change.remove_note(STORAGE_CLASS_NOTE),
            Some(StorageClass::Express) => change.note(STORAGE_CLASS_NOTE, EXPRESS),
        }
    }
}

/// Converts the settings and options of a stream to S2's configuration object, for a response.
pub(super) fn to_json(settings: &StreamSettings, options: &StreamOptions) -> Value {
    let retention = match settings.retain_seconds {
        Some(age) => json!({"age": age}),
        None => json!({"infinite": {}}),
    };
    // Other programs can write any text into the note, but S2's clients know only two classes.
    let is_express = options.notes.get(STORAGE_CLASS_NOTE).is_some_and(|class| class == EXPRESS);
    let mut json = json!({
        "storage_class": if is_express { EXPRESS } else { "standard" },
        "retention_policy": retention,
        "timestamping": {"mode": options.timestamps, "uncapped": options.uncapped},
    });
    if let Some(seconds) = options.delete_empty_seconds {
        json["delete_on_empty"] = json!({"min_age_secs": seconds});
    }
    json
}
