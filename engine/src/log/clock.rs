//! The wall clock that timestamps the batches of a log.
//!
//! A truncation restores the first records of a split batch by appending them again. They must keep
//! their timestamp, so the clock is frozen at that timestamp until they are written.

use std::sync::OnceLock;

use crate::disk::Disk;
use crate::sync::Arc;
use crate::sync::atomic::{AtomicU64, Ordering};

/// Returns milliseconds since 1970.
type WallClock = Box<dyn Fn() -> u64 + Send + Sync>;

/// The value of `Clock::restored_ms` while no records are being restored.
const NOT_RESTORING: u64 = 0;

/// The source of the time for new batches.
pub(crate) struct Clock {
    disk: Arc<dyn Disk>,
    /// The application's clock, which overrides `Disk::now_ms`.
    wall_clock: OnceLock<WallClock>,
    /// The original time of the records that a truncation appends again.
    restored_ms: AtomicU64,
}

impl Clock {
    pub(super) fn new(disk: Arc<dyn Disk>) -> Clock {
        Clock { disk, wall_clock: OnceLock::new(), restored_ms: AtomicU64::new(NOT_RESTORING) }
    }

    /// Milliseconds since 1970. While records are being restored, returns their original timestamp.
    pub(crate) fn now_ms(&self) -> u64 {
        let restored_ms = self.restored_ms.load(Ordering::Relaxed);
        if restored_ms != NOT_RESTORING {
            return restored_ms;
        }
        match self.wall_clock.get() {
            Some(wall_clock) => wall_clock(),
            None => self.disk.now_ms(),
        }
    }

    /// Installs the application's clock. Only the first call has an effect.
    pub(super) fn set_wall_clock(&self, wall_clock: WallClock) {
        let _ = self.wall_clock.set(wall_clock);
    }

    /// Stops the clock at `time_ms` while a truncation appends the kept records of a split batch.
    pub(super) fn begin_restore(&self, time_ms: u64) {
        self.restored_ms.store(time_ms, Ordering::Relaxed);
    }

    pub(super) fn end_restore(&self) {
        self.restored_ms.store(NOT_RESTORING, Ordering::Relaxed);
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.restored_ms.load(Ordering::Relaxed) != NOT_RESTORING
    }
}
