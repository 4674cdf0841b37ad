//! Keeps the trusted time, by which records expire.
//!
//! It follows the wall clock, but the monotonic clock limits how fast it advances, so that a
//! forward jump does not expire records early (AGE-1). The superblock stores it as
//! `age_horizon_ms`, which is unrelated to the horizon of compaction.
//!
//! Threads: the holder of the lock `LogShared::maintenance`.

use crate::IoFailure;
use crate::clock_jumps::{CLOCK_JUMP_MAX_MS, trusted_time_ms};
use crate::directory::superblock::SuperblockStore;
use crate::format::Superblock;
use crate::log::shared::LogShared;

/// The trusted time is stored each time it has advanced by this much.
const STORE_STEP_MS: u64 = 5 * 60 * 1000;

/// The newest batch that retention has seen in a replica.
#[derive(Debug, Default)]
struct NewestBatch {
    /// The time in the batch, by the leader's wall clock.
    time_ms: u64,
    /// When retention first saw the batch, by `Disk::elapsed_ms`.
    first_seen_ms: u64,
}

/// A wall clock that follows forward jumps only slowly.
#[derive(Debug)]
pub(in crate::log) struct TrustedClock {
    /// When the time was last stored, or the log was opened, by `Disk::elapsed_ms`.
    stored_at_ms: u64,
    newest_batch: NewestBatch,
}

impl TrustedClock {
    /// The clock of a log that was opened at `elapsed_ms`, by `Disk::elapsed_ms`.
    pub(in crate::log) fn new(elapsed_ms: u64) -> TrustedClock {
        TrustedClock { stored_at_ms: elapsed_ms, newest_batch: NewestBatch::default() }
    }

    /// The same clock without its newest batch, which a truncation may have removed.
    pub(in crate::log) fn after_truncation(&self) -> TrustedClock {
        TrustedClock::new(self.stored_at_ms)
    }

    /// The trusted time: the wall clock, but at most an hour more than the stored time plus the
    /// monotonic time since the store or the open. So a restart does not hide a jump of the clock.
    pub(in crate::log) fn now_ms(&self, log: &LogShared, store: &SuperblockStore) -> u64 {
        let passed_ms = log.disk.elapsed_ms().saturating_sub(self.stored_at_ms);
        // A stored time of 0 means that none was stored yet. The stored time is also ignored if
        // nothing expires by age: it is then not updated, and would turn the time back at each
        // open.
        let base_ms = match store.current().age_horizon_ms {
            stored_ms if stored_ms > 0 && log.retention.depends_on_record_age(&log.config) => {
                stored_ms
            }
            _ => initial_time_ms(log),
        };
        trusted_time_ms(log.clock.now_ms(), base_ms, passed_ms)
    }

    /// Estimates the current time on the leader's clock: the timestamp of the newest batch, plus
    /// the monotonic time since this node first saw that batch. Returns `u64::MAX` (no limit)
    /// without replication, where this node's own clock wrote the timestamps.
    pub(super) fn estimate_leader_time_ms(&mut self, log: &LogShared) -> u64 {
        if !log.config.is_replica {
            return u64::MAX;
        }

        let time_ms = newest_durable_time_ms(log);
        let elapsed_ms = log.disk.elapsed_ms();
        if time_ms != self.newest_batch.time_ms {
            self.newest_batch = NewestBatch { time_ms, first_seen_ms: elapsed_ms };
        }
        time_ms.saturating_add(elapsed_ms.saturating_sub(self.newest_batch.first_seen_ms))
    }

    /// Stores the trusted time every few minutes. Otherwise the stored time of a log that is always
    /// killed, and never closed, would not advance.
    pub(super) fn store_if_due(
        &mut self,
        log: &LogShared,
        store: &mut SuperblockStore,
    ) -> Result<(), IoFailure> {
        let time_ms = self.time_to_store_ms(log, store);
        let due_ms = store.current().age_horizon_ms.saturating_add(STORE_STEP_MS);
        if log.retention.depends_on_record_age(&log.config) && time_ms >= due_ms {
            self.store(log, store)?;
        }
        Ok(())
    }

    /// Stores the trusted time in the superblock.
    pub(in crate::log) fn store(
        &mut self,
        log: &LogShared,
        store: &mut SuperblockStore,
    ) -> Result<(), IoFailure> {
        self.store_with(log, store, |_| ())
    }

    /// Changes the superblock, and stores the trusted time in the same write.
    pub(super) fn store_with(
        &mut self,
        log: &LogShared,
        store: &mut SuperblockStore,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<(), IoFailure> {
        let time_ms = self.time_to_store_ms(log, store);
        let depends_on_record_age = log.retention.depends_on_record_age(&log.config);
        store.change(|superblock| {
            change(superblock);
            if depends_on_record_age {
                superblock.age_horizon_ms = superblock.age_horizon_ms.max(time_ms);
            }
        })?;

        if depends_on_record_age {
            // The stored time now accounts for the elapsed time, so restart the measurement.
            self.stored_at_ms = log.disk.elapsed_ms();
        }
        Ok(())
    }

    /// The trusted time without the hour of tolerance. If the tolerance were stored, every write
    /// would advance the stored time by another hour.
    fn time_to_store_ms(&self, log: &LogShared, store: &SuperblockStore) -> u64 {
        self.now_ms(log, store).saturating_sub(CLOCK_JUMP_MAX_MS)
    }
}

/// Where the clock starts: at the time of the newest batch, or without one at the current time.
fn initial_time_ms(log: &LogShared) -> u64 {
    match newest_durable_time_ms(log) {
        0 => log.clock.now_ms(),
        time_ms => time_ms,
    }
}

/// The timestamp of the last batch in the newest segment; 0 if there is none.
fn newest_durable_time_ms(log: &LogShared) -> u64 {
    log.reads.segments().last().map_or(0, |segment| segment.extent().last_time_ms)
}
