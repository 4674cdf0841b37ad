//! The settings of a stream.

use serde::{Deserialize, Serialize};

use crate::setters;
use crate::streams::error::StreamError;

/// The default content type of a stream.
pub(in crate::streams) const UNKNOWN_TYPE: &str = "application/octet-stream";
/// Longest content type, in bytes.
const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// The settings of a stream. They are stored with it.
///
/// ```
/// # use cairnlog_engine::streams::StreamSettings;
/// let settings =
///     StreamSettings::default().content_type("application/json").retain_seconds(7 * 24 * 3600);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct StreamSettings {
    /// The media type of the records, such as `application/json`. The log does not interpret it.
    /// Default: `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// Remove the oldest records when the stream has more bytes than this. The stream may exceed
    /// the limit by a sixteenth. A new or lower limit also applies to the stored records.
    /// Default: `None`, keep everything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retain_bytes: Option<u64>,
    /// Remove records that are older than this. Default: `None`, keep everything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retain_seconds: Option<u64>,
    /// Delete the stream when nothing was appended to it for this long. Default: `None`, never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expire_idle_seconds: Option<u64>,
    /// Delete the stream at this time, in milliseconds since 1970. Default: `None`, never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expire_at_ms: Option<u64>,
}

/// A content type without its parameters.
fn media_type(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

impl StreamSettings {
    setters! {
        content_type(content_type: impl Into<String> => Some(content_type.into())),
        retain_bytes(retain_bytes: impl Into<Option<u64>> => retain_bytes.into()),
        retain_seconds(retain_seconds: impl Into<Option<u64>> => retain_seconds.into()),
        expire_idle_seconds(expire_idle_seconds: impl Into<Option<u64>> => expire_idle_seconds.into()),
        expire_at_ms(expire_at_ms: impl Into<Option<u64>> => expire_at_ms.into()),
    }

    /// Whether the records of the stream are JSON.
    #[must_use]
    pub fn is_json(&self) -> bool {
        self.content_type.is_some() && self.has_type("application/json")
    }

    /// Whether `content_type` matches the stream's type, ignoring parameters such as `charset`. A
    /// stream without a type counts as `application/octet-stream`.
    #[must_use]
    pub fn has_type(&self, content_type: &str) -> bool {
        let own = self.content_type.as_deref().unwrap_or(UNKNOWN_TYPE);
        media_type(own).eq_ignore_ascii_case(media_type(content_type))
    }

    pub(in crate::streams) fn is_default(&self) -> bool {
        *self == StreamSettings::default()
    }

    /// Whether some setting removes records or the stream itself.
    pub(in crate::streams) fn has_limits(&self) -> bool {
        self.retain_bytes.is_some() || self.has_time_limits()
    }

    /// Whether some setting removes the oldest records.
    pub(in crate::streams) fn has_retention(&self) -> bool {
        self.retain_bytes.is_some() || self.retain_seconds.is_some()
    }

    /// Whether records or the stream itself expire with time.
    pub(in crate::streams) fn has_time_limits(&self) -> bool {
        self.retain_seconds.is_some()
            || self.expire_idle_seconds.is_some()
            || self.expire_at_ms.is_some()
    }

    /// Checks settings that are about to be applied. Unlike [`StreamSettings::check`], this also
    /// rejects a deadline in the past.
    ///
    /// # Errors
    /// [`StreamError::Setting`].
    pub(in crate::streams) fn check_at(&self, now_ms: u64) -> Result<(), StreamError> {
        self.check()?;
        if self.expire_at_ms.is_some_and(|time_ms| time_ms <= now_ms) {
            return Err(StreamError::setting("expire_at_ms", "the time is in the past"));
        }
        Ok(())
    }

    /// Checks that each setting is in its range.
    ///
    /// # Errors
    /// [`StreamError::Setting`].
    pub fn check(&self) -> Result<(), StreamError> {
        for (name, value) in [
            ("retain_bytes", self.retain_bytes),
            ("retain_seconds", self.retain_seconds),
            ("expire_idle_seconds", self.expire_idle_seconds),
            ("expire_at_ms", self.expire_at_ms),
        ] {
            if value == Some(0) {
                return Err(StreamError::setting(
                    name,
                    "0 is not allowed: use at least 1, or omit the setting to keep everything",
                ));
            }
        }

        if let Some(content_type) = &self.content_type {
            let is_printable = content_type.bytes().all(|byte| matches!(byte, b' '..=b'~'));
            if !is_printable || !(1..=CONTENT_TYPE_BYTES_MAX).contains(&content_type.len()) {
                let reason = format!(
                    "the value is not a string of 1 to {CONTENT_TYPE_BYTES_MAX} printable ASCII \
                     characters"
                );
                return Err(StreamError::setting("content_type", reason));
            }
        }
        Ok(())
    }
}
