//! A model of the streams that clients delete: which of their committed records are dead, and since
//! when. It shares no code with the table of streams or with compaction.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;

/// What the committed records so far have done to the streams that clients delete.
#[derive(Debug, Default)]
pub(in crate::sim) struct Deaths {
    /// For each stream, the LSNs of its records and of its deletions, in ascending order.
    streams: BTreeMap<String, StreamHistory>,
    /// For the LSN of each dead record, the LSN of the deletion of its stream.
    deletions: BTreeMap<Lsn, Lsn>,
}

#[derive(Debug, Default)]
struct StreamHistory {
    records: Vec<Lsn>,
    deletions: Vec<Lsn>,
}

impl StreamHistory {
    /// The records that the stream had when the log ended at `end_lsn`.
    fn records_at(&self, end_lsn: Lsn) -> &[Lsn] {
        let last_deletion = self.deletions.iter().rfind(|lsn| **lsn < end_lsn);
        let start = self.records.partition_point(|lsn| Some(lsn) < last_deletion);
        &self.records[start..self.records.partition_point(|lsn| *lsn < end_lsn)]
    }
}

impl Deaths {
    pub(super) fn handle_record(&mut self, lsn: Lsn, stream: &str) {
        self.streams.entry(stream.to_owned()).or_default().records.push(lsn);
    }

    /// Handles a record that no client has made. All but deletions are ignored.
    pub(super) fn handle_operation(&mut self, lsn: Lsn, operation: &serde_json::Value) {
        if operation["operation"] == "delete"
            && let Some(name) = operation["stream"].as_str()
            && let Some(stream) = self.streams.get_mut(name)
        {
            self.deletions.extend(stream.records_at(lsn).iter().map(|record| (*record, lsn)));
            stream.deletions.push(lsn);
        }
    }

    /// Whether the record at `lsn` was dead when the log ended at `end_lsn`.
    pub(in crate::sim) fn was_dead_at(&self, lsn: Lsn, end_lsn: Lsn) -> bool {
        self.deletions.get(&lsn).is_some_and(|deletion| *deletion < end_lsn)
    }

    /// The LSNs of all records that were dead when the log ended at `end_lsn`.
    pub(in crate::sim) fn dead_at(&self, end_lsn: Lsn) -> impl Iterator<Item = Lsn> {
        self.deletions.keys().copied().filter(move |lsn| self.was_dead_at(*lsn, end_lsn))
    }

    /// The LSNs of the records that a stream had when the log ended at `end_lsn`.
    pub(in crate::sim) fn records_at(&self, stream: &str, end_lsn: Lsn) -> &[Lsn] {
        self.streams.get(stream).map_or(&[], |stream| stream.records_at(end_lsn))
    }
}
