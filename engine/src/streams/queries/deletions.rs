//! Finds the deletion of a stream in the records of a log. The table remembers only the most recent
//! deletions, so older ones have to be searched for in the log.
//!
//! Bounds: reads the whole log, one batch at a time.

use std::sync::Arc;

use crate::Lsn;
use crate::error::ReadError;
use crate::format::batch::BatchHeader;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::read::{LogItem, LogReader, View};
use crate::streams::batch::places_in;
use crate::streams::operation::Operation;

/// Whether the log contains a record that deletes a stream with this name. Compaction removes such
/// records.
///
/// # Errors
/// The log cannot be read.
pub fn has_deletion(log: &LogReader, name: &str) -> Result<bool, ReadError> {
    Ok(last_deletion(log, name)?.is_some())
}

/// The first LSN of the newest append that deletes a stream with this name.
///
/// # Errors
/// The log cannot be read.
pub fn last_deletion(log: &LogReader, name: &str) -> Result<Option<Lsn>, ReadError> {
    let view = View::Snapshot(Arc::clone(log.snapshot()));
    let mut found = None;
    view.each_batch(view.range(), |item| {
        if let LogItem::Batch { header, bytes } = item {
            found = found.max(last_deletion_in(header, bytes, name)?);
        }
        Ok::<(), ReadError>(())
    })?;
    Ok(found)
}

fn last_deletion_in(
    header: &BatchHeader,
    batch: &[u8],
    name: &str,
) -> Result<Option<Lsn>, ReadError> {
    let mut runs = stream_runs(header, batch);
    runs.retain(|run| StreamRun::of(run) == Some(StreamRun::Operations));
    if runs.is_empty() {
        return Ok(None);
    }

    let places = places_in(header, batch)?;
    for run in runs.iter().rev() {
        if let Some(place) = places.get(run.first_record as usize)
            && let Ok(Operation::Delete { stream, .. }) = Operation::decode(&batch[place.body()])
            && stream == name
        {
            let first_record = start_of_append(header, batch, run.first_record);
            return Ok(Some(header.base_lsn.plus(first_record.into())));
        }
    }
    Ok(None)
}

/// The index of the first record of the atomic append that has the record with this index.
fn start_of_append(header: &BatchHeader, batch: &[u8], record: u32) -> u32 {
    let append = stream_runs(header, batch).into_iter().find(|run| {
        StreamRun::of(run) == Some(StreamRun::Append)
            && (run.first_record..run.first_record + run.record_count).contains(&record)
    });
    append.map_or(record, |run| run.first_record)
}
