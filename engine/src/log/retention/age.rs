//! Decides which segments have expired, in a way that tolerates wrong or jumping wall clocks.
//!
//! Invariants
//!  AGE-1. After a jump of the clock, no record is dropped more than an hour early. A replica
//!         measures time from the newest record, whose timestamp comes from the leader's clock.
//!         Tests:
//!      `d17_a_jump_forward_drops_nothing`, `a_replica_with_a_wrong_clock_drops_nothing_early`.
//!  AGE-2. No record counts as older than it is, whatever any wall clock shows. Test:
//!      `records_that_are_dated_ahead_are_dropped`.

use std::collections::{BTreeMap, BTreeSet};

use super::Retention;
use super::trusted_clock::CLOCK_JUMP_MAX_MS;
use crate::log::shared::LogShared;
use crate::segment::Segment;
use crate::sync::{Arc, Mutex};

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

impl Retention {
    /// The time from which the age of records is measured: the trusted time, capped by the leader's
    /// estimated time. Locks `maintenance`.
    pub(crate) fn now_ms(log: &LogShared) -> u64 {
        let mut maintenance = log.lock_maintenance();
        let trusted_ms = maintenance.trusted_clock.now_ms(log, &maintenance.superblock);
        trusted_ms.min(maintenance.trusted_clock.estimate_leader_time_ms(log))
    }

    /// Which of `segments` are older than `retain_seconds` at `now_ms`. Segments that are dated
    /// more than an hour after `trusted_ms` count as [`FutureDatedSegments`].
    pub(super) fn expiry(
        &self,
        log: &LogShared,
        segments: &[Arc<Segment>],
        retain_seconds: u64,
        trusted_ms: u64,
        now_ms: u64,
    ) -> Expiry {
        let retain_ms = retain_seconds.saturating_mul(1000);
        let latest_ms = trusted_ms.saturating_add(CLOCK_JUMP_MAX_MS);
        let elapsed_ms = log.disk.elapsed_ms();
        let future_dated = &self.future_dated;
        Expiry {
            cutoff_ms: now_ms.saturating_sub(retain_ms),
            future_dated: future_dated
                .update_and_find_expired(retain_ms, segments, latest_ms, elapsed_ms),
        }
    }
}
