//! Finds the changes in an append that operators should see as events, because they can remove
//! data: trims, deletions, erasures and new limits.
//!
//! An append has one part for each stream. The changes of a part are visible only in its
//! description, which is JSON and belongs to the protocol.

use std::collections::BTreeMap;

use cairnlog_engine::streams::{KeyOptions, StreamAppend, StreamInfo, StreamSettings};
use serde::Deserialize;
use serde_json::Value as Json;

use super::{Action, Change, Limit};
use crate::events::Value;

/// An event has the names of at most this many streams.
const NAMES_MAX: usize = 10;
/// The leader may not have validated a name yet.
const NAME_CHARS_MAX: usize = 1024;

/// The changes of one append. Equal changes share an event, as those of a topic's partitions do.
#[derive(Default)]
pub(crate) struct StreamChanges(BTreeMap<Effect, Streams>);

/// A change without its stream.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Effect {
    action: Action,
    limits: Vec<Limit>,
    consumer: Option<String>,
}

impl Effect {
    fn of(action: Action) -> Effect {
        Effect { action, limits: Vec::new(), consumer: None }
    }
}

/// The streams with the same change. A change of the whole log has none.
#[derive(Default)]
struct Streams {
    names: Vec<String>,
    count: u64,
    /// The trim point in the first stream.
    before: Option<u64>,
}

impl StreamChanges {
    /// Adds the changes of a part. `describe` may return the present state of a stream, so that
    /// changes without an effect are left out.
    ///
    /// If the part has records already, only its trims are found.
    pub(crate) fn add(
        &mut self,
        part: &StreamAppend<'_>,
        describe: impl FnOnce(&str) -> Option<StreamInfo>,
    ) {
        // Every change of interest frees space or needs a lookup. A plain append does neither, and
        // is spared the parsing.
        if !part.frees_space() && !part.needs_preparation() {
            return;
        }
        let description: Json = serde_json::from_str(&part.description()).unwrap_or_default();
        let changes = description["changes"].as_array().map(Vec::as_slice).unwrap_or_default();
        // A new stream has nothing to lose.
        if changes.iter().any(|change| change.get("create_new").is_some()) {
            return;
        }

        let stream = part.stream_name();
        let present = stream.and_then(describe);
        let trims = changes.iter().map(|change| &change["trim"]).chain([&description["trim_hint"]]);
        let before = trims.filter_map(|trim| trim["first_sequence"].as_u64()).max();
        let start = present.as_ref().map_or(0, |info| info.sequences.start);
        if before.is_some_and(|before| before > start) {
            self.insert(Effect::of(Action::Trim), stream, before);
        }
        for change in changes {
            if change.as_str() == Some("delete") {
                self.insert(Effect::of(Action::Delete), stream, None);
            }
            if change["erase"].as_u64().is_some_and(|end_lsn| end_lsn > 0) {
                self.insert(Effect::of(Action::Erase), None, None);
            }
            // A commit without a position removes the consumer.
            if let (Json::String(name), Json::Null) = (&change["commit"][0], &change["commit"][1]) {
                let consumer = Some(shortened(name));
                self.insert(
                    Effect { consumer, ..Effect::of(Action::DeleteConsumer) },
                    stream,
                    None,
                );
            }
            for (action, limits) in limits_in(change) {
                if present.as_ref().is_none_or(|info| limits_of(info, action) != limits) {
                    self.insert(Effect { limits, ..Effect::of(action) }, stream, None);
                }
            }
        }
    }

    fn insert(&mut self, effect: Effect, stream: Option<&str>, before: Option<u64>) {
        let streams = self.0.entry(effect).or_default();
        let Some(stream) = stream else { return };
        streams.count += 1;
        streams.before = streams.before.or(before);
        if streams.names.len() < NAMES_MAX {
            streams.names.push(shortened(stream));
        }
    }

    /// `log` is the log that a part without a stream changes.
    pub(crate) fn into_changes(self, log: u32) -> Vec<Change> {
        let mut changes = Vec::new();
        for (Effect { action, limits, consumer }, Streams { names, count, before }) in self.0 {
            let mut fields = Vec::new();
            fields.extend(consumer.map(|name| ("consumer", Value::Text(name))));
            fields.push(match names.first() {
                Some(name) => ("stream", Value::Text(name.clone())),
                None => ("log", Value::Number(log.into())),
            });
            if names.len() > 1 {
                fields.push(("streams", Value::Number(count)));
                fields.push(("other_streams", Value::Text(names[1..].join(","))));
            }
            let change = Change { action, fields }.with_limits(&limits);
            changes.push(change.with_limits(&[("before", before)]));
        }
        changes
    }
}

fn shortened(name: &str) -> String {
    name.chars().take(NAME_CHARS_MAX).collect()
}

/// The limits that one entry of a description sets.
fn limits_in(change: &Json) -> Vec<(Action, Vec<Limit>)> {
    let mut found = Vec::new();
    if let Some(Ok(settings)) = change.get("set").map(StreamSettings::deserialize) {
        found.push((Action::SetRetention, retention_limits(&settings)));
    }
    let options = &change["configure"];
    if let Some(keys) = options.get("keys") {
        // `null` turns the option off.
        let keys = Option::<KeyOptions>::deserialize(keys).unwrap_or_default();
        found.push((Action::SetKeyCompaction, key_limits(keys)));
    }
    if let Some(seconds) = options.get("delete_empty_seconds") {
        found.push((Action::SetDeleteOnEmpty, vec![("delete_empty_seconds", seconds.as_u64())]));
    }
    found
}

/// The present values of the limits that `action` sets.
fn limits_of(info: &StreamInfo, action: Action) -> Vec<Limit> {
    match action {
        Action::SetRetention => retention_limits(&info.settings),
        Action::SetKeyCompaction => key_limits(info.options.keys),
        Action::SetDeleteOnEmpty => {
            vec![("delete_empty_seconds", info.options.delete_empty_seconds)]
        }
        _ => Vec::new(),
    }
}

fn retention_limits(settings: &StreamSettings) -> Vec<Limit> {
    vec![
        ("retain_seconds", settings.retain_seconds),
        ("retain_bytes", settings.retain_bytes),
        ("expire_idle_seconds", settings.expire_idle_seconds),
        ("expire_at_ms", settings.expire_at_ms),
    ]
}

pub(crate) fn key_limits(keys: Option<KeyOptions>) -> Vec<Limit> {
    vec![
        ("key_lag_seconds", keys.map(|keys| keys.lag_seconds)),
        ("tombstone_seconds", keys.map(|keys| keys.tombstone_seconds)),
    ]
}
