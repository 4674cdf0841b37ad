//! Estimates how long a replica needs for the records that it lacks.
//!
//! A replica is *in sync* while it has everything that the leader had a second ago. The rate of a
//! replica that keeps up follows the appends, and says nothing about its link or disk. So the rate
//! is measured only since it fell behind: from then on, it has always had records to store.
//!
//! There are two estimates. The catch-up time assumes that appends continue. The drain time assumes
//! that they stop, as they do while commits wait for this replica. A stall is a time in which the
//! replica lacks records and acknowledges none.
//!
//! A flow is one transfer of the log to one peer. Times are milliseconds of the event loop's clock.
//! Positions are bytes from the start of the log.

use super::node_status::IN_SYNC_MS;

/// A replica whose records wait this long, although it keeps storing some, works at its full rate.
const SATURATED_MS: u64 = 300;
/// While no rate is known, each millisecond that records wait beyond `SATURATED_MS` adds this many
/// more to the estimate. The link may have just become slower, which drops packets and looks like a
/// stall.
const STALL_FACTOR: u64 = 3;
/// After a longer stall of one replica, its link may have any rate, so there is no estimate.
const STALL_MS_MAX: u64 = 500;
/// The rate is measured over one to two periods of this length, or longer if acknowledgements are
/// further apart.
const PERIOD_MS: u64 = 2000;

/// The ends of the two logs at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) at_ms: u64,
    /// The end of the leader's log.
    pub(super) end_bytes: u64,
    /// What the replica has not acknowledged of it.
    pub(super) behind_bytes: u64,
}

impl Sample {
    fn acked_bytes(self) -> u64 {
        self.end_bytes.saturating_sub(self.behind_bytes)
    }
}

/// The lag of a replica during one flow.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lag {
    started_ms: u64,
    latest: Sample,
    /// The sample whose end the replica has to reach next.
    target: Sample,
    /// The replica has everything that the leader had at this time.
    reached_ms: Option<u64>,
    /// When the replica last acknowledged records.
    progress_ms: u64,
    /// The longest gap between two acknowledgements since `reached_ms`, and when it ended.
    longest_stall_ms: u64,
    stall_end_ms: u64,
    /// The starts of the previous and of the current period. Each is the time of an
    /// acknowledgement, so that a large slice does not look like a high rate.
    previous_period: Sample,
    current_period: Sample,
}

impl Lag {
    pub(super) fn new(sample: Sample) -> Lag {
        Lag {
            started_ms: sample.at_ms,
            latest: sample,
            target: sample,
            reached_ms: (sample.behind_bytes == 0).then_some(sample.at_ms),
            progress_ms: sample.at_ms,
            longest_stall_ms: 0,
            stall_end_ms: sample.at_ms,
            previous_period: sample,
            current_period: sample,
        }
    }

    /// Adds a sample. If the replica has made progress, advances `target`, the periods over which
    /// the rate is measured, and the longest stall.
    pub(super) fn update(&mut self, sample: Sample) {
        let previous = std::mem::replace(&mut self.latest, sample);
        if previous.behind_bytes == 0 || sample.behind_bytes == 0 {
            // Whatever the replica lacks was appended just now.
            *self = Lag { reached_ms: Some(sample.at_ms), ..Lag::new(sample) };
            return;
        }
        if sample.acked_bytes() <= previous.acked_bytes() {
            return;
        }

        if sample.acked_bytes() >= self.target.end_bytes {
            let reached = std::mem::replace(&mut self.target, sample);
            self.reached_ms = Some(reached.at_ms);
            if self.is_in_sync() {
                self.previous_period = reached;
                self.current_period = reached;
            }
        }
        if sample.at_ms >= self.current_period.at_ms + PERIOD_MS {
            self.previous_period = std::mem::replace(&mut self.current_period, sample);
        }

        let stall_ms = sample.at_ms.saturating_sub(self.progress_ms);
        let is_outdated = self.reached_ms.is_some_and(|reached_ms| reached_ms >= self.stall_end_ms);
        if stall_ms >= self.longest_stall_ms || is_outdated {
            self.longest_stall_ms = stall_ms;
            self.stall_end_ms = sample.at_ms;
        }
        self.progress_ms = sample.at_ms;
    }

    /// The replica has everything that the leader had at this time. `None` if it still lacks
    /// records from before its flow.
    pub(super) fn reached_ms(&self) -> Option<u64> {
        self.reached_ms
    }

    /// For how long the oldest missing record has waited in this flow, at most.
    pub(super) fn waited_ms(&self) -> u64 {
        self.latest.at_ms.saturating_sub(self.reached_ms.unwrap_or(self.started_ms))
    }

    fn is_in_sync(&self) -> bool {
        self.reached_ms.is_some() && self.waited_ms() < IN_SYNC_MS
    }

    /// The time until the replica is in sync, while appends continue. `None` if its lag does not
    /// shrink.
    pub(super) fn catch_up_ms(&self) -> Option<u64> {
        if self.is_in_sync() {
            return Some(0);
        }
        let start = self.previous_period;
        self.time_for_lag_ms(start, start.behind_bytes.saturating_sub(self.latest.behind_bytes))
    }

    /// The time until the replica has the present end of the log. Appends stop while commits wait
    /// for it, so its whole rate counts, not only what it gains. `None` if it has stored nothing
    /// since it fell behind.
    fn drain_ms(&self) -> Option<u64> {
        let at_rate_since = |start: Sample| {
            let stored_bytes = self.latest.acked_bytes().saturating_sub(start.acked_bytes());
            self.time_for_lag_ms(start, stored_bytes)
        };
        if self.is_in_sync() {
            // A short stall says nothing about the rate, even if it has just ended. A delay despite
            // steady progress does.
            let waited_ms = self.waited_ms();
            let is_steady = self.recent_stall_ms() < waited_ms / 2;
            let is_saturated = waited_ms >= SATURATED_MS && is_steady;
            let at_rate_ms = at_rate_since(self.previous_period).filter(|_| is_saturated);
            return Some(at_rate_ms.unwrap_or(self.unmeasured_drain_ms()).max(waited_ms));
        }

        let mut drain_ms = at_rate_since(self.previous_period)?;
        // The link may have become slower. A short period varies much, so its effect is limited.
        if self.latest.at_ms >= self.current_period.at_ms + PERIOD_MS / 2 {
            let recent_ms = at_rate_since(self.current_period).unwrap_or(0);
            drain_ms = recent_ms.clamp(drain_ms, drain_ms.saturating_mul(2));
        }
        // A replica that has stopped just before the end is not about to finish.
        Some(drain_ms.max(self.stalled_ms()))
    }

    fn stalled_ms(&self) -> u64 {
        self.latest.at_ms.saturating_sub(self.progress_ms)
    }

    /// The present stall, or a longer one whose records the replica still lacks.
    fn recent_stall_ms(&self) -> u64 {
        self.stalled_ms().max(self.longest_stall_ms)
    }

    /// Like [`Lag::drain_ms`], but compares with `others`, the lags of the other replicas. A recent
    /// delay that all of them share comes from the leader or from the load. It says little about
    /// the rate of this replica, and commits wait for those records anyway, so it raises the
    /// estimate less. Also `None` after a stall of this replica alone that exceeds `STALL_MS_MAX`.
    pub(super) fn drain_beside_ms<'a>(&self, others: impl Iterator<Item = &'a Lag>) -> Option<u64> {
        let drain_ms = self.drain_ms()?;
        let least_bytes = others.map(|other| other.latest.behind_bytes).min();
        let is_shared = least_bytes.is_some_and(|bytes| bytes > self.latest.behind_bytes / 2);
        let is_recent = self.reached_ms.is_some() && self.waited_ms() < PERIOD_MS;
        if is_shared && is_recent {
            return Some(drain_ms.min(self.unmeasured_drain_ms()));
        }
        let is_rate_unknown = self.is_in_sync() && self.recent_stall_ms() > STALL_MS_MAX;
        (!is_rate_unknown).then_some(drain_ms)
    }

    /// The estimate while no rate is known.
    fn unmeasured_drain_ms(&self) -> u64 {
        let waited_ms = self.waited_ms();
        waited_ms + STALL_FACTOR * waited_ms.saturating_sub(SATURATED_MS)
    }

    /// How long the missing bytes take at the rate of `bytes` in the time since `start`. `None` if
    /// `bytes` is 0.
    fn time_for_lag_ms(&self, start: Sample, bytes: u64) -> Option<u64> {
        let elapsed_ms = self.latest.at_ms.saturating_sub(start.at_ms).max(1);
        let product = self.latest.behind_bytes.saturating_mul(elapsed_ms);
        (bytes > 0).then(|| product.div_ceil(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lag after `duration_ms`, if the two functions give the ends of the logs at each time.
    fn lag_after(duration_ms: u64, end: impl Fn(u64) -> u64, acked: impl Fn(u64) -> u64) -> Lag {
        let sample = |at_ms| Sample {
            at_ms,
            end_bytes: end(at_ms),
            behind_bytes: end(at_ms) - acked(at_ms),
        };
        let mut lag = Lag::new(sample(0));
        for at_ms in (10..=duration_ms).step_by(10) {
            lag.update(sample(at_ms));
        }
        lag
    }

    #[test]
    fn a_distant_replica_that_keeps_up_is_in_sync() {
        for duration_ms in (9000..9500).step_by(10) {
            let lag = lag_after(duration_ms, |ms| ms * 900, |ms| ms.saturating_sub(120) * 900);
            assert_eq!(lag.catch_up_ms(), Some(0));
            assert!(matches!(lag.drain_ms(), Some(120..=240)), "{lag:?}");
        }
    }

    #[test]
    fn a_replica_that_does_not_gain_drains_at_its_own_rate() {
        // It keeps up for 5 s. Then its link carries a tenth of the appends.
        let acked = |ms: u64| ms.min(5000) * 500 + ms.saturating_sub(5000) * 50;
        let lag = lag_after(6500, |ms| ms * 500, acked);
        assert_eq!((lag.catch_up_ms(), lag.drain_ms()), (None, Some(13_500)));
    }

    #[test]
    fn a_burst_on_a_slow_link_shows_sooner_than_a_stall() {
        let end = |ms: u64| if ms < 5000 { 0 } else { 8_040_000 };
        let lag = lag_after(5400, end, |ms| ms.saturating_sub(5000) * 100);
        assert_eq!(lag.drain_ms(), Some(80_000));
        let stalled = lag_after(5400, |ms| ms * 900, |ms| ms.min(5000).saturating_sub(20) * 900);
        assert!(matches!(stalled.drain_ms(), Some(700..=940)), "{stalled:?}");
    }

    #[test]
    fn a_small_acknowledgement_after_a_stall_is_no_rate() {
        let acked = |ms: u64| match ms {
            0..=5000 => ms.saturating_sub(20) * 900,
            5001..5400 => 4980 * 900,
            _ => 4985 * 900,
        };
        let lag = lag_after(5410, |ms| ms * 900, acked);
        assert!(matches!(lag.drain_ms(), Some(700..=1000)), "{lag:?}");
    }

    #[test]
    fn a_delay_of_all_replicas_counts_only_if_it_lasts() {
        let end = |ms: u64| if ms < 5000 { 0 } else { 3_000_000 };
        let slow = |duration_ms| lag_after(duration_ms, end, |ms| ms.saturating_sub(5000) * 100);
        let beside = |lag: Lag, others: &[Lag]| lag.drain_beside_ms(others.iter());
        assert_eq!(beside(slow(5400), &[slow(5400)]), Some(700));
        assert_eq!(beside(slow(7000), &[slow(7000)]), Some(28_000));

        let fast = lag_after(5400, end, |ms| ms.saturating_sub(5000) * 7000);
        assert_eq!(beside(slow(5400), &[slow(5400), fast]), Some(29_600));
        assert_eq!(beside(slow(5400), &[]), Some(29_600));
    }

    #[test]
    fn a_long_stall_of_one_replica_has_no_estimate() {
        let end = |ms: u64| ms * 200;
        let stalled = |at_ms| lag_after(at_ms, end, |ms| ms.min(5000).saturating_sub(20) * 200);
        let steady = lag_after(5880, end, |ms| ms.saturating_sub(20) * 200);
        assert!(stalled(5400).drain_beside_ms([steady].iter()).is_some());
        assert_eq!(stalled(5880).drain_beside_ms([steady].iter()), None);
        assert!(stalled(5880).drain_beside_ms([stalled(5880)].iter()).is_some());
    }

    #[test]
    fn the_time_left_includes_new_appends() {
        let lag = lag_after(10_000, |ms| 9_000_000 + ms * 100, |ms| ms * 300);
        assert_eq!((lag.catch_up_ms(), lag.drain_ms()), (Some(35_000), Some(23_334)));
    }

    #[test]
    fn rare_acknowledgements_do_not_raise_the_rate() {
        for duration_ms in (20_000..60_000).step_by(2500) {
            let lag = lag_after(duration_ms, |_| 50_000_000, |ms| ms / 20_000 * 1_000_000);
            let true_ms = lag.latest.behind_bytes / 50;
            assert!((true_ms..=2 * true_ms).contains(&lag.drain_ms().unwrap()), "{lag:?}");
        }
    }

    #[test]
    fn a_replica_without_progress_has_no_estimate() {
        let new = lag_after(100, |_| 4096, |_| 0);
        assert_eq!((new.catch_up_ms(), new.drain_ms()), (None, None));
        let stalled = lag_after(9000, |ms| if ms < 7000 { 512 } else { 1024 }, |_| 512);
        assert_eq!((stalled.drain_ms(), stalled.waited_ms()), (None, 2000));
        let almost_done = lag_after(4000, |_| 1_000_512, |ms| ms.min(1000) * 1000);
        assert_eq!(almost_done.drain_ms(), Some(3000));
    }

    #[test]
    fn a_replica_is_in_sync_once_it_has_an_idle_log() {
        let lag = lag_after(8000, |_| 800_000, |ms| ms * 100);
        assert_eq!((lag.catch_up_ms(), lag.drain_ms()), (Some(0), Some(0)));
    }
}
