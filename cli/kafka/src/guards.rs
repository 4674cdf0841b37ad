//! The settings with which a topic refuses batches, its *guards*: the greatest length of a batch,
//! and how far a timestamp may be before or after its arrival.
//!
//! Older versions store these settings and ignore them. So the guards that are in force have a note
//! of their own, in every partition.
//!
//! Invariants, tested in tests/kafka/guards.rs
//!  KAFKAGUARDS-1. A topic reports each guard that is in force.
//!  KAFKAGUARDS-2. A guard comes into force only when a request sets it, or creates its topic. So
//!      an upgrade makes no producer fail.

use std::collections::BTreeMap;

use cairnlog_replication::{OptionsChange, StreamInfo};

use super::config_names::{AFTER_MS_MAX, BEFORE_MS_MAX, GUARDS, MESSAGE_BYTES_MAX, number_in};
use super::configs::{Configs, ConfigsChange};
use super::refusal::Refusal;
use super::skew::SKEW_MS_MAX;
use super::wire::ErrorCode;

const NOTE: &str = "kafka.guards";

/// The timestamp of a record that has none.
const NO_TIMESTAMP: i64 = -1;

/// What a partition checks of a batch.
#[derive(Clone, Copy)]
pub(super) struct BatchFacts {
    /// Its length as it has arrived, which may be compressed.
    pub(super) bytes: u64,
    pub(super) timestamps: Timestamps,
}

/// How far the timestamps of a batch are from its arrival.
#[derive(Clone, Copy, Default)]
pub(super) struct Timestamps {
    /// A timestamp is before 1970.
    has_negative: bool,
    before_ms: u64,
    after_ms: u64,
    /// Like `after_ms`, but ignores timestamps more than `SKEW_MS_MAX` ahead. A search by time has
    /// to allow for this much: see `skew`.
    pub(super) skew_ms: u64,
}

impl Timestamps {
    /// Adds the timestamp of one record.
    pub(super) fn add(&mut self, timestamp: i64, arrival_ms: u64) {
        let Ok(time_ms) = u64::try_from(timestamp) else {
            self.has_negative |= timestamp != NO_TIMESTAMP;
            return;
        };
        let after_ms = time_ms.saturating_sub(arrival_ms);
        self.before_ms = self.before_ms.max(arrival_ms.saturating_sub(time_ms));
        self.after_ms = self.after_ms.max(after_ms);
        if after_ms <= SKEW_MS_MAX {
            self.skew_ms = self.skew_ms.max(after_ms);
        }
    }
}

/// The limit of each guard, by the name of its setting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Guards(BTreeMap<String, u64>);

impl Guards {
    /// Those that are in force in a partition.
    pub(super) fn of(info: &StreamInfo) -> Guards {
        let note = info.options.notes.get(NOTE);
        Guards(note.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default())
    }

    /// Those that the settings ask for. `after_ms_max` is the server's default.
    pub(super) fn wanted_by(configs: &Configs, after_ms_max: u64) -> Guards {
        let mut guards = Guards::given_in(configs);
        guards.0.entry(AFTER_MS_MAX.to_owned()).or_insert(after_ms_max);
        guards
    }

    fn given_in(configs: &Configs) -> Guards {
        let mut guards = Guards::default();
        for name in GUARDS {
            let limit = configs.0.get(name).and_then(|text| number_in(text));
            guards.0.extend(limit.map(|limit| (name.to_owned(), limit)));
        }
        guards
    }

    /// The guards that are in the settings of partition 0, but are not in force, because an older
    /// version has stored them.
    pub(super) fn not_in_force(first: &StreamInfo) -> Guards {
        let in_force = Guards::of(first);
        let mut stored = Guards::given_in(&Configs::of(first));
        stored.0.retain(|name, _| !in_force.0.contains_key(name));
        stored
    }

    /// The guards after a change of the settings (KAFKAGUARDS-2).
    pub(super) fn changed(&self, change: &ConfigsChange<'_>, after_ms_max: u64) -> Guards {
        let mut guards = Guards::wanted_by(change.after, after_ms_max);
        guards.0.retain(|name, _| self.0.contains_key(name) || change.sets(name));
        guards
    }

    /// Adds the guards to the settings that the topic reports (KAFKAGUARDS-1).
    pub(super) fn report(&self, configs: &mut Configs) {
        for (name, limit) in &self.0 {
            configs.set_limit(name, Some(*limit));
        }
    }

    /// Adds the note to the options of a partition.
    pub(super) fn with_note(&self, options: OptionsChange) -> OptionsChange {
        if self.0.is_empty() {
            return options.remove_note(NOTE);
        }
        options.note(NOTE, serde_json::json!(self.0).to_string())
    }

    /// A sentence for each of the guards that [`Guards::not_in_force`] has returned.
    pub(super) fn remarks(&self, topic: &str) -> Vec<String> {
        let remark = |(name, limit)| {
            format!(
                "{name} was stored by an older version, and is not enforced until it is set again: \
                 `cairnlog topic set {topic} --set {name}={limit}`"
            )
        };
        self.0.iter().map(remark).collect()
    }

    pub(super) fn limits(&self) -> Limits {
        let limit_of = |name| self.0.get(name).copied().unwrap_or(u64::MAX);
        Limits {
            bytes: limit_of(MESSAGE_BYTES_MAX),
            before_ms: limit_of(BEFORE_MS_MAX),
            after_ms: limit_of(AFTER_MS_MAX),
        }
    }
}

/// Guards in the form in which each batch is checked.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    bytes: u64,
    before_ms: u64,
    after_ms: u64,
}

impl Limits {
    /// Refuses a batch that exceeds a limit, or has a timestamp before 1970, which a record cannot
    /// store.
    pub(super) fn check(&self, batch: &BatchFacts) -> Result<(), Refusal> {
        let Limits { bytes, before_ms, after_ms } = *self;
        if batch.bytes > bytes {
            let text = format!("the batch is larger than {MESSAGE_BYTES_MAX}={bytes} allows");
            return Err(Refusal::new(ErrorCode::MESSAGE_TOO_LARGE, text));
        }

        let invalid = |text: String| Err(Refusal::new(ErrorCode::INVALID_TIMESTAMP, text));
        if batch.timestamps.has_negative {
            return invalid("a timestamp is before 1970: put that date into the value".to_owned());
        }
        if batch.timestamps.before_ms > before_ms {
            return invalid(format!(
                "a timestamp is older than {BEFORE_MS_MAX}={before_ms} allows"
            ));
        }
        if batch.timestamps.after_ms > after_ms {
            return invalid(format!(
                "a timestamp is further ahead than {AFTER_MS_MAX}={after_ms} allows: check the \
                 producer's clock, and that it sends milliseconds"
            ));
        }
        Ok(())
    }
}
