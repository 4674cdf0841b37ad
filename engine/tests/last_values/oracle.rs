//! What a cleaned stream must have. It knows only what was appended, and shares no code with the
//! cleaner or the table.
//!
//! Invariants, checked in [`Oracle::check`]
//!  ORACLE-1. A replay gives the last value of each key, and no deleted key.
//!  ORACLE-2. Each record is the one that the uncleaned twin has at its offset.
//!  ORACLE-3. A record is missing only if it was erased, or if the option allowed that at the time.
//!  ORACLE-4. Only a rollback brings a removed record back.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{
    KeyOptions, NewRecord, StreamError, StreamLog, StreamRecord, StreamTicket,
};

/// The number of the last value of each key.
pub(super) type Values = BTreeMap<u64, u64>;

/// What a record says. Each value has a number of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Value {
        key: u64,
        number: u64,
    },
    Tombstone {
        key: u64,
    },
    Keyless {
        number: u64,
    },
    /// What an erasure appends, so that it can remove the newest record.
    Marker,
}

/// The bytes of a key. A search of files finds them nowhere else.
pub(super) fn key_text(key: u64) -> String {
    format!("{key}:customer:{key};")
}

fn leading_number(bytes: &[u8]) -> u64 {
    let digits = bytes.split(|byte| *byte == b':').next().unwrap();
    std::str::from_utf8(digits).unwrap().parse().unwrap()
}

impl Content {
    pub(super) fn of(found: &StreamRecord) -> Content {
        let envelope = found.record.envelope();
        match envelope.key().map(leading_number) {
            Some(key) if envelope.is_tombstone() => Content::Tombstone { key },
            Some(key) => Content::Value { key, number: leading_number(found.record.bytes()) },
            None if envelope.command().is_some() => Content::Marker,
            None => Content::Keyless { number: leading_number(found.record.bytes()) },
        }
    }

    pub(super) fn key(self) -> Option<u64> {
        match self {
            Content::Value { key, .. } | Content::Tombstone { key } => Some(key),
            Content::Keyless { .. } | Content::Marker => None,
        }
    }

    fn body(self, padding_bytes: usize) -> Option<String> {
        match self {
            Content::Value { number, .. } | Content::Keyless { number } => {
                Some(format!("{number}:{}", "x".repeat(padding_bytes)))
            }
            Content::Tombstone { .. } | Content::Marker => None,
        }
    }

    pub(super) fn apply_to(self, values: &mut Values) {
        match self {
            Content::Value { key, number } => values.insert(key, number),
            Content::Tombstone { key } => values.remove(&key),
            Content::Keyless { .. } | Content::Marker => None,
        };
    }
}

/// Submits the records as one append.
pub(super) fn submit(
    log: &StreamLog,
    name: &str,
    contents: &[Content],
    padding_bytes: usize,
) -> Result<StreamTicket, StreamError> {
    let keys: Vec<_> = contents.iter().map(|content| content.key().map(key_text)).collect();
    let bodies: Vec<_> = contents.iter().map(|content| content.body(padding_bytes)).collect();
    let mut records = Vec::new();
    for (key, body) in keys.iter().zip(&bodies) {
        let mut record = body.as_ref().map_or_else(NewRecord::tombstone, NewRecord::new);
        if let Some(key) = key {
            record = record.key(key);
        }
        records.push(record);
    }
    log.submit_whole(name, records)
}

/// A record of the twin.
#[derive(Clone, Copy, Debug)]
struct Entry {
    sequence: u64,
    content: Content,
    time_ms: u64,
    is_erased: bool,
    /// Where the log ended when a check first missed the record.
    missed_lsn: Option<Lsn>,
}

/// The oracle of one stream.
#[derive(Clone, Debug, Default)]
pub(super) struct Oracle {
    pub(super) values: Values,
    pub(super) options: Option<KeyOptions>,
    pub(super) start: u64,
    pub(super) end: u64,
    /// All records from `start` on.
    twin: Vec<Entry>,
}

/// The records that a check has missed for the first time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Removed {
    pub(super) superseded: u64,
    /// Tombstones that were the last record of their key.
    pub(super) tombstones: u64,
}

impl Oracle {
    pub(super) fn new(options: KeyOptions) -> Oracle {
        Oracle { options: Some(options), ..Oracle::default() }
    }

    pub(super) fn append(&mut self, content: Content, time_ms: u64) {
        content.apply_to(&mut self.values);
        let sequence = self.end;
        self.twin.push(Entry { sequence, content, time_ms, is_erased: false, missed_lsn: None });
        self.end += 1;
    }

    pub(super) fn trim(&mut self, start: u64) {
        for entry in self.twin.iter().filter(|entry| entry.sequence < start) {
            if let Content::Value { key, number } = entry.content
                && self.values.get(&key) == Some(&number)
            {
                self.values.remove(&key);
            }
        }
        self.twin.retain(|entry| entry.sequence >= start);
        self.start = start;
    }

    pub(super) fn erase(&mut self, key: u64) {
        self.values.remove(&key);
        for entry in &mut self.twin {
            entry.is_erased |= entry.content.key() == Some(key);
        }
    }

    /// Expects a marker if an erasure has made the stream longer.
    pub(super) fn accept_marker(&mut self, log: &StreamLog, name: &str, now_ms: u64) {
        if log.info(name).unwrap().sequences.end > self.end {
            self.append(Content::Marker, now_ms);
        }
    }

    /// The oracle of a branch at the end of this stream.
    pub(super) fn branch(&self) -> Oracle {
        Oracle { options: None, ..self.clone() }
    }

    /// The log has lost its records from `end_lsn` on, and perhaps removals with them.
    pub(super) fn roll_back(&mut self, end_lsn: Lsn) {
        for entry in &mut self.twin {
            entry.missed_lsn.take_if(|lsn| *lsn > end_lsn);
        }
    }

    /// The offsets and records that the last check has found.
    pub(super) fn kept(&self) -> impl Iterator<Item = (u64, Content)> {
        let kept = self.twin.iter().filter(|entry| entry.missed_lsn.is_none());
        kept.map(|entry| (entry.sequence, entry.content))
    }

    /// Replays the stream, whose records must be durable. Call it before the option changes.
    pub(super) fn check(&mut self, log: &StreamLog, name: &str, now_ms: u64) -> Removed {
        let info = log.info(name).unwrap();
        assert_eq!(info.sequences, self.start..self.end, "the offsets of {name}");
        let mut found = Vec::new();
        let mut values = Values::new();
        for record in log.read(name, self.start).unwrap() {
            let record = record.unwrap();
            let content = Content::of(&record);
            content.apply_to(&mut values);
            found.push((record.sequence, content));
        }
        assert_eq!(values, self.values, "ORACLE-1: {name} has {found:?}");

        let mut removed = Removed::default();
        for index in 0..self.twin.len() {
            let entry = self.twin[index];
            if found.binary_search_by_key(&entry.sequence, |(sequence, _)| *sequence).is_ok() {
                assert!(entry.missed_lsn.is_none() && !entry.is_erased, "ORACLE-4: {entry:?}");
            } else if entry.missed_lsn.is_none() {
                self.check_removal(index, now_ms, &mut removed);
                self.twin[index].missed_lsn = Some(log.log().end_lsn());
            }
        }
        assert_eq!(found, self.kept().collect::<Vec<_>>(), "ORACLE-2: {name}");
        assert_eq!(info.kept_records(), found.len() as u64, "{info:?}");
        removed
    }

    fn check_removal(&self, index: usize, now_ms: u64, removed: &mut Removed) {
        let entry = self.twin[index];
        let later = &self.twin[index + 1..];
        assert!(!later.is_empty(), "ORACLE-3: the newest record is missing: {entry:?}");
        if entry.is_erased {
            return;
        }
        let key = entry.content.key();
        assert!(key.is_some(), "ORACLE-3: {entry:?} has no key");
        let options = self.options.expect("ORACLE-3: only a stream with the option is cleaned");
        let age_seconds = (now_ms - entry.time_ms) / 1000;
        assert!(age_seconds >= options.lag_seconds, "ORACLE-3: {entry:?} is within the lag");
        if later.iter().any(|other| other.content.key() == key) {
            removed.superseded += 1;
        } else {
            assert!(age_seconds >= options.tombstone_seconds, "ORACLE-3: {entry:?} is too young");
            removed.tombstones += 1;
        }
    }

    /// Checks that the last replay had one record for each live key, and none for a deleted one.
    pub(super) fn assert_clean(&self) {
        let keyed: Vec<_> = self.kept().filter(|(_, content)| content.key().is_some()).collect();
        assert_eq!(keyed.len(), self.values.len(), "the cleaner has left {keyed:?}");
    }
}
