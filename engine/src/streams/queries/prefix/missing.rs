//! Lets a read of all streams with a prefix notice live records that compaction has wrongly removed
//! (MISSED-2).
//!
//! Batches do not show such a loss. So this looks up the records that must follow from a page of
//! the read: the first one of each stream that begins in the page, and the successor of each
//! record.
//!
//! A page is the result of one call of the read. Compaction removes records only below its horizon,
//! the LSN of the checkpoint that it uses.
//!
//! Bounds: only below the horizon. [`READS_MAX`] reads of a record for one page, and none for a
//! record that is in the page.

use std::collections::HashSet;
use std::sync::Arc;

use super::FolderRecord;
use crate::streams::error::StreamError;
use crate::streams::shared::Streams;
use crate::{Lsn, LsnRange};

/// More reads would cost more than the page.
const READS_MAX: usize = 32;
/// In a prefix with more streams, first records are not checked.
const LISTED_STREAMS_MAX: usize = 1024;

/// A live record that the page lacks. It cannot be before `after_lsn`, so if it is missing from the
/// log, the reader must stop there.
struct Expected {
    after_lsn: Lsn,
    name: Arc<str>,
    sequence: u64,
}

/// Where the page of `lsns` must end, so that its reader passes no missing record.
///
/// # Errors
/// The corruption, if the page would end at its start.
pub(super) fn end_of_page(
    streams: &Arc<Streams>,
    prefix: &str,
    lsns: &LsnRange,
    records: &[FolderRecord],
) -> Result<Lsn, StreamError> {
    let end_lsn = lsns.end.min(streams.view().horizon_lsn()?);
    if lsns.start >= end_lsn {
        return Ok(lsns.end);
    }
    for expected in absent_records(streams, prefix, &(lsns.start..end_lsn), records) {
        match streams.check_not_missing(&expected.name, expected.sequence) {
            Ok(()) => {}
            Err(_) if expected.after_lsn > lsns.start => return Ok(expected.after_lsn),
            Err(error) => return Err(error),
        }
    }
    Ok(lsns.end)
}

/// The first expected records that the page lacks, in log order. Most are on a later page.
fn absent_records(
    streams: &Streams,
    prefix: &str,
    lsns: &LsnRange,
    records: &[FolderRecord],
) -> Vec<Expected> {
    let present: HashSet<(&str, u64)> =
        records.iter().map(|(name, record)| (&**name, record.sequence)).collect();
    let log_start = streams.view().oldest_lsn();
    let mut absent = Vec::new();

    let live = streams.lock();
    let mut starts = Vec::new();
    if !live.table.has_more_names_than(prefix, LISTED_STREAMS_MAX) {
        for stream in live.table.list(prefix, None, LISTED_STREAMS_MAX) {
            // The records that a branch inherits are not records of its prefix.
            if stream.source_id().is_none() {
                let first_lsn = stream.first_lsn.max(stream.id).max(log_start);
                starts.push((first_lsn, stream, stream.first_sequence));
            }
        }
    }
    for (name, record) in records {
        if !present.contains(&(&**name, record.sequence + 1))
            && let Ok(stream) = live.table.find(name)
        {
            starts.push((record.record.lsn, stream, record.sequence + 1));
        }
    }
    for (after_lsn, stream, from) in starts {
        let sequence = stream.holes().next_kept(from);
        let is_absent = !present.contains(&(&*stream.name, sequence));
        if lsns.contains(&after_lsn) && sequence < stream.next_sequence && is_absent {
            absent.push(Expected { after_lsn, name: Arc::clone(&stream.name), sequence });
        }
    }
    drop(live);

    absent.sort_unstable_by_key(|expected| expected.after_lsn);
    absent.truncate(READS_MAX);
    absent
}
