//! Builds the table of streams from a checkpoint and the records after it.
//!
//! The horizon is the LSN before which compaction may have removed records, so no replay can begin
//! before it.

use std::io::{self, BufReader};
use std::ops::Range;

use super::batch::{Places, Stretch, malformed_records};
use super::error::StreamError;
use super::operation::Operation;
use super::table::StreamTable;
use crate::Lsn;
use crate::checkpoint::CheckpointReader;
use crate::error::IoFailure;
use crate::format::batch::BatchHeader;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::format::version::Fault;
use crate::read::LogItem;
use crate::read::View;

/// The starting point for a replay: a checkpoint, or else an empty table.
pub(super) struct StoredTable {
    /// `None` if the log has no checkpoint.
    pub(super) checkpoint: Option<CheckpointReader>,
    /// Whether the log has or had streams.
    pub(super) has_streams: bool,
}

impl StoredTable {
    /// Reads the table from the checkpoint, or returns an empty table if the log needs none. The
    /// table may be ahead of the log, if its checkpoint came from another replica.
    ///
    /// # Errors
    /// [`StreamError::AnotherState`], [`StreamError::NoTable`], or the checkpoint cannot be read.
    pub(super) fn load(self, view: &View) -> Result<StreamTable, StreamError> {
        let first_lsn = view.first_lsn();
        let start_lsn = self.checkpoint.as_ref().map_or(first_lsn, CheckpointReader::lsn);
        let horizon_lsn = view.horizon_lsn()?;
        // The records before the horizon may lack operations. A log that has not reached the
        // horizon may still use its own checkpoints, up to the first compacted batch.
        if start_lsn < horizon_lsn && horizon_lsn <= view.end_lsn() {
            return Err(StreamError::NoTable { first_lsn: horizon_lsn });
        }
        let Some(mut checkpoint) = self.checkpoint else {
            // Only a log without streams may drop segments without a checkpoint.
            if first_lsn > Lsn::FIRST && self.has_streams {
                return Err(StreamError::NoTable { first_lsn });
            }
            return Ok(StreamTable::new(first_lsn));
        };

        let checkpoint_lsn = checkpoint.lsn();
        let table = StreamTable::read(&mut BufReader::new(&mut checkpoint))
            .map_err(|error| IoFailure::new("read", "the checkpoint of the streams", error))?;

        // A checkpoint without a table is an error for a `StreamLog`: another application wrote it,
        // and the next checkpoint would overwrite that state. On a replica it is normal until the
        // first stream is created.
        match table {
            Some(mut table) if table.end_lsn() >= checkpoint_lsn => {
                table.estimate_removal_lsn();
                Ok(table)
            }
            None if !is_stream_log(view) => Ok(StreamTable::new(checkpoint_lsn)),
            _ => Err(StreamError::AnotherState),
        }
    }
}

/// Refuses a table that is ahead of a log that takes appends itself: the next replay would skip
/// them. A replica instead gets the missing records from its leader.
pub(super) fn check_log_reaches_table(view: &View, table: &StreamTable) -> Result<(), StreamError> {
    if !is_stream_log(view) || table.end_lsn() <= view.end_lsn() {
        return Ok(());
    }
    let reason = format!(
        "it covers the records below LSN {}, but the log ends at {}. Move the newest file \
         `*.checkpoint`, and a file `*.horizon` with the same number, out of the directory: the \
         log then rebuilds its streams from the records. If it lacks those, restore a backup",
        table.end_lsn(),
        view.end_lsn()
    );
    let error = io::Error::new(io::ErrorKind::InvalidData, reason);
    Err(IoFailure::new("read", "the checkpoint of the streams", error).into())
}

/// Whether this process writes the log as a standalone `StreamLog`, and not as a replica.
fn is_stream_log(view: &View) -> bool {
    matches!(view, View::Live(shared) if !shared.config.is_replica)
}

/// Whether replayed records can still be rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finality {
    /// The records are permanent, so the table settles them.
    Committed,
    /// The table must be able to roll the records back.
    Uncommitted,
}

/// Applies the records from the end of the table up to `end_lsn`.
pub(super) fn replay(
    view: &View,
    table: &mut StreamTable,
    end_lsn: Lsn,
    finality: Finality,
) -> Result<(), StreamError> {
    view.each_batch(table.end_lsn()..end_lsn, |item| {
        match item {
            LogItem::Batch { header, bytes } => apply_batch_up_to(table, header, bytes, Lsn::MAX)?,
            LogItem::Lost(lost) => table.apply_loss(lost.start.max(table.end_lsn())..lost.end),
        }
        if finality == Finality::Committed {
            table.settle(table.end_lsn());
        }
        Ok(())
    })
}

/// Applies the records of a batch that the table does not have yet, up to `end_lsn`.
pub(super) fn apply_batch_up_to(
    table: &mut StreamTable,
    header: &BatchHeader,
    batch: &[u8],
    end_lsn: Lsn,
) -> Result<(), StreamError> {
    if header.is_compacted() {
        // The batch may lack a deletion, and the stream would come back.
        return Err(StreamError::NoTable { first_lsn: header.horizon_lsn() });
    }
    let end_lsn = end_lsn.min(header.end_lsn());
    let wanted_count = u32::try_from(end_lsn.since(header.base_lsn)).unwrap_or(u32::MAX);
    let runs = stream_runs(header, batch);
    let malformed = |fault| malformed_records(header, fault);
    let places = if runs.is_empty() {
        Places::default()
    } else {
        // The table needs only the lengths of records, so their envelopes (keys, headers and
        // timestamps) are not parsed.
        Places::by_lengths(header, batch).map_err(malformed)?
    };
    // A checkpoint may end in the middle of a batch, so skip the records that it covers.
    let applied_count = u32::try_from(table.end_lsn().since(header.base_lsn)).unwrap_or(u32::MAX);

    for run in runs {
        // The records of the run that the table lacks, as indices into the batch.
        let start = run.first_record.max(applied_count);
        let end = (run.first_record + run.record_count).min(wanted_count);
        if start >= end {
            continue;
        }

        match StreamRun::of(&run) {
            Some(StreamRun::Records { stream_id, first_sequence }) => {
                // The stream may have been deleted.
                let Some(slot) = table.slot_of(stream_id) else {
                    continue;
                };
                let lsn = header.base_lsn.plus(start.into());
                let sequence = first_sequence.saturating_add((start - run.first_record).into());
                apply_run(table, slot, lsn, sequence, &places, &(start..end)).map_err(malformed)?;
            }
            Some(StreamRun::Operations) => {
                for stretch in places.stretches(start..end) {
                    let Stretch::Records { first_record, places } = stretch else {
                        return Err(malformed(Fault::Bundle).into());
                    };
                    for (index, place) in (first_record..).zip(places) {
                        let lsn = header.base_lsn.plus(index.into());
                        let operation = Operation::decode(&batch[place.body()])
                            .map_err(|reason| StreamError::Newer { lsn, reason })?;
                        table.apply_operation(lsn, &operation);
                    }
                }
            }
            Some(StreamRun::Append) | None => {}
        }
    }
    table.advance(end_lsn);
    Ok(())
}

/// Appends the records of a batch with these indexes to the stream in `slot`.
fn apply_run(
    table: &mut StreamTable,
    slot: u32,
    first_lsn: Lsn,
    first_sequence: u64,
    places: &Places<'_>,
    records: &Range<u32>,
) -> Result<(), Fault> {
    for stretch in places.stretches(records.clone()) {
        let all = stretch.records();
        let wanted = all.start.max(records.start)..all.end.min(records.end);
        let skipped = u64::from(wanted.start - records.start);
        let lsn = first_lsn.plus(skipped);
        let sequence = first_sequence.saturating_add(skipped);
        match stretch {
            Stretch::Records { places, .. } => {
                let lengths = places.iter().map(|place| place.stored().len());
                table.apply_records(slot, lsn, sequence, lengths);
            }
            Stretch::Bundle(placed) => {
                let indexes = wanted.start - all.start..wanted.end - all.start;
                table.apply_bundle(slot, lsn, sequence, &placed.bundle, indexes)?;
            }
        }
    }
    Ok(())
}
