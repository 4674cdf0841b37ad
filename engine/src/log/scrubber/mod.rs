//! [`Scrubber`] owns the integrity of sealed segments and checkpoints: it computes a digest and
//! parity for each, and later finds and repairs damage before a reader runs into it.
//!
//! The digest is a hash of the records of a segment, and parity is redundant data from which
//! damaged blocks are rebuilt. To protect a segment is to compute its digest and, if configured,
//! its parity.
//!
//! `round` runs the periodic rounds, `segment` scrubs one segment, `checkpoints` the checkpoints,
//! and `replacing` puts a new file in place. `offline::repair` works on logs that no process has
//! open.
//!
//! It may call `SpaceManager`, `SegmentPool`, `RateLimiter` and `Checkpoints`.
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
//! Threads: the scrub thread, and callers that request a scrub, one at a time under the
//! scrub lock. A log without threads scrubs only on request.
//! Crash: may leave temporary files, which the next open removes.

mod checkpoints;
mod replacing;
mod rereading;
mod round;
mod rules;
mod segment;
mod segment_tables;

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use self::rereading::Rereading;
use self::rules::{Candidate, may_protect};
use super::checkpoints::Checkpoints;
use super::compaction_control::CompactionControl;
use super::health::Health;
use super::horizon::Horizon;
use super::known_damage::KnownDamage;
use super::maintenance::MaintenanceLock;
use super::parts::BaseParts;
use super::rate_limiter::RateLimiter;
use super::read_state::ReadState;
use super::scrub_lock::ScrubLock;
use super::segment_pool::SegmentPool;
use super::signals::ThreadSignals;
use super::space::SpaceManager;
use super::state::StateLock;
use crate::disk::{Access, Disk, DiskFile};
use crate::error::{fault_of, is_file_content_error};
use crate::events::event;
use crate::format::scrub::ScrubPosition;
use crate::format::{Digest, file_name, parse_file_name};
use crate::jobs::{Job, Jobs};
use crate::segment::{Segment, open_segment};
use crate::stats::Counters;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Arc, Mutex};
use crate::{Config, Corruption, Fault, Lsn, ReadError};

/// The pause before the scrub retries what has failed.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Protects, checks and repairs sealed segments and checkpoints.
pub(crate) struct Scrubber {
    /// When the next round is due, by `Disk::elapsed_ms`. `None` if there will be none.
    next_round_ms: Mutex<Option<u64>>,
    position: Mutex<ScrubPosition>,
    /// When `position` was last written to its file.
    saved_at: Mutex<Option<Instant>>,
    /// A segment is being repaired with data from other replicas.
    is_splicing: AtomicBool,
    /// `None` while no segment is unreadable.
    rereading: Mutex<Option<Rereading>>,

    disk: Arc<dyn Disk>,
    config: Arc<Config>,
    log_id: u128,
    nonce: u128,
    has_threads: bool,
    state: Arc<StateLock>,
    health: Arc<Health>,
    reads: Arc<ReadState>,
    counters: Arc<Counters>,
    jobs: Arc<Jobs>,
    maintenance: Arc<MaintenanceLock>,
    horizon: Arc<Horizon>,
    compaction: Arc<CompactionControl>,
    threads: Arc<ThreadSignals>,
    scrub_lock: Arc<ScrubLock>,
    damage: Arc<KnownDamage>,
    space: Arc<SpaceManager>,
    pool: Arc<SegmentPool>,
    rate_limiter: Arc<RateLimiter>,
    checkpoints: Arc<Checkpoints>,
}

impl Scrubber {
    pub(super) fn new(
        parts: &BaseParts,
        space: &Arc<SpaceManager>,
        pool: &Arc<SegmentPool>,
        rate_limiter: &Arc<RateLimiter>,
        checkpoints: &Arc<Checkpoints>,
    ) -> Scrubber {
        Scrubber {
            next_round_ms: Mutex::new(None),
            position: Mutex::default(),
            saved_at: Mutex::new(None),
            is_splicing: AtomicBool::new(false),
            rereading: Mutex::new(None),
            disk: Arc::clone(&parts.disk),
            config: Arc::clone(&parts.config),
            log_id: parts.log_id,
            nonce: parts.nonce,
            has_threads: parts.has_threads,
            state: Arc::clone(&parts.state),
            health: Arc::clone(&parts.health),
            reads: Arc::clone(&parts.reads),
            counters: Arc::clone(&parts.counters),
            jobs: Arc::clone(&parts.jobs),
            maintenance: Arc::clone(&parts.maintenance),
            horizon: Arc::clone(&parts.horizon),
            compaction: Arc::clone(&parts.compaction),
            threads: Arc::clone(&parts.threads),
            scrub_lock: Arc::clone(&parts.scrub_lock),
            damage: Arc::clone(&parts.damage),
            space: Arc::clone(space),
            pool: Arc::clone(pool),
            rate_limiter: Arc::clone(rate_limiter),
            checkpoints: Arc::clone(checkpoints),
        }
    }

    /// Whether an unprotected segment can be protected now.
    pub(super) fn can_protect(&self, segment: &Segment) -> bool {
        let candidate = Candidate {
            is_known_damaged: self.damage.fault_of(segment.number()).is_some(),
            awaits_packing: segment.extent().is_compacted() && segment.packed_bytes().is_none(),
            may_be_dropped_soon: self.has_threads && self.pool.may_be_dropped_soon(segment),
            is_disk_full: self.space.is_full(),
            needs_digest_to_shrink: self.needs_digests_to_shrink() && segment.digest().is_none(),
        };
        !self.jobs.is_paused(Job::Parity) && may_protect(candidate)
    }

    /// Notes that a repair with data of other replicas begins. False if one is already under way.
    pub(crate) fn try_begin_splice(&self) -> bool {
        !self.is_splicing.swap(true, Ordering::SeqCst)
    }

    pub(crate) fn end_splice(&self) {
        self.is_splicing.store(false, Ordering::SeqCst);
    }

    /// Whether packing or compaction can free space, for which they need digests.
    fn needs_digests_to_shrink(&self) -> bool {
        self.config.packs() || self.compaction.is_on()
    }

    /// Protects every sealed segment that is not protected yet, as far as that is possible.
    pub(super) fn protect_sealed_segments(&self) {
        let unprotected: Vec<_> = self.reads.segments().unprotected_in(0..u64::MAX).collect();
        for segment in unprotected {
            if self.can_protect(&segment) {
                self.scrub_segment_for(Job::Parity, &segment);
            }
            if self.threads.is_stopping() {
                return;
            }
        }
        self.jobs.finish_round(Job::Parity);
    }

    /// Scrubs one sealed segment. Errors are only counted: the next round tries again.
    pub(crate) fn scrub_segment(&self, segment: &Arc<Segment>) {
        let _ = self.try_scrub_segment(segment);
    }

    /// Scrubs one sealed segment, and reports to `job`. Returns false after an error.
    pub(super) fn scrub_segment_for(&self, job: Job, segment: &Arc<Segment>) -> bool {
        let result = self.try_scrub_segment(segment);
        match &result {
            Ok(()) => self.jobs.record_progress(job),
            Err(error) => {
                self.jobs.record_error(job, format_args!("segment {}: {error}", segment.number()));
            }
        }
        result.is_ok()
    }

    /// Hands a segment to the repair, after a pass that reads it has failed with `error`. The
    /// caller must not hold the scrub lock.
    pub(crate) fn examine_after(&self, segment: &Arc<Segment>, error: &io::Error) -> Cause {
        let mended_before = self.counters.lock().units_mended;
        let scrubbed = self.try_scrub_segment(segment);
        if scrubbed.is_err()
            && let Some(fault) = fault_of(error)
        {
            // The scrub may lack the space for a new file. The corruption must be known anyway.
            self.record_segment_damage(segment, segment.damage(0, fault));
        }
        if self.damage.fault_of(segment.number()).is_some() {
            Cause::Damage
        } else if self.counters.lock().units_mended > mended_before {
            Cause::RepairedDamage
        } else if self.rate_limiter.can_scrub_continue() {
            Cause::Other
        } else {
            Cause::Unknown
        }
    }

    /// Checks and repairs one sealed segment, or protects it if it has no usable parity. Damage
    /// that remains is recorded in `KnownDamage`, and is not an error.
    pub(super) fn try_scrub_segment(&self, segment: &Arc<Segment>) -> io::Result<()> {
        if self.state.lock().writer.is_poisoned() {
            return Ok(());
        }
        let _lock = self.scrub_lock.lock_after_others().map_err(io::Error::other)?;
        let outcome = self.check_or_protect(segment);

        let _maintenance = self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
        if !self.reads.segments().has(segment) {
            // The segment was dropped or truncated meanwhile.
            return Ok(());
        }
        match outcome {
            Ok(Outcome::Intact) => self.damage.forget(segment.number()),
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
        if self.damage.insert(segment.number(), corruption.clone()) {
            event!(ERROR, self.disk, "found corruption", damage = corruption);
            self.counters.lock().damage_found += 1;
            if corruption.fault == Fault::Unreadable {
                self.schedule_rereading();
            }
        }
        if !self.reads.segments().has(segment) {
            // The segment was dropped meanwhile, so its damage no longer matters.
            self.damage.forget(segment.number());
        }
    }

    /// Finds sealed segments whose files another program has removed, without waiting for the next
    /// round.
    pub(super) fn detect_missing_files(&self) {
        let Ok(names) = self.disk.names() else { return };
        self.detect_missing_checkpoints(&names);
        let segments_on_disk: BTreeSet<u64> =
            names.iter().filter_map(|name| parse_file_name(name)).collect();
        for segment in self.reads.segments().all() {
            let number = segment.number();
            if segments_on_disk.contains(&number) || self.damage.fault_of(number).is_some() {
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

    /// Marks a segment as damaged because its batches, although valid, differ from the sealed
    /// ones. The next repair then ignores the local file.
    pub(crate) fn record_digest_mismatch(&self, segment: &Arc<Segment>) {
        self.record_segment_damage(segment, segment.damage(0, Fault::Digest));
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
        if self.damage.fault_of(segment.number()).is_some() {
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

    /// Opens a private handle that, unlike a reader's handle, does not prevent the file from being
    /// recycled.
    ///
    /// The scrub is slow, and the log may drop the segment meanwhile. If the scrub blocked
    /// recycling, the log would need a new file, whose first writes are slower.
    pub(super) fn open_privately(&self, segment: &Segment) -> io::Result<Arc<dyn DiskFile>> {
        open_segment(&*self.disk, segment.number(), Access::Read)
    }

    /// The digest of a sealed segment, which is computed now if it is not known yet. `None` if the
    /// segment is damaged (COMPACTING-2).
    pub(crate) fn digest_of_intact(&self, segment: &Arc<Segment>) -> Option<Digest> {
        let is_damaged = || self.damage.fault_of(segment.number()).is_some();
        if segment.digest().is_none() && !is_damaged() {
            self.scrub_segment(segment);
        }
        segment.digest().filter(|_| !is_damaged())
    }
}

/// Why a pass over a segment has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Corruption, which `Log::damage` now reports.
    Damage,
    /// Corruption that parity has repaired, so the pass can be repeated at once.
    RepairedDamage,
    /// The segment is intact.
    Other,
    /// The scrub was interrupted, so the next scrub thread has to repeat the pass.
    Unknown,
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
