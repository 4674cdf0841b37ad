//! Decides which segments have expired, in a way that tolerates wrong or jumping wall clocks.
//!
//! Invariants
//!  AGE-1. After a jump of the clock, no record is dropped more than an hour early. A replica
//!         measures time from the newest record, whose timestamp comes from the leader's clock.
//!         Tests:
//!      `d17_a_jump_forward_drops_nothing`, `a_replica_with_a_wrong_clock_drops_nothing_early`.
//!  AGE-2. No record counts as older than it is, whatever any wall clock shows. Test:
//!      `records_that_are_dated_ahead_are_dropped`.
//!  AGE-3. A segment that ends with lost records expires no earlier than the next one. Test:
//!      `a_segment_that_ends_with_a_loss_expires_with_the_next_one`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::Retention;
use crate::Lsn;
use crate::clock_jumps::CLOCK_JUMP_MAX_MS;
use crate::format::SegmentHeader;
use crate::log::shared::LogShared;
use crate::segment::Segment;
use crate::segment::batches::ReadMode;
use crate::sync::Mutex;

/// Which segments are older than `retain_seconds`. In the default value, none are.
#[derive(Default)]
pub(super) struct Expiry {
    /// A segment has expired if its last record is from before this time.
    cutoff_ms: u64,
    /// The records from this LSN on have not expired, whatever the times of their segments say.
    /// Lost records at the end of a segment may be as young as the next segment (AGE-3).
    young_lsn: Lsn,
    /// The segments that have expired even though their timestamps are in the future; see
    /// [`FutureDatedSegments`].
    future_dated: BTreeSet<u64>,
}

impl Expiry {
    pub(super) fn covers(&self, segment: &Segment) -> bool {
        let extent = segment.extent();
        (extent.last_time_ms < self.cutoff_ms && extent.end_lsn <= self.young_lsn)
            || self.future_dated.contains(&segment.number())
    }
}

/// Sealed segments whose timestamps are in the future, because a clock was wrong. Timestamps never
/// decrease, so later records get the same timestamp, and retention by age would keep all of them
/// until that time has come. Instead, the age of such a segment counts from when it was first seen
/// sealed.
#[derive(Debug, Default)]
pub(super) struct FutureDatedSegments {
    /// When each segment was first seen, by `Disk::elapsed_ms`, keyed by segment number. The
    /// numbers are consecutive.
    first_seen_ms: Mutex<BTreeMap<u64, u64>>,
}

impl FutureDatedSegments {
    /// Tracks the segments with these `numbers`. Returns the oldest of them, as far as they were
    /// first seen more than `retain_ms` before `elapsed_ms`.
    fn update_and_find_expired(
        &self,
        retain_ms: u64,
        numbers: Range<u64>,
        elapsed_ms: u64,
    ) -> BTreeSet<u64> {
        let mut first_seen_ms = self.first_seen_ms.lock();
        while first_seen_ms.first_key_value().is_some_and(|(first, _)| *first < numbers.start) {
            first_seen_ms.pop_first();
        }
        while first_seen_ms.last_key_value().is_some_and(|(last, _)| *last >= numbers.end) {
            first_seen_ms.pop_last();
        }
        let known_start = first_seen_ms.first_key_value().map_or(numbers.end, |(first, _)| *first);
        let known_end = first_seen_ms.last_key_value().map_or(numbers.end, |(last, _)| last + 1);
        for number in (numbers.start..known_start).chain(known_end..numbers.end) {
            first_seen_ms.insert(number, elapsed_ms);
        }

        first_seen_ms
            .iter()
            .take_while(|(_, since_ms)| elapsed_ms - **since_ms > retain_ms)
            .map(|(number, _)| *number)
            .collect()
    }
}

/// Finds where the records begin that may not have expired (AGE-3). That reads the end of the last
/// expired segment, which may have to stay for a long time, so the result is kept.
#[derive(Debug, Default)]
pub(super) struct YoungRecords {
    last_search: Mutex<Option<Search>>,
}

/// The last result of `YoungRecords::first_lsn`, and what it was computed for.
#[derive(Debug)]
struct Search {
    /// The header of the first segment that had not expired. It has the checksum of the batch
    /// before it, so it differs after a truncation.
    header: SegmentHeader,
    first_lsn: Lsn,
}

impl YoungRecords {
    /// The start of the first segment that has not expired, or of the lost records before it.
    fn first_lsn(&self, log: &LogShared, cutoff_ms: u64) -> Lsn {
        let young =
            log.reads.segments().first_after(|segment| segment.extent().last_time_ms < cutoff_ms);
        let Some(header) = young.map(|segment| segment.header.clone()) else { return Lsn::MAX };
        if let Some(search) = &*self.last_search.lock()
            && search.header == header
        {
            return search.first_lsn;
        }

        match log.reads.segments().start_of_loss_before(
            &*log.disk,
            ReadMode::InProcess,
            header.base_lsn,
        ) {
            Ok(first_lsn) => {
                *self.last_search.lock() = Some(Search { header, first_lsn });
                first_lsn
            }
            // A segment that cannot be read must not stop retention.
            Err(_) => header.base_lsn,
        }
    }
}

impl Retention {
    /// The time from which the age of records is measured: the trusted time (a wall clock that
    /// follows forward jumps only slowly; see `trusted_clock`), capped by the leader's estimated
    /// time. Locks `maintenance`.
    pub(crate) fn now_ms(log: &LogShared) -> u64 {
        let mut maintenance = log.maintenance.lock();
        let trusted_ms = maintenance.trusted_clock.now_ms(log, &maintenance.superblock);
        trusted_ms.min(maintenance.trusted_clock.estimate_leader_time_ms(log))
    }

    /// Which segments are older than `retain_seconds` at `now_ms`. Segments that are dated
    /// more than an hour after `trusted_ms` count as [`FutureDatedSegments`].
    pub(super) fn expiry(
        &self,
        log: &LogShared,
        retain_seconds: u64,
        trusted_ms: u64,
        now_ms: u64,
    ) -> Expiry {
        let retain_ms = retain_seconds.saturating_mul(1000);
        let latest_ms = trusted_ms.saturating_add(CLOCK_JUMP_MAX_MS);
        let sealed_end = log.reads.segments().sealed_end();
        let first_future_dated = log.reads.segments().first_after(|segment| {
            segment.number() < sealed_end && segment.extent().last_time_ms <= latest_ms
        });
        let numbers = first_future_dated.map_or(sealed_end, |first| first.number())..sealed_end;
        let elapsed_ms = log.disk.elapsed_ms();
        let cutoff_ms = now_ms.saturating_sub(retain_ms);
        Expiry {
            cutoff_ms,
            young_lsn: self.young_records.first_lsn(log, cutoff_ms),
            future_dated: self.future_dated.update_and_find_expired(retain_ms, numbers, elapsed_ms),
        }
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;

    /// AGE-2.
    #[test]
    fn each_future_dated_segment_ages_from_its_first_sight() {
        let segments = FutureDatedSegments::default();
        let expired = |numbers: Range<u64>, elapsed_ms: u64| {
            Vec::from_iter(segments.update_and_find_expired(10, numbers, elapsed_ms))
        };
        assert!(expired(3..5, 0).is_empty());
        assert!(expired(3..6, 10).is_empty());
        assert_eq!(expired(3..6, 11), [3, 4]);
        assert_eq!(expired(4..5, 12), [4]);
        assert_eq!(expired(4..6, 30), [4], "segment 5 was truncated, and is new");
        assert!(expired(2..6, 31).is_empty());
        assert_eq!(expired(2..6, 42), [2, 3, 4, 5]);
        assert!(expired(6..6, 43).is_empty());
    }
}
