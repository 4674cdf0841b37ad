//! The request to scan the records of all streams whose names start with a prefix. A node sends it
//! to the leader if its own replica is missing or lags. The response locates the records, and the
//! node then gets their content with ordinary reads of the log.

use cairnlog_engine::Lsn;
use serde::{Deserialize, Serialize};

/// The parameters of a prefix scan over one log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scan {
    /// The prefix of the stream names.
    pub prefix: String,
    /// The LSN at which the scan starts. 0 means the oldest retained LSN.
    pub from: Lsn,
    /// The [writer](cairnlog_protocol::history::HistoryPosition::writer) of the record before
    /// `from`, to detect that the log has lost that record. 0 if unknown.
    pub lineage: u32,
    /// Maximum number of records to return. 0 only checks whether the log still has the records at
    /// `from`.
    pub records_max: usize,
    /// Maximum total size of the records. A single record may be longer.
    pub bytes_max: usize,
}

/// The result of a [`Scan`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scanned<R> {
    /// False if retention, a rollback or a restore has removed records at `from`.
    pub is_kept: bool,
    /// A short id of the log's current history.
    pub lineage: u32,
    /// Committed records, in log order.
    pub records: Vec<R>,
    /// Where the next scan begins.
    pub next: Lsn,
    /// Whether the scan has passed all records that were committed when it began.
    pub is_at_end: bool,
    /// The record at `next`, if a scan with `Isolation::Stable` has stopped before it. Never sent:
    /// the node that serves the client sets it after the scan.
    #[serde(skip)]
    pub unstable: Option<Located>,
}

/// Which records a scan returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// The scan stops before the first record that is in an open transaction, or follows such a
    /// record in its stream.
    Stable,
    /// The scan includes the records of open transactions.
    Unstable,
}

impl<R> Scanned<R> {
    /// A copy of this result that has `records` instead of its own.
    pub fn with<T>(&self, records: Vec<T>) -> Scanned<T> {
        let Scanned { is_kept, lineage, next, is_at_end, .. } = *self;
        Scanned { is_kept, lineage, records, next, is_at_end, unstable: self.unstable.clone() }
    }

    /// Ends the scan before a record that has to wait for an open transaction.
    pub fn stop_before(&mut self, record: Located) {
        self.next = record.lsn;
        self.is_at_end = true;
        self.unstable = Some(record);
    }
}

/// A record without its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Located {
    /// The name of its stream.
    pub stream: String,
    /// Its number in that stream.
    pub sequence: u64,
    /// Its number in the log.
    pub lsn: Lsn,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::json::JsonRequest;

    /// Nodes of different versions exchange these texts.
    #[test]
    fn a_scan_is_json() {
        let prefix = "a/".to_owned();
        let scan = Scan { prefix, from: Lsn::new(1), lineage: 2, records_max: 3, bytes_max: 4 };
        assert_eq!(
            serde_json::to_string(&JsonRequest::ScanPrefix(scan)).unwrap(),
            r#"{"scan_prefix":{"prefix":"a/","from":1,"lineage":2,"records_max":3,"bytes_max":4}}"#
        );
        let records = vec![Located { stream: "a/b".to_owned(), sequence: 5, lsn: Lsn::new(6) }];
        let next = Lsn::new(7);
        let scanned =
            Scanned { is_kept: true, lineage: 2, records, next, is_at_end: false, unstable: None };
        assert_eq!(
            serde_json::to_string(&scanned).unwrap(),
            r#"{"is_kept":true,"lineage":2,"records":[{"stream":"a/b","sequence":5,"lsn":6}],"next":7,"is_at_end":false}"#
        );
    }
}
