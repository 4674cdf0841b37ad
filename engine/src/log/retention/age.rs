//! Decides which segments have expired, in a way that tolerates wrong or jumping wall clocks.
//!
//! The *age horizon* is the latest wall-clock time that retention trusts. It is stored in the
//! superblock (the log's metadata file). The horizon follows the wall clock, but the monotonic
//! clock limits how fast it advances, so that a forward jump does not expire records early.
//!
//! Invariants
//!  AGE-1. After a jump of the clock, no record is dropped more than an hour early. A replica
//!         measures time from the newest record, whose timestamp comes from the leader's clock.
//!         Tests:
//!      `d17_a_jump_forward_drops_nothing`, `a_replica_with_a_wrong_clock_drops_nothing_early`.
//!  AGE-2. No record counts as older than it is, whatever any wall clock shows. Test:
//!      `records_that_are_dated_ahead_are_dropped`.

use std::collections::{BTreeMap, BTreeSet};

use crate::IoFailure;
use crate::format::Superblock;
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;
use crate::segment::Segment;
use crate::sync::{Arc, Mutex};

/// The largest forward jump of the wall clock that time-based retention accepts.
const CLOCK_JUMP_MAX_MS: u64 = 3600 * 1000;
/// The age horizon is stored each time it has advanced by this much.
const HORIZON_STEP_MS: u64 = 5 * 60 * 1000;

/// The newest batch that retention has seen in a replica.
#[derive(Debug, Default)]
pub(in crate::log) struct NewestBatch {
    /// The time in the batch, by the leader's wall clock.
    time_ms: u64,
    /// When retention first saw the batch, by `Disk::elapsed_ms`.
    first_seen_ms: u64,
}

/// Which segments are older than `retain_seconds`. By default, none are.
#[derive(Default)]
pub(super) struct Expiry {
    /// A segment has expired if its last record is from before this time.
    cutoff_ms: u64,
    /// The segments that have expired even though their timestamps are in the future; see
    /// [`FutureDatedSegments`].
    future_dated: BTreeSet<u64>,
}

impl Expiry {
    pub(super) fn covers(&self, segment: &Segment) -> bool {
        segment.extent().last_time_ms < self.cutoff_ms
            || self.future_dated.contains(&segment.number())
    }
}

/// Sealed segments whose timestamps are in the future, because a clock was wrong. Timestamps never
/// decrease, so later records get the same timestamp, and retention by age would keep all of them
/// until that time has come. Instead, the age of such a segment counts from when it was first seen
/// sealed.
#[derive(Debug, Default)]
pub(super) struct FutureDatedSegments {
    /// When each segment was first seen, by `Disk::elapsed_ms`, keyed by segment number.
    first_seen_ms: Mutex<BTreeMap<u64, u64>>,
}

impl FutureDatedSegments {
    /// Tracks the sealed segments with timestamps after `latest_ms`. Returns the numbers of those
    /// that were first seen more than `retain_ms` before `elapsed_ms`.
    fn update_and_find_expired(
        &self,
        retain_ms: u64,
        segments: &[Arc<Segment>],
        latest_ms: u64,
        elapsed_ms: u64,
    ) -> BTreeSet<u64> {
        let mut first_seen_ms = self.first_seen_ms.lock();
        let previous = std::mem::take(&mut *first_seen_ms);

        let mut expired = BTreeSet::new();
        for segment in segments {
            if segment.is_sealed() && segment.extent().last_time_ms > latest_ms {
                let number = segment.number();
                let since_ms = previous.get(&number).copied().unwrap_or(elapsed_ms);
                first_seen_ms.insert(number, since_ms);
                if elapsed_ms - since_ms > retain_ms {
                    expired.insert(number);
                }
            }
        }
        expired
    }
}

impl LogShared {
    /// The current wall-clock time, capped by the age horizon and by the leader's estimated time.
    pub(crate) fn trusted_time_ms(&self) -> u64 {
        let mut maintenance = self.lock_maintenance();
        self.age_horizon_ms(&maintenance).min(self.estimate_leader_time_ms(&mut maintenance))
    }

    /// Which of `segments` are older than `retain_seconds` at the trusted time `now_ms`.
    pub(super) fn expiry(
        &self,
        segments: &[Arc<Segment>],
        retain_seconds: u64,
        horizon_ms: u64,
        now_ms: u64,
    ) -> Expiry {
        let retain_ms = retain_seconds.saturating_mul(1000);
        let latest_ms = horizon_ms.saturating_add(CLOCK_JUMP_MAX_MS);
        let elapsed_ms = self.disk.elapsed_ms();
        let future_dated = &self.retention_state.future_dated;
        Expiry {
            cutoff_ms: now_ms.saturating_sub(retain_ms),
            future_dated: future_dated
                .update_and_find_expired(retain_ms, segments, latest_ms, elapsed_ms),
        }
    }

    /// The time up to which retention by age trusts the wall clock: at most the stored horizon,
    /// plus twice the time that has really passed, plus one hour. After a jump ahead, no record is
    /// dropped early, and the horizon catches up at double speed.
    pub(in crate::log) fn age_horizon_ms(&self, maintenance: &Maintenance) -> u64 {
        let passed_ms = self.disk.elapsed_ms().saturating_sub(maintenance.horizon_stored_at_ms);
        // A stored horizon of 0 means that none was stored yet. One that this log no longer
        // advances would turn the time back at each open.
        let base_ms = match maintenance.superblock.current().age_horizon_ms {
            stored_ms if stored_ms > 0 && self.depends_on_record_age() => stored_ms,
            _ => self.initial_horizon_ms(),
        };
        let limit_ms = base_ms.saturating_add(passed_ms.saturating_mul(2));
        self.now_ms().min(limit_ms.saturating_add(CLOCK_JUMP_MAX_MS))
    }

    /// The initial horizon: the timestamp of the newest batch, or the current time if there is
    /// none.
    fn initial_horizon_ms(&self) -> u64 {
        match self.newest_durable_time_ms() {
            0 => self.now_ms(),
            time_ms => time_ms,
        }
    }

    /// The timestamp of the last batch in the newest segment; 0 if there is none.
    fn newest_durable_time_ms(&self) -> u64 {
        self.segments.last().map_or(0, |segment| segment.extent().last_time_ms)
    }

    /// Estimates the current time on the leader's clock: the timestamp of the newest batch, plus
    /// the monotonic time since this node first saw that batch. Returns `u64::MAX` (no limit)
    /// without replication, where this node's own clock wrote the timestamps.
    pub(super) fn estimate_leader_time_ms(&self, maintenance: &mut Maintenance) -> u64 {
        if !self.config.is_replica {
            return u64::MAX;
        }

        let time_ms = self.newest_durable_time_ms();
        let elapsed_ms = self.disk.elapsed_ms();
        if time_ms != maintenance.newest_batch.time_ms {
            maintenance.newest_batch = NewestBatch { time_ms, first_seen_ms: elapsed_ms };
        }
        time_ms.saturating_add(elapsed_ms.saturating_sub(maintenance.newest_batch.first_seen_ms))
    }

    /// Whether anything in this log can expire. The age horizon is stored only in that case.
    pub(in crate::log) fn depends_on_record_age(&self) -> bool {
        self.config.depends_on_record_age()
            || self.retention_state.limits().retain_seconds.is_some()
    }

    /// Stores the age horizon every few minutes. Otherwise the horizon of a log that is always
    /// killed, and never closed, would not advance.
    pub(super) fn store_horizon_if_due(
        &self,
        maintenance: &mut Maintenance,
    ) -> Result<(), IoFailure> {
        let horizon_ms = self.horizon_to_store_ms(maintenance);
        let stored_ms = maintenance.superblock.current().age_horizon_ms;
        if self.depends_on_record_age() && horizon_ms >= stored_ms + HORIZON_STEP_MS {
            self.store_horizon(maintenance)?;
        }
        Ok(())
    }

    /// Stores the age horizon in the superblock.
    pub(in crate::log) fn store_horizon(
        &self,
        maintenance: &mut Maintenance,
    ) -> Result<(), IoFailure> {
        self.change_with_horizon(maintenance, |_| ())
    }

    /// Changes the superblock, and stores the age horizon in the same write.
    pub(in crate::log) fn change_with_horizon(
        &self,
        maintenance: &mut Maintenance,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<(), IoFailure> {
        let horizon_ms = self.horizon_to_store_ms(maintenance);
        let depends_on_record_age = self.depends_on_record_age();
        maintenance.superblock.change(|superblock| {
            change(superblock);
            if depends_on_record_age {
                superblock.age_horizon_ms = superblock.age_horizon_ms.max(horizon_ms);
            }
        })?;

        if depends_on_record_age {
            // The stored horizon now accounts for the elapsed time, so restart the measurement.
            maintenance.horizon_stored_at_ms = self.disk.elapsed_ms();
        }
        Ok(())
    }

    /// The age horizon without the hour of tolerance. If the tolerance were stored, every write
    /// would advance the horizon by another hour.
    fn horizon_to_store_ms(&self, maintenance: &Maintenance) -> u64 {
        self.age_horizon_ms(maintenance).saturating_sub(CLOCK_JUMP_MAX_MS)
    }
}
