//! Converts between the configuration of a stream in the S2 API and [`StreamSettings`].

use cairnlog_replication::StreamSettings;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::http::common::HttpError;
use crate::http::s2::json_object::Object;

/// The configuration in a request. `None` means that the request omits the field, which leaves the
/// setting unchanged.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Config {
    #[serde(deserialize_with = "null_as_infinite")]
    retention_policy: Option<Retention>,
    timestamping: Option<Object<Timestamping>>,
    delete_on_empty: Option<Object<DeleteOnEmpty>>,
    /// Accepted, but without effect.
    storage_class: Option<StorageClass>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Retention {
    /// In seconds.
    Age(u64),
    Infinite(IgnoredAny),
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Timestamping {
    mode: Option<String>,
    uncapped: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeleteOnEmpty {
    min_age_secs: Option<u64>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StorageClass {
    Standard,
    Express,
}

/// Parses `null` as infinite retention, the default. A missing field instead leaves the retention
/// unchanged.
fn null_as_infinite<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Retention>, D::Error> {
    let retention = Option::<Retention>::deserialize(deserializer)?;
    Ok(Some(retention.unwrap_or(Retention::Infinite(IgnoredAny))))
}

impl Config {
    /// Applies the fields that the request specifies to `settings`. Settings that S2 has no field
    /// for are left unchanged.
    pub(super) fn apply(&self, settings: StreamSettings) -> Result<StreamSettings, HttpError> {
        self.check_supported()?;
        match self.retention_policy {
            None => Ok(settings),
            Some(Retention::Age(0)) => Err(HttpError::invalid(
                "retention_policy.age is 0, which is below the minimum of 1 second",
            )),
            Some(Retention::Age(seconds)) => Ok(settings.retain_seconds(seconds)),
            Some(Retention::Infinite(_)) => Ok(settings.retain_seconds(None)),
        }
    }

    fn check_supported(&self) -> Result<(), HttpError> {
        if let Some(Object(Timestamping { mode, uncapped })) = &self.timestamping
            && (mode.as_ref().is_some_and(|mode| mode != "arrival") || *uncapped == Some(true))
        {
            return Err(HttpError::invalid(
                "timestamping: client timestamps are not supported, because the server sets each \
                 timestamp: omit the field `timestamping`",
            ));
        }
        if let Some(Object(DeleteOnEmpty { min_age_secs: Some(1..) })) = self.delete_on_empty {
            return Err(HttpError::invalid(
                "delete_on_empty: automatic deletion of empty streams is not supported: omit the \
                 field",
            ));
        }
        Ok(())
    }
}

/// Converts stream settings to S2's configuration object, for a response.
pub(super) fn to_json(settings: &StreamSettings) -> Value {
    let retention = match settings.retain_seconds {
        Some(age) => json!({"age": age}),
        None => json!({"infinite": {}}),
    };
    json!({
        "storage_class": "standard",
        "retention_policy": retention,
        "timestamping": {"mode": "arrival", "uncapped": false},
    })
}
