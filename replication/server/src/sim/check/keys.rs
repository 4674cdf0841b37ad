//! The oracle of the streams that keep the last record of each key. It knows the committed changes
//! of clients, and shares no code with the cleaner or the table of streams.
//!
//! Invariants
//!  SIM-KEYS-1. A replay gives the last value of each key, and no deleted key.
//!  SIM-KEYS-2. Each record is the one that was appended at its offset.
//!  SIM-KEYS-3. Only records with a key are missing: none within the lag, no last tombstone before
//!      its time, and never the newest record. An erased key may lose its last record at any time,
//!      but only after all earlier ones.
//!  SIM-KEYS-4. No `remove` is committed for a stream that lacks the option at that LSN.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use serde_json::Value;

use crate::sim::keyed::{Action, Content, ERASED_KEY, KEYED_STREAMS, KeyedChange, Values};

/// The committed changes, with their LSNs.
#[derive(Debug, Default)]
pub(in crate::sim) struct Keys {
    changes: Vec<(Lsn, KeyedChange)>,
}

/// A stream at one LSN, as it would be without a cleaner.
#[derive(Debug, Default)]
pub(in crate::sim) struct Twin {
    stream: usize,
    /// The LSN of the last creation or trim; `None` if there is no such stream.
    pub(in crate::sim) start_lsn: Option<Lsn>,
    pub(in crate::sim) start: u64,
    pub(in crate::sim) end: u64,
    /// When the last change of any stream was sent. All later records of the log are younger.
    pub(in crate::sim) time_ms: u64,
    lacks_option: bool,
    records: Vec<Entry>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    sequence: u64,
    content: Content,
    sent_ms: u64,
}

/// What a replay has lacked.
#[derive(Debug, Default)]
pub(in crate::sim) struct Removed {
    pub(in crate::sim) records: u64,
    /// The deleted keys whose tombstones are gone too.
    pub(in crate::sim) keys: Vec<u64>,
}

impl Keys {
    pub(super) fn handle_change(&mut self, lsn: Lsn, change: KeyedChange) {
        self.changes.push((lsn, change));
    }

    /// SIM-KEYS-4, for a record that no client has made.
    pub(super) fn check_operation(&self, lsn: Lsn, operation: &Value) -> Result<(), String> {
        if operation["operation"] != "remove" {
            return Ok(());
        }
        let index = KEYED_STREAMS.iter().position(|stream| operation["stream"] == stream.name);
        match index.map(|index| self.twin_at(index, lsn)) {
            Some(twin) if twin.start_lsn.is_some() && !twin.lacks_option => Ok(()),
            _ => Err("cleans a stream without the option".to_owned()),
        }
    }

    /// The one of [`KEYED_STREAMS`] with this index, when the log ended at `end_lsn`.
    pub(in crate::sim) fn twin_at(&self, stream: usize, end_lsn: Lsn) -> Twin {
        let mut twin = Twin { stream, ..Twin::default() };
        for (lsn, change) in self.changes.iter().take_while(|(lsn, _)| *lsn < end_lsn) {
            if change.stream == stream {
                twin.apply(*lsn, *change);
            }
            twin.time_ms = change.sent_ms;
        }
        twin
    }
}

impl Twin {
    fn apply(&mut self, lsn: Lsn, change: KeyedChange) {
        match change.action {
            Action::Append(content) => {
                self.start_lsn.get_or_insert(lsn);
                self.records.push(Entry { sequence: self.end, content, sent_ms: change.sent_ms });
                self.end += 1;
            }
            Action::Trim(start) => {
                self.start_lsn = Some(lsn);
                self.start = self.start.max(start);
                self.records.retain(|entry| entry.sequence >= start);
            }
            Action::SetOption => self.lacks_option = false,
            Action::ClearOption => self.lacks_option = true,
            Action::Delete => *self = Twin { stream: self.stream, ..Twin::default() },
        }
    }

    pub(in crate::sim) fn values(&self) -> Values {
        let mut values = Values::new();
        for entry in &self.records {
            entry.content.apply_to(&mut values);
        }
        values
    }

    /// SIM-KEYS-1.
    pub(in crate::sim) fn check_values(&self, found: &Values) -> Result<(), String> {
        let expected = self.values();
        if *found != expected {
            return Err(format!("has the values {found:?}, and not {expected:?}"));
        }
        Ok(())
    }

    /// SIM-KEYS-2.
    pub(in crate::sim) fn check_record(&self, sequence: u64, found: Content) -> Result<(), String> {
        let index = self.records.binary_search_by_key(&sequence, |entry| entry.sequence);
        let expected = index.ok().map(|index| self.records[index].content);
        if expected != Some(found) {
            return Err(format!("has {found:?} at offset {sequence}, and not {expected:?}"));
        }
        Ok(())
    }

    /// SIM-KEYS-1 to SIM-KEYS-3, for all records of the stream by their offsets.
    pub(in crate::sim) fn check_replay(
        &self,
        found: &BTreeMap<u64, Content>,
        now_ms: u64,
    ) -> Result<Removed, String> {
        let mut values = Values::new();
        for (sequence, content) in found {
            self.check_record(*sequence, *content)?;
            content.apply_to(&mut values);
        }
        self.check_values(&values)?;

        let options = KEYED_STREAMS[self.stream];
        let mut removed = Removed::default();
        for (index, entry) in self.records.iter().enumerate() {
            if found.contains_key(&entry.sequence) {
                continue;
            }
            let key = entry.content.key();
            let later = &self.records[index + 1..];
            let mut kept_seconds = options.lag_seconds;
            let is_last = later.iter().all(|other| other.content.key() != key);
            if key == Some(ERASED_KEY) {
                if is_last && found.values().any(|content| content.key() == key) {
                    return Err(format!("lacks {entry:?}, but has an earlier record of its key"));
                }
                kept_seconds = 0;
            } else if is_last {
                kept_seconds = kept_seconds.max(options.tombstone_seconds);
                removed.keys.extend(key);
            }
            if key.is_none() || later.is_empty() || now_ms < entry.sent_ms + kept_seconds * 1000 {
                return Err(format!("lacks {entry:?} at {now_ms}"));
            }
            removed.records += 1;
        }
        Ok(removed)
    }
}
