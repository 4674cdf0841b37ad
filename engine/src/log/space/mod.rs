//! [`SpaceManager`] owns the free space. It alone measures the disk, and decides whether the disk
//! is full, and which job gets the space that is left.
//!
//! - `level` turns a measurement into one [`Level`] of scarcity, which all other parts follow.
//! - `budget` has the claims of all logs on a file system, ranked by their [`Purpose`].
//! - `claim` gives a job its files, with the space of the `reserve` if there is no other.
//! - `reserve_length` decides how long the reserve is, and `upkeep` gives it that length.
//!   `reserve_file` has the calls to the disk for that.
//! - `disk_limit` measures the files against `Config::retain_disk_bytes`.
//! - `small_disk` finds a disk that is too small to be freed.
//!
//! The headroom is the free space that nothing more important than new records has claimed. The
//! disk is *full* from the moment when the next segment gets no space, until one does: see
//! [`SpaceManager::record_preparation`]. Other programs write too, so a claim is no guarantee, and
//! each job also handles a full disk.
//!
//! It may call `Health` and `ReadState`. Threads: any.

mod budget;
mod claim;
mod disk_limit;
mod growing_file;
mod level;
mod reserve;
mod reserve_file;
mod reserve_length;
mod small_disk;
#[cfg(all(test, not(shuttle)))]
mod tests;
mod upkeep;

pub(crate) use budget::Purpose;
pub(crate) use claim::Claim;
pub(super) use disk_limit::{DiskLimit, Excess};
pub(crate) use level::Level;

use std::io;

use budget::{Budget, Entry};
use claim::Request;
use level::Sample;
use reserve::Reserve;

use super::compaction_control::CompactionControl;
use super::parts::BaseParts;
use super::read_state::ReadState;
use super::state::StateLock;
use super::superblock_cache::SuperblockCache;
use crate::Config;
use crate::IoFailure;
use crate::disk::{Disk, DiskSpace};
use crate::events::event;
use crate::sync::Arc;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::sync::plain::Mutex;

/// The shortest time between two routine measurements, unless a segment was allocated.
const MEASURE_INTERVAL_MS: u64 = 250;

/// The result of a measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    /// `None` if the disk does not tell. It then counts as endless.
    pub(crate) disk: Option<DiskSpace>,
    pub(crate) headroom_bytes: u64,
    /// Never [`Level::Full`].
    pub(crate) level: Level,
    /// The last segment that had a file at the time of the measurement.
    allocated_segment: u64,
    /// On the clock of `Disk::elapsed_ms`.
    expires_ms: u64,
}

/// The free space of a file system, as one log sees it.
pub(crate) struct SpaceManager {
    is_full: AtomicBool,
    last: Mutex<Measurement>,
    budget: Arc<Budget>,
    reserve: Arc<Reserve>,
    /// When the reserve may be enlarged again, on the clock of `Disk::elapsed_ms`. 0 unless the
    /// last attempt has failed.
    next_growth_ms: AtomicU64,
    /// What the next checkpoint needs beyond the reserve.
    next_checkpoint: Arc<Entry>,
    /// The segment that this replica lacks to catch up.
    missing_segment: Entry,
    /// The log stores the votes of a Raft node, so its segments get `Purpose::Election`.
    holds_votes: AtomicBool,
    disk_limit: Option<DiskLimit>,

    disk: Arc<dyn Disk>,
    config: Arc<Config>,
    has_threads: bool,
    state: Arc<StateLock>,
    reads: Arc<ReadState>,
    superblock: Arc<SuperblockCache>,
    compaction: Arc<CompactionControl>,
}

// What the log knows about its space.
impl SpaceManager {
    pub(super) fn new(parts: &BaseParts) -> SpaceManager {
        let budget = Budget::of(&*parts.disk);
        let has_reserve = parts.config.fork_reserve_bytes > 0;
        let reserve = Arc::new(Reserve::new(
            Arc::clone(&parts.disk),
            Arc::clone(&parts.health),
            &budget,
            has_reserve,
        ));
        if parts.config.is_replica {
            budget.share_reserve(&reserve);
        }
        SpaceManager {
            is_full: AtomicBool::new(false),
            last: Mutex::new(Measurement {
                disk: None,
                headroom_bytes: u64::MAX,
                level: Level::Ample,
                allocated_segment: 0,
                expires_ms: 0,
            }),
            reserve,
            next_growth_ms: AtomicU64::new(0),
            next_checkpoint: Arc::new(Entry::new(&budget, Purpose::Checkpoint)),
            missing_segment: Entry::new(&budget, Purpose::CatchUp),
            budget,
            holds_votes: AtomicBool::new(false),
            disk_limit: parts.config.retain_disk_bytes.map(|bytes| DiskLimit::new(parts, bytes)),
            disk: Arc::clone(&parts.disk),
            config: Arc::clone(&parts.config),
            has_threads: parts.has_threads,
            state: Arc::clone(&parts.state),
            reads: Arc::clone(&parts.reads),
            superblock: Arc::clone(&parts.superblock),
            compaction: Arc::clone(&parts.compaction),
        }
    }

    /// Whether the level is [`Level::Full`]. Takes no lock.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }

    /// Does not wait for the disk.
    pub(crate) fn level(&self) -> Level {
        if self.is_full() { Level::Full } else { self.last_measurement().level }
    }

    /// The stored result of `measure`, about a second old at most. Does not wait for the disk.
    pub(crate) fn last_measurement(&self) -> Measurement {
        *self.last.lock()
    }

    /// Asks the file system for its free space, computes the level, and stores the result.
    pub(crate) fn measure(&self) -> Measurement {
        let allocated_segment = self.state.lock().writer.last_allocated_segment();
        let disk = self.disk.space();
        let headroom_bytes = disk.map_or(u64::MAX, |space| {
            self.budget.available_bytes(Purpose::Segment, space.free_bytes)
        });
        let level = level::level(self.sample(headroom_bytes));
        if level > Level::Ample {
            self.report_freed_segments();
        }
        let expires_ms = self.disk.elapsed_ms() + MEASURE_INTERVAL_MS;
        let measurement =
            Measurement { disk, headroom_bytes, level, allocated_segment, expires_ms };
        *self.last.lock() = measurement;
        measurement
    }

    fn sample(&self, headroom_bytes: u64) -> Sample {
        Sample {
            headroom_bytes,
            limit_headroom_bytes: self.limit_headroom_bytes(),
            log_bytes: self.reads.segment_file_bytes(),
            segment_bytes: self.config.segment_bytes,
        }
    }

    /// How much the log has to free to keep ample space. Asks the file system.
    pub(super) fn missing_bytes(&self) -> u64 {
        level::missing_bytes(self.sample(self.measure().headroom_bytes))
    }

    /// Tells the other logs on the file system if this one has dropped or compacted a segment.
    pub(super) fn report_freed_segments(&self) {
        let has_freed = &self.budget.has_freed_segments;
        if !has_freed.load(Ordering::Relaxed) && self.reads.segments().has_freed_any() {
            has_freed.store(true, Ordering::Relaxed);
        }
    }

    /// Whether any log on this file system has reported that it has freed a segment.
    pub(super) fn has_freed_segments(&self) -> bool {
        self.budget.has_freed_segments.load(Ordering::Relaxed)
    }

    /// The headroom that operators see. A full disk has none: the rest is too small for the next
    /// segment, or for the reserve that it needs.
    pub(crate) fn usable_bytes(&self, measurement: Measurement) -> Option<u64> {
        measurement.disk.map(|_| if self.is_full() { 0 } else { measurement.headroom_bytes })
    }

    pub(super) fn measure_if_outdated(&self) {
        let last = self.last_measurement();
        let allocated_segment = self.state.lock().writer.last_allocated_segment();
        let is_outdated = allocated_segment != last.allocated_segment
            || self.disk.elapsed_ms() >= last.expires_ms;
        if is_outdated || !self.has_threads {
            self.measure();
        }
    }

    /// The last segment that the headroom is sure to hold; `u64::MAX` if no limit is known.
    pub(crate) fn affordable_segment(&self) -> u64 {
        let last = self.last_measurement();
        // The reserve may have to grow.
        let bytes = last.headroom_bytes.saturating_sub(self.config.fork_reserve_bytes);
        level::affordable_segment(last.allocated_segment, bytes, self.config.segment_bytes)
    }

    /// How much the files may grow within `Config::retain_disk_bytes`; `u64::MAX` without it.
    pub(crate) fn limit_headroom_bytes(&self) -> u64 {
        self.disk_limit.as_ref().map_or(u64::MAX, DiskLimit::headroom_bytes)
    }

    pub(super) fn disk_limit(&self) -> Option<&DiskLimit> {
        self.disk_limit.as_ref()
    }

    /// The longest file that a rewrite could write now. Asks the file system.
    pub(super) fn bytes_for_rewrite(&self) -> u64 {
        let free_bytes = self.disk.space().map_or(u64::MAX, |space| space.free_bytes);
        free_bytes.saturating_add(self.reserve.held_bytes())
    }

    /// Decides by an attempt to prepare the next segment whether the disk is full.
    pub(super) fn record_preparation(&self, failure: Option<&IoFailure>) {
        let is_full = failure.is_some_and(IoFailure::is_full);
        match (self.is_full.swap(is_full, Ordering::AcqRel), failure) {
            (false, Some(failure)) if is_full => {
                event!(WARN, self.disk, "the disk has no space for a new segment", error = failure);
            }
            (true, None) => event!(INFO, self.disk, "the disk has free space again"),
            _ => {}
        }
    }

    /// The log has given up its next segment for another log, so the disk counts as full.
    pub(super) fn record_yielded_segment(&self) {
        self.is_full.store(true, Ordering::Release);
    }
}

// Who gets the space.
impl SpaceManager {
    /// Claims space for a job that frees the disk. It is never refused: the job has to try.
    pub(crate) fn claim(&self, purpose: Purpose, expected_bytes: u64) -> Claim {
        let entry = Arc::new(Entry::new(&self.budget, purpose));
        // Only a rewrite is entered in the budget. Other files are allocated at once, or are short.
        if purpose == Purpose::Rewrite {
            entry.set(expected_bytes);
        }
        let may_use_reserve = purpose <= Purpose::Rewrite;
        self.grant(Request { purpose, expected_bytes, entry, may_use_reserve })
    }

    /// Claims the space that [`SpaceManager::record_checkpoint`] has kept, for the one checkpoint
    /// that the log writes at a time.
    pub(super) fn claim_next_checkpoint(
        &self,
        expected_bytes: u64,
        may_use_reserve: bool,
    ) -> Claim {
        let entry = Arc::clone(&self.next_checkpoint);
        self.grant(Request { purpose: Purpose::Checkpoint, expected_bytes, entry, may_use_reserve })
    }

    fn grant(&self, request: Request) -> Claim {
        Claim::new(request, &self.disk, &self.reserve, &self.budget)
    }

    /// Admits a new segment, or parity. These are allocated at once, so the budget does not list
    /// them: if two logs count on the same bytes, the file system refuses one.
    ///
    /// # Errors
    /// `StorageFull` if more important purposes need the space.
    pub(super) fn try_claim(&self, purpose: Purpose, bytes: u64) -> io::Result<Claim> {
        let purpose = if self.holds_votes.load(Ordering::Relaxed) && purpose == Purpose::Segment {
            Purpose::Election
        } else {
            purpose
        };
        if matches!(purpose, Purpose::CatchUp | Purpose::Segment) {
            self.make_reserve_before_segment(purpose, bytes)?;
        }
        if purpose == Purpose::Parity && self.lacks_required_reserve() {
            // The first rewrite may need these bytes beside the short reserve.
            return Err(io::ErrorKind::StorageFull.into());
        }
        let fits = match self.disk.space() {
            // If no more important job has claimed space, let the file system decide, because the
            // free space that it reports may be an estimate.
            Some(DiskSpace { free_bytes, .. }) => {
                let available_bytes = self.budget.available_bytes(purpose, free_bytes);
                available_bytes == free_bytes || bytes <= available_bytes
            }
            None => !self.reserve.is_borrowed(),
        };
        if fits || purpose <= Purpose::Rewrite {
            Ok(self.claim(purpose, bytes))
        } else {
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    /// Keeps space for a checkpoint like the last one, if the log needs one to free its disk.
    pub(super) fn record_checkpoint(&self, content_bytes: u64) {
        if self.config.trim_needs_checkpoint {
            // The state may grow, and the file has checksums.
            let bytes = content_bytes.saturating_add(content_bytes / 8);
            self.next_checkpoint.set(bytes.saturating_sub(self.reserve_bytes()));
        }
    }

    /// Claims the space of a segment that this replica lacks to catch up, until the next call.
    pub(crate) fn set_missing_segment_bytes(&self, bytes: u64) {
        self.missing_segment.set(bytes);
    }

    /// Releases the space that the budget keeps for this log's next checkpoint, missing segment and
    /// reserve. Call it at the close, because readers may keep the log in memory.
    pub(super) fn end_standing_claims(&self) {
        self.next_checkpoint.set(0);
        self.missing_segment.set(0);
        self.reserve.handle_closed();
    }

    /// Whether this log should do without its next segment, because another log on this file system
    /// lacks the space to catch up with its leader. Only a log with streams yields, because only it
    /// keeps space for deletions in its active segment.
    pub(super) fn must_yield_next_segment(&self) -> bool {
        self.superblock.has_streams()
            && self.missing_segment.bytes() == 0
            && self.budget.claimed_bytes(Purpose::CatchUp) > 0
    }

    /// Stands in for another log that lacks a segment, until the result is dropped.
    #[cfg(all(test, not(shuttle)))]
    pub(super) fn claim_for_other_log(&self, bytes: u64) -> impl Sized + use<> {
        let entry = Entry::new(&self.budget, Purpose::CatchUp);
        entry.set(bytes);
        entry
    }

    /// From now on, the segments of this log have [`Purpose::Election`].
    #[cfg(any(feature = "openraft", feature = "openraft-0-10"))]
    pub(crate) fn hold_votes(&self) {
        self.holds_votes.store(true, Ordering::Relaxed);
    }
}
