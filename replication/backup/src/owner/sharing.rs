//! Finds the part of a history in the backup that a recovered log can keep as its own backup.
//!
//! A position has the checksum of the batch before it, which covers all earlier ones. So a log that
//! contains the end of an object has the same history up to there.
//!
//! Invariants
//!  OWNER-3. An object that was compacted by a checkpoint after the divergence is not shared: its
//!           dead records may live in the recovered log.
//!           Test: `objects_compacted_after_the_divergence_are_not_shared` in owner/tests.rs.
//!  OWNER-4. A position among records that the log has compacted away proves nothing: its checksum
//!           is gone, and two lineages can have the same epoch.
//!           Test: `a_position_in_a_gap_of_another_history_is_not_shared` in owner/tests.rs.
//!
//! Bounds: one small read of the log for each object after the divergence.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;

use crate::BackupError;
use crate::elements::{ElementCursor, disk_order};
use crate::fetch::read_manifest;
use crate::manifest::{Base, Manifest, Span};
use crate::source::{Source, SourceStart, SourceState};
use crate::store::Store;

/// The LSN below which a swap would keep the present history of one log's backup, for a source
/// that is recovered up to `end_lsn`. 0 if it would keep nothing. Changes nothing.
///
/// # Errors
/// The manifest or the source cannot be read.
pub fn shared_end(
    store: &dyn Store,
    source: &mut dyn Source,
    end_lsn: Lsn,
) -> Result<Lsn, BackupError> {
    let state = SourceState { commit_lsn: end_lsn, ..source.state()? };
    let spans = shared_spans(&read_manifest(store)?, source, &state)?;
    Ok(spans.last().map_or(Lsn::NONE, |span| span.end_place().lsn))
}

/// The longest part of any of these histories that the committed records of `source` continue.
pub(super) fn longest_shared_spans<'a>(
    histories: impl Iterator<Item = &'a Manifest>,
    source: &mut dyn Source,
    state: &SourceState,
) -> Result<Vec<Span>, BackupError> {
    let end_of = |spans: &[Span]| spans.last().map(|span| disk_order(span.end_place()));
    let mut longest = Vec::new();
    for history in histories {
        let spans = shared_spans(history, source, state)?;
        if end_of(&spans) > end_of(&longest) {
            longest = spans;
        }
    }
    Ok(longest)
}

fn shared_spans(
    history: &Manifest,
    source: &mut dyn Source,
    state: &SourceState,
) -> Result<Vec<Span>, BackupError> {
    let Some(end) = last_shared_end(history, source, state)? else { return Ok(Vec::new()) };
    let base = Base { end, checkpoint_lsn: end.lsn.get() };
    let spans = history.split_at(base).expect("an object ends at the base").shared;
    // OWNER-3.
    Ok(if spans.last().is_some_and(Span::lacks_checkpoint) { Vec::new() } else { spans })
}

/// The end of the newest object of `history` whose records the source has, or has had.
fn last_shared_end(
    history: &Manifest,
    source: &mut dyn Source,
    state: &SourceState,
) -> Result<Option<LogPosition>, BackupError> {
    if history.log_id != state.log_id {
        return Ok(None);
    }
    let source_start = match state.start {
        SourceStart::Trimmed(start) => start.at,
        SourceStart::First | SourceStart::Unknown => LogPosition::START,
    };
    let newest_first = history.spans.iter().flat_map(|span| &span.objects).rev();
    for (newer_count, end) in newest_first.map(|object| object.end).enumerate() {
        if disk_order(end) < disk_order(source_start) {
            // The source has deleted these records. If the whole backup of its own lineage lies
            // before its start, it continues after a gap. Otherwise nothing proves their history.
            let is_behind_gap = newer_count == 0 && history.lineage_id == state.lineage_id;
            return Ok(is_behind_gap.then_some(end));
        }
        if end.lsn <= state.commit_lsn && has_batch_end(source, end)? {
            return Ok(Some(end));
        }
    }
    Ok(None)
}

/// Whether a batch of the source is known to end at this position (OWNER-4). A read from within a
/// gap begins with a compacted batch, and one from the end of a segment never does.
fn has_batch_end(source: &mut dyn Source, position: LogPosition) -> Result<bool, BackupError> {
    let Some(content) = source.read(position, 1)? else { return Ok(false) };
    let first = ElementCursor::new(&content, position).next()?;
    Ok(first.and_then(|first| first.batch).is_none_or(|batch| !batch.is_compacted()))
}
