//! Finds the dead front of a tiered backup: the oldest objects, in which nothing lives.
//!
//! Such a backup is the only copy of old records, so the start of a node's log says nothing about
//! them. Neither does the first LSN of a stream, which a trim of cold records leaves as it is. So
//! the search compares the content of each object with the live records of a checkpoint.
//!
//! Invariants, with their tests in tests/backup_compaction/tiered.rs
//!  FRONT-1. The front has no record that lives in the checkpoint, that belongs to no stream, or
//!      that a consumer of the whole log has yet to read. Test: `the_front_ends_at_what_lives`.
//!  FRONT-2. An object stays if it has no entry in the index, and cannot be read.
//!      Test: `an_unknown_object_ends_the_front`.
//!
//! Bounds: the live records of one checkpoint, and a few objects. The search reads the index of the
//! front, and those of its objects that have no entry. It writes nothing.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::streams::server::{LivingStreams, cuttable_lsns};
use cairnlog_format::backup_index::Contents;
use cairnlog_format::living::LivingRecords;

use super::compact::{Observer, unreadable_name};
use super::fetch::{read_checkpoint, read_intact};
use super::index::{Index, contents_of};
use super::manifest::{Checkpoint, Object};
use super::outline::Outline;
use super::parallel::{in_order, readers_of};
use super::store::Store;
use super::{BackupError, Progress};

/// The LSN below which nothing lives at `checkpoint`, in its span. The checkpoint may be wrong, so
/// cut there only after it has passed the check (COMPACT-1).
pub(super) fn dead_front_end(
    store: &dyn Store,
    outline: &Outline,
    checkpoint: &Checkpoint,
    observer: &mut Observer<'_>,
) -> Result<Lsn, BackupError> {
    let span = outline.sparse.spans.iter().find(|span| span.checkpoints.contains(checkpoint));
    let start_lsn = span.ok_or(BackupError::Busy)?.start_place().lsn;
    // The check reports a checkpoint that cannot be read.
    let live = if_readable(read_checkpoint(store, checkpoint, LivingStreams::read))?;
    let Some(live) = live.flatten() else { return Ok(start_lsn) };
    let lsns = read_checkpoint(store, checkpoint, |content| cuttable_lsns(content, start_lsn));
    let Some(lsns) = if_readable(lsns)? else { return Ok(start_lsn) };
    let first_lsn = lsns.start;
    let end_lsn = lsns.end.min(Lsn::new(checkpoint.lsn));

    let index = Index::new(store);
    let is_dead = |object: &Object| -> Result<bool, BackupError> {
        let contents = match index.get(object) {
            Some(contents) => Some(contents),
            None => if_readable(read_intact(store, object.to_ref()))?
                .and_then(|content| contents_of(object, &content)),
        };
        Ok(contents.is_some_and(|contents| is_all_dead(&contents, &live.records)))
    };
    let is_candidate =
        |start: LogPosition, end: LogPosition| end.lsn > first_lsn && start.lsn < end_lsn;
    let mut progress =
        Progress { done_bytes: 0, total_bytes: outline.estimate_bytes(is_candidate) };
    for run in outline.runs(store, is_candidate) {
        let objects = run?;
        let kept_lsn = in_order(readers_of(store), &objects, &is_dead, |results| {
            for (object, may_go) in objects.iter().zip(results) {
                if !may_go? {
                    return Ok(Some(object.start.lsn));
                }
                progress.done_bytes = progress.done_bytes.saturating_add(object.bytes);
                observer(progress)?;
            }
            Ok::<_, BackupError>(None)
        })?;
        if let Some(lsn) = kept_lsn {
            return Ok(lsn);
        }
    }
    Ok(end_lsn)
}

/// Operations do not count, because the checkpoint has their effects.
fn is_all_dead(contents: &Contents, live: &LivingRecords) -> bool {
    let has_live_record = |stream_id: Lsn| {
        contents.sequences_of(stream_id).is_some_and(|sequences| live.has_any(stream_id, sequences))
    };
    !contents.has_plain_record() && !contents.stream_ids().any(has_live_record)
}

/// `None` if the object is damaged or in cold storage.
fn if_readable<T>(read: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match read {
        Err(error) if unreadable_name(&error).is_some() => Ok(None),
        read => read.map(Some),
    }
}
