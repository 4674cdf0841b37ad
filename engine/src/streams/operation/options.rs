//! The options of a stream, and changes of them.
//!
//! Options are separate from [`StreamSettings`](crate::streams::StreamSettings), because released
//! clients refuse unknown fields there, and replace all settings at once.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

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
    delete_empty_seconds: Option<NewLimit>,
    /// `None` removes the note.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    notes: BTreeMap<String, Option<String>>,
}

/// The new value of an optional limit. In JSON, `null` removes the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct NewLimit(Option<u64>);

/// Keeps a field with the value `null` apart from a missing one.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<NewLimit>, D::Error> {
    NewLimit::deserialize(deserializer).map(Some)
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
