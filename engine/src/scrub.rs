//! Scrubs sealed segments: computes a digest and parity for each, and later finds and repairs
//! damage before a reader runs into it. The scrub thread also packs and compacts old segments
//! (`packing`, `compacting`), and `pressure` gives packing priority when space runs short.
//!
//! Each round checks all sealed segments. This file runs one on request, and `round` the periodic
//! ones. `thread` shares the scrub thread among its jobs, `segment` scrubs one segment,
//! `checkpoints` the checkpoints, and `pace` limits the rate. `offline::repair` works on logs that
//! no process has open.
//!
//! Invariants
//!  SCRUB-1. Parity is computed only from batches that were verified in the same pass, so parity
//!      never preserves damage. Test: `a_damaged_segment_gets_no_parity`.
//!  SCRUB-2. Records that differ from those whose digest was computed are damage, even with valid
//!      checksums. They get no new parity. Test: `d12_changed_records_are_detected`.
//!  SCRUB-3. A damaged segment is replaced only by a file that was synced and read back.
//!      Test: `a_power_cut_while_a_segment_is_repaired`.
//!  SCRUB-4. A result is recorded only if the segment is still in the log, which is checked under
//!      the maintenance lock. The scrub does not keep files from being recycled or cut.
//!      Tests: `a_scrubbed_segment_can_be_recycled`, `a_scrub_ignores_truncated_blocks`.
//!  SCRUB-5. One thread at a time scrubs a segment. Test: `a_power_cut_while_two_scrub_at_once`.
//!
//! Bounds: one chunk, one batch and the parity encoder; slabs only during a repair;
//! `scrub_bytes_per_second`.
//! Threads: the scrub thread, and callers that request a scrub, one at a time under the lock
//! `Scrub::turn`. A log without threads scrubs only on request.
//! Crash: may leave temporary files, which the next open removes.

mod checkpoints;
mod compacting;
#[cfg(feature = "sim")]
pub(crate) mod control;
mod pace;
mod packing;
mod pressure;
mod replacing;
mod round;
mod segment;
mod segment_tables;
mod thread;

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use crate::disk::{Access, DiskFile};
use crate::error::is_file_content_error;
use crate::events::event;
use crate::format::{file_name, parse_file_name};
use crate::jobs::Job;
use crate::log::shared::LogShared;
use crate::segment::{Segment, open_segment};
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, MutexGuard};
use crate::{ChangeError, Corruption, Fault, IoFailure, Log, Lsn, ReadError};

/// The size of each read.
const CHUNK_BYTES: usize = 32 << 10;
/// The pause before the scrub retries what has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the scrub yields when a repair or a truncation is waiting for the turn.
const YIELD_PAUSE: Duration = Duration::from_millis(10);

impl LogShared {
    /// Whether an unprotected segment can be protected now. Known damage prevents that. On a full
    /// disk, no parity is written, and digests are computed only if packing needs them.
    fn can_protect(&self, segment: &Segment) -> bool {
        let is_known_damaged = self.scrub.damage.lock().contains_key(&segment.number());
        let has_free_space = !self.lacks_space.load(Ordering::Acquire);
        // A compacted segment is about to be packed, and gets its parity then.
        let awaits_packing = segment.extent().is_compacted() && segment.packed_bytes().is_none();
        // The scrub thread comes back to such a segment if it stays.
        let may_be_dropped_soon = self.has_threads && self.may_be_dropped_soon(segment);
        !is_known_damaged
            && !awaits_packing
            && !may_be_dropped_soon
            && !self.jobs.is_paused(Job::Parity)
            && (has_free_space || (self.needs_digests_to_shrink() && segment.digest().is_none()))
    }

    /// Whether packing or compaction can free space, for which they need digests.
    fn needs_digests_to_shrink(&self) -> bool {
        self.config.packs() || self.compaction.is_on()
    }

    /// Protects every sealed segment that is not protected yet, as far as that is possible.
    pub(crate) fn protect_sealed_segments(&self) {
        for segment in self.reads.segments().unprotected() {
            if self.can_protect(&segment) {
                self.scrub_segment_for(Job::Parity, &segment);
            }
            if self.threads.is_stopping() {
                return;
            }
        }
        self.jobs.finish_round(Job::Parity);
    }

    /// Runs one round: scrubs the checkpoints, and every sealed segment.
    pub(crate) fn scrub_all(&self) {
        self.scrub_checkpoints();
        for segment in self.reads.segments().all() {
            // A round can take days, so newly sealed segments must not wait for its end.
            self.protect_sealed_segments();
            if self.has_threads {
                self.pack_next_segment();
                self.run_job_step();
            }
            if segment.is_sealed() {
                self.scrub_segment(&segment);
            }
            if self.threads.is_stopping() {
                return;
            }
        }
        self.counters.lock().scrub_rounds += 1;
        if !self.is_scrubbing() {
            // This round was requested, and no other will follow.
            self.jobs.turn_off(Job::Parity);
        }
    }

    /// Scrubs one sealed segment. Errors are only counted: the next round tries again.
    pub(crate) fn scrub_segment(&self, segment: &Arc<Segment>) {
        let _ = self.try_scrub_segment(segment);
    }

    /// Scrubs one sealed segment, and reports to `job`. Returns false after an error.
    fn scrub_segment_for(&self, job: Job, segment: &Arc<Segment>) -> bool {
        let result = self.try_scrub_segment(segment);
        match &result {
            Ok(()) => self.jobs.record_progress(job),
            Err(error) => {
                self.jobs.record_error(job, format_args!("segment {}: {error}", segment.number()));
            }
        }
        result.is_ok()
    }

    /// Damage is not an error here, because it is recorded and reported as such.
    fn try_scrub_segment(&self, segment: &Arc<Segment>) -> io::Result<()> {
        if self.state.lock().writer.is_poisoned() {
            return Ok(());
        }
        let _turn = self.take_turn_after_others().map_err(io::Error::other)?;
        let outcome = self.check_or_protect(segment);

        let _maintenance = self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
        if !self.reads.segments().has(segment) {
            // The segment was dropped or truncated meanwhile.
            return Ok(());
        }
        match outcome {
            Ok(Outcome::Intact) => self.scrub.forget(segment.number()),
            Ok(Outcome::Damaged(corruption)) => self.record_segment_damage(segment, corruption),
            Ok(Outcome::Interrupted) => {}
            // The file is gone, but the log did not drop it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if self.is_missing(segment) {
                    self.record_missing_file(segment);
                }
            }
            // The disk is full, or a block is unreadable.
            Err(error) => {
                self.counters.lock().scrub_failures += 1;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Records damage that this node cannot repair.
    pub(crate) fn record_segment_damage(&self, segment: &Arc<Segment>, corruption: Corruption) {
        segment.release_cached();
        if self.scrub.damage.lock().insert(segment.number(), corruption.clone()).is_none() {
            event!(ERROR, self.disk, "found corruption", damage = corruption);
            self.counters.lock().damage_found += 1;
        }
        if !self.reads.segments().has(segment) {
            // The segment was dropped meanwhile, so its damage no longer matters.
            self.scrub.forget(segment.number());
        }
    }

    /// Finds sealed segments whose files another program has removed, without waiting for the next
    /// round.
    fn detect_missing_files(&self) {
        let Ok(names) = self.disk.names() else { return };
        self.detect_missing_checkpoints(&names);
        let segments_on_disk: BTreeSet<u64> =
            names.iter().filter_map(|name| parse_file_name(name)).collect();
        for segment in self.reads.segments().all() {
            let number = segment.number();
            if segments_on_disk.contains(&number) || self.scrub.fault_of(number).is_some() {
                continue;
            }
            if segment.is_sealed() && self.is_missing(&segment) {
                self.record_missing_file(&segment);
            }
        }
    }

    /// Whether the file of a segment is gone, although the log did not drop it.
    fn is_missing(&self, segment: &Arc<Segment>) -> bool {
        let opened = self.disk.open(&file_name(segment.number()), Access::Read);
        let is_gone = opened.is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        is_gone && self.reads.segments().has(segment)
    }

    fn record_missing_file(&self, segment: &Arc<Segment>) {
        self.record_segment_damage(segment, segment.damage(0, Fault::Missing));
    }

    /// Records a reader's error as damage of the segment in which it occurred, unless that
    /// segment is already known to be damaged. `lsn` is the record that the reader wanted.
    pub(crate) fn record_read_error(&self, lsn: Lsn, error: &ReadError) {
        let segment = match error {
            ReadError::Corrupt(corruption) => self.reads.segments().get(corruption.segment),
            ReadError::Missing { segment, .. } => self.reads.segments().get(*segment),
            ReadError::Io(failure) if is_file_content_error(&failure.source) => {
                self.reads.segments().find(lsn)
            }
            _ => None,
        };
        let Some(segment) = segment else { return };
        if !segment.is_sealed() {
            let is_committed =
                matches!(error, ReadError::Corrupt(damage) if damage.lsn < self.reads.commit_lsn());
            // Other records of the active segment may be truncated or rolled back during a read.
            if !(self.config.is_replica && is_committed) {
                return;
            }
            // Only a sealed segment can be repaired, so a leader seals it with its next batch.
            self.state.lock().writer.end_segment(segment.number());
        }
        if self.scrub.fault_of(segment.number()).is_some() {
            return;
        }
        match error {
            ReadError::Corrupt(corruption) => {
                self.record_segment_damage(&segment, corruption.clone())
            }
            ReadError::Missing { .. } if self.is_missing(&segment) => {
                self.record_missing_file(&segment)
            }
            // The file exists after all, or the log itself has dropped the segment.
            ReadError::Missing { .. } => {}
            _ => {
                let damage = segment.damage(0, Fault::Unreadable);
                self.record_segment_damage(&segment, Corruption { lsn, ..damage });
            }
        }
    }

    /// Acquires the turn for a repair or a truncation, with priority over the scrub. Fails if the
    /// thread that holds the turn is stuck on an unresponsive disk.
    pub(crate) fn take_scrub_turn(&self) -> Result<MutexGuard<'_, ()>, IoFailure> {
        self.scrub.wanted.fetch_add(1, Ordering::SeqCst);
        let turn = self.health.lock_with_stall_timeout(&self.scrub.turn, &self.scrub.answered_ms);
        self.scrub.wanted.fetch_sub(1, Ordering::SeqCst);
        let turn = turn?;
        self.report_scrub_progress();
        Ok(turn)
    }

    /// Acquires the turn for the scrub itself. Pauses first if a repair or truncation is waiting,
    /// so that the waiter can go ahead.
    fn take_turn_after_others(&self) -> Result<MutexGuard<'_, ()>, IoFailure> {
        if self.has_threads && self.scrub.wanted.load(Ordering::SeqCst) > 0 {
            self.threads.stopping.wait_timeout(YIELD_PAUSE);
        }
        let turn =
            self.health.lock_with_stall_timeout(&self.scrub.turn, &self.scrub.answered_ms)?;
        self.report_scrub_progress();
        Ok(turn)
    }

    /// Opens a private handle that, unlike a reader's handle, does not prevent the file from being
    /// recycled.
    ///
    /// The scrub is slow, and the log may drop the segment meanwhile. If the scrub blocked
    /// recycling, the log would need a new file, whose first writes are slower.
    fn open_for_scrub(&self, segment: &Segment) -> io::Result<Arc<dyn DiskFile>> {
        open_segment(&*self.disk, segment.number(), Access::Read)
    }

    /// Records that the holder of the turn is making progress, so that waiting threads do not time
    /// out.
    fn report_scrub_progress(&self) {
        self.scrub.answered_ms.store(self.disk.running_ms(), Ordering::Relaxed);
    }
}

impl Log {
    /// Reads every sealed segment, repairs damage that parity covers, and returns when it is done.
    /// It reads at most [`Config::scrub_bytes_per_second`](crate::Config::scrub_bytes_per_second),
    /// and less while records are appended. If that rate is 0, it does not pause. [`Log::stats`]
    /// and [`Log::damage`] report the result.
    ///
    /// # Errors
    /// [`ChangeError::Poisoned`].
    pub fn scrub(&self) -> Result<(), ChangeError> {
        self.shared.health.check().map_err(ChangeError::Poisoned)?;
        self.shared.scrub_all();
        // A log with threads leaves the packing to its scrub thread.
        while !self.shared.has_threads && self.shared.pack_next_segment() {}
        Ok(())
    }
}

/// The result of scrubbing one segment.
enum Outcome {
    /// The segment is intact, possibly after a repair.
    Intact,
    /// Damage that parity cannot repair.
    Damaged(Corruption),
    /// The log is stopping, has failed, or has dropped the segment.
    Interrupted,
}
