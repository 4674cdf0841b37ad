//! The cache of where the streams of one log have ended recently.
//!
//! A client that polls a stream needs the LSN or the time of the last record that it has seen. In a
//! quiet stream, that record is only on the disk. Entries come from committed records, which do not
//! change while the log is open.
//!
//! Bounds: [`ENTRIES_MAX`] entries, in less than 1 MiB. The cache is emptied when it is full.

use std::collections::HashMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamInfo;

const ENTRIES_MAX: usize = 10_000;

/// The position after a record.
#[derive(Debug, PartialEq, Eq, Hash)]
struct End {
    stream_id: Lsn,
    next_sequence: u64,
}

/// The record before an [`End`].
#[derive(Clone, Copy, Debug)]
pub(super) struct KnownRecord {
    pub(super) lsn: Lsn,
    /// `None` until the record was read.
    pub(super) stream_time_ms: Option<u64>,
}

/// The last records of the streams that this node's replica has described.
#[derive(Debug, Default)]
pub(super) struct KnownEnds(HashMap<End, KnownRecord>);

impl KnownEnds {
    pub(super) fn record_before(&self, stream_id: Lsn, next_sequence: u64) -> Option<KnownRecord> {
        self.0.get(&End { stream_id, next_sequence }).copied()
    }

    /// Stores the LSN of the last record in `info`, if the stream has one.
    pub(super) fn remember_end(&mut self, info: &StreamInfo) {
        if info.last_lsn == Lsn::NONE {
            return;
        }
        if self.0.len() >= ENTRIES_MAX {
            self.0.clear();
        }
        let end = End { stream_id: info.id, next_sequence: info.sequences.end };
        self.0.entry(end).or_insert(KnownRecord { lsn: info.last_lsn, stream_time_ms: None });
    }

    /// Stores the time of the last record in `info`, if that end is known.
    pub(super) fn remember_time(&mut self, info: &StreamInfo, stream_time_ms: Option<u64>) {
        let end = End { stream_id: info.id, next_sequence: info.sequences.end };
        if let Some(record) = self.0.get_mut(&end) {
            record.stream_time_ms = stream_time_ms;
        }
    }
}
