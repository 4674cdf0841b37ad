//! A model of the streams with limits. It knows the committed records, and when clients have sent
//! them. It shares no code with the table of streams, and trusts no timestamp of the log.
//!
//! Invariant SIM-RETENTION-1. A committed record stays, unless a client has deleted its stream, or
//! the limit that the stream has at that point of the log has passed for this record.

use std::collections::{BTreeMap, VecDeque};

use cairnlog_engine::Lsn;
use serde_json::Value;

use crate::sim::record::LIMITED_STREAMS;
use crate::sim::report::RetentionReport;

/// What the committed records so far have done to the streams with limits.
#[derive(Debug, Default)]
pub(in crate::sim) struct Retention {
    now_ms: u64,
    /// When each record was sent, by its number.
    sent_ms: BTreeMap<u64, u64>,
    streams: BTreeMap<String, Stream>,
    /// For the LSN of each removed record, the LSN of the trim or deletion.
    removals: BTreeMap<Lsn, Lsn>,
    pub(in crate::sim) report: RetentionReport,
}

#[derive(Debug, Default)]
struct Stream {
    settings: Value,
    first_sequence: u64,
    records: VecDeque<Record>,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    lsn: Lsn,
    sent_ms: u64,
    bytes: u64,
}

impl Stream {
    /// Whether the stream has the time limit `setting`, and a record is at least that old.
    fn has_outlived(&self, record: &Record, setting: &str, now_ms: u64) -> bool {
        let limit = self.settings[setting].as_u64();
        limit.is_some_and(|seconds| record.sent_ms + seconds * 1000 <= now_ms)
    }

    fn fills_size_limit(&self) -> bool {
        let bytes: u64 = self.records.iter().map(|record| record.bytes).sum();
        self.settings["retain_bytes"].as_u64().is_some_and(|limit| bytes >= limit)
    }
}

impl Retention {
    pub(in crate::sim) fn handle_time(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    pub(in crate::sim) fn handle_sent(&mut self, number: u64) {
        self.sent_ms.insert(number, self.now_ms);
    }

    pub(super) fn handle_record(&mut self, lsn: Lsn, stream: &str, number: u64, bytes: u64) {
        let record = Record { lsn, sent_ms: self.sent_ms[&number], bytes };
        self.streams.entry(stream.to_owned()).or_default().records.push_back(record);
    }

    /// Checks and applies a record that no client has made. Clients never trim.
    pub(super) fn handle_operation(&mut self, lsn: Lsn, operation: &Value) -> Result<(), String> {
        let name = operation["stream"].as_str().filter(|name| LIMITED_STREAMS.contains(name));
        let Some(name) = name else { return Ok(()) };
        let mut stream = self.streams.remove(name).unwrap_or_default();
        match operation["operation"].as_str() {
            Some("create" | "set") => stream.settings = operation["settings"].clone(),
            Some("trim") => {
                let first_sequence = operation["first_sequence"].as_u64().unwrap_or(0);
                self.trim(lsn, &mut stream, first_sequence)?;
            }
            Some("delete") => {
                if operation["is_expired"] == true {
                    self.check_expired(&stream)?;
                }
                self.removals.extend(stream.records.iter().map(|record| (record.lsn, lsn)));
                return Ok(());
            }
            _ => {}
        }
        self.streams.insert(name.to_owned(), stream);
        Ok(())
    }

    fn trim(&mut self, lsn: Lsn, stream: &mut Stream, first_sequence: u64) -> Result<(), String> {
        while stream.first_sequence < first_sequence
            && let Some(record) = stream.records.pop_front()
        {
            if stream.has_outlived(&record, "retain_seconds", self.now_ms) {
                self.report.trimmed_by_age += 1;
            } else if stream.fills_size_limit() {
                self.report.trimmed_by_size += 1;
            } else {
                return Err(self.not_due(&record, stream));
            }
            stream.first_sequence += 1;
            self.removals.insert(record.lsn, lsn);
        }
        Ok(())
    }

    fn check_expired(&mut self, stream: &Stream) -> Result<(), String> {
        self.report.expired_streams += 1;
        match stream.records.back() {
            Some(last) if !stream.has_outlived(last, "expire_idle_seconds", self.now_ms) => {
                Err(self.not_due(last, stream))
            }
            _ => Ok(()),
        }
    }

    fn not_due(&self, record: &Record, stream: &Stream) -> String {
        format!("removes {record:?}, which is not due at {} with {}", self.now_ms, stream.settings)
    }

    /// Whether the record at `lsn` was removed when the log ended at `end_lsn`.
    pub(super) fn was_dead_at(&self, lsn: Lsn, end_lsn: Lsn) -> bool {
        self.removals.get(&lsn).is_some_and(|removal| *removal < end_lsn)
    }

    /// The LSNs of the records that a stream must have.
    pub(in crate::sim) fn live(&self, stream: &str) -> Vec<Lsn> {
        let records = self.streams.get(stream).into_iter().flat_map(|stream| &stream.records);
        records.map(|record| record.lsn).collect()
    }
}
