//! Reclaims disk space: drops the oldest segments of a log when all their records are dead.
//!
//! The work is done in periodic passes. A *plain* record is one that belongs to no stream. A
//! deletion can be undone for [`Config::undo_seconds`](crate::Config::undo_seconds), so a record
//! counts as dead only if a checkpoint older than that shows it as removed. If the disk is full, or
//! about to be with compaction on, the newest checkpoint is used instead. A backup can shorten that
//! time (`short_window`). Consumers of the log, other replicas and the backup keep the records that
//! they need.
//!
//! Invariants, with tests in tests/streams/dead_front.rs
//!  RECLAIM-1. A truncation to any moment within the undo window brings back all streams of that
//!     moment, with their records. Test: `a_rollback_brings_deleted_streams_back`.
//!  RECLAIM-2. A branch keeps the records that it inherits from a deleted stream.
//!     Test: `a_branch_keeps_its_source`.
//!  RECLAIM-3. A readable record that belongs to no stream keeps its segment.
//!     Test: `plain_records_stay`.
//!  RECLAIM-4. Dead records stay as long as another replica or the backup needs them, unless the
//!     disk is full, or they exceed the limit for replicas.
//!     Test: `dead_records_wait_for_others` in tests/replica/keeping.rs.
//!  RECLAIM-5. A stream that expires when it is unused keeps the segment of its last use, unless
//!     the disk is full. Test: `an_empty_stream_keeps_its_last_use`.
//!  RECLAIM-6. A segment in which a stream of the current table begins is not dropped, whatever an
//!     earlier checkpoint says. Test: `a_wrong_checkpoint_drops_no_segment`, in this folder.
//!  RECLAIM-7. A damaged batch may have plain records, so it keeps its segment and waits for a
//!     repair, until all other replicas have dropped it.
//!     Test: `damage_keeps_dead_records_only_while_it_can_be_repaired` in tests/replica/keeping.rs.
//!  RECLAIM-8. On a full disk, the pause after a pass is short, even if that pass has stalled.
//!     Test: `a_stalled_pass_does_not_delay_the_one_that_frees_the_disk`.
//!
//! Bounds: one pass reads [`SCAN_BYTES_MAX`] of the log. Passes of up to 3 s take at most
//! 1/[`PAUSE_FACTOR`] of the time, unless the disk is full, or the appends would outrun them. A
//! saved table is read without keeping it in memory.
//! Crash: nothing is stored. The next open starts again.

use std::io::{self, BufReader};
use std::ops::ControlFlow;

use super::StreamRetention;
use super::short_window::{SHORT_CHECKPOINT_INTERVAL_MS, SHORT_UNDO_MS, boundary_with_backup};
use crate::checkpoint::{CheckpointReader, FULL_DISK_PAUSE_MS_MAX};
use crate::error::{IoFailure, ReadError};
use crate::format::checkpoint::Kind;
use crate::format::stream_runs::has_plain_record;
use crate::jobs::Job;
use crate::log::shared::LogShared;
use crate::log::{DropReason, Retention};
use crate::read::Records;
use crate::streams::compaction::ReclaimInputs;
use crate::streams::error::StreamError;
use crate::streams::table::StreamTable;
use crate::{Lsn, LsnRange};

/// The shortest time between two passes that find nothing to read, and between two checkpoints.
const INTERVAL_MIN_MS: u64 = 1000;
/// The longest time between two passes.
const INTERVAL_MAX_MS: u64 = 60_000;
/// The shortest time between two checks of the free space.
const SPACE_CHECK_INTERVAL_MS: u64 = 100;
/// One pass reads this many bytes of batches.
const SCAN_BYTES_MAX: u64 = 16 << 20;
/// The pause after a pass is this many times as long as the pass, within those limits.
const PAUSE_FACTOR: u64 = 20;
/// The number of checkpoints within `undo_seconds`, while the log grows. Records count as dead only
/// once a checkpoint shows it.
const CHECKPOINTS_PER_UNDO_WINDOW: u64 = 24;

/// The state carried from one pass to the next. Times come from the monotonic clock,
/// `Disk::elapsed_ms`.
#[derive(Debug, Default)]
pub(in crate::streams) struct ReclaimState {
    last_pass: LastPass,
    /// When the free space is checked next.
    space_check_ms: u64,
    is_nearly_full: bool,
    /// Measures `undo_seconds` without the wall clock, which may have been wrong for old records.
    sample: EndSample,
    /// Deletions before this LSN can no longer be undone, whatever their timestamps are: the disk
    /// was short of space, an operator has asked for space, a sample has become old enough, or a
    /// backup has taken these restore points over.
    irreversible_lsn: Lsn,
    /// Deletions from this LSN on can still be undone, as of the last pass.
    undo_lsn: Lsn,
    /// The LSN that the next checkpoint has to reach, so that dead records can go; 0 if the newest
    /// one suffices.
    unsaved_lsn: Lsn,
    /// Caches the first needed LSN of the checkpoint that was read last.
    needed_lsn: Lsn,
    needed_key: NeededKey,
    /// All records before this LSN belong to streams.
    scanned_lsn: Lsn,
    /// The last scan has ended only because of [`SCAN_BYTES_MAX`].
    is_scan_unfinished: bool,
    /// The length of the batches in the dropped segments, without the compacted ones.
    dropped_bytes: u64,
    /// The batch at this LSN has a record that belongs to no stream.
    plain_record_lsn: Option<Lsn>,
    /// The last LSN at which `checkpoint::earlier` found no checkpoint with names of deleted
    /// streams. Avoids repeating that check.
    pub(in crate::streams) names_checked_lsn: Lsn,
}

impl ReclaimState {
    /// The LSN of the batch at which the last scan stopped because it found a plain record.
    pub(in crate::streams) fn plain_record_lsn(&self) -> Option<Lsn> {
        self.plain_record_lsn
    }

    /// Stops a wrong decision to drop the records below `dead_lsn`.
    fn assert_may_drop(&self, dead_lsn: Lsn) {
        assert!(
            self.needed_key.checkpoint_lsn <= self.undo_lsn,
            "RECLAIM-1: the checkpoint has deletions that can still be undone"
        );
        assert!(dead_lsn <= self.needed_lsn, "RECLAIM-2, RECLAIM-5: a stream needs the records");
        assert!(dead_lsn <= self.scanned_lsn, "RECLAIM-3: the records may belong to no stream");
    }
}

#[derive(Debug, Default)]
struct LastPass {
    ended_ms: u64,
    duration_ms: u64,
    /// Whether the pass advanced `scanned_lsn`. The next pass then continues without a fixed pause.
    made_progress: bool,
    /// The bytes that the log had appended when the pass began.
    batch_bytes: u64,
    /// Whether the log relied on a backup.
    had_backup: bool,
}

impl LastPass {
    /// The pause after this pass. It is capped, because the pass may have been long only through a
    /// stall of the disk or the machine.
    fn pause_ms(&self, is_disk_full: bool) -> u64 {
        let pause_ms_max = if is_disk_full { FULL_DISK_PAUSE_MS_MAX } else { INTERVAL_MAX_MS };
        (PAUSE_FACTOR * self.duration_ms).min(pause_ms_max)
    }

    /// Whether so much was appended that the pause must end early. That way the scan reads at least
    /// twice as much as is appended.
    fn is_outrun(&self, batch_bytes: u64) -> bool {
        self.made_progress && batch_bytes - self.batch_bytes >= SCAN_BYTES_MAX / 2
    }
}

/// The committed end of the log at some time.
#[derive(Debug, Default)]
struct EndSample {
    end_lsn: Lsn,
    time_ms: u64,
}

/// The key of the cached `ReclaimState::needed_lsn`: everything that this value depends on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct NeededKey {
    checkpoint_lsn: Lsn,
    /// The start of the log when the checkpoint was read.
    first_lsn: Lsn,
    is_disk_full: bool,
}

/// The inputs of one pass.
struct Pass {
    undo_ms: u64,
    now_ms: u64,
    is_disk_full: bool,
}

impl StreamRetention {
    /// Runs a pass if one is due, and returns the interval at which checkpoints are needed.
    /// `erasure_lsn` is the LSN that a checkpoint has to reach for an erasure, or 0.
    pub(in crate::streams) fn drop_dead(&self, erasure_lsn: Lsn) -> Option<u64> {
        let shared = self.log.shared();
        let undo_ms = shared.compaction.undo_seconds(&shared.config)?.saturating_mul(1000);
        let is_disk_full = shared.space.is_full();
        let has_backup = shared.compaction.restorable_lsns().is_some();
        let usual_interval_ms = (undo_ms / CHECKPOINTS_PER_UNDO_WINDOW).max(INTERVAL_MIN_MS);
        // On a full disk, checkpoint as soon as possible, because only that can free space.
        let checkpoint_interval_ms = if is_disk_full {
            0
        } else if has_backup {
            usual_interval_ms.min(SHORT_CHECKPOINT_INTERVAL_MS)
        } else {
            usual_interval_ms
        };

        let _guard = shared.health.poison_on_panic();
        let mut state = self.reclaim.lock();
        let now_ms = shared.disk.elapsed_ms();
        if now_ms >= state.space_check_ms {
            state.space_check_ms = now_ms + SPACE_CHECK_INTERVAL_MS;
            state.is_nearly_full = self.compactor.check_nearly_full();
        }
        // Until a pass has moved the boundary, new checkpoints displace those near it.
        let is_backup_new = has_backup && !state.last_pass.had_backup;
        let fixed_pause_ms = if state.last_pass.made_progress || is_backup_new {
            0
        } else if state.is_nearly_full || self.compactor.pending_request().is_some() {
            INTERVAL_MIN_MS
        } else {
            checkpoint_interval_ms.clamp(INTERVAL_MIN_MS, INTERVAL_MAX_MS)
        };
        let pause_ms = fixed_pause_ms.max(state.last_pass.pause_ms(is_disk_full));
        let batch_bytes = shared.counters.lock().batch_bytes;
        if now_ms >= state.last_pass.ended_ms + pause_ms || state.last_pass.is_outrun(batch_bytes) {
            let scanned_lsn = state.scanned_lsn;
            let result = self.run_pass(&mut state, &Pass { undo_ms, now_ms, is_disk_full });
            shared.jobs.record_round(Job::Reclaim, &result);
            let ended_ms = shared.disk.elapsed_ms();
            state.last_pass = LastPass {
                ended_ms,
                duration_ms: ended_ms - now_ms,
                made_progress: state.scanned_lsn > scanned_lsn,
                batch_bytes,
                had_backup: has_backup,
            };
        }
        let wants_checkpoints = self.wants_checkpoints();
        let unsaved_lsn = if wants_checkpoints { state.unsaved_lsn } else { Lsn::NONE };
        // The checkpoint for an erasure must not wait for the next pass.
        shared.checkpoints.set_unsaved_lsn(unsaved_lsn.max(erasure_lsn));
        wants_checkpoints.then_some(checkpoint_interval_ms)
    }

    /// Whether time alone makes checkpoints due. For a large table, it does so only if the next
    /// checkpoint may free space.
    pub(in crate::streams) fn wants_checkpoints(&self) -> bool {
        let shared = self.log.shared();
        let Some(checkpoint) = shared.checkpoints.recent_large_checkpoint() else { return true };
        // A backup can prune dropped segments only when it has a checkpoint from after the drop.
        checkpoint.has_dropped_segments
            || shared.space.is_full()
            || self.has_removals_after(checkpoint.lsn)
    }

    /// Whether the next checkpoint of a full disk is small, or may free space. A large one for mere
    /// commits of offsets would only take the space that compaction needs.
    pub(in crate::streams) fn is_checkpoint_worthwhile(&self) -> bool {
        let shared = self.log.shared();
        let Some(checkpoint) = shared.checkpoints.recent_large_checkpoint() else { return true };
        self.has_removals_after(checkpoint.lsn) || shared.checkpoints.has_due_segment()
    }

    /// Whether records were removed whose space the checkpoint at `lsn` may not free.
    fn has_removals_after(&self, lsn: Lsn) -> bool {
        let Some(segment) = self.log.shared().reads.segments().find(lsn) else { return true };
        // A checkpoint frees nothing in its own segment, so that needs another one after its end.
        let covered_lsn = if segment.is_sealed() && lsn < segment.extent().end_lsn {
            segment.header.base_lsn
        } else {
            lsn
        };
        self.streams.with_table(StreamTable::removal_lsn) >= covered_lsn
    }

    /// Runs a pass now, whether it is due or not. Returns the LSN from which deletions can still be
    /// undone.
    pub(in crate::streams) fn reclaim_now(&self) -> Result<Lsn, StreamError> {
        let shared = self.log.shared();
        let Some(undo_seconds) = shared.compaction.undo_seconds(&shared.config) else {
            return Ok(Lsn::NONE);
        };
        let _guard = shared.health.poison_on_panic();
        let mut state = self.reclaim.lock();
        let pass = Pass {
            undo_ms: undo_seconds.saturating_mul(1000),
            now_ms: shared.disk.elapsed_ms(),
            is_disk_full: shared.space.is_full(),
        };
        self.run_pass(&mut state, &pass)?;
        Ok(shared.checkpoints.undo_lsn())
    }

    /// Picks the newest checkpoint whose deletions can no longer be undone, drops the oldest
    /// segments that are dead in it, and then passes it to compaction.
    fn run_pass(&self, state: &mut ReclaimState, pass: &Pass) -> Result<(), StreamError> {
        state.is_scan_unfinished = false;
        let checkpoint_lsn = self
            .update_undo_boundary(state, pass)
            .inspect_err(|_| self.compactor.stop_yielding())?;
        let result = self.drop_dead_by(checkpoint_lsn, state, pass);
        // Compaction learns of the checkpoint only now, so that it rewrites nothing that can go.
        self.compactor.feed_from_reclaim(ReclaimInputs {
            undo_checkpoint_lsn: checkpoint_lsn.unwrap_or(Lsn::NONE),
            is_disk_full: pass.is_disk_full,
            yields_to_reclaim: state.is_scan_unfinished && !state.is_nearly_full,
            dropped_bytes: state.dropped_bytes,
        });
        result
    }

    /// Drops the oldest segments that are dead in a checkpoint.
    fn drop_dead_by(
        &self,
        checkpoint_lsn: Option<Lsn>,
        state: &mut ReclaimState,
        pass: &Pass,
    ) -> Result<(), StreamError> {
        let shared = self.log.shared();
        self.drop_dead_by_later(state)?;
        let Some(checkpoint_lsn) = checkpoint_lsn else {
            return Ok(());
        };
        if shared.reads.progress().durable_lsn() < shared.horizon.lsn() {
            // This replica is still catching up to the checkpoint by which its leader has
            // compacted. Until then, it may have to go back to its own checkpoints, which need
            // these segments.
            return Ok(());
        }
        let Some(first_segment) = shared.reads.segments().first() else {
            return Ok(());
        };

        let first_lsn = first_segment.header.base_lsn;
        let key = NeededKey { checkpoint_lsn, first_lsn, is_disk_full: pass.is_disk_full };
        if state.needed_key != key {
            state.needed_lsn = read_needed_lsn(shared, key)
                // If the checkpoint is damaged, the next pass has to use another one.
                .inspect_err(|_| shared.scrubber.scrub_checkpoint(checkpoint_lsn))
                .map_err(|error| IoFailure::new("read", "the checkpoint of the streams", error))?;
            state.needed_key = key;
        }
        // A consumer of the log may have moved backward since the checkpoint.
        let needed_lsn = state.needed_lsn.min(self.streams.with_table(StreamTable::consumed_lsn));

        let dead_segments =
            shared.reads.segments().iter_from(0).take_while(|segment| {
                segment.is_sealed() && segment.extent().end_lsn <= needed_lsn
            });
        let Some(last_dead) = dead_segments.last() else {
            return Ok(());
        };

        let droppable_end = |dead_lsn| {
            if pass.is_disk_full {
                return Some(dead_lsn);
            }
            shared.retention.end_of_unneeded_dead(shared, dead_lsn)
        };
        let end_lsn = last_dead.extent().end_lsn;
        if droppable_end(end_lsn).is_none() {
            return Ok(());
        }
        if let Err(error) = self.scan_for_plain_records(state, end_lsn) {
            shared.jobs.record_error(Job::Reclaim, error);
        }
        if state.scanned_lsn < first_segment.extent().end_lsn {
            return Ok(());
        }
        // What follows a plain record stays anyway, so it does not count toward the limit.
        let Some(end_lsn) = droppable_end(state.scanned_lsn.min(end_lsn)) else {
            return Ok(());
        };
        let dead_lsns = first_lsn..end_lsn;
        let confirmed_lsn = self.confirm_dead(&dead_lsns, checkpoint_lsn)?;
        // The scans take time, in which a consumer of the log may have moved backward again.
        let consumed_lsn = self.streams.with_table(StreamTable::consumed_lsn);
        let dead_lsn = confirmed_lsn.min(consumed_lsn);
        state.assert_may_drop(dead_lsn);
        self.drop_before(state, dead_lsn)
    }

    /// On a replica with a full disk, drops the segments that are dead in a checkpoint from beyond
    /// the end of its log, which another replica has sent (`log::later_checkpoint`). The table of
    /// this replica lacks those deletions, and treats the records like those lost to `retain_*`.
    fn drop_dead_by_later(&self, state: &mut ReclaimState) -> Result<(), StreamError> {
        let shared = self.log.shared();
        let Some(later) = shared.later_checkpoints.usable(shared) else { return Ok(()) };
        let limit_lsn = later.needed_lsn.min(later.lsn).min(self.streams.committed_lsn());
        let segments = shared.reads.segments().iter_from(0);
        let dead = segments.take_while(|one| one.is_sealed() && one.extent().end_lsn <= limit_lsn);
        let Some(last) = dead.last() else { return Ok(()) };
        let dead_lsn = last.extent().end_lsn;
        if let Err(error) = self.scan_for_plain_records(state, dead_lsn) {
            shared.jobs.record_error(Job::Reclaim, error);
        }
        self.drop_before(state, dead_lsn.min(state.scanned_lsn))
    }

    /// Drops the segments that end at or before `dead_lsn`.
    fn drop_before(&self, state: &mut ReclaimState, dead_lsn: Lsn) -> Result<(), StreamError> {
        let shared = self.log.shared();
        let uncompacted_bytes = || -> u64 {
            let segments = shared.reads.segments().iter_from(0);
            let dead = segments.take_while(|one| one.extent().end_lsn <= dead_lsn);
            let uncompacted = dead.filter(|one| !one.extent().is_compacted());
            uncompacted.map(|one| self.streams.expanded_bytes_of(&one)).sum()
        };
        let bytes_before = uncompacted_bytes();
        shared.retention.trim(shared, dead_lsn, DropReason::Dead)?;
        state.dropped_bytes += bytes_before.saturating_sub(uncompacted_bytes());
        if let Some(remaining) = shared.reads.segments().first()
            && remaining.extent().end_lsn <= dead_lsn
        {
            // A dead segment remains, because it cannot be dropped until another checkpoint is
            // taken.
            shared.checkpoints.record_undroppable_segment(remaining.extent().end_lsn);
        }
        Ok(())
    }

    /// Compares `lsns`, which are dead in a checkpoint, with the current table (RECLAIM-6). Returns
    /// the LSN up to which both agree.
    ///
    /// # Errors
    /// All records of a stream are among `lsns`, so the checkpoint or the table is wrong.
    fn confirm_dead(&self, lsns: &LsnRange, checkpoint_lsn: Lsn) -> Result<Lsn, IoFailure> {
        if self.streams.with_table(StreamTable::end_lsn) < checkpoint_lsn {
            // The checkpoint came from another replica, and has deletions that the table lacks.
            return Ok(lsns.end);
        }
        let mut confirmed_lsn = lsns.end;
        let mut contradicting_name = None;
        self.streams.scan(|stream| {
            if let Some(needed_lsn) = stream.needed_lsn_from(lsns.start)
                && lsns.contains(&needed_lsn)
            {
                // This alone is no error: after lost records, the LSN is only a lower bound.
                confirmed_lsn = confirmed_lsn.min(needed_lsn);
                if stream.records_end() <= lsns.end {
                    contradicting_name = Some(stream.name.to_string());
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        });
        let Some(name) = contradicting_name else { return Ok(confirmed_lsn) };
        let reason = format!(
            "stream {name} has records that the checkpoint at LSN {checkpoint_lsn} shows as \
             removed. The segments stay until a later checkpoint is used"
        );
        Err(IoFailure::new("drop", "the oldest segments", io::Error::other(reason)))
    }

    /// Computes the undo boundary, the LSN from which deletions can still be undone, and publishes
    /// it to the log. Requests a checkpoint if none reaches the boundary. Returns the LSN of the
    /// newest checkpoint at or before the boundary.
    fn update_undo_boundary(
        &self,
        state: &mut ReclaimState,
        pass: &Pass,
    ) -> Result<Option<Lsn>, StreamError> {
        let shared = self.log.shared();
        let view = self.streams.view();
        // Newest first.
        let checkpoints = shared.checkpoints.list_intact();
        let newest_checkpoint = checkpoints.first().copied();

        if pass.now_ms - state.sample.time_ms >= pass.undo_ms {
            state.irreversible_lsn = state.irreversible_lsn.max(state.sample.end_lsn);
            state.sample =
                EndSample { end_lsn: self.streams.committed_lsn(), time_ms: pass.now_ms };
        }
        if let Some(end_lsn) = self.compactor.pending_request()
            && let Some(oldest_lsn) = checkpoints.iter().rfind(|lsn| **lsn >= end_lsn)
        {
            state.irreversible_lsn = state.irreversible_lsn.max(*oldest_lsn);
        }
        let trusted_ms = Retention::now_ms(shared);
        let window_start_lsn = view.local_lsn_at_time(trusted_ms.saturating_sub(pass.undo_ms))?;
        let is_full_soon = state.is_nearly_full && self.compactor.is_filling_disk(window_start_lsn);
        if (pass.is_disk_full || is_full_soon)
            && let Some(checkpoint_lsn) = newest_checkpoint
        {
            state.irreversible_lsn = state.irreversible_lsn.max(checkpoint_lsn);
        }
        let mut undo_lsn = window_start_lsn.max(state.irreversible_lsn).max(shared.horizon.lsn());
        if let Some(restorable) = shared.compaction.restorable_lsns() {
            let short_lsn = view.local_lsn_at_time(trusted_ms.saturating_sub(SHORT_UNDO_MS))?;
            if let Some(lsn) = boundary_with_backup(undo_lsn, short_lsn, &restorable) {
                state.irreversible_lsn = state.irreversible_lsn.max(lsn);
                undo_lsn = undo_lsn.max(lsn);
            }
        }
        state.undo_lsn = undo_lsn;
        shared.checkpoints.set_undo_lsn(undo_lsn);

        // Request the checkpoint that covers the last deletion. Otherwise an idle log would never
        // take that checkpoint.
        let due_lsn = if pass.is_disk_full { self.streams.committed_lsn() } else { undo_lsn };
        let is_saved = newest_checkpoint.is_some_and(|checkpoint_lsn| checkpoint_lsn >= due_lsn);
        state.unsaved_lsn = if is_saved { Lsn::NONE } else { due_lsn };

        Ok(checkpoints.into_iter().find(|lsn| *lsn <= undo_lsn))
    }

    /// Advances `scanned_lsn` toward `end_lsn`, the end of a segment. Stops at the first batch that
    /// has a record without a stream, and after reading [`SCAN_BYTES_MAX`]. Reads no segment whose
    /// survey has found only streams.
    ///
    /// # Errors
    /// A batch cannot be read, and keeps its segment (RECLAIM-7).
    fn scan_for_plain_records(
        &self,
        state: &mut ReclaimState,
        end_lsn: Lsn,
    ) -> Result<(), ReadError> {
        let view = self.streams.view();
        let mut scanned_bytes = 0;
        loop {
            let from_lsn = state.scanned_lsn.max(view.first_lsn());
            let Some(segment) = view.segments().find(from_lsn) else { return Ok(()) };
            let segment_end = segment.extent().end_lsn.min(end_lsn);
            if from_lsn >= segment_end {
                return Ok(());
            }
            if segment.has_only_streams() {
                state.scanned_lsn = segment_end;
                continue;
            }
            self.scan_batches(state, from_lsn..segment_end, &mut scanned_bytes)?;
            if state.scanned_lsn < segment_end {
                state.is_scan_unfinished = scanned_bytes >= SCAN_BYTES_MAX;
                return Ok(());
            }
        }
    }

    /// The part of [`Self::scan_for_plain_records`] that reads. Adds to `scanned_bytes`.
    fn scan_batches(
        &self,
        state: &mut ReclaimState,
        lsns: LsnRange,
        scanned_bytes: &mut u64,
    ) -> Result<(), ReadError> {
        let view = self.streams.view();
        let end_lsn = lsns.end;
        let mut records = Records::new(view.clone(), lsns)?;
        while *scanned_bytes < SCAN_BYTES_MAX {
            match records.next_batch() {
                Ok(None) => break,
                Ok(Some((header, bytes))) => {
                    if has_plain_record(&header, &bytes) {
                        state.plain_record_lsn = Some(header.base_lsn);
                        break;
                    }
                    *scanned_bytes += u64::from(header.length);
                    state.scanned_lsn = header.end_lsn();
                }
                Err(error) => {
                    state.scanned_lsn = self.end_of_loss(state, &records, &error).ok_or(error)?;
                    if state.scanned_lsn >= end_lsn {
                        break;
                    }
                    // An error ends a reader.
                    records = Records::new(view.clone(), state.scanned_lsn..end_lsn)?;
                }
            }
        }
        Ok(())
    }

    /// Where the scan continues after `records` has failed, if no repair can be expected.
    fn end_of_loss(
        &self,
        state: &ReclaimState,
        records: &Records,
        error: &ReadError,
    ) -> Option<Lsn> {
        if let ReadError::Lost { range } = error {
            // An operator has accepted this loss. Otherwise the checkpoint would need all records,
            // and no segment would be dead.
            return Some(range.end);
        }
        let damaged = records.next_lsn()..records.end_of_damage(error)?;
        let had_plain_record = state.plain_record_lsn.is_some_and(|lsn| damaged.contains(&lsn));
        let first_lsn_of_others = self.log.shared().retention.followers().first_lsn_of_others();
        (damaged.end <= first_lsn_of_others && !had_plain_record).then_some(damaged.end)
    }
}

/// Reads [`StreamTable::needed_lsn`] from a checkpoint.
fn read_needed_lsn(shared: &LogShared, key: NeededKey) -> io::Result<Lsn> {
    let NeededKey { checkpoint_lsn, first_lsn, is_disk_full } = key;
    let reader = CheckpointReader::open(&*shared.disk, Kind::State, checkpoint_lsn, shared.log_id)?;
    StreamTable::needed_lsn(&mut BufReader::new(reader), first_lsn, is_disk_full)
}

#[cfg(all(test, not(shuttle)))]
mod tests;
