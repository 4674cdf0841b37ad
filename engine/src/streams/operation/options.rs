//! The options of a stream, and changes of them.
//!
//! Options are separate from [`StreamSettings`](crate::streams::StreamSettings), because released
//! clients refuse unknown fields there, and replace all settings at once.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use crate::setters;
use crate::streams::error::StreamError;

/// The maximum number of notes of a stream.
const NOTES_MAX: usize = 8;
/// The maximum length of the text of a note.
const NOTE_BYTES_MAX: usize = 4096;
/// The maximum length of the name of a note.
const NOTE_NAME_BYTES_MAX: usize = 128;

/// Whether a stream uses the timestamps of its clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum TimestampMode {
    /// A record keeps its timestamp if it has one.
    #[default]
    ClientPrefer,
    /// A record without a timestamp is refused.
    ClientRequire,
    /// Timestamps are dropped, so each record has the time of its arrival.
    Arrival,
}

impl TimestampMode {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_default(&self) -> bool {
        *self == TimestampMode::default()
    }
}

/// Makes a stream keep only the last record of each key, and all records without a key. Sequence
/// numbers never change, so readers skip some.
///
/// ```
/// # use cairnlog_engine::streams::{KeyOptions, OptionsChange, StreamAppend};
/// let change = OptionsChange::default().keys(KeyOptions::default().lag_seconds(600));
/// let append = StreamAppend::to("prices").configuring(change);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct KeyOptions {
    /// A record stays for at least this long after its arrival. Default: 1 hour.
    pub lag_seconds: u64,
    /// A tombstone stays for at least this long after the earlier records of its key are removed.
    /// Default: 1 day.
    pub tombstone_seconds: u64,
}

impl Default for KeyOptions {
    fn default() -> KeyOptions {
        KeyOptions { lag_seconds: 3600, tombstone_seconds: 24 * 3600 }
    }
}

impl KeyOptions {
    setters! {
        lag_seconds(lag_seconds: u64),
        tombstone_seconds(tombstone_seconds: u64),
    }
}

/// The options of a stream. [`OptionsChange`] changes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamOptions {
    /// Whether the stream uses the timestamps of its clients.
    #[serde(skip_serializing_if = "TimestampMode::is_default")]
    pub timestamps: TimestampMode,
    /// Whether stream time may follow a timestamp into the future. Default: false, which caps it at
    /// the leader's clock.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uncapped: bool,
    /// Delete the stream when it has no records, and nothing was appended to it for this long.
    /// Default: `None`, never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_empty_seconds: Option<u64>,
    /// Keep only the last record of each key. Default: `None`, keep all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<KeyOptions>,
    /// Named texts that programs keep with the stream. The log does not interpret them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub notes: BTreeMap<String, String>,
}

/// A change of some options of a stream. The others stay as they are.
///
/// ```
/// # use cairnlog_engine::streams::{OptionsChange, StreamAppend, TimestampMode};
/// let change = OptionsChange::default().timestamps(TimestampMode::ClientRequire);
/// let append = StreamAppend::to("readings").configuring(change.note("unit", "kelvin"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[must_use = "nothing happens before the append"]
pub struct OptionsChange {
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamps: Option<TimestampMode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    uncapped: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    delete_empty_seconds: Option<NewLimit<u64>>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    keys: Option<NewLimit<KeyOptions>>,
    /// `None` removes the note.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    notes: BTreeMap<String, Option<String>>,
}

/// The new value of an option that can be unset. In JSON, `null` unsets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct NewLimit<T>(Option<T>);

/// Keeps a field with the value `null` apart from a missing one.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

impl OptionsChange {
    /// Sets [`StreamOptions::timestamps`].
    pub fn timestamps(mut self, mode: TimestampMode) -> OptionsChange {
        self.timestamps = Some(mode);
        self
    }

    /// Sets [`StreamOptions::uncapped`].
    pub fn uncapped(mut self, uncapped: bool) -> OptionsChange {
        self.uncapped = Some(uncapped);
        self
    }

    /// Sets [`StreamOptions::delete_empty_seconds`], or removes the limit with `None`.
    pub fn delete_empty_seconds(mut self, seconds: impl Into<Option<u64>>) -> OptionsChange {
        self.delete_empty_seconds = Some(NewLimit(seconds.into()));
        self
    }

    /// Sets [`StreamOptions::keys`], or clears it with `None`. Removed records do not return.
    pub fn keys(mut self, keys: impl Into<Option<KeyOptions>>) -> OptionsChange {
        self.keys = Some(NewLimit(keys.into()));
        self
    }

    /// Adds or replaces a note. A stream has up to 8 notes, each with a name of 1 to 128 bytes and
    /// a text of up to 4 KiB.
    pub fn note(mut self, name: impl Into<String>, text: impl Into<String>) -> OptionsChange {
        self.notes.insert(name.into(), Some(text.into()));
        self
    }

    /// Removes a note, if the stream has it.
    pub fn remove_note(mut self, name: impl Into<String>) -> OptionsChange {
        self.notes.insert(name.into(), None);
        self
    }

    /// The change as the log stores it. It mentions `keys` only if they differ from `current`.
    pub(in crate::streams) fn to_stored(&self, current: &StreamOptions) -> OptionsChange {
        OptionsChange { keys: self.keys.filter(|keys| keys.0 != current.keys), ..self.clone() }
    }

    /// Whether the change restarts the time after which an empty stream is deleted.
    pub(in crate::streams) fn touches_deletion(&self) -> bool {
        self.delete_empty_seconds.is_some()
    }
}

impl StreamOptions {
    /// The default options, for streams that store none.
    pub(in crate::streams) fn defaults() -> &'static StreamOptions {
        static DEFAULTS: StreamOptions = StreamOptions {
            timestamps: TimestampMode::ClientPrefer,
            uncapped: false,
            delete_empty_seconds: None,
            keys: None,
            notes: BTreeMap::new(),
        };
        &DEFAULTS
    }

    /// Whether all options have their default values.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == StreamOptions::default()
    }

    /// These options after a change.
    #[must_use]
    pub fn with(&self, change: &OptionsChange) -> StreamOptions {
        let mut options = self.clone();
        options.timestamps = change.timestamps.unwrap_or(self.timestamps);
        options.uncapped = change.uncapped.unwrap_or(self.uncapped);
        if let Some(NewLimit(seconds)) = change.delete_empty_seconds {
            options.delete_empty_seconds = seconds;
        }
        if let Some(NewLimit(keys)) = change.keys {
            options.keys = keys;
        }
        for (name, text) in &change.notes {
            match text {
                Some(text) => options.notes.insert(name.clone(), text.clone()),
                None => options.notes.remove(name),
            };
        }
        options
    }

    /// Checks that each option is within its limits.
    pub(in crate::streams) fn check(&self) -> Result<(), StreamError> {
        if self.delete_empty_seconds == Some(0) {
            let reason = "0 is below the minimum of 1. To keep an empty stream, remove the option";
            return Err(StreamError::setting("delete_empty_seconds", reason));
        }
        let refuse = |reason: String| Err(StreamError::setting("notes", reason));
        if self.notes.len() > NOTES_MAX {
            return refuse(format!("{} notes exceed the limit of {NOTES_MAX}", self.notes.len()));
        }
        for (name, text) in &self.notes {
            if !(1..=NOTE_NAME_BYTES_MAX).contains(&name.len()) {
                return refuse(format!(
                    "a name of {} bytes is outside the range of 1 to {NOTE_NAME_BYTES_MAX} bytes",
                    name.len()
                ));
            }
            if text.len() > NOTE_BYTES_MAX {
                return refuse(format!(
                    "the note {name:?} has {} bytes, and exceeds the limit of {NOTE_BYTES_MAX} bytes",
                    text.len()
                ));
            }
        }
        Ok(())
    }
}
