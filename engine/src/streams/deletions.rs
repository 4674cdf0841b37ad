//! Finds the deletion of a stream in a log. The table forgets deleted names earlier than the log.
//!
//! Bounds: reads the whole log, one batch at a time.

use std::sync::Arc;

use super::operation::Operation;
use super::shared::places_of;
use crate::error::ReadError;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::read::{LogReader, View};

/// Whether a log has the record that deleted a stream of this name.
///
/// # Errors
/// The log cannot be read.
pub fn has_deletion(log: &LogReader, name: &str) -> Result<bool, ReadError> {
    let view = View::Snapshot(Arc::clone(log.snapshot()));
    let mut is_found = false;
    view.each_batch(view.range(), |found| {
        let Ok((header, batch)) = found else { return Ok(()) };
        let mut runs = stream_runs(header, batch);
        runs.retain(|run| StreamRun::of(run) == Some(StreamRun::Operations));
        if runs.is_empty() {
            return Ok(());
        }
        let places = places_of(header, batch)?;
        for place in runs.iter().filter_map(|run| places.get(run.first_record as usize)) {
            if let Ok(Operation::Delete { stream, .. }) = Operation::decode(&batch[place.clone()]) {
                is_found |= stream == name;
            }
        }
        Ok::<(), ReadError>(())
    })?;
    Ok(is_found)
}
