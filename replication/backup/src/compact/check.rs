//! Verifies the checkpoint that decides which records a compaction removes from a backup. It
//! replays the records before the checkpoint, and compares the resulting table of streams with the
//! one in the checkpoint.
//!
//! Compacted objects cannot be replayed. So the replay starts at or after their horizon, the LSN of
//! the checkpoint by which they were compacted, and not before the last verified checkpoint. It
//! also verifies checkpoints on its way, so that the next round need not repeat a stopped replay.
//!
//! The index cannot replace the replay, because the table depends on each operation.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::ReplayedTable;

use super::{Observer, Round};
use crate::fetch::{if_usable, read_checkpoint};
use crate::lacking::each_batch_indexing;
use crate::manifest::{Checkpoint, Object, Span};
use crate::outline::Outline;
use crate::parallel::readers_of;
use crate::store::Store;
use crate::{BackupError, Progress};

/// A checkpoint on the way is verified after a replay of this many times its size.
const REPLAY_PER_CHECKPOINT: u64 = 8;

/// Fails if the records of the backup lead to another table than that in the round's checkpoint.
pub(super) fn check_checkpoint(
    round: &Round<'_>,
    outline: &Outline,
    observer: &mut Observer<'_>,
) -> Result<(), BackupError> {
    let store: &dyn Store = round.store;
    let checkpoint = &round.cut.checkpoint;
    let lsn = Lsn::new(checkpoint.lsn);
    let span = outline.sparse.spans.iter().find(|span| span.checkpoints.contains(checkpoint));
    let span = span.ok_or(BackupError::Busy)?;
    let objects = &span.objects[..span.objects.partition_point(|object| object.start.lsn < lsn)];
    let horizon_lsn = objects.iter().map(Object::horizon_lsn).max().unwrap_or(Lsn::NONE);
    // `last_round` is stored without a checksum, so trust it only if the manifest lists its
    // checkpoint.
    let mut candidates = span.checkpoints.iter().filter(|known| known.lsn <= checkpoint.lsn);
    let checked = candidates.rfind(|known| round.last_round.has_checked(known));
    let checked_lsn = checked.map_or(Lsn::NONE, |checked| Lsn::new(checked.lsn));
    let start_lsn = span.start_place().lsn.max(horizon_lsn).max(checked_lsn);
    let Some(mut table) = table_from(store, span, start_lsn, lsn)? else { return Ok(()) };

    replay(round, outline, span, &mut table, observer)?;
    if read_checkpoint(store, checkpoint, |content| table.confirms(content))? {
        return Ok(());
    }
    Err(BackupError::TableDiffers(lsn))
}

/// Applies the records of `span` from the end of `table` up to the round's checkpoint.
fn replay(
    round: &Round<'_>,
    outline: &Outline,
    span: &Span,
    table: &mut ReplayedTable,
    observer: &mut Observer<'_>,
) -> Result<(), BackupError> {
    let store: &dyn Store = round.store;
    let index = (!round.is_dry_run).then_some(&round.index);
    let first_lsn = table.end_lsn();
    let lsn = Lsn::new(round.cut.checkpoint.lsn);
    let is_on_way = |one: &&Checkpoint| first_lsn.get() < one.lsn && one.lsn < lsn.get();
    let mut on_way = span.checkpoints.iter().filter(is_on_way).peekable();
    let mut unverified_bytes = 0_u64;

    let is_replayed = |start: LogPosition, end: LogPosition| end.lsn > first_lsn && start.lsn < lsn;
    let mut progress = Progress { done_bytes: 0, total_bytes: outline.estimate_bytes(is_replayed) };
    for run in outline.runs(store, is_replayed) {
        for objects in run?.chunks(readers_of(store)) {
            each_batch_indexing(store, objects, index, &mut |header, batch| {
                unverified_bytes += u64::from(header.length);
                while let Some(passed) = on_way.next_if(|one| one.lsn <= header.end_lsn().get()) {
                    if unverified_bytes / REPLAY_PER_CHECKPOINT >= passed.bytes() {
                        unverified_bytes = 0;
                        table.add_before(header, batch, Lsn::new(passed.lsn)).map_err(stopped)?;
                        verify_on_way(round, table, passed)?;
                    }
                }
                table.add(header, batch).map_err(stopped)
            })?;
            progress.done_bytes += objects.iter().map(|object| object.bytes).sum::<u64>();
            round.report(progress, observer)?;
        }
    }
    Ok(())
}

/// Notes an earlier checkpoint as verified, if it has this table. The round does not need it, so it
/// may be wrong or damaged.
fn verify_on_way(
    round: &Round<'_>,
    table: &ReplayedTable,
    checkpoint: &Checkpoint,
) -> Result<(), BackupError> {
    let is_right = read_checkpoint(round.store, checkpoint, |content| table.confirms(content));
    if if_usable(is_right)? == Some(true) {
        round.bookmark.lock().state.note_checked(checkpoint);
    }
    Ok(())
}

fn stopped(error: StreamError) -> BackupError {
    BackupError::Compaction(error.to_string())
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
