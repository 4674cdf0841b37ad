//! [`SpaceManager`] owns the free space of an open log: it measures the disk, knows whether it is
//! full, and keeps the reserve. It calls no other owner.
//!
//! Threads: any. Only the holder of the maintenance lock changes the reserve.

mod disk_limit;
mod reserve;
pub(super) mod room;

pub(super) use disk_limit::{DiskLimit, Excess};
pub(super) use reserve::ReserveState;

use super::compaction_control::CompactionControl;
use super::maintenance::MaintenanceLock;
use super::parts::BaseParts;
use super::read_state::ReadState;
use super::state::StateLock;
use super::superblock_cache::SuperblockCache;
use crate::Config;
use crate::directory::file_names::RESERVE_FILE_NAME;
use crate::disk::{Access, Disk, DiskSpace};
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::sync::{Arc, Mutex};

/// With less free space than this many segments, all waiting segments are packed before a new one
/// is created. That leaves room for a packed file, for checkpoints, and for other logs.
pub(super) const FREE_SEGMENTS_MIN: u64 = 4;
/// The headroom is low below the size of the log divided by this number. That is before the disk
/// is nearly full for compaction, which would give up the undo window.
const LOW_HEADROOM_DIVISOR: u64 = 6;
/// Packing is urgent below this multiple of the low headroom.
const URGENCY_FACTOR: u64 = 2;
/// A disk is nearly full if its free space is below the size of the log divided by this number. A
/// round may have to replay the whole log before it frees anything, while appends go on.
const NEARLY_FULL_DIVISOR: u64 = 8;
/// It is also nearly full with room for fewer segments than this, unless the log is even smaller.
const NEARLY_FULL_SEGMENTS: u64 = 4;

/// The free space of the disk, as one log sees it.
pub(crate) struct SpaceManager {
    /// The last attempt to prepare a segment found the disk full.
    is_full: AtomicBool,
    is_space_short: AtomicBool,
    /// The last segment that the free space is sure to hold; `u64::MAX` if that is unknown.
    affordable_segment: AtomicU64,
    /// On a replica: what the background thread has measured last.
    disk_space: Mutex<Option<DiskSpace>>,
    /// Until when the space of the reserve is in use, on the clock of `Disk::elapsed_ms`.
    reserve_in_use_until_ms: AtomicU64,
    disk_limit: Option<DiskLimit>,

    disk: Arc<dyn Disk>,
    config: Arc<Config>,
    state: Arc<StateLock>,
    reads: Arc<ReadState>,
    superblock: Arc<SuperblockCache>,
    maintenance: Arc<MaintenanceLock>,
    compaction: Arc<CompactionControl>,
}

impl SpaceManager {
    pub(super) fn new(parts: &BaseParts) -> SpaceManager {
        SpaceManager {
            is_full: AtomicBool::new(false),
            is_space_short: AtomicBool::new(false),
            affordable_segment: AtomicU64::new(u64::MAX),
            disk_space: Mutex::new(None),
            reserve_in_use_until_ms: AtomicU64::new(0),
            disk_limit: parts.config.retain_disk_bytes.map(|bytes| DiskLimit::new(parts, bytes)),
            disk: Arc::clone(&parts.disk),
            config: Arc::clone(&parts.config),
            state: Arc::clone(&parts.state),
            reads: Arc::clone(&parts.reads),
            superblock: Arc::clone(&parts.superblock),
            maintenance: Arc::clone(&parts.maintenance),
            compaction: Arc::clone(&parts.compaction),
        }
    }

    /// Whether the last attempt to prepare a segment has found the disk full.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }

    /// Returns whether the disk was full before.
    pub(super) fn set_full(&self, is_full: bool) -> bool {
        self.is_full.swap(is_full, Ordering::AcqRel)
    }

    pub(crate) fn last_measured(&self) -> Option<DiskSpace> {
        *self.disk_space.lock()
    }

    pub(crate) fn affordable_segment(&self) -> u64 {
        self.affordable_segment.load(Ordering::Acquire)
    }

    pub(super) fn disk_limit(&self) -> Option<&DiskLimit> {
        self.disk_limit.as_ref()
    }

    /// How much the files may grow within `Config::retain_disk_bytes`; `u64::MAX` without it.
    pub(crate) fn limit_headroom_bytes(&self) -> u64 {
        self.disk_limit.as_ref().map_or(u64::MAX, DiskLimit::headroom_bytes)
    }

    /// Measures the headroom. Returns whether the log packs, and has little of it.
    pub(super) fn measure(&self) -> bool {
        let is_short = self.config.packs()
            && self.config.scrubs()
            && (self.is_full()
                || self.headroom_bytes() < URGENCY_FACTOR * self.low_headroom_bytes());
        self.is_space_short.store(is_short, Ordering::Release);
        is_short
    }

    /// Whether the log packs, and had little headroom when that was last measured.
    pub(super) fn is_space_short(&self) -> bool {
        self.is_space_short.load(Ordering::Acquire)
    }

    pub(super) fn headroom_bytes(&self) -> u64 {
        self.free_disk_bytes().min(self.limit_headroom_bytes())
    }

    pub(super) fn low_headroom_bytes(&self) -> u64 {
        let share_bytes = self.reads.segment_file_bytes() / LOW_HEADROOM_DIVISOR;
        share_bytes.max(FREE_SEGMENTS_MIN * self.config.segment_bytes)
    }

    /// The free space and the reserve. Their sum does not change when the reserve is lent.
    pub(super) fn room_for_packing_bytes(&self) -> u64 {
        let Some(space) = self.disk.space() else { return u64::MAX };
        let reserve = self.disk.open(RESERVE_FILE_NAME, Access::Read);
        space.free_bytes + reserve.and_then(|file| file.len()).unwrap_or(0)
    }

    /// `u64::MAX` if the disk does not tell.
    pub(crate) fn free_disk_bytes(&self) -> u64 {
        self.disk.space().map_or(u64::MAX, |space| space.free_bytes)
    }

    /// Whether compaction is on, and has to begin now if appends are not to be refused.
    pub(crate) fn is_nearly_full(&self) -> bool {
        if !self.compaction.is_on() || self.config.compact == Some(false) {
            return false;
        }
        let log_bytes = self.reads.segment_file_bytes();
        let bytes_min = log_bytes.min(NEARLY_FULL_SEGMENTS * self.config.segment_bytes);
        self.free_disk_bytes() < bytes_min.max(log_bytes / NEARLY_FULL_DIVISOR)
    }
}
