//! Finds the deletion of a stream in the records of a log. The table remembers only the most recent
//! deletions, so older ones have to be searched for in the log.
//!
//! Bounds: reads the whole log, one batch at a time.

use std::sync::Arc;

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
    let view = View::Snapshot(Arc::clone(log.snapshot()));
    let mut is_found = false;
    view.each_batch(view.range(), |item| {
        if let LogItem::Batch { header, bytes } = item
            && batch_deletes(header, bytes, name)?
        {
            is_found = true;
        }
        Ok::<(), ReadError>(())
    })?;
    Ok(is_found)
}

/// Whether a batch has an operation that deletes the stream `name`.
fn batch_deletes(header: &BatchHeader, batch: &[u8], name: &str) -> Result<bool, ReadError> {
    let mut runs = stream_runs(header, batch);
    runs.retain(|run| StreamRun::of(run) == Some(StreamRun::Operations));
    if runs.is_empty() {
        return Ok(false);
    }

    let places = places_in(header, batch)?;
    for run in runs {
        if let Some(place) = places.get(run.first_record as usize)
            && let Ok(Operation::Delete { stream, .. }) = Operation::decode(&batch[place.body()])
            && stream == name
        {
            return Ok(true);
        }
    }
    Ok(false)
}
