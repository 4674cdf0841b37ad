//! The changes that simulated clients make to streams that keep the last record of each key.
//!
//! A tombstone has no body that could describe it to the checker. So each change is one atomic
//! append with its description, which goes to a stream that is never cleaned.

use std::collections::BTreeMap;

use cairnlog_engine::Record;
use cairnlog_engine::streams::{
    Command, KeyOptions, NewRecord, OptionsChange, StreamAppend, StreamSettings,
};
use serde::{Deserialize, Serialize};

use super::record::HEADER_BYTES;

/// The stream of the descriptions.
pub(super) const DESCRIPTIONS: &str = "keyed-changes";

/// A stream, and its option whenever it has one.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyedStream {
    pub(super) name: &'static str,
    pub(super) lag_seconds: u64,
    pub(super) tombstone_seconds: u64,
}

pub(super) const KEYED_STREAMS: [KeyedStream; 3] = [
    KeyedStream { name: "k0", lag_seconds: 0, tombstone_seconds: 1 },
    KeyedStream { name: "k1", lag_seconds: 1, tombstone_seconds: 2 },
    KeyedStream { name: "k2", lag_seconds: 0, tombstone_seconds: 2 },
];
/// The index of the stream that clients neither delete, trim nor reconfigure.
pub(super) const LASTING_STREAM: usize = 0;

/// The key that an operator may erase at any time.
pub(super) const ERASED_KEY: u64 = u64::MAX;

/// The last value of each key but [`ERASED_KEY`].
pub(super) type Values = BTreeMap<u64, u64>;

/// What a record of such a stream says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Content {
    Value {
        key: u64,
        value: u64,
    },
    Tombstone {
        key: u64,
    },
    Keyless {
        value: u64,
    },
    /// The command that an erasure appends after a newest record with its key.
    Marker,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Action {
    /// Creates the stream with the option if necessary.
    Append(Content),
    Trim(u64),
    SetOption,
    ClearOption,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyedChange {
    /// An index into [`KEYED_STREAMS`].
    pub(super) stream: usize,
    pub(super) action: Action,
    pub(super) sent_ms: u64,
}

impl Content {
    /// `None` for a record that no client has appended.
    pub(super) fn of(record: &Record) -> Option<Content> {
        let envelope = record.envelope();
        let key = envelope.key().and_then(|key| key.try_into().ok()).map(u64::from_le_bytes);
        if envelope.command() == Some(Command::Trim(0)) {
            return Some(Content::Marker);
        }
        if envelope.is_tombstone() {
            return Some(Content::Tombstone { key: key? });
        }
        match serde_json::from_slice::<KeyedChange>(record.bytes()).ok()?.action {
            Action::Append(content) if content.key() == key => Some(content),
            _ => None,
        }
    }

    pub(super) fn key(self) -> Option<u64> {
        match self {
            Content::Value { key, .. } | Content::Tombstone { key } => Some(key),
            Content::Keyless { .. } | Content::Marker => None,
        }
    }

    pub(super) fn apply_to(self, values: &mut Values) {
        match self {
            Content::Value { key: ERASED_KEY, .. } | Content::Keyless { .. } | Content::Marker => {
                None
            }
            Content::Value { key, value } => values.insert(key, value),
            Content::Tombstone { key } => values.remove(&key),
        };
    }
}

impl KeyedChange {
    /// The description: the header of `record`, and this change as JSON.
    pub(super) fn describe(self, record: &[u8]) -> Vec<u8> {
        let json = serde_json::to_vec(&self).expect("a change has only numbers");
        [&record[..HEADER_BYTES], &json[..]].concat()
    }

    pub(super) fn from_description(description: &[u8]) -> Option<KeyedChange> {
        serde_json::from_slice(description.get(HEADER_BYTES..)?).ok()
    }

    /// The part of the append that changes the stream. A body is the JSON of the description.
    pub(super) fn part(self, description: &[u8]) -> StreamAppend<'_> {
        let KeyedStream { name, lag_seconds, tombstone_seconds } = KEYED_STREAMS[self.stream];
        let options =
            KeyOptions::default().lag_seconds(lag_seconds).tombstone_seconds(tombstone_seconds);
        let with_option = OptionsChange::default().keys(options);
        let part = StreamAppend::to(name);
        match self.action {
            Action::Append(Content::Marker) => part.command(Command::Trim(0), Some(0)),
            Action::Append(content) => {
                let record = match content {
                    Content::Tombstone { .. } => NewRecord::tombstone(),
                    _ => NewRecord::new(&description[HEADER_BYTES..]),
                };
                let body = record.body();
                let envelope = match content.key() {
                    Some(key) => record.key(&key.to_le_bytes()).encode_envelope(),
                    None => record.encode_envelope(),
                };
                let part = part.creating(StreamSettings::default()).configuring_if_new(with_option);
                part.with_envelope(envelope.into(), body)
            }
            Action::Trim(start) => part.trimming(start),
            Action::SetOption => part.configuring(with_option),
            Action::ClearOption => part.configuring(OptionsChange::default().keys(None)),
            Action::Delete => part.deleting(),
        }
    }
}
