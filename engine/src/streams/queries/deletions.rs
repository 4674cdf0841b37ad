//! Finds the deletion of a stream in the records of a log. The table remembers only the most recent
//! deletions, so older ones have to be searched for in the log.
//!
//! Bounds: reads the whole log, one batch at a time.

use std::sync::Arc;

use crate::Lsn;
use crate::error::ReadError;
use crate::format::backup_index::OperationKind;
use crate::format::batch::BatchHeader;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::read::{LogItem, LogReader, View};
use crate::streams::batch::operations_in;
use crate::streams::operation::Operation;

/// The deletions of the wanted streams, each with the first LSN of its append. Compaction removes
/// such records.
///
/// # Errors
/// The log cannot be read.
pub fn list_deletions(
    log: &LogReader,
    is_wanted: &dyn Fn(&str) -> bool,
) -> Result<Vec<(String, Lsn)>, ReadError> {
    let view = View::Snapshot(Arc::clone(log.snapshot()));
    let mut found = Vec::new();
    view.each_batch(view.range(), |item| {
        if let LogItem::Batch { header, bytes } = item {
            found.extend(deletions_in(header, bytes, is_wanted)?);
        }
        Ok::<(), ReadError>(())
    })?;
    Ok(found)
}

fn deletions_in(
    header: &BatchHeader,
    batch: &[u8],
    is_wanted: &dyn Fn(&str) -> bool,
) -> Result<Vec<(String, Lsn)>, ReadError> {
    let mut found = Vec::new();
    for (record, operation) in creations_and_deletions(header, batch)? {
        if let Operation::Delete { stream, .. } = operation
            && is_wanted(&stream)
        {
            let first_record = start_of_append(header, batch, record);
            found.push((stream, header.base_lsn.plus(first_record.into())));
        }
    }
    Ok(found)
}

/// The creations and deletions in a batch, each with the index of its record.
pub(super) fn creations_and_deletions(
    header: &BatchHeader,
    batch: &[u8],
) -> Result<Vec<(u32, Operation)>, ReadError> {
    let mut found = Vec::new();
    for stored in operations_in(header, batch)? {
        if let Some(operation) = Operation::decode_creation_or_deletion(stored.bytes) {
            found.push((stored.index, operation));
        }
    }
    Ok(found)
}

/// What the operation in this record does, for the index of a backup.
#[must_use]
pub fn operation_kind(record: &[u8]) -> OperationKind {
    match Operation::decode_creation_or_deletion(record) {
        Some(Operation::Create { .. }) => OperationKind::Creation,
        Some(_) => OperationKind::Deletion,
        None => OperationKind::Other,
    }
}

/// The index of the first record of the atomic append that has the record with this index.
pub(super) fn start_of_append(header: &BatchHeader, batch: &[u8], record: u32) -> u32 {
    let append = stream_runs(header, batch).into_iter().find(|run| {
        StreamRun::of(run) == Some(StreamRun::Append)
            && (run.first_record..run.first_record + run.record_count).contains(&record)
    });
    append.map_or(record, |run| run.first_record)
}
