//! Verifies the checkpoint that decides which records a compaction removes from a backup. It
//! replays the records before the checkpoint, and compares the resulting table of streams with the
//! one in the checkpoint.
//!
//! Compacted objects cannot be replayed. So the replay starts at or after their horizon, the LSN of
//! the checkpoint by which they were compacted, and not before the last verified checkpoint.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::streams::server::ReplayedTable;

use super::Observer;
use super::history::LastRound;
use crate::fetch::read_checkpoint;
use crate::lacking::each_batch_of;
use crate::manifest::{Checkpoint, Object, Span};
use crate::outline::Outline;
use crate::parallel::readers_of;
use crate::store::Store;
use crate::{BackupError, Progress};

/// Fails if the records of the backup lead to another table than that in `checkpoint`.
pub(super) fn check_checkpoint(
    store: &dyn Store,
    outline: &Outline,
    checkpoint: &Checkpoint,
    last_round: &LastRound,
    observer: &mut Observer<'_>,
) -> Result<(), BackupError> {
    let lsn = Lsn::new(checkpoint.lsn);
    let span = outline.sparse.spans.iter().find(|span| span.checkpoints.contains(checkpoint));
    let span = span.ok_or(BackupError::Busy)?;
    let objects = &span.objects[..span.objects.partition_point(|object| object.start.lsn < lsn)];
    let horizon_lsn = objects.iter().map(Object::horizon_lsn).max().unwrap_or(Lsn::NONE);
    // `last_round` is stored without a checksum, so trust it only if the manifest lists its
    // checkpoint.
    let mut candidates = span.checkpoints.iter().filter(|known| known.lsn <= checkpoint.lsn);
    let checked = candidates.find(|known| last_round.has_checked(known));
    let checked_lsn = checked.map_or(Lsn::NONE, |checked| Lsn::new(checked.lsn));
    let start_lsn = span.start_place().lsn.max(horizon_lsn).max(checked_lsn);
    let Some(mut table) = table_from(store, span, start_lsn, lsn)? else { return Ok(()) };

    let first_lsn = table.end_lsn();
    let is_replayed = |start: LogPosition, end: LogPosition| end.lsn > first_lsn && start.lsn < lsn;
    let mut progress = Progress { done_bytes: 0, total_bytes: outline.estimate_bytes(is_replayed) };
    for run in outline.runs(store, is_replayed) {
        for objects in run?.chunks(readers_of(store)) {
            each_batch_of(store, objects, &mut |header, batch| {
                table.add(header, batch).map_err(|error| BackupError::Compaction(error.to_string()))
            })?;
            progress.done_bytes += objects.iter().map(|object| object.bytes).sum::<u64>();
            observer(progress)?;
        }
    }
    if read_checkpoint(store, checkpoint, |content| table.confirms(content))? {
        return Ok(());
    }
    Err(BackupError::TableDiffers(lsn))
}

/// The table of streams at which the replay begins: that of an empty log, or that of the first
/// checkpoint from `start_lsn` on. `None` if there is no such checkpoint before the one at `lsn`,
/// which then cannot be checked.
fn table_from(
    store: &dyn Store,
    span: &Span,
    start_lsn: Lsn,
    lsn: Lsn,
) -> Result<Option<ReplayedTable>, BackupError> {
    if start_lsn == Lsn::FIRST {
        return Ok(Some(ReplayedTable::from_first_record(lsn)));
    }
    let is_usable = |earlier: &&Checkpoint| (start_lsn..lsn).contains(&Lsn::new(earlier.lsn));
    let Some(earlier) = span.checkpoints.iter().find(is_usable) else { return Ok(None) };
    let earlier_lsn = Lsn::new(earlier.lsn);
    read_checkpoint(store, earlier, |content| {
        ReplayedTable::from_checkpoint(content, earlier_lsn, lsn).map(Some)
    })
}
