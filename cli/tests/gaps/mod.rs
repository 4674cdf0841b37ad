//! What readers of the whole log, digest files and operators see of a compacted log.

mod catching_up;
mod checkpoints;
mod clusters;
mod digests;
mod index;
mod keys;
mod reading;
mod repairs;
mod status;
mod twin;

use std::path::Path;
use std::process::Command;

use cairnlog_engine::Config;
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};

use crate::common::append;
use crate::common::replicas::by_lsn;
use crate::common::serving::text;

/// The number of records in the stream `kept`.
pub(crate) const KEPT_RECORDS: usize = 20;

fn open(directory: &Path) -> StreamLog {
    StreamLog::open(directory, Config::with_segment_bytes(64 << 10)).unwrap()
}

fn append_to(log: &StreamLog, stream: &str, records: &[String]) {
    let append = StreamAppend::to(stream).creating(StreamSettings::default());
    log.append_all(&[append.records(records)]).unwrap();
}

/// Writes the streams `kept` and `gone` in turns, and deletes `gone`. The first and the last
/// records are those of `gone`, and some runs of them fill whole segments.
pub(crate) fn write_streams(directory: &Path) {
    let log = open(directory);
    for number in 0..=KEPT_RECORDS {
        let batches = if number % 10 == 0 { 12 } else { 1 };
        for _ in 0..batches {
            append_to(&log, "gone", &["x".repeat(6000), "x".repeat(6000)]);
        }
        if number < KEPT_RECORDS {
            append_to(&log, "kept", &[format!("kept {number}")]);
        }
    }
    log.delete("gone").unwrap();
    log.close().unwrap();
}

/// Like [`write_streams`], after two records without a stream.
pub(crate) fn write_log(directory: &Path) {
    append(directory, "plain\n{\"operation\":\"delete\",\"stream\":\"kept\"}\n");
    write_streams(directory);
}

pub(crate) fn compact(directory: &Path) {
    let log = open(directory);
    let erasure = log.erase().unwrap();
    assert!(erasure.is_complete(), "{erasure:?}");
    log.close().unwrap();
}

/// The LSNs of the records that a `read` prints.
pub(crate) fn lsns_of(read: &mut Command) -> Vec<u64> {
    by_lsn(&text(read.args(["--format", "json"]).output().unwrap())).into_keys().collect()
}

/// The gaps between these LSNs, and before the first one.
pub(crate) fn gaps_in(lsns: &[u64]) -> Vec<std::ops::Range<u64>> {
    let starts = std::iter::once(1).chain(lsns.iter().map(|lsn| lsn + 1));
    starts.zip(lsns).map(|(start, end)| start..*end).filter(|gap| !gap.is_empty()).collect()
}
