//! Drops old segments, by retention and on request, and lists what was dropped.
//!
//! Followers that need a segment, the oldest checkpoint kept, and a checkpoint that is being
//! written keep it. Consumers keep it from being trimmed, but not from retention.
//!
//! Invariants
//!  N3. The trim point is durable in both copies of the superblock before a file is dropped. The
//!      active segment is never dropped.
//!  N5. A replica drops only committed records, and keeps the last committed one.
//!                                          test `a_replica_trims_only_what_is_committed` in
//!                                          tests/replica/keeping.rs
//!  N7. After a jump of the clock, no record is dropped more than an hour early. A replica counts
//!      time from the newest record, which has the leader's time.
//!      test `d17_a_jump_forward_drops_nothing` in tests/clock.rs, test
//!                                          `a_replica_with_a_wrong_clock_drops_nothing_early` in
//!                                          tests/replica/keeping.rs
//!  A1. No record is taken for older than it is, whatever any wall clock shows.
//!                                                       test
//!                                                       `records_that_are_dated_ahead_are_dropped`
//!                                                       in tests/clock.rs
//!
//! Threads: the holder of `maintenance`.

mod needed_checkpoints;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;

use super::shared::{LogShared, Maintenance};
use crate::config::CHECKPOINTS_KEPT_MIN;
use crate::directory::consumer_files;
use crate::directory::file_names::spare_name;
use crate::directory::files::remove_if_there;
use crate::disk::Access;
use crate::format::superblock::StoredLogStart;
use crate::format::{Superblock, file_name, parity};
use crate::segment::{Extent, Segment};
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Arc, Mutex};
use crate::{ChangeError, IoFailure, Lsn, LsnRange};

/// A wall clock may jump ahead by this much before retention by age ignores it.
const CLOCK_JUMP_MAX_MS: u64 = 3600 * 1000;
/// The age horizon is stored each time it has advanced by this much.
const HORIZON_STEP_MS: u64 = 5 * 60 * 1000;
/// Maximum number of entries that wait for [`Log::take_dropped`](crate::Log::take_dropped). Older
/// ones are removed.
const DROPPED_MAX: usize = 64;

/// Why records were dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DropReason {
    /// The log was larger than [`Config::retain_bytes`](crate::Config::retain_bytes).
    RetainBytes,
    /// The records were older than [`Config::retain_seconds`](crate::Config::retain_seconds).
    RetainSeconds,
    /// [`Log::trim`](crate::Log::trim) was called.
    Trim,
    /// They were deleted, expired or trimmed in their streams; see
    /// [`Config::undo_seconds`](crate::Config::undo_seconds).
    Dead,
}

impl DropReason {
    /// The name of the setting or the call, as in configuration files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            DropReason::RetainBytes => "retain_bytes",
            DropReason::RetainSeconds => "retain_seconds",
            DropReason::Trim => "trim",
            DropReason::Dead => "dead",
        }
    }
}

/// Records that the log has dropped with their segments.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Dropped {
    /// The records.
    pub lsns: LsnRange,
    /// Time of the first one, in milliseconds since 1970.
    pub first_time_ms: u64,
    /// Time of the last one, in milliseconds since 1970.
    pub last_time_ms: u64,
    /// Why they were dropped.
    pub reason: DropReason,
}

/// What was dropped since the last call of [`Log::take_dropped`](crate::Log::take_dropped), oldest
/// first.
#[derive(Debug, Default)]
pub(crate) struct DroppedList(Mutex<VecDeque<Dropped>>);

impl DroppedList {
    pub(crate) fn take(&self) -> Vec<Dropped> {
        std::mem::take(&mut *self.0.lock()).into()
    }

    fn note(&self, first_lsn: Lsn, extent: &Extent, reason: DropReason) {
        if first_lsn == extent.end_lsn {
            return;
        }
        let mut list = self.0.lock();
        if let Some(last) = list.back_mut()
            && (last.reason, last.lsns.end) == (reason, first_lsn)
        {
            last.lsns.end = extent.end_lsn;
            last.last_time_ms = extent.last_time_ms;
            return;
        }
        if list.len() == DROPPED_MAX {
            list.pop_front();
        }
        let Extent { first_time_ms, last_time_ms, .. } = *extent;
        let lsns = first_lsn..extent.end_lsn;
        list.push_back(Dropped { lsns, first_time_ms, last_time_ms, reason });
    }
}

/// The first segment that a follower needs, and how many bytes may be kept for followers beyond
/// retention and trims.
#[derive(Debug)]
pub(crate) struct FollowerRetention {
    segment: AtomicU64,
    bytes_max: AtomicU64,
    /// Dead records from this LSN on stay, because the leader has them too.
    pub(crate) dead_lsn: AtomicU64,
}

impl FollowerRetention {
    /// Keeps everything or nothing until [`FollowerRetention::set`].
    pub(crate) fn new(keeps_all: bool) -> FollowerRetention {
        let (segment, bytes_max) = if keeps_all { (0, u64::MAX) } else { (u64::MAX, 0) };
        let dead_lsn = AtomicU64::new(u64::MAX);
        FollowerRetention { segment: segment.into(), bytes_max: bytes_max.into(), dead_lsn }
    }

    pub(crate) fn set(&self, segment: u64, bytes_max: u64) {
        self.bytes_max.store(bytes_max, Ordering::Release);
        self.segment.store(segment, Ordering::Release);
    }

    /// Whether a segment stays although retention would drop `due_bytes`, its own length included.
    pub(crate) fn keeps(&self, segment: u64, due_bytes: u64) -> bool {
        segment >= self.segment.load(Ordering::Acquire)
            && due_bytes <= self.bytes_max.load(Ordering::Acquire)
    }

    /// Whether a segment of dead records stays for others. That has no limit in bytes.
    pub(crate) fn keeps_dead(&self, segment: &Segment) -> bool {
        segment.number() >= self.segment.load(Ordering::Acquire)
            || segment.extent().end_lsn.get() > self.dead_lsn.load(Ordering::Acquire)
    }
}

/// Lets one checkpoint be written at a time.
#[derive(Debug)]
pub(crate) struct CheckpointTurn {
    /// Taken before any other lock.
    pub(crate) turn: Mutex<()>,
    /// The LSN of the checkpoint that is being written: records from this LSN on stay. The greatest
    /// number if there is none.
    pub(crate) pending_lsn: AtomicU64,
    /// A rollback reaches back to this LSN at least. 0 until that is known.
    pub(crate) undo_lsn: AtomicU64,
    /// The end of a segment that was due, but could not be dropped.
    due_lsn: AtomicU64,
    /// What was removed from streams below this LSN may be dropped as soon as a checkpoint covers
    /// it. 0 if the newest checkpoint does.
    pub(crate) unsaved_lsn: AtomicU64,
}

impl Default for CheckpointTurn {
    fn default() -> CheckpointTurn {
        CheckpointTurn {
            turn: Mutex::new(()),
            pending_lsn: AtomicU64::new(u64::MAX),
            undo_lsn: AtomicU64::new(0),
            due_lsn: AtomicU64::new(0),
            unsaved_lsn: AtomicU64::new(0),
        }
    }
}

/// Segments that are dated ahead of now, because a clock was wrong: by their number, when each was
/// first seen sealed, by the clock that never jumps. Later records get the same date, so retention
/// by age would keep all of them until that time has come. Instead, their age counts from that
/// moment.
#[derive(Debug, Default)]
pub(crate) struct DatedAhead(Mutex<BTreeMap<u64, u64>>);

impl DatedAhead {
    /// Finds sealed segments with a date after `latest_ms`. Returns the numbers of those that were
    /// seen more than `retain_ms` ago.
    pub(crate) fn older_than(
        &self,
        retain_ms: u64,
        all: &[Arc<Segment>],
        latest_ms: u64,
        elapsed_ms: u64,
    ) -> BTreeSet<u64> {
        let mut seen = self.0.lock();
        let is_ahead = |s: &&Arc<Segment>| s.is_sealed() && s.extent().last_time_ms > latest_ms;
        let since = |number| seen.get(&number).copied().unwrap_or(elapsed_ms);
        let ahead = all.iter().filter(is_ahead).map(|s| (s.number(), since(s.number())));
        *seen = ahead.collect();
        let is_old = |(_, since_ms): &(&u64, &u64)| elapsed_ms - **since_ms > retain_ms;
        seen.iter().filter(is_old).map(|(number, _)| *number).collect()
    }
}

impl LogShared {
    pub(super) fn apply_retention(&self, maintenance: &mut Maintenance) -> Result<(), IoFailure> {
        let (retain_bytes, retain_seconds) = *self.limits.lock();
        let horizon_ms = self.age_horizon_ms(maintenance).saturating_sub(CLOCK_JUMP_MAX_MS);
        let noted_ms = maintenance.superblock.current().age_horizon_ms;
        if self.counts_age() && horizon_ms >= noted_ms + HORIZON_STEP_MS {
            // A log that is always killed, never closed, would otherwise never advance its horizon.
            self.note_horizon(maintenance, |_| ())?;
        }
        if retain_bytes.is_none() && retain_seconds.is_none() {
            return Ok(());
        }
        let horizon_ms = self.age_horizon_ms(maintenance);
        let now_ms = horizon_ms.min(self.time_of_leader(maintenance));
        let oldest_ms = retain_seconds.map(|s| now_ms.saturating_sub(s.saturating_mul(1000)));
        let all = self.segments.all();
        let latest_ms = horizon_ms.saturating_add(CLOCK_JUMP_MAX_MS);
        let old_ahead = retain_seconds.map(|seconds| {
            let retain_ms = seconds.saturating_mul(1000);
            let elapsed_ms = self.disk.elapsed_ms();
            self.dated_ahead.older_than(retain_ms, &all, latest_ms, elapsed_ms)
        });
        let bytes = bytes_of(all.iter());
        let over = retain_bytes.map_or(0, |retain_bytes| bytes.saturating_sub(retain_bytes));
        let is_old = |segment: &Segment| {
            oldest_ms.is_some_and(|oldest| segment.extent().last_time_ms < oldest)
                || old_ahead.as_ref().is_some_and(|old| old.contains(&segment.number()))
        };
        let mut due_bytes = over.max(bytes_of(all.iter().take_while(|segment| is_old(segment))));
        while let Some(segment) = self.segments.first() {
            let needed = segment.extent().end_lsn > self.trim_limit(maintenance);
            let is_retained = self.retention.keeps(segment.number(), due_bytes);
            if due_bytes == 0 || is_retained || !segment.is_sealed() {
                break;
            }
            if needed {
                self.note_due_segment(segment.extent().end_lsn);
                break;
            }
            due_bytes = due_bytes.saturating_sub(segment.header.segment_bytes);
            let reason =
                if is_old(&segment) { DropReason::RetainSeconds } else { DropReason::RetainBytes };
            self.drop_first(maintenance, &segment, reason)?;
            self.prepare_ahead(maintenance);
        }
        Ok(())
    }

    /// The time up to which retention by age trusts the wall clock: at most the last horizon, plus
    /// twice the time that has really passed, plus one hour. After a jump ahead, no record is
    /// dropped early, and the horizon catches up at double speed.
    fn age_horizon_ms(&self, maintenance: &Maintenance) -> u64 {
        let passed_ms = self.disk.elapsed_ms().saturating_sub(maintenance.clock_checked_ms);
        let newest_ms = || self.segments.last().map_or(0, |segment| segment.extent().last_time_ms);
        let believed_ms = match maintenance.superblock.current().age_horizon_ms {
            // The first limit for ages starts with the time of the newest batch, or with the
            // current time.
            0 => Some(newest_ms()).filter(|time_ms| *time_ms > 0).unwrap_or_else(|| self.now_ms()),
            stored_ms => stored_ms,
        };
        let limit_ms = believed_ms.saturating_add(passed_ms.saturating_mul(2));
        self.now_ms().min(limit_ms.saturating_add(CLOCK_JUMP_MAX_MS))
    }

    /// The present time, as far as the clocks can be trusted.
    pub(crate) fn trusted_ms(&self) -> u64 {
        let mut maintenance = self.lock_maintenance();
        self.age_horizon_ms(&maintenance).min(self.time_of_leader(&mut maintenance))
    }

    /// The latest present time that the records prove, by the clock of the leader that wrote the
    /// newest one. The own clock only adds the time that has passed since. Without replication,
    /// both clocks are the same, and there is no limit.
    fn time_of_leader(&self, maintenance: &mut Maintenance) -> u64 {
        if !self.config.is_replica {
            return u64::MAX;
        }
        let newest_ms = self.segments.last().map_or(0, |segment| segment.extent().last_time_ms);
        let elapsed_ms = self.disk.elapsed_ms();
        if newest_ms != maintenance.newest.0 {
            maintenance.newest = (newest_ms, elapsed_ms);
        }
        newest_ms.saturating_add(elapsed_ms.saturating_sub(maintenance.newest.1))
    }

    /// Whether the age horizon is stored.
    pub(super) fn counts_age(&self) -> bool {
        self.config.counts_age() || self.limits.lock().1.is_some()
    }

    /// Changes the superblock, and stores the age horizon with it. The hour of tolerance is left
    /// out: each change would add another one.
    pub(super) fn note_horizon(
        &self,
        maintenance: &mut Maintenance,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<(), IoFailure> {
        let horizon_ms = self.age_horizon_ms(maintenance).saturating_sub(CLOCK_JUMP_MAX_MS);
        let counts_age = self.counts_age();
        maintenance.superblock.change(|superblock| {
            change(superblock);
            if counts_age {
                superblock.age_horizon_ms = superblock.age_horizon_ms.max(horizon_ms);
            }
        })?;
        if counts_age {
            // The stored horizon includes the time that has passed.
            maintenance.clock_checked_ms = self.disk.elapsed_ms();
        }
        Ok(())
    }

    /// Segments with records at or after this LSN are not dropped.
    fn trim_limit(&self, maintenance: &Maintenance) -> Lsn {
        let committed_lsn = if self.config.is_replica {
            // Keep the last committed record. Everything before it is committed, batches without
            // records included, so that the point where another log diverges is among the segments
            // kept.
            Lsn::new(self.commit_lsn().get().saturating_sub(1))
        } else {
            Lsn::MAX
        };
        // With one checkpoint only, a damaged one can be replaced by reading the log from its first
        // record.
        let is_complete = self.segments.first().is_none_or(|s| s.header.base_lsn == Lsn::FIRST);
        let needed = if is_complete { CHECKPOINTS_KEPT_MIN } else { 1 };
        if self.config.trim_needs_checkpoint && maintenance.whole_checkpoints().count() < needed {
            return Lsn::NONE;
        }
        let pending_checkpoint_lsn = Lsn::new(self.checkpoints.pending_lsn.load(Ordering::SeqCst));
        self.checkpoint_limit(maintenance).min(pending_checkpoint_lsn).min(committed_lsn)
    }

    /// Drops whole segments that end at or before `lsn`. Returns the new first LSN. The caller
    /// knows what others need of dead records.
    pub(crate) fn trim_for(&self, lsn: Lsn, reason: DropReason) -> Result<Lsn, ChangeError> {
        let mut maintenance = self.lock_maintenance_in_time().map_err(ChangeError::Poisoned)?;
        let durable_lsn = self.progress.durable_lsn();
        if lsn > durable_lsn {
            return Err(ChangeError::OutOfRange { lsn, durable_lsn });
        }
        self.check_poison()?;
        // Keep everything if the positions cannot be read.
        let truncations = maintenance.superblock.current().truncations;
        let needed_lsn = consumer_files::oldest_lsn(&*self.disk, self.log_id, &truncations);
        let needed_lsn = needed_lsn.unwrap_or(Lsn::FIRST);
        let lsn = lsn.min(self.trim_limit(&maintenance)).min(needed_lsn);
        let trimmed = self.seal_finished(&mut maintenance).and_then(|()| {
            let all = self.segments.all();
            let mut due_bytes = bytes_of(all.iter().take_while(|s| s.extent().end_lsn <= lsn));
            while let Some(segment) = self.segments.first() {
                let is_retained =
                    reason != DropReason::Dead && self.retention.keeps(segment.number(), due_bytes);
                if segment.extent().end_lsn > lsn || is_retained || !segment.is_sealed() {
                    break;
                }
                due_bytes = due_bytes.saturating_sub(segment.header.segment_bytes);
                self.drop_first(&mut maintenance, &segment, reason)?;
                // Appends may need a new segment meanwhile.
                self.prepare_ahead(&mut maintenance);
            }
            Ok(maintenance.superblock.current().first_lsn)
        });
        drop(maintenance);
        trimmed.map_err(|failure| self.not_changed(failure))
    }

    /// Drops the oldest segment, which is sealed and has a successor.
    fn drop_first(
        &self,
        maintenance: &mut Maintenance,
        segment: &Arc<Segment>,
        reason: DropReason,
    ) -> Result<(), IoFailure> {
        self.note_maintained();
        let first_lsn = segment.extent().end_lsn;
        let first_segment = segment.number() + 1;
        let extent = segment.extent();
        self.forget_checkpoints(maintenance, first_lsn);
        let first_epoch = self.epochs.lock().find(extent.last_epoch).copied();
        self.note_horizon(maintenance, |superblock| {
            superblock.first_epoch = first_epoch;
            superblock.beginning = StoredLogStart {
                offset: extent.end_offset,
                epoch: extent.last_epoch,
                link: extent.checksum,
                time_ms: extent.last_time_ms,
                ..superblock.beginning
            };
            superblock.first_lsn = first_lsn;
            superblock.first_segment = first_segment;
        })?;
        self.set_front(maintenance);
        self.epochs.lock().trim(first_lsn, first_segment);
        let removed = self.segments.remove_first();
        assert_eq!(removed.map(|s| s.number()), Some(segment.number()));
        self.scrub.forget(segment.number());
        self.dropped.note(segment.header.base_lsn, &extent, reason);
        let name = file_name(segment.number());
        let dropped = remove_if_there(&*self.disk, &parity::file_name(segment.number()))
            .and_then(|()| self.recycle(maintenance, segment, &name));
        // The segment is no longer part of the log, even if removing its file fails.
        let is_gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        let dropped = dropped.or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) });
        dropped.map_err(|error| IoFailure::new("drop", &name, error))
    }

    fn recycle(
        &self,
        maintenance: &mut Maintenance,
        segment: &Segment,
        name: &str,
    ) -> io::Result<()> {
        let wanted = maintenance.spares.len() < self.config.spare_segments_max
            && segment.header.segment_bytes == self.config.segment_bytes
            && segment.packed_bytes().is_none();
        let unread = segment.retire();
        let spare = segment.number();
        let keep = || -> io::Result<bool> {
            // Readers of other processes have locked it. This lock lasts until the file has its new
            // name.
            let file = self.disk.open(name, Access::Write)?;
            let is_unread = file.try_lock_exclusive()?;
            if is_unread {
                self.disk.rename(name, &spare_name(spare))?;
            }
            Ok(is_unread)
        };
        // A full disk may not have room for another name, and dropping a segment must free space.
        if wanted && unread && keep().unwrap_or(false) {
            maintenance.spares.push(spare);
            return Ok(());
        }
        self.disk.remove(name)
    }
}

fn bytes_of<'a>(segments: impl Iterator<Item = &'a Arc<Segment>>) -> u64 {
    segments.map(|segment| segment.header.segment_bytes).sum()
}
