//! Returns the buffers of an idle log to the system.
//!
//! The tail cache stays, because a log without appends may still have readers. It holds at most
//! `hot_bytes_max`.
//!
//! Threads: the maintenance thread.

use std::time::Duration;

use super::shared::LogShared;
use crate::disk::release_maps_unused_for;

/// A log is idle if its newest batch is this old.
const IDLE_MS: u64 = 5000;

impl LogShared {
    /// Unmaps the unused write buffers if the log is idle, and the cached maps of the process that
    /// no log has used for as long. A log with appends keeps its buffers.
    pub(super) fn release_idle_buffers(&self) {
        release_maps_unused_for(Duration::from_millis(IDLE_MS));

        let now_ms = self.now_ms();
        let state = self.lock_state();
        let is_all_durable = !state.has_driver() && !state.writer.has_pending();
        let age_ms = now_ms.saturating_sub(state.writer.time_ms());
        if !is_all_durable || state.writer.is_poisoned() || age_ms < IDLE_MS {
            return;
        }
        // These writes are durable, so a follower that still needs them gets them from the disk.
        let writes = self.replication_buffer.take_writes();
        let pool = state.writer.pool().clone();
        drop(state);

        // The writes go first, because their buffers return to the pools.
        drop(writes);
        pool.release_idle();
        self.receive_buffer.release_idle();
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::sync::Arc;
    use crate::wal::replication_buffer::BufferRead;
    use crate::{Config, Log};

    #[test]
    fn only_an_idle_log_releases_its_buffers() {
        let disk = SimDisk::new(1);
        let mut config = Config::with_segment_bytes(4 << 20);
        config.batch_bytes_max = 64 << 10;
        config.hot_bytes_max = 64 << 10;
        config.feed_bytes_max = 1 << 20;
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
        let shared = &log.shared;
        let record = vec![7; 60 << 10];
        let first_lsn = log.append(&record).unwrap();
        let position = shared.lock_state().writer.durable_end();
        let read_buffered =
            || shared.replication_buffer.read((position.segment, position.offset), 1);
        for _ in 0..8 {
            log.append(&record).unwrap();
        }
        let pool = shared.lock_state().writer.pool().clone();
        drop(pool.appendable(1));

        disk.pass_ms(IDLE_MS / 2);
        shared.release_idle_buffers();
        assert_eq!(pool.idle_count(), 1);
        assert!(matches!(read_buffered(), BufferRead::Pieces(_)));

        disk.pass_ms(IDLE_MS);
        shared.release_idle_buffers();
        assert_eq!(pool.idle_count(), 0);
        assert!(matches!(read_buffered(), BufferRead::Gone));

        // The tail cache stays, and the log continues to work.
        assert!(shared.tail_cache.find(first_lsn.plus(8)).is_some());
        log.append(&record).unwrap();
        let records = log.iter(first_lsn..).unwrap();
        assert_eq!(records.filter(|read| read.as_ref().unwrap().bytes() == record).count(), 10);
    }
}
