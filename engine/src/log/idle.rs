//! Returns the descriptors, the memory and the spare files of an idle log to the system.
//!
//! The log keeps its locks, and its directory and the active segment stay open, so an append needs
//! no new descriptor. A replica keeps all its descriptors, because it must be able to store a
//! promise when clients have taken all others. It also keeps its tail cache, for the readers of its
//! server.
//!
//! Threads: the one that runs maintenance.

use std::time::Duration;

use super::shared::LogShared;
use crate::directory::superblock;
use crate::disk::os::{close_cached_descriptor, close_until_used};
use crate::disk::release_maps_unused_for;
use crate::format::file_name;
use crate::wal::scan::LogPosition;

/// A log closes files after this time without a write.
const FILES_IDLE_MS: u64 = 1000;
/// A log releases its memory and its spare files after this time without a write.
const MEMORY_IDLE_MS: u64 = 5000;

/// The last write that maintenance has noticed.
#[derive(Debug)]
pub(super) struct LastWrite {
    end: LogPosition,
    /// On the clock of `Disk::elapsed_ms`.
    noticed_ms: u64,
}

impl LogShared {
    /// Releases what the log does not need while it is idle, and the cached maps of the process
    /// that no log has used for as long.
    pub(super) fn release_if_idle(&self) {
        release_maps_unused_for(Duration::from_millis(MEMORY_IDLE_MS));

        let idle_ms = self.idle_ms();
        if idle_ms >= FILES_IDLE_MS && !self.config.is_replica {
            self.close_unused_files();
        }
        if idle_ms >= MEMORY_IDLE_MS {
            self.release_buffers();
            self.shrink_working_set();
        }
    }

    /// Tells `SegmentPool` that the log is idle, so that the next round of maintenance deletes the
    /// spare files of a trimmed log, and shortens its next segment.
    fn shrink_working_set(&self) {
        let end = self.last_write.lock().as_ref().map(|last| last.end);
        if let (Some(end), Some(mut maintenance)) = (end, self.maintenance.try_lock()) {
            self.pool.handle_idle(&mut maintenance, end);
        }
    }

    /// The time since the last write. 0 for a poisoned log, whose files may be gone for good.
    fn idle_ms(&self) -> u64 {
        let now_ms = self.disk.elapsed_ms();
        let state = self.state.lock();
        if state.writer.is_poisoned() {
            return 0;
        }
        let end = state.writer.durable_end();
        drop(state);

        let mut last_write = self.last_write.lock();
        last_write.take_if(|last| last.end != end);
        let last = last_write.get_or_insert(LastWrite { end, noticed_ms: now_ms });
        now_ms.saturating_sub(last.noticed_ms)
    }

    /// Closes the descriptors that the next append does not need. They are opened again on use.
    fn close_unused_files(&self) {
        // The holder of this lock may be between a write and its sync.
        let Some(mut maintenance) = self.maintenance.try_lock() else { return };
        close_until_used(maintenance.superblock.file(), superblock::FILE_NAME);
        maintenance.watermark.close_until_used(&self.disk);

        let state = self.state.lock();
        let next_number = state.writer.next_segment_number();
        let segment_files = state.writer.files();
        drop(state);
        for (number, file) in segment_files {
            close_cached_descriptor(&*file);
            if number == next_number {
                close_until_used(&*file, &file_name(number));
            }
        }
    }

    /// Frees the write buffers and the cached batches. Does nothing while records wait to be
    /// written, or if the log has failed.
    fn release_buffers(&self) {
        let mut state = self.state.lock();
        if state.has_driver() || state.writer.has_pending() || state.writer.is_poisoned() {
            return;
        }
        // These writes are durable, so a follower that still needs them gets them from the disk.
        let writes = self.replication_buffer.take_writes();
        let pool = state.writer.pool().clone();
        let mut batches = Vec::new();
        if !self.config.is_replica {
            state.writer.return_buffer();
            batches = self.reads.tail_cache().take_batches();
        }
        drop(state);

        // The writes go first, because their buffers return to the pools.
        drop(writes);
        pool.release_idle();
        for batch in batches {
            drop(batch);
            // A full pool would pass the next buffer on to the cache of the process.
            pool.release_idle();
        }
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
    fn an_idle_log_shrinks_to_what_it_holds() {
        let disk = SimDisk::new(1);
        let (log, _) = Log::open_on(Arc::new(disk.clone()), Config::default()).unwrap();
        let shared = &log.shared;
        let record = vec![7; 200 << 10];
        let pass_without_appends = |idle_ms| {
            shared.release_if_idle();
            disk.pass_ms(idle_ms);
            shared.release_if_idle();
            shared.run_maintenance();
        };
        let spare_bytes = || shared.pool.spare_bytes(&shared.maintenance.lock());
        let next_segment_bytes = || shared.state.lock().writer.next_segment_bytes();

        // The second burst shows that the files grow again.
        for _ in 0..2 {
            for _ in 0..4 {
                for _ in 0..40 {
                    log.append(&record).unwrap();
                }
                log.trim(log.durable_lsn()).unwrap();
            }
            pass_without_appends(MEMORY_IDLE_MS / 2);
            let busy_segment_bytes = next_segment_bytes();
            assert!(spare_bytes() > 0);

            pass_without_appends(MEMORY_IDLE_MS);
            assert_eq!(spare_bytes(), 0);
            assert!(next_segment_bytes() < busy_segment_bytes);
        }
    }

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
        let position = shared.state.lock().writer.durable_end();
        let read_buffered =
            || shared.replication_buffer.read((position.segment, position.offset), 1);
        for _ in 0..8 {
            log.append(&record).unwrap();
        }
        let pool = shared.state.lock().writer.pool().clone();
        drop(pool.appendable(1));

        shared.release_if_idle();
        disk.pass_ms(MEMORY_IDLE_MS / 2);
        shared.release_if_idle();
        assert!(shared.reads.tail_cache().find(first_lsn.plus(8)).is_some());
        assert_eq!(pool.idle_count(), 1);
        assert!(matches!(read_buffered(), BufferRead::Writes(_)));

        disk.pass_ms(MEMORY_IDLE_MS);
        shared.release_if_idle();
        assert_eq!(pool.idle_count(), 0);
        assert!(matches!(read_buffered(), BufferRead::Gone));

        assert!(shared.reads.tail_cache().find(first_lsn.plus(8)).is_none());

        // A buffered record keeps its buffer, and the log continues to work.
        log.append_buffered(&record).unwrap();
        shared.release_if_idle();
        log.sync().unwrap();
        let records = log.iter(first_lsn..).unwrap();
        assert_eq!(records.filter(|read| read.as_ref().unwrap().bytes() == record).count(), 10);
    }
}
