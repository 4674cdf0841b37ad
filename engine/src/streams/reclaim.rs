//! Drops the oldest segments of a log when all their records are dead: deleted, expired or trimmed
//! in their streams.
//!
//! The newest checkpoint from before [`Config::undo_seconds`](crate::Config::undo_seconds) says
//! what is dead (`Stream::needed_lsn`). If the disk is full, the newest one does. Consumers of the
//! log, other replicas and the backup keep what they need.
//!
//! Invariants, tests in tests/streams/dead_front.rs
//!  D1. A truncation to any moment since `undo_seconds` brings all streams of that moment back,
//!      with their records.
//!                                                      test
//!                                                      `a_rollback_brings_deleted_streams_back`
//!  D2. A branch keeps the records that it has from a deleted stream.
//!      test `a_branch_keeps_its_source`
//!  D3. A record that belongs to no stream keeps its segment.
//!      test `plain_records_stay`
//!  D4. Dead records stay as long as another replica or the backup needs them, unless the disk is
//!      full.
//!                                                      test `dead_records_wait_for_others` in
//!                                                      tests/replica/keeping.rs
//!
//! Bounds: reads [`STEP_BYTES`] of the log at once, in at most 1/[`SHARE`] of the time. A saved
//! table is read without keeping it.
//! Crash: nothing is stored; the next open looks again.

use std::io::{self, BufReader};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::error::StreamError;
use super::replica_streams::ReplicaStreams;
use super::table::StreamTable;
use crate::Lsn;
use crate::checkpoint::CheckpointReader;
use crate::error::{IoFailure, ReadError};
use crate::format::checkpoint::Kind;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::log::DropReason;
use crate::log::shared::LogShared;
use crate::segment::Segment;

/// Shortest time between two looks, and between two checkpoints. The longest time between two looks
/// is a minute.
const LOOK_MS: u64 = 1000;
const STEP_BYTES: u64 = 16 << 20;
const SHARE: u64 = 20;
/// Checkpoints in `undo_seconds`, if the log grows. Without new ones, nothing more would count as
/// dead.
const CHECKPOINTS: u64 = 24;

/// What is known of the oldest records. Times are those of `Disk::elapsed_ms`.
#[derive(Debug, Default)]
pub(super) struct DeadFront {
    /// When the last look ended, how long it took, and whether it has read records.
    looked: (u64, u64, bool),
    /// The end of the log at some time. Needed if the clock was wrong when the log began.
    seen: (Lsn, u64),
    /// What was deleted before this LSN is not brought back: the disk was full, or `seen` is old
    /// enough.
    given_up_lsn: Lsn,
    needed: Needed,
    /// The records before this LSN belong to streams.
    checked_lsn: Lsn,
    /// The batch at this LSN has a record that belongs to no stream.
    pub(super) plain_lsn: Option<Lsn>,
    /// The checkpoint at this LSN, if there is one, has no names of deleted streams.
    pub(super) names_checked_lsn: Lsn,
}

/// The first LSN that the streams of a checkpoint need.
#[derive(Debug, Default)]
struct Needed {
    checkpoint_lsn: Lsn,
    /// The start of the log when the checkpoint was read.
    first_lsn: Lsn,
    lsn: Lsn,
}

impl ReplicaStreams {
    /// Drops the oldest segments if all their records were removed from their streams at least
    /// [`Config::undo_seconds`](crate::Config::undo_seconds) ago. Call it often. Returns the time
    /// between two checkpoints that this needs while the log grows.
    pub fn drop_dead(&self) -> Option<u64> {
        let shared = self.log.shared();
        let undo_ms = shared.config.undo_seconds?.saturating_mul(1000);
        let is_full = shared.lacks_space.load(Ordering::Acquire);
        let every_ms = if is_full { 0 } else { (undo_ms / CHECKPOINTS).max(LOOK_MS) };
        let mut front = self.dead_front.lock();
        let now_ms = shared.disk.elapsed_ms();
        let (looked_ms, took_ms, has_read) = front.looked;
        let pause_ms = if has_read { 0 } else { every_ms.clamp(LOOK_MS, 60 * LOOK_MS) };
        if now_ms >= looked_ms + pause_ms.max(SHARE * took_ms) {
            let checked_lsn = front.checked_lsn;
            // The log reports errors of the disk. The next look tries again.
            let _ = self.drop_some(&mut front, (undo_ms, now_ms), is_full);
            let ended_ms = shared.disk.elapsed_ms();
            front.looked = (ended_ms, ended_ms - now_ms, front.checked_lsn > checked_lsn);
        }
        Some(every_ms)
    }

    fn drop_some(
        &self,
        front: &mut DeadFront,
        (undo_ms, now_ms): (u64, u64),
        is_full: bool,
    ) -> Result<(), StreamError> {
        let shared = self.log.shared();
        let view = self.streams.view();
        let checkpoints = self.log.checkpoints();
        if now_ms - front.seen.1 >= undo_ms {
            front.given_up_lsn = front.given_up_lsn.max(front.seen.0);
            front.seen = (self.streams.end_lsn(), now_ms);
        }
        let full_lsn = checkpoints.first().copied().filter(|_| is_full).unwrap_or(Lsn::NONE);
        front.given_up_lsn = front.given_up_lsn.max(full_lsn);
        let old_lsn = view.lsn_at_time(shared.trusted_ms().saturating_sub(undo_ms))?;
        let undo_lsn = old_lsn.max(front.given_up_lsn);
        shared.checkpoints.undo_lsn.store(undo_lsn.get(), Ordering::SeqCst);
        // Otherwise only further appends would cause the checkpoint that covers the last deletion.
        let due_lsn = if is_full { self.streams.end_lsn() } else { undo_lsn };
        let is_saved = checkpoints.first().is_some_and(|newest_lsn| *newest_lsn >= due_lsn);
        let unsaved_lsn = if is_saved { Lsn::NONE } else { due_lsn };
        shared.checkpoints.unsaved_lsn.store(unsaved_lsn.get(), Ordering::Release);
        let says = checkpoints.into_iter().find(|lsn| *lsn <= undo_lsn);
        let (Some(says), Some(first)) = (says, shared.segments.first()) else { return Ok(()) };
        let first_lsn = first.header.base_lsn;
        if front.needed.checkpoint_lsn != says || front.needed.first_lsn != first_lsn {
            let lsn = needed_lsn(shared, says, first_lsn)
                .map_err(|error| IoFailure::new("read", "the checkpoint of streams", error))?;
            front.needed = Needed { checkpoint_lsn: says, first_lsn, lsn };
        }
        // A consumer of the log may have gone back since.
        let needed_lsn = front.needed.lsn.min(self.streams.lock().table.consumed_lsn());
        let all = shared.segments.all();
        let is_dead = |segment: &&Arc<Segment>| {
            segment.is_sealed()
                && segment.extent().end_lsn <= needed_lsn
                && (is_full || !shared.retention.keeps_dead(segment))
        };
        let Some(last) = all.iter().take_while(is_dead).last() else { return Ok(()) };
        self.check_until(front, last.extent().end_lsn);
        if front.checked_lsn >= first.extent().end_lsn {
            let dead_lsn = front.checked_lsn.min(last.extent().end_lsn);
            shared.trim_for(dead_lsn, DropReason::Dead)?;
            if let Some(kept) = shared.segments.first()
                && kept.extent().end_lsn <= dead_lsn
            {
                shared.note_due_segment(kept.extent().end_lsn);
            }
        }
        Ok(())
    }

    /// Reads on in the log, up to the first record that belongs to no stream or cannot be read: a
    /// replica may have that one.
    fn check_until(&self, front: &mut DeadFront, end_lsn: Lsn) {
        let view = self.streams.view();
        let mut bytes = 0;
        let from_lsn = front.checked_lsn.max(view.first_lsn());
        let _: Result<(), Option<ReadError>> = view.each_batch(from_lsn..end_lsn, |found| {
            front.checked_lsn = match found {
                Ok((header, batch)) => {
                    let runs = stream_runs(header, batch);
                    let runs =
                        runs.iter().filter(|run| StreamRun::of(run) != Some(StreamRun::Append));
                    if runs.map(|run| run.record_count).sum::<u32>() < header.record_count {
                        front.plain_lsn = Some(header.base_lsn);
                        return Err(None);
                    }
                    bytes += u64::from(header.length);
                    header.end_lsn()
                }
                // An operator has accepted that they are gone: otherwise no table is complete.
                Err(lost) => lost.end,
            };
            if bytes < STEP_BYTES { Ok(()) } else { Err(None) }
        });
    }
}

/// The first LSN that the streams of a checkpoint need, in a log that begins at `first_lsn`. 0 if
/// that is uncertain.
fn needed_lsn(shared: &LogShared, checkpoint_lsn: Lsn, first_lsn: Lsn) -> io::Result<Lsn> {
    let reader = CheckpointReader::open(&*shared.disk, Kind::State, checkpoint_lsn, shared.log_id)?;
    StreamTable::needed_lsn(&mut BufReader::new(reader), first_lsn)
}
