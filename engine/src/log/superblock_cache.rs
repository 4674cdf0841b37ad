//! Copies of values in the superblock, for threads that must not wait for the maintenance lock.
//!
//! Threads: any. The holder of that lock updates a value after it is durable.

use crate::Epoch;
use crate::directory::superblock::SuperblockStore;
use crate::format::version::FormatLevel;
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use crate::wal::scan::LogPosition;

/// The values of the superblock that are read most often.
#[derive(Debug)]
pub(crate) struct SuperblockCache {
    epoch: AtomicU64,
    level_number: AtomicU8,
    has_streams: AtomicBool,
    front: Mutex<LogPosition>,
}

impl SuperblockCache {
    pub(super) fn new(store: &SuperblockStore) -> SuperblockCache {
        SuperblockCache {
            epoch: AtomicU64::new(store.current().promised_epoch.get()),
            level_number: AtomicU8::new(store.level().number()),
            has_streams: AtomicBool::new(store.has_streams()),
            front: Mutex::new(LogPosition::before_first_segment(store.current())),
        }
    }

    /// The newest epoch that this log has promised to follow, like Raft's current term.
    pub(crate) fn epoch(&self) -> Epoch {
        Epoch::new(self.epoch.load(Ordering::Acquire))
    }

    pub(crate) fn set_epoch(&self, epoch: Epoch) {
        self.epoch.store(epoch.get(), Ordering::Release);
    }

    /// The format level: the version of the on-disk format.
    pub(crate) fn level(&self) -> FormatLevel {
        let level = FormatLevel::numbered(self.level_number.load(Ordering::Acquire));
        if self.has_streams() { level.join(FormatLevel::WITH_STREAMS) } else { level }
    }

    pub(super) fn raise_level(&self, level: FormatLevel) {
        // In this order, `level` never returns a level without the streams that the log has.
        if level.has_streams() {
            self.has_streams.store(true, Ordering::Release);
        }
        self.level_number.fetch_max(level.number(), Ordering::AcqRel);
    }

    pub(crate) fn has_streams(&self) -> bool {
        self.has_streams.load(Ordering::Acquire)
    }

    /// The position before the first segment. Its epoch is 0 if it is unknown.
    pub(crate) fn front(&self) -> LogPosition {
        *self.front.lock()
    }

    pub(super) fn refresh_front(&self, store: &SuperblockStore) {
        *self.front.lock() = LogPosition::before_first_segment(store.current());
    }
}
