//! Notices backlogs that grow, and limits the rate of appends while one of them puts data at risk.
//! No I/O or clock.
//!
//! A backlog is the bytes that background work has yet to process: parity, packing, or the catch-up
//! of a follower. While one is a risk, appends get two thirds of the rate at which the backlog is
//! worked off, so it shrinks.
//!
//! Invariants
//!  BACKPRESSURE-1. The limit changes gradually, and is never below [`FLOOR_BYTES_PER_SECOND`].
//!      Tests: `appends_slow_down_until_a_backlog_shrinks`, `the_limit_has_a_floor`.
//!  BACKPRESSURE-2. Work without progress limits nothing, because that would not help it. Test:
//!      `only_progressing_work_at_risk_limits_appends`.

use std::collections::BTreeMap;

/// The lowest limit.
const FLOOR_BYTES_PER_SECOND: u64 = 8 << 20;
/// With each sample, the limit changes by at most itself divided by this number.
const STEP_DIVISOR: u64 = 4;
/// A limit that is no longer needed rises step by step. It is removed when it reaches this multiple
/// of the rate of appends.
const UNUSED_FACTOR: u64 = 2;
/// A new sample has a weight of 1 / this number in the average rate of the work. Single samples
/// vary much, because the work completes whole segments.
const SMOOTHING_DIVISOR: u64 = 4;
/// A backlog that limits nothing is reported after this time. Until then, it may be a burst.
const BURST_MS_MAX: u64 = 60_000;
/// A follower with a shorter lag has caught up.
const CAUGHT_UP_BYTES: u64 = 64 << 20;

/// An append waits no longer than this, so that it does not time out.
const DELAY_US_MAX: u64 = 2_000_000;
/// If appends have stayed below the limit, later ones may use up to this much of the unused time.
const LATENESS_US_MAX: u64 = 10_000;

/// Background work that follows the appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    Parity,
    Packing,
    /// The catch-up of the node with this ID.
    CatchUp(u64),
}

impl Work {
    /// The work counts as stopped after this time without progress.
    fn stall_ms(self) -> u64 {
        match self {
            Work::Parity | Work::Packing => 30_000,
            Work::CatchUp(_) => 1000,
        }
    }
}

/// One measurement of a backlog.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backlog {
    pub(crate) work: Work,
    pub(crate) waiting_bytes: u64,
    /// A running total of the bytes that the work has processed.
    pub(crate) done_bytes: u64,
    /// The backlog may grow by this much before the work counts as behind.
    pub(crate) tolerated_bytes: u64,
    /// Whether appends may be slowed for it.
    pub(crate) is_risk: bool,
}

/// How a backlog has developed.
#[derive(Clone, Copy, Debug)]
struct Trend {
    last: Backlog,
    /// The smallest backlog so far. Growth is measured from it.
    lowest_bytes: u64,
    done_bytes_per_second: u64,
    /// When the work last processed any bytes.
    progress_ms: Option<u64>,
    /// Since when the backlog has grown by more than is tolerated; `None` once it has recovered.
    behind_since_ms: Option<u64>,
}

impl Trend {
    fn new(backlog: Backlog) -> Trend {
        Trend {
            last: backlog,
            lowest_bytes: backlog.waiting_bytes,
            done_bytes_per_second: 0,
            progress_ms: None,
            behind_since_ms: None,
        }
    }

    fn update(&mut self, now_ms: u64, elapsed_ms: u64, backlog: Backlog) {
        let done_bytes = backlog.done_bytes.saturating_sub(self.last.done_bytes);
        let kept = self.done_bytes_per_second * (SMOOTHING_DIVISOR - 1);
        self.done_bytes_per_second =
            (kept + per_second(done_bytes, elapsed_ms)) / SMOOTHING_DIVISOR;
        if done_bytes > 0 {
            self.progress_ms = Some(now_ms);
        }
        self.last = backlog;

        self.lowest_bytes = self.lowest_bytes.min(backlog.waiting_bytes);
        let growth_bytes = backlog.waiting_bytes - self.lowest_bytes;
        let has_recovered = match backlog.work {
            Work::Parity | Work::Packing => growth_bytes <= backlog.tolerated_bytes / 4,
            // The limit holds until the follower has caught up. If it ended earlier, the lag would
            // grow again each time, and the catch-up would never end.
            Work::CatchUp(_) => backlog.waiting_bytes < CAUGHT_UP_BYTES,
        };
        if has_recovered {
            self.behind_since_ms = None;
        } else if growth_bytes > backlog.tolerated_bytes {
            self.behind_since_ms.get_or_insert(now_ms);
        }
    }

    /// Whether appends must slow down for this backlog: it is a risk, has grown too much, and its
    /// work still makes progress (BACKPRESSURE-2).
    fn limits_appends(&self, now_ms: u64) -> bool {
        self.last.is_risk && self.behind_since_ms.is_some() && self.is_progressing(now_ms)
    }

    fn is_progressing(&self, now_ms: u64) -> bool {
        self.progress_ms.is_some_and(|progress_ms| now_ms < progress_ms + self.last.work.stall_ms())
    }

    /// Whether the status shows this backlog. It omits a follower without progress: the load is not
    /// the cause of that, and it is reported as a problem of its own.
    fn is_reported(&self, now_ms: u64) -> bool {
        let is_lasting = self.behind_since_ms.is_some_and(|ms| now_ms >= ms + BURST_MS_MAX);
        let is_stalled_follower =
            matches!(self.last.work, Work::CatchUp(_)) && !self.is_progressing(now_ms);
        self.limits_appends(now_ms) || (is_lasting && !is_stalled_follower)
    }
}

fn per_second(bytes: u64, elapsed_ms: u64) -> u64 {
    bytes.saturating_mul(1000) / elapsed_ms.max(1)
}

/// Watches the backlogs of one log.
#[derive(Debug, Default)]
pub(crate) struct Backpressure {
    trends: BTreeMap<Work, Trend>,
    sampled_ms: u64,
    appended_bytes: u64,
    limit_bytes_per_second: Option<u64>,
    /// The time at which the appends so far would have ended at the allowed rate.
    paid_until_us: u64,
}

impl Backpressure {
    /// Updates the trends and the limit from all backlogs, and from the bytes that the log has
    /// written so far. Call it every few seconds.
    pub(crate) fn handle_sample(&mut self, now_ms: u64, appended_bytes: u64, backlogs: &[Backlog]) {
        let elapsed_ms = now_ms - std::mem::replace(&mut self.sampled_ms, now_ms);
        let earlier_bytes = std::mem::replace(&mut self.appended_bytes, appended_bytes);
        let append_rate = per_second(appended_bytes.saturating_sub(earlier_bytes), elapsed_ms);

        self.trends.retain(|work, _| backlogs.iter().any(|backlog| backlog.work == *work));
        for backlog in backlogs {
            let trend = self.trends.entry(backlog.work).or_insert_with(|| Trend::new(*backlog));
            trend.update(now_ms, elapsed_ms, *backlog);
        }

        let limiting = self.trends.values().filter(|trend| trend.limits_appends(now_ms));
        let target = limiting.map(|trend| trend.done_bytes_per_second / 3 * 2).min();
        self.limit_bytes_per_second = next_limit(self.limit_bytes_per_second, target, append_rate);
    }

    /// The bytes of records that clients may append in a second.
    pub(crate) fn limit_bytes_per_second(&self) -> Option<u64> {
        self.limit_bytes_per_second
    }

    /// The backlogs that an operator should know of.
    pub(crate) fn grown(&self) -> impl Iterator<Item = &Backlog> {
        let grown = self.trends.values().filter(|trend| trend.is_reported(self.sampled_ms));
        grown.map(|trend| &trend.last)
    }

    /// Counts an append, and returns how long it has to wait.
    pub(crate) fn delay_us(&mut self, now_us: u64, bytes: u64) -> u64 {
        let Some(rate) = self.limit_bytes_per_second else { return 0 };
        let start_us =
            self.paid_until_us.clamp(now_us.saturating_sub(LATENESS_US_MAX), now_us + DELAY_US_MAX);
        self.paid_until_us = start_us + bytes.saturating_mul(1_000_000) / rate;
        start_us.saturating_sub(now_us)
    }
}

/// Moves the limit one step so that `append_rate` approaches `target` (BACKPRESSURE-1). Without a
/// target, raises the limit until it can be removed. All are in bytes per second.
///
/// `target` and `append_rate` include the padding of batches, and the limit does not. So the limit
/// is scaled by `target / append_rate`, instead of being set to `target`.
fn next_limit(limit: Option<u64>, target: Option<u64>, append_rate: u64) -> Option<u64> {
    let present = limit.unwrap_or(append_rate);
    let step = present / STEP_DIVISOR;
    let Some(target) = target else {
        return limit.map(|_| present + step).filter(|next| *next < UNUSED_FACTOR * append_rate);
    };
    let percent = target.saturating_mul(100) / append_rate.max(1);
    let wanted = (present / 100).saturating_mul(percent).min(present.max(target));
    Some(wanted.clamp(present - step, present + step).max(FLOOR_BYTES_PER_SECOND))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Clients that want to append 200 MiB/s for ten minutes, which padding makes a quarter more.
    /// Returns the limit and the backlog in MiB after every two seconds.
    fn run(work: Work, done_mib: impl Fn(u64) -> u64, is_risk: bool) -> Vec<(Option<u64>, u64)> {
        let mut backpressure = Backpressure::default();
        let mut backlog =
            Backlog { work, waiting_bytes: 0, done_bytes: 0, tolerated_bytes: 1 << 30, is_risk };
        let mut appended_bytes = 0;
        let mut samples = Vec::new();
        for second in (2..600).step_by(2) {
            let rate = backpressure.limit_bytes_per_second().unwrap_or(u64::MAX).min(200 * MIB);
            appended_bytes += 2 * rate / 4 * 5;
            backlog.done_bytes =
                appended_bytes.min(backlog.done_bytes + 2 * done_mib(second) * MIB);
            backlog.waiting_bytes = appended_bytes - backlog.done_bytes;
            backpressure.handle_sample(second * 1000, appended_bytes, &[backlog]);
            let limit_mib = backpressure.limit_bytes_per_second().map(|bytes| bytes / MIB);
            samples.push((limit_mib, backlog.waiting_bytes / MIB));
        }
        let is_reported = backpressure.grown().next().is_some();
        if backlog.waiting_bytes > backlog.tolerated_bytes {
            assert_eq!(is_reported, done_mib(600) > 0);
        }
        samples
    }

    #[test]
    fn appends_slow_down_until_a_backlog_shrinks() {
        for work in [Work::Parity, Work::CatchUp(2)] {
            let samples = run(work, |_| 90, true);
            assert!(samples.iter().all(|(_, waiting_mib)| *waiting_mib < 3000), "{samples:?}");
            assert!(
                samples[10..].iter().any(|(_, waiting_mib)| *waiting_mib <= 600),
                "{samples:?}"
            );
            for pair in samples.windows(2) {
                let [before, after] = [pair[0].0, pair[1].0].map(|limit| limit.unwrap_or(250));
                assert!(after >= 40 && (after + 1) * 4 >= before.min(250) * 3, "{samples:?}");
            }
        }
    }

    #[test]
    fn the_limit_has_a_floor() {
        assert_eq!(run(Work::Parity, |_| 1, true).last().unwrap().0, Some(8));
    }

    #[test]
    fn only_progressing_work_at_risk_limits_appends() {
        let is_never_limited =
            |samples: Vec<(Option<u64>, u64)>| samples.iter().all(|(limit, _)| limit.is_none());
        assert!(is_never_limited(run(Work::Packing, |_| 90, false)));
        assert!(is_never_limited(run(Work::Parity, |_| 300, true)));
        let dies = |second| if second < 100 { 300 } else { 0 };
        assert!(is_never_limited(run(Work::CatchUp(2), dies, true)));

        let dies_while_behind = |second| if second < 100 { 10 } else { 0 };
        assert_eq!(run(Work::CatchUp(2), dies_while_behind, true).last().unwrap().0, None);
    }

    #[test]
    fn appends_wait_for_the_bytes_before_them() {
        let mut backpressure = Backpressure::default();
        assert_eq!(backpressure.delay_us(0, 100 * MIB), 0);
        backpressure.limit_bytes_per_second = Some(10 * MIB);
        let delays = [MIB, MIB, 100 * MIB, MIB].map(|bytes| backpressure.delay_us(0, bytes));
        assert_eq!(delays, [0, 100_000, 200_000, DELAY_US_MAX]);
    }
}
